//! Measures this member for the web page, and exchanges reports with the leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use jangada::NodeId;

use crate::application::Application;
use crate::cluster::Cluster;
use crate::member::{LocalMember, report};
use crate::metrics::Metrics;
use crate::overview::{self, Load, SAMPLE_INTERVAL_MS};

/// The interval of reports while a page is open on any member.
const WATCHED_INTERVAL_MS: i64 = 500;

/// How long to wait for the leader's response. A later one would be out of date, and the next
/// report follows anyway.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);

/// The shortest time that rates and percentiles cover: a sample's interval, less the timer's
/// jitter.
const WINDOW_MS: i64 = SAMPLE_INTERVAL_MS - WATCHED_INTERVAL_MS;

/// Reports to the leader and takes samples, until the task is aborted.
pub(super) async fn run(api: LocalMember<impl Application>, metrics: Arc<Metrics>) {
    let overview = &metrics.overview;
    let own = api.status().member_id;
    let mut readings = VecDeque::from([Reading::of(&api, &metrics)]);
    let mut sample_at_ms = overview.now_ms() + SAMPLE_INTERVAL_MS;
    let mut copies = Copies::default();
    loop {
        let reading = Reading::of(&api, &metrics);
        while readings.get(1).is_some_and(|next| reading.at_ms >= next.at_ms + WINDOW_MS) {
            readings.pop_front();
        }
        let mut report = report(&api, &metrics, reading.since(&readings[0]));
        report.copies_seen = copies.recent(&api, reading.at_ms);
        readings.push_back(reading);
        let request = overview.board().report(overview.now_ms(), own, report);
        if api.status().leader.is_some() {
            let response = api.handle().call_leader(overview::encode(&request));
            if let Ok(Ok(bytes)) = tokio::time::timeout(EXCHANGE_TIMEOUT, response).await
                && let Some(table) = overview::decode(&bytes)
            {
                overview.board().merge(overview.now_ms(), table);
            }
        }
        let (now_ms, membership) = (overview.now_ms(), api.handle().membership());
        let configuration = membership.configuration();
        let pause_ms = {
            let mut board = overview.board();
            board.retain(|member| member == own || configuration.is_member(NodeId(member)));
            board.voters = configuration.voters.iter().map(|voter| voter.0).collect();
            copies.log(board.copies_seen_by_others(own));
            if now_ms >= sample_at_ms {
                board.sample(now_ms);
                sample_at_ms = now_ms + SAMPLE_INTERVAL_MS;
            }
            if board.is_watched(now_ms) { WATCHED_INTERVAL_MS } else { sample_at_ms - now_ms }
        };
        let pause = Duration::from_millis(pause_ms.unsigned_abs());
        let _ = tokio::time::timeout(pause, overview.report_now.notified()).await;
    }
}

/// How long a line about a cloned member stays in reports: long enough to reach all members, also
/// across an election.
const COPY_REPORTED_MS: i64 = 6 * SAMPLE_INTERVAL_MS;

/// Spreads the log line about a cloned or rolled-back member. Such a copy stops at its first
/// rejection, so most members never meet it and would log nothing.
#[derive(Default)]
struct Copies {
    /// This member's lines, each with the time at which it was first reported.
    own: BTreeMap<String, i64>,
    /// The other members' lines that were already logged here.
    logged: BTreeSet<String>,
}

impl Copies {
    fn recent(&mut self, api: &LocalMember<impl Application>, now_ms: i64) -> Vec<String> {
        let lines = api.node_metrics().peers().into_iter().filter_map(|peer| peer.copy_seen);
        let since_ms = |line: &String| self.own.get(line).copied().unwrap_or(now_ms);
        self.own = lines.map(|line| (line.clone(), since_ms(&line))).collect();
        let recent = self.own.iter().filter(|(_, since_ms)| now_ms < *since_ms + COPY_REPORTED_MS);
        recent.map(|(line, _)| line.clone()).collect()
    }

    fn log(&mut self, of_others: BTreeSet<String>) {
        of_others.difference(&self.logged).for_each(|line| tracing::warn!("{line}"));
        self.logged = of_others;
    }
}

/// The member's counters at one time.
struct Reading {
    at_ms: i64,
    writes: u64,
    reads: u64,
    write_latency: Buckets,
    read_latency: Buckets,
    syncs: u64,
    sync_seconds: f64,
}

/// A histogram: each bucket's upper bound in seconds, with the number of observations up to it.
type Buckets = Vec<(f64, u64)>;

impl Reading {
    fn of(api: &LocalMember<impl Application>, metrics: &Metrics) -> Reading {
        let usage = api.application().usage();
        Reading {
            at_ms: metrics.overview.now_ms(),
            writes: usage.writes,
            reads: usage.reads,
            write_latency: metrics.overview.write_latency.cumulative().collect(),
            read_latency: metrics.overview.read_latency.cumulative().collect(),
            syncs: metrics.wal_fsync.count(),
            sync_seconds: metrics.wal_fsync.sum_seconds(),
        }
    }

    /// The rates and latencies between two readings. The sizes are left at zero.
    fn since(&self, earlier: &Reading) -> Load {
        let seconds = (self.at_ms - earlier.at_ms).max(WATCHED_INTERVAL_MS) as f32 / 1e3;
        let syncs = self.syncs - earlier.syncs;
        let sync_ms = (self.sync_seconds - earlier.sync_seconds) as f32 * 1e3;
        Load {
            writes_per_s: (self.writes - earlier.writes) as f32 / seconds,
            reads_per_s: (self.reads - earlier.reads) as f32 / seconds,
            write_p50_ms: quantile_ms(&earlier.write_latency, &self.write_latency, 0.5),
            write_p99_ms: quantile_ms(&earlier.write_latency, &self.write_latency, 0.99),
            read_p50_ms: quantile_ms(&earlier.read_latency, &self.read_latency, 0.5),
            read_p99_ms: quantile_ms(&earlier.read_latency, &self.read_latency, 0.99),
            sync_mean_ms: (syncs > 0).then(|| sync_ms / syncs as f32),
            ..Load::default()
        }
    }
}

/// A quantile of the observations between two readings. It interpolates within a bucket, as
/// Prometheus's `histogram_quantile` does.
fn quantile_ms(earlier: &Buckets, later: &Buckets, quantile: f64) -> Option<f32> {
    let buckets = later.iter().zip(earlier);
    let buckets =
        buckets.map(|((bound, now), (_, then))| (*bound, now.saturating_sub(*then) as f64));
    let rank = quantile * buckets.clone().next_back().filter(|(_, count)| *count > 0.0)?.1;
    let (mut lower, mut below) = (0.0, 0.0);
    for (bound, count) in buckets {
        if rank <= count {
            return Some((lower + (bound - lower) * (rank - below) / (count - below)) as f32 * 1e3);
        }
        (lower, below) = (bound, count);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_covers_only_what_happened_between_two_readings() {
        let earlier = vec![(1.0, 500), (2.0, 500), (4.0, 500)];
        let later = vec![(1.0, 500), (2.0, 580), (4.0, 600)];
        assert_eq!(quantile_ms(&earlier, &later, 0.5), Some(1625.0));
        assert_eq!(quantile_ms(&earlier, &later, 0.9), Some(3000.0));
        assert_eq!(quantile_ms(&later, &later, 0.5), None);
    }
}
