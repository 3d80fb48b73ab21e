//! A server without data waits until a leader admits it, or until it may found the cluster.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use jangada::net::{MemberList, PeerListener};
use jangada_ops::joining::{Admission, Newcomer, Site, may_found};
use jangada_ops::{Runtime, TokioRuntime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinSet, LocalSet};

use super::vacate::{former_dir, vacate};
use super::{Servers, founding};
use crate::config::{Config, Listener, Listeners, MemberId, Scheme};
use crate::member::signals::Signals;
use crate::member::start::Start;
use crate::member::{RunError, security};

/// The pause between two looks at the declared servers.
const CENSUS_INTERVAL: Duration = Duration::from_millis(250);

/// The pause after a failed restore, which may have downloaded a large backup.
const RESTORE_PAUSE: Duration = Duration::from_secs(10);

/// The reason for the wait is logged at these intervals: at the first if it has changed, and
/// otherwise at the second. At an ordinary start it changes several times in a second.
const LOG_INTERVAL: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));

/// How long a probe may take to send its request, and how many may do so at a time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBES_MAX: usize = 64;

/// How the wait of a newcomer ends.
pub(in crate::member) enum Outcome {
    /// It is a new learner of an existing cluster, which has these members.
    Admitted(Start, MemberList),
    /// It founds an empty cluster, as its only member.
    Founds(Start),
    /// It has restored a backup into its data directory, as the only member of a new cluster.
    Restored,
    /// A signal has told it to stop.
    Stopped,
}

/// Why the server waits, for the probes and the log.
#[derive(Default)]
struct Reason {
    text: String,
    logged: Option<(Instant, String)>,
}

impl Reason {
    fn set(&mut self, text: String) {
        let is_due = self.logged.as_ref().is_none_or(|(at, logged)| {
            at.elapsed() >= if *logged == text { LOG_INTERVAL.1 } else { LOG_INTERVAL.0 }
        });
        if is_due {
            tracing::warn!(reason = text, "this server has no data, and waits");
            self.logged = Some((Instant::now(), text.clone()));
        }
        self.text = text;
    }
}

/// Waits as a newcomer. The `listeners` stay open for the member that follows.
pub(in crate::member) fn wait(config: &Config, listeners: &Listeners) -> Result<Outcome, RunError> {
    let servers = &Servers::of(config, security::of_peers(config)?)?.expect("the state is auto");
    vacate(config)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = LocalSet::new().block_on(&runtime, async {
        let mut signals = Signals::open()?;
        let reason = Rc::new(RefCell::new(Reason::default()));
        let mut tasks = JoinSet::new();
        tasks.spawn_local(servers.clone().follow_file());
        for listener in
            [&listeners.client, &listeners.http, &listeners.metrics].into_iter().flatten()
        {
            if listener.url.socket_path().is_none() {
                let socket = TcpListener::from_std(listener.socket.try_clone()?.into())?;
                tasks.spawn_local(answer_probes(socket, Rc::clone(&reason)));
            }
        }
        let waiter = Waiter { config, servers, peer: &listeners.peer, reason: &reason };
        tokio::select! {
            () = signals.stop() => Ok(Outcome::Stopped),
            outcome = waiter.run() => outcome,
        }
    });
    // Does not wait for a lookup or a download.
    runtime.shutdown_background();
    outcome
}

struct Waiter<'a> {
    config: &'a Config,
    servers: &'a Servers,
    peer: &'a [Listener],
    reason: &'a RefCell<Reason>,
}

impl Waiter<'_> {
    async fn run(&self) -> Result<Outcome, RunError> {
        loop {
            // Each attempt has a ticket of its own, so that a late admission for the last is void.
            let mut random = [0; 8];
            TokioRuntime.draw_secret(&mut random)?;
            let ticket = u64::from_le_bytes(random).max(1);
            let outcome = tokio::select! {
                admission = self.wait_for_admission(ticket) => join(admission?.members),
                () = self.wait_to_found(ticket) => self.found().await?,
            };
            if let Some(outcome) = outcome {
                return Ok(outcome);
            }
        }
    }

    async fn wait_for_admission(&self, ticket: u64) -> io::Result<Admission> {
        let listeners = self.peer.iter().map(|Listener { url, socket, .. }| {
            let secured = url.scheme() == Scheme::Https;
            socket.try_clone().map(|socket| PeerListener { socket: socket.into(), secured })
        });
        let (servers, name) = (self.servers.clone(), self.config.name.clone());
        let former = former_dir(self.config);
        let introduce = move || {
            let (declaration, has_old_data) = (servers.declaration(), former.exists());
            let urls = declaration.named(&name).map(|own| own.peer_urls.clone());
            let own = Newcomer { ticket, declaration: declaration.digest(), has_old_data };
            (own, urls.unwrap_or_default())
        };
        let listeners = listeners.collect::<io::Result<_>>()?;
        self.servers.credentials.wait_for_admission(listeners, introduce).await
    }

    async fn wait_to_found(&self, ticket: u64) {
        loop {
            let has_old_data = former_dir(self.config).exists();
            let own = Newcomer { ticket, declaration: 0, has_old_data };
            let Err(obstacle) = may_found(self.servers, &self.config.name, own).await else {
                return;
            };
            self.reason.borrow_mut().set(obstacle.to_string());
            tokio::time::sleep(CENSUS_INTERVAL).await;
        }
    }

    /// Founds the cluster. `None` if its backup could not be restored.
    async fn found(&self) -> Result<Option<Outcome>, RunError> {
        let alone = founding::alone(self.config, &self.servers.declaration())?;
        if self.servers.settings.restore_from.is_some() {
            self.reason.borrow_mut().text = "it restores a backup".to_owned();
            let (config, settings) = (alone.clone(), self.servers.settings.clone());
            match TokioRuntime.compute(move || founding::restore(&config, &settings)).await {
                Ok(true) => return Ok(Some(Outcome::Restored)),
                Ok(false) => {}
                Err(error) => {
                    tracing::error!(%error, "cannot start from --restore-from; trying again");
                    // The error may say more than an anonymous probe should learn.
                    self.reason.borrow_mut().text = "a restore has failed; see its log".to_owned();
                    tokio::time::sleep(RESTORE_PAUSE).await;
                    return Ok(None);
                }
            }
        }
        tracing::info!("all declared members are empty; founding a new cluster");
        Ok(Some(Outcome::Founds(Start::first(&alone)?)))
    }
}

/// Starts from the list of members in an admission; `None` if that names no member.
fn join(list: MemberList) -> Option<Outcome> {
    let id = list.member?;
    let start = Start::admitted(id, &list)?;
    let (member, cluster) = (MemberId(id.0), format!("{:x}", list.cluster));
    tracing::info!(%member, cluster, "joining an existing cluster");
    Some(Outcome::Admitted(start, list))
}

/// Stands in for the API. An orchestrator must see that the server lives and is not ready, and a
/// client must fail at once, so that it tries another member. Only HTTP/1 without TLS is answered.
async fn answer_probes(listener: TcpListener, reason: Rc<RefCell<Reason>>) {
    let mut probes = JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(CENSUS_INTERVAL).await;
            continue;
        };
        while probes.try_join_next().is_some() {}
        if probes.len() < PROBES_MAX {
            let answer = answer_probe(stream, reason.borrow().text.clone());
            probes.spawn_local(tokio::time::timeout(PROBE_TIMEOUT, answer));
        }
    }
}

async fn answer_probe(mut stream: TcpStream, reason: String) -> Option<()> {
    let mut request = [0; 4096];
    let count = stream.read(&mut request).await.ok()?;
    let (status, body) = match request[..count].strip_prefix(b"GET /")? {
        path if path.starts_with(b"livez") => ("200 OK", "ok\n".to_owned()),
        _ => ("503 Service Unavailable", format!("this server has no data, and waits: {reason}\n")),
    };
    let head = "Content-Type: text/plain; charset=utf-8\r\nConnection: close";
    let response =
        format!("HTTP/1.1 {status}\r\n{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(response.as_bytes()).await.ok()
}
