//! Keys, transactions, sessions and blocking queries.

use std::process::Command;

use futures_util::future::{join, join_all};
use jangada_etcd::proto::etcdserverpb::CompactionRequest;
use serde_json::{Value, json};

use super::{LIMIT, index_of, metric, start, start_one, wait_for_queries};
use crate::support::cluster::{Plan, Program};
use crate::support::http::Http;
use crate::support::{run, until};

#[test]
fn keys_are_shared_with_etcds_clients_and_an_equal_write_changes_nothing() {
    run(LIMIT, async {
        let (cluster, consul) = start_one().await;
        let flags = u64::MAX;
        assert_eq!(consul.put(&format!("kv/app/a?flags={flags}&cas=0"), "one").await, true);
        let entry = consul.get("kv/app/a").await[0].take();
        assert_eq!((&entry["Value"], &entry["Flags"]), (&json!("b25l"), &json!(flags)));
        let cas = format!("kv/app/a?flags={flags}&cas={}", entry["ModifyIndex"]);
        for (value, succeeds) in [("one", true), ("two", true), ("three", false)] {
            assert_eq!(consul.put(&cas, value).await, succeeds, "{value}");
        }
        let mut etcd = cluster.client(0);
        assert_eq!(etcd.get_key("/consul/kv/app/a").await.expect("a read").as_deref(), Some("two"));
        etcd.put_key("/consul/kv/app/b/c", "x").await.expect("a write");
        assert_eq!(consul.get("kv/app/?keys&separator=/").await, json!(["app/a", "app/b/"]));
    });
}

#[test]
fn concurrent_writers_of_one_key_all_succeed_and_only_one_cas_does() {
    run(LIMIT, async {
        let (_cluster, consul) = start_one().await;
        let put_all =
            |path| join_all((0..64).map(|value| consul.put(path, value)).collect::<Vec<_>>());
        assert!(put_all("kv/plain").await.iter().all(|result| *result == true));
        assert_eq!(
            put_all("kv/once?cas=0").await.iter().filter(|answer| **answer == true).count(),
            1
        );
    });
}

#[test]
fn a_transaction_sees_its_own_writes_and_fails_as_a_whole() {
    run(LIMIT, async {
        let (_cluster, consul) = start_one().await;
        let operations = |all: &[(&str, &str)]| -> Value {
            let operation =
                |(verb, key)| json!({"KV": {"Verb": verb, "Key": key, "Value": "eA=="}});
            all.iter().copied().map(operation).collect()
        };
        consul.put("txn", operations(&[("set", "t/a"), ("set", "t/b"), ("set", "t/c")])).await;
        let replace = [("delete-tree", "t/"), ("set", "t/b"), ("set", "t/d"), ("get-tree", "t/")];
        let results = consul.put("txn", operations(&replace)).await["Results"].take();
        let stored = consul.get("kv/t/?recurse").await;
        assert_eq!(stored, json!([results[2]["KV"], results[3]["KV"]]), "{results}");
        let failing = operations(&[("delete", "t/b"), ("get", "t/b"), ("check-not-exists", "t/d")]);
        let response = consul.ask("PUT", "txn", failing).await;
        let errors = response.json()["Errors"].take();
        assert_eq!(
            (response.status, &errors[0]["OpIndex"], &errors[1]["OpIndex"]),
            (409, &json!(1), &json!(2))
        );
        assert_eq!(consul.get("kv/t/?recurse").await, stored);
    });
}

/// Consul 1.7.3 misses the deletion of a tree above the prefix.
#[test]
fn a_blocking_query_misses_no_deletion_even_after_a_compaction() {
    run(LIMIT, async {
        let (cluster, consul) = start_one().await;
        for key in ["app/db/a", "app/db/b", "app/db/c"] {
            consul.put(&format!("kv/{key}"), "x").await;
        }
        let after = |index| format!("kv/app/db/?keys&wait=10m&index={index}");
        let seen = consul.index("kv/app/db/?keys").await;
        consul.call("DELETE", "kv/app/db/a", "").await;
        let mut etcd = cluster.client(0);
        let revision = etcd.put_key("other", "x").await.expect("a write");
        etcd.compact(CompactionRequest { revision, physical: true }).await.expect("it compacts");
        let response = consul.ask("GET", &after(seen), "").await;
        assert_eq!(response.json(), json!(["app/db/b", "app/db/c"]));
        let delete = async {
            wait_for_queries(&cluster, 1).await;
            consul.call("DELETE", "kv/app/?recurse", "").await
        };
        let (response, _) = join(consul.ask("GET", &after(index_of(&response)), ""), delete).await;
        assert_eq!(response.status, 404);
    });
}

#[test]
fn a_blocking_query_learns_that_a_restore_has_taken_its_key_back() {
    run(LIMIT, async {
        let (mut cluster, consul) = start_one().await;
        let backup = cluster.home().join("backup");
        let endpoints = format!("--endpoints={}", cluster.endpoints());
        let snapshot = |arguments: &[&str], flags: &[String]| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
            let output = command.arg("snapshot").args(arguments).arg(&backup).args(flags).output();
            assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
        };
        consul.put("kv/a", "old").await;
        consul.register("a", json!({"TTL": "1h", "Status": "passing"})).await;
        snapshot(&["save"], &[endpoints]);
        consul.put("kv/a", "new").await;
        let seen = consul.index("kv/a").await;
        cluster.wipe(0).await;
        snapshot(&["restore"], &cluster.restore_flags(0));
        cluster.start_with(0, &[&format!("--listen-consul-urls={}", consul.url)]);
        cluster.ready(0).await;
        assert_eq!(
            consul.ask("GET", &format!("kv/a?raw&wait=10m&index={seen}"), "").await.body,
            "old"
        );
        consul.wait_for_check("a", "passing", "").await;
    });
}

#[test]
fn a_member_without_a_leader_ends_its_waiting_queries() {
    run(LIMIT, async {
        let (mut cluster, clients) = start(Plan::new(Program::Jangada, 2)).await;
        let index = clients[0].index("kv/a").await;
        let cut_off = async {
            wait_for_queries(&cluster, 1).await;
            cluster.kill(1).await;
        };
        let path = format!("kv/a?stale&wait=10m&index={index}");
        let (response, ()) = join(clients[0].ask("GET", &path, ""), cut_off).await;
        assert_eq!(response.headers["x-consul-knownleader"], "false");
        assert_ne!(response.headers["x-consul-lastcontact"], "0");
    });
}

#[test]
fn equal_queries_share_one_answer_and_sleep_through_other_changes() {
    run(LIMIT, async {
        let (cluster, consul) = start_one().await;
        consul.register("a", json!({"TTL": "1h"})).await;
        let index = consul.index("health/service/web").await;
        let path = format!("health/service/web?index={index}");
        let change = async {
            wait_for_queries(&cluster, 50).await;
            consul.put("kv/other", "x").await;
            consul.put("agent/service/register", json!({"Name": "other"})).await;
            consul.register("a", json!({"TTL": "1h"})).await;
            let renders = metric(&cluster, "jangada_consul_renders_total").await;
            consul.put("agent/check/pass/service:a", "").await;
            renders
        };
        let (answers, renders) = join(join_all((0..50).map(|_| consul.get(&path))), change).await;
        assert!(answers.iter().all(|answer| answer[0]["Checks"][1]["Status"] == "passing"));
        assert_eq!(metric(&cluster, "jangada_consul_renders_total").await, renders + 1);
    });
}

#[test]
fn a_lock_is_released_when_its_session_ends_and_then_delayed() {
    run(LIMIT, async {
        let (cluster, consul) = start_one().await;
        consul.register("a", json!({"TTL": "1h", "Status": "passing"})).await;
        let bound =
            consul.session(json!({"Checks": ["service:a"], "LockDelay": "60s", "TTL": "1h"})).await;
        let other = consul.session(json!({"behavior": "delete", "lockdelay": 0})).await;
        let acquire = async |key, id| consul.put(&format!("kv/{key}?acquire={id}"), "x").await;
        assert_eq!([acquire("l", &bound).await, acquire("l", &other).await], [true, false]);
        consul.put("agent/check/fail/service:a", "").await;
        let entry = consul.get("kv/l").await[0].take();
        assert_eq!(
            [&entry["Session"], &entry["LockIndex"], &entry["Value"]],
            [&Value::Null, &json!(1), &json!("eA==")]
        );
        assert_eq!([acquire("l", &other).await, acquire("m", &other).await], [false, true]);
        consul.refuses("PUT", &format!("session/renew/{bound}"), "", 404, "not found").await;
        consul.refuses("PUT", &format!("kv/n?acquire={bound}"), "", 500, "invalid session").await;
        consul.put(&format!("session/destroy/{other}"), "").await;
        assert_eq!(consul.get("kv/?keys").await, json!(["l"]));
        consul.put("agent/service/deregister/a", "").await;
        let leases = async || {
            let mut etcd = Http::connect(&cluster.members[0].client_url).await;
            etcd.post("/v3/lease/leases", "{}").await.json()["leases"].take()
        };
        until(async || leases().await.is_null().then_some(())).await;
    });
}

#[test]
fn a_change_of_leader_ends_no_session_and_changes_no_check() {
    run(LIMIT, async {
        let (mut cluster, clients) = start(Plan::new(Program::Jangada, 3)).await;
        let leader = cluster.leader().await;
        let consul = &clients[(leader + 1) % 3];
        let survivor = cluster.members[(leader + 2) % 3].client_url.replace("http://", "");
        consul.register("probed", json!({"TCP": survivor, "Interval": "1s"})).await;
        consul.register("beating", json!({"TTL": "1h", "Status": "passing"})).await;
        consul.wait_for_check("probed", "passing", "").await;
        let id = consul.session(json!({"TTL": "1h", "Checks": ["service:probed"]})).await;
        assert_eq!(consul.put(&format!("kv/lock?acquire={id}"), "").await, true);
        let state = async || [consul.get("kv/lock").await, consul.get("health/service/web").await];
        let before = state().await;
        cluster.kill(leader).await;
        let leader = cluster.leader().await;
        let probes = async || cluster.metric(leader, "jangada_consul_probes_total").await;
        until(async || probes().await.filter(|probes| *probes >= 2)).await;
        consul.put(&format!("session/renew/{id}"), "").await;
        assert_eq!(state().await, before);
        consul.register("silent", json!({"TTL": "1s", "Status": "passing"})).await;
        consul.wait_for_check("silent", "critical", "TTL expired").await;
    });
}

#[test]
fn wrong_requests_are_explained_and_change_nothing() {
    run(LIMIT, async {
        let (cluster, consul) = start_one().await;
        let (register, large) = ("agent/service/register", "x".repeat((512 << 10) + 1));
        for (method, path, body, status, text) in [
            ("PUT", "kv/a", &*large, 413, "Request body(524289 bytes) too large, max size"),
            ("PUT", "kv/a?cas=1&acquire=b", "", 400, "Conflicting flags"),
            ("GET", "kv/a?index=1&wait=5", "", 400, "Invalid wait time"),
            ("GET", "kv/a?dc=other", "", 500, "No path to datacenter"),
            ("POST", "catalog/services", "", 405, "method POST not allowed"),
            ("PUT", register, "{", 400, "Request decode failed"),
            ("PUT", register, r#"{"Name": "a", "Port": 65536}"#, 400, "Port must be"),
            (
                "PUT",
                register,
                r#"{"Name": "a", "Check": {"Args": ["true"]}}"#,
                501,
                "checks with Args",
            ),
            ("PUT", register, r#"{"Name": "a", "Kind": "connect-proxy"}"#, 501, "service mesh"),
            ("PUT", "agent/check/pass/a", "", 404, "Unknown check ID"),
            ("PUT", "session/create", r#"{"TTL": "1s"}"#, 500, "Invalid Session TTL"),
            ("GET", "catalog/services?filter=a", "", 400, "expression"),
            ("GET", "query", "", 501, "prepared queries"),
        ] {
            consul.refuses(method, path, body, status, text).await;
        }
        let status = cluster.client(0).status().await.expect("it answers");
        assert_eq!(status.header.expect("it has a header").revision, 1);
    });
}
