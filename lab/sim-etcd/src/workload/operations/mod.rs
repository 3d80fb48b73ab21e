//! Clients with a simple load while an operator changes the membership through the API.
//!
//! The crate `jangada-sim` has the operator's work on servers (`world/staff.rs`), and what clients
//! may expect meanwhile (`world/service.rs`).
//!
//! 1. A member never shows a lower revision than before, even after a restart.
//! 2. At the end of the run the store contains every acknowledged write.
//! 3. With right clocks, a new history gives out only higher revisions and terms than all earlier
//!    ones, over any sequence of forced recoveries and restores.

pub(crate) mod backups;
mod histories;
mod migrations;
mod probes;
mod tokens;

use std::collections::{BTreeMap, BTreeSet};

use std::time::Duration;

use bytes::Bytes;
use jangada_entry::ProposalId;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_kv::{Command, MemberAttributes, RangeRequest};
use jangada_raft::{Index, NodeId};
use jangada_sim::choices::Choices;
use jangada_sim::clients::Clients;
use jangada_sim::faults::Fault;
use jangada_sim::invariants::Violation;
use jangada_sim::world::forced::Remains;
use jangada_sim::world::timeline::Who;
use jangada_sim::world::{Happened, World};
use prost::Message;

use super::credentials::Credential;
use super::service::{Answered, CallEvent, CallId, Refusal, Service};
use crate::store::StoreApplication;
use backups::Backup;
use histories::Histories;
use tokens::Tokens;

/// The number of writing clients, each with one request in flight at a time.
const WRITERS: u64 = 8;

/// The longest delay between a response and the writer's next put.
const THINK_US: u64 = 400_000;

/// The least and the greatest delay before a writer tries another member.
const BACK_OFF_US: (u64, u64) = (1_000, 200_000);

/// The longest delay between two probes of a member.
const STATUS_US: u64 = 200_000;

/// The delay before a server publishes its name again.
const PUBLISH_US: u64 = 500_000;

/// The interval of free space checks.
const SPACE_US: u64 = 1_000_000;

/// A pending move of a server happens at one of this many free space checks.
const MOVE_ONE_IN: u64 = 3;

/// A backup is taken in one of this many fault periods: every ten seconds.
const BACKUP_ONE_IN: u64 = 100;

/// The timer of the probes. A token below all of these constants is the slot of a writer.
const STATUS_TOKEN: u64 = 1 << 40;
const CLOCK_TOKEN: u64 = STATUS_TOKEN + 1;
const SPACE_TOKEN: u64 = STATUS_TOKEN + 2;
const CHANGE_TOKEN: u64 = STATUS_TOKEN + 3;
const TOKEN_TOKEN: u64 = STATUS_TOKEN + 4;
const PUBLISH_TOKENS: u64 = 1 << 41;

/// One run in this many enables authentication and tests auth tokens.
const TOKENS_ONE_IN: u64 = 3;

/// The label of this workload's random stream.
const LABEL: u64 = 0x6f70_6572_6174;

/// What a call in flight has asked for, with what is needed to check its response.
#[derive(Clone, Debug)]
enum SentRequest {
    Put {
        place: u64,
        key: Bytes,
        number: u64,
    },
    Status,
    Read,
    Publish,
    Alarm,
    Change(Change),
    Load {
        sent_us: u64,
    },
    /// A step towards enabling authentication.
    Step(Method),
    Token,
    WithToken {
        given_us: u64,
    },
}

/// A requested change of the membership.
#[derive(Clone, Debug)]
enum Change {
    Move {
        member: NodeId,
        address: String,
    },
    /// An addition, a removal or a promotion. The server of a new member starts once the cluster
    /// lists it, even if the response is lost.
    Other,
}

#[derive(Clone, Copy, Debug, Default)]
struct Writer {
    /// A position among all members.
    member: usize,
    /// How many of its writes are in doubt. After each it writes under another key, because that
    /// write may still take effect later.
    doubts: u64,
    written: u64,
}

/// The clients and the operator.
pub struct Operations {
    choices: Choices,
    service: Service,
    calls: u64,
    /// Each call's member, its request, and the highest revision that the member had shown.
    pending: BTreeMap<CallId, (NodeId, SentRequest, i64)>,
    writers: Vec<Writer>,
    proposed: BTreeMap<CallId, ProposalId>,
    /// The acknowledged numbers of each key, by the entries that hold them.
    acknowledged: BTreeMap<Bytes, BTreeMap<Index, u64>>,
    /// What survived the last forced cluster or restored backup.
    remains: Option<Remains>,
    /// Members whose new address has been requested, while their server has not restarted there.
    moves: Vec<(NodeId, String)>,
    backup: Option<Backup>,
    restored: u64,
    /// The highest revision that each member has shown (rule 1).
    highest_revisions: BTreeMap<NodeId, i64>,
    histories: Histories,
    /// The boot IDs of the processes whose names the cluster knows.
    published: BTreeSet<u64>,
    servers: u64,
    answered: u64,
    wakes_at_us: u64,
    finished: bool,
    tokens: Tokens,
    /// A watch that a member without a leader has not answered yet.
    watch: Option<(CallId, NodeId)>,
    frozen_until_us: u64,
    /// Whether a member had the alarm CORRUPT at the last check.
    is_frozen: bool,
    call_events: Vec<(CallId, CallEvent)>,
}

impl std::fmt::Debug for Operations {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Operations").field("calls", &self.calls).finish_non_exhaustive()
    }
}

impl Default for Operations {
    fn default() -> Operations {
        Operations {
            choices: Choices::of_seed(0),
            service: Service::of_operator(Duration::from_millis(tokens::TTL_MS)),
            calls: 0,
            pending: BTreeMap::new(),
            writers: vec![Writer::default(); WRITERS as usize],
            proposed: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            remains: None,
            moves: Vec::new(),
            backup: None,
            restored: 0,
            highest_revisions: BTreeMap::new(),
            histories: Histories::default(),
            published: BTreeSet::new(),
            servers: 0,
            answered: 0,
            wakes_at_us: 0,
            finished: false,
            tokens: Tokens::default(),
            watch: None,
            frozen_until_us: 0,
            is_frozen: false,
            call_events: Vec::new(),
        }
    }
}

fn key(place: u64, doubts: u64) -> Bytes {
    format!("writer-{place:02}-{doubts}").into()
}

fn revision_of(header: Option<pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

impl Operations {
    fn call(
        &mut self,
        world: &World<StoreApplication>,
        member: NodeId,
        (method, message): (Method, Bytes),
        sent_request: SentRequest,
    ) -> bool {
        let credential = Credential::Certificate("root");
        self.call_as(world, member, (method, message), sent_request, &credential)
    }

    fn call_as(
        &mut self,
        world: &World<StoreApplication>,
        member: NodeId,
        message: (Method, Bytes),
        sent_request: SentRequest,
        credential: &Credential,
    ) -> bool {
        self.calls += 1;
        let id = CallId(self.calls);
        let called = self.service.call_method(world, id, member, message, false, credential);
        if called {
            self.pending.insert(id, (member, sent_request, self.highest_revision(member)));
        }
        called
    }

    fn highest_revision(&self, member: NodeId) -> i64 {
        self.highest_revisions.get(&member).copied().unwrap_or_default()
    }

    fn propose(
        &mut self,
        world: &World<StoreApplication>,
        member: NodeId,
        command: Command,
        sent_request: SentRequest,
    ) {
        self.calls += 1;
        let id = CallId(self.calls);
        if self.service.propose(world, id, member, command) {
            self.pending.insert(id, (member, sent_request, self.highest_revision(member)));
        }
    }

    fn pause(&mut self, world: &mut World<StoreApplication>, place: u64, range: (u64, u64)) {
        let after_us = self.choices.between(range.0, range.1);
        world.set_timer(after_us, place);
    }

    fn write(&mut self, world: &mut World<StoreApplication>, place: u64) {
        if self.finished {
            return;
        }
        let rests_us = self.tokens.quiet_until_us.saturating_sub(world.now_us());
        if rests_us > 0 {
            return world.set_timer(rests_us, place);
        }
        let members = world.members();
        let writer = &mut self.writers[place as usize];
        // Every member receives writes all the time, because each of them must serve.
        if self.choices.below(2) == 0 {
            writer.member = self.choices.below(members.len() as u64) as usize;
        }
        let member = members[writer.member % members.len()];
        writer.written += 1;
        let (number, key) = (writer.written, key(place, writer.doubts));
        let value = number.to_string().into_bytes().into();
        let put = pb::PutRequest { key: key.clone(), value, ..pb::PutRequest::default() };
        let message = (Method::Put, put.encode_to_vec().into());
        if self.call(world, member, message, SentRequest::Put { place, key, number }) {
            return world.write_asked(member);
        }
        self.fail_over(world, place);
    }

    /// Moves a writer to the next member and to a new key, because its last put is in doubt.
    fn fail_over(&mut self, world: &mut World<StoreApplication>, place: u64) {
        let writer = &mut self.writers[place as usize];
        writer.member += 1;
        writer.doubts += 1;
        self.pause(world, place, BACK_OFF_US);
    }

    /// Probes a random member with a status request, or with a read and a watch.
    fn probe(&mut self, world: &mut World<StoreApplication>) {
        if self.finished {
            return;
        }
        world.set_timer(self.choices.below(STATUS_US), STATUS_TOKEN);
        let members = world.members();
        let member = *self.choices.pick(&members);
        if self.choices.below(2) == 0 {
            let message = (Method::Status, pb::StatusRequest {}.encode_to_vec().into());
            self.call(world, member, message, SentRequest::Status);
            return;
        }
        self.read(world, member);
        self.watch(world, member);
    }

    /// Publishes a server's name after a start, until the cluster knows it.
    fn publish(&mut self, world: &mut World<StoreApplication>, member: NodeId) {
        let Some(boot_id) =
            world.process(member).filter(|boot_id| !self.published.contains(boot_id))
        else {
            return;
        };
        // A disconnected member cannot succeed.
        if self.finished && !world.expected_members().contains(&member) {
            return;
        }
        let (id, name) = (member.0, format!("member-{member}"));
        let own = MemberAttributes { id, name, client_urls: Vec::new() };
        let machine = world.machine(member);
        if machine.is_some_and(|machine| machine.reader().read().members().contains(&own)) {
            self.published.insert(boot_id);
            return;
        }
        self.propose(world, member, Command::Member(own), SentRequest::Publish);
        world.set_timer(PUBLISH_US, PUBLISH_TOKENS + boot_id);
    }

    fn check_space(&mut self, world: &mut World<StoreApplication>) {
        world.set_timer(SPACE_US, SPACE_TOKEN);
        world.start_listed_servers();
        self.move_servers(world);
        self.thaw(world);
        for member in world.expected_members() {
            if let Some((_, command)) = self.service.alarm_for_space(world, member) {
                self.propose(world, member, command, SentRequest::Alarm);
            }
        }
    }

    /// Drops the expectations that only the lost members of a forced cluster could meet. The
    /// revision may decrease until the new history has begun.
    fn forget_lost(&mut self, remains: Remains) {
        self.histories.begin(CallId(self.calls));
        for numbers in self.acknowledged.values_mut() {
            numbers.retain(|index, _| *index <= remains.last);
        }
        self.highest_revisions.clear();
        self.pending.values_mut().for_each(|(_, _, before)| *before = 0);
    }

    /// Sometimes takes a backup, and sometimes restores the last one in place of the cluster.
    fn back_up(&mut self, world: &mut World<StoreApplication>) {
        if !world.is_possible(Fault::BackupRestored) {
            return;
        }
        if self.choices.below(BACKUP_ONE_IN) == 0 {
            let member = *self.choices.pick(&world.members());
            let taken = world.machine(member).and_then(Backup::take);
            self.backup = taken.or(self.backup.take());
        }
        if !world.should_inject(Fault::BackupRestored) {
            return;
        }
        if let Some(mut backup) = self.backup.take() {
            self.restored += 1;
            let last = backup.last;
            world.restore_backup(backup.restore(self.restored));
            self.remains = world.remains();
            self.forget_lost(Remains { number: 0, last });
            // The new cluster has a new log, and the data of the backup precedes its first entry.
            for numbers in self.acknowledged.values_mut() {
                let newest = numbers.last_key_value().map(|(_, number)| (Index(0), *number));
                *numbers = newest.into_iter().collect();
            }

            // The same file may be restored again, unless a newer one takes its place.
            backup.last = Index(0);
            self.backup = Some(backup);
        }
    }

    /// Draws the operator's actions for one fault period.
    fn may_change(&mut self, world: &mut World<StoreApplication>) {
        if self.finished {
            return;
        }
        world.set_timer(jangada_sim::world::FAULT_PERIOD, CHANGE_TOKEN);
        // These operations could also lose users and their tokens.
        if !self.tokens.are_used() {
            if world.should_inject(Fault::ClusterForced) {
                world.force_new_cluster();
            }
            self.back_up(world);
        }
        self.migrate(world);
        if world.should_inject(Fault::MembershipRequested) {
            // Sometimes two operators act independently.
            for _ in 0..=u64::from(self.choices.below(4) == 0) {
                self.change(world);
            }
        }
    }

    /// Moves the servers whose new addresses are listed, also if the response to the update was
    /// lost. Until then, a new member cannot find them.
    fn move_servers(&mut self, world: &mut World<StoreApplication>) {
        for (member, address) in std::mem::take(&mut self.moves) {
            if world.is_listed_at(member, &address)
                && (self.finished || self.choices.below(MOVE_ONE_IN) == 0)
            {
                world.move_server(member, address);
            } else {
                self.moves.push((member, address));
            }
        }
    }

    /// Asks a random member to add, promote, update or remove a member.
    fn change(&mut self, world: &mut World<StoreApplication>) {
        let members = world.members();
        // The operator repairs corrupted members first, because a corrupted majority cannot be
        // repaired.
        if members.iter().any(|member| world.ledger().is_affected(*member)) {
            return;
        }
        let sent_request = *self.choices.pick(&members);
        let Some(status) = world.status(sent_request) else { return };
        let known: Vec<NodeId> = status.configuration.members().collect();
        let Some(member) = (!known.is_empty()).then(|| *self.choices.pick(&known)) else { return };
        let learners = status.configuration.learners.clone();
        let few = status.configuration.voters.len() < 3;
        let (method, message, change) = match self.choices.below(6) {
            what if (few || what < 2) && world.has_room_for_a_server() => {
                self.servers += 1;
                let address = format!("http://server-{}:2380", self.servers);
                let is_learner = !few && self.choices.below(2) == 0;
                let request = pb::MemberAddRequest { peer_ur_ls: vec![address], is_learner };
                (Method::MemberAdd, request.encode_to_vec(), Change::Other)
            }
            2 if !learners.is_empty() => {
                let member = *self.choices.pick(&learners);
                let request = pb::MemberPromoteRequest { id: member.0 };
                (Method::MemberPromote, request.encode_to_vec(), Change::Other)
            }
            3 => {
                self.servers += 1;
                let address = format!("http://server-{}:2380", self.servers);
                let urls = vec![address.clone()];
                let request = pb::MemberUpdateRequest { id: member.0, peer_ur_ls: urls };
                self.moves.push((member, address.clone()));
                (Method::MemberUpdate, request.encode_to_vec(), Change::Move { member, address })
            }
            _ => {
                world.expect_removal(member);
                let request = pb::MemberRemoveRequest { id: member.0 };
                (Method::MemberRemove, request.encode_to_vec(), Change::Other)
            }
        };
        world.count(Fault::MembershipRequested);
        world.record(
            Who::Member(sent_request),
            format_args!("is asked for {method:?} of member {member}"),
        );
        self.call(world, sent_request, (method, message.into()), SentRequest::Change(change));
    }

    fn answered(
        &mut self,
        world: &mut World<StoreApplication>,
        id: CallId,
        answered: &Answered,
    ) -> Result<(), Violation> {
        let proposed = self.proposed.remove(&id);
        let Some((member, sent_request, before)) = self.pending.remove(&id) else { return Ok(()) };
        self.answered += 1;
        let answer = match &answered.result {
            Ok(answer) => answer,
            Err(refusal) => return self.refused(world, member, sent_request, answered, refusal),
        };
        match sent_request {
            SentRequest::Put { place, key, number } => {
                let response = pb::PutResponse::decode(answer.clone()).map_err(garbled)?;
                self.check_revision(world, member, before, revision_of(response.header))?;
                self.histories.check(world, id, &response.header.unwrap_or_default())?;
                if let Some(index) =
                    proposed.and_then(|proposal_id| world.invariants().place_of(proposal_id))
                {
                    self.acknowledged.entry(key).or_default().insert(index, number);
                }
                world.write_succeeded(member);
                self.pause(world, place, (0, THINK_US));
            }
            SentRequest::Status => {
                let response = pb::StatusResponse::decode(answer.clone()).map_err(garbled)?;
                self.check_revision(world, member, before, revision_of(response.header))?;
            }
            SentRequest::Read => {
                let response = pb::RangeResponse::decode(answer.clone()).map_err(garbled)?;
                self.check_revision(world, member, before, revision_of(response.header))?;
            }
            SentRequest::Publish => {
                self.published.insert(answered.boot_id);
            }
            SentRequest::Step(method) => self.tokens.advance(method),
            SentRequest::Token => self.use_token(world, answer)?,
            SentRequest::Alarm | SentRequest::Load { .. } | SentRequest::WithToken { .. } => {}
            SentRequest::Change(Change::Move { member, address }) => match self.choices.below(3) {
                // The member first restarts with its old flags. It must not list its old address
                // again.
                0 => world.restart(member),
                1 => {}
                _ => {
                    self.moves.retain(|(_, requested)| *requested != address);
                    world.move_server(member, address);
                }
            },
            SentRequest::Change(Change::Other) => {}
        }
        Ok(())
    }

    fn refused(
        &mut self,
        world: &mut World<StoreApplication>,
        member: NodeId,
        sent_request: SentRequest,
        answered: &Answered,
        Refusal { text, .. }: &Refusal,
    ) -> Result<(), Violation> {
        match sent_request {
            SentRequest::Put { place, .. } => {
                Operations::excuse_frozen_put(world, member);
                self.fail_over(world, place);
            }
            SentRequest::Read => self.check_refused_read(member, answered, text)?,
            SentRequest::Load { sent_us } => {
                Operations::check_refused_load(member, world.now_us() - sent_us, text)?;
            }
            SentRequest::Step(method) if text.contains("exist") => self.tokens.advance(method),
            SentRequest::WithToken { given_us } => {
                self.check_refused_token(world, member, given_us, text)?;
            }
            SentRequest::Change(_) => {
                world.record(Who::Member(member), format_args!("refuses: {text}"))
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks and records a revision that a member has shown (rule 1).
    fn check_revision(
        &mut self,
        world: &World<StoreApplication>,
        member: NodeId,
        before: i64,
        revision: i64,
    ) -> Result<(), Violation> {
        if revision < before && !world.ledger().is_marked(member) {
            return Err(Violation {
                invariant: "no member shows a lower revision than before",
                seen: format!("member {member} shows revision {revision} after {before}"),
            });
        }
        let highest = self.highest_revisions.entry(member).or_default();
        *highest = revision.max(*highest);
        Ok(())
    }

    fn unanswered(&mut self, world: &mut World<StoreApplication>, id: CallId) {
        self.proposed.remove(&id);
        if let Some((_, SentRequest::Put { place, .. }, _)) = self.pending.remove(&id) {
            self.fail_over(world, place);
        }
    }

    fn timer(&mut self, world: &mut World<StoreApplication>, token: u64) {
        match token {
            CLOCK_TOKEN => self.wakes_at_us = 0,
            STATUS_TOKEN => self.probe(world),
            SPACE_TOKEN => self.check_space(world),
            CHANGE_TOKEN => self.may_change(world),
            TOKEN_TOKEN => self.tick_tokens(world),
            PUBLISH_TOKENS.. => {
                let boot_id = token - PUBLISH_TOKENS;
                let of_process = |member: &NodeId| world.process(*member) == Some(boot_id);
                if let Some(member) = world.members().into_iter().find(of_process) {
                    self.publish(world, member);
                }
            }
            place => self.write(world, place),
        }
    }
}

fn garbled(error: prost::DecodeError) -> Violation {
    Violation { invariant: "answers can be decoded", seen: error.to_string() }
}

impl Clients<StoreApplication> for Operations {
    fn begin(&mut self, world: &mut World<StoreApplication>) {
        self.choices = world.choices().apart(LABEL);
        for place in 0..WRITERS {
            self.writers[place as usize].member = place as usize;
            self.pause(world, place, (0, THINK_US));
        }
        if self.choices.below(TOKENS_ONE_IN) == 0 {
            self.tokens.begin();
        }
        for token in [STATUS_TOKEN, SPACE_TOKEN, CHANGE_TOKEN, TOKEN_TOKEN] {
            world.set_timer(SPACE_US, token);
        }
    }

    fn turn(&mut self, world: &mut World<StoreApplication>) -> Result<(), Violation> {
        let mut ended = Vec::new();
        if self.remains != world.remains() {
            self.remains = world.remains();
            self.backup = None;
            self.remains.into_iter().for_each(|remains| self.forget_lost(remains));
        }
        while let Some(happened) = world.happened() {
            if let Happened::Started { member } = happened {
                self.service.started(world, member);
                self.publish(world, member);
                self.read(world, member);
                continue;
            }
            let token = self.service.happened(happened, &mut ended);
            ended.drain(..).for_each(|id| self.unanswered(world, id));
            if let Some(token) = token {
                self.timer(world, token);
            }
        }
        let mut call_events = std::mem::take(&mut self.call_events);
        let mut updates = Vec::new();
        let wake_us = self.service.turn(world, &mut self.choices, &mut call_events, &mut updates);
        self.check_watch(world, &updates)?;
        self.service.take_lessor_proposals();
        self.service.take_callers();
        for (id, call_events) in call_events.drain(..) {
            match call_events {
                CallEvent::Proposed(proposal_id) => {
                    self.proposed.insert(id, proposal_id);
                }
                CallEvent::Answered(answered) => self.answered(world, id, &answered)?,
                CallEvent::Lost => self.unanswered(world, id),
            }
        }
        self.call_events = call_events;
        if let Some(wake_us) = wake_us
            && (self.wakes_at_us == 0 || wake_us < self.wakes_at_us)
        {
            self.wakes_at_us = wake_us;
            world.set_timer(wake_us.saturating_sub(world.now_us()), CLOCK_TOKEN);
        }
        Ok(())
    }

    fn finish(&mut self) {
        self.finished = true;
    }

    fn is_idle(&self) -> bool {
        self.service.is_idle() && !self.is_frozen
    }

    fn judge(&mut self, world: &mut World<StoreApplication>) -> Result<(), Violation> {
        let mut first = None;
        for member in world.expected_members() {
            let Some(machine) = world.machine(member) else { continue };
            let reader = machine.reader().clone();
            let hash = reader.hash_kv(0);
            let first = *first.get_or_insert(hash);
            if hash != first && !world.ledger().is_marked(member) {
                return Err(Violation {
                    invariant: "members hash to the same",
                    seen: format!("{member} has {hash:?}, the first {first:?}"),
                });
            }
            for (key, numbers) in &self.acknowledged {
                let Some((_, acknowledged)) = numbers.last_key_value() else { continue };
                let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
                let Ok(response) = reader.range(&request).1 else { continue };
                let number = |value: &Bytes| std::str::from_utf8(value).ok()?.parse::<u64>().ok();
                let held = response.kvs.first().and_then(|kv| number(&kv.value));
                if held.is_none_or(|held| held < *acknowledged) {
                    return Err(Violation {
                        invariant: "no acknowledged write is lost",
                        seen: format!("{member} holds {held:?} of {key:?}, not {acknowledged}"),
                    });
                }
            }
        }
        Ok(())
    }

    fn requests(&self) -> u64 {
        self.answered
    }
}
