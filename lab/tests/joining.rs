//! Members that bootstrap, join and rejoin a cluster by themselves (`docs/operating/joining.md`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use jangada_etcd::proto::etcdserverpb::RangeRequest;
use tokio::task::JoinSet;

use crate::bad_input::{assert_says, refused};
use crate::images::copy;
use crate::support::cluster::{Cluster, Plan, Program, get_http};
use crate::support::{run, until, users};

const LIMIT: Duration = Duration::from_secs(300);

/// Waits until the members are the first `count` servers and all vote. Returns their IDs by name.
///
/// The list shows a voter as soon as its promotion begins. Until that has ended, the loss of one of
/// two former voters would be the loss of a majority.
pub(crate) async fn settled(cluster: &Cluster, count: usize) -> BTreeMap<String, u64> {
    for member in 0..count {
        cluster.ready(member).await;
    }
    until(async || {
        let members = cluster.client(0).member_list().await.ok()?.members;
        let are_voters = members.iter().all(|member| !member.is_learner);
        let ids: BTreeMap<_, _> =
            members.into_iter().map(|member| (member.name, member.id)).collect();
        let names = cluster.members[..count].iter().map(|member| &member.name);
        let has_ended = cluster.metric(0, "jangada_membership_changing").await? == 0;
        (are_voters && has_ended && ids.keys().eq(names)).then_some(ids)
    })
    .await
}

/// Waits until a server without data gives `reason` to a readiness probe.
pub(crate) async fn waits_because(cluster: &Cluster, member: usize, reason: &str) {
    let address = cluster.members[member].client_url.trim_start_matches("http://");
    let answer =
        until(async || get_http(address, "/readyz").await.filter(|body| body.contains(reason)));
    assert!(answer.await.starts_with("HTTP/1.1 503"));
    assert!(get_http(address, "/livez").await.expect("it lives").starts_with("HTTP/1.1 200"));
}

/// Writes new keys through the first three servers, and remembers those that were acknowledged.
struct Writers {
    acknowledged: Arc<Mutex<Vec<String>>>,
    _tasks: JoinSet<()>,
}

impl Writers {
    fn start(cluster: &Cluster) -> Writers {
        let acknowledged = Arc::<Mutex<Vec<String>>>::default();
        let write = |member| {
            let (mut client, acknowledged) = (cluster.client(member), Arc::clone(&acknowledged));
            async move {
                for number in 0..u64::MAX {
                    let key = format!("load/{member}/{number}");
                    if client.put_key(&key, "").await.is_ok() {
                        acknowledged.lock().unwrap().push(key);
                    }
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        };
        let _tasks = (0..3).map(write).collect();
        Writers { acknowledged, _tasks }
    }

    async fn assert_nothing_is_lost(&self, cluster: &Cluster, member: usize) {
        let keys = || self.acknowledged.lock().unwrap().clone();
        let acknowledged = until(async || Some(keys()).filter(|keys| !keys.is_empty())).await;
        let all = RangeRequest { key: "l".into(), range_end: "m".into(), ..Default::default() };
        let found = until(async || cluster.client(member).range(all.clone()).await.ok()).await.kvs;
        for key in acknowledged {
            assert!(found.binary_search_by(|kv| kv.key[..].cmp(key.as_bytes())).is_ok(), "{key}");
        }
    }
}

#[test]
fn a_cluster_is_bootstrapped_only_when_every_member_has_proven_to_be_empty() {
    run(LIMIT, async {
        let mut cluster = Plan::joining(3).prepare();
        cluster.start(0);
        cluster.start(1);
        waits_because(&cluster, 0, "m3 may hold data").await;
        assert!(cluster.client(0).put_key("early", "").await.is_err());

        std::fs::write(cluster.home().join("other"), "another cluster's secret").unwrap();
        cluster.start_with(2, &["--cluster-secret-file=other"]);
        waits_because(&cluster, 0, "secret").await;
        assert!(cluster.terminate(2).await.success());
        assert!(cluster.members.iter().all(|member| !member.data.join("member").exists()));

        cluster.start(2);
        cluster.init().await;
        let ids = settled(&cluster, 3).await;
        until(async || cluster.client(2).put_key("a", "1").await.ok()).await;
        for member in 0..3 {
            cluster.kill(member).await;
        }
        cluster.start_all().await;
        assert_eq!(settled(&cluster, 3).await, ids);
        let read = until(async || cluster.client(1).get_key("a").await.ok()).await;
        assert_eq!(read.as_deref(), Some("1"));
    });
}

#[test]
fn a_server_that_has_lost_its_data_or_was_removed_becomes_a_new_member() {
    run(LIMIT, async {
        let mut cluster = Plan::joining(3).start().await;
        let first = settled(&cluster, 3).await;
        let writers = Writers::start(&cluster);
        writers.assert_nothing_is_lost(&cluster, 1).await;

        // The initial member now finds a cluster. An impostor in its place changes nothing.
        cluster.wipe(0).await;
        std::fs::write(cluster.home().join("other"), "another cluster's secret").unwrap();
        cluster.start_with(0, &["--cluster-secret-file=other"]);
        until(async || {
            let leader = cluster.leader().await;
            let log = cluster.process(leader).log();
            log.lines().any(|line| line.contains("m1: ") && line.contains("secret")).then_some(())
        })
        .await;
        let listed = until(async || cluster.client(1).member_list().await.ok()).await.members;
        assert!(listed.iter().any(|member| member.id == first["m1"]));
        cluster.kill(0).await;
        cluster.start(0);
        let second = settled(&cluster, 3).await;
        assert_ne!(second["m1"], first["m1"]);
        assert_eq!((second["m2"], second["m3"]), (first["m2"], first["m3"]));
        writers.assert_nothing_is_lost(&cluster, 0).await;

        until(async || {
            let _ = cluster.client(0).member_remove(second["m3"]).await;
            let listed = cluster.client(0).member_list().await.ok()?.members;
            listed.iter().all(|member| member.id != second["m3"]).then_some(())
        })
        .await;
        assert_ne!(settled(&cluster, 3).await["m3"], second["m3"]);
        assert!(cluster.members[2].data.join("member.former").exists());
        writers.assert_nothing_is_lost(&cluster, 2).await;
    });
}

#[test]
fn the_members_follow_the_declared_size() {
    run(LIMIT, async {
        let mut cluster = Plan::joining(3).start().await;
        let three = settled(&cluster, 3).await;
        let writers = Writers::start(&cluster);
        let added = [cluster.lay_out(), cluster.lay_out()];
        cluster.declare(5);
        added.into_iter().for_each(|member| cluster.start(member));
        let five = settled(&cluster, 5).await;
        writers.assert_nothing_is_lost(&cluster, 4).await;

        // One that leaves is down, and the other leads.
        until(async || cluster.client(cluster.leader().await).move_leader(five["m4"]).await.ok())
            .await;
        cluster.kill(4).await;
        cluster.declare(3);
        assert_eq!(settled(&cluster, 3).await, three);
        assert!(cluster.process(3).ended().await.success());

        // Both return with the disks of removed members, as the pods of a StatefulSet do.
        cluster.declare(5);
        added.into_iter().for_each(|member| cluster.start(member));
        let again = settled(&cluster, 5).await;
        assert!(again["m4"] != five["m4"] && again["m5"] != five["m5"]);
        writers.assert_nothing_is_lost(&cluster, 4).await;
    });
}

#[test]
fn without_a_majority_the_servers_wait_until_an_operator_forces_a_new_cluster() {
    run(LIMIT, async {
        let mut cluster = Plan::joining(3).start().await;
        settled(&cluster, 3).await;
        until(async || cluster.client(2).put_key("a", "1").await.ok()).await;
        assert!(cluster.terminate(2).await.success());
        for member in [0, 1] {
            cluster.wipe(member).await;
        }
        for member in [0, 1] {
            cluster.start(member);
        }
        waits_because(&cluster, 0, "m3 may hold data").await;
        cluster.start(2);
        waits_because(&cluster, 0, "has lost its majority").await;
        cluster.process(1).logged("--force-new-cluster").await;
        cluster.process(2).logged("has lost its majority").await;
        assert_eq!(cluster.metric(2, "jangada_majority_lost").await, Some(1));

        // As in a StatefulSet, where all get the flag, some of them only after they have joined.
        let mut ids = Vec::new();
        for member in [2, 1, 0] {
            assert!(cluster.terminate(member).await.success());
            cluster.start_with(member, &["--force-new-cluster-on=m3"]);
            ids.push(settled(&cluster, 3).await);
        }
        assert!(ids.iter().all(|later| *later == ids[0]));
        let forced = r#"jangada_cluster_events_total{event="forced_recovery"}"#;
        assert_eq!(
            [cluster.metric(2, forced).await, cluster.metric(1, forced).await],
            [Some(1), Some(0)]
        );
        let read = until(async || cluster.client(0).get_key("a").await.ok()).await;
        assert_eq!(read.as_deref(), Some("1"));
    });
}

#[test]
fn a_volume_from_before_the_cluster_grew_is_set_aside_and_takes_no_write() {
    run(LIMIT, async {
        let mut cluster = Plan::joining(1).flag("audit-log", "stdout").start().await;
        let first = settled(&cluster, 1).await["m1"];
        assert!(cluster.terminate(0).await.success());
        let (data, image) = (cluster.members[0].data.clone(), cluster.home().join("image"));
        copy(&data, &image);
        let added = [cluster.lay_out(), cluster.lay_out()];
        cluster.declare(3);
        [0].into_iter().chain(added).for_each(|member| cluster.start(member));
        settled(&cluster, 3).await;
        let writers = Writers::start(&cluster);
        writers.assert_nothing_is_lost(&cluster, 1).await;

        cluster.wipe(0).await;
        copy(&image, &data);
        cluster.start(0);
        cluster.process(0).logged(r#""action":"cluster_event","event":"set_aside""#).await;
        assert_ne!(settled(&cluster, 3).await["m1"], first);
        assert!(data.join("member.former").exists());
        writers.assert_nothing_is_lost(&cluster, 0).await;
    });
}

#[test]
fn a_removed_member_that_has_gone_on_alone_reports_the_other_history() {
    run(LIMIT, async {
        let mut cluster = Plan::joining(1).start().await;
        let first = settled(&cluster, 1).await["m1"];
        assert!(cluster.terminate(0).await.success());
        let (data, image) = (cluster.members[0].data.clone(), cluster.home().join("image"));
        copy(&data, &image);
        let added = [cluster.lay_out(), cluster.lay_out()];
        cluster.declare(3);
        [0].into_iter().chain(added).for_each(|member| cluster.start(member));
        settled(&cluster, 3).await;
        cluster.wipe(0).await;
        cluster.start(0);
        assert_ne!(settled(&cluster, 3).await["m1"], first);

        for member in added {
            assert!(cluster.terminate(member).await.success());
        }
        cluster.wipe(0).await;
        copy(&image, &data);
        cluster.start(0);
        until(async || cluster.client(0).put_key("alone", "1").await.ok()).await;
        added.into_iter().for_each(|member| cluster.start(member));
        cluster.process(0).logged("split brain detected").await;
        until(async || data.join("member.former").exists().then_some(())).await;
    });
}

#[test]
fn a_server_with_the_data_of_another_cluster_keeps_it_and_both_sides_say_so() {
    run(LIMIT, async {
        let mut other = Plan::joining(1).start().await;
        until(async || other.client(0).put_key("foreign", "1").await.ok()).await;
        assert!(other.terminate(0).await.success());
        let mut cluster = Plan::joining(3).start().await;
        settled(&cluster, 3).await;
        cluster.wipe(0).await;
        let data = cluster.members[0].data.clone();
        copy(&other.members[0].data, &data);
        cluster.start(0);
        waits_because(&cluster, 0, "split brain:").await;
        for member in [0, 1] {
            let seen = async || cluster.metric(member, "jangada_other_clusters_seen").await;
            until(async || seen().await.filter(|servers| *servers == 1)).await;
        }
        assert_eq!(cluster.metric(0, "etcd_server_has_leader").await, Some(0));
        until(async || cluster.client(1).put_key("a", "1").await.ok()).await;
        assert!(data.join("member").exists() && !data.join("member.former").exists());

        cluster.wipe(0).await;
        cluster.start(0);
        settled(&cluster, 3).await;
    });
}

#[test]
fn flags_that_cannot_work_are_refused_with_the_reason() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).prepare();
        std::fs::write(cluster.home().join("short"), "1234").unwrap();
        let auto = "--initial-cluster-state=auto";
        for (flags, reason) in [
            (&[auto][..], "must prove who it is"),
            (&[auto, "--cluster-secret-file=short"], "fewer than 16 bytes"),
            (&[auto, "--cluster-secret-file=missing"], "cannot be read"),
            (&["--restore-from=backups/"], "needs --initial-cluster-state auto"),
            (&["--backup-keep=3"], "no backups without --backup-url"),
            (&["--backup-url=ftp://host/"], "s3://BUCKET"),
        ] {
            let mut command = cluster.command(0);
            command.args(flags);
            assert_says(&refused(&cluster, command).await, &[reason]);
            assert!(!cluster.members[0].data.join("member").exists(), "{flags:?}");
        }
    });
}

#[test]
fn a_cluster_with_a_password_for_root_never_serves_without_authentication() {
    run(LIMIT, async {
        let plan = Plan::joining(2).flag("root-password-file", "password").flag("bcrypt-cost", 4);
        let mut cluster = plan.prepare();
        assert_says(&refused(&cluster, cluster.command(0)).await, &["root-password-file"]);
        std::fs::write(cluster.home().join("password"), "x\n").unwrap();
        for member in 0..2 {
            cluster.start(member);
        }
        cluster.init().await;
        for is_first in [true, false] {
            until(async || {
                let refusal = cluster.client(0).put_key("a", "1").await.expect_err("it is closed");
                refusal.message().contains("user name is empty").then_some(())
            })
            .await;
            let token = users::login(&cluster, 0).await;
            if is_first {
                users::disable(&cluster, 0, &token).await.expect("it is root's token");
                assert!(cluster.terminate(0).await.success());
                cluster.start(0);
            }
        }
    });
}
