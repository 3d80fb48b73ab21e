//! A member whose store is in memory, and which applies each proposal at once. The unit tests of
//! the fronts on the store run on it.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use jangada_entry::{EntryBuilder, EntryType, ProposalId};
use jangada_kv::{
    Command, CommittedCommand, Options, RangeRequest, ReadHandle, Reply, WriteHandle,
};
use jangada_listen::{Pause, ShutdownSignal};
use jangada_ops::membership::{self, Change, Connection, Member, NewRole, Rules};
use jangada_ops::prometheus::{Exposition, Kind as MetricKind};
use jangada_ops::{Cluster, MembershipError, RequestError, Runtime, Startup, Status, TokioRuntime};
use jangada_store::{ExportError, Exported, Sizes, Store};
use tokio::sync::{Semaphore, watch};

use super::amplification::Size;

pub(crate) const MEMBER_ID: u64 = 0x8e9e_05c5_2164_694d;

pub(crate) const CLUSTER_ID: u64 = 0xcdf8_1819_4e3a_8c32;

pub(crate) const TERM: u64 = 7;

#[derive(Clone)]
pub(crate) struct Fake {
    store: ReadHandle,
    inner: Arc<Inner>,
}

struct Inner {
    machine: Mutex<(WriteHandle, u64)>,
    script: Mutex<Script>,
    members: Mutex<Vec<Member>>,
    changes: Mutex<Vec<Change>>,
    /// Proposals wait while this is false.
    open: watch::Sender<bool>,
    waiting: watch::Sender<usize>,
    hashes: Semaphore,
    shutdown: ShutdownSignal,
    /// Applied during the next offloaded work, or leader call about full disks or remaining times.
    meanwhile: Mutex<Vec<Command>>,
}

#[derive(Clone, Copy)]
pub(crate) struct Script {
    pub(crate) leader: Option<u64>,
    pub(crate) startup: Startup,
    pub(crate) is_starting: bool,
    /// Whether the member cannot serve although it knows a leader.
    pub(crate) is_half_connected: bool,
    pub(crate) is_learner: bool,
    pub(crate) is_removed: bool,
    pub(crate) is_quarantined: bool,
    pub(crate) proposals: Option<RequestError>,
    pub(crate) barriers: Option<RequestError>,
    pub(crate) barriers_taken: u64,
    pub(crate) changes: Option<MembershipError>,
    pub(crate) is_disk_full: bool,
    pub(crate) quota: Option<u64>,
    pub(crate) bytes_in_use: u64,
    pub(crate) time_ms: u64,
    pub(crate) leader_time_ms: Option<u64>,
    pub(crate) time_known: Option<RequestError>,
    pub(crate) lessor: Option<RequestError>,
    pub(crate) lease_ids: i64,
    /// How often each lease ID is drawn.
    pub(crate) lease_id_draws: i64,
}

impl Fake {
    pub(crate) fn new() -> Fake {
        Fake::of(WriteHandle::open(None, Options::default()).expect("memory can be opened"))
    }

    pub(crate) fn of(machine: WriteHandle) -> Fake {
        let script = Script {
            leader: Some(MEMBER_ID),
            startup: Startup::CaughtUp,
            is_starting: false,
            is_half_connected: false,
            is_learner: false,
            is_removed: false,
            is_quarantined: false,
            proposals: None,
            barriers: None,
            barriers_taken: 0,
            changes: None,
            is_disk_full: false,
            quota: Some(2 << 30),
            bytes_in_use: 1024,
            time_ms: 1_000_000,
            leader_time_ms: None,
            time_known: None,
            lessor: None,
            lease_ids: 1,
            lease_id_draws: 2,
        };
        let store = machine.reader();
        let inner = Inner {
            machine: Mutex::new((machine, 0)),
            script: Mutex::new(script),
            members: Mutex::new(vec![member(1, "two", 22379), member(MEMBER_ID, "one", 2379)]),
            changes: Mutex::new(Vec::new()),
            open: watch::channel(true).0,
            waiting: watch::channel(0).0,
            hashes: Semaphore::new(Semaphore::MAX_PERMITS),
            shutdown: ShutdownSignal::default(),
            meanwhile: Mutex::default(),
        };
        Fake { store, inner: Arc::new(inner) }
    }

    pub(crate) fn script(&self, change: impl FnOnce(&mut Script)) {
        change(&mut self.inner.script.lock().expect("no test thread panics while it scripts"));
    }

    pub(crate) fn scripted(&self) -> Script {
        *self.inner.script.lock().expect("no test thread panics while it scripts")
    }

    pub(crate) fn set_members(&self, change: impl FnOnce(&mut Vec<Member>)) {
        change(&mut self.inner.members.lock().expect("no test thread panics while it changes"));
    }

    pub(crate) fn changes(&self) -> Vec<Change> {
        self.inner.changes.lock().expect("no test thread panics while it looks").clone()
    }

    pub(crate) fn open(&self, open: bool) {
        self.inner.open.send_replace(open);
    }

    pub(crate) fn hold_hashes(&self) {
        self.inner.hashes.forget_permits(Semaphore::MAX_PERMITS);
    }

    pub(crate) fn hash(&self, count: usize) {
        self.inner.hashes.add_permits(count);
    }

    pub(crate) fn apply_meanwhile(&self, command: Command) {
        self.meanwhile().push(command);
    }

    pub(crate) async fn proposals_wait(&self, count: usize) {
        let mut waiting = self.inner.waiting.subscribe();
        let enough = waiting.wait_for(|waiting| count <= *waiting).await;
        enough.expect("the member outlives its proposals");
    }

    pub(crate) fn apply(&self, command: &Command) -> Reply {
        let mut buffer = EntryBuilder::buffer(0);
        command.encode_into(&mut buffer);
        self.commit(buffer)
    }

    /// The number of keys, and the bytes of all keys and values.
    pub(crate) fn size(&self) -> Size {
        let everything = Bytes::from_static(b"\0");
        let all =
            RangeRequest { key: everything.clone(), range_end: everything, ..Default::default() };
        let kvs = self.store.range(&all).1.expect("memory can be read").kvs;
        let bytes = kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum::<usize>() as u64;
        Size { records: kvs.len() as u64, bytes }
    }

    fn meanwhile(&self) -> MutexGuard<'_, Vec<Command>> {
        self.inner.meanwhile.lock().expect("no test thread panics while it sets this")
    }

    /// Applies the commands that were given to [`Fake::apply_meanwhile`].
    fn catch_up(&self) {
        let commands = std::mem::take(&mut *self.meanwhile());
        commands.iter().for_each(|command| drop(self.apply(command)));
    }

    fn commit(&self, buffer: BytesMut) -> Reply {
        let version = jangada_kv::COMMAND_VERSION;
        let builder =
            EntryBuilder::new(buffer, EntryType::Command, version, 0, ProposalId::default());
        let mut machine = self.inner.machine.lock().expect("the machine does not panic");
        let index = machine.1 + 1;
        let entry = CommittedCommand {
            index,
            term: 1,
            time_ms: index,
            version,
            payload: builder.payload(),
        };
        let result = machine.0.apply_one(entry).expect("the command is one of this version");
        machine.0.end_batch(index, Bytes::new());
        machine.0.log_durable(index);
        machine.1 = index;
        result.reply
    }
}

pub(crate) fn member(id: u64, name: &str, port: u16) -> Member {
    Member {
        id,
        name: name.to_owned(),
        peer_urls: vec![format!("http://localhost:{}", port + 1)],
        client_urls: vec![format!("http://localhost:{port}")],
        is_learner: id != MEMBER_ID,
        connection: Connection::Lasting,
    }
}

fn one_of(members: &mut [Member], id: u64) -> &mut Member {
    members.iter_mut().find(|member| member.id == id).expect("it was checked")
}

impl Runtime for Fake {
    async fn within<F>(&self, after: Duration, future: F) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send,
    {
        TokioRuntime.within(after, future).await
    }

    async fn compute<R: Send + 'static>(&self, work: impl FnOnce() -> R + Send + 'static) -> R {
        self.inner.hashes.acquire().await.expect("the semaphore is never closed").forget();
        self.catch_up();
        work()
    }

    fn pause(&self, time: Duration) -> Pause {
        Box::pin(tokio::time::sleep(time))
    }

    fn now(&self) -> Duration {
        TokioRuntime.now()
    }
}

impl Cluster for Fake {
    fn health(&self) -> jangada_ops::health::Health {
        Default::default()
    }

    fn status(&self) -> Status {
        let script = self.scripted();
        let applied = self.inner.machine.lock().expect("the machine does not panic").1;
        Status {
            cluster_id: CLUSTER_ID,
            member_id: MEMBER_ID,
            term: TERM,
            leader: script.leader,
            can_serve: script.leader.is_some() && !script.is_half_connected,
            had_leader_lately: false,
            commit_index: applied + 1,
            applied_index: applied,
            startup: script.startup,
            is_starting: script.is_starting,
            is_learner: script.is_learner,
            is_removed: script.is_removed,
            is_quarantined: script.is_quarantined,
            is_recovering: false,
            holds_version: false,
            leader_changes: 3,
            proposals_pending: 2,
            proposals_failed: 1,
        }
    }

    async fn read_barrier(&self) -> Result<(), RequestError> {
        self.script(|script| script.barriers_taken += 1);
        self.scripted().barriers.map_or(Ok(()), Err)?;
        self.script(|script| script.startup = Startup::CaughtUp);
        Ok(())
    }

    fn time_ms(&self) -> u64 {
        self.scripted().time_ms
    }

    async fn know_time(&self) -> Result<(), RequestError> {
        self.scripted().time_known.map_or(Ok(()), Err)
    }

    async fn renew_time(&self) -> Result<(), RequestError> {
        self.know_time().await?;
        self.script(|script| {
            script.time_ms = script.leader_time_ms.take().unwrap_or(script.time_ms);
        });
        Ok(())
    }

    fn is_disk_full(&self) -> bool {
        self.scripted().is_disk_full
    }

    async fn full_disks(&self) -> Vec<u64> {
        self.catch_up();
        Vec::new()
    }

    fn members(&self) -> Vec<Member> {
        self.inner.members.lock().expect("no test thread panics while it looks").clone()
    }

    async fn change_members(&self, change: Change, rules: Rules) -> Result<(), MembershipError> {
        membership::check(&change, MEMBER_ID, &self.members(), rules)?;
        if let Some(error) = self.scripted().changes {
            return Err(error);
        }
        self.set_members(|members| match change.clone() {
            Change::Add { id, peer_urls, role } => {
                let is_learner = role == NewRole::Learner;
                members.push(Member { id, peer_urls, is_learner, ..Member::default() });
            }
            Change::Remove { id } => members.retain(|member| member.id != id),
            Change::Update { id, peer_urls } => one_of(members, id).peer_urls = peer_urls,
            Change::Promote { id } => one_of(members, id).is_learner = false,
        });
        self.inner.changes.lock().expect("nor while it changes").push(change);
        Ok(())
    }

    async fn transfer_leadership(&self, to: u64) -> Result<(), MembershipError> {
        if let Some(error) = self.scripted().changes {
            return Err(error);
        }
        self.script(|script| script.leader = Some(to));
        Ok(())
    }

    fn expose(&self, exposition: &mut Exposition) {
        exposition
            .family("etcd_network_peer_sent_bytes_total", MetricKind::Counter, "Sent.")
            .sample(&[("To", "1")], 42);
    }

    fn shutdown(&self) -> &ShutdownSignal {
        &self.inner.shutdown
    }
}

impl Store for Fake {
    async fn propose_encoded(&self, buffer: BytesMut) -> Result<Reply, RequestError> {
        let mut open = self.inner.open.subscribe();
        if !*open.borrow_and_update() {
            self.inner.waiting.send_modify(|waiting| *waiting += 1);
            open.wait_for(|open| *open).await.expect("the member outlives its proposals");
        }
        match self.scripted().proposals {
            Some(error) => Err(error),
            None => Ok(self.commit(buffer)),
        }
    }

    fn store(&self) -> &ReadHandle {
        &self.store
    }

    async fn export(&self) -> Result<Exported, ExportError> {
        let state = self.store.export()?;
        Ok(Exported { state, term: TERM, members: self.members(), removed: vec![7, 0xf00] })
    }

    fn sizes(&self) -> Sizes {
        Sizes { allocated: 4096, in_use: self.scripted().bytes_in_use, quota: 2 << 30 }
    }

    fn quota(&self) -> Option<u64> {
        self.scripted().quota
    }

    async fn renew_leases(&self, ids: Vec<i64>) -> Result<Vec<Option<i64>>, RequestError> {
        if let Some(error) = self.scripted().lessor {
            return Err(error);
        }
        let guard = self.store.read();
        Ok(ids.into_iter().map(|id| guard.lease(id).map(|lease| lease.ttl)).collect())
    }

    /// Every lease was renewed one second ago.
    async fn leases_remaining(&self, ids: Vec<i64>) -> Result<Vec<Option<i64>>, RequestError> {
        self.catch_up();
        let granted = self.renew_leases(ids).await?;
        Ok(granted.into_iter().map(|ttl| ttl.map(|ttl| ttl - 1)).collect())
    }

    fn lease_ttl_min(&self) -> i64 {
        2
    }

    fn new_lease_id(&self) -> i64 {
        self.script(|script| script.lease_ids += 1);
        1000 + self.scripted().lease_ids / self.scripted().lease_id_draws
    }
}
