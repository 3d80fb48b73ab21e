//! The *ensemble*: the list of servers that should be members. ZooKeeper writes one line such as
//! `server.1=host:2888:3888:participant;0.0.0.0:2181` for each server.
//!
//! The ensemble is part of the replicated state, and clients see it as `/zookeeper/config`.
//! Changing the ensemble does not change Raft's configuration directly. The leader notices the
//! difference, and then adds and removes members (`member/roster.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use crate::wire::Reconfig;

/// The most servers in an ensemble: half of the members that the library's configuration can list.
const SERVERS_MAX: usize = jangada_entry::CONFIGURATION_MEMBERS_MAX / 2;

/// Limits a server's host to the length of the longest name in DNS.
const HOST_BYTES_MAX: usize = 253;

/// The number in a server's file `myid`. A server keeps this ID for good, but gets a new member ID
/// whenever it joins without data.
pub type ServerId = u32;

/// All servers, by their IDs. A standalone server has none.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ensemble {
    pub(crate) servers: BTreeMap<ServerId, Server>,
    /// The zxid of the reconfig that produced this ensemble; 0 without `reconfigEnabled`.
    pub(crate) version: i64,
}

/// One server of an ensemble, as its line `server.N=...` describes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Server {
    /// A host name or an IP address. An IPv6 address is in brackets.
    pub(crate) host: String,
    /// The port for Raft.
    pub(crate) peer_port: u16,
    /// The port on which the server receives visits (`member/servers.rs`).
    pub(crate) election_port: u16,
    /// Whether the server follows without a vote. A server that votes is a *participant*.
    pub(crate) is_observer: bool,
    /// The host and port for clients, if the line has them.
    pub(crate) client: Option<(String, u16)>,
    /// The same for clients with TLS. ZooKeeper has that since 3.10 (ZOOKEEPER-4276).
    pub(crate) secure_client: Option<(String, u16)>,
}

impl Ensemble {
    /// Whether a file that has `listed` must be rewritten to list this ensemble.
    ///
    /// A newer version suffices. An operator's file has none, so the ensemble in an older image of
    /// the data would count as newer, and the server would not ask the servers that know better.
    #[must_use]
    pub fn supersedes(&self, listed: &Ensemble) -> bool {
        self.servers != listed.servers || self.version > listed.version
    }

    /// Adds or replaces a server. `key` is `server.ID`.
    pub(crate) fn insert(&mut self, key: &str, value: &str) -> Result<(), String> {
        let id = key.rsplit('.').next().and_then(|id| id.trim().parse().ok());
        let id = id.ok_or_else(|| format!("{key} must end with a number below 2^32"))?;
        self.servers.insert(id, value.parse().map_err(|problem| format!("{key}: {problem}"))?);
        Ok(())
    }

    /// The IDs of the servers that vote.
    pub(crate) fn participants(&self) -> impl Iterator<Item = ServerId> + '_ {
        self.servers.iter().filter(|(_, server)| !server.is_observer).map(|(id, _)| *id)
    }

    /// Whether `is_counted` is true for more than half of the participants.
    pub(crate) fn is_quorum(&self, is_counted: impl Fn(ServerId) -> bool) -> bool {
        2 * self.participants().filter(|id| is_counted(*id)).count() > self.participants().count()
    }

    /// Whether both ensembles have the same server IDs, roles, peer ports and election ports. Hosts
    /// are not compared, because a server's own file often gives its host as `0.0.0.0`.
    pub(crate) fn has_shape_of(&self, other: &Ensemble) -> bool {
        let shape = |(id, server): (&ServerId, &Server)| {
            (*id, server.peer_port, server.election_port, server.is_observer)
        };
        self.servers.iter().map(shape).eq(other.servers.iter().map(shape))
    }

    /// Fails if the servers cannot form a cluster.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.participants().next().is_none() || self.servers.len() > SERVERS_MAX {
            return Err(format!(
                "an ensemble needs a participant, and at most {SERVERS_MAX} servers"
            ));
        }
        let mut used = BTreeSet::new();
        for (id, Server { host, peer_port, election_port, .. }) in &self.servers {
            if !(used.insert((host, peer_port)) && used.insert((host, election_port))) {
                return Err(format!("a port of server.{id} is used twice"));
            }
        }
        Ok(())
    }

    /// Returns the ensemble that a reconfig asks for; `None` if the request's lists are invalid.
    ///
    /// A request either lists all new servers, or names the servers that leave and join. As in
    /// ZooKeeper, the line of a joining server must have a client port.
    pub(crate) fn reconfigured(&self, request: &Reconfig<'_>) -> Option<Ensemble> {
        let items = |list| str::split(list, ',').map(str::trim).filter(|item| !item.is_empty());
        let mut next = self.clone();
        if !request.members.is_empty() {
            next = request.members.replace(',', "\n").parse().ok()?;
        } else {
            for id in items(&request.leaving) {
                next.servers.remove(&id.parse().ok()?);
            }
            for (key, value) in items(&request.joining).map(|item| item.split_once('=').unzip()) {
                next.insert(key?, value.filter(|value| value.contains(';'))?).ok()?;
            }
        }
        next.check().ok().map(|()| next)
    }
}

impl Server {
    pub(crate) fn peer_address(&self) -> String {
        format!("{}:{}", self.host, self.peer_port)
    }

    /// Whether the host is `0.0.0.0` or `[::]`, at which other servers cannot reach this one.
    pub(crate) fn has_wildcard_host(&self) -> bool {
        let address = self.host.trim_matches(['[', ']']).parse::<IpAddr>();
        address.is_ok_and(|address| address.is_unspecified())
    }
}

impl FromStr for Ensemble {
    type Err = String;

    fn from_str(text: &str) -> Result<Ensemble, String> {
        let mut ensemble = Ensemble::default();
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
            match line.split_once('=') {
                Some(("version", digits)) => {
                    ensemble.version = i64::from_str_radix(digits, 16).map_err(|_| line)?;
                }
                Some((key, value)) if key.starts_with("server.") => ensemble.insert(key, value)?,
                _ => return Err(format!("{line} names no server")),
            }
        }
        Ok(ensemble)
    }
}

impl FromStr for Server {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Server, &'static str> {
        const FORM: &str =
            "write it as HOST:PORT:PORT[:participant|:observer][;[[HOST:]PORT][;[HOST:]PORT]]";
        if text.contains('|') {
            return Err("multiAddress is not supported; give each server one address");
        }
        let (own, clients) = text.split_once(';').unwrap_or((text, ""));
        let (client, secure_client) = clients.split_once(';').unwrap_or((clients, ""));
        let (host, rest) = split_host(own).ok_or(FORM)?;
        let (peer, election, role) = match rest.split(':').map(str::trim).collect::<Vec<_>>()[..] {
            [peer, election] => (peer, election, "participant".to_owned()),
            [peer, election, role] => (peer, election, role.to_ascii_lowercase()),
            _ => return Err(FORM),
        };
        let port = |text: &str| text.trim().parse::<u16>().map_err(|_| FORM);
        let address = |text: &str| match split_host(text) {
            Some((host, rest)) => port(rest).map(|port| Some((host, port))),
            None if text.trim().is_empty() => Ok(None),
            None => port(text).map(|port| Some(("0.0.0.0".to_owned(), port))),
        };
        let is_observer = role == "observer";
        if !is_observer && role != "participant" {
            return Err(FORM);
        }
        Ok(Server {
            host,
            peer_port: port(peer)?,
            election_port: port(election)?,
            is_observer,
            client: address(client)?,
            secure_client: address(secure_client)?,
        })
    }
}

/// Splits `HOST:REST`, where the host may be an IPv6 address in brackets. Returns `None` if there
/// is no colon, or if the host is invalid.
fn split_host(text: &str) -> Option<(String, &str)> {
    let text = text.trim();
    let end = if text.starts_with('[') { text.find("]:")? + 1 } else { text.find(':')? };
    let host = &text[..end];
    let rest = &text[end + 1..];
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.:%[]".contains(letter);
    let is_valid = (1..=HOST_BYTES_MAX).contains(&host.len()) && host.chars().all(is_allowed);
    is_valid.then(|| (host.to_owned(), rest))
}

impl fmt::Display for Ensemble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (id, server) in &self.servers {
            writeln!(f, "server.{id}={server}")?;
        }
        if self.servers.is_empty() { Ok(()) } else { write!(f, "version={:x}", self.version) }
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = if self.is_observer { "observer" } else { "participant" };
        write!(f, "{}:{}:{role}", self.peer_address(), self.election_port)?;
        let address = |(host, port): &(String, u16)| format!("{host}:{port}");
        match (self.client.as_ref().map(address), self.secure_client.as_ref().map(address)) {
            (None, None) => Ok(()),
            (Some(client), None) => write!(f, ";{client}"),
            (client, Some(secure)) => write!(f, ";{};{secure}", client.unwrap_or_default()),
        }
    }
}

/// In files and messages, an ensemble is its text.
impl serde::Serialize for Ensemble {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> serde::Deserialize<'de> for Ensemble {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Ensemble, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_may_name_a_secure_port_after_a_second_semicolon() {
        for (line, shown) in [
            ("a:1:2;;4", "a:1:2:participant;;0.0.0.0:4"),
            ("a:1:2;3;[::1]:4", "a:1:2:participant;0.0.0.0:3;[::1]:4"),
        ] {
            let server: Server = line.parse().expect("it is valid");
            assert_eq!(server.to_string(), shown);
            assert_eq!(shown.parse(), Ok(server));
        }
        assert!("a:1:2;3;4;5".parse::<Server>().is_err());
    }

    const TEXT: &str =
        "server.1=a:1:2:participant;0.0.0.0:3\nserver.2=[::1]:4:5:observer\nversion=1f";

    #[test]
    fn short_lines_are_printed_in_full() {
        let short: Ensemble =
            "server.2=[::1]:4:5:Observer\nserver.1= a:1:2;3\nversion=1f".parse().expect("valid");
        assert_eq!(short.to_string(), TEXT);
        for wrong in ["a:1", "a:1:x", "a:1:2:voter", ":1:2", "a:1:2;b", "a:1:2|b:1:2"] {
            assert!(wrong.parse::<Server>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn reconfig_takes_changes_or_a_whole_list() {
        let after = |joining: &str, leaving: &str, members: &str| {
            let joining = joining.into();
            let leaving = leaving.into();
            let members = members.into();
            let request = Reconfig { joining, leaving, members, version: -1 };
            let next = TEXT.parse::<Ensemble>().expect("valid").reconfigured(&request)?;
            Some(next.servers.into_keys().collect::<Vec<_>>())
        };
        assert_eq!(after("server.3=c:1:2;3", "2, 9", ""), Some(vec![1, 3]));
        assert_eq!(after("", "", "server.4=d:1:2,server.5=e:1:2"), Some(vec![4, 5]));
        assert_eq!(after("server.3=c:1:2", "", ""), None, "a joining server needs a client port");
        assert_eq!(after("server.3=a:1:9;3", "", ""), None, "the port is taken");
        assert_eq!(after("", "1", ""), None, "no participant is left");
    }
}
