//! The state that a host's event threads share with one another and with applications.
//!
//! Applications look up a group for each request, and must not wait for an event thread to answer.
//! So the event threads publish a [`Row`] for each member. A row changes only when its member
//! changes its stage or its health, which is rare, so an ordinary step takes none of these locks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use jangada_net::{HostState, Trouble};
use jangada_raft::NodeId;
use tokio::sync::watch;

use super::erased::AnyHandle;
use super::goal::Goal;
use super::health::Health;
use super::mailbox::{Mailbox, Note};
use crate::handle::{Handle, lock};
use crate::machine::StateMachine;
use crate::member::{GroupId, Place};

/// The stage that a hosted member has reached in its lifecycle.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MemberState {
    /// The member's state machine and log are being opened.
    Opening,
    /// The member takes part in its group.
    Running,
    /// The member has stopped with this error, and keeps its data. The next start of the host tries
    /// to open it again.
    Failed(Arc<str>),
    /// The member was removed or its group was deleted, but the tombstone is not durable yet.
    Closing,
    /// The member was removed from its group.
    Removed,
    /// The member's group was deleted.
    Deleted,
}

/// The counts of a host's members, without that of the root group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct HostCounts {
    /// The members that are opening, running or failed.
    pub members: u64,
    /// The members that lead their groups.
    pub leaders: u64,
    /// The members that are opening.
    pub opening: u64,
    /// The members that have failed.
    pub failed: u64,
    /// The members that are quarantined.
    pub quarantined: u64,
    /// The members of groups in which no majority agrees on the state.
    pub diverged: u64,
    /// The members whose state machines are blocked.
    pub blocked: u64,
    /// The members of groups of which no majority is connected to this host.
    pub without_quorum: u64,
    /// The messages that were dropped because their term was too high.
    pub dropped_messages: u64,
}

/// The published state of a member, or of its tombstone.
#[derive(Clone)]
pub(crate) struct Row {
    pub(crate) place: Place,
    pub(crate) state: MemberState,
    /// Set while the member runs.
    pub(crate) handle: Option<Arc<dyn AnyHandle>>,
    pub(super) health: Health,
}

/// The published state of a host, which is a member of the root group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct HostRow {
    pub(crate) id: NodeId,
    pub(crate) is_up: bool,
    /// The host's last report. `None` while the host is down, and for a host without groups.
    pub(crate) state: Option<HostState>,
    /// Whether the host has said that it runs no groups.
    pub(crate) lacks_groups: bool,
}

/// The applications' view of a host with groups. The view stays valid after the host has stopped.
pub struct SharedHost {
    host_id: NodeId,
    pub(super) mailbox: Mailbox,
    random: Mutex<fastrand::Rng>,
    rows: RwLock<BTreeMap<GroupId, Row>>,
    /// The members of the root group, including this host. The first event thread writes them.
    pub(super) hosts: Mutex<BTreeMap<NodeId, HostRow>>,
    /// The number of hosted members that lead, on all threads.
    pub(super) leaders: AtomicU32,
    pub(super) dropped_messages: AtomicU64,
    pub(super) is_full: AtomicBool,
    /// Wakes the receivers that [`SharedHost::subscribe`] has returned.
    changes: watch::Sender<()>,
}

impl SharedHost {
    pub(super) fn new(host_id: NodeId, mailbox: Mailbox, seed: u64) -> SharedHost {
        SharedHost {
            host_id,
            mailbox,
            random: Mutex::new(fastrand::Rng::with_seed(seed)),
            rows: RwLock::default(),
            hosts: Mutex::default(),
            leaders: AtomicU32::new(0),
            dropped_messages: AtomicU64::new(0),
            is_full: AtomicBool::new(false),
            changes: watch::Sender::new(()),
        }
    }

    /// This host's ID.
    #[must_use]
    pub fn host_id(&self) -> NodeId {
        self.host_id
    }

    /// The present counts.
    #[must_use]
    pub fn counts(&self) -> HostCounts {
        let mut counts = HostCounts {
            leaders: self.leaders.load(Ordering::Relaxed).into(),
            dropped_messages: self.dropped_messages.load(Ordering::Relaxed),
            ..HostCounts::default()
        };
        for row in self.read_rows().values() {
            match row.state {
                MemberState::Opening => counts.opening += 1,
                MemberState::Failed(_) => counts.failed += 1,
                MemberState::Running => {
                    counts.without_quorum += u64::from(row.health.lacks_quorum);
                    match row.health.shown() {
                        Some(Trouble::Quarantined) => counts.quarantined += 1,
                        Some(Trouble::Diverged) => counts.diverged += 1,
                        Some(Trouble::Blocked) => counts.blocked += 1,
                        Some(Trouble::Failed) | None => {}
                    }
                }
                MemberState::Closing | MemberState::Removed | MemberState::Deleted => continue,
            }
            counts.members += 1;
        }
        counts
    }

    /// Whether the host has begun to stop.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.mailbox.is_stopping()
    }

    /// Whether the disk of the log is short of space.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Passes a goal to the thread of its group.
    pub(crate) fn submit(&self, goal: Box<dyn Goal>) {
        self.mailbox.post(goal.group(), Note::Goal(goal));
    }

    pub(crate) fn new_group_id(&self) -> GroupId {
        GroupId(self.next_random() | GroupId::DRAWN_MIN.0)
    }

    /// A random number other than 0.
    pub(super) fn next_random(&self) -> u64 {
        lock(&self.random).u64(1..)
    }

    pub(crate) fn row(&self, group: GroupId) -> Option<Row> {
        self.read_rows().get(&group).cloned()
    }

    /// All members and tombstones, ordered by group.
    pub(crate) fn rows(&self) -> Vec<Row> {
        self.read_rows().values().cloned().collect()
    }

    /// Returns the handle of a running member. Otherwise the error is the state of the member or
    /// its tombstone, or `None` if the host has neither.
    pub(crate) fn handle<M: StateMachine>(
        &self,
        group: GroupId,
    ) -> Result<Handle<M>, Option<MemberState>> {
        let rows = self.read_rows();
        let row = rows.get(&group).ok_or(None)?;
        let handle = row.handle.as_ref().ok_or_else(|| Some(row.state.clone()))?;
        let handle = handle.as_any().downcast_ref::<Handle<M>>();
        Ok(handle.expect("all groups of a host run one type of state machine").clone())
    }

    /// The members of the root group, ordered by ID. The counts of this host are up to a second
    /// old, like those of the others.
    pub(crate) fn hosts(&self) -> Vec<HostRow> {
        lock(&self.hosts).values().copied().collect()
    }

    /// Returns a receiver that is notified when a row changes, when a member's leader or membership
    /// changes, when a host changes, and when this host stops.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    pub(super) fn notify(&self) {
        self.changes.send_replace(());
    }

    pub(super) fn publish(&self, row: Row) {
        let mut rows = self.rows.write().unwrap_or_else(PoisonError::into_inner);
        let replaced = rows.insert(row.place.group, row);
        // Unlock before dropping the old row. The row may hold the last handle, whose destructor
        // drops replies of the state machine and so runs the application's code.
        drop(rows);
        drop(replaced);
    }

    fn read_rows(&self) -> RwLockReadGuard<'_, BTreeMap<GroupId, Row>> {
        self.rows.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for SharedHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedHost").field("host_id", &self.host_id).finish_non_exhaustive()
    }
}
