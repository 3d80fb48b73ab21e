//! What an operator sees in logs and output.

use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::cluster::{Cluster, Plan, Program, get_http};
use crate::support::{run, third_party, until};
use rustix::process::Signal;

const LIMIT: Duration = Duration::from_secs(120);

fn jangada(words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
    command.args(words);
    command
}

#[test]
fn a_lost_quorum_is_reported_with_the_names_of_members() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let names: Vec<String> = cluster.members.iter().map(|member| member.name.clone()).collect();
        let leader = cluster.leader().await;
        let (first, second) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.kill(first).await;
        let missing = "2 of 3 members reachable";
        cluster.process(leader).logged(missing).await;
        cluster.kill(second).await;
        let name = &names[leader];
        let lost = format!("1 of 3 members reachable ({name}), 2 needed: writes are refused");
        cluster.process(leader).logged(&lost).await;
        cluster.start(second);
        cluster.process(leader).logged("2 needed: writes are accepted again").await;
        let known = format!("{} (", names[first]);
        assert!(cluster.process(leader).log().contains(&known), "fields have names and IDs");
    });
}

#[test]
fn a_frozen_member_is_named_by_the_status_and_is_not_active_in_the_metrics() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let leader = cluster.leader().await;
        let frozen = (leader + 1) % 3;
        cluster.process(frozen).logged("ready to serve client requests").await;
        let inactive = format!("Remote=\"{:x}\"}} 0", cluster.id(frozen).await);
        cluster.process(frozen).signal(Signal::STOP);
        let url = &cluster.members[leader].client_url;
        until(async || {
            let metrics = get_http(url.trim_start_matches("http://"), "/metrics").await?;
            let mut peers =
                metrics.lines().filter(|line| line.starts_with("etcd_network_active_peers"));
            peers.any(|line| line.ends_with(&inactive)).then_some(())
        })
        .await;
        let output = jangada(&["status", "--cluster", "--timeout=3s", "--endpoints", url]).output();
        let table =
            String::from_utf8(output.expect("the program runs").stdout).expect("it is text");
        let name = format!(" {} ", cluster.members[frozen].name);
        assert!(
            table.lines().any(|row| row.contains(&name) && row.contains("no answer")),
            "{table}"
        );
    });
}

#[test]
fn a_follower_whose_election_timeout_is_below_the_leaders_heartbeat_interval_says_so() {
    run(LIMIT, async {
        // Members check once a second, so this interval varies the phase.
        let plan = Plan::new(Program::Jangada, 3).flag("heartbeat-interval", 130);
        let mut cluster = plan.start().await;
        let follower = (cluster.leader().await + 1) % 3;
        cluster.terminate(follower).await;
        cluster.start_with(follower, &["--heartbeat-interval=5", "--election-timeout=25"]);
        cluster.process(follower).logged("this member keeps losing its leader").await;
    });
}

#[test]
fn a_peer_whose_host_name_has_no_address_is_reported() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 2).prepare();
        // RFC 6761 §6.4: no resolver has an address for it.
        cluster.members[1].peer_url = "http://peer.invalid:2380".to_owned();
        cluster.start(0);
        cluster.process(0).logged("peer.invalid:2380: DNS lookup of the host name failed").await;
    });
}

#[test]
fn slow_requests_and_changes_of_users_are_logged_without_secrets() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 1);
        let plan = plan.flag("warning-unary-request-duration", "1ns");
        let mut cluster = plan.flag("warning-apply-duration", "1ns").start().await;
        let endpoints = format!("--endpoints={}", cluster.endpoints());
        let ask = |words: &[&str]| {
            let output = jangada(words).arg(&endpoints).output().expect("the program runs");
            assert!(output.status.success(), "{words:?}: {output:?}");
        };
        ask(&["put", "a-key", "hidden-value"]);
        ask(&["get", "a-key", "b-key"]);
        ask(&["user", "add", "root:hidden-password"]);
        ask(&["role", "add", "root"]);
        ask(&["user", "grant-role", "root", "root"]);
        ask(&["auth", "enable"]);
        ask(&["--user=root:hidden-password", "user", "add", "ada:hidden-password"]);
        ask(&["--user=root:hidden-password", "auth", "disable"]);
        let process = cluster.process(0);
        process.logged("\"msg\":\"disabled authentication\"").await;
        let log = process.log();
        let has = |texts: &[&str]| {
            let found = log.lines().any(|line| texts.iter().all(|text| line.contains(text)));
            assert!(found, "no line with {texts:?} in:\n{log}");
        };
        has(&["request stats", "/etcdserverpb.KV/Put", "a-key", "127.0.0.1:", "time spent"]);
        has(&["request stats", "KV/Range", r#"range_end:\"b-key\""#]);
        has(&["apply request took too long", r#"key:\"a-key\" value_size:12"#]);
        has(&["apply request took too long", "read-only range"]);
        has(&["added a user", r#""by":"root""#, "ada"]);
        has(&["enabled authentication"]);
        assert!(!log.contains("hidden"), "{log}");
    });
}

#[test]
fn a_closed_output_pipe_is_no_error() {
    for words in [&["completion", "bash"][..], &["version"], &["server", "--help"], &["--help"]] {
        let (reader, writer) = std::io::pipe().expect("there are pipes");
        drop(reader);
        let output = jangada(words).stdout(writer).stderr(Stdio::piped()).output();
        let output = output.expect("the program runs");
        assert!(output.status.success() && output.stderr.is_empty(), "{words:?}: {output:?}");
    }
}

#[test]
fn the_version_is_printed_as_text_and_as_json() {
    let printed = |words: &[&str]| {
        let output = jangada(words).output().expect("the program runs");
        String::from_utf8(output.stdout).expect("it is text")
    };
    assert_eq!(printed(&["version"]), printed(&["--version"]));
    let json = printed(&["version", "-o", "json"]);
    let json: serde_json::Value = serde_json::from_str(&json).expect("it is JSON");
    assert_eq!(json["jangada_version"], env!("CARGO_PKG_VERSION"));
}

#[test]
fn the_status_shows_the_version_of_jangada_that_each_member_reports() {
    run(LIMIT, async {
        let ours = Plan::new(Program::Jangada, 1).start().await;
        let status = |cluster: &Cluster, format: &str| {
            let words =
                ["status", "--timeout=60s", "-o", format, "--endpoints", &cluster.endpoints()];
            let output = jangada(&words).output().expect("the program runs");
            String::from_utf8_lossy(&output.stdout).into_owned()
        };
        let own = env!("CARGO_PKG_VERSION");
        for (format, expected) in [
            ("table", format!("| {own} ")),
            ("simple", format!(", {own}, ")),
            ("json", format!("\"JangadaVersion\":\"{own}\"")),
        ] {
            assert!(status(&ours, format).contains(&expected), "{}", status(&ours, format));
        }
        // The version is the member's, and not that of the program which asks.
        let Some(etcd) = third_party::etcds().pop() else { return third_party::skip("etcd") };
        let theirs = Plan::new(Program::Etcd(etcd.clone()), 1).start().await;
        assert!(status(&theirs, "simple").contains(&format!(", etcd {}, ", etcd.version)));
        assert!(status(&theirs, "json").contains("\"JangadaVersion\":null"));
    });
}
