//! The records of the catalog, as they are stored. Their JSON has the names of Consul's API.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::paths;

pub(crate) type Labels = BTreeMap<String, String>;

/// A host.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Node {
    pub(crate) node: String,
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) address: String,
    pub(crate) tagged_addresses: Option<Labels>,
    pub(crate) meta: Option<Labels>,
    /// Whether it stands for the agent that a client has called. Nobody has registered such a node,
    /// so it goes away by itself once it is empty.
    pub(crate) is_agent: bool,
}

impl Node {
    /// The name of the node of the clients at `address`: one DNS label.
    pub(crate) fn name_of(address: IpAddr) -> String {
        format!("ip-{}", address.to_string().replace(['.', ':'], "-"))
    }

    /// The node of the clients at `address`.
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
            is_agent: true,
        }
    }
}

/// 128 bits in the form of Consul's IDs.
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
    /// Empty for the node's.
    pub(crate) address: String,
    pub(crate) port: u16,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) tagged_addresses: BTreeMap<String, TaggedAddress>,
    pub(crate) meta: Option<Labels>,
    pub(crate) weights: Weights,
    pub(crate) enable_tag_override: bool,
}

impl Instance {
    pub(crate) fn path(&self) -> String {
        paths::instance(&self.service, &self.node, &self.id)
    }

    /// The prefix of its checks.
    pub(crate) fn checks(&self) -> String {
        paths::checks_of(&self.service, &self.node, &self.id)
    }

    pub(crate) fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
    }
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
pub(crate) enum Status {
    Passing,
    Warning,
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
            .find(|it| it.name() == name)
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
    /// Empty for a check of the node, as is `service_name`.
    #[serde(rename = "ServiceID")]
    pub(crate) service_id: String,
    pub(crate) service_name: String,
    pub(crate) source: Source,
    /// After how long in the critical state the instance is deregistered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) deregister_after_ms: Option<u64>,
}

impl Check {
    pub(crate) fn path(&self) -> String {
        paths::check(&self.service_name, &self.node, &self.service_id, &self.id)
    }

    /// The prefix of the paths that give a right to the check, if it belongs to an instance.
    pub(crate) fn service(&self) -> Option<String> {
        (!self.service_id.is_empty()).then(|| paths::service(&self.service_name))
    }
}

/// Where a check's status comes from.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
pub(crate) enum Source {
    /// Whoever has registered it in the catalog. The definition is only stored for that program.
    Catalog { definition: serde_json::Value },
    /// It is critical for as long as it exists.
    #[default]
    Maintenance,
    /// Heartbeats, of which one must come within this time.
    Ttl { ttl_ms: u64 },
    /// The leader's probes.
    Probe(Probe),
}

/// How the leader probes an instance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Probe {
    pub(crate) protocol: Protocol,
    /// The address of the client that has registered the check, which a loopback target stands for.
    pub(crate) origin: IpAddr,
    pub(crate) interval_ms: u64,
    pub(crate) timeout_ms: u64,
    pub(crate) tls_skip_verify: bool,
    /// Empty for the target's host.
    pub(crate) tls_server_name: String,
    /// How many results in a row it takes until the status follows them.
    pub(crate) successes_before_passing: u32,
    pub(crate) failures_before_warning: u32,
    pub(crate) failures_before_critical: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all_fields = "PascalCase")]
pub(crate) enum Protocol {
    Http(HttpProbe),
    Tcp {
        target: Target,
    },
    /// `grpc.health.v1.Health/Check`, of `service` or, if that is empty, of the whole server.
    Grpc {
        target: Target,
        service: String,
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

/// Where a probe connects to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Target {
    /// A name, or an address without brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) uses_tls: bool,
}

impl Target {
    /// `None` unless the URL has a host, and the scheme `http` or `https`.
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
