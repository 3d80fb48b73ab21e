//! Finds state machines that read the real clock, although they store no second of it.
//!
//! The simulator cannot set that clock, but it chooses the cluster time. Suppose that entries
//! expire by the real clock. With a cluster time of years ago they all expire at once, and with one
//! in the future none does. Either way all copies agree. So a search finds the cluster time between
//! these two behaviours, and two copies apply the same entries there, a few real seconds apart.
//! Only a difference between these two counts, so a state machine that uses its calendar passes.

#![allow(clippy::disallowed_methods, reason = "this check is about the real clock")]

use std::time::{Duration, SystemTime};

use crate::application::comparison::{Comparison, NOT_DETERMINISTIC};
use crate::invariants::Violation;

/// How far from the real time the search looks, in seconds: a little over two years.
const REACH_S: i64 = 1 << 26;

/// The real time between the two copies. It covers the search's rounding on both sides.
const DELAY: Duration = Duration::from_secs(4);

/// The words that may belong to a time, and so change with the cluster time: any with a digit, as
/// in a date. If that hides all differences, only those with many digits.
const MASKS: [fn(&str) -> bool; 2] = [
    |word| word.bytes().any(|byte| byte.is_ascii_digit()),
    |word| word.bytes().filter(u8::is_ascii_digit).count() >= 5,
];

/// The units in which a stored time does not change within a test, with their seconds.
const COARSE_UNITS: [(&str, u64); 3] = [("minutes", 60), ("hours", 3600), ("days", 86_400)];

/// A new copy of the state machine, and the entries that it applies.
#[derive(Clone, Copy)]
pub(crate) struct Trial {
    pub(crate) name: &'static str,
    /// Decides the commands.
    pub(crate) seed: u64,
    /// The cluster time before the first entry, in milliseconds.
    pub(crate) start_ms: u64,
}

/// Runs a trial within a comparison, and returns its commands as a text.
pub(crate) type Run<'a> = &'a dyn Fn(&Comparison, Trial) -> Result<String, Violation>;

/// `comparison` is reset for each trial, so that it can still explain a panic.
pub(crate) fn check(comparison: &Comparison, run: Run<'_>) -> Result<(), Violation> {
    check_stored_times(comparison, run)?;
    let behaviour_at = |offset_s| {
        comparison.reset();
        run(comparison, trial_at(offset_s))?;
        Ok(MASKS.map(|is_masked| comparison.sum_of_texts(&|text| hash_of_words(text, is_masked))))
    };
    let (mut past_s, mut future_s) = (-REACH_S, REACH_S);
    let (past, future) = (behaviour_at(past_s)?, behaviour_at(future_s)?);
    let Some(mask) = (0..MASKS.len()).find(|mask| past[*mask] != future[*mask]) else {
        return Ok(());
    };
    while future_s - past_s > 1 {
        let middle_s = past_s.midpoint(future_s);
        match behaviour_at(middle_s)?[mask] == future[mask] {
            true => future_s = middle_s,
            false => past_s = middle_s,
        }
    }
    let trial = trial_at(future_s + 1);
    comparison.reset();
    run(comparison, trial)?;
    std::thread::sleep(DELAY);
    run(comparison, Trial { name: "a copy, a few seconds later by the real clock", ..trial })
        .map(drop)
}

/// Fails if the state holds the real minute, hour or day after two different sequences of commands,
/// of which none has brought that number along.
fn check_stored_times(comparison: &Comparison, run: Run<'_>) -> Result<(), Violation> {
    let mut suspects = Vec::new();
    for seed in 0..2 {
        comparison.reset();
        let began_s = real_time_s();
        let commands = run(comparison, Trial { seed, ..trial_at(-REACH_S) })?;
        let Some(state) = comparison.last_state() else { return Ok(()) };
        for (unit, seconds) in COARSE_UNITS {
            let numbers = (began_s / seconds..=real_time_s() / seconds).map(|now| now.to_string());
            let mut numbers = numbers.filter(|now| words(&commands).all(|word| word != now));
            let Some(path) = numbers.find_map(|now| state.find(&now)) else { continue };
            // A range of ports or IDs may contain the number by chance.
            if state.find(&(began_s / seconds - 2).to_string()).is_some() {
                continue;
            }
            if suspects.contains(&unit) {
                return Err(Violation {
                    invariant: "a state machine does not read the real clock",
                    seen: format!(
                        "`state{path}` holds the real time in {unit}, although the cluster time is \
                         years earlier.\n{NOT_DETERMINISTIC}"
                    ),
                });
            }
            suspects.push(unit);
        }
        if suspects.is_empty() {
            break;
        }
    }
    Ok(())
}

fn trial_at(offset_s: i64) -> Trial {
    Trial {
        name: "a copy",
        seed: 0,
        start_ms: real_time_s().saturating_add_signed(offset_s) * 1000,
    }
}

fn real_time_s() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|next: char| !next.is_ascii_alphanumeric()).filter(|word| !word.is_empty())
}

/// A hash of a text's words in any order, in which all masked words count as the same one.
fn hash_of_words(text: &str, is_masked: fn(&str) -> bool) -> u64 {
    let hashes = words(text).map(|word| jangada::digest(if is_masked(word) { "" } else { word }));
    hashes.fold(0, u64::wrapping_add)
}
