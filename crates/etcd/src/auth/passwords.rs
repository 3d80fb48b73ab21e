//! Password hashing with bcrypt. A hash takes some fifty milliseconds by default, so it runs away
//! from the threads that serve requests.
//!
//! Invariants:
//! 1. A login takes the same time whether or not the user exists or has a password.

use std::net::SocketAddr;
use std::sync::Arc;

use bcrypt::Version;
use bytes::Bytes;
use jangada_kv::auth::PasswordHash;
use jangada_store::MemberApi;
use tonic::Status;

use super::hash_queue::{Full, HashQueue};
use crate::errors::ApiError;

/// The longest password that can be set, because bcrypt ignores further bytes.
const PASSWORD_BYTES_MAX: usize = 72;

/// The error for a longer password. It is the text of Go's library, which etcd returns.
const TOO_LONG: &str = "bcrypt: password length exceeds 72 bytes";

/// Hashes and verifies passwords, a limited number at a time.
#[derive(Debug)]
pub(crate) struct Passwords {
    /// bcrypt's cost: the logarithm of the number of rounds.
    cost: u32,
    queue: Arc<HashQueue>,
}

/// Who asks for a hash, which decides the place in the queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester<'a> {
    pub(crate) remote: Option<&'a SocketAddr>,
    pub(crate) user: &'a str,
}

impl Passwords {
    pub(super) fn new(cost: u32, at_once: usize) -> Passwords {
        Passwords { cost, queue: HashQueue::new(at_once) }
    }

    /// Hashes a new password with a random salt.
    pub(crate) async fn hash<B: MemberApi>(
        &self,
        api: &B,
        requester: Requester<'_>,
        password: String,
    ) -> Result<PasswordHash, Status> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(Status::unknown(TOO_LONG));
        }

        let cost = self.cost;
        let mut salt = Salt::default();
        api.draw_secret(&mut salt).map_err(random_source_failed)?;
        self.work(api, requester, move || bcrypt_hash(&password, cost, salt)).await?
    }

    /// Verifies a password. `hash` is `None` if the user does not exist.
    pub(crate) async fn verify<B: MemberApi>(
        &self,
        api: &B,
        requester: Requester<'_>,
        password: String,
        hash: Option<PasswordHash>,
    ) -> Result<bool, ApiError> {
        let cost = self.cost;
        let compare = move || matches(&password, hash.as_ref(), cost);
        let is_valid = self.work(api, requester, compare).await?;
        // The queue favours this user's next logins from this address over invented names.
        if is_valid {
            self.queue.remember(requester.remote, requester.user);
        }
        Ok(is_valid)
    }

    /// Runs `work` on another thread once the requester has a permit.
    async fn work<B: MemberApi, T: Send + 'static>(
        &self,
        api: &B,
        requester: Requester<'_>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let permit = self.queue.permit(requester.remote, requester.user).await;
        let permit = permit.map_err(|Full| ApiError::TooManyRequests)?;
        // A hash cannot be cancelled, so it keeps its permit even if the client disconnects.
        // Otherwise a client could start any number of hashes at once by disconnecting.
        let work = move || {
            let _permit = permit;
            work()
        };
        Ok(api.compute(work).await)
    }
}

type Salt = [u8; 16];

/// Computes a hash with the prefix `$2a$` that Go's implementation writes, for tools that read it.
fn bcrypt_hash(password: &str, cost: u32, salt: Salt) -> Result<PasswordHash, Status> {
    let parts = bcrypt::hash_with_salt(password, cost, salt);
    let parts = parts.map_err(|error| Status::unknown(format!("bcrypt: {error}")))?;
    Ok(PasswordHash(Bytes::from(parts.format_for_version(Version::TwoA))))
}

/// Compares a password with its hash. Without a valid hash it computes another one, so that the
/// duration reveals nothing (invariant 1).
fn matches(password: &str, hash: Option<&PasswordHash>, cost: u32) -> bool {
    let hash = hash.and_then(|hash| std::str::from_utf8(&hash.0).ok());
    let compared = hash.map(|hash| bcrypt::verify(password, hash));
    match compared {
        Some(Ok(is_valid)) => is_valid,
        None | Some(Err(_)) => {
            let _ = std::hint::black_box(bcrypt_hash(password, cost, Salt::default()));
            false
        }
    }
}

pub(crate) fn random_source_failed(error: std::io::Error) -> Status {
    Status::unavailable(format!("the system's random source failed: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHEAP: u32 = 4;

    #[test]
    fn only_the_right_password_matches() {
        let hash = bcrypt_hash("secret", CHEAP, [7; 16]).expect("it is short");
        assert!(hash.0.starts_with(b"$2a$04$"));
        let is_valid = |password: &str, hash: &PasswordHash| matches(password, Some(hash), CHEAP);
        for (password, right) in [("secret", true), ("Secret", false), ("", false)] {
            assert_eq!(is_valid(password, &hash), right, "{password}");
        }
        assert_ne!(bcrypt_hash("secret", CHEAP, [8; 16]).expect("it is short"), hash);
        for password in ["", "secret"] {
            assert!(!is_valid(password, &PasswordHash::default()), "a user without a password");
            assert!(!matches(password, None, CHEAP), "no such user");
        }
        let longest = "x".repeat(PASSWORD_BYTES_MAX);
        let hash = bcrypt_hash(&longest, CHEAP, [7; 16]).expect("it is not cut");
        assert!(is_valid(&longest, &hash));
    }
}
