//! State on disk, backups, upgrades, checksums and sessions, on real files and sockets.

mod backups;
mod checksums;
mod durable;
mod from_openraft;
mod golden;
mod groups;
mod groups_page;
mod large_state;
mod machines;
mod nodes;
mod second_build;
mod sessions;
mod sessions_page;
mod typed;
mod unreadable;
mod upgrades;
mod waiting;
