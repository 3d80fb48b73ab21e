//! The libraries under test.

pub mod baseline;
pub mod jangada;
mod nodes;
pub mod omnipaxos;
pub mod openraft;
pub mod raft_rs;
