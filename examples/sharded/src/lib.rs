//! A key-value store whose keys are divided into *ranges*, each of which is a Raft group.
//!
//! Ranges split when they grow, and move to the hosts that have the least to do. The library
//! `jangada` carries out splits and moves; this crate decides what to split or move, and finds the
//! range of a key. `README.md` is the guide. The modules, in reading order:
//!
//! - [`range`] is the state machine of a range, which [`disk`] keeps in redb and [`memory`] in a
//!   map.
//! - [`directory`] is the state machine of the root group: what is known of ranges and hosts.
//! - [`router`] takes a request to its range, or names the host to ask instead.
//! - [`balancer`] decides on splits and moves.
//! - [`agent`] runs on every host. It reports to the directory, and does what was decided.
//!
//! Nothing here reads a clock, starts a thread or draws a random number, so the simulator runs the
//! same code as the program `sharded`.

pub mod agent;
pub mod balancer;
pub mod directory;
pub mod disk;
pub mod memory;
pub mod range;
pub mod router;

#[cfg(test)]
mod range_tests;
