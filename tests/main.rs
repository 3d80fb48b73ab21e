//! The tests of the binary, a module for each topic:
//! `cargo test --workspace --test binary leases::`.

mod support;

mod apply_memory;
mod as_etcdctl;
mod audit;
mod auth;
mod backups;
mod bad_input;
mod bench;
mod bulk_load;
mod chaos;
mod corruption;
mod deployments;
mod dev;
mod differential;
mod directory;
mod discovery;
mod etcd_client;
mod etcdctl;
mod flags;
mod fuzzed;
mod gateway;
mod heavy_clients;
mod hostile;
mod hostile_clients;
mod images;
mod install;
mod joining;
mod leases;
mod members;
mod memory_limit;
mod metrics;
mod migration;
mod mirror;
mod operator;
mod pages;
mod raft_differential;
mod reports;
mod restarts;
mod sim;
mod snapshots;
mod tls;
mod traces;
mod watch;
mod wire;
