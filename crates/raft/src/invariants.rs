//! What must hold between steps. The asserts use the same numbers.
//!
//! Each invariant is a short function, which the simulator, the model checker and the tests call.
//! Every build asserts the cheap ones at the end of each step.
//!
//! [`MEMBER`] lists the invariants that involve a single member. [`CLUSTER`] lists the properties
//! of figure 3, which need the state of all members.

use crate::contract::{Configuration, Index, LogId, NodeId, RoleKind, Term};
use crate::raft::Raft;
use crate::role::Role;

/// An invariant of a single member.
#[derive(Clone, Copy, Debug)]
pub struct Invariant {
    /// Its number, as in the asserts.
    pub number: u32,
    /// A short description.
    pub name: &'static str,
    /// Whether it holds.
    pub holds: fn(&Raft) -> bool,
}

/// An invariant of all members together.
#[derive(Clone, Copy, Debug)]
pub struct ClusterInvariant {
    /// Its number.
    pub number: u32,
    /// A short description.
    pub name: &'static str,
    /// Whether it holds for these members, taken at one instant.
    pub holds: fn(&[&Raft]) -> bool,
}

/// The invariants of one member.
pub const MEMBER: &[Invariant] = &[
    Invariant { number: 1, name: "no entry is of a later term", holds: terms_are_in_order },
    Invariant {
        number: 2,
        name: "terms start in ascending order",
        holds: |raft| raft.log.is_well_formed(),
    },
    Invariant { number: 3, name: "start <= commit <= last", holds: commit_is_in_the_log },
    Invariant { number: 4, name: "what is durable was written", holds: durable_is_in_the_log },
    Invariant { number: 5, name: "term and vote are written", holds: hard_state_is_written },
    Invariant { number: 6, name: "members are sorted lists", holds: members_are_sorted },
    Invariant {
        number: 7,
        name: "a candidate votes for itself",
        holds: candidate_votes_for_itself,
    },
    Invariant { number: 8, name: "a leader's vote is durable", holds: leaders_vote_is_durable },
    Invariant {
        number: 9,
        name: "a term starts with its no-op",
        holds: term_starts_with_its_no_op,
    },
    Invariant { number: 10, name: "a leader commits its own term", holds: leader_commits_its_term },
    Invariant { number: 11, name: "a leader's peers are in step", holds: progress_is_well_formed },
    Invariant { number: 12, name: "acknowledged <= durable", holds: acknowledged_is_durable },
    Invariant { number: 13, name: "a follower commits the verified", holds: commit_is_verified },
    Invariant { number: 14, name: "reads wait in order", holds: reads_are_well_formed },
    Invariant { number: 15, name: "uncommitted bytes add up", holds: uncommitted_adds_up },
    Invariant { number: 16, name: "configurations lie in the log", holds: configurations_are_held },
    Invariant {
        number: 17,
        name: "each configuration follows from the one before",
        holds: |raft| raft.membership.is_consistent(),
    },
    Invariant { number: 18, name: "one change at a time", holds: one_change_at_a_time },
    Invariant { number: 19, name: "a leader's peers are the others", holds: peers_are_the_others },
    Invariant { number: 20, name: "leadership goes to a voter", holds: successor_is_a_voter },
    Invariant { number: 21, name: "a recovering member follows", holds: recovering_follows },
];

/// The invariants of a cluster.
pub const CLUSTER: &[ClusterInvariant] = &[
    ClusterInvariant { number: 101, name: "election safety", holds: election_safety },
    ClusterInvariant { number: 102, name: "log matching", holds: log_matching },
    ClusterInvariant { number: 103, name: "leader completeness", holds: leader_completeness },
    ClusterInvariant { number: 104, name: "state machine safety", holds: state_machine_safety },
    ClusterInvariant {
        number: 105,
        name: "commits are on a durable quorum",
        holds: commits_are_safe,
    },
    ClusterInvariant {
        number: 106,
        name: "equal logs hold equal configurations",
        holds: configurations_match,
    },
];

/// Asserts the invariants of a cluster.
///
/// # Panics
/// At the first violated invariant.
pub fn check_cluster(members: &[&Raft]) {
    for ClusterInvariant { number, name, holds } in CLUSTER {
        assert!(holds(members), "invariant {number}: {name}");
    }
}

/// The invariants with a constant cost, which are asserted after each step.
pub(crate) fn assert_cheap(raft: &Raft) {
    assert!(terms_are_in_order(raft), "invariant 1: no entry is of a later term");
    assert!(commit_is_in_the_log(raft), "invariant 3: start <= commit <= last");
    assert!(durable_is_in_the_log(raft), "invariant 4: what is durable was written");
    assert!(hard_state_is_written(raft), "invariant 5: term and vote are written");
    assert!(candidate_votes_for_itself(raft), "invariant 7: a candidate votes for itself");
    assert!(acknowledged_is_durable(raft), "invariant 12: acknowledged <= durable");
    assert!(commit_is_verified(raft), "invariant 13: a follower commits the verified");
    assert!(recovering_follows(raft), "invariant 21: a recovering member follows");
}

/// The leader of a term creates its entries, so a member with such an entry knows the term.
fn terms_are_in_order(raft: &Raft) -> bool {
    raft.last_log_id().term <= raft.term()
}

/// Only committed entries are purged, and a member commits only entries that it holds.
fn commit_is_in_the_log(raft: &Raft) -> bool {
    raft.log.start().index <= raft.commit_index && raft.commit_index <= raft.last_index()
}

fn durable_is_in_the_log(raft: &Raft) -> bool {
    raft.stable.is_well_formed(raft.last_index())
}

/// Figure 2 requires term and vote on stable storage before a response. Here every such response
/// waits for a write, so that write must exist. Each step writes what it has changed, so nothing is
/// left to write between two steps.
fn hard_state_is_written(raft: &Raft) -> bool {
    raft.stable.hard_state() == raft.hard_state
}

fn members_are_sorted(raft: &Raft) -> bool {
    let sorted = |list: &Vec<NodeId>| list.windows(2).all(|pair| pair[0] < pair[1]);
    let logged = raft.configurations().iter().map(|(_, configuration)| configuration);
    logged
        .chain([raft.configuration_at(raft.last_purged_log_id().index).expect("the log's start")])
        .all(|configuration| {
            let Configuration { voters, outgoing, learners, pending_voters, .. } = configuration;
            [voters, outgoing, learners, pending_voters].into_iter().all(sorted)
        })
}

/// Truncated entries take their configurations with them (§6).
fn configurations_are_held(raft: &Raft) -> bool {
    raft.membership.is_well_formed(raft.log.start().index, raft.last_index())
}

/// A leader appends a configuration only when the previous one is committed. Until it has committed
/// in its own term, its log may hold two that are not known to be committed.
fn one_change_at_a_time(raft: &Raft) -> bool {
    let Role::Leader(leader) = &raft.role else { return true };
    raft.commit_index < leader.term_start
        || raft.membership.within(raft.commit_index, raft.last_index()).len() <= 1
}

fn peers_are_the_others(raft: &Raft) -> bool {
    let Role::Leader(leader) = &raft.role else { return true };
    let current = raft.configuration();
    let expected = current.members().chain(leader.departing.keys().copied());
    let mut expected: Vec<NodeId> = expected.filter(|id| *id != raft.id).collect();
    expected.sort_unstable();
    expected.dedup();
    leader.departing.keys().all(|id| !current.is_member(*id))
        && leader.peers.keys().copied().eq(expected)
}

fn successor_is_a_voter(raft: &Raft) -> bool {
    raft.transfer_target()
        .is_none_or(|to| to != raft.id && raft.configuration().voters.contains(&to))
}

fn candidate_votes_for_itself(raft: &Raft) -> bool {
    match raft.role() {
        RoleKind::Follower | RoleKind::PreCandidate => true,
        RoleKind::Candidate | RoleKind::Leader => raft.vote() == Some(raft.id),
    }
}

/// Otherwise a crash could let the member vote twice in one term.
fn leaders_vote_is_durable(raft: &Raft) -> bool {
    raft.role() != RoleKind::Leader || raft.stable.is_hard_state_durable()
}

/// The own-term rule compares indexes with the no-op's, and does not look up terms.
fn term_starts_with_its_no_op(raft: &Raft) -> bool {
    let Role::Leader(leader) = &raft.role else { return true };
    let before = leader.term_start.previous();
    leader.term_start <= raft.log.start().index
        || (raft.term_at(leader.term_start) == Some(raft.term())
            && raft.term_at(before).is_some_and(|before| before < raft.term()))
}

/// A leader that has committed entries itself has committed one of its term. Any lower commit index
/// is from its time as a follower.
fn leader_commits_its_term(raft: &Raft) -> bool {
    let Role::Leader(leader) = &raft.role else { return true };
    raft.commit_index < leader.term_start || raft.term_at(raft.commit_index) == Some(raft.term())
}

fn progress_is_well_formed(raft: &Raft) -> bool {
    let Role::Leader(leader) = &raft.role else { return true };
    let last = raft.last_index();
    leader.peers.values().all(|progress| progress.is_well_formed(last, &raft.limits))
}

/// The leader counts acknowledgements towards a commit. An acknowledged entry must neither be lost
/// in a crash nor dropped while this leader's term lasts.
fn acknowledged_is_durable(raft: &Raft) -> bool {
    let Role::Follower(follower) = &raft.role else { return true };
    follower.acknowledged <= raft.durable_index() && follower.acknowledged <= follower.verified
}

/// A follower that commits unverified entries may commit those of another leader.
fn commit_is_verified(raft: &Raft) -> bool {
    let Role::Follower(follower) = &raft.role else { return true };
    raft.commit_index <= follower.verified && follower.verified <= raft.last_index()
}

fn reads_are_well_formed(raft: &Raft) -> bool {
    let Role::Leader(leader) = &raft.role else { return true };
    leader.reads.is_well_formed(raft.commit_index)
}

fn uncommitted_adds_up(raft: &Raft) -> bool {
    let Role::Leader(leader) = &raft.role else { return true };
    leader.uncommitted.is_well_formed()
}

/// A member that may have lost acknowledged entries must not lead.
fn recovering_follows(raft: &Raft) -> bool {
    raft.recovering.is_none() || raft.role() == RoleKind::Follower
}

/// There is at most one leader per term. This function sees a single instant. To check a whole run,
/// also remember past leaders.
fn election_safety(members: &[&Raft]) -> bool {
    let leaders = || members.iter().filter(|member| member.role() == RoleKind::Leader);
    leaders().all(|one| leaders().all(|other| one.id == other.id || one.term() != other.term()))
}

/// If two logs hold an entry with the same index and term, they are equal up to there. Only terms
/// are compared here. Callers that have the payloads should compare those, too.
fn log_matching(members: &[&Raft]) -> bool {
    pairs(members).all(|(one, other)| {
        let both = shared(one, other, one.last_index().min(other.last_index()));
        let same = |index: &Index| one.term_at(*index) == other.term_at(*index);
        match both.clone().rev().find(same) {
            Some(last) => both.take_while(|index| *index <= last).all(|index| same(&index)),
            None => true,
        }
    })
}

/// Committed entries of any member are in the log of each leader of the same or a later term.
///
/// A leader of an *older* term may lack them. It may be partitioned, or have won its election late,
/// when the next term had already started. What counts is the term in which the entry was
/// committed. That is not the entry's own term (figure 8), and not above the member's.
fn leader_completeness(members: &[&Raft]) -> bool {
    pairs(members).all(|(leader, other)| {
        let committed = other.commit_index();
        leader.role() != RoleKind::Leader
            || leader.term() < other.term()
            || (committed <= leader.last_index() && agree(leader, other, committed))
    })
}

/// No two members commit different entries at one index.
fn state_machine_safety(members: &[&Raft]) -> bool {
    pairs(members)
        .all(|(one, other)| agree(one, other, one.commit_index().min(other.commit_index())))
}

/// A leader's commits of its own term are durable on a quorum of the configuration at that entry,
/// or of a later one.
///
/// The check needs all members. A recovering member counts, because it grants no vote before it
/// holds the entry again.
fn commits_are_safe(members: &[&Raft]) -> bool {
    members.iter().filter(|member| member.role() == RoleKind::Leader).all(|leader| {
        let commit = LogId {
            index: leader.commit_index(),
            term: leader.term_at(leader.commit_index()).unwrap_or(Term(0)),
        };
        let later = leader.membership.within(commit.index, leader.last_index());
        let mut in_force = later.iter().map(|(_, configuration)| configuration);
        let first = leader.committed_configuration();
        let is_present = |id| members.iter().any(|member| member.id == id);
        let all_present = leader.configuration().members().chain(first.members()).all(is_present);
        let holds = |id| {
            members.iter().any(|member| {
                let holds = commit.index <= member.durable_index()
                    && member.term_at(commit.index).is_none_or(|term| term == commit.term);
                member.id == id && (holds || member.recovering.is_some())
            })
        };
        commit.term != leader.term()
            || !all_present
            || first.is_quorum(holds)
            || in_force.any(|configuration| configuration.is_quorum(holds))
    })
}

/// Log Matching for configurations, the only content that the module reads: two logs hold the same
/// ones up to their last common entry.
fn configurations_match(members: &[&Raft]) -> bool {
    pairs(members).all(|(one, other)| {
        let both = shared(one, other, one.last_index().min(other.last_index()));
        let same = |index: &Index| one.term_at(*index) == other.term_at(*index);
        let Some(last) = both.clone().rev().find(same) else { return true };
        let Some(first) = both.clone().next() else { return true };
        one.membership.within(first, last) == other.membership.within(first, last)
    })
}

fn pairs<'a>(members: &'a [&'a Raft]) -> impl Iterator<Item = (&'a Raft, &'a Raft)> {
    let others = move |one: &'a Raft| members.iter().map(move |other| (one, *other));
    members.iter().flat_map(move |one| others(one)).filter(|(one, other)| one.id != other.id)
}

/// The indexes up to `last` that are within both logs.
fn shared(one: &Raft, other: &Raft, last: Index) -> impl DoubleEndedIterator<Item = Index> + Clone {
    let first = one.last_purged_log_id().index.max(other.last_purged_log_id().index);
    (first.0..=last.0).map(Index)
}

fn agree(one: &Raft, other: &Raft, last: Index) -> bool {
    shared(one, other, last).all(|index| one.term_at(index) == other.term_at(index))
}
