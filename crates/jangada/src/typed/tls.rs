//! The certificates with which a member secures its connections to the other members.

use std::fmt;
use std::path::Path;

use jangada_tls::{KeyPair, PeerSecurity};

use super::config::ConfigError;

/// A member's certificate, and the authorities whose certificates it accepts from other members.
pub struct PeerTls(pub(super) PeerSecurity);

impl PeerTls {
    /// Mutual TLS, from PEM files. The member presents `certificate` on all its connections, and
    /// `key` is that certificate's private key. Changed files take effect without a restart.
    ///
    /// Whoever has a certificate from an authority in `trusted` can act as a member, so use an
    /// authority that signs no others.
    ///
    /// # Errors
    /// If a file cannot be read or used, or the operating system refuses a thread.
    pub fn mutual(
        certificate: impl AsRef<Path>,
        key: impl AsRef<Path>,
        trusted: impl AsRef<Path>,
    ) -> Result<PeerTls, ConfigError> {
        let own = KeyPair { certificate: certificate.as_ref().into(), key: key.as_ref().into() };
        let security = PeerSecurity::mutual(own, trusted.as_ref());
        security.map(PeerTls).map_err(|error| ConfigError(error.to_string()))
    }
}

impl fmt::Debug for PeerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerTls").finish_non_exhaustive()
    }
}
