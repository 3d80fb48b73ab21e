//! The services and checks of an agent's host, which it saves as one document.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::AgentError;
use super::files::Definition;
use crate::error::{Error, Result};
use crate::http::{BODY_BYTES_MAX, parse_update};
use crate::state::agents::{ClusterFacts, Unit, UnitId, Update, hash_of};
use crate::state::catalog::{Change, Heartbeat, Registration, maintenance, unknown_id};
use crate::state::paths::Kind;
use crate::state::records::{Check, Node, Source, cut};

/// The version of the saved document.
const VERSION: u32 = 1;

/// The most bytes of definitions, which is some thousand services. Each change saves them all.
const BYTES_MAX: usize = 4 << 20;

/// The most bytes of all outputs in an update. Even with escapes, they fit beside the definitions.
const OUTPUTS_BYTES_MAX: usize = 32 << 10;

/// What a program on the host asks for.
pub(super) enum Edit {
    Change(Change),
    Heartbeat(Heartbeat),
}

#[derive(Clone, Default)]
pub(super) struct Registry {
    pub(super) node: Node,
    /// `None` until a member has first answered.
    pub(super) cluster: Option<ClusterFacts>,
    entries: BTreeMap<UnitId, Entry>,
    /// The IDs of the services and the checks that files define.
    from_files: BTreeSet<(Kind, String)>,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Entry {
    pub(super) unit: Unit,
    /// The token that has registered the unit. Without one, the agent uses its own.
    pub(super) token: Option<String>,
    /// Whether the instance is kept out of the catalog, because it has been critical for too long.
    pub(super) is_removed: bool,
    /// The digest that the unit has in the catalog.
    #[serde(skip)]
    digest: u64,
    #[serde(skip)]
    bytes: usize,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Document<E> {
    version: u32,
    node: Node,
    cluster: Option<ClusterFacts>,
    entries: Vec<E>,
    from_files: BTreeSet<(Kind, String)>,
}

impl Registry {
    pub(super) fn encode(&self) -> Vec<u8> {
        let (node, cluster, from_files) =
            (self.node.clone(), self.cluster.clone(), self.from_files.clone());
        encode(&Document {
            version: VERSION,
            node,
            cluster,
            entries: self.entries.iter().collect(),
            from_files,
        })
    }

    /// The caller must go on with [`Registry::set_node`].
    pub(super) fn decode(bytes: &[u8]) -> Result<Registry, AgentError> {
        // The parser's own text could quote a token.
        match serde_json::from_slice::<Document<(UnitId, Entry)>>(bytes) {
            Ok(Document { version: VERSION, node, cluster, entries, from_files }) => {
                Ok(Registry { node, cluster, entries: entries.into_iter().collect(), from_files })
            }
            _ => Err(AgentError(
                "agent.json in --data-dir is damaged, or of another version; remove it, and have \
                 the host's programs register again"
                    .to_owned(),
            )),
        }
    }

    pub(super) fn set_node(&mut self, node: Node) {
        self.node = node;
        for (id, entry) in std::mem::take(&mut self.entries) {
            self.insert(id, entry);
        }
    }

    pub(super) fn entries(&self) -> &BTreeMap<UnitId, Entry> {
        &self.entries
    }

    pub(super) fn checks(&self) -> impl Iterator<Item = &Check> {
        self.entries.values().flat_map(|entry| entry.unit.checks.values())
    }

    pub(super) fn check(&self, id: &str) -> Result<&Check> {
        let found = self.entries.values().find_map(|entry| entry.unit.checks.get(id));
        found.ok_or_else(|| unknown_id(Kind::Check, &self.node.node, id))
    }

    pub(super) fn is_from_file(&self, id: &UnitId) -> bool {
        self.from_files.contains(id)
    }

    /// Returns the digest that the catalog should have for a unit, or `None` if it should lack it.
    pub(super) fn digest(&self, id: &UnitId) -> Option<u64> {
        self.entries.get(id).filter(|entry| !entry.is_removed).map(|entry| entry.digest)
    }

    /// Returns the update that puts `unit` into the catalog. The checks' definitions stay here.
    pub(super) fn update_of(&self, id: &UnitId, mut unit: Unit) -> Update {
        self.adopt(&mut unit);
        if let Some(instance) = unit.instance.as_mut().filter(|own| own.enable_tag_override) {
            instance.agent_tags = Some(hash_of(&instance.tags));
        }
        let output_bytes_max = OUTPUTS_BYTES_MAX / unit.checks.len().max(1);
        for check in unit.checks.values_mut().filter(|check| check.source != Source::Maintenance) {
            check.source = Source::Agent { kind: check.source.kind().to_owned() };
            check.deregister_after_ms = None;
            check.output = cut(std::mem::take(&mut check.output), output_bytes_max);
        }
        Update { node: self.node.clone(), id: id.clone(), unit, only_results: false }
    }

    /// Returns the entry that `edit` leads to, without changing anything.
    pub(super) fn plan(&self, edit: &Edit, token: Option<&str>) -> Result<(UnitId, Entry)> {
        let (id, mut entry) = match edit {
            Edit::Heartbeat(Heartbeat { id, status, output, .. }) => {
                let mut check = self.check(id)?.clone();
                Heartbeat::ttl_ms_of(&check)?;
                if check.status != *status {
                    (check.status, check.output) = (*status, output.clone());
                }
                return Ok(self.with_check(check));
            }
            Edit::Change(Change::Register(registration)) => self.register(registration, token)?,
            Edit::Change(Change::Remove { kind: Kind::Service, id, .. }) => {
                return self.service(id).map(|_| ((Kind::Service, id.clone()), Entry::default()));
            }
            Edit::Change(Change::Remove { id, .. }) => {
                return Ok(self.without_check(self.check(id)?));
            }
            Edit::Change(Change::Maintain { service_id, reason, .. }) => {
                let entry = service_id.as_ref().map(|id| self.service(id)).transpose()?;
                let instance = entry.and_then(|entry| entry.unit.instance.as_ref());
                let check =
                    maintenance(&self.node.node, instance, reason.as_deref().unwrap_or_default());
                if reason.is_some() {
                    self.with_check(check)
                } else {
                    return Ok(self.without_check(&check));
                }
            }
            Edit::Change(other) => unreachable!("no route of an agent leads to {other:?}"),
        };
        self.adopt(&mut entry.unit);
        // What the members would never accept is refused now.
        let update = encode(&self.update_of(&id, entry.unit.clone()));
        parse_update(&update)?;
        let others =
            self.entries.iter().filter(|(other, _)| **other != id).map(|(_, other)| other.bytes);
        if update.len() > BODY_BYTES_MAX / 2
            || others.sum::<usize>() + encode(&entry).len() > BYTES_MAX
        {
            return Err(Error::bad_request(
                "An agent takes 256 KiB for a service with its checks, and 4 MiB for all",
            ));
        }
        Ok((id, entry))
    }

    /// Returns the units of other services from which `unit` would take its ID, or that of a check.
    pub(super) fn displaced_by(&self, id: &UnitId, unit: &Unit) -> impl Iterator<Item = &UnitId> {
        let service = |unit: &Unit| unit.instance.as_ref().map(|own| own.service.clone());
        self.entries.iter().filter_map(move |(old_id, Entry { unit: old, .. })| {
            let clashes =
                old_id == id || old.checks.keys().any(|check| unit.checks.contains_key(check));
            (clashes && !unit.is_empty() && service(old) != service(unit)).then_some(old_id)
        })
    }

    /// Stores an entry, or deletes it if its unit is empty. Returns whether that changes anything.
    pub(super) fn put(&mut self, id: UnitId, entry: Entry) -> bool {
        if self.entries.get(&id) == Some(&entry) {
            return false;
        }
        // An ID of a check is unique within the node.
        for check in entry.unit.checks.keys() {
            if let Some(old) = self.check(check).ok().filter(|old| Unit::id_of(old) != id) {
                let (other_id, other) = self.without_check(old);
                self.insert(other_id, other);
            }
        }
        // A removed instance must not return because its successor answers on its port.
        if let Some(new) = entry.unit.instance.as_ref().filter(|_| !self.entries.contains_key(&id))
        {
            let is_replaced =
                |old: &Entry| old.unit.instance.as_ref().is_some_and(|old| old.has_port_of(new));
            self.entries.retain(|_, old| !(old.is_removed && is_replaced(old)));
        }
        self.insert(id, entry);
        true
    }

    /// Returns the registry with these definitions in place of those that files have given before.
    pub(super) fn with_files(&self, definitions: Vec<Definition>) -> Result<Registry, AgentError> {
        let from_files: BTreeSet<_> = definitions.iter().flat_map(Definition::ids).collect();
        let mut next = self.clone();
        for (kind, id) in self.from_files.difference(&from_files).cloned() {
            let removal = Edit::Change(Change::Remove { kind, node: String::new(), id });
            if let Ok((id, entry)) = next.plan(&removal, None) {
                next.put(id, entry);
            }
        }
        for Definition { file, registration, token } in definitions {
            let planned =
                next.plan(&Edit::Change(Change::Register(registration)), token.as_deref());
            let (id, entry) = planned.map_err(|error| AgentError(format!("{file}: {error}")))?;
            next.put(id, entry);
        }
        Ok(Registry { from_files, ..next })
    }

    /// Returns the entry of `check`, with that check added or replaced.
    pub(super) fn with_check(&self, check: Check) -> (UnitId, Entry) {
        let (id, mut entry) = self.without_check(&check);
        entry.unit.checks.insert(check.id.clone(), check);
        (id, entry)
    }

    fn without_check(&self, check: &Check) -> (UnitId, Entry) {
        let id = Unit::id_of(check);
        let mut entry = self.entries.get(&id).cloned().unwrap_or_default();
        entry.unit.checks.remove(&check.id);
        (id, entry)
    }

    /// As on a member, a check that is registered again keeps its status, and a maintenance stays.
    fn register(
        &self,
        registration: &Registration,
        token: Option<&str>,
    ) -> Result<(UnitId, Entry)> {
        let Registration { instance, checks, replaces_checks, .. } = registration;
        let id = instance
            .as_ref()
            .map_or_else(|| Unit::id_of(&checks[0]), |own| (Kind::Service, own.id.clone()));
        let is_same_service = |old: &Entry| {
            old.unit.instance.iter().zip(instance).all(|(old, new)| old.service == new.service)
        };
        let old = self
            .entries
            .get(&id)
            .filter(|old| (instance.is_none() || !old.is_removed) && is_same_service(old));
        let mut entry = old.cloned().unwrap_or_default();
        if instance.is_some() || id.0 == Kind::Check {
            (entry.unit.instance, entry.token) = (instance.clone(), token.map(str::to_owned));
        } else if old.is_none() {
            return Err(Error::not_found(format!("ServiceID {:?} does not exist", id.1)));
        }
        entry.unit.checks.retain(|_, old| !replaces_checks || old.source == Source::Maintenance);
        for mut check in checks.iter().cloned() {
            if let Some(old) = old.and_then(|old| old.unit.checks.get(&check.id)) {
                (check.status, check.output) = (old.status, old.output.clone());
            }
            entry.unit.checks.insert(check.id.clone(), check);
        }
        Ok((id, entry))
    }

    fn service(&self, id: &str) -> Result<&Entry> {
        let found = self.entries.get(&(Kind::Service, id.to_owned()));
        found.ok_or_else(|| unknown_id(Kind::Service, &self.node.node, id))
    }

    fn insert(&mut self, id: UnitId, mut entry: Entry) {
        if entry.unit.is_empty() {
            self.entries.remove(&id);
            return;
        }
        self.adopt(&mut entry.unit);
        entry.digest = self.update_of(&id, entry.unit.clone()).unit.digest();
        entry.bytes = encode(&entry).len();
        self.entries.insert(id, entry);
    }

    /// Makes the records of `unit` name this node, and its checks their service.
    fn adopt(&self, Unit { instance, checks }: &mut Unit) {
        instance.iter_mut().for_each(|instance| instance.node.clone_from(&self.node.node));
        for check in checks.values_mut() {
            check.node.clone_from(&self.node.node);
            check.service_name =
                instance.as_ref().map(|own| own.service.clone()).unwrap_or_default();
        }
    }
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("a record can be written as JSON")
}
