//! Moves a server in from ZooKeeper, and back out (`docs/adr/043-move-from-zookeeper.md`). All of
//! it runs in the simulator too.
//!
//! 1. A newcomer offers the position of its files, and reads them while it waits ([`arrive`]).
//! 2. An initial member sends its tree through the log (`first_tree.rs`). The last part commits the
//!    move.
//! 3. Each member fences ZooKeeper's folders, and only then serves ([`Mover::move_in`]).
//! 4. For the way back, one command closes the tree ([`Mover::close`]). Each member that applies it
//!    writes the tree into ZooKeeper's folder, and notes that in the log ([`Mover::hand_back`]). It
//!    keeps running, so that the others can catch up.
//! 5. If such a server starts again, it is a newcomer with ZooKeeper's files, as in step 1.
//!
//! Invariants:
//! 1. With intact files on a majority, the first tree has every acknowledged write.
//! 2. A server whose files may have an acknowledged write that the tree lacks does not join.
//! 3. ZooKeeper's folders are untouched until the move is committed.
//! 4. A folder that is handed back has every write that Jangada has acknowledged.

use std::cell::Cell;
use std::future::pending;
use std::time::Duration;

use jangada_ops::joining::{Arrival, EventKind, LocalData, Source, VisitTransport};
use jangada_ops::{LocalMember, Runtime};

use super::bootstrap::bootstrap;
use super::first_tree::Restore;
use super::folder::Identity;
use super::servers::Servers;
use super::{FIRST_COMMAND_VERSION, RunError, TreeApplication};
use crate::ensemble::Ensemble;
use crate::import::{FileSystem, Files, ImportError};
use crate::state::{Command, FirstTree, Origin, Phase, Position, State, Surplus};

/// How often a member looks whether the tree is closed, and whether its hand-back is noted.
const TICK: Duration = Duration::from_millis(100);

/// The pause after a failure to write ZooKeeper's folder, such as on a full disk.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Waits as a newcomer until this server is admitted or has bootstrapped a cluster. `file` lists
/// its ensemble, and `local_data` says what it has besides ZooKeeper's `files`. Returns its
/// identity, which the caller must save, and the tree in those files if it has read that.
///
/// # Errors
/// The files are damaged, or have writes that the ensemble lacks.
pub async fn arrive<F: FileSystem, S: VisitTransport, R: Runtime>(
    servers: &Servers<S, R>,
    file: &Ensemble,
    files: &Files<F>,
    local_data: impl Fn() -> LocalData,
) -> Result<(Identity, Option<FirstTree>), RunError> {
    let position = files.position()?;
    if position.is_some() && local_data().source == Source::Backup {
        return Err(ImportError::NotEmpty.into());
    }

    // The files are read during the wait. `reading` completes only if that fails, and is dropped
    // if the wait ends first.
    let is_reading = Cell::new(position.is_some());
    let mut tree = None;
    let reading = async {
        if let Some(position) = position {
            let files = files.clone();
            match servers.joiner.clock().compute(move || files.read(position)).await {
                Ok(read) => tree = Some(read),
                Err(error) => return error,
            }
            is_reading.set(false);
        }
        pending().await
    };

    // Visitors learn where the files end, and whether they are known to be readable.
    let local_data = || match position {
        Some(Position { epoch, zxid }) => {
            let source = Source::Import { epoch, index: zxid };
            LocalData { source, is_reading: is_reading.get(), ..local_data() }
        }
        None => local_data(),
    };
    servers.declare(file);
    let arrival = tokio::select! {
        biased;
        error = reading => return Err(error.into()),
        arrival = servers.joiner.wait(local_data) => arrival?,
    };
    let admission = match arrival {
        Arrival::Admitted(admission) => admission,
        Arrival::Bootstrap(census) => bootstrap(servers, file, &census).await?,
    };

    // A server that comes late may have acknowledged writes that the cluster has begun without.
    // It must not join, because clients would never see those again (invariant 2).
    let identity = Identity::new(admission, position)?;
    let origin = identity.terms.origin;
    if let Some(own) = position
        && origin.surplus_of(own) == Surplus::Writes
    {
        return Err(ImportError::Newer { zxid: own.zxid, origin }.into());
    }
    Ok((identity, tree))
}

impl Identity {
    /// Whether this member has handed its tree back to ZooKeeper's `files`, and so has come to its
    /// end. Call it at each start.
    ///
    /// # Errors
    /// The files are unreadable, or ZooKeeper has written to them without a hand-back.
    pub fn is_retired<F: FileSystem>(&self, files: &Files<F>) -> Result<bool, ImportError> {
        let Some(position) = files.position()? else { return Ok(false) };

        // The files reach the end of the closed tree, so the hand-back has written them.
        if self.closed_at.is_some_and(|closed_at| position.zxid >= closed_at) {
            return Ok(true);
        }

        // Otherwise only ZooKeeper can have created or extended them since the move.
        match self.moved_from {
            Some(moved_from) if position <= moved_from => Ok(false),
            _ => Err(ImportError::Diverged),
        }
    }
}

/// A running member's part in a move.
pub struct Mover<'a, F, S, R> {
    /// The member.
    pub member: &'a LocalMember<TreeApplication, R>,
    /// Its way to the other servers.
    pub servers: &'a Servers<S, R>,
    /// ZooKeeper's directories on its server.
    pub files: &'a Files<F>,
    /// Its identity at the start.
    pub identity: &'a Identity,
    /// The backup that its server was told to restore.
    pub restore: Option<Restore>,
}

impl<F, S, R> std::fmt::Debug for Mover<'_, F, S, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mover").finish_non_exhaustive()
    }
}

impl<F: FileSystem, S: VisitTransport, R: Runtime> Mover<'_, F, S, R> {
    /// Returns once the member may serve: the cluster has its first tree, and ZooKeeper's
    /// directories are fenced. `tree` is from [`arrive`].
    ///
    /// # Errors
    /// This server has to send the tree, and cannot read it or has no space for it.
    pub async fn move_in(&self, mut tree: Option<FirstTree>) -> Result<(), RunError> {
        let Identity { terms, moved_from, .. } = self.identity;
        // Only a possible sender needs the tree that it has read.
        if !terms.senders.contains(&self.servers.own) {
            self.free(tree.take()).await;
        }
        self.await_first_tree(&mut tree).await?;

        // Tell the operator if this server had something that the cluster has not begun with.
        let origin = self.with_state(State::origin);
        if self.restore.is_some() && origin != Origin::Backup {
            tracing::warn!(
                "this server has not restored a backup, because the ensemble has begun with \
                 {origin}; if that is wrong, remove all directories jangada, and start this \
                 server first"
            );
        }
        // With the fence in place, an earlier start has said this already.
        if let Some(own) = *moved_from
            && origin.surplus_of(own) != Surplus::Nothing
            && !self.files.is_fenced()
        {
            let zxid = own.zxid;
            tracing::warn!(
                "the ensemble has begun with {origin}, and this server's files reach {zxid:#x}; no \
                 majority had logged the newer transactions, so ZooKeeper never acknowledged them"
            );
        }

        // The fence keeps ZooKeeper from starting here again. A server without files needs it too,
        // or ZooKeeper would start empty there. A failure does not keep the member from serving.
        let needs_fence = moved_from.is_some() || origin != Origin::Empty;
        if needs_fence {
            let fenced = self.fence().await;
            if let Err(error) = fenced {
                let text = format!("ZooKeeper could still start here, with old data: {error}");
                self.record(EventKind::Unfenced, text);
            }
        }

        self.free(tree).await;
        Ok(())
    }

    /// Closes the tree on all servers, unless that fails to commit.
    ///
    /// # Errors
    /// This server could not hand the tree back, because it cannot change ZooKeeper's directories.
    pub async fn close(&self) -> Result<(), RunError> {
        if self.with_state(State::is_open) {
            self.fence().await?;
            self.propose(&Command::Close).await;
        }
        Ok(())
    }

    /// Completes once the tree is closed, with its last zxid. Save that as
    /// [`Identity::closed_at`], and then call [`Mover::hand_back`].
    pub async fn closed(&self) -> i64 {
        while self.phase() != Phase::Closed {
            self.member.pause(TICK).await;
        }
        self.with_state(State::zxid)
    }

    /// Writes the closed tree into ZooKeeper's directory, and tells the other servers. No call of
    /// [`Mover::close`] may be running.
    pub async fn hand_back(&self) {
        loop {
            let files = self.files.clone();
            let image = self.with_state(State::image);
            let Err(error) = self.member.compute(move || files.hand_back(&image)).await else {
                break;
            };
            tracing::error!(
                %error,
                "cannot write the tree into ZooKeeper's directory; trying again"
            );
            self.member.pause(RETRY_PAUSE).await;
        }
        let text = "handed the tree back; ZooKeeper can now take the place of this server";
        self.record(EventKind::HandBack, text.to_owned());

        // A proposal may be lost, so it is repeated until the state shows it.
        let own = self.servers.own;
        while !self.with_state(|state| state.handed_back().contains(&own)) {
            self.propose(&Command::HandedBack(own)).await;
            self.member.pause(TICK).await;
        }
    }

    fn record(&self, event: EventKind, text: String) {
        self.servers.joiner.visit_handler().journal().record(event, text);
    }

    async fn fence(&self) -> Result<(), RunError> {
        let files = self.files.clone();
        self.member.compute(move || files.fence()).await.map_err(RunError::Fence)
    }

    /// Freeing a large tree would hold up the heartbeats.
    async fn free(&self, tree: Option<FirstTree>) {
        if let Some(tree) = tree {
            self.member.compute(move || drop(tree)).await;
        }
    }

    /// The state shows whether the command was applied.
    async fn propose(&self, command: &Command<'_>) {
        let _ = self.member.propose_and_wait(command.encode(), FIRST_COMMAND_VERSION).await;
    }

    pub(super) fn with_state<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        self.member.application().service().with(|service| look(service.state()))
    }

    pub(super) fn phase(&self) -> Phase {
        self.with_state(State::phase)
    }
}
