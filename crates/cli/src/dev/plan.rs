//! Names and ports of a cluster's members.

use crate::failure::Failure;

/// The distance between members' ports, as in etcd's documentation.
const STEP: u32 = 10_000;

/// How far Consul's usual ports, 8500 for HTTP and 8600 for DNS, lie above etcd's client port.
const CONSUL_OFFSETS: [u16; 2] = [8500 - 2379, 8600 - 2379];

/// Whose clients a cluster serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Protocol {
    Etcd,
    ZooKeeper,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Member {
    /// `m1`, `m2`, ...
    pub(super) name: String,
    /// Its client port; the next one is the peer port.
    pub(super) port: u16,
}

impl Member {
    pub(super) fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub(super) fn peer(&self) -> String {
        format!("127.0.0.1:{}", self.port + 1)
    }

    /// The two further ports of a server for ZooKeeper's clients.
    pub(super) fn election_port(&self) -> u16 {
        self.port.saturating_add(2)
    }

    pub(super) fn admin_port(&self) -> u16 {
        self.port.saturating_add(3)
    }

    /// The ports of Consul's API, for HTTP and for DNS.
    pub(super) fn consul_ports(&self) -> [u16; 2] {
        CONSUL_OFFSETS.map(|offset| self.port.saturating_add(offset))
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Plan {
    /// The members, in the order of their ports.
    pub(super) members: Vec<Member>,
    pub(super) protocol: Protocol,
    /// Whether the members also serve Consul's API.
    pub(super) has_consul: bool,
}

impl Plan {
    /// Assigns the ports 2379, 22379, 32379 and so on for a base port of 2379.
    pub(super) fn new(count: u16, base_port: u16) -> Result<Plan, Failure> {
        let members = (0..u32::from(count))
            .map(|number| {
                let offset = if number == 0 { 0 } else { (number + 1) * STEP };
                let port = u16::try_from(u32::from(base_port) + offset).ok();
                let port = port.filter(|port| *port > 0 && *port < u16::MAX);
                port.map(|port| Member { name: format!("m{}", number + 1), port })
            })
            .collect::<Option<Vec<_>>>();
        members
            .map(|members| Plan { members, protocol: Protocol::Etcd, has_consul: false })
            .ok_or_else(|| {
                Failure::Usage(format!(
                    "{count} members do not fit above port {base_port}: the last one would need a \
                 port above 65535; choose a lower --base-port or fewer --members"
                ))
            })
    }

    pub(super) fn initial_cluster(&self) -> String {
        let parts: Vec<String> = self
            .members
            .iter()
            .map(|member| format!("{}=http://{}", member.name, member.peer()))
            .collect();
        parts.join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_those_that_etcds_users_expect() {
        let plan = Plan::new(3, 2379).expect("they fit");
        let endpoints: Vec<String> = plan.members.iter().map(Member::endpoint).collect();
        assert_eq!(endpoints, ["127.0.0.1:2379", "127.0.0.1:22379", "127.0.0.1:32379"]);
        assert_eq!(
            plan.initial_cluster(),
            "m1=http://127.0.0.1:2380,m2=http://127.0.0.1:22380,m3=http://127.0.0.1:32380"
        );
        assert!(Plan::new(6, 2379).is_ok());
    }

    #[test]
    fn ports_that_do_not_exist_are_refused() {
        for (count, base_port) in [(6, 6000), (1, u16::MAX), (1, 0), (3, 40_000)] {
            let failure = Plan::new(count, base_port).expect_err("they do not fit");
            assert_eq!(failure.exit_status(), 2, "{failure}");
        }
    }
}
