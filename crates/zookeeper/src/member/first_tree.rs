//! Sends a new cluster its first tree: an empty one, ZooKeeper's, or that of a backup.
//!
//! Any initial member whose data is good enough may send the tree, even as a follower. Two senders
//! would keep restarting each other's attempts, so they take turns, in the order of
//! [`Terms::senders`]. The first begins at once. The others begin if no part has arrived for a
//! while, which is longer for each, and whoever sees another's attempt gives way. So a sender that
//! fails is replaced, and a cluster that has none left waits under its leader.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jangada::ProposeError;
use jangada_ops::backup::{BackupError, Key, Location, Moment, Repository, RestorePlan, restore};
use jangada_ops::joining::{EventKind, VisitTransport};
use jangada_ops::{Cluster, Runtime};

use super::bootstrap::Terms;
use super::moving::Mover;
use super::{FIRST_COMMAND_VERSION, RunError};
use crate::config::Config;
use crate::ensemble::Ensemble;
use crate::import::{self, FileSystem};
use crate::state::{FirstTree, Origin, Phase};

/// How often a member looks at its state while the cluster has no tree. Clients are waiting, so the
/// interval is short.
const INTERVAL: Duration = Duration::from_millis(10);

/// How often a member says that the cluster still has no tree.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// For how many election timeouts without a new part a sender waits for each one before it.
const TURN_TIMEOUTS: u32 = 3;

/// Each failed attempt lets its sender wait for one more turn, up to so many. Senders on slow disks
/// thus stop interrupting each other.
const TURNS_MAX: usize = 10;

/// How many parts of the tree may be proposed and not yet applied: enough to keep the disks busy,
/// and far below the library's limit.
const PARTS_IN_FLIGHT: usize = 16;

/// The base of the zxids in a new ensemble without data. As in ZooKeeper, they begin in epoch 1.
const ENSEMBLE_BASE: i64 = 1 << 32;

/// Reads the backup that a server is to restore. It blocks the calling thread.
pub type Restore = Arc<dyn Fn() -> Result<FirstTree, BackupError> + Send + Sync>;

impl<F: FileSystem, S: VisitTransport, R: Runtime> Mover<'_, F, S, R> {
    /// Returns once the cluster has its first tree, and sends that in this server's turn. `tree` is
    /// what the server has read of its files already.
    pub(super) async fn await_first_tree(
        &self,
        tree: &mut Option<FirstTree>,
    ) -> Result<(), RunError> {
        let Mover { member, identity, .. } = *self;
        let terms = &identity.terms;
        let mut turn = self.first_turn();
        let mut last_phase = self.phase();
        // The wait for a turn counts only the time with a leader and without a new part.
        let mut quiet_since = member.now();
        let mut reported_at = member.now();

        while let phase @ Phase::Loading { parts, .. } = self.phase() {
            let has_leader = member.status().leader.is_some();
            if phase != last_phase {
                last_phase = phase;
                quiet_since = member.now();
                reported_at = member.now();
            }
            if !has_leader {
                quiet_since = member.now();
            }

            let is_due = match turn {
                Some(turn) if has_leader => {
                    member.now() >= quiet_since + self.patience(turn, parts)
                }
                _ => false,
            };
            if !is_due || !self.is_still_in(last_phase).await {
                if terms.is_initial_member && member.now() >= reported_at + REPORT_INTERVAL {
                    reported_at = member.now();
                    self.report_wait(terms);
                }
                member.pause(INTERVAL).await;
                continue;
            }

            // Reading takes a while, so the next round checks again whether it is still this
            // server's turn.
            let Some(tree) = tree else {
                *tree = Some(self.read().await?);
                continue;
            };

            // If the attempt succeeds, the loop ends. If not, this server waits longer next time.
            self.send(tree).await?;
            turn = turn.map(|turn| turn + 1);
            quiet_since = member.now();
        }
        Ok(())
    }

    /// How many senders come before this server; `None` if it never sends the tree.
    fn first_turn(&self) -> Option<usize> {
        let terms = &self.identity.terms;
        match terms.origin {
            Origin::Backup if terms.is_initial_member && self.restore.is_some() => Some(0),
            Origin::Backup => None,
            _ => terms.senders.iter().position(|sender| *sender == self.servers.own),
        }
    }

    /// For how long no part must arrive before the sender with this `turn` begins, if an attempt
    /// has delivered so many `parts`.
    fn patience(&self, turn: usize, parts: u64) -> Duration {
        // Even the first sender gives an attempt that is under way one turn to go on.
        let turns = if parts > 0 { turn.max(1) } else { turn };
        turns.min(TURNS_MAX) as u32 * TURN_TIMEOUTS * self.member.election_timeout()
    }

    /// Whether the cluster, and not only this member, is still in `phase`. Without the barrier, a
    /// member that lags would take the tree for missing.
    async fn is_still_in(&self, phase: Phase) -> bool {
        self.member.read_barrier().await.is_ok() && self.phase() == phase
    }

    fn report_wait(&self, Terms { origin, senders, .. }: &Terms) {
        let reason = match origin {
            Origin::Backup => {
                "it was bootstrapped to restore a backup; if that has failed, start any of its \
                 servers with --restore-from"
                    .to_owned()
            }
            _ => format!(
                "it needs a majority of its initial members, with one of the servers {senders:?}, \
                 which have all the data; start them"
            ),
        };
        let text = format!(
            "clients wait, because the ensemble has no tree yet: {reason}, or stop all servers and \
             remove their directories jangada to begin again"
        );
        tracing::warn!("{text}");
        self.servers.joiner.visit_handler().journal().set_waits(&[text]);
    }

    /// What the cluster begins with if this server sends the tree.
    fn own_origin(&self) -> Origin {
        match (self.identity.terms.origin, self.identity.moved_from) {
            (Origin::Files { is_complete, .. }, Some(position)) => {
                Origin::Files { position, is_complete }
            }
            (origin, _) => origin,
        }
    }

    async fn read(&self) -> Result<FirstTree, RunError> {
        let files = self.files.clone();
        let restore = self.restore.clone();
        Ok(match self.own_origin() {
            Origin::Empty if self.identity.ensemble().servers.is_empty() => FirstTree::empty(0),
            Origin::Empty => FirstTree::empty(ENSEMBLE_BASE),
            Origin::Backup => {
                let restore = restore.expect("only a server with a backup has a turn");
                self.member.compute(move || restore()).await?
            }
            Origin::Files { position, .. } => {
                self.member.compute(move || files.read(position)).await?
            }
        })
    }

    /// Makes one attempt to send the tree through the log. Only a lack of space is an error.
    async fn send(&self, tree: &FirstTree) -> Result<(), RunError> {
        let Mover { member, servers, identity, .. } = *self;
        let version = if servers.has_reconfig { tree.base } else { 0 };
        let ensemble = Ensemble { version, ..identity.ensemble().clone() };
        let own_attempt = servers.joiner.random()?;
        let origin = self.own_origin();

        // Each part that is applied makes room for the next.
        let mut proposals = tree
            .commands(own_attempt, &ensemble, origin)
            .map(|command| member.handle().propose_buffer(command, FIRST_COMMAND_VERSION));
        let mut in_flight: VecDeque<_> = proposals.by_ref().take(PARTS_IN_FLIGHT).collect();
        while let Some(oldest) = in_flight.pop_front() {
            match (oldest.await, self.phase()) {
                (Err(error @ ProposeError::NoSpace), _) => {
                    return Err(io::Error::other(error).into());
                }
                (Err(error), _) => {
                    tracing::warn!(%error, "the first tree has not arrived, and will be sent again");
                    break;
                }
                (Ok(()), Phase::Loading { attempt, .. }) if attempt == own_attempt => {
                    in_flight.extend(proposals.next());
                }
                // The tree is complete, or another sender has taken over.
                (Ok(()), _) => break,
            }
        }

        if self.with_state(|state| state.is_open() && state.origin() == origin) {
            self.record_first_tree(tree, origin);
        }
        Ok(())
    }

    fn record_first_tree(&self, tree: &FirstTree, origin: Origin) {
        let (event, doubt) = match origin {
            Origin::Empty => (EventKind::Bootstrap, ""),
            Origin::Backup => (EventKind::Restore, ""),
            Origin::Files { position, is_complete: false } if position.zxid > 0 => (
                EventKind::Import,
                "; no majority of the servers had files, so acknowledged writes may be missing",
            ),
            Origin::Files { .. } => (EventKind::Import, ""),
        };
        let nodes = tree.tree.totals().nodes;
        let text = format!("the ensemble has its first tree: {origin}, with {nodes} nodes{doubt}");
        self.servers.joiner.visit_handler().journal().record(event, text);
    }
}

/// Opens the backups at `location`, with the encryption key that the configuration names.
pub(crate) fn repository(config: &Config, location: &Location) -> Result<Repository, BackupError> {
    let key = config.backup_key_file.as_deref().map(Key::read).transpose()?;
    Ok(Repository::open(location, key)?.allow_unauthenticated(config.allows_unauthenticated_backup))
}

/// Downloads the chosen backup and reads its tree. The temporary file `scratch` is unlinked as soon
/// as it is open, so a crash during the download leaves nothing behind.
pub(crate) fn download(repository: &Repository, scratch: &Path) -> Result<FirstTree, BackupError> {
    let repository = &repository.with_deleted()?;
    let location = repository.location();
    let attempt = |plan: &RestorePlan| {
        let mut file =
            File::options().read(true).write(true).create(true).truncate(true).open(scratch)?;
        std::fs::remove_file(scratch)?;
        plan.notes().for_each(|note| tracing::warn!("{note}"));
        tracing::info!(location = %location.with_object(&plan.full), "restoring a backup");
        fetch_tree(repository, plan, &mut file)
    };
    let restored = restore(repository, Moment::Newest, attempt)?;
    let (_, tree) =
        restored.ok_or_else(|| BackupError::Setting(format!("{location} has no backup")))?;
    Ok(tree)
}

/// Fetches the backup of `plan` into the empty file `scratch`, and reads its tree.
pub(super) fn fetch_tree(
    repository: &Repository,
    plan: &RestorePlan,
    scratch: &mut (impl Read + Write + Seek),
) -> Result<FirstTree, BackupError> {
    repository.get_full(&plan.full, scratch)?;
    scratch.rewind()?;
    import::restored(scratch, plan, jangada_ops::timestamp::unix_ms())
        .map_err(|error| BackupError::of_content(&plan.full, error))
}
