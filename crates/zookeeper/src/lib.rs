//! A server for ZooKeeper's clients, on the library `jangada`.
//!
//! It speaks the client protocol of ZooKeeper 3.9, reads `zoo.cfg`, and takes over the data and the
//! sessions of a stopped ensemble. It uses only the library's public API, so it also shows how to
//! build a server on the byte layer. `docs/internals/zookeeper.md` explains the design.
//!
//! | module | holds | knows sockets, clocks or consensus |
//! |---|---|---|
//! | [`wire`] | the encoding of messages and files | no |
//! | `acl`, `tree`, `ensemble` | nodes, permissions, and the list of servers | no |
//! | `state` | the replicated state, and its commands | no |
//! | [`service`] | a member's connections: pipelines, watches, the expiry of sessions | no |
//! | `machine` | the state machine that the library drives | its trait |
//! | `import` | ZooKeeper's directories, snapshots and log | files, through a trait |
//! | `config` | `zoo.cfg` | files |
//! | `member` | bootstrap, joining, and the tasks beside the clients | yes |
//! | `front` | the sockets of clients, the four-letter words, HTTP | yes |
//! | `server` | start and stop: [`run`] | yes |

mod acl;
mod config;
mod ensemble;
mod front;
mod import;
mod machine;
mod member;
mod server;
pub mod service;
mod state;
mod tree;
mod visits;
pub mod wire;

pub use config::{Address, Config, ConfigError};
pub use front::VERSION;
pub use import::{ImportError, check_files};
pub use machine::Machine;
pub use member::RunError;
pub use member::hand_back::{HandBack, hand_back};
pub use member::servers::mode_of;
pub use server::run;

/// How ZooKeeper's servers bootstrap and change their ensemble, without sockets or files, so that
/// the simulator can run it.
pub mod joining {
    pub use crate::ensemble::{Ensemble, ServerId};
    pub use crate::member::bootstrap::{Terms, bootstrap};
    pub use crate::member::roster::{HasEnsemble, Roster};
    pub use crate::member::server_of;
    pub use crate::member::servers::{POLICY, Servers};
}

/// How a server moves in from ZooKeeper and back out, for the simulator too.
pub mod moving {
    pub use crate::import::{Files, Trust};
    pub use crate::member::TreeApplication;
    pub use crate::member::first_tree::Restore;
    pub use crate::member::folder::Identity;
    pub use crate::member::moving::{Mover, arrive};
    pub use crate::state::{FirstTree, Origin, Position};
}
