//! The hosted groups of a node, in the application's own types.

use std::io::Read;

use bytes::{BufMut, Bytes, BytesMut};
use jangada_raft::NodeId;

use super::encoding::encode_command;
use super::handle::Handle;
use super::machine::Replicated;
use super::replica::Replica;
use super::sessions::PLAIN;
use crate::handle::admin::ResponseFuture;
use crate::host::operations::{self as raw, GroupError, GroupStatus, GroupsWatch, HostStatus};
use crate::member::{GroupId, ProposeError};

/// Creates, moves, splits and deletes the hosted groups of a node, and finds their handles. It is
/// cheap to clone, and works from any thread.
///
/// [`Node::start_with_groups`](crate::Node::start_with_groups) returns this type. A *host* is a
/// node, and its ID is its member ID in the root group. All methods but [`create`](Groups::create)
/// and [`restore`](Groups::restore) need a member of the group on this host, but that member need
/// not be the leader. No method needs a quorum of the root group.
///
/// An operation begins at the call, and dropping its future does not cancel it. The operation
/// survives a change of leader, but fails if the group has no leader for the [request
/// timeout](crate::ConfigBuilder::request_timeout).
pub struct Groups<S: Replicated> {
    raw: raw::Groups<Replica<S>>,
}

impl<S: Replicated> Clone for Groups<S> {
    fn clone(&self) -> Self {
        Groups { raw: self.raw.clone() }
    }
}

/// **Unstable.** Wraps the groups of a host that was started through the lower layer.
impl<S: Replicated> From<raw::Groups<Replica<S>>> for Groups<S> {
    fn from(raw: raw::Groups<Replica<S>>) -> Groups<S> {
        Groups { raw }
    }
}

impl<S: Replicated> Groups<S> {
    /// Creates a group with an empty state on `hosts`, which need not include this host. Resolves
    /// with the group's ID once all those hosts vote.
    ///
    /// The group is bootstrapped on this host, and then moved. If this host crashes meanwhile, the
    /// group remains, empty, and [`Groups::list`] shows it.
    ///
    /// # Errors
    /// If a host is unknown, down or full: see [`GroupError`]. The group is then deleted again,
    /// except after [`GroupError::InDoubt`], which names the group, and [`GroupError::Stopped`].
    pub fn create(&self, hosts: &[NodeId]) -> ResponseFuture<Result<GroupId, GroupError>> {
        self.raw.create(hosts)
    }

    /// As [`Groups::create`], or as [`Groups::restore`] with a backup, but with an ID of your own,
    /// below [`GroupId::DRAWN_MIN`]. If you record the ID first, you can recognise a group that a
    /// crash has left behind.
    ///
    /// **Use each ID in one call only, also if that call fails.** Two hosts that are given the same
    /// ID create two groups, whose members take each other for their peers.
    ///
    /// # Errors
    /// As those two methods, and [`GroupError::IdInUse`] if this host knows the ID.
    pub fn create_as(
        &self,
        id: GroupId,
        backup: Option<Box<dyn Read + Send>>,
        hosts: &[NodeId],
    ) -> ResponseFuture<Result<GroupId, GroupError>> {
        self.raw.create_as(id, backup, hosts)
    }

    /// The handle of this host's member of a group. The handle proposes, reads, opens sessions and
    /// writes backups, and names members by the IDs of their hosts.
    ///
    /// The handle stops when the member leaves this host, fails or is
    /// [forced](Groups::force_single_member). Call this method again to get a new handle.
    ///
    /// # Errors
    /// [`GroupError::NotHere`], [`Deleted`](GroupError::Deleted),
    /// [`Opening`](GroupError::Opening) or [`Failed`](GroupError::Failed).
    pub fn get(&self, id: GroupId) -> Result<Handle<S>, GroupError> {
        self.raw.get(id).map(Handle::from)
    }

    /// The groups that have a member on this host, ordered by ID.
    #[must_use]
    pub fn list(&self) -> Vec<GroupStatus> {
        self.raw.list()
    }

    /// The status of a group, as far as its member on this host knows it.
    ///
    /// # Errors
    /// [`GroupError::NotHere`] or [`GroupError::Deleted`].
    pub fn status(&self, id: GroupId) -> Result<GroupStatus, GroupError> {
        self.raw.status(id)
    }

    /// Watches for members that arrive on this host or leave it, and for changes of their groups'
    /// hosts and leaders.
    #[must_use]
    pub fn watch(&self) -> GroupsWatch {
        self.raw.watch()
    }

    /// The hosts of the cluster, this one included, ordered by ID.
    #[must_use]
    pub fn hosts(&self) -> Vec<HostStatus> {
        self.raw.hosts()
    }

    /// The ID of this host.
    #[must_use]
    pub fn host_id(&self) -> NodeId {
        self.raw.host_id()
    }

    /// Moves a group to `hosts` while the group keeps serving. Resolves once exactly these hosts
    /// vote in a committed configuration. The member on this host may be among those that leave.
    ///
    /// No old member leaves before the new members have caught up. Hosts that stay or leave may be
    /// down, so this call also replaces a failed host. Repeating the call is safe.
    ///
    /// A later call with other hosts, on any host, replaces a move whose new members are still
    /// catching up. If both calls remove this host, the earlier call may resolve as if its move had
    /// finished just before the later call.
    ///
    /// # Errors
    /// [`GroupError::Host`] if a new host is unknown, down or full, and [`GroupError::Withdrawn`]
    /// if that happens during the move. See [`GroupError`] for the others.
    pub fn set_hosts(
        &self,
        id: GroupId,
        hosts: &[NodeId],
    ) -> ResponseFuture<Result<(), GroupError>> {
        self.raw.set_hosts(id, hosts)
    }

    /// Makes the member on `host` the leader of a group. Unless you turn off
    /// [balancing](crate::ConfigBuilder::balance_leaders), leadership may move on later.
    ///
    /// # Errors
    /// If the host has no vote in the group, or does not take over: see [`GroupError`].
    pub fn transfer_leadership(
        &self,
        id: GroupId,
        host: NodeId,
    ) -> ResponseFuture<Result<(), GroupError>> {
        self.raw.transfer_leadership(id, host)
    }

    /// Deletes a group and its state on all hosts. Resolves once the deletion is committed and the
    /// member on this host has stopped. A host that is down deletes its member when it returns.
    ///
    /// Repeating the call is safe, and succeeds if this host knows the group to be deleted.
    ///
    /// # Errors
    /// If the group has no member here or no leader: see [`GroupError`].
    pub fn delete(&self, id: GroupId) -> ResponseFuture<Result<(), GroupError>> {
        self.raw.delete(id)
    }

    /// Deletes a group that has no leader, **with its data**. The member on this host goes at once,
    /// and each other member when it next contacts this host. Until then, they may still serve.
    ///
    /// # Errors
    /// [`GroupError::NotHere`].
    pub fn force_delete(&self, id: GroupId) -> ResponseFuture<Result<(), GroupError>> {
        self.raw.force_delete(id)
    }

    /// Splits a group in two, and resolves with the ID of the new group once both serve.
    ///
    /// The new group begins on the same hosts, with a copy of the state and of the sessions. Before
    /// anything else, the old group then applies `left` and the new group applies `right`. These
    /// are ordinary commands, such as "keep the keys below m" and "keep the keys from m on", and
    /// their replies are dropped. Commands and reads of the group wait while its state is copied.
    ///
    /// # Errors
    /// [`GroupError::ChangingHosts`] or [`GroupError::Splitting`] if the group is being moved or
    /// split. After [`GroupError::InDoubt`], a repeated call may split the group a second time, so
    /// read the group's state first.
    pub fn split(
        &self,
        id: GroupId,
        left: S::Command,
        right: S::Command,
    ) -> ResponseFuture<Result<GroupId, GroupError>> {
        let version = S::command_version(&left).max(S::command_version(&right));
        match (plain_command::<S>(&left), plain_command::<S>(&right)) {
            (Ok(left), Ok(right)) => self.raw.split(id, left, right, version),
            (Err(error), _) | (_, Err(error)) => ResponseFuture::ready(Err(error)),
        }
    }

    /// Creates a new group on `hosts` from a [backup](Handle::backup), and resolves with the
    /// group's ID once all those hosts vote. The group from which the backup was taken is not
    /// affected, if it still exists. Fencing tokens continue above those of every earlier group.
    ///
    /// # Errors
    /// [`GroupError::Restore`] if the backup is damaged, is from another kind of state machine, or
    /// shows a split in progress. Otherwise as [`Groups::create`].
    pub fn restore(
        &self,
        backup: impl Read + Send + 'static,
        hosts: &[NodeId],
    ) -> ResponseFuture<Result<GroupId, GroupError>> {
        self.raw.restore(backup, hosts)
    }

    /// Makes this host the only host of a group that has lost the majority of its hosts for good.
    /// Resolves once the group serves again. Then give it new hosts with [`Groups::set_hosts`].
    ///
    /// **Acknowledged writes that this host lacks are lost.** So call this on one host only: the
    /// one with the highest [`last_term`](crate::Status::last_term), and among those the highest
    /// [`last`](crate::Status::last). Other surviving members are removed, with their data. The
    /// lost hosts must never run again with their data, because they are a majority of the old
    /// group.
    ///
    /// # Errors
    /// [`GroupError::HasQuorum`] if the group has a leader, or a majority of its hosts is up.
    pub fn force_single_member(&self, id: GroupId) -> ResponseFuture<Result<(), GroupError>> {
        self.raw.force_single_member(id)
    }

    /// As [`Groups::force_single_member`], for a program that has examined the group's members on
    /// all remaining hosts. The group applies `first` before any new command and any linearizable
    /// read, even if the host crashes meanwhile. The reply is dropped. If this member has been
    /// forced already, and is still the only voter, the call counts as a retry and applies nothing.
    ///
    /// A forced group may be back at a state from before a split, and claim keys that another group
    /// serves. With `first`, you can keep it from serving until you have checked that.
    ///
    /// # Errors
    /// [`GroupError::HasQuorum`] if this member leads, or hears from a leader. Running hosts do not
    /// count, because they may have left the group without this member's knowledge. So **you must
    /// have made sure that the remaining members cannot elect a leader**.
    /// [`GroupError::Command`] unless `first` has version 1 and at most 16 KiB.
    pub fn force_single_member_with(
        &self,
        id: GroupId,
        first: S::Command,
    ) -> ResponseFuture<Result<(), GroupError>> {
        let payload = match S::command_version(&first) {
            1 => plain_command::<S>(&first),
            _ => Err(GroupError::Command(ProposeError::UnsupportedVersion)),
        };
        match payload {
            Ok(payload) => self.raw.force_single_member_with(id, &payload),
            Err(error) => ResponseFuture::ready(Err(error)),
        }
    }

    /// Removes this host's [failed](crate::GroupState::Failed) member of a group **with its data**,
    /// without asking the group. This is the way out if all members have failed, so that the group
    /// can neither move nor be deleted.
    ///
    /// The other members still count the discarded member, as if its host were down, until
    /// [`Groups::set_hosts`] removes it. If the group has a quorum, call only `set_hosts`.
    ///
    /// # Errors
    /// [`GroupError::NotFailed`] or [`GroupError::NotHere`].
    pub fn discard(&self, id: GroupId) -> ResponseFuture<Result<(), GroupError>> {
        self.raw.discard(id)
    }

    /// **Unstable.** The same groups in the lower layer.
    #[must_use]
    pub fn raw(&self) -> &raw::Groups<Replica<S>> {
        &self.raw
    }
}

/// Encodes a command without a session, as the payload of an entry.
fn plain_command<S: Replicated>(command: &S::Command) -> Result<Bytes, GroupError> {
    let mut payload = BytesMut::new();
    payload.put_u8(PLAIN);
    encode_command(command, &mut payload).map_err(GroupError::Command)?;
    Ok(payload.freeze())
}
