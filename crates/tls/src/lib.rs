//! TLS for clients and peers, with etcd's files, flags and rules, based on rustls.
//!
//! Responsible for reading certificates, keys and revocation lists, and for reloading them when the
//! files change; for verifying peers, on threads of its own; and, with the feature `generate`, for
//! creating certificates. Not responsible for connections, nor for the permissions of an
//! authenticated client.
//!
//! Invariants:
//! 1. If a changed file cannot be used, the previous configuration stays in force. This is logged
//!    once.
//! 2. No session is resumed: every connection is verified against the current files.
//! 3. Private keys never appear in logs or errors.

mod accept;
#[cfg(any(test, feature = "generate"))]
mod authority;
mod certificate;
mod dial;
mod error;
mod expiry;
mod files;
mod forms;
mod handshakes;
mod key_store;
mod peers;
mod pem;
mod protocol;
mod relaxed;
mod reload;
mod san_check;
#[cfg(any(test, feature = "generate"))]
mod self_signed;
mod stream;
mod trust_anchors;
mod verify;

pub use accept::{Acceptor, AcceptorSettings};
pub use certificate::Certificate;
pub use dial::{Dialer, DialerSettings, Trust};
pub use error::TlsError;
pub use expiry::{Expiry, check_unexpired, expiries};
pub use files::{KeyPair, certificates, check_form};
pub use handshakes::{Handshakes, Socket};
pub use key_store::Passwords;
pub use peers::PeerSecurity;
pub use protocol::{CIPHER_SUITES, Protocol, TlsVersion, is_weak_suite};
pub use rustls::ClientConnection;
pub use san_check::check_san;
pub use stream::Stream;
pub use tokio_rustls::client::TlsStream;
#[cfg(any(test, feature = "generate"))]
pub use {
    authority::{Authorities, Issued},
    self_signed::{SELF_SIGNED_CERTIFICATE, self_signed},
};
