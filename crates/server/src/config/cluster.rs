//! The initial members of a cluster, from `--initial-cluster`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::ToSocketAddrs;
use std::path::Path;

use super::error::ConfigError;
use super::{ClusterId, MemberId, Url};

/// An initial member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// Its ID: as in etcd, a hash of its peer URLs and the cluster token.
    pub id: MemberId,
    /// Its name.
    pub name: String,
    /// Its peer URLs, sorted.
    pub peer_urls: Vec<Url>,
}

/// The initial members.
///
/// Invariants: 1. at least one member; 2. IDs, names and peer URLs are unique.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InitialCluster {
    /// The members, sorted by ID.
    pub members: Vec<Member>,
    /// A hash of the members' IDs. A member that joins an existing cluster does not use it.
    pub id: ClusterId,
}

fn invalid(problem: String) -> ConfigError {
    ConfigError::InitialCluster { problem }
}

impl InitialCluster {
    /// Parses `name=url,name=url`. A repeated name has several URLs.
    pub(super) fn parse(text: &str, token: &str) -> Result<InitialCluster, ConfigError> {
        let mut by_name: BTreeMap<&str, Vec<Url>> = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let (name, url) = part
                .split_once('=')
                .filter(|(name, _)| !name.is_empty())
                .ok_or_else(|| invalid(format!("'{part}' is not name=url")))?;
            let url: Url =
                url.parse().map_err(|error| invalid(format!("'{part}': it takes {error}")))?;
            check_peer_url("initial-cluster", &url)?;
            if !seen.insert(url.clone()) {
                return Err(invalid(format!("{url} is given twice")));
            }
            by_name.entry(name).or_default().push(url);
        }
        if by_name.is_empty() {
            return Err(invalid("it names no member".to_owned()));
        }
        let mut members: Vec<Member> = by_name
            .into_iter()
            .map(|(name, mut peer_urls)| {
                peer_urls.sort();
                let id = MemberId::of_first_member(&peer_urls, token);
                Member { id, name: name.to_owned(), peer_urls }
            })
            .collect();
        members.sort_by_key(|member| member.id);
        let distinct: BTreeSet<MemberId> = members.iter().map(|member| member.id).collect();
        assert_eq!(distinct.len(), members.len(), "cluster invariant 2");
        let id = ClusterId::of_first_members(distinct);
        Ok(InitialCluster { members, id })
    }

    /// As [`InitialCluster::parse`], for the content of a file. A line break counts as a comma.
    pub(crate) fn read(path: &Path, token: &str) -> Result<InitialCluster, ConfigError> {
        let unusable = |problem: &dyn std::fmt::Display| {
            ConfigError::unusable("initial-cluster-file", &format!("{}: {problem}", path.display()))
        };
        let text = jangada_text::read(path).map_err(|error| unusable(&error))?;
        InitialCluster::parse(&text.replace('\n', ","), token).map_err(|error| unusable(&error))
    }

    /// The member with this name, if its URLs equal the advertised ones.
    pub(super) fn own(&self, name: &str, advertised: &[Url]) -> Result<&Member, ConfigError> {
        let member = self.members.iter().find(|member| member.name == name).ok_or_else(|| {
            ConfigError::NameNotInCluster {
                name: name.to_owned(),
                members: self.members.iter().map(|member| member.name.clone()).collect(),
            }
        })?;
        if same_addresses(&member.peer_urls, advertised) {
            return Ok(member);
        }
        let texts = |urls: &[Url]| urls.iter().map(Url::to_string).collect();
        Err(ConfigError::PeerUrlsDiffer {
            name: name.to_owned(),
            cluster: texts(&member.peer_urls),
            advertised: texts(advertised),
        })
    }

    /// Whether the URLs listed under this name include all advertised ones.
    pub(super) fn has_all(&self, name: &str, advertised: &[Url]) -> bool {
        let named = self.members.iter().filter(|member| member.name == name);
        let mut named: Vec<&Url> = named.flat_map(|member| &member.peer_urls).collect();
        advertised.iter().all(|url| remove_equivalent(&mut named, url))
    }
}

/// Removes an equivalent URL from `urls`, and returns whether there was one. Host names are
/// resolved only if no text matches.
pub(crate) fn remove_equivalent(urls: &mut Vec<&Url>, url: &Url) -> bool {
    let same =
        |other: &&Url| same_addresses(std::slice::from_ref(*other), std::slice::from_ref(url));
    let at = urls.iter().position(|other| *other == url).or_else(|| urls.iter().position(same));
    at.map(|at| urls.swap_remove(at)).is_some()
}

pub(super) fn check_peer_url(name: &'static str, url: &Url) -> Result<(), ConfigError> {
    if !url.host().is_empty() {
        return Ok(());
    }
    let problem = "it names no host; other members must be able to reach it".to_owned();
    Err(ConfigError::UnusableUrl { name, url: url.to_string(), problem })
}

/// Whether two lists have the same URLs, by text or else by address. So `localhost` equals
/// `127.0.0.1`, as in etcd.
pub(crate) fn same_addresses(left: &[Url], right: &[Url]) -> bool {
    left == right || (left.len() == right.len() && addresses(left) == addresses(right))
}

/// The first address of each URL, preferring IPv4. A host that does not resolve stands for itself.
fn addresses(urls: &[Url]) -> BTreeSet<String> {
    urls.iter()
        .map(|url| {
            let found = (url.host(), url.port()).to_socket_addrs().ok();
            let first = found.and_then(|all| all.min_by_key(|address| !address.is_ipv4()));
            first.map_or_else(|| url.authority(), |address| address.to_string())
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_members_are_sorted_by_id() {
        let cluster = InitialCluster::parse(
            "infra1=http://127.0.0.1:12380,infra2=http://127.0.0.1:22380,\
             infra3=http://127.0.0.1:32380",
            "etcd-cluster-1",
        )
        .expect("a good cluster");
        let names: Vec<&str> = cluster.members.iter().map(|member| member.name.as_str()).collect();
        assert_eq!(names, ["infra1", "infra2", "infra3"]);
        let mut sorted = cluster.members.clone();
        sorted.sort_by_key(|member| member.id);
        assert_eq!(cluster.members, sorted);
    }

    #[test]
    fn a_repeated_name_has_two_urls() {
        let cluster =
            InitialCluster::parse("a=http://x:2,a=http://x:1", "t").expect("a good cluster");
        let urls: Vec<&str> = cluster.members[0].peer_urls.iter().map(Url::as_str).collect();
        assert_eq!(urls, ["http://x:1", "http://x:2"]);
    }

    #[test]
    fn localhost_equals_its_address() {
        let cluster = InitialCluster::parse("a=http://localhost:1", "t").expect("a good cluster");
        let check =
            |url: &str| cluster.own("a", &[url.parse().expect("the text is a URL")]).is_ok();
        assert!(check("http://localhost:1"));
        assert!(check("http://127.0.0.1:1"));
        assert!(!check("http://127.0.0.1:2"));
        assert!(!check("http://10.9.8.7:1"));
    }

    #[test]
    fn invalid_input_gets_a_specific_error() {
        let check = |text: &str, expect: &str| {
            let error = InitialCluster::parse(text, "t").expect_err("a bad cluster").to_string();
            assert!(error.contains(expect), "{text}: {error}");
        };
        check("", "names no member");
        check("http://a:1", "is not name=url");
        check("a=http://a", "with a port");
        check("a=http://a:1,b=http://a:1", "given twice");
        check("a=http://:1", "names no host");
    }
}
