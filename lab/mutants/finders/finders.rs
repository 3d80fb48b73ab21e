//! The checks of this project, as finders of mutants, the cheapest first.

use std::panic::{AssertUnwindSafe, catch_unwind};

use jangada_raft::{Configuration, NodeId};
use jangada_sim::checker::{Bounds, Next, Opening, Options, check};
use jangada_sim::faults::{FAULTS, Fault};
use jangada_sim::run::plan::{FaultPlan, Plan};
use jangada_sim::run::scenario::{CoreScenario, Scenario, SessionsScenario, TallyScenario};
use jangada_sim::run::seed::Seed;
use jangada_sim_etcd::worlds::StoreScenario;
use jangada_sim_sharded::{ShardedScenario, histories as sharded};

use crate::cluster::machines::{Streamed, Whole};
use crate::harness::schedule::{Random, run_with_joiners as run_schedule};
use crate::store_harness;
use crate::{corruption_points, crash_points, histories, leftovers, operators, transfers};

/// How many characters of a check's message are kept.
const MESSAGE_CHARS_MAX: usize = 400;

/// How many simulated microseconds a seed of the full worlds and of the core world lasts.
const WORLD_US: u64 = 10_000_000;

/// How many states the model checker visits within each of its bounds.
const STATES_MAX: u64 = 200_000;

/// A check that looks for bugs, and returns the message of the first failure.
pub(crate) enum Finder {
    /// Tries one seed. Returns the message of the check if it fails.
    Seeds(fn(u64) -> Option<String>),
    /// Tries all states, and counts them.
    States(fn(&mut u64) -> Option<String>),
}

/// The finders by the names that `mutants.yaml` uses.
pub(crate) const FINDERS: [(&str, Finder); 19] = [
    ("random schedules", Finder::Seeds(random_schedule)),
    ("core world", Finder::Seeds(core_world)),
    ("model checker", Finder::States(model_checker)),
    ("crash points", Finder::States(log_crashes)),
    ("failing syncs", Finder::States(failing_syncs)),
    ("corruption points", Finder::States(corrupt_logs)),
    ("recycled segments", Finder::States(recycled_segments)),
    ("member histories", Finder::States(member_histories)),
    ("snapshot transfers", Finder::States(snapshot_transfers)),
    ("store histories", Finder::States(store_histories)),
    ("store watchers", Finder::Seeds(store_watchers)),
    ("store copies", Finder::Seeds(store_copies)),
    ("tally world", Finder::Seeds(tally_world)),
    ("tally world with late messages", Finder::Seeds(tally_world_with_late_messages)),
    ("sessions world", Finder::Seeds(sessions_world)),
    ("store world", Finder::Seeds(store_world)),
    ("store world with slow syncs", Finder::Seeds(store_world_with_slow_syncs)),
    ("sharded histories", Finder::States(sharded_histories)),
    ("sharded world", Finder::Seeds(sharded_world)),
];

fn random_schedule(seed: u64) -> Option<String> {
    let (cluster, joiners) = (cluster(seed), joiners(seed));
    let random = Random::of_seed(seed);
    catch_panic(|| drop(run_schedule(random, &cluster, joiners, 1_500)))
}

/// The consensus module in its own world, compared with the specification.
fn core_world(seed: u64) -> Option<String> {
    world(&CoreScenario, if seed % 4 == 3 { 5 } else { 3 }, seed)
}

fn log_crashes(states: &mut u64) -> Option<String> {
    let mut tally = crash_points::Tally::default();
    let message = catch_panic(|| {
        crash_points::groups::interrupted_rewrite(&mut tally);
        crash_points::short_histories(&mut tally);
        crash_points::released_segments(&mut tally);
        crash_points::corrupted_histories(&mut tally);
        crash_points::chosen_histories(&mut tally);
        crash_points::groups::random_histories(25, &mut tally);
    });
    *states = tally.states;
    message
}

fn failing_syncs(states: &mut u64) -> Option<String> {
    *states = 1;
    catch_panic(|| assert!(crash_points::failed_syncs() > 0, "a failed sync ends the log's work"))
}

fn corrupt_logs(states: &mut u64) -> Option<String> {
    catch_panic(|| {
        corruption_points::lost_votes(states);
        corruption_points::each_lost_sector(states);
        corruption_points::each_way_back(states);
        crash_points::groups::each_lost_sector(states);
        corruption_points::each_flipped_bit(states);
    })
}

/// Old bytes after the log's end.
fn recycled_segments(states: &mut u64) -> Option<String> {
    catch_panic(|| leftovers::behind_the_end(states))
}

fn member_histories(states: &mut u64) -> Option<String> {
    *states = 9;
    catch_panic(|| {
        histories::a_response_to_an_earlier_process_completes_no_read();
        histories::entries_read_for_an_earlier_send_credit_are_not_sent();
        histories::a_durable_entry_can_be_overwritten_before_it_is_committed();
        histories::a_leader_names_the_recovery_target_once_the_others_have_committed_it();
        histories::the_log_is_purged_up_to_the_persisted_state();
        operators::an_admin_request_waits_for_a_leader_and_is_sent_once();
        operators::a_membership_change_completes_once_it_is_applied_locally();
        operators::the_leader_responds_once_the_change_is_final_and_disconnects_removed_members();
        operators::a_change_based_on_an_outdated_membership_is_rejected();
    })
}

/// Snapshots for a member that lacks purged entries and crashes at any point.
fn snapshot_transfers(states: &mut u64) -> Option<String> {
    *states = 2;
    catch_panic(|| {
        transfers::catches_up::<Streamed>();
        transfers::catches_up::<Whole>();
        transfers::crash_points::<Streamed>();
    })
}

fn store_histories(states: &mut u64) -> Option<String> {
    *states = 9;
    catch_panic(|| {
        store_harness::histories::the_engine_waits_for_the_log();
        store_harness::leases::a_deposed_leader_ends_no_lease();
        store_harness::leases::a_deleted_key_leaves_its_lease();
        store_harness::users::what_is_not_permitted_is_refused();
    })
}

fn store_watchers(seed: u64) -> Option<String> {
    catch_panic(|| store_harness::watching::run(seed, true))
}

/// The store alone, with restarts and copies.
fn store_copies(seed: u64) -> Option<String> {
    catch_panic(|| store_harness::histories::run(seed))
}

fn tally_world(seed: u64) -> Option<String> {
    world(&TallyScenario, if seed % 8 == 7 { 5 } else { 3 }, seed)
}

/// Links are slow at times, and one message in twenty arrives again later. No connection ends, so
/// each late response reaches the process that has asked.
fn tally_world_with_late_messages(seed: u64) -> Option<String> {
    let given = vec![(Fault::LinkSlow, 30_000), (Fault::MessageDuplicated, 50_000)];
    let faults = FaultPlan { drawn: Vec::new(), given };
    failure_of(&TallyScenario, &Plan { faults, ..plan(3, seed) })
}

fn sessions_world(seed: u64) -> Option<String> {
    world(&SessionsScenario, 3, seed)
}

fn store_world(seed: u64) -> Option<String> {
    world(&StoreScenario, 3, seed)
}

/// One sync in twenty is slow, and nothing else fails. A read needs no sync, so it often overtakes
/// an entry that was proposed before it.
fn store_world_with_slow_syncs(seed: u64) -> Option<String> {
    let faults = FaultPlan { drawn: Vec::new(), given: vec![(Fault::SyncSlow, 50_000)] };
    failure_of(&StoreScenario, &Plan { faults, ..plan(3, seed) })
}

/// Scripted splits, removals and losses on hosts with many groups.
fn sharded_histories(states: &mut u64) -> Option<String> {
    let histories = [
        sharded::split_keeps_the_member_that_a_message_has_created,
        sharded::split_does_not_revive_a_member_that_was_removed,
        sharded::host_whose_snapshot_skips_a_split_gets_both_groups,
        sharded::removed_member_does_not_end_the_wait_of_a_split,
        sharded::empty_member_remembers_its_vote_after_a_power_loss,
        sharded::new_group_has_a_leader_soon_although_its_first_campaign_fails,
        sharded::old_group_serves_no_key_that_the_new_group_has_written,
        sharded::member_that_missed_its_removal_goes_although_its_peers_are_gone,
        sharded::removed_member_does_not_block_its_successor_on_the_same_host,
        sharded::snapshot_for_a_removed_member_does_not_delay_the_next,
        sharded::groups_are_created_and_moved_during_an_upgrade,
        sharded::session_of_one_half_is_refused_by_the_other,
        sharded::balancer_passes_over_a_member_that_is_still_applying,
        sharded::blocked_leader_is_visible_and_can_be_moved_away,
        sharded::forced_range_does_not_serve_the_keys_of_a_split_that_it_missed,
        sharded::forced_range_takes_back_the_keys_of_a_lost_half,
        sharded::the_most_complete_replica_is_forced,
        sharded::backup_from_a_replica_that_lags_has_the_newest_write,
        sharded::deletion_waits_for_a_range_without_a_quorum,
        sharded::range_that_returns_serves_only_before_its_deletion_ends,
        sharded::backup_that_meets_a_split_on_the_worker_fails,
        sharded::learner_of_a_deposed_leader_goes_with_its_group,
        sharded::forced_range_applies_a_split_that_was_overwritten,
        sharded::host_without_a_vote_shows_that_the_directory_has_no_leader,
        sharded::replica_that_missed_a_move_is_forced,
        sharded::learner_of_a_deposed_leader_is_forced,
        sharded::range_with_a_leader_is_not_forced,
        sharded::command_that_a_forced_range_has_forgotten_stays_in_doubt,
        sharded::fencing_tokens_rise_across_a_force_and_two_restores,
        sharded::forced_directory_adopts_a_shard_that_it_has_missed,
        sharded::forced_directory_ignores_a_deletion_that_was_overwritten,
        sharded::recovery_gives_up_no_running_host_that_the_asked_one_has_missed,
    ];
    histories.into_iter().find_map(|history| {
        *states += 1;
        history().err().map(|report| truncate(&report))
    })
}

/// The seed draws the number of hosts.
fn sharded_world(seed: u64) -> Option<String> {
    world(&ShardedScenario, 3, seed)
}

/// The initial configuration for a seed: mostly three or five voters, sometimes a single voter, a
/// joint configuration, or learners.
fn cluster(seed: u64) -> Configuration {
    let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
    match seed % 8 {
        0..=2 => Configuration::of_voters((1..=3).map(NodeId)),
        3 | 4 => Configuration::of_voters((1..=5).map(NodeId)),
        5 => Configuration::of_voters([NodeId(1)]),
        6 => Configuration {
            voters: ids(&[1, 2, 3]),
            outgoing: ids(&[3, 4, 5]),
            learners: ids(&[6]),
            ..Configuration::default()
        },
        _ => Configuration {
            voters: ids(&[1, 2, 3]),
            learners: ids(&[4, 5]),
            ..Configuration::default()
        },
    }
}

/// How many more members that cluster has, which may join. Without any, the membership does not
/// change.
fn joiners(seed: u64) -> u64 {
    match seed % 8 {
        1 | 2 => 3,
        5 => seed / 8 % 3,
        _ => 0,
    }
}

/// All states within small bounds, up to a limit for each.
fn model_checker(states: &mut u64) -> Option<String> {
    let base = Bounds::of_voters(3);
    let follower_read = Bounds {
        opening: Opening::Led,
        terms_max: 2,
        quiets_max: 1,
        follower_reads_max: 1,
        in_flight_max: 3,
        ..base.clone()
    };
    let scopes = [
        // Elections: a crash at any point, a message lost or duplicated.
        Bounds {
            terms_max: 2,
            elections_max: 2,
            crashes_max: 1,
            duplicates_max: 1,
            faults_max: 1,
            ..base.clone()
        },
        // Replication: a leader and its successor, and logs that diverge.
        Bounds {
            opening: Opening::Led,
            terms_max: 2,
            elections_max: 1,
            quiets_max: 2,
            heartbeats_max: 1,
            proposals_max: 1,
            crashes_max: 1,
            losses_max: 1,
            faults_max: 1,
            ..base.clone()
        },
        // Reads: a leader that may be deposed while it confirms its leadership.
        Bounds {
            opening: Opening::Led,
            terms_max: 2,
            elections_max: 1,
            quiets_max: 2,
            heartbeats_max: 1,
            proposals_max: 1,
            reads_max: 2,
            duplicates_max: 1,
            faults_max: 1,
            ..base.clone()
        },
        // A member that forgets its vote for the leader's rival.
        Bounds {
            opening: Opening::Contested,
            terms_max: 2,
            elections_max: 0,
            heartbeats_max: 2,
            rollbacks_max: 1,
            faults_max: 1,
            in_flight_max: 3,
            ..base.clone()
        },
        // A member that loses entries, and recovers.
        Bounds {
            opening: Opening::Led,
            elections_max: 0,
            heartbeats_max: 2,
            crashes_max: 1,
            corruptions_max: 1,
            faults_max: 2,
            in_flight_max: 3,
            ..base.clone()
        },
        // A follower's read, which the leader may answer without a round.
        Bounds { proposals_max: 1, ..follower_read.clone() },
        Bounds {
            opening: Opening::Contested,
            elections_max: 0,
            images_max: 1,
            rollbacks_max: 1,
            faults_max: 1,
            ..follower_read.clone()
        },
        // A single voter.
        Bounds {
            proposals_max: 2,
            reads_max: 1,
            crashes_max: 1,
            faults_max: 1,
            elections_max: 2,
            terms_max: 2,
            ..Bounds::of_voters(1)
        },
    ];
    scopes.into_iter().find_map(|bounds| {
        let options = Options { states_max: STATES_MAX, ..Options::new(bounds) };
        let result = check(&options, |_| Next::Go);
        *states += match &result {
            Ok(report) => report.progress.states,
            Err(found) => found.progress.states,
        };
        result.err().map(|found| truncate(&found.violation.to_string()))
    })
}

/// A run with every kind of fault.
fn plan(members: u64, seed: u64) -> Plan {
    Plan {
        seed: Seed::Number(seed),
        members,
        duration_us: WORLD_US,
        faults: FaultPlan::drawn_of(FAULTS.to_vec()),
        ..Plan::default()
    }
}

fn world(scenario: &dyn Scenario, members: u64, seed: u64) -> Option<String> {
    failure_of(scenario, &plan(members, seed))
}

fn failure_of(scenario: &dyn Scenario, plan: &Plan) -> Option<String> {
    scenario.run(plan).err().map(|failure| truncate(&failure.reason))
}

/// The message of a check that has stopped.
fn catch_panic(check: impl FnOnce()) -> Option<String> {
    let panic = catch_unwind(AssertUnwindSafe(check)).err()?;
    let text = panic.downcast_ref::<String>().cloned();
    let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
    Some(truncate(&text.unwrap_or_else(|| "a panic without a text".to_owned())))
}

fn truncate(text: &str) -> String {
    text.chars().take(MESSAGE_CHARS_MAX).collect()
}
