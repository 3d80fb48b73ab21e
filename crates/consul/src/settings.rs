//! What an operator decides about the front.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ipnet::IpNet;

/// The front's settings. All members should have the same, except for `own_address`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings {
    /// The name of the only datacenter, as one DNS label in lower case.
    pub datacenter: String,
    /// The DNS domain in lower case, without a final dot.
    pub domain: String,
    /// The networks that health checks may connect to.
    pub check_networks: Vec<IpNet>,
    /// The address at which the other members reach this one. A client on this member's host
    /// counts as calling from there, or the clients of all members' hosts would be one node.
    pub own_address: IpAddr,
    /// The allowed `Host` headers; empty or `*` for all.
    pub host_whitelist: Vec<String>,
    /// The shortest TTL of a session. Clients know Consul's, so only simulations lower it.
    pub session_ttl_min: Duration,
    /// The most memory for answers that are kept for the next equal query, in bytes.
    pub cache_bytes: u64,
    /// How long a graceful shutdown waits for requests in flight.
    pub stop_timeout: Duration,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            datacenter: "dc1".to_owned(),
            domain: "consul".to_owned(),
            check_networks: Vec::new(),
            own_address: Ipv4Addr::LOCALHOST.into(),
            host_whitelist: Vec::new(),
            session_ttl_min: Duration::from_secs(10),
            // The answers about some 25,000 instances with a check each.
            cache_bytes: 32 << 20,
            stop_timeout: Duration::from_secs(7),
        }
    }
}

impl Settings {
    /// The address of the node of a client at `remote`.
    pub(crate) fn node_address(&self, remote: IpAddr) -> IpAddr {
        match remote.to_canonical() {
            IpAddr::V4(Ipv4Addr::LOCALHOST) => self.own_address,
            IpAddr::V6(address) if address.is_loopback() => self.own_address,
            address => address,
        }
    }

    /// The allowed addresses for a check of `target` that a client at `origin` has registered.
    ///
    /// Such a client expects an agent on its own host to run the check, so by a loopback address it
    /// means itself, and never the member that happens to lead.
    pub(crate) fn check_addresses(&self, target: IpAddr, origin: IpAddr) -> Vec<IpAddr> {
        let target = match target.to_canonical() {
            address if address.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
            address => address,
        };
        let mut addresses = match target.is_loopback() && !origin.is_loopback() {
            true if origin == self.own_address => vec![target, origin],
            true => vec![origin],
            false => vec![target],
        };
        addresses.retain(|address| self.check_networks.iter().any(|it| it.contains(address)));
        addresses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(networks: &[&str], target: &str, origin: &str, expect: &[&str]) {
        let address = |text: &str| text.parse::<IpAddr>().expect("an address");
        let settings = Settings {
            check_networks: networks.iter().map(|it| it.parse().expect("a network")).collect(),
            own_address: address("10.0.0.1"),
            ..Settings::default()
        };
        let expect: Vec<IpAddr> = expect.iter().map(|it| address(it)).collect();
        assert_eq!(settings.check_addresses(address(target), address(origin)), expect, "{target}");
    }

    #[test]
    fn checks_reach_only_the_allowed_networks() {
        check(&[], "10.0.0.7", "10.0.0.7", &[]);
        check(&["10.0.0.0/8"], "10.0.0.7", "10.0.0.9", &["10.0.0.7"]);
        check(&["10.0.0.0/8"], "192.0.2.1", "10.0.0.9", &[]);
        check(&["::/0"], "::ffff:192.0.2.1", "10.0.0.9", &[]);
    }

    #[test]
    fn a_loopback_target_means_the_host_of_the_client() {
        let both = ["10.0.0.0/8", "127.0.0.0/8"];
        for target in ["127.0.0.1", "::1", "0.0.0.0"] {
            check(&both, target, "10.0.0.9", &["10.0.0.9"]);
        }
        check(&both, "127.0.0.1", "10.0.0.1", &["127.0.0.1", "10.0.0.1"]);
        check(&["127.0.0.0/8"], "127.0.0.1", "10.0.0.9", &[]);
    }
}
