//! A state machine with a fake disk and clock.

pub(crate) mod disk;
pub(crate) mod histories;
pub(crate) mod leases;
pub(crate) mod users;
pub(crate) mod watching;

use bytes::{Bytes, BytesMut};
use jangada_kv::auth::{Auth, AuthCommand, PasswordHash, Permission, PermissionKind};
use jangada_kv::{
    Alarm, COMMAND_VERSION, Command, CommittedCommand, DeleteRangeRequest, HashKv, Lease,
    LeaseCommand, MemberAttributes, Options, PrefixQuota, PutRequest, QuotaCommand, QuotaLimits,
    RangeRequest, Reply, Restoration, RestoreError, RestoreState, StepResult, ValueLogOptions,
    WriteHandle,
};

use disk::Disk;

pub(crate) const CHUNK: usize = 700;

pub(crate) const OPTIONS: Options = Options {
    commit_bytes: 2_000,
    commit_after_ms: 1_000,
    engine_lag_bytes_max: 1 << 20,
    value_cache_bytes: 500,
    out_of_line_bytes_min: 1,
    value_log: ValueLogOptions { value_bytes_min: 60, segment_bytes_min: 20_000 },
    ..Options::DEFAULT
};

/// Keeps all values in the engine's file.
pub(crate) const INLINE: Options = Options {
    value_log: ValueLogOptions { value_bytes_min: usize::MAX, ..ValueLogOptions::DEFAULT },
    ..OPTIONS
};

pub(crate) struct Subject {
    pub(crate) machine: WriteHandle,
    pub(crate) index: u64,
    pub(crate) now_ms: u64,
    pub(crate) dice: u64,
    pub(crate) payloads: Vec<Bytes>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Content {
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    pub(crate) keys: u64,
    pub(crate) members: Vec<MemberAttributes>,
    pub(crate) alarms: Vec<Alarm>,
    pub(crate) leases: Vec<(Lease, Vec<Bytes>)>,
    pub(crate) auth: Auth,
    pub(crate) quotas: Vec<PrefixQuota>,
    pub(crate) hashes: Vec<HashKv>,
}

impl Subject {
    pub(crate) fn open(disk: Option<&Disk>) -> Subject {
        Subject::open_with(disk, OPTIONS)
    }

    pub(crate) fn open_with(disk: Option<&Disk>, options: Options) -> Subject {
        let storage = disk.map(Disk::storage);
        Subject::of(WriteHandle::open(storage, options).expect("the file opens"))
    }

    pub(crate) fn of(machine: WriteHandle) -> Subject {
        let index = machine.durable_index();
        Subject { machine, index, now_ms: 0, dice: 7, payloads: Vec::new() }
    }

    pub(crate) fn apply(&mut self, command: &Command) {
        let mut payload = BytesMut::new();
        command.encode_into(&mut payload);
        self.apply_payload(&payload.freeze());
    }

    pub(crate) fn apply_payload(&mut self, payload: &Bytes) {
        let result = self.reply_to(payload).result;
        assert!(result.is_ok(), "{result:?}");
    }

    pub(crate) fn reply(&mut self, command: &Command) -> Reply {
        self.deferred_reply(command).complete(&self.machine.reader())
    }

    /// The reply as a member has it before it answers.
    pub(crate) fn deferred_reply(&mut self, command: &Command) -> Reply {
        let mut payload = BytesMut::new();
        command.encode_into(&mut payload);
        self.reply_to(&payload.freeze())
    }

    fn reply_to(&mut self, payload: &Bytes) -> Reply {
        self.index += 1;
        self.payloads.push(payload.clone());
        let (index, version) = (self.index, COMMAND_VERSION);
        let entry = CommittedCommand { index, term: 1, time_ms: 0, version, payload };
        let outcome = self.machine.apply_one(entry).expect("it decodes");
        self.machine.end_batch(self.index, record(self.index));
        outcome.reply
    }

    pub(crate) fn put(&mut self, key: &str, value: &[u8]) {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let value = Bytes::copy_from_slice(value);
        self.apply(&Command::Put(PutRequest { key, value, ..PutRequest::default() }));
    }

    pub(crate) fn delete(&mut self, key: &str) {
        let key = Bytes::copy_from_slice(key.as_bytes());
        self.apply(&Command::DeleteRange(DeleteRangeRequest { key, ..Default::default() }));
    }

    pub(crate) fn compact(&mut self, revision: i64) {
        self.apply(&Command::Compact { revision, physical: false });
    }

    pub(crate) fn revision(&self) -> i64 {
        self.machine.reader().read().revision()
    }

    pub(crate) fn roll(&mut self, sides: u64) -> u64 {
        self.dice ^= self.dice << 13;
        self.dice ^= self.dice >> 7;
        self.dice ^= self.dice << 17;
        self.dice % sides
    }

    pub(crate) fn work(&mut self, commands: usize) {
        for _ in 0..commands {
            let key = format!("key {}", self.roll(40));
            match self.roll(23) {
                20..=22 => self.work_on_leases(&key),
                0..=13 => {
                    let length = self.roll(120) as usize;
                    self.put(&key, &vec![self.dice as u8; length]);
                }
                14..=17 => self.delete(&key),
                18 => {
                    let (low, high) =
                        (self.machine.reader().read().compact_revision(), self.revision());
                    if low < high {
                        let above = self.roll(u64::try_from(high - low).expect("it is above") * 2);
                        let above = above.saturating_sub(u64::try_from(high - low).expect("above"));
                        let revision = high - i64::try_from(above).expect("it is small");
                        self.compact(revision.max(1));
                    }
                }
                _ if self.roll(3) == 0 => self.change_auth(),
                _ if self.dice.is_multiple_of(4) => self.toggle_quota(&key),
                _ => {
                    let id = self.roll(5);
                    let client_urls = vec![format!("http://{}:2379", self.dice % 9)];
                    let member = MemberAttributes { id, name: format!("m{id}"), client_urls };
                    match self.roll(3) {
                        0 => self.apply(&Command::RemoveMemberAttributes(id)),
                        _ => self.apply(&Command::Member(member)),
                    }
                }
            }
        }
    }

    fn work_on_leases(&mut self, key: &str) {
        let known = self.machine.reader().read().leases();
        let some = self.roll(known.len().max(1) as u64) as usize;
        let command = match (self.roll(6), known.get(some)) {
            (0..=2, Some(lease)) => {
                let key = Bytes::copy_from_slice(key.as_bytes());
                let (value, lease) = (Bytes::from_static(b"leased"), lease.uid.id);
                Command::Put(PutRequest { key, value, lease, ..PutRequest::default() })
            }
            (3, Some(Lease { uid, .. })) => {
                Command::Lease(LeaseCommand::Expire { term: 1, leases: vec![*uid] })
            }
            (4, Some(Lease { uid, ttl, .. })) => {
                let leases = vec![(*uid, ttl / 2)];
                Command::Lease(LeaseCommand::Checkpoint { term: 1, leases })
            }
            _ => {
                let id = 1 + self.index as i64;
                Command::Lease(LeaseCommand::Grant { id, ttl: 10 })
            }
        };
        self.apply(&command);
    }

    /// Sets or deletes a quota that no write reaches, for a prefix of `key`.
    fn toggle_quota(&mut self, key: &str) {
        let prefix = Bytes::copy_from_slice(&key.as_bytes()[..3 + key.len() % 2 * 2]);
        let exists = self.machine.reader().read().quotas().iter().any(|one| one.prefix == prefix);
        self.apply(&Command::Quota(match exists {
            true => QuotaCommand::Delete(prefix),
            false => QuotaCommand::Set(prefix, QuotaLimits { bytes: 1 << 40, keys: 1000 }),
        }));
    }

    fn change_auth(&mut self) {
        let (name, role) = (format!("u{}", self.roll(4)), format!("r{}", self.roll(3)));
        let auth = self.machine.reader().read().auth().clone();
        let command = match (auth.roles().get(&role), auth.users().get(&name)) {
            (None, _) => AuthCommand::RoleAdd { role },
            (Some(_), None) => {
                let password = PasswordHash(Bytes::from(format!("hash of {name}")));
                AuthCommand::UserAdd { name, password, no_password: false }
            }
            (Some(_), Some(user)) => match self.roll(5) {
                0 if user.roles.contains(&role) => AuthCommand::UserRevokeRole { name, role },
                0 | 1 => AuthCommand::UserGrantRole { name, role },
                2 => AuthCommand::UserDelete { name },
                3 => AuthCommand::RoleDelete { role },
                _ => {
                    let key = Bytes::from(format!("key {}", self.roll(40)));
                    let range_end = Bytes::from_static(b"\0");
                    let kind = PermissionKind::ReadWrite;
                    let permission = Permission { kind, key, range_end };
                    AuthCommand::RoleGrantPermission { role, permission }
                }
            },
        };
        self.apply(&Command::Auth(command));
    }

    pub(crate) fn step(&mut self) -> StepResult {
        self.machine.log_durable(self.index);
        self.now_ms += 100;
        self.machine.engine_step(self.now_ms).expect("the disk is well")
    }

    pub(crate) fn turn_without_log(&mut self) -> StepResult {
        self.now_ms += 100;
        self.machine.engine_step(self.now_ms).expect("the disk is well")
    }

    /// Reads all keys twice, so that their values enter the cache.
    pub(crate) fn fill_cache(&self) {
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        (0..2).for_each(|_| drop(self.machine.reader().range(&all)));
    }

    pub(crate) fn settle(&mut self) {
        while self.step() != StepResult::Idle {}
    }

    pub(crate) fn content(&self) -> Content {
        let reader = self.machine.reader();
        let (revision, compacted) = {
            let guard = reader.read();
            (guard.revision(), guard.compact_revision())
        };
        // Hashes at compacted revisions are remembered, not stored.
        let hashed = (compacted.max(1) + 1..=revision).step_by(7).chain([0]);
        let hashes = hashed.map(|at| reader.hash_kv(at).expect("it is not compacted")).collect();
        let guard = reader.read();
        Content {
            revision,
            compacted,
            keys: guard.keys(),
            members: guard.members(),
            alarms: guard.alarms(),
            leases: guard
                .leases()
                .into_iter()
                .map(|lease| {
                    let keys = guard.lease_keys(lease.uid.id).expect("it was just seen");
                    (lease, keys.cloned().collect())
                })
                .collect(),
            auth: guard.auth().clone(),
            quotas: guard.quotas().to_vec(),
            hashes,
        }
    }

    pub(crate) fn chunks(&self, place: &[u8]) -> Vec<Bytes> {
        let mut stream =
            self.machine.snapshot(place).expect("the disk is well").expect("it has a state");
        let mut chunks = Vec::new();
        while let Some(chunk) = stream.next_chunk(CHUNK).expect("the disk is well") {
            chunks.push(chunk);
        }
        assert!(stream.is_ended());
        chunks
    }

    pub(crate) fn push(&mut self, restoration: &mut Restoration, chunks: &[Bytes]) {
        for chunk in chunks {
            restoration.push(chunk).expect("the chunk follows");
            assert_eq!(restoration.state(), RestoreState::Receiving);
            self.step();
        }
    }

    pub(crate) fn finish(&mut self, restoration: &mut Restoration) {
        self.try_finish(restoration).expect("all is there");
    }

    pub(crate) fn try_finish(&mut self, restoration: &mut Restoration) -> Result<(), RestoreError> {
        let (applied, record) = restoration.end().expect("the end has come");
        restoration.finish(applied, record)?;
        while restoration.state() == RestoreState::Finishing {
            self.step();
        }
        match restoration.state() {
            RestoreState::Done => {}
            RestoreState::Failed(error) => return Err(error),
            other => panic!("{other:?}"),
        }
        self.machine.installed();
        self.index = applied;
        assert_eq!(self.machine.recovered(), Some(self::record(applied)));
        Ok(())
    }

    pub(crate) fn restore(&mut self, chunks: &[Bytes]) {
        let mut restoration = self.machine.restore();
        self.push(&mut restoration, chunks);
        self.finish(&mut restoration);
    }
}

pub(crate) fn record(index: u64) -> Bytes {
    Bytes::from(format!("record {index}"))
}
