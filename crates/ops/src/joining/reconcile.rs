//! Brings the members in line with their declarations.
//!
//! A member's *declaration* is the list of servers in its flags or its configuration file. The
//! leader *visits* a declared server to ask what data it has, and admits it if it is a *newcomer*,
//! which has none.
//!
//! During a rolling change of the flags, the members declare different things. If the leader's
//! declaration alone counted, a member would be added and removed again whenever leadership moved.
//! So each member reports its declaration to the leader, which follows the majority of the voters.
//!
//! The leader keeps no plan. Each round starts from the present members, so a new leader continues
//! wherever the last one stopped. All changes pass the same checks as an operator's.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use jangada::NodeId;
use jangada::raw::LeaderCaller;

use super::history::Relation;
use super::watch::history_of;
use super::{
    Admission, Declaration, Declared, EventKind, History, Joiner, Occupant, VisitTransport,
};
use crate::application::Application;
use crate::cluster::Cluster;
use crate::errors::MembershipError;
use crate::ids::MemberId;
use crate::leader_calls::{BackgroundTask, LeaderCallRouter};
use crate::member::LocalMember;
use crate::membership::{Change, Connection, Member, NewRole, Rules};
use crate::runtime::Runtime;

/// The tag of the leader call with a declaration (`docs/internals/wire-format.md`).
const TAG_DECLARATION: u8 = 7;

/// How often a member reports its declaration.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How long a report counts, unless the member's next one replaces it. It outlasts some lost ones,
/// but a member that is down, and may return with other flags, soon stops counting.
const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// The pause between two rounds. A round costs nothing while all declared members are connected.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);

/// A problem is logged once it has lasted this long, and again after each such time. Ordinary ones
/// end sooner, such as a connection that must last five seconds before it counts.
const PROBLEM_INTERVAL: Duration = Duration::from_secs(15);

/// The latest declaration of each member, with the time of its arrival.
type Reports = Rc<RefCell<BTreeMap<u64, (Duration, Declaration)>>>;

/// Registers the handler for the members' declarations. Returns the task that reports this
/// member's, and acts on all of them while this member leads. Do not run it before
/// [`Joiner::check_start`] has passed.
pub fn reconciler<A: Application, R: Runtime, S: VisitTransport + 'static>(
    member: &LocalMember<A, R>,
    joiner: Joiner<S, R>,
    router: &mut LeaderCallRouter,
) -> BackgroundTask {
    let reports = Reports::default();
    let received = Rc::clone(&reports);
    let own_clock = joiner.clock.clone();
    router.route(TAG_DECLARATION, move |from, bytes| {
        if let LeaderCaller::Peer { peer, .. } = from
            && let Ok(declaration) = serde_json::from_slice(&bytes[1..])
        {
            let mut received = received.borrow_mut();
            let now = own_clock.now();
            received.retain(|_, (at, _)| now < *at + REPORT_LIFETIME);
            received.insert(peer.0, (now, declaration));
        }
        ready(Some(Bytes::new()))
    });

    let reconciler = Reconciler { member: member.clone(), joiner, reports };
    Box::pin(async move {
        join(reconciler.report(), reconciler.lead()).await;
    })
}

struct Reconciler<A: Application, R, S> {
    member: LocalMember<A, R>,
    joiner: Joiner<S, R>,
    reports: Reports,
}

impl<A: Application, R: Runtime, S: VisitTransport> Reconciler<A, R, S> {
    /// Sends this member's declaration to the leader, for ever. The next report mends a lost one.
    async fn report(&self) {
        loop {
            if self.member.leads_in().is_none() {
                let mut call = vec![TAG_DECLARATION];
                serde_json::to_writer(&mut call, &self.joiner.handler.declaration())
                    .expect("a declaration holds only text");
                let _ = self.member.handle().call_leader(call.into()).await;
            }
            self.joiner.clock.pause(REPORT_INTERVAL).await;
        }
    }

    /// Runs rounds of membership changes whenever this member leads.
    async fn lead(&self) {
        let mut quiet_since = self.joiner.clock.now();
        loop {
            self.joiner.clock.pause(ROUND_INTERVAL).await;
            let problems = match self.member.leads_in() {
                Some(_) => self.round().await,
                None => Vec::new(),
            };
            self.joiner.report_waits(&problems, &mut quiet_since);
        }
    }

    /// Takes the steps that are possible now. Returns the problems that prevent further ones.
    async fn round(&self) -> Vec<String> {
        let members = self.member.members();
        let plan = plan(&members, &self.declarations(&members));
        let mut problems = plan.mistakes;
        problems.extend(self.joiner.admit(&self.member, &members, &plan.missing, "").await);
        for step in plan.steps {
            if let Err(error) = self.take(step).await {
                problems.push(format!("{step}: {error}"));
            }
        }
        problems
    }

    /// The current declarations of the voters, as far as this member knows them.
    fn declarations(&self, members: &[Member]) -> Vec<Declaration> {
        let own = self.member.status().member_id;
        let reports = self.reports.borrow();

        let mut declarations = Vec::new();
        for voter in members.iter().filter(|member| !member.is_learner) {
            if voter.id == own {
                declarations.push(self.joiner.handler.declaration());
            } else if let Some((at, declaration)) = reports.get(&voter.id)
                && self.joiner.clock.now() < *at + REPORT_LIFETIME
            {
                declarations.push(declaration.clone());
            }
        }
        declarations
    }

    async fn take(&self, step: Step) -> Result<(), MembershipError> {
        let member = &self.member;
        let rules = self.joiner.rules();
        match step {
            Step::Promote(id) => member.change_members(Change::Promote { id }, rules).await,
            // A leader that must leave hands over first, which spares the clients an election. Its
            // successor then removes it.
            Step::Remove { id, successor: Some(to) } if id == member.status().member_id => {
                member.transfer_leadership(to).await
            }
            Step::Remove { id, .. } => {
                member.change_members(Change::Remove { id }, rules).await?;
                tracing::info!(id = %MemberId(id), "removed a member that is no longer declared");
                Ok(())
            }
        }
    }
}

impl<S: VisitTransport, R: Runtime> Joiner<S, R> {
    /// As the leader: visits `servers`, and admits those that are newcomers, with these
    /// [`details`](Admission::details). Returns a problem for each server that it has not admitted.
    ///
    /// `members` must have been read before this call. A server that then answers as a newcomer
    /// cannot be running any of them, so its old member is safe to remove.
    pub async fn admit<A: Application, M: Runtime>(
        &self,
        leader: &LocalMember<A, M>,
        members: &[Member],
        servers: &[Declared],
        details: &str,
    ) -> Vec<String> {
        let answers = join_all(servers.iter().map(|server| self.visit(server, None))).await;
        let occupants: Vec<_> =
            answers.into_iter().map(|answer| answer.map(|response| response.occupant)).collect();

        // A leader that runs on an older image of its disk must not draw further servers into its
        // history. The sign of that is a member which lists the leader, and yet is ahead of it.
        let own = history_of(leader);
        let may_be_outdated = occupants.iter().any(|occupant| {
            let Ok(Occupant::Member(other)) = occupant else { return false };
            other.members.contains(&own.member) && own.relation_of(other) == Relation::Ahead
        });

        let mut problems = Vec::new();
        for (server, occupant) in servers.iter().zip(occupants) {
            let admitted = match occupant {
                Ok(Occupant::Newcomer(_)) if may_be_outdated => {
                    Err("it waits while another server is ahead of the leader".to_owned())
                }
                Ok(Occupant::Newcomer(newcomer)) => {
                    self.admit_one(leader, members, (server, newcomer.ticket), details).await
                }
                Ok(Occupant::Member(other)) => Err(why_not_connected(&own, &other)),
                Err(problem) => Err(problem),
            };
            if let Err(problem) = admitted {
                problems.push(format!("{}: {problem}", server.name));
            }
        }
        problems
    }

    /// Removes the member that the newcomer's server once was, and admits it as a new learner. If
    /// the admission is lost, the next round finds that learner absent, and does the same again.
    /// The `ticket` from the newcomer's answer ensures that no other process takes the new ID.
    async fn admit_one<A: Application, M: Runtime>(
        &self,
        leader: &LocalMember<A, M>,
        members: &[Member],
        (server, ticket): (&Declared, u64),
        details: &str,
    ) -> Result<(), String> {
        let change = async |change| {
            leader.change_members(change, self.rules()).await.map_err(|error| error.to_string())
        };

        for former in members.iter().filter(|member| server.is(member)) {
            change(Change::Remove { id: former.id }).await?;
            let name = &server.name;
            let id = MemberId(former.id);
            let text = format!("removed a member whose server has lost its data: {id} on {name}");
            self.handler.journal().record(EventKind::Replacement, text);
        }

        // The new member gets a new ID, because the server has forgotten the old one's votes.
        let id = self.member_id(server).map_err(|error| error.to_string())?;
        let peer_urls = server.peer_urls.clone();
        change(Change::Add { id, peer_urls, role: NewRole::Learner }).await?;

        let members = leader.handle().member_list_for(leader.status().cluster_id, NodeId(id));
        let members = members.ok_or("its new member was removed again")?;
        self.visit(server, Some(Admission { ticket, members, details: details.to_owned() }))
            .await?;
        tracing::info!(name = server.name, id = %MemberId(id), "admitted a declared member");
        Ok(())
    }

    /// Shows the `problems` of a leader's round in the web UI, and logs them if no round has been
    /// free of problems for a while. `quiet_since` is the time of the last round that had none, or
    /// that logged them.
    pub fn report_waits(&self, problems: &[String], quiet_since: &mut Duration) {
        self.handler.journal().set_waits(problems);
        let now = self.clock.now();
        if problems.is_empty() || now >= *quiet_since + PROBLEM_INTERVAL {
            *quiet_since = now;
            for problem in problems {
                tracing::warn!(problem, "the members differ from the declared ones");
            }
        }
    }

    /// Several servers may join at once, whatever limit the operator's own learners have.
    fn rules(&self) -> Rules {
        Rules { strict: self.handler.policy.is_strict, learners_max: usize::MAX }
    }
}

/// Says why the member with the history `other` is not connected to the leader with `own`.
fn why_not_connected(own: &History, other: &History) -> String {
    match own.relation_of(other) {
        Relation::Foreign => format!("it holds the data of another cluster, {:x}", other.cluster),
        Relation::Former => "it holds the data of a removed member; if that lasts, let it declare \
                             the present members"
            .to_owned(),
        _ => "it runs, but is not connected".to_owned(),
    }
}

/// What a leader does in one round.
#[derive(PartialEq, Eq, Debug, Default)]
struct Plan {
    /// The declared servers on which no connected member runs.
    missing: Vec<Declared>,
    steps: Vec<Step>,
    /// What is wrong with the declaration, for the log.
    mistakes: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Promote(u64),
    /// `successor` is a voter that stays, and could lead.
    Remove {
        id: u64,
        successor: Option<u64>,
    },
}

impl std::fmt::Display for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Step::Promote(id) => write!(f, "the promotion of {id:x}"),
            Step::Remove { id, .. } => write!(f, "the removal of {id:x}"),
        }
    }
}

/// Plans a round from the leader's view of the `members`, and the `declarations` of those voters
/// that have reported one. A voter without a report counts against every change.
fn plan(members: &[Member], declarations: &[Declaration]) -> Plan {
    let target = Target::new(members, declarations);

    let is_present =
        |server: &Declared| members.iter().any(|member| server.is(member) && is_connected(member));
    let missing =
        target.wanted.iter().copied().filter(|server| !is_present(server)).cloned().collect();

    let promoted = members.iter().filter(|member| target.may_promote(member));
    let mut steps: Vec<Step> = promoted.map(|learner| Step::Promote(learner.id)).collect();

    // One removal at a time, because each changes the majority. Absent members go first.
    let leaving = members.iter().filter(|member| target.may_remove(member));
    if let Some(member) = leaving.min_by_key(|member| is_connected(member)) {
        let successor =
            target.voters().find(|voter| target.is_wanted(voter) && is_connected(voter));
        steps.push(Step::Remove { id: member.id, successor: successor.map(|voter| voter.id) });
    }

    Plan { missing, steps, mistakes: target.mistakes() }
}

fn is_connected(member: &Member) -> bool {
    member.connection != Connection::None
}

/// The present members, and what their voters declare.
///
/// A member is *wanted* if a majority of the voters declares its server, and *unwanted* if a
/// majority declares no such server. While the voters disagree or are silent, it may be neither.
struct Target<'a> {
    members: &'a [Member],
    declarations: &'a [Declaration],
    /// The servers that a majority of the voters declares.
    wanted: Vec<&'a Declared>,
}

impl<'a> Target<'a> {
    fn new(members: &'a [Member], declarations: &'a [Declaration]) -> Target<'a> {
        let mut target = Target { members, declarations, wanted: Vec::new() };
        let declared: BTreeSet<&Declared> =
            declarations.iter().flat_map(|declaration| &declaration.0).collect();
        for server in declared {
            if target.holds_for_majority(|declaration| declaration.0.contains(server)) {
                target.wanted.push(server);
            }
        }
        target
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    /// Whether more than half of all voters have reported a declaration for which this `holds`.
    fn holds_for_majority(&self, holds: impl Fn(&Declaration) -> bool) -> bool {
        let agreeing = self.declarations.iter().filter(|declaration| holds(declaration)).count();
        2 * agreeing > self.voters().count()
    }

    fn is_wanted(&self, member: &Member) -> bool {
        self.wanted.iter().any(|server| server.is(member))
    }

    fn is_unwanted(&self, member: &Member) -> bool {
        self.holds_for_majority(|declaration| !declaration.0.iter().any(|server| server.is(member)))
    }

    /// Whether fewer servers are wanted than half of the present voters.
    fn shrinks_too_far(&self) -> bool {
        2 * self.wanted.len() < self.voters().count()
    }

    fn may_promote(&self, member: &Member) -> bool {
        // A member publishes its name once it has caught up.
        let has_caught_up = !member.name.is_empty();
        member.is_learner && is_connected(member) && has_caught_up && self.is_wanted(member)
    }

    fn may_remove(&self, member: &Member) -> bool {
        if !self.is_unwanted(member) {
            return false;
        }
        // No quorum depends on a learner.
        if member.is_learner {
            return true;
        }
        // A declaration of so few servers may come from a configuration file that was cut short. To
        // follow it could leave the data on a single disk.
        if self.shrinks_too_far() {
            return false;
        }
        if !is_connected(member) {
            return true;
        }
        // A voter that runs helps the quorum, so it stays until those that replace it vote.
        self.wanted.iter().all(|server| self.voters().any(|voter| server.is(voter)))
    }

    /// What only the operator can mend in the declaration.
    fn mistakes(&self) -> Vec<String> {
        let mut mistakes = Vec::new();

        // Either name or address identifies a server's member, so the other may be wrong.
        for server in &self.wanted {
            for member in self.members.iter().filter(|member| server.is(member)) {
                let has_other_address = !server.has_one_of(&member.peer_urls);
                let has_other_name = !member.name.is_empty() && member.name != server.name;
                if has_other_address || has_other_name {
                    let declared = format!("{}={}", server.name, server.peer_urls.join(","));
                    let listed = format!("{}={}", member.name, member.peer_urls.join(","));
                    mistakes.push(format!("{declared} is declared, but {listed} is the member"));
                }
            }
        }

        if self.shrinks_too_far() && self.voters().any(|voter| self.is_unwanted(voter)) {
            mistakes.push("fewer than half of the voters are declared; shrink in steps".to_owned());
        }
        mistakes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(number: u64) -> Declared {
        let (name, peer_urls) = (format!("m{number}"), vec![format!("http://m{number}:1")]);
        Declared { name, peer_urls, ..Declared::default() }
    }

    /// In `members`, `V` is a connected voter, `L` a connected learner that has caught up, and `C`
    /// one that has not. Small letters stand for members that are not connected. `sizes` are what
    /// the voters declare. Returns the servers to visit, and the members to promote and to remove.
    fn check(members: &str, sizes: &[u64]) -> String {
        let member = |(id, letter): (u64, char)| Member {
            id,
            name: if letter == 'C' { String::new() } else { server(id).name },
            peer_urls: server(id).peer_urls,
            is_learner: !"Vv".contains(letter),
            connection: if letter.is_uppercase() { Connection::Lasting } else { Connection::None },
            ..Member::default()
        };
        let members: Vec<Member> = (1..).zip(members.chars()).map(member).collect();
        let declaration = |size: &u64| Declaration((1..=*size).map(server).collect());
        let Plan { missing, steps, mistakes } =
            plan(&members, &sizes.iter().map(declaration).collect::<Vec<_>>());
        let steps = steps.iter().map(|step| match step {
            Step::Promote(id) => format!("+{id}"),
            Step::Remove { id, .. } => format!("-{id}"),
        });
        let names = missing.into_iter().map(|server| server.name);
        names.chain(steps).chain(mistakes).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn an_absent_member_is_visited_and_never_removed() {
        assert_eq!(check("VVV", &[3, 3, 3]), "");
        assert_eq!(check("VVv", &[3, 3]), "m3");
        assert_eq!(check("VVVvl", &[5, 5, 5]), "m4 m5");
    }

    #[test]
    fn a_change_of_size_needs_a_majority_of_the_voters() {
        assert_eq!(check("V", &[3]), "m2 m3");
        assert_eq!(check("VVV", &[5, 3, 3]), "");
        assert_eq!(check("VVV", &[5, 5, 3]), "m4 m5");
        assert_eq!(check("VVVvv", &[3, 3, 5]), "");
        assert_eq!(check("VVVvv", &[3, 3]), "", "a voter without a report agrees to nothing");
        assert_eq!(check("VVVVv", &[3, 3, 3, 5]), "-5");
        assert_eq!(check("VVVV", &[3, 3, 3, 5]), "-4");
    }

    #[test]
    fn a_declaration_of_less_than_half_or_with_a_wrong_address_is_reported_and_changes_nothing() {
        assert!(check("VVV", &[1, 1, 1]).starts_with("fewer than half"));
        assert!(check("VVVvv", &[2, 2, 2]).starts_with("fewer than half"));
        assert_eq!(check("VV", &[1, 1]), "-2");
        let (name, peer_urls) = (server(1).name, server(2).peer_urls);
        let member =
            Member { name, peer_urls, connection: Connection::Lasting, ..Member::default() };
        let mistakes = vec!["m1=http://m1:1 is declared, but m1=http://m2:1 is the member".into()];
        let declaration = Declaration([server(1)].into());
        assert_eq!(plan(&[member], &[declaration]), Plan { mistakes, ..Plan::default() });
    }

    #[test]
    fn a_learner_is_promoted_once_it_has_caught_up_and_only_if_it_is_declared() {
        assert_eq!(check("VLC", &[3]), "+2");
        assert_eq!(check("VVVL", &[3, 3, 3]), "-4");
    }

    #[test]
    fn a_voter_that_runs_leaves_only_when_all_declared_members_vote() {
        assert_eq!(check("VVCV", &[3, 3, 3]), "");
        assert_eq!(check("VVCv", &[3, 3]), "-4");
    }
}
