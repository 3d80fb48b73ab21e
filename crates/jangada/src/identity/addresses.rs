//! Corrects the member list when members have moved.
//!
//! The log lists each member's addresses. A member that is restarted elsewhere would be unreachable
//! for peers that rely on the list, so it advertises its new addresses, and the list follows. But
//! an operator can change the list too, and outdated flags must not undo that.
//!
//! Where a member's flags and the member list differ, the newer addresses count:
//!
//! 1. Flags that differ from the list at the start are newer.
//! 2. A change of the list while the member runs (`member update`) is newer. The overruled
//!    addresses are saved, and stay overruled while the flags name them.
//! 3. A change to addresses that the member advertised before is only the late correction of an
//!    earlier move:
//!
//! ```text
//!   flags   a     b          c                 starts; b and c are unconfirmed from then on
//!   list    a                     b       c    b is late: the member advertises that c replaces it
//! ```
//!
//! 4. A change that the log held at the start is older than the flags. If it was not committed, the
//!    list may revert, which is no operator's change.
//!
//! A member asks the leader to list a peer's addresses once the peer has answered there under its
//! incarnation. Followers ask too, since the peer may be the leader or not know the leader.
//!
//! Invariant: a correction names the configuration that it was made from, so it never undoes an
//! operator's change.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use jangada_net::handshake::checksum_of;
use jangada_net::{ConfigurationTag, host_port, is_secured};
use jangada_raft::{CatchUp, Configuration, MemberChange, NodeId};
use jangada_wal::Disk;
use tokio::sync::Notify;

use super::record::{StateRecord, is_disk_full};
use crate::handle::Handle;
use crate::machine::StateMachine;
use crate::machine::applied_state::members_of;
use crate::member::{Peers, Status};

/// Limits the starts whose addresses are remembered. The leader corrects the list within seconds,
/// and a member rarely moves this often without a leader.
const UNCONFIRMED_MAX: usize = 16;

/// The first pause between attempts to correct the list: long enough to find a leader, or to finish
/// a membership change.
const RETRY_MIN: Duration = Duration::from_secs(1);

/// The longest such pause. Two members may claim one address for a long time.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// A member's advertised addresses, and whether they are newer than the member list.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OwnAddresses {
    /// The addresses in this member's flags; empty if it was given none. Sorted, like the next
    /// three fields.
    advertised: Vec<String>,
    /// This member's addresses in the member list.
    listed: Vec<String>,
    /// What the log's newest configuration listed at the start, until a later one is applied.
    logged: Vec<String>,
    /// Advertised addresses that an operator's change of the list has overruled (rule 2).
    overruled: Vec<String>,
    /// The addresses that the list may still change to (rule 3): one comma-separated item for each
    /// start, the newest last.
    unconfirmed: Vec<String>,
}

/// Whether both lists name the same hosts and ports, and agree on which of them are secured.
fn is_same(one: &[String], other: &[String]) -> bool {
    let is_among = |address: &str, all: &[String]| {
        all.iter().any(|other| {
            host_port(other) == host_port(address) && is_secured(other) == is_secured(address)
        })
    };
    one.iter().all(|address| is_among(address, other))
        && other.iter().all(|address| is_among(address, one))
}

/// Whether the lists have a host and port in common.
fn overlaps(one: &[String], other: &[String]) -> bool {
    one.iter().any(|address| other.iter().any(|other| host_port(address) == host_port(other)))
}

fn sorted(addresses: &[String]) -> Vec<String> {
    let mut sorted = addresses.to_vec();
    sorted.sort_unstable();
    sorted
}

impl OwnAddresses {
    fn load<D: Disk>(record: &StateRecord<D>) -> OwnAddresses {
        let state = record.state();
        let (overruled, unconfirmed) = (state.overruled_addresses, state.unconfirmed_addresses);
        OwnAddresses { overruled, unconfirmed, ..OwnAddresses::default() }
    }

    /// Saves what the next start needs.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn save<D: Disk>(&self, record: &StateRecord<D>) -> io::Result<()> {
        record.update(|state| {
            state.overruled_addresses.clone_from(&self.overruled);
            state.unconfirmed_addresses.clone_from(&self.unconfirmed);
        })
    }

    /// Compares the flags of a new start with the list (rule 1). Forgets what was overruled if the
    /// member starts with other addresses, or with the listed ones.
    pub(crate) fn started(mut self, advertised: &[String], listed: &[String]) -> OwnAddresses {
        self.advertised = sorted(advertised);
        self.listed = sorted(listed);
        self.logged.clone_from(&self.listed);
        if self.advertised.is_empty() {
            return self;
        }
        let is_listed = is_same(&self.advertised, &self.listed);
        if self.advertised != self.overruled || is_listed {
            self.overruled.clear();
        }
        let own = self.advertised.join(",");
        self.unconfirmed.retain(|former| *former != own);
        if !self.overruled.is_empty() {
            self.unconfirmed.clear();
        } else if !is_listed || !self.unconfirmed.is_empty() {
            // A member that moves back may still receive the correction of its move away.
            self.unconfirmed.push(own);
            let excess = self.unconfirmed.len().saturating_sub(UNCONFIRMED_MAX);
            self.unconfirmed.drain(..excess);
        }
        self
    }

    /// Loads the saved addresses, compares the flags with the list, and saves the result. A full
    /// disk does not prevent the start.
    pub(crate) fn open<D: Disk>(
        advertised: &[String],
        listed: &[String],
        record: &StateRecord<D>,
    ) -> io::Result<OwnAddresses> {
        let saved = OwnAddresses::load(record);
        let own = saved.clone().started(advertised, listed);
        if (&own.overruled, &own.unconfirmed) != (&saved.overruled, &saved.unconfirmed) {
            match own.save(record) {
                Err(error) if is_disk_full(&error) => {
                    tracing::warn!(%error, "cannot save the addresses that this member advertises");
                }
                saved => saved?,
            }
        }
        if own.replaces() != 0 {
            tracing::info!(
                advertised = own.advertised.join(","),
                listed = own.listed.join(","),
                "this member has moved: the addresses that it advertises replace those in the member \
                 list"
            );
        } else if !own.overruled.is_empty() && !own.advertised.is_empty() {
            own.warn_overruled();
        }
        Ok(own)
    }

    /// Warns that the list overrules the flags. A member cannot tell an operator's change from the
    /// move of its own clone, so the text covers both.
    fn warn_overruled(&self) {
        tracing::warn!(
            advertised = self.advertised.join(","),
            listed = self.listed.join(","),
            "the member list has other addresses for this member and takes precedence over its \
             configuration; if they are wrong, such as those of a clone, correct them with \
             `update_member` (in the server, jangada member update); otherwise start it with the \
             listed addresses"
        );
    }

    /// The checksum of the listed addresses that the advertised ones replace; 0 if the list takes
    /// precedence.
    pub(crate) fn replaces(&self) -> u32 {
        let OwnAddresses { advertised, overruled, .. } = self;
        // A new member that has not received its own addition is listed where it first started.
        let first = self.unconfirmed.first().filter(|_| self.listed.is_empty());
        let first: Option<Vec<String>> =
            first.map(|list| list.split(',').map(Into::into).collect());
        let listed = first.as_ref().unwrap_or(&self.listed);
        let is_moved = !advertised.is_empty()
            && !listed.is_empty()
            && !is_same(advertised, listed)
            && advertised != overruled;
        if is_moved { checksum_of(listed) } else { 0 }
    }

    /// Takes the listed addresses from an applied entry that the log may have held at the start
    /// (rule 4).
    pub(crate) fn replay(&mut self, listed: &[String]) {
        self.listed = sorted(listed);
    }

    /// Takes the listed addresses from an applied entry that was written after the start (rules 2
    /// and 3). Returns whether there is something to save.
    pub(crate) fn update(&mut self, listed: &[String]) -> bool {
        let before = std::mem::replace(&mut self.listed, sorted(listed));
        let logged = std::mem::take(&mut self.logged);
        // A new member replays lists from before it was added: they overrule nothing.
        if self.advertised.is_empty() || self.listed.is_empty() {
            return false;
        }
        // A snapshot may skip the entry that the log held at the start.
        if self.listed == before || self.listed == logged {
            return false;
        }
        let is_listed = is_same(&self.listed, &self.advertised);
        if !is_listed && self.unconfirmed.contains(&self.listed.join(",")) {
            return false; // The late correction of an earlier move.
        }
        if !is_listed {
            self.warn_overruled();
        }
        // After a crash this entry may arrive again, and must not pass for an operator's change if
        // the member has moved.
        let (overruled, unconfirmed) = match is_listed {
            true => (Vec::new(), vec![self.advertised.join(",")]),
            false => (self.advertised.clone(), Vec::new()),
        };
        let before = std::mem::replace(&mut self.overruled, overruled);
        let unconfirmed_before = std::mem::replace(&mut self.unconfirmed, unconfirmed);
        before != self.overruled || unconfirmed_before != self.unconfirmed
    }

    pub(crate) fn advertised(&self) -> &[String] {
        &self.advertised
    }

    pub(crate) fn current(&self) -> &[String] {
        if self.advertised.is_empty() { &self.listed } else { &self.advertised }
    }
}

/// A member's new addresses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    /// Where the member has answered.
    pub addresses: Vec<String>,
    /// The checksum of the listed addresses that these replace.
    pub replaces: u32,
}

impl Move {
    /// Whether the list still has the addresses that this move replaces.
    fn is_due(&self, member: NodeId, list: &BTreeMap<NodeId, Vec<String>>) -> bool {
        list.get(&member).is_some_and(|listed| checksum_of(listed) == self.replaces)
    }
}

/// The members that are still listed at their old addresses.
#[derive(Debug)]
pub struct Moves {
    own: NodeId,
    /// Where this member has moved, unconfirmed by peers.
    own_move: RefCell<Option<Move>>,
    /// The peers that have answered at new addresses.
    members: RefCell<BTreeMap<NodeId, Move>>,
    /// Wakes the task that corrects the list.
    news: Notify,
}

impl Moves {
    /// Starts without moves.
    #[must_use]
    pub fn new(own: NodeId) -> Moves {
        Moves {
            own,
            own_move: RefCell::default(),
            members: RefCell::default(),
            news: Notify::new(),
        }
    }

    /// Forgets the moves that are now listed, and sets this member's own.
    pub fn follow(&self, peers: &Peers, own_move: Option<Move>) {
        // The newest list may not be committed, and may be lost.
        let lists = [&peers.addresses, &peers.membership.configuration().addresses];
        let is_due = |member: &NodeId, moved: &mut Move| {
            lists.into_iter().any(|list| moved.is_due(*member, list))
        };
        self.members.borrow_mut().retain(is_due);
        *self.own_move.borrow_mut() = own_move;
    }

    /// Records that a member has answered at new addresses.
    pub fn insert(&self, member: NodeId, moved: Move) {
        self.members.borrow_mut().insert(member, moved);
        self.news.notify_one();
    }

    /// The change that corrects the member list, if this member may ask for one.
    pub fn correction(&self, status: &Status) -> Option<(ConfigurationTag, MemberChange)> {
        let configuration = &status.configuration;
        let due = self.due(status.soft_state.leader?, configuration);
        Some((ConfigurationTag::of(configuration), correction(configuration, due)?))
    }

    /// The moves that this member may ask to have listed.
    fn due(&self, leader: NodeId, configuration: &Configuration) -> Corrections {
        let members = self.members.borrow();
        let list = &configuration.addresses;
        let moves = members.iter().filter(|(member, moved)| moved.is_due(**member, list));
        let mut due = Corrections::new();
        due.extend(moves.map(|(member, moved)| (*member, moved.addresses.clone())));
        if leader != self.own {
            return due;
        }
        // If a peer has answered at this member's listed addresses, this member has moved.
        let listed = list.get(&self.own).map_or(&[][..], |listed| listed);
        let own_move = self.own_move.borrow();
        if let Some(own_move) = own_move.as_ref().filter(|own| own.is_due(self.own, list))
            && due.values().any(|addresses| overlaps(addresses, listed))
        {
            due.insert(self.own, own_move.addresses.clone());
        }
        due
    }
}

type Corrections = BTreeMap<NodeId, Vec<String>>;

/// The change that lists members at their new addresses; `None` while the voters change. It skips a
/// member whose new address another member still holds.
fn correction(configuration: &Configuration, mut moved: Corrections) -> Option<MemberChange> {
    if configuration.is_joint() {
        return None;
    }
    let listed = &configuration.addresses;
    loop {
        let is_taken = |member: NodeId, addresses: &[String]| {
            members_of(configuration).filter(|other| *other != member).any(|other| {
                let others = moved.get(&other).or_else(|| listed.get(&other));
                others.is_some_and(|others| overlaps(addresses, others))
            })
        };
        let taken = moved.iter().find(|(member, addresses)| is_taken(**member, addresses));
        let Some(taken) = taken.map(|(member, _)| *member) else { break };
        moved.remove(&taken);
    }
    let Configuration { voters, mut learners, pending_voters, .. } = configuration.clone();
    // A pending voter may never start. Change the pending configuration, so that it is still
    // awaited.
    let voters = if pending_voters.is_empty() { voters } else { pending_voters };
    learners.retain(|learner| !voters.contains(learner));
    let change = MemberChange { voters, learners, addresses: moved, catch_up: CatchUp::First };
    (!change.addresses.is_empty()).then_some(change)
}

/// The task that asks the leader to list moved members, with backoff, for as long as the member
/// runs.
pub(crate) async fn correct_list<M: StateMachine>(handle: Handle<M>, moves: &Moves) {
    let mut pause = RETRY_MIN;
    loop {
        if moves.members.borrow().is_empty() {
            moves.news.notified().await;
            pause = RETRY_MIN;
        }
        if let Some((tag, change)) = moves.correction(&handle.status()) {
            let addresses = change.addresses.clone();
            match handle.change_members_if_match(tag, change).await {
                Ok(_) => {
                    let moved =
                        addresses.iter().map(|(id, at)| format!("{id} at {}", at.join(",")));
                    let addresses = moved.collect::<Vec<_>>().join("; ");
                    tracing::info!(addresses, "corrected the member list: members have moved");
                    continue;
                }
                Err(error) => tracing::debug!(%error, "the member list is not corrected yet"),
            }
        }
        let _ = tokio::time::timeout(pause, moves.news.notified()).await;
        pause = (pause * 2).min(RETRY_MAX);
    }
}

#[cfg(test)]
mod tests {
    use jangada_wal::MemoryDisk;

    use super::*;
    use crate::identity::record::LogStatus;

    fn record(disk: &MemoryDisk) -> StateRecord<MemoryDisk> {
        StateRecord::open(disk.clone(), LogStatus::Absent).unwrap()
    }

    fn at(address: &str) -> Vec<String> {
        vec![address.to_owned()]
    }

    fn start(flags: &str, listed: &str, disk: &MemoryDisk) -> OwnAddresses {
        OwnAddresses::open(&at(flags), &at(listed), &record(disk)).expect("a sound disk")
    }

    fn lists(own: &mut OwnAddresses, listed: &str, disk: &MemoryDisk) -> bool {
        if own.update(&at(listed)) {
            own.save(&record(disk)).expect("a sound disk");
        }
        own.replaces() != 0
    }

    /// `expect`: whether the flags replace the list at each of two starts, and what is overruled.
    fn check(
        (flags, listed): (&str, &str),
        update: &str,
        again: &str,
        expect: (bool, bool, &[&str]),
    ) {
        let disk = MemoryDisk::new();
        let mut own = start(flags, listed, &disk);
        let first = own.replaces() != 0;
        assert!(!lists(&mut own, update, &disk), "the list has changed since the start");
        let second = start(again, update, &disk).replaces() != 0;
        assert_eq!((first, second), (expect.0, expect.1), "{flags} {listed} {update} {again}");
        let overruled = OwnAddresses::load(&record(&disk)).overruled;
        assert_eq!(overruled, expect.2, "{flags} {listed} {update} {again}");
    }

    #[test]
    fn a_new_member_without_a_list_replaces_the_addresses_of_its_first_start() {
        let disk = MemoryDisk::new();
        let replaces = |flags| {
            OwnAddresses::open(&at(flags), &[], &record(&disk)).expect("a sound disk").replaces()
        };
        let first = checksum_of(&at("a"));
        assert_eq!(["a", "a", "b", "c"].map(replaces), [0, 0, first, first]);
    }

    #[test]
    fn the_newer_of_flags_and_list_counts() {
        check(("b", "a"), "b", "b", (true, false, &[]));
        check(("a", "a"), "b", "a", (false, false, &["a"]));
        check(("b", "a"), "c", "b", (true, false, &["b"]));
        check(("a", "a"), "b", "c", (false, true, &[]));
        check(("a", "a"), "b", "b", (false, false, &[]));
        check(("b", "a"), "b", "a", (true, true, &[]));
    }

    fn check_late(flags: &[&str], changes: &[(&str, bool)]) {
        let disk = MemoryDisk::new();
        let mut own = OwnAddresses::default();
        for flags in flags {
            own = start(flags, "a", &disk);
        }
        for (listed, expect) in changes {
            assert_eq!(lists(&mut own, listed, &disk), *expect, "{flags:?} {changes:?}");
        }
        let (listed, is_replaced) = changes.last().expect("the list changes");
        let again = start(flags.last().expect("it is started"), listed, &disk);
        assert_eq!(again.replaces() != 0, *is_replaced, "after a restart: {flags:?} {changes:?}");
    }

    #[test]
    fn a_late_correction_overrules_no_later_move() {
        check_late(&["b", "c"], &[("b", true), ("c", false)]);
        check_late(&["b", "c", "d"], &[("c", true)]);
        check_late(&["b", "a"], &[("b", true), ("a", false)]);
        check_late(&["b", "a", "a"], &[("b", true)]);
        check_late(&["b", "c"], &[("d", false), ("b", false)]);
        check_late(&["b", "c"], &[("b", true), ("c", false), ("b", false)]);
        // A crash has lost the entry that listed "b", and the member has moved since.
        let disk = MemoryDisk::new();
        assert!(!lists(&mut start("b", "a", &disk), "b", &disk));
        assert!(lists(&mut start("c", "a", &disk), "b", &disk), "it is the same change again");
        let moves: Vec<String> = (0..=UNCONFIRMED_MAX).map(|port| format!("b:{port}")).collect();
        let moves: Vec<&str> = moves.iter().map(String::as_str).collect();
        check_late(&moves, &[(moves[1], true)]);
        check_late(&moves, &[(moves[0], false)]);
    }

    #[test]
    fn a_new_member_that_moves_before_its_addition_is_applied_gets_its_new_address_listed() {
        let disk = MemoryDisk::new();
        OwnAddresses::open(&at("b"), &[], &record(&disk)).expect("a sound disk");
        let mut own = OwnAddresses::open(&at("c"), &[], &record(&disk)).expect("a sound disk");
        assert!(lists(&mut own, "b", &disk), "it was added with its first address");
    }

    #[test]
    fn a_member_without_advertised_addresses_replaces_none() {
        let saved = OwnAddresses { overruled: at("c"), ..OwnAddresses::default() };
        let mut own = saved.started(&[], &at("a"));
        assert_eq!(own.replaces(), 0);
        assert!(!own.update(&at("b")), "what was overruled stays so");
        let mut new = OwnAddresses::default().started(&at("a"), &[]);
        assert_eq!((new.replaces(), new.update(&[])), (0, false), "it is not listed yet");
        new.update(&at("b"));
        assert!(!new.update(&[]), "it was removed");
    }

    fn three() -> Configuration {
        let addresses = [(1, "a:1"), (2, "b:1"), (3, "c:1")];
        let addresses = addresses.map(|(id, address)| (NodeId(id), at(address)));
        Configuration {
            addresses: addresses.into(),
            ..Configuration::of_voters([1, 2, 3].map(NodeId))
        }
    }

    fn corrected(configuration: &Configuration, moved: &[(u64, &str)]) -> Option<Vec<u64>> {
        let moved = moved.iter().map(|(id, address)| (NodeId(*id), at(address))).collect();
        let change = correction(configuration, moved)?;
        let Configuration { voters, pending_voters, .. } = configuration;
        assert_eq!(change.voters, *if pending_voters.is_empty() { voters } else { pending_voters });
        Some(change.addresses.keys().map(|id| id.0).collect())
    }

    #[test]
    fn no_two_members_are_listed_at_one_address() {
        let three = three();
        assert_eq!(corrected(&three, &[]), None);
        assert_eq!(corrected(&three, &[(1, "d:1"), (3, "e:1")]), Some(vec![1, 3]));
        assert_eq!(corrected(&three, &[(1, "http://b:1")]), None, "another member is there");
        assert_eq!(corrected(&three, &[(1, "b:1"), (2, "a:1")]), Some(vec![1, 2]), "swapped");
        assert_eq!(corrected(&three, &[(1, "b:1"), (2, "c:1")]), None, "the third has not moved");
        let waits = Configuration { pending_voters: vec![NodeId(1), NodeId(4)], ..three.clone() };
        assert_eq!(corrected(&waits, &[(1, "d:1")]), Some(vec![1]), "the fourth may never start");
        let joint = Configuration { outgoing: vec![NodeId(1)], ..three };
        assert_eq!(corrected(&joint, &[(1, "d:1")]), None, "the voters change");
    }

    fn due(own: (u64, &str), leader: u64, moved: &[(u64, &str)]) -> Vec<u64> {
        let three = three();
        let to = |id: u64, address: &str| {
            let replaces = checksum_of(&three.addresses[&NodeId(id)]);
            Move { addresses: at(address), replaces }
        };
        let moves = Moves::new(NodeId(own.0));
        moves.follow(&Peers::default(), Some(to(own.0, own.1)));
        for (id, address) in moved {
            moves.insert(NodeId(*id), to(*id, address));
        }
        moves.insert(NodeId(9), Move { addresses: at("e:1"), replaces: 1 });
        moves.due(NodeId(leader), &three).keys().map(|id| id.0).collect()
    }

    #[test]
    fn each_member_lists_the_moves_that_peers_have_proven() {
        assert_eq!(due((3, "d:1"), 3, &[(1, "x:1"), (2, "y:1")]), [1, 2]);
        assert_eq!(due((3, "d:1"), 1, &[(1, "x:1"), (2, "y:1")]), [1, 2]);
        assert_eq!(due((3, "d:1"), 1, &[(2, "y:1")]), [2], "2 may not know the leader");
        assert_eq!(
            due((3, "b:1"), 3, &[(2, "c:1")]),
            [2, 3],
            "another member answers where it was"
        );
    }
}
