//! The server's side of SASL DIGEST-MD5 (RFC 2831), without a security layer, as in ZooKeeper.
//!
//! The server sends a nonce. The client answers with a hash over that, its password and a nonce of
//! its own. The server then proves with a second hash that it knows the password, too.

use std::collections::BTreeMap;

use md5::{Digest, Md5};
use subtle::ConstantTimeEq;

/// The realm that all of ZooKeeper's clients use.
const REALM: &str = "zk-sasl-md5";
/// The `digest-uri` that all of ZooKeeper's clients send.
const URI: &str = "zookeeper/zk-sasl-md5";

/// The longest response (RFC 2831, section 2.1.2).
const RESPONSE_BYTES_MAX: usize = 4096;

/// The stage of a connection's SASL exchange. A connection has only one attempt, so that its nonce
/// is used only once.
#[derive(Debug, Default)]
pub(super) enum Exchange {
    #[default]
    Unstarted,
    Challenged,
    Over,
}

/// The result of one step of the exchange.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Progress {
    Challenge(String),
    Authenticated { user: String, proof: String },
    Failed,
}

impl Exchange {
    /// Processes the client's next token. The first token is answered with the challenge, and the
    /// second must be the response to that challenge.
    pub(super) fn step(
        &mut self,
        token: &[u8],
        nonce: &[u8],
        passwords: &BTreeMap<String, String>,
    ) -> Progress {
        let nonce = hex::encode(nonce);
        match std::mem::replace(self, Exchange::Over) {
            Exchange::Unstarted => {
                *self = Exchange::Challenged;
                let text =
                    format!("realm=\"{REALM}\",nonce=\"{nonce}\",charset=utf-8,algorithm=md5-sess");
                Progress::Challenge(text)
            }
            Exchange::Challenged => {
                verify(token, &nonce, URI, passwords).unwrap_or(Progress::Failed)
            }
            Exchange::Over => Progress::Failed,
        }
    }
}

/// Checks a client's response (RFC 2831, section 2.1.2.1). Returns `None` if the response is
/// malformed, belongs to another exchange, or has an unknown user or a wrong password.
fn verify(
    token: &[u8],
    nonce: &str,
    uri: &str,
    passwords: &BTreeMap<String, String>,
) -> Option<Progress> {
    if token.len() >= RESPONSE_BYTES_MAX {
        return None;
    }
    let fields = directives(str::from_utf8(token).ok()?)?;
    let field = |name: &str| fields.get(name).map(String::as_str);
    let user = field("username")?;
    let client_nonce = field("cnonce")?;
    let own_uri = field("digest-uri")?;

    // A response that was recorded on another connection has another nonce.
    let is_for_this_exchange = field("nonce")? == nonce
        && field("nc")? == "00000001"
        && field("qop").is_none_or(|qop| qop == "auth")
        && own_uri.eq_ignore_ascii_case(uri);

    // The RFC calls this key H(A1).
    let secret =
        [user, field("realm").unwrap_or_default(), passwords.get(user)?].map(latin1_if_possible);
    let mut key = Md5::new_with_prefix(Md5::digest(secret.join(&b':')));
    key.update(format!(":{nonce}:{client_nonce}"));
    if let Some(identity) = field("authzid") {
        key.update(format!(":{identity}"));
    }
    let key = hex::encode(key.finalize());

    // The client's response and the server's proof are the same hash, with different methods.
    let hash = |method: &str| {
        let target = hex::encode(Md5::digest(format!("{method}:{own_uri}")));
        hex::encode(Md5::digest(format!("{key}:{nonce}:00000001:{client_nonce}:auth:{target}")))
    };
    let is_right: bool =
        hash("AUTHENTICATE").as_bytes().ct_eq(field("response")?.as_bytes()).into();
    if !is_for_this_exchange || !is_right {
        return None;
    }

    let proof = format!("rspauth={}", hash(""));
    Some(Progress::Authenticated { user: user.to_owned(), proof })
}

/// Parses a list such as `name=value,name="value"`. Returns `None` if the list is malformed, or has
/// a name twice.
fn directives(text: &str) -> Option<BTreeMap<String, String>> {
    let mut fields = BTreeMap::new();
    let mut letters = text.chars().peekable();
    while letters.peek().is_some() {
        let name: String = letters.by_ref().take_while(|letter| *letter != '=').collect();
        let mut value = String::new();
        let mut is_quoted = false;
        while let Some(letter) = letters.next() {
            match letter {
                '"' => is_quoted = !is_quoted,
                '\\' if is_quoted => value.push(letters.next()?),
                ',' if !is_quoted => break,
                _ if !is_quoted && letter.is_whitespace() => {}
                _ => value.push(letter),
            }
        }
        if is_quoted || fields.insert(name.trim().to_ascii_lowercase(), value).is_some() {
            return None;
        }
    }
    Some(fields)
}

/// Encodes `text` for hashing as the RFC demands: in ISO 8859-1 if that has all its characters, and
/// otherwise in UTF-8.
fn latin1_if_possible(text: &str) -> Vec<u8> {
    text.chars().map(u8::try_from).collect::<Result<_, _>>().unwrap_or_else(|_| text.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The values are those of the first example in section 4 of the RFC.
    #[test]
    fn only_the_right_password_for_this_nonce_is_accepted() {
        let response = "charset=utf-8,username=\"chris\",realm=\"elwood.innosoft.com\",\
                        nonce=\"OA6MG9tEQGm2hh\",nc=00000001,cnonce=\"OA6MHXh6VqTrRk\",\
                        digest-uri=\"imap/elwood.innosoft.com\",\
                        response=d388dad90d4bbd760a152321f2143af7,qop=auth";
        let check = |nonce, password: &str| {
            let passwords = [("chris".to_owned(), password.to_owned())].into();
            verify(response.as_bytes(), nonce, "imap/elwood.innosoft.com", &passwords)
        };
        let proof = "rspauth=ea40f60335c427b5527b84dbabcdfffd".to_owned();
        let authenticated = Progress::Authenticated { user: "chris".to_owned(), proof };
        assert_eq!(check("OA6MG9tEQGm2hh", "secret"), Some(authenticated));
        assert_eq!(check("OA6MG9tEQGm2hh", "wrong"), None);
        assert_eq!(check("another", "secret"), None);
    }
}
