//! The operator's settings for Consul's API, and the rules for addresses that follow from them.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ipnet::IpNet;
use jangada_listen::BrowserGuard;

/// The front's settings. All members should have the same values, except for `own_address` and
/// `own_urls`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Settings {
    /// The name of the only datacenter, as one DNS label in lower case.
    pub datacenter: String,
    /// The DNS domain in lower case, without a final dot.
    pub domain: String,
    /// The networks that health checks may connect to.
    pub check_networks: Vec<IpNet>,
    /// The address at which the other members reach this one. A client that connects over loopback
    /// counts as calling from this address. Otherwise the local clients of all members would share
    /// the node of 127.0.0.1.
    pub own_address: IpAddr,
    /// The URLs at which agents reach this member's HTTP API.
    pub own_urls: Vec<String>,
    /// Which web pages may send requests.
    pub browsers: BrowserGuard,
    /// The shortest TTL of a session. Clients rely on Consul's minimum of 10 seconds, so only
    /// simulations lower it.
    pub session_ttl_min: Duration,
    /// The shortest `DeregisterCriticalServiceAfter`: a minute as in Consul, except in simulations.
    pub deregister_after_min: Duration,
    /// After this time without a renewal, an agent's node fails. It allows for a restart of the
    /// agent, or for an election and a change of member. Only simulations lower it.
    pub agent_ttl: Duration,
    /// The most memory, in bytes, for cached answers, which equal queries share.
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
            own_urls: Vec::new(),
            browsers: BrowserGuard::default(),
            session_ttl_min: Duration::from_secs(10),
            deregister_after_min: Duration::from_secs(60),
            agent_ttl: Duration::from_secs(20),
            // Enough for the answers about some 25,000 instances with one check each.
            cache_bytes: 32 << 20,
            stop_timeout: Duration::from_secs(7),
        }
    }
}

impl Settings {
    /// Returns the address that names the node of a client which connects from `remote`.
    pub(crate) fn node_address(&self, remote: IpAddr) -> IpAddr {
        match remote.to_canonical() {
            IpAddr::V4(Ipv4Addr::LOCALHOST) => self.own_address,
            IpAddr::V6(address) if address.is_loopback() => self.own_address,
            address => address,
        }
    }

    /// Returns the addresses that a probe may dial for a check of `target`, which a client at
    /// `origin` has registered. The list is empty if `check_networks` allows none.
    ///
    /// The client expects an agent on its own host to run the check, so a loopback target means the
    /// client's host, and not the member that happens to lead. For example, if 10.0.0.9 registers a
    /// check of 127.0.0.1, the leader dials 10.0.0.9. Only a leader on the client's own host also
    /// tries the loopback address.
    pub(crate) fn check_addresses(&self, target: IpAddr, origin: IpAddr) -> Vec<IpAddr> {
        let target = match target.to_canonical() {
            address if address.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
            address => address,
        };

        let means_clients_host = target.is_loopback() && !origin.is_loopback();
        let mut addresses = if !means_clients_host {
            vec![target]
        } else if origin == self.own_address {
            vec![target, origin]
        } else {
            vec![origin]
        };

        addresses
            .retain(|address| self.check_networks.iter().any(|network| network.contains(address)));
        addresses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(networks: &[&str], target: &str, origin: &str, expect: &[&str]) {
        let address = |text: &str| text.parse::<IpAddr>().expect("an address");
        let settings = Settings {
            check_networks: networks
                .iter()
                .map(|network| network.parse().expect("a network"))
                .collect(),
            own_address: address("10.0.0.1"),
            ..Settings::default()
        };
        let expect: Vec<IpAddr> = expect.iter().map(|text| address(text)).collect();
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
