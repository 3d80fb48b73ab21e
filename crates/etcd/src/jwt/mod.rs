//! JSON Web Tokens (RFC 7519, `--auth-token jwt,...`) with etcd's claims.
//!
//! A member accepts tokens that other members or services have signed with the same keys.

mod algorithms;

use std::collections::HashMap;
use std::error::Error;
use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use jangada_kv::auth::AuthInfo;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};

use jangada_ops::parse_duration;

/// A token's lifetime without the option `ttl`, as in etcd.
const TTL_DEFAULT: Duration = Duration::from_secs(5 * 60);

/// How many verified tokens are cached. A full cache is emptied, which only costs signature checks.
const VERIFIED_MAX: usize = 1024;

/// Issues and verifies tokens. Clones share the keys.
#[derive(Clone)]
pub struct Jwt {
    inner: Arc<Inner>,
}

struct Inner {
    algorithm: Algorithm,
    ttl: Duration,
    /// `None` on a member that only verifies.
    signing: Option<EncodingKey>,
    verifying: DecodingKey,
    /// A cache of tokens with a valid signature. Clients send the same token with each request, and
    /// checking a signature is slow.
    verified: Mutex<HashMap<Vec<u8>, Claims>>,
}

/// Why the value of `--auth-token` is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct JwtError {
    text: String,
    source: Option<Box<dyn Error>>,
}

impl JwtError {
    fn caused_by(self, source: impl Error + 'static) -> JwtError {
        JwtError { source: Some(Box::new(source)), ..self }
    }
}

/// etcd's claims.
#[derive(Clone, Serialize, Deserialize)]
struct Claims {
    username: String,
    /// The auth revision at the login. etcd reads it as a floating-point number.
    revision: f64,
    /// The expiry in seconds since the Unix epoch; 0 if the token has none.
    #[serde(default)]
    exp: u64,
}

/// The parts of `--auth-token jwt,...`. The keys are paths of files.
#[derive(Default)]
struct Options<'a> {
    sign_method: Option<&'a str>,
    pub_key: Option<&'a str>,
    priv_key: Option<&'a str>,
    ttl: Option<Duration>,
}

impl Jwt {
    /// Parses the option's text after `jwt`, and reads the key files.
    ///
    /// # Errors
    /// The option is invalid, or a file cannot be used.
    pub fn of_options(text: &str) -> Result<Jwt, JwtError> {
        algorithms::install();
        let options = Options::parse(text)?;
        let method = options.sign_method.ok_or_else(|| {
            problem("it names no sign-method; write sign-method=RS256 or another")
        })?;
        let algorithm = Algorithm::from_str(method).map_err(|error| {
            problem(format!(
                "there is no sign-method '{method}'; there are RS256, RS384, RS512, PS256, PS384, \
                 PS512, ES256, ES384, EdDSA, HS256, HS384 and HS512"
            ))
            .caused_by(error)
        })?;
        let family = algorithm.family();
        let private = options.priv_key.map(|path| read(path, family)).transpose()?;
        let public = options.pub_key.map(|path| read(path, family)).transpose()?;
        let signing = private.as_deref().map(|key| signing_key(family, key)).transpose()?;
        let verifying = match (family, &private, &public) {
            (AlgorithmFamily::Hmac, Some(secret), _) => verifying_key(family, secret)?,
            (AlgorithmFamily::Hmac, None, _) => {
                return Err(problem("its sign-method needs priv-key, a file with the secret"));
            }
            (_, _, Some(public)) => verifying_key(family, public)?,
            (_, _, None) => {
                return Err(problem("it names no pub-key, the file that tokens are verified with"));
            }
        };
        let ttl = options.ttl.unwrap_or(TTL_DEFAULT);
        let verified = Mutex::default();
        let jwt = Jwt { inner: Arc::new(Inner { algorithm, ttl, signing, verifying, verified }) };
        // With keys that are no pair, this member would issue tokens that no member accepts.
        match jwt.issue("probe", 1) {
            None if private.is_some() => Err(problem(
                "priv-key does not fit the sign-method; RSA keys must have 2048 to 4096 bits",
            )),
            Some(token) if jwt.read(token.as_bytes()).is_none() => {
                Err(problem("its public and private keys do not belong together"))
            }
            _ => Ok(jwt),
        }
    }

    /// Signs a token for a user at an auth revision. `None` if this member has no key to sign with.
    pub(crate) fn issue(&self, user: &str, revision: u64) -> Option<String> {
        let Inner { algorithm, ttl, signing, .. } = &*self.inner;
        let exp = unix_time().saturating_add(*ttl).as_secs();
        let claims = Claims { username: user.to_owned(), revision: revision as f64, exp };
        jsonwebtoken::encode(&Header::new(*algorithm), &claims, signing.as_ref()?).ok()
    }

    /// The user of a token; `None` if the token is invalid or has expired.
    pub(crate) fn read(&self, token: &[u8]) -> Option<AuthInfo> {
        let is_current = |claims: &&Claims| claims.exp == 0 || unix_time().as_secs() < claims.exp;
        let known = self.verified().get(token).filter(is_current).cloned();
        let Claims { username, revision, .. } = known.or_else(|| self.verify(token))?;
        Some(AuthInfo { user: username, revision: revision as u64 })
    }

    fn verified(&self) -> MutexGuard<'_, HashMap<Vec<u8>, Claims>> {
        self.inner.verified.lock().expect("nothing panics under the lock")
    }

    /// Checks a token's signature and times, and caches its claims.
    fn verify(&self, token: &[u8]) -> Option<Claims> {
        let mut validation = Validation::new(self.inner.algorithm);
        validation.leeway = 0;
        validation.validate_aud = false;
        validation.validate_nbf = true;
        // As in etcd, a token without `exp` is valid until permissions change.
        validation.required_spec_claims.clear();
        let claims: Claims =
            jsonwebtoken::decode(token, &self.inner.verifying, &validation).ok()?.claims;
        let mut verified = self.verified();
        if verified.len() >= VERIFIED_MAX {
            verified.clear();
        }
        verified.insert(token.to_vec(), claims.clone());
        Some(claims)
    }
}

fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

impl<'a> Options<'a> {
    fn parse(text: &'a str) -> Result<Options<'a>, JwtError> {
        let mut options = Options::default();
        for pair in text.split(',').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair
                .split_once('=')
                .ok_or_else(|| problem(format!("'{pair}' is no option; write name=value")))?;
            let before = match name {
                "sign-method" => options.sign_method.replace(value).is_some(),
                "pub-key" => options.pub_key.replace(value).is_some(),
                "priv-key" => options.priv_key.replace(value).is_some(),
                "ttl" => match parse_duration(value) {
                    Some(ttl) => options.ttl.replace(ttl).is_some(),
                    _ => return Err(problem(format!("'{value}' is no ttl; write 10m or 300s"))),
                },
                _ => {
                    return Err(problem(format!(
                        "there is no option '{name}'; there are sign-method, pub-key, priv-key and \
                         ttl"
                    )));
                }
            };
            if before {
                return Err(problem(format!("it has {name} twice")));
            }
        }
        Ok(options)
    }
}

fn problem(text: impl Into<String>) -> JwtError {
    JwtError { text: text.into(), source: None }
}

/// Reads a key in PEM, or a secret. As in etcd, every byte of a secret counts.
fn read(path: &str, family: AlgorithmFamily) -> Result<Vec<u8>, JwtError> {
    let key = std::fs::read(Path::new(path)).map_err(|error| {
        problem(format!("the key file {path} cannot be read: {error}")).caused_by(error)
    })?;
    if key.is_empty() {
        return Err(problem(format!("the key file {path} is empty; write a key or secret to it")));
    }
    Ok(match family {
        AlgorithmFamily::Hmac => key,
        _ => jangada_text::decode_lossy(&key).into_bytes(),
    })
}

fn signing_key(family: AlgorithmFamily, pem: &[u8]) -> Result<EncodingKey, JwtError> {
    let key = match family {
        AlgorithmFamily::Hmac => EncodingKey::from_secret(pem),
        AlgorithmFamily::Rsa => EncodingKey::from_rsa_pem(pem),
        AlgorithmFamily::Ec => EncodingKey::from_ec_pem(pem),
        AlgorithmFamily::Ed => EncodingKey::from_ed_pem(pem),
    };
    key.map_err(|error| {
        problem(
            "priv-key is no PEM file with a private key for the sign-method; a key that begins with \
             'BEGIN EC PRIVATE KEY' must be converted: openssl pkcs8 -topk8 -nocrypt -in OLD -out NEW",
        )
        .caused_by(error)
    })
}

fn verifying_key(family: AlgorithmFamily, pem: &[u8]) -> Result<DecodingKey, JwtError> {
    let key = match family {
        AlgorithmFamily::Hmac => DecodingKey::from_secret(pem),
        AlgorithmFamily::Rsa => DecodingKey::from_rsa_pem(pem),
        AlgorithmFamily::Ec => DecodingKey::from_ec_pem(pem),
        AlgorithmFamily::Ed => DecodingKey::from_ed_pem(pem),
    };
    key.map_err(|error| {
        problem("pub-key is no PEM file with a public key for the sign-method").caused_by(error)
    })
}

impl PartialEq for Jwt {
    fn eq(&self, other: &Jwt) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }
}

impl Eq for Jwt {}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Inner { algorithm, ttl, signing, .. } = &*self.inner;
        write!(f, "Jwt({algorithm:?}, {ttl:?}, signs: {})", signing.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;

    fn keys() -> (tempfile::TempDir, PathBuf, PathBuf) {
        let pair =
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key is made");
        let folder = tempfile::tempdir().expect("a folder is made");
        let [private, public] = ["private", "public"].map(|name| folder.path().join(name));
        std::fs::write(&private, pair.serialize_pem()).expect("the folder can be written");
        std::fs::write(&public, pair.public_key_pem()).expect("the folder can be written");
        (folder, private, public)
    }

    #[test]
    fn a_token_is_verified_with_the_public_key() {
        let (_folder, private, public) = keys();
        let options = format!(
            "sign-method=ES256,priv-key={},pub-key={},ttl=10m",
            private.display(),
            public.display()
        );
        let signer = Jwt::of_options(&options).expect("the options are good");
        let verifier = format!("sign-method=ES256,pub-key={}", public.display());
        let verifier = Jwt::of_options(&verifier).expect("the options are good");
        let token = signer.issue("u", 17).expect("it has a key");
        let expected = Some(AuthInfo { user: "u".to_owned(), revision: 17 });
        assert_eq!(verifier.read(token.as_bytes()), expected);
        assert_eq!(verifier.issue("u", 17), None, "it has no key to sign with");
        assert_eq!(verifier.read(b"x.y.z"), None);

        let (_, claims) = token.split_once('.').expect("a token has three parts");
        let (claims, _) = claims.split_once('.').expect("a token has three parts");
        let unsigned = format!("eyJhbGciOiJub25lIiwidHlwIjoiSldUIn0.{claims}.");
        assert_eq!(verifier.read(unsigned.as_bytes()), None);
        let secret = format!("sign-method=HS256,priv-key={}", public.display());
        let forger = Jwt::of_options(&secret).expect("the options are good");
        let forged = forger.issue("root", 99).expect("it has a secret");
        assert_eq!(verifier.read(forged.as_bytes()), None);
        assert!(!format!("{forger:?}").contains("BEGIN"));
    }

    #[test]
    fn an_expired_jwt_is_rejected() {
        let (_folder, private, public) = keys();
        let (private, public) = (private.display(), public.display());
        let options = format!("sign-method=ES256,priv-key={private},pub-key={public}");
        let jwt = Jwt::of_options(&options).expect("the options are good");
        let over = Claims { username: "u".to_owned(), revision: 1.0, exp: 1_000_000 };
        let signing = jwt.inner.signing.as_ref().expect("it signs");
        let token = jsonwebtoken::encode(&Header::new(Algorithm::ES256), &over, signing);
        let token = token.expect("it is made").into_bytes();
        assert_eq!(jwt.read(&token), None);
        jwt.verified().insert(token.clone(), over);
        assert_eq!(jwt.read(&token), None, "even if it was verified in time");
    }

    #[test]
    fn the_token_cache_is_bounded_and_holds_only_valid_tokens() {
        let (_folder, secret, _) = keys();
        let options = format!("sign-method=HS256,priv-key={}", secret.display());
        let jwt = Jwt::of_options(&options).expect("the options are good");
        for revision in 0..=VERIFIED_MAX as u64 {
            let token = jwt.issue("u", revision).expect("it has a key");
            let expected = Some(AuthInfo { user: "u".to_owned(), revision });
            assert_eq!([(); 2].map(|()| jwt.read(token.as_bytes())), [expected.clone(), expected]);
            assert_eq!(jwt.read(format!("{token}A").as_bytes()), None);
        }
        assert_eq!(jwt.verified().len(), 2, "it has started again, counting the first probe");
    }

    #[test]
    fn invalid_jwt_options_get_specific_errors() {
        let (_folder, private, public) = keys();
        let (_other_folder, _, other) = keys();
        let (private, public, other) = (private.display(), public.display(), other.display());
        for (options, says) in [
            (String::new(), "names no sign-method"),
            ("sign-method=XX".to_owned(), "there is no sign-method 'XX'"),
            ("sign-method=ES256".to_owned(), "names no pub-key"),
            ("sign-method=HS256".to_owned(), "needs priv-key"),
            ("sign-method=ES256,pub-key=/nowhere".to_owned(), "cannot be read"),
            ("sign-method=HS256,priv-key=/dev/null".to_owned(), "is empty"),
            (format!("sign-method=RS256,pub-key={public}"), "pub-key is no PEM file"),
            (format!("sign-method=ES256,priv-key={public},pub-key={public}"), "priv-key is no PEM"),
            (
                format!("sign-method=ES256,priv-key={private},pub-key={other}"),
                "do not belong together",
            ),
            ("sign-method=ES256,ttl=x".to_owned(), "is no ttl"),
            ("sign-method=ES256,sign-method=ES256".to_owned(), "sign-method twice"),
            ("alg=ES256".to_owned(), "there is no option 'alg'"),
            ("alg".to_owned(), "write name=value"),
        ] {
            let error = Jwt::of_options(&options).expect_err(&options).to_string();
            assert!(error.contains(says), "{options}: {error}");
        }
        let unread = Jwt::of_options("sign-method=ES256,pub-key=/nowhere").expect_err("no file");
        assert!(unread.source().is_some_and(|source| source.is::<std::io::Error>()));
    }
}
