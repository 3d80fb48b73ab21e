//! The in-memory state of the log: one member or one tombstone for each group of the host.

use std::collections::BTreeMap;

use bytes::Bytes;
use jangada_entry::{Entry, EntryType, decode_configuration};
use jangada_raft::{Configuration, HardState, Index, LogId, NodeId};

use crate::batch::Part;
use crate::last_applied::LastApplied;
use crate::layout::Lsn;
use crate::options::Identity;
use crate::recover::{Lost, Recovered, Report};
use crate::section::{Base, Section, SectionKind, Summary};
use crate::segment::{SegmentChain, SegmentHeader};
use crate::state::LogState;

/// What remains of a removed member. It stays for ever, or until a later member of the same group
/// replaces it, so that the removed member is never created again with its votes forgotten.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tombstone {
    /// The removed member.
    pub member: NodeId,
    /// Whether its whole group was deleted.
    pub is_deleted: bool,
}

/// All that the log holds for one member, apart from its entries.
#[derive(Clone, Debug)]
pub(crate) struct MemberState {
    pub(crate) group: u64,
    pub(crate) id: NodeId,
    pub(crate) hard_state: HardState,
    pub(crate) metadata: Bytes,
    /// Durable entries may be lost without a known log ID.
    pub(crate) recovering: bool,
    /// See [`Recovered::recovered_at`].
    pub(crate) recovered_at: Index,
}

impl MemberState {
    pub(crate) fn new(group: u64, id: NodeId) -> MemberState {
        let (hard_state, metadata, recovered_at) = Default::default();
        MemberState { group, id, hard_state, metadata, recovering: false, recovered_at }
    }

    /// Adopts what a section of this member says.
    pub(crate) fn update(&mut self, section: &Section) {
        self.hard_state = section.hard_state;
        self.recovering = section.recovering;
        if let Some(metadata) = &section.metadata {
            self.metadata = metadata.clone();
        }
        if let Some(base) = &section.base {
            self.recovered_at = base.recovered_at;
        }
    }

    /// A section that adds entries after the log's last one, and changes nothing else.
    pub(crate) fn append(&self, after: LogId) -> Section {
        Section {
            kind: SectionKind::Append,
            group: self.group,
            member: self.id,
            hard_state: self.hard_state,
            recovering: self.recovering,
            after,
            base: None,
            metadata: None,
        }
    }

    /// A section with which a log can begin. `configuration` is in force at `after`.
    pub(crate) fn section(
        &self,
        kind: SectionKind,
        after: LogId,
        configuration: &Configuration,
    ) -> Section {
        let base = Base { configuration: configuration.clone(), recovered_at: self.recovered_at };
        let metadata = kind.restates().then(|| self.metadata.clone());
        Section { kind, base: Some(Box::new(base)), metadata, ..self.append(after) }
    }
}

/// The log of one member.
#[derive(Clone, Debug)]
pub(crate) struct MemberLog {
    pub(crate) member: MemberState,
    pub(crate) entries: LogState,
    /// The last entry that the member has allowed to be purged since its log was opened.
    pub(crate) purgeable: Index,
    /// What the last recovery found to be lost, until the member has been told.
    pub(crate) lost: Option<Lost>,
    /// The end of its last section's entries, which reveals a second section in one batch.
    written_to: Lsn,
}

impl MemberLog {
    pub(crate) fn new(member: MemberState, entries: LogState) -> MemberLog {
        MemberLog { member, entries, purgeable: Index(0), lost: None, written_to: Lsn::default() }
    }

    /// A section of this kind that follows the entry at `after`.
    pub(crate) fn section(&self, kind: SectionKind, after: Index) -> Section {
        let entries = &self.entries;
        self.member.section(kind, entries.log_id_at(after), entries.configuration_at(after))
    }

    /// A section that says all that is in force at the end of the log.
    pub(crate) fn restate(&self) -> Section {
        let LogState { base, last, .. } = self.entries;
        let kind = if base.index == last { SectionKind::Reset } else { SectionKind::Truncate };
        self.section(kind, last)
    }

    /// Drops all entries, and continues after those that the state machine has applied.
    pub(crate) fn reset_to(&mut self, LastApplied { applied, configuration }: &LastApplied) {
        self.entries = LogState::new(*applied, configuration.clone());
        if self.member.hard_state.term < applied.term {
            self.member.hard_state = HardState { term: applied.term, vote: None };
        }
    }

    /// The corruption at `lsn` may have taken entries after the log's last one, and votes.
    pub(crate) fn lose(&mut self, lsn: Lsn) {
        self.lost = Some(Lost { lsn, after: self.entries.last_log_id() });
        self.member.recovering = true;
        // A vote of this term may be lost. Recording a vote for this member itself, which does not
        // campaign in this term, keeps it from voting for any other.
        self.member.hard_state.vote.get_or_insert(self.member.id);
    }

    /// `host` is the identity of the whole log.
    pub(crate) fn recovered(&self, host: Identity, report: Report) -> Recovered {
        let MemberLog { member, entries, .. } = self;
        Recovered {
            identity: Identity { member: member.id.0, group: member.group, ..host },
            hard_state: member.hard_state,
            metadata: member.metadata.clone(),
            configuration: entries.configuration_at(entries.last).clone(),
            base_configuration: entries.base_configuration.clone(),
            configurations: entries.configurations.iter().cloned().collect(),
            range: entries.range(),
            faulty: entries.faulty_log_ids(),
            recovering: member.recovering,
            recovered_at: member.recovered_at,
            report,
        }
    }
}

/// The groups of a host.
#[derive(Clone, Debug)]
pub(crate) struct Groups {
    /// The group of the log's [`Identity`], which is never removed.
    pub(crate) root: MemberLog,
    pub(crate) hosted: BTreeMap<u64, Box<MemberLog>>,
    /// No group has both a member and a tombstone.
    pub(crate) tombstones: BTreeMap<u64, Tombstone>,
    /// See [`Wal::has_lost`](crate::Wal::has_lost).
    pub(crate) has_lost: bool,
}

impl Groups {
    /// The groups of a new log.
    pub(crate) fn new(identity: Identity, configuration: Configuration) -> Groups {
        let member = MemberState::new(identity.group, NodeId(identity.member));
        let root = MemberLog::new(member, LogState::new(LogId::default(), configuration));
        Groups { root, hosted: BTreeMap::new(), tombstones: BTreeMap::new(), has_lost: false }
    }

    /// Whether the host has ever had another group than the root.
    pub(crate) fn is_shared(&self) -> bool {
        !self.hosted.is_empty() || !self.tombstones.is_empty()
    }

    pub(crate) fn get(&self, group: u64) -> Option<&MemberLog> {
        if group == self.root.member.group {
            return Some(&self.root);
        }
        self.hosted.get(&group).map(|log| &**log)
    }

    /// The log of a group that has a member here.
    pub(crate) fn log(&self, group: u64) -> &MemberLog {
        self.get(group).expect("the group has a member in this log")
    }

    /// The log of a group that has a member here.
    pub(crate) fn log_mut(&mut self, group: u64) -> &mut MemberLog {
        if group == self.root.member.group {
            return &mut self.root;
        }
        self.hosted.get_mut(&group).expect("the group has a member in this log")
    }

    /// The logs of all members, beginning with the root's.
    pub(crate) fn logs(&self) -> impl Iterator<Item = &MemberLog> {
        std::iter::once(&self.root).chain(self.hosted.values().map(|log| &**log))
    }

    pub(crate) fn logs_mut(&mut self) -> impl Iterator<Item = &mut MemberLog> {
        std::iter::once(&mut self.root).chain(self.hosted.values_mut().map(|log| &mut **log))
    }

    /// The header of a new segment. The caller sets `capacity` once it has a file.
    pub(crate) fn segment_header(
        &self,
        identity: Identity,
        salt: u64,
        chain: SegmentChain,
    ) -> SegmentHeader {
        let tombstones = self.tombstones.iter().map(|(group, tombstone)| {
            Section::tombstone(*group, tombstone.member, tombstone.is_deleted)
        });
        let mut sections = Vec::new();
        for section in self.logs().map(MemberLog::restate).chain(tombstones) {
            section.encode(std::iter::empty(), &mut sections);
        }
        let (has_lost, sections) = (self.has_lost, sections.into());
        SegmentHeader { salt, chain, identity, capacity: 0, has_lost, sections }
    }

    /// Adopts a batch that was just written. Its entries are adjacent from `first` on.
    pub(crate) fn apply(&mut self, parts: &[Part<'_>], first: Lsn) {
        let mut at = first;
        for Part { section, entries } in parts {
            let Section { kind, group, member, after, .. } = *section;
            if kind.is_tombstone() {
                let is_deleted = kind == SectionKind::Deleted;
                self.hosted.remove(&group);
                self.tombstones.insert(group, Tombstone { member, is_deleted });
                continue;
            }
            if kind == SectionKind::Reset
                && self.get(group).is_none_or(|log| log.member.id != member)
            {
                let new = MemberLog::new(MemberState::new(group, member), LogState::default());
                self.tombstones.remove(&group);
                self.hosted.insert(group, Box::new(new));
            }
            let log = self.log_mut(group);
            assert!(log.written_to < first, "a batch has one section for each of its groups");
            log.member.update(section);
            let summaries = entries.iter().map(Summary::of);
            if kind == SectionKind::Copy {
                log.entries.relocate(after.index, at, summaries);
            } else {
                if kind == SectionKind::Reset {
                    log.entries = LogState::new(after, section.configuration().clone());
                } else if kind == SectionKind::Truncate {
                    log.entries.truncate(after.index);
                }
                if !entries.is_empty() {
                    log.entries.append(at, summaries);
                }
            }
            for entry in *entries {
                at.offset += entry.bytes().len() as u64;
                if entry.bytes()[12] == EntryType::Configuration as u8 && kind != SectionKind::Copy
                {
                    log.entries.configurations.push_back(configuration_of(entry));
                }
            }
            log.written_to = at;
        }
    }
}

fn configuration_of(entry: &Entry) -> (Index, Configuration) {
    let configuration = decode_configuration(entry.payload());
    (entry.log_id().index, configuration.expect("an entry is checked before it is written"))
}
