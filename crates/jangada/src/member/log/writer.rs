//! Merges the writes of the consensus module into batches for the log.
//!
//! One batch is in flight at a time. Later writes are merged into the next one (group commit).
//! Messages that promise durability wait for their write.

use std::collections::VecDeque;

use bytes::Bytes;
use jangada_entry::Entry;
use jangada_raft::{Configuration, HardState, Index, LogId, Message, NodeId, Write, WriteNumber};

use super::requests::{LogBatch, LogWritten};

/// Limits the messages that wait for a write. Only votes and vote requests wait, a few for each
/// election, so this covers a disk stall of hundreds of elections.
pub(in crate::member) const GATED_MESSAGES_MAX: usize = 1024;

/// The writes that were merged while a batch was in flight. They form the next batch.
#[derive(Debug)]
struct Pending {
    number: WriteNumber,
    hard_state: HardState,
    /// The newest of the merged writes that reset the log to a snapshot.
    reset: Option<Box<(LogId, Configuration)>>,
    /// The lowest truncation point of the merged writes; `None` if none changes entries.
    after: Option<Index>,
}

/// Merges writes into batches, and delays messages until the writes that they depend on are
/// durable.
#[derive(Debug)]
pub(in crate::member) struct Writer {
    hard_state: HardState,
    /// The completion that the batch in flight will report.
    outstanding: Option<LogWritten>,
    pending: Option<Pending>,
    /// Changed metadata for the next batch.
    metadata: Option<Bytes>,
    /// The newest queued write.
    number_last: WriteNumber,
    /// The newest durable write.
    durable: WriteNumber,
    /// The delayed messages, each with the write that it waits for and its receiver.
    gated: VecDeque<(WriteNumber, NodeId, Message)>,
}

impl Writer {
    pub(in crate::member) fn new(hard_state: HardState) -> Writer {
        Writer {
            hard_state,
            outstanding: None,
            pending: None,
            metadata: None,
            number_last: WriteNumber(0),
            durable: WriteNumber(0),
            gated: VecDeque::new(),
        }
    }

    /// Merges a write into the next batch.
    pub(in crate::member) fn queue(&mut self, write: &Write) {
        assert!(self.number_last < write.number, "writes are numbered upwards");
        self.number_last = write.number;
        self.hard_state = write.hard_state;
        let after = write.range.as_ref().map(|range| range.prev.index);
        let pending = self.pending.get_or_insert(Pending {
            number: write.number,
            hard_state: write.hard_state,
            reset: None,
            after: None,
        });
        pending.number = write.number;
        pending.hard_state = write.hard_state;
        if let (Some(configuration), Some(range)) = (&write.reset, &write.range) {
            // The reset makes all earlier writes of entries superfluous.
            pending.reset = Some(Box::new((range.prev, (**configuration).clone())));
            pending.after = after;
            return;
        }
        pending.after = match (pending.after, after) {
            (Some(before), Some(after)) => Some(before.min(after)),
            (before, after) => before.or(after),
        };
    }

    /// Adds metadata to the next batch, and makes sure that there is one.
    pub(in crate::member) fn queue_metadata(&mut self, metadata: Bytes) {
        self.metadata = Some(metadata);
        if self.pending.is_none() {
            let (number, hard_state) = (self.number_last, self.hard_state);
            self.pending = Some(Pending { number, hard_state, reset: None, after: None });
        }
    }

    /// The log's last entry once the batch in flight is durable.
    pub(super) fn outstanding_last(&self) -> Option<LogId> {
        self.outstanding.map(|written| written.last)
    }

    pub(super) fn has_metadata(&self) -> bool {
        self.metadata.is_some()
    }

    /// Delays a message until the write `after` is durable. Returns the message if it is already.
    pub(in crate::member) fn gate(
        &mut self,
        after: WriteNumber,
        to: NodeId,
        message: Message,
    ) -> Option<(NodeId, Message)> {
        if after <= self.durable {
            return Some((to, message));
        }
        // The protocol repeats lost messages, so the oldest one is dropped.
        if self.gated.len() == GATED_MESSAGES_MAX {
            self.gated.pop_front();
        }
        self.gated.push_back((after, to, message));
        None
    }

    /// Takes the next batch; `None` if there is nothing to write or a batch is in flight. `last` is
    /// the log's last entry, and `entries` returns the entries after an index.
    pub(in crate::member) fn next(
        &mut self,
        last: LogId,
        entries: impl FnOnce(Index) -> Vec<Entry>,
    ) -> Option<LogBatch> {
        if self.outstanding.is_some() {
            return None;
        }
        let Pending { number, hard_state, reset, after } = self.pending.take()?;
        self.outstanding = Some(LogWritten { number, last });
        let metadata = self.metadata.take();
        let (after, entries) = match after {
            Some(after) => (after, entries(after)),
            None => (last.index, Vec::new()),
        };
        Some(LogBatch { number, last, hard_state, metadata, reset, after, entries })
    }

    /// Completes the batch in flight, and returns the messages that waited for it.
    pub(in crate::member) fn written(
        &mut self,
        written: LogWritten,
    ) -> impl Iterator<Item = (NodeId, Message)> + '_ {
        assert!(self.outstanding == Some(written), "the log completes the batch it was given");
        self.outstanding = None;
        self.durable = written.number;
        let durable = self.durable;
        std::iter::from_fn(move || {
            self.gated.front().filter(|(after, _, _)| *after <= durable)?;
            self.gated.pop_front().map(|(_, to, message)| (to, message))
        })
    }

    pub(in crate::member) fn gated(&self) -> usize {
        self.gated.len()
    }

    pub(in crate::member) fn is_writing(&self) -> bool {
        self.outstanding.is_some()
    }

    /// Whether a batch is in flight or waits.
    pub(in crate::member) fn is_busy(&self) -> bool {
        self.outstanding.is_some() || self.pending.is_some()
    }
}
