//! Ends a stream whose client requires a leader, if the member cannot serve.
//!
//! A member that is cut off from the cluster applies nothing, so its streams would fall silent
//! without an error. Ending them lets the client try another member.

use std::task::{Context, Poll};
use std::time::Duration;

use jangada_store::MemberApi;

use super::ticks::Ticks;

/// Checks once per election timeout whether the member can serve, which it still can during an
/// ordinary election.
pub(in crate::grpc) struct LeaderWatch {
    ticks: Ticks,
}

impl LeaderWatch {
    pub(in crate::grpc) fn new(api: &impl MemberApi, election_timeout: Duration) -> LeaderWatch {
        LeaderWatch { ticks: Ticks::new(api, election_timeout) }
    }

    pub(in crate::grpc) fn poll_lost(
        &mut self,
        api: &impl MemberApi,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        while self.ticks.poll_tick(api, context).is_ready() {
            if !api.status().can_serve {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }
}
