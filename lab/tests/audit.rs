//! The audit log of a real process.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use http_body_util::BodyExt;
use jangada_etcd::errors::ApiError;
use jangada_etcd::methods::METHODS;
use jangada_etcd::proto::etcdserverpb as pb;
use pb::request_op::Request;
use serde_json::{Value, json};

use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::disk::SmallDisk;
use crate::support::http::Http;
use crate::support::raw::{self, Raw};
use crate::support::{run, until, users};

const LIMIT: Duration = Duration::from_secs(300);

/// The log's path, relative to the cluster's folder.
const FILE: &str = "audit.log";

fn plan() -> Plan {
    Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 4).flag("audit-log", FILE)
}

fn read(path: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    // The member may be in the middle of a write.
    let whole = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    whole.map(|line| serde_json::from_str(line).expect("each line is JSON")).collect()
}

/// Stops the member, and returns its lines about clients, without the fields that they all have.
async fn stop_and_read(cluster: &mut Cluster) -> Vec<Value> {
    assert!(cluster.terminate(0).await.success());
    let mut lines = read(&cluster.home().join(FILE));
    assert_eq!(lines.remove(0)["action"], "start");
    assert_eq!(lines.pop().expect("there is a last line")["action"], "stop");
    for line in &mut lines {
        let mut take = |field| line.as_object_mut().unwrap().remove(field).expect(field);
        assert!(take("time").as_str().unwrap().ends_with('Z'));
        assert_eq!(take("member"), "m1");
        assert!(take("remote").as_str().unwrap().starts_with("127.0.0.1:"));
    }
    lines
}

/// Runs a client command, and returns whether it has succeeded.
fn client(cluster: &Cluster, words: &str) -> bool {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
    command.args(words.split(' ')).args(["--endpoints", &cluster.endpoints()]);
    let command = command.current_dir(cluster.home()).stdin(Stdio::null());
    command.output().expect("the program runs").status.success()
}

fn put(key: &'static str) -> pb::RequestOp {
    let put = pb::PutRequest { key: key.into(), value: "secret".into(), ..Default::default() };
    pb::RequestOp { request: Some(Request::RequestPut(put)) }
}

/// A transaction that takes its second branch.
fn failing(success: Vec<pb::RequestOp>, failure: Vec<pb::RequestOp>) -> pb::TxnRequest {
    let target_union = Some(pb::compare::TargetUnion::Version(1));
    let compare = vec![pb::Compare { key: "missing".into(), target_union, ..Default::default() }];
    pb::TxnRequest { compare, success, failure }
}

#[test]
fn changes_are_recorded_with_their_user_and_without_values_or_secrets() {
    run(LIMIT, async {
        let mut cluster = plan().start().await;
        for words in [
            "user add root:secret",
            "user grant-role root root",
            "user add ada:secret",
            "role add app",
            "role grant-permission app readwrite /app/ --prefix",
            "user grant-role ada app",
            "auth enable",
            "put /app/a secret --user ada:secret",
            "get /app/a --user ada:secret",
            "del /app/ --prefix --user ada:secret",
            "snapshot save backup.db --user root:secret",
        ] {
            assert!(client(&cluster, words), "{words}");
        }
        for words in [
            "put /other secret --user ada:secret",
            "get /app/a --user ada:secret-guess",
            "get /app/a --user secret:ada",
            "member remove 1f --user root:secret",
        ] {
            assert!(!client(&cluster, words), "{words}");
        }
        let lines = stop_and_read(&mut cluster).await;
        let text = json!(lines).to_string();
        assert!(!text.contains("secret") && !text.contains("$2"), "{text}");
        let (denied, wrong) = (ApiError::PermissionDenied.text(), ApiError::AuthFailed.text());
        let expected = [
            json!({"action": "user_add", "name": "ada", "result": "ok", "revision": 1}),
            json!({"action": "role_grant_permission", "role": "app", "permission": "readwrite",
                "key": "/app/", "range_end": "/app0", "result": "ok", "revision": 1}),
            json!({"action": "auth_enable", "result": "ok", "revision": 1}),
            json!({"user": "ada", "action": "login", "result": "ok"}),
            json!({"user": "ada", "action": "put", "key": "/app/a", "result": "ok", "revision": 2}),
            json!({"user": "ada", "action": "delete", "key": "/app/", "range_end": "/app0",
                "deleted": 1, "result": "ok", "revision": 3}),
            json!({"user": "root", "action": "snapshot", "result": "ok"}),
            json!({"user": "ada", "action": "call", "method": "Put", "request": "key:\"/other\"",
                "result": "refused", "error": denied}),
            json!({"action": "call", "method": "Authenticate", "request": "name:\"ada\"",
                "result": "refused", "error": wrong}),
            json!({"action": "call", "method": "Authenticate", "result": "refused",
                "error": wrong}),
            json!({"user": "root", "action": "member_remove", "member_id": "1f",
                "result": "failed", "error": ApiError::MemberNotFound.text()}),
        ];
        let mut rest = lines.iter();
        for line in &expected {
            assert!(rest.any(|actual| actual == line), "{line} is not in its place in {text}");
        }
        assert_eq!(lines.iter().filter(|line| line["action"] == "put").count(), 1);
    });
}

#[test]
fn a_transaction_records_the_covered_writes_of_the_branches_that_ran() {
    run(LIMIT, async {
        let plan = plan().flag("audit-log-prefixes", "/a/,/b/");
        let mut cluster = plan.flag("audit-log-exclude-prefixes", "/a/noisy/").start().await;
        let nested = Request::RequestTxn(failing(vec![put("/b/not")], vec![put("/b/nested")]));
        let nested = pb::RequestOp { request: Some(nested) };
        let ran = vec![put("/c/other"), put("/a/noisy/1"), nested, put("/a/1")];
        cluster.client(0).txn(failing(vec![put("/a/not")], ran)).await.unwrap();
        let mut http = Http::connect(&cluster.members[0].client_url).await;
        // The key is `/a/2`.
        assert_eq!(http.post("/v3/kv/put", r#"{"key": "L2EvMg=="}"#).await.status, 200);
        assert!(client(&cluster, "del /a/noisy/ --prefix"));
        assert!(client(&cluster, "del / --prefix --prev-kv"));
        let expected = [
            json!({"action": "put", "key": "/b/nested", "result": "ok", "revision": 2}),
            json!({"action": "put", "key": "/a/1", "result": "ok", "revision": 2}),
            json!({"action": "put", "key": "/a/2", "result": "ok", "revision": 3}),
            json!({"action": "delete", "key": "/", "range_end": "0", "deleted": 4,
                "result": "ok", "revision": 5}),
        ];
        assert_eq!(stop_and_read(&mut cluster).await, expected);
    });
}

#[test]
fn a_client_cannot_hide_a_write_by_disconnecting() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 2).prepare();
        cluster.start_with(0, &[&format!("--audit-log={FILE}")]);
        cluster.start(1);
        cluster.ready(0).await;
        cluster.kill(1).await;
        // Without a quorum the put waits. It is repeated in case it never reached the member.
        let line = until(async || {
            assert!(!client(&cluster, "put hidden x --command-timeout 300ms"));
            let lines = read(&cluster.home().join(FILE));
            lines.into_iter().find(|line| line["key"] == "hidden" && line["result"] != "failed")
        });
        assert_eq!(line.await["result"], "unknown");
    });
}

#[test]
fn every_method_records_each_refusal_once() {
    run(LIMIT, async {
        let mut cluster = plan().start().await;
        users::enable(&mut users::users(&cluster, 0)).await;
        let address = cluster.members[0].client_url.trim_start_matches("http://").to_owned();
        let refusals = [ApiError::UserEmpty, ApiError::AuthFailed, ApiError::PermissionDenied];
        let mut expected = Vec::new();
        // A watch is refused within its stream, and a health check needs no user.
        for row in METHODS.iter().filter(|row| row.name != "Watch") {
            // One of these is a valid request for nearly every method.
            for message in [&b""[..], b"\x0a\x01k", b"\x08\x01"] {
                let mut raw = Raw::open(&address).await;
                let path = format!("/{}/{}", row.service, row.name);
                assert!(raw.call(1, &path, &raw::message(message.len() as u32, message)).await);
                let is_last = |frame: &raw::Frame| {
                    frame.kind == raw::HEADERS && frame.flags & raw::END_STREAM != 0
                };
                let fields = raw.until(is_last).await.expect("the call ends").fields.concat();
                let fields = fields.replace("%20", " ");
                if refusals.iter().any(|refusal| fields.contains(refusal.text())) {
                    expected.push(row.name);
                }
            }
        }
        let mut http = Http::connect(&cluster.members[0].client_url).await;
        let _watch = http.begin("POST", "/v3/watch", &[], r#"{"create_request": {}}"#).await;
        let has_watch = || read(&cluster.home().join(FILE)).pop()?.get("method").cloned();
        until(async || has_watch().filter(|method| method == "Watch")).await;
        expected.push("Watch");

        let lines = stop_and_read(&mut cluster).await;
        let refused = lines.iter().filter(|line| line["result"] == "refused");
        let recorded: Vec<&str> = refused.map(|line| line["method"].as_str().unwrap()).collect();
        assert_eq!(recorded, expected);
        for name in ["Put", "RangeStream", "LeaseKeepAlive", "Observe", "Snapshot", "Lock"] {
            assert!(expected.contains(&name), "{name} was not refused: {expected:?}");
        }
    });
}

#[test]
fn a_watcher_that_loses_its_permission_is_recorded() {
    run(LIMIT, async {
        let cluster = plan().start().await;
        for words in ["user add ada:x", "role add r", "role grant-permission r read k"] {
            assert!(client(&cluster, words), "{words}");
        }
        assert!(client(&cluster, "user grant-role ada r"));
        users::enable(&mut users::users(&cluster, 0)).await;
        let mut http = Http::connect(&cluster.members[0].client_url).await;
        let login = http.post("/v3/auth/authenticate", r#"{"name": "ada", "password": "x"}"#).await;
        let token = login.json()["token"].as_str().unwrap().to_owned();
        let create = r#"{"create_request": {"key": "aw=="}}"#;
        let watch = http.begin("POST", "/v3/watch", &[("authorization", &token)], create).await;
        let mut watch = watch.unwrap().into_body();
        watch.frame().await.expect("the watcher is created").unwrap();

        assert!(client(&cluster, "user revoke-role ada r --user root:x"));
        assert!(client(&cluster, "put k v --user root:x"));
        let is_refusal = |line: &Value| line["result"] == "refused";
        let line = until(async || read(&cluster.home().join(FILE)).into_iter().find(is_refusal));
        let line = line.await;
        let actual = [&line["user"], &line["method"], &line["request"]];
        assert_eq!(actual, ["ada", "Watch", "key:\"k\""]);
    });
}

#[test]
fn a_full_disk_delays_lines_or_refuses_changes_and_tears_no_line() {
    for when_full in ["drop", "refuse"] {
        run(LIMIT, async {
            let folder = tempfile::tempdir().unwrap();
            let Some(disk) = SmallDisk::mount(folder.path(), 1) else {
                return eprintln!("skipped: mounting a small disk needs root");
            };
            let path = folder.path().join(FILE);
            let plan = Plan::new(Program::Jangada, 1).flag("audit-log", path.display());
            let plan = plan.flag("audit-log-exclude-prefixes", "free");
            let mut cluster = plan.flag("audit-log-when-full", when_full).start().await;
            let (mut kv, mut acknowledged) = (cluster.client(0), Vec::new());
            disk.fill();
            while cluster.metric(0, "jangada_audit_log_full").await != Some(1) {
                acknowledged.extend(kv.put_key("key", "x").await);
            }
            let during = kv.put_key("key", "x").await;
            let error = during.as_ref().err().map(|status| status.message());
            assert_eq!(error, (when_full == "refuse").then(|| ApiError::AuditLogFull.text()));
            acknowledged.extend(during);
            let mut http = Http::connect(&cluster.members[0].client_url).await;
            let saved = http.post("/v3/maintenance/snapshot", "{}").await;
            assert_eq!(saved.status == 200, when_full == "drop");
            kv.put_key("free", "x").await.expect("it needs no line");
            assert_eq!(kv.get_key("key").await.unwrap().as_deref(), Some("x"));

            disk.free();
            acknowledged.push(until(async || kv.put_key("key", "x").await.ok()).await);
            assert!(cluster.terminate(0).await.success());
            let recorded = read(&path).into_iter().filter_map(|line| line["revision"].as_i64());
            assert_eq!(recorded.collect::<Vec<_>>(), acknowledged);
        });
    }
}

#[test]
fn a_member_does_not_start_without_the_log_that_its_flags_ask_for() {
    run(LIMIT, async {
        for (flag, value, text) in [
            ("audit-log", "no/such", "--audit-log cannot be opened"),
            ("audit-log", "stderr", "it takes a file or stdout"),
            ("audit-log-when-full", "refuse", "set --audit-log"),
        ] {
            let mut cluster = Plan::new(Program::Jangada, 1).flag(flag, value).prepare();
            cluster.start(0);
            assert!(!cluster.process(0).ended().await.success());
            assert!(cluster.process(0).log().contains(text), "{}", cluster.process(0).log());
            assert!(!cluster.members[0].data.exists());
        }
    });
}
