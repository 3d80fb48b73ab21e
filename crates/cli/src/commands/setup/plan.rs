//! The description of a cluster, from which all files of `setup` follow.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use jangada_ops::backup::Location;
use serde::{Deserialize, Serialize};

use crate::arguments::{self, CaStep, Setup};
use crate::failure::Failure;

pub(super) const CLIENT_PORT: u16 = 2379;
pub(super) const PEER_PORT: u16 = 2380;

/// The Debian package gives this directory to the server.
const STATE_DIR: &str = "/var/lib/jangada";

/// The directories beside those of the members.
pub(super) const ADMIN: &str = "admin";
pub(super) const CLIENTS: &str = "clients";

/// The content of `admin/cluster.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Plan {
    /// Each member's host, by its name.
    pub(super) members: BTreeMap<String, String>,
    pub(super) clients: BTreeSet<String>,
    pub(super) backup_url: String,
    pub(super) state_dir: String,
    /// The `--initial-cluster-token`, which tells this cluster from an earlier one on its hosts.
    pub(super) token: String,
    pub(super) authorities: Generations,
}

/// Which generations of the certificate authorities are in use. They count from 1.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Generations {
    pub(super) issuing: u32,
    pub(super) trusted: BTreeSet<u32>,
}

impl Generations {
    pub(super) fn newest(&self) -> u32 {
        self.trusted.last().copied().unwrap_or(self.issuing)
    }

    /// The generations after a step of their replacement. Repeating the last step changes nothing.
    pub(super) fn after(&self, step: CaStep) -> Result<Generations, Failure> {
        let (issuing, newest) = (self.issuing, self.newest());
        let last_step = match self.trusted.len() {
            1 => CaStep::Finish,
            _ if issuing < newest => CaStep::Trust,
            _ => CaStep::Issue,
        };
        let (next_step, name, next) = match last_step {
            CaStep::Finish => (CaStep::Trust, "trust", (issuing, vec![issuing, issuing + 1])),
            CaStep::Trust => (CaStep::Issue, "issue", (newest, vec![issuing, newest])),
            CaStep::Issue => (CaStep::Finish, "finish", (newest, vec![newest])),
        };
        if step == next_step {
            return Ok(Generations { issuing: next.0, trusted: next.1.into_iter().collect() });
        }
        if step == last_step && newest > 1 {
            return Ok(self.clone());
        }
        Err(Failure::Failed(format!("the next step is 'jangada setup replace-ca {name}'")))
    }
}

impl Plan {
    pub(super) fn new(setup: &Setup) -> Result<Plan, Failure> {
        let Some(backup_url) = setup.backup_url.clone().filter(|_| !setup.members.is_empty())
        else {
            let example =
                "jangada setup m1=10.0.0.1 m2=10.0.0.2 m3=10.0.0.3 --backup-url s3://backups/prod/";
            return Err(Failure::Usage(format!(
                "name the members and --backup-url, as in '{example}', or the --dir of an earlier run"
            )));
        };
        let mut plan = Plan {
            members: BTreeMap::new(),
            clients: BTreeSet::new(),
            backup_url,
            state_dir: setup.state_dir.clone().unwrap_or_else(|| STATE_DIR.to_owned()),
            token: super::tree::random_text::<8>()?,
            authorities: Generations { issuing: 1, trusted: [1].into() },
        };
        plan.add_members(&setup.members)?;
        Ok(plan)
    }

    pub(super) fn add_members(&mut self, members: &[(String, String)]) -> Result<(), Failure> {
        for (name, host) in members {
            if let Some(other) =
                self.members.insert(name.clone(), host.clone()).filter(|other| other != host)
            {
                return Err(Failure::Usage(format!("the member {name} is at {other} already")));
            }
        }
        self.check().map_err(Failure::Usage)
    }

    /// Fails for a plan whose files would not work. An operator may have edited it.
    pub(super) fn check(&self) -> Result<(), String> {
        for name in self.members.keys().chain(&self.clients) {
            arguments::setup::name(name).map_err(|problem| format!("{name:?}: {problem}"))?;
        }
        let mut hosts = BTreeSet::new();
        for (name, host) in &self.members {
            if [ADMIN, CLIENTS].contains(&&*name.to_ascii_lowercase()) {
                return Err(format!("'{name}' is the name of another directory; choose another"));
            }
            check_host(host)?;
            if !hosts.insert(host) {
                return Err(format!("two members are at {host}; give each a host of its own"));
            }
        }
        if self.members.is_empty() || !self.authorities.trusted.contains(&self.authorities.issuing)
        {
            return Err(
                "a cluster needs a member, and must trust its issuing authorities".to_owned()
            );
        }

        // Each host would take a relative path for a directory of its own.
        if !self.backup_url.contains("://") && !self.backup_url.starts_with('/') {
            return Err(
                "--backup-url takes a URL, or the absolute path of a shared directory".to_owned()
            );
        }
        Location::of_directory(&self.backup_url)
            .map_err(|error| format!("--backup-url: {error}"))?;
        if !self.state_dir.starts_with('/') {
            return Err("--state-dir takes an absolute path".to_owned());
        }
        Ok(())
    }

    /// Fails if the command line describes another cluster. It may leave out later members.
    pub(super) fn check_matches(&self, setup: &Setup) -> Result<(), Failure> {
        let is_known = |(name, host): &(String, String)| self.members.get(name) == Some(host);
        let problem = if !setup.members.iter().all(is_known) {
            "other members; use 'jangada setup add-member', or another --dir for a new cluster"
        } else if setup.backup_url.as_ref().is_some_and(|url| *url != self.backup_url) {
            "another --backup-url; change that there and in each jangada.yaml"
        } else if setup.state_dir.as_ref().is_some_and(|path| *path != self.state_dir) {
            "another --state-dir; change that there and in each jangada.yaml"
        } else {
            return Ok(());
        };
        Err(Failure::Usage(format!("{ADMIN}/cluster.json describes a cluster with {problem}")))
    }

    /// The members' client URLs, in the order of their names.
    pub(super) fn endpoints(&self) -> Vec<String> {
        self.members.values().map(|host| url(host, CLIENT_PORT)).collect()
    }
}

fn check_host(host: &str) -> Result<(), String> {
    let is_label = |label: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        (1..=63).contains(&label.len())
            && label.bytes().all(is_allowed)
            && label.trim_matches('-') == label
    };
    let is_valid = match host.parse::<IpAddr>() {
        Ok(address) => !address.is_unspecified(),
        // A name that ends in a number is a mistyped address.
        Err(_) => {
            host.split('.').all(is_label)
                && !host.rsplit('.').take(1).flat_map(str::bytes).all(|byte| byte.is_ascii_digit())
        }
    };
    if is_valid {
        return Ok(());
    }
    Err(format!("{host:?} is no host; write a DNS name or an IP address, without scheme and port"))
}

/// Returns `host:port`.
pub(super) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

pub(super) fn url(host: &str, port: u16) -> String {
    format!("https://{}", authority(host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_steps_that_replace_the_authorities_come_in_order_and_may_be_repeated() {
        let of = |issuing, trusted: &[u32]| Generations {
            issuing,
            trusted: trusted.iter().copied().collect(),
        };
        let mut generations = of(1, &[1]);
        assert!(
            generations.after(CaStep::Issue).is_err() && generations.after(CaStep::Finish).is_err()
        );
        for (step, expected, too_early) in [
            (CaStep::Trust, of(1, &[1, 2]), CaStep::Finish),
            (CaStep::Issue, of(2, &[1, 2]), CaStep::Trust),
            (CaStep::Finish, of(2, &[2]), CaStep::Issue),
            (CaStep::Trust, of(2, &[2, 3]), CaStep::Finish),
        ] {
            generations = generations.after(step).unwrap();
            assert_eq!(generations, expected);
            assert_eq!(generations.after(step).unwrap(), expected);
            assert!(generations.after(too_early).is_err());
        }
    }

    #[test]
    fn a_host_is_a_name_or_an_address() {
        for good in ["10.0.0.1", "fd00::1", "m1", "db-1.example.com"] {
            assert_eq!(check_host(good), Ok(()));
        }
        for bad in ["", "0.0.0.0", "10.0.0.256", "a:2379", "https://a", "*.a", "a b", "a.", "-a"] {
            assert!(check_host(bad).is_err(), "{bad}");
        }
    }
}
