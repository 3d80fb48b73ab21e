//! Options of `doctor`, `events`, `du` and `top`.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;

pub(crate) const DOCTOR_AFTER_HELP: &str = "\
Examples:
  jangada doctor --admin-dir admin
  jangada doctor --endpoints 10.0.0.1:2379 --user root --output json

It checks the voters, versions, clocks, disks, the quota, compaction, TLS,
certificates, authentication and backups of all members, and needs the role
root. The exit status is 1 if it finds anything, or a member does not answer.";

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Examples:
  jangada events --admin-dir admin
  jangada events --since 2h --output json
  jangada events --endpoints zk1:8080,zk2:8080,zk3:8080

It lists elections with their causes, changes of members, alarms, recoveries and
restores, from all members. Each member keeps its last 200 events of each kind,
also across restarts. It needs the role root, but no quorum.

For ZooKeeper's server, name the admin port of each server.")]
pub(crate) struct Events {
    /// Only the events of this last period, such as 30m or 24h
    #[arg(long, value_parser = super::duration, value_name = "TIME")]
    pub(crate) since: Option<Duration>,
}

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Examples:
  jangada du
  jangada du /registry/ --output json

It lists the 25 largest prefixes that reach to the next '/'. Their history is
what replaced and deleted values take until a compaction. It counts only the
keys that you may read.")]
pub(crate) struct Du {
    /// Count only the keys with this prefix
    pub(crate) prefix: Option<OsString>,
}

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Examples:
  jangada top
  jangada top --duration 30s --output json
  watch jangada top

It counts each client's requests on all members. A client is a user, the name in
a certificate, or else an address. It needs the role root.")]
pub(crate) struct Top {
    /// How long to count
    #[arg(long, default_value = "2s", value_parser = super::duration, value_name = "TIME")]
    pub(crate) duration: Duration,
}
