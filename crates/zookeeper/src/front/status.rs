//! The figures that the four-letter words, the admin server and the metrics all show.

use std::sync::atomic::Ordering;

use jangada_ops::prometheus::{Expose, Exposition, Kind, expose_limits};
use jangada_ops::{Runtime, TokioRuntime};
use jangada_raft::RoleKind;
use serde_json::{Value, json};

use crate::member::Context;
use crate::member::roster::is_full_voter;
use crate::service::{Mode, Service, Summary};

/// The version of ZooKeeper whose protocol is served, and Jangada's own.
pub const VERSION: &str = concat!("3.9.6-jangada-", env!("CARGO_PKG_VERSION"));

/// The build date that clients expect after the version. The date is fixed because builds are
/// reproducible, and has the only format that the Go client can parse.
pub(super) const BUILT: &str = "built on 01/01/1970 00:00 UTC";

/// Returns ZooKeeper's name for this server's role; `None` while the server serves no clients.
pub(super) fn role(context: &Context) -> Option<&'static str> {
    match context.service.with(|service| service.is_open().then(|| service.mode()))? {
        Mode::Serving => {}
        Mode::ReadOnly => return Some("read-only"),
        Mode::Starting | Mode::Down => return None,
    }
    let own = context.service.with(|service| {
        service.state().ensemble().servers.get(&context.config.id).map(|server| server.is_observer)
    });
    context.handle().with_status(|status| match (status.soft_state.role, own) {
        _ if status.soft_state.leader.is_none() => None,
        _ if context.config.ensemble.servers.is_empty() => Some("standalone"),
        (RoleKind::Leader, _) => Some("leader"),
        (_, Some(true)) => Some("observer"),
        _ => is_full_voter(status, status.id).then_some("follower"),
    })
}

/// The bytes of this member's log.
pub(super) fn log_bytes(context: &Context) -> u64 {
    context.node_metrics.get().map_or(0, |metrics| metrics.log_bytes.load(Ordering::Relaxed))
}

/// Returns all figures of `mntr`. As in ZooKeeper, a summary has five, and only its mean has a
/// fraction.
pub(super) fn monitored(context: &Context) -> Vec<(String, Value)> {
    let plain = figures(context).into_iter().chain(counters(context));
    let mut all: Vec<_> = plain.map(|(name, _, value)| (name.to_owned(), value)).collect();
    for (name, _, Summary { count, sum, min, max }) in summaries(context) {
        let mean = (sum / count.max(1) as f64 * 10_000.0).round() / 10_000.0;
        all.extend([
            (format!("avg_{name}"), json!(mean)),
            (format!("min_{name}"), json!(min as u64)),
            (format!("max_{name}"), json!(max as u64)),
            (format!("cnt_{name}"), json!(count)),
            (format!("sum_{name}"), json!(sum as u64)),
        ]);
    }
    all
}

/// Returns the figures that are gauges, each as ZooKeeper's name, a help text, and the value.
pub(super) fn figures(context: &Context) -> Vec<(&'static str, &'static str, Value)> {
    let mut figures = context.service.with(|service| of_service(service));
    let uptime_ms = u64::try_from(TokioRuntime.now().as_millis()).unwrap_or(u64::MAX);
    figures.push(("uptime", "Milliseconds since the start.", json!(uptime_ms)));
    let open = jangada_listen::open_files();
    let most = jangada_listen::open_files_limit().map(|most| most as u64);
    figures.extend(open.map(|count| ("open_file_descriptor_count", "Open files.", json!(count))));
    figures.extend(most.map(|limit| ("max_file_descriptor_count", "Their limit.", json!(limit))));
    let Some(member) = context.member.get() else { return figures };
    let status = member.handle().status();
    figures.push((
        "quorum_size",
        "The number of voters.",
        json!(status.configuration.voters.len()),
    ));
    if status.soft_state.role == RoleKind::Leader && !context.config.ensemble.servers.is_empty() {
        let voters = status.connected.keys().filter(|peer| is_full_voter(&status, **peer)).count();
        let all = status.connected.len();
        let elected_at = context.service.with(|service| service.measurements.elected_at);
        let led_ms = TokioRuntime.now().saturating_sub(elected_at).as_millis() as u64;
        figures.extend([
            ("leader_uptime", "Milliseconds since this leader's election.", json!(led_ms)),
            ("learners", "The members that follow this leader.", json!(all)),
            ("synced_followers", "The voters that follow this leader.", json!(voters)),
            ("synced_observers", "The other members that follow this leader.", json!(all - voters)),
        ]);
    }
    figures
}

/// Returns the figures that come from the service: those of requests, connections and the tree.
fn of_service(service: &Service) -> Vec<(&'static str, &'static str, Value)> {
    let state = service.state();
    let statistics = service.statistics();
    let totals = state.tree().totals();
    let ephemerals = state.tree().ephemerals();
    let outstanding: usize = service.connections().map(|connection| connection.outstanding()).sum();
    let mean_ms = (statistics.latency_mean_ms() * 10_000.0).round() / 10_000.0;
    let ms = |time: std::time::Duration| json!(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    vec![
        ("avg_latency", "The mean time of a request, in milliseconds.", json!(mean_ms)),
        (
            "max_latency",
            "The longest time of a request, in milliseconds.",
            ms(statistics.latency_max),
        ),
        (
            "min_latency",
            "The shortest time of a request, in milliseconds.",
            ms(statistics.latency_min),
        ),
        ("packets_received", "Requests from clients.", json!(statistics.received)),
        ("packets_sent", "Replies and events.", json!(statistics.sent)),
        (
            "num_alive_connections",
            "Open connections of clients.",
            json!(service.connections().count()),
        ),
        ("outstanding_requests", "Requests without a reply.", json!(outstanding)),
        (
            "znode_count",
            "Nodes in the tree; as in ZooKeeper, the root counts twice.",
            json!(totals.nodes + 1),
        ),
        (
            "watch_count",
            "Pairs of a connection and a path that it watches.",
            json!(service.watch_counts()[2]),
        ),
        (
            "ephemerals_count",
            "Ephemeral nodes.",
            json!(ephemerals.values().map(|paths| paths.len()).sum::<usize>()),
        ),
        ("approximate_data_size", "Bytes of all paths and data.", json!(totals.bytes)),
        ("global_sessions", "Sessions in the ensemble.", json!(state.sessions().len())),
    ]
}

/// Returns the figures that are counters in ZooKeeper.
fn counters(context: &Context) -> [(&'static str, &'static str, Value); 3] {
    let member = context.member.get();
    let sent = member.map_or(0, |member| member.handle().status().snapshots_sent);
    let own = context.service.with(|service| service.measurements.clone());
    [
        ("bytes_received_count", "Bytes of requests.", json!(own.received_bytes)),
        ("looking_count", "Times without a leader.", json!(own.elections_begun())),
        ("snap_count", "Snapshots sent to other servers.", json!(sent)),
    ]
}

/// Returns the figures that are summaries in ZooKeeper.
fn summaries(context: &Context) -> [(&'static str, &'static str, Summary); 9] {
    let own = context.service.with(|service| service.measurements.clone());
    let [created, deleted, changed, children] = own.fired_watches;
    [
        ("election_time", "Milliseconds until a leader was known.", own.elections),
        ("fsynctime", "Milliseconds to sync the log.", own.syncs.get()),
        ("snapshottime", "Milliseconds to write a snapshot.", own.snapshots.get()),
        ("readlatency", "Milliseconds to answer a read.", own.reads),
        ("updatelatency", "Milliseconds to answer a write.", own.writes),
        ("node_created_watch_count", "Watches fired by a creation.", created),
        ("node_deleted_watch_count", "Watches fired by a deletion.", deleted),
        ("node_changed_watch_count", "Watches fired by a change of data.", changed),
        ("node_children_watch_count", "Watches fired by a change of children.", children),
    ]
}

/// The response of `/metrics`: ZooKeeper's figures, and those of Raft, the log and the process.
pub(super) fn metrics(context: &Context) -> String {
    let mut exposition = Exposition::default();
    for (name, help, value) in figures(context) {
        exposition.family(name, Kind::Gauge, help).sample(&[], value);
    }
    for (name, help, value) in counters(context) {
        exposition.family(name, Kind::Counter, help).sample(&[], value);
    }
    for (name, help, summary) in summaries(context) {
        exposition.summary(name, help, summary.count, summary.sum);
    }
    expose_limits(&mut exposition, &context.limiter);
    if let Some(member) = context.member.get() {
        context.metrics.expose(&mut exposition, member);
    } else {
        context.servers.joiner.visit_handler().journal().expose(&mut exposition);
    }
    if let Some(log) = &context.audit_log {
        log.expose(&mut exposition);
    }
    exposition.finish()
}
