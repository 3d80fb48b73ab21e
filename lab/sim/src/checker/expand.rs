//! Computes the successors of a cluster state, which is a short list of numbers (see `tables.rs`).
//!
//! A fingerprint is an incrementally updated sum over the parts of the state, with one sum per
//! renaming of the members. The smallest sum identifies the state (symmetry reduction).

use jangada_raft::NodeId;

use super::bounds::{Cost, Spent};
use super::fingerprint::mixed;
use super::member::{Act, Ending};
use super::stage::{Original, Transition};
use super::tables::{LocalCache, Step};
use super::violation::Violation;

/// A cluster state. Members, history and messages are numbers that the tables have assigned.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct State {
    /// The state of each member, in the order of their IDs.
    pub(crate) members: Vec<u32>,
    /// The history of the path to this state.
    pub(crate) past: u32,
    /// The counted events along that path.
    pub(crate) spent: Spent,
    /// The messages in flight, sorted.
    pub(crate) packets: Vec<u32>,
}

/// Identifies one transition out of a state. `Menu` is an event that needs no message: the
/// `item`-th one of the member at `place`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Choice {
    Menu { place: usize, item: usize },
    Deliver { packet: u32, original: Original, ending: Ending },
    Lose { packet: u32 },
}

#[derive(Clone, Debug)]
pub(crate) struct Successor {
    pub(crate) choice: Choice,
    pub(crate) state: State,
    pub(crate) hash: u128,
}

/// The successors of one state. The list is reused, so only its first `len` items are valid.
#[derive(Debug, Default)]
pub(crate) struct Successors {
    list: Vec<Successor>,
    len: usize,
    /// Successors dropped for too many messages in flight.
    pub(crate) pruned: u64,
    /// The first step that violates an invariant.
    pub(crate) violation: Option<(Choice, Violation)>,
}

impl Successors {
    pub(crate) fn list(&self) -> &[Successor] {
        &self.list[..self.len]
    }

    fn clear(&mut self) {
        self.len = 0;
        self.pruned = 0;
        self.violation = None;
    }

    /// Reuses the vectors of an earlier state.
    fn next(&mut self, choice: Choice) -> &mut Successor {
        if self.list.len() == self.len {
            let (state, hash) = (State::default(), 0);
            self.list.push(Successor { choice, state, hash });
        }
        self.len += 1;
        let next = &mut self.list[self.len - 1];
        next.choice = choice;
        next
    }
}

/// Computes successors for one search thread.
pub(crate) struct Expander<'t> {
    pub(crate) cache: LocalCache<'t>,
    members: Vec<NodeId>,
    limits: Spent,
    /// The hash of the state that is being expanded, under each renaming.
    sums: Vec<u128>,
}

impl<'t> Expander<'t> {
    pub(crate) fn new(cache: LocalCache<'t>) -> Expander<'t> {
        let bounds = &cache.tables.bounds;
        let (members, limits) = (bounds.members(), bounds.spendable());
        Expander { cache, members, limits, sums: Vec::new() }
    }

    pub(crate) fn hash(&mut self, state: &State) -> u128 {
        self.compute_sums(state);
        canonical_hash(self.sums.iter().copied(), state.spent)
    }

    /// Replaces the contents of `into` by all successors of a state.
    pub(crate) fn expand(&mut self, state: &State, into: &mut Successors) {
        into.clear();
        self.compute_sums(state);
        for place in 0..state.members.len() {
            self.expand_member(state, place, into);
        }
        let mut before = None;
        for packet in state.packets.iter().copied() {
            if before.replace(packet) != Some(packet) {
                self.expand_packet(state, packet, into);
            }
        }
    }

    /// Spells out a choice, for the script of a counterexample.
    pub(crate) fn transition(&mut self, state: &State, choice: Choice) -> Transition {
        match choice {
            Choice::Menu { place, item } => {
                let menu = self.cache.lend_menu(state.members[place]);
                let (member, ending) = (self.members[place], menu[item].ending);
                let transition = match &menu[item].act {
                    Act::Unreachable(peer) => {
                        Transition::Disconnect { member, peer: *peer, ending }
                    }
                    act => Transition::Take { member, act: act.clone(), ending },
                };
                self.cache.return_menu(state.members[place], menu);
                transition
            }
            Choice::Deliver { packet, original, ending } => {
                let packet = self.cache.packet(packet);
                let (from, to, message) = (packet.from, packet.to, packet.message.clone());
                Transition::Deliver { from, to, message, original, ending }
            }
            Choice::Lose { packet } => {
                let packet = self.cache.packet(packet);
                let (from, to, message) = (packet.from, packet.to, packet.message.clone());
                Transition::Lose { from, to, message }
            }
        }
    }

    /// Adds the successors in which the member at `place` handles an event that needs no message.
    fn expand_member(&mut self, state: &State, place: usize, into: &mut Successors) {
        let menu = self.cache.lend_menu(state.members[place]);
        for (at, item) in menu.iter().enumerate() {
            let Some(spent) = state.spent.add(item.cost, self.limits) else { continue };
            let choice = Choice::Menu { place, item: at };
            let Act::Unreachable(peer) = item.act else {
                self.follow(state, choice, place, &item.step, spent, None, into);
                continue;
            };
            let lost = self.between(state, self.members[place], peer);
            let changes = !lost.is_empty() || item.step.member != state.members[place];
            if changes || item.step.violation.is_some() {
                self.push_successor(state, choice, place, &item.step, spent, &lost, into);
            }
        }
        self.cache.return_menu(state.members[place], menu);
    }

    /// Adds the successors in which a message is delivered, duplicated or lost.
    fn expand_packet(&mut self, state: &State, packet: u32, into: &mut Successors) {
        let to = self.cache.packet(packet).to;
        let place = self.members.binary_search(&to).expect("packets go to members");
        let member = state.members[place];
        if self.cache.member(member).member.raft.is_some() {
            let duplicated = state.spent.add(Cost::Duplicate.spent(), self.limits);
            for ending in [Ending::Flushed, Ending::Held] {
                let cost = match ending {
                    Ending::Flushed => Spent::default(),
                    Ending::Held => Cost::Held.spent(),
                };
                let Some(spent) = state.spent.add(cost, self.limits) else { continue };
                let (lent, step) = self.cache.lend_receipt(member, packet, ending);
                let original = Original::Gone;
                let choice = Choice::Deliver { packet, original, ending };
                self.follow(state, choice, place, &step, spent, Some(packet), into);
                let spent = duplicated.and_then(|spent| spent.add(cost, self.limits));
                if let Some(spent) = spent {
                    let original = Original::Stays;
                    let choice = Choice::Deliver { packet, original, ending };
                    self.follow(state, choice, place, &step, spent, None, into);
                }
                self.cache.return_receipt(lent, step);
            }
        }
        if let Some(spent) = state.spent.add(Cost::Loss.spent(), self.limits) {
            let next = into.next(Choice::Lose { packet });
            next.state.members.clone_from(&state.members);
            next.state.past = state.past;
            next.state.spent = spent;
            next.state.packets.clone_from(&state.packets);
            remove_packet(&mut next.state.packets, packet);
            let hashes = &self.cache.packet(packet).hashes;
            let sums = self.sums.iter().zip(hashes).map(|(sum, hash)| sum.wrapping_sub(*hash));
            next.hash = canonical_hash(sums, spent);
        }
    }

    /// Builds the state after a step, without the received packet.
    #[expect(clippy::too_many_arguments, reason = "the parts of a state, and where it goes")]
    fn follow(
        &mut self,
        state: &State,
        choice: Choice,
        place: usize,
        step: &Step,
        spent: Spent,
        received: Option<u32>,
        into: &mut Successors,
    ) {
        self.push_successor(state, choice, place, step, spent, received.as_slice(), into);
    }

    /// Adds the state after a member's step, without the packets in `gone`. Records a violation
    /// instead if the step has one, and prunes the state if too many messages are in flight.
    #[expect(clippy::too_many_arguments, reason = "the parts of a state, and where it goes")]
    fn push_successor(
        &mut self,
        state: &State,
        choice: Choice,
        place: usize,
        step: &Step,
        spent: Spent,
        gone: &[u32],
        into: &mut Successors,
    ) {
        if let Some(violation) = &step.violation {
            into.violation.get_or_insert((choice, violation.clone()));
            return;
        }
        let in_flight = state.packets.len() - gone.len() + step.sent.len();
        if in_flight > self.cache.tables.bounds.in_flight_max && !step.sent.is_empty() {
            into.pruned += 1;
            return;
        }
        let past = match self.cache.follow(state.past, step.facts) {
            Ok(past) => past,
            Err(violation) => {
                into.violation.get_or_insert((choice, violation));
                return;
            }
        };
        let next = into.next(choice);
        next.state.members.clone_from(&state.members);
        next.state.members[place] = step.member;
        next.state.past = past;
        next.state.spent = spent;
        next.state.packets.clone_from(&state.packets);
        gone.iter().for_each(|packet| remove_packet(&mut next.state.packets, *packet));
        step.sent.iter().for_each(|packet| insert_packet(&mut next.state.packets, *packet));
        next.hash = self.changed_hash(state, place, step, past, spent, gone);
    }

    /// The hash of a successor, computed from the sums of its parent and the parts that changed.
    fn changed_hash(
        &mut self,
        state: &State,
        place: usize,
        step: &Step,
        past: u32,
        spent: Spent,
        gone: &[u32],
    ) -> u128 {
        let mut sums = [0_u128; RENAMINGS_MAX];
        let sums = &mut sums[..self.sums.len()];
        sums.copy_from_slice(&self.sums);
        if step.member != state.members[place] {
            subtract(sums, &self.cache.member(state.members[place]).hashes);
            add(sums, &self.cache.member(step.member).hashes);
        }
        if past != state.past {
            subtract(sums, &self.cache.past(state.past).hashes);
            add(sums, &self.cache.past(past).hashes);
        }
        gone.iter().for_each(|packet| subtract(sums, &self.cache.packet(*packet).hashes));
        step.sent.iter().for_each(|packet| add(sums, &self.cache.packet(*packet).hashes));
        canonical_hash(sums.iter().copied(), spent)
    }

    fn compute_sums(&mut self, state: &State) {
        self.sums.clear();
        self.sums.extend_from_slice(&self.cache.past(state.past).hashes);
        let Expander { cache, sums, .. } = self;
        state.members.iter().for_each(|member| add(sums, &cache.member(*member).hashes));
        state.packets.iter().for_each(|packet| add(sums, &cache.packet(*packet).hashes));
    }

    fn between(&mut self, state: &State, from: NodeId, to: NodeId) -> Vec<u32> {
        let cache = &mut self.cache;
        let is_between = |packet: &u32| {
            let packet = cache.packet(*packet);
            packet.from == from && packet.to == to
        };
        state.packets.iter().copied().filter(is_between).collect()
    }
}

/// The number of permutations of [`super::bounds::MEMBERS_MAX`] members.
const RENAMINGS_MAX: usize = 120;

/// Combines the smallest sum with the events spent.
fn canonical_hash(sums: impl Iterator<Item = u128>, spent: Spent) -> u128 {
    let least = sums.min().expect("the identity is a renaming");
    least.wrapping_add(mixed(&[spent.0 as u64, (spent.0 >> 64) as u64])).max(1)
}

fn add(sums: &mut [u128], hashes: &[u128]) {
    sums.iter_mut().zip(hashes).for_each(|(sum, hash)| *sum = sum.wrapping_add(*hash));
}

fn subtract(sums: &mut [u128], hashes: &[u128]) {
    sums.iter_mut().zip(hashes).for_each(|(sum, hash)| *sum = sum.wrapping_sub(*hash));
}

fn remove_packet(packets: &mut Vec<u32>, packet: u32) {
    let place = packets.binary_search(&packet).expect("the packet is in flight");
    packets.remove(place);
}

fn insert_packet(packets: &mut Vec<u32>, packet: u32) {
    let place = packets.binary_search(&packet).unwrap_or_else(|place| place);
    packets.insert(place, packet);
}
