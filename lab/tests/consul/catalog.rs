//! Filters, aliases, indexes, and health in a full store.

use domain::base::iana::{Rcode, Rtype};
use serde_json::{Value, json};
use tokio::net::UdpSocket;

use super::dns::{Over, dig};
use super::tokens::call_etcd;
use super::{LIMIT, start, start_one};
use crate::support::cluster::{Plan, Program};
use crate::support::run;

#[test]
fn each_list_takes_a_filter() {
    run(LIMIT, async {
        let (_cluster, consul) = start_one().await;
        let own = consul.get("catalog/node/ip-127-0-0-1").await;
        assert_eq!(own["Node"]["Address"], "127.0.0.1", "a host without services has a node");
        for id in ["kept", "dropped"] {
            let service = json!({"Name": "web", "ID": id, "Tags": [id], "Check": {"TTL": "1h"}});
            consul.put("agent/service/register", service).await;
            consul.put("catalog/register", json!({"Node": id, "Address": "192.0.2.1"})).await;
        }
        for (path, field) in [
            ("agent/services", "Tags"),
            ("agent/checks", "CheckID"),
            ("catalog/services", "ServiceTags"),
            ("catalog/service/web", "ServiceID"),
            ("catalog/nodes", "Node"),
            ("catalog/node/ip-127-0-0-1", "ID"),
            ("catalog/node-services/ip-127-0-0-1", "ID"),
            ("health/service/web", "Checks.ServiceID"),
            ("health/checks/web", "ServiceTags"),
            ("health/node/ip-127-0-0-1", "ServiceID"),
            ("health/state/any", "ServiceID"),
        ] {
            let text = consul.get(&format!("{path}?filter=kept+in+{field}")).await.to_string();
            assert!(text.contains("kept") && !text.contains("dropped"), "{path}: {text}");
        }
    });
}

#[test]
fn dns_follows_aliases_names_the_members_and_responds_from_the_address_that_was_asked() {
    run(LIMIT, async {
        let (mut cluster, consul) = start_one().await;
        for (name, address) in
            [("db", "192.0.2.9"), ("orders", "db.service.consul"), ("loop", "loop.service.consul")]
        {
            consul.put("agent/service/register", json!({"Name": name, "Address": address})).await;
        }
        let ask =
            async |name| dig(&consul, &format!("{name}.service.consul"), Rtype::A, Over::Udp).await;
        assert_eq!(ask("orders").await.1, ["192.0.2.9", "db.service.consul."]);
        assert_eq!(ask("loop").await.0, Rcode::NOERROR);
        assert_eq!(ask("consul").await.1, ["127.0.0.1"]);

        cluster.terminate(0).await;
        cluster.start_with(0, &[&format!("--listen-consul-dns=0.0.0.0:{}", consul.dns_port)]);
        cluster.ready(0).await;
        let client = UdpSocket::bind("127.0.0.1:0").await.expect("a free port");
        client.send_to(&[0; 12], ("127.0.0.2", consul.dns_port)).await.expect("it is sent");
        let (_, sender) = client.recv_from(&mut [0; 512]).await.expect("it answers");
        assert_eq!(sender.ip().to_string(), "127.0.0.2");
    });
}

#[test]
fn a_compaction_and_a_restart_move_no_index_and_hide_no_deletion() {
    run(LIMIT, async {
        let (mut cluster, consul) = start_one().await;
        for key in ["quiet/a", "busy/a", "busy/b"] {
            consul.put(&format!("kv/{key}"), "x").await;
        }
        // A client of etcd deletes /consul/kv/busy/b.
        call_etcd(&cluster, "", "kv/deleterange", json!({"key": "L2NvbnN1bC9rdi9idXN5L2I="})).await;
        consul.put("kv/other", "x").await;
        let indexes = async || {
            [consul.index("kv/quiet/?recurse").await, consul.index("kv/busy/?recurse").await]
        };
        assert_eq!(indexes().await, [2, 5]);
        call_etcd(&cluster, "", "kv/compaction", json!({"revision": 6, "physical": true})).await;
        cluster.terminate(0).await;
        cluster.start_with(0, &[&format!("--listen-consul-urls={}", consul.url)]);
        cluster.ready(0).await;
        assert_eq!(indexes().await, [2, 5]);
    });
}

#[test]
fn a_full_store_takes_changes_of_health_and_nothing_else() {
    run(LIMIT, async {
        let (cluster, clients) =
            start(Plan::new(Program::Jangada, 1).flag("quota-backend-bytes", 1 << 20)).await;
        let consul = &clients[0];
        consul.register("a", json!({"TTL": "1h", "Status": "passing"})).await;
        let session = consul.session(json!({"Checks": ["service:a"]})).await;
        assert_eq!(consul.put(&format!("kv/lock?acquire={session}"), "").await, true);
        for number in 0..10 {
            consul.ask("PUT", &format!("kv/{number}"), "x".repeat(200_000)).await;
        }
        consul.refuses("PUT", "agent/service/register", json!({"Name": "db"}), 500, "space").await;
        assert!(cluster.client(0).put_key("/consul/check/a", "x").await.is_err());
        consul.put("agent/check/fail/service:a", "").await;
        assert_eq!(consul.get("kv/lock").await[0]["Session"], Value::Null);
        assert_eq!(dig(consul, "web.service.consul", Rtype::A, Over::Udp).await.0, Rcode::NXDOMAIN);
    });
}
