//! A cluster. Its consensus is a model: one log of committed entries, which each member applies at
//! its own pace. A deposed leader believes that it leads until it applies the next entry.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::{join, join_all};
use jangada_etcd::etcd_file::{StoreState, test_restore};
use jangada_kv::auth::AuthCommand;
use jangada_kv::{
    COMMAND_VERSION, Command, CommittedCommand, DeleteRangeRequest, KeyValue, LeaseCommand,
    Options, PutRequest, RangeRequest, ReadHandle, WriteHandle,
};
use jangada_ops::backup::{
    BackupFigures, BackupSettings, BackupStatus, Consensus, Key, Lineage, Repository, Restorer,
    Schedule, Subject,
};
use jangada_sim::SimDisk;
use jangada_sim::runtime::executor::{Scope, between, now_us, one_in, random, sleep_between};
use jangada_sim_etcd::store::{encode, open_storage};
use jangada_store::Exported;

use crate::bucket::{BucketClock, Route, SimBucket};

/// The right time at the start of a run, in Unix milliseconds: a minute before a day ends.
const START_MS: u64 = 1_798_761_540_000;

/// How long a round trip to a majority takes.
const ROUND_TRIP_US: (u64, u64) = (100, 200_000);

/// The pause between two writes, and between two steps of a member.
const PAUSE_US: (u64, u64) = (1_000, 1_200_000);

/// The keys and the leases that clients use.
const KEYS: u64 = 12;
const LEASES: u64 = 3;

/// What all clusters of a run have in common.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) size: u64,
    pub(crate) settings: BackupSettings,
    pub(crate) bucket: Arc<SimBucket>,
    pub(crate) key: Option<Key>,
}

pub(crate) struct Cluster {
    pub(crate) id: u64,
    setup: Setup,
    /// A disk with the store at index 1.
    origin: SimDisk,
    /// Whether an earlier history of this cluster may have left backups.
    pub(crate) was_set_back: bool,
    /// The entries from index 2 on. A new leader's has no command.
    log: RefCell<Vec<Option<Bytes>>>,
    term: Cell<u64>,
    /// A store that applies each entry as soon as it is committed.
    reference: Member,
    /// The state at each index from 1 on, with the time of its commit.
    pub(crate) history: RefCell<Vec<(u64, Contents)>>,
    pub(crate) members: Vec<Member>,
    pub(crate) is_idle: Cell<bool>,
}

pub(crate) struct Member {
    id: u64,
    disk: SimDisk,
    /// `None` only during a restart.
    store: RefCell<Option<WriteHandle>>,
    applied: Cell<u64>,
    term: Cell<u64>,
    leads_in: Cell<Option<u64>>,
    pub(crate) route: Arc<Route>,
    /// The key with which its process starts.
    pub(crate) key: RefCell<Option<Key>>,
    /// By how much its clock is wrong.
    pub(crate) skew_ms: Cell<i64>,
    process: RefCell<Option<Scope>>,
    status: RefCell<Arc<BackupStatus>>,
}

/// What clients can read of a store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Contents {
    pub(crate) revision: u64,
    pub(crate) keys: Vec<KeyValue>,
    /// Each with its TTL.
    pub(crate) leases: Vec<(i64, i64)>,
    roles: Vec<String>,
}

/// The right time, in Unix milliseconds.
pub(crate) fn unix_ms(at_us: u64) -> u64 {
    START_MS + at_us / 1000
}

pub(crate) fn open_store(disk: &SimDisk) -> WriteHandle {
    let storage = open_storage(&disk.handle()).expect("the disk works");
    WriteHandle::open(Some(storage), Options::DEFAULT).expect("the disk works")
}

impl Contents {
    pub(crate) fn of(reader: &ReadHandle) -> Contents {
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let ((revision, keys), store) = (reader.range(&all), reader.read());
        Contents {
            revision: revision.unsigned_abs(),
            keys: keys.expect("the disk works").kvs,
            leases: store.leases().iter().map(|lease| (lease.uid.id, lease.ttl)).collect(),
            roles: store.auth().roles().keys().cloned().collect(),
        }
    }
}

impl Member {
    fn on(disk: SimDisk, id: u64, setup: &Setup) -> Member {
        Member {
            id,
            store: RefCell::new(Some(open_store(&disk))),
            disk,
            applied: Cell::new(1),
            term: Cell::default(),
            leads_in: Cell::default(),
            route: setup.bucket.route(),
            key: RefCell::new(setup.key.clone()),
            skew_ms: Cell::default(),
            process: RefCell::default(),
            status: RefCell::default(),
        }
    }

    fn with_store<T>(&self, act: impl FnOnce(&mut WriteHandle) -> T) -> T {
        act(self.store.borrow_mut().as_mut().expect("a restart takes no time"))
    }

    fn reader(&self) -> ReadHandle {
        self.with_store(|store| store.reader())
    }

    pub(crate) fn figures(&self) -> BackupFigures {
        self.status.borrow().figures()
    }
}

impl Cluster {
    /// Starts a new cluster, with each member on a copy of `disk`, whose store has applied index 1.
    pub(crate) fn start(disk: &SimDisk, setup: Setup) -> Rc<Cluster> {
        Cluster::new(random(), disk, setup).launch()
    }

    /// Starts this cluster anew from its state at `index`, with `command` as the next entry.
    pub(crate) fn set_back(&self, index: u64, command: Option<&Command>) -> Rc<Cluster> {
        let mut cluster = Cluster::new(self.id, &self.origin, self.setup.clone());
        cluster.was_set_back = true;
        cluster.term.set(self.term.get());
        cluster.log.replace(self.log.borrow()[..index as usize - 1].to_vec());
        cluster.history.replace(self.history.borrow()[..index as usize].to_vec());
        cluster.append(command.map(encode));
        cluster.launch()
    }

    fn new(id: u64, disk: &SimDisk, setup: Setup) -> Cluster {
        let reference = Member::on(disk.durable_copy(), 0, &setup);
        Cluster {
            id,
            origin: disk.durable_copy(),
            was_set_back: false,
            log: RefCell::default(),
            term: Cell::default(),
            history: RefCell::new(vec![(now_us(), Contents::of(&reference.reader()))]),
            reference,
            members: (1..=setup.size)
                .map(|id| Member::on(disk.durable_copy(), id, &setup))
                .collect(),
            is_idle: Cell::default(),
            setup,
        }
    }

    fn launch(self) -> Rc<Cluster> {
        let cluster = Rc::new(self);
        (0..cluster.members.len()).for_each(|number| cluster.spawn(number));
        cluster.elect();
        cluster
    }

    /// Kills all members.
    pub(crate) fn stop(&self) {
        self.members.iter().for_each(|member| drop(member.process.take()));
    }

    /// Stops all members at once, each of which uploads its last changes.
    pub(crate) async fn stop_in_order(&self) {
        self.stop();
        let upload = async |member| self.schedule_of(member).upload_last_changes().await;
        join_all(self.members.iter().map(upload)).await;
    }

    /// The newest committed state.
    pub(crate) fn contents(&self) -> Contents {
        Contents::of(&self.reference.reader())
    }

    /// Kills a member's process, and starts it from what its store has persisted.
    pub(crate) fn restart(self: &Rc<Self>, number: usize) {
        let member = &self.members[number];
        drop((member.process.take(), member.store.take()));
        member.disk.kill_process();
        let store = open_store(&member.disk);
        member.applied.set(store.durable_index());
        member.store.replace(Some(store));
        self.spawn(number);
        if member.leads_in.take() == Some(self.term.get()) {
            self.elect();
        }
    }

    /// Makes any member the leader of a new term.
    pub(crate) fn elect(&self) {
        let number = between((1, self.members.len() as u64));
        let leader = &self.members[number as usize - 1];
        self.term.set(self.term.get() + 1);
        tracing::info!(
            "m{number} of {:x} leads after index {}",
            self.id,
            self.reference.applied.get()
        );
        self.append(None);
        self.apply(leader);
        leader.leads_in.set(Some(self.term.get()));
    }

    pub(crate) fn leader(&self) -> &Member {
        self.members.iter().find(|member| self.leads(member)).expect("an election takes no time")
    }

    pub(crate) fn lineage(&self) -> Lineage {
        Lineage::decode(&self.reference.reader().read().lineage()).expect("a member has written it")
    }

    fn leads(&self, member: &Member) -> bool {
        member.leads_in.get() == Some(self.term.get())
    }

    fn schedule_of<'a>(&'a self, member: &'a Member) -> Schedule<Seat<'a>, Seat<'a>, BucketClock> {
        let Setup { settings, bucket, .. } = self.setup.clone();
        let key = member.key.borrow().clone();
        let repository = Repository::over(&settings.location, member.route.clone(), key);
        let (seat, status) = (Seat(self, member), Arc::clone(&member.status.borrow()));
        Schedule::new(seat, seat, BucketClock(bucket), settings, repository, status)
    }

    fn spawn(self: &Rc<Self>, number: usize) {
        let (scope, cluster) = (Scope::on(number as u64 + 1), Rc::clone(self));
        self.members[number].status.take();
        scope.spawn(async move {
            let member = &cluster.members[number];
            join(cluster.schedule_of(member).run(), cluster.work(member)).await;
        });
        self.members[number].process.replace(Some(scope));
    }

    /// Takes the clients' writes, applies entries, and lets the engine commit and compact.
    async fn work(&self, member: &Member) {
        loop {
            sleep_between(PAUSE_US).await;
            if self.leads(member) && !self.is_idle.get() {
                self.append(Some(encode(&self.any_command())));
            }
            if self.leads(member) || one_in(4) {
                self.apply(member);
            }
            for _ in 0..between((0, 12)) {
                member
                    .with_store(|store| store.engine_step(now_us() / 1000))
                    .expect("the disk works");
            }
        }
    }

    fn any_command(&self) -> Command {
        let key = || Bytes::from(format!("{:x}", between((1, KEYS))));
        let (id, role) = (between((1, LEASES)).cast_signed(), format!("{}", between((1, 3))));
        match between((0, 19)) {
            0 | 1 => {
                Command::Lease(LeaseCommand::Grant { id, ttl: between((1, 99)).cast_signed() })
            }
            2 => Command::Lease(LeaseCommand::Revoke { id }),
            3 if one_in(2) => Command::Auth(AuthCommand::RoleDelete { role }),
            3 => Command::Auth(AuthCommand::RoleAdd { role }),
            4 => {
                let revision = self.reference.reader().read().revision() - id + 1;
                Command::Compact { revision, physical: false }
            }
            5..9 => {
                let range_end = if one_in(3) { key() } else { Bytes::new() };
                Command::DeleteRange(DeleteRangeRequest { key: key(), range_end, prev_kv: false })
            }
            _ => {
                let value = format!("{:x}", random()).repeat(if one_in(4) { 20 } else { 1 }).into();
                let lease = if one_in(3) { id } else { 0 };
                Command::Put(PutRequest { key: key(), value, lease, ..PutRequest::default() })
            }
        }
    }

    fn append(&self, command: Option<Bytes>) {
        self.log.borrow_mut().push(command);
        self.apply(&self.reference);
        self.history.borrow_mut().push((now_us(), Contents::of(&self.reference.reader())));
    }

    /// Lets a member apply the whole log.
    fn apply(&self, member: &Member) {
        member.leads_in.set(member.leads_in.get().filter(|_| self.leads(member)));
        member.term.set(self.term.get());
        let (log, applied) = (self.log.borrow(), member.applied.get());
        for (command, index) in log[applied as usize - 1..].iter().zip(applied + 1..) {
            member.applied.set(index);
            member.with_store(|store| {
                let version = COMMAND_VERSION;
                let entry =
                    |payload| CommittedCommand { index, term: 1, time_ms: 0, version, payload };
                store.apply(command.as_deref().map(entry)).expect("the command is known");
                store.end_batch(index, Bytes::new());
                store.log_durable(index);
            });
        }
    }
}

/// A member, as its schedule sees it.
#[derive(Clone, Copy)]
struct Seat<'a>(&'a Cluster, &'a Member);

impl Consensus for Seat<'_> {
    fn cluster_id(&self) -> u64 {
        self.0.id
    }

    fn member_id(&self) -> u64 {
        self.1.id
    }

    fn term(&self) -> u64 {
        self.1.term.get()
    }

    fn is_leader(&self) -> bool {
        self.1.leads_in.get().is_some()
    }

    fn is_alone(&self) -> bool {
        self.0.members.len() == 1
    }

    fn is_connected(&self, _: u64) -> bool {
        true
    }

    fn unix_ms(&self) -> u64 {
        unix_ms(now_us()).saturating_add_signed(self.1.skew_ms.get())
    }

    async fn catch_up(&self) -> io::Result<()> {
        self.0.apply(self.1);
        sleep_between(ROUND_TRIP_US).await;
        Ok(())
    }

    async fn commit(&self, (command, _): (BytesMut, u16)) -> io::Result<()> {
        let term = self.0.term.get();
        // A successor may commit the entry without the proposer's knowledge.
        for command in [Some(command.freeze()), None] {
            sleep_between(ROUND_TRIP_US).await;
            if self.0.term.get() != term {
                return Err(io::Error::other("the leader has changed"));
            }
            command.into_iter().for_each(|command| self.0.append(Some(command)));
        }
        self.0.apply(self.1);
        Ok(())
    }
}

impl Subject for Seat<'_> {
    type State = StoreState;

    fn index(&self) -> u64 {
        self.1.applied.get()
    }

    fn lineage(&self) -> Bytes {
        self.1.reader().read().lineage()
    }

    fn lineage_command(&self, expected: Bytes, lineage: String) -> (BytesMut, u16) {
        (encode(&Command::Lineage { expected, lineage: lineage.into() }).into(), COMMAND_VERSION)
    }

    fn restorer(&self, _: u64) -> io::Result<Restorer> {
        Ok(Box::new(|repository, plan| {
            test_restore(repository, plan, &mut io::Cursor::new(Vec::new()))
        }))
    }

    async fn export(&self) -> io::Result<StoreState> {
        let state = self.1.reader().export().map_err(io::Error::other)?;
        let exported = Exported { state, term: 1, members: Vec::new(), removed: Vec::new() };
        Ok(StoreState::new(exported, Box::new(|| Ok(()))))
    }
}
