//! Answers reads from this member's state. A read sets its watch under the same lock, so no change
//! can slip in between the two.
//!
//! The size of a reply is known before the read runs, so the connection can take the memory first.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::BufMut;
use jangada_ops::audit::Text;

use super::audit::Action;
use super::connection::{Connection, ConnectionId, EVENT_BYTES};
use super::watches::{self, EventKind, Watches};
use crate::acl::{self, Caller, Rules};
use crate::state::State;
use crate::tree::Node;
use crate::wire::{AclEntry, Code, Put, Read, WatchLists, op, put_acl, put_failed_part, put_reply};

/// Limits what a multiRead repeats, as does the limiter's total for responses. Its request can name
/// one large node many thousand times.
const REPEATED_BYTES_MAX: usize = 64 << 20;

/// Limits a reply to what the length of a frame can express. The member's memory limits it too.
const REPLY_BYTES_MAX: usize = i32::MAX as usize;

/// More than a reply takes besides its data, names and ACL: its header, some lengths and a Stat.
const FIXED_BYTES: usize = 96;

/// The zxid in an event that setWatches sends for a change which the client has missed.
const MISSED_ZXID: i64 = -1;

/// What is known about a reply before its read runs.
#[derive(Clone, Copy, Default)]
pub(super) struct Measured<'s> {
    /// At least the size of what the read adds to the connection's output.
    pub(super) bytes: usize,
    /// The one node that the read shows, if the caller may read it. This saves a second search.
    pub(super) node: Option<&'s Node>,
}

/// Measures the reply to `read`. This takes time only for each path in the request, except for a
/// list of ephemeral nodes.
///
/// Fails if the reply would be too large to send.
pub(super) fn measure<'s>(
    read: &Read<'_>,
    state: &'s State,
    connection: &Connection,
    rules: Rules,
) -> Result<Measured<'s>, Code> {
    let caller = connection.identities.caller(rules);
    let found = Cell::new(None);
    let of_node = |path: &str, permissions, bytes: fn(&Node) -> usize| {
        found.set(readable(state, path, permissions, &caller).ok());
        found.get().map_or(0, bytes)
    };
    let of_part = |read: &Read<'_>| match read {
        Read::GetData { path, .. } => of_node(path, acl::READ, Node::data_bytes),
        Read::GetChildren { path, .. } => {
            of_node(path, acl::READ, |node| 4 * node.child_count() + node.child_name_bytes())
        }
        // Hiding a hash can add two bytes to an entry.
        Read::GetAcl(path) => of_node(path, acl::READ | acl::ADMIN, |node| {
            node.acl.encoded_bytes() + 2 * node.acl.len()
        }),
        Read::GetEphemerals(prefix) => {
            ephemerals(state, connection.session, prefix).map(|path| 4 + path.len()).sum()
        }
        Read::SetWatches(lists) => {
            let paths = lists.data.iter().chain(&lists.exists).chain(&lists.children);
            paths.map(|path| EVENT_BYTES + path.len()).sum()
        }
        Read::Sync(path) => path.len(),
        Read::WhoAmI => connection.identities.bytes(),
        Read::Exists { .. }
        | Read::GetAllChildrenNumber(_)
        | Read::Multi(_)
        | Read::AddWatch { .. }
        | Read::CheckWatches { .. }
        | Read::RemoveWatches { .. }
        | Read::Ping => 0,
    };
    let mut bytes = FIXED_BYTES + of_part(read);
    let node = found.get();
    let mut repeated_bytes = 0;
    if let Read::Multi(parts) = read {
        let mut seen = BTreeSet::new();
        for part in parts {
            let part_bytes = of_part(part);
            bytes += FIXED_BYTES + part_bytes;
            if let Read::GetData { path, .. } | Read::GetChildren { path, .. } = part
                && !seen.insert((matches!(part, Read::GetData { .. }), path))
            {
                repeated_bytes += part_bytes;
            }
        }
    }
    let memory = &connection.memory;
    let fits = bytes <= memory.bytes_max().min(REPLY_BYTES_MAX)
        && repeated_bytes <= memory.total_bytes().min(REPEATED_BYTES_MAX);
    if fits { Ok(Measured { bytes, node }) } else { Err(Code::MarshallingError) }
}

/// The parts of the service that are needed to answer a read of the connection `id`.
pub(super) struct Reading<'a> {
    pub(super) id: ConnectionId,
    pub(super) state: &'a State,
    pub(super) rules: Rules,
    pub(super) watches: &'a mut Watches,
    /// [`Measured::node`] of the read.
    pub(super) node: Option<&'a Node>,
    /// The paths that the caller was not allowed to read.
    pub(super) denied: Vec<Text>,
}

impl<'a> Reading<'a> {
    /// Runs a read, and queues its reply on the connection. For setWatches, the events of missed
    /// changes come before the reply.
    pub(super) fn answer(mut self, connection: &mut Connection, xid: i32, read: &Read<'_>) {
        if let Read::SetWatches(lists) = read {
            self.resume_watches(connection, lists);
        }
        let caller = connection.identities.caller(self.rules);
        let session = connection.session;
        let zxid = self.state.zxid();
        put_reply(&mut connection.output, xid, zxid, |out| self.body(out, read, &caller, session));
        for path in self.denied {
            connection.audit_denial(Code::NoAuth as i32, || Action::Read { path });
        }
    }

    /// Runs a read, sets or removes its watch, and appends the body of the reply to `out`.
    fn body(
        &mut self,
        out: &mut Vec<u8>,
        read: &Read<'_>,
        caller: &Caller<'_>,
        session: i64,
    ) -> Result<(), Code> {
        match read {
            Read::Exists { path, .. } if path.contains('\0') => return Err(Code::BadArguments),
            Read::Exists { path, watch } => {
                let node = self.readable(path, acl::READ, caller);
                // Unlike getData, exists also sets its watch on a missing node, so that the client
                // hears of its creation.
                if *watch && !matches!(node, Err(Code::NoAuth)) {
                    self.watches.add(self.id, path, watches::DATA);
                }
                out.put_stat(&node?.stat());
            }
            Read::GetData { path, watch } => {
                let node = self.readable(path, acl::READ, caller)?;
                if *watch {
                    self.watches.add(self.id, path, watches::DATA);
                }
                out.put_buffer(node.data.as_deref());
                out.put_stat(&node.stat());
            }
            Read::GetChildren { path, watch, with_stat } => {
                let node = self.readable(path, acl::READ, caller)?;
                if *watch {
                    self.watches.add(self.id, path, watches::CHILDREN);
                }
                out.put_length(node.child_count());
                node.children().for_each(|(name, _)| out.put_string(name));
                if *with_stat {
                    out.put_stat(&node.stat());
                }
            }
            Read::GetAcl(path) => {
                let node = self.readable(path, acl::READ | acl::ADMIN, caller)?;
                match caller.check(&node.acl, acl::ADMIN) {
                    Ok(()) => put_acl(out, &node.acl),
                    Err(_) => put_acl(out, &node.acl.iter().map(without_hash).collect::<Vec<_>>()),
                }
                out.put_stat(&node.stat());
            }
            Read::GetAllChildrenNumber(path) => {
                let below = self.readable(path, acl::READ, caller)?.usage().count - 1;
                out.put_i32(i32::try_from(below).unwrap_or(i32::MAX));
            }
            Read::GetEphemerals(prefix) => {
                let paths = ephemerals(self.state, session, prefix);
                out.put_length(paths.clone().count());
                paths.for_each(|path| out.put_string(path));
            }
            Read::Multi(parts) => self.multi(out, parts, caller, session),
            Read::Sync(path) => out.put_string(path),
            Read::AddWatch { path, mode } => {
                let kind = match mode {
                    0 => watches::PERSISTENT,
                    1 => watches::RECURSIVE,
                    _ => return Err(Code::MarshallingError),
                };
                self.watches.add(self.id, path, kind);
                out.put_i32(0);
            }
            Read::CheckWatches { path, kind } | Read::RemoveWatches { path, kind } => {
                let kinds = watches::kinds_of(*kind).ok_or(Code::MarshallingError)?;
                if !self.watches.has(self.id, path, kinds) {
                    return Err(Code::NoWatcher);
                }
                if let Read::RemoveWatches { .. } = read {
                    self.watches.remove(self.id, &path.as_ref().into(), kinds);
                }
            }
            Read::WhoAmI => {
                out.put_length(caller.identities().count());
                for (scheme, id) in caller.identities() {
                    out.put_string(scheme);
                    out.put_string(if scheme == "digest" { user_of(id) } else { id });
                }
            }
            Read::SetWatches(_) | Read::Ping => {}
        }
        Ok(())
    }

    /// Runs the parts of a multiRead. Each part succeeds or fails by itself.
    fn multi(&mut self, out: &mut Vec<u8>, parts: &[Read<'_>], caller: &Caller<'_>, session: i64) {
        for part in parts {
            let begin = out.len();
            out.put_part(
                if let Read::GetData { .. } = part { op::GET_DATA } else { op::GET_CHILDREN },
                0,
            );
            if let Err(code) = self.body(out, part, caller, session) {
                out.truncate(begin);
                put_failed_part(out, code as i32);
            }
        }
        out.put_end_of_parts();
    }

    /// Handles setWatches, with which a client restores the watches of its previous connection. A
    /// watch whose node has changed since the client's last zxid fires at once, and the others are
    /// set.
    ///
    /// For example, a client has seen zxid 10, and watches the data of `/a`, `/b` and `/c`. While
    /// it reconnects, `/a` is changed at zxid 12, and `/b` is deleted. The client gets
    /// `DataChanged` for `/a` and `Deleted` for `/b`, and only the watch on `/c` is set again.
    ///
    /// As in ZooKeeper, persistent watches are set again without any events for missed changes.
    fn resume_watches(&mut self, connection: &mut Connection, lists: &WatchLists<'_>) {
        use EventKind::{ChildrenChanged, Created, DataChanged, Deleted};
        type Missed = fn(Option<&Node>, i64) -> Option<EventKind>;
        let kinds: [(_, _, Missed); 5] = [
            (&lists.data, watches::DATA, |node, seen| {
                node.map_or(Some(Deleted), |node| (node.stored.mzxid > seen).then_some(DataChanged))
            }),
            (&lists.exists, watches::DATA, |node, _| node.map(|_| Created)),
            (&lists.children, watches::CHILDREN, |node, seen| {
                node.map_or(Some(Deleted), |node| {
                    (node.stored.pzxid > seen).then_some(ChildrenChanged)
                })
            }),
            (&lists.persistent, watches::PERSISTENT, |_, _| None),
            (&lists.recursive, watches::RECURSIVE, |_, _| None),
        ];
        let identities = connection.identities.clone();
        let caller = identities.caller(self.rules);
        for (paths, kind, missed) in kinds {
            for path in paths {
                let node = self.state.tree().get(path);
                let is_hidden =
                    node.is_some_and(|node| caller.check(&node.acl, acl::READ).is_err());
                match missed(node, lists.zxid) {
                    // As with any event, a watcher that may not read the node just loses its watch.
                    Some(_) if is_hidden => {}
                    Some(event) => connection.put_event(event, path, MISSED_ZXID),
                    None => self.watches.add(self.id, path, kind),
                }
            }
        }
    }

    /// Calls [`readable`], and notes a denial.
    fn readable(
        &mut self,
        path: &str,
        permissions: i32,
        caller: &Caller<'_>,
    ) -> Result<&'a Node, Code> {
        let node = match self.node {
            // `measure` has found this node already, and has checked its ACL.
            Some(node) => Ok(node),
            None => readable(self.state, path, permissions, caller),
        };
        if let Err(Code::NoAuth) = node {
            self.denied.push(Text::of(path.as_bytes()));
        }
        node
    }
}

/// Returns the node at `path`, if it exists and the caller has one of the `permissions` on it.
fn readable<'s>(
    state: &'s State,
    path: &str,
    permissions: i32,
    caller: &Caller<'_>,
) -> Result<&'s Node, Code> {
    let node = state.tree().get(path).ok_or(Code::NoNode)?;
    caller.check(&node.acl, permissions).map(|()| node)
}

/// Returns the paths of a session's ephemeral nodes that begin with `prefix`, in order.
fn ephemerals<'s>(
    state: &'s State,
    session: i64,
    prefix: &'s str,
) -> impl Iterator<Item = &'s str> + Clone {
    let prefix = if matches!(prefix.trim(), "" | "/") { "" } else { prefix };
    let range = (Bound::Included(prefix), Bound::Unbounded);
    let own = state.tree().ephemerals().get(&session).into_iter();
    let from_prefix = own.flat_map(move |paths| paths.range::<str, _>(range));
    from_prefix.map(|path| path.as_str()).take_while(move |path| path.starts_with(prefix))
}

/// Replaces the password hash in a `digest` entry with `x`. Callers without the permission `ADMIN`
/// get this form, because they could use the hash to guess the password.
fn without_hash(entry: &AclEntry) -> AclEntry {
    match &*entry.scheme {
        "digest" => AclEntry { id: format!("{}:x", user_of(&entry.id)).into(), ..entry.clone() },
        _ => entry.clone(),
    }
}

/// Returns the user in an ID of the form `user:hash`.
pub(super) fn user_of(digest: &str) -> &str {
    digest.split_once(':').map_or(digest, |(user, _)| user)
}
