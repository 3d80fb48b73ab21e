//! Tells a host for which client another host forwards.
//!
//! If all forwarded requests shared one connection, the receiving host would take them for those of
//! one client with the role of a host. One slow reader would also hold up everyone's responses. So
//! a host opens separate connections for each connection of a client, and names that client in
//! their handshakes. The receiving host treats them as if the client had opened them itself.

use std::net::IpAddr;
use std::sync::Arc;

use jangada::replica::{decode_value, encode_value};
use jangada_listen::Share;
use serde::{Deserialize, Serialize};
use tokio_tungstenite::tungstenite::http::HeaderValue;

/// The header of the handshake that has the [`Origin`].
pub(super) const ORIGIN_HEADER: &str = "jangada-forwarded-for";

/// The client whose requests a connection carries.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// The common name of its certificate.
    pub(crate) name: Option<String>,
    pub(crate) address: IpAddr,
}

impl Origin {
    /// Counts a connection for this client from now on.
    pub(super) fn identify(&self, share: &Share) {
        match &self.name {
            Some(name) => share.identify(&Arc::from(name.as_str())),
            None => share.identify_by_address(self.address),
        }
    }

    /// Encodes the origin in hexadecimal digits, because a name may have any character.
    pub(crate) fn to_header(&self) -> HeaderValue {
        let bytes = encode_value(self).expect("an origin can be encoded");
        hex::encode(bytes).try_into().expect("a header may have digits")
    }

    /// Returns `None` if the header is malformed.
    pub(crate) fn from_header(digits: &[u8]) -> Option<Origin> {
        decode_value(&hex::decode(digits).ok()?).ok()
    }
}
