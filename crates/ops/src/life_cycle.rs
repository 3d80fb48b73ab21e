//! The life of a server: one member after another, and what becomes of their files.
//!
//! A server outlives its members. One that is removed, or whose data is outdated, is set aside, and
//! the server waits as a newcomer until it is admitted again. That code handles what may be the
//! last copy of the data, so there is one [loop](live) for `jangada server`, ZooKeeper's server and
//! the simulated worlds, and it changes files only through a [`FileSystem`].

use std::io;
use std::time::Duration;

pub use crate::directory::{Content, DataDirectory, FileKind, FileSystem, LocalFiles, Testimony};
use crate::joining::{
    EventKind, ExitCause, IfRemoved, Joiner, NextStep, OtherCluster, VisitTransport,
};
use crate::runtime::Runtime;

/// How often a claimed server looks whether its operator has acted.
const CLAIM_INTERVAL: Duration = Duration::from_secs(1);

/// What a server finds in its directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Found {
    /// The files of a member, which runs next.
    Member,
    /// Files that cannot run, and that are in the way of a new member.
    Leftovers,
    /// A member whose data is all in the files of another system again.
    Retired,
    /// Nothing that must be moved.
    Nothing,
}

/// What a server does in one run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Phase {
    /// It has no data. It finds out which member it is to be, and runs that.
    Newcomer,
    /// It runs the member in its directory.
    Member,
    /// It keeps its data and serves nobody, until [`Joiner::wait_out`] returns.
    Blocked(Blocker),
}

/// Why a member must not run although its files are intact.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Blocker {
    /// Another cluster is on the declared servers.
    SplitBrain(Box<OtherCluster>),
    /// The directory has the testimony [`Testimony::Claimed`].
    Claimed,
}

/// How a run has ended.
#[derive(Debug)]
pub enum Ending {
    /// The server was told to stop.
    Signal,
    /// The server must look at its directory and its configuration again.
    Again,
    /// The member has stopped.
    Member(ExitCause),
}

/// What a kind of server does in its own way.
#[expect(clippy::missing_errors_doc, reason = "each error ends the server")]
pub trait Server {
    /// Why the server cannot go on.
    type Error: From<io::Error>;

    /// Looks at the member's files.
    fn look(&mut self) -> Result<Found, Self::Error>;

    /// Whether the files of a member that does not run may hold an entry or a vote.
    fn holds_data(&mut self) -> Result<bool, Self::Error>;

    /// Whether the server would join again if its member had been removed.
    fn if_removed(&mut self) -> IfRemoved;

    /// Opens the ports, goes through a phase, and closes them again.
    fn run(&mut self, phase: Phase) -> impl Future<Output = Result<Ending, Self::Error>>;
}

/// Runs one member after another. Returns `None` after a signal, and otherwise why the last member
/// has stopped for good.
///
/// # Errors
/// Those of the server and of its directory. No data is lost.
pub async fn live<V: Server, F: FileSystem, S: VisitTransport, R: Runtime>(
    server: &mut V,
    joiner: &Joiner<S, R>,
    directory: &DataDirectory<F>,
) -> Result<Option<ExitCause>, V::Error> {
    let mut other_cluster = None;
    loop {
        directory.finish_interrupted()?;
        let phase = match other_cluster.take() {
            Some(other) => Phase::Blocked(Blocker::SplitBrain(other)),
            None => prepare(server, directory)?,
        };
        let cause = match server.run(phase).await? {
            Ending::Signal => return Ok(None),
            Ending::Again => continue,
            Ending::Member(cause) => cause,
        };

        match joiner.after_stop(&cause, server.if_removed()) {
            NextStep::StandBy(other) => other_cluster = Some(other),
            NextStep::KeepClaim(text) => directory.keep(Testimony::Claimed, &text)?,
            NextStep::Restart => {}
            NextStep::Rejoin => vacate(server, directory)?,
            NextStep::Discard => directory.discard()?,
            NextStep::Exit => return Ok(Some(cause)),
        }
    }
}

/// Decides what the server does next, and makes room if that is a new member.
fn prepare<V: Server, F: FileSystem>(
    server: &mut V,
    directory: &DataDirectory<F>,
) -> Result<Phase, V::Error> {
    match server.look()? {
        Found::Member if directory.recall(Testimony::Claimed)?.is_some() => {
            return Ok(Phase::Blocked(Blocker::Claimed));
        }
        Found::Member => return Ok(Phase::Member),
        Found::Leftovers => vacate(server, directory)?,
        Found::Retired => directory.retire()?,
        Found::Nothing => {}
    }
    Ok(Phase::Newcomer)
}

/// Takes a member's files away. Only files that never held an entry or a vote are deleted.
fn vacate<V: Server, F: FileSystem>(
    server: &mut V,
    directory: &DataDirectory<F>,
) -> Result<(), V::Error> {
    if server.holds_data()? {
        directory.set_aside()?;
    } else {
        directory.discard()?;
    }
    Ok(())
}

impl<S: VisitTransport, R: Runtime> Joiner<S, R> {
    /// Returns once the server should look at its directory again. The caller must answer visits
    /// and probes meanwhile.
    pub async fn wait_out<F: FileSystem>(&self, blocker: &Blocker, directory: &DataDirectory<F>) {
        if let Blocker::SplitBrain(other) = blocker {
            return self.stand_by(other).await;
        }

        let handler = self.visit_handler();
        handler.keep_data();
        while let Ok(Some(claim)) = directory.recall(Testimony::Claimed) {
            let reason = format!(
                "split brain: {claim}, whereas this server has begun a cluster of its own, so it \
                 serves nobody; nothing has been erased; stop this server, move its data directory \
                 elsewhere, and let it join that cluster as a new member; to go on with this \
                 server's data instead, stop that cluster, and delete {}",
                directory.path_of(Testimony::Claimed).display()
            );
            handler.journal().observe(EventKind::SplitBrain, "", reason.clone());
            handler.set_reason(reason);
            self.clock().pause(CLAIM_INTERVAL).await;
        }
    }
}
