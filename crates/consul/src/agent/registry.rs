//! The services and checks of an agent's host, which the agent saves as one document.
//!
//! They are kept by *units*: a service instance with all its checks, or one check of the node. An
//! *update* sends one unit to the cluster's catalog, and the unit's *digest*, a hash, shows whether
//! the catalog needs one. A *scope* is what a token may have the right to write: a service, or the
//! node with its own checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::AgentError;
use super::files::Definition;
use super::members::Membership;
use crate::error::{Error, Result};
use crate::http::{BODY_BYTES_MAX, parse_update};
use crate::state::agents::{
    ClusterFacts, REMOVED_DIGEST, Scope, Sender, Unit, UnitId, Update, hash_of,
};
use crate::state::catalog::{Change, Heartbeat, Registration, maintenance, unknown_id};
use crate::state::paths::Kind;
use crate::state::records::{Check, Instance, Node, Source, cut};

/// The version of the saved document.
const VERSION: u32 = 2;

/// The most bytes of definitions, which is some thousand services. Each change saves them all.
const BYTES_MAX: usize = 4 << 20;

/// The most bytes of all outputs in an update. Even with escapes, they fit beside the definitions.
const OUTPUTS_BYTES_MAX: usize = 32 << 10;

/// What a program on the host asks for.
pub(super) enum Edit {
    Change(Change),
    Heartbeat(Heartbeat),
}

/// The entry that an [`Edit`] leads to. Its unit is empty if the edit removes it.
pub(super) type Planned = (UnitId, Entry);

#[derive(Default)]
pub(super) struct Registry {
    /// The node, and the agent's random secret, by which the members tell it from another agent
    /// with the same node name.
    pub(super) sender: Sender,
    pub(super) membership: Membership,
    /// `None` until a member has first answered.
    pub(super) cluster: Option<ClusterFacts>,
    /// Shared, so that a read can use them without the agent's lock.
    entries: BTreeMap<UnitId, Arc<Entry>>,
    /// The IDs of the services and the checks that files define.
    from_files: BTreeSet<(Kind, String)>,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Entry {
    pub(super) unit: Unit,
    /// The token that has last defined the unit. Without one, the agent uses the default token, or
    /// its own.
    pub(super) token: Option<String>,
    /// Whether the instance is kept out of the catalog, because it has been critical for too long.
    /// Such a *removed* instance stays in the registry, and returns if its checks recover. A
    /// deregistered one has no entry.
    pub(super) is_removed: bool,
    /// The digest that the unit will have in the catalog, once that is up to date.
    #[serde(skip)]
    digest: u64,
    #[serde(skip)]
    bytes: usize,
}

impl Entry {
    /// Returns the length of the entry's JSON.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn is_of_other_service(&self, new: &Instance) -> bool {
        self.unit.instance.as_ref().is_some_and(|old| old.service != new.service)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Document<E> {
    version: u32,
    sender: Sender,
    membership: Membership,
    cluster: Option<ClusterFacts>,
    entries: Vec<E>,
    from_files: BTreeSet<(Kind, String)>,
}

impl Registry {
    /// The caller must go on with [`Registry::set_node`].
    pub(super) fn with_secret(secret: String) -> Registry {
        Registry { sender: Sender { secret, node: Node::default() }, ..Registry::default() }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        encode(&Document {
            version: VERSION,
            sender: self.sender.clone(),
            membership: self.membership.clone(),
            cluster: self.cluster.clone(),
            entries: self.entries.iter().map(|(id, entry)| (id, &**entry)).collect(),
            from_files: self.from_files.clone(),
        })
    }

    /// The caller must go on with [`Registry::set_node`].
    pub(super) fn decode(bytes: &[u8]) -> Result<Registry, AgentError> {
        // The parser's own text could quote a token.
        match serde_json::from_slice::<Document<(UnitId, Entry)>>(bytes) {
            Ok(Document { version: VERSION, sender, membership, cluster, entries, from_files }) => {
                let entries =
                    entries.into_iter().map(|(id, entry)| (id, Arc::new(entry))).collect();
                Ok(Registry { sender, membership, cluster, entries, from_files })
            }
            _ => Err(AgentError(
                "agent.json in --data-dir is damaged, or of another version; remove it, and have \
                 the host's programs register again"
                    .to_owned(),
            )),
        }
    }

    /// Sets the node, and inserts each entry again, because its records name the node, and its
    /// digest and size are not saved.
    pub(super) fn set_node(&mut self, node: Node) {
        self.sender.node = node;
        for (id, entry) in std::mem::take(&mut self.entries) {
            self.insert(id, Arc::unwrap_or_clone(entry));
        }
    }

    pub(super) fn entries(&self) -> &BTreeMap<UnitId, Arc<Entry>> {
        &self.entries
    }

    pub(super) fn checks(&self) -> impl Iterator<Item = &Check> {
        self.entries.values().flat_map(|entry| entry.unit.checks.values())
    }

    pub(super) fn check(&self, id: &str) -> Result<&Check> {
        let found = self.entries.values().find_map(|entry| entry.unit.checks.get(id));
        found.ok_or_else(|| unknown_id(Kind::Check, &self.sender.node.node, id))
    }

    pub(super) fn is_from_file(&self, id: &UnitId) -> bool {
        self.from_files.contains(id)
    }

    /// Returns the scopes of the node and of all units.
    pub(super) fn scopes(&self) -> BTreeSet<Scope> {
        let node = &self.sender.node.node;
        let of_units = self.entries.values().map(|entry| entry.unit.scope(node));
        of_units.chain([Scope::Node(node.clone())]).collect()
    }

    /// Whether a unit needs an update, given the digests of the units in the `catalog`.
    pub(super) fn differs(&self, id: &UnitId, catalog: &BTreeMap<UnitId, u64>) -> bool {
        match (self.entries.get(id), catalog.get(id)) {
            (None, digest) => digest.is_some(),
            // The catalog may have a removed instance as hidden, or not at all.
            (Some(entry), digest) if entry.is_removed => {
                digest.is_some_and(|digest| *digest != REMOVED_DIGEST)
            }
            (Some(entry), digest) => digest != Some(&entry.digest),
        }
    }

    /// Returns the update that makes a unit in the catalog equal to the registry's.
    pub(super) fn update_for(&self, id: &UnitId) -> Update {
        match self.entries.get(id) {
            Some(entry) if !entry.is_removed => self.update_of(id, entry.unit.clone()),
            entry => Update { is_removed: entry.is_some(), ..self.update_of(id, Unit::default()) },
        }
    }

    /// Returns the update that puts `unit` into the catalog. The checks' definitions stay here.
    fn update_of(&self, id: &UnitId, mut unit: Unit) -> Update {
        self.adopt(&mut unit);

        // With this option, others may change the tags in the catalog, and an update must not undo
        // that unless the agent's own tags have changed. A member tells that by this hash.
        if let Some(instance) = &mut unit.instance
            && instance.enable_tag_override
        {
            instance.agent_tags = Some(hash_of(&instance.tags));
        }

        // The agent runs the checks and removes critical instances, so the leader must do neither.
        let output_bytes_max = OUTPUTS_BYTES_MAX / unit.checks.len().max(1);
        for check in unit.checks.values_mut().filter(|check| check.source != Source::Maintenance) {
            check.source = Source::Agent { kind: check.source.kind().to_owned() };
            check.deregister_after_ms = None;
            check.output = cut(std::mem::take(&mut check.output), output_bytes_max);
        }

        let sender = self.sender.clone();
        Update { sender, id: id.clone(), unit, is_removed: false, only_health: false }
    }

    /// Returns the entry that `edit` leads to, without changing anything.
    pub(super) fn plan(&self, edit: &Edit, token: Option<&str>) -> Result<Planned> {
        match edit {
            Edit::Heartbeat(Heartbeat { id, status, output, .. }) => {
                let mut check = self.check(id)?.clone();
                // Only a check with a TTL takes heartbeats.
                Heartbeat::ttl_ms_of(&check)?;
                // A new output alone is not worth a save and a write to the catalog.
                if check.status != *status {
                    check.status = *status;
                    check.output = output.clone();
                }
                Ok(self.with_check(check))
            }
            Edit::Change(Change::Register(registration)) => {
                self.validate(self.register(registration, token)?)
            }
            Edit::Change(Change::Remove { kind: Kind::Service, id, .. }) => {
                self.service(id)?;
                Ok(((Kind::Service, id.clone()), Entry::default()))
            }
            Edit::Change(Change::Remove { id, .. }) => Ok(self.without_check(self.check(id)?)),
            Edit::Change(Change::Maintain { service_id, reason, .. }) => {
                let instance = match service_id {
                    Some(id) => self.service(id)?.unit.instance.as_ref(),
                    None => None,
                };
                // A maintenance is a check. A reason begins it, and the lack of one ends it.
                let node = &self.sender.node.node;
                match reason {
                    Some(reason) => {
                        self.validate(self.with_check(maintenance(node, instance, reason)))
                    }
                    None => Ok(self.without_check(&maintenance(node, instance, ""))),
                }
            }
            Edit::Change(other) => unreachable!("no route of an agent leads to {other:?}"),
        }
    }

    /// Completes an entry that may have grown. Fails if the members would never accept it, or if
    /// the registry has no room for it.
    fn validate(&self, (id, mut entry): Planned) -> Result<Planned> {
        self.adopt(&mut entry.unit);
        let update = encode(&self.update_of(&id, entry.unit.clone()));
        parse_update(&update)?;

        let others = self.entries.iter().filter(|(other_id, _)| **other_id != id);
        let others_bytes: usize = others.map(|(_, other)| other.bytes).sum();
        if update.len() > BODY_BYTES_MAX / 2 || others_bytes + encode(&entry).len() > BYTES_MAX {
            return Err(Error::bad_request(
                "An agent takes 256 KiB for a service with its checks, and 4 MiB for all",
            ));
        }
        Ok((id, entry))
    }

    /// Returns the scopes in which a change would write: that of its new unit, that of the unit
    /// which it replaces, and those of the units from which it takes the ID of a check.
    pub(super) fn scopes_touched_by(&self, (id, Entry { unit, .. }): &Planned) -> BTreeSet<Scope> {
        let node = &self.sender.node.node;
        let mut scopes = BTreeSet::new();
        if !unit.is_empty() {
            scopes.insert(unit.scope(node));
        }
        for (old_id, old) in &self.entries {
            if old_id == id || old.unit.shares_check_id_with(unit) {
                scopes.insert(old.unit.scope(node));
            }
        }

        // Ending a maintenance of the node that has not begun touches no unit. It still needs a
        // right, so that no change passes without one.
        if scopes.is_empty() {
            scopes.insert(Scope::Node(node.clone()));
        }
        scopes
    }

    /// Stores an entry, or deletes it if its unit is empty. Returns whether that changes anything.
    pub(super) fn put(&mut self, id: UnitId, entry: Entry) -> bool {
        if self.entries.get(&id).is_some_and(|old| **old == entry) {
            return false;
        }

        // An ID of a check is unique within the node, so other units lose those that this one has.
        let mut losers = Vec::new();
        for (other_id, other) in &self.entries {
            if *other_id != id && other.unit.shares_check_id_with(&entry.unit) {
                losers.push((other_id.clone(), Entry::clone(other)));
            }
        }
        for (other_id, mut other) in losers {
            other.unit.checks.retain(|check_id, _| !entry.unit.checks.contains_key(check_id));
            self.insert(other_id, other);
        }

        // A removed instance must not return because its successor answers on its port. So a new
        // instance deletes the removed ones with its port.
        if let Some(new) = &entry.unit.instance
            && !self.entries.contains_key(&id)
        {
            let is_replaced =
                |old: &Entry| old.unit.instance.as_ref().is_some_and(|old| old.has_port_of(new));
            self.entries.retain(|_, old| !(old.is_removed && is_replaced(old)));
        }

        self.insert(id, entry);
        true
    }

    /// Puts these definitions in place of those that files have given before. Returns why each of
    /// those that are left out cannot be served.
    pub(super) fn replace_files(&mut self, definitions: Vec<Definition>) -> Vec<String> {
        let mut from_files = BTreeSet::new();
        let mut problems = Vec::new();
        // The services to which a definition belongs that is left out.
        let mut incomplete = BTreeSet::new();
        for definition in definitions {
            let ids = definition.ids();
            let Definition { origin, service_id, registration, token } = definition;
            let edit = registration.map(Change::Register).map(Edit::Change);
            match edit.and_then(|edit| self.plan(&edit, token.as_deref())) {
                Ok((id, entry)) => {
                    self.put(id, entry);
                    from_files.extend(ids);
                }
                Err(error) => {
                    problems.push(format!("{origin}: {error}"));
                    incomplete.extend(service_id.map(|id| (Kind::Service, id)));
                }
            }
        }

        // What the files no longer define is removed. So is an incomplete service, because without
        // one of its checks it would stay in DNS after it has died.
        let mut surplus = Vec::from_iter(self.from_files.difference(&from_files).cloned());
        for id in incomplete {
            let was_registered = from_files.remove(&id);
            if was_registered {
                problems.push(format!("the service {:?}: one of its checks is left out", id.1));
                surplus.push(id);
            }
        }
        for (kind, id) in surplus {
            let removal = Edit::Change(Change::Remove { kind, node: String::new(), id });
            if let Ok((id, entry)) = self.plan(&removal, None) {
                self.put(id, entry);
            }
        }

        self.from_files = from_files;
        problems
    }

    /// Returns a copy of the entry to which `check` belongs, with that check added or replaced.
    pub(super) fn with_check(&self, check: Check) -> (UnitId, Entry) {
        let (id, mut entry) = self.without_check(&check);
        entry.unit.checks.insert(check.id.clone(), check);
        (id, entry)
    }

    fn without_check(&self, check: &Check) -> (UnitId, Entry) {
        let id = Unit::id_of(check);
        let mut entry = self.entries.get(&id).map(|entry| Entry::clone(entry)).unwrap_or_default();
        entry.unit.checks.remove(&check.id);
        (id, entry)
    }

    /// Returns the entry that a registration leads to. The registration defines an instance, or a
    /// check of the node, or adds checks to an instance that exists.
    fn register(&self, registration: &Registration, token: Option<&str>) -> Result<Planned> {
        let Registration { instance, checks, replaces_checks, .. } = registration;
        let id = match instance {
            Some(instance) => (Kind::Service, instance.id.clone()),
            None => Unit::id_of(&checks[0]),
        };

        // An instance inherits nothing from one with its ID that is removed, or of another service.
        let old = match (self.entries.get(&id), instance) {
            (Some(old), Some(new)) if old.is_removed || old.is_of_other_service(new) => None,
            (old, _) => old.map(Arc::as_ref),
        };
        let mut entry = old.cloned().unwrap_or_default();

        let only_adds_checks = instance.is_none() && id.0 != Kind::Check;
        if only_adds_checks {
            if old.is_none() {
                return Err(Error::not_found(format!("ServiceID {:?} does not exist", id.1)));
            }
            // A further check leaves the service's token in place, unless it brings a newer one.
            if let Some(token) = token {
                entry.token = Some(token.to_owned());
            }
        } else {
            entry.unit.instance.clone_from(instance);
            entry.token = token.map(str::to_owned);
        }

        // As on a member, a maintenance stays, and a check that is registered again keeps its
        // status.
        if *replaces_checks {
            entry.unit.checks.retain(|_, check| check.source == Source::Maintenance);
        }
        for mut check in checks.iter().cloned() {
            if let Some(old) = old.and_then(|old| old.unit.checks.get(&check.id)) {
                check.status = old.status;
                check.output = old.output.clone();
            }
            entry.unit.checks.insert(check.id.clone(), check);
        }
        Ok((id, entry))
    }

    fn service(&self, id: &str) -> Result<&Entry> {
        let found = self.entries.get(&(Kind::Service, id.to_owned())).map(Arc::as_ref);
        found.ok_or_else(|| unknown_id(Kind::Service, &self.sender.node.node, id))
    }

    fn insert(&mut self, id: UnitId, mut entry: Entry) {
        if entry.unit.is_empty() {
            self.entries.remove(&id);
            return;
        }
        self.adopt(&mut entry.unit);
        entry.digest = self.update_of(&id, entry.unit.clone()).unit.digest();
        entry.bytes = encode(&entry).len();
        self.entries.insert(id, Arc::new(entry));
    }

    /// Makes the records of `unit` name this node, and its checks their service.
    fn adopt(&self, Unit { instance, checks }: &mut Unit) {
        instance.iter_mut().for_each(|instance| instance.node.clone_from(&self.sender.node.node));
        for check in checks.values_mut() {
            check.node.clone_from(&self.sender.node.node);
            check.service_name =
                instance.as_ref().map(|instance| instance.service.clone()).unwrap_or_default();
        }
    }
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("a record can be written as JSON")
}
