//! The expected responses of the store: a second, much simpler implementation.
//!
//! It follows etcd's documentation and shares no code with `jangada_kv`. Each key has one list of
//! versions. [`super::rules`] rejects requests that are invalid for any store, and
//! [`super::oracle`] decides which moments a response may show.
//!
//! 1. The moments have ascending indexes and revisions.
//! 2. The lists contain all data that a stored moment needs.

mod permissions;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::proto::mvccpb::KeyValue;
use jangada_kv::{LeaseCommand, LeaseUid};
use jangada_raft::Index;
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;

use super::credentials::Credential;
use super::events::{Event, Events};
use super::request::Request;
use super::users::{Caller, Change, Needs, Users};
use permissions::{PermissionChecker, auth_read_response};
use view::View;

/// One change of a key.
#[derive(Clone, PartialEq, Debug)]
struct Version {
    revision: i64,
    /// `None` for a deletion.
    kept: Option<KeyValue>,
}

/// The store's counters after an entry of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Moment {
    /// The entry. The moment lasts until the next one's entry.
    pub index: Index,
    /// The store's revision.
    pub revision: i64,
    /// The last compacted revision; -1 if none.
    pub compacted: i64,
    /// How often the set of alarms had changed.
    alarms: usize,
    /// How often the set of leases had changed.
    leases: usize,
    /// How often the users had changed.
    users: usize,
}

/// The API's response to a request. Its header contains only the revision.
#[derive(Clone, PartialEq, Debug)]
#[allow(missing_docs, reason = "each is the answer to the request of its name")]
pub enum ApiResponse {
    Range(pb::RangeResponse),
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compact(pb::CompactionResponse),
    MemberList(pb::MemberListResponse),
    Alarm(pb::AlarmResponse),
    LeaseGrant(pb::LeaseGrantResponse),
    LeaseRevoke(pb::LeaseRevokeResponse),
    LeaseLeases(pb::LeaseLeasesResponse),
    Auth(pb::AuthEnableResponse),
    AuthStatus(pb::AuthStatusResponse),
    Users(pb::AuthUserListResponse),
    User(pb::AuthUserGetResponse),
    Roles(pb::AuthRoleListResponse),
    Role(pb::AuthRoleGetResponse),
    /// The token is checked elsewhere, and empty here.
    Login(pb::AuthenticateResponse),
}

impl ApiResponse {
    /// The response's header.
    pub fn header(&mut self) -> &mut Option<pb::ResponseHeader> {
        match self {
            ApiResponse::Range(answer) => &mut answer.header,
            ApiResponse::Put(answer) => &mut answer.header,
            ApiResponse::DeleteRange(answer) => &mut answer.header,
            ApiResponse::Txn(answer) => &mut answer.header,
            ApiResponse::Compact(answer) => &mut answer.header,
            ApiResponse::MemberList(answer) => &mut answer.header,
            ApiResponse::Alarm(answer) => &mut answer.header,
            ApiResponse::LeaseGrant(answer) => &mut answer.header,
            ApiResponse::LeaseRevoke(answer) => &mut answer.header,
            ApiResponse::LeaseLeases(answer) => &mut answer.header,
            ApiResponse::Auth(answer) => &mut answer.header,
            ApiResponse::AuthStatus(answer) => &mut answer.header,
            ApiResponse::Users(answer) => &mut answer.header,
            ApiResponse::User(answer) => &mut answer.header,
            ApiResponse::Roles(answer) => &mut answer.header,
            ApiResponse::Role(answer) => &mut answer.header,
            ApiResponse::Login(answer) => &mut answer.header,
        }
    }
}

/// The expected result of a request.
pub type Expected = Result<ApiResponse, ApiError>;

/// The model of the store.
#[derive(Clone, Debug)]
pub struct Model {
    /// The versions of each key, oldest first.
    keys: BTreeMap<Bytes, Vec<Version>>,
    /// The store's counters after each entry that has changed them, oldest first.
    moments: VecDeque<Moment>,
    /// The active alarms, after each change.
    alarms: Vec<Alarms>,
    /// The IDs of the existing leases, after each change.
    leases: Vec<BTreeSet<i64>>,
    /// The leases that exist now.
    held: BTreeMap<i64, HeldLease>,
    /// The users, after each change.
    users: Vec<Users>,
    events: Events,
}

/// A lease as members should store it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeldLease {
    /// The entry that granted it.
    pub granted: Index,
    /// Its TTL in seconds.
    pub ttl: i64,
    /// The seconds from which a new leader counts down.
    pub remaining: i64,
}

/// The effects of an entry that a lessor has proposed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LessorEffects {
    /// The leases that expired.
    pub ended: Vec<(i64, HeldLease)>,
    /// The number of leases whose remaining time it stored.
    pub noted: u64,
}

/// The minimum TTL of the simulated servers, in seconds.
pub const LEASE_TTL_MIN: i64 = 2;

/// In the API's order: by type, then by member.
type Alarms = BTreeSet<(i32, u64)>;

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision, ..pb::ResponseHeader::default() })
}

fn listed<'a>(moment: Moment, alarms: impl Iterator<Item = &'a (i32, u64)>) -> ApiResponse {
    let alarm = |(alarm, member_id): &(i32, u64)| {
        let (alarm, member_id) = (*alarm, *member_id);
        pb::AlarmMember { member_id, alarm }
    };
    let alarms = alarms.map(alarm).collect();
    ApiResponse::Alarm(pb::AlarmResponse { header: header(moment.revision), alarms })
}

fn puts(txn: &pb::TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Op::RequestPut(_)) => true,
        Some(Op::RequestTxn(txn)) => puts(txn),
        _ => false,
    })
}

impl Default for Model {
    fn default() -> Model {
        Model::new()
    }
}

impl Model {
    /// An empty store.
    #[must_use]
    pub fn new() -> Model {
        let first =
            Moment { index: Index(0), revision: 1, compacted: -1, alarms: 0, leases: 0, users: 0 };
        let (keys, moments) = (BTreeMap::new(), VecDeque::from([first]));
        let (alarms, leases) = (vec![Alarms::new()], vec![BTreeSet::new()]);
        let (held, events) = (BTreeMap::new(), Events::default());
        let users = vec![Users::default()];
        Model { keys, moments, alarms, leases, held, users, events }
    }

    /// The newest moment.
    #[must_use]
    pub fn now(&self) -> Moment {
        *self.moments.back().expect("there is always a moment")
    }

    /// The events that watchers should receive.
    #[must_use]
    pub fn events(&self) -> &Events {
        &self.events
    }

    /// The store's revision after an entry; `None` if it is no longer stored.
    #[must_use]
    pub fn revision_at(&self, index: Index) -> Option<i64> {
        self.moments(index, index)?.next().map(|moment| moment.revision)
    }

    /// The entry that created a revision; `None` if it is no longer stored.
    #[must_use]
    pub fn index_of(&self, revision: i64) -> Option<Index> {
        let at = self.moments.partition_point(|moment| moment.revision < revision);
        let moment = self.moments.get(at)?;
        (moment.revision == revision || at > 0).then_some(moment.index)
    }

    /// The moments that a reader may see whose applied index is somewhere in `first..=last`; `None`
    /// if they are no longer stored.
    pub fn moments(&self, first: Index, last: Index) -> Option<impl Iterator<Item = Moment>> {
        let from = self.moments.partition_point(|moment| moment.index <= first).checked_sub(1)?;
        Some(self.moments.range(from..).take_while(move |moment| moment.index <= last).copied())
    }

    /// The entry of the oldest stored moment.
    #[must_use]
    pub fn oldest(&self) -> Index {
        self.moments[0].index
    }

    /// The number of stored versions and moments.
    #[must_use]
    pub fn kept(&self) -> (usize, usize) {
        (self.keys.values().map(Vec::len).sum(), self.moments.len())
    }

    fn view(&self, moment: Moment) -> View<'_> {
        View {
            keys: &self.keys,
            revision: moment.revision,
            compacted: moment.compacted,
            leases: &self.leases[moment.leases],
        }
    }

    /// All keys of a past revision, as a range request at a moment returns them.
    ///
    /// # Errors
    /// As the store's.
    pub fn contents(&self, moment: Moment, revision: i64) -> Result<Vec<KeyValue>, ApiError> {
        let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
        let range = pb::RangeRequest { key, range_end, revision, ..Default::default() };
        self.view(moment).range(&range).map(|response| response.kvs)
    }

    /// The response at a moment to a request that needs no log entry.
    ///
    /// # Panics
    /// If the request needs one.
    pub fn read(&self, request: &Request, moment: Moment, credential: &Credential) -> Expected {
        let (view, users) = (self.view(moment), self.users_at(moment));
        if let Request::Login(name, password) = request {
            users.log_in(name, password)?;
            let (header, token) = (header(moment.revision), String::new());
            return Ok(ApiResponse::Login(pb::AuthenticateResponse { header, token }));
        }
        let caller = users.identify(credential)?;
        match request {
            Request::Range(range) => {
                self.judge(moment).range(&caller, range)?;
                view.range(range).map(ApiResponse::Range)
            }
            Request::Txn(txn) => {
                self.judge(moment).txn(&caller, txn)?;
                view.check_ranges(txn)?;
                let responses = view.branch(txn).iter().map(|op| match &op.request {
                    Some(Op::RequestRange(range)) => Ok(pb::ResponseOp {
                        response: Some(OpResponse::ResponseRange(view.range(range)?)),
                    }),
                    other => panic!("{other:?} is no read"),
                });
                Ok(ApiResponse::Txn(pb::TxnResponse {
                    header: header(moment.revision),
                    succeeded: view.all_hold(txn),
                    responses: responses.collect::<Result<_, ApiError>>()?,
                }))
            }
            Request::Alarm(alarm) => {
                // Requests without effect need the same permissions as those that change something.
                let needs = if alarm.action == 0 { Needs::Known } else { Needs::Root };
                users.admit(&caller, needs)?;
                let wanted = |(kind, member): &&(i32, u64)| {
                    alarm.action == 0
                        && (alarm.alarm == 0 || alarm.alarm == *kind)
                        && (alarm.member_id == 0 || alarm.member_id == *member)
                };
                Ok(listed(moment, self.alarms[moment.alarms].iter().filter(wanted)))
            }
            Request::LeaseLeases => {
                users.admit(&caller, Needs::Known)?;
                let judge = self.judge(moment);
                view.leases.iter().try_for_each(|id| judge.keys_of(&caller, *id, false))?;
                let leases = view.leases.iter().map(|id| pb::LeaseStatus { id: *id });
                let (header, leases) = (header(moment.revision), leases.collect());
                Ok(ApiResponse::LeaseLeases(pb::LeaseLeasesResponse { header, leases }))
            }
            Request::AuthRead(read) => {
                users.check_auth_read(&caller, read)?;
                auth_read_response(users, read, header(moment.revision))
            }
            other => panic!("{other:?} is no read of the store"),
        }
    }

    /// Whether a client may watch a range at a moment.
    ///
    /// # Errors
    /// As the API's.
    pub fn may_watch(
        &self,
        moment: Moment,
        credential: &Credential,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), ApiError> {
        let users = self.users_at(moment);
        users.check_range(&users.identify(credential)?, false, key, range_end)
    }

    /// Whether an existing watcher may continue at a moment.
    ///
    /// # Errors
    /// As the API's.
    pub fn may_keep_watching(
        &self,
        moment: Moment,
        credential: &Credential,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), ApiError> {
        let users = self.users_at(moment);
        users.check_range(&users.recognise(credential)?, false, key, range_end)
    }

    /// Whether a client may query a lease's remaining time at a moment, and its keys if requested.
    ///
    /// # Errors
    /// As the API's.
    pub fn may_see_lease(
        &self,
        moment: Moment,
        credential: &Credential,
        id: i64,
        keys: bool,
    ) -> Result<(), ApiError> {
        let judge = self.judge(moment);
        let caller = judge.users.identify(credential)?;
        judge.users.admit(&caller, Needs::Known)?;
        if keys { judge.keys_of(&caller, id, false) } else { Ok(()) }
    }

    /// Whether a client has the permission for a logged request at a moment.
    pub(super) fn may_write(
        &self,
        moment: Moment,
        credential: &Credential,
        request: &Request,
    ) -> Result<(), ApiError> {
        let judge = self.judge(moment);
        judge.entry(Some(&judge.users.identify(credential)?), request)
    }

    /// The users at a moment.
    #[must_use]
    pub fn users_at(&self, moment: Moment) -> &Users {
        &self.users[moment.users]
    }

    fn judge(&self, moment: Moment) -> PermissionChecker<'_> {
        PermissionChecker { view: self.view(moment), users: self.users_at(moment) }
    }

    fn apply_auth(&mut self, after: &mut Moment, change: &Change) -> Expected {
        let mut users = self.users[after.users].clone();
        users.change(change)?;
        if users != self.users[after.users] {
            self.users.push(users);
            after.users = self.users.len() - 1;
        }
        Ok(ApiResponse::Auth(pb::AuthEnableResponse { header: header(after.revision) }))
    }

    /// Applies the request in the next entry of the log and returns its response. `caller` is the
    /// user that sent it; `None` for a member's own proposals.
    ///
    /// # Panics
    /// If the request needs no log entry.
    pub fn apply(&mut self, index: Index, request: &Request, caller: Option<&Caller>) -> Expected {
        let before = self.now();
        assert!(before.index < index, "model invariant 1");
        let mut after = Moment { index, ..before };
        let judged = self.judge(before).entry(caller, request);
        let expected = match request {
            Request::Put(_) | Request::LeaseGrant(_) if self.lacks_space() => {
                Err(ApiError::NoSpace)
            }
            Request::Txn(txn) if self.lacks_space() && puts(txn) => Err(ApiError::NoSpace),
            _ if judged.is_err() => Err(judged.expect_err("just seen")),
            Request::Put(put) => self.apply_put(&mut after, put),
            Request::DeleteRange(delete) => {
                let response = self.delete(before, delete);
                after.revision += i64::from(response.deleted > 0);
                let header = header(after.revision);
                Ok(ApiResponse::DeleteRange(pb::DeleteRangeResponse { header, ..response }))
            }
            Request::Txn(txn) => self.apply_txn(&mut after, txn),
            Request::Compact(compact) => self.apply_compact(&mut after, compact.revision),
            Request::Alarm(alarm) => Ok(self.apply_alarm(&mut after, alarm)),
            Request::LeaseGrant(grant) => self.apply_grant(&mut after, grant),
            Request::LeaseRevoke(revoke) => self.apply_revoke(&mut after, revoke.id),
            Request::Auth(change) => self.apply_auth(&mut after, change),
            other => panic!("{other:?} goes into no log"),
        };
        if after != (Moment { index, ..before }) {
            self.moments.push_back(after);
        }
        expected
    }

    /// Whether any alarm is raised.
    #[must_use]
    pub fn is_alarmed(&self) -> bool {
        !self.alarms[self.now().alarms].is_empty()
    }

    fn lacks_space(&self) -> bool {
        let nospace = i32::from(pb::AlarmType::Nospace);
        self.alarms[self.now().alarms].iter().any(|(kind, _)| *kind == nospace)
    }

    /// Raises or clears an alarm. When one is cleared, member ID 0 stands for all members.
    fn apply_alarm(&mut self, after: &mut Moment, alarm: &pb::AlarmRequest) -> ApiResponse {
        let mut alarms = self.alarms[after.alarms].clone();
        let named: Vec<(i32, u64)> = match alarm.action() {
            pb::alarm_request::AlarmAction::Activate => {
                alarms.insert((alarm.alarm, alarm.member_id));
                vec![(alarm.alarm, alarm.member_id)]
            }
            _ => {
                let ends = |(kind, member): &(i32, u64)| {
                    *kind == alarm.alarm && [0, *member].contains(&alarm.member_id)
                };
                let ended = alarms.iter().copied().filter(ends).collect();
                alarms.retain(|alarm| !ends(alarm));
                ended
            }
        };
        if alarms != self.alarms[after.alarms] {
            self.alarms.push(alarms);
            after.alarms = self.alarms.len() - 1;
        }
        listed(*after, named.iter())
    }

    /// The existing leases.
    #[must_use]
    pub fn leases(&self) -> &BTreeMap<i64, HeldLease> {
        &self.held
    }

    /// The keys of a lease at a moment, in order; `None` if the lease did not exist.
    #[must_use]
    pub fn lease_keys(&self, moment: Moment, id: i64) -> Option<Vec<Bytes>> {
        let view = self.view(moment);
        view.leases.contains(&id).then(|| view.keys_with(id))
    }

    /// Applies a lessor's proposal as the next entry of the log.
    ///
    /// # Panics
    /// If clients can request it.
    pub fn apply_lessor_command(&mut self, index: Index, command: &LeaseCommand) -> LessorEffects {
        let before = self.now();
        assert!(before.index < index, "model invariant 1");
        let (mut after, mut carried) = (Moment { index, ..before }, LessorEffects::default());
        let is_held = |held: &BTreeMap<i64, HeldLease>, uid: &LeaseUid| {
            held.get(&uid.id).is_some_and(|lease| lease.granted.0 == uid.granted)
        };
        match command {
            LeaseCommand::Expire { leases, .. } => {
                for uid in leases {
                    if is_held(&self.held, uid)
                        && let Some(lease) = self.revoke_lease(&mut after, uid.id)
                    {
                        carried.ended.push((uid.id, lease));
                    }
                }
            }
            LeaseCommand::Checkpoint { leases, .. } => {
                for (uid, remaining) in leases {
                    if is_held(&self.held, uid)
                        && let Some(lease) = self.held.get_mut(&uid.id)
                    {
                        lease.remaining = *remaining;
                        carried.noted += 1;
                    }
                }
            }
            other => panic!("{other:?} is no lessor's"),
        }
        if after != (Moment { index, ..before }) {
            self.moments.push_back(after);
        }
        carried
    }

    fn set_leases(&mut self, after: &mut Moment, leases: BTreeSet<i64>) {
        self.leases.push(leases);
        after.leases = self.leases.len() - 1;
    }

    fn apply_grant(&mut self, after: &mut Moment, grant: &pb::LeaseGrantRequest) -> Expected {
        let mut leases = self.leases[after.leases].clone();
        if grant.id == 0 {
            return Err(ApiError::LeaseNotFound);
        }
        if !leases.insert(grant.id) {
            return Err(ApiError::LeaseExists);
        }
        self.set_leases(after, leases);
        let ttl = grant.ttl.max(LEASE_TTL_MIN);
        self.held.insert(grant.id, HeldLease { granted: after.index, ttl, remaining: ttl });
        Ok(ApiResponse::LeaseGrant(pb::LeaseGrantResponse {
            header: header(after.revision),
            id: grant.id,
            ttl,
            error: String::new(),
        }))
    }

    /// Removes a lease, and deletes the keys whose last put named it.
    fn revoke_lease(&mut self, after: &mut Moment, id: i64) -> Option<HeldLease> {
        let before = *after;
        let mut leases = self.leases[after.leases].clone();
        if !leases.remove(&id) {
            return None;
        }
        let keys = self.view(before).keys_with(id);
        keys.iter().for_each(|key| self.change(before, key, None));
        after.revision += i64::from(!keys.is_empty());
        self.set_leases(after, leases);
        self.held.remove(&id)
    }

    fn apply_revoke(&mut self, after: &mut Moment, id: i64) -> Expected {
        self.revoke_lease(after, id).ok_or(ApiError::LeaseNotFound)?;
        Ok(ApiResponse::LeaseRevoke(pb::LeaseRevokeResponse { header: header(after.revision) }))
    }

    fn apply_put(&mut self, after: &mut Moment, put: &pb::PutRequest) -> Expected {
        self.view(*after).check_lease(put)?;
        let keeps = put.ignore_value || put.ignore_lease;
        if keeps && self.view(*after).get(&put.key, after.revision).is_none() {
            return Err(ApiError::KeyNotFound);
        }
        let response = self.put(*after, put);
        after.revision += 1;
        let header = header(after.revision);
        Ok(ApiResponse::Put(pb::PutResponse { header, ..response }))
    }

    fn apply_compact(&mut self, after: &mut Moment, revision: i64) -> Expected {
        if revision <= after.compacted {
            return Err(ApiError::Compacted);
        }
        if after.revision < revision {
            return Err(ApiError::FutureRevision);
        }
        after.compacted = revision;
        self.events.compact(revision);
        Ok(ApiResponse::Compact(pb::CompactionResponse { header: header(after.revision) }))
    }

    fn apply_txn(&mut self, after: &mut Moment, txn: &pb::TxnRequest) -> Expected {
        let before = *after;
        self.view(before).check_puts(txn)?;
        self.view(before).check_ranges(txn)?;
        let mut changed = false;
        let response = self.run(before, txn, &mut changed);
        after.revision += i64::from(changed);
        Ok(ApiResponse::Txn(pb::TxnResponse { header: header(after.revision), ..response }))
    }

    /// Runs the chosen branch of a transaction. All conditions, including nested ones, use the
    /// state `before` the whole transaction.
    fn run(&mut self, before: Moment, txn: &pb::TxnRequest, changed: &mut bool) -> pb::TxnResponse {
        let succeeded = self.view(before).all_hold(txn);
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let mut responses = Vec::with_capacity(branch.len());
        for op in branch {
            let response = match &op.request {
                Some(Op::RequestRange(range)) => {
                    let revision = before.revision + i64::from(*changed);
                    let seen = self.view(Moment { revision, ..before }).range(range);
                    OpResponse::ResponseRange(seen.expect("ranges are checked beforehand"))
                }
                Some(Op::RequestPut(put)) => {
                    let response = self.put(before, put);
                    *changed = true;
                    let header = header(before.revision + 1);
                    OpResponse::ResponsePut(pb::PutResponse { header, ..response })
                }
                Some(Op::RequestDeleteRange(delete)) => {
                    let response = self.delete(before, delete);
                    *changed |= response.deleted > 0;
                    let header = header(before.revision + i64::from(*changed));
                    OpResponse::ResponseDeleteRange(pb::DeleteRangeResponse { header, ..response })
                }
                // As in etcd, the header of a nested transaction has no revision.
                Some(Op::RequestTxn(txn)) => {
                    let response = self.run(before, txn, changed);
                    let header = header(0);
                    OpResponse::ResponseTxn(pb::TxnResponse { header, ..response })
                }
                None => panic!("an operation that is not set is refused beforehand"),
            };
            responses.push(pb::ResponseOp { response: Some(response) });
        }
        pb::TxnResponse { header: None, succeeded, responses }
    }

    fn change(&mut self, before: Moment, key: &Bytes, kept: Option<KeyValue>) {
        let revision = before.revision + 1;
        let replaced = self.view(before).get(key, before.revision).cloned();
        self.events.changed(revision, Event { key: key.clone(), kept: kept.clone(), replaced });
        self.keys.entry(key.clone()).or_default().push(Version { revision, kept });
    }

    fn put(&mut self, before: Moment, put: &pb::PutRequest) -> pb::PutResponse {
        let revision = before.revision + 1;
        let previous = self.view(before).get(&put.key, revision).cloned();
        let old = previous.as_ref();
        let value = match old {
            _ if !put.ignore_value => put.value.clone(),
            Some(old) => old.value.clone(),
            None => Bytes::new(),
        };
        let lease = if put.ignore_lease { old.map_or(0, |old| old.lease) } else { put.lease };
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: old.map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.map_or(1, |old| old.version + 1),
            value,
            lease,
        };
        self.change(before, &put.key, Some(kv));
        pb::PutResponse { header: None, prev_kv: previous.filter(|_| put.prev_kv) }
    }

    fn delete(
        &mut self,
        before: Moment,
        delete: &pb::DeleteRangeRequest,
    ) -> pb::DeleteRangeResponse {
        let found = self.view(before).interval(&delete.key, &delete.range_end, before.revision + 1);
        let found: Vec<KeyValue> = found.into_iter().cloned().collect();
        for kv in &found {
            self.change(before, &kv.key, None);
        }
        let deleted = found.len() as i64;
        let prev_kvs = if delete.prev_kv { found } else { Vec::new() };
        pb::DeleteRangeResponse { header: None, deleted, prev_kvs }
    }

    /// Drops the state before an entry, which no pending request can see any more.
    pub fn forget(&mut self, before: Index) {
        let keep = self.moments.partition_point(|moment| moment.index <= before).max(1) - 1;
        self.moments.drain(..keep);
        let oldest = self.moments[0];
        if oldest.compacted < 0 {
            return;
        }
        self.keys.retain(|_, versions| {
            let newest = versions.partition_point(|version| version.revision <= oldest.compacted);
            // The newest version at the compacted revision stays readable, unless it is a deletion.
            let from = match newest.checked_sub(1) {
                Some(at) if versions[at].kept.is_some() => at,
                _ => newest,
            };
            versions.drain(..from);
            !versions.is_empty()
        });
    }
}
