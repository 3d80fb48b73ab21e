//! A server without data begins no empty cluster while a witness knows of one
//! (`docs/operating/first-start.md`).

use std::fs;
use std::process::{Command, Output};
use std::time::Duration;

use crate::bad_input::assert_says;
use crate::joining::{settled, waits_because};
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::process::Process;
use crate::support::{run, until};

const LIMIT: Duration = Duration::from_secs(300);

const SECRET: &str = "--cluster-secret-file=secret";

fn said(output: &Output) -> String {
    [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text)).concat()
}

fn ask(cluster: &Cluster, member: usize, words: &[&str]) -> Output {
    cluster.jangada(member, words).output().expect("the program runs")
}

async fn put(cluster: &Cluster, member: usize, key: &str) {
    until(async || cluster.client(member).put_key(key, "v").await.ok()).await;
}

async fn assert_has(cluster: &Cluster, member: usize, key: &str) {
    assert!(until(async || cluster.client(member).get_key(key).await.ok()).await.is_some());
}

/// Not even a serializable read may show an empty store.
fn assert_serves_nothing(cluster: &Cluster, member: usize) {
    let read = ask(cluster, member, &["get", "owner", "--consistency=s", "--timeout=1s"]);
    assert!(!read.status.success(), "{read:?}");
}

/// Adds a server as kubeadm and Talos do: as a learner, which is promoted once it has caught up.
async fn add(cluster: &mut Cluster, member: usize, asked: usize) {
    let id = cluster.join(member, asked, true).await;
    until(async || cluster.client(asked).member_promote(id).await.ok()).await;
    cluster.ready(member).await;
}

/// A cluster that has grown from one member to three. The first one's flags name only itself.
async fn grown() -> Cluster {
    let mut cluster = Plan::new(Program::Jangada, 1).start().await;
    put(&cluster, 0, "owner").await;
    for _ in 0..2 {
        let member = cluster.lay_out();
        add(&mut cluster, member, 0).await;
    }
    cluster
}

#[test]
fn kubeadm_grows_a_cluster_and_replaces_a_first_member_that_has_lost_its_disk() {
    run(LIMIT, async {
        let mut cluster = grown().await;
        // The kubelet restarts the static pod with the flags of its first start.
        cluster.kill(0).await;
        cluster.start(0);
        assert_has(&cluster, 0, "owner").await;

        let lost = cluster.id(0).await;
        cluster.wipe(0).await;
        cluster.start(0);
        waits_because(&cluster, 0, "this server has lost its data").await;
        assert_serves_nothing(&cluster, 0);
        assert_says(&said(&ask(&cluster, 0, &["status"])), &["waiting", "member replace"]);

        // Nobody dials the server once its member is removed, but it remembers.
        until(async || cluster.client(1).member_remove(lost).await.ok()).await;
        cluster.kill(0).await;
        cluster.start(0);
        waits_because(&cluster, 0, "this server has lost its data").await;

        cluster.kill(0).await;
        add(&mut cluster, 0, 1).await;
        assert_has(&cluster, 0, "owner").await;
    });
}

#[test]
fn talos_resets_a_member_and_recovers_the_cluster_from_a_snapshot() {
    run(LIMIT, async {
        let mut cluster = grown().await;

        // A reset removes the member, and empties its disk. The machine then joins again.
        let leaving = cluster.id(0).await;
        until(async || cluster.client(1).member_remove(leaving).await.ok()).await;
        cluster.wipe(0).await;
        add(&mut cluster, 0, 1).await;
        assert_has(&cluster, 0, "owner").await;

        // A recovery empties all disks, and restores one machine as a cluster of one.
        assert!(ask(&cluster, 0, &["snapshot", "save", "saved.db"]).status.success());
        for member in 0..3 {
            cluster.wipe(member).await;
        }
        let alone = format!("m1={}", cluster.members[0].peer_url);
        cluster.claim(0, &alone);
        let mut restore = cluster.jangada(0, &["snapshot", "restore", "saved.db"]);
        assert!(restore.args(cluster.restore_flags(0)).status().unwrap().success());
        cluster.start(0);
        cluster.ready(0).await;
        for member in [1, 2] {
            add(&mut cluster, member, 0).await;
            assert_has(&cluster, member, "owner").await;
        }
    });
}

#[test]
fn two_members_without_their_volumes_wait_for_the_third() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        put(&cluster, 0, "owner").await;
        for member in 0..3 {
            assert!(cluster.terminate(member).await.success());
        }

        let data = [0, 1].map(|member| cluster.members[member].data.clone());
        for (member, data) in data.iter().enumerate() {
            fs::rename(data, data.with_extension("unmounted")).unwrap();
            cluster.start(member);
        }
        for member in [0, 1] {
            waits_because(&cluster, member, "waits: m3 may hold data").await;
            cluster.process(member).logged("m3 may hold data").await;
            assert_serves_nothing(&cluster, member);
        }

        for (member, data) in data.iter().enumerate() {
            cluster.wipe(member).await;
            fs::rename(data.with_extension("unmounted"), data).unwrap();
        }
        cluster.start_all().await;
        assert_has(&cluster, 0, "owner").await;
    });
}

#[test]
fn init_begins_without_a_named_initial_member_which_joins_later() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 3).prepare();
        (0..2).for_each(|member| cluster.start(member));
        waits_because(&cluster, 0, "--without m3").await;
        cluster.begin_without("m3").await;

        put(&cluster, 1, "owner").await;
        cluster.start(2);
        assert_has(&cluster, 2, "owner").await;
    });
}

#[test]
fn servers_that_join_automatically_begin_a_cluster_only_on_an_order_with_the_secret() {
    run(LIMIT, async {
        let mut cluster = Plan::joining(2).prepare();
        (0..2).for_each(|member| cluster.start(member));
        waits_because(&cluster, 0, "run 'jangada init' once").await;
        fs::write(cluster.home().join("other"), "another cluster's secret").unwrap();
        for (words, reason) in [
            (&["init"][..], "--cluster-secret-file or"),
            (&["init", "--cluster-secret-file=other"], "secret"),
        ] {
            let refusal = ask(&cluster, 1, words);
            assert!(!refusal.status.success());
            assert_says(&said(&refusal), &[reason]);
        }

        // The server that gets the order is not the one that bootstraps.
        assert_says(&said(&ask(&cluster, 1, &["init", SECRET])), &["The cluster serves."]);
        settled(&cluster, 2).await;
        let again = ask(&cluster, 1, &["init", SECRET]);
        assert!(!again.status.success());
        assert_says(&said(&again), &["no new cluster begins"]);
        assert!(ask(&cluster, 1, &["init", SECRET, "--allow-existing"]).status.success());

        // Nothing of the order is left when all disks are lost.
        for member in 0..2 {
            cluster.wipe(member).await;
        }
        (0..2).for_each(|member| cluster.start(member));
        waits_because(&cluster, 0, "run 'jangada init' once").await;
    });
}

#[test]
fn init_waits_for_every_witness_that_it_does_not_name() {
    run(LIMIT, async {
        let mut cluster = Plan::joining(3).flag("backup-url", "missing").prepare();
        (0..2).for_each(|member| cluster.start(member));
        for (without, reason) in [("m3", "backup location"), ("backups", "m3 may hold data")] {
            let order = cluster.jangada(0, &["init", SECRET, "--without", without]);
            let mut order = Process::start("init", order, &cluster.home().join(without));
            order.logged(reason).await;
        }
        assert!(cluster.members.iter().all(|member| !member.data.join("member").exists()));

        let order = ask(&cluster, 0, &["init", SECRET, "--without=m3,backups"]);
        assert_says(&said(&order), &["The cluster serves."]);
        cluster.start(2);
        settled(&cluster, 3).await;
    });
}

#[test]
fn servers_that_have_lost_all_disks_wait_beside_their_backups() {
    for plan in [Plan::joining(2), Plan::new(Program::Jangada, 2)] {
        run(LIMIT, async {
            let mut cluster = plan.flag("backup-url", "backups").prepare();
            fs::create_dir(cluster.home().join("backups")).unwrap();
            cluster.begin().await;
            let list = async || ask(&cluster, 0, &["snapshot", "list", "backups"]);
            until(async || said(&list().await).contains("active").then_some(())).await;

            for member in 0..2 {
                cluster.wipe(member).await;
            }
            (0..2).for_each(|member| cluster.start(member));
            waits_because(&cluster, 0, "show that there was a cluster").await;
            assert_serves_nothing(&cluster, 0);
            let order = ask(&cluster, 0, &["init", "--data-dir=m1.data", "--without=backups"]);
            assert!(!order.status.success());
            assert_says(&said(&order), &["no new cluster begins", "there was a cluster"]);
        });
    }
}

#[test]
fn the_packages_timer_prunes_only_the_backups_of_the_present_store() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).prepare();
        let home = cluster.home().to_owned();
        for directory in ["backups", "elsewhere", "bin"] {
            fs::create_dir(home.join(directory)).unwrap();
        }
        let program = home.join("bin/jangada");
        std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_jangada-lab"), program).unwrap();

        let endpoints = cluster.endpoints();
        let timer = || {
            let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/systemd/backup");
            let path = format!("{}:{}", home.join("bin").display(), std::env::var("PATH").unwrap());
            let mut timer = Command::new("sh");
            timer.arg(script).arg(home.join("backups")).env("PATH", path);
            timer.env("JANGADA_ENDPOINTS", &endpoints).env("JANGADA_BACKUP_KEEP", "2");
            let output = timer.output().expect("the shell runs");
            assert!(output.status.success(), "{output:?}");
        };
        let backups_with = |key: &str| {
            let files = fs::read_dir(home.join("backups")).unwrap();
            let contents = files.filter_map(|file| fs::read(file.unwrap().path()).ok());
            contents.filter(|bytes| String::from_utf8_lossy(bytes).contains(key)).count()
        };

        cluster.start_with(0, &["--external-backup-url=backups"]);
        for _ in 0..3 {
            put(&cluster, 0, "first-store").await;
            timer();
        }
        assert_eq!(backups_with("first-store"), 2);

        cluster.wipe(0).await;
        cluster.start_with(0, &["--external-backup-url=backups"]);
        waits_because(&cluster, 0, "show that there was a cluster").await;

        // The operator begins anew, under the same cluster ID.
        cluster.kill(0).await;
        cluster.start_with(0, &["--external-backup-url=elsewhere"]);
        for _ in 0..3 {
            put(&cluster, 0, "second-store").await;
            timer();
        }
        assert_eq!([backups_with("first-store"), backups_with("second-store")], [2, 2]);
    });
}
