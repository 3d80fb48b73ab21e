//! Resolves the host names of probes from `/etc/hosts` and by DNS. The system's resolver would need
//! a thread for each name, and keep it for as long as a name server is silent.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{LookupIpStrategy, NameServerConfig, ResolverConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::system_conf::read_system_conf;

use super::{QUICK_PROBES_MAX, SLOW_PROBES_MAX};

/// After this time the system's files are read again, and all cached answers are dropped.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The library's resolver, with the time of its creation.
#[derive(Default)]
pub(super) struct Resolver(Mutex<Option<(TokioResolver, Instant)>>);

impl Resolver {
    pub(super) async fn addresses_of(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        if let Ok(address) = host.parse() {
            return Ok(vec![address]);
        }
        if host == "localhost" {
            return Ok(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
        }
        // A redirect can name the host, so the error must not.
        let found = Box::pin(self.current()?.lookup_ip(host)).await;
        Ok(found
            .map_err(|_| io::Error::other("the host name cannot be resolved"))?
            .iter()
            .collect())
    }

    fn current(&self) -> io::Result<TokioResolver> {
        let mut current = self.0.lock().expect("nothing panics under the lock");
        if let Some((resolver, _)) =
            current.as_ref().filter(|(_, at)| at.elapsed() < RELOAD_INTERVAL)
        {
            return Ok(resolver.clone());
        }
        let (config, mut options) = read_system_conf().unwrap_or_else(|_| {
            // Without any server in the file, the local host is meant (resolv.conf(5)).
            let local = NameServerConfig::udp_and_tcp(Ipv4Addr::LOCALHOST.into());
            (ResolverConfig::from_name_servers(vec![local]), ResolverOpts::default())
        });
        // A name with an IPv4 address in `/etc/hosts` must not wait for a name server.
        options.ip_strategy = LookupIpStrategy::Ipv4thenIpv6;
        options.max_active_requests = QUICK_PROBES_MAX + SLOW_PROBES_MAX;
        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        let resolver = builder.with_options(options).build().map_err(io::Error::other)?;
        *current = Some((resolver.clone(), Instant::now()));
        Ok(resolver)
    }
}
