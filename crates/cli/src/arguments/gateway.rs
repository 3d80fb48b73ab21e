//! The options of `gateway`, as in etcd.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::duration;

const AFTER_HELP: &str = "\
Example:
  jangada gateway start --endpoints 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379

Applications connect to one local address, whichever members there are. The
gateway passes bytes on unchanged, so TLS ends at the members. It asks each
member for /readyz, and moves the clients of one that fails. If the members
demand a certificate, give it one with --cert and --key.

Each connection takes 16 KiB and two file descriptors. Set --max-connections
below a member's limit, so that one client address cannot take all connections.";

#[derive(Subcommand, Debug)]
pub(crate) enum Gateway {
    /// Pass each connection on to one of --endpoints, until interrupted.
    #[command(after_help = AFTER_HELP)]
    Start(GatewayStart),
}

#[derive(Args, Debug)]
pub(crate) struct GatewayStart {
    /// Address and port on which the gateway accepts clients
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:23790")]
    pub(crate) listen_addr: String,
    /// etcd's time to avoid a failed member. This gateway asks the member instead.
    #[arg(long, hide = true, value_parser = duration)]
    retry_delay: Option<Duration>,
    /// Maximum number of client connections that are open at the same time
    #[arg(long, value_name = "N", default_value = "16384")]
    pub(crate) max_connections: NonZeroUsize,
    /// PEM file with the CA certificates that verify the members found by --discovery-srv [default:
    /// the system's CA certificates]
    #[arg(long, value_name = "FILE")]
    pub(crate) trusted_ca_file: Option<PathBuf>,
}
