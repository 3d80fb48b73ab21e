//! Carries out the writes of clients. The checks are ZooKeeper's and run in ZooKeeper's order, so
//! that a request with several faults gets the same error.
//!
//! A single operation checks everything before it changes anything. A multi cannot do so, because
//! its later parts must see the effects of the earlier ones, and can still fail. So each step is
//! recorded as a [`Change`], together with what the step has replaced. For example:
//!
//! ```text
//! part                change that is recorded                 result in the reply
//! setData /a "2"      DataSet, with the old data and Stat     0
//! delete  /a/old      Deleted, with the node                  0
//! delete  /missing    none, because the part fails            NoNode
//! create  /b          none, because the part never runs       RuntimeInconsistency
//! ```
//!
//! After the failure, the changes are undone in reverse order: `/a/old` is put back, and `/a` gets
//! its old data. Quotas and watches see only the changes that remain at the end, so a failed multi
//! counts for no quota and fires no watch.
//!
//! An ensemble without space still takes the writes that free memory. Whether a write does so
//! depends on the writes before it, so only applying it can tell. Such a write is carried out like
//! any other, and is undone in the same way if the tree has grown.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use smol_str::SmolStr;

use super::{Effects, Moment};
use crate::acl::{self, Acl, Caller};
use crate::tree::quota::{self, Usage};
use crate::tree::{self, Data, Lifetime, Node, Stored, Tree};
use crate::wire::{AclEntry, Code, Create, Operation, Put, op, put_failed_part};

/// One step of a write.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) path: SmolStr,
    /// The node's ACL, which decides which watchers are told of the change.
    pub(crate) acl: Acl,
    pub(crate) kind: ChangeKind,
    /// The change in nodes and bytes, for the quota above the node.
    usage: Usage,
}

/// What a step did, with all that is needed to undo it.
#[derive(Debug)]
pub(crate) enum ChangeKind {
    Created { parent: Parent },
    Deleted { parent: Parent, node: Arc<Node> },
    DataSet { data: Data, stored: Stored },
}

/// The parent of a created or deleted node, as it was before.
#[derive(Debug)]
pub(crate) struct Parent {
    pub(crate) acl: Acl,
    stored: Stored,
}

/// Changes the tree under one zxid, and records the changes and the reply in `effects`.
pub(super) struct Transaction<'a> {
    tree: &'a mut Tree,
    now: Moment,
    effects: &'a mut Effects,
    /// The most memory that the tree may take afterwards, in bytes.
    memory_bytes_max: u64,
    /// The ACL to store for each that was asked for, so that equal ones are expanded only once.
    resolved: BTreeMap<Vec<AclEntry>, Acl>,
}

impl<'a> Transaction<'a> {
    pub(super) fn new(
        tree: &'a mut Tree,
        now: Moment,
        effects: &'a mut Effects,
    ) -> Transaction<'a> {
        Transaction { tree, now, effects, memory_bytes_max: u64::MAX, resolved: BTreeMap::new() }
    }

    /// Makes the write fail with `QuotaExceeded` if the tree takes more memory after it.
    pub(super) fn forbid_growth(&mut self) {
        self.memory_bytes_max = self.tree.totals().memory_bytes();
    }

    /// Runs one operation that is not part of a multi.
    pub(super) fn single(
        mut self,
        operation: &Operation<'_>,
        session: i64,
        caller: &Caller<'_>,
    ) -> Result<(), Code> {
        self.run(operation, session, caller)?;
        self.commit_if_it_fits()
    }

    /// Runs all operations or none. If an operation fails, the multi itself still succeeds, and the
    /// client finds the error in the results of the parts.
    pub(super) fn multi(
        mut self,
        operations: &[Operation<'_>],
        session: i64,
        caller: &Caller<'_>,
    ) -> Result<(), Code> {
        // ZooKeeper fails to decode a multi if a create without a TTL has a mode that is unknown or
        // needs a TTL, so the whole request gets an error.
        if operations.iter().any(|part| match part {
            Operation::Create(Create { operation, mode: ..0 | 5.., .. }) => {
                *operation != op::CREATE_TTL
            }
            _ => false,
        }) {
            return Err(Code::MarshallingError);
        }
        let failure = operations.iter().enumerate().find_map(|(place, operation)| {
            self.effects.reply.put_part(result_type(operation), 0);
            self.run(operation, session, caller).err().map(|code| (place, code))
        });
        if let Some((failed, code)) = failure {
            self.undo();
            self.effects.reply.clear();
            self.effects.failed_part = Some(code);
            for place in 0..operations.len() {
                let error = match place.cmp(&failed) {
                    std::cmp::Ordering::Less => 0,
                    std::cmp::Ordering::Equal => code as i32,
                    std::cmp::Ordering::Greater => Code::RuntimeInconsistency as i32,
                };
                put_failed_part(&mut self.effects.reply, error);
            }
        }
        self.effects.reply.put_end_of_parts();
        self.commit_if_it_fits()
    }

    /// Replaces a node's ACL. As in ZooKeeper, this fires no watch.
    pub(super) fn set_acl(
        mut self,
        path: &str,
        requested: &[AclEntry],
        version: i32,
        caller: &Caller<'_>,
    ) -> Result<(), Code> {
        check_path(path)?;
        let acl = self.resolve(requested, caller)?;
        let node = self.permitted(path, acl::ADMIN, caller)?;
        let aversion = next_version(node.stored.aversion, version)?;
        let old = self.tree.set_acl(path, acl).expect("the node exists");
        if !self.fits() {
            self.tree.set_acl(path, old);
            return Err(Code::QuotaExceeded);
        }
        let changed = self.tree.set_stored(path, |stored| stored.aversion = aversion);
        self.effects.reply.put_stat(&changed.expect("the node exists").1.stat());
        Ok(())
    }

    /// Deletes ephemeral nodes, containers or TTL nodes, without checking ACLs or versions. The
    /// nodes must exist, and have no children.
    pub(super) fn remove_all<'p>(mut self, paths: impl IntoIterator<Item = &'p str>) {
        paths.into_iter().for_each(|path| self.remove(path));
        self.commit();
    }

    /// Writes the text of the ensemble to `/zookeeper/config`, and sets that node's version to -1.
    pub(super) fn write_config_node(mut self, text: &str) {
        self.replace_data(tree::CONFIG, Some(text.as_bytes()), -1);
    }

    /// Checks and carries out one operation, and appends its result to the reply.
    fn run(
        &mut self,
        operation: &Operation<'_>,
        session: i64,
        caller: &Caller<'_>,
    ) -> Result<(), Code> {
        match operation {
            Operation::Create(create) => self.create(create, session, caller),
            Operation::Delete { path, version } => self.delete(path, *version, caller),
            Operation::SetData { path, data, version } => {
                self.set_data(path, *data, *version, caller)
            }
            Operation::Check { path, version } => {
                check_path(path)?;
                next_version(self.permitted(path, acl::READ, caller)?.stored.version, *version)
                    .map(drop)
            }
        }
    }

    /// Creates a node, and appends its final path to the reply. The name of a sequential node ends
    /// with the number of children that its parent has ever had, as in `/locks/lock-0000000007`.
    fn create(
        &mut self,
        create: &Create<'_>,
        session: i64,
        caller: &Caller<'_>,
    ) -> Result<(), Code> {
        let (lifetime, naming) = mode_of(create, session, caller)?;
        let parent_path = parent_of(&create.path)?;
        let acl = self.resolve(&create.acl, caller)?;
        let parent = self.permitted(parent_path, acl::CREATE, caller)?;
        let path = match naming {
            Naming::AsGiven => Cow::from(&*create.path),
            Naming::Sequential => format!("{}{:010}", create.path, parent.stored.created).into(),
        };
        check_path(&path)?;
        if tree::split(&path).is_none_or(|(_, name)| parent.child(name).is_some()) {
            return Err(Code::NodeExists);
        }
        if let Lifetime::Ephemeral(_) = parent.stored.lifetime() {
            return Err(Code::NoChildrenForEphemerals);
        }
        let usage = Usage::between(None, Some(create.data.map_or(0, <[u8]>::len)));
        self.check_quota(&path, usage, caller)?;

        let stored = Stored::new(self.now.zxid, self.now.time_ms, lifetime);
        let node = Node::new(&path, create.data, acl.clone(), stored);
        self.effects.reply.put_string(&path);
        if create.operation != op::CREATE {
            self.effects.reply.put_stat(&node.stat());
        }
        let (stored, parent) = self.tree.insert_new(&path, Arc::new(node), |parent| {
            parent.created = parent.created.wrapping_add(1);
            parent.pzxid = self.now.zxid;
        });
        let kind = ChangeKind::Created { parent: Parent { acl: parent.acl.clone(), stored } };
        self.effects.changes.push(Change { path: path.into(), acl, kind, usage });
        Ok(())
    }

    /// Deletes a node that has no children. The ACL of the parent decides who may do so.
    fn delete(&mut self, path: &str, version: i32, caller: &Caller<'_>) -> Result<(), Code> {
        if tree::BUILT_IN.contains(&path) {
            return Err(Code::BadArguments);
        }
        self.permitted(parent_of(path)?, acl::DELETE, caller)?;
        let node = self.tree.get(path).ok_or(Code::NoNode)?;
        next_version(node.stored.version, version)?;
        if node.child_count() > 0 {
            return Err(Code::NotEmpty);
        }
        self.remove(path);
        Ok(())
    }

    /// Checks the permission, the quota and the version, and then replaces a node's data.
    fn set_data(
        &mut self,
        path: &str,
        data: Option<&[u8]>,
        version: i32,
        caller: &Caller<'_>,
    ) -> Result<(), Code> {
        check_path(path)?;
        let node = self.permitted(path, acl::WRITE, caller)?;
        let usage = Usage::between(Some(node.data_bytes()), Some(data.map_or(0, <[u8]>::len)));
        self.check_quota(path, usage, caller)?;
        let stat = self.replace_data(path, data, next_version(node.stored.version, version)?);
        self.effects.reply.put_stat(&stat);
        Ok(())
    }

    /// Sets the data and the version of an existing node without any check, and records the change.
    /// Returns the new Stat.
    fn replace_data(&mut self, path: &str, data: Option<&[u8]>, version: i32) -> crate::wire::Stat {
        let Moment { zxid: mzxid, time_ms: mtime } = self.now;
        let old = self.tree.set_data(path, data.map(Box::from)).expect("the node exists");
        let change = |stored: &mut Stored| *stored = Stored { mzxid, mtime, version, ..*stored };
        let (stored, node) = self.tree.set_stored(path, change).expect("the node exists");
        let old_bytes = old.as_deref().map_or(0, <[u8]>::len);
        self.effects.changes.push(Change {
            path: path.into(),
            acl: node.acl.clone(),
            kind: ChangeKind::DataSet { data: old, stored },
            usage: Usage::between(Some(old_bytes), Some(node.data_bytes())),
        });
        node.stat()
    }

    /// Removes an existing node without any check, and records the change.
    fn remove(&mut self, path: &str) {
        let node = self.tree.remove(path).expect("the node exists");
        let acl = node.acl.clone();
        let usage = Usage::between(Some(node.data_bytes()), None);
        let kind = ChangeKind::Deleted { parent: self.update_parent(path), node };
        self.effects.changes.push(Change { path: path.into(), acl, kind, usage });
    }

    /// Sets the `pzxid` of a deleted node's parent. Returns the parent as it was before.
    fn update_parent(&mut self, path: &str) -> Parent {
        let note = |parent: &mut Stored| parent.pzxid = self.now.zxid;
        let path = tree::parent_of(path).expect("the root is never created or deleted");
        let (stored, parent) = self.tree.set_stored(path, note).expect("the parent exists");
        Parent { acl: parent.acl.clone(), stored }
    }

    /// Returns the ACL to store when the caller asks for `requested`; see [`Caller::resolve`].
    fn resolve(&mut self, requested: &[AclEntry], caller: &Caller<'_>) -> Result<Acl, Code> {
        // The most common ACL stands for itself.
        if matches!(requested, [only] if acl::is_anyone(only)) {
            return Ok(self.tree.share(requested.to_vec()));
        }
        if let Some(acl) = self.resolved.get(requested) {
            return Ok(acl.clone());
        }
        let acl = self.tree.share(caller.resolve(requested)?);
        self.resolved.insert(requested.to_vec(), acl.clone());
        Ok(acl)
    }

    /// Returns the node at `path`, if it exists and the caller has the `permission` on it.
    fn permitted(&self, path: &str, permission: i32, caller: &Caller<'_>) -> Result<&Node, Code> {
        let node = self.tree.get(path).ok_or(Code::NoNode)?;
        caller.check(&node.acl, permission).map(|()| node)
    }

    fn check_quota(&self, path: &str, usage: Usage, caller: &Caller<'_>) -> Result<(), Code> {
        if caller.rules.enforces_quotas { quota::check(self.tree, path, usage) } else { Ok(()) }
    }

    fn fits(&self) -> bool {
        self.tree.totals().memory_bytes() <= self.memory_bytes_max
    }

    /// Commits the recorded changes, or undoes them if the tree takes more memory than it may.
    fn commit_if_it_fits(mut self) -> Result<(), Code> {
        if !self.fits() {
            self.undo();
            self.effects.reply.clear();
            return Err(Code::QuotaExceeded);
        }
        self.commit();
        Ok(())
    }

    /// Adds the recorded changes to the quotas. A quota that this transaction has created is
    /// initialised last, because the usage of its subtree already includes the other changes.
    fn commit(self) {
        for Change { path, usage, .. } in &self.effects.changes {
            if *usage != Usage::default() {
                quota::count(self.tree, path, *usage);
            }
        }
        for Change { path, kind, .. } in &self.effects.changes {
            if let ChangeKind::Created { .. } = kind {
                quota::start(self.tree, path);
            }
        }
    }

    /// Reverts the recorded changes, newest first, and leaves the list empty.
    fn undo(&mut self) {
        while let Some(Change { path, kind, .. }) = self.effects.changes.pop() {
            let parent = match kind {
                ChangeKind::DataSet { data, stored } => {
                    self.tree.set_data(&path, data);
                    self.tree.set_stored(&path, |changed| *changed = stored);
                    continue;
                }
                ChangeKind::Created { parent } => {
                    self.tree.remove(&path);
                    parent
                }
                ChangeKind::Deleted { parent, node } => {
                    self.tree.insert(&path, node);
                    parent
                }
            };
            let path = tree::parent_of(&path).expect("the root is never created or deleted");
            self.tree.set_stored(path, |changed| *changed = parent.stored);
        }
    }
}

/// Whether the server appends a number to a new node's name.
enum Naming {
    AsGiven,
    Sequential,
}

/// Returns the lifetime and the naming that a create asks for. As in ZooKeeper, the operation
/// decides whether the node is a container or has a TTL. The mode must have a TTL exactly if the
/// operation is `CREATE_TTL`.
fn mode_of(
    create: &Create<'_>,
    session: i64,
    caller: &Caller<'_>,
) -> Result<(Lifetime, Naming), Code> {
    let (is_ephemeral, has_ttl, naming) = match create.mode {
        0 | 4 => (false, false, Naming::AsGiven),
        1 => (true, false, Naming::AsGiven),
        2 => (false, false, Naming::Sequential),
        3 => (true, false, Naming::Sequential),
        5 => (false, true, Naming::AsGiven),
        6 => (false, true, Naming::Sequential),
        _ => return Err(Code::BadArguments),
    };
    if has_ttl && !caller.rules.has_ttls {
        return Err(Code::Unimplemented);
    }
    let lifetime = match create.operation {
        op::CREATE_TTL if has_ttl && (1..=tree::TTL_MS_MAX).contains(&create.ttl_ms) => {
            Lifetime::Ttl(create.ttl_ms)
        }
        operation if has_ttl || operation == op::CREATE_TTL => return Err(Code::BadArguments),
        op::CREATE_CONTAINER => Lifetime::Container,
        _ if is_ephemeral => Lifetime::Ephemeral(session),
        _ => Lifetime::Persistent,
    };
    Ok((lifetime, naming))
}

/// The type under which a multi reports a part's result.
fn result_type(operation: &Operation<'_>) -> i32 {
    match operation {
        Operation::Create(Create { operation: op::CREATE, .. }) => op::CREATE,
        Operation::Create(_) => op::CREATE2,
        Operation::Delete { .. } => op::DELETE,
        Operation::SetData { .. } => op::SET_DATA,
        Operation::Check { .. } => op::CHECK,
    }
}

fn parent_of(path: &str) -> Result<&str, Code> {
    tree::parent_of(path).filter(|_| !path.contains('\0')).ok_or(Code::BadArguments)
}

fn check_path(path: &str) -> Result<(), Code> {
    if tree::is_valid_path(path) { Ok(()) } else { Err(Code::BadArguments) }
}

/// Returns the version that follows `present`. Fails unless `expected` is `present` or -1, which
/// stands for any version. A version that wraps around skips -1, because a client could not ask for
/// exactly that version.
fn next_version(present: i32, expected: i32) -> Result<i32, Code> {
    match present.wrapping_add(1) {
        _ if expected != -1 && expected != present => Err(Code::BadVersion),
        -1 => Ok(0),
        next => Ok(next),
    }
}
