//! Answers the requests about the cluster itself, which need no transaction.

use std::net::IpAddr;

use jangada_ops::membership::{Connection, Member};
use jangada_ops::{Cluster, Url};
use serde_json::{Value, json};

use crate::error::Result;
use crate::filter::{Filter, shapes};
use crate::member::peer_address;
use crate::settings::Settings;
use crate::state::records::{Node, uuid};

/// The version of Consul that is reported to clients. Nomad places no job with a service if the
/// version is below 1.8.
const VERSION: &str = "1.21.0";

/// The status of a reachable member, in the numbering of Serf, Consul's gossip library.
const ALIVE: u8 = 1;
/// Serf's status for a member that cannot be reached.
const FAILED: u8 = 4;

/// A request for information about the cluster.
#[derive(Debug)]
pub(crate) enum Report {
    Datacenters,
    Leader,
    Peers,
    /// The members that match this filter.
    Members(String),
    Version,
    /// `/v1/agent/self`, which describes the agent that a client at this address expects on its
    /// host.
    Agent(IpAddr),
}

impl Report {
    /// Returns the body of the response.
    pub(super) fn of(self, cluster: &impl Cluster, settings: &Settings) -> Result<Value> {
        let datacenter = &settings.datacenter;
        let leader = || {
            let status = cluster.status();
            let id = status.leader.filter(|_| status.can_serve);
            cluster
                .members()
                .iter()
                .find(|member| Some(member.id) == id)
                .map(address_of)
                .unwrap_or_default()
        };
        Ok(match self {
            Report::Datacenters => json!([datacenter]),
            Report::Leader => leader().into(),
            Report::Peers => cluster
                .members()
                .iter()
                .filter(|member| !member.is_learner)
                .map(address_of)
                .collect(),
            Report::Members(filter) => {
                let mut all =
                    Vec::from_iter(cluster.members().iter().map(|own| server(own, datacenter)));
                Filter::parse(&filter, &shapes::MEMBER)?
                    .retain(&mut all, |member| Ok(member.clone()))?;
                all.into()
            }
            Report::Version => version(),
            Report::Agent(address) => agent(&Node::of_agent(address), &leader(), settings),
        })
    }
}

/// Renders `/v1/agent/version`.
pub(crate) fn version() -> Value {
    json!({"HumanVersion": VERSION, "SHA": "", "BuildDate": "", "FIPS": ""})
}

fn url_of(member: &Member) -> Option<Url> {
    member.peer_urls.first()?.parse().ok()
}

/// Returns the host and port of a member's first peer URL, or an empty string if it has no valid
/// one.
fn address_of(member: &Member) -> String {
    url_of(member).map(|url| url.authority()).unwrap_or_default()
}

/// Renders a member of the cluster as a Consul server in `/v1/agent/members`.
fn server(member: &Member, datacenter: &str) -> Value {
    let (address, port) = peer_address(member).unwrap_or_default();
    let tags = json!({
        "role": "consul",
        "dc": datacenter,
        "build": format!("{VERSION}:"),
        "id": uuid(member.id.into()),
        "port": port.to_string(),
        "segment": "",
        "vsn": "2",
    });
    let status = if member.connection == Connection::None { FAILED } else { ALIVE };
    gossip_member(&member.name, &address, port, &tags, status)
}

/// Renders a member of Consul's gossip pool. There is no gossip, so the protocol versions are
/// constants.
fn gossip_member(name: &str, address: &str, port: u16, tags: &Value, status: u8) -> Value {
    json!({
        "Name": name,
        "Addr": address,
        "Port": port,
        "Tags": tags,
        "Status": status,
        "ProtocolMin": 1,
        "ProtocolMax": 5,
        "ProtocolCur": 2,
        "DelegateMin": 2,
        "DelegateMax": 5,
        "DelegateCur": 4,
    })
}

/// Renders the parts of `/v1/agent/self` that clients read. A port of -1 means that the listener is
/// disabled.
pub(crate) fn agent(node: &Node, leader: &str, settings: &Settings) -> Value {
    let Settings { datacenter, domain, .. } = settings;
    let tags =
        json!({"role": "node", "dc": datacenter, "build": format!("{VERSION}:"), "id": node.id});
    json!({
        "Config": {
            "Datacenter": datacenter,
            "PrimaryDatacenter": datacenter,
            "NodeName": node.node,
            "NodeID": node.id,
            "Revision": concat!("jangada-", env!("CARGO_PKG_VERSION")),
            "Server": false,
            "Version": VERSION,
        },
        "DebugConfig": {
            "Datacenter": datacenter,
            "NodeName": node.node,
            "AdvertiseAddrLAN": node.address,
            "DNSDomain": format!("{domain}."),
            "DNSPort": -1,
            "GRPCPort": -1,
            "GRPCTLSPort": -1,
            "ConnectEnabled": false,
        },
        "Coord": null,
        "Member": gossip_member(&node.node, &node.address, 0, &tags, ALIVE),
        "Stats": {"consul": {"leader_addr": leader, "server": "false"}},
        "Meta": node.meta,
    })
}
