//! The syntax of `recover` and `undelete`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use jangada_ops::backup::Moment;

use super::{BackupKey, RestoreKey};

pub(crate) const RECOVER_AFTER_HELP: &str = "\
Examples:
  jangada recover --endpoints 10.0.0.1:2379,10.0.0.2:2379   compare servers
  jangada recover --data-dir /var/lib/jangada               show the choices
  jangada recover --data-dir /var/lib/jangada --lost m2,m3  carry out the best

If a majority of the members can return with their data, start them instead.
Otherwise stop the servers that are left, and run this command on the survivor's
host, as the user of its server. Without --lost it changes nothing.

It compares the survivor with the cluster's backups, and takes whichever is
newer. The survivor becomes the only member. Start it with its usual flags, and
add the others again. The command refuses if a lost member answers, and it
deletes nothing.";

#[derive(Args, Clone, Debug)]
pub(crate) struct Recover {
    /// Data directory of a stopped survivor; repeat the option to compare several
    #[arg(long, value_name = "DIRECTORY")]
    pub(crate) data_dir: Vec<PathBuf>,
    /// Its --wal-dir, if it has one; once for each --data-dir
    #[arg(long, value_name = "DIRECTORY", requires = "data_dir")]
    pub(crate) wal_dir: Vec<PathBuf>,
    /// Carry out the choice, and give up these members: all whose directories are not named
    #[arg(long, value_name = "NAMES", value_delimiter = ',', num_args = 0.., requires = "data_dir")]
    pub(crate) lost: Option<Vec<String>>,
    /// Directory of the backups [default: the one that the cluster has last written to]
    #[arg(long, value_name = "URL")]
    pub(crate) backup_url: Option<String>,
    #[command(flatten)]
    pub(crate) key: BackupKey,
    /// Continue with the survivor, even if the backups are newer or cannot be read
    #[arg(long)]
    pub(crate) ignore_backups: bool,
}

pub(crate) const UNDELETE_AFTER_HELP: &str = "\
Examples:
  jangada undelete config/ --at 41233 --dry-run
  jangada undelete config/ --at 2027-01-31T10:41:00Z --from s3://backups/prod/
  jangada undelete config/ --from backup.db --overwrite
  jangada undelete --kubernetes-namespace shop --at 41233 --from /backups/

Name a moment before the deletion. A revision is read from the cluster's
history, and from the backups in --from if that is compacted. A time needs the
backups, because the history has no times.

Only missing keys are written, each if it is still missing then. A key keeps its
lease, and stays deleted if that has ended. After an interruption, run the
command again. The keys pass through files in TMPDIR.";

#[derive(Args, Clone, Debug)]
pub(crate) struct Undelete {
    /// What the keys begin with [default for Kubernetes: /registry/]
    #[arg(required_unless_present = "kubernetes_namespace")]
    pub(crate) prefix: Option<OsString>,
    /// When the keys still existed: a revision, or a time such as 2027-01-31T10:41:00Z
    #[arg(long, value_name = "MOMENT", required_unless_present = "from")]
    pub(crate) at: Option<Moment>,
    /// Directory of backups, which ends in /, or a snapshot file
    #[arg(long, value_name = "URL")]
    pub(crate) from: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) key: RestoreKey,
    /// Also revert the keys that have changed since
    #[arg(long)]
    pub(crate) overwrite: bool,
    /// Take only this namespace of Kubernetes and its objects, owners first
    #[arg(long, value_name = "NAME")]
    pub(crate) kubernetes_namespace: Option<String>,
    /// List every key that would be written, and write none
    #[arg(long)]
    pub(crate) dry_run: bool,
}
