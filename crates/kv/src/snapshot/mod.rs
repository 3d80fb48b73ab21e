//! Transfers one member's state to another, as a stream of chunks that can resume after a break.

pub(crate) mod chunk;
pub(crate) mod restore;
pub(crate) mod staging;
pub(crate) mod stream;
