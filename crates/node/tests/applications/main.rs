//! What an application needs next to consensus: state on disk, backups, upgrades, checksums and
//! sessions that outlive their process. The members use real files and loopback sockets.

mod backups;
mod checksums;
mod durable;
mod machines;
mod sessions;
mod upgrades;
