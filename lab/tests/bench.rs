//! `jangada bench` against Jangada and etcd.

use std::process::Command;
use std::time::Duration;

use crate::support;
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::ports::free_base_port;
use crate::support::third_party;
use bytes::Bytes;
use jangada_etcd::proto::etcdserverpb::RangeRequest;
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(180);

async fn bench(endpoints: &str, words: &[&str]) -> Value {
    ask(endpoints, &[&["bench"], words, &["--no-baseline"]].concat()).await
}

async fn ask(endpoints: &str, words: &[&str]) -> Value {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
    command.args(words).args(["-o", "json"]);
    command.arg(format!("--endpoints={endpoints}"));
    let output = tokio::task::spawn_blocking(move || command.output());
    let output = output.await.expect("it does not panic").expect("it runs");
    let problem = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{words:?}: {problem}");
    serde_json::from_slice(&output.stdout).expect("it is JSON")
}

/// The numbers of keys and of writes.
async fn written(cluster: &Cluster) -> (usize, i64) {
    let (key, range_end) = (Bytes::from_static(b"bench/"), Bytes::from_static(b"bench0"));
    let range = RangeRequest { key, range_end, ..RangeRequest::default() };
    let all = cluster.client(0).range(range).await.expect("a healthy cluster");
    (all.kvs.len(), all.kvs.iter().map(|kv| kv.version).sum())
}

async fn check(cluster: &Cluster) {
    let endpoints = cluster.endpoints();
    let put = ["put", "--total=300", "--clients=7", "--key-space=100", "--key-order=sequential"];
    let report = bench(&endpoints, &put).await;
    assert_eq!(report["report"]["latency"]["count"], 300);
    assert_eq!(written(cluster).await, (100, 300));

    for (words, writes) in [
        (&["txn", "--total=50", "--clients=4"][..], 50),
        (&["range", "--total=50", "--keys=20", "--clients=4"], 0),
        (&["range", "--total=50", "--consistency=s"], 0),
        (&["get", "--total=50", "--key-order=skewed"], 0),
        (&["keep-alive", "--total=50", "--clients=4"], 0),
        (&["mixed", "--total=50", "--reads=0", "--rate=2000"], 50),
        (&["put", "--total=12", "--clients=3", "--val-size=200kB"], 12),
    ] {
        let (_, before) = written(cluster).await;
        let mut words = words.to_vec();
        words.push("--key-space=100");
        let report = bench(&endpoints, &words).await;
        assert_eq!(report["report"]["errors"], serde_json::json!({}), "{words:?}");
        assert_eq!(written(cluster).await.1 - before, writes, "{words:?}");
        assert_eq!(report["report"]["puts"], writes, "{words:?}");
    }
    let leases = ask(&endpoints, &["lease", "list"]).await;
    assert_eq!(leases["leases"].as_array().map_or(0, Vec::len), 0, "{leases}");
}

#[test]
fn benchmarks_run_the_requested_load() {
    support::run(LIMIT, async { check(&Cluster::three().await).await });
}

#[test]
fn the_load_of_kubernetes_updates_watches_and_compacts() {
    support::run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        let pids = format!("--pids={}", cluster.process(0).pid().as_raw_nonzero());
        let load = ["--total=300", "--rate=1000", "--key-space=100", "--compact-interval=5ms"];
        let words = [&["kubernetes", &pids], &load[..]].concat();
        for runs in 1..=2 {
            let report = &bench(&cluster.endpoints(), &words).await["report"];
            assert_eq!(report["latency"]["count"], 300, "{report}");
            assert!(report["watch_events"].as_u64() > Some(0), "{report}");
            assert!(report["servers"]["anonymous_peak_bytes"].as_u64() > Some(1 << 20), "{report}");
            let (key, range_end) = ("bench-registry/pods/".into(), "bench-registry/pods0".into());
            let all = RangeRequest { key, range_end, ..RangeRequest::default() };
            let kvs = cluster.client(0).range(all.clone()).await.expect("it serves").kvs;
            let updates = kvs.iter().map(|kv| kv.version - 1).sum::<i64>();
            assert!(kvs.len() == 100 && (50 * runs..220 * runs).contains(&updates), "{updates}");
            let old = cluster.client(0).range(RangeRequest { revision: 2, ..all }).await;
            assert_eq!(old.expect_err("it is compacted").code(), tonic::Code::OutOfRange);
        }
    });
}

#[test]
fn bench_baseline_measures_disk_and_network_and_leaves_no_file() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let output = Command::new(env!("CARGO_BIN_EXE_jangada-lab"))
        .args(["bench", "baseline", "--runs=1", "--duration=200ms", "-o", "json", "--baseline-dir"])
        .arg(folder.path())
        .output()
        .expect("it runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).expect("it is JSON");
    for what in ["fdatasync", "ping_pong"] {
        let count = &report["rounds"][0]["baseline"][what]["count"];
        assert!(count.as_u64().is_some_and(|count| count > 0), "{what}: {report}");
    }
    assert_eq!(folder.path().read_dir().expect("it is there").count(), 0);
}

#[test]
fn bench_restart_waits_for_the_restarted_member() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let port = free_base_port().to_string();
    let output = Command::new(env!("CARGO_BIN_EXE_jangada-lab"))
        .args(["bench", "restart", "--etcd=/none", "--keys=100", "--runs=2", "-o", "json"])
        .args(["--base-port", &port, "--dir"])
        .arg(folder.path())
        .output()
        .expect("it runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).expect("it is JSON");
    let seconds = report["servers"][0]["seconds"].as_array().expect("there are runs");
    assert!(seconds.len() == 2 && seconds.iter().all(|run| run.as_f64() > Some(0.0)), "{report}");
}

/// Runs a command that starts its own clusters, and checks that it removes them. This build also
/// takes the place of etcd, so that the command has two servers to compare.
fn compare_with_itself(words: &[&str]) -> Value {
    let program = env!("CARGO_BIN_EXE_jangada-lab");
    let folder = tempfile::tempdir().unwrap();
    let output = Command::new(program)
        .arg("bench")
        .args(words)
        .args(["--etcd", program, "--jangada", program, "--runs=1", "-o", "json"])
        .args(["--base-port", &free_base_port().to_string(), "--dir"])
        .arg(folder.path())
        .output()
        .unwrap();
    let progress = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && progress.contains("run 1 of 1"), "{progress}");
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    serde_json::from_slice(&output.stdout).unwrap()
}

fn row<'a>(report: &'a Value, metric: &str) -> &'a Value {
    let rows = report["rows"].as_array().unwrap();
    rows.iter().find(|row| row["metric"] == metric).expect(metric)
}

#[test]
fn bench_resume_waits_until_every_watch_has_caught_up() {
    let report = compare_with_itself(&["resume", "--watches=5", "--history-bytes=1MB"]);
    assert_eq!(report["servers"], serde_json::json!(["other jangada", "jangada"]));
    let ratio = &row(&report, "5 watches: all have caught up, ms")["ratio"];
    assert!(ratio["median"].as_f64() > Some(0.0), "{report}");
}

#[test]
fn bench_idle_watchers_reaches_its_samples_in_both_layouts() {
    let report = compare_with_itself(&["idle-watchers", "--watchers=1200"]);
    for layout in ["one stream", "a stream each"] {
        let samples = row(&report, &format!("{layout}: sampled watchers with their event"));
        assert_eq!(samples["values"], serde_json::json!([[100.0], [100.0]]), "{report}");
        let memory = row(&report, &format!("{layout}: growth of memory, MB"));
        assert!(memory["values"][1][0].is_f64(), "{report}");
    }
}

#[test]
fn bench_watch_caches_reads_beside_writers_with_and_without_notifications() {
    let words = ["watch-caches", "--resources=4", "--writers=2", "--duration=300ms"];
    let report = compare_with_itself(&words);
    for scenario in ["requests alone", "with progress_notify"] {
        for metric in ["median read, ms", "puts a second"] {
            let values = &row(&report, &format!("{scenario}: {metric}"))["values"];
            assert!(values[1][0].as_f64() > Some(0.0), "{report}");
        }
    }
}

/// Runs `bench groups` with a small load, and checks that it removes its data.
#[test]
fn bench_width_measures_each_operation_at_both_sizes() {
    let folder = tempfile::tempdir().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_jangada-lab"))
        .args(["bench", "width", "--size=100", "--interfaces=json,library", "-o", "json"])
        .args(["--base-port", &free_base_port().to_string(), "--dir"])
        .arg(folder.path())
        .output()
        .unwrap();

    // The exit status depends on what other tests write to the same disk.
    let progress = String::from_utf8_lossy(&output.stderr);
    let report: Value = serde_json::from_slice(&output.stdout).expect(&progress);
    let rows = report["rows"].as_array().unwrap();
    for (interface, operation) in [("json", "put"), ("library", "propose")] {
        let is_it = |row: &&Value| row["interface"] == interface && row["operation"] == operation;
        let costs = &rows.iter().find(is_it).expect(operation)["jangada"];
        assert!(costs[0]["cpu_us"].as_u64() > Some(0) && costs[1]["cpu_us"].is_u64(), "{report}");
    }
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
}

fn bench_groups(words: &[&str]) -> std::process::Output {
    let folder = tempfile::tempdir().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_jangada-lab"))
        .args(["bench", "groups", "--runs=1", "--clients=24", "-o", "json"])
        .args(words)
        .args(["--base-port", &free_base_port().to_string(), "--dir"])
        .arg(folder.path())
        .output()
        .unwrap();
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    output
}

/// Measures twelve groups, and returns a function from the names of the figures to their values.
fn twelve_groups(words: &[&str]) -> impl Fn(&str) -> f64 + use<> {
    let output = bench_groups(&[&["--groups=12"], words].concat());
    let progress = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && progress.contains("run 1 of 1"), "{progress}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["servers"], serde_json::json!(["jangada"]));
    move |name| row(&report, &format!("12 groups: {name}"))["values"][0][0].as_f64().expect(name)
}

#[test]
fn bench_groups_measures_a_restart_a_load_and_the_loss_of_a_host() {
    let figure = twelve_groups(&["--window=1s"]);
    for name in [
        "all answer after a restart, ms",
        "leaders on a host, most",
        "idle CPU of all hosts, % of a core",
        "idle memory, MiB",
        "idle disk, MiB",
        "writes a second",
        "p99, ms",
        "CPU for a write, us",
        "threads",
        "descriptors",
        "all are led after kill -9, ms",
    ] {
        assert!(figure(name) > 0.0, "{name}");
    }
}

#[test]
fn bench_groups_measures_writes_through_the_client_of_the_shards() {
    let figure = twelve_groups(&["--scenario=client", "--window=1s"]);
    assert!(figure("CPU for a write, us") > 0.0 && figure("leaders on a host, most") > 0.0);
}

#[test]
fn bench_groups_fills_the_log_with_the_requested_bytes() {
    let figure = twelve_groups(&["--scenario=log", "--log-writes=20MiB", "--window=50ms"]);
    assert!(figure("appended to a log, MiB") >= 20.0);
    assert!(figure("largest log with its spare files, MiB") > 0.0);
}

#[test]
fn bench_groups_measures_the_other_groups_while_one_applies_slowly() {
    let figure = twelve_groups(&["--scenario=slow", "--stall=1s", "--window=300ms"]);
    assert!(figure("p99 of the others during, ms") > 0.0);
}

#[test]
fn bench_groups_rejects_options_that_do_not_suit_the_scenario() {
    for (words, advice) in [
        (["--scenario=costs", "--groups=0"], "--groups of at least 1"),
        (["--scenario=slow", "--groups=1"], "--groups of at least 2"),
        (["--scenario=log", "--dragonboat=host"], "leave out --dragonboat"),
        (["--scenario=costs", "--dragonboat=missing"], "go build"),
    ] {
        let output = bench_groups(&words);
        let problem = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(2) && problem.contains(advice), "{problem}");
    }
}

#[test]
fn bench_compare_reports_the_event_thread_of_each_member() {
    let words = ["compare", "--operations=put", "--clients=4", "--duration=300ms"];
    let report = compare_with_itself(&words);
    for server in 0..2 {
        let run = &report["scenarios"][0][server]["reports"][0];
        let threads = run["main_thread_cpu_us_per_request"].as_array();
        assert_eq!(threads.map(Vec::len), Some(3), "{report}");
    }
}

#[test]
fn bench_compare_compacts_both_servers_and_reports_the_bytes_of_a_put_by_file() {
    let load = ["--operations=txn-or-get", "--clients=4", "--key-space=100", "--val-size=4KiB"];
    let times = ["--duration=2s", "--compact-interval=10ms"];
    let report = compare_with_itself(&[&["compare"], &load[..], &times].concat());
    for server in 0..2 {
        let run = &report["scenarios"][0][server]["reports"][0];
        assert_eq!(run["errors"], serde_json::json!({}), "{run}");
        assert!(run["compactions"].as_u64() > Some(0), "{run}");
        let (puts, requests) = (run["puts"].as_u64(), run["latency"]["count"].as_u64());
        assert!(puts > Some(0) && puts < requests, "{run}");
        // Not every file system counts the bytes written to it.
        let bytes = &run["disk_bytes_per_put"];
        if !bytes.is_null() {
            // At least a quorum has each value in its log.
            assert!(bytes["by_file"]["log"].as_f64() > Some(2.0 * 4096.0), "{run}");
            assert!(bytes["remainder"].is_f64(), "{run}");
        }
    }
}

#[test]
fn every_scenario_of_objects_reports_and_removes_its_cluster() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let port = free_base_port().to_string();
    let output = Command::new(env!("CARGO_BIN_EXE_jangada-lab"))
        .args(["bench", "objects", "--etcd=/none", "--keys=100", "--runs=1", "--duration=900ms"])
        .args(["-o", "json", "--base-port", &port, "--dir"])
        .arg(folder.path())
        .output()
        .expect("it runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).expect("it is JSON");
    let rows = report["rows"].as_array().expect("there are rows");
    for metric in [
        "kubernetes: requests /s",
        "kubernetes: watch events /s",
        "overwrite: puts /s",
        "overwrite: second half, MB",
        "paced: 200/s p99, ms",
        "bulk: get p99, ms",
        "bulk: renewal p99, ms",
        "bulk: snapshot, s",
        "list: lists /s",
        "join: first read, s",
        "join: put p99, ms",
    ] {
        let row = rows.iter().find(|row| row["metric"] == metric).expect(metric);
        assert!(row["values"][0][0].as_f64() > Some(0.0), "{report}");
    }
    assert_eq!(folder.path().read_dir().expect("it is there").count(), 0);
}

#[test]
fn bench_table_measures_every_row_and_removes_its_clusters() {
    let folder = tempfile::tempdir().unwrap();
    let port = free_base_port().to_string();
    let output = Command::new(env!("CARGO_BIN_EXE_jangada-lab"))
        .args(["bench", "table", "--etcd=/none", "--runs=1", "--scale=0.002", "-o", "json"])
        .args(["--base-port", &port, "--dir"])
        .arg(folder.path())
        .output()
        .unwrap();
    let progress = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && progress.contains("[7/7, "), "{progress}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    // Not every file system counts the bytes written to it.
    let rows = report["rows"].as_array().unwrap().iter().filter(|row| row["unit"] != "B");
    let medians: Vec<f64> = rows.map(|row| row["jangada"]["median"].as_f64().unwrap()).collect();
    assert!(medians.len() == 19 && medians.iter().all(|median| *median > 0.0), "{report}");
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
}

#[test]
fn bench_failover_kills_leaders_and_no_write_fails() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let port = free_base_port().to_string();
    let output = Command::new(env!("CARGO_BIN_EXE_jangada-lab"))
        .args(["bench", "failover", "--kills=2", "--before=500ms", "--after=50ms", "-o", "json"])
        .args(["--base-port", &port, "--work-dir"])
        .arg(folder.path())
        .output()
        .expect("it runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).expect("it is JSON");
    let reports = report["servers"][0]["reports"].as_array().expect("there are kills");
    assert_eq!(reports.len(), 2);
    for report in reports {
        let after = &report["acknowledged_after"];
        assert!(after.as_u64().is_some_and(|count| count > 0), "{report}");
        assert_eq!(report["unknown"], 0, "{report}");
    }
    assert_ne!(reports[0]["pid"], reports[1]["pid"]);
    assert_eq!(folder.path().read_dir().expect("it is there").count(), 0);
}

#[test]
fn benchmarks_compare_jangada_with_real_etcds() {
    third_party::compare_with_etcds(LIMIT, async |etcd| {
        let theirs = Plan::new(Program::Etcd(etcd.clone()), 1).start().await;
        check(&theirs).await;
        let ours = Plan::new(Program::Jangada, 1).start().await;
        let compare = format!("--compare={}", theirs.endpoints());
        let report = bench(&ours.endpoints(), &["put", "--total=20", "--runs=3", &compare]).await;
        let servers = report["scenarios"][0].as_array().expect("a scenario has servers");
        for server in servers {
            assert_eq!(server["reports"].as_array().map(Vec::len), Some(3), "{server}");
        }
        assert_eq!(servers.len(), 2);
        assert_eq!(written(&theirs).await.1, 300 + 50 + 50 + 12 + 60);
        assert_eq!(written(&ours).await.1, 60);
    });
}

#[test]
fn a_benchmark_that_cannot_begin_says_why() {
    for (line, status, advice) in [
        ("bench put --clients 0 --no-baseline", 2, "at least one client"),
        ("bench failover", 2, "--pid"),
        ("bench failover --dir /nowhere", 1, "jangada dev"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
        let output = command.args(line.split(' ')).output().expect("the binary runs");
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(status), "{line}: {said}");
        assert!(said.contains(advice), "{line}: {said}");
        assert_eq!(output.stdout, b"", "{line}");
    }
}
