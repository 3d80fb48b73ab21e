//! The byte layer's API for hosted groups. It checks arguments, and passes operations to the host.

use std::io::Read;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use jangada_net::Trouble;
use jangada_raft::{Index, NodeId, VOTERS_MAX};
use tokio::sync::watch;

use super::create::Create;
use super::delete::Delete;
use super::discard::{Discard, ForceDelete};
use super::force::{Caller, Force};
use super::moving::{Move, hosts_of};
use super::observer::{Observer, unavailable};
use super::split::{Split, SplitCommands};
use super::transfer::Transfer;
use super::{
    Backup, GroupError, GroupOperation, GroupState, GroupStatus, HostProblem, HostStatus,
    MemberProblem, Submitted,
};
use crate::handle::Handle;
use crate::handle::admin::ResponseFuture;
use crate::handle::operation::WatchFuture;
use crate::host::shared::Row;
use crate::host::{MemberState, SharedHost};
use crate::machine::StateMachine;
use crate::member::{GroupId, HOST_ID_MAX, ProposeError, SPLIT_COMMAND_BYTES_MAX, host_of};

/// Limits the operations in progress on one host. The limit exceeds the number of groups that a
/// host can run, yet keeps the operations' memory within tens of megabytes.
const OPERATIONS_MAX: usize = 1 << 16;

type Response<T> = ResponseFuture<Result<T, GroupError>>;

/// The hosted groups of a node, with commands as bytes. It is cheap to clone, and works from any
/// thread. [`crate::Groups`] describes each method in full.
pub struct Groups<M: StateMachine> {
    operations: Operations,
    machine: PhantomData<fn() -> M>,
}

impl<M: StateMachine> Clone for Groups<M> {
    fn clone(&self) -> Self {
        Groups { operations: self.operations.clone(), machine: PhantomData }
    }
}

impl<M: StateMachine> Groups<M> {
    /// The groups of a [`Host`](crate::host::Host) in a runtime of your own. `M` must be the
    /// state machine that its hosted groups run.
    #[must_use]
    pub fn new(host: Arc<SharedHost>) -> Groups<M> {
        Groups { operations: Operations { host, permits: Arc::default() }, machine: PhantomData }
    }

    /// Creates a group, as [`crate::Groups::create`] describes.
    pub fn create(&self, hosts: &[NodeId]) -> Response<GroupId> {
        self.create_as(self.operations.host.new_group_id(), None, hosts)
    }

    /// Creates a group with a given ID, as [`crate::Groups::create_as`] describes.
    pub fn create_as(
        &self,
        id: GroupId,
        backup: Option<Box<dyn Read + Send>>,
        hosts: &[NodeId],
    ) -> Response<GroupId> {
        self.operations.create(id, backup.map(Backup::new), hosts)
    }

    /// The handle of this host's member of a group. Its [`Status`](crate::raw::Status) and its
    /// [`Membership`](crate::raw::Membership) show member IDs, which
    /// [`host_of`](crate::driver::host_of) turns into host IDs.
    ///
    /// # Errors
    /// As [`crate::Groups::get`].
    pub fn get(&self, id: GroupId) -> Result<Handle<M>, GroupError> {
        self.operations.host.handle(id).map_err(|state| self.operations.unavailable(id, state))
    }

    /// The groups that have a member on this host, ordered by ID.
    #[must_use]
    pub fn list(&self) -> Vec<GroupStatus> {
        list(&self.operations.host)
    }

    /// The status of a group, as far as its member on this host knows it.
    ///
    /// # Errors
    /// As [`crate::Groups::status`].
    pub fn status(&self, id: GroupId) -> Result<GroupStatus, GroupError> {
        self.operations.status(id)
    }

    /// Watches the groups on this host, as [`crate::Groups::watch`] describes.
    #[must_use]
    pub fn watch(&self) -> GroupsWatch {
        let host = self.operations.host.clone();
        GroupsWatch { changes: host.subscribe(), host, seen: None }
    }

    /// The hosts of the cluster, this one included, ordered by ID.
    #[must_use]
    pub fn hosts(&self) -> Vec<HostStatus> {
        self.operations.hosts()
    }

    /// The ID of this host.
    #[must_use]
    pub fn host_id(&self) -> NodeId {
        self.operations.host.host_id()
    }

    /// Moves a group, as [`crate::Groups::set_hosts`] describes.
    pub fn set_hosts(&self, id: GroupId, hosts: &[NodeId]) -> Response<()> {
        self.operations.set_hosts(id, hosts)
    }

    /// Transfers leadership, as [`crate::Groups::transfer_leadership`] describes.
    pub fn transfer_leadership(&self, id: GroupId, host: NodeId) -> Response<()> {
        self.operations.submit(Ok(Transfer::new(id, host)))
    }

    /// Deletes a group, as [`crate::Groups::delete`] describes.
    pub fn delete(&self, id: GroupId) -> Response<()> {
        self.operations.submit(Ok(Delete::new(id)))
    }

    /// Splits a group, as [`crate::Groups::split`] describes. `left` and `right` reach the state
    /// machine as the payloads of ordinary entries, and `version` is their encoding.
    ///
    /// The state machine must support [snapshots](crate::raw::StateMachine::snapshots). Otherwise
    /// the call fails with [`GroupError::NoSnapshots`].
    pub fn split(&self, id: GroupId, left: Bytes, right: Bytes, version: u16) -> Response<GroupId> {
        self.operations.split(id, SplitCommands { left, right, version })
    }

    /// Creates a group from a backup, as [`crate::Groups::restore`] describes.
    pub fn restore(
        &self,
        backup: impl Read + Send + 'static,
        hosts: &[NodeId],
    ) -> Response<GroupId> {
        self.create_as(self.operations.host.new_group_id(), Some(Box::new(backup)), hosts)
    }

    /// Forces a group that has lost its quorum, as [`crate::Groups::force_single_member`]
    /// describes. Acknowledged writes may be lost.
    pub fn force_single_member(&self, id: GroupId) -> Response<()> {
        self.operations.submit(Ok(Force::new(id, Caller::Operator)))
    }

    /// As [`crate::Groups::force_single_member_with`]. `first` reaches the state machine as the
    /// payload of an ordinary entry of version 1.
    pub fn force_single_member_with(&self, id: GroupId, first: &[u8]) -> Response<()> {
        // The command has the same limit as those of a split.
        if first.len() > SPLIT_COMMAND_BYTES_MAX {
            return ResponseFuture::ready(Err(GroupError::Command(ProposeError::TooLarge)));
        }
        self.operations.submit(Ok(Force::new(id, Caller::Coordinator { first: first.to_vec() })))
    }

    /// Removes a failed member with its data, as [`crate::Groups::discard`] describes.
    pub fn discard(&self, id: GroupId) -> Response<()> {
        self.operations.submit(Ok(Discard(id)))
    }

    /// Deletes a group without its quorum, as [`crate::Groups::force_delete`] describes.
    pub fn force_delete(&self, id: GroupId) -> Response<()> {
        self.operations.submit(Ok(ForceDelete(id)))
    }
}

/// The part of [`Groups`] that does not depend on the state machine.
#[derive(Clone)]
struct Operations {
    host: Arc<SharedHost>,
    /// Counts the operations in progress through its reference count. Each operation holds one
    /// reference, and so does each clone of this struct.
    permits: Arc<()>,
}

impl Operations {
    fn create(&self, id: GroupId, backup: Option<Backup>, hosts: &[NodeId]) -> Response<GroupId> {
        self.submit(checked_hosts(hosts).map(|hosts| Create::new(id, hosts, backup)))
    }

    fn set_hosts(&self, id: GroupId, hosts: &[NodeId]) -> Response<()> {
        self.submit(checked_hosts(hosts).map(|hosts| Move::new(Observer::new(id), hosts)))
    }

    fn split(&self, id: GroupId, commands: SplitCommands) -> Response<GroupId> {
        if commands.left.len().max(commands.right.len()) > SPLIT_COMMAND_BYTES_MAX {
            return ResponseFuture::ready(Err(GroupError::Command(ProposeError::TooLarge)));
        }
        self.submit(Ok(Split::new(id, commands)))
    }

    /// Passes an operation to the event thread of its group, unless its arguments were invalid.
    fn submit<O: GroupOperation>(&self, operation: Result<O, GroupError>) -> Response<O::Output> {
        let operation = match operation {
            Ok(operation) => operation,
            Err(error) => return ResponseFuture::ready(Err(error)),
        };
        // The root group lists the hosts themselves, and changes only through the node's handle.
        if operation.group() == GroupId::ROOT {
            return ResponseFuture::ready(Err(GroupError::Root));
        }
        if Arc::strong_count(&self.permits) > OPERATIONS_MAX {
            return ResponseFuture::ready(Err(GroupError::Busy));
        }

        let (response, responder) = ResponseFuture::new();
        let submitted =
            Submitted { operation, responder: Some(responder), _permit: self.permits.clone() };
        self.host.submit(Box::new(submitted));
        response
    }

    fn status(&self, id: GroupId) -> Result<GroupStatus, GroupError> {
        let row = self.host.row(id);
        let status = row.as_ref().and_then(status_of);
        status.ok_or_else(|| self.unavailable(id, row.map(|row| row.state)))
    }

    fn unavailable(&self, id: GroupId, state: Option<MemberState>) -> GroupError {
        if self.host.is_stopped() { GroupError::Stopped } else { unavailable(id, state) }
    }

    fn hosts(&self) -> Vec<HostStatus> {
        let status = self.host.hosts().into_iter().map(|row| {
            let Some(state) = row.state else {
                // The host is down or runs no groups, and either way it can take no member.
                return HostStatus {
                    id: row.id,
                    is_up: false,
                    is_full: false,
                    members: 0,
                    leaders: 0,
                };
            };
            HostStatus {
                id: row.id,
                is_up: row.is_up,
                is_full: state.is_full,
                members: state.members,
                leaders: state.leaders,
            }
        });
        status.collect()
    }
}

/// Validates the hosts that a caller has requested for a group, and returns them ordered by ID. An
/// ID above [`HOST_ID_MAX`] is reported as an unknown host.
fn checked_hosts(hosts: &[NodeId]) -> Result<Vec<NodeId>, GroupError> {
    if let Some(&host) = hosts.iter().find(|host| **host > HOST_ID_MAX) {
        return Err(GroupError::Host { host, problem: HostProblem::Unknown });
    }

    // `hosts_of` leaves the ID of a host as it is, sorts, and removes duplicates.
    let sorted = hosts_of(hosts);
    let has_duplicates = sorted.len() != hosts.len();
    if has_duplicates || !(1..=VOTERS_MAX).contains(&hosts.len()) {
        return Err(GroupError::InvalidHosts);
    }
    Ok(sorted)
}

fn list(host: &SharedHost) -> Vec<GroupStatus> {
    host.rows().iter().filter_map(status_of).collect()
}

/// Builds a group's status from its member's *row*, which is what the host has last published of
/// that member. Returns `None` if the member has left this host, or is leaving.
fn status_of(row: &Row) -> Option<GroupStatus> {
    let state = match &row.state {
        MemberState::Opening => GroupState::Opening,
        MemberState::Running => match row.health.shown() {
            Some(Trouble::Quarantined) => GroupState::Quarantined,
            Some(Trouble::Diverged) => GroupState::Diverged,
            Some(Trouble::Blocked) => GroupState::Blocked,
            // A member that has failed is no longer `Running`, and the arm below has its reason.
            Some(Trouble::Failed) | None => GroupState::Running,
        },
        MemberState::Failed(reason) => GroupState::Failed(reason.to_string()),
        MemberState::Closing | MemberState::Removed | MemberState::Deleted => return None,
    };

    let id = row.place.group;
    let troubles = row.health.by_host(row.place.member).into_iter();
    let problems = troubles.map(|(host, trouble)| (host, MemberProblem::of(trouble))).collect();

    // Only a running member has a handle, through which its configuration and leader are known.
    let Some(handle) = &row.handle else {
        return Some(GroupStatus {
            id,
            state,
            hosts: Vec::new(),
            joining: Vec::new(),
            leader: None,
            applied: Index(0),
            problems,
        });
    };
    let status = handle.status();
    let configuration = status.applied_state.membership.configuration();
    Some(GroupStatus {
        id,
        state,
        hosts: hosts_of(&[&configuration.voters[..], &configuration.outgoing].concat()),
        joining: hosts_of(&configuration.learners),
        leader: status.soft_state.leader.map(host_of),
        applied: status.applied_state.applied.index,
        problems,
    })
}

/// Watches the groups on one host. See [`crate::Groups::watch`].
pub struct GroupsWatch {
    host: Arc<SharedHost>,
    changes: watch::Receiver<()>,
    /// The last list that was returned, without its applied indexes.
    seen: Option<Vec<GroupStatus>>,
}

impl GroupsWatch {
    /// Returns the list of groups: at once the first time, and later when it has changed in
    /// anything but an applied index. Intermediate lists may be skipped. `None` once the host has
    /// stopped.
    ///
    /// # Cancel safety
    /// Dropping the future loses no change.
    pub fn changed(&mut self) -> WatchFuture<'_, Vec<GroupStatus>> {
        // The future opts out of tokio's cooperative budget. `WatchFuture::wait` may block inside a
        // task that has used up its budget, and the future could then never progress.
        WatchFuture::new(tokio::task::coop::unconstrained(async move {
            loop {
                // This comes before the list is read, so that a change during the reading ends the
                // wait below.
                self.changes.mark_unchanged();
                let groups = list(&self.host);

                // Only this test ends the watch. The channel never closes, because `self.host` owns
                // its sender, and a stopped host keeps its last list. So the wait below would last
                // for ever.
                if self.host.is_stopped() {
                    return None;
                }

                // Every write raises an applied index, so the comparison leaves the indexes out.
                let without_index =
                    |group: &GroupStatus| GroupStatus { applied: Index(0), ..group.clone() };
                let compared: Vec<GroupStatus> = groups.iter().map(without_index).collect();
                if self.seen.as_ref() != Some(&compared) {
                    self.seen = Some(compared);
                    return Some(groups);
                }
                self.changes.changed().await.ok()?;
            }
        }))
    }
}

impl std::fmt::Debug for GroupsWatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupsWatch").finish_non_exhaustive()
    }
}
