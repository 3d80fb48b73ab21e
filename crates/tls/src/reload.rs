//! Configuration that is reloaded when its files change.
//!
//! Certificates expire, and a member should not need a restart to use renewed ones.
//!
//! Each handshake checks for changes. Its `stat` calls take microseconds, while the handshake takes
//! up to a millisecond.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use crate::error::TlsError;
use crate::expiry::{check_unexpired, expiries};

/// Modification time, size, and inode, since a link may lead to another file.
type Stamp = Option<(SystemTime, u64, u64)>;

/// Builds the value from the files.
type Make<T> = Box<dyn Fn() -> Result<T, TlsError> + Send + Sync>;

/// A value that is built from files, and built again when one of them changes.
pub(crate) struct Reload<T> {
    paths: Vec<PathBuf>,
    /// The certificate that this side presents, if any.
    own: Option<PathBuf>,
    make: Make<T>,
    state: Mutex<State<T>>,
}

struct State<T> {
    /// The stamp of each file at the last attempt, successful or not.
    stamps: Vec<Stamp>,
    /// The last value that could be built. Without files, it is built on first use.
    value: Option<Arc<T>>,
    /// When the changed certificate becomes valid, in seconds since the Unix epoch.
    retry_at: Option<i64>,
}

impl<T> Reload<T> {
    /// Reads any files at once, so that errors appear at startup.
    pub(crate) fn new(
        paths: Vec<PathBuf>,
        make: impl Fn() -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Reload<T>, TlsError> {
        let stamps = paths.iter().map(stamp).collect();
        let value = if paths.is_empty() { None } else { Some(Arc::new(make()?)) };
        let state = Mutex::new(State { stamps, value, retry_at: None });
        Ok(Reload { paths, own: None, make: Box::new(make), state })
    }

    /// From now on, changed files are unusable while this certificate is not valid.
    pub(crate) fn presenting(self, own: Option<PathBuf>) -> Reload<T> {
        Reload { own, ..self }
    }

    /// Keeps the previous value if the files cannot be used (crate invariant 1).
    pub(crate) fn current(&self) -> Result<Arc<T>, TlsError> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        self.current_at(now.as_secs().cast_signed())
    }

    /// The value at `now`, in seconds since the Unix epoch. Builds it again if a file has changed
    /// or a new certificate has become valid.
    fn current_at(&self, now: i64) -> Result<Arc<T>, TlsError> {
        let mut state = self.state.lock().expect("nothing panics under the lock");
        // Taken before the files are read, so that the next call detects a concurrent change.
        let stamps: Vec<Stamp> = self.paths.iter().map(stamp).collect();
        if let Some(value) = &state.value
            && stamps == state.stamps
            && state.retry_at.is_none_or(|at| now < at)
        {
            return Ok(Arc::clone(value));
        }
        let not_before = |own| Some(expiries(own).ok()?.first()?.not_before);
        state.retry_at = self.own.as_deref().and_then(not_before).filter(|at| now < *at);
        let usable = match (&self.own, state.retry_at) {
            (Some(own), Some(at)) => Err(TlsError::Refused(format!(
                "certificate {} is not valid yet, and takes effect in {} s",
                own.display(),
                at - now
            ))),
            (Some(own), None) => check_unexpired(own),
            (None, _) => Ok(()),
        };
        let made = usable.and_then(|()| (self.make)());
        state.stamps = stamps;
        match (made, &state.value) {
            (Ok(made), former) => {
                if former.is_some() {
                    tracing::info!(files = ?self.paths, "reloaded changed certificates and keys");
                }
                let made = Arc::new(made);
                state.value = Some(Arc::clone(&made));
                Ok(made)
            }
            (Err(error), Some(former)) => {
                tracing::warn!(%error, "cannot use the changed certificates; the former ones stay");
                Ok(Arc::clone(former))
            }
            (Err(error), None) => Err(error),
        }
    }
}

fn stamp(path: &PathBuf) -> Stamp {
    use std::os::unix::fs::MetadataExt;
    let metadata = std::fs::metadata(path).ok()?;
    Some((metadata.modified().ok()?, metadata.len(), metadata.ino()))
}

impl<T> std::fmt::Debug for Reload<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reload").field("paths", &self.paths).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reload_uses_a_changed_file_and_ignores_an_invalid_one() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("number");
        let write = |text: &str| {
            // Replaces the file by renaming another one, as tools for certificates do.
            let other = folder.path().join("other");
            std::fs::write(&other, text).expect("a file can be written");
            std::fs::rename(&other, &path).expect("a file can be moved");
        };
        write("1");
        let of = path.clone();
        let reload = Reload::new(vec![path.clone()], move || {
            let text = std::fs::read_to_string(&of).unwrap_or_default();
            text.parse::<u64>().map_err(|error| TlsError::Setting(error.to_string()))
        })
        .expect("the file holds a number");
        assert_eq!(*reload.current().expect("it was read"), 1);
        write("22");
        assert_eq!(*reload.current().expect("it was read"), 22);
        write("none");
        assert_eq!(*reload.current().expect("the former stays"), 22);
        std::fs::remove_file(&path).expect("it is there");
        assert_eq!(*reload.current().expect("the former stays"), 22);
        write("3");
        assert_eq!(*reload.current().expect("it was read"), 3);
    }

    #[test]
    fn a_changed_certificate_takes_effect_when_it_becomes_valid() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let path = folder.path().join("own.pem");
        let write = |year| {
            let mut params = rcgen::CertificateParams::default();
            params.not_before = rcgen::date_time_ymd(year, 1, 1);
            let key = rcgen::KeyPair::generate().expect("there is randomness");
            let other = folder.path().join("other");
            std::fs::write(&other, params.self_signed(&key).expect("it is whole").pem())
                .expect("a file can be written");
            std::fs::rename(&other, &path).expect("a file can be moved");
            params.not_before.unix_timestamp()
        };
        let old = write(2000);
        let of = path.clone();
        let reload = Reload::new(vec![path.clone()], move || Ok(expiries(&of)?[0].not_before));
        let reload = reload.expect("it is a certificate").presenting(Some(path.clone()));
        let new = write(3000);
        assert_eq!(*reload.current().expect("the former stays"), old);
        assert_eq!(*reload.current_at(new - 1).expect("the former stays"), old);
        assert_eq!(*reload.current_at(new).expect("it was read"), new);
    }
}
