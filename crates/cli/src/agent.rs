//! `jangada agent`: serves Consul's API on a host, for the programs there.

use std::sync::Arc;

use http::uri::Authority;
use jangada_consul::agent::{Files, Options, ProcessOptions, serve};
use jangada_listen::BrowserGuard;
use jangada_server::config::{LogConfig, LogFormat, LogLevel, Scheme, Url, install_log};

use crate::client::{Client, authority_of};
use crate::failure::Failure;
use crate::{allocator, arguments, server};

/// The port of an endpoint that names none.
const PORT_DEFAULT: u16 = 8500;

pub(crate) fn run(client: &arguments::Client, flags: &arguments::Agent) -> Result<(), Failure> {
    client.check()?;
    let endpoints: Vec<Url> =
        client.endpoints.iter().map(|text| url_of(client, text)).collect::<Result<_, _>>()?;
    let is_https = |url: &Url| url.scheme() == Scheme::Https;
    let uses_tls = endpoints.iter().any(is_https) || endpoints.is_empty() && client.tls.secures("");
    let dialer = uses_tls.then(|| client.tls.dialer_for(b"http/1.1"));

    let options = ProcessOptions {
        agent: Options {
            node: flags.node.clone().unwrap_or_default(),
            address: flags.advertise,
            meta: flags.node_meta.iter().cloned().collect(),
            verifies_members: endpoints.iter().all(is_https) && client.tls.has_own_authority(),
            endpoints,
            allows_scripts: flags.enable_local_script_checks,
            settings: jangada_consul::Settings {
                browsers: BrowserGuard::new(&flags.cors, &flags.host_whitelist)
                    .map_err(|error| Failure::Usage(error.to_string()))?,
                ..jangada_consul::Settings::default()
            },
        },
        host_name: dns_lookup::get_hostname()?,
        tls: dialer.transpose().map_err(Failure::Failed)?.map(Arc::new),
        data_dir: flags.data_dir.clone(),
        files: Files {
            config_paths: flags.config_dir.clone(),
            token_file: flags.token_file.clone(),
        },
        listen_http: flags.listen_http.clone(),
        listen_dns: flags.listen_dns.clone(),
        leaves_on_terminate: flags.leave_on_terminate,
        memory_bytes: flags.memory_limit.map(|size| size.as_u64()),
    };
    let outputs = vec!["stderr".to_owned()];
    let _log =
        install_log(&LogConfig { level: LogLevel::Info, format: LogFormat::Console, outputs })?;
    server::log_build_notice();
    allocator::start_returning_memory()?;
    jangada_listen::raise_open_files_limit();
    Client::block_on(serve(options)).map_err(|error| Failure::Failed(error.to_string()))
}

fn url_of(client: &arguments::Client, endpoint: &str) -> Result<Url, Failure> {
    let invalid = || Failure::Usage(format!("{endpoint:?} in --endpoints is no host with a port"));
    let authority: Authority = authority_of(endpoint).parse().map_err(|_| invalid())?;
    let scheme = if client.tls.secures(endpoint) { "https" } else { "http" };
    let port = authority.port_u16().unwrap_or(PORT_DEFAULT);
    format!("{scheme}://{}:{port}", authority.host()).parse().map_err(|_| invalid())
}
