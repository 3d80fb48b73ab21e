//! Measures a member's queues, windows and buffers. Their limits are enforced elsewhere.

use super::Member;
use super::clients::proposals::{DEADLINE_STEP_US, UNSETTLED_BYTES_MAX};
use super::log::writer::GATED_MESSAGES_MAX;
use super::peers::identities::DEFERRED_MESSAGES_MAX;
use crate::machine::StateMachine;

/// The fill level of a queue, window or buffer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bound {
    /// Its name, which includes the unit.
    pub name: &'static str,
    /// How much it holds.
    pub held: u64,
    /// How much it may hold.
    pub max: u64,
    /// The allowed excess.
    pub overshoot: Overshoot,
}

/// By how much a single item may exceed a limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Overshoot {
    /// Not at all.
    Strict,
    /// An entry is accepted whole while there is any room.
    Entry,
    /// The client requests of one step are accepted or rejected together.
    Step,
}

impl<M: StateMachine> Member<M> {
    /// The fill levels of everything that other members and clients can fill.
    #[must_use]
    pub fn bounds(&self) -> [Bound; 9] {
        let limits = &self.options.limits;
        let (window_messages, window_bytes) = self.raft.inflight_max();
        let deferred = self.identities.deferred.values().map(Vec::len).max().unwrap_or(0);
        let bound = |name, held, max, overshoot| Bound { name, held, max, overshoot };
        let unsettled_bytes_max = self.options.entry_cache_bytes_max + UNSETTLED_BYTES_MAX;
        // One for each interval in which a command can wait, plus the current one.
        let deadlines_max = self.options.leader_wait_us.div_ceil(DEADLINE_STEP_US) + 1;
        [
            bound(
                "uncommitted bytes",
                self.raft.uncommitted_bytes(),
                limits.uncommitted_bytes_max,
                Overshoot::Step,
            ),
            bound(
                "window to a peer, messages",
                window_messages as u64,
                limits.inflight_messages_max as u64,
                Overshoot::Strict,
            ),
            bound(
                "window to a peer, bytes",
                window_bytes,
                limits.inflight_bytes_max,
                Overshoot::Entry,
            ),
            bound(
                "held bytes",
                self.proposals.held_bytes,
                self.options.held_bytes_max,
                Overshoot::Strict,
            ),
            bound(
                "entry cache bytes",
                self.log.entry_cache.bytes(),
                unsettled_bytes_max,
                Overshoot::Step,
            ),
            bound(
                "messages that wait for a write",
                self.log.writer.gated() as u64,
                GATED_MESSAGES_MAX as u64,
                Overshoot::Strict,
            ),
            bound(
                "messages of a peer just met",
                deferred as u64,
                DEFERRED_MESSAGES_MAX as u64,
                Overshoot::Strict,
            ),
            bound(
                "deadlines",
                self.proposals.requests.sent.len() as u64,
                deadlines_max,
                Overshoot::Strict,
            ),
            bound(
                "open read rounds",
                self.raft.open_read_rounds() as u64,
                jangada_raft::OPEN_ROUNDS_MAX as u64,
                Overshoot::Strict,
            ),
        ]
    }
}
