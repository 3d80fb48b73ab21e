//! `jangada undelete`. `lab/suites/kubernetes/undelete` tries it with a real API server.

use std::time::Duration;

use jangada_etcd::proto::etcdserverpb::RangeRequest;
use jangada_etcd::proto::mvccpb::KeyValue;
use serde_json::{Value, json};

use crate::backups::{continuous, put_and_back_up, start};
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::run;

const LIMIT: Duration = Duration::from_secs(300);

/// The keys with this prefix, in the order in which they were written.
async fn rows(cluster: &Cluster, prefix: &str) -> Vec<KeyValue> {
    let (key, range_end) = (prefix.to_owned().into(), format!("{prefix}~").into());
    let request = RangeRequest { key, range_end, ..RangeRequest::default() };
    let mut rows = cluster.client(0).range(request).await.unwrap().kvs;
    rows.sort_by_key(|row| row.mod_revision);
    rows
}

async fn value(cluster: &Cluster, key: &str) -> Option<String> {
    cluster.client(0).get_key(key).await.unwrap()
}

fn undelete(cluster: &Cluster, words: &str) -> Value {
    serde_json::from_str(&cluster.output(&format!("undelete -o json {words}")).unwrap()).unwrap()
}

fn grant(cluster: &Cluster) -> String {
    cluster.output("lease grant 600").unwrap().trim().to_owned()
}

#[test]
fn only_missing_keys_come_back_from_each_source_and_keep_their_leases() {
    run(LIMIT, async {
        let cluster = start(continuous(Plan::new(Program::Jangada, 1))).await;
        put_and_back_up(&cluster, 0, "shop/gone-before").await;
        cluster.output("del shop/gone-before").unwrap();
        let (lives, ends) = (grant(&cluster), grant(&cluster));
        cluster.output(&format!("put shop/event old --lease {lives}")).unwrap();
        cluster.output(&format!("put shop/lock old --lease {ends}")).unwrap();
        for key in (0..250).map(|number| format!("shop/{number}")).chain(["shop/config".into()]) {
            cluster.client(0).put_key(&key, "old").await.unwrap();
        }
        let at = put_and_back_up(&cluster, 0, "shop-eu/a").await;
        cluster.output("snapshot save backup.db").unwrap();
        cluster.output(&format!("lease revoke {ends}")).unwrap();

        for from in ["", " --from backups/", " --from backup.db"] {
            cluster.output("del shop --prefix").unwrap();
            let newest = cluster.client(0).put_key("shop/config", "new").await.unwrap();
            if !from.is_empty() {
                cluster.output(&format!("compact {newest}")).unwrap();
            }

            let words = format!("shop/ --at {at}{from}");
            assert_eq!(undelete(&cluster, &format!("{words} --dry-run"))["missing"], 251);
            assert_eq!(rows(&cluster, "shop").await.len(), 1);
            let counts = undelete(&cluster, &words);
            let counts = ["written", "changed", "lease_ended"].map(|name| counts[name].clone());
            assert_eq!(counts, [251, 1, 1], "{from}");
            assert_eq!(rows(&cluster, "shop").await.len(), 252);
            assert_eq!(format!("{:016x}", rows(&cluster, "shop/event").await[0].lease), lives);
            assert_eq!(value(&cluster, "shop/config").await.unwrap(), "new");

            assert_eq!(undelete(&cluster, &words)["written"], 0);
            assert_eq!(undelete(&cluster, &format!("{words} --overwrite"))["written"], 1);
            assert_eq!(value(&cluster, "shop/config").await.unwrap(), "old");
        }
        let refusal = cluster.output(&format!("undelete shop/ --at {at}")).unwrap_err();
        assert!(refusal.contains("is compacted; name the backups"), "{refusal}");
    });
}

#[test]
fn a_deletion_that_was_compacted_before_its_backup_stays() {
    run(LIMIT, async {
        let plan =
            continuous(Plan::new(Program::Jangada, 1)).flag("backup-continuous-interval", "5s");
        let cluster = start(plan).await;
        cluster.client(0).put_key("app/obsolete", "1").await.unwrap();
        put_and_back_up(&cluster, 0, "app/kept").await;
        cluster.output("del app/obsolete").unwrap();
        let newest = cluster.client(0).put_key("other", "1").await.unwrap();
        cluster.output(&format!("compact {newest}")).unwrap();
        let at = put_and_back_up(&cluster, 0, "other").await;

        cluster.output("del app/ --prefix").unwrap();
        cluster.output(&format!("compact {}", at + 1)).unwrap();
        assert_eq!(undelete(&cluster, &format!("app/ --at {at} --from backups/"))["written"], 1);
        assert!(value(&cluster, "app/kept").await.is_some());
    });
}

#[test]
fn a_namespace_comes_back_with_owners_first_and_without_its_neighbour() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        let put = async |key: &str, metadata: Value| {
            let object = json!({"metadata": metadata}).to_string();
            cluster.client(0).put_key(&format!("/registry/{key}"), &object).await.unwrap()
        };
        let owned = |uid, owner| json!({"uid": uid, "ownerReferences": [{"uid": owner}]});
        let in_order = [
            ("namespaces/shop", json!({"uid": "n"})),
            ("secrets/shop/password", json!({"uid": "s"})),
            ("secrets/shop/token", json!({"uid": "t"})),
            ("z.io/apps/shop/web", json!({"uid": "a"})),
            ("replicasets/shop/web", owned("r", "a")),
            ("pods/shop/web", owned("p", "r")),
            ("pods/shop/web-2", owned("q", "r")),
            ("apps/shop/later", json!({"uid": "b"})),
            ("replicasets/shop/later", owned("c", "b")),
        ];
        for (key, metadata) in in_order.iter().rev() {
            put(key, metadata.clone()).await;
        }
        let mut at = 0;
        for number in 0..40 {
            put(&format!("pods/shop-eu/{number}"), json!({})).await;
            at = put(&format!("pods/zoo/{number}"), json!({})).await;
        }
        let terminating = put("namespaces/shop", json!({"deletionTimestamp": "now"})).await;
        cluster.output("del /registry/ --prefix").unwrap();

        let line = |at| format!("undelete --kubernetes-namespace shop --at {at}");
        assert!(cluster.output(&line(terminating)).unwrap_err().contains("terminating"));
        cluster.output(&line(at)).unwrap();
        let rows = rows(&cluster, "/").await;
        let revision_of = |key| {
            rows.iter().find(|row| row.key == format!("/registry/{key}")).unwrap().mod_revision
        };
        let revisions = in_order.map(|(key, _)| revision_of(key) - rows[0].mod_revision);
        assert_eq!((rows.len(), revisions), (9, [0, 0, 1, 1, 1, 1, 2, 2, 2]));
    });
}

#[test]
fn a_user_with_only_the_prefix_gets_all_keys_back_but_those_of_a_strangers_lease() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        let lease = grant(&cluster);
        for key in ["app/shared", "other/shared"] {
            cluster.output(&format!("put {key} 1 --lease {lease}")).unwrap();
        }
        let at = cluster.client(0).put_key("app/plain", "1").await.unwrap();
        for line in [
            "del app/ --prefix",
            "user add root:secret",
            "user add app:secret",
            "role add app",
            "role grant-permission app readwrite app/ --prefix",
            "user grant-role app app",
            "user grant-role root root",
            "auth enable",
        ] {
            cluster.output(line).unwrap();
        }

        let refusal = cluster.output(&format!("undelete app/ --at {at} --user app:secret"));
        assert!(refusal.unwrap_err().contains("permission denied for 1 of the keys"));
        let keys = cluster.output("get app/ --prefix --keys-only --user app:secret").unwrap();
        assert_eq!(keys.trim(), "app/plain");
    });
}
