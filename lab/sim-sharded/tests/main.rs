//! The world `sharded`: a few seeds, and the scripted runs.

mod guide;

use jangada_sim::run::sweep::Next;
use jangada_sim::{FaultPlan, Plan, Scenario, Seed, SweepOptions, sweep};
use jangada_sim_sharded::{HAPPENED, ShardedScenario};

#[test]
fn groups_split_and_move_safely_while_hosts_crash() {
    let faults = "power-lost=0.004,crash-at-worst=0.005,crash-in-operation=0.004,partition=0.01,\
                  machine-slow=0.0003,disk-full=0.001,connection-reset=0.001,name-lost=0.5,\
                  member-restarted=0.005";
    let faults: FaultPlan = faults.parse().expect("known faults");
    let options = SweepOptions {
        plan: Plan { faults, ..Plan::default() },
        seeds_max: 4,
        worlds: vec![&ShardedScenario],
        threads: 1,
    };
    let progress = sweep(&options, |_| Next::Seed).unwrap_or_else(|failed| panic!("{failed}"));
    assert!(progress.requests > 0);
    for what in [
        "splits",
        "moves",
        "removals",
        "deletions",
        "saves",
        "snapshots installed",
        "rewrites",
        "actions of the balancer",
        "shards created",
        "shards deleted",
        "backups",
        "shards restored",
        "hosts removed",
        "creations and deletions given up",
        "responses lost",
        "hosts joined",
        "upgrades completed",
        "downgrades",
        "crashes",
        "crashes after a step of a split or removal",
    ] {
        let counts = &progress.counts;
        assert!(counts.contains_key(&[HAPPENED, what, "all"]), "no {what} in {counts:?}");
    }
}

#[test]
fn a_run_is_the_same_with_a_timeline_and_with_given_rates_and_hosts() {
    let drawn = Plan { seed: Seed::Number(4), duration_us: 2_000_000, ..Plan::default() };
    let faults = FaultPlan::of_rates(&ShardedScenario.rates(&drawn));
    let members = ShardedScenario.members(&drawn);
    let given = Plan { faults, members, lines_max: 1, ..drawn.clone() };
    let run =
        |plan| ShardedScenario.run(&plan).unwrap_or_else(|failure| panic!("{}", failure.reason));
    assert_eq!(run(drawn), run(given));
}

/// Makes a test of each function of [`jangada_sim_sharded::histories`].
macro_rules! histories {
    ($($name:ident,)*) => { $(
        #[test]
        fn $name() {
            jangada_sim_sharded::histories::$name().unwrap_or_else(|report| panic!("{report}"));
        }
    )* };
}

histories! {
    split_keeps_the_member_that_a_message_has_created,
    split_does_not_revive_a_member_that_was_removed,
    host_whose_snapshot_skips_a_split_gets_both_groups,
    removed_member_does_not_end_the_wait_of_a_split,
    empty_member_remembers_its_vote_after_a_power_loss,
    split_survives_a_crash_after_each_of_its_steps,
    removal_survives_a_crash_after_each_of_its_steps,
    new_group_has_a_leader_soon_although_its_first_campaign_fails,
    old_group_serves_no_key_that_the_new_group_has_written,
    member_that_missed_its_removal_goes_although_its_peers_are_gone,
    removed_member_does_not_block_its_successor_on_the_same_host,
    snapshot_for_a_removed_member_does_not_delay_the_next,
    host_on_an_older_image_recovers_groups_that_it_has_forgotten,
    shards_serve_while_the_directory_has_no_quorum,
    deletion_waits_for_a_range_without_a_quorum,
    range_that_returns_serves_only_before_its_deletion_ends,
    drain_waits_for_a_move_that_is_planned_to_its_host,
    late_plan_moves_no_replica_to_a_drained_host,
    new_group_is_excused_if_one_of_its_two_voters_loses_its_disk,
    elections_are_the_same_with_and_without_the_fast_path,
    groups_are_created_and_moved_during_an_upgrade,
    completed_upgrade_outlasts_restarts,
    session_of_one_half_is_refused_by_the_other,
    watch_shows_the_new_group_of_a_split_in_doubt,
    balancer_passes_over_a_member_that_is_still_applying,
    blocked_leader_is_visible_and_can_be_moved_away,
    learner_of_a_deposed_leader_goes_with_its_group,
    host_without_a_vote_shows_that_the_directory_has_no_leader,
    backup_from_a_replica_that_lags_has_the_newest_write,
    backup_that_meets_a_split_on_the_worker_fails,
    forced_range_does_not_serve_the_keys_of_a_split_that_it_missed,
    forced_range_takes_back_the_keys_of_a_lost_half,
    loss_within_a_split_forces_both_halves,
    forced_range_applies_a_split_that_was_overwritten,
    the_most_complete_replica_is_forced,
    replica_that_missed_a_move_is_forced,
    learner_of_a_deposed_leader_is_forced,
    range_with_a_leader_is_not_forced,
    command_that_a_forced_range_has_forgotten_stays_in_doubt,
    keys_without_a_replica_are_reported_as_lost,
    directory_is_forced_through_a_host_that_was_down,
    recovery_gives_up_no_running_host_that_the_asked_one_has_missed,
    forced_directory_adopts_a_shard_that_it_has_missed,
    forced_directory_ignores_a_deletion_that_was_overwritten,
    fencing_tokens_rise_across_a_force_and_two_restores,
    reply_to_an_overwritten_entry_reaches_no_client,
    directory_outlasts_voters_that_die_one_after_the_other,
}
