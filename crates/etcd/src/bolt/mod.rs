//! The file format of bbolt, etcd's storage engine, as far as snapshots need it.
//!
//! [`plan`] and [`write()`] create a file, and [`Reader`] reads an untrusted one.
//!
//! `docs/internals/snapshot-file.md` describes the format. All numbers are little-endian.

mod format;
mod read;
#[cfg(test)]
mod tests;
mod write;

pub use format::PAGE_BYTES;
pub use read::{Item, ReadError, Reader, Source, WalkError, has_magic};
pub use write::{Content, Plan, plan, write};
