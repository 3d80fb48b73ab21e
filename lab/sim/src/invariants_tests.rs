//! Tests that each invariant accepts correct behaviour and detects a violation.

use jangada_raft::{AppendResponse, TermStart, VoteRequest, VoteResponse};

use super::*;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

fn at(index: u64, term: u64) -> LogId {
    LogId { index: Index(index), term: Term(term) }
}

fn leader(term: u64) -> SoftState {
    SoftState { role: RoleKind::Leader, term: Term(term), leader: None }
}

fn follower(term: u64) -> SoftState {
    SoftState { role: RoleKind::Follower, term: Term(term), leader: None }
}

fn violated<T>(result: Result<T, Violation>) -> &'static str {
    result.err().map_or("nothing", |violation| violation.invariant)
}

fn stand(
    seen: &mut Invariants,
    who: NodeId,
    soft_state: SoftState,
    commit: u64,
    log: &[u64],
) -> &'static str {
    let term_at = |index: Index| {
        let place = (index.0 as usize).checked_sub(1)?;
        log.get(place).copied().map(Term)
    };
    violated(seen.check_state(who, soft_state, Index(commit), Index(log.len() as u64), &term_at))
}

#[test]
fn second_leader_in_a_term_is_a_violation() {
    let mut seen = Invariants::new();
    assert_eq!(stand(&mut seen, A, leader(1), 0, &[]), "nothing");
    assert_eq!(stand(&mut seen, A, leader(1), 0, &[]), "nothing");
    assert_eq!(stand(&mut seen, B, leader(2), 0, &[]), "nothing");
    assert_eq!(stand(&mut seen, C, leader(1), 0, &[]), "election safety");
}

#[test]
fn leader_that_lacks_a_committed_entry_is_a_violation() {
    let mut seen = Invariants::new();
    assert_eq!(stand(&mut seen, A, leader(1), 2, &[1, 1]), "nothing");
    assert_eq!(stand(&mut seen, B, leader(2), 0, &[1, 1, 2]), "nothing");
    assert_eq!(stand(&mut seen, C, leader(3), 0, &[1]), "leader completeness");
}

#[test]
fn deposed_leader_may_lack_later_commits() {
    let mut seen = Invariants::new();
    assert_eq!(stand(&mut seen, A, leader(1), 1, &[1]), "nothing");
    assert_eq!(stand(&mut seen, B, leader(2), 2, &[1, 2]), "nothing");
    assert_eq!(stand(&mut seen, A, leader(1), 1, &[1]), "nothing");
}

#[test]
fn configurations_of_deposed_leaders_are_ignored() {
    let mut seen = Invariants::of(&[A, B]);
    assert_eq!(stand(&mut seen, A, follower(2), 3, &[1, 1, 2]), "nothing");
    seen.record_configuration(at(3, 2), &Configuration::of_voters([A]));
    assert!(!seen.is_member(B));
    seen.record_configuration(at(5, 1), &Configuration::of_voters([A, B]));
    assert!(!seen.is_member(B), "it stands behind what is committed in a later term");
    seen.record_configuration(at(5, 2), &Configuration::of_voters([A, B]));
    assert!(seen.is_member(B));
}

#[test]
fn conflicting_commits_are_a_violation() {
    let mut seen = Invariants::new();
    assert_eq!(stand(&mut seen, A, follower(2), 2, &[1, 1]), "nothing");
    assert_eq!(stand(&mut seen, B, follower(2), 2, &[1, 2]), "state machine safety");
}

#[test]
fn terms_and_indexes_never_decrease() {
    let mut seen = Invariants::new();
    assert_eq!(stand(&mut seen, A, follower(2), 1, &[1]), "nothing");
    assert_eq!(stand(&mut seen, A, follower(1), 1, &[1]), "terms never fall");
    let mut seen = Invariants::new();
    assert_eq!(stand(&mut seen, A, follower(2), 1, &[1]), "nothing");
    assert_eq!(stand(&mut seen, A, follower(2), 0, &[1]), "the commit index never falls");
    let beyond = stand(&mut Invariants::new(), A, follower(2), 2, &[1]);
    assert_eq!(beyond, "only what is in the log is committed");
}

fn batch(term: u64, vote: Option<NodeId>, after: u64, last: LogId) -> Written {
    let durable = Durable { hard_state: HardState { term: Term(term), vote }, last };
    let terms = vec![last.term; (last.index.0 - after) as usize];
    Written { durable, after: Index(after), terms, reset: None }
}

#[test]
fn messages_sent_before_durability_are_violations() {
    let vote = |term| {
        Message::VoteResponse(VoteResponse {
            term: Term(term),
            granted: true,
            last: LogId::default(),
        })
    };
    let stand =
        Message::VoteRequest(VoteRequest { term: Term(2), last: at(0, 0), transfer: false });
    let outcome = AppendOutcome::Match(Index(5));
    let ack = Message::AppendResponse(AppendResponse { term: Term(2), outcome, recovering: None });
    const NAME: &str = "durability before answer";

    let mut seen = Invariants::new();
    seen.begin_write(A, batch(2, Some(B), 0, at(4, 1)));
    for message in [&vote(2), &stand, &ack] {
        assert_eq!(violated(seen.clone().check_message(A, B, message)), NAME);
    }
    assert_eq!(violated(seen.finish_write(A)), "nothing");
    assert_eq!(violated(seen.check_message(A, B, &vote(2))), "nothing");
    assert_eq!(violated(seen.check_message(A, B, &stand)), "nothing");
    assert_eq!(violated(seen.check_message(A, B, &ack)), NAME);
    assert_eq!(violated(seen.clone().check_message(A, C, &vote(2))), "one vote in a term");
    seen.begin_write(A, batch(2, Some(B), 4, at(5, 2)));
    assert_eq!(violated(seen.finish_write(A)), "nothing");
    assert_eq!(violated(seen.check_message(A, B, &ack)), "nothing");
}

#[test]
fn short_or_unexpected_recovered_log_is_a_violation() {
    const NAME: &str = "durability before acknowledgement";
    let log = |last: u64| LogIdRange::of_term(at(0, 0), Term(1), Index(last));
    let state = |term| HardState { term: Term(term), vote: None };
    let mut seen = Invariants::new();
    seen.begin_write(A, batch(1, None, 0, at(3, 1)));
    assert_eq!(violated(seen.finish_write(A)), "nothing");
    seen.begin_write(A, batch(2, None, 3, at(6, 1)));
    assert_eq!(violated(seen.clone().check_recovery(A, state(1), &log(3))), "nothing");
    assert_eq!(violated(seen.clone().check_recovery(A, state(2), &log(6))), "nothing");
    assert_eq!(violated(seen.clone().check_recovery(A, state(1), &log(2))), NAME);
    assert_eq!(violated(seen.clone().check_recovery(A, state(2), &log(5))), NAME);
    assert_eq!(violated(seen.clone().check_recovery(A, state(0), &log(3))), NAME);
}

#[test]
fn recovered_log_with_other_entries_is_a_violation() {
    let state = HardState { term: Term(2), vote: None };
    let mut seen = Invariants::new();
    seen.begin_write(A, batch(2, None, 0, at(2, 1)));
    assert_eq!(violated(seen.finish_write(A)), "nothing");
    seen.begin_write(A, batch(2, None, 2, at(4, 2)));
    assert_eq!(violated(seen.finish_write(A)), "nothing");
    let log = |second_from: u64| LogIdRange {
        prev: at(0, 0),
        last: Index(4),
        first_term: Term(1),
        term_starts: vec![TermStart { term: Term(2), first: Index(second_from) }],
    };
    let (right, wrong) = (log(3), log(2));
    const ON_DISK: &str = "what is durable is on the disk";
    assert_eq!(violated(seen.check_disk(A, state, &right)), "nothing");
    assert_eq!(violated(seen.check_disk(A, state, &wrong)), ON_DISK);
    let short = LogIdRange::of_term(at(0, 0), Term(1), Index(2));
    assert_eq!(violated(seen.check_disk(A, state, &short)), ON_DISK);
    let voted = HardState { term: Term(2), vote: Some(A) };
    assert_eq!(violated(seen.check_disk(A, voted, &right)), ON_DISK);
    const RECOVERED: &str = "durability before acknowledgement";
    assert_eq!(violated(seen.clone().check_recovery(A, state, &right)), "nothing");
    assert_eq!(violated(seen.check_recovery(A, state, &wrong)), RECOVERED);
}

/// The log has reported a lack of space although it has written the batch.
#[test]
fn a_batch_in_flight_is_recovered_completely_or_not_at_all() {
    let state = HardState { term: Term(1), vote: None };
    let mut seen = Invariants::new();
    seen.begin_write(A, batch(1, None, 0, at(2, 1)));
    assert_eq!(violated(seen.finish_write(A)), "nothing");
    seen.begin_write(A, batch(1, None, 2, at(4, 1)));
    let log = |last, term| LogIdRange::of_term(at(0, 0), Term(term), Index(last));
    for last in [2, 4] {
        assert_eq!(violated(seen.check_disk(A, state, &log(last, 1))), "nothing", "up to {last}");
    }
    for log in [log(1, 1), log(3, 1), log(5, 1), log(4, 2)] {
        assert_eq!(violated(seen.check_disk(A, state, &log)), "what is durable is on the disk");
    }
}

/// Three members. Two have persisted three entries, and one of these has applied them.
fn acknowledged_by_two() -> Invariants {
    let mut seen = Invariants::of(&[A, B, C]);
    for member in [A, B] {
        seen.begin_write(member, batch(1, None, 0, at(3, 1)));
        assert_eq!(violated(seen.finish_write(member)), "nothing");
    }
    for index in 1..=3 {
        assert_eq!(violated(seen.check_applied(A, command(index, 7, index), false)), "nothing");
        let proposal_id = ProposalId { boot_id: 9, sequence: index };
        assert_eq!(violated(seen.check_acknowledged(proposal_id)), "nothing");
    }
    seen
}

const ON_QUORUM: &str = "what is acknowledged is on a quorum of disks";

#[test]
fn acknowledging_without_a_durable_quorum_is_a_violation() {
    let mut seen = acknowledged_by_two();
    seen.begin_write(A, batch(1, None, 3, at(4, 1)));
    assert_eq!(violated(seen.finish_write(A)), "nothing");
    seen.begin_write(B, batch(1, None, 3, at(4, 1)));
    assert_eq!(violated(seen.check_applied(A, command(4, 7, 4), false)), "nothing");
    let proposal_id = ProposalId { boot_id: 9, sequence: 4 };
    assert_eq!(
        violated(seen.clone().check_acknowledged(proposal_id)),
        ON_QUORUM,
        "B has not written it"
    );
    assert_eq!(violated(seen.finish_write(B)), "nothing");
    assert_eq!(violated(seen.check_acknowledged(proposal_id)), "nothing");
}

#[test]
fn overwriting_an_acknowledged_entry_is_a_violation() {
    let mut seen = acknowledged_by_two();
    seen.begin_write(C, batch(2, None, 0, at(1, 2)));
    assert_eq!(violated(seen.finish_write(C)), "nothing", "it held none of them");
    let mut other = seen.clone();
    seen.begin_write(B, batch(2, None, 1, at(3, 1)));
    assert_eq!(violated(seen.finish_write(B)), "nothing", "the same again is no loss");
    seen.begin_write(B, batch(2, None, 2, at(3, 2)));
    assert_eq!(violated(seen.finish_write(B)), ON_QUORUM);
    other.corrupted(C);
    other.begin_write(B, batch(2, None, 2, at(3, 2)));
    assert_eq!(violated(other.finish_write(B)), "nothing", "what C's disk lost may have been it");
}

fn command(index: u64, crc: u32, sequence: u64) -> AppliedCommand {
    AppliedCommand {
        log_id: at(index, 1),
        payload_crc: crc,
        time_ms: 0,
        proposal_id: ProposalId { boot_id: 9, sequence },
        digest: 0,
    }
}

#[test]
fn repeated_or_different_application_is_a_violation() {
    let mut seen = Invariants::new();
    assert_eq!(violated(seen.check_applied(A, command(1, 7, 1), false)), "nothing");
    assert_eq!(violated(seen.check_applied(B, command(1, 7, 1), false)), "nothing");
    assert_eq!(
        violated(seen.check_applied(B, command(1, 7, 1), false)),
        "entries are applied in order"
    );
    assert_eq!(violated(seen.check_applied(C, command(1, 8, 1), false)), "state machine safety");
    let twice = violated(seen.check_applied(A, command(2, 7, 1), false));
    assert_eq!(twice, "a proposal happens at most once");
    let proposal_id = ProposalId { boot_id: 9, sequence: 3 };
    assert_eq!(
        violated(seen.check_acknowledged(proposal_id)),
        "only what is applied is acknowledged"
    );
    assert_eq!(violated(seen.check_rejected(proposal_id)), "nothing");
    let refused = violated(seen.check_applied(A, command(3, 7, 3), false));
    assert_eq!(refused, "a refused proposal never happens");
    assert_eq!(violated(seen.check_acknowledged(proposal_id)), "nothing");
    assert_eq!(violated(seen.check_rejected(proposal_id)), "a refused proposal never happens");
}

#[test]
fn different_hashes_at_one_index_are_a_violation() {
    let mut seen = Invariants::new();
    assert_eq!(violated(seen.check_hash(A, Index(5), 1)), "nothing");
    assert_eq!(violated(seen.check_hash(B, Index(6), 2)), "nothing");
    assert_eq!(violated(seen.check_hash(C, Index(5), 3)), "members are equal at equal indexes");
}

#[test]
fn digests_of_diverged_members_are_not_compared() {
    let with = |digest: u64| AppliedCommand { digest, ..command(1, 7, 1) };
    let mut seen = Invariants::of(&[A, B, C]);
    assert_eq!(violated(seen.check_applied(A, with(9), true)), "nothing");
    assert_eq!(violated(seen.check_applied(B, with(5), false)), "nothing");
    assert_eq!(violated(seen.check_applied(C, with(9), false)), "state machine safety");
    let mut seen = Invariants::of(&[A, B, C]);
    assert_eq!(violated(seen.check_applied(B, with(5), false)), "nothing");
    assert_eq!(violated(seen.check_applied(A, with(9), true)), "nothing");
    let other = AppliedCommand { payload_crc: 8, ..with(9) };
    assert_eq!(violated(seen.check_applied(C, other, true)), "state machine safety");
    assert!(!seen.is_the_hash(Index(1), 3));
    assert_eq!(violated(seen.check_hash(B, Index(1), 3)), "nothing");
    assert!(seen.is_the_hash(Index(1), 3) && !seen.is_the_hash(Index(1), 4));
}

#[test]
fn no_guarantee_holds_once_a_member_leads_again_in_a_term_that_it_has_forgotten() {
    let mut seen = Invariants::of(&[A, B, C]);
    assert_eq!(stand(&mut seen, A, leader(2), 0, &[1]), "nothing");
    seen.rolled_back(A);
    assert_eq!(seen.led_by_copies(), None);
    assert_eq!(stand(&mut seen, A, leader(2), 0, &[1]), "nothing");
    assert_eq!(seen.led_by_copies(), Some(Term(2)));
}

/// The state machine has installed a snapshot, and the start completes the reset of the log.
#[test]
fn a_vote_in_flight_may_survive_a_crash_during_the_installation_of_a_snapshot() {
    let mut seen = Invariants::new();
    assert_eq!(stand(&mut seen, B, follower(1), 3, &[1, 1, 1]), "nothing");
    seen.begin_write(A, batch(2, Some(B), 0, at(0, 0)));
    let log = LogIdRange::of_term(at(3, 1), Term(1), Index(3));
    let recover = |candidate| {
        let hard_state = HardState { term: Term(2), vote: Some(candidate) };
        violated(seen.clone().check_recovery(A, hard_state, &log))
    };
    assert_eq!(recover(B), "nothing");
    assert_eq!(recover(C), "durability before acknowledgement");
}
