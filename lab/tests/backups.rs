//! Scheduled backups to a directory, and clusters that start from them. `lab/suites/object-store`
//! has those with an object store and encryption.

use std::path::Path;
use std::process::Output;
use std::time::Duration;

use jangada_etcd::proto::etcdserverpb::ResponseHeader;
use serde_json::Value;

use crate::joining::settled;
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::{run, until};

const LIMIT: Duration = Duration::from_secs(300);

/// The backups' directory, relative to the cluster's.
const DIRECTORY: &str = "backups";

fn scheduled(plan: Plan) -> Plan {
    let plan = plan.flag("backup-url", DIRECTORY).flag("backup-interval", "1s");
    plan.flag("backup-keep", 2).flag("backup-keep-daily", 0)
}

/// With incremental backups in each second.
pub(crate) fn continuous(plan: Plan) -> Plan {
    let plan = plan.flag("backup-url", DIRECTORY).flag("backup-continuous", true);
    plan.flag("backup-continuous-interval", "1s")
}

pub(crate) async fn start(plan: Plan) -> Cluster {
    let mut cluster = plan.prepare();
    std::fs::create_dir(cluster.home().join(DIRECTORY)).unwrap();
    cluster.begin().await;
    cluster
}

fn jangada(cluster: &Cluster, words: &[&str]) -> Output {
    cluster.jangada(0, words).output().expect("the program runs")
}

fn url_of(directory: &Path) -> String {
    format!("file://{}/", directory.display())
}

/// The full backups, oldest first.
fn backups(cluster: &Cluster) -> Vec<Value> {
    let listed = jangada(cluster, &["snapshot", "list", DIRECTORY, "-o", "json"]);
    let all: Vec<Value> = serde_json::from_slice(&listed.stdout).expect("it prints a list");
    all.into_iter().filter(|backup| backup["state"] != "incomplete").collect()
}

pub(crate) async fn header(cluster: &Cluster) -> ResponseHeader {
    until(async || cluster.client(0).status().await.ok()?.header).await
}

/// Writes a key, and waits until a backup holds it. Returns its revision.
pub(crate) async fn put_and_back_up(cluster: &Cluster, member: usize, key: &str) -> i64 {
    let revision = until(async || cluster.client(member).put_key(key, "1").await.ok()).await;
    until(async || {
        backups(cluster).pop().filter(|backup| backup["last_revision"].as_i64() >= Some(revision))
    })
    .await;
    revision
}

#[test]
fn backups_are_taken_by_each_leader_pruned_and_never_put_into_another_directory() {
    run(LIMIT, async {
        let mut cluster = start(scheduled(Plan::new(Program::Jangada, 3))).await;
        let directory = cluster.home().join(DIRECTORY);
        put_and_back_up(&cluster, 0, "a").await;
        let oldest = backups(&cluster).remove(0);
        let save = ["snapshot", "save", &url_of(&directory), "--endpoints", &cluster.endpoints()];
        until(async || jangada(&cluster, &save).status.success().then_some(())).await;

        let leader = cluster.leader().await;
        cluster.kill(leader).await;
        let survivor = (leader + 1) % 3;
        for key in ["b", "c", "d"] {
            put_and_back_up(&cluster, survivor, key).await;
        }
        let kept = until(async || Some(backups(&cluster)).filter(|kept| kept.len() == 3)).await;
        assert!(!kept.contains(&oldest));
        assert_eq!(kept[0]["manual"], true, "what an operator has saved stays");

        // The directory is missing, and then empty, until the operator accepts it with a backup.
        std::fs::rename(&directory, directory.with_extension("unmounted")).unwrap();
        cluster.process(survivor).logged("mount it").await;
        std::fs::create_dir(&directory).expect("no member has created it");
        let raised = async |name| cluster.metric(survivor, name).await.filter(|value| *value > 0);
        until(async || raised("jangada_backup_wrong_directory").await).await;
        assert!(raised("jangada_backup_failures_total").await.is_some());
        assert!(raised("jangada_backup_size_bytes").await.is_some());
        assert_eq!(backups(&cluster), [] as [Value; 0]);
        until(async || jangada(&cluster, &save).status.success().then_some(())).await;
        put_and_back_up(&cluster, survivor, "e").await;

        for member in 0..3 {
            cluster.kill(member).await;
        }
        let restore = ["snapshot", "restore", &url_of(&directory), "--data-dir", "restored"];
        let restored = jangada(&cluster, &restore);
        assert!(restored.status.success(), "{restored:?}");
        let copy = Plan::new(Program::Jangada, 1).folder(0, &cluster.home().join("restored"));
        let copy = copy.start().await;
        assert_eq!(copy.client(0).get_key("e").await.unwrap().as_deref(), Some("1"));
    });
}

async fn lose_all_disks(cluster: &mut Cluster) {
    for member in 0..cluster.members.len() {
        cluster.wipe(member).await;
    }
}

#[test]
fn a_cluster_that_has_lost_all_disks_starts_from_its_newest_backup_with_new_revisions() {
    run(LIMIT, async {
        let mut cluster = start(scheduled(Plan::joining(3)).flag("restore-from", DIRECTORY)).await;
        put_and_back_up(&cluster, 0, "saved").await;
        let mut seen = vec![header(&cluster).await];
        lose_all_disks(&mut cluster).await;
        let urls =
            |cluster: &Cluster| Vec::from_iter(backups(cluster).iter().map(|it| it["url"].clone()));
        let originals = urls(&cluster);

        // Twice from the same backup. Only the second cluster reaches the directory with its own.
        for url in ["--backup-url=missing", "--backup-url=backups"] {
            (0..3).for_each(|member| cluster.start_with(member, &[url]));
            settled(&cluster, 3).await;
            let mut client = cluster.client(2);
            assert!(until(async || client.get_key("saved").await.ok()).await.is_some());
            assert!(until(async || client.get_key("unsaved").await.ok()).await.is_none());
            let first = header(&cluster).await;
            for earlier in &seen {
                assert!(
                    first.cluster_id != earlier.cluster_id && first.revision > earlier.revision
                );
            }
            let revision = until(async || client.put_key("unsaved", "1").await.ok()).await;
            seen.push(ResponseHeader { revision, ..first });
            if url.ends_with("missing") {
                lose_all_disks(&mut cluster).await;
            }
        }
        for key in ["a", "b", "c"] {
            put_and_back_up(&cluster, 0, key).await;
        }
        assert!(urls(&cluster).starts_with(&originals), "no cluster prunes another's backups");
    });
}

#[test]
fn continuous_backups_outlast_their_leader_and_undo_a_write_only_once() {
    run(LIMIT, async {
        let mut cluster = start(continuous(Plan::joining(3)).flag("restore-from", DIRECTORY)).await;
        settled(&cluster, 3).await;
        put_and_back_up(&cluster, 0, "first").await;
        // The quota is only in an incremental backup.
        assert!(jangada(&cluster, &["quota", "set", "ke", "--keys=1"]).status.success());
        put_and_back_up(&cluster, 0, "second").await;
        let leader = cluster.leader().await;
        cluster.kill(leader).await;
        let survivor = (leader + 1) % 3;
        let wanted = until(async || cluster.client(survivor).put_key("kept", "1").await.ok()).await;
        let last = put_and_back_up(&cluster, survivor, "undone").await;
        assert_eq!(backups(&cluster).len(), 1, "the rest is incremental backups");

        let moment = format!("--restore-to={wanted}");
        lose_all_disks(&mut cluster).await;
        (0..3).for_each(|member| cluster.start_with(member, &[&moment]));
        settled(&cluster, 3).await;
        for (key, exists) in [("first", true), ("kept", true), ("undone", false)] {
            let value = until(async || cluster.client(0).get_key(key).await.ok()).await;
            assert_eq!(value.is_some(), exists, "{key}");
        }
        let refused = jangada(&cluster, &["put", "key", "1"]);
        assert!(String::from_utf8_lossy(&refused.stderr).contains(r#"prefix "ke" is exceeded"#));
        assert_eq!(
            jangada(&cluster, &["quota", "list", "-o", "simple"]).stdout,
            b"ke 53 0 none 1 1\n"
        );
        assert!(put_and_back_up(&cluster, 0, "later").await > last);

        lose_all_disks(&mut cluster).await;
        (0..3).for_each(|member| cluster.start_with(member, &[&moment]));
        cluster.process(0).logged("was restored from this timeline or moment before").await;
    });
}

#[test]
fn a_damaged_backup_bootstraps_no_cluster_and_a_standby_keeps_its_revisions() {
    run(LIMIT, async {
        let mut source = start(scheduled(Plan::new(Program::Jangada, 1))).await;
        let revision = put_and_back_up(&source, 0, "a").await;
        source.kill(0).await;
        let url = backups(&source).pop().expect("there is one")["url"].as_str().unwrap().to_owned();
        let file = url.strip_prefix("file://").expect("it is a file");
        let whole = std::fs::read(file).unwrap();
        std::fs::write(file, &whole[..whole.len() / 2]).unwrap();

        let plan = Plan::joining(1).flag("restore-from", &url).flag("restore-standby", true);
        let mut standby = plan.prepare();
        standby.start(0);
        standby.process(0).logged("cannot start from --restore-from").await;
        assert!(standby.client(0).get_key("a").await.is_err());
        standby.kill(0).await;

        std::fs::write(file, whole).unwrap();
        standby.start(0);
        assert_eq!(header(&standby).await.revision, revision);
        let refusal = standby.client(0).put_key("b", "1").await.expect_err("it is a standby");
        assert!(refusal.message().contains("standby"), "{refusal}");
    });
}

#[test]
fn a_directory_that_is_missing_mistyped_or_without_manifests_bootstraps_no_empty_cluster() {
    run(LIMIT, async {
        let mut cluster = scheduled(Plan::joining(1)).prepare();
        let home = cluster.home().to_owned();
        let mut assert_waits = async |directory: &str, reason: &str| {
            cluster.start_with(0, &[&format!("--restore-from={directory}")]);
            cluster.process(0).logged(reason).await;
            assert!(cluster.terminate(0).await.success());
            assert!(!cluster.members[0].data.join("member").exists());
        };
        assert_waits(DIRECTORY, "mount it").await;
        std::fs::create_dir(home.join("typo")).unwrap();
        assert_waits("typo", "has no backup").await;
        std::fs::create_dir(home.join(DIRECTORY)).unwrap();
        let foreign = "20260101T000000.000Z-r1-t0000000000000000-manual.db";
        std::fs::write(home.join(DIRECTORY).join(foreign), "").unwrap();
        assert_waits(DIRECTORY, "not written with this key").await;
    });
}

#[test]
fn restores_and_forced_recoveries_in_quick_succession_use_no_revision_twice() {
    run(LIMIT, async {
        let mut cluster = start(scheduled(Plan::joining(1)).flag("restore-from", DIRECTORY)).await;
        put_and_back_up(&cluster, 0, "a").await;
        lose_all_disks(&mut cluster).await;
        cluster.start(0);
        let mut last = put_and_back_up(&cluster, 0, "b").await;

        // None of these clusters reaches the directory with a backup of its own.
        for is_forced in [false, false, true, false] {
            if is_forced {
                cluster.kill(0).await;
                cluster.start_with(
                    0,
                    &["--backup-url=missing", "--force-new-cluster", "--ignore-backups"],
                );
            } else {
                lose_all_disks(&mut cluster).await;
                cluster.start_with(0, &["--backup-url=missing"]);
            }
            let revision = until(async || cluster.client(0).put_key("c", "1").await.ok()).await;
            assert!(revision > last, "{revision} follows {last}");
            last = revision;
        }
    });
}

#[test]
fn an_orderly_stop_of_all_members_uploads_the_last_changes() {
    run(LIMIT, async {
        let plan = Plan::joining(3).flag("backup-url", DIRECTORY).flag("restore-from", DIRECTORY);
        let plan = plan.flag("backup-continuous", true).flag("backup-continuous-interval", "1h");
        let mut cluster = start(plan).await;
        settled(&cluster, 3).await;
        let is_verified = async || cluster.metric(0, "jangada_backup_verified_revision").await;
        until(async || is_verified().await.filter(|revision| *revision > 0)).await;

        until(async || cluster.client(1).put_key("last", "1").await.ok()).await;
        for member in 0..3 {
            assert!(cluster.terminate(member).await.success());
        }
        lose_all_disks(&mut cluster).await;
        cluster.start_all().await;
        settled(&cluster, 3).await;
        assert!(until(async || cluster.client(0).get_key("last").await.ok()).await.is_some());
    });
}

#[test]
fn a_directory_that_only_its_writer_sees_is_reported_and_nothing_counts_as_verified() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 3).prepare();
        for member in 0..3 {
            std::fs::create_dir(cluster.home().join(format!("own{member}"))).unwrap();
            cluster.start_with(member, &[&format!("--backup-url=own{member}")]);
        }
        let sum = async |name| {
            let mut sum = 0;
            for member in 0..3 {
                sum += cluster.metric(member, name).await?;
            }
            Some(sum)
        };
        until(async || sum("jangada_backup_wrong_directory").await.filter(|sum| *sum == 2)).await;
        assert_eq!(sum("jangada_backup_verified_revision").await, Some(0));
    });
}
