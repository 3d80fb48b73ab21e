//! Creates and opens a log. Either begins a segment, which gets its name only when it is complete
//! and durable, so a crash leaves the whole segment or none.

use std::collections::VecDeque;
use std::io;
use std::mem::replace;

use jangada_entry::Entry;
use jangada_raft::{Configuration, HardState, Index, LogId};

use super::read::read_entries;
use super::reclaim::Reclaiming;
use super::spares::{is_spare, prepare_inline};
use super::{Pending, Wal, encode, write_batch};
use crate::batch::Part;
use crate::disk::{Disk, File};
use crate::error::{OpenError, WalError};
use crate::groups::{Groups, MemberLog};
use crate::last_applied::LastApplied;
use crate::layout::{Lsn, SECTOR, sectors, segment_name, segment_number, spare_name, spare_number};
use crate::options::{Entropy, Identity, Options};
use crate::recover::{
    LastBatch, Progress, Recovered, Report, SegmentLocation, Survey, segment_numbers, survey,
};
use crate::section::SectionKind;
use crate::segment::SegmentChain;

/// The parts of a [`Wal`] that do not depend on the contents of the log.
struct WalParts<D> {
    disk: D,
    options: Options,
    entropy: Entropy,
    identity: Identity,
    spare_number: u64,
    /// Files that do not count, and are released once the new segment is durable.
    leftovers: Vec<String>,
}

/// The contents of a log that is about to begin a segment.
struct Contents {
    groups: Groups,
    /// The segments that stay.
    segments: Vec<SegmentLocation>,
    chain: SegmentChain,
    /// The entries that the new segment's first batch repeats, by group. No list is empty.
    repeated: Vec<(u64, Vec<Entry>)>,
}

impl<D: Disk> Wal<D> {
    /// Whether the directory contains a log, valid or not.
    ///
    /// # Errors
    /// If the directory belongs to another program, or the disk fails.
    pub fn exists(disk: &D) -> Result<bool, OpenError> {
        Ok(!segment_numbers(&disk.list()?)?.is_empty())
    }

    /// Creates an empty log, which is durable on return. An `identity` with incarnation 0 gets a
    /// random one.
    ///
    /// # Errors
    /// If there is a log already, the directory belongs to another program, or the disk fails.
    pub fn create(
        disk: D,
        options: Options,
        identity: Identity,
        configuration: Configuration,
    ) -> Result<(Wal<D>, Recovered), OpenError> {
        options.check().map_err(OpenError::Options)?;
        if Wal::exists(&disk)? {
            return Err(OpenError::Exists);
        }
        crate::newest::forget(&disk)?;
        let mut entropy = Entropy::new(options.seed);
        let mut identity = identity;
        if identity.incarnation == 0 {
            identity.incarnation = entropy.draw()?;
        }
        let groups = Groups::new(identity, configuration);
        let leftovers: Vec<String> =
            disk.list()?.into_iter().filter(|name| is_spare(name)).collect();
        let spare_number =
            leftovers.iter().filter_map(|name| spare_number(name)).max().unwrap_or(0);
        let (chain, segments, repeated) = (SegmentChain::first(1), Vec::new(), Vec::new());
        let wal = Wal::begin(
            WalParts { disk, options, entropy, identity, spare_number, leftovers },
            Contents { groups, segments, chain, repeated },
        )
        .map_err(to_open_error)?;
        let recovered = wal.groups.root.recovered(identity, Report::default());
        Ok((wal, recovered))
    }

    /// Opens the log of a single member, or when only the applied index of its state machine is
    /// known. Checks the whole log before it changes any file. It then starts a segment with a copy
    /// of the last batch, which is durable on return.
    ///
    /// Corrupt entries up to the state machine's `durable_applied` are purged; later ones are an
    /// error.
    ///
    /// # Errors
    /// An error that says what is wrong with the log.
    pub fn open(
        disk: D,
        options: Options,
        durable_applied: Index,
    ) -> Result<(Wal<D>, Recovered), OpenError> {
        options.check().map_err(OpenError::Options)?;
        let survey = survey(&disk, Progress::Index(durable_applied))?;
        Wal::open_surveyed(disk, options, survey, Progress::Index(durable_applied))
    }

    /// Opens the log of a cluster member, together with its state machine. Like [`Wal::open`], with
    /// two differences.
    ///
    /// The other members can replace corrupt entries that the state machine lacks. If their log IDs
    /// are known, they stay in the log and are [`Recovered::faulty`]. Otherwise the log ends before
    /// them, and is durably marked as [`Recovered::recovering`].
    ///
    /// A crash between a snapshot installation and [`Wal::reset_to_snapshot`] leaves a state
    /// machine that is ahead of the log. The log is then reset to start after the last applied
    /// entry.
    ///
    /// # Errors
    /// An error that says what is wrong with the log: [`OpenError::Alone`] if entries are lost and
    /// this member is the only voter.
    pub fn open_with_progress(
        disk: D,
        options: Options,
        last_applied: &LastApplied,
    ) -> Result<(Wal<D>, Recovered), OpenError> {
        options.check().map_err(OpenError::Options)?;
        let survey = survey(&disk, Progress::LastApplied(last_applied))?;
        Wal::open_surveyed(disk, options, survey, Progress::LastApplied(last_applied))
    }

    /// Opens a log that has been read and checked, by starting a new segment. This is the first
    /// step of an opening that changes files.
    ///
    /// The last batch may be readable and yet not durable, if the process ended before or during
    /// its sync. The new segment therefore takes its place, and repeats its entries.
    fn open_surveyed(
        disk: D,
        options: Options,
        survey: Survey,
        progress: Progress<'_>,
    ) -> Result<(Wal<D>, Recovered), OpenError> {
        let Survey { identity, mut groups, mut segments, newest, mut report, .. } = survey;
        groups.root.catch_up(progress, &mut report);
        let mut chain = SegmentChain::instead_of(&survey.next);
        let mut repeated = Vec::new();
        match survey.last_batch {
            LastBatch::Intact(last) => {
                let in_last = |log: &MemberLog| log.entries.locations.written_since(last.lsn);
                repeated = read_each(&disk, &groups, in_last).map_err(to_open_error)?;
                chain = SegmentChain::instead_of(&last);
                segments.last_mut().expect("there is a segment").end = last.lsn.offset;
                // The segment holds only this batch, so the new one replaces it.
                if let Some(header) = newest.header.filter(|header| header.first() == last) {
                    chain = header.chain;
                    segments.pop();
                }
            }
            // It cannot be repeated, so it must be durable in place.
            LastBatch::Faulty => disk.open(&segment_name(newest.number))?.sync()?,
            LastBatch::Durable => {}
        }
        let Survey { leftovers, spare_number, loss, .. } = survey;
        if leftovers.contains(&segment_name(chain.number + 1)) {
            // The log now ends with a lower number, and the dropped segment is not missing.
            crate::newest::forget(&disk)?;
        }
        let entropy = Entropy::new(options.seed);
        let mut wal = Wal::begin(
            WalParts { disk, options, entropy, identity, spare_number, leftovers },
            Contents { groups, segments, chain, repeated },
        )
        .map_err(to_open_error)?;
        wal.loss = loss;
        if report.reset.is_some() {
            wal.release_unneeded().map_err(to_open_error)?;
        }
        let recovered = wal.groups.root.recovered(identity, report);
        Ok((wal, recovered))
    }

    /// Sets term and vote back to `hard_state`, under a new incarnation, which the promises of the
    /// old one do not bind. Keeps the entries after `applied`, which the state machine holds
    /// durably, and all that the other groups have. Durable on return.
    ///
    /// The new segment leaves a gap in the segment numbers. Recovery uses only segments after the
    /// last gap, so a crash leaves the old log or the new one.
    ///
    /// # Errors
    /// If those entries do not fit into one batch, another group has corrupt ones, there is no
    /// space, or the disk fails. The log on disk is then unchanged, and must be opened again.
    ///
    /// # Panics
    /// If entries are corrupt or lost, or the last one has a later term than `hard_state`.
    pub fn begin_incarnation(
        &mut self,
        applied: LogId,
        hard_state: HardState,
    ) -> Result<Recovered, WalError>
    where
        D: Clone,
    {
        self.ready()?;
        let mut groups = self.groups.clone();
        let MemberLog { member, entries, .. } = &mut groups.root;
        assert!(!member.recovering && entries.faulty.is_empty(), "the log is whole");
        assert!(
            entries.last_log_id().term <= hard_state.term,
            "log invariant 2: the term in force"
        );
        member.hard_state = hard_state;
        entries.advance_base(applied.index);
        let all = |MemberLog { entries, .. }: &MemberLog| {
            Some((entries.base.index, entries.last)).filter(|(base, last)| base < last)
        };
        let repeated = read_each(&self.disk, &groups, all)?;
        let mut entropy = replace(&mut self.entropy, Entropy::new(None));
        let incarnation = entropy.draw().map_err(WalError::Io)?;
        let is_ours = |name: &String| is_spare(name) || segment_number(name).is_some();
        let names = self.disk.list().map_err(WalError::Io)?;
        let parts = WalParts {
            disk: self.disk.clone(),
            options: self.options.clone(),
            entropy,
            identity: Identity { incarnation, ..self.identity },
            spare_number: self.spare_number,
            leftovers: names.into_iter().filter(is_ours).collect(),
        };
        let chain = SegmentChain::first(self.active().number + 2);
        *self = Wal::begin(parts, Contents { groups, segments: Vec::new(), chain, repeated })?;
        Ok(self.groups.root.recovered(self.identity, Report::default()))
    }

    fn begin(parts: WalParts<D>, contents: Contents) -> Result<Wal<D>, WalError> {
        let WalParts { disk, options, mut entropy, identity, spare_number, leftovers } = parts;
        let Contents { mut groups, mut segments, chain, repeated } = contents;
        let parts = repeat(&mut groups, &repeated);
        let mut header = groups.segment_header(identity, entropy.draw()?, chain);
        let mut batch = encode(&groups, &parts)?;
        let crc = batch.seal(&header.first(), Lsn { segment: chain.number, offset: 0 });
        let needed = header.opening_bytes() + batch.sizes().batch();
        let segment_bytes = sectors(options.segment_bytes_min.max(SECTOR as u64));
        let (mut recycled, leftovers): (Vec<_>, Vec<_>) =
            leftovers.into_iter().partition(|name| is_spare(name));
        let spare_number = spare_number + 1;
        // The contents of a released segment must survive until its new name is durable.
        disk.sync_directory()?;
        let bytes = segment_bytes.max(needed);
        let (spare, file) = prepare_inline(&disk, spare_name(spare_number), &mut recycled, bytes)?;
        header.capacity = spare.bytes;
        write_batch(&file, 0, &header.opening(), &batch, &parts, &[])?;
        file.sync()?;
        let name = segment_name(chain.number);
        disk.rename(&spare.name, &name)?;
        disk.sync_directory()?;
        segments.push(SegmentLocation { number: chain.number, end: 0 });
        let mut wal = Wal {
            disk,
            segment_bytes,
            filled_bytes: 0,
            options,
            entropy,
            identity,
            groups,
            loss: Lsn { segment: chain.number, offset: 0 },
            segments,
            file,
            capacity: spare.bytes,
            opening_bytes: header.opening_bytes(),
            next: header.first(),
            pending: Pending::Nothing,
            poisoned: false,
            spares: Vec::new(),
            recycled,
            preparing: false,
            batches_until_retry: 0,
            spare_number,
            recorded: 0,
            out_of_space: false,
            write_starved: false,
            recent_bytes: VecDeque::new(),
            reclaiming: Reclaiming::default(),
        };
        wal.wrote(&batch, crc, &parts, Pending::Nothing);
        for leftover in leftovers.into_iter().filter(|leftover| *leftover != name) {
            wal.release(leftover)?;
        }
        wal.disk.sync_directory()?;
        Ok(wal)
    }
}

/// Reads the entries that `range` selects from each log: the one before the first, and the last.
fn read_each<D: Disk>(
    disk: &D,
    groups: &Groups,
    range: impl Fn(&MemberLog) -> Option<(Index, Index)>,
) -> Result<Vec<(u64, Vec<Entry>)>, WalError> {
    let mut all = Vec::new();
    for log in groups.logs() {
        let Some((after, last)) = range(log) else { continue };
        if let Some(index) =
            log.entries.first_faulty_from(after.next()).filter(|index| *index <= last)
        {
            return Err(WalError::Faulty { log_id: log.entries.log_id_at(index) });
        }
        all.push((log.member.group, read_entries(disk, None, log, after.next()..=last, u64::MAX)?));
    }
    Ok(all)
}

/// The sections of a batch that repeats entries. Those at the end of a log are taken out of it and
/// appended again, because the segment header must not name entries that only this batch has.
fn repeat<'a>(groups: &mut Groups, repeated: &'a [(u64, Vec<Entry>)]) -> Vec<Part<'a>> {
    let mut parts = Vec::new();
    for (group, entries) in repeated {
        let log = groups.log_mut(*group);
        let after = entries[0].log_id().index.previous();
        let section = if after.0 + entries.len() as u64 == log.entries.last.0 {
            log.entries.truncate(after);
            log.member.append(log.entries.last_log_id())
        } else {
            log.section(SectionKind::Copy, after)
        };
        parts.push(Part { section, entries });
    }
    if parts.is_empty() {
        let MemberLog { member, entries, .. } = &groups.root;
        parts.push(Part { section: member.append(entries.last_log_id()), entries: &[] });
    }
    parts
}

fn to_open_error(error: WalError) -> OpenError {
    match error {
        WalError::Full => OpenError::Full,
        WalError::Io(error) => OpenError::Io(error),
        other => OpenError::Io(io::Error::other(other.to_string())),
    }
}
