//! Rebuilds the log of one member from its sections, and decides what corruption means for it.
//!
//! The sections before and after a gap in the log may not fit together, so a member's entries can
//! fall into several *fragments*. Which of them becomes its log is decided at the end, because a
//! later section may drop the lost entries, or the state machine may have them.
//!
//! Invariants:
//! 1. The entries of a fragment are contiguous, and were all in the member's log at the same time.
//!    Sections are joined only at equal log IDs, which suffices by Log Matching (§5.3).
//! 2. Entries that the log has lost are not needed, or the member is marked as recovering.
//! 3. Term, vote and metadata are the newest that were found, whichever fragment is chosen.

use jangada_raft::{Configuration, Index, LogId, NodeId};

use crate::error::OpenError;
use crate::groups::{MemberLog, MemberState};
use crate::layout::Lsn;
use crate::recover::{Lost, Progress, PurgedCorruption, Report};
use crate::section::{Listed, Section, SectionKind, Summary, bytes_of};
use crate::state::{Fault, LogState};
use crate::verify::SectionCheck;

/// A section of a batch, as recovery has found it.
#[derive(Debug)]
pub(crate) struct FoundSection {
    pub(crate) listed: Listed,
    pub(crate) check: SectionCheck,
    /// The position of its batch.
    pub(crate) batch: Lsn,
    /// The position of its first entry.
    pub(crate) at: Lsn,
}

impl FoundSection {
    fn index_of(&self, position: usize) -> Index {
        Index(self.listed.section.after.index.0 + 1 + position as u64)
    }

    fn is_bad(&self, position: usize) -> bool {
        self.check.bad.binary_search(&position).is_ok()
    }

    fn has_bad_configuration(&self) -> bool {
        self.check.bad.iter().any(|position| self.listed.entries[*position].is_configuration())
    }

    /// Splits the entries wherever `test` changes its answer. Calls `visit` with the answer, the
    /// entry before the piece, the position of the piece, and its entries.
    fn pieces(
        &self,
        test: impl Fn(usize) -> bool,
        mut visit: impl FnMut(bool, Index, Lsn, &[Summary]),
    ) {
        let (entries, mut at, mut from) = (&self.listed.entries, self.at, 0);
        while from < entries.len() {
            let answer = test(from);
            let to = (from..entries.len())
                .find(|position| test(*position) != answer)
                .unwrap_or(entries.len());
            visit(answer, self.index_of(from).previous(), at, &entries[from..to]);
            (at, from) = (at.plus(bytes_of(&entries[from..to])), to);
        }
    }

    /// Adds the entries to a log that ends before them. Corrupt ones get runs of their own, so that
    /// reading their neighbours never touches them.
    fn append_to(&self, log: &mut LogState) {
        let is_bad = |position| self.is_bad(position);
        self.pieces(is_bad, |_, _, at, entries| log.append(at, entries.iter().copied()));
        log.configurations.extend(self.check.configurations.iter().cloned());
        let batch = Lost { lsn: self.batch, after: self.listed.section.after };
        for position in &self.check.bad {
            let summary = self.listed.entries[*position];
            log.faulty.insert(self.index_of(*position), Fault { summary, batch });
        }
    }

    /// Forgets the entries after `index`.
    fn truncate(&mut self, index: Index) {
        let kept = index.0.saturating_sub(self.listed.section.after.index.0);
        let kept = usize::try_from(kept).unwrap_or(usize::MAX);
        self.listed.entries.truncate(kept);
        self.check.bad.retain(|position| *position < kept);
        self.check.configurations.retain(|(at, _)| *at <= index);
    }
}

/// Contiguous entries of a member.
#[derive(Debug)]
struct Fragment {
    entries: LogState,
    /// The corruption that has taken the entries before these, if any has.
    gap: Option<Lsn>,
    known: Known,
}

/// From where on the configurations of a fragment are known. A gap may have held a configuration.
#[derive(Debug)]
enum Known {
    Throughout,
    /// A section has restated the configuration at this entry.
    From(Index, Configuration),
    /// Only its own configuration entries say anything.
    Nowhere,
}

impl Fragment {
    /// Uses the copies of entries that the fragment has, or that lead up to its first. Returns
    /// whether a corrupt configuration kept a copy from being used.
    fn adopt(&mut self, copies: &[FoundSection]) -> bool {
        let mut is_incomplete = false;
        // The originals of these entries were in released segments.
        let mut descending: Vec<&FoundSection> = copies.iter().collect();
        descending.sort_by_key(|copy| std::cmp::Reverse(copy.listed.last().index));
        for copy in descending {
            let (section, base) = (&copy.listed.section, self.entries.base);
            if base.index <= section.after.index || copy.listed.last().index < base.index {
                continue;
            }
            if copy.has_bad_configuration() {
                is_incomplete = true;
                continue;
            }
            let mut front = LogState::new(section.after, section.configuration().clone());
            copy.append_to(&mut front);
            if front.holds(base) {
                front.truncate(base.index);
                self.entries.prepend(front);
                self.known = Known::Throughout;
            }
        }
        // The newest intact copy of an entry counts, so that the older segments can be released.
        for copy in copies {
            let usable: Vec<bool> = (copy.listed.entries.iter().enumerate())
                .map(|(position, summary)| {
                    let log_id = LogId { index: copy.index_of(position), term: summary.term };
                    let is_held = self.entries.holds(log_id) && log_id != self.entries.base;
                    is_held && !copy.is_bad(position)
                })
                .collect();
            copy.pieces(
                |position| usable[position],
                |is_usable, after, at, entries| {
                    if is_usable {
                        self.entries.relocate(after, at, entries.iter().copied());
                    }
                },
            );
        }
        is_incomplete
    }

    /// Makes the fragment a log that the state machine can continue with, although the entries
    /// before it are lost. Returns whether that is possible.
    fn follow(&mut self, progress: Progress<'_>) -> bool {
        let (entries, applied) = (&mut self.entries, progress.applied());
        if applied < entries.base.index {
            return false;
        }
        let changed = entries.configurations.front().map(|(index, _)| *index);
        match (&self.known, changed.filter(|index| *index <= applied), progress.last_applied()) {
            (Known::Throughout, _, _) => {}
            (_, None, Some(machine)) => entries.base_configuration = machine.configuration.clone(),
            (Known::From(index, configuration), _, _)
                if *index <= changed.map_or(applied, |changed| changed.min(applied)) =>
            {
                entries.advance_base(*index);
                entries.base_configuration = configuration.clone();
            }
            (_, Some(changed), _) => entries.advance_base(changed),
            (_, None, None) => return false,
        }
        true
    }
}

/// The sections of one member that recovery has read so far.
#[derive(Debug)]
pub(crate) struct Replay {
    member: MemberState,
    /// Oldest first. There is more than one only after corruption.
    fragments: Vec<Fragment>,
    /// Sections of copies. They are used at the end, because the entries that join one of them to
    /// the log may be in a later one.
    copies: Vec<FoundSection>,
    /// The first gap since the member's last section. It may have held entries and votes.
    gap: Option<Lsn>,
    /// The first gap since the metadata was last stated.
    metadata_gap: Option<Lsn>,
    /// Whether the member is the only voter of the last configuration that was found.
    is_sole_voter: bool,
}

impl Replay {
    /// A member of which nothing was read yet. `gap` may have held earlier sections.
    pub(crate) fn new(group: u64, member: NodeId, gap: Option<Lsn>) -> Replay {
        Replay {
            member: MemberState::new(group, member),
            fragments: Vec::new(),
            copies: Vec::new(),
            gap,
            metadata_gap: gap,
            is_sole_voter: false,
        }
    }

    pub(crate) fn member(&self) -> NodeId {
        self.member.id
    }

    pub(crate) fn is_sole_voter(&self) -> bool {
        self.is_sole_voter
    }

    /// The last entry that was read.
    pub(crate) fn last(&self) -> LogId {
        self.fragments.last().map_or_else(LogId::default, |fragment| fragment.entries.last_log_id())
    }

    /// Batches are lost at `lsn`, which may have had sections of this member.
    pub(crate) fn note_gap(&mut self, lsn: Lsn) {
        self.gap.get_or_insert(lsn);
        self.metadata_gap.get_or_insert(lsn);
    }

    /// Adopts a section of a batch. Returns whether it can follow the earlier ones.
    pub(crate) fn read(&mut self, found: FoundSection) -> bool {
        if found.listed.section.kind == SectionKind::Copy {
            self.copies.push(found);
            return true;
        }
        if !self.enter(&found.listed.section) {
            return false;
        }
        // No peer can be asked for a configuration, since it may be what names the peers.
        if found.has_bad_configuration() {
            self.gap = Some(found.batch);
            return true;
        }
        if let Some((_, newest)) = found.check.configurations.last() {
            self.is_sole_voter = is_only_voter(self.member.id, [newest]);
        }
        found.append_to(&mut self.fragments.last_mut().expect("it was entered").entries);
        true
    }

    /// Adopts a section up to its entries: the last fragment then ends before them. Returns whether
    /// the section can follow the earlier ones.
    pub(crate) fn enter(&mut self, section: &Section) -> bool {
        let gap = self.gap.take();
        if section.kind != SectionKind::Append || gap.is_some() {
            self.join(section, gap);
        } else if self.fragments.is_empty() || self.last() != section.after {
            return false;
        }
        self.member.update(section);
        if section.metadata.is_some() {
            self.metadata_gap = None;
        }
        true
    }

    /// Continues the oldest fragment that has the entry before the section, or begins another.
    fn join(&mut self, section: &Section, mut gap: Option<Lsn>) {
        let after = section.after;
        let configuration = section.base.as_ref().map(|base| &base.configuration);
        if let Some(configuration) = configuration {
            self.is_sole_voter = is_only_voter(self.member.id, [configuration]);
        }
        if section.kind == SectionKind::Reset {
            (self.fragments, self.copies, gap) = (Vec::new(), Vec::new(), None);
        }
        self.copies.iter_mut().for_each(|copy| copy.truncate(after.index));
        let Some(position) =
            self.fragments.iter().position(|fragment| fragment.entries.holds(after))
        else {
            // The section may truncate the log to an entry that an earlier gap has taken.
            // Otherwise the entries before it were in released segments.
            if gap.is_none() {
                let is_later = |fragment: &Fragment| after.index < fragment.entries.base.index;
                let later = self.fragments.iter().position(is_later);
                gap = later.and_then(|later| self.fragments[later].gap);
                self.fragments.truncate(later.filter(|_| gap.is_some()).unwrap_or(0));
            }
            let known = if configuration.is_some() { Known::Throughout } else { Known::Nowhere };
            let entries = LogState::new(after, configuration.cloned().unwrap_or_default());
            self.fragments.push(Fragment { entries, gap, known });
            return;
        };
        self.fragments.truncate(position + 1);
        let Fragment { entries, known, .. } = &mut self.fragments[position];
        entries.truncate(after.index);
        if matches!(known, Known::From(index, _) if after.index < *index) {
            *known = Known::Nowhere;
        }
        if let (Known::Nowhere, Some(configuration)) = (&known, configuration) {
            *known = Known::From(after.index, configuration.clone());
        }
    }

    /// Uses the copies of entries. Returns whether corruption kept one from being used.
    pub(crate) fn adopt_copies(&mut self) -> bool {
        let copies = std::mem::take(&mut self.copies);
        let mut is_incomplete = false;
        for fragment in &mut self.fragments {
            is_incomplete |= fragment.adopt(&copies);
        }
        is_incomplete
    }

    /// Takes the newest fragment before which nothing is lost that the state machine needs. If that
    /// is not the end of the member's log, the member must recover. Without `progress`, the state
    /// machine may need every entry.
    ///
    /// A sole voter goes on although its metadata may be old, since it could not start otherwise.
    pub(crate) fn finish(
        mut self,
        progress: Option<Progress<'_>>,
        is_sole_voter: bool,
    ) -> (MemberLog, Option<PurgedCorruption>) {
        let mut lost = self.gap.or(self.metadata_gap.filter(|_| !is_sole_voter));
        let (mut chosen, mut purged) = (None, None);
        while let Some(mut fragment) = self.fragments.pop() {
            if let Some(lsn) = fragment.gap {
                if !progress.is_some_and(|progress| fragment.follow(progress)) {
                    lost = Some(lsn);
                    continue;
                }
                purged = Some(PurgedCorruption { lsn, base: fragment.entries.base });
            }
            chosen = Some(fragment.entries);
            break;
        }
        let machine = progress.and_then(Progress::last_applied).filter(|_| chosen.is_none());
        let mut log = MemberLog::new(self.member, chosen.unwrap_or_default());
        // The log's start is unknown, but the state machine has the earlier entries.
        if let Some(machine) = machine {
            log.reset_to(machine);
        }
        if let Some(lsn) = lost {
            log.lose(lsn);
        }
        (log, purged)
    }
}

/// Whether `member` votes in these configurations, and no other member does.
pub(crate) fn is_only_voter<'a>(
    member: NodeId,
    configurations: impl IntoIterator<Item = &'a Configuration>,
) -> bool {
    let all = configurations.into_iter();
    let mut voters = all
        .flat_map(|configuration| configuration.voters.iter().chain(&configuration.outgoing))
        .peekable();
    voters.peek().is_some() && voters.all(|voter| *voter == member)
}

impl MemberLog {
    /// Purges the corrupt entries that the state machine has applied, and checks that the log has
    /// all later ones. `copies_lost` is set if corruption may have taken rewritten entries.
    ///
    /// # Errors
    /// If the log begins too late, and no corruption explains that.
    pub(crate) fn meet(
        &mut self,
        progress: Progress<'_>,
        copies_lost: Option<Lsn>,
        report: &mut Report,
    ) -> Result<(), OpenError> {
        let applied = progress.applied();
        if let Some((&index, &fault)) = self.entries.faulty.range(..=applied).next_back() {
            self.entries.advance_base(index);
            report.purged =
                Some(PurgedCorruption { lsn: fault.batch.lsn, base: self.entries.base });
        }
        let base = self.entries.base.index;
        if applied < base {
            // A state machine without entries next to a purged log has been lost. It receives
            // another member's state; the log is complete.
            let machine_is_lost = applied == Index(0);
            let lost = self.lost.map(|lost| lost.lsn).filter(|_| !machine_is_lost);
            match (progress.last_applied(), lost.or(copies_lost)) {
                (Some(machine), Some(lsn)) => {
                    self.reset_to(machine);
                    self.lose(lsn);
                }
                (Some(_), None) if machine_is_lost => {}
                _ => return Err(OpenError::Missing { base, durable_applied: applied }),
            }
        }
        report.lost = self.lost.take();
        report.faulty = self.entries.faulty.len() as u64;
        Ok(())
    }

    /// Completes a reset to a snapshot that a crash has interrupted, which has left the state
    /// machine ahead of the log.
    pub(crate) fn catch_up(&mut self, progress: Progress<'_>, report: &mut Report) {
        let Some(machine) = progress.last_applied() else { return };
        // A state machine that ends before the log's start has lost its state. The log is then all
        // there is.
        if self.entries.base.index <= machine.applied.index && !self.entries.holds(machine.applied)
        {
            self.reset_to(machine);
            report.reset = Some(machine.applied);
        }
    }
}
