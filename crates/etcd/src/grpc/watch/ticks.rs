//! An interval timer by the member's clock, for streams without a task of their own.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use jangada_listen::Pause;
use jangada_store::MemberApi;

/// Ticks once per period. Each period starts when the last tick was seen, so missed ticks are
/// skipped.
pub(super) struct Ticks {
    period: Duration,
    next: Pause,
}

impl Ticks {
    pub(super) fn new(api: &impl MemberApi, period: Duration) -> Ticks {
        Ticks { period, next: api.pause(period) }
    }

    pub(super) fn poll_tick(
        &mut self,
        api: &impl MemberApi,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        ready!(self.next.as_mut().poll(context));
        self.next = api.pause(self.period);
        Poll::Ready(())
    }
}
