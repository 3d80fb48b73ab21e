//! The crash points of short histories, and the model of the log.

pub(crate) mod groups;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use jangada_raft::{Configuration, HardState, Index, LogId, NodeId};
use jangada_wal::inspect::{Finding, inspect};
use jangada_wal::{Batch, LastApplied, LogReset, Options, Recovered, Wal, WalError};

use crate::support::fault::{Fate, Fault, FaultDisk, SECTOR, State};
use crate::support::{
    allocating, command, configuration, configuration_entry, identity, log_id, options, vote,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Operation {
    Small,
    /// Appends three entries over several sectors.
    Large,
    Vote,
    /// A new term that drops the last two entries and appends one.
    Drop,
    /// A configuration and a note.
    Configure,
    /// Everything so far is durably applied, and the log is purged up to there.
    Purge,
    Prepare,
    /// The process ends and opens the log again.
    Reopen,
    /// A snapshot was installed, and the log is reset to start after it.
    Reset,
    /// The process ends, the payload of an entry is corrupted, and the log is opened again.
    CorruptPayload,
    /// The same, but with both headers of a batch and its entries.
    CorruptHeader,
    Repair,
    GiveUp,
    EndRecovering,
}

pub(crate) use Operation::{
    Configure, CorruptHeader, CorruptPayload, Drop, EndRecovering, GiveUp, Large, Prepare, Purge,
    Reopen, Repair, Reset as BeginAnew, Small, Vote,
};

pub(crate) const ALL: [Operation; 9] =
    [Small, Large, Vote, Drop, Configure, Purge, Prepare, Reopen, BeginAnew];

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Model {
    pub(crate) hard_state: HardState,
    /// Term and payload size of each entry ever written and not dropped; 0 bytes for a
    /// configuration.
    pub(crate) entries: BTreeMap<u64, (u64, usize)>,
    pub(crate) configurations: BTreeMap<u64, Configuration>,
    pub(crate) metadata: Bytes,
    pub(crate) applied: u64,
    /// The last entry of the newest installed snapshot, and the configuration there.
    pub(crate) base: LogId,
    pub(crate) base_configuration: Option<Configuration>,
    pub(crate) faulty: BTreeSet<u64>,
    pub(crate) recovering: bool,
    /// Whether anything was corrupted so far, which reports may mention.
    pub(crate) is_corrupted: bool,
}

impl Model {
    pub(crate) fn last(&self) -> u64 {
        self.entries.keys().next_back().copied().unwrap_or(self.base.index.0)
    }

    pub(crate) fn log_id(&self, index: u64) -> LogId {
        match self.entries.get(&index) {
            Some((term, _)) => log_id(index, *term),
            None => self.base,
        }
    }

    pub(crate) fn last_applied(&self) -> LastApplied {
        let applied = self.log_id(self.applied);
        LastApplied { applied, configuration: self.configuration_at(self.applied) }
    }

    pub(crate) fn entry(&self, index: u64) -> jangada_entry::Entry {
        let (term, bytes) = self.entries[&index];
        match self.configurations.get(&index) {
            Some(configuration) => configuration_entry(index, term, configuration),
            None => command(index, term, bytes),
        }
    }

    pub(crate) fn configuration(&self) -> Configuration {
        self.configuration_at(u64::MAX)
    }

    fn configuration_at(&self, index: u64) -> Configuration {
        let newest = self.configurations.range(..=index).next_back().map(|(_, newest)| newest);
        newest.or(self.base_configuration.as_ref()).cloned().unwrap_or_else(configuration)
    }

    pub(crate) fn write(&mut self, after: u64, sizes: &[usize]) {
        self.entries.retain(|index, _| *index <= after);
        self.configurations.retain(|index, _| *index <= after);
        self.faulty.retain(|index| *index <= after);
        for (at, size) in sizes.iter().enumerate() {
            let index = after + 1 + at as u64;
            self.entries.insert(index, (self.hard_state.term.0, *size));
        }
    }

    /// A snapshot is installed. It ends within the log, in another term, or after its end.
    fn begin_reset(&mut self) {
        let (last, term) = (self.last(), self.hard_state.term.0);
        let index = if self.applied + 3 <= last { last - 1 } else { last + 3 };
        self.write(0, &[]);
        self.base = log_id(index, term + 1);
        self.base_configuration =
            Some(Configuration::of_voters([NodeId(1), NodeId(2), NodeId(90 + term)]));
        self.applied = index;
        self.hard_state = vote(term + 2, 3);
        self.metadata = Bytes::from(format!("base {index}"));
    }

    /// The entry whose payload is corrupted next, if the state machine lacks any.
    fn victim(&self) -> Option<u64> {
        let index = self.last().checked_sub(1)?;
        let fit = self.applied < index && !self.configurations.contains_key(&index);
        (fit && self.entries.contains_key(&index)).then_some(index)
    }

    /// The model after an operation, and where its entries begin.
    pub(crate) fn after(&self, operation: Operation) -> (Model, u64) {
        let mut next = self.clone();
        let last = self.last();
        let term = self.hard_state.term.0;
        match operation {
            Small => next.write(last, &[100]),
            Large => next.write(last, &[700, 20, 900]),
            Vote => next.hard_state = vote(term + 1, term % 3 + 1),
            Drop => {
                next.hard_state = vote(term + 1, 2);
                let after = last.saturating_sub(2).max(self.applied);
                next.write(after, &[150]);
                return (next, after);
            }
            Configure => {
                next.write(last, &[0]);
                let members = [NodeId(1), NodeId(2), NodeId(3), NodeId(10 + last)];
                next.configurations.insert(last + 1, Configuration::of_voters(members));
                next.metadata = Bytes::from(format!("note {last}"));
            }
            Purge => next.applied = last,
            Prepare | Reopen | CorruptHeader => {}
            BeginAnew => next.begin_reset(),
            CorruptPayload => next.faulty.extend(self.victim()),
            Repair => next.faulty.clear(),
            GiveUp => {
                if let Some(first) = self.faulty.first() {
                    next.write(first - 1, &[]);
                    next.recovering = true;
                }
            }
            EndRecovering => next.recovering = false,
        }
        (next, last)
    }

    pub(crate) fn is(&self, wal: &Wal<FaultDisk>, recovered: &Recovered) -> Result<(), String> {
        let base = recovered.range.prev;
        let check = |what: &str, holds: bool| if holds { Ok(()) } else { Err(what.to_string()) };
        check("hard state", recovered.hard_state == self.hard_state)?;
        check("note", recovered.metadata == self.metadata)?;
        check("recovering", recovered.recovering == self.recovering)?;
        check("configuration", recovered.configuration == self.configuration())?;
        let within = self.base.index <= base.index && base.index.0 <= self.applied;
        check("base", within && base == self.log_id(base.index.0))?;
        let first = base.index.next();
        let faulty: Vec<_> =
            self.faulty.range(first.0..).map(|index| self.log_id(*index)).collect();
        check("faulty", recovered.faulty == faulty && wal.faulty() == faulty)?;
        check("last", recovered.range.last_log_id() == self.log_id(self.last()))?;
        check("last", wal.last_log_id() == self.log_id(self.last()))?;
        let mut index = first;
        while index.0 <= self.last() {
            match wal.read(index, Index(self.last()), u64::MAX) {
                Ok(entries) => {
                    for entry in entries {
                        check("sound", !self.faulty.contains(&index.0))?;
                        check("entry", entry == self.entry(index.0))?;
                        index = index.next();
                    }
                }
                Err(WalError::Faulty { log_id }) => {
                    check("faulty", log_id == self.log_id(index.0))?;
                    check("faulty", self.faulty.contains(&index.0))?;
                    index = index.next();
                }
                Err(error) => return Err(error.to_string()),
            }
        }
        Ok(())
    }
}

pub(crate) fn run(
    wal: &mut Wal<FaultDisk>,
    disk: &FaultDisk,
    before: &Model,
    operation: Operation,
    spare: bool,
) -> Result<(), WalError> {
    let (after, from) = before.after(operation);
    match operation {
        Purge => {
            let up_to = after.log_id(after.applied);
            wal.purge(up_to, &after.configuration()).map(|_| ())
        }
        Prepare => {
            if spare && let Some(preallocation) = wal.preallocation() {
                return wal.prepared(preallocation.run(disk));
            }
            Ok(())
        }
        Reopen | CorruptPayload | CorruptHeader => Ok(()),
        BeginAnew => wal.reset_to_snapshot(&LogReset {
            log_id: after.base,
            configuration: after.configuration(),
            hard_state: after.hard_state,
            metadata: Some(after.metadata.clone()),
        }),
        Repair => {
            let entries: Vec<_> = before.faulty.iter().map(|index| before.entry(*index)).collect();
            wal.repair(&entries).map(|missing| assert_eq!(missing, 0))
        }
        GiveUp => wal.truncate_faulty().map(|_| ()),
        EndRecovering => wal.end_recovering(),
        Small | Large | Vote | Drop | Configure => {
            let entries: Vec<_> =
                (from + 1..=after.last()).map(|index| after.entry(index)).collect();
            let metadata = (after.metadata != before.metadata).then(|| after.metadata.clone());
            let hard_state = after.hard_state;
            wal.append(&Batch { hard_state, metadata, after: Index(from), entries: &entries })
        }
    }
}

pub(crate) struct Dice(pub(crate) u64);

impl Dice {
    pub(crate) fn roll(&mut self, below: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
        (self.0 >> 33) % below
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effort {
    Few,
    Many,
}

/// All combinations for few unsynced sectors, and a selection for more.
pub(crate) fn fates(count: usize, effort: Effort, dice: &mut Dice) -> Vec<Vec<Fate>> {
    let mut sets = Vec::new();
    if count <= 3 && effort == Effort::Many {
        for number in 0..4_usize.pow(count as u32) {
            let fate = |at: usize| match (number >> (2 * at)) & 3 {
                0 => Fate::Lost,
                1 => Fate::Kept,
                2 => Fate::Garbage,
                _ => Fate::Unreadable,
            };
            sets.push((0..count).map(fate).collect());
        }
        return sets;
    }
    sets.push(vec![Fate::Lost; count]);
    sets.push(vec![Fate::Kept; count]);
    if count == 0 {
        sets.pop();
        return sets;
    }
    let alone = if effort == Effort::Many { count } else { count.min(2) };
    for number in 0..alone {
        let at = if effort == Effort::Many { number } else { dice.roll(count as u64) as usize };
        for (rest, one) in [
            (Fate::Lost, Fate::Kept),
            (Fate::Kept, Fate::Lost),
            (Fate::Kept, Fate::Garbage),
            (Fate::Lost, Fate::Garbage),
            (Fate::Kept, Fate::Unreadable),
        ] {
            let mut set = vec![rest; count];
            set[at] = one;
            sets.push(set);
        }
        let prefix = |place: usize| if place < at { Fate::Kept } else { Fate::Lost };
        sets.push((0..count).map(prefix).collect());
    }
    let random = if effort == Effort::Many { 12 } else { 3 };
    for _ in 0..random {
        let whole = [Fate::Lost, Fate::Kept];
        sets.push((0..count).map(|_| whole[dice.roll(2) as usize]).collect());
    }
    sets
}

/// Counts what happened, so that a test that tried nothing fails.
#[derive(Default, Debug)]
pub(crate) struct Tally {
    pub(crate) states: u64,
    pub(crate) before: u64,
    pub(crate) after: u64,
    pub(crate) corrupted: u64,
    pub(crate) torn: u64,
    pub(crate) no_log: u64,
    pub(crate) reopened: u64,
}

/// The possible logs after a power failure during an operation. The last one is the operation's
/// result.
fn outcomes(before: &Model, after: &Model, operation: Operation) -> Vec<Model> {
    let mut found = before.clone();
    if operation == BeginAnew {
        // The state machine is ahead of the old log, which is reset when it is opened.
        found = Model { metadata: before.metadata.clone(), ..after.clone() };
        found.hard_state = before.hard_state;
        if found.hard_state.term < after.base.term {
            found.hard_state = HardState { term: after.base.term, vote: None };
        }
    }
    // The state machine may have lost its last entries, but it holds at least those that were ever
    // purged.
    found.applied = after.applied;
    vec![found, after.clone()]
}

/// `whole` says whether all remaining sectors are complete.
pub(crate) fn check(
    left: &State,
    allowed: &[Model],
    created: bool,
    whole: bool,
    tally: &mut Tally,
    what: &dyn Fn() -> String,
) {
    tally.states += 1;
    let disk = FaultDisk::new(left.clone());
    if !created && !Wal::exists(&disk).expect("the folder is ours") {
        tally.no_log += 1;
        let made = Wal::create(disk, options(tally.states), identity(), configuration());
        assert!(made.is_ok(), "{}: {:?}", what(), made.err());
        return;
    }
    let deep = tally.states.is_multiple_of(7);
    if deep {
        disk.record();
    }
    let after = allowed.last().expect("something is allowed");
    let opened =
        Wal::open_with_progress(disk.clone(), options(tally.states), &after.last_applied());
    let (wal, recovered) = opened.unwrap_or_else(|error| panic!("{}: {error}", what()));
    let report = &recovered.report;
    let corrupted = report.purged.is_some() || report.lost.is_some() || report.faulty > 0;
    if corrupted && !whole {
        // A disk that leaves garbage after a power failure may make the last batch look corrupt.
        let marked = recovered.recovering || !recovered.faulty.is_empty();
        assert!(
            marked || report.purged.is_some() || report.reset.is_some(),
            "{}: {recovered:?}",
            what()
        );
        tally.corrupted += 1;
        return;
    }
    assert!(!corrupted || after.is_corrupted, "{}: no corruption, but {report:?}", what());
    let fits: Vec<_> = allowed.iter().map(|model| model.is(&wal, &recovered)).collect();
    tally.before += u64::from(fits[0].is_ok());
    tally.after += u64::from(fits[fits.len() - 1].is_ok());
    tally.torn += u64::from(report.torn.is_some());
    let Some(now) = fits.iter().position(Result::is_ok) else {
        panic!("{}: none of what is allowed ({fits:?}): {recovered:?}", what())
    };
    if deep {
        check_again(&disk, allowed, &allowed[now], tally, what);
    }
}

/// The recovered state must survive the next crash. An unacknowledged batch may still be lost in a
/// power failure until the opening has returned.
pub(crate) fn check_again(
    disk: &FaultDisk,
    allowed: &[Model],
    now: &Model,
    tally: &mut Tally,
    what: &dyn Fn() -> String,
) {
    let states = disk.recorded();
    for (step, state) in states.iter().enumerate() {
        let returned = step + 1 == states.len();
        let count = state.dirty().len();
        let all = u32::MAX;
        for (fate, names) in
            [(Fate::Lost, 0), (Fate::Kept, 0), (Fate::Lost, all), (Fate::Kept, all)]
        {
            let left = state.after_power_cut(&vec![fate; count], names);
            let disk = FaultDisk::new(left);
            tally.reopened += 1;
            let opened =
                Wal::open_with_progress(disk, options(tally.reopened), &now.last_applied());
            let (wal, recovered) = opened.unwrap_or_else(|error| {
                panic!("{}, then in step {step} of opening: {error}", what())
            });
            let allowed = if returned { std::slice::from_ref(now) } else { allowed };
            let fits = allowed.iter().any(|model| model.is(&wal, &recovered).is_ok());
            assert!(fits, "{}, then in step {step} of opening: {recovered:?}", what());
        }
    }
}

fn corruption(disk: &FaultDisk, before: &Model, operation: Operation) -> Model {
    let (mut after, _) = before.after(operation);
    let Some(victim) = before.victim() else { return after };
    after.is_corrupted = true;
    let mut batches = Vec::new();
    let mut sections = Vec::new();
    let mut frame = None;
    inspect(disk, &mut |finding| match finding {
        Finding::Batch(batch) => batches.push(batch),
        Finding::Section(section) => sections.push(section),
        Finding::Entry(entry) if entry.log_id.index.0 == victim => {
            frame = Some((entry.lsn.offset as usize, batches.len() - 1));
        }
        _ => {}
    })
    .expect("a sound log can be looked at");
    let (entry, batch) = frame.expect("the entry is in the log");
    let name = format!("segment-{:016x}", batches[batch].lsn.segment);
    if operation == CorruptPayload {
        disk.corruption(&name, entry + 70);
        return after;
    }
    // With one group, each batch has one section.
    let (batch, section, later) = (&batches[batch], &sections[batch], &sections[batch + 1..]);
    let is_restated = later.iter().any(|later| later.metadata_bytes.is_some());
    if later.is_empty() || section.metadata_bytes.is_some() && !is_restated {
        return after;
    }
    for at in [batch.lsn.offset, batch.lsn.offset + batch.bytes - SECTOR as u64] {
        disk.corruption(&name, at as usize + 20);
    }
    after.write(section.after.index.0, &[]);
    after.recovering = true;
    after.hard_state.vote.get_or_insert(NodeId(identity().member));
    after
}

/// The options of a log, given the seed of an opening.
type OptionsOf = fn(u64) -> Options;

/// Crashes the last operation at every point. A history that prepares a spare runs with both kinds.
pub(crate) fn crash(history: &[Operation], effort: Effort, tally: &mut Tally, dice: &mut Dice) {
    crash_with(options, history, effort, tally, dice);
    if history.contains(&Prepare) {
        crash_with(allocating, history, effort, tally, dice);
    }
}

fn crash_with(
    options: OptionsOf,
    history: &[Operation],
    effort: Effort,
    tally: &mut Tally,
    dice: &mut Dice,
) {
    let (states, allowed) = run_history(options, history);
    let threshold = options(0).allocate_from_batch_bytes;
    let created_here = history.is_empty();
    for (step, state) in states.iter().enumerate() {
        let what = |how: &str| {
            format!("{history:?}, allocating from {threshold}, killed after step {step}, {how}")
        };
        // Each state is the result of a completed operation, or one in the middle of an operation.
        let returned = step + 1 == states.len();
        let allowed = if returned { &allowed[allowed.len() - 1..] } else { &allowed[..] };
        let killed = state.after_kill();
        check(&killed, allowed, !created_here, true, tally, &|| what("cache kept"));
        let changes = state.changes().min(5) as u32;
        for names in 0..1_u32 << changes {
            for set in fates(state.dirty().len(), effort, dice) {
                let left = state.after_power_cut(&set, names);
                let whole = set.iter().all(|fate| matches!(fate, Fate::Lost | Fate::Kept));
                let how = || what(&format!("sectors {set:?}, names {names:b}"));
                check(&left, allowed, !created_here, whole, tally, &how);
            }
        }
    }
}

/// Returns the disk's states during the last operation, and the allowed models.
fn run_history(options: OptionsOf, history: &[Operation]) -> (Vec<State>, Vec<Model>) {
    let disk = FaultDisk::new(State::default());
    let mut model = Model::default();
    let mut allowed = vec![Model::default()];
    if history.is_empty() {
        disk.record();
    }
    let (wal, _) = Wal::create(disk.clone(), options(1), identity(), configuration())
        .expect("a sound disk takes a log");
    let mut wal = Some(wal);
    for (at, operation) in history.iter().enumerate() {
        let before = model;
        let (mut after, _) = before.after(*operation);
        let opens = matches!(operation, Reopen | CorruptPayload | CorruptHeader);
        if opens {
            drop(wal.take());
        }
        if matches!(operation, CorruptPayload | CorruptHeader) {
            after = corruption(&disk, &before, *operation);
        }
        if at + 1 == history.len() {
            disk.record();
        }
        if opens {
            let seed = at as u64 + 50;
            let opened =
                Wal::open_with_progress(disk.clone(), options(seed), &after.last_applied());
            let (log, recovered) = opened.expect("the log opens");
            after.is(&log, &recovered).unwrap_or_else(|what| panic!("{history:?}: {what}"));
            wal = Some(log);
            allowed = vec![after.clone()];
        } else {
            let log = wal.as_mut().expect("the log is open");
            run(log, &disk, &before, *operation, true).expect("the disk works");
            allowed = outcomes(&before, &after, *operation);
        }
        model = after;
    }
    (disk.recorded(), allowed)
}

pub(crate) fn corrupted_histories(tally: &mut Tally) {
    let mut dice = Dice(4);
    let beginnings: [&[Operation]; 5] = [
        &[Large, Large, Small],
        &[Large, Drop, Large, Small],
        &[Configure, Large, Large, Vote],
        &[Large, Purge, Large, Large],
        &[BeginAnew, Large, Large, Small],
    ];
    let ways: [&[Operation]; 9] = [
        &[CorruptPayload, Repair, Small],
        &[CorruptPayload, Large, Repair, Reopen],
        &[CorruptPayload, Prepare, Repair, Drop],
        &[CorruptPayload, GiveUp, EndRecovering, Small],
        &[CorruptPayload, Reopen, GiveUp, Drop, Reopen],
        &[CorruptPayload, Drop],
        &[CorruptPayload, BeginAnew],
        &[CorruptHeader, Large, Drop, Purge, EndRecovering, Reopen],
        &[CorruptHeader, Reopen, BeginAnew, Small, EndRecovering],
    ];
    for beginning in beginnings {
        for way in ways {
            let history = [beginning, way].concat();
            for length in beginning.len() + 1..=history.len() {
                crash(&history[..length], Effort::Few, tally, &mut dice);
            }
        }
    }
}

/// Segments are released, and the process is killed before that is durable. On a full disk, the
/// next opening reuses one of their files, and then the power fails. The old log must be intact,
/// because a power failure is never mistaken for corruption.
pub(crate) fn released_segments(tally: &mut Tally) {
    for history in
        [&[Large, Large, Purge][..], &[Large, Large, Large, Purge], &[Large, Large, BeginAnew]]
    {
        let (states, allowed) = run_history(options, history);
        for (step, state) in states.iter().enumerate() {
            let returned = step + 1 == states.len();
            let allowed = if returned { &allowed[allowed.len() - 1..] } else { &allowed[..] };
            let disk = FaultDisk::new(state.after_kill());
            disk.break_with(Fault::FullForGood);
            disk.record();
            let last_applied = allowed[allowed.len() - 1].last_applied();
            tally.reopened += u64::from(
                Wal::open_with_progress(disk.clone(), options(70), &last_applied).is_ok(),
            );
            for (opening, state) in disk.recorded().iter().enumerate() {
                let count = state.dirty().len();
                for fate in [Fate::Lost, Fate::Kept] {
                    for names in 0..1_u32 << state.changes().min(5) {
                        let left = state.after_power_cut(&vec![fate; count], names);
                        let what = || {
                            format!(
                                "{history:?}, killed after step {step}, opened on a full disk \
                                 up to step {opening}, sectors {fate:?}, names {names:b}"
                            )
                        };
                        check(&left, allowed, true, true, tally, &what);
                    }
                }
            }
        }
    }
}

pub(crate) fn short_histories(tally: &mut Tally) {
    let mut dice = Dice(1);
    crash(&[], Effort::Many, tally, &mut dice);
    for first in ALL {
        crash(&[first], Effort::Many, tally, &mut dice);
        for second in ALL {
            crash(&[first, second], Effort::Many, tally, &mut dice);
            for third in ALL {
                crash(&[first, second, third], Effort::Few, tally, &mut dice);
            }
        }
    }
}

pub(crate) fn chosen_histories(tally: &mut Tally) {
    let mut dice = Dice(2);
    let chosen: [[Operation; 6]; 9] = [
        [Small, Small, Small, Small, Small, Small],
        [Large, Large, Prepare, Large, Purge, Large],
        [Large, Drop, Drop, Reopen, Drop, Purge],
        [Large, Drop, Large, Purge, Prepare, Large],
        [Configure, Large, Drop, Drop, Vote, Reopen],
        [Large, Large, Drop, Purge, Reopen, Small],
        [Small, Reopen, Small, Reopen, Small, Reopen],
        [Large, Purge, Prepare, Large, Purge, Prepare],
        [Configure, Configure, Purge, Drop, Configure, Drop],
    ];
    for history in chosen {
        for length in 4..=history.len() {
            crash(&history[..length], Effort::Many, tally, &mut dice);
        }
    }
}

/// Returns how many failures occurred.
pub(crate) fn failed_syncs() -> u64 {
    let mut failures = 0;
    for first in ALL {
        for second in ALL {
            for syncs in 0..4 {
                failures += u64::from(fail_sync(&[Large, first, second], syncs));
            }
        }
    }
    failures
}

/// Fails the n-th sync of the last operation. Returns whether there was one.
pub(crate) fn fail_sync(history: &[Operation], syncs: u64) -> bool {
    let disk = FaultDisk::new(State::default());
    let (mut wal, _) = Wal::create(disk.clone(), options(1), identity(), configuration())
        .expect("a sound disk takes a log");
    let mut model = Model::default();
    for (at, operation) in history.iter().enumerate() {
        if at + 1 == history.len() {
            disk.break_with(Fault::Sync(syncs));
        }
        let (after, _) = model.after(*operation);
        match run(&mut wal, &disk, &model, *operation, true) {
            Ok(()) => model = after,
            Err(WalError::Io(_)) => {
                let batch = Batch {
                    hard_state: after.hard_state,
                    metadata: None,
                    after: wal.last_log_id().index,
                    entries: &[],
                };
                assert!(matches!(wal.write(&batch), Err(WalError::Poisoned)));
                assert!(matches!(wal.sync(), Err(WalError::Poisoned)));
                assert!(wal.preallocation().is_none());
                let mut tally = Tally::default();
                let state = disk.state();
                let count = state.dirty().len();
                for fate in [Fate::Lost, Fate::Kept] {
                    for names in [0, u32::MAX] {
                        let left = state.after_power_cut(&vec![fate; count], names);
                        let what = || format!("{history:?} with sync {syncs} failing");
                        let allowed = outcomes(&model, &after, *operation);
                        check(&left, &allowed, true, true, &mut tally, &what);
                    }
                }
                return true;
            }
            Err(error) => panic!("{history:?}: {error}"),
        }
    }
    false
}
