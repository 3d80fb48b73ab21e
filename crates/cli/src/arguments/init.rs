//! Options of `init`.

use std::path::PathBuf;

use clap::Args;

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Examples:
  jangada init --admin-dir admin                   after 'jangada setup'
  jangada init --endpoints 10.0.0.1:2379 --cluster-secret-file secret
  jangada init --data-dir /var/lib/jangada         on a server's own machine
  jangada init --data-dir /var/lib/jangada --without m3

Servers with --initial-cluster-state auto cannot tell their first start from
the loss of all disks, so they begin an empty cluster only on this command. Run
it once. Never put it into a script that runs at each start.

It waits until every server and its backup location have said that there is no
cluster, and returns when the cluster serves. It fails if one knows of a
cluster. If you interrupt it, the order lapses within three seconds.

Other servers need it only for --without, and take it only with --data-dir. For
'jangada zookeeper', that is the dataDir, and the names are such as server.3.")]
pub(crate) struct Init {
    /// File with the servers' secret
    #[arg(long, value_name = "FILE", conflicts_with_all = ["peer_cert_file", "data_dir"])]
    pub(crate) cluster_secret_file: Option<PathBuf>,
    /// Peer certificate of this host, in place of the secret
    #[arg(long, value_name = "FILE", conflicts_with = "data_dir")]
    #[arg(requires_all = ["peer_key_file", "peer_trusted_ca_file"])]
    pub(crate) peer_cert_file: Option<PathBuf>,
    /// Key of that certificate
    #[arg(long, value_name = "FILE", requires = "peer_cert_file")]
    pub(crate) peer_key_file: Option<PathBuf>,
    /// Authority of the servers' peer certificates
    #[arg(long, value_name = "FILE", requires = "peer_cert_file")]
    pub(crate) peer_trusted_ca_file: Option<PathBuf>,
    /// Data directory of a server that runs on this machine, in place of the secret
    #[arg(long, value_name = "DIRECTORY")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Servers that need not answer, or 'backups' for the backup location. If one has data, this
    /// begins a second cluster
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    pub(crate) without: Vec<String>,
    /// Succeed, and begin nothing, if there is a cluster or a backup of one; not with --data-dir
    #[arg(long, conflicts_with = "data_dir")]
    pub(crate) allow_existing: bool,
}
