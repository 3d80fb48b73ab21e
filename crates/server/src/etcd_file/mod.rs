//! Reads etcd's snapshot files and its log (`docs/internals/snapshot-file.md`).

pub(crate) mod file;
mod import;
pub(crate) mod log;
mod status;

pub use file::SnapshotFileError;
pub use import::import_rows;
pub use status::{SnapshotStatus, count_existing_keys, status};
