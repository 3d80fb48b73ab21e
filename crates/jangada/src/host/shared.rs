//! What the event threads of a host share with one another and with applications.
//!
//! Applications look up a group for each request, and must not wait for an event thread. So the
//! threads publish a row for each member when its life changes, which is rare, and no step takes
//! these locks.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use jangada_net::HostState;
use jangada_raft::NodeId;
use tokio::sync::watch;

use super::erased::AnyHandle;
use super::goal::Goal;
use super::mailbox::{Mailbox, Note};
use crate::handle::{Handle, lock};
use crate::machine::StateMachine;
use crate::member::{GroupId, Place};

/// The stage of a hosted member's life.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MemberState {
    /// Its state machine and its log are being opened.
    Opening,
    /// It takes part in its group.
    Running,
    /// It has stopped for this reason, and keeps its data. The next start of the host tries again.
    Failed(Arc<str>),
    /// It was removed or its group was deleted, but its tombstone is not durable yet.
    Closing,
    /// Its group has removed it.
    Removed,
    /// Its group was deleted.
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
    /// The messages that were dropped because their term was too high.
    pub dropped_messages: u64,
}

/// A member, or its tombstone.
#[derive(Clone)]
pub(crate) struct Row {
    pub(crate) place: Place,
    pub(crate) state: MemberState,
    /// Set while the member runs.
    pub(crate) handle: Option<Arc<dyn AnyHandle>>,
}

/// A member of the root group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct HostRow {
    pub(crate) id: NodeId,
    pub(crate) is_up: bool,
    /// What it last reported. `None` while it is down, and for a host without groups.
    pub(crate) state: Option<HostState>,
}

/// What applications see of a host with groups. It outlives the host.
pub struct SharedHost {
    host_id: NodeId,
    pub(super) mailbox: Mailbox,
    random: Mutex<fastrand::Rng>,
    rows: RwLock<BTreeMap<GroupId, Row>>,
    /// The members of the root group, including this host. The first event thread writes them.
    pub(super) hosts: Mutex<BTreeMap<NodeId, HostRow>>,
    pub(super) leaders: AtomicU32,
    pub(super) dropped_messages: AtomicU64,
    pub(super) is_full: AtomicBool,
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
                MemberState::Running => {}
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
        GroupId(self.draw())
    }

    /// A random number other than 0.
    pub(super) fn draw(&self) -> u64 {
        lock(&self.random).u64(1..)
    }

    pub(crate) fn row(&self, group: GroupId) -> Option<Row> {
        self.read_rows().get(&group).cloned()
    }

    /// All members and tombstones, ordered by group.
    pub(crate) fn rows(&self) -> Vec<Row> {
        self.read_rows().values().cloned().collect()
    }

    /// The handle of a running member. The error is the state of any other, or of its tombstone.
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

    /// Reports changes of the rows, of a member's leader or membership, of the hosts, and the stop.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    pub(super) fn notify(&self) {
        self.changes.send_replace(());
    }

    pub(super) fn publish(&self, row: Row) {
        let mut rows = self.rows.write().unwrap_or_else(PoisonError::into_inner);
        let replaced = rows.insert(row.place.group, row);
        // This may be the last handle, whose destructor drops the replies of the state machine.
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
