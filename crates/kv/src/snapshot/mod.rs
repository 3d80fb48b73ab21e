//! Snapshot transfer.

pub(crate) mod chunk;
pub(crate) mod restore;
pub(crate) mod staging;
pub(crate) mod stream;
