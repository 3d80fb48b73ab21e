//! Scheduled backups to a directory, and clusters that start from them. `tests/chart` has those
//! with an object store and encryption.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use jangada_etcd::proto::etcdserverpb::ResponseHeader;
use serde_json::Value;

use crate::joining::settled;
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::{run, until};

const LIMIT: Duration = Duration::from_secs(300);

/// The backups' folder, relative to the cluster's.
const FOLDER: &str = "backups";

fn scheduled(plan: Plan) -> Plan {
    let plan = plan.flag("backup-url", FOLDER).flag("backup-interval", "1s");
    plan.flag("backup-keep", 2).flag("backup-keep-daily", 0)
}

fn jangada(cluster: &Cluster, words: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
    command.args(words).current_dir(cluster.home()).output().expect("the program runs")
}

fn url_of(folder: &Path) -> String {
    format!("file://{}/", folder.display())
}

/// The verified backups, oldest first.
fn backups(cluster: &Cluster) -> Vec<Value> {
    let listed = jangada(cluster, &["snapshot", "list", FOLDER, "-o", "json"]);
    if String::from_utf8_lossy(&listed.stderr).contains("does not exist") {
        return Vec::new();
    }
    let all: Vec<Value> = serde_json::from_slice(&listed.stdout).expect("it prints a list");
    all.into_iter().filter(|backup| backup["verified"] == true).collect()
}

async fn header(cluster: &Cluster) -> ResponseHeader {
    until(async || cluster.client(0).status().await.ok()?.header).await
}

/// Writes a key, and waits until a backup holds it. Returns its revision.
async fn put_and_back_up(cluster: &Cluster, member: usize, key: &str) -> i64 {
    let revision = until(async || cluster.client(member).put_key(key, "1").await.ok()).await;
    until(async || {
        backups(cluster).pop().filter(|backup| backup["revision"].as_i64() >= Some(revision))
    })
    .await;
    revision
}

#[test]
fn backups_are_taken_by_each_leader_pruned_and_retried_after_a_failure() {
    run(LIMIT, async {
        let mut cluster = scheduled(Plan::new(Program::Jangada, 3)).start().await;
        let folder = cluster.home().join(FOLDER);
        put_and_back_up(&cluster, 0, "a").await;
        let oldest = backups(&cluster).remove(0);
        let save = ["snapshot", "save", &url_of(&folder), "--endpoints", &cluster.endpoints()];
        until(async || jangada(&cluster, &save).status.success().then_some(())).await;

        // A leader continues the series once a receipt names a member that it knows.
        until(async || {
            let url =
                backups(&cluster).into_iter().rfind(|backup| backup["cluster_id"].is_u64())?;
            let file = format!("{}.sha256", url["url"].as_str()?.strip_prefix("file://")?);
            let receipt = std::fs::read_to_string(file).ok()?;
            (receipt.split_once("witnesses:")?.1.split_whitespace().count() == 3).then_some(())
        })
        .await;
        let leader = cluster.leader().await;
        cluster.kill(leader).await;
        let survivor = (leader + 1) % 3;
        for key in ["b", "c", "d"] {
            put_and_back_up(&cluster, survivor, key).await;
        }
        let kept = until(async || Some(backups(&cluster)).filter(|kept| kept.len() == 3)).await;
        assert!(!kept.contains(&oldest));
        assert_eq!(kept[0]["cluster_id"], Value::Null, "what an operator has saved stays");
        let size = cluster.metric(survivor, "jangada_backup_size_bytes").await;
        assert!(size > Some(0));

        // A file takes the folder's place. A backup may create the folder again in between.
        until(async || {
            let _ = std::fs::remove_dir_all(&folder);
            std::fs::write(&folder, "").ok()
        })
        .await;
        let failures = async || cluster.metric(survivor, "jangada_backup_failures_total").await;
        until(async || failures().await.filter(|count| *count > 0)).await;
        cluster.process(survivor).logged("cannot list, take or prune backups").await;
        std::fs::remove_file(&folder).unwrap();
        put_and_back_up(&cluster, survivor, "e").await;

        for member in 0..3 {
            cluster.kill(member).await;
        }
        let restore = ["snapshot", "restore", &url_of(&folder), "--data-dir", "restored"];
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
        let mut cluster = scheduled(Plan::joining(3)).flag("restore-from", FOLDER).prepare();
        std::fs::create_dir(cluster.home().join(FOLDER)).unwrap();
        cluster.start_all().await;
        put_and_back_up(&cluster, 0, "saved").await;
        let mut seen = vec![header(&cluster).await];
        lose_all_disks(&mut cluster).await;
        let originals = backups(&cluster);

        // Twice from the same backup. The second time, the cluster takes backups of its own.
        for interval in ["--backup-interval=1h", "--backup-interval=1s"] {
            (0..3).for_each(|member| cluster.start_with(member, &[interval]));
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
            if interval.ends_with('h') {
                lose_all_disks(&mut cluster).await;
            }
        }
        for key in ["a", "b", "c"] {
            put_and_back_up(&cluster, 0, key).await;
        }
        assert!(backups(&cluster).starts_with(&originals), "no cluster prunes another's backups");
    });
}

#[test]
fn a_damaged_backup_founds_no_cluster_and_a_standby_keeps_its_revisions() {
    run(LIMIT, async {
        let mut source = scheduled(Plan::new(Program::Jangada, 1)).start().await;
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
fn a_folder_that_is_missing_mistyped_or_without_receipts_founds_no_empty_cluster() {
    run(LIMIT, async {
        let mut cluster = scheduled(Plan::joining(1)).prepare();
        let home = cluster.home().to_owned();
        let mut assert_waits = async |folder: &str, reason: &str| {
            cluster.start_with(0, &[&format!("--restore-from={folder}")]);
            cluster.process(0).logged(reason).await;
            assert!(cluster.terminate(0).await.success());
            assert!(!cluster.members[0].data.join("member").exists());
        };
        assert_waits(FOLDER, "mount it").await;
        std::fs::create_dir(home.join("typo")).unwrap();
        assert_waits("typo", "has no backup").await;
        std::fs::create_dir(home.join(FOLDER)).unwrap();
        std::fs::write(home.join(FOLDER).join("20260101T000000.000Z-r1-manual.db"), "").unwrap();
        assert_waits(FOLDER, "has a receipt").await;
    });
}
