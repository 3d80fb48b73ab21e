//! The members of the core world, with a person or a script in place of the random faults.
//!
//! Members and disks are those of the core world, and the same specification checks each step. The
//! timing is that of the paper (§9.3), so that messages and timeouts are visible at one speed.
//!
//! 1. A link delivers its messages in order, as a connection does. Each loss is reported.
//! 2. A violation does not end the run, so that its consequences can be seen. Only a module that
//!    panics stops.
//! 3. Logs are never purged, so no member needs a snapshot.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use jangada_raft::invariants::CLUSTER;
use jangada_raft::{
    Configuration, Index, InitialState, Input, Limits, MemberChange, Message, NodeId, Output, Raft,
    RoleKind, Timer,
};

use super::ENTRY_BYTES;
use super::node::{CoreNode, Lost};
use crate::choices::Choices;
use crate::specification::{Glimpse, Name, Specification, facts, recovery};
use crate::world::observer::{Conditions, Observation, Step};
use crate::world::panics::caught;

/// The highest member ID. A cluster of seven can add two members.
pub const MEMBERS_MAX: u64 = 9;

/// The minimum election timeout. The maximum is twice that.
const ELECTION_US: u64 = 150_000;

const HEARTBEAT_US: u64 = 50_000;

/// As in a real network, the range is wider than a round trip. Otherwise most votes would split.
const FAST_ELECTION_US: (u64, u64) = (5_000, 100_000);

const DELAY_US: (u64, u64) = (10_000, 14_000);

const SYNC_US: u64 = 5_000;

/// Several round trips, but less than an election timeout.
const SLOW_SYNC_US: u64 = 100_000;

/// What a person can do to the cluster. Members are numbered from 1 to [`MEMBERS_MAX`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Ends the process. Its peers notice, because its port refuses connections.
    Kill(NodeId),
    /// Cuts the host's power. It loses unsynced writes, and its peers notice nothing.
    PowerOff(NodeId),
    /// Cuts the host's power and destroys its log and state machine. Term and vote remain.
    LoseLog(NodeId),
    /// Starts the process from what its disk holds.
    Restart(NodeId),
    /// Stops the process until it is resumed. Messages wait for it.
    Pause(NodeId),
    /// Continues a paused process.
    Resume(NodeId),
    /// Makes the syncs that start from now on slow.
    SlowDisk(NodeId),
    /// Ends [`Action::SlowDisk`].
    FastDisk(NodeId),
    /// Fires the member's election timer now.
    Timeout(NodeId),
    /// Cuts the link from the first member to the second. Its messages in flight are lost.
    Cut(NodeId, NodeId),
    /// Ends [`Action::Cut`].
    Connect(NodeId, NodeId),
    /// Cuts all links between these members and the others.
    Isolate(Vec<NodeId>),
    /// Restores all links.
    Heal,
    /// Loses the message in flight from the first member to the second that has this many older
    /// ones before it.
    Lose(NodeId, NodeId, usize),
    /// Proposes a command to this member, or to the newest leader.
    Propose(Option<NodeId>),
    /// Requests a linearizable read from this member, or from the newest leader.
    Read(Option<NodeId>),
    /// Asks the newest leader to transfer leadership to this member.
    Transfer(NodeId),
    /// Asks the newest leader for these voters, and starts those that are new.
    Voters(Vec<NodeId>),
    /// From now on, election timers fire only by [`Action::Timeout`].
    ManualTimers,
    /// Ends [`Action::ManualTimers`].
    RandomTimers,
    /// Limits the number of entries in one append request, to at least 1.
    Batch(u64),
}

/// A cluster of consensus modules that only fails on request.
#[derive(Debug)]
pub struct Sandbox {
    now_us: u64,
    choices: Choices,
    /// The initial voters.
    configuration: Configuration,
    /// Every configuration that a leader has created, by the term and index of its entry.
    configured: BTreeMap<Name, Configuration>,
    hosts: BTreeMap<NodeId, Host>,
    /// The messages in flight on each link, oldest first, with their times of arrival.
    links: BTreeMap<(NodeId, NodeId), VecDeque<(u64, Message)>>,
    cut: BTreeSet<(NodeId, NodeId)>,
    has_manual_timers: bool,
    batch_max: u64,
    /// `None` after its first violation, because its state is then undefined.
    specification: Option<Specification>,
    /// The numbers of the cluster invariants that were reported as violated.
    violated: BTreeSet<u32>,
    observations: Vec<(u64, Observation)>,
}

#[derive(Debug)]
struct Host {
    node: CoreNode,
    /// The module when its process ended. Its commits and its leadership still bind the others.
    ended: Option<Raft>,
    is_paused: bool,
    is_slow: bool,
    timers: BTreeMap<Timer, u64>,
    synced_us: Option<u64>,
    /// What the transport will report about peers, and when.
    hints: VecDeque<(u64, Input)>,
}

/// An event of one member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Due {
    Synced,
    Hint,
    Message(NodeId),
    Timer(Timer),
}

impl Sandbox {
    /// A cluster whose members have just started. The seed decides timeouts and delays.
    ///
    /// # Panics
    /// Unless there are 1 to [`MEMBERS_MAX`] members.
    #[must_use]
    pub fn new(members: u64, seed: u64) -> Sandbox {
        assert!((1..=MEMBERS_MAX).contains(&members), "the number of members is within limits");
        let configuration = Configuration::of_voters((1..=members).map(NodeId));
        let joiners = (members + 1..=MEMBERS_MAX).map(NodeId);
        let mut sandbox = Sandbox {
            now_us: 0,
            choices: Choices::of_seed(seed),
            specification: Some(Specification::with_joiners(&configuration, joiners)),
            configuration,
            configured: BTreeMap::new(),
            hosts: BTreeMap::new(),
            links: BTreeMap::new(),
            cut: BTreeSet::new(),
            has_manual_timers: false,
            batch_max: u64::MAX,
            violated: BTreeSet::new(),
            observations: Vec::new(),
        };
        (1..=members).for_each(|id| sandbox.add_host(NodeId(id)));
        sandbox
    }

    /// The simulated time in microseconds.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.now_us
    }

    /// A member's consensus module, if its process runs.
    #[must_use]
    pub fn raft(&self, member: NodeId) -> Option<&Raft> {
        self.hosts.get(&member)?.node.raft.as_ref()
    }

    /// The observations since the last call, each with its time.
    pub fn take_observations(&mut self) -> Vec<(u64, Observation)> {
        std::mem::take(&mut self.observations)
    }

    /// Processes all events of the next instant that has any, if that is due by `end_us`.
    /// Otherwise advances the time to `end_us` and returns false.
    pub fn advance(&mut self, end_us: u64) -> bool {
        let Some((at_us, ..)) = self.next_event().filter(|(at_us, ..)| *at_us <= end_us) else {
            self.now_us = self.now_us.max(end_us);
            return false;
        };
        // The events of a member that was paused are overdue.
        self.now_us = self.now_us.max(at_us);
        while let Some((_, id, due)) = self.next_event().filter(|next| next.0 <= self.now_us) {
            self.process(id, due);
        }
        true
    }

    /// Carries out an action. One that does not apply, such as a kill of a member that is down,
    /// has no effect.
    ///
    /// # Errors
    /// If the action names a member that does not exist.
    pub fn act(&mut self, action: &Action) -> Result<(), String> {
        if let Some(unknown) = action.members().iter().find(|id| !self.hosts.contains_key(*id)) {
            return Err(format!("there is no member {unknown}"));
        }
        match *action {
            Action::Kill(id) if self.raft(id).is_some() => {
                self.note(id, format!("The process of {id} is killed."));
                self.end(id, Lost::Unwritten);
                self.tell_peers(id, &[Input::PeerDown(id)]);
            }
            Action::PowerOff(id) if self.raft(id).is_some() => {
                self.note(id, format!("{id} loses power, and with it any unsynced writes."));
                self.end(id, Lost::AllBut(0));
            }
            Action::Kill(_) | Action::PowerOff(_) => {}
            Action::LoseLog(id) => {
                self.note(id, format!("{id} goes down and loses its log. Term and vote remain."));
                self.end(id, Lost::AllBut(0));
                self.host(id).node.disk.lose_log();
                self.observe_disk(id);
            }
            Action::Restart(id) if self.raft(id).is_none() => {
                self.note(id, format!("{id} restarts as a follower, from what its disk holds."));
                self.start(id);
                self.tell_peers(id, &[Input::PeerUp(id), Input::Unreachable(id)]);
            }
            Action::Restart(_) => {}
            Action::Pause(id) => self.host(id).is_paused = self.raft(id).is_some(),
            Action::Resume(id) => self.host(id).is_paused = false,
            Action::SlowDisk(id) => self.host(id).is_slow = true,
            Action::FastDisk(id) => self.host(id).is_slow = false,
            Action::Timeout(id) if self.is_responsive(id) => {
                if self.host(id).timers.contains_key(&Timer::MinElectionTimeout) {
                    self.process(id, Due::Timer(Timer::MinElectionTimeout));
                }
                self.process(id, Due::Timer(Timer::Election));
            }
            Action::Timeout(_) => {}
            Action::Cut(from, to) => self.cut_link(from, to),
            Action::Connect(from, to) => _ = self.cut.remove(&(from, to)),
            Action::Isolate(ref side) => {
                let others = self.hosts.keys().copied().filter(|id| !side.contains(id));
                for other in others.collect::<Vec<_>>() {
                    for id in side {
                        self.cut_link(*id, other);
                        self.cut_link(other, *id);
                    }
                }
            }
            Action::Heal => self.cut.clear(),
            Action::Lose(from, to, position) => {
                if let Some(message) = self.lose(from, to, position) {
                    self.note(from, format!("A message from {from} to {to} is lost: {message}."));
                }
            }
            Action::Propose(id) => {
                self.request(id, Input::Propose { entries: 1, bytes: ENTRY_BYTES });
            }
            Action::Read(id) => self.request(id, Input::Read),
            Action::Transfer(to) => self.request(None, Input::TransferLeadership { to: Some(to) }),
            Action::Voters(ref voters) => self.change_voters(voters)?,
            Action::ManualTimers => self.has_manual_timers = true,
            Action::RandomTimers => {
                self.has_manual_timers = false;
                for id in self.hosts.keys().copied().collect::<Vec<_>>() {
                    self.reset_timer(id, Timer::Election);
                }
            }
            Action::Batch(entries) => self.batch_max = entries.max(1),
        }
        self.observe_conditions();
        Ok(())
    }

    fn next_event(&self) -> Option<(u64, NodeId, Due)> {
        let hosts = self.hosts.iter().filter(|(_, host)| !host.is_paused);
        let is_manual = |timer: Timer| {
            self.has_manual_timers && matches!(timer, Timer::Election | Timer::FastElectionTimeout)
        };
        let local = hosts.flat_map(|(id, host)| {
            let timers = host.timers.iter().filter(move |(timer, _)| !is_manual(**timer));
            timers
                .map(|(timer, at_us)| (*at_us, Due::Timer(*timer)))
                .chain(host.synced_us.map(|at_us| (at_us, Due::Synced)))
                .chain(host.hints.front().map(|(at_us, _)| (*at_us, Due::Hint)))
                .map(move |(at_us, due)| (at_us, *id, due))
        });
        let messages = self.links.iter().filter_map(|((from, to), link)| {
            let (at_us, _) = link.front()?;
            (!self.hosts[to].is_paused).then_some((*at_us, *to, Due::Message(*from)))
        });
        local.chain(messages).min()
    }

    fn process(&mut self, id: NodeId, due: Due) {
        match due {
            Due::Synced => {
                let host = self.host(id);
                host.synced_us = None;
                let (write, last) = host.node.ends_sync();
                let mut released = Vec::new();
                host.node.release(write, &mut released);
                self.deliver(id, Input::Persisted { write, last }, released);
            }
            Due::Hint => {
                let (_, hint) = self.host(id).hints.pop_front().expect("a hint is due");
                self.deliver(id, hint, Vec::new());
            }
            Due::Message(from) if self.raft(id).is_none() => _ = self.lose(from, id, 0),
            Due::Message(from) => {
                let link = self.links.get_mut(&(from, id));
                let (_, message) = link.and_then(VecDeque::pop_front).expect("a message is due");
                self.deliver(id, Input::Receive { from, message }, Vec::new());
            }
            Due::Timer(timer) => {
                self.host(id).timers.remove(&timer);
                self.deliver(id, Input::Timer(timer), Vec::new());
            }
        }
    }

    /// Steps a member and flushes it. `released` are the messages that waited for this input.
    fn deliver(&mut self, id: NodeId, input: Input, released: Vec<(NodeId, Message)>) {
        let state = |raft: &Raft| (Glimpse::of(raft), raft.durable_index());
        let before = self.raft(id).map(state);
        self.step(id, input, released);
        while self.step(id, Input::Flush, Vec::new()) {}
        let now_us = self.now_us;
        let host = self.host(id);
        if host.node.begins_sync() {
            host.synced_us = Some(now_us + if host.is_slow { SLOW_SYNC_US } else { SYNC_US });
        }
        if self.raft(id).map(state) != before {
            self.check_cluster();
        }
    }

    /// Returns whether there may be more to send.
    fn step(&mut self, id: NodeId, input: Input, released: Vec<(NodeId, Message)>) -> bool {
        let Some(before) = self.raft(id).cloned() else { return false };
        let step = match Observation::step(id, before, input) {
            Observation::Step(step) => step,
            panic => {
                self.observe(panic);
                self.end(id, Lost::Unwritten);
                self.observe_conditions();
                return false;
            }
        };
        self.observe(Observation::Step(step.clone()));
        let Step { before, input, outputs, after, .. } = *step;
        let facts = facts(&before, &input, &outputs, &released, &after);
        self.check(|specification| specification.accept_all(id, &facts));
        if let Err(panic) = caught(|| after.check_invariants()) {
            self.observe(Observation::Violation(format!("{id} violates {}.", panic.said)));
        }
        self.host(id).node.raft = Some(after);
        for (to, message) in released {
            self.send(id, to, message);
        }
        let mut has_more = false;
        for output in outputs {
            has_more |= self.carry_out(id, output);
        }
        has_more
    }

    /// Returns whether there may be more to send.
    fn carry_out(&mut self, id: NodeId, output: Output) -> bool {
        match output {
            Output::Write(write) => self.host(id).node.write(write),
            Output::Send { to, message } => self.send(id, to, message),
            Output::SendAfter { after, to, message } => self.host(id).node.hold(after, to, message),
            Output::SendCredit(credit) => {
                let entries = (credit.bytes_max / ENTRY_BYTES).clamp(1, self.batch_max);
                let entries = entries.min(credit.range.len());
                let last = Index(credit.range.prev.index.0 + entries);
                self.send(id, credit.peer, Message::AppendRequest(credit.request(last)));
                let raft = self.host(id).node.raft.as_mut().expect("it runs");
                let bytes = entries * ENTRY_BYTES;
                raft.step(Input::Sent { peer: credit.peer, last, bytes }, &mut Vec::new());
                return last < raft.last_index();
            }
            Output::ResetTimer(timer) => self.reset_timer(id, timer),
            Output::Recovered => self.host(id).node.disk.recovers(),
            Output::ConfigurationAppended { log_id, configuration } => {
                self.configured.insert(Name::from(log_id), *configuration);
            }
            Output::SendSnapshot { .. } => unreachable!("sandbox rule 3"),
            // These concern clients, and the observer has seen them.
            Output::LogIdsAssigned { .. }
            | Output::NoOp { .. }
            | Output::MembersChanged
            | Output::ChangeRejected(_)
            | Output::TransferAborted(_)
            | Output::ProposalRejected(_)
            | Output::ReadQueued(_)
            | Output::ReadRejected(_)
            | Output::ReadsReady { .. }
            | Output::Commit(_)
            | Output::SoftStateChanged(_) => {}
        }
        false
    }

    fn reset_timer(&mut self, id: NodeId, timer: Timer) {
        if self.raft(id).is_none() {
            return;
        }
        let (low_us, high_us) = match timer {
            Timer::Heartbeat => (HEARTBEAT_US, HEARTBEAT_US),
            Timer::QuorumCheck | Timer::MinElectionTimeout | Timer::Transfer => {
                (ELECTION_US, ELECTION_US)
            }
            Timer::Election => (ELECTION_US, 2 * ELECTION_US),
            Timer::FastElectionTimeout => FAST_ELECTION_US,
        };
        let due_us = self.now_us + self.choices.between(low_us, high_us);
        self.host(id).timers.insert(timer, due_us);
        let is_election = matches!(timer, Timer::Election | Timer::FastElectionTimeout);
        if is_election && !self.has_manual_timers {
            self.observe(Observation::ElectionTimer { member: id, due_us });
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        let mut due_us = self.now_us + self.choices.between(DELAY_US.0, DELAY_US.1);
        let is_blocked = self.cut.contains(&(from, to));
        if !is_blocked {
            let link = self.links.entry((from, to)).or_default();
            // A millisecond apart, so that they can be told apart on a screen.
            due_us = link.back().map_or(due_us, |(last_us, _)| due_us.max(last_us + 1_000));
            link.push_back((due_us, message.clone()));
        }
        self.observe(Observation::Sent { from, to, message, due_us: Some(due_us), is_blocked });
    }

    fn lose(&mut self, from: NodeId, to: NodeId, position: usize) -> Option<Message> {
        let (_, message) = self.links.get_mut(&(from, to))?.remove(position)?;
        self.observe(Observation::Lost { from, to, position });
        Some(message)
    }

    fn cut_link(&mut self, from: NodeId, to: NodeId) {
        if from != to {
            self.cut.insert((from, to));
        }
        while self.lose(from, to, 0).is_some() {}
    }

    fn request(&mut self, member: Option<NodeId>, input: Input) {
        let running = self.hosts.keys().filter_map(|id| self.raft(*id));
        let leaders = running.filter(|raft| raft.role() == RoleKind::Leader);
        let text = match member.or(leaders.max_by_key(|raft| raft.term()).map(Raft::id)) {
            Some(id) if self.is_responsive(id) => return self.deliver(id, input, Vec::new()),
            Some(id) => format!("The request fails: {id} does not respond."),
            None => "The request fails: there is no leader.".to_owned(),
        };
        self.observe(Observation::Note { member, text });
    }

    fn change_voters(&mut self, voters: &[NodeId]) -> Result<(), String> {
        if voters.iter().any(|id| !(1..=MEMBERS_MAX).contains(&id.0)) {
            return Err(format!("members are numbered from 1 to {MEMBERS_MAX}"));
        }
        for id in voters {
            if !self.hosts.contains_key(id) {
                self.note(*id, format!("{id} starts with an empty log and no configuration."));
                self.add_host(*id);
            }
        }
        let change = MemberChange { voters: voters.to_vec(), ..MemberChange::default() };
        self.request(None, Input::ChangeMembers(change));
        Ok(())
    }

    fn add_host(&mut self, id: NodeId) {
        let host = Host {
            node: CoreNode::new(id),
            ended: None,
            is_paused: false,
            is_slow: false,
            timers: BTreeMap::new(),
            synced_us: None,
            hints: VecDeque::new(),
        };
        self.hosts.insert(id, host);
        self.start(id);
    }

    fn start(&mut self, id: NodeId) {
        let (node, initial) = self.restarted(id);
        self.host(id).node = node;
        self.check(|specification| specification.accept(id, &recovery(&initial)));
        self.deliver(id, Input::Flush, Vec::new());
    }

    /// A copy of the member, started from its disk.
    fn restarted(&self, id: NodeId) -> (CoreNode, InitialState) {
        let mut node = self.hosts[&id].node.clone();
        let (log, _) = node.disk.kept();
        let held = self.configured.iter().filter(|(name, _)| log.holds(**name));
        let logged = held.map(|(name, configuration)| (name.index, configuration.clone()));
        let first = Some(self.configuration.clone()).filter(|first| first.is_member(id));
        let initial = node.start((first.unwrap_or_default(), logged.collect()), Limits::default());
        (node, initial)
    }

    fn end(&mut self, id: NodeId, lost: Lost) {
        let host = self.host(id);
        let Some(raft) = host.node.raft.clone() else { return };
        host.ended = Some(raft);
        host.node.end(lost);
        host.is_paused = false;
        host.timers.clear();
        host.synced_us = None;
        host.hints.clear();
        self.observe_disk(id);
    }

    /// The transports of the member's peers report these hints, unless a link is cut.
    fn tell_peers(&mut self, id: NodeId, hints: &[Input]) {
        let at_us = self.now_us + DELAY_US.1;
        for (peer, host) in &mut self.hosts {
            let is_cut = self.cut.contains(&(id, *peer)) || self.cut.contains(&(*peer, id));
            if *peer != id && !is_cut && host.node.raft.is_some() {
                host.hints.extend(hints.iter().map(|hint| (at_us, hint.clone())));
            }
        }
    }

    fn check(
        &mut self,
        accept: impl FnOnce(&mut Specification) -> Result<(), crate::invariants::Violation>,
    ) {
        if let Some(Err(violation)) = self.specification.as_mut().map(accept) {
            self.specification = None;
            let text = format!("The specification rejects this step: {violation}.");
            self.observe(Observation::Violation(text));
        }
    }

    /// Checks the module's own cluster invariants (figure 3).
    fn check_cluster(&mut self) {
        let hosts = self.hosts.values();
        let members: Vec<&Raft> =
            hosts.filter_map(|host| host.node.raft.as_ref().or(host.ended.as_ref())).collect();
        for invariant in CLUSTER {
            if !(invariant.holds)(&members) && self.violated.insert(invariant.number) {
                let text = format!("An invariant of the cluster is violated: {}.", invariant.name);
                self.observations.push((self.now_us, Observation::Violation(text)));
            }
        }
    }

    fn is_responsive(&self, id: NodeId) -> bool {
        self.raft(id).is_some() && !self.hosts[&id].is_paused
    }

    fn host(&mut self, id: NodeId) -> &mut Host {
        self.hosts.get_mut(&id).expect("the member exists")
    }

    fn observe_disk(&mut self, id: NodeId) {
        let raft = self.restarted(id).0.raft.expect("the copy has started");
        self.observe(Observation::Stored(Box::new(raft)));
    }

    fn observe_conditions(&mut self) {
        let those = |is: fn(&Host) -> bool| -> Vec<NodeId> {
            self.hosts.iter().filter(|(_, host)| is(host)).map(|(id, _)| *id).collect()
        };
        let conditions = Conditions {
            down: those(|host| host.node.raft.is_none()),
            paused: those(|host| host.is_paused),
            slow: those(|host| host.is_slow),
            cut: self.cut.iter().copied().collect(),
        };
        self.observe(Observation::Conditions(conditions));
    }

    fn note(&mut self, member: NodeId, text: String) {
        self.observe(Observation::Note { member: Some(member), text });
    }

    fn observe(&mut self, observation: Observation) {
        self.observations.push((self.now_us, observation));
    }
}

impl Action {
    /// The members that must exist before the action.
    fn members(&self) -> Vec<NodeId> {
        match *self {
            Action::Kill(id)
            | Action::PowerOff(id)
            | Action::LoseLog(id)
            | Action::Restart(id)
            | Action::Pause(id)
            | Action::Resume(id)
            | Action::SlowDisk(id)
            | Action::FastDisk(id)
            | Action::Timeout(id)
            | Action::Transfer(id) => vec![id],
            Action::Cut(from, to) | Action::Connect(from, to) | Action::Lose(from, to, _) => {
                vec![from, to]
            }
            Action::Isolate(ref side) => side.clone(),
            Action::Propose(id) | Action::Read(id) => id.into_iter().collect(),
            Action::Heal
            | Action::Voters(_)
            | Action::ManualTimers
            | Action::RandomTimers
            | Action::Batch(_) => Vec::new(),
        }
    }
}
