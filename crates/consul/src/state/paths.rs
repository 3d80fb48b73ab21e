//! The paths of all records (`docs/consul/reference.md`).
//!
//! Names of services and nodes ignore case, so paths have them in lower case.

/// The values of Consul's keys.
pub(crate) const KV: &str = "kv/";
/// Their flags and locks. A key that has neither has no such record.
pub(crate) const META: &str = "meta/";
/// For released keys, the cluster time at which their lock-delay ends.
pub(crate) const DELAYS: &str = "delay/";
pub(crate) const SESSIONS: &str = "session/";
pub(crate) const NODES: &str = "node/";
pub(crate) const SERVICES: &str = "service/";
/// Checks are apart from their instances, so that a change of health wakes no query of the catalog.
pub(crate) const CHECKS: &str = "check/";
/// The paths of the records whose TTL runs.
pub(crate) const TIMERS: &str = "timer/";
/// The same paths, with a lease each.
pub(crate) const ALIVE: &str = "alive/";

/// What a client names by an ID that is unique only within a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Service,
    Check,
}

impl Kind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Kind::Service => "service",
            Kind::Check => "check",
        }
    }

    /// The prefix of the index of a node's records. Its values are their paths.
    pub(crate) fn of_node(self, node: &str) -> String {
        format!("index/{}/{}/", self.name(), folded(node))
    }

    /// A record's entry in that index.
    pub(crate) fn entry(self, node: &str, id: &str) -> String {
        self.of_node(node) + &segment(id)
    }
}

pub(crate) fn session(id: &str) -> String {
    format!("{SESSIONS}{}", segment(id))
}

/// The prefix of the keys that a session holds.
pub(crate) fn held_by(session: &str) -> String {
    format!("held/{}/", segment(session))
}

/// The prefix of the sessions that end with the node or the check at `path`.
pub(crate) fn bound_to(path: &str) -> String {
    format!("bound/{path}/")
}

pub(crate) fn node(node: &str) -> String {
    format!("{NODES}{}", folded(node))
}

/// The prefix of a service's instances.
pub(crate) fn service(name: &str) -> String {
    format!("{SERVICES}{}/", folded(name))
}

pub(crate) fn instance(name: &str, node: &str, id: &str) -> String {
    format!("{}{}/{}", service(name), folded(node), segment(id))
}

/// The prefix of the checks of all instances of a service.
pub(crate) fn checks_of_service(name: &str) -> String {
    format!("{CHECKS}{}/", folded(name))
}

/// The prefix of an instance's checks or, with an empty name and ID, of a node's own.
pub(crate) fn checks_of(name: &str, node: &str, id: &str) -> String {
    format!("{}{}/{}/", checks_of_service(name), folded(node), segment(id))
}

pub(crate) fn check(name: &str, node: &str, id: &str, check: &str) -> String {
    checks_of(name, node, id) + &segment(check)
}

/// Escapes the slashes that IDs may contain.
fn segment(text: &str) -> String {
    text.replace('%', "%25").replace('/', "%2F")
}

fn folded(name: &str) -> String {
    segment(&name.to_lowercase())
}
