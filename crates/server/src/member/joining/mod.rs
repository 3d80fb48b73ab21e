//! The server's part in members that join by themselves: its files and its sockets.
//! `jangada_ops::joining` makes the decisions.

mod founding;
mod newcomer;
mod vacate;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use jangada::net::newcomer::Credentials;
use jangada::net::{Security, is_secured};
use jangada_ops::joining::{Admission, Declaration, Declared, Occupant, Site};

pub(super) use founding::wait_until_shared;
pub(super) use newcomer::{Outcome, wait};
pub(super) use vacate::vacate;

use super::texts;
use crate::config::{Config, ConfigError, InitialCluster, Joining};

/// How long each step of a visit may take, and the whole of it with the lookup of the name.
const VISIT_TIMEOUT: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(6));

/// How often `--initial-cluster-file` is read.
const FILE_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest secret. Whoever answers at a declared address can try guesses at leisure.
const SECRET_BYTES_MIN: usize = 16;

/// The declared servers, over TCP. Clones share the declaration.
#[derive(Clone)]
pub(super) struct Servers {
    settings: Joining,
    declaration: Arc<Mutex<Declaration>>,
    credentials: Credentials,
}

impl Servers {
    /// `None` unless members join by themselves.
    pub(super) fn of(
        config: &Config,
        security: Arc<dyn Security>,
    ) -> Result<Option<Servers>, ConfigError> {
        let Some(settings) = config.joining.clone() else { return Ok(None) };
        let secret = settings.secret_file.as_ref().map(|path| {
            let problem = match std::fs::read(path) {
                Ok(secret) if secret.trim_ascii().len() >= SECRET_BYTES_MIN => return Ok(secret),
                Ok(_) => format!("has fewer than {SECRET_BYTES_MIN} bytes"),
                Err(error) => format!("cannot be read ({error})"),
            };
            let advice = "'openssl rand -hex 32' prints a secret";
            let problem = format!("{} {problem}; {advice}", path.display());
            Err(ConfigError::unusable("cluster-secret-file", &problem))
        });
        let credentials =
            Credentials::new(security, secret.transpose()?.unwrap_or_default().trim_ascii());
        let declaration = Arc::new(Mutex::new(declaration_of(&config.initial)));
        Ok(Some(Servers { settings, declaration, credentials }))
    }

    /// Follows the changes of `--initial-cluster-file`, until it is dropped. While the file is
    /// invalid, its last valid content counts.
    pub(super) async fn follow_file(self) {
        let Some(path) = &self.settings.members_file else { return };
        let mut is_invalid = false;
        loop {
            tokio::time::sleep(FILE_INTERVAL).await;
            let path = path.clone();
            let read = tokio::task::spawn_blocking(move || InitialCluster::read(&path, ""));
            let Ok(read) = read.await else { return };
            match (std::mem::replace(&mut is_invalid, read.is_err()), read) {
                (_, Ok(members)) => self.declare(declaration_of(&members)),
                (false, Err(error)) => tracing::error!(%error, "keeping the declared members"),
                (true, Err(_)) => {}
            }
        }
    }

    fn declare(&self, declaration: Declaration) {
        let mut known = self.declaration.lock().expect("nothing panics under the lock");
        if *known != declaration {
            let names: Vec<&str> =
                declaration.0.iter().map(|server| server.name.as_str()).collect();
            tracing::info!(members = names.join(","), "the declared members have changed");
            *known = declaration;
        }
    }
}

fn declaration_of(initial: &InitialCluster) -> Declaration {
    let members = initial.members.iter();
    let declared = members
        .map(|member| Declared { name: member.name.clone(), peer_urls: texts(&member.peer_urls) });
    Declaration(declared.collect())
}

impl Site for Servers {
    fn declaration(&self) -> Declaration {
        self.declaration.lock().expect("nothing panics under the lock").clone()
    }

    async fn visit(
        &self,
        server: &Declared,
        admission: Option<Admission>,
    ) -> Result<Occupant, String> {
        let mut problems = Vec::new();
        for url in &server.peer_urls {
            if self.settings.secret_file.is_none() && !is_secured(url) {
                problems.push(format!("{url} is not https, and there is no --cluster-secret-file"));
                continue;
            }
            let (credentials, address) = (self.credentials.clone(), url.clone());
            let admission = admission.clone();
            let visit = move || credentials.visit(&address, admission.as_ref(), VISIT_TIMEOUT.0);
            match tokio::time::timeout(VISIT_TIMEOUT.1, tokio::task::spawn_blocking(visit)).await {
                Ok(Ok(Ok(occupant))) => return Ok(occupant),
                Ok(Ok(Err(error))) if error.kind() != std::io::ErrorKind::WouldBlock => {
                    problems.push(format!("{url}: {error}"));
                }
                _ => problems.push(format!("{url} does not answer in time")),
            }
        }
        Err(problems.join("; "))
    }
}
