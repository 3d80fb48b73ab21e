//! The commands that call a cluster, read a log or run simulations.

pub(crate) mod advice;
pub(crate) mod alarm;
pub(crate) mod auth;
#[cfg(feature = "lab")]
pub(crate) mod bench;
pub(crate) mod cert;
pub(crate) mod check;
pub(crate) mod completion;
pub(crate) mod endpoint;
pub(crate) mod gateway;
pub(crate) mod kv;
pub(crate) mod leader;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod log;
pub(crate) mod member;
pub(crate) mod migrate;
pub(crate) mod mirror;
#[cfg(any(not(feature = "lab"), test))]
pub(crate) mod not_built;
#[cfg(feature = "lab")]
pub(crate) mod play;
pub(crate) mod role;
#[cfg(feature = "lab")]
pub(crate) mod sim;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod support;
pub(crate) mod txn;
pub(crate) mod txn_text;
pub(crate) mod ui;
pub(crate) mod user;
pub(crate) mod version;
pub(crate) mod watch;
