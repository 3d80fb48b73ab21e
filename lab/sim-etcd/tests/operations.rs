//! Tests each of the operator's actions separately. It must take place, and all invariants must
//! hold.

use jangada_sim::Seed;
use jangada_sim::faults::Fault;
use jangada_sim::run::plan::{FaultPlan, Plan};
use jangada_sim::run::scenario::Scenario;
use jangada_sim::run::sweep::{Next, Progress, SweepOptions, sweep};
use jangada_sim_etcd::worlds::OperatorScenario;

/// Runs some seeds, or those that `JANGADA_SIM_SEED` and `JANGADA_SIM_SEEDS` select.
fn simulate(seeds: u64, faults: &str) -> Progress {
    let asked = |name: &str| std::env::var(name).ok().and_then(|number| number.parse().ok());
    let faults: FaultPlan = faults.parse().expect("these faults exist");
    let scenario: &dyn Scenario = &OperatorScenario;
    let options = SweepOptions {
        plan: Plan {
            seed: Seed::Number(asked("JANGADA_SIM_SEED").unwrap_or(0)),
            faults,
            ..Plan::default()
        },
        seeds_max: asked("JANGADA_SIM_SEEDS").unwrap_or(seeds),
        worlds: vec![scenario],
        threads: 1,
    };
    sweep(&options, |_| Next::Seed).unwrap_or_else(|failed| panic!("{failed}"))
}

#[test]
fn peers_recognise_clones_and_older_images() {
    let faults = "member-cloned=0.003,disk-rolled-back=0.003,member-restarted=0.01";
    let held = simulate(8, faults);
    assert!(held.faults.of(Fault::MemberCloned) > 0 && held.faults.of(Fault::DiskRolledBack) > 0);
    assert!(held.operator_actions.copies_ended > 0, "{}", held.operator_actions);
}

/// The simulator fails a run in which a member leads on an empty disk.
#[test]
fn members_without_their_volumes_begin_no_cluster() {
    let held = simulate(4, "volumes-missing=0.01,member-restarted=0.01");
    assert!(held.faults.of(Fault::VolumesMissing) > 0);
}

/// The simulator fails a run in which such a member stops, or is still recovering at the end.
#[test]
fn a_member_on_an_older_image_recovers() {
    let held = simulate(8, "disk-rolled-back=0.005,member-restarted=0.01");
    assert!(held.operator_actions.rollbacks_noticed > 0, "{}", held.operator_actions);
    assert_eq!(held.operator_actions.copies_ended, 0);
}

#[test]
fn a_forced_cluster_keeps_what_its_member_held() {
    let held = simulate(8, "cluster-forced=0.003,membership-requested=0.02");
    assert!(held.faults.of(Fault::ClusterForced) > 1, "{}", held.faults);
    assert!(
        held.operator_actions.removed > 0,
        "no member that was given up came back: {}",
        held.operator_actions
    );
}

#[test]
fn a_restored_cluster_keeps_what_the_backup_held() {
    let held = simulate(4, "backup-restored=0.005,process-killed=0.005");
    assert!(held.faults.of(Fault::BackupRestored) > 0, "{}", held.faults);
}

#[test]
fn members_are_listed_where_they_have_moved() {
    let held = simulate(8, "address-changed=0.01,process-killed=0.005");
    assert!(held.faults.of(Fault::AddressChanged) > 8, "{}", held.faults);
}

#[test]
fn a_frozen_cluster_serves_reads_and_a_bulk_load_waits() {
    let held = simulate(4, "alarm-raised=0.005,bulk-loaded=0.005,member-restarted=0.005");
    assert!(held.faults.of(Fault::AlarmRaised) > 0 && held.faults.of(Fault::BulkLoaded) > 0);
}

#[test]
fn every_seed_holds_with_random_operator_actions() {
    simulate(12, "all");
}
