use std::convert::Infallible;
use std::time::Duration;

use jangada_entry::{EntryBuilder, EntryType, ProposalId};
use jangada_raft::{Index, LogId, Term};

use super::SessionRefusal::{Ahead, Answered, NotKept, Unknown, Unreadable};
use super::SessionReply::{Applied, Closed, KeptAlive, Refused};
use super::*;

const LIMITS: SessionLimits = SessionLimits {
    sessions_max: 3,
    in_flight_max: 4,
    session_bytes_max: 64,
    table_bytes_max: 700,
    timeout: Duration::from_secs(1),
};

/// A state machine that counts the applied commands, with its table of sessions.
struct Counter {
    table: SessionTable,
    count: u64,
    index: u64,
    term: Term,
    /// The lease time.
    now_ms: u64,
    /// The cluster time.
    time_ms: u64,
}

impl Counter {
    fn new() -> Counter {
        let table = SessionTable::new(LIMITS).unwrap();
        Counter { table, count: 0, index: 0, term: Term(1), now_ms: 5_000_000, time_ms: 1 }
    }

    fn entry(&mut self, buffer: bytes::BytesMut) -> Entry {
        self.index += 1;
        let builder = EntryBuilder::new(buffer, EntryType::Command, 1, 0, ProposalId::default());
        let log_id = LogId { index: Index(self.index), term: self.term };
        builder.with_lease_time(self.now_ms).stamp(log_id, self.time_ms)
    }

    /// Applies an entry. If the table lets the command through, `reply` turns the new count into
    /// the reply.
    fn apply_entry<R: Serialize + DeserializeOwned>(
        &mut self,
        entry: &Entry,
        reply: impl FnOnce(u64) -> R,
    ) -> ApplyResult<SessionReply<R>> {
        let Ok(result) = self.table.apply(entry, |_| {
            self.count += 1;
            Ok::<_, Infallible>(reply(self.count))
        });
        result
    }

    fn apply(&mut self, command: SessionCommand<'_>) -> SessionReply<u64> {
        let entry = self.entry(command.encode());
        self.apply_entry(&entry, |count| count).reply
    }

    fn open(&mut self) -> SessionId {
        self.apply(SessionCommand::Open).into_opened()
    }

    fn add(&mut self, session: SessionId, serial: u64, answered_up_to: u64) -> SessionReply<u64> {
        self.apply(add(session, serial, answered_up_to))
    }

    /// Takes the changed sessions, each with whether it is still open.
    fn changed(&mut self) -> BTreeMap<SessionId, bool> {
        let changed = self.table.take_changed().into_iter();
        changed.map(|(key, row)| (SessionId(key), row.is_some())).collect()
    }
}

fn add(session: SessionId, serial: u64, answered_up_to: u64) -> SessionCommand<'static> {
    SessionCommand::Propose { session, serial, answered_up_to, command: b"add" }
}

#[test]
fn sessions_outlast_an_election_and_a_restore_but_no_forced_recovery() {
    let mut counter = Counter::new();
    let session = counter.open();
    assert_eq!(counter.add(session, 1, 0), Applied(1));
    (counter.term, counter.now_ms) = (Term(2), 0);
    assert_eq!(counter.add(session, 1, 0), Applied(1));
    counter.term = counter.term.after_restore(None).after_restore(Some(0));
    assert_eq!(counter.add(session, 1, 0), Applied(1));
    // No command lies between the recovery and the backup.
    counter.term = counter.term.after_force(Some(0)).after_restore(Some(0));
    assert_eq!(counter.add(session, 1, 0), Refused(Unknown));
}

#[test]
fn a_duplicate_gets_the_stored_reply_and_is_not_applied() {
    let mut counter = Counter::new();
    let session = counter.open();
    assert_eq!(counter.add(session, 1, 0), Applied(1));
    assert_eq!(counter.add(session, 2, 0), Applied(2));
    assert_eq!(counter.add(session, 1, 0), Applied(1));
    assert_eq!(counter.add(session, 2, 1), Applied(2));
    assert_eq!(counter.add(session, 1, 0), Refused(Answered), "its reply was acknowledged");
    // Without a session, a command is applied as often as it is proposed.
    for count in [3, 4] {
        assert_eq!(counter.apply(SessionCommand::Plain(b"add")), Applied(count));
    }
}

#[test]
fn a_command_that_is_ahead_is_not_applied_and_acknowledges_nothing() {
    let mut counter = Counter::new();
    let session = counter.open();
    assert_eq!(counter.add(session, 2, 0), Refused(Ahead));
    assert_eq!(counter.add(session, 1, 0), Applied(1));
    assert_eq!(counter.add(session, u64::MAX, u64::MAX - 1), Refused(Ahead));
    assert_eq!(counter.add(session, 1, 0), Applied(1));
    assert_eq!(counter.add(session, 2, 0), Applied(2));
}

#[test]
fn a_command_of_an_expired_session_is_refused_and_never_applied() {
    let mut counter = Counter::new();
    let idle = counter.open();
    let used = counter.open();
    assert_eq!(counter.add(idle, 1, 0), Applied(1));
    counter.now_ms += LIMITS.timeout_ms() - 1;
    assert_eq!(counter.apply(SessionCommand::KeepAlive(used)), KeptAlive);
    counter.now_ms += 1;
    assert_eq!(counter.table.open_sessions(), 2, "only the time in the log ends a session");
    assert_eq!(counter.add(idle, 2, 1), Refused(Unknown));
    assert_eq!(counter.add(idle, 1, 0), Refused(Unknown));
    assert_eq!(counter.add(used, 1, 0), Applied(2));
    assert_eq!(counter.add(SessionId(999), 1, 0), Refused(Unknown));
    assert_eq!(counter.apply(SessionCommand::Close(used)), Closed);
    assert_eq!(counter.add(used, 2, 1), Refused(Unknown));
    assert_eq!((counter.count, counter.table.open_sessions(), counter.table.bytes()), (2, 0, 0));
}

#[test]
fn the_least_recently_used_session_is_evicted() {
    let mut counter = Counter::new();
    let [first, second, third] = [(); 3].map(|()| counter.open());
    assert_eq!(counter.add(first, 1, 0), Applied(1));
    let fourth = counter.open();
    let are_open = [first, second, third, fourth].map(|session| counter.table.is_open(session));
    assert_eq!(are_open, [true, false, true, true]);
}

#[test]
fn stored_session_replies_are_bounded() {
    let mut counter = Counter::new();
    let session = counter.open();
    for serial in 1..=5 {
        assert_eq!(counter.add(session, serial, 0), Applied(serial));
    }
    assert_eq!(counter.add(session, 1, 0), Refused(Answered), "it was too far behind");
    assert_eq!(counter.add(session, 2, 0), Applied(2));
    for _ in 0..40 {
        let session = counter.open();
        for serial in 1..=4 {
            assert!(matches!(counter.add(session, serial, 0), Applied(_)));
            assert!(counter.table.bytes() <= LIMITS.table_bytes_max);
        }
        assert_eq!(counter.table.open_sessions(), 2, "three full sessions do not fit");
    }
}

#[test]
fn a_command_whose_reply_was_too_large_to_keep_is_not_applied_again() {
    let mut counter = Counter::new();
    let session = counter.open();
    let large = "x".repeat(LIMITS.session_bytes_max);
    for expected in [Applied(large.clone()), Refused(NotKept)] {
        let entry = counter.entry(add(session, 1, 0).encode());
        assert_eq!(counter.apply_entry(&entry, |_| large.clone()).reply, expected);
    }
    assert_eq!(counter.add(session, 2, 0), Applied(2));
}

#[test]
fn a_duplicate_has_the_same_digest_whether_or_not_its_reply_was_kept() {
    let digests = [1, LIMITS.session_bytes_max].map(|length| {
        let mut counter = Counter::new();
        let session = counter.open();
        let [_, duplicate] = [(); 2].map(|()| {
            let entry = counter.entry(add(session, 1, 0).encode());
            counter.apply_entry(&entry, |_| "x".repeat(length)).digest
        });
        duplicate
    });
    assert_eq!(digests[0], digests[1]);
}

#[test]
fn bytes_that_are_no_command_are_refused() {
    let mut counter = Counter::new();
    let mut buffer = EntryBuilder::buffer(1);
    buffer.extend_from_slice(&[99]);
    let entry = counter.entry(buffer);
    assert_eq!(counter.apply_entry(&entry, |count| count).reply, Refused(Unreadable));
    assert_eq!(counter.count, 0);
}

#[test]
fn only_the_sessions_that_were_used_or_ended_count_as_changed() {
    let mut counter = Counter::new();
    let first = counter.open();
    let second = counter.open();
    assert_eq!(counter.changed(), [(first, true), (second, true)].into());
    assert_eq!(counter.apply(SessionCommand::Plain(b"add")), Applied(1));
    assert_eq!(counter.changed(), [].into());
    assert_eq!(counter.add(second, 1, 0), Applied(2));
    assert_eq!(counter.changed(), [(second, true)].into());
    // However many sessions come and go, only those that were stored need deleting.
    let opened: Vec<_> = (0..100).map(|_| (counter.open(), true)).collect();
    assert_eq!(counter.table.changed.len(), 2 + LIMITS.sessions_max);
    let expected = [&[(first, false), (second, false)], &opened[97..]].concat();
    assert_eq!(counter.changed(), BTreeMap::from_iter(expected));
}

#[test]
fn neither_a_jump_of_the_cluster_time_nor_a_new_leader_shortens_a_session() {
    let mut counter = Counter::new();
    let session = counter.open();
    counter.time_ms += 30 * 86_400_000;
    assert_eq!(counter.apply(SessionCommand::Plain(b"add")), Applied(1));
    assert_eq!(counter.table.open_sessions(), 1);

    (counter.term, counter.now_ms) = (Term(2), LIMITS.timeout_ms() - 1);
    assert_eq!(counter.apply(SessionCommand::Plain(b"add")), Applied(2));
    assert_eq!(counter.table.open_sessions(), 1, "the timeout starts again in each term");

    counter.now_ms += 1;
    assert_eq!(counter.add(session, 1, 0), Refused(Unknown));
}

#[test]
fn a_lease_time_that_goes_on_ends_a_session_across_terms() {
    // The second leader either goes on from the last command, or has had to start at 0.
    for start_ms in [5_000_000, 0] {
        let mut counter = Counter::new();
        counter.table.lease_time_goes_on = true;
        counter.open();
        for (term, led_ms, open) in [(2, 0, 1), (3, 999, 1), (4, 1000, 0)] {
            (counter.term, counter.now_ms) = (Term(term), start_ms + led_ms);
            assert_eq!(counter.apply(SessionCommand::Plain(b"add")), Applied(term - 1));
            assert_eq!(counter.table.open_sessions(), open, "in term {term}, from {start_ms} ms");
        }
    }
}

/// Invariants 2 and 3: one table stays in memory, and the other is stored and loaded at random.
#[test]
fn a_table_that_is_loaded_from_its_changed_rows_gives_the_same_results() {
    let mut steady = Counter::new();
    let mut restarted = Counter::new();
    let mut random = fastrand::Rng::with_seed(7);
    let mut opened = vec![SessionId(77)];
    let mut stored = BTreeMap::new();
    for _ in 0..2000 {
        steady.now_ms += random.u64(0..120);
        let session = opened[random.usize(opened.len().saturating_sub(4)..opened.len())];
        let serial = random.u64(1..4);
        let command = match random.u8(0..20) {
            0..=1 => {
                let log_id = LogId { index: Index(steady.index + 1), term: Term(1) };
                opened.push(SessionId::opened_by(0, log_id, steady.time_ms));
                SessionCommand::Open
            }
            2 => SessionCommand::Close(session),
            3 => SessionCommand::KeepAlive(session),
            4 => SessionCommand::Plain(b"add"),
            _ => add(session, serial, random.u64(0..serial)),
        };
        let entry = steady.entry(command.encode());
        assert_eq!(
            steady.apply_entry(&entry, |count| count),
            restarted.apply_entry(&entry, |count| count)
        );
        if random.u8(0..4) == 0 {
            for (key, row) in restarted.table.take_changed() {
                match row {
                    Some(row) => drop(stored.insert(key, row)),
                    None => assert!(stored.remove(&key).is_some()),
                }
            }
            assert_eq!(Vec::from_iter(stored.clone()), steady.table.rows());
            if random.bool() {
                restarted.table = SessionTable::from_rows(LIMITS, stored.clone()).unwrap();
            }
        }
    }
    assert!(steady.count > 150, "only {} commands were applied", steady.count);
}

#[test]
fn rows_that_are_damaged_or_have_other_limits_are_refused() {
    let mut counter = Counter::new();
    let session = counter.open();
    assert_eq!(counter.add(session, 1, 0), Applied(1));
    let (key, row) = counter.table.rows().remove(0);
    let load = |rows: &[(u64, &[u8])]| SessionTable::from_rows(LIMITS, rows.to_vec()).err();
    let row = &row[..];
    let corrupted = Some(SessionTableError::Corrupted);
    assert_eq!(load(&[(key, row)]), None);
    assert!((0..row.len()).all(|end| load(&[(key, &row[..end])]) == corrupted));
    assert_eq!(load(&[(key, &[row, b"x"].concat())]), corrupted);
    assert_eq!(load(&[(key, row), (key, row)]), corrupted);
    assert_eq!(load(&[1, 2, 3, 4].map(|key| (key, row))), corrupted);
    assert_eq!(load(&[(key, &[9, 0])]), Some(SessionTableError::Version(9)));
    let others = SessionLimits { timeout: Duration::from_secs(7), ..LIMITS };
    let loaded = SessionTable::from_rows(others, [(key, row)]);
    assert_eq!(loaded.err(), Some(SessionTableError::ChangedLimits));
}

#[test]
fn limits_without_room_for_a_session_are_refused() {
    assert!(SessionTable::new(SessionLimits::DEFAULT).is_ok());
    for limits in [
        SessionLimits { sessions_max: 0, ..LIMITS },
        SessionLimits { in_flight_max: 0, ..LIMITS },
        SessionLimits { in_flight_max: usize::MAX, ..LIMITS },
        SessionLimits { session_bytes_max: usize::MAX, table_bytes_max: usize::MAX, ..LIMITS },
        SessionLimits { table_bytes_max: LIMITS.session_bytes_max, ..LIMITS },
        SessionLimits { timeout: Duration::ZERO, ..LIMITS },
    ] {
        let error = SessionTable::new(limits).err();
        assert_eq!(error, Some(SessionTableError::InvalidLimits), "{limits:?}");
    }
}
