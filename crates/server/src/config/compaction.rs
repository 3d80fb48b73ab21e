//! Parses the `--auto-compaction-*` flags as etcd does.

use std::time::Duration;

use jangada_ops::parse_duration;

use super::ConsulConfig;
use super::error::ConfigError;
use super::settings::Settings;

/// How much history automatic compaction keeps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AutoCompaction {
    /// The history of this duration.
    Periodic(Duration),
    /// This number of revisions.
    Revision(i64),
}

const RETENTION: &str = "auto-compaction-retention";

/// The default with Consul's API, whose clients neither compact nor read the history. It is the
/// interval at which Kubernetes compacts.
const CONSUL_RETENTION: Duration = Duration::from_secs(5 * 60);

impl AutoCompaction {
    /// Reads the mode and the retention; `None` if automatic compaction is off.
    pub(super) fn from_settings(
        settings: &Settings,
        consul: Option<&ConsulConfig>,
    ) -> Result<Option<AutoCompaction>, ConfigError> {
        if consul.is_some_and(|consul| consul.turns_on_compaction) {
            return Ok(Some(AutoCompaction::Periodic(CONSUL_RETENTION)));
        }
        let text = settings.text(RETENTION);
        let by_revision = settings.text("auto-compaction-mode") == "revision";
        let parsed = if by_revision { revisions(text) } else { period(text) };
        let Some(compaction) = parsed else {
            let expected = if by_revision {
                "a number of revisions, such as 1000, or 0 for no automatic compaction"
            } else {
                "a number of hours or a duration, such as 1 or 30m, or 0 for no automatic compaction"
            };
            return Err(ConfigError::InvalidValue {
                name: RETENTION,
                source: settings.source(RETENTION),
                value: text.to_owned(),
                expected: expected.to_owned(),
            });
        };
        Ok(compaction)
    }
}

/// Parses a number of revisions. The outer `None` means invalid text, and the inner one means off.
fn revisions(text: &str) -> Option<Option<AutoCompaction>> {
    let kept = if text.is_empty() { 0 } else { text.parse::<i64>().ok()? };
    (kept >= 0).then(|| (kept > 0).then_some(AutoCompaction::Revision(kept)))
}

/// Parses a duration, where a bare number means hours. The result is as for [`revisions`].
fn period(text: &str) -> Option<Option<AutoCompaction>> {
    let kept = match text.parse::<u32>() {
        Ok(hours) => Duration::from_secs(u64::from(hours) * 60 * 60),
        Err(_) if text.is_empty() => Duration::ZERO,
        Err(_) => parse_duration(text)?,
    };
    Some((!kept.is_zero()).then_some(AutoCompaction::Periodic(kept)))
}

#[cfg(test)]
mod tests {
    use super::super::config_tests::config;
    use super::*;

    fn check(line: &str, expect: Option<AutoCompaction>) {
        assert_eq!(config(line).map(|config| config.auto_compaction), Ok(expect), "{line}");
    }

    #[test]
    fn retentions_are_parsed_as_in_etcd() {
        let seconds = |seconds| Some(AutoCompaction::Periodic(Duration::from_secs(seconds)));
        check("", None);
        check("--auto-compaction-mode=revision", None);
        check("--auto-compaction-retention=0", None);
        check("--auto-compaction-retention=0s", None);
        check("--auto-compaction-retention=2", seconds(7200));
        check("--auto-compaction-retention=30m", seconds(1800));
        check("--auto-compaction-mode=periodic --auto-compaction-retention=1h30m", seconds(5400));
        let revisions = "--auto-compaction-mode=revision --auto-compaction-retention=1000";
        check(revisions, Some(AutoCompaction::Revision(1000)));
    }

    #[test]
    fn invalid_retentions_are_rejected() {
        for line in [
            "--auto-compaction-retention=soon",
            "--auto-compaction-retention=-1h",
            "--auto-compaction-mode=revision --auto-compaction-retention=1h",
            "--auto-compaction-mode=revision --auto-compaction-retention=-1",
        ] {
            let error = config(line).expect_err("the line is bad");
            assert!(error.contains("auto-compaction-retention cannot be"), "{line}: {error}");
        }
    }
}
