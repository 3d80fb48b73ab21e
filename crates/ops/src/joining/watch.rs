//! Lets a member find out that it must not go on.
//!
//! Raft connects a member only with those that its log lists. A server whose volume has returned
//! from an older image, or was kept after its removal, may list none of the present members. So
//! every member also *visits* the servers that its configuration *declares* and to which it is not
//! connected: it asks what data they have, and compares their [`History`] with its own.
//!
//! A member that merely lags sees a longer history too. A read barrier tells the two apart: after
//! one, a member has all that its cluster had committed before. If the other history is still
//! ahead, there are two. For example, m0 has grown to three members, and returns to the image of
//! its first day:
//!
//! 1. m0 is the only voter in its log, but declares three servers. So it visits m1 before it
//!    serves.
//! 2. m1 names two members that m0 does not know, even after a barrier.
//! 3. m1's history has voters on three declared servers, and m0's on one. It also knows m0. So m0
//!    sets its data aside, and the leader admits it as a newcomer.
//!
//! A history's *share* is the number of servers that are declared as voters and run one of its
//! voters.
//!
//! If m1 had not known m0, it would be a stranger with as good a claim: a split brain. m0 would
//! then keep its data, and wait for the operator. A member with the full share goes on despite a
//! split brain, and only reports it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, join, join_all, select};
use futures_util::stream::FuturesUnordered;
use jangada::raw::Status;

use super::history::{Relation, urls_of};
use super::{
    Declaration, Declared, EventKind, History, Joiner, Obstacle, Occupant, VisitResponse,
    VisitTransport,
};
use crate::application::Application;
use crate::cluster::Cluster;
use crate::member::LocalMember;
use crate::membership::{Connection, Member};
use crate::runtime::Runtime;

/// The pause between two visits to a server. It must stay well below a second, because a newcomer,
/// a server without data, may bootstrap a cluster if no member visits it for that long.
const VISIT_INTERVAL: Duration = Duration::from_millis(250);

/// How long a member must be without a leader before it believes a visitor that it was removed.
const LEADERLESS_TIME: Duration = Duration::from_secs(10);

/// The pause between two counts of the voters that have lost their data.
const MAJORITY_INTERVAL: Duration = Duration::from_secs(2);

/// Why a member must stop.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StopCause {
    /// It was removed from its cluster. The text names the server that says so.
    #[error("{0} has applied the removal of this member")]
    Removed(String),
    /// It runs on an image from before a change of the members. The text names the server that has
    /// shown that. The data must be set aside.
    #[error(
        "this server's data is an older image: {0} has a later history of the cluster, with members \
         that this one has never heard of"
    )]
    Outdated(String),
    /// Another cluster has as good a claim to the declared servers. The data must be kept, and the
    /// server must [stand by](Joiner::stand_by).
    #[error(transparent)]
    SplitBrain(Box<OtherCluster>),
    /// It has begun an empty cluster alone, and a proven member of another one claims its address.
    /// The text says so.
    #[error("split brain: {0}")]
    Claimed(String),
    /// Its bootstrap or its admission [has failed](Joiner::await_failed_admission).
    #[error("no leader has reached this new member")]
    Unreached,
    /// It is a learner, and all voters have lost their data before any client was served.
    #[error("the new cluster has lost its only voter before it has served a client")]
    Abandoned,
}

/// Another history that was found on a declared server.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "split brain: {} holds the data of {}, whereas this server's members are not the \
     declared ones, so it serves nobody; nothing has been merged or erased; either correct the \
     declared servers, or stop the servers whose data is not needed, move that data away, and start \
     them again",
    .server.name, describe(*.own, .history)
)]
pub struct OtherCluster {
    server: Declared,
    history: History,
    /// The ID of this server's cluster.
    own: u64,
    /// The declaration at the time.
    declaration: Declaration,
}

fn describe(own: u64, other: &History) -> String {
    if other.cluster == own {
        format!("another history of the cluster {own:x}")
    } else {
        format!("another cluster, {:x}", other.cluster)
    }
}

/// What a comparison with another history shows.
enum Finding {
    /// It is behind, or belongs to a removed member.
    Nothing,
    /// It is ahead, and this member has no leader that could tell why.
    Undecided,
    /// It continues this member's history, and has removed this member.
    Removed,
    /// The two have parted, or never were one.
    Parted,
}

/// The result of a visit after which the member need not stop.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    Passed,
    /// See [`Finding::Undecided`].
    Undecided,
}

impl<S: VisitTransport, R: Runtime> Joiner<S, R> {
    /// Returns once a member that has just started may serve clients and admit servers. That is at
    /// once, unless it lacks voters on declared servers, which are then visited first.
    ///
    /// # Errors
    /// Why the member must stop.
    pub async fn check_start<A: Application, M: Runtime>(
        &self,
        member: &LocalMember<A, M>,
    ) -> Result<(), StopCause> {
        loop {
            let declaration = self.handler.declaration();
            let Some(share) = own_share(member, &declaration) else { return Ok(()) };
            if share == declaration.voters().count() {
                return Ok(());
            }

            let others = declaration.0.iter().filter(|server| server.name != self.handler.name());
            let checks = join_all(others.map(|server| self.check_server(member, server))).await;
            let mut is_decided = true;
            for check in checks {
                if check? == Check::Undecided {
                    is_decided = false;
                }
            }
            if is_decided {
                return Ok(());
            }
            self.clock.pause(VISIT_INTERVAL).await;
        }
    }

    /// Visits the declared servers without a connected member, and considers this server's
    /// visitors, until the member must stop.
    pub async fn watch<A: Application, M: Runtime>(&self, member: &LocalMember<A, M>) -> StopCause {
        tokio::select! {
            biased;
            stop_cause = self.watch_servers(member) => stop_cause,
            stop_cause = self.watch_visitors(member) => stop_cause,
            stop_cause = self.watch_bootstrap(member) => stop_cause,
            never = self.watch_majority(member) => match never {},
        }
    }

    /// Returns once the member that has met the `other` cluster should be started again, because
    /// the declaration or that server has changed. The caller must answer visits meanwhile.
    pub async fn stand_by(&self, other: &OtherCluster) {
        while self.handler.declaration() == other.declaration {
            self.handler.set_reason(other.to_string());
            self.report_split_brain(&other.server.name, other.own, &other.history);

            let visit = self.visit(&other.server, None);
            let (answer, ()) = join(visit, self.clock.pause(4 * VISIT_INTERVAL)).await;
            // A server that does not answer may well go on with its cluster.
            let Ok(response) = answer else { continue };
            let Occupant::Member(now) = response.occupant else { return };
            if now.member != other.history.member || now.removed != other.history.removed {
                return;
            }
        }
    }

    /// Checks the declared servers without a connected member, until one shows that the member must
    /// stop. Each server has its own pace, so that a silent one delays no visit to another.
    async fn watch_servers<A: Application, M: Runtime>(
        &self,
        member: &LocalMember<A, M>,
    ) -> StopCause {
        // The checks that are under way, and the names of their servers.
        let mut checks = FuturesUnordered::new();
        let mut being_checked = BTreeSet::new();
        loop {
            let members = member.members();
            for server in self.handler.declaration().0 {
                let is_there =
                    |member: &Member| server.is(member) && member.connection != Connection::None;
                let is_missing =
                    server.name != self.handler.name() && !members.iter().any(is_there);
                if is_missing && !being_checked.contains(&server.name) {
                    being_checked.insert(server.name.clone());
                    checks.push(
                        async move { (self.check_server(member, &server).await, server.name) },
                    );
                }
            }

            // Collect results for one interval. Slower checks go on into the next.
            let mut pause = self.clock.pause(VISIT_INTERVAL);
            loop {
                match select(checks.next(), &mut pause).await {
                    Either::Left((Some((Err(stop_cause), _)), _)) => return stop_cause,
                    Either::Left((Some((Ok(_), name)), _)) => {
                        being_checked.remove(&name);
                    }
                    // No check is left, so only the rest of the interval remains.
                    Either::Left((None, pause)) => break pause.await,
                    Either::Right(_) => break,
                }
            }
        }
    }

    /// A removed member may declare none of the present ones, and then hears of its removal only
    /// from a visitor. But a visitor may also be a copy of the cluster that was forced to go on
    /// alone. So a member with a leader only reports what its visitors say. One without a leader
    /// believes them, if the transport lets only the cluster's servers visit (invariant 4 in
    /// `mod.rs`).
    async fn watch_visitors<A: Application, M: Runtime>(
        &self,
        member: &LocalMember<A, M>,
    ) -> StopCause {
        let mut led_at = self.clock.now();
        loop {
            self.clock.pause(4 * VISIT_INTERVAL).await;
            if member.status().leader.is_some() {
                led_at = self.clock.now();
            }
            let believes_visitors = || {
                let is_leaderless = member.status().leader.is_none();
                self.transport.admits_only_servers()
                    && is_leaderless
                    && self.clock.now() >= led_at + LEADERLESS_TIME
            };

            for (name, history) in self.handler.visitors() {
                match compare(member, &history).await {
                    Finding::Removed if believes_visitors() => return StopCause::Removed(name),
                    Finding::Removed => {
                        // Only a quorum that still counts on this member shows a split brain.
                        if member.read_barrier().await.is_ok() {
                            self.report_split_brain(&name, member.status().cluster_id, &history);
                        }
                    }
                    Finding::Parted if self.is_claimed_by(member, &history) => {
                        let cluster = history.cluster;
                        return StopCause::Claimed(format!(
                            "{name} of the cluster {cluster:x} has a voter at this server's peer URL"
                        ));
                    }
                    Finding::Parted => {
                        self.report_split_brain(&name, member.status().cluster_id, &history);
                    }
                    Finding::Nothing | Finding::Undecided => {}
                }
            }
        }
    }

    /// Whether a visitor with this `history` shows that `member` has begun an empty cluster in
    /// place of a member that had lost its disk. A server that names only itself asks no other
    /// server at its first start, so only a visitor can show that.
    fn is_claimed_by<A: Application, M: Runtime>(
        &self,
        member: &LocalMember<A, M>,
        history: &History,
    ) -> bool {
        let (own, declaration) = (history_of(member), self.handler.declaration());
        let Some(server) = declaration.named(self.handler.name()) else { return false };
        let is_alone = declaration.0.len() == 1 && own.members == [own.member];
        let has_voter_here = history.voters.iter().any(|urls| server.has_one_of(urls));
        self.transport.admits_only_servers()
            && self.handler.began_empty()
            && is_alone
            && history.cluster != own.cluster
            && has_voter_here
    }

    /// Reports a lost majority while so many voters have lost their data that there can never be a
    /// leader again. Without this, a survivor could only say that it does not reach them.
    async fn watch_majority<A: Application, M: Runtime>(
        &self,
        member: &LocalMember<A, M>,
    ) -> Infallible {
        loop {
            self.clock.pause(MAJORITY_INTERVAL).await;
            if member.status().has_leader() {
                continue;
            }
            // A new member, or one of a bootstrap that has failed, has nothing to lose.
            let own = history_of(member);
            if !own.is_voter || own.last == 0 {
                continue;
            }

            let Some(census) = self.visit_all().await else { continue };
            let obstacle = census.obstacle_of(&own, &self.handler.policy);
            if matches!(obstacle, Obstacle::MajorityLost { .. }) {
                self.handler.journal().observe(EventKind::MajorityLost, "", obstacle.to_string());
            }
        }
    }

    /// Visits a declared server, and compares the history of its member with that of `member`.
    /// Fails if `member` must stop.
    async fn check_server<A: Application, M: Runtime>(
        &self,
        member: &LocalMember<A, M>,
        server: &Declared,
    ) -> Result<Check, StopCause> {
        // A silent server or a newcomer shows no history.
        let Ok(VisitResponse { occupant: Occupant::Member(history), .. }) =
            self.visit(server, None).await
        else {
            return Ok(Check::Passed);
        };

        match compare(member, &history).await {
            Finding::Nothing => Ok(Check::Passed),
            Finding::Undecided => {
                // All members that this one knows may have been replaced meanwhile. It can then
                // catch up only if its transport accepts a member that its log does not list.
                self.handler.vouch_for(server, history.member);
                Ok(Check::Undecided)
            }
            Finding::Removed => {
                // Unlike a visitor, this server was reached at a declared address. So the member
                // stops even if it has a quorum.
                if goes_on_without_its_removal(member).await {
                    self.report_split_brain(&server.name, history.cluster, &history);
                }
                Err(StopCause::Removed(server.name.clone()))
            }
            Finding::Parted => {
                self.check_split_brain(member, server, history)?;
                Ok(Check::Passed)
            }
        }
    }

    /// Reports that `server` has a `history` which has parted from that of `member`, and decides
    /// which side gives way. Fails if `member` must stop.
    fn check_split_brain<A: Application, M: Runtime>(
        &self,
        member: &LocalMember<A, M>,
        server: &Declared,
        history: History,
    ) -> Result<(), StopCause> {
        let own = history_of(member);
        let declaration = self.handler.declaration();
        self.report_split_brain(&server.name, own.cluster, &history);

        // A new member cannot tell its share yet.
        let Some(share) = own_share(member, &declaration) else { return Ok(()) };
        // This cluster is exactly what the operator has declared.
        if share == declaration.voters().count() {
            return Ok(());
        }
        // The side with the larger share goes on. With equal shares, this side stops.
        let other_share = history.share_of(&declaration, server);
        if share > other_share {
            return Ok(());
        }

        // Data is set aside only if the other side is clearly a later state of this cluster.
        let is_continued = history.cluster == own.cluster
            && history.members.contains(&own.member)
            && history.knows_members_of(&own);
        if is_continued && share < other_share {
            return Err(StopCause::Outdated(server.name.clone()));
        }
        let other = OtherCluster { server: server.clone(), history, own: own.cluster, declaration };
        Err(StopCause::SplitBrain(Box::new(other)))
    }

    fn report_split_brain(&self, name: &str, own: u64, other: &History) {
        let text = format!(
            "split brain detected: {name} holds the data of {}; find out which of the two has \
             the data that you need before you change either (see {})",
            describe(own, other),
            self.handler.policy.guide
        );
        self.handler.journal().observe(EventKind::SplitBrain, name, text);
    }
}

pub(super) fn history_of<A: Application, R: Runtime>(member: &LocalMember<A, R>) -> History {
    let cluster = member.status().cluster_id;
    member.handle().with_status(|status| History::of(cluster, status))
}

/// Whether a quorum confirms a history in which this member is not removed. If it was removed in
/// another one, it may have acknowledged writes that the other lacks.
async fn goes_on_without_its_removal<A: Application, R: Runtime>(
    member: &LocalMember<A, R>,
) -> bool {
    let is_listed =
        |status: &Status| status.applied_state.membership.configuration().is_member(status.id);
    member.status().leader.is_some()
        && member.read_barrier().await.is_ok()
        && member.handle().with_status(is_listed)
}

/// Compares the history of `member` with `other`. If `other` is ahead, the member first catches up
/// with its own cluster, so that mere lag is not taken for a split brain.
async fn compare<A: Application, R: Runtime>(
    member: &LocalMember<A, R>,
    other: &History,
) -> Finding {
    // The other member has no entries, and so no history yet. It may be left over from a failed
    // bootstrap, whose cluster ID would look like a split brain.
    if other.last == 0 {
        return Finding::Nothing;
    }

    let mut relation = history_of(member).relation_of(other);
    if relation == Relation::Ahead {
        // Without a barrier, this member may merely lag, unless it is the only voter. No entry is
        // committed without that voter, so if its log ends before what `other` has applied, it has
        // lost entries. It cannot complete a barrier while it recovers from such a loss, so `Ahead`
        // then stands without one.
        let has_forgotten = |status: &Status| {
            let configuration = &status.configuration;
            let is_alone = configuration.voters == [status.id] && !configuration.is_joint();
            is_alone && status.last.0 < other.applied
        };
        if member.read_barrier().await.is_ok() {
            relation = history_of(member).relation_of(other);
        } else if !member.handle().with_status(has_forgotten) {
            return Finding::Undecided;
        }
    }

    match relation {
        Relation::Behind | Relation::Former => Finding::Nothing,
        Relation::HasRemoved => Finding::Removed,
        Relation::Ahead | Relation::Foreign => Finding::Parted,
    }
}

/// The share of the newest configuration in the member's log. `None` for a new member, whose log
/// does not have its own addition yet.
fn own_share<A: Application, R: Runtime>(
    member: &LocalMember<A, R>,
    declaration: &Declaration,
) -> Option<usize> {
    let Status { id, configuration, .. } = member.handle().status();
    if !configuration.is_member(id) {
        return None;
    }

    let voters: Vec<Member> = configuration
        .voters
        .iter()
        .map(|voter| {
            let name = member.application().name_of(voter.0);
            Member { name, peer_urls: urls_of(&configuration, *voter), ..Member::default() }
        })
        .collect();
    let has_voter = |server: &&Declared| voters.iter().any(|voter| server.is(voter));
    Some(declaration.voters().filter(has_voter).count())
}
