//! Full disks, truncated logs and flipped bits with real processes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use crate::support::client::Client;
use crate::support::cluster::{Cluster, Plan, Program, get_http};
use crate::support::disk::SmallDisk;
use crate::support::{run, until};
use jangada_etcd::proto::etcdserverpb::alarm_request::AlarmAction;
use jangada_etcd::proto::etcdserverpb::{AlarmRequest, AlarmType, PutRequest, RangeRequest};

const LIMIT: Duration = Duration::from_secs(300);

const CORRUPTED: usize = 2;

#[derive(Default)]
struct Acknowledged {
    puts: BTreeMap<String, Vec<u8>>,
    count: u64,
}

impl Acknowledged {
    async fn put(&mut self, client: &mut Client, bytes: usize) -> bool {
        self.count += 1;
        let key = format!("key {:08}", self.count);
        let mut value = key.clone().into_bytes();
        value.resize(bytes, b'.');
        let request = PutRequest {
            key: key.clone().into(),
            value: value.clone().into(),
            ..PutRequest::default()
        };
        let done = client.put(request).await.is_ok();
        if done {
            self.puts.insert(key, value);
        }
        done
    }

    async fn fill(&mut self, client: &mut Client, count: usize, bytes: usize) {
        for _ in 0..count {
            until(async || self.put(client, bytes).await.then_some(())).await;
        }
    }

    async fn verify(&self, client: &mut Client) {
        let request = RangeRequest {
            key: b"\0".as_slice().into(),
            range_end: b"\0".as_slice().into(),
            ..RangeRequest::default()
        };
        let answer = until(|| {
            let (mut client, request) = (client.clone(), request.clone());
            async move { client.range(request).await.ok() }
        })
        .await;
        let found: BTreeMap<String, Vec<u8>> = answer
            .kvs
            .into_iter()
            .map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.value.to_vec()))
            .collect();
        for (key, value) in &self.puts {
            let found = found.get(key);
            assert!(found == Some(value), "{key:?} is {} instead", describe(found));
        }
    }
}

fn describe(value: Option<&Vec<u8>>) -> String {
    value.map_or("missing".to_owned(), |value| format!("{} bytes", value.len()))
}

enum Settled {
    Serves,
    Ended(ExitStatus),
}

async fn settled(cluster: &mut Cluster, member: usize) -> Settled {
    let address = cluster.members[member].client_url.trim_start_matches("http://").to_owned();
    until(async || {
        if let Some(status) = cluster.process(member).status() {
            return Some(Settled::Ended(status));
        }
        let answer = get_http(&address, "/health").await?;
        answer.contains("\"health\":\"true\"").then_some(Settled::Serves)
    })
    .await
}

/// Positions are in percent of the file's written part.
#[derive(Clone, Copy, Debug)]
enum Corruption {
    Truncate { file: Which, percent: u64 },
    Flip { file: Which, percent: u64 },
}

#[derive(Clone, Copy, Debug)]
enum Which {
    Oldest,
    Newest,
}

const CORRUPTIONS: [Corruption; 8] = [
    Corruption::Flip { file: Which::Oldest, percent: 50 },
    Corruption::Truncate { file: Which::Newest, percent: 50 },
    Corruption::Flip { file: Which::Newest, percent: 30 },
    Corruption::Flip { file: Which::Newest, percent: 70 },
    Corruption::Truncate { file: Which::Newest, percent: 95 },
    Corruption::Flip { file: Which::Newest, percent: 98 },
    Corruption::Truncate { file: Which::Oldest, percent: 40 },
    Corruption::Truncate { file: Which::Newest, percent: 0 },
];

impl Corruption {
    fn strike(self, data: &Path) {
        let (Corruption::Truncate { file, percent } | Corruption::Flip { file, percent }) = self;
        let mut segments = segments(data);
        segments.sort();
        let path = match file {
            Which::Oldest => segments.first(),
            Which::Newest => segments.last(),
        };
        let path = path.expect("a member has a log");
        let bytes = fs::read(path).expect("a segment can be read");
        let written = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
        let place = written * percent / 100;
        let file = File::options().write(true).open(path).expect("a segment can be written");
        match self {
            Corruption::Truncate { .. } => file.set_len(place).expect("a file can be cut"),
            Corruption::Flip { .. } => {
                let position = usize::try_from(place).expect("a segment fits in memory");
                file.write_all_at(&[bytes[position] ^ 0x10], place).expect("a byte can be written");
            }
        }
    }
}

fn segments(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder can be listed") {
        let path = entry.expect("a folder can be listed").path();
        if path.is_dir() {
            found.extend(segments(&path));
        } else if path
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"segment-"))
        {
            found.push(path);
        }
    }
    found
}

fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp starts");
    assert!(status.success(), "a folder can be copied");
}

#[test]
fn a_corrupted_log_is_repaired_from_peers_or_rejected() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let mut acknowledged = Acknowledged::default();
        let mut writer = cluster.client(0);
        let (mut served, mut refused) = (0, 0);
        for corruption in CORRUPTIONS {
            acknowledged.fill(&mut writer, 150, 2000).await;
            cluster.kill(CORRUPTED).await;
            let data = cluster.members[CORRUPTED].data.clone();
            let whole = cluster.home().join("whole");
            copy(&data, &whole);
            corruption.strike(&data);
            let said = cluster.process(CORRUPTED).log().len();
            cluster.start(CORRUPTED);
            acknowledged.fill(&mut writer, 20, 100).await;
            match settled(&mut cluster, CORRUPTED).await {
                Settled::Serves => served += 1,
                Settled::Ended(status) => {
                    refused += 1;
                    let is_flip = matches!(corruption, Corruption::Flip { .. });
                    let tail = cluster.process(CORRUPTED).tail();
                    assert!(
                        !is_flip,
                        "corrupt entries are repaired from the others: {corruption:?} {tail}"
                    );
                    let log = cluster.process(CORRUPTED).log()[said..].to_owned();
                    assert!(!status.success(), "{corruption:?}: {log}");
                    assert!(!log.contains("panicked"), "{corruption:?}: {log}");
                    assert!(log.contains("the log"), "{corruption:?} must be explained:\n{log}");
                    // It never ran with the corrupt log, so restoring the copy is safe.
                    fs::remove_dir_all(&data).expect("a folder can be removed");
                    fs::rename(&whole, &data).expect("a folder can be moved");
                    cluster.start(CORRUPTED);
                    cluster.ready(CORRUPTED).await;
                }
            }
            if whole.exists() {
                fs::remove_dir_all(&whole).expect("a folder can be removed");
            }
            for member in 0..3 {
                acknowledged.verify(&mut cluster.client(member)).await;
            }
        }
        println!("of {} corruptions {served} were recovered, {refused} refused", CORRUPTIONS.len());
        assert!(served > 0, "some corruption must be within recovery");
    });
}

/// The flags still name the initial members, which must not count.
#[test]
fn a_corrupted_store_is_replaced_only_if_peers_hold_its_state() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let mut acknowledged = Acknowledged::default();
        acknowledged.fill(&mut cluster.client(0), 20, 100).await;
        let store = cluster.members[CORRUPTED].data.join("member/snap/db");
        let corruption = || {
            let file = File::options().write(true).open(&store).expect("there is a store");
            file.write_all_at(&[7; 4096], 0).expect("it can be written");
        };
        cluster.terminate(CORRUPTED).await;
        corruption();
        cluster.start(CORRUPTED);
        cluster.ready(CORRUPTED).await;
        acknowledged.verify(&mut cluster.client(CORRUPTED)).await;
        cluster.process(CORRUPTED).logged("delete the moved file").await;
        let aside = store.with_extension("damaged");
        fs::remove_file(&aside).expect("it was set aside");
        for member in [0, 1] {
            let id = cluster.id(member).await;
            until(async || cluster.client(CORRUPTED).member_remove(id).await.ok()).await;
        }
        acknowledged.verify(&mut cluster.client(CORRUPTED)).await;
        cluster.terminate(CORRUPTED).await;
        corruption();
        cluster.start(CORRUPTED);
        assert!(
            !cluster.process(CORRUPTED).ended().await.success(),
            "no other member has its state"
        );
        assert!(store.exists() && !aside.exists(), "its only copy stays where it is");
    });
}

/// Only the scrub reads a superseded value.
async fn corrupt_a_superseded_value(cluster: &mut Cluster, member: usize) -> Acknowledged {
    let mut acknowledged = Acknowledged::default();
    for _ in 0..2 {
        acknowledged.count = 0;
        acknowledged.fill(&mut cluster.client(member), 10, 4096).await;
    }
    cluster.terminate(member).await;
    let data = &cluster.members[member].data;
    let entries = fs::read_dir(data.join("member/snap/values")).expect("a member has a value log");
    let first = entries.map(|entry| entry.expect("it can be read").path()).min();
    let file = File::options().write(true).open(first.expect("it has a segment"));
    file.and_then(|file| file.write_all_at(b"!", 1000)).expect("a segment can be written");
    acknowledged
}

#[test]
fn the_scrub_finds_a_corrupted_value_and_the_next_start_replaces_the_store() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let acknowledged = corrupt_a_superseded_value(&mut cluster, CORRUPTED).await;
        let data = cluster.members[CORRUPTED].data.clone();
        cluster.start(CORRUPTED);
        assert!(!cluster.process(CORRUPTED).ended().await.success());
        assert!(cluster.process(CORRUPTED).log().contains("its checksum does not match"));
        assert!(!data.join("member/snap/db.damaged").exists());
        cluster.start(CORRUPTED);
        acknowledged.verify(&mut cluster.client(CORRUPTED)).await;
        assert!(
            data.join("member/snap/db.damaged").exists()
                && data.join("member/snap/values.damaged").exists()
        );
    });
}

#[test]
fn a_single_member_reports_a_corrupted_value_and_serves_the_others() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        let acknowledged = corrupt_a_superseded_value(&mut cluster, 0).await;
        cluster.start(0);
        cluster.process(0).logged("stops when it needs that row").await;
        acknowledged.verify(&mut cluster.client(0)).await;
    });
}

fn lose_block(data: &Path, block: u64) {
    let newest = segments(data).into_iter().max().expect("a member has a log");
    let file = File::options().write(true).open(newest).expect("a segment can be opened");
    file.write_all_at(&[7; 4096], block * 4096).expect("a segment can be written");
}

/// Only its log knew the members.
#[test]
fn a_new_member_that_loses_its_first_entries_finds_its_peers() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let mut acknowledged = Acknowledged::default();
        acknowledged.fill(&mut cluster.client(0), 15, 1200).await;
        let new = cluster.lay_out();
        cluster.join(new, 0, false).await;
        cluster.process(new).logged("ready to serve client requests").await;
        acknowledged.fill(&mut cluster.client(0), 15, 1200).await;
        cluster.kill(new).await;
        lose_block(&cluster.members[new].data, 1);
        cluster.start(new);
        acknowledged.verify(&mut cluster.client(new)).await;
    });
}

/// Two recovering members of three could never elect a leader.
#[test]
fn members_that_lose_a_block_of_applied_entries_still_vote() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let mut acknowledged = Acknowledged::default();
        acknowledged.fill(&mut cluster.client(0), 100, 100).await;
        for member in 0..3 {
            acknowledged.verify(&mut cluster.client(member)).await;
        }
        for member in 0..3 {
            cluster.terminate(member).await;
            lose_block(&cluster.members[member].data, 4);
        }
        (0..3).for_each(|member| cluster.start(member));
        for member in 0..3 {
            cluster.process(member).logged("found corruption in the log").await;
            let log = cluster.process(member).log();
            assert!(log.contains("in applied entries"), "{log}");
        }
        acknowledged.fill(&mut cluster.client(0), 1, 100).await;
        acknowledged.verify(&mut cluster.client(1)).await;
    });
}

#[test]
fn a_member_with_a_full_disk_gives_a_complete_backup() {
    run(LIMIT, async {
        let folder = tempfile::tempdir().expect("a temporary folder can be made");
        let Some(disk) = SmallDisk::mount(folder.path(), 64) else {
            return eprintln!("skipped: mounting a small disk needs root");
        };
        let full = Plan::new(Program::Jangada, 1).folder(0, &folder.path().join("data"));
        let (full, mut acknowledged) = (full.start().await, Acknowledged::default());
        acknowledged.fill(&mut full.client(0), 10, 1000).await;
        disk.fill();
        while acknowledged.put(&mut full.client(0), 16 << 10).await {}
        let mut restored = Plan::new(Program::Jangada, 1).prepare();
        let backup = format!("{}/backup", restored.home().display());
        let save = format!("save {backup} --timeout 60s --endpoints {}", full.endpoints());
        for line in [save, format!("restore {backup} {}", restored.restore_flags(0).join(" "))] {
            let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
            let done = command.arg("snapshot").args(line.split(' ')).output().expect("it runs");
            assert!(done.status.success(), "{line}: {}", String::from_utf8_lossy(&done.stderr));
        }
        restored.start_all().await;
        acknowledged.verify(&mut restored.client(0)).await;
        disk.free();
        acknowledged.fill(&mut full.client(0), 1, 100).await;
    });
}

#[test]
fn a_truncated_log_and_a_missing_store_are_logged_as_errors() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let mut acknowledged = Acknowledged::default();
        acknowledged.fill(&mut cluster.client(0), 150, 2000).await;
        acknowledged.verify(&mut cluster.client(CORRUPTED)).await;
        cluster.terminate(CORRUPTED).await;
        let data = cluster.members[CORRUPTED].data.clone();
        Corruption::Truncate { file: Which::Newest, percent: 50 }.strike(&data);
        fs::remove_file(data.join("member/snap/db")).expect("there is a store");
        cluster.start(CORRUPTED);
        cluster.process(CORRUPTED).logged("recovered from corruption in the log").await;
        let log = cluster.process(CORRUPTED).log();
        for text in ["found corruption in the log", "the store's file is missing"] {
            let is_error = |line: &str| line.contains(text) && line.contains(r#""level":"error""#);
            assert!(log.lines().any(is_error), "{text}:\n{log}");
        }
        acknowledged.verify(&mut cluster.client(CORRUPTED)).await;
    });
}

#[test]
fn the_store_of_another_cluster_is_refused_and_the_log_is_kept() {
    run(LIMIT, async {
        // The foreign store ends within the log, or after it.
        for (own_puts, foreign_puts) in [(20, 1), (1, 20)] {
            let mut clusters = Vec::new();
            for puts in [own_puts, foreign_puts] {
                let mut cluster = Plan::new(Program::Jangada, 1).start().await;
                let mut acknowledged = Acknowledged::default();
                acknowledged.fill(&mut cluster.client(0), puts, 100).await;
                cluster.terminate(0).await;
                clusters.push((cluster, acknowledged));
            }
            let [store, foreign] =
                [0, 1].map(|at| clusters[at].0.members[0].data.join("member/snap/db"));
            let (cluster, acknowledged) = &mut clusters[0];
            let aside = cluster.home().join("db");
            fs::rename(&store, &aside).expect("a file can be moved");
            copy(&foreign, &store);
            cluster.start(0);
            cluster.process(0).logged("belongs to another cluster than the log").await;
            assert!(!cluster.process(0).ended().await.success());
            fs::rename(&aside, &store).expect("a file can be moved");
            cluster.start(0);
            acknowledged.verify(&mut cluster.client(0)).await;
        }
    });
}

/// An empty log in its place would look like a reset to a snapshot.
#[test]
fn a_missing_log_is_reported_at_every_start() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let mut acknowledged = Acknowledged::default();
        acknowledged.fill(&mut cluster.client(0), 20, 100).await;
        // Waits until the store is not empty, or the whole directory would count as lost.
        acknowledged.verify(&mut cluster.client(CORRUPTED)).await;
        let address = cluster.members[CORRUPTED].client_url.trim_start_matches("http://");
        until(async || {
            let metrics = get_http(address, "/metrics").await?;
            metrics.contains("\njangada_backend_lag_bytes 0\n").then_some(())
        })
        .await;
        cluster.terminate(CORRUPTED).await;
        for segment in segments(&cluster.members[CORRUPTED].data) {
            let log = segment.parent().expect("it lies in a folder");
            if log.exists() {
                fs::remove_dir_all(log).expect("a folder can be removed");
            }
        }
        for _ in 0..2 {
            let said = cluster.process(CORRUPTED).log().len();
            cluster.start(CORRUPTED);
            let Settled::Ended(status) = settled(&mut cluster, CORRUPTED).await else {
                panic!("it serves what is left");
            };
            let log = cluster.process(CORRUPTED).log()[said..].to_owned();
            assert!(!status.success() && log.contains("its log is gone"), "{log}");
        }
        acknowledged.verify(&mut cluster.client(0)).await;
    });
}

const PUTS_MAX: usize = 1000;

#[test]
fn a_full_disk_is_reported_and_loses_nothing() {
    run(LIMIT, async {
        let folder = tempfile::tempdir().expect("a temporary folder can be made");
        let path = folder.path().join("small");
        let Some(disk) = SmallDisk::mount(&path, 24) else {
            return eprintln!("skipped: mounting a small disk needs root");
        };
        let plan = Plan::new(Program::Jangada, 3).folder(CORRUPTED, &path.join("data"));
        let mut cluster = plan.start().await;
        let mut acknowledged = Acknowledged::default();
        let mut writer = cluster.client(0);
        let full = |cluster: &mut Cluster| {
            cluster.process(CORRUPTED).log().to_lowercase().contains("no space")
        };
        let mut puts = 0;
        until(async || {
            while !full(&mut cluster) && puts < PUTS_MAX {
                if !acknowledged.put(&mut writer, 64 << 10).await {
                    return None;
                }
                puts += 1;
            }
            full(&mut cluster).then_some(())
        })
        .await;
        assert!(!acknowledged.puts.is_empty());
        for member in [0, 1] {
            acknowledged.verify(&mut cluster.client(member)).await;
        }
        disk.grow(512);
        if !cluster.is_running(CORRUPTED) {
            cluster.start(CORRUPTED);
        }
        let disarm = AlarmRequest {
            action: AlarmAction::Deactivate.into(),
            member_id: 0,
            alarm: AlarmType::Nospace.into(),
        };
        let address =
            cluster.members[CORRUPTED].client_url.trim_start_matches("http://").to_owned();
        until(async || {
            cluster.client(0).alarm(disarm).await.ok()?;
            let health = get_http(&address, "/health").await?;
            health.contains("\"health\":\"true\"").then_some(())
        })
        .await;
        acknowledged.fill(&mut writer, 20, 1000).await;
        cluster.kill(CORRUPTED).await;
        cluster.start(CORRUPTED);
        cluster.ready(CORRUPTED).await;
        for member in 0..3 {
            acknowledged.verify(&mut cluster.client(member)).await;
        }
    });
}
