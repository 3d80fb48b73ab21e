//! Searches for requests that cost a host more than it can pay.
//!
//! The search counts what the port and the router do, from a request's bytes to those of its
//! response. The state machine is the application's, and runs on other threads.

use std::net::Ipv4Addr;

use bytes::Bytes;
use futures_util::stream;
use jangada::replica::{decode_value, encode_value};
use jangada::{GroupId, NodeId};
use jangada_listen::{Client, Limiter, Limits, ShutdownSignal, Transport};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio_tungstenite::tungstenite::Message;

use super::amplification::{Allowance, Draw, Size, Subject, search};
use super::{Filler, create, encoded, request, start_hosts};
use crate::net::{Caller, PIECE_BYTES, ShardFront};
use crate::protocol::{Blob, Call, Request, Response};
use crate::recovery::Step;
use crate::{KEY_BYTES_MAX, Key, NAME_BYTES_MAX, ShardHost};

/// Each shard is a group with files, so more of them would make the search slow.
const SHARDS_MAX: usize = 16;

/// The records of a shard: its name, its range, and the range's replica with its log.
const RECORDS_PER_SHARD: u64 = 4;

struct Port {
    front: ShardFront<Filler>,
    caller: Caller,
    shards: Vec<(String, GroupId)>,
    _host: ShardHost<Filler>,
    /// Runs the host's own tasks, so that the search does not count them.
    runtime: Runtime,
    _folder: TempDir,
}

impl Subject for Port {
    type Request = Vec<Message>;

    const ALLOWANCE: Allowance =
        Allowance { fixed_bytes: 256 << 10, per_byte: 64, per_granted_byte: 2 };

    fn new(limits: &Limits, draw: &mut Draw) -> Port {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        let folder = tempfile::tempdir().unwrap();
        let (host, _) = runtime.block_on(start_hosts(1, folder.path(), |_, host| host)).remove(0);
        let mut shards = Vec::new();
        for number in 0..draw.size(SHARDS_MAX) {
            let name = format!("{number}{}", "n".repeat(draw.size(128)));
            let group = runtime.block_on(create(&host, &name));
            shards.push((name, group));
        }

        let front = ShardFront {
            router: host.router().clone(),
            limiter: Limiter::new(limits),
            forwards: Limiter::new(limits),
            tls: None,
            shutdown: ShutdownSignal::default(),
        };
        let remote = Some((Ipv4Addr::LOCALHOST, 1).into());
        let client = Client {
            transport: Transport::Plain,
            route: jangada_listen::Route::Network,
            common_name: None,
            remote,
        };
        let caller = front.caller(&client, None, &front.limiter.local_share());
        Port { front, caller, shards, _host: host, runtime, _folder: folder }
    }

    fn draw(&mut self, draw: &mut Draw) -> (Vec<Message>, usize, String) {
        let (name, group) = self.shards[draw.below(self.shards.len())].clone();
        let bytes = draw.size(1 << 18);
        let count = draw.size(1 << 10);
        let call = match draw.below(14) {
            0 => Call::Locate(name, Key(vec![b'k'; draw.size(KEY_BYTES_MAX)])),
            1 => Call::OpenSession(group),
            2 => Call::Propose(group, None, encoded(&"x".repeat(bytes))),
            3 => Call::Query(group, encoded(&bytes)),
            4 => Call::Find(name),
            5 => Call::List,
            6 => Call::Reserve("r".repeat(count.min(NAME_BYTES_MAX))),
            7 => Call::Publish(group),
            8 => Call::Health,
            9 => Call::Export(group),
            10 => Call::Upload(None, 0, Blob(vec![0; bytes].into())),
            11 => draw.pick(&[|| Call::Replicas, || Call::Inventory(None)])(),
            12 => Call::ForceRanges((2..).map(NodeId).take(count).collect()),
            _ => Call::Steps(vec![(group, Step::Discard(NodeId(1))); count]),
        };
        let words = format!("{call:?}").chars().take(60).collect();

        let message = Bytes::from(encode_value(&(0, request(1, call))).unwrap());
        let mut messages = Vec::new();
        if message.len() > PIECE_BYTES {
            messages.push(Message::text(message.len().to_string()));
        }
        let pieces = message.chunks(PIECE_BYTES);
        messages.extend(pieces.map(|piece| Message::Binary(message.slice_ref(piece))));
        (messages, message.len(), words)
    }

    fn answer(&mut self, messages: Vec<Message>) -> bool {
        let mut messages = stream::iter(messages.into_iter().map(Ok));
        let (message, _) = self.runtime.block_on(async {
            let admitted = self.front.read_request(&mut messages, &self.caller).await.unwrap();
            self.front.answer(admitted, &self.caller).await
        });
        let (_, response): (u64, Response) = decode_value(&message).unwrap();
        response.result.is_ok()
    }

    fn limiter(&self) -> &Limiter {
        &self.front.limiter
    }

    fn size(&self) -> Size {
        let bytes = self.shards.iter().map(|(name, _)| name.len() as u64).sum();
        Size { records: RECORDS_PER_SHARD * self.shards.len() as u64, bytes }
    }

    fn visits(&self) -> u64 {
        0
    }
}

#[test]
fn no_request_costs_out_of_proportion() {
    search::<Port>();
}

#[test]
fn the_length_that_a_text_claims_reserves_no_memory() {
    // A pair of the number 1 and a text of 4 GiB.
    let message = b"\x92\x01\xdb\xff\xff\xff\xff";
    let decode = || assert!(decode_value::<(u64, Request)>(message).is_err());
    assert!(allocation_counter::measure(decode).bytes_max < 1 << 10);
}
