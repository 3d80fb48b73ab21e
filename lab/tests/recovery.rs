//! The loss of a quorum or of one member, and the histories that a recovery begins.

use std::time::Duration;

use crate::backups::{continuous, header, put_and_back_up, start};
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::{run, until};

const LIMIT: Duration = Duration::from_secs(300);

#[track_caller]
fn assert_refuses(cluster: &Cluster, line: &str, reason: &str) {
    let refusal = cluster.output(line).expect_err("it is refused");
    assert!(refusal.contains(reason), "{refusal}");
}

async fn has_key(cluster: &Cluster, member: usize, key: &str) -> bool {
    until(async || cluster.client(member).get_key(key).await.ok()).await.is_some()
}

#[test]
fn a_survivor_behind_its_backups_is_not_forced_but_recovered_from_them() {
    run(LIMIT, async {
        let mut cluster = start(continuous(Plan::new(Program::Jangada, 3))).await;
        put_and_back_up(&cluster, 0, "early").await;
        assert_refuses(&cluster, "recover", "has a leader");
        cluster.terminate(0).await;
        let seen = put_and_back_up(&cluster, 1, "late").await;
        cluster.wipe(1).await;
        assert_refuses(&cluster, "recover --data-dir m1.data --lost m2,m3", "m3 answers at");
        cluster.wipe(2).await;

        cluster.start_with(0, &["--force-new-cluster"]);
        assert!(!cluster.process(0).ended().await.success());
        cluster.process(0).logged("are newer than this member's log").await;
        let shown = cluster.output("recover --data-dir m1.data").unwrap();
        assert!(shown.contains("The backups are newer than m1"), "{shown}");
        assert_refuses(&cluster, "recover --data-dir m1.data --lost m2", "must also name m3");
        std::fs::create_dir(cluster.home().join("empty")).unwrap();
        for wrong in ["missing", "empty"] {
            let line = format!("recover --data-dir m1.data --lost m2,m3 --backup-url {wrong}");
            assert_refuses(&cluster, &line, "--ignore-backups");
        }
        cluster.start_with(0, &["--force-new-cluster", "--backup-url=empty"]);
        assert!(!cluster.process(0).ended().await.success());

        cluster.output("recover --data-dir m1.data --lost m2,m3").unwrap();
        assert!(cluster.members[0].data.join("member.former").exists());
        assert_refuses(&cluster, "recover --data-dir m1.data", "has just been restored");
        cluster.start(0);
        assert!(has_key(&cluster, 0, "late").await);
        cluster.join(1, 0, false).await;
        assert!(put_and_back_up(&cluster, 1, "later").await > seen);
    });
}

#[test]
fn the_newest_survivor_continues_alone_unless_the_survivors_are_a_majority() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 5).start().await;
        until(async || cluster.client(0).put_key("early", "1").await.ok()).await;
        cluster.terminate(0).await;
        until(async || cluster.client(1).put_key("late", "1").await.ok()).await;
        for member in 1..5 {
            cluster.kill(member).await;
        }

        let two = "recover --data-dir m1.data --data-dir m2.data";
        assert_refuses(&cluster, &format!("{two} --data-dir m3.data"), "are a majority");
        let done = cluster.output(&format!("{two} --lost m3,m4,m5")).unwrap();
        assert!(done.contains("m2 is now the only member"), "{done}");
        cluster.start(1);
        assert!(has_key(&cluster, 1, "late").await);
    });
}

#[test]
fn a_second_restore_of_one_file_gives_out_no_revision_or_term_of_the_first() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.client(0).put_key("balance", "100").await.unwrap();
        cluster.output("snapshot save backup.db").unwrap();
        let mut last = header(&cluster).await;
        // Without its flags, the member is restored with another peer URL than it starts with.
        let own = cluster.restore_flags(0).join(" ");
        for flags in [&own, &own, "--data-dir m1.data", "--data-dir m1.data"] {
            cluster.wipe(0).await;
            cluster.output(&format!("snapshot restore backup.db {flags}")).unwrap();
            cluster.start_all().await;
            let first = cluster.client(0).put_key("balance", "90").await.unwrap();
            let shown = header(&cluster).await;
            assert!(first > last.revision && shown.raft_term > last.raft_term, "{shown:?}");
            last = shown;
        }
    });
}

/// Patroni takes a member for stale if it shows a lower term with the same cluster ID.
#[test]
fn the_term_never_falls_under_one_cluster_id_when_a_forced_cluster_is_abandoned() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        for member in 0..3 {
            cluster.kill(member).await;
        }
        cluster.start_with(0, &["--force-new-cluster"]);
        cluster.ready(0).await;
        let forced = header(&cluster).await;
        cluster.kill(0).await;

        (1..3).for_each(|member| cluster.start(member));
        cluster.ready(1).await;
        let old = cluster.client(1).status().await.unwrap().header.unwrap();
        assert!(old.raft_term < forced.raft_term && old.cluster_id != forced.cluster_id);
    });
}

#[test]
fn a_member_is_replaced_by_one_command_right_after_the_start() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        cluster.client(0).put_key("key", "1").await.unwrap();
        let old = cluster.id(2).await;
        cluster.wipe(2).await;
        assert_refuses(&cluster, "member replace m3 --peer-urls nowhere", "write each as");

        let printed = until(async || cluster.output("member replace m3").ok()).await;
        let initial = printed.lines().find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER="));
        cluster.claim(2, initial.unwrap().trim_matches('"'));
        cluster.start(2);
        assert!(has_key(&cluster, 2, "key").await && cluster.id(2).await != old);
    });
}
