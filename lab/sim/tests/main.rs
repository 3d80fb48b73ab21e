//! Members of the library on simulated disks and networks.

mod embedding;
mod members;
mod membership;
mod own_state;
mod partitions;
mod sessions;
mod versions;
