//! The leader call for reports (`docs/internals/wire-format.md`).
//!
//! Messages are JSON, so that versions may differ: unknown fields are ignored, and missing ones are
//! zero.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::journal::Notice;

/// The first byte of request and response, which tells them from other leader calls.
pub(crate) const TAG_REPORT: u8 = 6;

/// What a member reports about itself.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub(crate) version: String,
    pub(crate) uptime_ms: i64,
    pub(crate) applied: u64,
    pub(crate) is_quarantined: bool,
    pub(crate) needs_snapshot: bool,
    pub(crate) is_disk_full: bool,
    pub(crate) is_memory_full: bool,
    /// Whether it knows a leader, but cannot serve with it.
    pub(crate) cannot_serve: bool,
    /// By how much its clock is ahead of the majority's, if it is too far off to count.
    pub(crate) stray_clock_ms: Option<i64>,
    /// How long the current write to the log has lasted.
    pub(crate) log_stalled_ms: u64,
    pub(crate) log_bytes: u64,
    pub(crate) store_file_bytes: u64,
    /// The storage quota; 0 for none.
    pub(crate) quota_bytes: u64,
    pub(crate) watchers: u64,
    pub(crate) slow_watchers: u64,
    /// Seconds until the first of its certificates expires; negative after that.
    pub(crate) certificate_left_s: Option<i64>,
    /// `None` without scheduled backups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) backup: Option<BackupReport>,
    pub(crate) load: Load,
    /// Log lines about cloned or rolled-back peers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) copies_seen: Vec<String>,
    /// What its server has done to the cluster, and why declared servers wait.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) notices: Vec<Notice>,
}

/// What a member knows of its cluster's scheduled backups.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct BackupReport {
    /// The age of the newest verified full backup; without one, that of the timeline.
    pub(crate) age_ms: u64,
    /// The size of that backup.
    pub(crate) bytes: Option<u64>,
    pub(crate) interval_ms: u64,
    /// The newest revision that is known to restore.
    pub(crate) verified_revision: Option<u64>,
    /// How the last restore test has ended, and how long ago it began.
    pub(crate) test_outcome: Option<TestOutcome>,
    pub(crate) test_age_ms: Option<u64>,
    /// Whether the member cannot use the backup directory.
    pub(crate) is_failing: bool,
    pub(crate) is_damaged: bool,
    pub(crate) has_wrong_key: bool,
    /// The active timelines of other clusters in the backup directory.
    pub(crate) other_timelines: usize,
    pub(crate) foreign_objects: usize,
}

/// How a restore test of the scheduled backups ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TestOutcome {
    /// The chain was restored.
    Passed,
    /// An object is missing or damaged.
    Failed,
    /// The member lacks the disk space or the memory.
    Skipped,
}

/// The work of a member or a cluster in the last ten seconds, and its present size. A duration is
/// `None` if there was nothing to measure.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    pub(crate) writes_per_s: f32,
    pub(crate) reads_per_s: f32,
    pub(crate) write_p50_ms: Option<f32>,
    pub(crate) write_p99_ms: Option<f32>,
    pub(crate) read_p50_ms: Option<f32>,
    pub(crate) read_p99_ms: Option<f32>,
    pub(crate) sync_mean_ms: Option<f32>,
    /// The part of the store that counts towards the quota.
    pub(crate) store_bytes: u64,
    pub(crate) memory_bytes: u64,
}

impl Load {
    /// The load of two members together: rates add up, and otherwise the higher value counts.
    pub(super) fn and(self, other: Load) -> Load {
        let higher = |own: Option<f32>, other| [own, other].into_iter().flatten().reduce(f32::max);
        Load {
            writes_per_s: self.writes_per_s + other.writes_per_s,
            reads_per_s: self.reads_per_s + other.reads_per_s,
            write_p50_ms: higher(self.write_p50_ms, other.write_p50_ms),
            write_p99_ms: higher(self.write_p99_ms, other.write_p99_ms),
            read_p50_ms: higher(self.read_p50_ms, other.read_p50_ms),
            read_p99_ms: higher(self.read_p99_ms, other.read_p99_ms),
            sync_mean_ms: higher(self.sync_mean_ms, other.sync_mean_ms),
            store_bytes: self.store_bytes.max(other.store_bytes),
            memory_bytes: self.memory_bytes.max(other.memory_bytes),
        }
    }
}

/// A member's request to the leader.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Exchange {
    /// Whether the sender's own page is open.
    pub(crate) is_viewed: bool,
    pub(crate) report: Report,
}

/// The leader's response, with the reports of all members.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Table {
    pub(super) term: u64,
    /// Whether the page of any member is open.
    pub(super) is_watched: bool,
    /// The leader, and the members that are connected to it.
    pub(super) connected: Vec<u64>,
    pub(super) rows: Vec<Row>,
}

/// The latest report of one member.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Row {
    pub(super) member: u64,
    /// How old the report is.
    pub age_ms: u32,
    /// Committed entries that the member had not applied.
    pub behind: u64,
    /// The report.
    pub report: Report,
}

pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    let mut bytes = vec![TAG_REPORT];
    serde_json::to_writer(&mut bytes, message).expect("a report has only text as keys");
    bytes.into()
}

/// Decodes a message; `None` for another leader call or for malformed bytes.
pub(crate) fn decode<M: DeserializeOwned>(bytes: &[u8]) -> Option<M> {
    serde_json::from_slice(bytes.strip_prefix(&[TAG_REPORT])?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_of_another_version_is_understood() {
        let exchange: Exchange =
            decode(b"\x06{\"report\":{\"applied\":7,\"later\":[1]}}").expect("it is well formed");
        assert_eq!(exchange.report, Report { applied: 7, ..Report::default() });
        assert_eq!(decode(&encode(&exchange)), Some(exchange));
    }

    #[test]
    fn another_leader_call_is_not_taken_for_a_report() {
        assert_eq!(decode::<Exchange>(b"\x05{}"), None);
    }
}
