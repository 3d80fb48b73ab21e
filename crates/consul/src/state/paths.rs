//! Maps each record to its path, which is its key without `/consul/` (`docs/consul/reference.md`).
//!
//! For example, the node `n1` has a check `disk` of its own, and runs the instance `web-1` of the
//! service `web`, with the TTL check `ping`. The session `s1` depends on `ping`, and holds the lock
//! on the key `app/leader`:
//!
//! ```text
//! node/n1                            the node
//! service/web/n1/web-1               the instance
//! check/web/n1/web-1/ping            the instance's check
//! check//n1//disk                    the node's check: service and instance are empty
//! index/service/n1/web-1             the instance's path
//! index/check/n1/ping                the check's path; likewise for disk
//! timer/check/web/n1/web-1/ping      empty: the check's TTL has started
//! alive/check/web/n1/web-1/ping      empty, with a lease: the TTL has not run out
//! session/s1                         the session
//! bound/node/n1/s1                   empty: s1 ends with the node
//! bound/check/web/n1/web-1/ping/s1   empty: s1 ends with the check
//! kv/app/leader                      the key's value
//! meta/app/leader                    the key's flags, and s1 as its holder
//! held/s1/app/leader                 empty: s1 holds the key
//! ```
//!
//! The paths of instances and checks begin with the service, so one range holds all instances of a
//! service. The index finds them by node and ID instead, which is how `/v1/agent/` names them.
//!
//! Names of services and nodes ignore case, so paths have them in lower case.

/// The prefix of the values of Consul's keys.
pub(crate) const KV: &str = "kv/";
/// The prefix of the keys' flags and locks. A key without flags that was never locked has no record
/// here.
pub(crate) const META: &str = "meta/";
/// The prefix of the lock-delays. Each record holds the cluster time from which a key can be locked
/// again.
pub(crate) const DELAYS: &str = "delay/";
/// The prefix of the sessions.
pub(crate) const SESSIONS: &str = "session/";
/// The prefix of the keys that say which session holds which lock.
pub(crate) const HELD: &str = "held/";
/// The prefix of the nodes.
pub(crate) const NODES: &str = "node/";
/// The prefix of the instances of all services.
pub(crate) const SERVICES: &str = "service/";
/// The prefix of the checks. They are stored apart from their instances, so that a change of health
/// wakes no query of the catalog.
pub(crate) const CHECKS: &str = "check/";
/// The prefix of the keys that mark a started TTL. The path of the session or check follows it.
pub(crate) const TIMERS: &str = "timer/";
pub(crate) const BOUND: &str = "bound/";
/// As [`TIMERS`], but each key has a lease, and so disappears when the TTL runs out.
pub(crate) const ALIVE: &str = "alive/";

/// The kinds of record whose ID is unique only within a node. Each kind has an index by node.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize,
)]
pub(crate) enum Kind {
    Service,
    Check,
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Service => "service",
            Kind::Check => "check",
        }
    }

    /// Returns the prefix of a node's index for this kind. The values there are the records' paths.
    pub(crate) fn of_node(self, node: &str) -> String {
        format!("index/{}/{}/", self.name(), lowercase_segment(node))
    }

    /// Returns the path of the index entry for the record `id` on `node`.
    pub(crate) fn entry(self, node: &str, id: &str) -> String {
        self.of_node(node) + &segment(id)
    }
}

pub(crate) fn session(id: &str) -> String {
    format!("{SESSIONS}{}", segment(id))
}

/// Returns the prefix that lists the keys which `session` has locked.
pub(crate) fn held_by(session: &str) -> String {
    format!("{HELD}{}/", segment(session))
}

/// Returns the prefix that lists the sessions which end with the node or the check at `path`.
pub(crate) fn bound_to(path: &str) -> String {
    format!("{BOUND}{path}/")
}

pub(crate) fn node(node: &str) -> String {
    format!("{NODES}{}", lowercase_segment(node))
}

/// Returns the prefix of a service's instances.
pub(crate) fn service(name: &str) -> String {
    format!("{SERVICES}{}/", lowercase_segment(name))
}

pub(crate) fn instance(name: &str, node: &str, id: &str) -> String {
    format!("{}{}/{}", service(name), lowercase_segment(node), segment(id))
}

/// Returns the prefix of the checks of all instances of a service.
pub(crate) fn checks_of_service(name: &str) -> String {
    format!("{CHECKS}{}/", lowercase_segment(name))
}

/// Returns the prefix of an instance's checks. With an empty `name` and `id`, returns the prefix of
/// the node's own checks.
pub(crate) fn checks_of(name: &str, node: &str, id: &str) -> String {
    format!("{}{}/{}/", checks_of_service(name), lowercase_segment(node), segment(id))
}

pub(crate) fn check(name: &str, node: &str, id: &str, check: &str) -> String {
    checks_of(name, node, id) + &segment(check)
}

/// Escapes `/` and `%`, so that a name or an ID is always one segment of a path.
fn segment(text: &str) -> String {
    text.replace('%', "%25").replace('/', "%2F")
}

fn lowercase_segment(name: &str) -> String {
    segment(&name.to_lowercase())
}
