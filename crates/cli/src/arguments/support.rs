//! Options of `support`.

use std::path::PathBuf;

use clap::Args;

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Examples:
  jangada support report.json --cluster
  journalctl -u jangada -o cat | jangada support report.json --log - \\
    --env-file /etc/default/jangada --data-dir /var/lib/jangada

The report has versions, members, alarms, and each endpoint's status, health,
flags and metrics. It has no stored keys or values, passwords, tokens or private
keys. It does have addresses, names and paths: read it before you share it.

The report also says what could not be collected. The exit status stays 0.")]
pub(crate) struct Support {
    /// The JSON file to write the report to, which must not exist
    pub(crate) file: PathBuf,
    /// Ask all members, not only the endpoints
    #[arg(long)]
    pub(crate) cluster: bool,
    /// Add the last lines of a member's JSON log from this file, or - for standard input; can be
    /// repeated
    #[arg(long, value_name = "FILE")]
    pub(crate) log: Vec<PathBuf>,
    /// Add the ETCD_* settings in this file
    #[arg(long, value_name = "FILE")]
    pub(crate) env_file: Option<PathBuf>,
    /// Add the names and sizes of the files in a member's data directory
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
}
