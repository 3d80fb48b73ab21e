//! What `--force-new-cluster` does to the store, and that it acts once.
//!
//! The lost members may have given out revisions that this one never had. Clients keep them as
//! fencing tokens, in caches and to resume watches, so the revision jumps past them. The jump is an
//! entry of the log, which makes it atomic with the new configuration and equal on later members.
//!
//! Left in the configuration, the flag would drop members that joined since, and their writes. So
//! it is ignored until a start without it.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use bytes::BytesMut;
use jangada_kv::Command;

use crate::config::Config;

/// How far the revision jumps: more writes than a member can lag by. It is also the default of
/// `snapshot restore --bump-revision`.
const REVISION_BUMP: u64 = 1_000_000_000;

/// An empty file in the member's folder, which exists if the last start had the flag.
const NAME: &str = "forced";

/// The entry that follows the forced configuration.
pub(super) fn command() -> Vec<u8> {
    let mut payload = BytesMut::new();
    Command::BumpRevision(REVISION_BUMP).encode_into(&mut payload);
    payload.to_vec()
}

/// Whether this start has the flag, to be recorded for the next start.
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

    /// Records durably whether this start had the flag. Call it once the log is open, before the
    /// member serves.
    pub(super) fn record(self, config: &Config) -> io::Result<()> {
        if config.force_new_cluster {
            tracing::warn!(
                by = REVISION_BUMP,
                "raising the revision and compacting the history, so that clients notice any lost \
                 writes; a standby keeps its revision"
            );
        }
        let file = self.directory.join(NAME);
        match (self.has_flag, file.exists()) {
            (true, false) => drop(File::create(file)?),
            (false, true) => std::fs::remove_file(file)?,
            _ => return Ok(()),
        }
        File::open(self.directory)?.sync_all()
    }
}
