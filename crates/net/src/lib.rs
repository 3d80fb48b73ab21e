//! The transport between members: framed messages over TCP (`docs/wire-format.md`).
//!
//! Each member dials each peer once per [`ConnectionClass`], and sends only on the connections that
//! it dialled. Messages on a connection arrive in order. They may be lost, but are never repeated.

mod admin;
pub mod custom;
pub mod handshake;
mod join;
mod message;
mod security;
pub mod session;
mod snapshot;
pub mod transport;
pub mod wire;

pub use admin::*;
pub use join::{
    MemberInfo, MemberList, MemberListError, Presence, fetch_member_list, host_port, presence,
    round_trip,
};
pub use message::*;
pub use security::{Accepting, Duplex, PeerListener, Secured, Security, host_of, is_secured};
pub use snapshot::*;
pub use transport::{
    DownReason, Peer, PeerStats, SendError, Transport, TransportConfig, TransportEvent,
    TransportLimits, site,
};
