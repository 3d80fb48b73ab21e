//! Expiry of this member's certificates and of its trusted authorities.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};

use jangada_tls::Expiry;

use super::{Exposition, Kind};

/// The certificates, as of the last check.
#[derive(Debug, Default)]
pub(crate) struct Certificates(Mutex<Vec<(PathBuf, Expiry)>>);

impl Certificates {
    pub(crate) fn set(&self, certificates: Vec<(PathBuf, Expiry)>) {
        *self.locked() = certificates;
    }

    /// When the first certificate expires, in seconds since the Unix epoch.
    pub(crate) fn first_expiry(&self) -> Option<i64> {
        self.locked().iter().map(|(_, expiry)| expiry.not_after).min()
    }

    fn locked(&self) -> MutexGuard<'_, Vec<(PathBuf, Expiry)>> {
        self.0.lock().expect("writing metrics does not panic")
    }

    pub(super) fn expose(&self, exposition: &mut Exposition) {
        let mut family = exposition.family(
            "jangada_certificate_not_after_timestamp_seconds",
            Kind::Gauge,
            "When a certificate expires, in seconds since the Unix epoch.",
        );
        for (file, Expiry { subject, serial, not_after, .. }) in self.locked().iter() {
            let file = file.to_string_lossy();
            let labels = [("file", &*file), ("serial", serial), ("subject", subject)];
            family.sample(&labels, not_after);
        }
    }
}
