//! **Unstable.** Simulates the consensus module alone, at thousands of simulated seconds per
//! second, to find what only long runs reach.
//!
//! Members have timers, a minimal disk and an unreliable network. The
//! [`specification`](crate::specification) must allow each step. [`World`](crate::World) tests the
//! real log, member and server.
//!
//! [`run`] injects faults, then stops them. The members must then elect a leader within
//! [`LEADER_US`] and finish all work within [`FINISH_US`].

mod changes;
mod chaos;
mod network;
mod node;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;

use jangada_raft::{
    Configuration, Index, Input, Limits, Message, NodeId, Output, Raft, RoleKind, SendCredit,
    Timer, invariants, marks,
};

use crate::choices::{Choices, MILLION};
use crate::failure::Failure;
use crate::fault_injector::{FaultInjector, Suppressed};
use crate::faults::{Fault, FaultCounts, FaultRates};
use crate::invariants::{Violation, require};
use crate::panics::caught;
use crate::specification::{Fact, Name, Specification, StateSummary, observe, recovery};
use crate::world::observer::{Conditions, Observation, cut_links, emit};
use crate::world::queue::{Queue, take_first};
use crate::world::trace::Trace;

use network::{Delivery, Network};
use node::{CoreNode, TimerCheck};
use snapshots::Transfer;

pub use chaos::CORE_FAULTS;

/// The minimum election timeout. The maximum is twice that.
pub const ELECTION_US: u64 = 1_000_000;

/// The heartbeat interval, in microseconds.
pub const HEARTBEAT_US: u64 = 100_000;

/// Once faults stop, all members must follow a leader within this time.
pub const LEADER_US: u64 = 10 * ELECTION_US;

/// Once faults stop, all logs must be equal and committed within this time.
pub const FINISH_US: u64 = 2 * LEADER_US;

/// The duration of a normal sync. Like all pairs here, it gives the lowest and the highest value.
const SYNC_US: (u64, u64) = (50, 500);

/// The duration of a slow sync: up to two election timeouts.
const SYNC_SLOW_US: (u64, u64) = (10_000, 2_000_000);

/// The timeout of a fast election. Other short delays, such as that of a hint, use it too.
const FAST_ELECTION_US: (u64, u64) = (1_000, 10_000);

/// The size of every command. Entries have no payload here, but the limits count bytes.
const ENTRY_BYTES: u64 = 100;

/// The interval between log purges.
const PURGE_US: u64 = 2_000_000;

/// The events between two checks of the cluster invariants. These compare whole logs, which costs
/// more than a step.
const CLUSTER_CHECK_EVENTS: u64 = 4_096;

/// The settings of a simulation.
#[derive(Clone, Debug)]
pub struct CoreOptions {
    /// The number of initial voters, raised to 1.
    pub members: u64,
    /// The number of further members that may be added.
    pub joiners: u64,
    /// How many membership changes are requested in each simulated minute.
    pub changes_per_minute: u64,
    /// How many leadership transfers and step-downs are requested in each simulated minute.
    pub transfers_per_minute: u64,
    /// The rate of each fault.
    pub rates: FaultRates,
    /// Occurrences of faults to suppress.
    pub suppressed: Suppressed,
    /// How many commands are proposed in each simulated second, each in its own step.
    pub proposals_per_second: u64,
    /// How many reads start in each simulated second.
    pub reads_per_second: u64,
    /// How many of the newest trace lines to keep for a failed run. With 0 a run is much faster.
    pub lines_max: usize,
}

/// The result of a run without a violation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CoreReport {
    /// The hash over all events of the run.
    pub trace_hash: u64,
    /// How many events reached a member.
    pub events: u64,
    /// The simulated time, in microseconds.
    pub simulated_us: u64,
    /// Commands that were committed under the leader that accepted them.
    pub acknowledged: u64,
    /// Reads that succeeded.
    pub reads: u64,
    /// How many times a member became leader.
    pub elections: u64,
    /// How many times each fault happened.
    pub faults: FaultCounts,
    /// The module's coverage marks that the run reached. Empty without debug assertions.
    pub marks: BTreeSet<&'static str>,
}

#[derive(Clone, Debug)]
enum CoreEvent {
    Arrive { from: NodeId, to: NodeId, message: Message },
    Timer { member: NodeId, timer: Timer, boot: u32 },
    Synced { member: NodeId, boot: u32 },
    Hint { member: NodeId, peer: NodeId, hint: Hint },
    Snapshot(Transfer),
    SnapshotEnds { member: NodeId, peer: NodeId, boot: u32, last: Option<Index> },
    Start(NodeId),
    Propose,
    Read,
    Change,
    TransferLeadership,
    Purge,
    Chaos,
    Heal,
}

/// What a member learns about a peer other than by messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Hint {
    Down,
    Up,
    Lost,
}

/// A cluster of consensus modules with its disks, network and clients.
#[derive(Clone, Debug)]
pub struct CoreWorld {
    options: CoreOptions,
    configuration: Configuration,
    limits: Limits,
    choices: Choices,
    injector: FaultInjector,
    counts: FaultCounts,
    queue: Queue<CoreEvent>,
    network: Network,
    nodes: Vec<CoreNode>,
    specification: Specification,
    /// Every configuration that a leader has created, by the term and index of its entry.
    configured: BTreeMap<Name, Configuration>,
    trace: Trace,
    /// The member that clients take for the leader.
    presumed_leader: NodeId,
    /// Whether faults and new requests have stopped.
    is_calm: bool,
    acknowledged: u64,
    reads: u64,
    elections: u64,
    scratch: Scratch,
}

/// Buffers that every step reuses, to avoid allocations.
#[derive(Clone, Debug, Default)]
struct Scratch {
    outputs: Vec<Output>,
    facts: Vec<Fact>,
    credits: Vec<SendCredit>,
    released: Vec<(NodeId, Message)>,
}

impl Default for CoreOptions {
    fn default() -> CoreOptions {
        CoreOptions {
            members: 3,
            joiners: 0,
            changes_per_minute: 0,
            transfers_per_minute: 0,
            rates: FaultRates::none(),
            suppressed: Suppressed::new(),
            proposals_per_second: 100,
            reads_per_second: 5,
            lines_max: 0,
        }
    }
}

/// Runs a cluster with faults for a while, then without faults until all work is finished.
///
/// # Errors
/// The first violation. A panic of the module counts as one.
pub fn run(
    options: CoreOptions,
    choices: Choices,
    duration_us: u64,
) -> Result<CoreReport, Box<Failure>> {
    let _earlier = marks::take();
    let mut world = CoreWorld::new(options, choices);
    let result = caught(|| world.simulate(duration_us));
    let (invariant, reason) = match result {
        Ok(Ok(())) => return Ok(world.report()),
        Ok(Err(violation)) => (violation.invariant.to_owned(), violation.to_string()),
        Err(panic) => {
            let invariant = format!("the assertion at {}", panic.location);
            (invariant, format!("the module stopped at {}: {}", panic.location, panic.message))
        }
    };
    Err(Box::new(Failure {
        invariant,
        reason,
        simulated_us: world.queue.now_us(),
        members: world.describe(),
        timeline: Vec::new(),
        lines: world.trace.lines(),
        faults: world.counts.clone(),
        struck: world.injector.struck().clone(),
    }))
}

impl CoreWorld {
    /// A cluster whose members are about to start.
    #[must_use]
    pub fn new(mut options: CoreOptions, mut choices: Choices) -> CoreWorld {
        options.members = options.members.max(1);
        let configuration = Configuration::of_voters((1..=options.members).map(NodeId));
        let injector =
            FaultInjector::new(options.rates.clone(), options.suppressed.clone(), &choices);
        let limits = match choices.below(4) {
            // Tight limits, so that the windows fill.
            0 => Limits {
                append_bytes_max: 3 * ENTRY_BYTES,
                inflight_messages_max: 3,
                inflight_bytes_max: 6 * ENTRY_BYTES,
                uncommitted_bytes_max: 50 * ENTRY_BYTES,
            },
            _ => Limits::default(),
        };
        let mut world = CoreWorld {
            specification: Specification::with_joiners(
                &configuration,
                (1..=options.joiners).map(|joiner| NodeId(options.members + joiner)),
            ),
            configured: BTreeMap::new(),
            network: Network::new((options.members + options.joiners) as usize),
            nodes: (1..=options.members + options.joiners)
                .map(|id| CoreNode::new(NodeId(id)))
                .collect(),
            trace: Trace::new(options.lines_max),
            counts: FaultCounts::default(),
            queue: Queue::new(),
            presumed_leader: NodeId(1),
            is_calm: false,
            acknowledged: 0,
            reads: 0,
            elections: 0,
            scratch: Scratch::default(),
            options,
            configuration,
            limits,
            choices,
            injector,
        };
        for member in world.members() {
            let at_us = world.choices.below(HEARTBEAT_US);
            world.queue.push(at_us, CoreEvent::Start(member));
        }
        world.queue.push(chaos::PERIOD_US, CoreEvent::Chaos);
        world.queue.push(PURGE_US, CoreEvent::Purge);
        world.queue.push(HEARTBEAT_US, CoreEvent::Propose);
        world.queue.push(HEARTBEAT_US, CoreEvent::Read);
        world.schedule_first_changes();
        world
    }

    fn members(&self) -> impl Iterator<Item = NodeId> + use<> {
        (1..=self.options.members + self.options.joiners).map(NodeId)
    }

    fn node(&mut self, id: NodeId) -> &mut CoreNode {
        &mut self.nodes[id.0 as usize - 1]
    }

    fn raft(&self, id: NodeId) -> Option<&Raft> {
        self.nodes[id.0 as usize - 1].raft.as_ref()
    }

    fn simulate(&mut self, duration_us: u64) -> Result<(), Violation> {
        while let Some(event) = self.queue.pop_until(duration_us) {
            self.handle_event(event)?;
        }
        self.stop_faults();
        self.settle()
    }

    /// Runs without faults until all work is finished. Fails after [`LEADER_US`] without a leader,
    /// or after [`FINISH_US`].
    fn settle(&mut self) -> Result<(), Violation> {
        let begin_us = self.queue.now_us();
        let mut leader_us = None;
        while let Some(event) = self.queue.pop_until(begin_us + FINISH_US) {
            self.handle_event(event)?;
            let now_us = self.queue.now_us();
            if leader_us.is_none() && self.has_leader() {
                leader_us = Some(now_us);
            }
            let in_time = leader_us.is_some() || now_us <= begin_us + LEADER_US;
            require(in_time, "once faults stop, a leader comes", || {
                format!("none after {LEADER_US} us")
            })?;
            if leader_us.is_some() && self.is_finished() {
                self.check_cluster();
                return Ok(());
            }
        }
        require(false, "once faults stop, all pending work finishes", || {
            format!("not within {FINISH_US} us")
        })
    }

    fn stop_faults(&mut self) {
        self.is_calm = true;
        self.injector.disable();
        self.network.heal();
        let now_us = self.queue.now_us();
        for member in self.members() {
            let node = self.node(member);
            node.paused_until_us = node.paused_until_us.min(now_us);
            node.tick_parts = u64::from(MILLION);
            if node.raft.is_none() {
                self.queue.push(now_us, CoreEvent::Start(member));
            }
        }
    }

    /// Whether all members of the newest configuration follow its leader.
    fn has_leader(&self) -> bool {
        let Some((leader, members)) = self.newest_leader() else { return false };
        let follows = |raft: &Raft| raft.leader() == Some(leader.id());
        let mut nodes = self.nodes.iter().filter(|node| members.is_member(node.id));
        nodes.all(|node| node.raft.as_ref().is_some_and(follows))
    }

    /// Whether the configuration is stable, and every member has the leader's whole log durable and
    /// committed.
    fn is_finished(&self) -> bool {
        let Some((leader, members)) = self.newest_leader() else { return false };
        let end = leader.last_log_id();
        let stays = !members.is_joint() && members.pending_voters.is_empty();
        self.has_leader()
            && stays
            && members.voters.contains(&leader.id())
            && leader.transfer_target().is_none()
            && self.nodes.iter().filter(|node| members.is_member(node.id)).all(|node| {
                let commit = node.raft.as_ref().map(Raft::commit_index);
                node.raft.as_ref().map(Raft::last_log_id) == Some(end)
                    && commit == Some(end.index)
                    && node.is_written()
                    && !node.disk.is_recovering()
                    && node.proposals.is_empty()
                    && node.reads.is_empty()
            })
    }

    fn handle_event(&mut self, event: CoreEvent) -> Result<(), Violation> {
        self.process(event)?;
        let now_us = self.queue.now_us();
        emit(now_us, || {
            let members: Vec<NodeId> = self.members().collect();
            let nodes = || self.nodes.iter();
            Observation::Conditions(Conditions {
                down: nodes().filter(|node| node.raft.is_none()).map(|node| node.id).collect(),
                paused: nodes()
                    .filter(|node| now_us < node.paused_until_us)
                    .map(|node| node.id)
                    .collect(),
                slow: Vec::new(),
                cut: cut_links(&members, |from, to| self.network.is_cut(from, to)),
            })
        });
        Ok(())
    }

    fn process(&mut self, event: CoreEvent) -> Result<(), Violation> {
        let now_us = self.queue.now_us();
        match event {
            CoreEvent::Arrive { from, to, message } => {
                let node = &self.nodes[to.0 as usize - 1];
                if now_us < node.paused_until_us {
                    let at_us = node.paused_until_us;
                    self.queue.push(at_us, CoreEvent::Arrive { from, to, message });
                    return Ok(());
                }
                self.handle_input(to, Input::Receive { from, message })
            }
            CoreEvent::Timer { member, timer, boot } => self.handle_timer(member, timer, boot),
            CoreEvent::Synced { member, boot } => self.complete_sync(member, boot),
            CoreEvent::Hint { member, peer, hint } => self.deliver_hint(member, peer, hint),
            CoreEvent::Snapshot(transfer) => self.deliver_snapshot(transfer),
            CoreEvent::SnapshotEnds { member, peer, boot, last } => {
                if self.node(member).boot != boot {
                    return Ok(());
                }
                self.handle_input(
                    member,
                    match last {
                        Some(last) => Input::SnapshotDelivered { peer, last },
                        None => Input::SnapshotFailed(peer),
                    },
                )
            }
            CoreEvent::Start(member) => self.start_member(member),
            CoreEvent::Propose => {
                let entries = 1;
                self.send_request(
                    CoreEvent::Propose,
                    self.options.proposals_per_second,
                    Input::Propose { entries, bytes: entries * ENTRY_BYTES },
                )
            }
            CoreEvent::Read => {
                self.send_request(CoreEvent::Read, self.options.reads_per_second, Input::Read)
            }
            CoreEvent::Change => self.request_change(),
            CoreEvent::TransferLeadership => self.transfer_leadership(),
            CoreEvent::Purge => {
                self.queue.push(now_us + PURGE_US, CoreEvent::Purge);
                self.purge_logs();
                Ok(())
            }
            CoreEvent::Chaos => {
                self.queue.push(now_us + chaos::PERIOD_US, CoreEvent::Chaos);
                self.run_fault_period();
                Ok(())
            }
            CoreEvent::Heal => {
                self.network.heal();
                Ok(())
            }
        }
    }

    fn handle_timer(&mut self, member: NodeId, timer: Timer, boot: u32) -> Result<(), Violation> {
        let now_us = self.queue.now_us();
        let node = self.node(member);
        if node.boot != boot {
            return Ok(());
        }
        match node.check_timer(timer, now_us) {
            TimerCheck::Stale => Ok(()),
            TimerCheck::Again(at_us) => {
                self.queue.push(at_us, CoreEvent::Timer { member, timer, boot });
                Ok(())
            }
            TimerCheck::Fires if now_us < node.paused_until_us => {
                let at_us = node.paused_until_us;
                self.set_timer(member, timer, at_us);
                Ok(())
            }
            TimerCheck::Fires => self.handle_input(member, Input::Timer(timer)),
        }
    }

    fn complete_sync(&mut self, member: NodeId, boot: u32) -> Result<(), Violation> {
        let now_us = self.queue.now_us();
        let node = self.node(member);
        if node.boot != boot {
            return Ok(());
        }
        if now_us < node.paused_until_us {
            let at_us = node.paused_until_us;
            self.queue.push(at_us, CoreEvent::Synced { member, boot });
            return Ok(());
        }
        let (write, last) = node.end_sync();
        let mut released = std::mem::take(&mut self.scratch.released);
        self.node(member).release(write, &mut released);
        self.scratch.released = released;
        self.handle_input(member, Input::Persisted { write, last })
    }

    fn deliver_hint(&mut self, member: NodeId, peer: NodeId, hint: Hint) -> Result<(), Violation> {
        let now_us = self.queue.now_us();
        let paused_until_us = self.node(member).paused_until_us;
        if now_us < paused_until_us {
            self.queue.push(paused_until_us, CoreEvent::Hint { member, peer, hint });
            return Ok(());
        }
        let input = match hint {
            Hint::Down => Input::PeerDown(peer),
            Hint::Up => Input::PeerUp(peer),
            Hint::Lost => Input::Unreachable(peer),
        };
        self.handle_input(member, input)
    }

    /// Sends a client's request to the presumed leader and schedules the next one.
    fn send_request(
        &mut self,
        next: CoreEvent,
        per_second: u64,
        input: Input,
    ) -> Result<(), Violation> {
        if self.is_calm || per_second == 0 {
            return Ok(());
        }
        let gap_us = self.choices.between(0, 2_000_000 / per_second);
        self.queue.push(self.queue.now_us() + gap_us, next);
        let member = self.presumed_leader;
        match self.raft(member) {
            Some(raft) if raft.role() == RoleKind::Leader => {}
            Some(raft) if raft.leader().is_some() => {
                self.presumed_leader = raft.leader().expect("some")
            }
            _ => self.presumed_leader = NodeId(member.0 % self.nodes.len() as u64 + 1),
        }
        if self.queue.now_us() < self.nodes[member.0 as usize - 1].paused_until_us {
            return Ok(());
        }
        self.handle_input(member, input)
    }

    /// Steps a member with an input, flushes it, and starts a sync if writes are pending.
    fn handle_input(&mut self, id: NodeId, input: Input) -> Result<(), Violation> {
        if self.raft(id).is_none() {
            self.scratch.released.clear();
            return Ok(());
        }
        let now_us = self.queue.now_us();
        self.trace.chain(
            |hash| (now_us, id, &input).hash(hash),
            format_args!("{now_us:>10} {id}: {input:?}"),
        );
        self.step_module(id, input)?;
        while self.step_module(id, Input::Flush)? == Flushed::More {}
        if self.node(id).begin_sync() {
            let is_slow = self.injector.should_inject(Fault::SyncSlow, &mut self.choices);
            if is_slow {
                self.counts.count(Fault::SyncSlow);
            }
            let range = if is_slow { SYNC_SLOW_US } else { SYNC_US };
            let at_us = now_us + self.choices.between(range.0, range.1);
            let boot = self.node(id).boot;
            self.queue.push(at_us, CoreEvent::Synced { member: id, boot });
        }
        if self.trace.events().is_multiple_of(CLUSTER_CHECK_EVENTS) {
            self.check_cluster();
        }
        Ok(())
    }

    /// Steps a module once, checks the step against the specification, and carries out its outputs.
    fn step_module(&mut self, id: NodeId, input: Input) -> Result<Flushed, Violation> {
        let mut scratch = std::mem::take(&mut self.scratch);
        let Scratch { outputs, facts, credits, released } = &mut scratch;
        let raft = self.nodes[id.0 as usize - 1].raft.as_mut().expect("the member runs");
        emit(self.queue.now_us(), || Observation::step(id, raft.clone(), input.clone()));
        let before = StateSummary::of(raft);
        raft.step(input.clone(), outputs);
        raft.check_invariants();
        observe(&before, &input, outputs, released, raft, facts);
        self.specification.accept_all(id, facts)?;
        facts.clear();
        for (to, message) in released.drain(..) {
            self.send(id, to, message);
        }
        for output in outputs.drain(..) {
            match output {
                Output::SendCredit(credit) => credits.push(credit),
                output => self.handle_output(id, output),
            }
        }
        let mut flushed = Flushed::All;
        for credit in credits.drain(..) {
            if self.use_credit(id, &credit) {
                flushed = Flushed::More;
            }
        }
        self.scratch = scratch;
        Ok(flushed)
    }

    /// Sends the append request that a credit allows. Returns whether there may be more to send.
    fn use_credit(&mut self, id: NodeId, credit: &SendCredit) -> bool {
        let entries = (credit.bytes_max / ENTRY_BYTES).max(1).min(credit.range.len());
        let last = Index(credit.range.prev.index.0 + entries);
        self.send(id, credit.peer, Message::AppendRequest(credit.request(last)));
        let bytes = entries * ENTRY_BYTES;
        let raft = self.nodes[id.0 as usize - 1].raft.as_mut().expect("the member runs");
        raft.step(Input::Sent { peer: credit.peer, last, bytes }, &mut self.scratch.outputs);
        assert!(self.scratch.outputs.is_empty(), "the module accepts its own send credit");
        last < raft.last_index()
    }

    fn handle_output(&mut self, id: NodeId, output: Output) {
        match output {
            Output::Write(write) => self.node(id).write(write),
            Output::Send { to, message } => self.send(id, to, message),
            Output::SendAfter { after, to, message } => self.node(id).hold(after, to, message),
            Output::LogIdsAssigned { range } => {
                let last = range.last_log_id();
                self.node(id).proposals.push_back(last);
            }
            Output::Commit(index) => {
                let proposals = &mut self.nodes[id.0 as usize - 1].proposals;
                while take_first(proposals, |log_id| log_id.index <= index).is_some() {
                    self.acknowledged += 1;
                }
            }
            Output::ReadQueued(round) => self.node(id).reads.push_back(round),
            Output::ReadsReady { round, .. } => {
                let reads = &mut self.nodes[id.0 as usize - 1].reads;
                while take_first(reads, |read| *read <= round).is_some() {
                    self.reads += 1;
                }
            }
            Output::SoftStateChanged(soft_state) => {
                // Requests to the former leader have an unknown outcome.
                self.elections += u64::from(soft_state.role == RoleKind::Leader);
                let node = self.node(id);
                node.proposals.clear();
                node.reads.clear();
            }
            Output::ResetTimer(timer) => {
                let delay_us = match timer {
                    Timer::Heartbeat => HEARTBEAT_US,
                    Timer::QuorumCheck | Timer::MinElectionTimeout | Timer::Transfer => ELECTION_US,
                    Timer::Election => self.choices.between(ELECTION_US, 2 * ELECTION_US),
                    Timer::FastElectionTimeout => {
                        self.choices.between(FAST_ELECTION_US.0, FAST_ELECTION_US.1)
                    }
                };
                let delay_us = delay_us * self.node(id).tick_parts / u64::from(MILLION);
                self.set_timer(id, timer, self.queue.now_us() + delay_us);
            }
            Output::SendSnapshot { peer, .. } => self.send_snapshot(id, peer),
            Output::Recovered => self.node(id).disk.finish_recovery(),
            Output::ConfigurationAppended { log_id, configuration } => {
                self.record_configuration(log_id, *configuration)
            }
            // The entries are in the write that follows. A client repeats a rejected request.
            Output::NoOp { .. }
            | Output::MembersChanged
            | Output::ChangeRejected(_)
            | Output::TransferAborted(_)
            | Output::ProposalRejected(_)
            | Output::ReadRejected(_) => {}
            Output::SendCredit(_) => unreachable!("credits are handled separately"),
        }
    }

    fn set_timer(&mut self, member: NodeId, timer: Timer, at_us: u64) {
        let node = self.node(member);
        let boot = node.boot;
        if let Some(at_us) = node.set(timer, at_us) {
            self.queue.push(at_us, CoreEvent::Timer { member, timer, boot });
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        let now_us = self.queue.now_us();
        emit(now_us, || Observation::sent(from, to, message.clone()));
        let faults = (&mut self.injector, &mut self.counts);
        match self.network.send((from, to), now_us, &mut self.choices, faults) {
            Delivery::Lost => {}
            Delivery::Arrives(at_us) => {
                self.queue.push(at_us, CoreEvent::Arrive { from, to, message })
            }
            Delivery::Duplicated(one_us, two_us) => {
                let again = CoreEvent::Arrive { from, to, message: message.clone() };
                self.queue.push(one_us, CoreEvent::Arrive { from, to, message });
                self.queue.push(two_us, again);
            }
        }
    }

    /// Starts a member from its disk, and lets its peers know that it has reconnected.
    fn start_member(&mut self, member: NodeId) -> Result<(), Violation> {
        if self.raft(member).is_some() {
            return Ok(());
        }
        self.inject_corruption(member);
        let limits = self.limits;
        let (log, start) = self.node(member).disk.kept();
        let held = self.configurations_of(member, &log, start);
        let start = self.node(member).start(held, limits);
        self.specification.accept(member, &recovery(&start))?;
        let now_us = self.queue.now_us();
        for peer in self.members().filter(|peer| *peer != member) {
            let at_us = now_us + self.choices.between(FAST_ELECTION_US.0, FAST_ELECTION_US.1);
            self.queue.push(at_us, CoreEvent::Hint { member: peer, peer: member, hint: Hint::Up });
            let hint = CoreEvent::Hint { member: peer, peer: member, hint: Hint::Lost };
            self.queue.push(at_us, hint);
        }
        self.handle_input(member, Input::Flush)
    }

    /// Purges logs up to the last index that every member holds, or up to the member's own applied
    /// index. In the second case a lagging follower needs a snapshot.
    fn purge_logs(&mut self) {
        let held = |node: &CoreNode| node.applied().min(node.durable());
        let least = self.nodes.iter().map(held).min().unwrap_or_default();
        for member in self.members() {
            if self.choices.below(2) == 0 && self.node(member).is_written() {
                let own = held(self.node(member));
                let bound = if self.choices.below(3) == 0 { own } else { least };
                self.node(member).purge(bound);
            }
        }
    }

    /// Checks the module's own cluster invariants (figure 3).
    fn check_cluster(&self) {
        let running: Vec<&Raft> = self.nodes.iter().filter_map(|node| node.raft.as_ref()).collect();
        invariants::check_cluster(&running);
    }

    fn report(&self) -> CoreReport {
        CoreReport {
            trace_hash: self.trace.hash(),
            events: self.trace.events(),
            simulated_us: self.queue.now_us(),
            acknowledged: self.acknowledged,
            reads: self.reads,
            elections: self.elections,
            faults: self.counts.clone(),
            marks: marks::take().into_iter().collect(),
        }
    }

    fn describe(&self) -> String {
        let of = |node: &CoreNode| match &node.raft {
            Some(raft) => format!(
                "{}: {}, log {} to {}, commit {}, durable {}, {} writes pending\n",
                node.id,
                raft.soft_state(),
                raft.last_purged_log_id(),
                raft.last_log_id(),
                raft.commit_index(),
                raft.durable_index(),
                node.writes()
            ),
            None => format!("{}: down\n", node.id),
        };
        self.nodes.iter().map(of).collect()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flushed {
    All,
    More,
}

#[cfg(test)]
mod tests;
