//! etcd's simple tokens, signed so that every member can verify them, even after a restart.
//!
//! A token holds its creation time, a user name and that user's *generation*, a number that changes
//! with the password. Its *tag* signs these with a key in the replicated state. Each enabling of
//! authentication brings a new key.
//!
//! As in etcd, each use restarts a token's lifetime. Uses are not replicated, so a token that is in
//! use at one member can expire at another.
//!
//! Invariants:
//! 1. A token becomes invalid when authentication is disabled or the user's password changes.
//! 2. The memory for uses is bounded.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use jangada_kv::auth::{Auth, AuthInfo};
use ring::hmac;
use subtle::ConstantTimeEq;

/// The first byte of a token: the version of its format.
const FORMAT_VERSION: u8 = 1;

/// The length of a token's format, creation time and user generation. The user name and the tag
/// follow.
const HEAD_BYTES: usize = 1 + 8 + 8;

/// The length of the tag: HMAC-SHA-256, truncated to half as RFC 2104 allows.
const TAG_BYTES: usize = 16;

/// The longest token that is decoded. User names are short, so no real token comes near it.
const TOKEN_CHARACTERS_MAX: usize = 8 << 10;

/// How many tokens' last uses are remembered. The lifetime of any further token counts from its
/// creation.
const USES_MAX: usize = 1 << 16;

type Tag = [u8; TAG_BYTES];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TokenError {
    /// The token was not signed with this key, or its user has changed since.
    Invalid,
    /// The token is too old by this member's view of the cluster time. That view may be ahead of
    /// the issuer's, so the caller may ask the leader for the time and try again.
    Expired,
}

/// Issues and verifies simple tokens.
#[derive(Debug)]
pub(super) struct SimpleTokens {
    /// How long a token stays valid after its last use.
    ttl_ms: u64,
    /// Each token's last use, in the cluster's time.
    uses: Mutex<HashMap<Tag, u64>>,
}

impl SimpleTokens {
    pub(super) fn new(ttl: Duration) -> SimpleTokens {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        SimpleTokens { ttl_ms, uses: Mutex::default() }
    }

    /// Creates a token. `None` if the user does not exist or authentication was never enabled.
    pub(super) fn issue(&self, auth: &Auth, now_ms: u64, user: &str) -> Option<String> {
        let generation = auth.users().get(user)?.generation;
        let mut token = Vec::with_capacity(HEAD_BYTES + user.len() + TAG_BYTES);
        token.push(FORMAT_VERSION);
        token.extend_from_slice(&now_ms.to_le_bytes());
        token.extend_from_slice(&generation.to_le_bytes());
        token.extend_from_slice(user.as_bytes());
        let tag = tag(auth, &token)?;
        token.extend_from_slice(&tag);
        Some(BASE64.encode(token))
    }

    /// Verifies a token, and counts this use. As in etcd, the current auth revision decides what
    /// the user may do.
    pub(super) fn read(
        &self,
        auth: &Auth,
        now_ms: u64,
        token: &[u8],
    ) -> Result<AuthInfo, TokenError> {
        let (tag, issued_ms, user) = verify(auth, token).ok_or(TokenError::Invalid)?;
        let is_fresh = self.use_if_fresh(tag, issued_ms, now_ms);
        if !is_fresh {
            return Err(TokenError::Expired);
        }
        Ok(AuthInfo { user, revision: auth.revision() })
    }

    /// Returns whether the token was created or used within its lifetime. If so, records this use.
    fn use_if_fresh(&self, tag: Tag, issued_ms: u64, now_ms: u64) -> bool {
        let mut uses = self.uses.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = |at_ms: u64| now_ms <= at_ms.saturating_add(self.ttl_ms);
        if !fresh(issued_ms) && !uses.get(&tag).copied().is_some_and(fresh) {
            return false;
        }

        // A full table drops the expired uses. If it stays full, the token is accepted, but this
        // use does not extend its lifetime (invariant 2).
        if uses.len() >= USES_MAX && !uses.contains_key(&tag) {
            uses.retain(|_, at_ms| fresh(*at_ms));
            if uses.len() >= USES_MAX {
                return true;
            }
        }
        uses.insert(tag, now_ms);
        true
    }
}

/// The tag, creation time and user of a token that was signed with this state's key for the user's
/// current generation.
fn verify(auth: &Auth, token: &[u8]) -> Option<(Tag, u64, String)> {
    if token.len() > TOKEN_CHARACTERS_MAX {
        return None;
    }

    // Nothing in the token is believed before its tag is. The comparison takes constant time, so
    // that its duration does not reveal how much of a guessed tag is right.
    let bytes = BASE64.decode(token).ok()?;
    let (signed, presented_tag) = bytes.split_at_checked(bytes.len().checked_sub(TAG_BYTES)?)?;
    let expected_tag = tag(auth, signed)?;
    if !bool::from(expected_tag.ct_eq(presented_tag)) {
        return None;
    }

    let (head, user) = signed.split_at_checked(HEAD_BYTES)?;
    if head[0] != FORMAT_VERSION {
        return None;
    }
    let number_at = |at: usize| head[at..at + 8].try_into().map(u64::from_le_bytes).ok();
    let issued_ms = number_at(1)?;
    let generation = number_at(9)?;
    let user = std::str::from_utf8(user).ok()?;

    // The generation changes with the password, and when a deleted user is added again.
    if auth.users().get(user)?.generation != generation {
        return None;
    }
    Some((expected_tag, issued_ms, user.to_owned()))
}

fn tag(auth: &Auth, signed: &[u8]) -> Option<Tag> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, &auth.token_key()?.0);
    let whole = hmac::sign(&key, signed);
    whole.as_ref()[..TAG_BYTES].try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::{Bytes, BytesMut};
    use jangada_kv::auth::{AuthCommand, PasswordHash, TOKEN_KEY_BYTES, TokenKey};
    use jangada_kv::{COMMAND_VERSION, Command, CommittedCommand, Options, WriteHandle};

    fn state(commands: Vec<AuthCommand>) -> Auth {
        let mut machine = WriteHandle::open(None, Options::default()).expect("memory opens");
        for (index, command) in (1..).zip(commands) {
            let revision = machine.reader().read().auth().revision();
            let auth_info = AuthInfo { user: "root".to_owned(), revision };
            let mut payload = BytesMut::new();
            Command::Authenticated(auth_info, Box::new(Command::Auth(command)))
                .encode_into(&mut payload);
            let version = COMMAND_VERSION;
            let entry =
                CommittedCommand { index, term: 1, time_ms: index, version, payload: &payload };
            let result = machine.apply_one(entry).expect("it decodes");
            assert!(result.reply.result.is_ok(), "{:?}", result.reply.result);
            machine.end_batch(index, Bytes::new());
        }
        machine.reader().read().auth().clone()
    }

    fn add(name: &str) -> AuthCommand {
        let password = PasswordHash(Bytes::from_static(b"hash"));
        AuthCommand::UserAdd { name: name.to_owned(), password, no_password: false }
    }

    fn enable(key: u8) -> AuthCommand {
        AuthCommand::Enable { key: TokenKey([key; TOKEN_KEY_BYTES]) }
    }

    fn users() -> Vec<AuthCommand> {
        let role = || "root".to_owned();
        vec![add("root"), AuthCommand::UserGrantRole { name: role(), role: role() }, add("u")]
    }

    fn with(mut commands: Vec<AuthCommand>, more: Vec<AuthCommand>) -> Auth {
        commands.extend(more);
        state(commands)
    }

    const TTL: Duration = Duration::from_secs(1);

    #[test]
    fn tokens_are_valid_on_every_member_and_cannot_be_forged() {
        let auth = with(users(), vec![enable(1)]);
        let token = SimpleTokens::new(TTL).issue(&auth, 500, "u").expect("u exists");
        let other = SimpleTokens::new(TTL);
        let auth_info = other.read(&auth, 600, token.as_bytes()).expect("it is good");
        assert_eq!((&auth_info.user[..], auth_info.revision), ("u", auth.revision()));
        assert_eq!(SimpleTokens::new(TTL).issue(&auth, 500, "ghost"), None);
        for at in 0..token.len() {
            let mut bytes = token.clone().into_bytes();
            bytes[at] = if bytes[at] == b'A' { b'B' } else { b'A' };
            let invalid = Err(TokenError::Invalid);
            assert_eq!(other.read(&auth, 600, &bytes), invalid, "changed at {at}");
            assert_eq!(other.read(&auth, 600, &bytes[..at]), invalid, "cut at {at}");
        }
    }

    #[test]
    fn a_tokens_ttl_counts_from_its_last_use() {
        let auth = with(users(), vec![enable(1)]);
        let tokens = SimpleTokens::new(TTL);
        let token = tokens.issue(&auth, 1_000, "u").expect("u exists");
        let good = |at_ms| tokens.read(&auth, at_ms, token.as_bytes()).is_ok();
        assert!(good(1_000) && good(2_000), "up to its time");
        assert!(good(3_000), "a time after the last use");
        assert!(!good(4_001), "no use for longer than that");
        assert_eq!(tokens.read(&auth, 4_002, token.as_bytes()), Err(TokenError::Expired));
        assert!(good(3_900), "the member's time was wrong");
    }

    #[test]
    fn password_change_invalidates_token() {
        let base = || {
            let mut commands = users();
            commands.push(enable(1));
            commands
        };
        let tokens = SimpleTokens::new(TTL);
        let token = tokens.issue(&state(base()), 0, "u").expect("u exists");
        let good = |more| tokens.read(&with(base(), more), 0, token.as_bytes()).is_ok();
        let (name, role) = (|| "u".to_owned(), || "root".to_owned());
        let password = || PasswordHash(Bytes::from_static(b"other"));
        assert!(good(vec![]));
        assert!(good(vec![AuthCommand::UserGrantRole { name: name(), role: role() }]));
        assert!(!good(vec![AuthCommand::UserChangePassword {
            name: name(),
            password: password()
        }]));
        assert!(!good(vec![AuthCommand::UserDelete { name: name() }]));
        assert!(!good(vec![AuthCommand::UserDelete { name: name() }, add("u")]));
        assert!(!good(vec![AuthCommand::Disable, enable(2)]));
    }
}
