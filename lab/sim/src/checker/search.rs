//! Breadth-first search of the state space, so the first violation found has one of the shortest
//! paths.
//!
//! Workers take the chunks of a layer one by one. Each visited state leaves a fingerprint and eight
//! bytes: its parent, and its position among the parent's successors. The path to a violation is
//! replayed from these.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use jangada_raft::invariants::ClusterInvariant;

use super::bounds::Spent;
use super::expand::{Choice, Expander, State, Successors};
use super::fingerprint::Table;
use super::judge::judge;
use super::liveness;
use super::member::Member;
use super::stage::Transition;
use super::tables::{LocalCache, Tables};
use super::violation::Violation;

/// The most search threads. A state's number has three bits for the worker that found it.
pub(crate) const THREADS_MAX: usize = 8;

/// The position of the worker in a state's number. The lower bits index that worker's list.
const WORKER_SHIFT: u32 = 29;

/// The most states that one worker can number. The search stops before it runs out.
const NUMBERED_MAX: usize = 1 << WORKER_SHIFT;

/// The size of a unit of work in 32-bit words. Chunks are small, so that workers finish a layer at
/// about the same time.
const CHUNK_WORDS: usize = 1 << 15;

/// The number of separately locked tables of visited states, so that workers rarely wait for each
/// other.
const SHARDS: usize = 256;

#[derive(Clone, Debug)]
pub(crate) struct SearchOptions {
    pub(crate) threads: usize,
    pub(crate) states_max: u64,
    pub(crate) liveness_max: u64,
    pub(crate) liveness_one_in: u64,
    pub(crate) also: &'static [ClusterInvariant],
}

/// The progress of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// Distinct states found.
    pub states: u64,
    /// Transitions taken, to new and to known states.
    pub transitions: u64,
    /// Transitions dropped because too many messages would be in flight.
    pub pruned: u64,
    /// The layer: the number of transitions from the opening.
    pub depth: u64,
    /// States that were checked for liveness.
    pub liveness_checks: u64,
}

/// Whether to continue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Next {
    /// Continue.
    Go,
    /// Stop.
    Stop,
}

#[derive(Debug)]
pub(crate) enum Ended {
    Exhausted(Progress),
    Stopped(Progress),
    Broken { progress: Progress, transitions: Vec<Transition>, violation: Violation },
}

/// A violation after `choice` in the state with this number.
struct Found {
    number: u32,
    choice: Choice,
    violation: Violation,
}

/// The state that all workers share.
struct Shared<'t> {
    tables: &'t Tables,
    options: &'t SearchOptions,
    shards: Vec<Mutex<Table<()>>>,
    chunks: Mutex<VecDeque<Vec<u32>>>,
    found: Mutex<Option<Found>>,
    stop: AtomicBool,
    states: AtomicU64,
    transitions: AtomicU64,
    pruned: AtomicU64,
    liveness_checks: AtomicU64,
}

struct Worker<'t> {
    index: u32,
    expander: Expander<'t>,
    successors: Successors,
    /// The parent and the position among its successors, for each state that this worker found.
    trace: Vec<(u32, u32)>,
    /// The states of the next layer that this worker found, in chunks.
    next: Vec<Vec<u32>>,
    /// The combinations of logs and roles that have passed the cluster check. Many states differ
    /// only in parts that this check does not read.
    judged: Table<()>,
}

/// Visits the states reachable from `root` layer by layer, until none is left or one violates an
/// invariant.
pub(crate) fn search(
    tables: &Tables,
    options: &SearchOptions,
    root: &State,
    mut progress: impl FnMut(&Progress) -> Next,
) -> Ended {
    let shared = Shared::new(tables, options);
    let mut workers: Vec<Worker> =
        (0..options.threads as u32).map(|index| Worker::new(index, tables)).collect();
    workers[0].begin(&shared, root);
    let mut depth = 0;
    loop {
        let chunks: VecDeque<Vec<u32>> =
            workers.iter_mut().flat_map(|worker| std::mem::take(&mut worker.next)).collect();
        if chunks.is_empty() || shared.stop.load(Ordering::Relaxed) {
            break;
        }
        *shared.chunks.lock().expect("no worker panics with the chunks") = chunks;
        let mut report_progress = || progress(&shared.progress(depth));
        run_layer(&shared, &mut workers, &mut report_progress);
        depth += 1;
    }
    let progress = shared.progress(depth);
    let found = shared.found.lock().expect("no worker panics with the find").take();
    if let Some(Found { number, choice, violation }) = found {
        let transitions = path_to(&mut workers, root, number, choice);
        return Ended::Broken { progress, transitions, violation };
    }
    if shared.stop.load(Ordering::Relaxed) {
        return Ended::Stopped(progress);
    }
    Ended::Exhausted(progress)
}

/// The first worker runs on this thread and reports the progress.
fn run_layer(
    shared: &Shared<'_>,
    workers: &mut [Worker<'_>],
    report_progress: &mut dyn FnMut() -> Next,
) {
    let (first, others) = workers.split_first_mut().expect("there is a worker");
    std::thread::scope(|scope| {
        for worker in others {
            scope.spawn(move || while worker.take_chunk(shared) {});
        }
        while first.take_chunk(shared) {
            if report_progress() == Next::Stop {
                shared.stop.store(true, Ordering::Relaxed);
            }
        }
    });
}

/// Rebuilds the path from `root` to a violation by following the parents and expanding each state
/// again.
fn path_to(
    workers: &mut [Worker<'_>],
    root: &State,
    number: u32,
    choice: Choice,
) -> Vec<Transition> {
    let mut places = Vec::new();
    let mut number = number;
    loop {
        let worker = &workers[(number >> WORKER_SHIFT) as usize];
        let (parent, place) = worker.trace[number as usize & (NUMBERED_MAX - 1)];
        if parent == u32::MAX {
            break;
        }
        places.push(place);
        number = parent;
    }
    let expander = &mut workers[0].expander;
    let mut successors = Successors::default();
    let mut state = root.clone();
    let mut transitions = Vec::new();
    for place in places.into_iter().rev() {
        expander.expand(&state, &mut successors);
        let successor = &successors.list()[place as usize];
        transitions.push(expander.transition(&state, successor.choice));
        state = successor.state.clone();
    }
    transitions.push(expander.transition(&state, choice));
    transitions
}

impl<'t> Shared<'t> {
    fn new(tables: &'t Tables, options: &'t SearchOptions) -> Shared<'t> {
        Shared {
            tables,
            options,
            shards: (0..SHARDS).map(|_| Mutex::new(Table::new())).collect(),
            chunks: Mutex::new(VecDeque::new()),
            found: Mutex::new(None),
            stop: AtomicBool::new(false),
            states: AtomicU64::new(0),
            transitions: AtomicU64::new(0),
            pruned: AtomicU64::new(0),
            liveness_checks: AtomicU64::new(0),
        }
    }

    fn progress(&self, depth: u64) -> Progress {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Progress {
            states: read(&self.states),
            transitions: read(&self.transitions),
            pruned: read(&self.pruned),
            depth,
            liveness_checks: read(&self.liveness_checks),
        }
    }

    /// Returns whether the state is new.
    fn see(&self, hash: u128) -> bool {
        let shard = (hash >> 64) as usize % SHARDS;
        let mut table = self.shards[shard].lock().expect("no worker panics with the seen states");
        table.insert(hash, ())
    }

    fn find(&self, number: u32, choice: Choice, violation: Violation) {
        let mut found = self.found.lock().expect("no worker panics with the find");
        found.get_or_insert(Found { number, choice, violation });
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl<'t> Worker<'t> {
    fn new(index: u32, tables: &'t Tables) -> Worker<'t> {
        Worker {
            index,
            expander: Expander::new(LocalCache::new(tables)),
            successors: Successors::default(),
            trace: Vec::new(),
            next: Vec::new(),
            judged: Table::new(),
        }
    }

    fn begin(&mut self, shared: &Shared<'_>, root: &State) {
        let hash = self.expander.hash(root);
        shared.see(hash);
        shared.states.fetch_add(1, Ordering::Relaxed);
        self.trace.push((u32::MAX, 0));
        write(&mut self.next, root, 0);
    }

    /// Returns whether there was a chunk and the search continues.
    fn take_chunk(&mut self, shared: &Shared<'_>) -> bool {
        if shared.stop.load(Ordering::Relaxed) {
            return false;
        }
        let chunk = shared.chunks.lock().expect("no worker panics with the chunks").pop_front();
        let Some(chunk) = chunk else { return false };
        let members = shared.tables.bounds.members().len();
        let mut state = State::default();
        let mut rest = &chunk[..];
        while !rest.is_empty() {
            let number = read(&mut rest, members, &mut state);
            self.expand(shared, &state, number);
            if shared.stop.load(Ordering::Relaxed) {
                return false;
            }
        }
        true
    }

    fn expand(&mut self, shared: &Shared<'_>, state: &State, number: u32) {
        let mut successors = std::mem::take(&mut self.successors);
        self.expander.expand(state, &mut successors);
        if let Some((choice, violation)) = successors.violation.take() {
            shared.find(number, choice, violation);
        }
        shared.transitions.fetch_add(successors.list().len() as u64, Ordering::Relaxed);
        shared.pruned.fetch_add(successors.pruned, Ordering::Relaxed);
        for (place, successor) in successors.list().iter().enumerate() {
            if !shared.see(successor.hash) {
                continue;
            }
            let found = shared.states.fetch_add(1, Ordering::Relaxed) + 1;
            if let Err(violation) = self.judge(shared, &successor.state, successor.hash) {
                shared.find(number, successor.choice, violation);
            }
            if found >= shared.options.states_max || self.trace.len() >= NUMBERED_MAX - 2 {
                shared.stop.store(true, Ordering::Relaxed);
            }
            let own = (self.index << WORKER_SHIFT) | self.trace.len() as u32;
            self.trace.push((number, place as u32));
            write(&mut self.next, &successor.state, own);
        }
        self.successors = successors;
    }

    /// Checks a new state across all members, and for liveness if it is in the sample.
    fn judge(&mut self, shared: &Shared<'_>, state: &State, hash: u128) -> Result<(), Violation> {
        let cache = &mut self.expander.cache;
        let seen = cache.past(state.past).seen;
        let seen = state
            .members
            .iter()
            .fold(seen, |sum, number| sum.wrapping_add(cache.member(*number).seen));
        let is_new = self.judged.insert(seen.max(1), ());
        let is_sampled = ((hash >> 72) as u64).is_multiple_of(shared.options.liveness_one_in)
            && shared.liveness_checks.load(Ordering::Relaxed) < shared.options.liveness_max;
        if !is_new && !is_sampled {
            return Ok(());
        }
        let history = cache.past(state.past).history.clone();
        let members = state.members.iter().map(|number| cache.member(*number).member.clone());
        let members: Vec<Member> = members.collect();
        let configuration = &shared.tables.bounds.configuration;
        judge(members.iter(), &history.committed_log(), configuration, shared.options.also)?;
        if is_sampled {
            shared.liveness_checks.fetch_add(1, Ordering::Relaxed);
            let packets = state.packets.iter().map(|number| {
                let packet = cache.packet(*number);
                (packet.from, packet.to, packet.message.clone())
            });
            let packets: Vec<_> = packets.collect();
            liveness::check(shared.tables, members, packets, history)?;
        }
        Ok(())
    }
}

/// Appends a state and its number to the last chunk.
fn write(chunks: &mut Vec<Vec<u32>>, state: &State, number: u32) {
    if chunks.last().is_none_or(|chunk| chunk.len() >= CHUNK_WORDS) {
        chunks.push(Vec::with_capacity(CHUNK_WORDS + 64));
    }
    let chunk = chunks.last_mut().expect("there is a chunk");
    chunk.extend_from_slice(&state.members);
    chunk.push(state.past);
    let spent = state.spent.0;
    chunk.extend([0, 32, 64, 96].map(|shift| (spent >> shift) as u32));
    chunk.push(number);
    chunk.push(state.packets.len() as u32);
    chunk.extend_from_slice(&state.packets);
}

/// Removes the first state from a chunk. Returns its number.
fn read(rest: &mut &[u32], members: usize, state: &mut State) -> u32 {
    let (head, tail) = rest.split_at(members + 7);
    state.members.clear();
    state.members.extend_from_slice(&head[..members]);
    state.past = head[members];
    let spent = head[members + 1..members + 5].iter().rev();
    state.spent = Spent(spent.fold(0, |spent, word| (spent << 32) | u128::from(*word)));
    let (packets, tail) = tail.split_at(head[members + 6] as usize);
    state.packets.clear();
    state.packets.extend_from_slice(packets);
    *rest = tail;
    head[members + 5]
}
