//! Gives `jsonwebtoken` the signature algorithms of RFC 7518 §3 from `ring`, which TLS uses too.

use jsonwebtoken::Algorithm;
use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::signature::{Error, Signer, Verifier};
use ring::error::Unspecified;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{self as s, EcdsaKeyPair, Ed25519KeyPair, RsaKeyPair, UnparsedPublicKey};

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |algorithm, key| Ok(Box::new(Key(*algorithm, key.as_bytes().to_vec()))),
    verifier_factory: |algorithm, key| {
        Ok(Box::new(Key(*algorithm, key.try_get_as_bytes()?.to_vec())))
    },
    key_utils: KeyUtils::new_unimplemented(),
};

/// Makes these algorithms the process's default, unless it has a provider already.
pub(super) fn install() {
    let _ = PROVIDER.install_default();
}

/// A secret, or a key in DER.
struct Key(Algorithm, Vec<u8>);

/// `ring`'s algorithms for signing and for verifying.
enum Scheme {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn s::RsaEncoding, &'static dyn s::VerificationAlgorithm),
    Ecdsa(&'static s::EcdsaSigningAlgorithm, &'static dyn s::VerificationAlgorithm),
    Ed25519,
}

impl Key {
    fn scheme(&self) -> Result<Scheme, Unspecified> {
        use Scheme::{Ecdsa, Ed25519, Hmac, Rsa};
        Ok(match self.0 {
            Algorithm::HS256 => Hmac(hmac::HMAC_SHA256),
            Algorithm::HS384 => Hmac(hmac::HMAC_SHA384),
            Algorithm::HS512 => Hmac(hmac::HMAC_SHA512),
            Algorithm::RS256 => Rsa(&s::RSA_PKCS1_SHA256, &s::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => Rsa(&s::RSA_PKCS1_SHA384, &s::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => Rsa(&s::RSA_PKCS1_SHA512, &s::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => Rsa(&s::RSA_PSS_SHA256, &s::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => Rsa(&s::RSA_PSS_SHA384, &s::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => Rsa(&s::RSA_PSS_SHA512, &s::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => {
                Ecdsa(&s::ECDSA_P256_SHA256_FIXED_SIGNING, &s::ECDSA_P256_SHA256_FIXED)
            }
            Algorithm::ES384 => {
                Ecdsa(&s::ECDSA_P384_SHA384_FIXED_SIGNING, &s::ECDSA_P384_SHA384_FIXED)
            }
            Algorithm::EdDSA => Ed25519,
            _ => return Err(Unspecified),
        })
    }

    fn signature(&self, message: &[u8]) -> Result<Vec<u8>, Unspecified> {
        let (key, random) = (&self.1, SystemRandom::new());
        Ok(match self.scheme()? {
            Scheme::Hmac(hash) => hmac::sign(&hmac::Key::new(hash, key), message).as_ref().to_vec(),
            Scheme::Rsa(padding, _) => {
                let pair = RsaKeyPair::from_der(key)?;
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(padding, &random, message, &mut signature)?;
                signature
            }
            Scheme::Ecdsa(curve, _) => {
                let pair = EcdsaKeyPair::from_pkcs8(curve, key, &random)?;
                pair.sign(&random, message)?.as_ref().to_vec()
            }
            // OpenSSL writes these keys without their public half.
            Scheme::Ed25519 => {
                Ed25519KeyPair::from_pkcs8_maybe_unchecked(key)?.sign(message).as_ref().to_vec()
            }
        })
    }

    fn check(&self, message: &[u8], signature: &[u8]) -> Result<(), Unspecified> {
        let algorithm = match self.scheme()? {
            Scheme::Hmac(hash) => {
                return hmac::verify(&hmac::Key::new(hash, &self.1), message, signature);
            }
            Scheme::Rsa(_, algorithm) | Scheme::Ecdsa(_, algorithm) => algorithm,
            Scheme::Ed25519 => &s::ED25519,
        };
        UnparsedPublicKey::new(algorithm, &self.1).verify(message, signature)
    }
}

impl Signer<Vec<u8>> for Key {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        self.signature(message).map_err(|_| Error::new())
    }
}

impl Verifier<Vec<u8>> for Key {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), Error> {
        self.check(message, signature).map_err(|_| Error::new())
    }
}

impl JwtSigner for Key {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl JwtVerifier for Key {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}
