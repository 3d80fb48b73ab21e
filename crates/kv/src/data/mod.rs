//! Data types, their encoding, and stateless checks.

pub(crate) mod api;
pub(crate) mod auth;
pub(crate) mod command;
pub(crate) mod deferred;
pub(crate) mod deletions;
pub(crate) mod interval;
pub(crate) mod lease;
pub(crate) mod prefix_quota;
pub(crate) mod quota;
pub(crate) mod reply;
pub(crate) mod row;
pub(crate) mod standby;
pub(crate) mod validate;
pub(crate) mod versions;
