//! The keys and their versions in memory.

pub(crate) mod block;
pub(crate) mod bulk;
mod cold_fields;
mod hints;
pub(crate) mod key_index;
mod lazy_keys;
pub(crate) mod mvcc_index;
