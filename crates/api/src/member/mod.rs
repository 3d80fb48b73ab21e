//! The member behind the API, and its background tasks.

mod certificates;
mod checks;
mod clock;
mod directories;
mod disks;
mod lessor_driver;
mod local_member;
mod membership_log;
mod monitors;
mod probe;
mod quorum;
mod reporter;
mod reports;
mod scrub;
mod slow_disk;
mod space;
mod transfers;

pub use lessor_driver::{BackgroundTask, LessorDriver};
pub use local_member::{LocalMember, LocalMemberOptions, Timer, TokioTimer};
pub use monitors::{Monitored, spawn_monitors};
pub use space::{Space, SpaceObservation};

/// Target of events logged as "fatal", which start scripts wait for. `tracing` has no such level.
pub const FATAL_TARGET: &str = "jangada::fatal";

/// Logs the error and aborts the process, before a violated invariant or a broken disk can do harm.
pub fn broken<T>(error: &dyn std::fmt::Display) -> T {
    tracing::error!(target: FATAL_TARGET, "{error}");
    eprintln!("jangada: {error}");
    std::process::abort()
}
