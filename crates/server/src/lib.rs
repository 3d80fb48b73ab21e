//! A member of the key-value store: etcd's flags, start, stop and restore.
//!
//! A server starts in [`run`]. The package `jangada-etcd` serves its requests.

pub mod config;
pub mod etcd_file;
mod member;

pub use member::{
    FormerMember, InitOffer, Reloader, Restoration, Restored, RunError, StoppedMember, has_data,
    read_secret, restore, run,
};
