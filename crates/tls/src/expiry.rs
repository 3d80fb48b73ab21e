//! The expiry of certificates in a file.

use std::path::Path;

use x509_parser::parse_x509_certificate;

use crate::error::TlsError;
use crate::files;

/// The validity of a certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Expiry {
    /// The certificate's subject.
    pub subject: String,
    /// Its serial number in hexadecimal. Distinguishes a renewed certificate from the old one,
    /// which has the same subject.
    pub serial: String,
    /// The first second of its validity, in seconds since the Unix epoch.
    pub not_before: i64,
    /// The last second of its validity, in seconds since the Unix epoch.
    pub not_after: i64,
    /// The day of that second, as `YYYY-MM-DD` in UTC.
    pub last_day: String,
}

/// The certificates in a PEM file, in its order. Malformed ones are skipped, because TLS does not
/// use them either.
///
/// # Errors
/// The file cannot be read or contains no certificate.
pub fn expiries(path: &Path) -> Result<Vec<Expiry>, TlsError> {
    let certificates = files::certificates(path)?;
    let expiry = |der: &_| {
        let (_, parsed) = parse_x509_certificate(der).ok()?;
        Some(Expiry {
            subject: parsed.subject().to_string(),
            serial: format!("{:x}", parsed.serial),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            last_day: parsed.validity().not_after.to_datetime().date().to_string(),
        })
    };
    Ok(certificates.iter().filter_map(|der| expiry(der.as_ref())).collect())
}

/// Checks the first certificate in a PEM file.
///
/// # Errors
/// It has expired, or the file cannot be read.
pub fn check_unexpired(path: &Path) -> Result<(), TlsError> {
    let now = std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs().cast_signed());
    match expiries(path)?.first().filter(|own| own.not_after < now) {
        Some(Expiry { last_day, .. }) => {
            Err(TlsError::Refused(format!("certificate {} expired on {last_day}", path.display())))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::self_signed;

    #[test]
    fn a_certificate_of_a_year_expires_in_a_year() {
        const YEAR: i64 = 365 * 24 * 60 * 60;
        let folder = tempfile::tempdir().expect("a temporary folder");
        let pair = self_signed(folder.path(), &["localhost".to_owned()], 1).expect("it is made");
        let now = std::time::UNIX_EPOCH.elapsed().expect("it is past 1970").as_secs();
        let now = i64::try_from(now).expect("it is before the end of time");
        let found = expiries(&pair.certificate).expect("it can be read");
        assert_eq!(found.len(), 1);
        assert!((now + YEAR - 60..=now + YEAR).contains(&found[0].not_after), "{found:?}");
        assert!(found[0].subject.contains("etcd"), "{found:?}");
        assert!(expiries(&folder.path().join("none")).is_err());
    }
}
