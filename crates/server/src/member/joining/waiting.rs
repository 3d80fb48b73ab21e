//! What a server does while it runs no member. One without data waits until a leader admits it, or
//! until it may bootstrap the cluster. One that has met a split brain waits for its operator.

use std::sync::Arc;
use std::time::Duration;

use jangada_listen::Server;
use jangada_net::{MemberList, PeerListener};
use jangada_ops::backup::BackupAnswer;
use jangada_ops::joining::{
    Arrival, EventKind, Joiner, LocalData, Source, Start, VisitHandler, answer_init_file,
};
use jangada_ops::life_cycle::{Blocker, DataDirectory, FileSystem, LocalFiles};
use jangada_ops::{Runtime, Signals, TokioRuntime};
use tokio::task::{JoinSet, LocalSet};

use super::front::WaitingFront;
use super::{bootstrap, follow_file, secret};
use crate::config::{Config, Joining, Listener, Listeners, MemberId, Scheme};
use crate::member::{RunError, backups, security, serve, start};

/// The pause after a failed restore, which may have downloaded a large backup.
const RESTORE_PAUSE: Duration = Duration::from_secs(10);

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
    directory: &DataDirectory,
) -> Result<Outcome, RunError> {
    directory.clear_staging()?;
    // `jangada init --data-dir` needs the directory. If that cannot be made, the member says why.
    let _ = LocalFiles.create_private_folder(&config.data_dir);
    let witness = backups::witness(config)?;
    let local_data = || LocalData {
        source: source(config, witness.answer()),
        has_old_data: directory.has_former(),
        backups: witness.answer(),
        ..LocalData::default()
    };

    // A failed restore, or an admission that names no member, begins a new wait.
    let arriving = async {
        loop {
            let outcome = match joiner.wait(local_data).await? {
                Arrival::Admitted(admission) => join(admission.members),
                Arrival::Bootstrap(census) => {
                    bootstrap(config, joiner.visit_handler(), census.source()).await?
                }
            };
            if let Some(outcome) = outcome {
                return Ok(outcome);
            }
        }
    };
    let waiting = async {
        tokio::select! {
            outcome = arriving => outcome,
            never = witness.ask() => match never {},
        }
    };
    let waited = without_member(config, listeners, joiner, "has no data, and waits", waiting)?;
    waited.unwrap_or(Ok(Outcome::Stopped))
}

/// What this server could begin a cluster with. At a first start, the location of its own backups
/// has none yet. Any other location without a backup is more likely a typing error, so a restore
/// from there is tried, and fails.
fn source(config: &Config, backups: BackupAnswer) -> Source {
    let Some(Joining { restore_from: Some(location), is_standby, .. }) = &config.joining else {
        return Source::Empty;
    };
    let is_own = config.backup.as_ref().is_some_and(|backup| backup.location == *location);
    let may_be_first_start = is_own && !is_standby && backups != BackupAnswer::Found;
    if may_be_first_start { Source::Empty } else { Source::Backup }
}

/// Waits until a member that is blocked may start again. Returns false if a signal has told the
/// server to stop.
pub(in crate::member) fn wait_out(
    config: &Config,
    listeners: &Listeners,
    joiner: &Joiner,
    (blocker, directory): (&Blocker, &DataDirectory),
) -> Result<bool, RunError> {
    let waiting = joiner.wait_out(blocker, directory);
    Ok(without_member(config, listeners, joiner, "keeps its data, and waits", waiting)?.is_some())
}

/// Answers visits, probes and orders until `waiting` ends; `None` after a signal. `state` is what
/// the probes are told before the reason.
fn without_member<T>(
    config: &Config,
    listeners: &Listeners,
    joiner: &Joiner,
    state: &'static str,
    waiting: impl Future<Output = T>,
) -> Result<Option<T>, RunError> {
    // Only servers that join automatically can tell who a visitor is.
    let peer = listeners.peer.iter().filter(|_| config.joining.is_some());
    let peer = peer.map(|Listener { url, socket, .. }| {
        let secured = url.scheme() == Scheme::Https;
        socket.try_clone().map(|socket| PeerListener { socket: socket.into(), secured })
    });
    let peer = peer.collect::<Result<_, _>>()?;
    let visits = joiner.visits();
    let handler = joiner.visit_handler();
    let front = WaitingFront::new(Arc::clone(handler), state, &secret(config)?, &config.browsers);
    let acceptor = security::of_http1_clients(config)?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = LocalSet::new().block_on(&runtime, async {
        let mut signals = Signals::open()?;

        // All of these end with the runtime, and use copies of the sockets.
        let mut tasks = JoinSet::new();
        tasks.spawn_local(follow_file(config, joiner));
        tasks.spawn_local(answer_init_file(config.data_dir.clone(), Arc::clone(handler)));
        let mut clients = Server::new(runtime.handle().clone());
        for listener in
            [&listeners.client, &listeners.http, &listeners.metrics].into_iter().flatten()
        {
            let security = serve::security_for(listener, acceptor.clone());
            clients.listen(front.clone(), listener.socket.try_clone()?, security)?;
        }

        tokio::select! {
            () = signals.stop() => Ok(None),
            Err(error) = visits.listen(peer) => Err(error.into()),
            outcome = waiting => Ok(Some(outcome)),
        }
    });

    // Does not wait for a lookup, a download or a share that hangs.
    runtime.shutdown_background();
    outcome
}

/// Bootstraps the cluster from `source`. `None` if that is a backup that could not be restored.
async fn bootstrap(
    config: &Config,
    handler: &VisitHandler,
    source: Source,
) -> Result<Option<Outcome>, RunError> {
    let alone = bootstrap::alone(config, &handler.declaration())?;
    if source == Source::Empty {
        let text = "all declared members are empty; bootstrapping a new cluster without data";
        handler.journal().record(EventKind::Bootstrap, text.to_owned());
        handler.set_began_empty();
        return Ok(Some(Outcome::Bootstrap(start::first(&alone)?)));
    }

    handler.set_reason("it restores a backup".to_owned());
    let settings = config.joining.clone().expect("the state is auto");
    match TokioRuntime.compute(move || bootstrap::restore(&alone, &settings)).await {
        Ok(restored) => {
            handler.journal().record(EventKind::Restore, restored);
            Ok(Some(Outcome::Restored))
        }
        Err(error) => {
            tracing::error!(%error, "cannot start from --restore-from; trying again");
            // The error may say more than an anonymous probe should learn.
            handler.set_reason("a restore has failed; see its log".to_owned());
            tokio::time::sleep(RESTORE_PAUSE).await;
            Ok(None)
        }
    }
}

/// Starts from the list of members in an admission; `None` if that names no member.
fn join(list: MemberList) -> Option<Outcome> {
    let start = Start::admitted(&list)?;
    let member = MemberId(start.member);
    let cluster = format!("{:x}", list.cluster);
    tracing::info!(%member, cluster, "joining an existing cluster");
    Some(Outcome::Admitted(start, list))
}
