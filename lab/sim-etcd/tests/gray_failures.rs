//! Runs many seeds with gray failures: stalled disks, faulty state machines, full disks, and
//! corruption during membership changes.

use jangada_etcd::errors::ApiError;
use jangada_sim::application::tally::TallyApplication;
use jangada_sim::clients::tally::TallyClients;
use jangada_sim::faults::Fault;
use jangada_sim::{Choices, FaultCounts, FaultRates, OperatorActions, Report, WorldOptions, run};
use jangada_sim_etcd::store::StoreApplication;
use jangada_sim_etcd::store_clients::{StoreClients, StoreLoad};
use jangada_sim_etcd::workload::coverage::Outcome;
use jangada_sim_etcd::workload::{Workload, WorkloadOptions};

fn options(rates: FaultRates, change: impl FnOnce(&mut jangada::raw::Options)) -> WorldOptions {
    let mut options = WorldOptions { rates, ..WorldOptions::default() };
    // Runs are short. Members purge their logs early to need snapshots, and send these in several
    // chunks.
    options.member.trailing_bytes_max = 4 << 10;
    options.member.snapshot_chunk_bytes = 500;
    change(&mut options.member);
    options
}

fn tally(seeds: u64, options: &WorldOptions) -> (OperatorActions, FaultCounts) {
    sum(seeds, |seed| {
        let mut clients = TallyClients::new(4);
        let (choices, options) = (Choices::of_seed(seed), options.clone());
        run(TallyApplication, options, choices, 10_000_000, &mut clients)
            .unwrap_or_else(|failure| panic!("seed {seed}: {failure}"))
    })
}

fn store(seeds: u64, options: &WorldOptions) -> (OperatorActions, FaultCounts) {
    let load = StoreLoad { clients: 4, ..StoreLoad::default() };
    sum(seeds, |seed| store_under(&load, seed, options))
}

fn store_under(load: &StoreLoad, seed: u64, options: &WorldOptions) -> Report {
    let mut clients = StoreClients::new(load.clone());
    let (choices, options) = (Choices::of_seed(seed), options.clone());
    run(StoreApplication, options, choices, 8_000_000, &mut clients)
        .unwrap_or_else(|failure| panic!("seed {seed}: {failure}"))
}

fn sum(seeds: u64, run: impl Fn(u64) -> Report) -> (OperatorActions, FaultCounts) {
    let (mut operator_actions, mut faults) = (OperatorActions::default(), FaultCounts::default());
    for seed in 0..seeds {
        let report = run(seed);
        operator_actions.add(report.operator_actions);
        faults.add(&report.faults);
    }
    println!("{operator_actions}; {faults}");
    (operator_actions, faults)
}

#[test]
fn a_stalled_disk_makes_a_leader_step_down_and_its_process_exit() {
    let rates = FaultRates::none().with(Fault::DiskStalled, 8_000);
    let patience_us = 3_000_000;
    let options = options(rates, |member| member.stall_abort_us = patience_us);
    let (operator_actions, faults) = tally(8, &options);
    assert!(faults.of(Fault::DiskStalled) > 5, "{faults}");
    assert!(
        operator_actions.stalled_leaders > 2 && operator_actions.aborted > 2,
        "{operator_actions}"
    );
}

#[test]
fn a_diverged_state_machine_is_detected_and_repaired() {
    let rates = FaultRates::none().with(Fault::MachineErred, 20_000).with(Fault::PowerLost, 4_000);
    let options = options(rates, |_| {});
    for (operator_actions, faults) in [tally(5, &options), store(4, &options)] {
        assert!(faults.of(Fault::MachineErred) > 3, "{faults}");
        assert!(
            operator_actions.quarantined > 2 && operator_actions.brought_back > 2,
            "{operator_actions}"
        );
    }
}

#[test]
fn a_full_disk_rejects_no_write_at_other_members() {
    let rates = FaultRates::none().with(Fault::DiskFull, 10_000);
    let (mut raised, mut refused, mut faults) = (0, 0, FaultCounts::default());
    for seed in 0..64 {
        // Few runs raise the alarm, so further seeds run until one has.
        if seed >= 8 && raised > 0 {
            break;
        }
        let mut clients = Workload::new(WorkloadOptions::default());
        let (choices, options) = (Choices::of_seed(seed), options(rates.clone(), |_| {}));
        let report = run(StoreApplication, options, choices, 10_000_000, &mut clients)
            .unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        faults.add(&report.faults);
        raised += clients.alarms_raised();
        refused += clients.coverage().of_outcome(Outcome::Refused(ApiError::NoSpace));
        refused += clients.coverage().of_outcome(Outcome::Refused(ApiError::DiskFull));
        assert_eq!(clients.oracle().refused_for_one_disk, 0, "seed {seed}");
    }
    println!("{faults}; {raised} alarms were raised, {refused} requests refused");
    assert!(faults.of(Fault::DiskFull) > 20, "{faults}");
    assert!(raised > 0 && refused > 0, "{raised} alarms were raised, {refused} requests refused");
}

#[test]
fn disks_are_corrupted_during_membership_changes() {
    let rates = FaultRates::none()
        .with(Fault::MembersChanged, 30_000)
        .with(Fault::SectorSpoiled, 10_000)
        .with(Fault::EngineBitFlipped, 5_000)
        .with(Fault::BitFlipped, 300_000)
        .with(Fault::MachineErred, 3_000)
        .with(Fault::ProcessKilled, 10_000);
    let (operator_actions, faults) = store(12, &options(rates, |_| {}));
    assert!(operator_actions.changes > 4, "{operator_actions}");
    assert!(faults.of(Fault::SectorSpoiled) > 5, "{faults}");
}

mod nightly {
    use super::*;

    #[test]
    #[ignore = "too long for every change"]
    fn a_partial_snapshot_of_a_diverged_state_is_not_resumed() {
        let rates = FaultRates::none()
            .with(Fault::MachineErred, 400_000)
            .with(Fault::MembersChanged, 50_000)
            .with(Fault::ConnectionReset, 10_000)
            .with(Fault::LeadershipMoved, 60_000);
        let options = options(rates, |member| {
            member.trailing_bytes_max = 0;
            // Slow transfers make it likely that a divergence is detected during one.
            member.snapshot_bytes_per_second = 70_000;
        });
        // Compactions are rare, because a transfer that resumes at another sender restarts after
        // one. The state stays small, so that some transfers finish in time.
        let load = StoreLoad {
            clients: 20,
            think_us_max: 2_000,
            puts_of_hundred: 99,
            puts_max: 700,
            ..StoreLoad::default()
        };
        let found = (0..600)
            .find(|seed| store_under(&load, *seed, &options).operator_actions.found_out > 0);
        assert!(found.is_some(), "no part of a wrong state was ever turned down");
    }
}
