//! Reports changes of leases to the lessor, which counts their time and would otherwise have to
//! scan them all. This is not part of the replicated state.

use super::Leases;
use crate::data::lease::Lease;

/// The most changes kept for the lessor, which take some megabytes. A lessor that lags by more must
/// read all leases again.
const CHANGES_MAX: usize = 1 << 16;

/// A change of a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseChange {
    /// It was granted, or its remaining time has changed.
    Updated(Lease),
    /// It has ended.
    Removed(Lease),
}

#[derive(Debug, Default)]
pub(super) enum LeaseChangefeed {
    /// No lessor follows the leases, or it has fallen too far behind.
    #[default]
    Idle,
    /// The changes since the lessor last asked, in order.
    Since(Vec<LeaseChange>),
}

impl LeaseChangefeed {
    pub(super) fn record(&mut self, change: LeaseChange) {
        let LeaseChangefeed::Since(changes) = self else {
            return;
        };
        if changes.len() < CHANGES_MAX {
            changes.push(change);
        } else {
            *self = LeaseChangefeed::Idle;
        }
    }

    fn take(&mut self) -> Option<Vec<LeaseChange>> {
        match self {
            LeaseChangefeed::Idle => None,
            LeaseChangefeed::Since(changes) => Some(std::mem::take(changes)),
        }
    }
}

impl Leases {
    /// Returns all leases, ordered by ID, and records their changes from now on.
    pub(crate) fn subscribe(&mut self) -> Vec<Lease> {
        *self.changefeed() = LeaseChangefeed::Since(Vec::new());
        self.iter().collect()
    }

    /// The changes since the last call, in order; `None` if they are not known.
    pub(crate) fn take_changes(&mut self) -> Option<Vec<LeaseChange>> {
        self.changefeed().take()
    }

    pub(crate) fn unsubscribe(&mut self) {
        *self.changefeed() = LeaseChangefeed::Idle;
    }
}
