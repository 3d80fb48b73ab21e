//! The options of `make-mirror`: etcdctl's, and those for the destination.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::{Client, Discover, Login, Tls, duration};

pub(crate) const MIRROR_AFTER_HELP: &str = "\
Examples:
  jangada make-mirror --endpoints a:2379,b:2379 mirror:2379
  jangada make-mirror mirror:2379 --prefix config/ --dest-prefix copies/config/
  jangada make-mirror mirror:2379 --rev 4711    only changes since then
  jangada make-mirror mirror:2379 --dest-cacert ca.pem --dest-user mirror:secret

Copies all keys, without their leases, and then each later change. Changes of
one revision arrive in one transaction, up to --max-txn-ops. Keys that exist
only at the destination stay.

Prints the number of written and deleted keys, and with '-o json' the last
revision. It ends when interrupted, when a cluster does not answer within
--timeout, or when the outcome of a write is unknown. Then it prints the --rev
to continue with.";

#[derive(Args, Clone, Debug)]
pub(crate) struct MakeMirror {
    /// Client addresses of the destination cluster, as host:port, separated by commas
    #[arg(required = true, num_args = 1, value_delimiter = ',')]
    pub(crate) destination: Vec<String>,
    /// Copy only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) prefix: OsString,
    /// Prefix that replaces --prefix in the keys at the destination
    #[arg(long, value_name = "PREFIX")]
    pub(crate) dest_prefix: Option<OsString>,
    /// Remove --prefix from the keys at the destination
    #[arg(long, conflicts_with = "dest_prefix")]
    pub(crate) no_dest_prefix: bool,
    /// Copy only the changes from this revision on, or 0 to copy all keys first
    #[arg(long, default_value_t = 0)]
    pub(crate) rev: i64,
    /// Maximum number of changes in one transaction at the destination
    #[arg(long, value_name = "N", default_value_t = 128,
          value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) max_txn_ops: u32,
    /// Time between two progress reports, such as 30s or 5m
    #[arg(long, default_value = "30s", value_parser = duration, value_name = "TIME")]
    pub(crate) every: Duration,
    #[command(flatten)]
    secured: DestinationTls,
    #[command(flatten)]
    login: DestinationLogin,
}

impl MakeMirror {
    /// The destination's connection options, without environment variables.
    pub(crate) fn destination(&self, source: &Client) -> Client {
        let DestinationTls { cacert, cert, key, skip_verify, insecure_transport } = &self.secured;
        let (cacert, cert, key) = (cacert.clone(), cert.clone(), key.clone());
        Client {
            endpoints: self.destination.clone(),
            admin_dir: None,
            output: source.output,
            timeout: source.timeout,
            discover: Discover::default(),
            login: Login::alone(self.login.user.clone(), self.login.password.clone()),
            tls: Tls::alone([cacert, cert, key], *skip_verify, *insecure_transport),
            transport: source.transport,
        }
    }
}

#[derive(Args, Clone, Debug)]
struct DestinationTls {
    /// PEM file with the CA certificates that verify the destination [default: the system's CA
    /// certificates]
    #[arg(id = "dest-cacert", long = "dest-cacert", value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// PEM file with the client certificate for the destination
    #[arg(id = "dest-cert", long = "dest-cert", value_name = "FILE")]
    cert: Option<PathBuf>,
    /// PEM file with the private key of --dest-cert
    #[arg(id = "dest-key", long = "dest-key", value_name = "FILE")]
    key: Option<PathBuf>,
    /// Do not verify the destination's certificates
    #[arg(id = "dest-insecure-skip-tls-verify", long = "dest-insecure-skip-tls-verify")]
    skip_verify: bool,
    /// If false, use TLS for the destination even if no certificate is given [default: true]
    #[arg(id = "dest-insecure-transport", long = "dest-insecure-transport", num_args = 0..=1,
        value_name = "BOOL", hide_possible_values = true,
        require_equals = true, default_missing_value = "true")]
    insecure_transport: Option<bool>,
}

#[derive(Args, Clone)]
struct DestinationLogin {
    /// User to log in as at the destination. Without a password, the command prompts for it
    #[arg(id = "dest-user", long = "dest-user", value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
    /// Password of --dest-user
    #[arg(id = "dest-password", long = "dest-password", value_name = "PASSWORD")]
    password: Option<String>,
}

/// Passwords must not be printed.
impl std::fmt::Debug for DestinationLogin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DestinationLogin(user given: {})", self.user.is_some())
    }
}
