//! Ends a stream whose client requires a leader, if the member has none.
//!
//! A member that is cut off from the cluster applies nothing, so its streams would fall silent
//! without an error. Ending them lets the client try another member.

use std::task::{Context, Poll};
use std::time::Duration;

use jangada_store::MemberApi;

use super::ticks::Ticks;

/// How many election timeouts the member may be without a leader before the stream ends. This is
/// etcd's value, and lets a stream survive an ordinary election.
const TIMEOUTS_MAX: u32 = 3;

/// Checks for a leader once per election timeout.
pub(in crate::grpc) struct LeaderWatch {
    ticks: Ticks,
    /// Consecutive checks that found no leader.
    missed: u32,
}

impl LeaderWatch {
    pub(in crate::grpc) fn new(api: &impl MemberApi, election_timeout: Duration) -> LeaderWatch {
        LeaderWatch { ticks: Ticks::new(api, election_timeout), missed: 0 }
    }

    pub(in crate::grpc) fn poll_lost(
        &mut self,
        api: &impl MemberApi,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        while self.ticks.poll_tick(api, context).is_ready() {
            let missing = api.status().leader.is_none();
            self.missed = if missing { self.missed + 1 } else { 0 };
            if self.missed >= TIMEOUTS_MAX {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }
}
