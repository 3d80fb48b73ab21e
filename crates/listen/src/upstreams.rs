//! Chooses the member to which a proxy sends its clients.
//!
//! A member that is paused or cut off still accepts connections, so a proxy has to ask how it is.
//! It reports the results here, and learns which member to try first, and when to leave one.

use tokio::sync::watch;

/// What a proxy knows of a member, from the best to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Health {
    /// It serves, and has a quorum.
    Serving,
    /// It has not been asked yet.
    Unknown,
    /// It responds, but cannot serve, as without a quorum.
    Failing,
    /// It does not respond.
    Silent,
}

/// The health of the members behind a proxy, which are numbered from 0.
#[derive(Debug)]
pub struct Upstreams(watch::Sender<Vec<Health>>);

impl Upstreams {
    /// Begins with `count` members of unknown health.
    #[must_use]
    pub fn new(count: usize) -> Upstreams {
        Upstreams(watch::Sender::new(vec![Health::Unknown; count]))
    }

    /// Records the health of a member, and returns what it was before.
    pub fn report(&self, member: usize, health: Health) -> Health {
        let mut before = health;
        self.0.send_if_modified(|all| {
            before = std::mem::replace(&mut all[member], health);
            before != health
        });
        before
    }

    /// Returns all members in the order in which to try them: the healthiest first, and equal ones
    /// in turn from the number `first` on. So a cluster that returns is reachable at once.
    #[must_use]
    pub fn in_order(&self, first: usize) -> Vec<usize> {
        let all = self.0.borrow();
        let mut order: Vec<usize> = (0..all.len()).map(|at| (first + at) % all.len()).collect();
        order.sort_by_key(|member| all[*member].max(Health::Unknown));
        order
    }

    /// Resolves once the clients of `member` should move, because it has failed and another member
    /// serves. While none serves, they would gain nothing.
    pub async fn until_left(&self, member: usize) {
        let is_left =
            |all: &Vec<Health>| all[member] >= Health::Failing && all.contains(&Health::Serving);
        drop(self.0.subscribe().wait_for(is_left).await);
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn a_member_is_left_only_for_one_that_serves() {
        let upstreams = Upstreams::new(3);
        let mut left = std::pin::pin!(upstreams.until_left(0));
        let mut is_left = || left.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready();
        assert_eq!(upstreams.in_order(1), [1, 2, 0]);
        upstreams.report(0, Health::Silent);
        upstreams.report(1, Health::Failing);
        assert_eq!((upstreams.in_order(0), is_left()), (vec![2, 1, 0], false));
        upstreams.report(2, Health::Serving);
        assert!(is_left());
    }
}
