//! The wait of a *newcomer*, a server without data, until it is admitted or bootstraps a cluster.
//!
//! The newcomer *visits* all *declared* servers, those in its configuration: it asks them what data
//! they have. It does so again and again, and each round is a *census*. The servers answer at
//! different times, and data could move from one that has yet to answer to one that has. So a
//! cluster is bootstrapped only after two censuses. Each newcomer shows a random *ticket*, which it
//! draws anew for each wait. A newcomer that shows the same ticket both times was empty in between,
//! and so all were at one moment (joining invariant 2).
//!
//! A living cluster need not be among the servers that the newcomers declare: they may be about to
//! take its place. But it declares them, so its members visit them several times a second. A
//! newcomer leaves time for that between its two censuses.
//!
//! An empty cluster needs the answers of all voters, and of the backup location of each. Where the
//! policy says so, it also needs an order of `jangada init` (`init.rs`).
//!
//! A *move* bootstraps a cluster from the files of another system, such as ZooKeeper. It must find
//! every write that a majority of its servers had. A server without files cannot tell what it had,
//! so the move waits until a majority of the voters have files and have read them to the end. With
//! fewer, it waits for all voters.

use std::cmp::Reverse;
use std::io;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, join_all, select};

use super::{
    Admission, BACKUPS_WITNESS, BootstrapQuorum, Declaration, Declared, History, InitOrder, Joiner,
    LocalData, Newcomer, Obstacle, Occupant, Policy, Source, VisitResponse, VisitTransport,
};
use crate::application::Application;
use crate::backup::BackupAnswer;
use crate::cluster::Cluster;
use crate::member::LocalMember;
use crate::runtime::Runtime;

/// The pause between two censuses while a bootstrap may be near. Clients are waiting then.
const CENSUS_INTERVAL: Duration = Duration::from_millis(50);

/// The pause between two censuses while a cluster exists, or an operator has to act.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);

/// How long the newcomers must go without a member's visit before they believe that no cluster
/// declares them. A member would visit several times meanwhile.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// How long a majority with data waits for the other voters, which may have newer data. Servers
/// that are started together come up within this time.
const GRACE: Duration = Duration::from_secs(2);

/// How often an initial member checks whether it has a second voter.
const SHARED_POLL: Duration = Duration::from_millis(20);

/// How the wait of a newcomer ends.
#[derive(Clone, Debug)]
pub enum Arrival {
    /// Another server has made it a member.
    Admitted(Admission),
    /// It is to bootstrap a cluster. It accepts no admission any more.
    Bootstrap(Census),
}

/// The answers of the declared servers to one round of visits.
#[derive(Clone, Debug)]
pub struct Census {
    /// What the server that has asked says about itself.
    pub own: VisitResponse,
    /// Each declared server with its answer, or why there is none. This includes the own one.
    pub answers: Vec<(Declared, Result<VisitResponse, String>)>,
}

impl<S: VisitTransport, R: Runtime> Joiner<S, R> {
    /// Waits as a newcomer. The caller must answer visits meanwhile. `local_data` is called
    /// repeatedly, because an operator may move files.
    ///
    /// Each call draws a ticket of its own, so that a late admission for an earlier wait is void.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub async fn wait(&self, local_data: impl Fn() -> LocalData) -> io::Result<Arrival> {
        self.handler.await_admission(self.random()?, local_data());

        let admission = pin!(self.handler.admission());
        let bootstrap = pin!(self.wait_to_bootstrap(local_data));
        Ok(match select(admission, bootstrap).await {
            Either::Left((admission, _)) => Arrival::Admitted(admission),
            Either::Right((Some(census), _)) => Arrival::Bootstrap(census),
            Either::Right((None, admission)) => Arrival::Admitted(admission.await),
        })
    }

    /// Returns once clients may be served. An initial member may be the only voter at first, and
    /// would acknowledge writes that one disk holds, although several servers are declared. So it
    /// waits for a second voter. `publish_name` publishes the member's name without client URLs.
    ///
    /// A member that has served before does not wait, as when a cluster grows from a single member,
    /// or after a forced recovery. The sign of that is that it has published its client URLs.
    pub async fn wait_until_shared<A: Application, M: Runtime>(
        &self,
        member: &LocalMember<A, M>,
        publish_name: impl AsyncFn(),
    ) {
        let id = member.status().member_id;
        let published = || member.application().published().into_iter().find(|own| own.id == id);
        let must_wait = || {
            // A second voter counts only once its promotion is applied, and so is committed.
            let is_alone = member.handle().with_status(|status| {
                let applied = status.applied_state.membership.configuration();
                status.configuration.voters == [status.id] || applied.voters == [status.id]
            });
            let has_served = || published().is_some_and(|own| !own.client_urls.is_empty());
            is_alone && self.handler.declaration().0.len() > 1 && !has_served()
        };

        if must_wait() {
            tracing::info!("clients wait until the new cluster has a second voter");
        }
        while must_wait() {
            // No learner is promoted before the voters count as started, which they do once they
            // have published a name. The barrier comes first, so that this does not overwrite
            // client URLs that are in the log but not applied yet.
            if member.read_barrier().await.is_ok() && published().is_none() {
                publish_name().await;
            }
            self.clock.pause(SHARED_POLL).await;
        }
    }

    /// Takes censuses until two of them show that this server may bootstrap a cluster, and returns
    /// the second. `None` if the server was admitted meanwhile.
    async fn wait_to_bootstrap(&self, local_data: impl Fn() -> LocalData) -> Option<Census> {
        // The census that a later one must confirm, with the time at which it ended.
        let mut first: Option<(Duration, Census)> = None;
        loop {
            self.handler.set_local_data(local_data());
            let began = self.clock.now();
            let census = self.census().await?;

            let order = self.handler.order().or_else(|| census.order().cloned());
            let verdict = census.check(&self.handler.policy, order.as_ref());
            let is_agreed = matches!(verdict, Ok(()) | Err(Obstacle::OtherServerBootstraps(_)));
            self.handler.confirm_order(order.as_ref().filter(|_| is_agreed));
            if let Err(obstacle) = verdict {
                // The quiet time passes while only the order is missing, so that it acts at once.
                first = match first {
                    _ if obstacle != Obstacle::NeedsInit => None,
                    Some(first) if first.1.still_holds_in(&census) => Some(first),
                    _ => Some((self.clock.now(), census.clone())),
                };
                self.handler.set_obstacle(&obstacle);
                let is_near = matches!(obstacle, Obstacle::NoMajority { .. });
                self.clock.pause(if is_near { CENSUS_INTERVAL } else { IDLE_INTERVAL }).await;
                continue;
            }
            self.handler.clear_obstacle();

            let patience = census.patience();
            // Files that are still being read may turn out to be damaged.
            let is_reading =
                census.voting_newcomers().any(|(_, newcomer)| newcomer.local_data.is_reading);
            match &first {
                Some((ended, earlier)) if earlier.still_holds_in(&census) => {
                    if began >= *ended + patience && !is_reading {
                        // An admission may still have come first.
                        let has_begun = self.handler.begin_bootstrap();
                        return has_begun.then_some(census);
                    }
                }
                // There is nothing to confirm, or a server may have had data in between.
                _ => first = Some((self.clock.now(), census)),
            }

            let pause = if is_reading { CENSUS_INTERVAL } else { patience.min(CENSUS_INTERVAL) };
            self.clock.pause(pause).await;
        }
    }

    /// Visits all declared servers. `None` if this one is no longer a newcomer.
    async fn census(&self) -> Option<Census> {
        let census = self.visit_all().await?;
        match census.own.occupant {
            Occupant::Newcomer(_) => Some(census.without_needless_readers()),
            Occupant::Member(_) => None,
        }
    }

    /// Visits all declared servers. `None` while this one is busy with its data.
    pub(super) async fn visit_all(&self) -> Option<Census> {
        let declaration = self.handler.declaration();
        let is_other = |server: &&Declared| server.name != self.handler.name();
        let visits = declaration.0.iter().filter(is_other);
        let visits = visits.map(async |server| (server.clone(), self.visit(server, None).await));
        let mut answers = join_all(visits).await;

        // The own answer comes last, so that it names a member that has visited meanwhile. It has
        // an entry even if this server is not declared.
        let own = VisitResponse { declaration, ..self.handler.own_response()? };
        let declared = match own.declaration.named(&own.name) {
            Some(declared) => declared.clone(),
            None => Declared { name: own.name.clone(), ..Declared::default() },
        };
        answers.push((declared, Ok(own.clone())));
        Some(Census { own, answers })
    }
}

impl Census {
    /// The servers that have answered as newcomers.
    pub fn newcomers(&self) -> impl Iterator<Item = (&Declared, &Newcomer)> + Clone {
        self.answers.iter().filter_map(|(server, answer)| match &answer.as_ref().ok()?.occupant {
            Occupant::Newcomer(newcomer) => Some((server, newcomer)),
            Occupant::Member(_) => None,
        })
    }

    /// The newcomers that are meant to vote.
    pub fn voting_newcomers(&self) -> impl Iterator<Item = (&Declared, &Newcomer)> + Clone {
        self.newcomers().filter(|(server, _)| !server.is_observer)
    }

    /// What a cluster that is bootstrapped now begins with.
    #[must_use]
    pub fn source(&self) -> Source {
        self.voting_newcomers()
            .map(|(_, newcomer)| newcomer.local_data.source)
            .max()
            .unwrap_or_default()
    }

    /// The oldest files among the voting newcomers that are sure to hold every acknowledged write,
    /// because a majority of the voters has no newer ones. `None` until a majority of the voters
    /// have files and have read them to the end.
    ///
    /// For example, if the files of three voters end at 5, 7 and 9, those at 7 suffice: 8 and 9 are
    /// on one server only, and so were never acknowledged.
    #[must_use]
    pub fn oldest_complete_source(&self) -> Option<Source> {
        let local_data = self.voting_newcomers().map(|(_, newcomer)| newcomer.local_data);
        let fully_read = local_data.filter(|data| data.source.has_history() && !data.is_reading);
        let mut sources: Vec<_> = fully_read.map(|data| data.source).collect();
        sources.sort_unstable();

        let majority = self.voter_count() / 2 + 1;
        sources.get(majority - 1).copied()
    }

    /// How many servers are meant to vote, whether they have answered or not.
    fn voter_count(&self) -> usize {
        self.answers.iter().filter(|(server, _)| !server.is_observer).count()
    }

    /// The servers that have answered, with their responses.
    fn responses(&self) -> impl Iterator<Item = (&Declared, &VisitResponse)> {
        self.answers.iter().filter_map(|(server, answer)| Some((server, answer.as_ref().ok()?)))
    }

    /// The first voter that has not answered, with what has happened instead.
    fn first_silent_voter(&self) -> Option<(&Declared, &String)> {
        let mut voters = self.answers.iter().filter(|(server, _)| !server.is_observer);
        voters.find_map(|(server, answer)| Some((server, answer.as_ref().err()?)))
    }

    /// Counts the servers that still read their files as silent, once a majority has read theirs.
    /// One whose files are damaged may be restarted for ever, and must not hold up the others.
    fn without_needless_readers(mut self) -> Census {
        if self.oldest_complete_source().is_some() {
            for (_, answer) in &mut self.answers {
                if let Ok(VisitResponse { occupant: Occupant::Newcomer(newcomer), .. }) = answer
                    && newcomer.local_data.is_reading
                {
                    *answer = Err("it still reads its files".to_owned());
                }
            }
        }
        self
    }

    /// An order of `jangada init` that a newcomer has confirmed.
    fn order(&self) -> Option<&InitOrder> {
        self.newcomers().find_map(|(_, newcomer)| newcomer.init.as_ref())
    }

    /// Succeeds if the server that has asked is the one to bootstrap a cluster.
    pub(super) fn check(&self, policy: &Policy, order: Option<&InitOrder>) -> Result<(), Obstacle> {
        let VisitResponse { name, declaration, .. } = &self.own;
        // A standalone server declares nobody, not even itself.
        if !declaration.0.is_empty() && declaration.named(name).is_none() {
            return Err(Obstacle::Undeclared);
        }

        // Any sign of an existing cluster rules a new one out: a member, a member's visit, or the
        // files of a former member.
        for (_, response) in self.responses() {
            if let Occupant::Member(history) = &response.occupant {
                return Err(self.obstacle_of(history, policy));
            }
        }
        for (server, Newcomer { visitor, local_data, .. }) in self.newcomers() {
            if let Some(member) = visitor.clone() {
                return Err(Obstacle::Visited { member, visited: server.name.clone() });
            }
            if local_data.has_old_data {
                return Err(Obstacle::OldData(server.name.clone()));
            }
        }

        // Voters with different declarations could each choose another server below.
        for (server, response) in self.responses() {
            if !server.is_observer && !agree(declaration, &response.declaration, policy) {
                return Err(Obstacle::Disagreement(server.name.clone()));
            }
        }

        let needed = match policy.bootstrap_quorum {
            BootstrapQuorum::All => self.voter_count(),
            BootstrapQuorum::Majority => self.voter_count() / 2 + 1,
        };
        if self.source() == Source::Empty {
            self.check_witnesses(order)?;
        } else {
            self.check_enough_answers(needed, policy)?;
        }
        if policy.bootstrap_quorum == BootstrapQuorum::Majority {
            self.check_enough_are_willing(needed)?;
        }
        if self.source() == Source::Empty && policy.needs_init && order.is_none() {
            return Err(Obstacle::NeedsInit);
        }

        // The server with the best data bootstraps. Among equals, the first name wins.
        let chosen = self
            .voting_newcomers()
            .max_by_key(|(server, newcomer)| (newcomer.local_data.source, Reverse(&server.name)));
        match chosen {
            Some((server, _)) if server.name != *name => {
                Err(Obstacle::OtherServerBootstraps(server.name.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Checks that every voter and every backup location has said that there is no cluster, unless
    /// `order` waives it. One that knows of a cluster is named before one that is silent.
    fn check_witnesses(&self, order: Option<&InitOrder>) -> Result<(), Obstacle> {
        let mut backups: Vec<_> = self.newcomers().collect();
        backups.sort_by_key(|(_, newcomer)| newcomer.local_data.backups != BackupAnswer::Found);
        for (server, newcomer) in backups {
            check_backups(&server.name, newcomer.local_data.backups, order)?;
        }

        for (server, answer) in self.answers.iter().filter(|(server, _)| !server.is_observer) {
            let is_waived = order.is_some_and(|order| order.without.contains(&server.name));
            if let Err(problem) = answer
                && !is_waived
            {
                return Err(Obstacle::Silent {
                    name: server.name.clone(),
                    problem: problem.clone(),
                });
            }
        }
        Ok(())
    }

    /// Checks that all voters have answered, or else that `needed` of them have.
    fn check_enough_answers(&self, needed: usize, policy: &Policy) -> Result<(), Obstacle> {
        let Some((silent, problem)) = self.first_silent_voter() else { return Ok(()) };
        let name = silent.name.clone();
        let problem = problem.clone();

        if self.voting_newcomers().count() < needed {
            return Err(match policy.bootstrap_quorum {
                BootstrapQuorum::All => Obstacle::Silent { name, problem },
                BootstrapQuorum::Majority => Obstacle::NoMajority { problem },
            });
        }

        // In a move, a server without files does not count. It may have lost a write whose only
        // other copy is on the silent server.
        let is_move = matches!(self.source(), Source::Import { .. });
        let with_files = self
            .voting_newcomers()
            .filter(|(_, newcomer)| newcomer.local_data.source.has_history());
        if is_move && with_files.count() < needed {
            return Err(Obstacle::TooFewWithFiles { name, problem });
        }
        Ok(())
    }

    /// Checks that `needed` voters are *willing*. A voter is unwilling if it must never begin an
    /// empty cluster, and has nothing of its own to begin one with.
    fn check_enough_are_willing(&self, needed: usize) -> Result<(), Obstacle> {
        // A backup on any server satisfies all. Another server's files of the replaced system do
        // not, because they may be left over from a move long ago.
        if self.source() == Source::Backup {
            return Ok(());
        }

        let is_unwilling =
            |data: LocalData| data.never_starts_empty && data.source == Source::Empty;
        let (unwilling, willing): (Vec<_>, Vec<_>) =
            self.voting_newcomers().partition(|(_, newcomer)| is_unwilling(newcomer.local_data));
        match unwilling.first() {
            Some((server, _)) if willing.len() < needed => {
                Err(Obstacle::NeverEmpty { name: server.name.clone() })
            }
            _ => Ok(()),
        }
    }

    /// Tells a cluster that will admit newcomers from one that has too few voters with data.
    /// `history` is that of one of its members.
    pub(super) fn obstacle_of(&self, history: &History, policy: &Policy) -> Obstacle {
        let mut lost = Vec::new();
        for (server, _) in self.newcomers() {
            if self.was_voter(server, history) {
                lost.push(server.name.clone());
            }
        }
        lost.sort_unstable();

        let cluster = history.cluster;
        let voters = history.voters.len();
        let has_majority_left = 2 * lost.len() < voters;
        if lost.is_empty() || has_majority_left {
            return Obstacle::NotAdmitted(cluster);
        }
        Obstacle::MajorityLost { cluster, voters, lost, guide: policy.guide }
    }

    /// Whether `history` has a voter at the address of `server`. A server's own declaration may
    /// only say where it listens, so what the other servers declare under its name counts too.
    fn was_voter(&self, server: &Declared, history: &History) -> bool {
        let has_voter =
            |declared: &Declared| history.voters.iter().any(|urls| declared.has_one_of(urls));
        let mut as_others_declare_it =
            self.responses().filter_map(|(_, response)| response.declaration.named(&server.name));
        has_voter(server) || as_others_declare_it.any(has_voter)
    }

    /// Whether a `later` census has the same declaration, and each newcomer of this census still
    /// shows the same ticket in it.
    fn still_holds_in(&self, later: &Census) -> bool {
        let is_still_there = |(server, newcomer): (&Declared, &Newcomer)| {
            later.newcomers().any(|(same, later)| same == server && later.ticket == newcomer.ticket)
        };
        self.own.declaration == later.own.declaration && self.newcomers().all(is_still_there)
    }

    /// The least time between the first census and this one.
    fn patience(&self) -> Duration {
        if self.first_silent_voter().is_some() && self.source() != Source::Empty {
            return GRACE;
        }
        // No member can visit a server that has no address.
        if self.own.declaration.0.is_empty() {
            return Duration::ZERO;
        }
        // A move does not wait for a member's visit. Its clients are waiting, and its files show
        // that the servers were meant to have that data.
        if matches!(self.source(), Source::Import { .. }) {
            return Duration::ZERO;
        }
        QUIET_TIME
    }
}

/// Succeeds if the backup location of the server `name` is no reason against an empty cluster.
pub(super) fn check_backups(
    name: &str,
    backups: BackupAnswer,
    order: Option<&InitOrder>,
) -> Result<(), Obstacle> {
    let is_waived = order.is_some_and(|order| order.without.contains(BACKUPS_WITNESS));
    match backups {
        BackupAnswer::Found => Err(Obstacle::Backups(name.to_owned())),
        BackupAnswer::Silent if !is_waived => Err(Obstacle::BackupsSilent(name.to_owned())),
        BackupAnswer::Silent | BackupAnswer::Empty => Ok(()),
    }
}

/// Whether two servers mean the same cluster.
fn agree(one: &Declaration, other: &Declaration, policy: &Policy) -> bool {
    if policy.knows_own_address {
        return one == other;
    }
    let name = |server: &Declared| server.name.clone();
    one.voters().map(name).eq(other.voters().map(name))
}
