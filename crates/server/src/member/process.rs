//! This server's part in the [life cycle](jangada_ops::life_cycle): what it finds in its
//! directories, and how it ends.

use futures_util::FutureExt;
use jangada::raw::{NodeError, StopReason};
use jangada_ops::audit::AuditLog;
use jangada_ops::joining::{ExitCause, IfRemoved, Joiner, StopCause, holds_data};
use jangada_ops::life_cycle::{self, DataDirectory, Ending, Found, LocalFiles, Phase, Server};
use jangada_ops::traces::Tracer;
use jangada_wal::Wal;

use super::{Reloader, RunError, has_data, joining, run_member};
use crate::config::{Config, ConfigError, Directories};

/// What outlives the members of a server.
pub(super) struct Process {
    pub(super) config: Config,
    pub(super) reloader: Reloader,
    pub(super) joiner: Joiner,
    pub(super) directory: DataDirectory,
    pub(super) audit_log: Option<AuditLog>,
    pub(super) tracer: Option<Tracer>,
    /// Keeps other processes out while the life cycle moves a member's files.
    locks: Option<Directories>,
    /// Why `--initial-cluster-file` could not be read after the last member has stopped.
    file_error: Option<ConfigError>,
}

/// Runs one member after another. If a member is removed or outdated while its server is still
/// declared, the server joins again as a new one.
pub(super) fn run_members(
    mut config: Config,
    reloader: Reloader,
    audit_log: Option<AuditLog>,
    tracer: Option<Tracer>,
) -> Result<(), RunError> {
    config.read_members_file()?;
    let joiner = joining::joiner(&config, audit_log.as_ref())?;
    let directory = config.directory(LocalFiles)?;
    let mut process = Process {
        config,
        reloader,
        joiner: joiner.clone(),
        directory: directory.clone(),
        audit_log,
        tracer,
        locks: None,
        file_error: None,
    };

    let life = life_cycle::live(&mut process, &joiner, &directory).now_or_never();
    match life.expect("each run blocks on runtimes of its own")? {
        None => tracing::info!("stopped"),
        Some(cause) => exit(cause)?,
    }
    process.file_error.map_or(Ok(()), |error| Err(error.into()))
}

impl Server for Process {
    type Error = RunError;

    fn look(&mut self) -> Result<Found, RunError> {
        self.locks = None;
        if has_data(&self.config)? {
            return Ok(Found::Member);
        }
        // With other flags than `auto`, an unused log belongs to the member that starts next.
        let Config { joining, wal_dir, .. } = &self.config;
        let has_files = self.config.member_dir().exists() || wal_dir.exists();
        Ok(if joining.is_some() && has_files { Found::Leftovers } else { Found::Nothing })
    }

    fn holds_data(&mut self) -> Result<bool, RunError> {
        let log = &self.locks.insert(self.config.open_directories()?).log;
        self.config.check_restored()?;
        // A store without its log may still be the last copy of a write.
        if Wal::exists(log)? { Ok(holds_data(log)?) } else { Ok(self.config.store_file().exists()) }
    }

    fn if_removed(&mut self) -> IfRemoved {
        // Only a server that is still declared moves its data, so an unreadable file moves none.
        self.file_error = self.config.read_members_file().err();
        let is_declared = self.file_error.is_none() && self.config.own().is_ok();
        if self.config.joining.is_some() && is_declared {
            IfRemoved::Rejoin
        } else {
            IfRemoved::Exit
        }
    }

    async fn run(&mut self, phase: Phase) -> Result<Ending, RunError> {
        self.locks = None;
        self.file_error = None;
        if let Phase::Blocked(blocker) = &phase {
            let (config, blocked) = (&self.config, (blocker, &self.directory));
            if !joining::wait_out(config, &config.listen()?, &self.joiner, blocked)? {
                return Ok(Ending::Signal);
            }
            self.config.read_members_file()?;
            return Ok(Ending::Again);
        }

        match run_member(self, &phase) {
            Ok(()) => Ok(Ending::Signal),
            Err(RunError::Node(error)) => Ok(Ending::Member(error.into())),
            Err(RunError::MustStop(stop_cause)) => Ok(Ending::Member(stop_cause.into())),
            Err(error) => Err(error),
        }
    }
}

/// The result of a server that ends with its member.
fn exit(cause: ExitCause) -> Result<(), RunError> {
    match RunError::from(cause) {
        // It has stopped as intended, so that is no error.
        error @ (RunError::Node(NodeError::Ended(StopReason::Removed(_)))
        | RunError::MustStop(StopCause::Removed(_))) => {
            tracing::info!("the member has been permanently removed from the cluster");
            eprintln!("jangada: {error}");
            Ok(())
        }
        error => Err(error),
    }
}
