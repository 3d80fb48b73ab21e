//! Planted bugs that no digest shows: orders of lists, skipped fields, and the real clock.

#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "these are the bugs")]

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, SystemTime};

use jangada::{Context, StateMachine};
use jangada_sim::Simulation;
use serde::{Deserialize, Serialize};

use super::planted_bugs::check;

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
enum Bug {
    ReplyInHashOrder,
    QueueInHashOrder,
    SkippedField,
    RealDay,
    /// With the seconds for which a badge is valid.
    RealExpiry(u64),
    Unreadable,
}

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct Reception {
    bug: Option<Bug>,
    guests: HashSet<u8>,
    queue: Vec<u8>,
    #[serde(skip)]
    highest: u8,
    day: u64,
    /// When each guest's badge was issued.
    badges: BTreeMap<u8, SystemTime>,
    #[serde(skip_serializing_if = "Clone::clone")]
    is_closed: bool,
}

impl StateMachine for Reception {
    type Command = u8;
    type Reply = (HashSet<u8>, Vec<u8>);

    fn apply(&mut self, guest: u8, context: &Context) -> Self::Reply {
        let day = |time: SystemTime| {
            time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() / 86_400
        };
        self.guests.insert(guest);
        self.badges.insert(guest, context.time);
        self.day = day(context.time);
        let (mut now, mut valid_s, mut listed) = (context.time, 1, Vec::new());
        match self.bug {
            None => {}
            Some(Bug::ReplyInHashOrder) => listed.extend(&self.guests),
            Some(Bug::QueueInHashOrder) => self.queue = self.guests.iter().copied().collect(),
            Some(Bug::SkippedField) => self.highest = self.highest.max(guest),
            Some(Bug::RealDay) => self.day = day(SystemTime::now()),
            Some(Bug::RealExpiry(seconds)) => (now, valid_s) = (SystemTime::now(), seconds),
            Some(Bug::Unreadable) => self.is_closed = true,
        }
        self.badges.retain(|_, issued| now < *issued + Duration::from_secs(valid_s));
        (self.guests.clone(), listed)
    }

    fn checksum(&self, _: u16) -> Option<u64> {
        Some(jangada::digest(self))
    }
}

fn reception(bug: Option<Bug>) -> Simulation<Reception> {
    let machine = move || Reception { bug, ..Reception::default() };
    Simulation::new("reception", machine, |choices, _| choices.below(12) as u8)
}

#[test]
fn a_list_in_the_order_of_a_hash_set_is_found() {
    check(&reception(Some(Bug::ReplyInHashOrder)), &["`reply.1` is [", "Only the order"]);
    check(&reception(Some(Bug::QueueInHashOrder)), &["`state.queue` is [", "Only the order"]);
}

#[test]
fn a_skipped_field_that_no_reply_shows_is_found_unless_it_is_ignored() {
    let simulation = reception(Some(Bug::SkippedField));
    check(&simulation, &["`state.highest` is ", "and 0 in the second", "covers every field"]);
    simulation.ignore_field("highest").seeds(0..0).test();
}

#[test]
fn the_real_day_in_a_state_is_found() {
    check(&reception(Some(Bug::RealDay)), &["`state.day` holds the real time in days"]);
}

#[test]
fn expiry_by_the_real_clock_is_found_whatever_the_time_to_live() {
    for seconds in [7, 4_000_000] {
        check(&reception(Some(Bug::RealExpiry(seconds))), &["`state.badges[", "real clock"]);
    }
}

#[test]
fn a_state_that_cannot_be_loaded_is_found() {
    check(&reception(Some(Bug::Unreadable)), &["missing field `is_closed`"]);
}

#[test]
fn hash_sets_and_expiry_by_the_cluster_time_pass() {
    reception(None).seeds(0..1).test();
}
