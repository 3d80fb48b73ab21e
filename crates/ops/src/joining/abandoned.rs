//! Lets the servers bootstrap again if the initial member is lost before a second one votes.
//!
//! The *initial member* bootstraps the cluster alone. It admits the other servers as learners, and
//! serves no client until one of them votes. If it loses its disk meanwhile, the learners wait for
//! a leader that will never come. Their data also keeps the server that returns empty from
//! bootstrapping, or from restoring the backup again.
//!
//! But a voter that does not answer may be cut off and serving. So a learner gives up only if every
//! declared server answers, all voters that it knows have returned empty, no other member votes,
//! and its own data shows that no client was served. A *declared* server is one that the
//! configuration names, and a *visit* asks it what data it has.

use std::time::Duration;

use futures_util::future::join_all;
use jangada::raw::Status;

use super::watch::history_of;
use super::{BootstrapQuorum, Declared, Joiner, Occupant, StopCause, VisitTransport};
use crate::application::Application;
use crate::cluster::Cluster;
use crate::member::LocalMember;
use crate::runtime::Runtime;

/// The pause between two rounds of visits.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// After so many rounds without a leader, the learner logs what its operator can do.
const ROUNDS_PER_WARNING: u32 = 30;

impl<S: VisitTransport, R: Runtime> Joiner<S, R> {
    /// Returns once `member` is a learner of a bootstrap that has failed for good.
    pub(super) async fn watch_bootstrap<A: Application, M: Runtime>(
        &self,
        member: &LocalMember<A, M>,
    ) -> StopCause {
        // Where a majority bootstraps, all vote from the start, and learners never will.
        if self.handler.policy.bootstrap_quorum != BootstrapQuorum::All {
            return std::future::pending().await;
        }

        let mut rounds = 0;
        let mut was_abandoned = false;
        loop {
            self.clock.pause(ROUND_INTERVAL).await;
            if !has_nothing_to_lose(member) {
                rounds = 0;
                was_abandoned = false;
                continue;
            }

            // One round does not suffice: a learner may answer, be promoted, and only then the
            // voter lose its disk and answer as empty. The second round finds that new voter.
            let is_abandoned = self.are_all_voters_lost(member).await;
            if was_abandoned && is_abandoned && has_nothing_to_lose(member) {
                return StopCause::Abandoned;
            }
            was_abandoned = is_abandoned;

            rounds += 1;
            if rounds % ROUNDS_PER_WARNING == 0 {
                tracing::warn!(
                    "this new member has no leader; start all declared servers, a lost one with an \
                     empty data directory; if they all run and this lasts, stop this server and \
                     move its data directory away, which has no client's write"
                );
            }
        }
    }

    /// Visits all other declared servers. Returns whether all of them answer, each voter that
    /// `member` knows has become a *newcomer*, a server without data, and every member among them
    /// is a learner of the same cluster.
    async fn are_all_voters_lost<A: Application, M: Runtime>(
        &self,
        member: &LocalMember<A, M>,
    ) -> bool {
        let own = history_of(member);
        let declaration = self.handler.declaration();
        // A member without entries knows the voters only from its admission.
        let voters = if own.last == 0 { self.handler.admitting_voters() } else { own.voters };
        let others = declaration.0.iter().filter(|server| server.name != self.handler.name());
        let visits = others.map(async |server| (server, self.visit(server, None).await));

        let mut newcomers: Vec<&Declared> = Vec::new();
        for (server, answer) in join_all(visits).await {
            match answer.map(|response| response.occupant) {
                Ok(Occupant::Newcomer(_)) => newcomers.push(server),
                Ok(Occupant::Member(other)) if other.cluster == own.cluster && !other.is_voter => {}
                // A voter or another cluster may be serving, and so may a silent server.
                Ok(Occupant::Member(_)) | Err(_) => return false,
            }
        }

        // A member without entries that has restarted knows no voters, and so cannot tell.
        let is_lost = |urls: &Vec<String>| newcomers.iter().any(|server| server.has_one_of(urls));
        !voters.is_empty() && voters.iter().all(is_lost)
    }
}

/// Whether `member` is a learner without a leader, whose log holds no client's write.
fn has_nothing_to_lose<A: Application, R: Runtime>(member: &LocalMember<A, R>) -> bool {
    if member.status().has_leader() {
        return false;
    }
    let Status { id, configuration, last, applied_state, .. } = member.handle().status();
    if configuration.is_voter(id) {
        return false;
    }
    if last.0 == 0 {
        return true;
    }

    // Clients are served as soon as there is a second voter, so any other configuration than a
    // single voter may have come with writes.
    let [voter] = configuration.voters[..] else { return false };
    if configuration.is_joint() {
        return false;
    }

    // An initial member publishes, through the log, only its name while it waits for a second
    // voter, and its client URLs once it serves. If neither was applied here, the URLs and writes
    // may still be among the entries that were not applied, so there must be none.
    match member.application().published().into_iter().find(|published| published.id == voter.0) {
        Some(published) => published.client_urls.is_empty(),
        None => applied_state.applied.index == last,
    }
}
