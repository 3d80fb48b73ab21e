//! Under the names `etcdctl` and `etcdutl`, the binary behaves as those programs do in etcd 3.7.

mod help;
mod scripts;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::process::Process;
use crate::support::third_party::{self, Etcd};
use crate::support::{run, until, users};

const LIMIT: Duration = Duration::from_secs(600);

/// Makes a directory in `home` with links to the binary, as the image has them.
pub(crate) fn links_in(home: &Path) -> PathBuf {
    let folder = home.join("links");
    std::fs::create_dir_all(&folder).expect("a directory can be made");
    for name in ["etcdctl", "etcdutl"].map(|name| folder.join(name)) {
        if !name.exists() {
            let binary = env!("CARGO_BIN_EXE_jangada-lab");
            std::os::unix::fs::symlink(binary, name).expect("a link can be made");
        }
    }
    folder
}

/// The directory with the real etcdctl and etcdutl 3.7, and the server of that version.
fn originals() -> (PathBuf, Etcd) {
    let newest = |found: Vec<Etcd>| found.into_iter().find(|etcd| etcd.version.starts_with("3.7."));
    let etcdctl = newest(third_party::etcdctls()).expect("etcdctl 3.7 is in the PATH");
    let etcd = newest(third_party::etcds()).expect("etcd 3.7 is in the PATH");
    (etcdctl.path.parent().expect("a program is in a directory").to_owned(), etcd)
}

fn etcdctl(cluster: &Cluster, words: &[&str]) -> Command {
    let mut command = Command::new(links_in(cluster.home()).join("etcdctl"));
    command.arg(format!("--endpoints={}", cluster.endpoints())).arg("--command-timeout=300s");
    command.args(words).current_dir(cluster.home()).stdin(Stdio::null());
    command
}

fn jangada(cluster: &Cluster, words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
    command.arg(format!("--endpoints={}", cluster.endpoints())).arg("--timeout=300s");
    command.args(words).current_dir(cluster.home()).stdin(Stdio::null());
    command
}

fn printed(mut command: Command) -> String {
    let output = command.output().expect("the program runs");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn a_command_waits_for_a_server_that_starts_later() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).prepare();
        let mut command = etcdctl(&cluster, &["put", "a", "1", "--debug"]);
        command.args(["--user=root:secret", "--dial-timeout=300s"]);
        let mut put = Process::start("etcdctl", command, &cluster.home().join("put.log"));
        put.logged("Connection refused").await;
        cluster.start_all().await;
        assert!(put.ended().await.success(), "{}", put.log());
        assert!(!put.log().contains("secret"), "--debug hides passwords");
        assert_eq!(printed(etcdctl(&cluster, &["get", "a"])), "a\n1\n");
    });
}

#[test]
fn a_frozen_endpoint_is_skipped() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        if cluster.leader().await == 0 {
            let other = format!("{:x}", cluster.id(1).await);
            assert!(
                printed(etcdctl(&cluster, &["move-leader", &other])).ends_with(&(other + "\n"))
            );
        }
        cluster.process(0).signal(Signal::STOP);
        let put = etcdctl(&cluster, &["put", "a", "1", "--keepalive-time=0"]).output();
        cluster.process(0).signal(Signal::CONT);
        assert_eq!(put.expect("the program runs").stdout, b"OK\n");
    });
}

#[test]
fn a_watch_continues_after_a_restart_without_a_gap_or_a_repetition() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.client(0).put_key("a", "first").await.expect("it serves");
        let command = etcdctl(&cluster, &["watch", "a", "--rev=1"]);
        let mut watch = Process::start("etcdctl", command, &cluster.home().join("watch.log"));
        watch.logged("first").await;
        // Stopped, so that it misses the second write, and never meets a member without a leader.
        watch.signal(Signal::STOP);
        cluster.kill(0).await;
        cluster.start_all().await;
        cluster.client(0).put_key("a", "second").await.expect("it serves");
        watch.signal(Signal::CONT);
        watch.logged("second").await;
        assert_eq!(watch.log(), "PUT\na\nfirst\nPUT\na\nsecond\n");
    });
}

#[test]
fn a_token_replaces_the_login() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        users::enable(&mut users::users(&cluster, 0)).await;
        let token = format!("--auth-jwt-token={}", users::login(&cluster, 0).await);
        assert_eq!(printed(etcdctl(&cluster, &["put", "a", "1", &token])), "OK\n");
        assert_eq!(printed(etcdctl(&cluster, &["lock", "l", "echo", "held", &token])), "held\n");
    });
}

#[test]
fn put_without_a_value_keeps_the_key_under_both_names() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.client(0).put_key("config", "precious").await.expect("it serves");
        let words = ["put", "config"];
        for (mut put, status) in [(etcdctl(&cluster, &words), 128), (jangada(&cluster, &words), 2)]
        {
            assert_eq!(put.output().expect("the program runs").status.code(), Some(status));
        }
        assert_eq!(printed(jangada(&cluster, &["get", "config"])), "config\nprecious\n");
        printed(jangada(&cluster, &["put", "config", ""]));
        assert_eq!(printed(jangada(&cluster, &["get", "config"])), "config\n\n");
    });
}

#[test]
fn a_snapshot_goes_to_a_pipe_and_not_to_a_terminal_under_both_names() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        // More than a pipe holds.
        let revision = cluster.client(0).put_key("a", &"x".repeat(1 << 20)).await;
        let revision = revision.expect("it serves");
        for program in [etcdctl, jangada] {
            let save = || program(&cluster, &["snapshot", "save", "-"]);
            let saved = save().output().expect("the program runs");
            let said = String::from_utf8_lossy(&saved.stderr);
            assert!(saved.status.success() && said.contains("verified"), "{said}");
            assert_eq!(saved.stdout.len() % 512, 32, "nothing but the snapshot and its checksum");
            std::fs::write(cluster.home().join("a.db"), saved.stdout).expect("it can be written");
            let status = printed(jangada(&cluster, &["snapshot", "status", "a.db"]));
            assert_eq!(status.split(", ").nth(1), Some(revision.to_string().as_str()));

            let terminal = std::fs::File::options().write(true).open("/dev/ptmx");
            let refused = save().stdout(terminal.expect("a terminal can be opened")).output();
            let refused = refused.expect("the program runs");
            let said = String::from_utf8_lossy(&refused.stderr);
            assert!(!refused.status.success() && said.contains("terminal"), "{said}");

            let mut unread = save()
                .stdout(Stdio::piped())
                .stderr(Stdio::null())
                .spawn()
                .expect("the program runs");
            drop(unread.stdout.take());
            assert!(!unread.wait().expect("it ends").success(), "a failed upload is no backup");
            assert!(["-", "-.part"].iter().all(|name| !cluster.home().join(name).exists()));
        }
    });
}

#[test]
fn a_snapshot_to_a_named_pipe_leaves_the_pipe_in_place() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        let path = cluster.home().join("fifo");
        assert!(Command::new("mkfifo").arg(&path).status().expect("mkfifo runs").success());
        let command = jangada(&cluster, &["snapshot", "save", "fifo"]);
        let mut save = Process::start("jangada", command, &cluster.home().join("save.log"));
        let reader = std::thread::spawn({
            let path = path.clone();
            move || std::fs::read(path).expect("the pipe can be read")
        });
        assert!(save.ended().await.success(), "{}", save.log());
        assert!(!path.is_file());
        until(async || reader.is_finished().then_some(())).await;
        assert_eq!(reader.join().expect("it has read").len() % 512, 32);
    });
}

#[test]
fn etcdutl_restores_a_snapshot_for_jangada() {
    run(LIMIT, async {
        let source = Plan::new(Program::Jangada, 1).start().await;
        let revision = source.client(0).put_key("a", "1").await.expect("it serves");
        printed(etcdctl(&source, &["snapshot", "save", "a.db"]));
        let mut target = Plan::new(Program::Jangada, 1).prepare();
        let mut restore = Command::new(links_in(target.home()).join("etcdutl"));
        restore.args(["--timeout=1s", "snapshot", "restore"]).arg(source.home().join("a.db"));
        restore.args(target.restore_flags(0)).args(["--skip-hash-check=false", "--wal-dir="]);
        restore.args(["--initial-memory-map-size=1", "--bump-revision=0x10", "--mark-compacted=1"]);
        assert_eq!(printed(restore), "");
        target.start_all().await;
        assert_eq!(printed(etcdctl(&target, &["get", "a"])), "a\n1\n");
        assert!(target.client(0).put_key("b", "2").await.expect("it serves") > revision + 16);
    });
}
