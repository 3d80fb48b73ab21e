//! Entries that a member appends without an election, before it runs, to continue alone.
//!
//! `identity/forced.rs` does that for the *root group*, of which every host is a member, and
//! explains what is lost. This module has the part that all groups share, and forces a *hosted
//! group*, which is any other, while its host runs.

use jangada_entry::{
    CONFIGURATION_VERSION, EntryBuilder, EntryType, ProposalId, encode_configuration,
};
use jangada_raft::{Configuration, HardState, Index, LogId, NodeId, Term};
use jangada_wal::{Batch, BatchPriority, Change, Disk, Recovered, Wal, WalError};

use super::last_time_ms;
use crate::member::log::metadata::MemberMetadata;

/// The advice for a member on which its group cannot be forced.
const OTHER_WAYS: &str = "continue from another remaining member, or restore a backup";

/// Makes a hosted member the only voter of its group. `applied` is the last entry that its state
/// machine holds durably, and `time_ms` the cluster time there. `clock_ms` dates the new history.
/// After a full disk or a crash, this may be repeated. `command` comes before the new
/// configuration, so a member that has applied the configuration has applied the command too.
///
/// A *recovering* member, one that may have lost acknowledged entries, is accepted, unlike in the
/// root group. The members of a host share one log, so a single fault can mark them all as
/// recovering, and none could then be forced. By forcing, the operator accepts what the member may
/// have forgotten.
///
/// The inner error says why this member cannot continue alone. The log is then unchanged.
pub(super) fn force_hosted<D: Disk>(
    wal: &mut Wal<D>,
    recovered: &mut Recovered,
    applied: Index,
    (time_ms, clock_ms): (u64, Option<u64>),
    command: Option<Vec<u8>>,
) -> Result<Result<(), String>, WalError> {
    let metadata = match check_fit_to_continue(recovered, applied) {
        Ok(metadata) => metadata,
        Err(reason) => return Ok(Err(reason)),
    };
    let group = recovered.identity.group;
    let own = NodeId(recovered.identity.member);

    // If the forced configuration is in force already, this is a repetition, and appends nothing.
    let alone = Configuration { forced: true, ..Configuration::of_voters([own]) };
    if recovered.configuration != alone {
        let command = command.map(Decision::Command);
        let decisions = command.into_iter().chain([Decision::Configuration(alone)]).collect();
        begin_history(wal, recovered, time_ms, clock_ms, decisions)?;
    }

    // Two marks keep a member from voting: that it recovers lost entries, and that its disk was
    // rolled back to an older image. The only voter must be rid of both. They are cleared only
    // after the forced entry, or a crash in between would let the member vote among its old peers.
    if recovered.recovering || metadata.is_rolled_back {
        wal.end_recovering_of(group)?;
        recovered.recovering = false;
        recovered.recovered_at = recovered.range.last;
    }
    if metadata.is_rolled_back {
        recovered.metadata = MemberMetadata { is_rolled_back: false, ..metadata }.encode();
        let hard_state = recovered.hard_state;
        let after = recovered.range.last;
        let metadata = Some(recovered.metadata.clone());
        let batch = Batch { hard_state, metadata, after, entries: &[] };
        wal.append_changes(&[Change::Append { group, reset: None, batch }])?;
    }
    Ok(Ok(()))
}

/// The member's metadata, if it can continue alone. No other member is left to replace a wrong
/// state, or to supply entries that are corrupted or missing.
fn check_fit_to_continue(recovered: &Recovered, applied: Index) -> Result<MemberMetadata, String> {
    let metadata =
        MemberMetadata::decode(&recovered.metadata).map_err(|error| error.to_string())?;
    let reason = if metadata.quarantine.is_some() {
        "this member's state differed from what a majority of the members had"
    } else if !recovered.faulty.is_empty() {
        "the log has corrupted entries that the state machine does not hold"
    } else if applied < recovered.range.prev.index {
        "the state machine needs entries that the log no longer holds"
    } else if recovered.range.last == Index(0) {
        "this member has not received any entry of its group"
    } else {
        return Ok(metadata);
    };
    Err(format!("cannot force the group, because {reason}: {OTHER_WAYS}"))
}

/// An entry that a single member appends without an election.
pub(crate) enum Decision {
    Configuration(Configuration),
    Command(Vec<u8>),
}

impl Decision {
    /// The entry's type, the version of its payload, and the payload.
    fn encode(&self) -> (EntryType, u16, Vec<u8>) {
        match self {
            Decision::Configuration(configuration) => {
                let payload = encode_configuration(configuration);
                (EntryType::Configuration, CONFIGURATION_VERSION, payload)
            }
            Decision::Command(command) => (EntryType::Command, 1, command.clone()),
        }
    }
}

/// Appends the entries of a forced recovery, with which the next [history](Term::history) begins: a
/// new block of terms, which shows that committed entries may be lost before it. See
/// [`Term::after_force`] for `clock_ms`.
pub(crate) fn begin_history<D: Disk>(
    wal: &mut Wal<D>,
    recovered: &mut Recovered,
    applied_time_ms: u64,
    clock_ms: Option<u64>,
    decisions: Vec<Decision>,
) -> Result<(), WalError> {
    let term = recovered.hard_state.term.after_force(clock_ms);
    append_without_election(
        term,
        BatchPriority::Essential,
        wal,
        recovered,
        applied_time_ms,
        decisions,
    )
}

/// Appends entries before the member runs, in a `term` that no other member has had. They form one
/// batch, so that a crash leaves all of them or none. `applied_time_ms` is the cluster time of the
/// last applied entry.
pub(crate) fn append_without_election<D: Disk>(
    term: Term,
    priority: BatchPriority,
    wal: &mut Wal<D>,
    recovered: &mut Recovered,
    applied_time_ms: u64,
    decisions: Vec<Decision>,
) -> Result<(), WalError> {
    let own = NodeId(recovered.identity.member);
    let group = recovered.identity.group;
    let last = recovered.range.last_log_id();
    assert!(!last.is_restored() || term.history() > last.term.history(), "the history is dated");

    // The entries take the latest cluster time that is known, so that the time does not go back.
    let time_ms = last_time_ms(wal, recovered)?.max(applied_time_ms);
    let entry = |(decision, index): (&Decision, u64)| {
        let (kind, version, payload) = decision.encode();
        let mut buffer = EntryBuilder::buffer(payload.len());
        buffer.extend_from_slice(&payload);
        let builder = EntryBuilder::new(buffer, kind, version, group, ProposalId::default());
        builder.stamp(LogId { index: Index(index), term }, time_ms)
    };
    let entries: Vec<_> = decisions.iter().zip(last.index.0 + 1..).map(entry).collect();

    // The member records a vote for itself, as if it had won the term. The log's own identity names
    // the root group, whose batches it takes directly. A hosted group's batch must name its group,
    // and `priority` does not apply to it.
    let hard_state = HardState { term, vote: Some(own) };
    let batch = Batch { hard_state, metadata: None, after: last.index, entries: &entries };
    if group == wal.identity().group {
        wal.append_as(priority, &batch)?;
    } else {
        wal.append_changes(&[Change::Append { group, reset: None, batch }])?;
    }

    // The member starts from `recovered`, which must match what the log now holds.
    recovered.hard_state = hard_state;
    for decision in decisions {
        recovered.range.push(term);
        if let Decision::Configuration(configuration) = decision {
            recovered.configurations.push((recovered.range.last, configuration.clone()));
            recovered.configuration = configuration;
        }
    }
    Ok(())
}
