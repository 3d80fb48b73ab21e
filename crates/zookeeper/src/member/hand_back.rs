//! Lets `--hand-back` ask the server that runs on the same folder.
//!
//! Ending the service takes the highest permission, and most ensembles have no super user. So the
//! proof is access to the server's folder. The command locks the file `hand-back` in it, and the
//! server writes its progress there. The request lasts as long as the lock, so a command that was
//! interrupted leaves nothing behind that could close the tree later.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use jangada::NodeId;
use jangada_ops::joining::TcpVisitTransport;
use jangada_ops::membership::Connection;
use jangada_ops::{Cluster, Runtime, TokioRuntime};
use serde::{Deserialize, Serialize};

use super::moving::Mover;
use super::{RunError, server_of};
use crate::config::Config;
use crate::ensemble::ServerId;
use crate::import::LocalFiles;

/// How often each side looks at the file.
const INTERVAL: Duration = Duration::from_millis(250);

/// How long the command waits for the server's first answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long it then waits for progress. A server writes some gigabytes in that time.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// How far the way back to ZooKeeper has come.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HandBack {
    /// The server has not answered.
    Asked,
    /// It cannot hand its tree back, for this reason. Clients are still served.
    Refused(String),
    /// It is trying to close the tree.
    Closing,
    /// No server takes writes any more.
    Closed {
        /// The servers on which ZooKeeper can start.
        ready: Vec<ServerId>,
        /// The other servers of the ensemble.
        waiting: Vec<ServerId>,
        /// Whether a member runs on any of those.
        is_under_way: bool,
    },
}

fn path_of(config: &Config) -> PathBuf {
    config.log_dir.join("jangada/hand-back")
}

/// Makes the ensemble of the server that runs with `config` stop all writes, and prepare
/// ZooKeeper's directories. Passes each step to `report`, and returns the last one once all servers
/// are ready or nothing more happens. It is safe to repeat.
///
/// # Errors
/// No member has run on the directory, or the caller may not write to it.
pub fn hand_back(config: &Config, mut report: impl FnMut(&HandBack)) -> Result<HandBack, RunError> {
    let path = path_of(config);
    let lock = || -> io::Result<File> {
        let file = File::options().write(true).open(&path)?;
        file.lock()?;
        // The answer to an earlier request must not be taken for this one's.
        file.set_len(0)?;
        Ok(file)
    };
    let _lock = lock().map_err(|error| RunError::Folder {
        path: path.clone(),
        problem: format!(
            "{error}; run this beside a server that serves, and as its user; if version-2 is still \
             a directory on all servers, nothing has moved, and you can simply start ZooKeeper"
        ),
    })?;

    // The lock is the request. Follow what the server writes into the file.
    let mut last = HandBack::Asked;
    let mut deadline = Instant::now() + ANSWER_TIMEOUT;
    loop {
        std::thread::sleep(INTERVAL);
        // A file that does not parse is skipped: the server may be in the middle of a write.
        let read = serde_json::from_slice::<HandBack>(&fs::read(&path)?);
        if let Ok(next) = read
            && next != last
        {
            report(&next);
            last = next;
            deadline = Instant::now() + PROGRESS_TIMEOUT;
        }

        let is_final = match &last {
            HandBack::Refused(_) => true,
            HandBack::Closed { is_under_way, .. } => !is_under_way,
            HandBack::Asked | HandBack::Closing => false,
        };
        if is_final || Instant::now() >= deadline {
            return Ok(last);
        }
    }
}

/// The server's side of the file.
pub(crate) struct Requests<'a> {
    mover: &'a Mover<'a, LocalFiles, TcpVisitTransport, TokioRuntime>,
    path: PathBuf,
}

impl<'a> Requests<'a> {
    /// Creates the file, so that it belongs to the server's user.
    pub(crate) fn open(
        config: &Config,
        mover: &'a Mover<'a, LocalFiles, TcpVisitTransport, TokioRuntime>,
    ) -> Requests<'a> {
        let path = path_of(config);
        if let Err(error) = File::create(&path) {
            tracing::warn!(%error, path = %path.display(), "--hand-back cannot reach this server");
        }
        Requests { mover, path }
    }

    /// Closes the tree on request. Completes once any server has done so.
    pub(crate) async fn serve_until_closed(&self) -> i64 {
        loop {
            tokio::select! {
                zxid = self.mover.closed() => return zxid,
                () = self.asked() => {}
            }
            self.answer(&HandBack::Closing).await;
            if let Err(error) = self.mover.close().await {
                self.answer(&HandBack::Refused(error.to_string())).await;
            }
        }
    }

    /// Tells whoever asks which servers are ready. Never returns.
    pub(crate) async fn report(&self) {
        loop {
            self.asked().await;
            let (ready, waiting): (_, Vec<_>) = self.mover.with_state(|state| {
                let servers = &state.ensemble().servers;
                // The ensemble of a standalone server lists nobody.
                let standalone =
                    if servers.is_empty() { Some(self.mover.servers.own) } else { None };
                let all = servers.keys().copied().chain(standalone);
                all.partition(|server| state.handed_back().contains(server))
            });
            let is_under_way = self.mover.member.members().iter().any(|member| {
                member.connection != Connection::None
                    && waiting.contains(&server_of(NodeId(member.id)))
            });
            self.answer(&HandBack::Closed { ready, waiting, is_under_way }).await;
        }
    }

    /// Returns once the command holds the lock on the file.
    async fn asked(&self) {
        loop {
            TokioRuntime.pause(INTERVAL).await;
            let path = self.path.clone();
            let probe = move || File::open(path).map(|file| file.try_lock_shared());
            if let Ok(Err(TryLockError::WouldBlock)) = TokioRuntime.compute(probe).await {
                return;
            }
        }
    }

    async fn answer(&self, progress: &HandBack) {
        let path = self.path.clone();
        let text = serde_json::to_vec(progress);
        if let Err(error) = TokioRuntime.compute(move || fs::write(path, text?)).await {
            tracing::warn!(%error, "cannot answer --hand-back");
        }
    }
}
