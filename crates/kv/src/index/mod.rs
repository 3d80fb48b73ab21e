//! The keys and their versions in memory.
//!
//! `mvcc_index.rs` is the ordered map, and `key_index.rs` one key in it, also called a *record*.
//! The other files make the map small (`cold_fields.rs`), fast to search (`hints.rs`) and fast to
//! load at a start (`block.rs`, `bulk.rs`, `lazy_keys.rs`). `footprint.rs` estimates its memory.

pub(crate) mod block;
pub(crate) mod bulk;
mod cold_fields;
pub(crate) mod footprint;
mod hints;
pub(crate) mod key_index;
mod lazy_keys;
pub(crate) mod mvcc_index;
pub(crate) mod visits;
