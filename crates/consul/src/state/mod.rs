//! Defines the records below `/consul/`, and how each write changes them.
//!
//! Invariants, which hold after each transaction:
//! 1. The holder of a locked key is a session that exists, and `held/` lists the key for that
//!    session.
//! 2. A session's checks exist, and none is critical.
//! 3. An instance's node exists, and so does a check's instance or node. Each instance and each
//!    check is in its node's index.
//! 4. A request that changes nothing writes nothing, and so wakes no query.

pub(crate) mod agents;
pub(crate) mod catalog;
pub(crate) mod kv;
pub(crate) mod paths;
pub(crate) mod records;
pub(crate) mod removals;
pub(crate) mod sessions;
pub(crate) mod timers;
