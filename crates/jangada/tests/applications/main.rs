//! State on disk, backups, upgrades, checksums and sessions, on real files and sockets.

mod backups;
mod checksums;
mod durable;
mod machines;
mod sessions;
mod upgrades;
