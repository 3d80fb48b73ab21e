//! Runs many seeds with the production store, and checks every history.

use jangada::raw::Placement;
use jangada_sim::faults::{FAULTS, Fault};
use jangada_sim::{
    Choices, CorruptionCounts, Failure, FaultCounts, FaultRates, Plan, Report, Seed, WorldOptions,
    run,
};
use jangada_sim_etcd::store::StoreApplication;
use jangada_sim_etcd::store_clients::{Judges, StoreClients, StoreLoad};

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|value| value.parse().ok())
}

fn simulate(
    choices: Choices,
    rates: FaultRates,
    seconds: u64,
    load: StoreLoad,
) -> (Result<Report, Box<Failure>>, StoreClients) {
    let lines_max = variable("JANGADA_SIM_LINES").unwrap_or(0) as usize;
    let options = WorldOptions { rates, lines_max, ..WorldOptions::default() };
    let mut clients = StoreClients::new(load);
    let result = run(StoreApplication, options, choices, seconds * 1_000_000, &mut clients);
    (result, clients)
}

/// The server runs its store inline. It stands here for any state machine that persists its state
/// and streams its snapshots.
#[test]
fn histories_are_linearizable_with_the_store_on_a_slow_worker() {
    let first = variable("JANGADA_SIM_SEED").unwrap_or(0);
    let (mut slow, mut snapshots) = (0, 0);
    for seed in first..first + variable("JANGADA_SIM_SEEDS").unwrap_or(16) {
        let lines_max = variable("JANGADA_SIM_LINES").unwrap_or(0) as usize;
        let plan = Plan { seed: Seed::Number(seed), lines_max, ..Plan::default() };
        let rates = plan.rates().with(Fault::MachineSlow, 300).with(Fault::ProcessKilled, 10_000);
        let mut options =
            WorldOptions { rates, placement: Some(Placement::Worker), ..plan.world() };
        options.member.trailing_bytes_max = 0;
        let mut clients = StoreClients::new(StoreLoad::default());
        let report = run(StoreApplication, options, plan.seed.choices(), 20_000_000, &mut clients)
            .unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        slow += report.faults.of(Fault::MachineSlow);
        snapshots += report.operator_actions.snapshots;
    }
    println!("{slow} slow calls, {snapshots} snapshots");
    assert!(slow > 0 && snapshots > 0);
}

#[test]
fn ten_thousand_puts_with_faults_are_deterministic() {
    let once = || {
        let rates = FaultRates::none()
            .with(Fault::MessageLost, 2_000)
            .with(Fault::ProcessKilled, 10_000)
            .with(Fault::PowerLost, 10_000)
            .with(Fault::CrashInOperation, 10_000);
        let load = StoreLoad {
            clients: 16,
            keys: 40,
            think_us_max: 1_000,
            puts_of_hundred: 90,
            puts_max: 10_000,
            ..StoreLoad::default()
        };
        let (result, clients) = simulate(Choices::of_seed(2), rates, 600, load);
        let report = result.unwrap_or_else(|failure| panic!("{failure}"));
        assert!(clients.puts() >= 10_000);
        let wanted =
            [Fault::MessageLost, Fault::ProcessKilled, Fault::PowerLost, Fault::CrashInOperation];
        for fault in wanted {
            assert!(report.faults.of(fault) > 0, "{} never happened", fault.name());
        }
        report
    };
    assert_eq!(once(), once());
}

mod nightly {
    use super::*;

    #[test]
    #[ignore = "too long for every change"]
    fn histories_are_linearizable_with_random_faults() {
        let first = variable("JANGADA_SIM_SEED").unwrap_or(0);
        let seeds = variable("JANGADA_SIM_SEEDS").unwrap_or(80);
        let mut faults = FaultCounts::default();
        let (mut puts, mut reads, mut compactions) = (0, 0, 0);
        let (mut cache_misses, mut defragmentations) = (0, 0);
        for seed in first..first + seeds {
            let mut choices = Choices::of_seed(seed);
            let rates = FaultRates::swarm(&mut choices, &FAULTS);
            // Every fourth seed is shorter, so that the search can check its history as well.
            let (seconds, judges) = match seed % 4 {
                0 => (4, Judges::ByRevisionAndSearch),
                _ => (10, Judges::ByRevision),
            };
            let load = StoreLoad { judges, ..StoreLoad::default() };
            let (result, clients) = simulate(choices, rates, seconds, load);
            let report = result.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
            faults.add(&report.faults);
            puts += clients.puts();
            reads += clients.reads();
            compactions += clients.compactions();
            cache_misses += clients.cache_misses();
            defragmentations += clients.defragmentations();
        }
        println!("{seeds} seeds, {puts} puts, {reads} reads, {compactions} compactions; {faults}");
        println!("{cache_misses} cache misses, {defragmentations} defragmentations");
        if seeds < 80 {
            return;
        }
        assert!(
            puts > 0 && reads > 0 && compactions > 0 && cache_misses > 0 && defragmentations > 0
        );
        for fault in FAULTS.into_iter().filter(|fault| !fault.needs_api() && !fault.needs_worker())
        {
            // A fault that is still missing gets runs of its own, with the restarts that reveal it.
            for seed in 0..40 {
                if faults.of(fault) > 0 {
                    break;
                }
                let rates = FaultRates::none().with(Fault::ProcessKilled, 20_000);
                let rates = rates.with(fault, fault.rate_max());
                let (result, _) = simulate(Choices::of_seed(seed), rates, 10, StoreLoad::default());
                faults
                    .add(&result.unwrap_or_else(|failure| panic!("seed {seed}: {failure}")).faults);
            }
            assert!(faults.of(fault) > 0, "{} never happened: {faults}", fault.name());
        }
    }

    /// The other members continue meanwhile, and no acknowledged write is lost.
    #[test]
    #[ignore = "too long for every change"]
    fn corruption_is_repaired_and_every_member_recovers() {
        let seeds = variable("JANGADA_SIM_SEEDS").unwrap_or(60);
        let (mut corruption, mut recovered) = (CorruptionCounts::default(), 0);
        for seed in 0..seeds {
            let rates = FaultRates::none()
                .with(Fault::BitFlipped, 700_000)
                .with(Fault::ProcessKilled, 20_000)
                .with(Fault::PowerLost, 20_000);
            let (result, _) = simulate(Choices::of_seed(seed), rates, 6, StoreLoad::default());
            let report = result.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
            corruption.add(&report.corruption);
            recovered += report.operator_actions.recovered;
        }
        println!("{corruption}; {recovered} recovered");
        if seeds < 60 {
            return;
        }
        let CorruptionCounts { below, above, repaired, refused, .. } = corruption;
        for (what, count) in
            [("below", below), ("above", above), ("mended", repaired), ("recovered", recovered)]
        {
            assert!(count > 0, "{what} never happened: {corruption}");
        }
        assert_eq!(
            refused, 0,
            "a member that has others to repair the corruption stays up: {corruption}"
        );
    }
}

#[test]
fn members_refuse_the_same_writes_as_a_store_that_never_crashes() {
    let rates =
        FaultRates::none().with(Fault::ProcessKilled, 20_000).with(Fault::PowerLost, 20_000);
    let mut refused = 0;
    for seed in 0..4 {
        let (result, clients) =
            simulate(Choices::of_seed(seed), rates.clone(), 10, StoreLoad::default());
        result.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        refused += clients.writes_over_quota();
    }
    assert!(refused > 0);
}
