use super::*;

fn seed(seed: u64, members: u64, duration_us: u64) -> CoreReport {
    let mut choices = Choices::of_seed(seed);
    let rates = FaultRates::swarm(&mut choices, &CORE_FAULTS);
    let options = CoreOptions { members, rates, lines_max: 0, ..CoreOptions::default() };
    run(options, choices, duration_us).unwrap_or_else(|failure| panic!("seed {seed}: {failure}"))
}

#[test]
fn without_faults_every_command_is_acknowledged_under_one_leader() {
    let options = CoreOptions::default();
    let report = run(options, Choices::of_seed(1), 60_000_000).expect("it holds");
    assert_eq!(report.elections, 1);
    assert_eq!(report.faults.total(), 0);
    assert!((5_000..7_000).contains(&report.acknowledged), "{report:?}");
    assert!((200..400).contains(&report.reads), "{report:?}");
}

#[test]
fn same_seed_gives_same_core_trace() {
    let one = seed(3, 3, 20_000_000);
    assert_eq!(one, seed(3, 3, 20_000_000));
    assert_ne!(one.trace_hash, seed(4, 3, 20_000_000).trace_hash);
}

/// If the seeds miss one of these coverage marks, the simulation is too lenient. Late completions
/// are absent, because writes complete in order here.
const DEMANDED: [&str; 24] = [
    "aba_persisted_after_overwrite",
    "answer_of_older_term_ignored",
    "answer_to_former_leader_ignored",
    "append_from_suspect_ignored",
    "append_from_suspect_taken_without_trust",
    "piggybacked_commit_not_acknowledged",
    "conflicting_suffix_dropped",
    "fast_election_retries_exhausted",
    "fast_election_timer_ignored",
    "late_prevote_ignored",
    "late_vote_ignored",
    "log_reset",
    "leader_without_quorum_steps_down",
    "older_term_not_committed_by_counting",
    "empty_append_requests_response",
    "peer_up_cancels_fast_election",
    "proposal_refused_as_busy",
    "read_waits_for_own_term_commit",
    "recovered",
    "recovery_begun",
    "stale_match_ignored",
    "stale_rejection_ignored",
    "stickiness_withholds_pre_vote",
    "stickiness_withholds_vote",
];

#[test]
fn seeds_pass_and_cover_every_fault_and_mark() {
    let mut marks = BTreeSet::new();
    let mut faults = FaultCounts::default();
    for number in 0..80 {
        let members = if number % 4 == 3 { 5 } else { 3 };
        let report = seed(number, members, 20_000_000);
        faults.add(&report.faults);
        marks.extend(report.marks);
    }
    let absent: Vec<Fault> =
        CORE_FAULTS.into_iter().filter(|fault| faults.of(*fault) == 0).collect();
    assert_eq!(absent, [], "{faults}");
    let missing: Vec<_> = DEMANDED.iter().filter(|mark| !marks.contains(**mark)).collect();
    assert!(
        !jangada_raft::marks::ARE_RECORDED || missing.is_empty(),
        "no seed reaches {missing:?}"
    );
}

const CHANGES_DEMANDED: [&str; 8] = [
    "configuration_rolled_back",
    "departed_member_released",
    "learners_caught_up",
    "removed_leader_transfers_leadership",
    "unreachable_learners_skipped",
    "timeout_now_handled",
    "redundant_transfer_ignored",
    "transfer_aborted",
];

#[test]
fn membership_changes_pass_and_settle() {
    let mut marks = BTreeSet::new();
    for number in 0..60 {
        let mut choices = Choices::of_seed(number);
        let options = CoreOptions {
            members: if number % 4 == 3 { 1 } else { 3 },
            joiners: 2,
            changes_per_minute: 40,
            transfers_per_minute: 30,
            rates: FaultRates::swarm(&mut choices, &CORE_FAULTS),
            ..CoreOptions::default()
        };
        let report = run(options, choices, 20_000_000)
            .unwrap_or_else(|failure| panic!("seed {number}: {failure}"));
        marks.extend(report.marks);
    }
    let missing: Vec<_> = CHANGES_DEMANDED.iter().filter(|mark| !marks.contains(**mark)).collect();
    assert!(
        !jangada_raft::marks::ARE_RECORDED || missing.is_empty(),
        "no seed reaches {missing:?}"
    );
}

#[test]
fn single_member_and_even_clusters_pass() {
    for number in 0..4 {
        seed(number, 1, 10_000_000);
        seed(number, 4, 10_000_000);
    }
}

fn quiet() -> CoreWorld {
    let mut world = CoreWorld::new(CoreOptions::default(), Choices::of_seed(7));
    while let Some(event) = world.queue.pop_until(5 * ELECTION_US) {
        world.handle_event(event).expect("nothing goes wrong");
    }
    world
}

#[test]
fn lost_durable_state_is_a_violation() {
    let mut world = quiet();
    let member = NodeId(2);
    world.node(member).end(node::Lost::Unwritten);
    world.node(member).disk = node::Disk::default();
    let violation = world.start_member(member).expect_err("the disk was emptied");
    assert_eq!(violation.invariant, "what is durable survives a crash (figure 2)");
}

#[test]
fn failure_to_elect_a_leader_is_a_violation() {
    let mut world = quiet();
    world.stop_faults();
    let members: Vec<NodeId> = world.members().collect();
    for (from, to) in members.iter().flat_map(|from| members.iter().map(move |to| (from, to))) {
        world.network.cut(*from, *to);
    }
    let leader = world.presumed_leader;
    world.node(leader).end(node::Lost::Unwritten);
    world.start_member(leader).expect("its disk holds what it should");
    let violation = world.settle().expect_err("all links are cut");
    assert_eq!(violation.invariant, "once faults stop, a leader comes");
}

#[test]
fn member_that_stays_down_is_a_violation() {
    let mut world = quiet();
    world.stop_faults();
    let down = NodeId(world.presumed_leader.0 % 3 + 1);
    world.node(down).end(node::Lost::Unwritten);
    let violation = world.settle().expect_err("not all members have everything");
    assert_eq!(violation.invariant, "once faults stop, a leader comes");
}
