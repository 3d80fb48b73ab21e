//! Keeps a [long](crate::machine::StateMachine::is_long) batch of an inline state machine from
//! causing an election.
//!
//! While a member applies it, nobody can tell that from a hang. But all members apply the same
//! batch, so each knows about how long the others will be silent:
//!
//! ```text
//! 0 s   The leader sends the commit index, and only then begins. So do its followers.
//! 3 s   Follower 2 is done. It allows the others 3 s more, and neither suspects nor campaigns.
//! 4 s   The leader is done, and sends heartbeats. Until 8 s it does not check its quorum.
//! ```

use jangada_raft::Index;

/// Times are monotonic microseconds.
#[derive(Debug, Default)]
pub(in crate::member) struct LongBatches {
    /// The last entry of a long batch that waits until the followers have its commit index.
    pub(super) unannounced: Option<Index>,
    /// When the last step has begun, if it has applied a long batch.
    began_us: Option<u64>,
    patient_until_us: u64,
}

impl LongBatches {
    /// Whether the long batch up to `last` begins now. All members can know that the entries up to
    /// `announced` are committed.
    pub(super) fn begin(&mut self, last: Index, announced: Index, now_us: u64) -> bool {
        match last <= announced {
            true => self.began_us = Some(now_us),
            false => self.unannounced = Some(last),
        }
        last <= announced
    }

    pub(in crate::member) fn step_begun(&mut self, now_us: u64) {
        if let Some(began_us) = self.began_us.take() {
            self.patient_until_us = self.patient_until_us.max(now_us + (now_us - began_us));
        }
    }

    /// Whether a peer's silence may still be due to a long batch.
    pub(in crate::member) fn excuses_silence(&self, now_us: u64) -> bool {
        now_us < self.patient_until_us
    }
}
