//! The operations of a load, and the keys that they use.

use bytes::Bytes;
use jangada_etcd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use jangada_etcd_proto::etcdserverpb::request_op::Request;
use jangada_etcd_proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};
use tonic::Status;

use crate::channel::Channel;
use crate::renewal;

pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";

/// What each request does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Writes a value to a key.
    Put,
    /// Reads a key linearizably.
    GetLinearizable,
    /// Reads a key serializably.
    GetSerializable,
    /// Writes a value to a key in a transaction with one condition, which holds.
    Txn,
    /// Reads a key linearizably, or writes it.
    Mixed {
        /// The percentage of reads.
        reads_percent: u8,
    },
    /// [`Operation::Txn`] or [`Operation::GetLinearizable`], each as likely as the other.
    TxnOrGet,
    /// Reads consecutive keys linearizably.
    RangeLinearizable {
        /// The number of keys.
        keys: u64,
    },
    /// Reads consecutive keys serializably.
    RangeSerializable {
        /// The number of keys.
        keys: u64,
    },
    /// Renews a lease, on its own stream. There are as many leases as clients. They are granted
    /// before the first request and revoked after the last.
    KeepAlive,
    /// Makes the requests of Kubernetes. Its objects have their own sizes, and are created before
    /// the first request. Each endpoint has a watch on all of them.
    Kubernetes,
}

/// What a successful request has done, so that written bytes can be divided among the puts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Effect {
    Put,
    NoPut,
}

impl Operation {
    /// The operation's name in reports.
    #[must_use]
    pub fn name(self) -> String {
        match self {
            Operation::Put => "put".to_owned(),
            Operation::GetLinearizable => "get, linearizable".to_owned(),
            Operation::GetSerializable => "get, serializable".to_owned(),
            Operation::Txn => "txn".to_owned(),
            Operation::Mixed { reads_percent } => format!("mixed, {reads_percent} % reads"),
            Operation::TxnOrGet => "half txn, half get".to_owned(),
            Operation::RangeLinearizable { keys } => format!("range of {keys}, linearizable"),
            Operation::RangeSerializable { keys } => format!("range of {keys}, serializable"),
            Operation::KeepAlive => "lease keep-alive".to_owned(),
            Operation::Kubernetes => "kubernetes".to_owned(),
        }
    }

    /// Whether it reads keys, which should therefore be written before it is measured.
    pub(crate) fn reads_keys(self) -> bool {
        use Operation::{KeepAlive, Kubernetes, Put, Txn};
        !matches!(self, Put | Txn | KeepAlive | Kubernetes)
    }

    /// The operation of one request, which a mix chooses at random.
    fn choose(self, random: &mut fastrand::Rng) -> Operation {
        let (reads_percent, write) = match self {
            Operation::Mixed { reads_percent } => (reads_percent, Operation::Put),
            Operation::TxnOrGet => (50, Operation::Txn),
            single => return single,
        };
        if random.u8(..100) < reads_percent { Operation::GetLinearizable } else { write }
    }

    pub(crate) async fn request(
        self,
        channel: &Channel,
        number: u64,
        value: &Bytes,
        random: &mut fastrand::Rng,
    ) -> Result<Effect, Status> {
        let key = key(number);
        let put = |key| PutRequest { key, value: value.clone(), ..PutRequest::default() };
        let range = |key, keys, serializable| RangeRequest {
            key,
            range_end: if keys == 1 { Bytes::new() } else { self::key(number + keys) },
            serializable,
            ..RangeRequest::default()
        };
        let operation = self.choose(random);
        let answer = match operation {
            Operation::Put => channel.call_unread(PUT, put(key)).await,
            Operation::GetLinearizable => channel.call_unread(RANGE, range(key, 1, false)).await,
            Operation::GetSerializable => channel.call_unread(RANGE, range(key, 1, true)).await,
            Operation::RangeLinearizable { keys } => {
                channel.call_unread(RANGE, range(key, keys, false)).await
            }
            Operation::RangeSerializable { keys } => {
                channel.call_unread(RANGE, range(key, keys, true)).await
            }
            Operation::Mixed { .. } | Operation::TxnOrGet => unreachable!("a part was chosen"),
            Operation::KeepAlive => renewal::renew(channel, number).await,
            Operation::Kubernetes => unreachable!("its objects make the requests"),
            Operation::Txn => {
                let compare = Compare {
                    result: CompareResult::Greater.into(),
                    target: CompareTarget::Version.into(),
                    key: key.clone(),
                    target_union: Some(TargetUnion::Version(-1)),
                    ..Compare::default()
                };
                let success = vec![RequestOp { request: Some(Request::RequestPut(put(key))) }];
                let txn = TxnRequest { compare: vec![compare], success, ..TxnRequest::default() };
                channel.call_unread(TXN, txn).await
            }
        };
        let puts = matches!(operation, Operation::Put | Operation::Txn);
        answer.map(|()| if puts { Effect::Put } else { Effect::NoPut })
    }
}

/// The order in which keys are used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyOrder {
    /// Random keys, all of them equally likely.
    Random,
    /// Random keys, the n-th with a probability proportional to 1/n (Zipf's law).
    Skewed,
    /// All keys in order. After the last comes the first again.
    Sequential,
    /// In order, in a key space that starts at this key.
    SequentialFrom(u64),
}

impl KeyOrder {
    pub(crate) fn pick(self, number: u64, key_space: u64, random: &mut fastrand::Rng) -> u64 {
        match self {
            KeyOrder::Random => random.u64(..key_space),
            KeyOrder::Skewed => {
                // The integer part of a number whose logarithm is uniformly distributed.
                let spread = (key_space as f64 + 1.0).powf(random.f64());
                (spread as u64 - 1).min(key_space - 1)
            }
            KeyOrder::Sequential => number % key_space,
            KeyOrder::SequentialFrom(first) => first + number % key_space,
        }
    }
}

/// A key always has 16 bytes.
pub(crate) fn key(number: u64) -> Bytes {
    Bytes::from(format!("bench/{number:010}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_sixteen_bytes() {
        assert_eq!(key(7).len(), 16);
    }

    #[test]
    fn keys_stay_in_the_key_space_and_follow_their_distribution() {
        let mut random = fastrand::Rng::with_seed(1);
        for order in [KeyOrder::Random, KeyOrder::Skewed, KeyOrder::Sequential] {
            let mut counts = [0_u32; 10];
            for number in 0..100_000 {
                counts[order.pick(number, 10, &mut random) as usize] += 1;
            }
            let (first, last) = (f64::from(counts[0]), f64::from(counts[9]));
            let expected = match order {
                KeyOrder::Random | KeyOrder::Sequential | KeyOrder::SequentialFrom(_) => 1.0,
                // ln 2 to ln 11/10.
                KeyOrder::Skewed => 7.27,
            };
            let ratio = first / last;
            assert!((ratio / expected - 1.0).abs() < 0.1, "{order:?}: {counts:?}");
        }
        assert_eq!(KeyOrder::Skewed.pick(0, 1, &mut random), 0);
        assert_eq!(KeyOrder::SequentialFrom(100).pick(13, 10, &mut random), 103);
    }
}
