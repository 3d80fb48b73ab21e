//! **Unstable.** Draws whether a fault happens, and suppresses single occurrences for the shrinker.
//!
//! A suppression must change the rest of the run as little as possible:
//!
//! 1. Each fault has its own sequence of decisions, independent of other faults and of the number
//!    of other messages.
//! 2. A suppressed occurrence is still drawn, so later ones keep their numbers.
//! 3. While the seed has bytes left, these decide instead.

use std::collections::BTreeSet;

use crate::choices::{Choices, MILLION, mix};
use crate::faults::{FAULTS, Fault, FaultCounts, FaultRates};

/// Suppressed occurrences of a run: the fault and its number, from 1.
pub type Suppressed = BTreeSet<(Fault, u64)>;

/// Draws faults.
#[derive(Clone, Debug)]
pub struct FaultInjector {
    rates: FaultRates,
    /// The sequence of decisions of each fault (rule 1).
    own: [Choices; FAULTS.len()],
    struck: FaultCounts,
    suppressed: Suppressed,
}

impl FaultInjector {
    /// An injector for one run. `choices` seeds its sequences.
    #[must_use]
    pub fn new(rates: FaultRates, suppressed: Suppressed, choices: &Choices) -> FaultInjector {
        FaultInjector {
            rates,
            own: FAULTS.map(|fault| choices.apart(label(fault))),
            struck: FaultCounts::default(),
            suppressed,
        }
    }

    /// Draws whether a fault happens.
    pub fn should_inject(&mut self, fault: Fault, choices: &mut Choices) -> bool {
        self.should_inject_times(fault, 1, choices)
    }

    /// As [`FaultInjector::should_inject`], at `times` the fault's rate.
    pub fn should_inject_times(&mut self, fault: Fault, times: u32, choices: &mut Choices) -> bool {
        let parts = self.rates.of(fault).saturating_mul(times).min(MILLION);
        let own = &mut self.own[fault as usize];
        let from = if choices.has_bytes() { choices } else { own };
        if !from.chance(parts) {
            return false;
        }
        self.struck.count(fault);
        !self.suppressed.contains(&(fault, self.struck.of(fault)))
    }

    /// How many occurrences were drawn so far, including suppressed ones.
    #[must_use]
    pub fn struck(&self) -> &FaultCounts {
        &self.struck
    }

    /// Whether a fault can happen in this run.
    #[must_use]
    pub fn is_possible(&self, fault: Fault) -> bool {
        self.rates.of(fault) > 0
    }

    /// Disables all faults.
    pub fn disable(&mut self) {
        self.rates = FaultRates::none();
    }
}

/// The label of a fault's sequence. It derives from the name, so that a new fault changes no other
/// sequence.
fn label(fault: Fault) -> u64 {
    fault.name().bytes().fold(0, |label, byte| mix(label ^ u64::from(byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn periods(rates: &FaultRates, suppressed: Suppressed, fault: Fault) -> Vec<u32> {
        let mut choices = Choices::of_seed(5);
        let mut injector = FaultInjector::new(rates.clone(), suppressed, &choices);
        let mut struck = Vec::new();
        for period in 0..100 {
            for other in FAULTS {
                if injector.should_inject(other, &mut choices) && other == fault {
                    struck.push(period);
                }
            }
        }
        struck
    }

    #[test]
    fn suppressing_an_occurrence_does_not_move_the_others() {
        let rates =
            FaultRates::none().with(Fault::PowerLost, 100_000).with(Fault::MessageLost, 500_000);
        let all = periods(&rates, Suppressed::new(), Fault::PowerLost);
        assert!(all.len() > 2, "{all:?}");
        let without_loss = rates.clone().with(Fault::MessageLost, 0);
        assert_eq!(periods(&without_loss, Suppressed::new(), Fault::PowerLost), all);
        let second = Suppressed::from([(Fault::PowerLost, 2)]);
        let mut expect = all;
        expect.remove(1);
        assert_eq!(periods(&rates, second, Fault::PowerLost), expect);
    }

    #[test]
    fn seed_bytes_decide_faults_before_the_generator() {
        let mut choices = Choices::of_bytes(&[0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff]);
        let rates = FaultRates::none().with(Fault::Paused, 1);
        let mut injector = FaultInjector::new(rates, Suppressed::new(), &choices);
        assert!(injector.should_inject(Fault::Paused, &mut choices));
        assert!(!injector.should_inject(Fault::Paused, &mut choices));
        assert_eq!(injector.struck().of(Fault::Paused), 1);
    }
}
