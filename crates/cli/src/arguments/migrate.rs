//! The options of `migrate`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::{Client, Login, Tls, duration};

pub(crate) const MIGRATE_AFTER_HELP: &str = "\
Examples:
  jangada snapshot save etcd.db --endpoints old:2379
  jangada snapshot restore etcd.db --standby ...    then start the new members
  jangada migrate --from old:2379 --endpoints new:2379             follow
  jangada migrate --from old:2379 --endpoints new:2379 --finish    switch
  jangada migrate --from old:2379 --endpoints new:2379 --undo      unfreeze

The connection options name the target: a standby, or an etcd that was restored
from a snapshot of the source and that no other client can reach. With
authentication, both sides need a user with the role root.

--finish freezes the source with the alarm CORRUPT, copies the last revisions
and the leases, compares both sides, and opens the target. If that fails, the
source accepts writes again. After a crash, run --finish again, or --undo.";

#[derive(Args, Clone)]
pub(crate) struct Migrate {
    /// Client addresses of the source cluster, as host:port, separated by commas
    #[arg(long, required = true, value_delimiter = ',', value_name = "LIST")]
    from: Vec<String>,
    /// Finish the migration: stop writes at the source, and open the target to clients
    #[arg(long)]
    pub(crate) finish: bool,
    /// Let the source accept writes again, unless the target is already open
    #[arg(long, conflicts_with = "finish")]
    pub(crate) undo: bool,
    /// Maximum time for which --finish may stop writes, such as 10s or 1m
    #[arg(long, default_value = "10s", value_parser = duration, value_name = "TIME")]
    pub(crate) max_pause: Duration,
    /// Time between two progress reports
    #[arg(long, default_value = "5s", value_parser = duration, value_name = "TIME")]
    pub(crate) every: Duration,
    /// Time between two comparisons of the source and the target
    #[arg(long, default_value = "1m", value_parser = duration, value_name = "TIME")]
    pub(crate) compare_every: Duration,
    /// Compare key by key, not by hashes
    #[arg(long)]
    pub(crate) compare_keys: bool,
    /// PEM file with the CA certificates that verify the source
    #[arg(long, value_name = "FILE")]
    from_cacert: Option<PathBuf>,
    /// PEM file with the client certificate for the source
    #[arg(long, value_name = "FILE", requires = "from_key")]
    from_cert: Option<PathBuf>,
    /// PEM file with the private key of --from-cert
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
    /// User to log in as at the source [default: that of --user]
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    from_user: Option<String>,
}

impl Migrate {
    /// The source's connection options. Both sides have the same users.
    pub(crate) fn source(&self, target: &Client) -> Client {
        let files = [self.from_cacert.clone(), self.from_cert.clone(), self.from_key.clone()];
        let login = match &self.from_user {
            Some(user) => Login::alone(Some(user.clone()), None),
            None => target.login.clone(),
        };
        let tls = Tls::alone(files, false, None);
        Client { login, tls, ..Client::of(self.from.clone(), target.timeout) }
    }
}

/// Passwords must not be printed.
impl std::fmt::Debug for Migrate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Migrate").field("from", &self.from).finish_non_exhaustive()
    }
}
