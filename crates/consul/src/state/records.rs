//! The records of the catalog, as they are stored: as JSON, with Consul's names for the fields.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::paths;
use crate::storage::{Group, Indexed, Record, count_json_values};

/// The longest definition of a check in the catalog, in bytes.
const DEFINITION_BYTES_MAX: usize = 16 << 10;
/// The most values in such a definition.
const DEFINITION_VALUES_MAX: usize = 256;

/// The longest timeout of a probe over the network, so that its turn passes to another.
const PROBE_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The length at which the output of a check is cut off, as in Consul.
pub(crate) const OUTPUT_BYTES_MAX: usize = 4096;

/// Cuts the output of a check to at most [`OUTPUT_BYTES_MAX`] bytes, at a character boundary.
pub(crate) fn cut_output(text: String) -> String {
    cut(text, OUTPUT_BYTES_MAX)
}

pub(crate) fn cut(mut text: String, bytes_max: usize) -> String {
    let end = (0..=bytes_max.min(text.len())).rfind(|at| text.is_char_boundary(*at));
    text.truncate(end.unwrap_or(0));
    text
}

/// Whether the JSON in `text` is small enough for the definition of a check in the catalog. It is
/// parsed each time that the check is shown.
pub(crate) fn fits_definition(text: &str) -> bool {
    text.len() <= DEFINITION_BYTES_MAX
        && count_json_values(text.as_bytes()) <= DEFINITION_VALUES_MAX
}

/// Pairs of names and values, such as the metadata of a node.
pub(crate) type Labels = BTreeMap<String, String>;

/// A host on which instances run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Node {
    pub(crate) node: String,
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) address: String,
    pub(crate) tagged_addresses: Option<Labels>,
    pub(crate) meta: Option<Labels>,
    /// Whether the node was created implicitly, for a client that called `/v1/agent/`. No client
    /// will deregister such a node, so the leader removes it once it has no instances or checks.
    pub(crate) is_implicit: bool,
}

impl Record for Node {
    fn own_path(&self) -> Option<String> {
        Some(paths::node(&self.node))
    }
}

impl Node {
    /// Returns the name of the node of the clients at `address`. The name is one DNS label, such as
    /// `ip-10-0-0-9` for 10.0.0.9.
    pub(crate) fn name_of(address: IpAddr) -> String {
        format!("ip-{}", address.to_string().replace(['.', ':'], "-"))
    }

    /// Returns the implicit node of the clients at `address`. The node's ID is a hash of the
    /// address, so every member derives the same record.
    pub(crate) fn of_agent(address: IpAddr) -> Node {
        let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
        let hash = digest(&SHA256, address.to_string().as_bytes());
        let bits = hash.as_ref().first_chunk().expect("the hash has 32 bytes");
        let tags = ["lan", "wan"].map(|tag| [tag.to_owned(), format!("{tag}_{family}")]);
        let tagged = tags.into_iter().flatten().map(|tag| (tag, address.to_string()));
        Node {
            node: Node::name_of(address),
            id: uuid(u128::from_be_bytes(*bits)),
            address: address.to_string(),
            tagged_addresses: Some(tagged.collect()),
            meta: Some(Labels::from([("consul-network-segment".to_owned(), String::new())])),
            is_implicit: true,
        }
    }
}

/// Formats 128 bits as a UUID, which is the form of Consul's IDs.
pub(crate) fn uuid(bits: u128) -> String {
    let text = format!("{bits:032x}");
    [&text[..8], &text[8..12], &text[12..16], &text[16..20], &text[20..]].join("-")
}

/// One instance of a service.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Instance {
    pub(crate) node: String,
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) service: String,
    pub(crate) tags: Vec<String>,
    /// The instance's address, or empty if it uses the address of its node.
    pub(crate) address: String,
    /// The instance's only port, or the default one of `ports`.
    pub(crate) port: u16,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) ports: Vec<NamedPort>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) tagged_addresses: BTreeMap<String, TaggedAddress>,
    pub(crate) meta: Option<Labels>,
    pub(crate) weights: Weights,
    pub(crate) enable_tag_override: bool,
    /// A hash of the tags on the instance's agent, if others may override them. Their tags stay
    /// until this changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) agent_tags: Option<u64>,
    /// The cluster time at which the instance was [removed](super::removals), if it was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) removed_ms: Option<u64>,
}

impl Record for Instance {
    fn own_path(&self) -> Option<String> {
        Some(self.path())
    }

    fn is_hidden(&self) -> bool {
        self.removed_ms.is_some()
    }
}

impl Indexed for Instance {
    const PREFIX: &str = paths::SERVICES;

    /// Instances with the same name and tags form a group.
    fn group(&self) -> Option<Group> {
        let text = serde_json::to_vec(&(&self.service, &self.tags)).expect("text is JSON");
        let hash = digest(&SHA256, &text);
        let bits = hash.as_ref().first_chunk().expect("the hash has 32 bytes");
        (!self.is_hidden()).then_some(Group::from_be_bytes(*bits))
    }
}

impl Instance {
    pub(crate) fn path(&self) -> String {
        paths::instance(&self.service, &self.node, &self.id)
    }

    /// Returns the prefix of the paths of the instance's checks.
    pub(crate) fn checks(&self) -> String {
        paths::checks_of(&self.service, &self.node, &self.id)
    }

    /// Whether both instances, which are on one node, listen at the same address and port.
    pub(crate) fn has_port_of(&self, other: &Instance) -> bool {
        self.port != 0 && (self.port, &self.address) == (other.port, &other.address)
    }

    pub(crate) fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
    }
}

/// One of several ports of an instance, which Consul has since 1.22.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct NamedPort {
    pub(crate) name: String,
    pub(crate) port: u16,
    pub(crate) default: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct TaggedAddress {
    pub(crate) address: String,
    pub(crate) port: u16,
}

/// An instance's weight in SRV records, by its health.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Weights {
    pub(crate) passing: u16,
    pub(crate) warning: u16,
}

/// The result of a check, from the best to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// The target is healthy.
    Passing,
    /// The target has a problem, but stays in DNS.
    Warning,
    /// The target has failed.
    #[default]
    Critical,
}

impl Status {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Status::Passing => "passing",
            Status::Warning => "warning",
            Status::Critical => "critical",
        }
    }

    pub(crate) fn parse(name: &str) -> Option<Status> {
        [Status::Passing, Status::Warning, Status::Critical]
            .into_iter()
            .find(|status| status.name() == name)
    }
}

/// A health check of an instance or of a node, with its last result.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Check {
    pub(crate) node: String,
    #[serde(rename = "CheckID")]
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) status: Status,
    pub(crate) notes: String,
    pub(crate) output: String,
    /// The ID of the check's instance. This field and `service_name` are empty for a node's check.
    #[serde(rename = "ServiceID")]
    pub(crate) service_id: String,
    pub(crate) service_name: String,
    pub(crate) source: Source,
    /// How long the check may stay critical before the leader deregisters its instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) deregister_after_ms: Option<u64>,
    /// As in the check's instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) removed_ms: Option<u64>,
}

impl Record for Check {
    fn own_path(&self) -> Option<String> {
        Some(self.path())
    }

    fn is_hidden(&self) -> bool {
        self.removed_ms.is_some()
    }
}

impl Indexed for Check {
    const PREFIX: &str = paths::CHECKS;

    /// Nearly all checks pass, so only the others are indexed, by their status.
    fn group(&self) -> Option<Group> {
        (self.status != Status::Passing && !self.is_hidden()).then_some(self.status as Group)
    }
}

impl Check {
    pub(crate) fn path(&self) -> String {
        paths::check(&self.service_name, &self.node, &self.service_id, &self.id)
    }

    /// Names the party in whose turns the check's probes run: its service, or else its node. All
    /// removed instances count as one party, so that they cannot crowd out the living ones.
    pub(crate) fn owner_of_probes(&self) -> String {
        match self.removed_ms {
            Some(_) => String::new(),
            None => self.service().unwrap_or_else(|| paths::node(&self.node)),
        }
    }

    /// Names the party whose part of the reserve pays for the leader's writes of this check: its
    /// service, or else its node. A node's lease needs none, because its end must always be
    /// written.
    pub(crate) fn payer(&self) -> Option<String> {
        match self.source {
            Source::Lease { .. } => None,
            _ => Some(self.service().unwrap_or_else(|| paths::node(&self.node))),
        }
    }

    /// Returns the prefix of the instances of the check's service, or `None` for a node's check. A
    /// right to that prefix is also the right to the check.
    pub(crate) fn service(&self) -> Option<String> {
        (!self.service_id.is_empty()).then(|| paths::service(&self.service_name))
    }
}

/// Where a check's status comes from.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
pub(crate) enum Source {
    /// The program that has registered the check through `/v1/catalog/` sets the status. The
    /// definition is only stored for that program, and no member runs it. It is the text of
    /// its JSON, which takes a fraction of the memory of a parsed value.
    Catalog { definition: String },
    /// The check marks a maintenance, and is critical for as long as it exists.
    #[default]
    Maintenance,
    /// A client sends heartbeats. The check turns critical if none arrives for `ttl_ms`.
    Ttl { ttl_ms: u64 },
    /// The leader probes a target.
    Probe(Probe),
    /// The node's agent runs the check, and keeps its definition. `kind` is the check's `Type`.
    Agent { kind: String },
    /// The check is `serfHealth`, and passes while the agent with this ID and address renews it.
    Lease {
        agent: String,
        address: String,
        /// The cluster time since which the agent renews without a valid token.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        token_lost_ms: Option<u64>,
    },
}

impl Source {
    /// Returns the check's `Type`.
    pub(crate) fn kind(&self) -> &str {
        match self {
            Source::Catalog { .. } | Source::Lease { .. } => "",
            Source::Maintenance => "maintenance",
            Source::Ttl { .. } => "ttl",
            Source::Agent { kind } => kind,
            Source::Probe(probe) => match probe.protocol {
                Protocol::Http(_) => "http",
                Protocol::Tcp { .. } => "tcp",
                Protocol::Grpc { .. } => "grpc",
                Protocol::Script { .. } => "script",
            },
        }
    }
}

/// How an instance is probed. It is displayed as in a check's output: `TCP connect 10.0.0.9:80`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Probe {
    pub(crate) protocol: Protocol,
    /// The address of the client that has registered the check. A loopback target stands for this
    /// address.
    pub(crate) origin: IpAddr,
    pub(crate) interval_ms: u64,
    pub(crate) timeout_ms: u64,
    pub(crate) tls_skip_verify: bool,
    /// The server name for TLS, or empty to use the target's host.
    pub(crate) tls_server_name: String,
    /// How many successes in a row make the check pass. The next two fields count failures
    /// likewise.
    pub(crate) successes_before_passing: u32,
    pub(crate) failures_before_warning: u32,
    pub(crate) failures_before_critical: u32,
}

impl Probe {
    pub(crate) fn interval(&self) -> Duration {
        Duration::from_millis(self.interval_ms)
    }

    pub(crate) fn timeout(&self) -> Duration {
        let timeout = Duration::from_millis(self.timeout_ms);
        if matches!(self.protocol, Protocol::Script { .. }) {
            timeout
        } else {
            timeout.min(PROBE_TIMEOUT_MAX)
        }
    }
}

/// A URL's query and credentials, and a script's arguments, may hold secrets. They are left out.
impl std::fmt::Display for Probe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.protocol {
            Protocol::Http(HttpProbe { method, url, .. }) => {
                let redacted =
                    url::Url::parse(url).map(|url| url.origin().ascii_serialization() + url.path());
                write!(f, "HTTP {method} {}", redacted.unwrap_or_default())
            }
            Protocol::Tcp { target } => write!(f, "TCP connect {target}"),
            Protocol::Grpc { target, .. } => write!(f, "gRPC check {target}"),
            Protocol::Script { arguments } => {
                write!(f, "Script {}", arguments.first().map_or("", String::as_str))
            }
        }
    }
}

/// The kind of a probe, with its target.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
pub(crate) enum Protocol {
    Http(HttpProbe),
    Tcp {
        target: Target,
    },
    /// Calls `grpc.health.v1.Health/Check` for `service`, or for the whole server if `service` is
    /// empty.
    Grpc {
        target: Target,
        service: String,
    },
    /// Runs a program. Only an agent does that.
    Script {
        arguments: Vec<String>,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct HttpProbe {
    pub(crate) url: String,
    pub(crate) method: String,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: String,
    pub(crate) follows_redirects: bool,
}

/// The host and port that a probe connects to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Target {
    /// A host name, or an IP address without brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) uses_tls: bool,
}

impl Target {
    /// Returns the target of a URL, or `None` unless the URL has a host and the scheme `http` or
    /// `https`.
    pub(crate) fn of_url(url: &url::Url) -> Option<Target> {
        let host = url.host_str().filter(|_| matches!(url.scheme(), "http" | "https"))?;
        let host = host.trim_matches(['[', ']']).to_owned();
        Some(Target { host, port: url.port_or_known_default()?, uses_tls: url.scheme() == "https" })
    }
}

impl std::fmt::Display for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Target { host, port, .. } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}
