//! The commands that call a cluster or read a log.

pub(crate) mod advice;
pub(crate) mod alarm;
pub(crate) mod auth;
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
pub(crate) mod role;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod support;
pub(crate) mod txn;
pub(crate) mod txn_text;
pub(crate) mod ui;
pub(crate) mod user;
pub(crate) mod version;
pub(crate) mod watch;
