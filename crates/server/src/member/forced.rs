//! A forced recovery (`--force-new-cluster`): what it does to the store, and that it acts once.
//!
//! The lost members may have given out revisions that this one never had. Clients keep them as
//! fencing tokens, in caches and to resume watches, so the revision jumps past them. The jump is an
//! entry of the log, which makes it atomic with the new configuration and equal on later members.
//!
//! Left in the configuration, the flag would drop members that joined since, and their writes. So
//! it is ignored until a start without it.

use std::io;

use bytes::BytesMut;
use jangada::identity::{StateRecord, is_disk_full};
use jangada_kv::Command;
use jangada_wal::FileDisk;

use crate::config::Config;

/// How far the revision jumps: more writes than a member can lag by. It is also the default of
/// `snapshot restore --bump-revision`.
pub(super) const REVISION_BUMP: u64 = 1_000_000_000;

/// The entry that follows the forced configuration. Soon after a restore, the revision jumps less
/// far, so that it stays below the one with which the next restore would begin.
pub(super) fn command() -> Vec<u8> {
    let mut payload = BytesMut::new();
    let limit = jangada_ops::backup::revision_limit(jangada_ops::timestamp::unix_ms());
    Command::BumpRevision { amount: REVISION_BUMP, limit }.encode_into(&mut payload);
    payload.to_vec()
}

/// Whether this start has the flag, even if it is ignored. The next start needs to know that.
pub(super) struct Forced {
    has_flag: bool,
}

impl Forced {
    /// Clears the flag in `config` if it must not act. `record` is `None` if the member has no log.
    ///
    /// The flag acts again only after a start without it. Such a start normally counts once the log
    /// is open ([`Forced::record`]). Otherwise a start by hand that fails would make a flag act
    /// again that is left in the service's configuration. But a directory that is marked as a clone
    /// never gets that far, and a forced recovery is its remedy, so there the start counts at once.
    pub(super) fn decide(
        config: &mut Config,
        record: Option<StateRecord<FileDisk>>,
    ) -> io::Result<Forced> {
        let has_flag = config.force_new_cluster;
        let Some(record) = record else {
            // Installers pass the flag at every start, and etcd ignores it too.
            if has_flag {
                let directory = config.wal_dir.display();
                tracing::warn!(%directory, "--force-new-cluster is ignored: this member has no data");
                config.force_new_cluster = false;
            }
            return Ok(Forced { has_flag });
        };

        let last_start_had_flag = record.state().was_forced;
        if last_start_had_flag && has_flag {
            tracing::warn!(
                "--force-new-cluster is ignored: the last start had it, too; remove the flag; to \
                 force a new cluster again, first start once without it"
            );
            config.force_new_cluster = false;
        }

        let is_marked_as_clone = record.state().boots.copy_seen_by.is_some();
        if last_start_had_flag && !has_flag && is_marked_as_clone {
            clear(&record)?;
        }
        Ok(Forced { has_flag })
    }

    /// Records durably whether this start had the flag. Call it once the log is open, before the
    /// member serves.
    pub(super) fn record(self, config: &Config, record: &StateRecord<FileDisk>) -> io::Result<()> {
        if config.force_new_cluster {
            tracing::warn!(
                by_at_most = REVISION_BUMP,
                "raising the revision and compacting the history, so that clients notice any lost \
                 writes; a standby keeps its revision"
            );
        }

        let last_start_had_flag = record.state().was_forced;
        match (self.has_flag, last_start_had_flag) {
            (true, false) => record.update(|state| state.was_forced = true),
            (false, true) => clear(record),
            _ => Ok(()),
        }
    }
}

/// Records a start without the flag. If a full disk prevents that, the flag only stays ignored.
fn clear(record: &StateRecord<FileDisk>) -> io::Result<()> {
    match record.update(|state| state.was_forced = false) {
        Err(error) if is_disk_full(&error) => {
            tracing::warn!(%error, "cannot record that this start has no --force-new-cluster");
            Ok(())
        }
        cleared => cleared,
    }
}
