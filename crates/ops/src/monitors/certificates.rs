//! Warns of certificates that expire soon, in the files that the flags name.
//!
//! The operating system's authorities are updated with the system, and are not checked.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jangada_tls::Expiry;

use crate::{Metrics, timestamp};

/// How long before its expiry a certificate causes warnings. Issuing a new one may take weeks.
const WARN_SECONDS: i64 = 30 * DAY_SECONDS;

const DAY_SECONDS: i64 = 24 * 60 * 60;

/// How often the files are read, so that a renewed certificate soon ends an alert.
const READ_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// Repeats the warnings once a day.
const READS_PER_WARNING: u64 = DAY_SECONDS as u64 / READ_INTERVAL.as_secs();

/// Updates the expiry metrics and logs the warnings. An unreadable file is skipped, because its
/// users report that.
pub(super) async fn watch(files: Vec<PathBuf>, metrics: Arc<Metrics>) {
    if files.is_empty() {
        return;
    }
    for reads in (0..READS_PER_WARNING).cycle() {
        let files = files.clone();
        let read = move || {
            let of_file = |file: PathBuf| {
                let found = jangada_tls::expiries(&file).unwrap_or_default();
                found.into_iter().map(move |expiry| (file.clone(), expiry)).collect::<Vec<_>>()
            };
            files.into_iter().flat_map(of_file).collect::<Vec<_>>()
        };
        let found = tokio::task::spawn_blocking(read).await.unwrap_or_default();
        if reads == 0 {
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
            let now = i64::try_from(now).unwrap_or(i64::MAX);
            found.iter().for_each(|(file, expiry)| warn(now, file, expiry));
        }
        metrics.certificates.set(found);
        tokio::time::sleep(READ_INTERVAL).await;
    }
}

fn warn(now: i64, file: &std::path::Path, expiry: &Expiry) {
    let (file, subject) = (file.display(), &expiry.subject);
    if now < expiry.not_before {
        let seconds_left = expiry.not_before - now;
        tracing::warn!(
            %file, subject, seconds_left,
            "certificate is not valid yet; check the clocks"
        );
    }
    let Some(days_left) = days_left(now, expiry.not_after) else { return };
    let mut not_after = String::new();
    let seconds = u64::try_from(expiry.not_after).unwrap_or_default();
    timestamp::append_ms(&mut not_after, seconds.saturating_mul(1000));
    if days_left < 0 {
        tracing::error!(%file, subject, not_after, "certificate has expired; replace the file");
    } else {
        tracing::warn!(
            %file, subject, not_after, days_left,
            "certificate expires within 30 days; replace the file, which is reloaded automatically"
        );
    }
}

/// The whole days until expiry, if that is close enough for a warning; negative after the expiry.
fn days_left(now: i64, not_after: i64) -> Option<i64> {
    let left = not_after.saturating_sub(now);
    (left < WARN_SECONDS).then(|| left.div_euclid(DAY_SECONDS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_cause_a_warning_from_thirty_days_before_expiry() {
        let now = 1_800_000_000;
        assert_eq!(days_left(now, now + 30 * DAY_SECONDS), None);
        assert_eq!(days_left(now, now + 30 * DAY_SECONDS - 1), Some(29));
        assert_eq!(days_left(now, now + 60), Some(0));
        assert_eq!(days_left(now, now - 1), Some(-1));
    }
}
