//! Plants the usual bugs in an application's state machine. With its default settings, the
//! simulator must find each, and describe it in the application's own words.

#![allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "these are the bugs")]

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use jangada::{
    CommandBatch, Context, DurableStateMachine, DurableView, MetadataRecord, Replicated, Snapshot,
    SnapshotView, StateMachine, StorageError,
};
use jangada_sim::{Calls, Choices, FaultPlan, Plan, Scenario, Simulation, SweepOptions, explore};
use redb::{
    Database, Durability, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction,
};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Bug {
    None,
    HashOrder,
    WallClock,
    Random,
    FieldNotSaved,
    Panic,
    /// Strikes too late for the checks of the state machine alone.
    LateRandom,
    /// The view shows an earlier state.
    StaleView,
    /// The view shows the state at the time when it is written.
    LateView,
    MarkNotStored,
    /// The effects of each command are committed at once.
    MarkStoredApart,
    /// The effects of a batch are committed, and then its records.
    MarkInSecondTransaction,
    SyncDoesNothing,
}

/// A queue of tickets for each of 256 desks.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Desks {
    bug: Bug,
    /// The last ticket of each desk, and when it was issued.
    tickets: BTreeMap<u8, (u64, u64)>,
    issued: u64,
    /// Replaces `issued` in the replies, for [`Bug::FieldNotSaved`].
    #[serde(skip)]
    issued_unsaved: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct Ticket {
    desk: u8,
}

impl Desks {
    fn new(bug: Bug) -> Desks {
        Desks { bug, tickets: BTreeMap::new(), issued: 0, issued_unsaved: 0 }
    }
}

impl StateMachine for Desks {
    type Command = Ticket;
    type Reply = u64;

    /// The reply hides most of the state, so that only comparing whole states finds a bug there.
    fn apply(&mut self, Ticket { desk }: Ticket, context: &Context) -> u64 {
        assert!(self.bug != Bug::Panic || desk < 250, "there is no such desk");
        self.issued += 1;
        self.issued_unsaved += 1;
        let seconds = |time: SystemTime| {
            time.duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_secs()
        };
        let time = match self.bug {
            Bug::WallClock => seconds(SystemTime::now()),
            Bug::Random => fastrand::u64(..),
            Bug::LateRandom if self.issued >= 210 => fastrand::u64(..),
            _ => seconds(context.time),
        };
        self.tickets.insert(desk, (self.issued, time));
        if self.tickets.len() > 64 {
            let closed = match self.bug {
                Bug::HashOrder => self.tickets.iter().collect::<HashMap<_, _>>().into_keys().next(),
                _ => self.tickets.keys().next(),
            };
            let closed = *closed.expect("there are desks");
            self.tickets.remove(&closed);
        }
        if self.bug == Bug::FieldNotSaved { self.issued_unsaved } else { self.issued }
    }
}

/// Counts tickets, and writes its own snapshots.
#[derive(Debug)]
struct Counter {
    bug: Bug,
    count: Arc<AtomicU64>,
    first_view: OnceCell<u64>,
}

impl StateMachine for Counter {
    type Command = Ticket;
    type Reply = u64;

    fn apply(&mut self, _: Ticket, _: &Context) -> u64 {
        self.count.fetch_add(1, Ordering::Relaxed)
    }

    /// Without a checksum, states are compared by the bytes of their views.
    fn checksum(&self, _: u16) -> Option<u64> {
        (self.bug == Bug::StaleView).then(|| self.count.load(Ordering::Relaxed))
    }
}

impl Snapshot for Counter {
    fn view(&self) -> SnapshotView {
        let now = self.count.load(Ordering::Relaxed);
        let count = match self.bug {
            Bug::StaleView => Arc::new(AtomicU64::new(*self.first_view.get_or_init(|| now))),
            Bug::LateView => Arc::clone(&self.count),
            _ => Arc::new(AtomicU64::new(now)),
        };
        SnapshotView::new(move |output| {
            output.write_all(&count.load(Ordering::Relaxed).to_le_bytes())
        })
    }

    fn load(&mut self, input: &mut dyn Read) -> io::Result<()> {
        let mut bytes = [0; 8];
        input.read_exact(&mut bytes)?;
        self.count.store(u64::from_le_bytes(bytes), Ordering::Relaxed);
        Ok(())
    }
}

/// Correct, although each copy serialises and prints its state and its replies in another order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Visits(HashMap<u8, u64>);

impl StateMachine for Visits {
    type Command = Ticket;
    type Reply = HashMap<u8, u64>;

    fn apply(&mut self, ticket: Ticket, _: &Context) -> HashMap<u8, u64> {
        *self.0.entry(ticket.desk % 8).or_default() += 1;
        self.0.clone()
    }
}

type Rows = Vec<(u64, Option<Vec<u8>>)>;
type StoredRows = Vec<(u64, Vec<u8>)>;

/// The desks in a journal. Each transaction appends all desks and the changed records.
struct Journal {
    desks: Desks,
    records: BTreeMap<u64, Vec<u8>>,
    path: PathBuf,
    file: File,
}

impl Journal {
    fn open(bug: Bug, directory: &Path) -> Result<Journal, StorageError> {
        let path = directory.join("journal");
        let file = File::options().create(true).append(true).open(&path)?;
        let bytes = fs::read(&path)?;
        let mut journal = Journal { desks: Desks::new(bug), records: BTreeMap::new(), path, file };
        let (mut rest, mut whole_bytes) = (&bytes[..], 0);
        while let Ok((desks, rows)) = rmp_serde::from_read::<_, (Desks, Rows)>(&mut rest) {
            journal.desks = desks;
            journal.remember(rows);
            whole_bytes = bytes.len() - rest.len();
        }
        journal.file.set_len(whole_bytes as u64)?;
        Ok(journal)
    }

    fn commit(&mut self, rows: Rows) -> Result<(), StorageError> {
        self.file.write_all(&rmp_serde::to_vec(&(&self.desks, &rows))?)?;
        self.remember(rows);
        Ok(())
    }

    fn remember(&mut self, rows: Rows) {
        for (key, value) in rows {
            match value {
                Some(value) => self.records.insert(key, value),
                None => self.records.remove(&key),
            };
        }
    }
}

impl Replicated for Journal {
    type Command = Ticket;
    type Reply = u64;

    const CHECKSUM_INTERVAL: u64 = 50;
}

impl DurableStateMachine for Journal {
    fn apply(&mut self, batch: CommandBatch<'_, Self>) -> Result<(), StorageError> {
        let records = batch.apply(|ticket, context| {
            let reply = self.desks.apply(ticket, context);
            if self.desks.bug == Bug::MarkStoredApart {
                self.commit(Rows::new())?;
            }
            Ok(reply)
        })?;
        // After this copy, the simulator has no control until `apply` returns.
        let mut rows: Rows =
            records.map(|record| (record.key(), record.value().map(Vec::from))).collect();
        match self.desks.bug {
            Bug::MarkNotStored => rows.clear(),
            Bug::MarkInSecondTransaction => self.commit(Rows::new())?,
            _ => {}
        }
        self.commit(rows)
    }

    fn records(&self) -> Result<StoredRows, StorageError> {
        Ok(self.records.clone().into_iter().collect())
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        Ok(self.file.sync_data()?)
    }

    fn view(&mut self, scratch: &Path) -> Result<DurableView, StorageError> {
        fs::copy(&self.path, scratch.join("journal"))?;
        Ok(DurableView::Files)
    }

    fn checksum(&self, _: u16) -> Result<Option<u64>, StorageError> {
        Ok(Some(jangada::digest(&self.desks)))
    }
}

const QUEUES: TableDefinition<u8, u64> = TableDefinition::new("queues");
const RECORDS: TableDefinition<u64, &[u8]> = TableDefinition::new("records");

/// The length of each desk's queue, in redb.
struct Queues {
    bug: Bug,
    path: PathBuf,
    database: Database,
}

impl Queues {
    fn open(bug: Bug, directory: &Path) -> Result<Queues, StorageError> {
        let path = directory.join("queues.redb");
        let database = Database::create(&path)?;
        let transaction = database.begin_write()?;
        transaction.open_table(QUEUES)?;
        transaction.open_table(RECORDS)?;
        transaction.commit()?;
        Ok(Queues { bug, path, database })
    }

    fn begin_unsynced(&self) -> Result<WriteTransaction, StorageError> {
        let mut transaction = self.database.begin_write()?;
        transaction.set_durability(Durability::None)?;
        Ok(transaction)
    }

    fn lengths(&self) -> Result<BTreeMap<u8, u64>, StorageError> {
        let table = self.database.begin_read()?.open_table(QUEUES)?;
        let rows = table.iter()?.map(|row| row.map(|(key, value)| (key.value(), value.value())));
        Ok(rows.collect::<Result<_, _>>()?)
    }
}

impl Replicated for Queues {
    type Command = Ticket;
    type Reply = u64;
}

impl DurableStateMachine for Queues {
    fn apply(&mut self, batch: CommandBatch<'_, Self>) -> Result<(), StorageError> {
        let mut transaction = match self.bug {
            Bug::MarkInSecondTransaction => self.database.begin_write()?,
            _ => self.begin_unsynced()?,
        };
        let mut queues = transaction.open_table(QUEUES)?;
        let records = batch.apply(|Ticket { desk }, _| {
            let length = queues.get(desk)?.map_or(0, |length| length.value()) + 1;
            queues.insert(desk, length)?;
            Ok(length)
        })?;
        let records: Vec<MetadataRecord<'_>> = records.collect();
        drop(queues);
        if self.bug == Bug::MarkInSecondTransaction {
            transaction.commit()?;
            transaction = self.begin_unsynced()?;
        }
        let mut table = transaction.open_table(RECORDS)?;
        for record in records {
            match record.value() {
                Some(value) => table.insert(record.key(), value)?,
                None => table.remove(record.key())?,
            };
        }
        drop(table);
        Ok(transaction.commit()?)
    }

    fn records(&self) -> Result<StoredRows, StorageError> {
        let table = self.database.begin_read()?.open_table(RECORDS)?;
        let rows = table.iter()?.map(|row| row.map(|(k, v)| (k.value(), v.value().to_vec())));
        Ok(rows.collect::<Result<_, _>>()?)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        if self.bug != Bug::SyncDoesNothing {
            self.database.begin_write()?.commit()?;
        }
        Ok(())
    }

    fn view(&mut self, scratch: &Path) -> Result<DurableView, StorageError> {
        if self.bug == Bug::StaleView {
            // The file lacks the transactions since the last sync.
            fs::copy(&self.path, scratch.join("queues.redb"))?;
            return Ok(DurableView::Files);
        }
        let bytes = rmp_serde::to_vec(&(self.lengths()?, self.records()?))?;
        Ok(DurableView::Stream(SnapshotView::new(move |output| output.write_all(&bytes))))
    }

    fn load(&mut self, input: &mut dyn Read) -> Result<(), StorageError> {
        let (lengths, records): (BTreeMap<u8, u64>, StoredRows) = rmp_serde::from_read(input)?;
        let transaction = self.begin_unsynced()?;
        let (mut queues, mut table) =
            (transaction.open_table(QUEUES)?, transaction.open_table(RECORDS)?);
        for (desk, length) in lengths {
            queues.insert(desk, length)?;
        }
        for (key, value) in records {
            table.insert(key, value.as_slice())?;
        }
        drop((queues, table));
        Ok(transaction.commit()?)
    }

    /// With a bug there is no checksum, so that the replies alone must reveal it.
    fn checksum(&self, _: u16) -> Result<Option<u64>, StorageError> {
        Ok((self.bug == Bug::None).then_some(jangada::digest(&self.lengths()?)))
    }
}

fn ticket(choices: &mut Choices, _: u64) -> Ticket {
    Ticket { desk: choices.below(256) as u8 }
}

fn in_memory(bug: Bug) -> Simulation<Desks> {
    Simulation::new("desks", move || Desks::new(bug), ticket).ignore_field("issued_unsaved")
}

fn counter(bug: Bug) -> Simulation<Counter> {
    let counter = move || Counter { bug, count: Arc::default(), first_view: OnceCell::new() };
    Simulation::new("counter", counter, ticket).ignore_field("first_view")
}

fn in_journal(bug: Bug) -> Simulation<Journal> {
    Simulation::durable("journal", move |directory| Journal::open(bug, directory), ticket)
}

fn in_redb(bug: Bug) -> Simulation<Queues> {
    Simulation::durable("queues", move |directory| Queues::open(bug, directory), ticket)
}

#[track_caller]
pub(super) fn check<S: Replicated<Command: Debug, Reply: Debug>>(
    test: &Simulation<S>,
    expected: &[&str],
) {
    let report = test.try_test().expect_err("the bug is found").to_string();
    println!("{report}");
    for part in expected {
        assert!(report.contains(part), "{part:?} is missing in:\n{report}");
    }
}

#[track_caller]
fn check_called(calls: &Calls, methods: &[&str]) {
    assert!(methods.iter().all(|method| calls.of(method) > 0), "{calls}");
    assert!(calls.snapshots_installed() > 0, "{calls}");
}

const COMMAND: &str = "(Ticket { desk: ";

#[test]
fn the_order_of_a_hash_map_is_found() {
    check(&in_memory(Bug::HashOrder), &[COMMAND, "states of these two differ", "hash map"]);
}

#[test]
fn a_wall_clock_in_seconds_is_found() {
    check(&in_memory(Bug::WallClock), &[COMMAND, "Look for a clock"]);
}

#[test]
fn random_numbers_are_found() {
    check(&in_journal(Bug::Random), &["after #1 (Ticket { desk: ", "random numbers"]);
}

#[test]
fn a_field_that_is_not_saved_is_found() {
    let expected = [COMMAND, "restored from a snapshot: 1\n", "covers every field"];
    check(&in_memory(Bug::FieldNotSaved), &expected);
}

#[test]
fn a_view_of_an_earlier_state_is_found() {
    check(&counter(Bug::StaleView), &["has the state after #", "Check that `view` captures"]);
}

#[test]
fn a_view_that_changes_with_its_state_is_found() {
    check(&counter(Bug::LateView), &["has the state after #", "Check that `view` captures"]);
}

#[test]
fn a_stale_checkpoint_of_redb_is_found() {
    let expected = [COMMAND, "`view` was called after", "stale copy", "not synced"];
    check(&in_redb(Bug::StaleView), &expected);
}

#[test]
fn a_commit_without_its_mark_is_found() {
    check(
        &in_journal(Bug::MarkNotStored),
        &[COMMAND, "store every record in the same transaction"],
    );
}

const NOT_ATOMIC: [&str; 4] =
    [COMMAND, "crashed within `apply`", "restarted with the mark of #", "one transaction"];

#[test]
fn effects_that_are_stored_before_their_mark_are_found() {
    check(&in_journal(Bug::MarkStoredApart), &NOT_ATOMIC);
}

#[test]
fn a_mark_in_a_second_transaction_of_redb_is_found_without_a_checksum() {
    check(&in_redb(Bug::MarkInSecondTransaction), &NOT_ATOMIC);
}

#[test]
fn a_mark_in_a_second_transaction_of_a_journal_is_found_although_the_records_are_copied() {
    check(&in_journal(Bug::MarkInSecondTransaction), &NOT_ATOMIC);
}

#[test]
fn a_sync_that_writes_nothing_is_found() {
    check(&in_redb(Bug::SyncDoesNothing), &["has synced up to #", "Check that `sync` writes"]);
}

#[test]
fn a_panic_is_reported_with_its_command() {
    let expected = ["panics while it applies", "(Ticket { desk: 25", "there is no such desk"];
    check(&in_memory(Bug::Panic), &expected);
}

#[test]
fn members_whose_states_differ_late_are_found() {
    let plan = Plan { faults: FaultPlan::none(), ..Plan::default() };
    let reason = in_memory(Bug::LateRandom).run(&plan).expect_err("the bug is found").reason;
    println!("{reason}");
    assert!(reason.contains(COMMAND) && reason.contains("differ:\n  member "), "{reason}");
}

#[test]
fn a_failing_seed_is_shrunk_and_written_as_a_file() {
    let simulation = counter(Bug::None).check("nothing is counted", |_, _| Err("it is".to_owned()));
    let options = SweepOptions { worlds: vec![&simulation], seeds_max: 1, ..Default::default() };
    let found = explore(&options).expect_err("the check fails");
    let (first, small) = (&found.first, &found.smallest);
    assert_eq!(small.failure.invariant, "nothing is counted");
    assert!(small.failure.faults.total() < first.failure.faults.total());
    assert!(small.plan.duration_us < first.plan.duration_us);
    for part in ["becomes leader of term", "world = counter"] {
        assert!(found.to_string().contains(part), "{part:?} is missing in:\n{found}");
    }
}

#[test]
fn a_test_fails_if_a_method_is_never_called() {
    let alone = in_journal(Bug::None).plan(Plan { members: 1, ..Plan::default() }).seeds(0..0);
    check(&alone, &["`view` was never called", "no snapshot was installed"]);
}

#[test]
fn every_method_is_called_without_any_seed() {
    check_called(&counter(Bug::None).seeds(0..0).test(), &["apply", "view", "load", "checksum"]);
}

#[test]
fn a_correct_state_in_memory_passes() {
    in_memory(Bug::None).test();
}

#[test]
fn hash_maps_in_states_and_replies_pass_and_reads_see_acknowledged_commands() {
    let has_all = |visits: &Visits, sent: &[jangada_sim::Sent<Visits>]| {
        let acknowledged = sent.iter().filter(|sent| sent.reply.is_some()).count() as u64;
        let applied: u64 = visits.0.values().sum();
        if applied >= acknowledged { Ok(()) } else { Err(format!("{applied} of {acknowledged}")) }
    };
    Simulation::new("visits", Visits::default, ticket)
        .reads("a read sees every acknowledged command", has_all)
        .check("no acknowledged command is lost", has_all)
        .check("no command is applied twice", |visits, sent| match visits.0.values().sum::<u64>() {
            applied if applied <= sent.len() as u64 => Ok(()),
            applied => Err(format!("{applied} of {}", sent.len())),
        })
        .test();
}

#[test]
fn a_correct_journal_passes() {
    let calls = in_journal(Bug::None).test();
    check_called(&calls, &["open", "apply", "records", "sync", "view", "checksum"]);
}

#[test]
fn a_correct_state_in_redb_passes() {
    let calls = in_redb(Bug::None).test();
    check_called(&calls, &["open", "apply", "records", "sync", "view", "load", "checksum"]);
}
