//! Interns member states, messages and histories, and caches the results of turns.
//!
//! The module is stepped once per pair of member state and event. Workers share one [`Tables`], and
//! each caches it in a [`LocalCache`] to avoid lock contention.
//!
//! No result may depend on an item's number, which depends on the worker that found it first.

use std::sync::{Arc, Mutex, MutexGuard};

use jangada_raft::NodeId;

use super::acts::acts;
use super::bounds::{Bounds, Cost, Spent};
use super::fingerprint::{Table, fingerprint, mixed};
use super::history::{Fact, History};
use super::member::{Act, Ending, Member, Setup, Turn, TurnOutput};
use super::message::InFlightMessage;
use super::permutations::Permutation;
use super::stage::catch_violation;
use super::violation::Violation;

/// A member state and its hashes.
#[derive(Debug)]
pub(crate) struct InternedMember {
    pub(crate) member: Member,
    /// The fingerprints, one per renaming.
    pub(crate) hashes: Vec<u128>,
    /// The fingerprint of the parts that the cluster check reads.
    pub(crate) seen: u128,
}

/// A message on a link, and its hash under each renaming.
#[derive(Debug)]
pub(crate) struct Packet {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) message: InFlightMessage,
    pub(crate) hashes: Vec<u128>,
}

/// A history, and its hash under each renaming.
#[derive(Debug)]
pub(crate) struct InternedHistory {
    pub(crate) history: History,
    pub(crate) hashes: Vec<u128>,
    /// The fingerprint of the committed entries.
    pub(crate) seen: u128,
}

/// The cached result of a turn.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) member: u32,
    pub(crate) sent: Vec<u32>,
    /// The facts that it adds to the history, or [`NO_FACTS`].
    pub(crate) facts: u32,
    /// If set, the other fields have no meaning.
    pub(crate) violation: Option<Violation>,
}

/// An event that needs no message, and its result. A member state's items are its *menu*.
#[derive(Debug)]
pub(crate) struct Item {
    pub(crate) act: Act,
    pub(crate) ending: Ending,
    pub(crate) cost: Spent,
    pub(crate) step: Arc<Step>,
}

/// Stands for a step that adds nothing to the history.
pub(crate) const NO_FACTS: u32 = u32::MAX;

#[derive(Debug)]
pub(crate) struct Tables {
    pub(crate) bounds: Bounds,
    pub(crate) setup: Setup,
    pub(crate) permutations: Vec<Permutation>,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    members: Interned<InternedMember>,
    packets: Interned<Packet>,
    pasts: Interned<InternedHistory>,
    facts: Interned<(NodeId, Vec<Fact>)>,
    menus: Vec<Option<Arc<Vec<Item>>>>,
    receipts: Table<u32>,
    receipt_steps: Vec<Arc<Step>>,
    turns: u64,
}

#[derive(Debug)]
struct Interned<T> {
    numbers: Table<u32>,
    items: Vec<Arc<T>>,
}

/// The number of distinct items.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DistinctCounts {
    /// Member states, where renamed ones count separately.
    pub members: u64,
    /// Messages on links.
    pub packets: u64,
    /// Histories.
    pub histories: u64,
    /// Turns of the production module: pairs of member state and event.
    pub turns: u64,
}

/// One worker's copy of the parts of the tables that it has used, which it reads without a lock.
pub(crate) struct LocalCache<'t> {
    pub(crate) tables: &'t Tables,
    members: Vec<Option<Arc<InternedMember>>>,
    packets: Vec<Option<Arc<Packet>>>,
    pasts: Vec<Option<Arc<InternedHistory>>>,
    menus: Vec<Option<Arc<Vec<Item>>>>,
    receipts: Table<u32>,
    receipt_steps: Vec<Option<Arc<Step>>>,
    followed: Table<u32>,
}

impl<T> Interned<T> {
    fn new() -> Interned<T> {
        Interned { numbers: Table::new(), items: Vec::new() }
    }

    /// Adds the item if it is new.
    fn number(&mut self, hash: u128, item: impl FnOnce() -> T) -> u32 {
        if let Some(number) = self.numbers.get(hash) {
            return number;
        }
        let number = u32::try_from(self.items.len()).expect("fewer than 2^32 are met");
        self.numbers.insert(hash, number);
        self.items.push(Arc::new(item()));
        number
    }
}

impl Tables {
    pub(crate) fn new(bounds: Bounds, setup: Setup, permutations: Vec<Permutation>) -> Tables {
        let inner = Inner {
            members: Interned::new(),
            packets: Interned::new(),
            pasts: Interned::new(),
            facts: Interned::new(),
            menus: Vec::new(),
            receipts: Table::new(),
            receipt_steps: Vec::new(),
            turns: 0,
        };
        Tables { bounds, setup, permutations, inner: Mutex::new(inner) }
    }

    pub(crate) fn distinct(&self) -> DistinctCounts {
        let inner = self.lock();
        DistinctCounts {
            members: inner.members.items.len() as u64,
            packets: inner.packets.items.len() as u64,
            histories: inner.pasts.items.len() as u64,
            turns: inner.turns,
        }
    }

    pub(crate) fn member(&self, member: Member) -> u32 {
        let hash = fingerprint(&self.renamed_member(&member, 0));
        if let Some(number) = self.lock().members.numbers.get(hash) {
            return number;
        }
        let hashes: Vec<u128> = (0..self.permutations.len())
            .map(|at| fingerprint(&self.renamed_member(&member, at)))
            .collect();
        let raft = member.raft.as_ref();
        let seen = fingerprint(&(
            member.id,
            (&member.disk.log, &member.disk.configurations, &member.disk.installed),
            (member.disk.is_recovering, raft.map(jangada_raft::Raft::recovering)),
            (member.log(), raft.map(|raft| (raft.configurations(), raft.configuration()))),
            raft.map(|raft| (raft.role(), raft.term(), raft.commit_index(), raft.durable_index())),
        ));
        self.lock().members.number(hash, || InternedMember { member, hashes, seen })
    }

    pub(crate) fn packet(&self, from: NodeId, to: NodeId, message: &InFlightMessage) -> u32 {
        let content = fingerprint(message);
        let names_members = message.names_members();
        let hash = |permutation: &Permutation| {
            let content = match names_members {
                true => fingerprint(&message.renamed(&|id| permutation.name(id))),
                false => content,
            };
            let (high, low) = ((content >> 64) as u64, content as u64);
            mixed(&[permutation.name(from).0, permutation.name(to).0, high, low])
        };
        let hashes: Vec<u128> = self.permutations.iter().map(hash).collect();
        let message = message.clone();
        self.lock().packets.number(hashes[0], || Packet { from, to, message, hashes })
    }

    pub(crate) fn past(&self, history: History) -> u32 {
        let hash =
            |permutation: &Permutation| fingerprint(&history.renamed(&|id| permutation.name(id)));
        let hashes: Vec<u128> = self.permutations.iter().map(hash).collect();
        let seen = fingerprint(&history.committed_log());
        self.lock().pasts.number(hashes[0], || InternedHistory { history, hashes, seen })
    }

    fn renamed_member(&self, member: &Member, at: usize) -> Member {
        member.renamed(&|id| self.permutations[at].name(id))
    }

    fn step_of(&self, id: NodeId, turn: Result<(Member, Turn), Violation>) -> Step {
        let broken = |violation| Step {
            member: 0,
            sent: Vec::new(),
            facts: NO_FACTS,
            violation: Some(violation),
        };
        let (member, turn) = match turn {
            Ok((_, Turn { violation: Some(violation), .. })) => return broken(violation),
            Err(violation) => return broken(violation),
            Ok(taken) => taken,
        };
        let sent = turn.emitted.iter().filter_map(|emitted| match emitted {
            TurnOutput::Sent(to, message) if self.bounds.connects(id, *to) => {
                Some(self.packet(id, *to, message))
            }
            TurnOutput::Sent(..) | TurnOutput::Output(_) => None,
        });
        let sent = sent.collect();
        let member = self.member(member);
        let facts = match turn.facts.is_empty() {
            true => NO_FACTS,
            false => {
                let facts = (id, turn.facts);
                self.lock().facts.number(fingerprint(&facts), || facts)
            }
        };
        Step { member, sent, facts, violation: None }
    }

    fn turn(&self, member: &Member, act: &Act, ending: Ending) -> Step {
        let mut member = member.clone();
        let id = member.id;
        let turn = catch_violation(move || {
            let turn = member.take(act, ending, &self.setup);
            (member, turn)
        });
        self.step_of(id, turn)
    }

    /// The events that the bounds allow in a member state and that change something.
    fn menu(&self, number: u32, member: &Member) -> Vec<Item> {
        let limits = self.bounds.spendable();
        let mut items: Vec<Item> = Vec::new();
        for (act, cost) in acts(&self.bounds, member) {
            let Some(_) = Spent::default().add(cost, limits) else { continue };
            let flushed = Arc::new(self.turn(member, &act, Ending::Flushed));
            let held_cost = cost.and(Cost::Held.spent());
            let may_hold = !matches!(act, Act::Crash { .. } | Act::Restart | Act::Flush)
                && Spent::default().add(held_cost, limits).is_some();
            let held = may_hold.then(|| Arc::new(self.turn(member, &act, Ending::Held)));
            // A turn that changes nothing has no successor. A broken connection always counts,
            // because it loses messages.
            let counts = |step: &Step| {
                step.violation.is_some()
                    || step.member != number
                    || !step.sent.is_empty()
                    || matches!(act, Act::Unreachable(_))
            };
            let held = held.filter(|held| counts(held) && !have_same_result(held, &flushed));
            if counts(&flushed) {
                let (act, ending) = (act.clone(), Ending::Flushed);
                items.push(Item { act, ending, cost, step: flushed });
            }
            if let Some(step) = held {
                items.push(Item { act, ending: Ending::Held, cost: held_cost, step });
            }
        }
        items
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().expect("no worker panics while it holds the tables")
    }
}

fn have_same_result(one: &Step, other: &Step) -> bool {
    let of = |step: &Step| (step.member, step.sent.clone(), step.facts, step.violation.clone());
    of(one) == of(other)
}

impl<'t> LocalCache<'t> {
    pub(crate) fn new(tables: &'t Tables) -> LocalCache<'t> {
        LocalCache {
            tables,
            members: Vec::new(),
            packets: Vec::new(),
            pasts: Vec::new(),
            menus: Vec::new(),
            receipts: Table::new(),
            receipt_steps: Vec::new(),
            followed: Table::new(),
        }
    }

    pub(crate) fn member(&mut self, number: u32) -> &InternedMember {
        let tables = self.tables;
        get_or_fetch(&mut self.members, number, || {
            tables.lock().members.items[number as usize].clone()
        })
    }

    pub(crate) fn packet(&mut self, number: u32) -> &Packet {
        let tables = self.tables;
        get_or_fetch(&mut self.packets, number, || {
            tables.lock().packets.items[number as usize].clone()
        })
    }

    pub(crate) fn past(&mut self, number: u32) -> &InternedHistory {
        let tables = self.tables;
        get_or_fetch(&mut self.pasts, number, || tables.lock().pasts.items[number as usize].clone())
    }

    /// Lends a member state's menu, which the caller gives back with [`LocalCache::return_menu`].
    /// Cloning the `Arc` instead would contend on its reference count.
    pub(crate) fn lend_menu(&mut self, number: u32) -> Arc<Vec<Item>> {
        let at = number as usize;
        if self.menus.len() <= at {
            self.menus.resize(at + 1, None);
        }
        match self.menus[at].take() {
            Some(menu) => menu,
            None => self.shared_menu(number),
        }
    }

    pub(crate) fn return_menu(&mut self, number: u32, menu: Arc<Vec<Item>>) {
        self.menus[number as usize] = Some(menu);
    }

    /// Lends the result of receiving a packet, and the position at which to return it.
    pub(crate) fn lend_receipt(
        &mut self,
        member: u32,
        packet: u32,
        ending: Ending,
    ) -> (u32, Arc<Step>) {
        let key = mixed(&[(u64::from(member) << 32) | u64::from(packet), ending as u64]);
        if let Some(at) = self.receipts.get(key) {
            let step = self.receipt_steps[at as usize].take();
            return (at, step.expect("what was lent was given back"));
        }
        let step = self.shared_receipt(key, member, packet, ending);
        let at = self.receipt_steps.len() as u32;
        self.receipts.insert(key, at);
        self.receipt_steps.push(None);
        (at, step)
    }

    pub(crate) fn return_receipt(&mut self, at: u32, step: Arc<Step>) {
        self.receipt_steps[at as usize] = Some(step);
    }

    /// The history that results from adding a step's facts to `past`.
    pub(crate) fn follow(&mut self, past: u32, facts: u32) -> Result<u32, Violation> {
        if facts == NO_FACTS {
            return Ok(past);
        }
        let key = mixed(&[(u64::from(past) << 32) | u64::from(facts)]);
        if let Some(next) = self.followed.get(key) {
            return Ok(next);
        }
        let list = self.tables.lock().facts.items[facts as usize].clone();
        let mut history = self.past(past).history.clone();
        for fact in &list.1 {
            history.accept(list.0, fact)?;
        }
        let next = self.tables.past(history);
        self.followed.insert(key, next);
        Ok(next)
    }

    fn shared_menu(&mut self, number: u32) -> Arc<Vec<Item>> {
        let (at, tables) = (number as usize, self.tables);
        let known = |inner: &Inner| inner.menus.get(at).cloned().flatten();
        if let Some(menu) = known(&tables.lock()) {
            return menu;
        }
        let menu = Arc::new(tables.menu(number, &self.member(number).member));
        let mut inner = tables.lock();
        if let Some(first) = known(&inner) {
            return first;
        }
        if inner.menus.len() <= at {
            inner.menus.resize(at + 1, None);
        }
        inner.turns += menu.len() as u64;
        inner.menus[at] = Some(menu.clone());
        menu
    }

    fn shared_receipt(&mut self, key: u128, member: u32, packet: u32, ending: Ending) -> Arc<Step> {
        {
            let inner = self.tables.lock();
            if let Some(at) = inner.receipts.get(key) {
                return inner.receipt_steps[at as usize].clone();
            }
        }
        let packet = self.packet(packet);
        let act = Act::Receive { from: packet.from, message: packet.message.clone() };
        let tables = self.tables;
        let step = Arc::new(tables.turn(&self.member(member).member, &act, ending));
        let mut inner = self.tables.lock();
        if let Some(at) = inner.receipts.get(key) {
            return inner.receipt_steps[at as usize].clone();
        }
        inner.turns += 1;
        let at = inner.receipt_steps.len() as u32;
        inner.receipts.insert(key, at);
        inner.receipt_steps.push(step.clone());
        step
    }
}

fn get_or_fetch<T>(
    cache: &mut Vec<Option<Arc<T>>>,
    number: u32,
    ask: impl FnOnce() -> Arc<T>,
) -> &T {
    let at = number as usize;
    if cache.len() <= at {
        cache.resize(at + 1, None);
    }
    cache[at].get_or_insert_with(ask)
}
