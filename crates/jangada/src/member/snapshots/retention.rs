//! Keeps the entries that the receiver of a snapshot will need after it.
//!
//! Clients go on writing during a transfer. If the leader purged those entries, the receiver would
//! need a second snapshot as soon as it had installed the first, and might never catch up. So the
//! log keeps all entries after the snapshot, from the first chunk until the receiver has caught up.
//!
//! The log must not grow without bound for that. It may hold [`Options::transfer_log_bytes_max`],
//! and twice the snapshot on top of that. If a streamed snapshot does not tell its size, the bytes
//! sent so far count. The leader thus gives up only if clients write much faster than the link
//! carries, and then the receiver could never catch up from the log either. It also gives up when
//! its disk runs short.
//!
//! [`Options::transfer_log_bytes_max`]: crate::raw::Options::transfer_log_bytes_max

use jangada_raft::Index;

use super::TRANSFER_TIMEOUT_US;
use super::catch_up::{CatchUp, pause_end_us};
use crate::machine::StateMachine;
use crate::member::Member;

/// How many bytes the log may keep for each byte of the snapshot. A state in memory is saved only
/// once the log is as large as the state, so that much may be there before the transfer begins.
const LOG_BYTES_PER_SNAPSHOT_BYTE: u64 = 2;

/// The entries that the log keeps for one peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retention {
    /// The last entry that the peer holds, or will hold with the snapshot.
    after: Index,
    /// The bytes of the snapshot that have been sent.
    pub(super) sent_bytes: u64,
    /// The size that the snapshot has announced; 0 for none.
    hinted_bytes: u64,
    /// When the retention ends unless the peer makes progress. `None` during the transfer.
    until_us: Option<u64>,
    /// `None` during the transfer.
    catch_up: Option<CatchUp>,
}

impl Retention {
    /// The retention for a transfer whose snapshot ends at `last`.
    pub(super) fn after(last: Index, hinted_bytes: u64) -> Retention {
        Retention { after: last, sent_bytes: 0, hinted_bytes, until_us: None, catch_up: None }
    }

    /// Records that the peer holds the entries up to `held`, and gives it time for the next ones.
    pub(super) fn advance(&mut self, held: Index, now_us: u64) {
        self.after = held;
        self.until_us = Some(now_us + TRANSFER_TIMEOUT_US);
    }

    fn slows_writers(&self) -> bool {
        self.catch_up.is_some_and(|catch_up| catch_up.slows_writers)
    }
}

impl<M: StateMachine> Member<M> {
    /// Follows the peers that catch up after a snapshot, and ends the retentions that are over.
    pub(super) fn tick_retention(&mut self) {
        if self.snapshots.retained.is_empty() {
            return;
        }
        let (now_us, applied) = (self.now.monotonic_us, self.applier.applied());
        let (raft, senders) = (&self.raft, &self.snapshots.sender);
        self.snapshots.retained.retain(|peer, retention| {
            let Some(until_us) = retention.until_us else { return senders.contains_key(peer) };
            let held = raft.held_index(*peer).unwrap_or_default();
            let slowed_writers = retention.slows_writers();
            let begin = || CatchUp::begin(now_us, held.max(retention.after), applied);
            retention.catch_up.get_or_insert_with(begin).observe(now_us, held, applied);
            if retention.slows_writers() && !slowed_writers {
                tracing::info!(%peer, "slowing writes by up to half, so that a member can catch up");
            }
            if held <= retention.after {
                return now_us < until_us;
            }

            // A peer that holds all that the next purge could take is an ordinary follower.
            retention.advance(held, now_us);
            held < applied
        });
    }

    /// Until when this leader holds new commands back for a peer that cannot catch up.
    pub(in crate::member) fn paused_for_catch_up_us(&self) -> Option<u64> {
        let is_slowed = self.snapshots.retained.values().any(Retention::slows_writers);
        is_slowed.then(|| pause_end_us(self.now.monotonic_us)).flatten()
    }

    /// The log must keep the entries after this index, unless it then has more than so many bytes.
    pub(in crate::member) fn retained_for_transfers(&self) -> Option<(Index, u64)> {
        let retentions = self.snapshots.retained.values();
        let after = retentions.clone().map(|retention| retention.after).min()?;
        if self.lacks_space() {
            return None;
        }

        let sizes = retentions.map(|retention| retention.sent_bytes.max(retention.hinted_bytes));
        let snapshot_bytes = sizes.fold(self.snapshots.saver.state_bytes, u64::max);
        let extra_bytes = snapshot_bytes.saturating_mul(LOG_BYTES_PER_SNAPSHOT_BYTE);
        Some((after, self.options.transfer_log_bytes_max.saturating_add(extra_bytes)))
    }

    /// Ends the retentions that a purge up to `purged` has overtaken, and tells the operator.
    pub(in crate::member) fn report_overtaken_transfers(&mut self, purged: Index) {
        self.snapshots.retained.retain(|peer, retention| {
            if purged <= retention.after {
                return true;
            }
            tracing::warn!(
                %peer,
                sent_bytes = retention.sent_bytes,
                "the log cannot keep the entries that a member needs after its snapshot, so that \
                 member will need another one; free disk space on this member, or write less \
                 until the other has caught up"
            );
            false
        });
    }
}
