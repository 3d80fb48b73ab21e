//! The life of `jangada zookeeper` on ZooKeeper's files, as in its module `server`.

use std::future::pending;
use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use futures_util::future::{FutureExt, join};
use jangada_listen::{Limiter, Limits};
use jangada_ops::joining::{ExitCause, IfRemoved, LocalData};
use jangada_ops::life_cycle::{self, Ending, Found, Phase};
use jangada_ops::{Cluster, Runtime};
use jangada_sim::runtime::SimClock;
use jangada_sim::runtime::executor::{Spawner, first, random, sleep, sleep_between};
use jangada_zookeeper::joining::{Ensemble, Roster};
use jangada_zookeeper::moving::{Files, FirstTree, Identity, Mover, TreeApplication, arrive};
use jangada_zookeeper::service::{Client, ConnectionId, Mode, Settings, Shared};
use jangada_zookeeper::wire::{Put, op, put_create};
use jangada_zookeeper::{Machine, RunError};

use super::checks;
use crate::ensemble::ZooKeeper;
use crate::folders::Folders;
use crate::process::{Process, WRITE_US};
use crate::seat::{Seat, TreeMember};
use crate::world::{Data, World};

/// How often a server looks whether it is asked to hand its tree back.
const TICK: Duration = Duration::from_millis(250);

/// The timeout of the clients' sessions, each of which makes one write.
const SESSION_TIMEOUT_MS: i32 = 30_000;

struct Server {
    base: ZooKeeper,
    file: Ensemble,
    files: Files<Folders>,
}

/// Runs a server until it exits or crashes.
pub(crate) async fn run(world: &Rc<World>, spawner: Spawner) {
    let machine = spawner.machine;
    let folders = world.at(machine, |server| server.seat.folders.clone());
    let base = ZooKeeper::new(world, spawner);
    let server = Server { file: base.listed(), base, files: folders.files() };
    let crashed = async {
        folders.watch(|change| checks::changed(world, machine, change)).await;
        world.checks.count("crashes in a directory");
    };
    let exited = async {
        match server.base.process.live(&server).await {
            // The power has failed within the server's own directory.
            Ok(()) | Err(RunError::System(_)) => {}
            Err(error) => {
                tracing::error!("{error}");
                server.seat(|seat| seat.error = Some(error));
            }
        }
    };
    first(crashed, exited).await;
}

impl life_cycle::Server for &Server {
    type Error = RunError;

    fn look(&mut self) -> Result<Found, RunError> {
        Ok(match self.identity() {
            Some(identity) if identity.is_retired(&self.files)? => Found::Retired,
            Some(_) => Found::Member,
            None => Found::Nothing,
        })
    }

    fn holds_data(&mut self) -> Result<bool, RunError> {
        Ok(self.base.process.holds_data())
    }

    fn if_removed(&mut self) -> IfRemoved {
        IfRemoved::Rejoin
    }

    async fn run(&mut self, phase: Phase) -> Result<Ending, RunError> {
        let process = &self.base.process;
        let (identity, tree) = match (phase, self.identity()) {
            (Phase::Blocked(blocker), _) => return Ok(process.wait_out(&blocker).await),
            (_, Some(identity)) => (identity, None),
            (_, None) => self.join().await?,
        };
        let cause = self.run_member(&identity, tree).await;
        tracing::info!("the member ends: {cause:?}");
        process.close_files(&cause);
        Ok(Ending::Member(cause))
    }
}

impl Server {
    fn seat<T>(&self, act: impl FnOnce(&mut Seat) -> T) -> T {
        let Process { world, machine, .. } = &self.base.process;
        world.at(*machine, |server| act(&mut server.seat))
    }

    /// The identity of the member whose files are in their place.
    fn identity(&self) -> Option<Identity> {
        self.base.process.look().and(self.seat(|seat| seat.identity.clone()))
    }

    async fn join(&self) -> Result<(Identity, Option<FirstTree>), RunError> {
        let process = &self.base.process;
        let local_data =
            || LocalData { never_starts_empty: self.files.is_fenced(), ..process.local_data() };
        let (identity, tree) =
            arrive(&self.base.servers, &self.file, &self.files, local_data).await?;
        process.create(Data::new(identity.admission.members.clone(), Some(identity.terms.clone())));
        // Damaged files do not keep a server from joining a cluster that has its tree.
        self.seat(|seat| (seat.identity, seat.error) = (Some(identity.clone()), None));
        Ok((identity, tree))
    }

    /// Returns why the member has ended.
    async fn run_member(&self, identity: &Identity, tree: Option<FirstTree>) -> ExitCause {
        let Server { base: base @ ZooKeeper { process, servers, .. }, file, files } = self;
        let data = process.data().expect("the server has data by now");
        let service = Shared::new(Settings::default(), random());
        // The service stays in this mode, so the state alone must refuse writes to a closed tree.
        service.with(|service| service.set_mode(Mode::Serving));
        let (settings, tree_machine) = (base.prepare(file, &data), Machine::new(service.clone()));
        let application = |handle| TreeApplication::new(service, handle, None);
        let opened = match process.open_with(&data, settings, tree_machine, application) {
            Ok(opened) => opened,
            Err(error) => return error.into(),
        };
        let member = &opened.member.clone();
        self.seat(|seat| seat.member = Some(member.clone()));
        let mover = Mover { member, servers, files, identity, restore: None };
        let handing_back = async {
            while self.await_request(mover.closed()).await {
                mover.close().await.expect("the directories are writable");
            }
            let zxid = mover.closed().await;
            self.seat(|seat| seat.identity.iter_mut().for_each(|it| it.closed_at = Some(zxid)));
            mover.hand_back().await;
        };
        let serving = async {
            mover.move_in(tree).await.expect("a sender has read its files before");
            join(self.serve(member), handing_back).await
        };
        let roster = Roster { member, servers, file };
        let duties = async {
            join(serving, roster.run()).await;
            pending().await
        };
        // Each `first` holds its futures several times over, which no stack could take.
        let running = Box::pin(process.run(opened, Box::pin(duties)));
        let unreached = async { process.joiner.await_failed_admission(member).await.into() };
        first(running, unreached).await
    }

    /// Returns true once `--hand-back` runs, and false once the tree is `closed`.
    async fn await_request(&self, closed: impl Future) -> bool {
        let asked = async {
            sleep(TICK).await;
            while !self.seat(|seat| seat.is_asked) {
                sleep(TICK).await;
            }
            true
        };
        first(closed.map(|_| false), asked).await
    }

    /// Creates nodes for ever.
    async fn serve(&self, member: &TreeMember) {
        let Process { world, machine, .. } = &self.base.process;
        let (service, limiter) = (member.application().service(), Limiter::new(&Limits::least()));
        let (address, prefix) =
            (([127, 0, 0, 1], 1).into(), checks::prefix_of(member.status().cluster_id));
        loop {
            let client = Client {
                address,
                subject: None,
                entropy: [u128::from(random()).to_le_bytes(); 2],
                waker: Waker::noop().clone(),
                time_ms: 0,
                share: limiter.share_of(address),
            };
            let connection = service.with(|service| service.connect(client));
            let (path, earlier) =
                (format!("{prefix}{:x}", random()), world.writes.kept.borrow().len());
            if create(member, connection, &path).await {
                checks::acknowledged(world, (*machine, member), path, earlier);
                world.at(*machine, |server| server.serves = true);
            }
            service.with(|service| service.disconnect(connection));
        }
    }
}

/// Opens a session and creates a node. Returns whether that was acknowledged.
async fn create(member: &TreeMember, connection: ConnectionId, path: &str) -> bool {
    // The protocol's version and the last zxid; then the timeout, and no session to resume.
    let mut handshake = vec![0; 12];
    handshake.put_i32(SESSION_TIMEOUT_MS);
    handshake.put_i64(0);
    handshake.put_string("");
    let mut request = 1_i32.to_be_bytes().to_vec();
    request.put_i32(op::CREATE);
    put_create(&mut request, path, b"", 0);
    let has_session = !ask(member, connection, handshake).await.is_empty();
    sleep_between(WRITE_US).await;
    has_session && ask(member, connection, request).await.ends_with(path.as_bytes())
}

/// Returns the reply to a frame, which is empty if its one attempt has failed.
async fn ask(member: &TreeMember, connection: ConnectionId, frame: Vec<u8>) -> Bytes {
    let step = |input: Option<Bytes>| {
        let service = member.application().service();
        service.with(|service| service.step(connection, input, true, SimClock.now()))
    };
    for (_, command) in step(Some(frame.into())).proposals {
        let _ = member.propose_and_wait(command, 1).await;
    }
    step(None).output
}
