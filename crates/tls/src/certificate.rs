//! The relevant fields of a certificate.

use std::net::IpAddr;

use rustls::pki_types::CertificateDer;
use x509_parser::asn1_rs::ToDer;
use x509_parser::extensions::GeneralName;
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// The relevant fields of a certificate.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Certificate {
    /// The subject's common name, empty if there is none. As in Go, the last one counts if there
    /// are several. It can identify an etcd user.
    pub common_name: String,
    /// The whole subject, written as Java writes it (RFC 2253): `CN=ann,O=Example`.
    pub subject: String,
    /// The host names among the subject alternative names.
    pub host_names: Vec<String>,
    /// The IP addresses among the subject alternative names.
    pub addresses: Vec<IpAddr>,
    /// The serial numbers of the certificate and of its chain.
    pub(crate) serials: Vec<Vec<u8>>,
}

impl Certificate {
    /// Parses a certificate.
    ///
    /// # Errors
    /// A sentence, if the certificate is malformed.
    pub fn read(der: &CertificateDer<'_>) -> Result<Certificate, String> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der)
            .map_err(|error| format!("the certificate cannot be read: {error}"))?;
        let common_name = parsed.subject().iter_common_name().last();
        let common_name = common_name.and_then(|name| name.as_str().ok()).unwrap_or_default();
        let (common_name, subject) = (common_name.to_owned(), distinguished_name(parsed.subject()));
        let mut certificate = Certificate { common_name, subject, ..Certificate::default() };
        let names = parsed
            .subject_alternative_name()
            .map_err(|error| format!("the certificate's names cannot be read: {error}"))?;
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match name {
                GeneralName::DNSName(name) => certificate.host_names.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => certificate.addresses.extend(address(bytes)),
                _ => {}
            }
        }
        Ok(certificate)
    }
}

/// The parts of a name from the last to the first (RFC 2253, section 2.1).
fn distinguished_name(name: &X509Name<'_>) -> String {
    let parts =
        name.iter_rdn().map(|part| part.iter().map(attribute).collect::<Vec<_>>().join("+"));
    parts.collect::<Vec<_>>().into_iter().rev().collect::<Vec<_>>().join(",")
}

/// One `TYPE=value`. A type without a keyword shows its encoded value (RFC 2253, section 2.4).
fn attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let oid = attribute.attr_type().to_id_string();
    let keyword = match &*oid {
        "2.5.4.3" => Some("CN"),
        "2.5.4.6" => Some("C"),
        "2.5.4.7" => Some("L"),
        "2.5.4.8" => Some("ST"),
        "2.5.4.9" => Some("STREET"),
        "2.5.4.10" => Some("O"),
        "2.5.4.11" => Some("OU"),
        "0.9.2342.19200300.100.1.1" => Some("UID"),
        "0.9.2342.19200300.100.1.25" => Some("DC"),
        _ => None,
    };
    let (Some(keyword), Ok(value)) = (keyword, attribute.as_str()) else {
        let encoded = attribute.attr_value().to_der_vec().unwrap_or_default();
        return format!("{}=#{}", keyword.unwrap_or(&oid), hex::encode(encoded));
    };
    let inner =
        value.len() - value.trim_start_matches(' ').len()..value.trim_end_matches(' ').len();
    let mut text = format!("{keyword}=");
    for (at, letter) in value.char_indices() {
        if ",=+<>#;\"\\".contains(letter) || !inner.contains(&at) {
            text.push('\\');
        }
        text.push(letter);
    }
    text
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        16 => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        _ => None,
    }
}

pub(crate) fn serial(der: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let (_, parsed) = x509_parser::parse_x509_certificate(der).ok()?;
    Some(parsed.raw_serial().to_vec())
}

/// Whether the certificate's extended key usage forbids to dial with it.
pub(crate) fn is_only_for_servers(der: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(der) else { return false };
    let usage = parsed.extended_key_usage().ok().flatten();
    usage.is_some_and(|usage| !usage.value.any && !usage.value.client_auth)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, DnValue, KeyPair};

    use super::*;

    #[test]
    fn the_last_of_several_common_names_counts() {
        let mut params = CertificateParams::new(Vec::new()).expect("it needs no name");
        // rcgen writes one value per type. A type given by its object identifier counts as another
        // one.
        let by_number = DnType::CustomDnType(vec![2, 5, 4, 3]);
        params.distinguished_name.push(DnType::CommonName, "Users");
        params.distinguished_name.push(by_number, DnValue::Utf8String("ann".to_owned()));
        let key = KeyPair::generate().expect("there is randomness");
        let presented = params.self_signed(&key).expect("it is whole");
        let certificate = Certificate::read(presented.der()).expect("it can be read");
        assert_eq!(certificate.common_name, "ann");
        assert_eq!(certificate.subject, "CN=ann,CN=Users");
    }
}
