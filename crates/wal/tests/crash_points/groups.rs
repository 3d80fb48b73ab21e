//! The crash points and the corruption points of a log that three groups share, and its model.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use jangada_entry::Entry;
use jangada_raft::{Configuration, HardState, Index, LogId, NodeId, Term};
use jangada_wal::inspect::{Finding, inspect};
use jangada_wal::{
    Batch, Change, LastApplied, Options, Recovered, SectionKind, Tombstone, Wal, WalError,
};

use super::{Dice, Effort, Tally, fates};
use crate::support::fault::{Fate, FaultDisk, SECTOR, State};
use crate::support::{
    GROUP, command, configuration, configuration_entry, identity, in_group, log_id, options, vote,
};

/// The hosted groups. [`GROUP`] is the root.
pub(crate) const A: u64 = 0xa << 56;
pub(crate) const B: u64 = 0xb << 56;

/// A limit that every log exceeds, so that short histories rewrite.
pub(crate) fn tight(seed: u64) -> Options {
    Options { segment_bytes_max: 4096, log_bytes_max: 0, ..options(seed) }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Creates the next member of a hosted group.
    Create(u64),
    /// One batch with an entry of every member.
    All,
    /// A batch that fills most of a segment.
    Large(u64),
    /// A configuration and a note.
    Configure(u64),
    /// A new term that drops the last two entries and appends one.
    Truncate(u64),
    /// A snapshot was installed. One batch resets the log, and appends an entry.
    Reset(u64),
    Remove(u64),
    /// The state machine has persisted everything, and the member allows purging.
    Persist(u64),
    /// Rewrites and releases until nothing is left to do.
    Reclaim,
    MarkLoss,
    EndRecovering(u64),
    Reopen,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Member {
    id: NodeId,
    hard_state: HardState,
    metadata: Bytes,
    /// The last entry of the newest snapshot.
    start: LastApplied,
    entries: Vec<Entry>,
    configurations: BTreeMap<Index, Configuration>,
    applied: Index,
    recovering: bool,
    recovered_at: Index,
}

impl Member {
    fn position(&self, index: Index) -> usize {
        (index.0 - self.start.applied.index.0) as usize
    }

    fn last(&self) -> LogId {
        self.entries.last().map_or(self.start.applied, Entry::log_id)
    }

    fn at(&self, index: Index) -> LastApplied {
        let applied = self.entries[..self.position(index)].last().map(Entry::log_id);
        let newest =
            self.configurations.range(..=index).next_back().map(|(_, configuration)| configuration);
        LastApplied {
            applied: applied.unwrap_or(self.start.applied),
            configuration: newest.unwrap_or(&self.start.configuration).clone(),
        }
    }

    fn push(&mut self, group: u64, payload_bytes: usize) {
        let entry = command(self.last().index.0 + 1, self.hard_state.term.0, payload_bytes);
        self.entries.push(in_group(group, &entry));
    }

    /// Whether the log has exactly this member, apart from entries that it may have purged.
    fn is(&self, wal: &Wal<FaultDisk>, found: &Recovered) -> bool {
        let base = found.range.prev;
        (self.start.applied.index..=self.applied).contains(&base.index)
            && found.identity.member == self.id.0
            && (found.hard_state, &found.metadata) == (self.hard_state, &self.metadata)
            && (found.recovering, found.recovered_at) == (self.recovering, self.recovered_at)
            && (base, &found.base_configuration)
                == (self.at(base.index).applied, &self.at(base.index).configuration)
            && found.configuration == self.at(self.last().index).configuration
            && read_all(wal, found) == self.entries[self.position(base.index)..]
    }
}

/// The entries of a log that do not await repair.
fn read_all(wal: &Wal<FaultDisk>, found: &Recovered) -> Vec<Entry> {
    let log = wal.group(found.identity.group).expect("it was opened");
    let (mut entries, mut next) = (Vec::new(), found.range.first());
    while next <= found.range.last {
        match log.read(next, found.range.last, u64::MAX) {
            Ok(some) => {
                next.0 += some.len() as u64;
                entries.extend(some);
            }
            Err(WalError::Faulty { .. }) => next = next.next(),
            Err(error) => panic!("{error}"),
        }
    }
    entries
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Host {
    members: BTreeMap<u64, Member>,
    tombstones: BTreeMap<u64, Tombstone>,
    has_lost: bool,
}

type Opened = (Wal<FaultDisk>, BTreeMap<u64, Recovered>);

impl Host {
    /// Opens the log, and the members that it holds, with the state machines of this host.
    fn open(&self, disk: &FaultDisk, seed: u64) -> Result<Opened, String> {
        let machine = |group: u64, id: NodeId| {
            let member = self.members.get(&group).filter(|member| member.id == id);
            member.map(|member| member.at(member.applied))
        };
        let root = machine(GROUP, NodeId(identity().member)).expect("the root stays");
        let opened = Wal::open_with_progress(disk.clone(), tight(seed), &root);
        let (mut wal, root) = opened.map_err(|error| error.to_string())?;
        let mut found = BTreeMap::from([(GROUP, root)]);
        for (group, id) in wal.members().collect::<Vec<_>>() {
            let opened = wal.open_group(group, &machine(group, id).unwrap_or_default());
            found
                .insert(group, opened.expect("the disk works").map_err(|error| error.to_string())?);
        }
        Ok((wal, found))
    }

    fn is(&self, (wal, found): &Opened) -> bool {
        self.members.keys().eq(found.keys())
            && self.members.iter().all(|(group, member)| member.is(wal, &found[group]))
            && wal.tombstones().eq(self.tombstones.clone())
            && wal.has_lost() == self.has_lost
    }

    /// Whether the log on this disk is that of this host.
    pub(crate) fn is_on(&self, disk: &FaultDisk) -> bool {
        self.open(disk, 99).is_ok_and(|opened| self.is(&opened))
    }

    /// The host after a step, and the groups that append in it, each with the entry that it keeps.
    fn after(&self, step: Step) -> (Host, Vec<(u64, Index)>) {
        let mut next = self.clone();
        let mut writes = Vec::new();
        for (&group, member) in &mut next.members {
            let (mut kept, term) = (member.last().index, member.hard_state.term.0);
            match step {
                Step::All => member.push(group, 40),
                Step::Large(of) if of == group => (0..3).for_each(|_| member.push(group, 500)),
                Step::Configure(of) if of == group => {
                    let voters = Configuration::of_voters([1, 2, 10 + kept.0].map(NodeId));
                    let entry = configuration_entry(kept.0 + 1, term, &voters);
                    member.entries.push(in_group(group, &entry));
                    member.configurations.insert(kept.next(), voters);
                    member.metadata = format!("note {kept}").into();
                }
                Step::Truncate(of) if of == group => {
                    kept = Index(kept.0.saturating_sub(2)).max(member.applied);
                    member.entries.truncate(member.position(kept));
                    member.configurations.retain(|index, _| *index <= kept);
                    member.hard_state = vote(term + 1, 2);
                    member.push(group, 60);
                }
                Step::Reset(of) if of == group => {
                    kept.0 += 3;
                    let configuration = Configuration::of_voters([1, 3, 90 + kept.0].map(NodeId));
                    member.start = LastApplied { applied: log_id(kept.0, term), configuration };
                    (member.entries, member.configurations) = Default::default();
                    member.applied = kept;
                    member.push(group, 20);
                }
                _ => {
                    if step == Step::Persist(group) {
                        member.applied = kept;
                    } else if step == Step::EndRecovering(group) {
                        member.recovering = false;
                        member.recovered_at = member.recovered_at.max(kept);
                    }
                    member.recovering |= step == Step::MarkLoss && group != GROUP;
                    continue;
                }
            }
            writes.push((group, kept));
        }
        next.has_lost |= step == Step::MarkLoss;
        if let Step::Create(group) = step {
            let removed = next.tombstones.remove(&group).map(|tombstone| tombstone.member);
            let earlier = removed.or(self.members.get(&group).map(|member| member.id));
            let id = NodeId(earlier.map_or(1, |id| id.0) + (1 << 32));
            let start = LastApplied { applied: LogId::default(), configuration: configuration() };
            let hard_state = HardState { term: Term(1), vote: None };
            next.members.insert(group, Member { id, start, hard_state, ..Member::default() });
        }
        if let Step::Remove(group) = step
            && let Some(member) = next.members.remove(&group)
        {
            next.tombstones.insert(group, Tombstone { member: member.id, is_deleted: false });
        }
        (next, writes)
    }
}

/// A log on a disk, and its model.
pub(crate) struct Subject {
    pub(crate) disk: FaultDisk,
    pub(crate) wal: Wal<FaultDisk>,
    pub(crate) host: Host,
}

impl Subject {
    pub(crate) fn after(history: &[Step]) -> Subject {
        let disk = FaultDisk::new(State::default());
        let (wal, _) = Wal::create(disk.clone(), tight(1), identity(), configuration())
            .expect("a sound disk takes a log");
        let start = LastApplied { applied: LogId::default(), configuration: configuration() };
        let root = Member { id: NodeId(identity().member), start, ..Member::default() };
        let host =
            Host { members: [(GROUP, root)].into(), tombstones: BTreeMap::new(), has_lost: false };
        let mut subject = Subject { disk, wal, host };
        for step in [Step::Create(A), Step::Create(B)].iter().chain(history) {
            subject.run(*step).expect("the disk works");
        }
        subject
    }

    pub(crate) fn run(&mut self, step: Step) -> Result<(), WalError> {
        let (next, writes) = self.host.after(step);
        let is_here = |group: u64| self.host.members.contains_key(&group);
        match step {
            Step::Create(group) => {
                let Member { id, start, .. } = next.members[&group].clone();
                let (start, term, is_recovering) = (Box::new(start), Term(1), false);
                let change = Change::Create { group, member: id, start, term, is_recovering };
                self.wal.append_changes(&[change])?;
            }
            Step::Remove(group) => {
                let tombstone = next.tombstones[&group];
                self.wal.append_changes(&[Change::Remove { group, tombstone }])?;
            }
            Step::Persist(group) if is_here(group) => {
                self.wal.allow_purge(group, next.members[&group].applied, 0);
            }
            Step::Reclaim => while self.wal.reclaim()?.has_more {},
            Step::MarkLoss => self.wal.mark_loss()?,
            Step::EndRecovering(group) if is_here(group) => self.wal.end_recovering_of(group)?,
            Step::Reopen => {
                let opened = next.open(&self.disk, self.wal.bytes()).expect("the log opens");
                assert!(next.is(&opened), "{:?}", opened.1);
                self.wal = opened.0;
            }
            _ if writes.is_empty() => {}
            _ => {
                let start = next.members[&writes[0].0].start.clone();
                let reset = (start.applied, start.configuration);
                let change = |&(group, after): &(u64, Index)| {
                    let member = &next.members[&group];
                    let is_new = member.metadata != self.host.members[&group].metadata;
                    let metadata = is_new.then(|| member.metadata.clone());
                    let entries = &member.entries[member.position(after)..];
                    let batch = Batch { hard_state: member.hard_state, metadata, after, entries };
                    let reset = (step == Step::Reset(group)).then_some(&reset);
                    Change::Append { group, reset, batch }
                };
                self.wal.append_changes(&writes.iter().map(change).collect::<Vec<_>>())?;
            }
        }
        self.host = next;
        Ok(())
    }
}

/// Crashes the last step at every point. Returns whether it has rewritten entries.
pub(crate) fn crash(history: &[Step], effort: Effort, tally: &mut Tally, dice: &mut Dice) -> bool {
    let (&last, earlier) = history.split_last().expect("there is a step");
    let mut subject = Subject::after(earlier);
    let (mut before, rewritten_bytes) = (subject.host.clone(), subject.wal.rewritten_bytes());
    subject.disk.record();
    subject.run(last).expect("the disk works");
    // The state machine is ahead of the old log, which is reset when it is opened.
    if let Step::Reset(group) = last
        && let Some(reset) = subject.host.members.get(&group)
    {
        before.members.insert(group, Member { entries: Vec::new(), ..reset.clone() });
    }
    let states = subject.disk.recorded();
    for (step, state) in states.iter().enumerate() {
        let mut left = vec![state.after_kill()];
        for names in 0..1_u32 << state.changes().min(5) {
            let is_whole = |fate: &Fate| matches!(fate, Fate::Lost | Fate::Kept);
            let sets = fates(state.dirty().len(), effort, dice).into_iter();
            let sets = sets.filter(|set| set.iter().all(is_whole));
            left.extend(sets.map(|set| state.after_power_cut(&set, names)));
        }
        for state in left {
            tally.states += 1;
            let is_allowed = |host: &Host| {
                // What one opening finds, the next must find, too.
                let disk = FaultDisk::new(state.clone());
                host.is_on(&disk) && (!tally.states.is_multiple_of(5) || host.is_on(&disk))
            };
            if is_allowed(&subject.host) {
                tally.after += 1;
            } else {
                let has_returned = step + 1 == states.len();
                assert!(!has_returned && is_allowed(&before), "{history:?}, after step {step}");
                tally.before += 1;
            }
        }
    }
    subject.wal.rewritten_bytes() > rewritten_bytes
}

/// Two idle groups have entries in several old segments, which a busy one has purged.
pub(crate) const PINNED: [Step; 11] = [
    Step::All,
    Step::Configure(A),
    Step::Large(B),
    Step::All,
    Step::Large(B),
    Step::Configure(GROUP),
    Step::All,
    Step::Large(B),
    Step::Large(B),
    Step::All,
    Step::Persist(B),
];

/// Crashes a rewrite of entries that later entries follow.
pub(crate) fn interrupted_rewrite(tally: &mut Tally) {
    let history = [&PINNED[..], &[Step::Reclaim]].concat();
    assert!(crash(&history, Effort::Many, tally, &mut Dice(5)), "it has rewritten entries");
}

/// Crashes each step of random histories after [`PINNED`]. Returns how many rewrote entries.
pub(crate) fn random_histories(count: u64, tally: &mut Tally) -> u64 {
    let mut dice = Dice(6);
    let mut rewrites = 0;
    for _ in 0..count {
        let mut history = PINNED.to_vec();
        for _ in 0..12 {
            let any = [GROUP, A, B][dice.roll(3) as usize];
            let hosted = [A, B][dice.roll(2) as usize];
            history.push(match dice.roll(18) {
                0 => Step::Create(hosted),
                1 | 2 => Step::All,
                3 | 4 => Step::Large(any),
                5 => Step::Configure(any),
                6 | 7 => Step::Truncate(any),
                8 => Step::Reset(any),
                9 => Step::Remove(hosted),
                10 => Step::Persist(any),
                11 => Step::MarkLoss,
                12 => Step::EndRecovering(hosted),
                13 | 14 => Step::Reopen,
                _ => Step::Reclaim,
            });
            rewrites += u64::from(crash(&history, Effort::Few, tally, &mut dice));
        }
    }
    rewrites
}

/// Corrupts each sector of a log with sections of all kinds. Each member must be whole, or know
/// which entries it lacks, or be marked. Returns how often each of the three was the worst case.
pub(crate) fn each_lost_sector(tried: &mut u64) -> [u64; 3] {
    use Step::{All, Create, Reclaim, Remove, Reset, Truncate};
    const C: u64 = 0xc << 56;
    let rest = [Reclaim, Create(C), Truncate(A), All, Remove(C), Reset(B), All, All];
    let Subject { disk, host, .. } = Subject::after(&[&PINNED[..], &rest].concat());
    let (mut batches, mut kinds) = (Vec::new(), BTreeSet::new());
    inspect(&disk, &mut |finding| match finding {
        Finding::Batch(batch) => batches.push(batch),
        Finding::Section(section) => drop(kinds.insert(section.kind as u8)),
        _ => {}
    })
    .expect("a sound log can be looked at");
    assert!(kinds.into_iter().eq(0..=SectionKind::Removed as u8));
    // Corruption of the last batch may look like a torn write.
    let last = batches.pop().expect("there are batches").lsn;
    let ends: BTreeMap<u64, u64> =
        batches.iter().map(|batch| (batch.lsn.segment, batch.lsn.offset + batch.bytes)).collect();
    let mut seen = [0; 3];
    for (segment, end) in ends {
        let (name, end) = (format!("segment-{segment:016x}"), end as usize);
        for at in (0..end).step_by(SECTOR) {
            for (fill, count) in [(0, 1), (0x5a, 1), (0, 2), (0x5a, 3), (0, 4)] {
                *tried += 1;
                let mut corrupted = disk.state();
                corrupted.contents(&name)[at..end.min(at + count * SECTOR)].fill(fill);
                let what = format!("{fill:#x} in {count} sectors at {at} of {name}, before {last}");
                seen[way_back(&host, &FaultDisk::new(corrupted), &what)] += 1;
            }
        }
    }
    seen
}

/// Repairs a corrupt log. No wrong entry may appear on the way, and all must be there in the end.
fn way_back(host: &Host, disk: &FaultDisk, what: &str) -> usize {
    let open = |seed| host.open(disk, seed).unwrap_or_else(|error| panic!("{what}: {error}"));
    // The marks survive a restart.
    drop(open(2));
    let (mut wal, found) = open(3);
    let mut worst = 0;
    for (group, tombstone) in &host.tombstones {
        assert!(wal.tombstone(*group) == Some(*tombstone) || wal.has_lost(), "{what}");
    }
    for (&group, member) in &host.members {
        let found = &found[&group];
        assert!(read_all(&wal, found).iter().all(|entry| is_genuine(member, entry)), "{what}");
        let (mut after, mut entries) = (found.range.last, &[][..]);
        if found.recovering {
            worst = 2;
            assert!(found.hard_state.vote.is_some(), "{what}: no other member gets the vote");
            after = member.applied;
            entries = &member.entries[member.position(after)..];
        } else {
            worst = worst.max(usize::from(!found.faulty.is_empty()));
            assert_eq!(wal.repair_of(group, &member.entries).expect("the same"), 0, "{what}");
            assert!(member.is(&wal, found), "{what}: {found:?}");
        }
        let hard_state = vote(member.hard_state.term.0 + 1, 3);
        let batch = Batch { hard_state, metadata: None, after, entries };
        wal.append_changes(&[Change::Append { group, reset: None, batch }]).expect("works");
        wal.end_recovering_of(group).expect("works");
    }
    drop(wal);
    let (wal, found) = open(4);
    for (group, member) in &host.members {
        let found = &found[group];
        assert!(!found.recovering && found.range.prev.index <= member.applied, "{what}: {found:?}");
        let expected = &member.entries[member.position(found.range.prev.index)..];
        assert_eq!(read_all(&wal, found), expected, "{what}");
    }
    worst
}

/// Whether the member has this entry, or had it before a later term replaced it.
fn is_genuine(member: &Member, entry: &Entry) -> bool {
    let held = member.entries.iter().find(|held| held.log_id() == entry.log_id());
    held.map_or(entry.log_id().term < member.hard_state.term, |held| held == entry)
}
