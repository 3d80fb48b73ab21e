//! Tokens, and the audit log.

use base64::prelude::{BASE64_STANDARD, Engine};
use domain::base::iana::{Rcode, Rtype};
use futures_util::future::join;
use serde_json::{Value, json};

use super::dns::{Over, dig};
use super::{Consul, LIMIT, start, wait_for_queries};
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::http::Http;
use crate::support::{run, until, users};

/// The key of the token `secret`.
pub(super) const TOKEN_KEY: &str =
    "/consul-tokens/2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";

pub(super) async fn call_etcd(cluster: &Cluster, token: &str, method: &str, request: Value) {
    let mut http = Http::connect(&cluster.members[0].client_url).await;
    let headers = [("authorization", token)];
    let response = http.ask("POST", &format!("/v3/{method}"), &headers, request.to_string()).await;
    assert_eq!(response.status, 200, "{method}: {response:?}");
}

/// Adds a user with these permissions for prefixes below `/consul/`, which end in a slash.
pub(super) async fn add_user(cluster: &Cluster, name: &str, permissions: &[(&str, &str)]) {
    let call = async |method, request| call_etcd(cluster, "", method, request).await;
    call("auth/user/add", json!({"name": name, "options": {"no_password": true}})).await;
    call("auth/role/add", json!({"name": name})).await;
    call("auth/user/grant", json!({"user": name, "role": name})).await;
    for (kind, folder) in permissions {
        let [key, range_end] =
            ["/", "0"].map(|end| BASE64_STANDARD.encode(format!("/consul/{folder}{end}")));
        let permission = json!({"permType": kind, "key": key, "range_end": range_end});
        call("auth/role/grant", json!({"name": name, "perm": permission})).await;
    }
}

#[test]
fn a_token_allows_what_the_roles_of_its_user_do_until_it_is_deleted() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 4).flag("audit-log", "audit");
        let (cluster, clients) = start(plan).await;
        let (anonymous, ada) = (&clients[0], Consul { token: "secret", ..clients[0].clone() });
        anonymous.put("kv/other/a", "x").await;
        anonymous.put("agent/service/register", json!({"Name": "db"})).await;
        assert_eq!(
            dig(anonymous, "db.service.consul", Rtype::A, Over::Udp).await.0,
            Rcode::NOERROR
        );
        add_user(&cluster, "ada", &[("READWRITE", "kv/app"), ("READWRITE", "service/web")]).await;
        add_user(&cluster, "consul-anonymous", &[("READ", "service/web")]).await;
        cluster.client(0).put_key(TOKEN_KEY, "ada").await.expect("a write");
        users::enable(&mut users::users(&cluster, 0)).await;

        ada.put("kv/app/a", "x").await;
        ada.register("w", json!({"TTL": "1h", "Status": "passing"})).await;
        assert_eq!(ada.get("kv/?keys").await, json!(["app/a"]));
        assert_eq!(ada.get("catalog/services").await, json!({"web": []}));
        assert_eq!(anonymous.get("health/service/db").await, json!([]));
        for (name, code) in [("web", Rcode::NOERROR), ("db", Rcode::NXDOMAIN)] {
            let name = format!("{name}.service.consul");
            assert_eq!(dig(anonymous, &name, Rtype::A, Over::Udp).await.0, code, "{name}");
        }
        for (client, method, path, body) in [
            (&ada, "GET", "kv/other/a", ""),
            (&ada, "DELETE", "kv/?recurse", ""),
            (&ada, "PUT", "session/create", ""),
            (&ada, "PUT", "agent/service/deregister/db", ""),
            (&ada, "PUT", "agent/service/register", r#"{"Name": "web", "ID": "db"}"#),
            (&ada, "PUT", "agent/maintenance?enable=true", ""),
            (&ada, "PUT", "catalog/deregister", r#"{"Node": "ip-127-0-0-1"}"#),
            (anonymous, "GET", "kv/app/a", ""),
            (anonymous, "PUT", "agent/check/fail/service:w", ""),
        ] {
            client.refuses(method, path, body, 403, "Permission denied").await;
        }

        let set = json!([{"KV": {"Verb": "set", "Key": "other/a"}}]);
        ada.refuses("PUT", "txn", set, 409, "Permission denied").await;

        let path = format!("kv/app/a?wait=10m&index={}", ada.index("kv/app/a").await);
        let revoke = async {
            wait_for_queries(&cluster, 1).await;
            let (root, key) = (users::login(&cluster, 0).await, BASE64_STANDARD.encode(TOKEN_KEY));
            call_etcd(&cluster, &root, "kv/deleterange", json!({"key": key})).await;
        };
        join(ada.refuses("GET", &path, "", 403, "ACL not found"), revoke).await;

        let read_log = || std::fs::read_to_string(cluster.home().join("audit")).ok();
        let log = until(async || read_log().filter(|log| log.contains("ACL not found"))).await;
        let lines: Vec<Value> =
            log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        let has = |name, text, result| {
            lines
                .iter()
                .any(|line| line["user"] == "ada" && line[name] == text && line["result"] == result)
        };
        assert!(has("key", "/consul/kv/app/a", "ok"), "{log}");
        assert!(has("method", "GET /v1/kv/other/a", "refused"), "{log}");
        assert!(has("method", "PUT /v1/txn", "refused"), "{log}");
        assert!(!log.contains("secret"), "{log}");
    });
}

#[test]
fn the_right_to_a_service_shows_only_the_name_and_the_address_of_its_nodes() {
    run(LIMIT, async {
        let (cluster, clients) = start(Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 4)).await;
        let consul = &clients[0];
        let registration = json!({
            "Node": "n1",
            "Address": "10.0.0.1",
            "NodeMeta": {"note": "private"},
            "TaggedAddresses": {"wan": "private"},
            "Service": {"Service": "web"},
            "Check": {"CheckID": "disk", "Status": "critical", "Output": "private"},
        });
        consul.put("catalog/register", registration).await;
        add_user(&cluster, "consul-anonymous", &[("READ", "service/web")]).await;
        users::enable(&mut users::users(&cluster, 0)).await;

        for path in ["health/service/web", "catalog/service/web"] {
            let shown = consul.get(path).await.to_string();
            assert!(shown.contains("10.0.0.1") && !shown.contains("private"), "{shown}");
            assert_eq!(consul.get(&format!("{path}?node-meta=note:private")).await, json!([]));
        }
        assert_eq!(consul.get("catalog/services?node-meta=note:private").await, json!({}));
        assert_eq!(consul.get("health/service/web?passing").await, json!([]));
    });
}

#[test]
fn a_record_that_names_another_key_than_its_own_counts_as_malformed() {
    run(LIMIT, async {
        let (cluster, consul) = super::start_one().await;
        for (node, service) in [("n1", "web"), ("n2", "db")] {
            let entry =
                json!({"Node": node, "Address": "10.0.0.1", "Service": {"Service": service}});
            consul.put("catalog/register", entry).await;
        }
        let mut http = Http::connect(&cluster.members[0].client_url).await;
        let key = |path| BASE64_STANDARD.encode(format!("/consul/service/{path}"));
        let range = json!({"key": key("db/n2/db")}).to_string();
        let value =
            http.ask("POST", "/v3/kv/range", &[], range).await.json()["kvs"][0]["value"].take();
        call_etcd(&cluster, "", "kv/put", json!({"key": key("web/n1/web"), "value": value})).await;
        assert_eq!(consul.get("catalog/service/web").await, json!([]));
        consul.put("catalog/deregister", json!({"Node": "n1"})).await;
        assert_eq!(consul.get("catalog/service/db").await[0]["Node"], "n2");
    });
}

#[test]
fn a_token_dies_with_its_user() {
    run(LIMIT, async {
        let (cluster, clients) = start(Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 4)).await;
        let ada = Consul { token: "secret", ..clients[0].clone() };
        add_user(&cluster, "ada", &[("READWRITE", "kv/app")]).await;
        cluster.client(0).put_key(TOKEN_KEY, "ada").await.expect("a write");
        users::enable(&mut users::users(&cluster, 0)).await;
        ada.put("kv/app/a", "x").await;

        for (method, request) in [
            ("auth/user/delete", json!({"name": "ada"})),
            ("auth/user/add", json!({"name": "ada", "options": {"no_password": true}})),
            ("auth/user/grant", json!({"user": "ada", "role": "ada"})),
        ] {
            call_etcd(&cluster, &users::login(&cluster, 0).await, method, request).await;
        }
        ada.refuses("GET", "kv/app/a", "", 403, "ACL not found").await;
    });
}
