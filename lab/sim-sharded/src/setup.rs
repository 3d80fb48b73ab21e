//! What a seed decides before its run begins.
//!
//! With the default limits, a run of half a minute would never split a range, save a state or
//! rewrite the log. So the limits here are tiny, and each seed draws its own.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use jangada::raw::Options;
use jangada::{NodeId, Placement};
use jangada_shards::ShardSettings;
use jangada_sim::fault_injector::Suppressed;
use jangada_sim::faults::FAULTS;
use jangada_sim::{Choices, Fault, FaultPlan, FaultRates, Plan};

use crate::application::Application;
use crate::departures::Departure;

/// The labels of the random sequences that this module draws from.
const SETUP_LABEL: u64 = 0x7368_6172_6400;
const RATES_LABEL: u64 = 0x7368_6172_6401;

/// The fewest and the most hosts that a seed draws. With five, a group of three can move two of its
/// members at once.
const HOSTS: (u64, u64) = (5, 7);

/// The number of clients, unless the plan gives one.
const CLIENTS: u64 = 4;

/// The faults that strike a whole host. Their highest rates are meant for three members and ten
/// seconds. Here they would leave most groups without a quorum, so drawn rates are divided.
const HOST_FAULTS: [Fault; 7] = [
    Fault::ProcessKilled,
    Fault::PowerLost,
    Fault::CrashInOperation,
    Fault::CrashAtWorst,
    Fault::ClusterKilled,
    Fault::DiskFull,
    Fault::Paused,
];

/// The other faults that this world injects.
const OTHER_FAULTS: [Fault; 25] = [
    Fault::MessageLost,
    Fault::MessageDuplicated,
    Fault::MessageReordered,
    Fault::MessageDelayed,
    Fault::ConnectionReset,
    Fault::Partition,
    Fault::PartitionOneWay,
    Fault::PairCut,
    Fault::PartitionBridge,
    Fault::PartitionChain,
    Fault::LinkSlow,
    Fault::SyncSlow,
    Fault::NameLost,
    Fault::BitFlipped,
    Fault::DiskRolledBack,
    Fault::MachineSlow,
    Fault::ClockJumped,
    Fault::ClockDrifted,
    Fault::MemberRestarted,
    Fault::PausedLong,
    Fault::Suspended,
    Fault::ClockWrong,
    Fault::DialBlocked,
    Fault::ClassCut,
    Fault::LargeLost,
];

/// What the drawn rates of a seed are divided by: those of [`HOST_FAULTS`], and the others. The
/// last pair leaves no fault, because some bugs need a long time without one.
const DIVISORS: [(u32, u32); 8] =
    [(2, 1), (4, 1), (4, 1), (4, 1), (8, 1), (8, 4), (32, 16), (u32::MAX, u32::MAX)];

/// The settings of one run.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub(crate) choices: Choices,
    pub(crate) rates: FaultRates,
    pub(crate) suppressed: Suppressed,
    pub(crate) keeps_lines: bool,
    pub(crate) hosts: u64,
    /// The hosts up to this ID vote in the root group at first. The others are its learners.
    pub(crate) root_voters: u64,
    /// Whether the last host joins during the run, unless it votes.
    pub(crate) grows: bool,
    pub(crate) departure: Departure,
    /// The founder that never leaves, so that every client knows a host that stays.
    pub(crate) survivor: NodeId,
    pub(crate) event_threads: usize,
    pub(crate) has_fast_path: bool,
    pub(crate) balances_leaders: bool,
    pub(crate) placement: Placement,
    /// Whether delays are random. Without that, two runs stay in step although one of them has more
    /// events than the other.
    pub(crate) has_jitter: bool,
    pub(crate) member: Options,
    pub(crate) segment_bytes: u64,
    pub(crate) log_bytes_max: u64,
    pub(crate) clients: u64,
    pub(crate) application: Arc<Application>,
    pub(crate) range_bytes_max: u64,
    /// The hosts are dealt out to this many zones.
    pub(crate) zones: u64,
}

impl Setup {
    /// Draws the settings of a plan. It has as many hosts as the plan has members, if those are
    /// enough.
    pub(crate) fn of(plan: &Plan, application: Arc<Application>, range_bytes_max: u64) -> Setup {
        let choices = &mut plan.seed.choices().apart(SETUP_LABEL);
        let hosts = choices.between(HOSTS.0, HOSTS.1);
        let segment_bytes = *choices.pick(&[16 << 10, 32 << 10]);
        Setup {
            choices: plan.seed.choices(),
            rates: rates(plan),
            suppressed: plan.suppressed.clone(),
            keeps_lines: plan.lines_max > 0,
            hosts: if plan.members >= HOSTS.0 { plan.members } else { hosts },
            root_voters: *choices.pick(&[3, 5]),
            event_threads: *choices.pick(&[1, 1, 2, 3]),
            has_fast_path: choices.below(4) > 0,
            balances_leaders: choices.below(4) == 0,
            placement: *choices.pick(&[Placement::Inline, Placement::Worker]),
            has_jitter: true,
            member: member_options(choices),
            segment_bytes,
            log_bytes_max: segment_bytes * choices.between(4, 6),
            clients: plan.clients.unwrap_or(CLIENTS),
            application,
            range_bytes_max,
            zones: choices.between(1, 3),
            grows: choices.below(2) == 0,
            departure: *choices.pick(&Departure::ALL),
            survivor: NodeId(choices.between(1, HOSTS.0 - 1)),
        }
    }

    /// The settings of a script: six hosts without faults, whose members purge their logs early.
    pub(crate) fn scripted() -> Setup {
        let plan = Plan { members: 6, faults: FaultPlan::none(), ..Plan::default() };
        Setup {
            root_voters: 5,
            grows: false,
            departure: Departure::Drain,
            survivor: NodeId(1),
            event_threads: 1,
            has_fast_path: true,
            balances_leaders: false,
            placement: Placement::Worker,
            member: Options { trailing_bytes_max: 0, save_after_bytes: 512, ..Options::default() },
            zones: 1,
            ..crate::store::simulation(20).setup(&plan)
        }
    }

    /// The hosts up to this ID found the cluster.
    pub(crate) fn founders(&self) -> u64 {
        (self.hosts - u64::from(self.grows)).max(self.root_voters)
    }

    pub(crate) fn zone_of(&self, host: NodeId) -> u64 {
        host.0 % self.zones
    }

    /// The balancer's settings: a range is split once it has a few keys, and rounds are short.
    pub(crate) fn balancer(&self) -> ShardSettings {
        ShardSettings::default()
            .with_round(Duration::from_millis(500))
            .with_range_bytes_max(self.range_bytes_max)
            .with_range_requests_max(15)
            .with_down_after_rounds(8)
            .with_pause_rounds(4)
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let on_off = |is_on: bool| if is_on { "on" } else { "off" };
        write!(
            f,
            "{} hosts, {} initial hosts, {} root voters, {} zones, {:?}, {} event threads, \
             fast path {}, leader balancing {}, machines {:?}, segments of {} bytes, log limit {}",
            self.hosts,
            self.founders(),
            self.root_voters,
            self.zones,
            self.departure,
            self.event_threads,
            on_off(self.has_fast_path),
            on_off(self.balances_leaders),
            self.placement,
            self.segment_bytes,
            self.log_bytes_max
        )
    }
}

/// The limits of the members. Half of the seeds have budgets so small that members reach them.
fn member_options(choices: &mut Choices) -> Options {
    let mut options = Options {
        trailing_bytes_max: *choices.pick(&[0, 2 << 10, 32 << 10]),
        // With the last value, only the shared log makes members save their states.
        save_after_bytes: *choices.pick(&[512, 4 << 10, 64 << 20]),
        transfer_log_bytes_max: *choices.pick(&[64 << 10, 1 << 30]),
        snapshot_chunk_bytes: *choices.pick(&[256, 8 << 10]),
        ..Options::default()
    };
    if choices.below(2) == 0 {
        options.limits.append_bytes_max = *choices.pick(&[512, 16 << 10]);
        options.limits.inflight_messages_max = *choices.pick(&[1, 4]);
        options.entry_cache_bytes_max = *choices.pick(&[0, 4 << 10]);
        options.held_bytes_max = *choices.pick(&[8 << 10, 64 << 10]);
        options.apply_bytes_max = *choices.pick(&[256, 64 << 10]);
        options.unapplied_entries_max = *choices.pick(&[4, 64]);
    }
    options
}

/// The rates of a plan's faults. Only drawn rates are divided, so a plan that gives the result is
/// the same run.
pub(crate) fn rates(plan: &Plan) -> FaultRates {
    let (for_hosts, for_others) = *plan.seed.choices().apart(RATES_LABEL).pick(&DIVISORS);
    let planned = plan.rates();
    FAULTS.into_iter().fold(FaultRates::none(), |rates, fault| {
        let is_given = plan.faults.given.iter().any(|(given, _)| *given == fault);
        let divisor = match (HOST_FAULTS.contains(&fault), OTHER_FAULTS.contains(&fault)) {
            (false, false) => return rates,
            _ if is_given => 1,
            (true, _) => for_hosts,
            (false, true) => for_others,
        };
        rates.with(fault, planned.of(fault) / divisor)
    })
}
