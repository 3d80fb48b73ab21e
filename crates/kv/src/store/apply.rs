//! Executes commands deterministically.
//!
//! All checks precede the first change, so a rejected command changes nothing.
//!
//! Applying holds at most one stored value at a time, in addition to the rows that it writes. The
//! keys that a command returns are deferred (`data/deferred.rs`).

use bytes::Bytes;

use super::range::ReadError;
use super::{Changes, Store, Write};
use crate::data::api::{
    DeleteRangeRequest, DeleteRangeResponse, KeyValue, KvError, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
};
use crate::data::auth::AuthCommand;
use crate::data::command::{
    Alarm, AlarmAction, AlarmKind, Command, CommittedCommand, DecodeError, MemberAttributes,
    PutView, member_body, view_put,
};
use crate::data::deferred::{DeferredRead, DeferredResponse};
use crate::data::interval::Interval;
use crate::data::lease::LeaseCommand;
use crate::data::reply::{ApplyResult, CommandResponse, Reply};
use crate::data::row::Revision;
use crate::data::validate::contains_put;
use crate::engine::EngineError;
use crate::index::key_index::KeyIndex;

/// Collects the reads of one response while its operations run.
#[derive(Default)]
struct Reads {
    /// The ranges, puts and deletions that have run.
    operations: usize,
    deferred: Vec<DeferredRead>,
}

impl Reads {
    /// Defers the keys of the running operation, which sees the changes up to `at`.
    fn defer(&mut self, range: RangeRequest, at: Revision) {
        let at = if range.revision > 0 { Revision::end_of(range.revision) } else { at };
        self.deferred.push(DeferredRead { operation: self.operations, range, at });
    }
}

impl Store {
    /// Executes one command. Fails only if it cannot be decoded; a rejection is part of the result.
    pub(crate) fn apply(
        &mut self,
        entry: &CommittedCommand<'_>,
    ) -> Result<ApplyResult, DecodeError> {
        let CommittedCommand { payload, version, .. } = *entry;
        let (mut changes, mut reads) = (self.begin(), Reads::default());
        let result = match view_put(payload, version)? {
            Some(put) if !self.auth().is_enabled() => {
                self.apply_put(&mut changes, &mut reads, put).map(CommandResponse::Put)
            }
            _ => {
                let command = Command::decode_copied(payload, version)?;
                self.execute_for(&mut changes, &mut reads, command, entry)
            }
        };
        self.end(&changes);
        let revision = self.revision();
        changes.digest.mix_result(revision, &result);
        let result = result.map(|outline| self.response(outline, reads));
        Ok(ApplyResult { reply: Reply { revision, result }, digest: changes.digest.finish() })
    }

    /// Chooses the branch of a transaction that has only ranges, and defers them.
    pub(crate) fn read_only_txn(&self, txn: &TxnRequest) -> Result<CommandResponse, ReadError> {
        let (mut path, mut reads) = (Vec::new(), Reads::default());
        self.choose(txn, &mut path).map_err(ReadError::Engine)?;
        self.check_branch(txn, &mut path.iter(), Check::Ranges).map_err(ReadError::Kv)?;
        for op in path[0].of(txn) {
            let RequestOp::Range(range) = op else { unreachable!("txn: it only reads") };
            reads.defer(range.clone(), Revision::end_of(self.revision()));
            reads.operations += 1;
        }
        let responses = vec![ResponseOp::Range(RangeResponse::default()); reads.operations];
        let outline = TxnResponse { succeeded: path[0] == Branch::Success, responses };
        Ok(self.response(CommandResponse::Txn(outline), reads))
    }

    /// The outline itself if no read is deferred. Otherwise a deferred response, with a pin on the
    /// history.
    fn response(&self, outline: CommandResponse, reads: Reads) -> CommandResponse {
        if reads.deferred.is_empty() {
            return outline;
        }
        let deferred = DeferredResponse { outline, reads: reads.deferred, pin: self.pins.pin() };
        CommandResponse::Deferred(Box::new(deferred))
    }

    /// Checks the caller's permissions, then executes the command. As in etcd, alarms come first,
    /// so they are reported even to callers without permission.
    fn execute_for(
        &mut self,
        changes: &mut Changes,
        reads: &mut Reads,
        command: Command,
        entry: &CommittedCommand<'_>,
    ) -> Result<CommandResponse, KvError> {
        let (auth_info, command) = match command {
            Command::Authenticated(auth_info, command) => (Some(auth_info), *command),
            command => (None, command),
        };
        if self.auth().is_enabled() {
            self.check_alarms(need_of(&command))?;
            self.access_control().permit_command(auth_info.as_ref(), &command)?;
        }
        self.execute(changes, reads, command, entry)
    }

    /// Executes a command whose caller is permitted to run it.
    fn execute(
        &mut self,
        changes: &mut Changes,
        reads: &mut Reads,
        command: Command,
        entry: &CommittedCommand<'_>,
    ) -> Result<CommandResponse, KvError> {
        match command {
            Command::Put(put) => {
                self.check_alarms(Need::Space)?;
                self.check_put(&put)?;
                self.check_quotas(&put.key, (!put.ignore_value).then_some(&put.value))?;
                Ok(CommandResponse::Put(self.put_request(changes, reads, &put)))
            }
            Command::DeleteRange(delete) => {
                self.check_alarms(Need::Integrity)?;
                Ok(CommandResponse::DeleteRange(self.delete_request(changes, reads, delete)))
            }
            Command::Txn(txn) => {
                let need = if contains_put(&txn) { Need::Space } else { Need::Integrity };
                self.check_alarms(need)?;
                let path = self.check_txn(&txn)?;
                if !self.quota_table.is_empty() {
                    let mut operations = Vec::new();
                    collect_operations(&txn, &mut path.iter(), &mut operations);
                    self.check_quotas_of(&operations)?;
                }
                Ok(CommandResponse::Txn(self.run(changes, reads, txn, &mut path.into_iter())))
            }
            Command::Compact { revision, .. } => self.apply_compact(changes, revision),
            Command::BumpRevision { amount, limit } => {
                self.bump_revision(amount, limit);
                Ok(CommandResponse::Compact)
            }
            Command::Alarm { action, member, kind } => {
                Ok(self.apply_alarm(changes, action, Alarm { kind, member }))
            }
            Command::Member(member) => Ok(self.apply_member(changes, member)),
            Command::Lineage { expected, lineage } => {
                if self.lineage == expected {
                    changes.digest.mix(crc32c::crc32c(&lineage).into());
                    self.set_lineage(lineage);
                }
                Ok(CommandResponse::Member)
            }
            Command::RemoveMemberAttributes(id) => {
                changes.digest.mix(u64::from(self.remove_member(id)));
                Ok(CommandResponse::Member)
            }
            Command::Lease(command) => {
                let grants = matches!(command, LeaseCommand::Grant { .. });
                self.check_alarms(if grants { Need::Space } else { Need::Integrity })?;
                self.apply_lease(changes, command, entry)
            }
            Command::Reserved(command) => {
                self.check_alarms(Need::Integrity)?;
                match *command {
                    Command::Txn(txn) => {
                        let path = &mut self.check_txn(&txn)?.into_iter();
                        Ok(CommandResponse::Txn(self.run(changes, reads, txn, path)))
                    }
                    Command::Lease(command) => self.apply_lease(changes, command, entry),
                    _ => unreachable!("command: only transactions and leases use the reserve"),
                }
            }
            Command::Auth(command) => self.apply_auth(changes, command),
            Command::Quota(command) => self.apply_quota(changes, command),
            Command::Standby(command) => self.apply_standby(changes, command, entry.index),
            Command::Authenticated(..) => {
                unreachable!("command: a request header holds no request header")
            }
        }
    }

    /// Executes a put, the most frequent command, without building a request.
    fn apply_put(
        &mut self,
        changes: &mut Changes,
        reads: &mut Reads,
        put: PutView<'_>,
    ) -> Result<PutResponse, KvError> {
        self.check_alarms(Need::Space)?;
        self.check_put_fields(put.key, put.lease, put.ignore_value || put.ignore_lease)?;
        let write = Write {
            key: put.key,
            value: (!put.ignore_value).then_some(put.value),
            lease: (!put.ignore_lease).then_some(put.lease),
        };
        self.check_quotas(write.key, write.value)?;
        let prev_kv = put.prev_kv.then(|| self.previous(changes, reads, put.key)).flatten();
        self.put(changes, write);
        Ok(PutResponse { prev_kv })
    }

    fn put_request(
        &mut self,
        changes: &mut Changes,
        reads: &mut Reads,
        put: &PutRequest,
    ) -> PutResponse {
        let write = Write {
            key: &put.key,
            value: (!put.ignore_value).then_some(&put.value),
            lease: (!put.ignore_lease).then_some(put.lease),
        };
        let prev_kv = put.prev_kv.then(|| self.previous(changes, reads, &put.key)).flatten();
        self.put(changes, write);
        PutResponse { prev_kv }
    }

    fn delete_request(
        &mut self,
        changes: &mut Changes,
        reads: &mut Reads,
        DeleteRangeRequest { key, range_end, prev_kv }: DeleteRangeRequest,
    ) -> DeleteRangeResponse {
        let mut prev_kvs = Vec::new();
        if prev_kv && range_end.is_empty() {
            prev_kvs.extend(self.previous(changes, reads, &key));
        } else if prev_kv {
            let (key, range_end) = (key.clone(), range_end.clone());
            let deleted = RangeRequest { key, range_end, ..RangeRequest::default() };
            reads.defer(deleted, self.last_change(changes));
        }
        let deleted = self.delete(changes, Interval::new(&key, &range_end));
        DeleteRangeResponse { deleted, prev_kvs }
    }

    /// The previous value of one key that is about to be replaced. If it is cached, the response
    /// takes it over, since a deferred read would need the disk. Otherwise it is deferred.
    fn previous(&self, changes: &Changes, reads: &mut Reads, key: &[u8]) -> Option<KeyValue> {
        let record = self.keys().get(key).filter(|record| record.is_live())?;
        if let Some(previous) = self.cached_key_value(record) {
            return Some(previous);
        }
        let range = RangeRequest { key: Bytes::copy_from_slice(key), ..RangeRequest::default() };
        reads.defer(range, self.last_change(changes));
        None
    }

    fn check_put(&self, put: &PutRequest) -> Result<(), KvError> {
        self.check_put_fields(&put.key, put.lease, put.ignore_value || put.ignore_lease)
    }

    /// Inside a transaction, etcd checks the key before the lease; outside, it does so afterwards.
    fn check_put_within(&self, put: &PutRequest) -> Result<(), KvError> {
        self.check_put_fields(&put.key, 0, put.ignore_value || put.ignore_lease)?;
        self.check_put(put)
    }

    /// Checks a put against the state. `keeps` says that it keeps the value or the lease, so that
    /// the key must exist.
    fn check_put_fields(&self, key: &[u8], lease: i64, keeps: bool) -> Result<(), KvError> {
        if key.is_empty() {
            return Err(KvError::EmptyKey);
        }
        if lease != 0 && !self.leases().contains(lease) {
            return Err(KvError::LeaseNotFound);
        }
        if keeps && !self.keys().get(key).is_some_and(KeyIndex::is_live) {
            return Err(KvError::KeyNotFound);
        }
        Ok(())
    }

    /// Fails if an alarm forbids a command with this need.
    fn check_alarms(&self, need: Need) -> Result<(), KvError> {
        if self.alarms().is_empty() || need == Need::Nothing {
            return Ok(());
        }
        self.check_raised_alarms(need)
    }

    #[cold]
    fn check_raised_alarms(&self, need: Need) -> Result<(), KvError> {
        if self.is_raised(AlarmKind::Standby) {
            return Err(KvError::Standby);
        }
        if self.is_raised(AlarmKind::Corrupt) {
            return Err(KvError::Corrupt);
        }
        if need == Need::Space && self.is_raised(AlarmKind::NoSpace) {
            return Err(KvError::NoSpace);
        }
        Ok(())
    }

    /// Chooses the branches, and checks all their operations. Returns the branch of each level.
    fn check_txn(&mut self, txn: &TxnRequest) -> Result<Vec<Branch>, KvError> {
        let mut path = Vec::new();
        self.read_for_command(|store| {
            path.clear();
            store.choose(txn, &mut path)
        });
        self.check_branch(txn, &mut path.iter(), Check::Puts)?;
        self.check_branch(txn, &mut path.iter(), Check::Ranges)?;
        Ok(path)
    }

    /// Appends the branch of each level to `path`, depth first. All are chosen before any operation
    /// runs, because nested conditions must not see the transaction's own writes.
    fn choose(&self, txn: &TxnRequest, path: &mut Vec<Branch>) -> Result<(), EngineError> {
        let mut branch = Branch::Success;
        for compare in &txn.compare {
            if !self.holds(compare)? {
                branch = Branch::Failure;
                break;
            }
        }
        path.push(branch);
        for op in branch.of(txn) {
            if let RequestOp::Txn(txn) = op {
                self.choose(txn, path)?;
            }
        }
        Ok(())
    }

    /// Checks one kind of operation in the branches of `path`. Puts are checked before ranges, as
    /// in etcd.
    fn check_branch<'p>(
        &self,
        txn: &TxnRequest,
        path: &mut impl Iterator<Item = &'p Branch>,
        check: Check,
    ) -> Result<(), KvError> {
        let branch = path.next().expect("txn: the path has a branch for every level");
        for op in branch.of(txn) {
            match (op, check) {
                (RequestOp::Put(put), Check::Puts) => self.check_put_within(put)?,
                (RequestOp::Range(range), Check::Ranges) => self.check_revision(range)?,
                (RequestOp::Txn(txn), _) => self.check_branch(txn, path, check)?,
                (RequestOp::Put(_) | RequestOp::Range(_) | RequestOp::DeleteRange(_), _) => {}
            }
        }
        Ok(())
    }

    /// As in etcd, a revision below -1 counts as compacted inside a transaction.
    fn check_revision(&self, range: &RangeRequest) -> Result<(), KvError> {
        match range.revision {
            0 => Ok(()),
            revision if revision > self.revision() => Err(KvError::FutureRevision),
            revision if revision < self.compact_revision() => Err(KvError::Compacted),
            _ => Ok(()),
        }
    }

    /// Runs the operations in the branches of `path`, which have passed their checks.
    fn run(
        &mut self,
        changes: &mut Changes,
        reads: &mut Reads,
        txn: TxnRequest,
        path: &mut impl Iterator<Item = Branch>,
    ) -> TxnResponse {
        let branch = path.next().expect("txn: the path has a branch for every level");
        let succeeded = branch == Branch::Success;
        let ops = if succeeded { txn.success } else { txn.failure };
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            responses.push(match op {
                RequestOp::Txn(txn) => ResponseOp::Txn(self.run(changes, reads, txn, path)),
                RequestOp::Range(range) => {
                    reads.defer(range, self.last_change(changes));
                    ResponseOp::Range(RangeResponse::default())
                }
                RequestOp::Put(put) => ResponseOp::Put(self.put_request(changes, reads, &put)),
                RequestOp::DeleteRange(delete) => {
                    ResponseOp::DeleteRange(self.delete_request(changes, reads, delete))
                }
            });
            reads.operations += usize::from(!matches!(responses.last(), Some(ResponseOp::Txn(_))));
        }
        TxnResponse { succeeded, responses }
    }

    /// Runs a read that may need the engine. Every member must get the same result, so a failed
    /// read stops the process. If the engine has failed on a full disk, its file is first reopened
    /// read-only.
    pub(super) fn read_for_command<T>(
        &mut self,
        mut read: impl FnMut(&Store) -> Result<T, EngineError>,
    ) -> T {
        let mut is_reopened = false;
        loop {
            match read(self) {
                Ok(result) => return result,
                Err(EngineError::NoSpace(_) | EngineError::Unavailable) if !is_reopened => {
                    self.history_mut()
                        .reopen_read_only()
                        .unwrap_or_else(|error| unreadable(&error));
                    is_reopened = true;
                }
                Err(error) => unreadable(&error),
            }
        }
    }

    fn apply_compact(
        &mut self,
        changes: &mut Changes,
        revision: i64,
    ) -> Result<CommandResponse, KvError> {
        self.check_alarms(Need::Integrity)?;
        if revision <= self.compact_revision() {
            return Err(KvError::Compacted);
        }
        if revision > self.revision() {
            return Err(KvError::FutureRevision);
        }
        self.compact_to(revision);
        changes.digest.mix(revision as u64);
        Ok(CommandResponse::Compact)
    }

    fn apply_alarm(
        &mut self,
        changes: &mut Changes,
        action: AlarmAction,
        alarm: Alarm,
    ) -> CommandResponse {
        let mut named = Vec::new();
        match action {
            AlarmAction::Activate => {
                self.raise(alarm);
                named.push(alarm);
            }
            AlarmAction::Deactivate => {
                named.extend(self.alarms().iter().copied().filter(|raised| {
                    raised.kind == alarm.kind
                        && (alarm.member == 0 || raised.member == alarm.member)
                }));
                for alarm in &named {
                    self.clear(*alarm);
                }
            }
        }
        changes.digest.mix(self.alarms().len() as u64);
        CommandResponse::Alarm(named)
    }

    fn apply_auth(
        &mut self,
        changes: &mut Changes,
        command: AuthCommand,
    ) -> Result<CommandResponse, KvError> {
        for auth_row in self.auth().rows_changed_by(command)? {
            changes.digest.mix(auth_row.digest());
            self.change_auth(auth_row);
        }
        Ok(CommandResponse::Auth)
    }

    fn apply_member(&mut self, changes: &mut Changes, member: MemberAttributes) -> CommandResponse {
        let mut row = bytes::BytesMut::new();
        member_body(&mut row, &member);
        changes.digest.mix(u64::from(crc32c::crc32c(&row)));
        self.set_member(member);
        CommandResponse::Member
    }
}

/// Appends the operations in the branches of `path`, without the nested transactions themselves.
fn collect_operations<'t, 'p>(
    txn: &'t TxnRequest,
    path: &mut impl Iterator<Item = &'p Branch>,
    operations: &mut Vec<&'t RequestOp>,
) {
    let branch = path.next().expect("txn: the path has a branch for every level");
    for operation in branch.of(txn) {
        match operation {
            RequestOp::Txn(nested) => collect_operations(nested, path, operations),
            _ => operations.push(operation),
        }
    }
}

fn unreadable(error: &EngineError) -> ! {
    panic!("the engine cannot be read while a command is applied: {error}")
}

/// What a command needs of the store, which decides the alarms that reject it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Nothing,
    /// No CORRUPT alarm, and not a standby.
    Integrity,
    /// `Integrity`, and room to grow.
    Space,
}

fn need_of(command: &Command) -> Need {
    match command {
        Command::Put(_) => Need::Space,
        Command::Txn(txn) if contains_put(txn) => Need::Space,
        Command::Lease(LeaseCommand::Grant { .. }) => Need::Space,
        Command::Txn(_) | Command::DeleteRange(_) | Command::Compact { .. } | Command::Lease(_) => {
            Need::Integrity
        }
        _ => Need::Nothing,
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Check {
    Puts,
    Ranges,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Branch {
    Success,
    Failure,
}

impl Branch {
    pub(crate) fn of(self, txn: &TxnRequest) -> &[RequestOp] {
        match self {
            Branch::Success => &txn.success,
            Branch::Failure => &txn.failure,
        }
    }
}
