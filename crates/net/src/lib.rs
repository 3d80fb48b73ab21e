//! The transport between members: framed messages over TCP (`docs/internals/wire-format.md`).
//!
//! Each member dials each peer once per [`ConnectionClass`], and sends only on the connections that
//! it dialled. A broken connection thus affects one direction of one class. Messages on one
//! connection arrive in order. They may be lost with it, and are never repeated.
//!
//! The parts, from pure to impure:
//!
//! - [`PeerMessage`]: the messages. A [`Route`] names the Raft group of each.
//! - [`wire`]: their codec.
//! - [`handshake`]: identities, versions and rejections.
//! - [`session`]: one connection as a sans-I/O component.
//! - [`PeerTable`]: whom to dial and whom to hear, as a sans-I/O component.
//! - [`visit`]: proven requests between servers that need not be members.
//! - [`Security`]: the interface for TLS.
//! - [`transport`]: sockets, tasks, reconnection and failure detection.
//! - [`custom`]: the same guarantees over an application's own connections.

// The second attribute empties the crate, so that no other error buries this one.
#![cfg_attr(not(unix), doc = compile_error!("Jangada needs Linux or macOS, so on Windows use WSL"))]
#![cfg(unix)]

mod admin;
mod comparison;
pub mod custom;
pub mod handshake;
mod host;
mod join;
mod message;
mod security;
pub mod session;
mod snapshot;
pub mod transport;
pub mod visit;
pub mod wire;

pub use admin::*;
pub use comparison::{Comparison, Ruling, Subject};
pub use host::{HostMessage, HostState, Route, Trouble};
pub use join::{
    MemberInfo, MemberList, MemberListError, Presence, fetch_member_list, host_port, presence,
    round_trip,
};
pub use message::*;
pub use security::{
    Accepting, Duplex, PeerListener, Proven, Secured, Security, host_of, is_secured,
};
pub use snapshot::*;
pub use transport::{
    Dial, DownReason, Peer, PeerAction, PeerStats, PeerTable, SendError, Transport,
    TransportConfig, TransportEvent, TransportLimits, site,
};
