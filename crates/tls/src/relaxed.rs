//! Lets webpki verify two forms of certificates that RFC 5280 and Go allow, and the web does not.
//!
//! webpki stops at a leaf with `CA:TRUE`, and at critical certificate policies, before it has
//! checked any signature. Its error therefore says nothing about the chain. So webpki gets a copy
//! of the certificate in which these two flags are false, and runs all its checks on that. When it
//! asks whether the issuer has signed the copy, the signature is verified over the original bytes
//! (`docs/adr/052-input.md`).
//!
//! Invariants:
//! 1. A copy differs from its original in at most these two bytes.
//! 2. No copy is an authority unless its original is one.
//!
//! Any policy is acceptable here, so the policies restrict nothing (RFC 5280 §6.1.1). Critical
//! policy *constraints* would, and webpki still refuses them.

use std::ops::Range;

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::{
    OID_X509_EXT_BASIC_CONSTRAINTS, OID_X509_EXT_CERTIFICATE_POLICIES,
};

/// The BOOLEAN TRUE in DER. Its last byte is the value.
const TRUE: [u8; 3] = [0x01, 0x01, 0xff];

/// A certificate's place in its chain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Place {
    Leaf,
    Issuer,
}

/// A presented certificate, and the copy that webpki sees.
#[derive(Debug)]
pub(crate) struct Relaxed<'a> {
    original: &'a [u8],
    pub(crate) copy: CertificateDer<'a>,
    /// The bytes of both that the signature covers; empty if the copy is unchanged.
    signed: Range<usize>,
}

impl<'a> Relaxed<'a> {
    /// A certificate that cannot be parsed stays as it is, for webpki to refuse.
    pub(crate) fn new(original: &'a [u8], place: Place) -> Relaxed<'a> {
        let unchanged = Relaxed { original, copy: original.into(), signed: 0..0 };
        let Ok((_, parsed)) = x509_parser::parse_x509_certificate(original) else {
            return unchanged;
        };
        let authority = authority_flag(original, &parsed).filter(|_| place == Place::Leaf);
        let flags = [authority, critical_policies_flag(original, &parsed)];
        if flags == [None, None] {
            return unchanged;
        }

        let mut copy = original.to_vec();
        for flag in flags.into_iter().flatten() {
            copy[flag] = 0;
        }
        let signed = parsed.tbs_certificate.as_ref();
        let start = offset_in(original, signed);
        Relaxed { original, copy: copy.into(), signed: start..start + signed.len() }
    }
}

/// A signature algorithm that verifies the originals of the copies in `chain`.
#[derive(Debug)]
pub(crate) struct OverOriginals<'a> {
    pub(crate) algorithm: &'static dyn SignatureVerificationAlgorithm,
    pub(crate) chain: &'a [Relaxed<'a>],
}

impl SignatureVerificationAlgorithm for OverOriginals<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let relaxed = self.chain.iter().find(|own| own.copy[own.signed.clone()] == *message);
        let signed = relaxed.map_or(message, |own| &own.original[own.signed.clone()]);
        self.algorithm.verify_signature(public_key, signed, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

/// Where `CA:TRUE` is. It begins the SEQUENCE of the basic constraints, whose header has two bytes.
fn authority_flag(der: &[u8], parsed: &X509Certificate<'_>) -> Option<usize> {
    let extension = parsed.get_extension_unique(&OID_X509_EXT_BASIC_CONSTRAINTS).ok()??;
    value_of_true(der, offset_in(der, extension.value) + 2)
}

/// Where the policies are marked critical. The flag precedes the header of their OCTET STRING.
fn critical_policies_flag(der: &[u8], parsed: &X509Certificate<'_>) -> Option<usize> {
    let extension = parsed.get_extension_unique(&OID_X509_EXT_CERTIFICATE_POLICIES).ok()??;
    let header_bytes = match extension.value.len() {
        ..0x80 => 2,
        0x80..0x100 => 3,
        _ => 4,
    };
    let start = offset_in(der, extension.value).checked_sub(header_bytes + TRUE.len())?;
    value_of_true(der, start).filter(|_| extension.critical)
}

/// The place of the value, if [`TRUE`] begins at `start`.
fn value_of_true(der: &[u8], start: usize) -> Option<usize> {
    der.get(start..)?.starts_with(&TRUE).then_some(start + TRUE.len() - 1)
}

/// Where `part` begins in `whole`, from which a parser has borrowed it.
fn offset_in(whole: &[u8], part: &[u8]) -> usize {
    part.as_ptr().addr() - whole.as_ptr().addr()
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CustomExtension, IsCa, KeyPair};

    use super::*;

    #[test]
    fn only_the_two_flags_change_and_an_issuer_stays_an_authority() {
        for policy_bytes in [8, 127, 128, 255, 256, 1000] {
            let mut policies =
                CustomExtension::from_oid_content(&[2, 5, 29, 32], vec![1; policy_bytes]);
            policies.set_criticality(true);
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
            params.custom_extensions = vec![policies];
            let key = KeyPair::generate().expect("there is randomness");
            let original = params.self_signed(&key).expect("it is whole").der().to_vec();

            for (place, changes) in [(Place::Leaf, 2), (Place::Issuer, 1)] {
                let Relaxed { copy, .. } = Relaxed::new(&original, place);
                let changed = copy.iter().zip(&original).filter(|(one, other)| one != other);
                assert_eq!(changed.count(), changes, "relaxed invariant 1");
                let (_, parsed) = x509_parser::parse_x509_certificate(&copy).expect("it is whole");
                assert_eq!(parsed.is_ca(), place == Place::Issuer);
                assert_eq!(critical_policies_flag(&copy, &parsed), None);
            }
        }
    }
}
