//! Discovery through DNS SRV records (RFC 2782), as in etcd.
//!
//! The records give host names, which are resolved only when a member connects.

use std::net::{SocketAddr, ToSocketAddrs};

use crate::config::dns::{Resolver, SrvRecord};
use crate::config::{Scheme, Url};

/// The most records used of one name: more members than any cluster has.
const RECORDS_MAX: usize = 256;

/// Where to find a cluster's records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Discovery {
    /// The domain (`--discovery-srv`).
    pub domain: String,
    /// Tells clusters of one domain apart (`--discovery-srv-name`); empty for none.
    pub name: String,
    /// The DNS server (`--discovery-srv-resolver`); `None` for the system's.
    pub resolver: Option<SocketAddr>,
}

/// Why discovery failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiscoveryError {
    /// No records exist.
    #[error(
        "error querying DNS SRV records: {}; check the records and --discovery-srv",
        .queried.join("; ")
    )]
    NoRecords {
        /// The queried names, each with its result.
        queried: Vec<String>,
    },
    /// None of the discovered members is this one.
    #[error(
        "cannot find the local member in SRV records: it advertises {}, and the records name \
         {}; add a record for it, or correct --initial-advertise-peer-urls",
        .advertised.join(","), .found.join(",")
    )]
    NotAmong {
        /// This member's peer URLs.
        advertised: Vec<String>,
        /// The discovered peer URLs.
        found: Vec<String>,
    },
    /// The records give this member another URL scheme.
    #[error(
        "bootstrap at {found} from DNS has scheme mismatch with expected peer {advertised}; \
         _etcd-server-ssl is for https, _etcd-server for http"
    )]
    Scheme {
        /// This member's peer URL.
        advertised: String,
        /// The URL in the records.
        found: String,
    },
}

impl SrvRecord {
    fn url(&self, scheme: &str) -> String {
        format!("{scheme}://{}:{}", self.host, self.port)
    }
}

impl Discovery {
    /// The initial members in the form of `--initial-cluster`. This member is named `own`. The
    /// others get numbers, because SRV records contain no names.
    pub(crate) fn members(&self, own: &str, advertised: &[Url]) -> Result<String, DiscoveryError> {
        let found = self.srv_records(&[("etcd-server-ssl", "https"), ("etcd-server", "http")])?;
        cluster(own, advertised, &found)
    }

    /// The client endpoints.
    ///
    /// # Errors
    /// [`DiscoveryError::NoRecords`].
    pub fn endpoints(&self) -> Result<Vec<String>, DiscoveryError> {
        let found = self.srv_records(&[("etcd-client-ssl", "https"), ("etcd-client", "http")])?;
        Ok(found.iter().map(|(scheme, record)| record.url(scheme)).collect())
    }

    /// The SRV targets of these services, each with its URL scheme. Fails if there are none.
    fn srv_records(
        &self,
        services: &[(&str, &'static str)],
    ) -> Result<Vec<(&'static str, SrvRecord)>, DiscoveryError> {
        let (mut srv_records, mut queried) = (Vec::new(), Vec::new());
        for (service, scheme) in services {
            let name = match self.name.as_str() {
                "" => format!("_{service}._tcp.{}", self.domain),
                suffix => format!("_{service}-{suffix}._tcp.{}", self.domain),
            };
            match self.lookup(&name) {
                Ok(found) if found.is_empty() => queried.push(format!("{name}: no records")),
                Ok(found) => srv_records.extend(found.into_iter().map(|record| (*scheme, record))),
                Err(problem) => queried.push(format!("{name}: {problem}")),
            }
        }
        if srv_records.is_empty() {
            Err(DiscoveryError::NoRecords { queried })
        } else {
            Ok(srv_records)
        }
    }

    /// The SRV records of one name, in order of priority.
    fn lookup(&self, name: &str) -> Result<Vec<SrvRecord>, String> {
        let resolver = self.resolver.map_or_else(Resolver::of_system, Resolver::at);
        let mut srv_records = resolver.lookup(name)?;
        srv_records.truncate(RECORDS_MAX);
        // The target `.` means that the service does not exist (RFC 2782).
        srv_records.retain(|record| !record.host.is_empty());
        // All members must give the others the same numbers.
        srv_records.sort();
        Ok(srv_records)
    }
}

/// Writes `name=url` for each record, separated by commas. Fails unless one of them is this member.
fn cluster(
    own: &str,
    advertised: &[Url],
    found: &[(&str, SrvRecord)],
) -> Result<String, DiscoveryError> {
    let texts = || advertised.iter().map(Url::to_string).collect();
    let mut numbers = (0..).map(|number: u32| number.to_string()).filter(|name| name != own);
    let (mut parts, mut is_among) = (Vec::new(), false);
    for (scheme, record) in found {
        let url = record.url(scheme);
        let name = match advertised.iter().find(|own| is_at(own, record)) {
            Some(own) if own.scheme() != scheme_of(scheme) => {
                return Err(DiscoveryError::Scheme { advertised: own.to_string(), found: url });
            }
            Some(_) => {
                is_among = true;
                own.to_owned()
            }
            None => numbers.next().expect("numbers do not end"),
        };
        parts.push(format!("{name}={url}"));
    }
    if is_among {
        return Ok(parts.join(","));
    }
    let found = found.iter().map(|(scheme, record)| record.url(scheme)).collect();
    Err(DiscoveryError::NotAmong { advertised: texts(), found })
}

fn scheme_of(text: &str) -> Scheme {
    if text == "https" { Scheme::Https } else { Scheme::Http }
}

/// Whether a URL refers to an SRV target, by host name or else by address.
fn is_at(url: &Url, record: &SrvRecord) -> bool {
    if url.port() != record.port {
        return false;
    }
    let addresses = |host: &str| -> Vec<SocketAddr> {
        (host, record.port).to_socket_addrs().map(Iterator::collect).unwrap_or_default()
    };
    url.host().eq_ignore_ascii_case(&record.host) || {
        let own = addresses(url.host());
        addresses(&record.host).iter().any(|address| own.contains(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(host: &str, port: u16) -> SrvRecord {
        SrvRecord { priority: 0, host: host.to_owned(), port }
    }

    fn urls(texts: &[&str]) -> Vec<Url> {
        texts.iter().map(|text| text.parse().expect("a good URL")).collect()
    }

    #[test]
    fn srv_discovery_names_this_member_and_numbers_the_others() {
        let found =
            [("http", record("b", 1)), ("http", record("localhost", 2)), ("http", record("a", 1))];
        let check = |own: &str, advertised: &[&str], expect: &str| {
            let text = cluster(own, &urls(advertised), &found).expect("it is among them");
            assert_eq!(text, expect);
        };
        check("m", &["http://127.0.0.1:2"], "0=http://b:1,m=http://localhost:2,1=http://a:1");
        check("0", &["http://A:1"], "1=http://b:1,2=http://localhost:2,0=http://a:1");
        check("m", &["http://a:1", "http://b:1"], "m=http://b:1,0=http://localhost:2,m=http://a:1");
    }

    #[test]
    fn a_missing_or_differing_srv_record_is_reported() {
        let found = [("https", record("localhost", 2))];
        let error = cluster("m", &urls(&["http://localhost:3"]), &found).expect_err("not named");
        assert!(error.to_string().contains("records name https://localhost:2"), "{error}");
        let error = cluster("m", &urls(&["http://localhost:2"]), &found).expect_err("http");
        assert!(error.to_string().contains("scheme mismatch"), "{error}");
    }
}
