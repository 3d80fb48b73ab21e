//! Authentication: gives a connection the identities that ACLs are checked against. Identities
//! belong to the connection and not to its session, so a client authenticates again after it
//! reconnects.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{Algorithm, SHA1_FOR_LEGACY_USE_ONLY};
use subtle::ConstantTimeEq;

use super::connection::{Client, Connection};
use super::sasl::Progress;
use crate::acl::{Identities, Rules, SUPER};
use crate::wire::{Code, Put};

/// The settings of authentication.
#[derive(Clone)]
pub(crate) struct Authentication {
    /// The hash function of the scheme `digest`; `None` if that scheme is switched off.
    pub(crate) digest_algorithm: Option<&'static Algorithm>,
    /// The `digest` identity of the super user, who passes every ACL, as `user:hash`.
    pub(crate) super_digest: Option<String>,
    /// The subject of the certificate that makes a client the super user.
    pub(crate) super_subject: Option<String>,
    /// The SASL users who are super users.
    pub(crate) super_sasl_users: Vec<String>,
    /// The passwords for SASL, by user; `None` if SASL is not configured.
    pub(crate) sasl_passwords: Option<BTreeMap<String, String>>,
    /// Whether a client stays connected after SASL has failed.
    pub(crate) allows_failed_sasl: bool,
    /// A connection needs an identity of one of these schemes. If the list is empty, it needs none.
    pub(crate) required_schemes: Vec<String>,
}

impl Default for Authentication {
    fn default() -> Authentication {
        Authentication {
            digest_algorithm: Some(&SHA1_FOR_LEGACY_USE_ONLY),
            super_digest: None,
            super_subject: None,
            super_sasl_users: Vec::new(),
            sasl_passwords: None,
            allows_failed_sasl: false,
            required_schemes: Vec::new(),
        }
    }
}

impl std::fmt::Debug for Authentication {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authentication").finish_non_exhaustive()
    }
}

/// Returns the `digest` identity for the credentials `user:password`: the user, a colon, and the
/// Base64 of the hash of the whole credentials.
fn digest_of(algorithm: &'static Algorithm, credentials: &[u8]) -> String {
    let text = String::from_utf8_lossy(credentials);
    let user = text.split(':').next().unwrap_or_default();
    format!("{user}:{}", STANDARD.encode(ring::digest::digest(algorithm, text.as_bytes())))
}

impl Authentication {
    /// Returns the identities that a connection has from its start: the client's address, and the
    /// subject of its certificate.
    pub(super) fn first_identities(&self, client: &Client) -> Identities {
        let mut identities = Identities::of_address(client.address.ip());
        if let Some(subject) = &client.subject {
            if self.super_subject.as_ref() == Some(subject) {
                identities.add(SUPER, subject);
            }
            identities.add("x509", subject);
        }
        identities
    }

    /// Whether a connection with these identities may send requests.
    pub(crate) fn admits(&self, identities: &Identities) -> bool {
        let caller = identities.caller(Rules::default());
        let required = &self.required_schemes;
        required.is_empty() || required.iter().any(|scheme| caller.has(scheme))
    }

    /// Handles an auth request. As in ZooKeeper, a wrong password is not an error, but gives an
    /// identity that matches no ACL.
    pub(crate) fn add(
        &self,
        identities: &mut Identities,
        scheme: &str,
        credentials: &[u8],
    ) -> Result<(), Code> {
        let has_succeeded = match (scheme, self.digest_algorithm) {
            ("digest", Some(algorithm)) => {
                let id = digest_of(algorithm, credentials);
                if self.is_super_digest(&id) {
                    identities.add(SUPER, "");
                }
                // This fails only if the connection's identities would exceed their size limit.
                identities.add(scheme, &id)
            }
            // A request cannot add these identities. The request succeeds if the connection has had
            // an identity of that scheme from its start.
            ("ip" | "x509", _) => identities.caller(Rules::default()).has(scheme),
            _ => false,
        };
        if has_succeeded { Ok(()) } else { Err(Code::AuthFailed) }
    }

    /// Whether `id` is the super user's `digest` identity. The comparison takes constant time, so
    /// that its duration reveals nothing of the hash.
    fn is_super_digest(&self, id: &str) -> bool {
        let Some(super_digest) = &self.super_digest else { return false };
        super_digest.as_bytes().ct_eq(id.as_bytes()).into()
    }

    /// Processes a client's next SASL token, and returns the body of the reply. A successful
    /// exchange adds the user to the connection's identities. The mechanism is DIGEST-MD5, in which
    /// the server's last token proves that it knows the password too. After an error, the caller
    /// closes the connection.
    pub(super) fn continue_sasl(
        &self,
        connection: &mut Connection,
        token: &[u8],
    ) -> Result<Vec<u8>, Code> {
        let is_required = self.required_schemes.iter().any(|scheme| scheme == "sasl");
        // The random bytes were drawn with the connection. The other half is for the password of
        // its session.
        let nonce = &connection.client.entropy[1];
        let progress = self
            .sasl_passwords
            .as_ref()
            .map(|passwords| connection.sasl.step(token, nonce, passwords));

        let answer = match progress {
            Some(Progress::Challenge(challenge)) => Some(challenge),
            Some(Progress::Authenticated { user, proof }) => {
                connection.identities.add("sasl", &user);
                if self.super_sasl_users.contains(&user) {
                    connection.identities.add(SUPER, "");
                }
                Some(proof)
            }
            // A failure is never tolerated while SASL is among the required schemes.
            Some(Progress::Failed) if is_required => return Err(Code::AuthenticationRequired),
            Some(Progress::Failed) if !self.allows_failed_sasl => return Err(Code::AuthFailed),
            // The failure is tolerated, or this server has no SASL. A Java client that gets no
            // token goes on without SASL.
            Some(Progress::Failed) | None => None,
        };

        let mut body = Vec::new();
        body.put_buffer(answer.as_ref().map(String::as_bytes));
        Ok(body)
    }
}
