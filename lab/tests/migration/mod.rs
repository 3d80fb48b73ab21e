//! `jangada migrate` from each etcd and back.

mod gate;
mod large_revisions;
mod load;

use std::process::Command;
use std::time::Duration;

use crate::support::certificates::Authority;
use crate::support::cluster::{Cluster, Plan, Program, get_http};
use crate::support::process::Process;
use crate::support::third_party::{self, compare_with_etcds};
use crate::support::{run, until, users};
use futures_util::stream;
use gate::Gate;
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::proto::jangadapb::{
    Change, Open, Replay, Revision, StepRequest, standby_client::StandbyClient, step_request::Step,
};
use load::{Load, channel};
use pb::lease_client::LeaseClient;
use rustix::process::Signal;
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(900);

const LONG_TTL: i64 = 7200;

const FINISH: &str = "--finish --max-pause=10m";

fn jangada() -> Command {
    Command::new(env!("CARGO_BIN_EXE_jangada-lab"))
}

fn start(cluster: &Cluster, line: &str) -> Process {
    let mut command = jangada();
    command.args(line.split_whitespace());
    Process::start(line, command, &cluster.home().join(format!("{}.out", fastrand::u64(..))))
}

fn ask(cluster: &Cluster, line: &str) -> Process {
    start(cluster, &format!("{line} --timeout=1m --endpoints={}", cluster.endpoints()))
}

fn migrate(source: &Cluster, target: &Cluster, more: &str) -> Process {
    ask(target, &format!("migrate --from={} {more}", source.endpoints()))
}

async fn migrate_through(
    gate: &mut Gate,
    source: &Cluster,
    target: &Cluster,
    more: &str,
) -> Process {
    let (from, to) = (gate.to(source).await, gate.to(target).await);
    start(target, &format!("migrate --timeout=10m --from={from} --endpoints={to} {more}"))
}

async fn succeeds(mut process: Process) -> String {
    assert!(process.ended().await.success());
    process.log()
}

async fn fails(mut process: Process, text: &str) {
    assert!(!process.ended().await.success());
    assert!(process.log().contains(text), "it does not say {text:?}");
}

async fn restored(source: &Cluster, plan: Plan, login: &str) -> Cluster {
    let target = plan.prepare();
    let file = target.home().join("snapshot.db");
    succeeds(ask(source, &format!("snapshot save {} {login}", file.display()))).await;
    for member in 0..target.members.len() {
        let (mut command, more) = match &target.program {
            Program::Jangada | Program::JangadaAt(_) => (jangada(), Some("--standby")),
            Program::Etcd(etcd) => (third_party::restorer(etcd), None),
        };
        command
            .args(["snapshot", "restore"])
            .arg(&file)
            .args(target.restore_flags(member))
            .args(more);
        succeeds(Process::start("restore", command, &target.home().join("restore.out"))).await;
    }
    target
}

async fn target_of(source: &Cluster, program: Program, members: usize) -> Cluster {
    let mut target = restored(source, plan(program, members), "").await;
    target.start_all().await;
    target
}

fn plan(program: Program, members: usize) -> Plan {
    let plan = Plan::new(program, members);
    if members == 1 {
        plan.flag("heartbeat-interval", 20).flag("election-timeout", 200)
    } else {
        plan
    }
}

fn with_one_etcd(test: impl AsyncFnOnce(Program)) {
    match third_party::etcds().pop() {
        Some(etcd) => run(LIMIT, test(Program::Etcd(etcd))),
        None => third_party::skip("etcd"),
    }
}

fn running(cluster: &Cluster) -> usize {
    (0..cluster.members.len()).find(|member| cluster.is_running(*member)).expect("one runs")
}

async fn read(cluster: &Cluster, key: &[u8], revision: i64) -> pb::RangeResponse {
    let range = pb::RangeRequest { key: key.to_vec().into(), revision, ..Default::default() };
    until(async || cluster.client(running(cluster)).range(range.clone()).await.ok()).await
}

async fn revision(cluster: &Cluster) -> i64 {
    read(cluster, b"any", 0).await.header.expect("every answer has a header").revision
}

async fn reaches(target: &Cluster, wanted: i64, follower: &Process) {
    until(async || {
        assert_eq!(follower.status(), None);
        (wanted <= revision(target).await).then_some(())
    })
    .await;
}

async fn compact(cluster: &Cluster, revision: i64) {
    let request = pb::CompactionRequest { revision, physical: true };
    until(async || match cluster.client(running(cluster)).compact(request).await {
        Ok(_) => Some(()),
        Err(status) => (status.message() == ApiError::Compacted.text()).then_some(()),
    })
    .await;
}

async fn accepts_writes(cluster: &Cluster) -> bool {
    until(async || match cluster.client(running(cluster)).put_key("probe", "").await {
        Ok(_) => Some(true),
        Err(status) => {
            let error = ApiError::of_text(status.message());
            matches!(error, Some(ApiError::Corrupt | ApiError::Standby)).then_some(false)
        }
    })
    .await
}

fn leases(cluster: &Cluster) -> LeaseClient<tonic::transport::Channel> {
    LeaseClient::new(channel(cluster, running(cluster)))
}

async fn grant(cluster: &Cluster, ttl: i64) -> i64 {
    let request = pb::LeaseGrantRequest { id: 0, ttl };
    until(async || leases(cluster).lease_grant(request).await.ok()).await.into_inner().id
}

/// Returns the new TTL; 0 if the lease does not exist.
async fn renew(cluster: &Cluster, id: i64) -> Result<i64, tonic::Status> {
    let requests = stream::iter([pb::LeaseKeepAliveRequest { id }]);
    let response = leases(cluster).lease_keep_alive(requests).await?.into_inner().message().await?;
    response.map(|lease| lease.ttl).ok_or_else(|| tonic::Status::unavailable("no response"))
}

async fn move_under_load(from: Program, to: Program) {
    let is_way_back = matches!(to, Program::Etcd(_));
    let name = format!("{} -> {}", from.name(), to.name());
    let mut source = plan(from, 3).start().await;
    // Without any key, etcd's hash depends on how far a compaction has come.
    assert!(accepts_writes(&source).await);
    let load = Load::default();
    load.move_to(&source);
    let operator = async {
        compact(&source, load.advance(60).await - 30).await;
        let mut target = target_of(&source, to, 3).await;
        let (lease, keyless) = (grant(&source, LONG_TTL).await, grant(&source, LONG_TTL + 1).await);
        let put = pb::PutRequest { key: "lock".into(), lease, ..Default::default() };
        until(async || source.client(0).put(put.clone()).await.ok()).await;

        let follow = "--every=200ms --compare-every=500ms";
        let mut follower = migrate(&source, &target, follow);
        let compacted = load.advance(50).await - 20;
        reaches(&target, compacted + 20, &follower).await;
        compact(&source, compacted).await;
        if !is_way_back {
            follower.kill().await;
            follower = migrate(&source, &target, follow);
        }
        follower.logged("revisions behind, last comparison equal").await;
        let leaders = (source.leader().await, target.leader().await);
        source.kill(leaders.0).await;
        target.kill(leaders.1).await;
        reaches(&target, load.advance(100).await, &follower).await;
        let lock = read(&source, b"lock", 0).await.kvs;

        load.advance(0).await;
        if is_way_back {
            follower.logged("keep its client port closed").await;
            follower.signal(Signal::TERM);
            follower.ended().await;
        }
        let printed = succeeds(migrate(&source, &target, &format!("{FINISH} -o json"))).await;
        let report: Value =
            serde_json::from_str(printed.lines().last().expect("a report")).expect("it is JSON");
        println!("{name}: pause of {} ms", report["pause_ms"].as_u64().expect("it is printed"));
        load.move_to(&target);
        succeeds(follower).await;
        let last = revision(&source).await;
        assert_eq!(report["revision"], last);
        assert!(!accepts_writes(&source).await);
        load.advance((last - load.revision.get()).max(0) + 30).await;
        load.revision_max.set(0);

        let acknowledged = load.acknowledged.borrow().clone();
        let newest = revision(&target).await;
        until(async || (newest <= load.revision.get()).then_some(())).await;
        assert!(acknowledged.is_subset(&load.watched.borrow()), "the watcher has missed a put");
        let mut clients = [&source, &target].map(|side| side.client(running(side)));
        for (revision, key, value) in acknowledged.into_iter().filter(|put| compacted <= put.0) {
            let range =
                pb::RangeRequest { key, revision, serializable: true, ..Default::default() };
            let found = until(async || clients[1].range(range.clone()).await.ok()).await.kvs;
            assert_eq!((found[0].mod_revision, &found[0].value), (revision, &value));
        }
        for revision in (compacted + 1..last).step_by(100).chain([last]) {
            let one = until(async || clients[0].hash_kv(revision).await.ok()).await;
            let other = until(async || clients[1].hash_kv(revision).await.ok()).await;
            assert_eq!(
                (one.hash, compacted),
                (other.hash, other.compact_revision),
                "at {revision}"
            );
        }
        assert_eq!(read(&target, b"lock", 0).await.kvs, lock);
        for (id, ttl) in [(lease, LONG_TTL), (keyless, LONG_TTL + 1)] {
            assert_eq!(until(async || renew(&target, id).await.ok()).await, ttl);
        }
        fails(migrate(&source, &target, "--undo"), "which --undo would lose").await;
        assert!(!accepts_writes(&source).await && accepts_writes(&target).await);
    };
    // An etcd lets short leases expire if the machine stalls.
    tokio::select! {
        () = load.run(if is_way_back { LONG_TTL } else { 2 }) => unreachable!("it has no end"),
        () = Box::pin(operator) => {}
    }
}

#[test]
fn each_etcd_moves_to_a_standby_under_load() {
    compare_with_etcds(LIMIT, async |etcd| {
        move_under_load(Program::Etcd(etcd.clone()), Program::Jangada).await;
    });
}

#[test]
fn a_cluster_moves_back_to_each_etcd_under_load() {
    compare_with_etcds(LIMIT, async |etcd| {
        move_under_load(Program::Jangada, Program::Etcd(etcd.clone())).await;
    });
}

/// Kills the command after `calls` calls. Returns whether it succeeded before that.
async fn ends_within(calls: usize, source: &Cluster, target: &Cluster, more: &str) -> bool {
    let mut gate = Gate::after(calls);
    let mut command = migrate_through(&mut gate, source, target, more).await;
    tokio::select! {
        status = command.ended() => assert!(status.success()),
        () = gate.holds() => command.kill().await,
    }
    command.ended().await.success()
}

/// Holds `--finish` once the source is frozen, before the last write is copied.
async fn held_in_the_pause(source: &Cluster, target: &Cluster) -> (Gate, Process) {
    let mut gate = Gate::after(0);
    let mut finish = migrate_through(&mut gate, source, target, FINISH).await;
    loop {
        tokio::select! {
            status = finish.ended() => panic!("it has ended early: {status}"),
            () = gate.holds() => {}
        }
        if !accepts_writes(source).await {
            return (gate, finish);
        }
        gate.admit(1);
    }
}

#[test]
fn a_kill_before_any_request_of_finish_or_undo_leaves_at_most_one_writable_side() {
    with_one_etcd(async |etcd| {
        let source = plan(etcd, 1).start().await;
        let target = target_of(&source, Program::Jangada, 1).await;
        let (mut calls, mut freezes) = (0, 0);
        while !ends_within(calls, &source, &target, FINISH).await {
            assert!(!accepts_writes(&target).await, "after {calls} calls");
            calls += 1;
            if accepts_writes(&source).await {
                continue;
            }
            ends_within(freezes, &source, &target, "--undo").await;
            assert!(!accepts_writes(&target).await);
            succeeds(migrate(&source, &target, "--undo")).await;
            assert!(accepts_writes(&source).await);
            freezes += 1;
        }
        println!("killed at {calls} points, {freezes} of them in the pause");
        assert!(freezes > 0);
        assert!(succeeds(migrate(&source, &target, FINISH)).await.contains("is finished"));
        assert_eq!(revision(&source).await, revision(&target).await);
        assert!(!accepts_writes(&source).await && accepts_writes(&target).await);
    });
}

#[test]
fn a_pause_ends_by_undo_by_a_signal_or_by_another_finish() {
    run(LIMIT, async {
        let source = plan(Program::Jangada, 1).start().await;
        let mut target = target_of(&source, Program::Jangada, 1).await;
        let (gate, finish) = held_in_the_pause(&source, &target).await;
        succeeds(migrate(&source, &target, "--undo")).await;
        gate.admit(10_000);
        fails(finish, "the source accepts writes again").await;
        assert!(accepts_writes(&source).await && !accepts_writes(&target).await);

        let (gate, mut finish) = held_in_the_pause(&source, &target).await;
        finish.signal(Signal::INT);
        finish.logged("unfreezing the source").await;
        gate.admit(10_000);
        fails(finish, "interrupted; the source accepts writes again").await;
        assert!(accepts_writes(&source).await && !accepts_writes(&target).await);

        held_in_the_pause(&source, &target).await.1.kill().await;
        let other = target_of(&source, Program::Jangada, 1).await;
        fails(migrate(&source, &other, FINISH), "the source has the alarm CORRUPT").await;
        target.kill(0).await;
        target.start_all().await;
        assert!(!accepts_writes(&target).await);
        succeeds(migrate(&source, &target, FINISH)).await;
        assert!(!accepts_writes(&source).await && accepts_writes(&target).await);
    });
}

#[test]
fn a_difference_found_in_the_pause_unfreezes_the_source() {
    run(LIMIT, async {
        let source = plan(Program::Jangada, 1).start().await;
        let target = target_of(&source, Program::Jangada, 1).await;
        let (gate, finish) = held_in_the_pause(&source, &target).await;
        let changes = vec![Change { key: "wrong".into(), ..Change::default() }];
        let first = revision(&target).await + 1;
        step(&target, Step::Replay(Replay { first, revisions: vec![Revision { changes }] })).await;
        gate.admit(10_000);
        fails(finish, "hashes differ").await;
        assert!(accepts_writes(&source).await && !accepts_writes(&target).await);
    });
}

async fn step(standby: &Cluster, step: Step) {
    let request = StepRequest { step: Some(step), ..StepRequest::default() };
    StandbyClient::new(channel(standby, 0)).step(request).await.expect("it serves");
}

#[test]
fn a_standby_counts_leases_only_once_it_is_open() {
    run(LIMIT, async {
        let source = plan(Program::Jangada, 1).start().await;
        // The alarm keeps a short lease alive until the snapshot is taken.
        let alarm = pb::AlarmRequest { action: 1, member_id: 1, alarm: 2 };
        let lease = loop {
            let lease = grant(&source, 1).await;
            let put = pb::PutRequest { key: "short".into(), lease, ..Default::default() };
            let _ = source.client(0).put(put).await;
            source.client(0).alarm(alarm).await.expect("it serves");
            if read(&source, b"short", 0).await.count == 1 {
                break lease;
            }
            succeeds(ask(&source, "alarm disarm")).await;
        };
        let target = target_of(&source, Program::Jangada, 1).await;
        let refused = renew(&target, lease).await.expect_err("only the source counts");
        assert_eq!(refused.message(), ApiError::Standby.text());
        succeeds(ask(&target, "alarm disarm")).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(read(&target, b"short", 0).await.count, 1);
        step(&target, Step::Open(Open { epoch: 1, revision: revision(&target).await })).await;
        until(async || (read(&target, b"short", 0).await.count == 0).then_some(())).await;
    });
}

#[test]
fn wrong_sides_and_lost_history_are_refused() {
    run(LIMIT, async {
        let source = plan(Program::Jangada, 1).start().await;
        let stranger = plan(Program::Jangada, 1).start().await;
        source.client(0).put_key("key", "one").await.expect("it serves");
        let target = target_of(&source, Program::Jangada, 1).await;
        fails(migrate(&source, &stranger, FINISH), "is no standby").await;
        fails(migrate(&target, &source, FINISH), "the source is a standby").await;
        fails(migrate(&stranger, &target, FINISH), "revisions that the source lacks").await;
        stranger.client(0).put_key("key", "other").await.expect("it serves");
        fails(migrate(&stranger, &target, FINISH), "hashes differ").await;
        fails(migrate(&stranger, &target, "--compare-keys"), "keys differ").await;
        let both = format!("--from={}", stranger.endpoints());
        fails(migrate(&source, &target, &both), "members of the source differ").await;
        assert!(accepts_writes(&source).await && accepts_writes(&source).await);
        compact(&source, revision(&source).await).await;
        fails(migrate(&source, &target, FINISH), "has compacted").await;
        assert!(accepts_writes(&source).await && accepts_writes(&stranger).await);
        assert_eq!(revision(&target).await, 2);
    });
}

#[test]
fn migration_to_etcd_renews_leases_stops_at_a_foreign_write_and_can_be_undone() {
    with_one_etcd(async |etcd| {
        let source = plan(Program::Jangada, 1).start().await;
        assert!(accepts_writes(&source).await);
        let target = target_of(&source, etcd.clone(), 1).await;
        fails(migrate(&target, &target, FINISH), "the same cluster").await;
        succeeds(migrate(&source, &target, FINISH)).await;
        succeeds(migrate(&source, &target, "--undo")).await;
        assert!(accepts_writes(&source).await && !accepts_writes(&target).await);

        let target = target_of(&source, etcd, 1).await;
        let mut follower = migrate(&source, &target, "--every=100ms");
        follower.logged("0 revisions behind").await;
        let address = target.endpoints().replace("http://", "");
        let is_renewed = |metrics: &String| !metrics.contains("lease_renewed_total 0");
        until(async || get_http(&address, "/metrics").await.filter(is_renewed)).await;
        assert!(accepts_writes(&target).await && accepts_writes(&source).await);
        fails(follower, "foreign write").await;
    });
}

#[test]
fn migration_to_etcd_names_a_lease_that_ended_at_the_target() {
    with_one_etcd(async |etcd| {
        let source = plan(Program::Jangada, 1).start().await;
        let lease = grant(&source, LONG_TTL).await;
        let put = pb::PutRequest { key: "held".into(), lease, ..Default::default() };
        source.client(0).put(put).await.expect("it serves");
        let explanation = format!("lease {lease:x} has ended at the target, which deleted its key");
        // A revocation leaves the same as an expiry, and needs no wait.
        let end_lease = async |target: &Cluster| {
            leases(target)
                .lease_revoke(pb::LeaseRevokeRequest { id: lease })
                .await
                .expect("it has");
        };

        let target = target_of(&source, etcd.clone(), 1).await;
        end_lease(&target).await;
        fails(migrate(&source, &target, FINISH), &explanation).await;
        // Now the source has the revision too, with another change.
        assert!(accepts_writes(&source).await);
        fails(migrate(&source, &target, FINISH), &explanation).await;
        fails(migrate(&source, &target, "--compare-keys"), &explanation).await;

        let target = target_of(&source, etcd.clone(), 1).await;
        let mut follower = migrate(&source, &target, "--every=100ms");
        follower.logged("0 revisions behind").await;
        end_lease(&target).await;
        fails(follower, &explanation).await;

        let target = target_of(&source, etcd, 1).await;
        succeeds(ask(&target, "del held")).await;
        fails(migrate(&source, &target, FINISH), "revisions that the source lacks").await;
    });
}

#[test]
fn a_follower_reports_success_even_if_a_gateway_has_replaced_the_source() {
    run(LIMIT, async {
        let mut source = plan(Program::Jangada, 1).start().await;
        let target = target_of(&source, Program::Jangada, 1).await;
        let mut follower = migrate(&source, &target, "--every=100ms");
        follower.logged("0 revisions behind").await;
        follower.signal(Signal::STOP);
        succeeds(migrate(&source, &target, FINISH)).await;
        source.kill(0).await;
        let address = source.endpoints().replace("http://", "");
        let line =
            format!("gateway start --listen-addr={address} --endpoints={}", target.endpoints());
        let mut gateway = start(&target, &line);
        gateway.logged("ready to proxy").await;
        follower.signal(Signal::CONT);
        assert!(succeeds(follower).await.contains("The migration is finished"));
    });
}

#[test]
fn every_member_of_a_standby_shows_its_lag_in_the_metrics() {
    run(LIMIT, async {
        let source = plan(Program::Jangada, 1).start().await;
        let target = target_of(&source, Program::Jangada, 3).await;
        let shows = async |cluster: &Cluster, sample: &str| {
            for member in &cluster.members {
                let address = member.client_url.replace("http://", "");
                let has_sample = |metrics: &String| metrics.contains(&format!("\n{sample}"));
                until(async || get_http(&address, "/metrics").await.filter(has_sample)).await;
            }
        };
        shows(&source, "jangada_standby 0").await;
        shows(&target, "jangada_standby 1").await;
        shows(&target, "jangada_standby_last_report_timestamp_seconds 0").await;
        for _ in 0..5 {
            assert!(accepts_writes(&source).await);
        }

        // Holds the command after its first report, before it has copied anything.
        let mut gate = Gate::after(0);
        let mut follower = migrate_through(&mut gate, &source, &target, "--every=100ms").await;
        gate.holds().await;
        while !follower.log().contains("5 revisions behind") {
            gate.admit(1);
            gate.holds().await;
        }
        shows(&target, "jangada_standby_lag_revisions 5").await;
        shows(&target, "jangada_standby_last_report_timestamp_seconds 1").await;
        gate.admit(1_000_000);
        shows(&target, "jangada_standby_lag_revisions 0").await;
        follower.kill().await;
        succeeds(migrate(&source, &target, FINISH)).await;
        shows(&target, "jangada_standby 0").await;
        shows(&target, "jangada_standby_last_report_timestamp_seconds 0").await;
    });
}

#[test]
fn users_move_over_tls_and_later_changes_must_be_repeated() {
    const ROOT: &str = "--user=root:x";
    compare_with_etcds(LIMIT, async |etcd| {
        let home = tempfile::tempdir().expect("a temporary folder can be made");
        // Each side has its own CA. Returns the client's options.
        let secure = async |cluster: &mut Cluster, name: &str| {
            let authority = Authority::new(home.path(), name);
            let issued = authority.issue(name, &["127.0.0.1"]);
            let [ca, cert, key] =
                [&authority.file, &issued.certificate, &issued.key].map(|f| f.display());
            let flags = format!(
                "--trusted-ca-file={ca} --cert-file={cert} --key-file={key} --client-cert-auth"
            );
            cluster.members[0].client_url = cluster.endpoints().replace("http:", "https:");
            cluster.start_with(0, &Vec::from_iter(flags.split(' ')));
            let options = format!(" --cacert={ca} --cert={cert} --key={key}");
            let get = format!("get key {ROOT} {options}");
            until(async || ask(cluster, &get).ended().await.success().then_some(())).await;
            options
        };
        let etcd = Program::Etcd(etcd.clone());
        for (from, to) in [(etcd.clone(), Program::Jangada), (Program::Jangada, etcd)] {
            let mut source = plan(from, 1).flag("bcrypt-cost", 4).start().await;
            assert!(accepts_writes(&source).await);
            users::enable(&mut users::users(&source, 0)).await;
            let mut target = restored(&source, plan(to, 1).flag("bcrypt-cost", 4), ROOT).await;
            source.terminate(0).await;
            let (old, new) = tokio::join!(secure(&mut source, "old"), secure(&mut target, "new"));
            succeeds(ask(&source, &format!("put key moved {ROOT} {old}"))).await;
            succeeds(ask(&source, &format!("user add late:y {ROOT} {old}"))).await;
            let finish = format!("{FINISH} {new} {}", old.replace(" --", " --from-"));
            fails(migrate(&source, &target, &format!("{finish} {ROOT}")), "user \"late\"").await;
            succeeds(ask(&target, &format!("user add late:y {ROOT} {new}"))).await;
            let as_late = format!("{finish} --user=late:y --from-user=root:x");
            fails(migrate(&source, &target, &as_late), "the role root (--user)").await;
            let from_late = format!("{finish} {ROOT} --from-user=late:y");
            fails(migrate(&source, &target, &from_late), "the role root (--from-user)").await;
            let untrusted = format!("{FINISH} {new} {ROOT}");
            let advice = "(https://, --from-cacert) or a client certificate (--from-cert)";
            fails(migrate(&source, &target, &untrusted), advice).await;
            succeeds(migrate(&source, &target, &format!("{finish} {ROOT}"))).await;
            let put = format!("put key new --prev-kv {ROOT} {new}");
            assert!(succeeds(ask(&target, &put)).await.contains("moved"));
        }
    });
}
