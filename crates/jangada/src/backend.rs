//! Your own log or transport, in place of the built-in ones.
//!
//! Most applications need nothing from this module.
//!
//! - To keep the log in your own storage, implement [`LogStore`], and pass the store to
//!   [`ConfigBuilder::log_store`](crate::ConfigBuilder::log_store).
//! - To carry the members' messages over your own connections, implement [`PeerTransport`], and
//!   pass the transport to [`ConfigBuilder::transport`](crate::ConfigBuilder::transport). The
//!   receiving side hands each message to its member's [`Inbox`].

pub use crate::log::store::{LogStore, LogWrite};
#[doc(inline)]
pub use jangada_net::custom::{DeliverError, Inbox, MESSAGE_BYTES_MAX, PeerTransport, QueueFull};
#[doc(inline)]
pub use jangada_net::{ConnectionClass, Peer};
