//! `jangada agent`: serves Consul's API on a host, for the programs there.

use std::path::Path;
use std::sync::Arc;

use jangada_consul::agent::{Endpoint, Options, ProcessOptions, serve};
use jangada_server::config::{LogConfig, LogFormat, LogLevel, install_log};

use crate::client::{Client, authority_of};
use crate::failure::Failure;
use crate::{allocator, arguments, server};

pub(crate) fn run(client: &arguments::Client, flags: &arguments::Agent) -> Result<(), Failure> {
    if client.endpoints.is_empty() {
        let problem =
            "give the members' addresses for Consul's API, as in --endpoints 10.0.0.1:8500";
        return Err(Failure::Usage(problem.to_owned()));
    }
    let endpoint = |text: &String| {
        let invalid = |_| Failure::Usage(format!("{text:?} in --endpoints is no host with a port"));
        let dialer = client.tls.secures(text).then(|| client.tls.dialer_for(b"http/1.1"));
        let tls = dialer.transpose().map_err(Failure::Failed)?.map(Arc::new);
        Ok(Endpoint { authority: authority_of(text).parse().map_err(invalid)?, tls })
    };
    let options = ProcessOptions {
        agent: Options {
            node: flags.node.clone().map_or_else(dns_lookup::get_hostname, Ok)?,
            address: flags.advertise,
            meta: flags.node_meta.iter().cloned().collect(),
            members: client.endpoints.clone(),
            token: flags.token_file.as_deref().map(read_token).transpose()?,
            allows_scripts: flags.enable_local_script_checks,
            settings: jangada_consul::Settings::default(),
        },
        endpoints: client.endpoints.iter().map(endpoint).collect::<Result<_, Failure>>()?,
        data_dir: flags.data_dir.clone(),
        config_paths: flags.config_dir.clone(),
        listen_http: flags.listen_http.clone(),
        listen_dns: flags.listen_dns.clone(),
    };
    let outputs = vec!["stderr".to_owned()];
    let _log =
        install_log(&LogConfig { level: LogLevel::Info, format: LogFormat::Console, outputs })?;
    server::log_build_notice();
    allocator::start_returning_memory()?;
    jangada_listen::raise_open_files_limit();
    Client::block_on(serve(options)).map_err(|error| Failure::Failed(error.to_string()))
}

fn read_token(path: &Path) -> Result<String, Failure> {
    let problem = match std::fs::read_to_string(path) {
        Ok(text) if text.trim().lines().count() == 1 => return Ok(text.trim().to_owned()),
        Ok(_) => "it must have one line, with the token".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::Failed(format!("cannot use --token-file {}: {problem}", path.display())))
}
