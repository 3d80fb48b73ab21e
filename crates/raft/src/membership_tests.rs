//! Compares a log's configurations with a plain list of entries.

use super::*;

fn numbered(number: u64) -> Configuration {
    let learners = vec![NodeId(100 + number)];
    Configuration { learners, ..Configuration::of_voters([NodeId(1)]) }
}

#[derive(Clone)]
struct Plain {
    start: u64,
    base: Configuration,
    entries: Vec<Option<Configuration>>,
}

impl Plain {
    fn at(&self, index: u64) -> Configuration {
        let held = &self.entries[..(index - self.start) as usize];
        held.iter().rev().flatten().next().unwrap_or(&self.base).clone()
    }

    fn last(&self) -> u64 {
        self.start + self.entries.len() as u64
    }
}

fn walk(plain: &Plain, membership: &Membership, depth: u64, seen: &mut u64) {
    *seen += 1;
    assert!(membership.is_well_formed(Index(plain.start), Index(plain.last())));
    assert_eq!(*membership.current(), plain.at(plain.last()));
    for index in plain.start..=plain.last() {
        assert_eq!(*membership.at(Index(index)), plain.at(index), "at {index}");
    }
    if depth == 0 {
        return;
    }
    for after in plain.start..=plain.last() {
        for is_configuration in [false, true] {
            let mut plain = plain.clone();
            plain.entries.truncate((after - plain.start) as usize);
            let configuration = is_configuration.then(|| numbered(*seen));
            plain.entries.push(configuration.clone());
            let mut membership = membership.clone();
            let before = membership.current().clone();
            let appended = configuration.map(|configuration| (Index(after + 1), configuration));
            let stray = (Index(after + 2), numbered(0));
            let changed = membership.splice(
                Index(after),
                Index(after + 1),
                appended.into_iter().chain([stray]),
            );
            assert!(changed || before == *membership.current());
            walk(&plain, &membership, depth - 1, seen);
        }
        let mut plain = plain.clone();
        plain.base = plain.at(after);
        plain.entries.drain(..(after - plain.start) as usize);
        plain.start = after;
        let mut membership = membership.clone();
        membership.purge(Index(after));
        walk(&plain, &membership, depth - 1, seen);
    }
}

#[test]
fn the_newest_logged_configuration_applies_after_truncation_and_purge() {
    let base = numbered(0);
    let membership = Membership::new(base.clone(), Vec::new());
    let plain = Plain { start: 3, base, entries: Vec::new() };
    let mut seen = 0;
    walk(&plain, &membership, 5, &mut seen);
    assert!(seen > 5_000);
}

#[test]
fn a_reset_log_has_one_configuration() {
    let mut membership = Membership::new(numbered(1), vec![(Index(2), numbered(2))]);
    assert!(!membership.restart(numbered(2)), "it was in force already");
    assert!(membership.logged().is_empty());
    assert!(membership.restart(numbered(3)));
    assert_eq!(*membership.at(Index(9)), numbered(3));
}

#[test]
fn a_message_carries_the_configurations_of_its_range() {
    let logged = [2, 5, 7].map(|index| (Index(index), numbered(index))).to_vec();
    let membership = Membership::new(numbered(0), logged);
    let within = |after, last| -> Vec<u64> {
        let within = membership.within(Index(after), Index(last));
        within.iter().map(|(index, _)| index.0).collect()
    };
    assert_eq!(within(0, 9), [2, 5, 7]);
    assert_eq!(within(2, 7), [5, 7]);
    assert_eq!(within(2, 4), [0; 0]);
    assert_eq!(within(7, 7), [0; 0]);
    assert_eq!(within(9, 3), [0; 0]);
}
