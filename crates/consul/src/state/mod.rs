//! The records below `/consul/`, and what each write does to them.
//!
//! Invariants, which hold after each transaction:
//! 1. A key's holder is a session that exists, and the key is listed among those that it holds.
//! 2. A session's checks exist, and none is critical.
//! 3. An instance has a node, and a check has its instance or its node. Both are in its index.
//! 4. A write that changes nothing writes nothing, and so wakes no query.

pub(crate) mod catalog;
pub(crate) mod kv;
pub(crate) mod paths;
pub(crate) mod records;
pub(crate) mod sessions;
pub(crate) mod timers;
