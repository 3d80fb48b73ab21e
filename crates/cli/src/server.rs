//! The server: runs one member with etcd's flags.

use std::ffi::OsString;
use std::io::{self, Write};

use jangada_server::config::{Config, ConfigError, FATAL_TARGET, Invocation, install_log};
use jangada_server::{Reloader, RunError};
use rustix::process::{Signal, getpid, kill_process};

use crate::failure::Failure;
use crate::output;
use crate::{allocator, discovery_service};

/// Set by a parent process that this member must not outlive, such as `jangada dev`. The parent
/// makes the member's standard input a pipe, and keeps the other end open.
pub(crate) const PARENT_VARIABLE: &str = "JANGADA_STOP_ON_STDIN_EOF";

/// What `jangada dev` and the servers say about a build with debug assertions, such as that of a
/// plain `cargo run`. Such a build is several times slower than a release.
pub(crate) const BUILD_NOTICE: Option<&str> = match cfg!(debug_assertions) {
    true => Some("this debug build is not for measurements or production; use --release"),
    false => None,
};

pub(crate) fn log_build_notice() {
    if let Some(notice) = BUILD_NOTICE {
        tracing::info!("{notice}");
    }
}

pub(crate) fn run(flags: Vec<OsString>) -> Result<(), Failure> {
    stop_with_parent()?;
    let config = match parse(&flags)? {
        Invocation::Print(text) => return Ok(output::stdout().write_all(text.as_bytes())?),
        Invocation::Serve(config) => config,
    };
    let _log = install_log(&config.log)?;
    let reloader = Reloader::default();
    reread_on_hangup(flags, reloader.clone())?;
    log_build_notice();
    allocator::start_returning_memory()?;
    serve(*config, reloader).inspect_err(|error| {
        tracing::error!(target: FATAL_TARGET, error = %error, "the member cannot run");
    })
}

fn parse(flags: &[OsString]) -> Result<Invocation, ConfigError> {
    // Variables that are not UTF-8 cannot be settings, whose names are ASCII.
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    Invocation::parse(flags.to_vec(), variables)
}

fn reread_on_hangup(flags: Vec<OsString>, reloader: Reloader) -> Result<(), Failure> {
    on_hangup(move || match parse(&flags) {
        Ok(Invocation::Serve(config)) => reloader.reload(&config),
        Ok(Invocation::Print(_)) => {}
        Err(error) => tracing::error!(%error, "cannot reread the settings; the former ones stay"),
    })
}

/// Calls `reread` for each SIGHUP.
pub(crate) fn on_hangup(reread: impl Fn() + Send + 'static) -> Result<(), Failure> {
    jangada_ops::on_hangup(reread)
        .map_err(|error| Failure::Failed(format!("SIGHUP cannot be handled: {error}")))
}

fn serve(mut config: Config, reloader: Reloader) -> Result<(), Failure> {
    let failure = |error| match error {
        RunError::Config(error) => error.into(),
        error => Failure::Failed(error.to_string()),
    };
    if let Some(service) = config.discovery_service.clone()
        && !jangada_server::has_data(&config).map_err(failure)?
    {
        let members = discovery_service::members(&config, service)?;
        config.set_initial_members(&members)?;
    }
    jangada_server::run(config, reloader).map_err(failure)
}

/// Sends SIGTERM to this process when its parent ends, if [`PARENT_VARIABLE`] is set.
///
/// A parent that is killed cannot stop its children. But the system closes the parent's end of the
/// pipe however the parent ends, so a thread waits for the end of standard input.
pub(crate) fn stop_with_parent() -> Result<(), Failure> {
    if std::env::var_os(PARENT_VARIABLE).is_none() {
        return Ok(());
    }

    let wait_for_parent = || {
        // After an error the parent cannot be watched any longer, so the member stops then too.
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        kill_process(getpid(), Signal::TERM).expect("a process may signal itself");
    };
    let thread = std::thread::Builder::new().name("parent".to_owned()).spawn(wait_for_parent);
    thread
        .map(drop)
        .map_err(|error| Failure::Failed(format!("the parent cannot be watched: {error}")))
}
