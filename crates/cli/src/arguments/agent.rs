//! The options of `agent`.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use bytesize::ByteSize;
use clap::Args;

const AFTER_HELP: &str = "\
Examples:
  jangada agent --endpoints 10.0.0.1,10.0.0.2,10.0.0.3 --data-dir agent
  jangada agent --endpoints https://m1:8501 --cacert ca.pem --data-dir agent \\
    --config-dir /etc/consul.d --token-file token

The agent stores this host's services, runs their health checks, and forwards
other requests to the members. If the members do not hear from the agent for 20
seconds, the host's services fail and its sessions end.

--endpoints names the --listen-consul-urls of some members, and the agent learns
the others. The port defaults to 8500. Settings that no flag gives can come from
the files in --config-dir. SIGHUP makes the agent read its files again.";

#[derive(Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Agent {
    /// Directory in which the agent stores its services and checks; required unless a configuration
    /// file names it
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Name of this node in the catalog [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub(crate) node: Option<String>,
    /// IP address of this node in the catalog [default: the address from which the members see the
    /// agent connect]
    #[arg(long, value_name = "IP")]
    pub(crate) advertise: Option<IpAddr>,
    /// Metadata of this node, such as zone:east; can be repeated
    #[arg(long, value_name = "KEY:VALUE", value_parser = label)]
    pub(crate) node_meta: Vec<(String, String)>,
    /// Configuration file of a Consul client, or a directory of such files; can be repeated
    #[arg(long, alias = "config-file", value_name = "PATH")]
    pub(crate) config_dir: Vec<PathBuf>,
    /// Run the script checks that the files in --config-dir define
    #[arg(long)]
    pub(crate) enable_local_script_checks: bool,
    /// File with an ACL token that has write permission for this node
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Addresses to listen on for Consul's HTTP API, separated by commas [default: 127.0.0.1:8500]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) listen_http: Vec<SocketAddr>,
    /// Addresses to listen on for DNS queries, separated by commas [default: 127.0.0.1:8600]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) listen_dns: Vec<SocketAddr>,
    /// Origins of web pages that may call the API, separated by commas; * allows all
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) cors: Vec<String>,
    /// Host names that HTTP requests may use, besides IP addresses and the names of this machine
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) host_whitelist: Vec<String>,
    /// Remove this node from the catalog when the agent is stopped
    #[arg(long)]
    pub(crate) leave_on_terminate: bool,
    /// Memory from which the agent derives its limits for clients, such as 256MiB [default: that of
    /// the machine or cgroup]
    #[arg(long, value_name = "SIZE")]
    pub(crate) memory_limit: Option<ByteSize>,
}

fn label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once(':').ok_or("write it like zone:east")?;
    Ok((key.to_owned(), value.to_owned()))
}
