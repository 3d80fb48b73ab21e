//! Clients that use the store directly on all members, and record the history for the checkers.
//!
//! A request in doubt is never repeated: it stays open in the history, and the client continues
//! under another number.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use jangada_kv::{
    Command, CommandResponse, Compare, CompareResult, CompareTarget, DeleteRangeRequest,
    FIRST_COMMAND_VERSION, KeyValue, KvError, PutRequest, RangeRequest, ReadHandle, Reply,
    RequestOp, ResponseOp, TxnRequest, TxnResponse,
};
use jangada_raft::NodeId;
use jangada_sim::clients::Clients;
use jangada_sim::clients::pending_requests::{PendingRequests, Response};
use jangada_sim::disk::ledger::Part;
use jangada_sim::history::{
    Action, Change, Consistency, Contents, Found, Guard, History, Operation, OperationId, Outcome,
};
use jangada_sim::invariants::Violation;
use jangada_sim::linearizability::by_revision::{self, Summary};
use jangada_sim::linearizability::online::{self, Online};
use jangada_sim::linearizability::{self, Fault};
use jangada_sim::world::World;

use crate::store::{StoreApplication, encode};
use crate::store_quotas::{Reference, toggled_quota};

/// The delay before a client tries another member.
const BACK_OFF_US: (u64, u64) = (1_000, 200_000);

/// A compaction keeps at least this many revisions.
const KEPT_REVISIONS: i64 = 20;

/// One in this many compactions gives way to a change of quotas.
const QUOTA_INTERVAL: i64 = 4;

/// The methods that check the history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Judges {
    /// Uses the order of the store's revisions. Takes linear time for any history.
    ByRevision,
    /// Also searches for any order that explains the values, without trusting the revisions. The
    /// time grows steeply with the history, so this suits a few hundred operations.
    ByRevisionAndSearch,
}

/// The clients' behaviour.
#[derive(Clone, Debug)]
pub struct StoreLoad {
    /// The number of clients, each with one request in flight at a time.
    pub clients: u64,
    /// The number of keys that they share.
    pub keys: u64,
    /// The longest delay between a response and the client's next request, in microseconds.
    pub think_us_max: u64,
    /// The percentage of puts. The rest is a mixture of all other requests.
    pub puts_of_hundred: u64,
    /// Ends the run after this many acknowledged puts.
    pub puts_max: u64,
    /// The methods that check the history.
    pub judges: Judges,
}

impl Default for StoreLoad {
    fn default() -> StoreLoad {
        StoreLoad {
            clients: 6,
            keys: 12,
            think_us_max: 20_000,
            puts_of_hundred: 40,
            puts_max: u64::MAX,
            judges: Judges::ByRevision,
        }
    }
}

/// A request in flight. `place` is the slot of its client, and `id` its operation in the history.
#[derive(Clone, Debug)]
enum SentRequest {
    Write { place: u64, id: OperationId, member: NodeId },
    Read { place: u64, id: OperationId, keys: Vec<Bytes> },
    Compaction { place: u64 },
}

impl SentRequest {
    fn place(&self) -> u64 {
        match self {
            SentRequest::Write { place, .. }
            | SentRequest::Read { place, .. }
            | SentRequest::Compaction { place } => *place,
        }
    }
}

/// All clients of a run.
pub struct StoreClients {
    load: StoreLoad,
    pending: PendingRequests<SentRequest>,
    history: History,
    /// Checks the history while it is recorded.
    online: Online,
    /// The operation of each pending command, by its proposal ID.
    asked_by: BTreeMap<(u64, u64), OperationId>,
    reference: Reference,
    /// The positions of the writes that a quota has refused in the reference store.
    over_quota: BTreeSet<usize>,
    /// The client numbers in use, one per slot.
    numbers: Vec<u32>,
    numbers_used: u32,
    values_used: u64,
    /// The last values that clients have read, for later comparisons.
    seen: BTreeMap<Bytes, Bytes>,
    puts: u64,
    reads: u64,
    compactions: u64,
    cache_misses: u64,
    defragmentations: u64,
    /// Up to which revision the store's past has been recorded.
    observed_to: i64,
    summary: Option<Summary>,
    finished: bool,
    /// The violation of a read that was served immediately.
    misread: Option<Violation>,
}

impl std::fmt::Debug for StoreClients {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreClients")
            .field("puts", &self.puts)
            .field("reads", &self.reads)
            .finish_non_exhaustive()
    }
}

fn key(number: u64) -> Bytes {
    format!("key-{number:02}").into()
}

fn range_of_all() -> RangeRequest {
    RangeRequest {
        key: Bytes::from_static(b"key-"),
        range_end: "key.".into(),
        ..Default::default()
    }
}

fn range_of(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

fn found(kv: &KeyValue) -> Found {
    Found {
        value: kv.value.clone(),
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
    }
}

fn compare(guard: &Guard) -> Compare {
    let target = match &guard.expected {
        Some(value) => CompareTarget::Value(value.clone()),
        None => CompareTarget::Create(0),
    };
    let result = CompareResult::Equal;
    Compare { result, target, key: guard.key.clone(), range_end: Bytes::new() }
}

/// The simplest command for a write.
fn command(guards: &[Guard], puts: &[(Bytes, Bytes)], deletes: &[Bytes]) -> Command {
    let put = |(key, value): &(Bytes, Bytes)| PutRequest {
        key: key.clone(),
        value: value.clone(),
        ..PutRequest::default()
    };
    let delete = |key: &Bytes| DeleteRangeRequest { key: key.clone(), ..Default::default() };
    match (guards, puts, deletes) {
        ([], [one], []) => Command::Put(put(one)),
        ([], [], [one]) => Command::DeleteRange(delete(one)),
        _ => {
            let puts = puts.iter().map(|pair| RequestOp::Put(put(pair)));
            let deletes = deletes.iter().map(|key| RequestOp::DeleteRange(delete(key)));
            Command::Txn(TxnRequest {
                compare: guards.iter().map(compare).collect(),
                success: puts.chain(deletes).collect(),
                failure: Vec::new(),
            })
        }
    }
}

/// Converts the store's reply to a write into an outcome for the history.
fn written(reply: &Reply) -> Outcome {
    let revision = reply.revision;
    let outline = reply.result.as_ref().map(|response| match response {
        CommandResponse::Deferred(deferred) => deferred.outline(),
        complete => complete,
    });
    match outline {
        Ok(CommandResponse::DeleteRange(response)) => {
            Outcome::Written { revision, succeeded: true, deleted: response.deleted }
        }
        Ok(CommandResponse::Txn(TxnResponse { succeeded, responses })) => {
            let deleted = responses.iter().map(|response| match response {
                ResponseOp::DeleteRange(response) => response.deleted,
                _ => 0,
            });
            Outcome::Written { revision, succeeded: *succeeded, deleted: deleted.sum() }
        }
        Ok(_) => Outcome::Written { revision, succeeded: true, deleted: 0 },
        Err(_) => Outcome::Refused,
    }
}

/// Reads the keys atomically.
fn read(reader: &ReadHandle, keys: &[Bytes]) -> Result<Outcome, KvError> {
    if let [key] = keys {
        let (revision, response) = reader.range(&range_of(key));
        let found = vec![response?.kvs.first().map(found)];
        return Ok(Outcome::Read { revision, found });
    }
    let success = keys.iter().map(|key| RequestOp::Range(range_of(key))).collect();
    let request = TxnRequest { success, ..TxnRequest::default() };
    let Reply { revision, result } = reader.txn(&request).complete(reader);
    let CommandResponse::Txn(response) = result? else {
        panic!("a transaction is answered as one")
    };
    let answers = response.responses.into_iter().map(|response| match response {
        ResponseOp::Range(response) => response.kvs.first().map(found),
        other => panic!("a read is answered by {other:?}"),
    });
    Ok(Outcome::Read { revision, found: answers.collect() })
}

fn keys_at(reader: &ReadHandle, revision: i64) -> Result<BTreeMap<Bytes, KeyValue>, KvError> {
    let request = RangeRequest { revision, ..range_of_all() };
    let kvs = reader.range(&request).1?.kvs;
    Ok(kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect())
}

impl StoreClients {
    /// Clients with this behaviour.
    #[must_use]
    pub fn new(load: StoreLoad) -> StoreClients {
        StoreClients {
            numbers: (0..load.clients as u32).collect(),
            numbers_used: load.clients as u32,
            load,
            pending: PendingRequests::new(),
            history: History::new(1),
            online: Online::new(1),
            asked_by: BTreeMap::new(),
            reference: Reference::new(),
            over_quota: BTreeSet::new(),
            values_used: 0,
            seen: BTreeMap::new(),
            puts: 0,
            reads: 0,
            compactions: 0,
            cache_misses: 0,
            defragmentations: 0,
            observed_to: 1,
            summary: None,
            finished: false,
            misread: None,
        }
    }

    /// How many plain puts were acknowledged.
    #[must_use]
    pub fn puts(&self) -> u64 {
        self.puts
    }

    /// How many reads succeeded.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.reads
    }

    /// How many writes a quota has refused.
    #[must_use]
    pub fn writes_over_quota(&self) -> usize {
        self.over_quota.len()
    }

    /// How many compactions succeeded.
    #[must_use]
    pub fn compactions(&self) -> u64 {
        self.compactions
    }

    /// How many values the processes that ran at the end had read from their engines.
    #[must_use]
    pub fn cache_misses(&self) -> u64 {
        self.cache_misses
    }

    /// How many defragmentations they had ended.
    #[must_use]
    pub fn defragmentations(&self) -> u64 {
        self.defragmentations
    }

    /// The counts of the history, once it has been checked.
    #[must_use]
    pub fn summary(&self) -> Option<&Summary> {
        self.summary.as_ref()
    }

    /// The recorded history.
    #[must_use]
    pub fn history(&self) -> &History {
        &self.history
    }

    fn pause(&self, world: &mut World<StoreApplication>, place: u64, range: (u64, u64)) {
        let after = world.choices().between(range.0, range.1);
        world.set_timer(after, place);
    }

    fn think(&self, world: &mut World<StoreApplication>, place: u64) {
        self.pause(world, place, (0, self.load.think_us_max));
    }

    /// Gives the client in this slot a new number, because the outcome of its request is in doubt.
    fn give_up(&mut self, world: &mut World<StoreApplication>, place: u64) {
        self.numbers[place as usize] = self.numbers_used;
        self.numbers_used += 1;
        self.pause(world, place, BACK_OFF_US);
    }

    fn any_key(&self, world: &mut World<StoreApplication>) -> Bytes {
        // Some keys are used more often than others.
        let bound = world.choices().between(1, self.load.keys);
        key(world.choices().below(bound))
    }

    fn fresh_value(&mut self, world: &mut World<StoreApplication>) -> Bytes {
        self.values_used += 1;
        let mut value = format!("value-{}-", self.values_used).into_bytes();
        let bytes = if world.choices().below(32) == 0 { 6_000 } else { 64 };
        value.resize(bytes, b'.');
        value.into()
    }

    /// Sends a client's next request, of a random kind, to a random member.
    fn ask(&mut self, world: &mut World<StoreApplication>, place: u64) {
        if self.finished {
            return;
        }
        let members = world.members();
        let member = *world.choices().pick(&members);
        if world.choices().below(100) < self.load.puts_of_hundred {
            let action = Action::put(self.any_key(world), self.fresh_value(world));
            return self.write(world, place, member, action);
        }
        match world.choices().below(20) {
            0..=5 => self.read(world, place, member, 1, Consistency::Linearizable),
            6..=7 => self.read(world, place, member, 3, Consistency::Linearizable),
            8..=9 => self.read(world, place, member, 2, Consistency::Serializable),
            10..=12 => {
                let action = Action::delete(self.any_key(world));
                self.write(world, place, member, action);
            }
            13..=16 => {
                let key = self.any_key(world);
                let expected = self.seen.get(&key).cloned();
                let action = Action::compare_and_set(key, expected, self.fresh_value(world));
                self.write(world, place, member, action);
            }
            17..=18 => {
                let action = self.any_transaction(world);
                self.write(world, place, member, action);
            }
            _ => self.compact(world, place, member),
        }
    }

    fn any_transaction(&mut self, world: &mut World<StoreApplication>) -> Action {
        let mut keys: Vec<Bytes> = (0..4).map(|_| self.any_key(world)).collect();
        keys.sort();
        keys.dedup();
        let guard = keys[0].clone();
        let expected = self.seen.get(&guard).cloned();
        let guards = vec![Guard { key: guard, expected }];
        let deletes = keys.split_off(keys.len().min(2));
        let puts = keys.into_iter().map(|key| (key, self.fresh_value(world))).collect();
        Action::Write { guards, puts, deletes }
    }

    fn write(
        &mut self,
        world: &mut World<StoreApplication>,
        place: u64,
        member: NodeId,
        action: Action,
    ) {
        let Action::Write { guards, puts, deletes } = &action else { return };
        let command = command(guards, puts, deletes);
        let payload = encode(&command);
        let Some(proposal_id) = world.propose(member, &payload, FIRST_COMMAND_VERSION) else {
            return self.pause(world, place, BACK_OFF_US);
        };
        let id = self.invoked(self.numbers[place as usize], world.now_us(), action);
        world.write_asked(member);
        let origin = (proposal_id.boot_id, proposal_id.sequence);
        self.asked_by.insert(origin, id);
        self.reference.proposed(origin, &command);
        self.pending.proposed(proposal_id, SentRequest::Write { place, id, member });
    }

    fn read(
        &mut self,
        world: &mut World<StoreApplication>,
        place: u64,
        member: NodeId,
        count: u64,
        consistency: Consistency,
    ) {
        let mut keys: Vec<Bytes> = (0..count).map(|_| self.any_key(world)).collect();
        keys.sort();
        keys.dedup();
        let (client, now_us) = (self.numbers[place as usize], world.now_us());
        if consistency == Consistency::Serializable {
            let Some(machine) = world.machine(member) else {
                return self.pause(world, place, BACK_OFF_US);
            };
            if let Ok(outcome) = read(machine.reader(), &keys) {
                let action = Action::Read { keys, consistency };
                let id = self.invoked(client, now_us, action);
                let judged = self.returned(id, now_us, outcome);
                self.misread = self.misread.take().or(judged.err());
            }
            return self.think(world, place);
        }
        let Some(batch) = world.read(member) else {
            return self.pause(world, place, BACK_OFF_US);
        };
        let action = Action::Read { keys: keys.clone(), consistency };
        let id = self.invoked(client, now_us, action);
        self.pending.reads(member, batch, SentRequest::Read { place, id, keys });
    }

    /// Requests a compaction, after recording the revisions that it removes. Now and then it
    /// changes a quota instead.
    fn compact(&mut self, world: &mut World<StoreApplication>, place: u64, member: NodeId) {
        let Some(machine) = world.machine(member) else {
            return self.pause(world, place, BACK_OFF_US);
        };
        let reader = machine.reader().clone();
        let revision = reader.read().revision() - KEPT_REVISIONS;
        if revision <= reader.read().compact_revision().max(1) {
            return self.think(world, place);
        }
        if self.observe(&reader, revision).is_err() {
            return self.think(world, place);
        }
        let command = match revision % QUOTA_INTERVAL {
            0 => toggled_quota(&reader, revision),
            _ => Command::Compact { revision, physical: false },
        };
        match world.propose(member, &encode(&command), command.version()) {
            Some(proposal_id) => {
                self.reference.proposed((proposal_id.boot_id, proposal_id.sequence), &command);
                self.pending.proposed(proposal_id, SentRequest::Compaction { place });
            }
            None => self.pause(world, place, BACK_OFF_US),
        }
    }

    /// Records the changes of each revision up to this one.
    fn observe(&mut self, reader: &ReadHandle, revision: i64) -> Result<(), KvError> {
        if revision <= self.observed_to {
            return Ok(());
        }
        let mut before = keys_at(reader, self.observed_to)?;
        for revision in self.observed_to + 1..=revision {
            let after = keys_at(reader, revision)?;
            let puts = after.values().filter(|kv| kv.mod_revision == revision);
            let mut changes: Vec<Change> = puts
                .map(|kv| Change { key: kv.key.clone(), value: Some(kv.value.clone()) })
                .collect();
            let gone = before.keys().filter(|key| !after.contains_key(*key));
            changes.extend(gone.map(|key| Change { key: key.clone(), value: None }));
            self.history.observed.insert(revision, changes);
            self.observed_to = revision;
            before = after;
        }
        Ok(())
    }

    /// Records a response in the history, and schedules the client's next request.
    fn answered(
        &mut self,
        world: &mut World<StoreApplication>,
        answer: Response<SentRequest, Reply>,
    ) -> Result<(), Violation> {
        let now_us = world.now_us();
        match answer {
            Response::Replied(SentRequest::Write { place, id, member }, reply) => {
                self.wrote(id, now_us, &reply)?;
                world.write_succeeded(member);
                self.think(world, place);
            }
            Response::Replied(SentRequest::Compaction { place }, _) => {
                self.compactions += 1;
                self.think(world, place);
            }
            Response::ReadReady(SentRequest::Read { place, id, keys }, member) => {
                let machine = world.machine(member);
                let outcome = machine.map(|machine| read(machine.reader(), &keys));
                if let Some(Ok(outcome)) = outcome {
                    self.remember(&keys, &outcome);
                    self.returned(id, now_us, outcome)?;
                    self.reads += 1;
                    self.think(world, place);
                } else {
                    self.returned(id, now_us, Outcome::Unknown)?;
                    self.give_up(world, place);
                }
            }
            Response::Refused(SentRequest::Write { place, id, .. }) => {
                self.returned(id, now_us, Outcome::Refused)?;
                self.pause(world, place, BACK_OFF_US);
            }
            Response::Refused(sent_request)
            | Response::Doubtful(sent_request)
            | Response::ReadFailed(sent_request) => {
                if let SentRequest::Write { id, .. } | SentRequest::Read { id, .. } = &sent_request
                {
                    self.returned(*id, now_us, Outcome::Unknown)?;
                }
                self.give_up(world, sent_request.place());
            }
            Response::Replied(SentRequest::Read { .. }, _) | Response::ReadReady(..) => {
                unreachable!("a read is answered as a read, and a write as a write")
            }
            Response::Timer(place) => self.ask(world, place),
        }
        Ok(())
    }

    fn invoked(&mut self, client: u32, now_us: u64, action: Action) -> OperationId {
        let id = self.history.invoked(client, now_us, action.clone());
        self.online.invoked(id.position() as u64, action);
        id
    }

    fn returned(
        &mut self,
        id: OperationId,
        now_us: u64,
        outcome: Outcome,
    ) -> Result<(), Violation> {
        self.online.returned(id.position() as u64, &outcome).map_err(not_linearizable)?;
        self.history.returned(id, now_us, outcome);
        Ok(())
    }

    /// Reports newly applied commands to the online checker.
    fn report_applied(&mut self, world: &mut World<StoreApplication>) -> Result<(), Violation> {
        while let Some(command) = world.new_command() {
            let origin = (command.proposal_id.boot_id, command.proposal_id.sequence);
            let is_refused = self.reference.refuses(&command);
            let Some(id) = self.asked_by.remove(&origin) else { continue };
            if is_refused {
                self.over_quota.insert(id.position());
            } else {
                self.online.applied(id.position() as u64).map_err(not_linearizable)?;
            }
        }
        Ok(())
    }

    fn wrote(&mut self, id: OperationId, now_us: u64, reply: &Reply) -> Result<(), Violation> {
        let outcome = written(reply);
        if outcome == Outcome::Refused && !self.over_quota.contains(&id.position()) {
            return Err(Violation {
                invariant: "a sound request is not refused",
                seen: format!("{reply:?}"),
            });
        }
        if matches!(reply.result, Ok(CommandResponse::Put(_))) {
            self.puts += 1;
        }
        self.returned(id, now_us, outcome)
    }

    fn remember(&mut self, keys: &[Bytes], outcome: &Outcome) {
        let Outcome::Read { found, .. } = outcome else { return };
        for (key, found) in keys.iter().zip(found) {
            match found {
                Some(found) => self.seen.insert(key.clone(), found.value.clone()),
                None => self.seen.remove(key),
            };
        }
    }

    fn contents(reader: &ReadHandle) -> Result<Contents, KvError> {
        let (revision, response) = reader.range(&range_of_all());
        let keys = response?.kvs.iter().map(|kv| (kv.key.clone(), found(kv))).collect();
        Ok(Contents { revision, keys })
    }
}

fn not_linearizable(violation: online::Violation) -> Violation {
    Violation { invariant: "the history is linearizable", seen: violation.to_string() }
}

fn unreadable(error: KvError) -> Violation {
    Violation { invariant: "the store can be read at the end", seen: format!("{error:?}") }
}

impl Clients<StoreApplication> for StoreClients {
    fn begin(&mut self, world: &mut World<StoreApplication>) {
        world.watch_commands();
        for place in 0..self.load.clients {
            self.pause(world, place, BACK_OFF_US);
        }
    }

    fn turn(&mut self, world: &mut World<StoreApplication>) -> Result<(), Violation> {
        self.report_applied(world)?;
        while let Some(happened) = world.happened() {
            for answer in self.pending.responses_to(happened) {
                self.answered(world, answer)?;
            }
        }
        self.misread.take().map_or(Ok(()), Err)
    }

    fn have_enough(&self) -> bool {
        self.puts >= self.load.puts_max
    }

    fn requests(&self) -> u64 {
        let answered = |operation: &&Operation| operation.outcome != Outcome::Unknown;
        self.history.operations.iter().filter(answered).count() as u64 + self.compactions
    }

    fn finish(&mut self) {
        self.finished = true;
    }

    fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    fn judge(&mut self, world: &mut World<StoreApplication>) -> Result<(), Violation> {
        let mut first: Option<Contents> = None;
        let has_corrupt_engine = |member| {
            world.ledger().corruptions(member).iter().any(|found| found.part == Part::Engine)
        };
        let mut members = world.expected_members();
        // The history is read from the first.
        members.sort_by_key(|member| has_corrupt_engine(*member));
        for member in members {
            let machine = world.machine(member).expect("all have settled, so all live");
            let reader = machine.reader().clone();
            self.cache_misses += reader.read().value_cache().misses;
            self.defragmentations += reader.defragment_status().ended;
            let contents = match StoreClients::contents(&reader) {
                // This may be the first read of a corrupted value.
                Err(KvError::Corrupt) if first.is_some() && has_corrupt_engine(member) => continue,
                read => read.map_err(unreadable)?,
            };
            if first.as_ref().is_some_and(|first| *first != contents) {
                return Err(Violation {
                    invariant: "members converge",
                    seen: format!("member {member} holds {contents:?}, the first {first:?}"),
                });
            }
            if first.is_none() {
                self.observe(&reader, contents.revision).map_err(unreadable)?;
                first = Some(contents);
            }
        }
        self.history.contents = first.unwrap_or_default();
        self.online.ends(&self.history.contents).map_err(not_linearizable)?;
        let summary = match self.load.judges {
            Judges::ByRevision => by_revision::check(&self.history).map_err(Fault::ByRevision),
            Judges::ByRevisionAndSearch => {
                linearizability::check(&self.history).map(|approval| approval.summary)
            }
        };
        self.summary = Some(summary.map_err(|fault| Violation {
            invariant: "the history is linearizable",
            seen: fault.to_string(),
        })?);
        Ok(())
    }
}
