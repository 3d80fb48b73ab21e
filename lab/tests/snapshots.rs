//! Restores snapshots between Jangada and etcd, in both directions.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use crate::support::client::Client;
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::third_party::{self, Etcd};
use crate::support::{run, until};
use jangada_etcd::proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(300);

const COMPACTED: i64 = 150;

async fn fill(client: &mut Client) -> i64 {
    let put = |key: String, value: String| PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    };
    for n in 0..400_usize {
        let value = match n % 100 {
            99 => "long ".repeat(n * 20),
            _ => format!("value {n}"),
        };
        client.put(put(format!("key/{}", n % 170), value)).await.expect("it is put");
        if n % 50 == 49 {
            let delete = DeleteRangeRequest {
                key: format!("key/{}", n % 13).into(),
                ..DeleteRangeRequest::default()
            };
            client.delete_range(delete).await.expect("it is deleted");
        }
    }
    let compact = CompactionRequest { revision: COMPACTED, physical: true };
    client.compact(compact).await.expect("it is compacted");
    client.put_key("last", "one").await.expect("it is put")
}

fn everything(revision: i64) -> RangeRequest {
    let (key, range_end) = (b"\0".as_slice().into(), b"\0".as_slice().into());
    RangeRequest { key, range_end, revision, ..RangeRequest::default() }
}

async fn compare(one: &mut Client, other: &mut Client, newest: i64) {
    for revision in COMPACTED..=newest {
        let one = one.range(everything(revision)).await.expect("it is not compacted");
        let other = other.range(everything(revision)).await.expect("it is not compacted");
        assert_eq!((&one.kvs, one.count), (&other.kvs, other.count), "at revision {revision}");
        assert_eq!(one.header.map(|h| h.revision), other.header.map(|h| h.revision));
    }
    let hash = async |client: &mut Client| {
        let hashed = client.hash_kv(0).await.expect("it is hashed");
        (hashed.hash, hashed.compact_revision)
    };
    assert_eq!(hash(one).await, hash(other).await);
}

fn jangada() -> Command {
    Command::new(env!("CARGO_BIN_EXE_jangada-lab"))
}

fn etcdctl(program: &Etcd) -> Command {
    let mut command = Command::new(&program.path);
    command.env("ETCDCTL_API", "3");
    command
}

fn output(mut command: Command, words: &[&str]) -> Output {
    let output = command.args(words).output().expect("the program starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let told = format!("{}{}", text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{words:?}: {told}");
    output
}

fn json(command: Command, words: &[&str]) -> Value {
    let output = output(command, words);
    serde_json::from_slice(&output.stdout).expect("it is JSON")
}

fn text(path: &Path) -> &str {
    path.to_str().expect("temporary folders have plain names")
}

fn restore(restorer: Command, snapshot: &Path, cluster: &Cluster, member: usize, more: &[&str]) {
    let flags = cluster.restore_flags(member);
    let mut words = vec!["snapshot", "restore", text(snapshot)];
    words.extend(flags.iter().map(String::as_str));
    words.extend(more);
    output(restorer, &words);
}

fn numbers(program: Command, format: &str, snapshot: &Path) -> Value {
    json(program, &["snapshot", "status", text(snapshot), format])
}

#[test]
fn a_real_etcd_starts_from_our_snapshot() {
    let (etcds, etcdctls) = (third_party::etcds(), third_party::etcdctls());
    if etcds.is_empty() || etcdctls.is_empty() {
        return third_party::skip("etcd with an etcdctl");
    }
    run(LIMIT, async {
        let ours = Cluster::three().await;
        let mut client = ours.client(1);
        let newest = fill(&mut client).await;
        for etcd in &etcds {
            let program =
                etcdctls.iter().find(|ctl| ctl.version == etcd.version).unwrap_or(&etcdctls[0]);
            let snapshot = ours.home().join(format!("of-{}.db", etcd.version));
            let endpoint = format!("--endpoints={}", ours.members[1].client_url);
            output(etcdctl(program), &[&endpoint, "snapshot", "save", text(&snapshot)]);
            let actual = numbers(jangada(), "--output=json", &snapshot);
            let mut expected = numbers(third_party::restorer(etcd), "--write-out=json", &snapshot);
            // From 3.6 on, etcdutl shows the version, and counts only the keys that exist.
            if let Some(version) = expected.as_object_mut().and_then(|all| all.remove("version")) {
                assert_eq!(version, "3.6.0");
                expected["totalKey"] = actual["totalKey"].clone();
            }
            assert_eq!(actual, expected);
            let (file, entry) =
                (std::fs::read(&snapshot).expect("it is saved"), b"storageVersion3.6.0");
            assert!(file.windows(entry.len()).any(|bytes| bytes == entry));
            assert_eq!(actual["revision"], newest);
            let mut theirs = Plan::new(Program::Etcd(etcd.clone()), 1).prepare();
            restore(third_party::restorer(etcd), &snapshot, &theirs, 0, &[]);
            theirs.start_all().await;
            compare(&mut client, &mut theirs.client(0), newest).await;
            let written = theirs.client(0).put_key("after", "restoring").await;
            assert_eq!(written.expect("it serves"), newest + 1);
        }
    });
}

#[test]
fn jangada_starts_from_the_snapshot_of_a_real_etcd() {
    third_party::compare_with_etcds(LIMIT, async |etcd| {
        let theirs = Plan::new(Program::Etcd(etcd.clone()), 1).start().await;
        let mut client = theirs.client(0);
        let newest = fill(&mut client).await;
        let snapshot = theirs.home().join("snapshot.db");
        save(&theirs, &snapshot);
        let mut ours = Plan::new(Program::Jangada, 3).prepare();
        for member in 0..3 {
            restore(jangada(), &snapshot, &ours, member, &["--bump-revision=0"]);
        }
        ours.start_all().await;
        compare(&mut client, &mut ours.client(0), newest).await;
        let written = ours.client(2).put_key("after", "restoring").await.expect("it serves");
        assert_eq!(written, newest + 1);
        for member in 0..3 {
            ours.kill(member).await;
        }
        ours.start_all().await;
        let after = ours.client(0).get_key("after").await.expect("it serves");
        assert_eq!(after.as_deref(), Some("restoring"));
    });
}

fn save(cluster: &Cluster, snapshot: &Path) -> PathBuf {
    let endpoint = format!("--endpoints={}", cluster.endpoints());
    output(jangada(), &[&endpoint, "snapshot", "save", text(snapshot)]);
    snapshot.to_owned()
}

#[test]
fn a_restored_cluster_is_not_taken_for_the_old_one() {
    run(LIMIT, async {
        let old = Plan::new(Program::Jangada, 1).start().await;
        let newest = fill(&mut old.client(0)).await;
        let snapshot = save(&old, &old.home().join("snapshot.db"));
        let mut new = Plan::new(Program::Jangada, 3).prepare();
        for member in 0..3 {
            restore(jangada(), &snapshot, &new, member, &[]);
        }
        new.start_all().await;
        let mut client = new.client(1);
        let all = client.range(everything(0)).await.expect("it serves");
        let of_old = old.client(0).range(everything(0)).await.expect("it serves");
        assert_eq!(all.kvs, of_old.kvs, "every key is there as it was");
        let revision = all.header.expect("every answer has a header").revision;
        assert!(revision > newest + 1_000_000_000);
        let past = client.range(everything(newest)).await.expect_err("it is compacted");
        assert!(past.message().contains("compacted"), "{}", past.message());
        let added = new.lay_out();
        new.join(added, 0, false).await;
        new.ready(added).await;
        let found = new.client(added).range(everything(0)).await.expect("it serves");
        assert_eq!(found.kvs, of_old.kvs);
        let again = save(&new, &new.home().join("again.db"));
        let mut third = Plan::new(Program::Jangada, 1).prepare();
        restore(jangada(), &again, &third, 0, &["--bump-revision=0"]);
        third.start_all().await;
        let found = third.client(0).range(everything(0)).await.expect("it serves");
        assert_eq!(found.kvs, of_old.kvs);
        assert_eq!(found.header.map(|header| header.revision), Some(revision));
    });
}

#[test]
fn members_restored_from_different_files_form_no_cluster() {
    run(LIMIT, async {
        let old = Plan::new(Program::Jangada, 1).start().await;
        fill(&mut old.client(0)).await;
        let first = save(&old, &old.home().join("first.db"));
        old.client(0).put_key("more", "of it").await.expect("it is put");
        let second = save(&old, &old.home().join("second.db"));
        // The majority is restored from an older file, or not at all.
        for majority in [Some(&first), None] {
            let mut new = Plan::new(Program::Jangada, 3).prepare();
            for (member, snapshot) in [majority, majority, Some(&second)].into_iter().enumerate() {
                snapshot.inspect(|snapshot| restore(jangada(), snapshot, &new, member, &[]));
                new.start(member);
            }
            if majority.is_some() {
                until(async || new.client(0).put_key("goes", "on").await.ok()).await;
            } else {
                new.process(0).logged("this server has no data, and waits").await;
            }
            for member in 0..3 {
                new.process(member).logged("restored from the same file").await;
            }
            let local = RangeRequest { serializable: true, ..everything(0) };
            let kept = new.client(2).range(local).await.expect("it needs no quorum").kvs;
            assert!(
                kept.iter().any(|kv| kv.key == "more") && kept.iter().all(|kv| kv.key != "goes")
            );
        }
    });
}

#[test]
fn an_interrupted_restore_can_be_repeated_in_the_same_directory() {
    run(LIMIT, async {
        let old = Plan::new(Program::Jangada, 1).start().await;
        fill(&mut old.client(0)).await;
        let snapshot = save(&old, &old.home().join("snapshot.db"));
        let mut new = Plan::new(Program::Jangada, 1).prepare();
        let data = new.members[0].data.clone();
        std::fs::create_dir_all(data.join("member/wal")).expect("it can be made");
        let log = data.join("member/wal").canonicalize().expect("it was made");
        std::fs::write(data.join("member/restoring"), text(&log)).expect("there is space");
        std::fs::create_dir(data.join("member/snap")).expect("it can be made");
        for left in ["member/snap/db.import", "member/wal/spare"] {
            std::fs::write(data.join(left), [7; 5000]).expect("there is space");
        }
        new.start(0);
        assert!(!new.process(0).ended().await.success());
        assert!(new.process(0).log().contains("restore it once more"), "{}", new.process(0).tail());
        restore(jangada(), &snapshot, &new, 0, &[]);
        assert!(!data.join("member/restoring").exists());
        let flag = format!("--data-dir={}", data.display());
        let words = ["snapshot", "restore", text(&snapshot), &flag];
        let output = jangada().args(words).output().expect("the program starts");
        let told = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success() && told.contains("is not empty"), "{told}");
        new.start_all().await;
        new.client(0).put_key("goes", "on").await.expect("it serves");
    });
}

#[test]
fn the_store_of_a_member_is_not_taken_for_a_snapshot() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.terminate(0).await;
        let store = cluster.members[0].data.join("member/snap/db");
        let mut restore = jangada();
        restore
            .args(["snapshot", "restore", "--skip-hash-check", text(&store)])
            .current_dir(cluster.home());
        let told = restore.output().expect("the program starts").stderr;
        let told = String::from_utf8_lossy(&told);
        assert!(told.contains("member/snap/db is no backup"), "{told}");
        assert!(told.contains("jangada recover"), "{told}");
    });
}

#[test]
fn a_restore_takes_the_members_peer_urls_from_the_list() {
    run(LIMIT, async {
        let old = Plan::new(Program::Jangada, 1).start().await;
        let snapshot = save(&old, &old.home().join("snapshot.db"));
        let list = "--initial-cluster=a=http://10.0.0.1:1,b=http://10.0.0.2:1,a=http://10.0.0.1:2";
        let restore = |folder: &str, flags: &[&str]| {
            let mut command = jangada();
            command.args(["snapshot", "restore", text(&snapshot), list, "-o=json", "--data-dir"]);
            command.arg(old.home().join(folder)).args(flags).output().expect("the program starts")
        };
        let member_id = |output: Output| {
            assert!(output.status.success(), "{output:?}");
            serde_json::from_slice::<Value>(&output.stdout).expect("JSON")["member_id"].clone()
        };
        let urls = "--initial-advertise-peer-urls=http://10.0.0.1:2,http://10.0.0.1:1";
        let implied = member_id(restore("implied", &["--name=a"]));
        assert_eq!(implied, member_id(restore("given", &["--name=a", urls])));
        assert_ne!(implied, member_id(restore("other", &["--name=b"])));
        for flags in [&["--name=b", urls][..], &["--name=c"]] {
            assert!(!restore("refused", flags).status.success(), "{flags:?}");
        }
    });
}

#[test]
fn invalid_snapshot_files_get_specific_errors() {
    let home = tempfile::tempdir().expect("a temporary folder can be made");
    let file = home.path().join("file");
    std::fs::write(&file, vec![7; 10_000]).expect("there is space");
    let data = format!("--data-dir={}", home.path().join("data").display());
    let packed = home.path().join("file.gz");
    std::fs::write(&packed, [0x1f, 0x8b, 8, 0]).expect("there is space");
    let cases: [(&[&str], &str); 7] = [
        (&["snapshot", "status", text(&packed)], "is compressed"),
        (&["snapshot", "restore", text(home.path()), &data], "is a directory"),
        (&["snapshot", "restore", text(&file), &data, "--bump-revision=2e9"], "no checksum"),
        (&["snapshot", "restore", text(&file), &data, "--bump-revision=2e18"], "up to 1e18"),
        (&["snapshot", "status", text(&file)], "no database of etcd's"),
        (&["snapshot", "restore", text(&file), &data], "no checksum"),
        (
            &["snapshot", "restore", text(&file), &data, "--mark-compacted", "--bump-revision=0"],
            "goes with",
        ),
    ];
    for (words, what) in cases {
        let output = jangada().args(words).output().expect("the program starts");
        let told = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success() && told.contains(what), "{words:?}: {told}");
    }
    assert!(!home.path().join("data").exists(), "nothing was made");
}

#[test]
fn members_start_from_directories_that_etcdutl_has_restored() {
    third_party::compare_with_etcds(LIMIT, async |etcd| {
        let old = Plan::new(Program::Jangada, 1).start().await;
        let newest = old.client(0).put_key("a", "kept").await.expect("it serves");
        let snapshot = save(&old, &old.home().join("snapshot.db"));
        let mut new = Plan::new(Program::Jangada, 3).prepare();
        let apart = format!("--wal-dir={}", new.home().join("apart").display());
        let flags: [&[&str]; 3] = [&[], &[&apart], &[]];
        for (member, flags) in flags.into_iter().enumerate() {
            restore(third_party::restorer(etcd), &snapshot, &new, member, flags);
        }
        for value in ["kept", "changed"] {
            // As with etcd, the token of the restore counts.
            new.start_with(0, &["--initial-cluster-token=another"]);
            new.start_with(1, flags[1]);
            new.start(2);
            for member in 0..3 {
                new.ready(member).await;
                let found =
                    until(async || new.client(member).range(everything(0)).await.ok()).await;
                assert_eq!(
                    (found.kvs[0].create_revision, &found.kvs[0].value[..]),
                    (newest, value.as_bytes())
                );
            }
            until(async || new.client(0).put_key("a", "changed").await.ok()).await;
            for member in 0..3 {
                new.kill(member).await;
            }
        }
    });
}

#[test]
fn the_database_of_a_stopped_etcd_is_restored_unless_its_log_holds_more() {
    third_party::compare_with_etcds(LIMIT, async |etcd| {
        let mut theirs = Plan::new(Program::Etcd(etcd.clone()), 1).prepare();
        // The put stays in the log.
        theirs.start_with(0, &["--backend-batch-interval=1h"]);
        theirs.ready(0).await;
        let database = theirs.members[0].data.join("member/snap/db");
        for value in ["first", "logged", "logged"] {
            theirs.client(0).put_key("a", value).await.expect("it serves");
        }
        theirs.kill(0).await;
        let mut ours = Plan::new(Program::Jangada, 1).prepare();
        let words = ["snapshot", "restore", text(&database), "--skip-hash-check"];
        let refused =
            jangada().args(words).args(ours.restore_flags(0)).output().expect("it starts");
        let told = String::from_utf8_lossy(&refused.stderr);
        assert!(!refused.status.success() && told.contains("later requests; start etcd"), "{told}");
        let mut in_place =
            Plan::new(Program::Jangada, 1).folder(0, &theirs.members[0].data).prepare();
        in_place.start(0);
        in_place.process(0).logged("holds the data of an etcd").await;
        theirs.start_all().await;
        theirs.terminate(0).await;
        restore(jangada(), &database, &ours, 0, &["--skip-hash-check"]);
        ours.start_all().await;
        assert_eq!(
            ours.client(0).get_key("a").await.expect("it serves").as_deref(),
            Some("logged")
        );
    });
}
