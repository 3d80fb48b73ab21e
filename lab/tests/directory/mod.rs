//! What operators' scripts find in a data directory, and what they do to it.

mod rollback;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::{run, third_party, until};

const LIMIT: Duration = Duration::from_secs(300);

/// What HyperShift and k0s, Gardener, and simpler scripts test for.
const SIGNS_OF_DATA: [&str; 4] = ["member/snap/db", "member/snap", "member/wal", "member"];

fn signs_of_data(data: &Path) -> [bool; 4] {
    SIGNS_OF_DATA.map(|sign| data.join(sign).exists())
}

/// Runs a command that must succeed.
fn jangada(words: &[&str]) {
    let output = Command::new(env!("CARGO_BIN_EXE_jangada-lab")).args(words).output();
    let output = output.expect("the program starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn text(path: &Path) -> &str {
    path.to_str().expect("temporary folders have plain names")
}

fn save_snapshot(cluster: &Cluster) -> PathBuf {
    let (file, endpoint) = (cluster.home().join("snapshot.db"), &cluster.members[0].client_url);
    jangada(&["snapshot", "save", text(&file), "--timeout=60s", "--endpoints", endpoint]);
    file
}

/// The checksum of each file below `folder`, except locks, which name a process.
fn checksums(folder: &Path) -> BTreeMap<PathBuf, u64> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(folder).expect("a folder can be listed") {
        let path = entry.expect("a folder can be listed").path();
        if path.is_dir() {
            found.extend(checksums(&path));
        } else if !path.ends_with("lock") {
            let mut hasher = std::hash::DefaultHasher::new();
            std::hash::Hasher::write(&mut hasher, &fs::read(&path).expect("a file can be read"));
            found.insert(path, std::hash::Hasher::finish(&hasher));
        }
    }
    found
}

async fn value(cluster: &Cluster, member: usize, key: &str) -> Option<String> {
    until(async || cluster.client(member).get_key(key).await.ok()).await
}

#[test]
fn a_member_with_data_has_etcds_paths_and_nothing_outside_member() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        let data = cluster.members[0].data.clone();
        cluster.client(0).put_key("large", &"x".repeat(5000)).await.expect("it serves");
        assert_eq!(signs_of_data(&data), [true; 4]);
        cluster.terminate(0).await;
        assert_eq!(signs_of_data(&data), [true; 4]);
        assert_eq!(fs::read_dir(&data).expect("it exists").count(), 1);
        fs::remove_dir_all(data.join("member")).expect("it exists");
        cluster.start_all().await;
        assert_eq!(value(&cluster, 0, "large").await, None);
    });
}

#[test]
fn a_server_that_fails_to_join_or_has_lost_its_disk_leaves_no_sign_of_data() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        cluster.client(0).put_key("kept", "yes").await.expect("it serves");
        let stranger = cluster.lay_out();
        let listed = [0, stranger].map(|at| &cluster.members[at]);
        let listed = listed.map(|member| format!("{}={}", member.name, member.peer_url));
        cluster.claim(stranger, &listed.join(","));
        cluster.start(stranger);
        cluster.process(stranger).logged("error validating peerURLs").await;
        assert!(!cluster.process(stranger).ended().await.success());
        assert_eq!(signs_of_data(&cluster.members[stranger].data), [false; 4]);

        // Both others must have met the member, or one would give it a term.
        for member in 0..3 {
            assert_eq!(value(&cluster, member, "kept").await.as_deref(), Some("yes"));
        }
        let id = cluster.id(2).await;
        until(async || cluster.client(cluster.leader().await).move_leader(id).await.ok()).await;
        cluster.kill(2).await;
        until(async || cluster.client(0).put_key("later", "").await.ok()).await;
        fs::remove_dir_all(cluster.members[2].data.join("member")).expect("it exists");
        cluster.start(2);
        cluster.process(2).logged("lost its data directory").await;
        assert!(!cluster.process(2).ended().await.success());
        assert_eq!(signs_of_data(&cluster.members[2].data), [false; 4]);
    });
}

#[test]
fn the_member_folder_of_a_restore_elsewhere_can_be_moved_into_place() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.client(0).put_key("saved", &"x".repeat(5000)).await.expect("it serves");
        let snapshot = save_snapshot(&cluster);
        cluster.client(0).put_key("later", "").await.expect("it serves");
        cluster.terminate(0).await;
        let (elsewhere, data) = (cluster.home().join("elsewhere"), &cluster.members[0].data);
        jangada(&["snapshot", "restore", text(&snapshot), "--data-dir", text(&elsewhere)]);
        assert_eq!(signs_of_data(&elsewhere), [true; 4]);
        fs::remove_dir_all(data.join("member")).expect("it exists");
        fs::rename(elsewhere.join("member"), data.join("member")).expect("it exists");
        fs::remove_dir(elsewhere).expect("the restore has made nothing else");
        cluster.start_all().await;
        assert_eq!(value(&cluster, 0, "saved").await, Some("x".repeat(5000)));
        assert_eq!(value(&cluster, 0, "later").await, None);
    });
}

#[test]
fn etcd_refuses_a_members_directory_and_changes_nothing() {
    third_party::compare_with_etcds(LIMIT, async |etcd| {
        let mut ours = Plan::new(Program::Jangada, 1).start().await;
        ours.client(0).put_key("kept", "yes").await.expect("it serves");
        let snapshot = save_snapshot(&ours);
        let data = ours.members[0].data.clone();
        for is_adopted in [false, true] {
            ours.kill(0).await;
            if is_adopted {
                fs::remove_dir_all(&data).expect("it exists");
                let mut restore = third_party::restorer(etcd);
                restore.args(["snapshot", "restore", text(&snapshot)]).args(ours.restore_flags(0));
                assert!(restore.output().expect("it starts").status.success());
                ours.start_all().await;
                ours.kill(0).await;
            }
            let before = checksums(&data);
            let mut theirs = Plan::new(Program::Etcd(etcd.clone()), 1).folder(0, &data).prepare();
            theirs.start(0);
            theirs.process(0).logged("invalid database").await;
            assert!(!theirs.process(0).ended().await.success());
            assert_eq!(checksums(&data), before);
            ours.start_all().await;
            assert_eq!(value(&ours, 0, "kept").await.as_deref(), Some("yes"));
        }
    });
}

#[test]
fn etcd_leaves_the_log_of_a_member_without_a_store_alone() {
    third_party::compare_with_etcds(LIMIT, async |etcd| {
        let mut ours = Plan::new(Program::Jangada, 1).start().await;
        ours.client(0).put_key("kept", "yes").await.expect("it serves");
        ours.kill(0).await;
        let data = ours.members[0].data.clone();
        fs::remove_file(data.join("member/snap/db")).expect("it exists");
        let before = checksums(&data.join("member/wal"));
        let mut theirs = Plan::new(Program::Etcd(etcd.clone()), 1).folder(0, &data).prepare();
        theirs.start(0);
        assert!(!theirs.process(0).ended().await.success());
        assert_eq!(checksums(&data.join("member/wal")), before);
        ours.start(0);
        ours.process(0).logged("to go on with the log, move that file away").await;
        ours.process(0).ended().await;
        fs::remove_file(data.join("member/snap/db")).expect("etcd has made it");
        ours.start_all().await;
        assert_eq!(value(&ours, 0, "kept").await.as_deref(), Some("yes"));
    });
}
