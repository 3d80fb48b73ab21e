//! Decides what a server does after its member has stopped, and what becomes of that member's data.
//!
//! A member that was removed, or whose data is outdated, can never run again. Its server then joins
//! as a new member, which needs an empty directory. But the old files may be the last copy of a
//! write, so the server sets them aside, unless they certainly hold no write.
//!
//! [`life_cycle`](crate::life_cycle) carries these decisions out.

use jangada::Index;
use jangada::raw::{NodeError, StartError, Status, StopReason};
use jangada_wal::{Disk, OpenError, Wal, is_unused};

use super::consent::describe;
use super::{EventKind, Joiner, Occupant, OtherCluster, StopCause, VisitResponse, VisitTransport};
use crate::application::Application;
use crate::member::LocalMember;
use crate::runtime::Runtime;

/// After how many election timeouts a new member without any entry becomes a newcomer again. The
/// wait gives the other initial members time to start.
const ADMISSION_TIMEOUTS: u32 = 10;

/// Why a member runs no more, although nobody has told its server to stop.
#[derive(Debug, thiserror::Error)]
pub enum ExitCause {
    /// The library has stopped the member, or could not open it.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The server has stopped the member.
    #[error(transparent)]
    Server(#[from] StopCause),
}

impl ExitCause {
    /// Why the library has stopped a member, whose last `status` this is. It reports a member that
    /// has served alone, and that another cluster has then claimed, like one that has lost its
    /// disk.
    #[must_use]
    pub fn of_stopped(error: NodeError, status: &Status) -> ExitCause {
        match (&error, status.claim) {
            (NodeError::Ended(StopReason::Wiped { .. }), Some(claim)) if status.last > Index(0) => {
                StopCause::Claimed(describe(claim)).into()
            }
            _ => error.into(),
        }
    }
}

/// What a server does if its member can never run again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IfRemoved {
    /// It waits to be admitted as a new member.
    Rejoin,
    /// It leaves its data as it is, and exits.
    Exit,
}

/// What a server must do next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NextStep {
    /// Keep the data, [stand by](Joiner::stand_by), and then start the member again.
    StandBy(Box<OtherCluster>),
    /// Keep the data with this claim of another cluster, and wait for the operator.
    KeepClaim(String),
    /// Start the member again.
    Restart,
    /// Set the member's files aside if its log [holds data](holds_data), and delete them otherwise.
    /// Then wait as a newcomer.
    Rejoin,
    /// Delete the member's files, which hold no client's write, and wait as a newcomer. Files that
    /// are set aside would keep the servers from bootstrapping their cluster anew.
    Discard,
    /// Keep the data, and exit.
    Exit,
}

/// Whether there is a log on `disk` with an entry, a term or a vote. A corrupt log counts too.
///
/// # Errors
/// The directory belongs to another program, or the disk fails.
pub fn holds_data<D: Disk>(disk: &D) -> Result<bool, OpenError> {
    Ok(Wal::exists(disk)? && !is_unused(disk)?)
}

impl<S: VisitTransport, R: Runtime> Joiner<S, R> {
    /// Decides how the server goes on. Call it once the member has stopped. The journal records a
    /// decision to rejoin.
    #[must_use]
    pub fn after_stop(&self, cause: &ExitCause, if_removed: IfRemoved) -> NextStep {
        // The arms that yield a reason are those in which the member can never run again.
        let reason = match cause {
            // Another cluster claims the same servers. Only the operator knows whose data is
            // needed, so this member neither serves nor gives up its data.
            ExitCause::Server(StopCause::SplitBrain(other_cluster)) => {
                return NextStep::StandBy(other_cluster.clone());
            }
            ExitCause::Server(StopCause::Claimed(claim)) => {
                return NextStep::KeepClaim(claim.clone());
            }
            // A leader may have reached the member while it was stopping.
            ExitCause::Server(StopCause::Unreached) if self.has_entries() => {
                return NextStep::Restart;
            }
            ExitCause::Server(StopCause::Unreached) => {
                tracing::warn!("no leader has reached this new member; starting over");
                return NextStep::Discard;
            }
            // This member is a learner of a new cluster whose only voter has lost its data. Its log
            // may have entries, but `watch_bootstrap` has established that no client was served.
            ExitCause::Server(StopCause::Abandoned) => {
                tracing::warn!("{cause}; starting over");
                return NextStep::Discard;
            }
            ExitCause::Server(StopCause::Removed(_) | StopCause::Outdated(_)) => cause.to_string(),
            ExitCause::Node(
                NodeError::Ended(StopReason::Removed(_) | StopReason::Wiped { .. })
                | NodeError::Start(StartError::Removed(_)),
            ) => "this member has been removed".to_owned(),
            // Any other error, such as a failed disk, does not show that the member is lost to its
            // cluster, so the member keeps its data and its identity.
            ExitCause::Node(_) => return NextStep::Exit,
        };

        if if_removed == IfRemoved::Exit {
            return NextStep::Exit;
        }

        let text =
            format!("{reason}; keeping its data in member.former, and joining as a new member");
        self.handler.journal().record(EventKind::SetAside, text);
        NextStep::Rejoin
    }

    /// Returns if a member that has just started has neither an entry nor a leader after ten
    /// election timeouts, and otherwise never. Such a member's bootstrap or admission has failed,
    /// and its server loses nothing by becoming a newcomer again.
    pub async fn await_failed_admission<A: Application, M: Runtime>(
        &self,
        member: &LocalMember<A, M>,
    ) -> StopCause {
        self.clock.pause(ADMISSION_TIMEOUTS * member.election_timeout()).await;
        let is_reached = member
            .handle()
            .with_status(|status| status.last > Index(0) || status.soft_state.leader.is_some());
        if is_reached {
            std::future::pending().await
        }
        StopCause::Unreached
    }

    /// Whether the log of this server's last member may have entries. The handler keeps answering
    /// with that member's last history after the member has stopped.
    fn has_entries(&self) -> bool {
        match self.handler.own_response() {
            Some(VisitResponse { occupant: Occupant::Member(history), .. }) => history.last > 0,
            _ => true,
        }
    }
}
