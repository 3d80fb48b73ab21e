//! The source's revisions, from a watch on all keys.
//!
//! Invariants:
//! 1. Revisions are whole, since the watch does not ask for fragments.
//! 2. No revision is skipped: each has an event, so a gap is an error.

use std::collections::VecDeque;
use std::time::Instant;

use futures_util::FutureExt;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::proto::jangadapb::{Change, Revision, change::Kind};
use jangada_etcd::proto::mvccpb::event::EventType;
use tonic::{Status, Streaming};

use super::side::{RETRY_PAUSE, Side, read_barrier};
use super::start_again;
use crate::commands::watch::open;
use crate::failure::Failure;

/// The most bytes in a batch of several revisions. Every server accepts a message of this size,
/// whatever its `--max-request-bytes`.
pub(super) const BATCH_BYTES_MAX: usize = 256 << 10;

/// The most that the encoding adds to a change's key and value.
const CHANGE_OVERHEAD_BYTES: usize = 32;

/// A position in the source's history.
pub(super) struct Feed {
    stream: Option<Streaming<pb::WatchResponse>>,
    /// The last revision that was received.
    received: i64,
    /// At most a batch and one response. Flow control holds back the rest.
    waiting: VecDeque<Revision>,
    waiting_bytes: usize,
}

impl Feed {
    pub(super) fn after(revision: i64) -> Feed {
        Feed { stream: None, received: revision, waiting: VecDeque::new(), waiting_bytes: 0 }
    }

    /// The last revision that [`Feed::next`] has returned.
    pub(super) fn position(&self) -> i64 {
        self.received - self.waiting.len() as i64
    }

    /// Gives up a silent watch, whose member may be cut off from its cluster.
    pub(super) fn reopen(&mut self) {
        self.stream = None;
    }

    /// The next batch of revisions; empty if none arrives before the deadline.
    pub(super) async fn next(
        &mut self,
        source: &Side,
        deadline: Instant,
    ) -> Result<Vec<Revision>, Failure> {
        while self.waiting.is_empty() {
            let stream = match &mut self.stream {
                Some(stream) => stream,
                None => self.stream.insert(watch(source, self.received + 1).await?),
            };
            let message = tokio::time::timeout_at(deadline.into(), stream.message()).await;
            let Ok(message) = message else { return Ok(Vec::new()) };
            self.receive(message)?;
            if self.stream.is_none() {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
        while self.waiting_bytes < BATCH_BYTES_MAX
            && let Some(message) =
                self.stream.as_mut().and_then(|open| open.message().now_or_never())
        {
            self.receive(message)?;
        }
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(next) = self.waiting.front().map(bytes_of)
            && (batch.is_empty() || bytes + next <= BATCH_BYTES_MAX)
        {
            bytes += next;
            batch.extend(self.waiting.pop_front());
        }
        self.waiting_bytes -= bytes;
        Ok(batch)
    }

    fn receive(
        &mut self,
        message: Result<Option<pb::WatchResponse>, Status>,
    ) -> Result<(), Failure> {
        let response = match message {
            Ok(Some(response)) if response.compact_revision != 0 => return Err(self.gap()),
            Ok(Some(response)) if !response.canceled => response,
            Ok(Some(response)) if response.created => {
                let reason = response.cancel_reason;
                return Err(Failure::Failed(format!("the source refuses the watch: {reason}")));
            }
            // A lasting problem shows when the watch is opened again.
            _ => {
                self.reopen();
                return Ok(());
            }
        };
        for event in response.events {
            let kind = if event.r#type() == EventType::Delete { Kind::Delete } else { Kind::Put };
            let kv = event.kv.unwrap_or_default();
            if kv.mod_revision == self.received + 1 {
                self.received += 1;
                self.waiting.push_back(Revision::default());
            }
            let current = self.waiting.back_mut().filter(|_| kv.mod_revision == self.received);
            let Some(current) = current else { return Err(self.gap()) };
            let (key, value, lease) = (kv.key, kv.value, kv.lease);
            let change = Change { kind: kind.into(), key, value, lease, ..Change::default() };
            self.waiting_bytes += change_bytes(&change);
            current.changes.push(change);
        }
        Ok(())
    }

    fn gap(&self) -> Failure {
        let next = self.received + 1;
        start_again(&format!("the source has compacted revision {next} before it was copied"))
    }
}

/// The most bytes that a revision takes in a request.
pub(super) fn bytes_of(revision: &Revision) -> usize {
    revision.changes.iter().map(change_bytes).sum()
}

fn change_bytes(change: &Change) -> usize {
    CHANGE_OVERHEAD_BYTES + change.key.len() + change.value.len()
}

async fn watch(
    source: &Side,
    start_revision: i64,
) -> Result<Streaming<pb::WatchResponse>, Failure> {
    let (key, range_end) = ("\0".into(), "\0".into());
    let request = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    let opened = source.call(async |channel| {
        // Unlike a watch, this fails on a member without a leader, and with an expired token.
        read_barrier(channel.clone()).await?;
        open(channel, request.clone()).await
    });
    opened.await
}
