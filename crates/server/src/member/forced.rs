//! Makes `--force-new-cluster` act once.
//!
//! Left in the configuration, the flag would drop members that joined since, and their writes. So
//! it is ignored until a start without it.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use crate::config::Config;

/// Exists if the last start had the flag.
const NAME: &str = "forced";

pub(super) struct Forced {
    directory: PathBuf,
    has_flag: bool,
}

impl Forced {
    /// Clears the flag in `config` if it must not act.
    pub(super) fn decide(config: &mut Config, has_log: bool) -> Forced {
        let (directory, has_flag) = (config.member_dir(), config.force_new_cluster);
        let file = directory.join(NAME);
        if has_flag && !has_log {
            // Installers pass the flag at every start, and etcd ignores it too.
            let directory = config.wal_dir.display();
            tracing::warn!(%directory, "--force-new-cluster is ignored: this member has no data");
            config.force_new_cluster = false;
        } else if has_flag && file.exists() {
            tracing::warn!(
                file = %file.display(),
                "--force-new-cluster is ignored: the last start had it, too; remove the flag, or \
                 delete the file to force a new cluster again"
            );
            config.force_new_cluster = false;
        }
        Forced { directory, has_flag }
    }

    /// Call once the log is open, before the member serves.
    pub(super) fn record(self) -> io::Result<()> {
        let file = self.directory.join(NAME);
        match (self.has_flag, file.exists()) {
            (true, false) => drop(File::create(file)?),
            (false, true) => std::fs::remove_file(file)?,
            _ => return Ok(()),
        }
        File::open(self.directory)?.sync_all()
    }
}
