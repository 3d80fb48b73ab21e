//! A copy of a data directory is copied back over it, without emptying it first.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use jangada_etcd::proto::etcdserverpb::CompactionRequest;

use super::{LIMIT, checksums, text, value};
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::{run, until};

const ROLLED_BACK: &str = "ROLLED BACK";

const FIRST_SEGMENT: &str = "member/wal/segment-0000000000000001";

/// Copies the contents of `from` into `to`, as kubeadm does. A running member may rename a file
/// meanwhile, and the copy is then repeated.
fn copy(from: &Path, to: &Path) {
    let mut command = Command::new("cp");
    command.arg("-r").arg(from.join(".")).arg(to);
    let is_new = !to.exists();
    while !command.status().expect("cp starts").success() {
        assert!(is_new, "a stopped member's files can be copied");
        fs::remove_dir_all(to).expect("it was begun");
    }
}

fn back_up(cluster: &Cluster, member: usize) -> PathBuf {
    let backup = cluster.home().join("backup");
    copy(&cluster.members[member].data, &backup);
    backup
}

fn large(text: &str) -> String {
    text.repeat(200_000 / text.len())
}

async fn put(cluster: &Cluster, member: usize, key: &str, value: &str) -> i64 {
    until(async || cluster.client(member).put_key(key, value).await.ok()).await
}

async fn restart(cluster: &mut Cluster, member: usize) {
    cluster.terminate(member).await;
    cluster.start(member);
    cluster.ready(member).await;
}

/// Begins segments of the log and the value log, and removes the first ones.
async fn outgrow_the_copy(cluster: &Cluster, member: usize) {
    let mut revision = 0;
    for _ in 0..60 {
        revision = put(cluster, member, "key", &large("later")).await;
    }
    let mut client = cluster.client(member);
    client.compact(CompactionRequest { revision, physical: true }).await.expect("it serves");
    client.defragment().await.expect("the disk has room");
    until(async || {
        put(cluster, member, "key", &large("later")).await;
        (!cluster.members[member].data.join(FIRST_SEGMENT).exists()).then_some(())
    })
    .await;
}

/// A member whose log is purged early, with one key.
async fn sole_member() -> Cluster {
    let cluster = Plan::new(Program::Jangada, 1).flag("snapshot-catchup-bytes", 1).start().await;
    put(&cluster, 0, "key", &large("copied")).await;
    cluster
}

/// Starts the member, and returns what it says until it serves or ends.
async fn start(cluster: &mut Cluster, member: usize) -> String {
    let before = cluster.process(member).log().len();
    cluster.start(member);
    until(async || {
        let has_ended = cluster.process(member).status().is_some();
        let said = cluster.process(member).log()[before..].to_owned();
        (has_ended || said.contains("ready to serve client requests")).then_some(said)
    })
    .await
}

#[test]
fn a_sole_member_serves_the_copy_and_sets_the_newer_files_aside() {
    for (is_running, is_outgrown) in [(false, false), (false, true), (true, false), (true, true)] {
        run(LIMIT, async {
            let mut cluster = sole_member().await;
            let data = cluster.members[0].data.clone();
            if !is_running {
                cluster.terminate(0).await;
            }
            let backup = back_up(&cluster, 0);
            if !is_running {
                cluster.start_all().await;
            }
            // The second rollback sets files of the same names aside.
            for aside in ["member/wal/set-aside-1", "member/wal/set-aside-2"] {
                let lost = put(&cluster, 0, "later", &large("later")).await;
                match is_outgrown {
                    true => outgrow_the_copy(&cluster, 0).await,
                    false => restart(&mut cluster, 0).await,
                }
                cluster.kill(0).await;
                let mut newer = checksums(&data.join("member/wal"));
                newer.retain(|path, _| {
                    let inner = path.strip_prefix(&data).expect("it is inside");
                    text(path).contains("/wal/segment-") && !backup.join(inner).exists()
                });
                copy(&backup, &data);
                let said = start(&mut cluster, 0).await;
                assert!(said.contains(ROLLED_BACK) && said.contains(aside), "{said}");
                assert!(!said.contains("corrupt"), "{said}");
                let kept = checksums(&data.join(aside));
                assert!(!newer.is_empty());
                assert!(newer.values().all(|sum| kept.values().any(|kept| kept == sum)));
                assert!(value(&cluster, 0, "key").await == Some(large("copied")));
                assert!(value(&cluster, 0, "later").await.is_none());
                assert!(put(&cluster, 0, "next", "kept").await > lost, "a revision is used twice");
                cluster.kill(0).await;
                assert!(!start(&mut cluster, 0).await.contains(ROLLED_BACK));
                assert_eq!(value(&cluster, 0, "next").await.as_deref(), Some("kept"));
            }
            assert!(!is_outgrown || !checksums(&data.join("member/snap/set-aside-1")).is_empty());
        });
    }
}

#[test]
fn a_copy_that_replaces_every_segment_is_served_with_a_warning() {
    run(LIMIT, async {
        let mut cluster = sole_member().await;
        let backup = back_up(&cluster, 0);
        put(&cluster, 0, "later", "").await;
        cluster.terminate(0).await;
        copy(&backup, &cluster.members[0].data);
        let said = start(&mut cluster, 0).await;
        assert!(said.contains("an older copy of the data directory was copied over it"), "{said}");
        assert_eq!(value(&cluster, 0, "later").await, None);
    });
}

/// As when `rsync` moves a directory in two passes, without `--delete`.
#[test]
fn a_newer_copy_over_an_older_one_loses_no_write() {
    run(LIMIT, async {
        let mut cluster = sole_member().await;
        let moved = back_up(&cluster, 0);
        restart(&mut cluster, 0).await;
        put(&cluster, 0, "later", "kept").await;
        cluster.kill(0).await;
        copy(&cluster.members[0].data, &moved);
        cluster.members[0].data = moved;
        assert!(!start(&mut cluster, 0).await.contains(ROLLED_BACK));
        assert_eq!(value(&cluster, 0, "later").await.as_deref(), Some("kept"));
    });
}

#[test]
fn a_segment_that_has_lost_its_end_is_corruption_and_no_rollback() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        let (data, backup) = (cluster.members[0].data.clone(), back_up(&cluster, 0));
        for _ in 0..3 {
            put(&cluster, 0, "later", "kept").await;
        }
        restart(&mut cluster, 0).await;
        cluster.kill(0).await;
        // The disk has lost the writes to the store and to the first segment.
        for name in ["member/snap/db", FIRST_SEGMENT] {
            fs::copy(backup.join(name), data.join(name)).expect("the copy has it");
        }
        let said = start(&mut cluster, 0).await;
        assert!(said.contains("the log is corrupt") && !said.contains(ROLLED_BACK), "{said}");
    });
}

#[test]
fn a_partial_copy_is_refused_with_a_command_that_works() {
    run(LIMIT, async {
        let mut cluster = sole_member().await;
        let (data, backup) = (cluster.members[0].data.clone(), back_up(&cluster, 0));
        restart(&mut cluster, 0).await;
        put(&cluster, 0, "later", "").await;
        cluster.terminate(0).await;
        copy(&backup.join("member/wal"), &data.join("member/wal"));
        let before = checksums(&data.join("member/wal"));
        let said = start(&mut cluster, 0).await;
        assert!(said.contains("the store is newer than the copy's log"), "{said}");
        assert_eq!(checksums(&data.join("member/wal")), before);
        let (_, command) = said.trim_end().rsplit_once("run: ").expect("it names a command");
        assert!(Command::new("sh").args(["-c", command]).status().expect("sh runs").success());
        cluster.start_all().await;
        assert!(value(&cluster, 0, "key").await == Some(large("copied")));
    });
}

#[test]
fn a_copy_with_a_corrupt_store_is_rebuilt_from_a_complete_log_and_otherwise_refused() {
    for is_purged in [false, true] {
        run(LIMIT, async {
            let mut cluster = sole_member().await;
            if is_purged {
                outgrow_the_copy(&cluster, 0).await;
                // The next start begins a segment only if the last one has several batches.
                put(&cluster, 0, "small", "").await;
            }
            cluster.terminate(0).await;
            let backup = back_up(&cluster, 0);
            // A copy may read the values before a commit, and the store's file after it.
            for segment in checksums(&backup.join("member/snap/values")).keys() {
                fs::write(segment, []).expect("it exists");
            }
            cluster.start_all().await;
            cluster.terminate(0).await;
            copy(&backup, &cluster.members[0].data);
            let said = start(&mut cluster, 0).await;
            assert_eq!(said.contains("run: jangada snapshot restore"), is_purged, "{said}");
            assert!(is_purged || value(&cluster, 0, "key").await == Some(large("copied")));
        });
    }
}

/// The copy says that the member is alone. If it believed that, there would be two leaders.
#[test]
fn a_member_that_has_gained_peers_since_the_copy_keeps_its_newer_log() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.terminate(0).await;
        let backup = back_up(&cluster, 0);
        cluster.start_all().await;
        let joiner = cluster.lay_out();
        cluster.join(joiner, 0, false).await;
        cluster.ready(joiner).await;
        put(&cluster, joiner, "later", "kept").await;
        for member in [joiner, 0] {
            cluster.kill(member).await;
        }
        copy(&backup, &cluster.members[0].data);
        cluster.start(0);
        cluster.process(0).logged("keeps its newer log").await;
        cluster.start(joiner);
        assert_eq!(value(&cluster, 0, "later").await.as_deref(), Some("kept"));
    });
}

/// The copy does not know that the flag has acted. Acting again would drop the later member.
#[test]
fn a_copy_from_before_a_forced_start_does_not_force_again() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.terminate(0).await;
        let backup = back_up(&cluster, 0);
        cluster.start_with(0, &["--force-new-cluster"]);
        cluster.ready(0).await;
        let joiner = cluster.lay_out();
        cluster.join(joiner, 0, false).await;
        cluster.ready(joiner).await;
        put(&cluster, joiner, "later", "kept").await;
        for member in [joiner, 0] {
            cluster.kill(member).await;
        }
        copy(&backup, &cluster.members[0].data);
        cluster.start_with(0, &["--force-new-cluster"]);
        cluster.process(0).logged("--force-new-cluster is ignored").await;
        cluster.start(joiner);
        assert_eq!(value(&cluster, joiner, "later").await.as_deref(), Some("kept"));
    });
}

#[test]
fn a_failed_start_without_the_flag_does_not_arm_a_leftover_force_new_cluster() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.terminate(0).await;
        cluster.start_with(0, &["--force-new-cluster"]);
        cluster.ready(0).await;
        let before = put(&cluster, 0, "key", "before").await;
        cluster.terminate(0).await;

        let empty = cluster.home().join("empty.pem");
        std::fs::write(&empty, "").unwrap();
        let empty = empty.to_str().unwrap();
        let https = "--listen-client-urls=https://127.0.0.1:1";
        cluster.start_with(0, &[https, "--cert-file", empty, "--key-file", empty]);
        assert!(!cluster.process(0).ended().await.success());
        assert!(cluster.process(0).log().contains("does not hold certificates"));

        cluster.start_with(0, &["--force-new-cluster"]);
        cluster.ready(0).await;
        // Forcing would raise the revision by a billion.
        assert_eq!(put(&cluster, 0, "key", "after").await, before + 1);
    });
}

#[test]
fn a_member_of_three_returns_to_the_state_of_its_peers() {
    for is_outgrown in [false, true] {
        run(LIMIT, async {
            let plan = Plan::new(Program::Jangada, 3).flag("snapshot-catchup-bytes", 1);
            let mut cluster = plan.start().await;
            put(&cluster, 2, "key", "copied").await;
            cluster.client(2).defragment().await.expect("the disk has room");
            let backup = back_up(&cluster, 2);
            put(&cluster, 2, "key", "overwritten by the copy").await;
            // It exceeds the first segment.
            put(&cluster, 2, "key", &large("later").repeat(6)).await;
            if is_outgrown {
                outgrow_the_copy(&cluster, 2).await;
            }
            put(&cluster, 2, "key", "later").await;
            cluster.terminate(2).await;
            copy(&backup, &cluster.members[2].data);
            let said = start(&mut cluster, 2).await;
            assert!(said.contains("keeps its newer log") && !said.contains(ROLLED_BACK), "{said}");
            cluster.ready(2).await;
            assert_eq!(value(&cluster, 2, "key").await.as_deref(), Some("later"));
        });
    }
}

#[test]
fn a_member_whose_log_ends_before_its_last_shutdown_recovers_without_a_peers_report() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        put(&cluster, 2, "key", "copied").await;
        cluster.client(2).defragment().await.expect("the disk has room");
        let backup = back_up(&cluster, 2);
        put(&cluster, 2, "key", "later").await;
        for member in [2, 1, 0] {
            cluster.terminate(member).await;
        }
        copy(&backup, &cluster.members[2].data);
        cluster.start(2);
        cluster
            .process(2)
            .logged("older copy of the data directory; this member does not vote")
            .await;
        [0, 1].into_iter().for_each(|member| cluster.start(member));
        cluster.process(2).logged("has recovered, and votes again").await;
        assert_eq!(value(&cluster, 2, "key").await.as_deref(), Some("later"));
    });
}

#[test]
fn a_majority_that_keeps_its_newer_logs_elects_a_leader_and_loses_nothing() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let backups = [0, 1].map(|member| cluster.home().join(format!("backup-{member}")));
        for member in 0..3 {
            cluster.terminate(member).await;
        }
        (0..2).for_each(|member| copy(&cluster.members[member].data, &backups[member]));
        cluster.start_all().await;
        cluster.terminate(2).await;
        put(&cluster, 0, "key", "only the two have it").await;
        for (member, backup) in backups.iter().enumerate() {
            cluster.terminate(member).await;
            copy(backup, &cluster.members[member].data);
        }
        cluster.start_all().await;
        assert_eq!(value(&cluster, 2, "key").await.as_deref(), Some("only the two have it"));
    });
}
