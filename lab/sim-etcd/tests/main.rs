//! The etcd API on simulated disks and networks.

mod engine_corruption;
mod gray_failures;
mod operations;
mod store;
mod workload;
mod worlds;
