//! The background tasks of a member, which drive the service's timers and leader calls. Unless its
//! comment says otherwise, a task runs until it is dropped.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use jangada::Term;
use jangada_ops::backup::{
    BackupSettings, Repository, Restorer, Schedule, Scratch, State, Subject,
};
use jangada_ops::{Cluster, Runtime, TokioRuntime};

use super::first_tree::fetch_tree;
use super::folder::{Folder, Identity};
use super::{Context, FIRST_COMMAND_VERSION, RunError};
use crate::config::{Address, ServerFiles};
use crate::ensemble::{Ensemble, Server};
use crate::service::{Health, Mode, Shared};
use crate::state::{Command, Phase};
use crate::tree::BUILT_IN;
use crate::tree::image::Image;

/// How often the tasks check for expired sessions, for the member's health, and for a new ensemble.
const TICK: Duration = Duration::from_millis(100);
/// How often the member's health is checked while it is not fully serving. This is shorter than
/// [`TICK`] because clients are waiting.
const WAITING_TICK: Duration = Duration::from_millis(10);

/// For how many election timeouts after its start a member lets clients wait for a leader. An
/// election takes up to two.
const STARTING_TIMEOUTS: u32 = 2;

/// The most deletions of containers and TTL nodes in flight.
const COLLECTED_MAX: usize = 1024;

/// Sets the service's [`Mode`] from the member's health.
pub(crate) async fn follow_health(context: &Context) {
    let config = &context.config;
    let starting_until = Instant::now() + STARTING_TIMEOUTS * config.election_timeout;
    loop {
        let member = context.member.get();
        let status = member.filter(|_| context.is_checked.load(Ordering::Relaxed));
        let status = status.map(Cluster::status).unwrap_or_default();
        let is_starting = match status.can_serve {
            true => !context.has_moved_in.load(Ordering::Relaxed),
            false => Instant::now() < starting_until,
        };
        let mut task = std::task::Context::from_waker(Waker::noop());
        // An unhealthy member is quarantined, or a disk keeps it from applying entries.
        let is_unhealthy =
            member.is_some_and(|member| member.shutdown().watch().poll(&mut task).is_ready());

        let has_leader = status.leader.is_some();
        let (before, mode) = context.service.with(|service| {
            let before = service.mode();
            let health = Health {
                can_serve: status.can_serve,
                knows_leader: has_leader,
                is_starting,
                allows_read_only: config.has_read_only_mode && service.is_open(),
            };
            let is_down = is_unhealthy || service.state().phase() == Phase::Closed;
            let mode = if is_down { Mode::Down } else { before.next(health) };
            service.set_mode(mode);
            (before, mode)
        });
        match mode {
            _ if mode == before => {}
            Mode::Serving => tracing::info!("serving clients"),
            Mode::ReadOnly => tracing::warn!(
                "there is no leader; serving only clients that accept read-only mode"
            ),
            Mode::Starting => tracing::info!("clients wait for the tree"),
            Mode::Down => {
                tracing::warn!(has_leader, is_unhealthy, "not serving clients")
            }
        }
        tokio::time::sleep(if mode == Mode::Serving { TICK } else { WAITING_TICK }).await;
    }
}

/// Tells the service of each new leader, so that connections propose their unanswered writes again.
pub(crate) async fn follow_leaders(context: &Context) {
    let mut watch = context.handle().leadership();
    while let Some(leadership) = watch.changed().await {
        let (leader, now) = (leadership.leader.map(|id| id.0), TokioRuntime.now());
        context.service.with(|service| service.measurements.note_leader(leader, now));
        if leadership.leader.is_some() {
            context.service.with(|service| service.leader_changed());
        }
    }
}

/// Sends the leader the touches that keep this member's sessions alive, one round at a time
/// (`service/liveness.rs`).
pub(crate) async fn send_touches(context: &Context) {
    let mut timer = Box::pin(tokio::time::sleep(Duration::ZERO));
    loop {
        let round = poll_fn(|task| {
            let now = TokioRuntime.now();
            match context.service.with(|service| service.next_touches(now, task.waker())) {
                Ok(round) => return Poll::Ready(round),
                Err(None) => {}
                Err(Some(due)) => {
                    timer.as_mut().reset(tokio::time::Instant::now() + (due - now));
                    if timer.as_mut().poll(task).is_ready() {
                        task.waker().wake_by_ref();
                    }
                }
            }
            Poll::Pending
        })
        .await;
        let response = context.handle().call_leader(round.call()).await.ok();
        context
            .service
            .with(|service| service.touched(round, response.as_deref(), TokioRuntime.now()));
    }
}

/// Answers a leader call with touches. Returns `None` unless a read barrier confirms that this
/// member still leads.
pub(crate) async fn accept_touches(context: Arc<Context>, call: Bytes) -> Option<Bytes> {
    // A deposed leader must not extend a session, because its successor would not know of the
    // extension and could expire the session too early.
    context.handle().read_barrier().await.ok()?;
    let term = context.member().leads_in()?;
    let now = context.member().lease_time();
    Some(context.service.with(|service| service.accept_touches(&call, term, now)))
}

/// Answers the leader call in which the last leader passes on what remained of the sessions.
pub(crate) async fn take_over(context: Arc<Context>, call: Bytes) -> Option<Bytes> {
    context.handle().read_barrier().await.ok()?;
    let member = context.member();
    let (term, now, grace) = (member.leads_in()?, member.lease_time(), member.election_timeout());
    context.service.with(|service| service.take_over(&call, term, now, grace))
}

/// Ends the sessions whose time is up while this member leads, and then hands the others over.
pub(crate) async fn expire_sessions(context: &Context) {
    let mut leadership = context.handle().leadership();
    loop {
        // A leader that stops after a transfer has no time to wait for the next tick.
        tokio::select! {
            () = tokio::time::sleep(TICK) => {}
            Some(_) = leadership.changed() => {}
        }
        let term = context.member().leads_in();
        let now = context.member().lease_time();
        if let Some(handover) = context.service.with(|service| service.hand_over(term)) {
            tokio::task::spawn_local(handover.send(context.handle().clone()));
        }
        context.service.with(|service| service.close_silent_readers(TokioRuntime.now()));
        for command in context.service.with(|service| service.expire(term, now)) {
            // The result is not needed, because the service repeats an expiry that has not been
            // applied.
            drop(context.handle().propose_in_term(
                command,
                FIRST_COMMAND_VERSION,
                Term(term.unwrap_or(0)),
            ));
        }
    }
}

/// Deletes the containers and TTL nodes that are due, while this member leads. The state checks
/// each node again when it applies the command, so a late or repeated command does no harm.
pub(crate) async fn collect(context: &Context) {
    let unused_ms = context.config.unused_container_ms;
    loop {
        tokio::time::sleep(context.config.collection_interval).await;
        if context.member().leads_in().is_none() {
            continue;
        }

        // The status follows jumps of the cluster time, but is only as new as the member's last
        // step. A short TTL would end up to a heartbeat late.
        let stepped_ms = context.handle().with_status(|status| status.time_ms);
        let time_ms = stepped_ms.max(context.member().time_ms());
        let paths: Vec<String> = context.service.with(|service| {
            service
                .state()
                .due_for_collection(time_ms.cast_signed(), unused_ms)
                .map(str::to_owned)
                .collect()
        });
        for paths in paths.chunks(COLLECTED_MAX) {
            let commands =
                paths.iter().map(|path| Command::Collect { path: path.into(), unused_ms });
            let proposed = commands.map(|command| {
                context.handle().propose_buffer(command.encode(), FIRST_COMMAND_VERSION)
            });
            if let Some(last) = proposed.last() {
                let _ = last.await;
            }
        }
    }
}

/// Takes scheduled backups, each a snapshot in ZooKeeper's format.
pub(crate) async fn back_up(context: &Context, settings: BackupSettings, repository: Repository) {
    let until = async |holds: fn(&crate::state::State) -> bool| {
        while !context.service.with(|service| holds(service.state())) {
            tokio::time::sleep(TICK).await;
        }
    };
    // An ensemble that was bootstrapped anew by mistake begins no timeline while it is empty.
    until(|state| {
        let has_nodes = state.tree().totals().nodes > BUILT_IN.len() as u64;
        state.is_open() && (has_nodes || !state.lineage().is_empty())
    })
    .await;

    let tree = TreeSubject {
        service: context.service.clone(),
        directory: context.config.data_dir.clone(),
    };
    let schedule = Schedule::of_member(context.member().clone(), tree, settings, repository);
    tokio::select! {
        () = schedule.run() => {}
        () = until(|state| state.phase() == Phase::Closed) => {}
    }
}

/// How many times larger than its backup a tree is in memory, at most.
const TREE_GROWTH: u64 = 4;

/// The tree, whose zxid is both its index and its revision, and a directory for restore tests.
struct TreeSubject {
    service: Shared,
    directory: std::path::PathBuf,
}

impl Subject for TreeSubject {
    type State = Image;

    fn index(&self) -> u64 {
        self.service.with(|service| service.state().zxid().unsigned_abs())
    }

    fn lineage(&self) -> Bytes {
        self.service.with(|service| service.state().lineage().to_owned().into())
    }

    fn lineage_command(&self, expected: Bytes, lineage: String) -> (BytesMut, u16) {
        let expected = String::from_utf8_lossy(&expected);
        (Command::Lineage { expected, lineage: lineage.into() }.encode(), FIRST_COMMAND_VERSION)
    }

    fn restorer(&self, stored_bytes: u64) -> io::Result<Restorer> {
        let directory = self.directory.clone();
        Scratch::check_room(&directory, stored_bytes, TREE_GROWTH * stored_bytes)?;
        Ok(Box::new(move |repository, plan| {
            fetch_tree(repository, plan, &mut Scratch::create(&directory)?).map(drop)
        }))
    }

    async fn export(&self) -> io::Result<Image> {
        Ok(self.service.with(|service| service.state().image()))
    }
}

impl State for Image {
    type Summary = ();

    fn index(&self) -> u64 {
        self.digest.zxid.unsigned_abs()
    }

    fn revision(&self) -> u64 {
        self.index()
    }

    fn write(&self, out: &mut dyn io::Write) -> io::Result<()> {
        Image::write(self, out)
    }
}

/// Saves each new ensemble in the identity, because the next start needs the peers' addresses
/// before it has applied anything. After a reconfig, it also updates the server's `files`.
///
/// Calls `listen` if a reconfig gives this server another port for clients. Returns if a reconfig
/// changes this server's ports for peers, so that the caller can restart the server.
pub(crate) async fn follow_ensemble(
    context: &Context,
    (folder, files): (&Folder, &ServerFiles),
    identity: &mut Identity,
    mut listen: impl FnMut(&Address) -> Result<(), RunError>,
) {
    let config = &context.config;
    let peer_ports = |server: &Server| (server.peer_port, server.election_port);
    let used = config.ensemble.servers.get(&config.id).map(peer_ports);
    let mut client_ports: Vec<u16> =
        config.client_address.iter().map(|address| address.1).collect();
    loop {
        tokio::time::sleep(TICK).await;
        let (ensemble, zxid) = context.service.with(|service| {
            (Arc::clone(service.state().ensemble()), service.state().ensemble_zxid())
        });
        // After a restart the member applies old entries again, whose ensembles are out of date.
        if zxid <= identity.terms.ensemble_zxid.max(0) {
            continue;
        }
        let own = ensemble.servers.get(&config.id).filter(|_| config.service.rules.has_reconfig);
        let has_moved = own.map(peer_ports).zip(used).is_some_and(|(new, old)| new != old);
        identity.is_reassigned |= has_moved;
        let client = own.and_then(|own| own.client.as_ref());
        if let Some(address) = client.filter(|(_, port)| !client_ports.contains(port)) {
            match listen(address) {
                Ok(()) => {
                    client_ports.push(address.1);
                    identity.is_reassigned = true;
                }
                Err(error) => tracing::error!(%error, "keeping the old port for clients"),
            }
        }
        identity.terms.ensemble = Ensemble::clone(&ensemble);
        identity.terms.ensemble_zxid = zxid;
        if context.servers.follows_reconfigs(&config.ensemble, &ensemble) {
            context.servers.declare(&ensemble);
            files.update(config.id, &ensemble);
        }
        if let Err(error) = folder.save(identity) {
            tracing::warn!(%error, "cannot record the new ensemble");
        } else if has_moved {
            return;
        }
    }
}
