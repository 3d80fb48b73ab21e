//! The tests of members and nodes, in one binary: each binary compiles the generic member again.

#[path = "histories/mod.rs"]
mod chosen;
mod cluster;
mod journals;
#[path = "histories/operators.rs"]
mod operators;
mod single_member;
mod transfers;

mod admin;
mod applications;
mod clocks_and_slow_peers;
mod commit_piggyback;
mod copies;
mod disk;
mod forwarding;
mod hashes;
#[path = "histories.rs"]
mod histories;
mod hosted;
mod leader_calls;
mod local;
mod log_repair;
mod member;
mod membership;
mod moved_members;
mod network_snapshots;
mod peer_port;
mod priority;
mod quarantine;
mod sessions;
mod sick_machines;
mod slow_machines;
mod snapshots;
