//! Options for DNS discovery of endpoints, as in etcdctl.

use std::net::SocketAddr;

use clap::Args;
use jangada_server::config::discovery::Discovery;

use super::variables;

#[derive(Args, Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Discover {
    /// Find the endpoints in the DNS SRV records of this domain
    #[arg(long, short = 'd', global = true, value_name = "DOMAIN",
          help_heading = super::DNS, display_order = super::GLOBAL_ORDER)]
    discovery_srv: Option<String>,
    /// Use the SRV records of _etcd-client-NAME._tcp, for a domain with several clusters
    #[arg(long, global = true, value_name = "NAME",
          help_heading = super::DNS, display_order = super::GLOBAL_ORDER)]
    discovery_srv_name: Option<String>,
    /// DNS server to ask for the SRV records [default: the system's]
    #[arg(long, global = true, value_name = "IP:PORT",
          help_heading = super::DNS, display_order = super::GLOBAL_ORDER)]
    discovery_srv_resolver: Option<SocketAddr>,
    /// Also use discovered endpoints that have no TLS [default: true]
    #[arg(long, global = true, value_name = "BOOL", hide_possible_values = true,
          help_heading = super::DNS, display_order = super::GLOBAL_ORDER,
          num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    insecure_discovery: Option<bool>,
}

/// The discovered endpoints.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Found {
    /// The members' endpoints.
    pub(crate) endpoints: Vec<String>,
    /// The name that the members' certificates must have, if not that of the host.
    pub(crate) server_name: Option<String>,
}

impl Discover {
    pub(crate) fn of(domain: String, service_name: String, insecure: bool) -> Discover {
        Discover {
            discovery_srv: Some(domain),
            discovery_srv_name: Some(service_name),
            discovery_srv_resolver: None,
            insecure_discovery: Some(insecure),
        }
    }

    /// Whether the gateway must verify the certificates of discovered endpoints.
    pub(crate) fn needs_verification(&self) -> bool {
        let has_domain = self.discovery_srv.is_some() || variables::text("DISCOVERY_SRV").is_some();
        let is_insecure =
            self.insecure_discovery.or_else(|| variables::switch("INSECURE_DISCOVERY"));
        has_domain && is_insecure != Some(true)
    }

    /// Queries DNS if a domain was given.
    pub(crate) fn find(&self) -> Result<Option<Found>, String> {
        let domain = self.discovery_srv.clone().or_else(|| variables::text("DISCOVERY_SRV"));
        let Some(domain) = domain else { return Ok(None) };
        let resolver = match variables::text("DISCOVERY_SRV_RESOLVER")
            .filter(|_| self.discovery_srv_resolver.is_none())
        {
            None => self.discovery_srv_resolver,
            Some(text) => Some(text.parse().map_err(|_| {
                format!("the variable DISCOVERY_SRV_RESOLVER is '{text}'; write address:port")
            })?),
        };
        let name =
            self.discovery_srv_name.clone().or_else(|| variables::text("DISCOVERY_SRV_NAME"));
        let discovery =
            Discovery { domain: domain.clone(), name: name.unwrap_or_default(), resolver };
        let endpoints = discovery.endpoints().map_err(|error| error.to_string())?;
        let said = variables::switch("INSECURE_DISCOVERY");
        chosen(domain, endpoints, self.insecure_discovery.or(said).unwrap_or(true)).map(Some)
    }
}

fn chosen(domain: String, mut endpoints: Vec<String>, insecure: bool) -> Result<Found, String> {
    if insecure {
        return Ok(Found { endpoints, server_name: None });
    }
    endpoints.retain(|endpoint| endpoint.starts_with("https://"));
    if endpoints.is_empty() {
        return Err(format!(
            "the records of {domain} name endpoints in plain text alone, and --insecure-discovery is \
             false; add records of _etcd-client-ssl._tcp"
        ));
    }
    Ok(Found { endpoints, server_name: Some(domain) })
}

/// An environment variable with Jangada's prefix, or else with etcdctl's.
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_text_endpoints_are_used_unless_forbidden() {
        let found = || vec!["https://a:1".to_owned(), "http://b:1".to_owned()];
        let all = chosen("d".to_owned(), found(), true).expect("all count");
        assert_eq!(all, Found { endpoints: found(), server_name: None });
        let secured = chosen("d".to_owned(), found(), false).expect("one is secured");
        assert_eq!((secured.endpoints.len(), secured.server_name.as_deref()), (1, Some("d")));
        let plain = chosen("d".to_owned(), found().split_off(1), false);
        assert!(plain.expect_err("none is secured").contains("plain text alone"));
    }
}
