//! A plan and its scenario determine a run completely.

use std::fmt;
use std::str::FromStr;

use crate::choices::MILLION;
use crate::fault_injector::Suppressed;
use crate::faults::{FAULTS, Fault, FaultRates};
use crate::run::seed::Seed;
use crate::world::WorldOptions;

/// The label of the random sequence that draws the fault rates. This label and the next three are
/// far from those of single faults.
const RATES: u64 = u64::MAX;

const LIMITS: u64 = u64::MAX - 1;

const STALL_TIMEOUT: u64 = u64::MAX - 2;

const CHUNKS: u64 = u64::MAX - 3;

const PRIORITIES: u64 = u64::MAX - 11;

/// The first seed whose members may have leader priorities. Mutants and documents name lower
/// seeds, whose runs must stay the same. Most random seeds are higher.
const PRIORITIES_SEED_MIN: u64 = 1_000_000_000_000;

/// Disk stall timeouts. The short ones fit into a run and still exceed any slow sync. The last is
/// the default.
const STALL_TIMEOUTS_US: [u64; 3] = [3_000_000, 5_000_000, 60_000_000];

/// The faults that a run may inject.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FaultPlan {
    /// Faults whose rates the seed draws. Most of them are off.
    pub drawn: Vec<Fault>,
    /// Faults with given rates, in parts per million.
    pub given: Vec<(Fault, u32)>,
}

/// The parameters of one run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The seed of all random decisions.
    pub seed: Seed,
    /// The number of members, raised to 1.
    pub members: u64,
    /// The number of clients; `None` for the scenario's default.
    pub clients: Option<u64>,
    /// How long the run injects faults, in simulated microseconds.
    pub duration_us: u64,
    /// The faults to inject.
    pub faults: FaultPlan,
    /// Drawn faults that do not take effect.
    pub suppressed: Suppressed,
    /// How many of the newest raw events to keep as text for a failed run. With 0 there is no
    /// timeline either, and the run is faster.
    pub lines_max: usize,
}

impl Default for Plan {
    fn default() -> Plan {
        Plan {
            seed: Seed::default(),
            members: 3,
            clients: None,
            duration_us: 10_000_000,
            faults: FaultPlan::all(),
            suppressed: Suppressed::new(),
            lines_max: 0,
        }
    }
}

impl Plan {
    /// The rates of this plan's faults. Drawing them consumes no decisions of the run, so a plan
    /// that gives the same rates is the same run.
    #[must_use]
    pub fn rates(&self) -> FaultRates {
        let mut choices = self.seed.choices().apart(RATES);
        let drawn = FaultRates::swarm(&mut choices, &self.faults.drawn);
        self.faults.given.iter().fold(drawn, |rates, (fault, parts)| rates.with(*fault, *parts))
    }

    /// The members' limits. Members purge their logs early, so that short runs need snapshots.
    /// Every other run has limits so low that members reach them. Drawing them consumes no
    /// decisions of the run.
    #[must_use]
    pub fn limits(&self) -> jangada::raw::Options {
        let mut choices = self.seed.choices().apart(LIMITS);
        let mut options = jangada::raw::Options {
            trailing_bytes_max: *choices.pick(&[0, 4 << 10, 64 << 10, 1 << 20]),
            save_after_bytes: *choices.pick(&[16 << 10, 128 << 10]),
            transfer_log_bytes_max: *choices.pick(&[64 << 10, 1 << 30]),
            snapshot_chunk_bytes: *self.seed.choices().apart(CHUNKS).pick(&[
                512,
                8 << 10,
                256 << 10,
            ]),
            stall_abort_us: *self.seed.choices().apart(STALL_TIMEOUT).pick(&STALL_TIMEOUTS_US),
            ..jangada::raw::Options::default()
        };
        if choices.below(2) == 0 {
            return options;
        }
        options.limits.append_bytes_max = *choices.pick(&[512, 16 << 10]);
        options.limits.inflight_messages_max = *choices.pick(&[1, 4]);
        options.limits.inflight_bytes_max = *choices.pick(&[4 << 10, 64 << 10]);
        options.limits.uncommitted_bytes_max = *choices.pick(&[16 << 10, 256 << 10]);
        options.entry_cache_bytes_max = *choices.pick(&[0, 16 << 10]);
        options.held_bytes_max = *choices.pick(&[4 << 10, 64 << 10]);
        options.apply_bytes_max = *choices.pick(&[1 << 10, 64 << 10]);
        options
    }

    /// The highest leader priority, which is above 0 for a third of the seeds that may have one.
    fn priority_max(&self) -> u32 {
        match self.seed {
            Seed::Number(PRIORITIES_SEED_MIN..) => {
                *self.seed.choices().apart(PRIORITIES).pick(&[0, 0, 3])
            }
            Seed::Number(_) | Seed::Bytes(_) => 0,
        }
    }

    /// The options of the plan's world.
    #[must_use]
    pub fn world(&self) -> WorldOptions {
        WorldOptions {
            members: self.members,
            rates: self.rates(),
            suppressed: self.suppressed.clone(),
            member: self.limits(),
            priority_max: self.priority_max(),
            placement: None,
            programs: Vec::new(),
            lines_max: self.lines_max,
        }
    }
}

impl FaultPlan {
    /// Every fault, at rates that the seed draws.
    #[must_use]
    pub fn all() -> FaultPlan {
        FaultPlan::drawn_of(FAULTS.to_vec())
    }

    /// No faults.
    #[must_use]
    pub fn none() -> FaultPlan {
        FaultPlan::default()
    }

    /// These faults, at rates that the seed draws.
    #[must_use]
    pub fn drawn_of(drawn: Vec<Fault>) -> FaultPlan {
        FaultPlan { drawn, given: Vec::new() }
    }

    /// These rates, for every seed.
    #[must_use]
    pub fn of_rates(rates: &FaultRates) -> FaultPlan {
        let given = FAULTS.into_iter().map(|fault| (fault, rates.of(fault)));
        FaultPlan { drawn: Vec::new(), given: given.filter(|(_, parts)| *parts > 0).collect() }
    }
}

impl fmt::Display for FaultPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == FaultPlan::all() {
            return f.write_str("all");
        }
        if *self == FaultPlan::none() {
            return f.write_str("none");
        }
        let drawn = self.drawn.iter().map(|fault| fault.name().to_owned());
        let given = self.given.iter().map(|(fault, parts)| {
            format!("{}={}", fault.name(), f64::from(*parts) / f64::from(MILLION))
        });
        f.write_str(&drawn.chain(given).collect::<Vec<_>>().join(","))
    }
}

impl FromStr for FaultPlan {
    type Err = String;

    /// Parses `all`, `none`, or fault names separated by commas. A name may have `=` and a rate
    /// from 0 to 1. Otherwise the seed draws its rate.
    fn from_str(text: &str) -> Result<FaultPlan, String> {
        match text.trim() {
            "all" => return Ok(FaultPlan::all()),
            "none" => return Ok(FaultPlan::none()),
            _ => {}
        }
        let mut plan = FaultPlan::none();
        for part in text.split(',') {
            let (name, rate) = match part.split_once('=') {
                Some((name, rate)) => (name.trim(), Some(rate.trim())),
                None => (part.trim(), None),
            };
            let fault = Fault::of_name(name).ok_or_else(|| {
                format!("there is no fault {name:?}; 'jangada sim faults' lists all")
            })?;
            match rate {
                None => plan.drawn.push(fault),
                Some(rate) => plan.given.push((fault, parts_of(rate)?)),
            }
        }
        Ok(plan)
    }
}

/// Converts a rate from 0 to 1 to parts per million.
fn parts_of(rate: &str) -> Result<u32, String> {
    let wrong = || format!("{rate:?} is not a rate; write a number from 0 to 1, such as 0.01");
    let rate: f64 = rate.parse().map_err(|_| wrong())?;
    if !(0.0..=1.0).contains(&rate) {
        return Err(wrong());
    }
    Ok((rate * f64::from(MILLION)).round() as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_plan_round_trips_through_text() {
        for text in ["all", "none", "partition", "partition,power-lost", "paused=0.000001"] {
            assert_eq!(text.parse::<FaultPlan>().expect(text).to_string(), text);
        }
        let plan: FaultPlan = "message-lost = 0.5, paused".parse().expect("spaces do no harm");
        assert_eq!(plan.to_string(), "paused,message-lost=0.5");
        for text in ["", "nonsense", "all,none", "paused=", "paused=2", "paused=x", "paused=NaN"] {
            assert!(text.parse::<FaultPlan>().is_err(), "{text}");
        }
    }

    #[test]
    fn given_rates_override_drawn_rates_and_change_no_others() {
        let drawn = Plan { seed: Seed::Number(7), ..Plan::default() };
        let rates = drawn.rates();
        assert!(FAULTS.iter().any(|fault| rates.of(*fault) > 0));
        let given = Plan { faults: FaultPlan::of_rates(&rates), ..drawn };
        assert_eq!(given.rates(), rates);
    }
}
