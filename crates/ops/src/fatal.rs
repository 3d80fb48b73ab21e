//! Stops the process when it cannot go on safely.

/// Target of events logged as "fatal", which start scripts wait for. `tracing` has no such level.
pub const FATAL_TARGET: &str = "jangada::fatal";

/// Logs the error and aborts the process, before a violated invariant or a broken disk can do harm.
pub fn broken<T>(error: &dyn std::fmt::Display) -> T {
    tracing::error!(target: FATAL_TARGET, "{error}");
    eprintln!("jangada: {error}");
    std::process::abort()
}
