//! Operates a member of a Raft cluster, whatever its state machine and its clients' protocol.
//!
//! The library `jangada` replicates commands. A server also has to tell its operator what is wrong,
//! survive a full disk, and refuse a membership change that would cost the quorum. This crate does
//! that once for all protocols.
//!
//! - [`LocalMember`] wraps the library's handle. Request handlers use it through [`Cluster`] and
//!   [`Runtime`], so that tests can replace it.
//! - [`Application`] is all that this crate knows of the replicated state.
//! - [`cluster_tasks`] and [`LeaderCallRouter`] are the tasks that take part in decisions, and so
//!   also run in the simulator. [`spawn_monitors`] starts those that measure and log.
//! - [`joining`] bootstraps, repairs and resizes a cluster whose servers only declare its members.
//! - [`life_cycle`] runs one member after another, and moves their files.
//! - [`backup`] stores, verifies and prunes backups.
//! - [`audit`] writes the lines in which a front says who has changed what, and [`traces`] sends
//!   where the time of its calls goes.
//!
//! Metrics and log lines have etcd's names where etcd has them, so that existing dashboards and
//! alerts work.

mod application;
pub mod audit;
pub mod backup;
mod cluster;
mod directory;
mod duration;
mod errors;
pub mod events;
mod fatal;
mod handover;
pub mod health;
mod ids;
pub mod joining;
mod journal;
mod leader_calls;
pub mod life_cycle;
mod member;
pub mod membership;
mod metrics;
mod monitors;
pub mod names;
pub mod overview;
pub mod prometheus;
pub mod revisions;
mod runtime;
mod signals;
mod slow;
pub mod timestamp;
pub mod traces;
mod url;

pub use application::{Application, Published, Usage};
pub use cluster::{Cluster, Startup, Status};
pub use duration::parse_duration;
pub use errors::{MembershipError, RequestError};
pub use fatal::{FATAL_TARGET, broken};
pub use handover::{Handover, Remainder, TAG_HANDOVER};
pub use ids::{ClusterId, MemberId};
pub use leader_calls::{BackgroundTask, LeaderCallRouter, Spawn};
pub use member::{LocalMember, LocalMemberOptions, cluster_tasks};
pub use metrics::{Metrics, variables};
pub use monitors::{Monitored, save_last_events, spawn_monitors};
pub use runtime::{Runtime, TokioRuntime};
pub use signals::{Signals, on_hangup};
pub use slow::{RecentCall, SlowCall, SlowRequests};
pub use url::{Scheme, Url, UrlError};
