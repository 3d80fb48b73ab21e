//! The server's part in members that join automatically: its files and its sockets.
//! `jangada_ops::joining` makes the decisions.

mod bootstrap;
mod front;
mod waiting;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jangada_net::visit::Credentials;
use jangada_ops::TokioRuntime;
use jangada_ops::audit::AuditLog;
use jangada_ops::joining::{
    Declaration, Declared, Joiner, Journal, Policy, SECRET_BYTES_MIN, TcpVisitTransport,
    VisitHandler,
};

pub(super) use bootstrap::wait_until_shared;
pub use front::InitOffer;
pub(super) use waiting::{Outcome, wait, wait_out};

use super::{RunError, security, texts};
use crate::config::{Config, ConfigError, InitialCluster};

/// How often `--initial-cluster-file` is read.
const FILE_INTERVAL: Duration = Duration::from_secs(1);

/// Makes this server's part in joining. Unless members join automatically, it declares nobody, and
/// only keeps the server's events and the orders of `jangada init`.
pub(super) fn joiner(config: &Config, audit_log: Option<&AuditLog>) -> Result<Joiner, RunError> {
    let joins = config.joining.is_some();
    let security = joins.then(|| security::of_peers(config)).transpose()?;
    let secret = secret(config)?;
    let credentials = Credentials::new(security, &secret);
    let transport = TcpVisitTransport {
        credentials,
        needs_tls: secret.is_empty(),
        // The configuration is refused otherwise.
        admits_only_servers: joins,
    };

    let journal = Journal::new(audit_log.cloned());
    let handler = VisitHandler::new(config.name.clone(), Policy::default(), journal, TokioRuntime);
    if joins {
        handler.declare(declaration_of(&config.initial));
    }
    Ok(Joiner::new(Arc::new(handler), transport, TokioRuntime))
}

/// The cluster's secret, which is empty if there is none.
fn secret(config: &Config) -> Result<Vec<u8>, ConfigError> {
    let path = config.joining.as_ref().and_then(|settings| settings.secret_file.as_deref());
    Ok(path.map(read_secret).transpose()?.unwrap_or_default())
}

/// Reads `--cluster-secret-file`, and rejects a secret that is short enough to be guessed.
///
/// # Errors
/// The file cannot be read, or its secret is too short.
pub fn read_secret(path: &Path) -> Result<Vec<u8>, ConfigError> {
    let problem = match std::fs::read(path) {
        Ok(secret) if secret.trim_ascii().len() >= SECRET_BYTES_MIN => {
            return Ok(secret.trim_ascii().to_vec());
        }
        Ok(_) => format!("has fewer than {SECRET_BYTES_MIN} bytes"),
        Err(error) => format!("cannot be read ({error})"),
    };
    let advice = "'openssl rand -hex 32' prints a secret";
    let problem = format!("{} {problem}; {advice}", path.display());
    Err(ConfigError::unusable("cluster-secret-file", &problem))
}

/// The task that follows the changes of `--initial-cluster-file`, if there is one. While the file
/// is invalid, its last valid content counts.
pub(super) fn follow_file(config: &Config, joiner: &Joiner) -> impl Future<Output = ()> + use<> {
    let path = config.joining.as_ref().and_then(|settings| settings.members_file.clone());
    follow(path, Arc::clone(joiner.visit_handler()))
}

async fn follow(path: Option<PathBuf>, handler: Arc<VisitHandler>) {
    let Some(path) = path else { return };
    let mut was_invalid = false;
    loop {
        let path = path.clone();
        let read = tokio::task::spawn_blocking(move || InitialCluster::read(&path, ""));
        let Ok(read) = read.await else { return };

        match &read {
            Ok(initial) => {
                let has_changed = handler.declare(declaration_of(initial));
                if has_changed {
                    let names: Vec<&str> =
                        initial.members.iter().map(|member| &*member.name).collect();
                    tracing::info!(members = names.join(","), "the declared members have changed");
                }
            }
            // The error is logged once, and not at every reading.
            Err(_) if was_invalid => {}
            Err(error) => tracing::error!(%error, "keeping the declared members"),
        }
        was_invalid = read.is_err();
        tokio::time::sleep(FILE_INTERVAL).await;
    }
}

fn declaration_of(initial: &InitialCluster) -> Declaration {
    let declared = initial.members.iter().map(|member| Declared {
        name: member.name.clone(),
        peer_urls: texts(&member.peer_urls),
        ..Declared::default()
    });
    Declaration(declared.collect())
}
