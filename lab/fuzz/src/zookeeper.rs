//! ZooKeeper's client protocol, and its files.
//!
//! The first byte chooses which. Frames run through the whole service, whose state must survive a
//! snapshot afterwards. Files are also tried with corrected checksums.

use std::task::Waker;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use jangada::raw::StateMachine;
use jangada_entry::HEADER_BYTES;
use jangada_listen::{Limiter, Limits};
use jangada_zookeeper::service::{Client, Mode, Settings, Shared, empty_tree};
use jangada_zookeeper::wire::{Put, Reader, op, put_create, put_frame};
use jangada_zookeeper::{Machine, check_files};

/// Files that ZooKeeper 3.9.6 has written.
const EMPTY_SNAPSHOT: &[u8] =
    include_bytes!("../../../crates/zookeeper/testdata/version-2/snapshot.0");
const SNAPSHOT: &[u8] = include_bytes!("../../../crates/zookeeper/testdata/version-2/snapshot.15");
const LOG: &[u8] = include_bytes!("../../../crates/zookeeper/testdata/version-2/log.1");

/// The bytes before a log's first record.
const LOG_HEADER_BYTES: usize = 16;

/// Checks any bytes.
///
/// # Panics
/// If a check fails.
pub fn check(data: &[u8]) {
    let Some((kind, data)) = data.split_first() else { return };
    let _ = match kind % 3 {
        0 => return check_frames(data),
        1 => check_files(data, LOG),
        _ => check_files(EMPTY_SNAPSHOT, data)
            .and(check_files(SNAPSHOT, &with_right_checksums(data))),
    };
}

/// Valid inputs: sessions with each kind of request, a snapshot and a log.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let create = |out: &mut Vec<u8>, path, mode| put_create(out, path, b"count=1,bytes=1", mode);
    let session = |operation: i32| {
        let mut out = vec![0];
        // A handshake for a new session: all its numbers are 0, and the password is empty.
        put_frame(&mut out, |out| out.put_bytes(0, 28));
        let mut request = |operation, body: &dyn Fn(&mut Vec<u8>)| {
            put_frame(&mut out, |out| {
                out.put_i32(1);
                out.put_i32(operation);
                body(out);
            });
        };
        for path in [
            "/a",
            "/zookeeper/quota/a",
            "/zookeeper/quota/a/zookeeper_limits",
            "/zookeeper/quota/a/zookeeper_stats",
        ] {
            request(op::CREATE, &|out| create(out, path, 0));
        }
        // A path and zeros are a valid body for most operations.
        request(operation, &|out| {
            out.put_string("/a");
            out.put_bytes(0, 32);
        });
        request(op::MULTI, &|out| {
            for (path, mode) in [("/a/b", 3), ("/a/c", 0), ("/a/c/d", 1)] {
                out.put_part(op::CREATE2, -1);
                create(out, path, mode);
            }
            out.put_end_of_parts();
        });
        request(op::CLOSE_SESSION, &|_| {});
        out
    };
    let files = [[&[1], SNAPSHOT].concat(), [&[2], LOG].concat()];
    (1..=22).chain(100..=107).map(session).chain(files.into_iter().cycle().take(16)).collect()
}

/// Sends the frames on one connection of a member that applies each proposal at once.
fn check_frames(data: &[u8]) {
    let (shared, mut indexes) = (Shared::new(Settings::default(), 0), 1..);
    shared.with(|service| {
        let mut apply = |service: &mut jangada_zookeeper::service::Service, command: &[u8]| {
            let index = indexes.next().expect("the range has no end");
            service
                .apply(&command[HEADER_BYTES..], index, index)
                .expect("a member can apply what it proposes");
        };
        empty_tree(1).iter().for_each(|command| apply(service, command));
        service.set_mode(Mode::Serving);
        let (address, waker) = (([127, 0, 0, 1], 1).into(), Waker::noop().clone());
        let id = service.connect(Client {
            address,
            subject: None,
            entropy: [[1; 16]; 2],
            waker,
            time_ms: 0,
            share: Limiter::new(&Limits::least()).local_share(),
        });
        let mut input = Reader(data);
        let mut frames: Vec<_> =
            std::iter::from_fn(|| input.buffer().ok()?.map(Bytes::copy_from_slice)).collect();
        loop {
            let step = service.step(id, frames.drain(..), true, Duration::ZERO);
            let mut output = Reader(&step.output);
            while !output.0.is_empty() {
                output.buffer().expect("the output consists of whole frames");
            }
            step.proposals.iter().for_each(|(_, command)| apply(service, command));
            match step.wait {
                Some(_) => service.waited(id, true),
                None if step.proposals.is_empty() && step.output.is_empty() => break,
                None => {}
            }
        }
        service.disconnect(id);
    });
    // Loading computes the digest anew, and compares it with the running one.
    let (mut machine, mut snapshot) = (Machine::new(shared), Vec::new());
    machine.view().write_to(&mut snapshot).expect("memory takes it");
    machine.load(&mut &snapshot[..]).expect("a snapshot can be loaded");
}

/// A log with the same transactions, as far as their lengths are right.
fn with_right_checksums(log: &[u8]) -> Vec<u8> {
    let (mut corrected, mut records) =
        (LOG[..LOG_HEADER_BYTES].to_vec(), Reader(log.get(LOG_HEADER_BYTES..).unwrap_or_default()));
    while let (Ok(_), Ok(Some(transaction)), Ok(_)) =
        (records.i64(), records.buffer(), records.bool())
    {
        corrected.put_u64(simd_adler32::adler32(&transaction).into());
        corrected.put_buffer(Some(transaction));
        corrected.put_u8(b'B');
    }
    corrected
}
