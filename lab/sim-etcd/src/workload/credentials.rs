//! The credentials of clients: none, a certificate's common name, or a token, which is sometimes
//! old or forged. [`super::users`] decides whether it is valid.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use http::{HeaderMap, HeaderValue};
use jangada_sim::choices::Choices;

/// The default lifetime of an unused token. Runs are shorter, but a leader's wall clock may jump
/// further.
const TTL_MS: u64 = 300_000;

/// How far a member's clock may be ahead of the last entry that it has applied, in milliseconds. No
/// run lasts this long.
const AHEAD_MS_MAX: u64 = 100_000;

/// One token in this many is old, and one in this many is forged.
const OLD_ONE_IN: u64 = 12;
const FORGED_ONE_IN: u64 = 60;

/// How many tokens of a user are stored.
const KEPT_MAX: usize = 6;

/// What a client presents to authenticate.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Credential {
    /// No credential.
    #[default]
    Nothing,
    /// A certificate with this common name.
    Certificate(&'static str),
    /// A token.
    Token(Arc<Token>),
}

/// A token, with the state at the time of its issue.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Token {
    /// The token string.
    pub text: String,
    /// The user.
    pub name: String,
    /// The auth revision at which the user was created or last got a password.
    pub since: u64,
    /// How often authentication had been enabled.
    pub uses: u64,
    /// The time of the last entry that the issuing member had applied, in milliseconds.
    pub made_ms: u64,
}

impl Credential {
    /// The user name that it claims; empty if there is none.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Credential::Nothing => "",
            Credential::Certificate(name) => name,
            Credential::Token(token) => &token.name,
        }
    }

    /// The common name of the certificate, if it is one.
    #[must_use]
    pub fn common_name(&self) -> Option<&'static str> {
        match self {
            Credential::Certificate(name) => Some(name),
            Credential::Nothing | Credential::Token(_) => None,
        }
    }

    /// Adds a token to the metadata of a call.
    pub fn show(&self, metadata: &mut HeaderMap) {
        if let Credential::Token(token) = self {
            let text = HeaderValue::from_str(&token.text).expect("a token is made of letters");
            metadata.insert("token", text);
        }
    }

    /// Whether a member that has applied an entry of this time may consider the token expired.
    #[must_use]
    pub fn may_be_expired(&self, time_ms: u64) -> bool {
        match self {
            Credential::Token(token) => token.made_ms + TTL_MS < time_ms + AHEAD_MS_MAX,
            Credential::Nothing | Credential::Certificate(_) => false,
        }
    }
}

/// The clients' tokens. Clients with the same user share them.
#[derive(Clone, Debug, Default)]
pub struct TokenCache {
    /// By user name, with the newest last.
    tokens: BTreeMap<String, Vec<Arc<Token>>>,
    /// The users whose newest token was rejected.
    refused: BTreeSet<String>,
}

impl TokenCache {
    /// Stores a new token.
    pub fn put(&mut self, token: Token) {
        self.refused.remove(&token.name);
        let tokens = self.tokens.entry(token.name.clone()).or_default();
        if tokens.len() == KEPT_MAX {
            tokens.remove(0);
        }
        tokens.push(Arc::new(token));
    }

    /// The credential that a client of this user sends; none if the user has no token.
    pub fn take(&self, choices: &mut Choices, name: &str) -> Credential {
        let Some(tokens) = self.tokens.get(name) else { return Credential::Nothing };
        let newest = tokens.last().expect("a listed user has a token");
        if choices.below(FORGED_ONE_IN) == 0 {
            let mut forged = Token::clone(newest);
            // Changes a character of the signed part.
            let at = choices.below(forged.text.len() as u64 / 2) as usize;
            let other = if forged.text.as_bytes()[at] == b'A' { "B" } else { "A" };
            forged.text.replace_range(at..=at, other);
            // Authentication is never enabled that often.
            forged.uses = u64::MAX;
            return Credential::Token(Arc::new(forged));
        }
        let old = choices.below(OLD_ONE_IN) == 0;
        Credential::Token(Arc::clone(if old { choices.pick(tokens) } else { newest }))
    }

    /// Records that a credential was rejected.
    pub fn refused(&mut self, credential: &Credential) {
        if let Credential::Token(token) = credential
            && self.tokens.get(&token.name).and_then(|tokens| tokens.last()) == Some(token)
        {
            self.refused.insert(token.name.clone());
        }
    }

    /// Whether this user must log in.
    #[must_use]
    pub fn lacks(&self, name: &str) -> bool {
        !self.tokens.contains_key(name) || self.refused.contains(name)
    }
}
