//! The forms of certificates that Go accepts and we refuse, each with its remedy.
//!
//! webpki's errors, such as `BadSignature` for a short key, do not tell an operator what to change.
//! This module only chooses the words for a refusal. It never turns one into a success.

use webpki::Error;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::public_key::PublicKey;

/// The bytes of the shortest RSA modulus that is still considered safe: 2,048 bits.
const RSA_BYTES_MIN: usize = 256;

/// The signature algorithms with SHA-1 or MD5.
const BROKEN_SIGNATURES: [&str; 3] =
    ["1.2.840.113549.1.1.4", "1.2.840.113549.1.1.5", "1.2.840.10045.4.1"];

/// The extensions that may be critical: key usage, alternative names, basic constraints, name
/// constraints, distribution points, policies, and extended key usage.
const UNDERSTOOD: [&str; 7] =
    ["2.5.29.15", "2.5.29.17", "2.5.29.19", "2.5.29.30", "2.5.29.31", "2.5.29.32", "2.5.29.37"];

const POLICY_CONSTRAINTS: &str = "2.5.29.36";

/// A property of a certificate chain that makes every member refuse it, whoever has signed it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum RefusedForm {
    #[error(
        "the certificate has version 1 of X.509; issue it again with an extension, such as \
         subjectAltName"
    )]
    Version1,
    #[error(
        "a certificate of the chain has an RSA key of less than 2048 bits, which can be broken; \
         issue it again with a new key"
    )]
    ShortRsaKey,
    #[error(
        "a certificate of the chain is signed with SHA-1 or MD5, which can be forged; issue it \
         again with SHA-256"
    )]
    BrokenSignature,
    #[error(
        "a certificate of the chain is signed with an algorithm that this build lacks, such as \
         ECDSA with SHA-512; issue it again with SHA-256, or use a release or a build with \
         --features aws-lc"
    )]
    OtherSignature,
    #[error(
        "a certificate of the chain has critical policy constraints, which Jangada cannot enforce; \
         put that authority itself into the file of trusted authorities, or use another one"
    )]
    PolicyConstraints,
    #[error(
        "a certificate of the chain has the critical extension {0}, which Jangada cannot enforce; \
         issue it again without that, or with the extension not marked critical"
    )]
    CriticalExtension(String),
    #[error(
        "an authority has name constraints on URIs, e-mail addresses or directory names, which \
         Jangada cannot enforce; use an authority that constrains only DNS names and IP addresses"
    )]
    NameConstraints,
    #[error(
        "a wildcard before one label, such as *.etcd, cannot be checked against an authority's \
         name constraints; name each host, or use a wildcard such as *.etcd.default.svc"
    )]
    ConstrainedWildcard,
}

impl RefusedForm {
    /// The form that explains webpki's `error`, if one does. `chain` has the presented
    /// certificates, beginning with the own one, and `authorities` their trusted issuers.
    pub(crate) fn behind(
        error: &Error,
        chain: &[X509Certificate<'_>],
        authorities: &[X509Certificate<'_>],
    ) -> Option<RefusedForm> {
        let mut all = chain.iter().chain(authorities);
        match error {
            Error::UnsupportedCertVersion => {
                (chain.first()?.version().0 == 0).then_some(RefusedForm::Version1)
            }
            Error::UnsupportedCriticalExtension => chain.iter().find_map(critical_extension),
            Error::UnsupportedSignatureAlgorithmContext(_)
            | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
                Some(match chain.iter().any(has_broken_signature) {
                    true => RefusedForm::BrokenSignature,
                    false => RefusedForm::OtherSignature,
                })
            }
            Error::InvalidSignatureForPublicKey => {
                all.any(has_short_key).then_some(RefusedForm::ShortRsaKey)
            }
            Error::NameConstraintViolation | Error::UnsupportedNameType => {
                all.any(constrains_other_names).then_some(RefusedForm::NameConstraints)
            }
            Error::MalformedDnsIdentifier => {
                short_wildcards(chain.first()?).next().map(|_| RefusedForm::ConstrainedWildcard)
            }
            _ => None,
        }
    }
}

pub(crate) fn has_short_key(certificate: &X509Certificate<'_>) -> bool {
    let key = certificate.public_key().parsed();
    matches!(key, Ok(PublicKey::RSA(key)) if key.modulus.len() < RSA_BYTES_MIN)
}

/// The labels that follow a wildcard alone, such as `etcd` for the name `*.etcd`.
pub(crate) fn short_wildcards<'a>(
    certificate: &'a X509Certificate<'_>,
) -> impl Iterator<Item = &'a str> {
    let names = certificate.subject_alternative_name().ok().flatten();
    names.into_iter().flat_map(|names| &names.value.general_names).filter_map(|name| match name {
        GeneralName::DNSName(name) => name.strip_prefix("*.").filter(|rest| !rest.contains('.')),
        _ => None,
    })
}

fn has_broken_signature(certificate: &X509Certificate<'_>) -> bool {
    BROKEN_SIGNATURES.contains(&&*certificate.signature_algorithm.algorithm.to_id_string())
}

fn critical_extension(certificate: &X509Certificate<'_>) -> Option<RefusedForm> {
    let critical = certificate.extensions().iter().filter(|extension| extension.critical);
    let mut ids = critical.map(|extension| extension.oid.to_id_string());
    Some(match ids.find(|id| !UNDERSTOOD.contains(&&**id))? {
        id if id == POLICY_CONSTRAINTS => RefusedForm::PolicyConstraints,
        id => RefusedForm::CriticalExtension(id),
    })
}

fn constrains_other_names(certificate: &X509Certificate<'_>) -> bool {
    certificate.extensions().iter().any(|extension| {
        let ParsedExtension::NameConstraints(constraints) = extension.parsed_extension() else {
            return false;
        };
        let subtrees = constraints.permitted_subtrees.iter().chain(&constraints.excluded_subtrees);
        subtrees
            .flatten()
            .any(|tree| !matches!(tree.base, GeneralName::DNSName(_) | GeneralName::IPAddress(_)))
    })
}
