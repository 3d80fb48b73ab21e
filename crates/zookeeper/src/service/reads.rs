//! Answers reads from this member's state. A read sets its watch under the same lock, so no change
//! can slip in between the two.

use bytes::BufMut;

use super::connection::{Connection, ConnectionId};
use super::watches::{self, EventKind, Watches};
use crate::acl::{self, Caller, Rules};
use crate::state::State;
use crate::tree::Node;
use crate::wire::{AclEntry, Code, Put, Read, WatchLists, op, put_acl, put_failed_part, put_reply};

/// Limits the reply to a multiRead, whose request can name one large node many thousand times.
const MULTI_BYTES_MAX: usize = 64 << 20;

/// The zxid in an event that setWatches sends for a change which the client has missed.
const MISSED_ZXID: i64 = -1;

/// The parts of the service that are needed to answer a read of the connection `id`.
pub(super) struct Reading<'a> {
    pub(super) id: ConnectionId,
    pub(super) state: &'a State,
    pub(super) rules: Rules,
    pub(super) watches: &'a mut Watches,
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
                let mut count = 0;
                self.readable(path, acl::READ, caller)?.walk("", |_, _| count += 1);
                out.put_length(count - 1);
            }
            Read::GetEphemerals(prefix) => {
                let prefix = if matches!(prefix.trim(), "" | "/") { "" } else { prefix };
                let own = self.state.tree().ephemerals().get(&session).into_iter().flatten();
                let paths = own.filter(|path| path.starts_with(prefix));
                out.put_length(paths.clone().count());
                paths.for_each(|path| out.put_string(path));
            }
            Read::Multi(parts) => self.multi(out, parts, caller, session)?,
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
                    self.watches.remove(self.id, path, kinds);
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

    /// Runs the parts of a multiRead. Each part succeeds or fails by itself, but the whole request
    /// fails if its reply grows too large.
    fn multi(
        &mut self,
        out: &mut Vec<u8>,
        parts: &[Read<'_>],
        caller: &Caller<'_>,
        session: i64,
    ) -> Result<(), Code> {
        let end = out.len() + MULTI_BYTES_MAX;
        for part in parts {
            let begin = out.len();
            if begin > end {
                return Err(Code::MarshallingError);
            }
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
        Ok(())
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
        for (paths, kind, missed) in kinds {
            for path in paths {
                let node = self.state.tree().get(path);
                let caller = connection.identities.caller(self.rules);
                let is_hidden =
                    node.is_some_and(|node| caller.check(&node.acl, acl::READ).is_err());
                match missed(node, lists.zxid) {
                    Some(_) if is_hidden => {}
                    Some(event) => connection.send_event(event, path, MISSED_ZXID),
                    None => self.watches.add(self.id, path, kind),
                }
            }
        }
    }

    /// Returns the node at `path`, if it exists and the caller has one of the `permissions` on it.
    fn readable(
        &self,
        path: &str,
        permissions: i32,
        caller: &Caller<'_>,
    ) -> Result<&'a Node, Code> {
        let node = self.state.tree().get(path).ok_or(Code::NoNode)?;
        caller.check(&node.acl, permissions).map(|()| node)
    }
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
fn user_of(digest: &str) -> &str {
    digest.split_once(':').map_or(digest, |(user, _)| user)
}
