//! The requests that Kubernetes' API servers make: conditional updates of objects of a few
//! kilobytes, events with a lease, reads and lists, and watches with previous values.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use jangada_etcd_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;
use prost::Message;
use tokio::task::JoinSet;
use tonic::Status;

use crate::channel::Channel;
use crate::connection::Access;
use crate::operation::{Effect, RANGE, TXN};
use crate::renewal;
use crate::watch::WatchStream;

/// Objects and events lie between these keys.
const PREFIX: &str = "bench-registry/";
const PREFIX_END: &str = "bench-registry0";

/// The sizes of objects: percentage, least and most bytes. The mean is 4.5 kB.
const SIZES: [(u8, usize, usize); 4] =
    [(15, 500, 2_000), (70, 2_000, 4_000), (12, 4_000, 16_000), (3, 16_000, 50_000)];

/// The size of a Kubernetes event.
const EVENT_BYTES: usize = 500;

/// Conditional updates per thousand requests. Requests not counted here or below read one object.
const UPDATES: u32 = 600;
/// New events per thousand requests.
const EVENTS: u32 = 50;
/// Reads of a page per thousand requests.
const PAGES: u32 = 1;

/// The page size of `kubectl` and of informers.
const PAGE_KEYS: u64 = 500;

/// The objects of one resource, which a controller lists at once when it starts.
const LIST_KEYS: u64 = 10_000;

/// How long new events share one lease, as with the API server's `--lease-reuse-duration-seconds`.
/// The full lists have the same interval.
const LEASE_REUSE: Duration = Duration::from_secs(60);

/// The clients that create missing objects before a run.
const CREATORS: u64 = 64;

/// What the clients of a run know. They all run on one thread.
pub(crate) struct Objects {
    /// Each object's last known revision; 0 if it does not exist.
    revisions: RefCell<Vec<i64>>,
    lease: Cell<i64>,
    /// Random bytes, of which each value is a part.
    noise: Bytes,
    watch_events: Cell<u64>,
}

impl Objects {
    /// Learns the revisions of the objects, and creates those that do not exist.
    pub(crate) async fn prepare(channel: &Channel, count: u64) -> Result<Rc<Objects>, Status> {
        let mut random = fastrand::Rng::with_seed(count);
        let objects = Rc::new(Objects {
            revisions: RefCell::new(vec![0; count as usize]),
            lease: Cell::new(0),
            noise: (0..2 * SIZES[3].2).map(|_| random.u8(..)).collect(),
            watch_events: Cell::new(0),
        });
        for first in (0..count).step_by(LIST_KEYS as usize) {
            let keys = LIST_KEYS.min(count - first);
            let range = pb::RangeRequest { keys_only: true, ..range(first, keys) };
            for kv in decode::<pb::RangeResponse>(channel.call(RANGE, range).await?)?.kvs {
                let number = kv.key.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
                let number = String::from_utf8_lossy(number).parse::<usize>().unwrap_or(usize::MAX);
                if let Some(revision) = objects.revisions.borrow_mut().get_mut(number) {
                    *revision = kv.mod_revision;
                }
            }
        }
        let mut creators = JoinSet::<Result<(), Status>>::new();
        for first in 0..CREATORS {
            let (objects, channel, mut random) =
                (Rc::clone(&objects), channel.clone(), random.fork());
            creators.spawn_local(async move {
                for number in (first..count).step_by(CREATORS as usize) {
                    if objects.revisions.borrow()[number as usize] == 0 {
                        objects.update(&channel, number, &mut random).await?;
                    }
                }
                Ok(())
            });
        }
        creators.join_all().await.into_iter().try_for_each(|created| created)?;
        objects.grant(channel).await?;
        Ok(objects)
    }

    /// The events that all watches together have received.
    pub(crate) fn watch_events(&self) -> u64 {
        self.watch_events.get()
    }

    /// Makes one request about the object with this number.
    pub(crate) async fn request(
        &self,
        channel: &Channel,
        number: u64,
        random: &mut fastrand::Rng,
    ) -> Result<Effect, Status> {
        let request = match random.u32(..1_000) {
            kind if kind < UPDATES => return self.update(channel, number, random).await,
            kind if kind < UPDATES + EVENTS => {
                let put = pb::PutRequest {
                    key: format!("{PREFIX}events/{:016x}", fastrand::u64(..)).into(),
                    value: self.noise.slice(..EVENT_BYTES),
                    lease: self.lease.get(),
                    ..pb::PutRequest::default()
                };
                return self.put_if(channel, put, 0).await.map(|(_, effect)| effect);
            }
            kind if kind < UPDATES + EVENTS + PAGES => {
                pb::RangeRequest { limit: PAGE_KEYS as i64, ..range(number, LIST_KEYS) }
            }
            _ => pb::RangeRequest { key: key(number), ..pb::RangeRequest::default() },
        };
        channel.call_unread(RANGE, request).await.map(|()| Effect::NoPut)
    }

    /// Lists one resource and grants the events a new lease, once a minute. Ends with an error.
    pub(crate) async fn list(&self, channel: &Channel) -> Status {
        loop {
            if let Err(status) = channel.call_unread(RANGE, range(0, LIST_KEYS)).await {
                return status;
            }
            tokio::time::sleep(LEASE_REUSE).await;
            if let Err(status) = self.grant(channel).await {
                return status;
            }
        }
    }

    /// Counts the events of a stream from [`open_watch`]. Ends with an error.
    pub(crate) async fn watch(&self, mut stream: WatchStream) -> Status {
        loop {
            match stream.read().await {
                Ok((_, events)) => self.watch_events.set(self.watch_events.get() + events),
                Err(status) => return status,
            }
        }
    }

    async fn grant(&self, channel: &Channel) -> Result<(), Status> {
        let ids = renewal::ids(1);
        renewal::grant(channel, ids.clone()).await?;
        self.lease.set(ids.start as i64);
        Ok(())
    }

    /// Rewrites an object if it has its last known revision. A conflict with another client is no
    /// error.
    async fn update(
        &self,
        channel: &Channel,
        number: u64,
        random: &mut fastrand::Rng,
    ) -> Result<Effect, Status> {
        let start = random.usize(..SIZES[3].2);
        let value = self.noise.slice(start..start + size_of_object(number));
        let put = pb::PutRequest { key: key(number), value, ..pb::PutRequest::default() };
        let known = self.revisions.borrow()[number as usize];
        let (revision, effect) = self.put_if(channel, put, known).await?;
        self.revisions.borrow_mut()[number as usize] = revision;
        Ok(effect)
    }

    /// Puts a key if it has this revision, and otherwise reads it. Returns its revision afterwards.
    async fn put_if(
        &self,
        channel: &Channel,
        put: pb::PutRequest,
        revision: i64,
    ) -> Result<(i64, Effect), Status> {
        let compare = pb::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: put.key.clone(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..pb::Compare::default()
        };
        let get = pb::RangeRequest { key: put.key.clone(), ..pb::RangeRequest::default() };
        let [success, failure] = [Request::RequestPut(put), Request::RequestRange(get)]
            .map(|request| vec![pb::RequestOp { request: Some(request) }]);
        let txn = pb::TxnRequest { compare: vec![compare], success, failure };
        let response: pb::TxnResponse = decode(channel.call(TXN, txn).await?)?;
        let newest = response.header.map_or(0, |header| header.revision);
        Ok(match response.responses.into_iter().next().and_then(|op| op.response) {
            Some(Response::ResponseRange(read)) => {
                (read.kvs.first().map_or(0, |kv| kv.mod_revision), Effect::NoPut)
            }
            _ => (newest, Effect::Put),
        })
    }
}

/// Watches all objects and events with their previous values, as an API server's cache does.
pub(crate) async fn open_watch(endpoint: &str, access: &Access) -> Result<WatchStream, Status> {
    let channel = Channel::open(endpoint, access).await.map_err(Status::unavailable)?;
    let create = pb::WatchCreateRequest {
        key: PREFIX.into(),
        range_end: PREFIX_END.into(),
        prev_kv: true,
        ..pb::WatchCreateRequest::default()
    };
    WatchStream::open(&channel, [create]).await
}

fn key(number: u64) -> Bytes {
    format!("{PREFIX}pods/{number:010}").into()
}

fn range(first: u64, keys: u64) -> pb::RangeRequest {
    pb::RangeRequest { key: key(first), range_end: key(first + keys), ..Default::default() }
}

/// The size of an object in bytes, which is the same through all updates and runs.
fn size_of_object(number: u64) -> usize {
    let mut random = fastrand::Rng::with_seed(number);
    let mut percentile = random.u8(..100);
    for (percent, least, most) in SIZES {
        match percentile.checked_sub(percent) {
            Some(rest) => percentile = rest,
            None => return random.usize(least..=most),
        }
    }
    unreachable!("the percentages add up to 100")
}

fn decode<M: Message + Default>(bytes: Vec<u8>) -> Result<M, Status> {
    M::decode(Bytes::from(bytes)).map_err(|error| Status::internal(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_objects_have_two_to_four_kilobytes() {
        let sizes: Vec<usize> = (0..100_000).map(size_of_object).collect();
        assert!(sizes.iter().all(|size| (500..=50_000).contains(size)));
        let typical = sizes.iter().filter(|size| (2_000..=4_000).contains(*size)).count();
        assert!((69_000..71_000).contains(&typical), "{typical}");
        let mean = sizes.iter().sum::<usize>() / sizes.len();
        assert!((4_400..4_600).contains(&mean), "{mean}");
    }
}
