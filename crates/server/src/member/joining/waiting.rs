//! What a server does while it runs no member. One without data waits until a leader admits it, or
//! until it may bootstrap the cluster. One that has met a split brain waits for its operator.

use std::sync::Arc;
use std::time::Duration;

use jangada_net::{MemberList, PeerListener};
use jangada_ops::joining::{
    Arrival, EventKind, Joiner, LocalData, OtherCluster, Source, Start, VisitHandler,
};
use jangada_ops::prometheus::{CONTENT_TYPE, Expose, Exposition, Kind};
use jangada_ops::{Runtime, Signals, TokioRuntime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinSet, LocalSet};

use super::vacate::{former_dir, vacate};
use super::{bootstrap, follow_file};
use crate::config::{Config, Listener, Listeners, MemberId, Scheme};
use crate::member::{RunError, start};

/// The pause after a failed restore, which may have downloaded a large backup.
const RESTORE_PAUSE: Duration = Duration::from_secs(10);

/// The pause after a probe could not be accepted, which is usually a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(250);

/// How long a probe may take to send its request, and how many may do so at a time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBES_MAX: usize = 64;

/// How the wait of a newcomer ends.
pub(in crate::member) enum Outcome {
    /// It is a new learner of an existing cluster, which has these members.
    Admitted(Start, MemberList),
    /// It bootstraps an empty cluster, as its only member.
    Bootstrap(Start),
    /// It has restored a backup into its data directory, as the only member of a new cluster.
    Restored,
    /// A signal has told it to stop.
    Stopped,
}

/// Waits as a newcomer. The `listeners` stay open for the member that follows.
pub(in crate::member) fn wait(
    config: &Config,
    listeners: &Listeners,
    joiner: &Joiner,
) -> Result<Outcome, RunError> {
    vacate(config)?;
    let settings = config.joining.as_ref().expect("the state is auto");
    let local_data = || LocalData {
        source: if settings.restore_from.is_some() { Source::Backup } else { Source::Empty },
        is_reading: false,
        has_old_data: former_dir(config).exists(),
        never_starts_empty: settings.never_starts_empty,
    };

    // A failed restore, or an admission that names no member, begins a new wait.
    let waiting = async {
        loop {
            let outcome = match joiner.wait(local_data).await? {
                Arrival::Admitted(admission) => join(admission.members),
                Arrival::Bootstrap(_) => bootstrap(config, joiner.visit_handler()).await?,
            };
            if let Some(outcome) = outcome {
                return Ok(outcome);
            }
        }
    };
    let waited = without_member(config, listeners, joiner, "has no data, and waits", waiting)?;
    waited.unwrap_or(Ok(Outcome::Stopped))
}

/// Waits until the member that has met `other_cluster` may start again. Returns false if a signal
/// has told the server to stop.
pub(in crate::member) fn stand_by(
    config: &Config,
    listeners: &Listeners,
    joiner: &Joiner,
    other_cluster: &OtherCluster,
) -> Result<bool, RunError> {
    let state = "keeps its data, and waits";
    let waiting = joiner.stand_by(other_cluster);
    Ok(without_member(config, listeners, joiner, state, waiting)?.is_some())
}

/// Answers visits and probes until `waiting` ends; `None` after a signal. `state` is what the
/// probes are told before the reason.
fn without_member<T>(
    config: &Config,
    listeners: &Listeners,
    joiner: &Joiner,
    state: &'static str,
    waiting: impl Future<Output = T>,
) -> Result<Option<T>, RunError> {
    let peer = listeners.peer.iter().map(|Listener { url, socket, .. }| {
        let secured = url.scheme() == Scheme::Https;
        socket.try_clone().map(|socket| PeerListener { socket: socket.into(), secured })
    });
    let peer = peer.collect::<Result<_, _>>()?;
    let visits = joiner.visits();

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = LocalSet::new().block_on(&runtime, async {
        let mut signals = Signals::open()?;

        // Dropping the set ends the tasks, which use copies of the sockets.
        let mut tasks = JoinSet::new();
        tasks.spawn_local(follow_file(config, joiner));
        for listener in
            [&listeners.client, &listeners.http, &listeners.metrics].into_iter().flatten()
        {
            if listener.url.socket_path().is_none() {
                let socket = TcpListener::from_std(listener.socket.try_clone()?.into())?;
                tasks.spawn_local(answer_probes(socket, Arc::clone(joiner.visit_handler()), state));
            }
        }

        tokio::select! {
            () = signals.stop() => Ok(None),
            Err(error) = visits.listen(peer) => Err(error.into()),
            outcome = waiting => Ok(Some(outcome)),
        }
    });

    // Does not wait for a lookup or a download.
    runtime.shutdown_background();
    outcome
}

/// Bootstraps the cluster. `None` if it needs a backup that could not be restored.
async fn bootstrap(config: &Config, handler: &VisitHandler) -> Result<Option<Outcome>, RunError> {
    let alone = bootstrap::alone(config, &handler.declaration())?;
    let settings = config.joining.clone().expect("the state is auto");

    if settings.restore_from.is_some() {
        handler.set_reason("it restores a backup".to_owned());
        let config = alone.clone();
        match TokioRuntime.compute(move || bootstrap::restore(&config, &settings)).await {
            Ok(Some(restored)) => {
                handler.journal().record(EventKind::Restore, restored);
                return Ok(Some(Outcome::Restored));
            }
            // There is no backup yet, and the cluster may start empty.
            Ok(None) => {}
            Err(error) => {
                tracing::error!(%error, "cannot start from --restore-from; trying again");
                // The error may say more than an anonymous probe should learn.
                handler.set_reason("a restore has failed; see its log".to_owned());
                tokio::time::sleep(RESTORE_PAUSE).await;
                return Ok(None);
            }
        }
    }

    let text = "all declared members are empty; bootstrapping a new cluster without data";
    handler.journal().record(EventKind::Bootstrap, text.to_owned());
    Ok(Some(Outcome::Bootstrap(start::first(&alone)?)))
}

/// Starts from the list of members in an admission; `None` if that names no member.
fn join(list: MemberList) -> Option<Outcome> {
    let start = Start::admitted(&list)?;
    let member = MemberId(start.member);
    let cluster = format!("{:x}", list.cluster);
    tracing::info!(%member, cluster, "joining an existing cluster");
    Some(Outcome::Admitted(start, list))
}

/// Stands in for the API. An orchestrator must see that the server lives and is not ready, and a
/// client must fail at once, so that it tries another member. Only HTTP/1 without TLS is answered.
async fn answer_probes(listener: TcpListener, handler: Arc<VisitHandler>, state: &'static str) {
    let mut probes = JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };

        // Finished probes make room. Beyond the limit, the connection is just closed.
        while probes.try_join_next().is_some() {}
        if probes.len() < PROBES_MAX {
            let answer = answer_probe(stream, Arc::clone(&handler), state);
            probes.spawn_local(tokio::time::timeout(PROBE_TIMEOUT, answer));
        }
    }
}

async fn answer_probe(
    mut stream: TcpStream,
    handler: Arc<VisitHandler>,
    state: &str,
) -> Option<()> {
    const TEXT: &str = "text/plain; charset=utf-8";
    let mut request = [0; 4096];
    let count = stream.read(&mut request).await.ok()?;
    let (status, kind, body) = match request[..count].strip_prefix(b"GET /")? {
        path if path.starts_with(b"livez") => ("200 OK", TEXT, "ok\n".to_owned()),
        path if path.starts_with(b"metrics") => ("200 OK", CONTENT_TYPE, metrics(&handler)),
        _ => {
            let reason = format!("this server {state}: {}\n", handler.reason());
            ("503 Service Unavailable", TEXT, reason)
        }
    };
    let head = format!("Content-Type: {kind}\r\nConnection: close");
    let response =
        format!("HTTP/1.1 {status}\r\n{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(response.as_bytes()).await.ok()
}

/// What the alerts need from a server without a member: that it has no leader, and what it has
/// seen.
fn metrics(handler: &VisitHandler) -> String {
    let mut exposition = Exposition::default();
    let help = "0, because this server runs no member.";
    exposition.family("etcd_server_has_leader", Kind::Gauge, help).sample(&[], 0);
    handler.journal().expose(&mut exposition);
    exposition.finish()
}
