//! The server: runs one member with etcd's flags.

use std::ffi::OsString;
use std::io::{self, Write};

use jangada_server::RunError;
use jangada_server::config::{Config, FATAL_TARGET, Invocation, install_log};
use rustix::process::{Pid, Signal};

use crate::failure::Failure;
use crate::{allocator, discovery_service};

/// Set by `jangada dev`: the ID of the parent process, which this member must not outlive.
pub(crate) const PARENT_VARIABLE: &str = "JANGADA_DEV_PARENT";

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
    // Variables that are not UTF-8 cannot be settings, whose names are ASCII.
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let config = match Invocation::parse(flags, variables)? {
        Invocation::Print(text) => return Ok(io::stdout().lock().write_all(text.as_bytes())?),
        Invocation::Serve(config) => config,
    };
    let _log = install_log(&config.log)?;
    log_build_notice();
    allocator::start_returning_memory()?;
    serve(*config).inspect_err(|error| {
        tracing::error!(target: FATAL_TARGET, error = %error, "the member cannot run");
    })
}

fn serve(mut config: Config) -> Result<(), Failure> {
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
    jangada_server::run(config).map_err(failure)
}

/// Requests SIGTERM for this process when its parent ends.
pub(crate) fn stop_with_parent() -> Result<(), Failure> {
    let Some(parent) = std::env::var_os(PARENT_VARIABLE) else { return Ok(()) };
    rustix::process::set_parent_process_death_signal(Some(Signal::TERM))
        .map_err(|error| Failure::Failed(format!("the parent cannot be watched: {error}")))?;
    // The parent may have ended before the request.
    let now = rustix::process::getppid().map(Pid::as_raw_nonzero);
    let expected = parent.to_str().and_then(|parent| parent.parse().ok());
    if now == expected {
        return Ok(());
    }
    Err(Failure::Failed(format!(
        "the process that {PARENT_VARIABLE} names is not this one's parent; remove the variable to \
         run a member by itself"
    )))
}
