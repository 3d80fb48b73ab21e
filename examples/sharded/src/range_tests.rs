//! The same commands and queries on a range in memory and on one in redb.

use std::time::SystemTime;

use jangada::{Context, DurableStateMachine, Index, StateMachine};

use crate::disk::DiskRange;
use crate::memory::MemoryRange;
use crate::range::{Command, Condition, Page, Range, Reply, Span, Write, Written};

/// Both kinds of range, which must always agree.
struct Both {
    memory: MemoryRange,
    disk: DiskRange,
    folder: tempfile::TempDir,
}

impl Both {
    fn unclaimed() -> Both {
        let folder = tempfile::tempdir().unwrap();
        let disk = DiskRange::open(folder.path()).unwrap();
        Both { memory: MemoryRange::default(), disk, folder }
    }

    /// A range of all keys, in which each of `keys` has the value "v".
    fn with(keys: &[&str]) -> Both {
        let mut both = Both::unclaimed();
        both.apply(Command::Claim);
        for key in keys {
            both.apply(put(key, "v"));
        }
        both
    }

    fn apply(&mut self, command: Command) -> Reply {
        let context = Context::new(Index(1), SystemTime::UNIX_EPOCH);
        let reply = self.memory.apply(command.clone(), &context);
        let on_disk = self.disk.transact(|header, rows, _| {
            assert_eq!(header.apply(rows, command)?, reply);
            Ok(())
        });
        on_disk.unwrap();
        assert_eq!(self.disk.header(), self.memory.header());
        reply
    }

    /// The keys of a page, joined, and where the scan continues.
    fn scan(&self, start: &str, end: Option<&str>, limit: usize) -> Option<(String, String)> {
        let span = Span { start: start.to_owned(), end: end.map(str::to_owned) };
        let page = self.memory.scan(&span, limit).unwrap();
        assert_eq!(self.disk.scan(&span, limit).unwrap(), page);
        let Page { rows, next } = page?;
        Some((rows.into_iter().map(|(key, _)| key).collect(), next.unwrap_or_default()))
    }
}

fn put(key: &str, value: &str) -> Command {
    let (key, value) = (key.to_owned(), Some(value.to_owned()));
    Command::Write(Write { key, value, condition: Condition::Always })
}

fn page(keys: &str, next: &str) -> Option<(String, String)> {
    Some((keys.to_owned(), next.to_owned()))
}

#[test]
fn a_range_serves_nothing_until_it_has_claimed_the_keys() {
    let mut range = Both::unclaimed();
    assert_eq!(range.apply(put("a", "v")), Reply::WrongRange);
    assert_eq!(range.scan("", None, 9), None);
    range.apply(Command::Claim);
    assert_eq!(range.scan("", None, 9), page("", ""));
}

#[test]
fn a_swap_changes_only_a_key_that_holds_the_expected_value() {
    let mut range = Both::with(&["a"]);
    let mut swap = |expected: Option<&str>, value: Option<&str>| {
        let condition = Condition::Holds(expected.map(str::to_owned));
        let write = Write { key: "a".to_owned(), value: value.map(str::to_owned), condition };
        match range.apply(Command::Write(write)) {
            Reply::Written(Written { succeeded, previous }) => (succeeded, previous),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(swap(None, Some("w")), (false, Some("v".to_owned())));
    assert_eq!(swap(Some("v"), None), (true, Some("v".to_owned())));
    assert_eq!(swap(Some("v"), Some("w")), (false, None));
    assert_eq!(swap(None, Some("long")), (true, None));
    assert_eq!(range.memory.header.bytes, 5);
}

#[test]
fn a_split_gives_each_key_to_exactly_one_side() {
    let [mut left, mut right] = [(); 2].map(|()| Both::with(&["a", "b", "c", "d", "e"]));
    assert_eq!(left.disk.middle_key().unwrap().as_deref(), Some("c"));
    let (keep_left, keep_right) = Command::split_at("c");
    left.apply(keep_left);
    right.apply(keep_right);
    // A repeated claim must not undo the split.
    left.apply(Command::Claim);

    assert_eq!((left.memory.header.bytes, right.memory.header.bytes), (4, 6));
    assert_eq!(left.scan("", None, 9), page("ab", "c"));
    assert_eq!(right.scan("c", None, 9), page("cde", ""));
    assert_eq!((left.scan("c", None, 9), right.scan("b", None, 9)), (None, None));
    assert_eq!(left.apply(put("c", "w")), Reply::WrongRange);
    assert_eq!(right.apply(put("b", "w")), Reply::WrongRange);
}

#[test]
fn a_second_split_at_the_same_key_leaves_an_empty_range() {
    let mut range = Both::with(&["a", "d"]);
    let (keep_left, keep_right) = Command::split_at("c");
    range.apply(keep_left);
    range.apply(keep_right);
    assert!(range.memory.header.span.as_ref().unwrap().is_empty());
    assert_eq!(range.memory.header.bytes, 0);
}

#[test]
fn a_scan_ends_at_its_limit_or_at_its_end() {
    let range = Both::with(&["a", "b", "c"]);
    assert_eq!(range.scan("a", None, 2), page("ab", "c"));
    assert_eq!(range.scan("a", Some("c"), 2), page("ab", ""));
    assert_eq!(range.scan("c", Some("a"), 2), page("", ""));
}

#[test]
fn a_view_opens_with_the_writes_that_were_not_synced() {
    let mut range = Both::with(&["a", "b"]);
    let scratch = tempfile::tempdir().unwrap();
    range.disk.view(scratch.path()).unwrap();
    range.disk = DiskRange::open(scratch.path()).unwrap();
    assert_eq!(range.disk.header(), range.memory.header());
    assert_eq!(range.scan("", None, 9), page("ab", ""));
    assert!(range.disk.records().unwrap().is_empty());
}

#[test]
fn compaction_returns_the_space_of_the_other_half() {
    let mut range = Both::with(&[]);
    for key in 10..74 {
        range.apply(put(&key.to_string(), &"v".repeat(100_000)));
    }
    range.disk.sync().unwrap();
    let file = range.folder.path().join("range.redb");
    let whole = file.metadata().unwrap().len();
    range.apply(Command::split_at("66").1);
    range.apply(Command::Compact);
    assert!(file.metadata().unwrap().len() < whole / 2);
    assert_eq!(range.scan("72", None, 9), page("7273", ""));
}
