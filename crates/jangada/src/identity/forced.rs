//! Forces a new cluster: after a permanent quorum loss, one member becomes the only voter. Only an
//! operator can know that the others will never come back.
//!
//! The member appends a configuration with itself alone, the *forced entry*
//! ([`Configuration::forced`]). Once that is applied, the others count as removed. Committed
//! entries that this member lacks are lost. Its uncommitted entries are committed, since they may
//! have been acknowledged. The forced entry begins a [history](Term::history): its term jumps to
//! a block of terms that is dated by the clock, by which any reader of the log can tell that
//! entries may be lost. Client sessions end there.
//!
//! # Lowering the term
//!
//! A program that poses as a member may have raised the term so far that no leader can be elected.
//! [`reset_inflated_term`] then lowers it. Raft forbids that for two reasons, and neither applies:
//!
//! - *The member could vote twice in one term.* It is now the only voter, and any member that it
//!   voted for counts as removed.
//! - *Two entries could get the same log ID.* The log gets a new incarnation ID, so this member and
//!   the former ones reject one another.

use std::time::Duration;

use jangada_net::handshake::checksum_of;
use jangada_net::{Presence, Security, host_port, presence};
use jangada_raft::{Configuration, HardState, Index, LogId, NodeId, Term};
use jangada_wal::{Batch, BatchPriority, Disk, Identity, Recovered, Wal, WalError};

use super::addresses::OwnAddresses;
use super::record::StateRecord;
use crate::log::forced::{Decision, append_without_election, begin_history};
use crate::log::last_time_ms;
use crate::machine::applied_state::{AppliedState, MetadataError, members_of};
use crate::member::is_removed;
use crate::member::log::metadata::MemberMetadata;

/// The advice for a member on which no cluster can be forced.
const OTHER_WAYS: &str = "continue from another remaining member, or restore a backup";

/// Why a new cluster cannot be forced.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ForceError {
    /// There is no log to continue from.
    #[error(
        "no log to recover from; use the data directory of a member of the cluster that has lost \
         its majority, or start without forcing a new cluster"
    )]
    NoLog,
    /// The log has lost or corrupted entries that the state machine does not hold.
    #[error(
        "the log, which ends with entry {ends}, has lost or corrupted entries that the state \
         machine may not hold: {OTHER_WAYS}; after a clean stop, this member can still save a new \
         backup if it is started without forcing"
    )]
    Corrupted {
        /// The log's last entry.
        ends: Index,
    },
    /// The state machine needs entries that the log no longer holds.
    #[error(
        "the state machine has applied up to entry {applied}, and the log begins after entry \
         {begins}: {OTHER_WAYS}"
    )]
    MachineBehind {
        /// The last applied entry.
        applied: Index,
        /// The entry before the log's first.
        begins: Index,
    },
    /// Another member is running.
    #[error(
        "another member answers at {address}: if a majority of the members runs, nothing is lost, \
         and this member joins them when it is started without forcing a new cluster; if not, \
         stop them all, keep their data, and continue from the member with the newest log"
    )]
    OthersRun {
        /// Its address.
        address: String,
    },
    /// Another member's peer port is open but silent. It may be forcing a new cluster, too.
    #[error(
        "a process listens at {address}, the address of another member, and does not answer: if \
         it is starting, force a new cluster on one member only; if it hangs, stop it, or block \
         that port"
    )]
    OtherIsSilent {
        /// The address of that port.
        address: String,
    },
    /// The [`ForceCheck`] has objected, for this reason.
    #[error("{0}")]
    Vetoed(String),
    /// This member is quarantined.
    #[error("this member's state differed from what a majority of the members had: {OTHER_WAYS}")]
    Quarantined,
    /// This member was removed from its cluster.
    #[error("this member was removed from the cluster: {OTHER_WAYS}")]
    Removed,
    /// The member's metadata cannot be decoded.
    #[error(transparent)]
    Metadata(MetadataError),
    /// The log cannot be read or written.
    #[error(transparent)]
    Log(WalError),
}

/// How long a probe waits for another member's response. A running member responds at once.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How to look for other members that still run.
pub(crate) struct Others<'a> {
    /// Addresses to try in addition to those in the log.
    pub(crate) seeds: Vec<String>,
    pub(crate) security: Option<&'a dyn Security>,
}

impl Others<'_> {
    /// Fails if another member may still run, because two members that each continue alone would be
    /// two clusters with one ID. A server opens its peer port before it calls this, so of two that
    /// force a new cluster at once, at least one finds the other.
    pub(crate) fn check_gone(
        &self,
        own: &[String],
        known: &Configuration,
        identity: Identity,
    ) -> Result<(), ForceError> {
        // This server's own port is open and does not answer yet, so it must not be probed, under
        // either its listed or its present addresses.
        let listed = known.addresses.get(&NodeId(identity.member)).into_iter().flatten();
        let ours: Vec<&str> = listed.chain(own).map(|address| host_port(address)).collect();
        let mut all: Vec<String> =
            known.addresses.values().flatten().chain(&self.seeds).cloned().collect();
        all.sort_unstable();
        all.dedup();

        for address in all.into_iter().filter(|address| !ours.contains(&host_port(address))) {
            match presence(&address, self.security, PROBE_TIMEOUT) {
                Presence::Member(cluster) if cluster == identity.cluster => {
                    return Err(ForceError::OthersRun { address });
                }
                Presence::Silent => return Err(ForceError::OtherIsSilent { address }),
                // A member of another cluster may have taken over the address.
                Presence::Member(_) | Presence::Absent => {}
            }
        }
        Ok(())
    }
}

/// What a forced member continues with.
#[derive(Clone, Copy, Debug)]
pub struct Force<'a> {
    /// The member.
    pub own: NodeId,
    /// Its addresses; if empty, those in the log.
    pub addresses: &'a [String],
    /// The present time, in Unix milliseconds.
    pub clock_ms: u64,
}

/// The end of a log that is about to be forced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogEnd {
    /// Its last entry.
    pub last: LogId,
    /// The cluster time of that entry, in Unix milliseconds.
    pub time_ms: u64,
}

/// Compares a log with what else is known of its cluster, such as backups, before a new cluster is
/// forced. It returns a time in Unix milliseconds before which the new history must not be dated,
/// whatever the clock says, or why the recovery must not take place.
pub type ForceCheck = Box<dyn Fn(LogEnd) -> Result<u64, String> + Send + Sync>;

/// Makes a member the only one, in a new history. `check` gets the members so far. It fails if one
/// of them runs, and otherwise returns what a [`ForceCheck`] does. Returns the removed members.
///
/// A member that is alone already begins a history too, because its directory may be an older copy.
///
/// # Errors
/// See [`ForceError`]. The log is then unchanged.
pub fn force_single_member<D: Disk + Clone>(
    Force { own, addresses, clock_ms }: Force<'_>,
    wal: &mut Wal<D>,
    recovered: &mut Recovered,
    applied_state: &AppliedState,
    check: impl FnOnce(&Configuration, LogEnd) -> Result<u64, ForceError>,
) -> Result<Vec<NodeId>, ForceError> {
    let metadata = check_fit_to_continue(own, recovered, applied_state)?;
    let time_ms = last_time_ms(wal, recovered).map_err(ForceError::Log)?.max(applied_state.time_ms);
    let end = LogEnd { last: recovered.range.last_log_id(), time_ms };
    let clock_ms = Some(clock_ms.max(check(&recovered.configuration, end)?));

    let mut others: Vec<NodeId> = members_of(&recovered.configuration).collect();
    others.sort_unstable();
    others.dedup();
    others.retain(|member| *member != own);

    // This comes before any new entry, which would otherwise keep the inflated term in the log.
    reset_inflated_term(own, wal, recovered, applied_state).map_err(ForceError::Log)?;

    let configuration = forced_configuration(own, addresses, &recovered.configuration);
    let decisions = vec![Decision::Configuration(configuration)];
    begin_history(wal, recovered, time_ms, clock_ms, decisions).map_err(ForceError::Log)?;
    end_recovery(metadata, wal, recovered).map_err(ForceError::Log)?;
    Ok(others)
}

/// Fails if the member's data must not become that of the whole cluster. Returns its metadata.
fn check_fit_to_continue(
    own: NodeId,
    recovered: &Recovered,
    applied_state: &AppliedState,
) -> Result<MemberMetadata, ForceError> {
    // A quarantined member's state is known to be wrong.
    let metadata = MemberMetadata::decode(&recovered.metadata).map_err(ForceError::Metadata)?;
    if metadata.quarantine.is_some() {
        return Err(ForceError::Quarantined);
    }

    // The cluster has gone on without a removed member, and may still run.
    let newest = recovered.configurations.last().map(|(at, newest)| (*at, newest));
    if is_removed(own, applied_state, newest) {
        return Err(ForceError::Removed);
    }

    // Only another member could replace lost or corrupted entries, or send a snapshot that closes
    // a gap between the state machine and the log.
    if recovered.recovering || !recovered.faulty.is_empty() {
        return Err(ForceError::Corrupted { ends: recovered.range.last_log_id().index });
    }
    let applied = applied_state.applied.index;
    let begins = recovered.range.prev.index;
    if applied < begins {
        return Err(ForceError::MachineBehind { applied, begins });
    }
    Ok(metadata)
}

/// The configuration in which `own` is the only member. If `addresses` is empty, the member keeps
/// those that `former` lists.
fn forced_configuration(
    own: NodeId,
    addresses: &[String],
    former: &Configuration,
) -> Configuration {
    let addresses = if addresses.is_empty() {
        former.addresses.get(&own).cloned().unwrap_or_default()
    } else {
        addresses.to_vec()
    };
    Configuration {
        addresses: [(own, addresses)].into(),
        forced: true,
        ..Configuration::of_voters([own])
    }
}

/// Clears the mark of a *rolled-back* disk, one that has turned out to be an older image. The mark
/// keeps the member from voting, so it could never lead. By forcing, the operator accepts what the
/// member has forgotten. This must follow the forced entry, or a crash in between would let the
/// member vote among its old peers.
fn end_recovery<D: Disk>(
    metadata: MemberMetadata,
    wal: &mut Wal<D>,
    recovered: &mut Recovered,
) -> Result<(), WalError> {
    if !metadata.is_rolled_back {
        return Ok(());
    }
    write_metadata(&MemberMetadata { is_rolled_back: false, ..metadata }, wal, recovered)
}

/// Durably replaces the metadata of a member that has not started yet.
pub(crate) fn write_metadata<D: Disk>(
    metadata: &MemberMetadata,
    wal: &mut Wal<D>,
    recovered: &mut Recovered,
) -> Result<(), WalError> {
    let metadata = metadata.encode();
    let hard_state = recovered.hard_state;
    let after = recovered.range.last;
    let batch = Batch { hard_state, metadata: Some(metadata.clone()), after, entries: &[] };
    wal.append_as(BatchPriority::Essential, &batch)?;
    recovered.metadata = metadata;
    Ok(())
}

/// Lowers the term to just above that of the last entry, if no elections explain the difference.
fn reset_inflated_term<D: Disk + Clone>(
    own: NodeId,
    wal: &mut Wal<D>,
    recovered: &mut Recovered,
    applied_state: &AppliedState,
) -> Result<(), WalError> {
    let last = recovered.range.last_log_id();
    let before = recovered.hard_state.term;
    if before <= last.term.plausible_max() {
        return Ok(());
    }

    // The term of the last entry will not do, because this member may have voted for another member
    // in that term.
    let hard_state = HardState { term: Term(last.term.0 + 1), vote: Some(own) };
    *recovered = wal.begin_incarnation(applied_state.applied, hard_state)?;
    tracing::warn!(
        before = before.0,
        now = hard_state.term.0,
        "lowered the Raft term, which no elections explain; a program that is no member may have \
         reached the peer port: restrict access to it"
    );
    Ok(())
}

/// Compares the addresses that this member advertises with those that the configuration in its log
/// lists for it. Peers normally have the list corrected. The only member of a cluster has none, so
/// its log is corrected here. `clock_ms` is the present time, in Unix milliseconds.
///
/// # Errors
/// The disk fails.
pub fn own_list_entry<D: Disk>(
    id: NodeId,
    advertised: &[String],
    record: &StateRecord<D>,
    wal: &mut Wal<D>,
    recovered: &mut Recovered,
    applied_state: &AppliedState,
    clock_ms: u64,
) -> Result<OwnAddresses, WalError> {
    let listed = recovered.configuration.addresses.get(&id).map_or(&[][..], |listed| listed);
    let own = OwnAddresses::open(advertised, listed, record).map_err(WalError::Io)?;
    match move_alone(id, &own, wal, recovered, applied_state, clock_ms) {
        Ok(_) => Ok(own),
        // A full disk must not keep the member from starting.
        Err(error @ (WalError::Full | WalError::Reserved)) => {
            tracing::warn!(%error, "cannot correct this member's addresses in the member list");
            Ok(own)
        }
        Err(error) => Err(error),
    }
}

/// Lists the new addresses of `own` in its log, if it is the only member. Returns whether it did.
fn move_alone<D: Disk>(
    own: NodeId,
    addresses: &OwnAddresses,
    wal: &mut Wal<D>,
    recovered: &mut Recovered,
    applied_state: &AppliedState,
    clock_ms: u64,
) -> Result<bool, WalError> {
    // With any other member, even a learner, the change must be an ordinary entry of a leader.
    let newest = &recovered.configuration;
    let is_alone = newest.voters == [own] && members_of(newest).all(|member| member == own);
    if !is_alone {
        return Ok(false);
    }

    // `replaces` names the listed addresses from which the member has moved. Nothing matches if it
    // has not moved, or if an operator has overruled the advertised addresses, which this must not
    // undo.
    let listed = newest.addresses.get(&own);
    let is_replaced = listed.is_some_and(|listed| checksum_of(listed) == addresses.replaces());
    if !is_replaced {
        return Ok(false);
    }

    // As for a forced recovery, the log must be whole before an entry is added without a leader.
    if recovered.recovering || !recovered.faulty.is_empty() {
        return Ok(false);
    }

    // The only voter would win the next term's election anyway. No entry is lost, so unlike a
    // forced recovery this begins no new history. But the first entry after a restore dates one.
    let mut configuration = newest.clone();
    configuration.addresses.insert(own, addresses.advertised().to_vec());
    let decisions = vec![Decision::Configuration(configuration)];
    let term = match recovered.range.last_log_id().is_restored() {
        true => recovered.hard_state.term.after_restore(Some(clock_ms)),
        false => Term(recovered.hard_state.term.0 + 1),
    };
    let time_ms = applied_state.time_ms;
    append_without_election(term, BatchPriority::Ordinary, wal, recovered, time_ms, decisions)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use jangada_entry::{EntryBuilder, EntryType, ProposalId};
    use jangada_raft::CALENDAR_EPOCH_MS;
    use jangada_wal::{MemoryDisk, Options};

    use super::*;

    const OWN: NodeId = NodeId(3);

    /// The first term of a first forced recovery at the time of [`FORCE`].
    const SECOND_HISTORY: Term = Term(200_000_008_001_000_000);

    const FORCE: Force<'_> = Force { own: OWN, addresses: &[], clock_ms: CALENDAR_EPOCH_MS + 8000 };

    fn three() -> Configuration {
        let at = |id: u64| (NodeId(id), Vec::new());
        let addresses = [at(1), at(2), at(3)].into();
        Configuration { addresses, ..Configuration::of_voters([1, 2, 3].map(NodeId)) }
    }

    fn log(entries: u64) -> (MemoryDisk, Wal<MemoryDisk>, Recovered) {
        let disk = MemoryDisk::new();
        let identity = Identity { cluster: 1, member: 3, incarnation: 9, group: 0 };
        let created = Wal::create(disk.clone(), Options::default(), identity, three());
        let (mut wal, _) = created.expect("in memory");
        let term = Term(5);
        let entry = |index| {
            let builder = EntryBuilder::new(
                EntryBuilder::buffer(0),
                EntryType::NoOp,
                1,
                0,
                ProposalId::default(),
            );
            builder.stamp(LogId { index: Index(index), term }, 1000)
        };
        let entries: Vec<_> = (1..=entries).map(entry).collect();
        let hard_state = HardState { term, vote: None };
        let batch = Batch { hard_state, metadata: None, after: Index(0), entries: &entries };
        wal.append(&batch).expect("in memory");
        drop(wal);
        let (wal, recovered) = open(&disk);
        (disk, wal, recovered)
    }

    fn open(disk: &MemoryDisk) -> (Wal<MemoryDisk>, Recovered) {
        Wal::open(disk.clone(), Options::default(), Index(0)).expect("in memory")
    }

    #[test]
    fn forcing_keeps_the_log_and_removes_the_other_members_once() {
        let (disk, mut wal, mut recovered) = log(4);
        let applied_state = AppliedState::default();
        let at = ["http://new:1".to_owned()];
        let given_up = force_single_member(
            Force { addresses: &at, ..FORCE },
            &mut wal,
            &mut recovered,
            &applied_state,
            |_, _| Ok(0),
        );
        assert_eq!(given_up.expect("a sound log"), [1, 2].map(NodeId));
        drop(wal);
        let (mut wal, mut again) = open(&disk);
        assert_eq!(again.configuration.voters, [OWN]);
        assert!(again.configuration.forced);
        assert_eq!(again.configuration.addresses, [(OWN, at.to_vec())].into());
        assert_eq!(again.range.last, Index(5), "one entry more than before");
        assert_eq!((again.hard_state.term, again.hard_state.vote), (SECOND_HISTORY, Some(OWN)));
        let before = (&recovered.configurations, &recovered.range, recovered.hard_state);
        assert_eq!(before, (&again.configurations, &again.range, again.hard_state));
        let given_up =
            force_single_member(FORCE, &mut wal, &mut again, &applied_state, |_, _| Ok(0));
        assert_eq!(given_up.expect("a sound log"), [], "it is alone already");
        assert!(wal.last_log_id().term.is_forced_since(SECOND_HISTORY), "it may be an older copy");
    }

    /// A forced member may stop after it has applied an old removal, and before the forced entry.
    #[test]
    fn a_second_force_is_accepted_between_a_removal_and_the_first_force() {
        let (_, mut wal, mut recovered) = log(4);
        let others = Configuration::of_voters([1, 2].map(NodeId));
        let membership = crate::raw::Membership::new(three()).followed_by(others).into();
        let applied = LogId { index: Index(4), term: Term(5) };
        let removed = AppliedState { applied, membership, ..AppliedState::default() };
        let mut force = |state: &AppliedState| {
            force_single_member(FORCE, &mut wal, &mut recovered, state, |_, _| Ok(0))
        };
        assert!(matches!(force(&removed), Err(ForceError::Removed)));
        force(&AppliedState::default()).expect("the removal is not applied yet");
        force(&removed).expect("the forced entry takes the removal back");
    }

    #[test]
    fn the_check_sees_the_end_of_the_log_and_can_refuse_or_date_the_history() {
        let (_, mut wal, mut recovered) = log(4);
        let state = AppliedState::default();
        let refuse = |_: &Configuration, end| Err(ForceError::Vetoed(format!("{end:?}")));
        let error = force_single_member(FORCE, &mut wal, &mut recovered, &state, refuse);
        let end = LogEnd { last: wal.last_log_id(), time_ms: 1000 };
        assert_eq!(error.expect_err("it is refused").to_string(), format!("{end:?}"));
        assert_eq!(end.last.index, Index(4), "nothing is written");

        let later = |_: &Configuration, _| Ok(CALENDAR_EPOCH_MS + 16_000);
        force_single_member(FORCE, &mut wal, &mut recovered, &state, later).expect("a sound log");
        assert_eq!(wal.last_log_id().term.date_ms(), Some(16_001));
    }

    #[test]
    fn forcing_resets_an_inflated_term() {
        let (disk, mut wal, _) = log(4);
        let hard_state = HardState { term: Term(u64::MAX >> 1), vote: None };
        let batch = Batch { hard_state, metadata: None, after: Index(4), entries: &[] };
        wal.append(&batch).expect("in memory");
        drop(wal);
        let (mut wal, mut recovered) = open(&disk);
        let applied = LogId { index: Index(2), term: Term(5) };
        let applied_state = AppliedState { applied, ..AppliedState::default() };
        let given_up =
            force_single_member(FORCE, &mut wal, &mut recovered, &applied_state, |_, _| Ok(0));
        assert_eq!(given_up.expect("a sound log"), [1, 2].map(NodeId));
        drop(wal);
        let opened = Wal::open(disk, Options::default(), applied.index);
        let (wal, again) = opened.expect("in memory");
        let before = (&recovered.configurations, &recovered.range, recovered.hard_state);
        assert_eq!(before, (&again.configurations, &again.range, again.hard_state));
        assert_eq!(again.identity, recovered.identity);
        assert_ne!(again.identity.incarnation, 9, "the others have met it");
        assert_eq!((again.hard_state.term, again.hard_state.vote), (SECOND_HISTORY, Some(OWN)));
        assert_eq!((again.range.prev, again.range.last), (applied, Index(5)));
        assert_eq!(wal.read(Index(3), Index(5), u64::MAX).expect("a sound log").len(), 3);
    }

    #[test]
    fn a_single_member_lists_its_new_addresses_once() {
        let (disk, mut wal, mut recovered) = log(4);
        let at = |address: &str| vec![address.to_owned()];
        let applied_state = AppliedState::default();
        let moved = OwnAddresses::default().started(&at("new:1"), &at("old:1"));
        let mut start = |recovered: &mut Recovered| {
            move_alone(OWN, &moved, &mut wal, recovered, &applied_state, 0).expect("in memory")
        };
        assert!(!start(&mut recovered), "others have to find it first");
        let addresses = [(OWN, at("old:1"))].into();
        recovered.configuration = Configuration { addresses, ..Configuration::of_voters([OWN]) };
        assert!(start(&mut recovered));
        assert!(!start(&mut recovered), "it is listed there already");
        drop(wal);
        let (_, again) = open(&disk);
        assert_eq!(again.configuration.addresses, [(OWN, at("new:1"))].into());
        assert_eq!((again.range.last, again.hard_state.term.0), (Index(5), 6));
    }

    #[test]
    fn forcing_is_refused_after_data_loss() {
        let check = |change: fn(&mut Recovered), expect: &str| {
            let (_, mut wal, mut recovered) = log(4);
            change(&mut recovered);
            let applied_state = AppliedState::default();
            let error =
                force_single_member(FORCE, &mut wal, &mut recovered, &applied_state, |_, _| Ok(0));
            let error = error.expect_err("something is lost").to_string();
            assert!(error.contains(expect), "{error}");
            assert_eq!(wal.last_log_id().index, Index(4), "nothing is written");
        };
        check(|r| r.recovering = true, "corrupted entries that the state machine may not hold");
        check(|r| r.faulty.push(r.range.last_log_id()), "which ends with entry 4, has lost");
        check(|r| r.range = r.range.after(Index(2)), "the log begins after entry 2");
        let quarantined = |r: &mut Recovered| {
            let quarantine = crate::raw::Quarantine { index: Index(1), own: 2, others: 3 };
            r.metadata =
                MemberMetadata { quarantine: Some(quarantine), ..MemberMetadata::default() }
                    .encode();
        };
        check(quarantined, "state differed");
    }
}
