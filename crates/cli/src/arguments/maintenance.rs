//! The syntax of `snapshot`, `endpoint`, `defrag`, `check` and `completion`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use jangada_ops::backup::Moment;

#[derive(Args, Clone, Debug)]
pub(crate) struct SnapshotFile {
    #[command(subcommand)]
    pub(crate) command: SnapshotCommand,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum SnapshotCommand {
    /// Save the state of a member to a file, and verify the file.
    #[command(after_help = "\
Examples:
  jangada snapshot save backup.db
  jangada snapshot save etcd.db --endpoints 10.0.0.1:2379
  jangada snapshot save - | gzip > backup.db.gz
  jangada snapshot save s3://backups/prod/ --backup-key-file key.txt

The member can be Jangada or etcd. The endpoints must belong to one cluster.
They are tried in turn until one has sent a complete snapshot. --timeout limits
how long it may pause. etcdctl and etcdutl can read the file, and etcd can
restore it.

A pipe receives the checksum at the end only if it matches. Check the exit
status, because a pipe cannot take back an incomplete snapshot.

A URL that ends in / gets a new backup, whose name has the time. Credentials
come from variables, such as AWS_ACCESS_KEY_ID and AWS_ENDPOINT. The snapshot
passes through a file in TMPDIR.

With --keep, older snapshots of the same store in that directory are deleted
afterwards. The server needs --external-backup-url or --backup-url for that.")]
    Save {
        /// The file or URL to write, or - for standard output
        file: PathBuf,
        #[command(flatten)]
        key: BackupKey,
        /// Keep only so many of this store's saved snapshots in the directory
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
        keep: Option<u32>,
        /// Also keep the last one of each day, for so many days
        #[arg(long, value_name = "DAYS", default_value_t = 7, requires = "keep")]
        keep_daily: u32,
    },
    /// List the backups in a directory, and what can be restored.
    #[command(after_help = "\
Examples:
  jangada snapshot list /var/backups/jangada
  jangada snapshot list s3://backups/prod/ -o json

Each row is a full backup, with the last point that its incremental backups can
restore. No backup is read; 'snapshot status' checks one. With the backup key,
objects that were not written with that key are shown as foreign.")]
    List {
        /// The directory or URL that holds the backups
        #[arg(value_name = "DIRECTORY")]
        folder: String,
        #[command(flatten)]
        key: BackupKey,
    },
    /// Verify a snapshot; print its hash, revision, keys and size.
    #[command(after_help = "\
Examples:
  jangada snapshot status backup.db
  jangada snapshot status backup.db -o json")]
    Status {
        /// The file or URL of a snapshot. If it ends in /, the newest backup in that directory
        file: PathBuf,
        /// Point to which incremental backups are applied: a revision, a time such as
        /// 2027-01-31T10:41:00Z, or newest
        #[arg(long, default_value = "newest", value_name = "MOMENT")]
        to: Moment,
        #[command(flatten)]
        key: RestoreKey,
    },
    /// Restore a snapshot as a member of a new cluster.
    #[command(after_help = "\
Examples:
  jangada snapshot restore backup.db --data-dir data
  jangada snapshot restore s3://backups/prod/ --data-dir data
  jangada snapshot restore s3://backups/prod/ --to 2027-01-31T10:41:00Z
  jangada snapshot restore backup.db --name a --data-dir a.data \\
    --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380

The file can be from Jangada or etcd. Restore every member from the same file,
each with its own --name. Then start them with the same names and list.

At its first start the cluster takes a revision from the clock, above all that
it may have given out before, and compacts the history. --bump-revision=0 keeps
both. So does --standby, which prepares a move from a running cluster (see
'jangada migrate --help').

--skip-hash-check restores the database file of a stopped etcd, member/snap/db.
It is refused if the log next to it has later writes.")]
    Restore(SnapshotRestore),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct BackupKey {
    /// File with the key that encrypts and authenticates backups, as written by age-keygen
    #[arg(long, value_name = "FILE")]
    pub(crate) backup_key_file: Option<PathBuf>,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct RestoreKey {
    #[command(flatten)]
    pub(crate) key: BackupKey,
    /// Accept a file that was not written with the backup key
    #[arg(long, requires = "backup_key_file")]
    pub(crate) allow_unauthenticated_backup: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct SnapshotRestore {
    /// The file or URL of a snapshot. If it ends in /, the newest backup in that directory
    pub(crate) file: PathBuf,
    /// Point to which incremental backups are applied: a revision, a time such as
    /// 2027-01-31T10:41:00Z, or newest
    #[arg(long, default_value = "newest", value_name = "MOMENT")]
    pub(crate) to: Moment,
    #[command(flatten)]
    pub(crate) key: RestoreKey,
    /// Data directory to create [default: NAME.etcd]
    #[arg(long)]
    pub(crate) data_dir: Option<PathBuf>,
    /// Directory for the Raft log [default: within the data directory]
    #[arg(long)]
    pub(crate) wal_dir: Option<PathBuf>,
    /// Name of this member in --initial-cluster
    #[arg(long, default_value = "default", requires = "initial_cluster")]
    pub(crate) name: String,
    /// All initial members of the new cluster [default: only this member]
    #[arg(long, value_name = "NAME=URL,...")]
    pub(crate) initial_cluster: Option<String>,
    /// Token that distinguishes the new cluster from others with the same URLs
    #[arg(long, default_value = "etcd-cluster", value_name = "TOKEN")]
    pub(crate) initial_cluster_token: String,
    /// Peer URLs of this member [default: its URLs in --initial-cluster]
    #[arg(long, value_name = "URLS", requires = "initial_cluster")]
    pub(crate) initial_advertise_peer_urls: Option<String>,
    /// Accept a file without a checksum
    #[arg(long)]
    pub(crate) skip_hash_check: bool,
    /// Least rise of the revision, for a wrong clock; 0 keeps revisions and history
    #[arg(long, value_name = "N", value_parser = revisions)]
    pub(crate) bump_revision: Option<u64>,
    /// Restore a standby for 'jangada migrate', with the same revision and history
    #[arg(long, conflicts_with_all = ["bump_revision", "mark_compacted"])]
    pub(crate) standby: bool,
    /// Accepted for compatibility with etcdutl. Raising the revision always compacts the history
    #[arg(long)]
    pub(crate) mark_compacted: bool,
}

/// Reads `2000` or `2e3`. The limit leaves room for writes below the highest revision, 2^62 - 1.
fn revisions(text: &str) -> Result<u64, String> {
    let (digits, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let factor = exponent.parse().ok().and_then(|exponent| 10_u64.checked_pow(exponent));
    let number = factor.and_then(|factor| digits.parse::<u64>().ok()?.checked_mul(factor));
    let number = number.filter(|number| *number <= 10_u64.pow(18));
    number.ok_or_else(|| "write a whole number up to 1e18, such as 2000 or 2e9".to_owned())
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Endpoint {
    #[command(subcommand)]
    pub(crate) command: EndpointCommand,
    /// Ask all members of the cluster, not only the endpoints
    #[arg(long, global = true)]
    pub(crate) cluster: bool,
}

#[derive(Subcommand, Clone, Copy, Debug)]
pub(crate) enum EndpointCommand {
    /// Check whether each endpoint answers a linearizable read.
    #[command(after_help = "\
Examples:
  jangada endpoint health
  jangada endpoint health --cluster -o json

The exit status is 1 if an endpoint does not answer.")]
    Health,
    /// Show the status of each endpoint, as 'jangada status'.
    #[command(after_help = "\
Example:
  jangada endpoint status --cluster")]
    Status,
    /// Hash each endpoint's history, to compare members.
    #[command(
        visible_alias = "hash",
        after_help = "\
Examples:
  jangada endpoint hashkv --cluster
  jangada endpoint hashkv --rev 1000

Without --rev, the newest revision that all endpoints have is hashed. Each line
has the endpoint, the hash, its revision and its compacted revision. Compare two
hashes only if both revisions are equal: a restart can change the second."
    )]
    Hashkv {
        /// Last revision to hash, or 0 for the newest that all endpoints have
        #[arg(long, default_value_t = 0)]
        rev: i64,
    },
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Defrag {
    /// Defragment all members of the cluster, not only the endpoints
    #[arg(long)]
    pub(crate) cluster: bool,
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Completion {
    /// The shell: bash, elvish, fish, powershell or zsh
    #[arg(hide_possible_values = true)]
    pub(crate) shell: clap_complete::Shell,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct ClusterCheck {
    #[command(subcommand)]
    pub(crate) command: CheckCommand,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum CheckCommand {
    /// Check whether the cluster can take a load of writes.
    #[command(after_help = "\
Examples:
  jangada check perf
  jangada check perf --load l --duration 20s

The loads are those of etcdctl, with keys of 256 bytes and values of 1024:

  s       150 writes per second by 50 clients
  m      1000 writes per second by 200 clients
  l      8000 writes per second by 500 clients
  xl    15000 writes per second by 1000 clients

The check passes with 90 % of the rate, no write above 0.5 s and a standard
deviation below 0.1 s. Otherwise the exit status is 1. The keys are deleted
afterwards.")]
    Perf(CheckPerf),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct CheckPerf {
    /// Size of the load: s, m, l or xl, as listed below
    #[arg(long, value_enum, default_value = "s", hide_possible_values = true)]
    pub(crate) load: PerfLoad,
    /// Prefix of the keys that the check writes
    #[arg(long, default_value = "/etcdctl-check-perf/")]
    pub(crate) prefix: String,
    /// How long the check runs, such as 20s or 5m
    #[arg(long, default_value = "60s", value_parser = super::duration)]
    pub(crate) duration: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum PerfLoad {
    /// 150 writes a second.
    S,
    /// 1000.
    M,
    /// 8000.
    L,
    /// 15000.
    Xl,
}
