//! Timestamps in the format of etcd's log lines, in UTC.

use std::fmt::Write;
use std::time::{Duration, SystemTime};

/// Appends `2006-01-02T15:04:05.999999Z`: microseconds without trailing zeros.
pub fn append(line: &mut String, now: SystemTime) {
    let since = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
    // Certificates that never expire name the last second of the year 9999, which `Timestamp`
    // lacks.
    let epoch = jiff::civil::date(1970, 1, 1).at(0, 0, 0, 0);
    let time = epoch.saturating_add(Duration::new(since.as_secs(), since.subsec_micros() * 1000));
    write!(line, "{time}Z").expect("writing to a string cannot fail");
}

/// As [`append`], for milliseconds since the Unix epoch.
pub fn append_ms(line: &mut String, time_ms: u64) {
    append(line, SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms));
}

/// This machine's time, in milliseconds since the Unix epoch.
#[must_use]
pub fn unix_ms() -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_match_known_dates() {
        let check = |seconds: u64, microseconds: u64, expect: &str| {
            let mut line = String::new();
            let since = Duration::from_secs(seconds) + Duration::from_micros(microseconds);
            append(&mut line, SystemTime::UNIX_EPOCH + since);
            assert_eq!(line, expect);
        };
        check(0, 0, "1970-01-01T00:00:00Z");
        check(951_782_400, 0, "2000-02-29T00:00:00Z");
        check(1_136_214_245, 999_999, "2006-01-02T15:04:05.999999Z");
        check(1_767_366_245, 120_000, "2026-01-02T15:04:05.12Z");
        check(4_107_542_399, 1, "2100-02-28T23:59:59.000001Z");
        check(4_107_542_400, 0, "2100-03-01T00:00:00Z");
        check(253_402_300_799, 0, "9999-12-31T23:59:59Z");
    }
}
