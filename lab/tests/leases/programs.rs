//! The lease, lock and election commands.

use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Command, ExitStatus, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::LIMIT;
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::process::Process;
use crate::support::third_party::{self, Etcd};
use crate::support::{run, until, users};

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim().to_owned()
}

fn etcdctl(program: &Etcd, cluster: &Cluster, words: &[&str]) -> Command {
    let mut command = Command::new(&program.path);
    command.env("ETCDCTL_API", "3").arg(format!("--endpoints={}", cluster.endpoints()));
    command.arg("--command-timeout=30s").args(words);
    command
}

fn jangada(cluster: &Cluster, words: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
    command.arg(format!("--endpoints={}", cluster.endpoints())).args(["--timeout", "30s"]);
    command.args(words);
    command
}

#[track_caller]
fn ran(mut command: Command) -> String {
    let Output { status, stdout, stderr } = command.output().expect("it starts");
    assert!(status.success(), "{command:?}: {}{}", text(&stdout), text(&stderr));
    text(&stdout)
}

#[test]
fn etcdctl_grants_renews_shows_and_revokes_leases() {
    let etcdctls = third_party::etcdctls();
    if etcdctls.is_empty() {
        return third_party::skip("etcdctl");
    }
    run(LIMIT, async {
        let cluster = Cluster::three().await;
        for program in &etcdctls {
            let ctl = |words: &[&str]| ran(etcdctl(program, &cluster, words));
            let granted = ctl(&["lease", "grant", "600"]);
            let id = granted.split_whitespace().nth(1).expect("lease ID granted ...").to_owned();
            assert_eq!(granted, format!("lease {id} granted with TTL(600s)"));
            assert_eq!(ctl(&["put", "a", "1", &format!("--lease={id}")]), "OK");
            let printed = ctl(&["lease", "timetolive", &id, "--keys"]);
            assert!(
                printed.starts_with(&format!("lease {id} granted with TTL(600s), remaining("))
                    && printed.ends_with("attached keys([a])"),
                "{printed}"
            );
            assert_eq!(ctl(&["lease", "list"]), format!("found 1 leases\n{id}"));
            let renewed = ctl(&["lease", "keep-alive", "--once", &id]);
            assert_eq!(renewed, format!("lease {id} keepalived with TTL(600)"));
            assert_eq!(ctl(&["lease", "revoke", &id]), format!("lease {id} revoked"));
            assert_eq!(ctl(&["get", "a"]), "");
            let gone = ctl(&["lease", "timetolive", &id]);
            assert_eq!(gone, format!("lease {id} already expired"));
            let again = etcdctl(program, &cluster, &["lease", "revoke", &id]).output();
            let again = again.expect("it starts");
            assert!(!again.status.success());
            assert!(text(&again.stderr).contains("requested lease not found"));
        }
    });
}

struct Running {
    child: Child,
    lines: std::io::Lines<BufReader<ChildStdout>>,
}

impl Running {
    fn start(mut command: Command) -> Running {
        let mut child =
            command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("it starts");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        Running { child, lines }
    }

    fn line(&mut self) -> String {
        self.lines.next().expect("it says something").expect("it is text")
    }

    fn tell(&self, signal: Signal) {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        kill_process(pid.expect("a pid is positive"), signal).expect("it runs");
    }

    fn ended(mut self) -> ExitStatus {
        self.child.wait().expect("it ends")
    }

    fn interrupt(self) {
        self.tell(Signal::INT);
        self.ended();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn jangada_grants_renews_shows_and_revokes_leases() {
    run(LIMIT, async {
        let cluster = Cluster::three().await;
        let run = |words: &[&str]| ran(jangada(&cluster, words));
        let id = run(&["lease", "grant", "600"]);
        assert_eq!(id.len(), 16, "{id}");
        run(&["put", "a", "1", "--lease", &id]);
        let printed = run(&["lease", "timetolive", &id, "--keys"]);
        assert!(printed.ends_with(" of 600 s remain\na"), "{printed}");
        let printed = run(&["lease", "timetolive", &id, "-o", "json"]);
        assert!(printed.contains("\"granted-ttl\":600") && !printed.contains("keys"), "{printed}");
        assert_eq!(run(&["lease", "list"]), id);
        let renewed = run(&["lease", "keep-alive", "--once", &id]);
        assert_eq!(renewed, format!("{id} renewed for 600 s"));
        assert_eq!(run(&["lease", "revoke", &id]), "");
        assert_eq!(run(&["get", "a"]), "");
        for words in [["timetolive", &id], ["revoke", &id], ["keep-alive", &id]] {
            let output = jangada(&cluster, &[&["lease"], &words[..]].concat()).output();
            assert_eq!(output.expect("it starts").status.code(), Some(1), "{words:?}");
        }
    });
}

fn waiting(cluster: &Cluster, name: &str) -> usize {
    let prefix = format!("{name}/");
    let keys = ran(jangada(cluster, &["get", &prefix, "--prefix", "--keys-only"]));
    keys.lines().filter(|line| !line.is_empty()).count()
}

fn token(line: &str) -> i64 {
    let word = line.split_whitespace().last().expect("key and revision");
    word.parse().unwrap_or_else(|_| panic!("no revision: {line}"))
}

#[test]
fn jangada_lock_and_elect_admit_one_holder_at_a_time() {
    run(LIMIT, async {
        let cluster = Cluster::three().await;
        let start = |words: &[&str]| Running::start(jangada(&cluster, words));
        let mut first = start(&["lock", "name"]);
        let held = first.line();
        assert!(held.starts_with("name/"), "{held}");
        let mut second = start(&["lock", "name"]);
        while waiting(&cluster, "name") < 2 {}
        first.interrupt();
        assert!(token(&held) < token(&second.line()), "the fencing token rises");
        second.interrupt();
        assert_eq!(waiting(&cluster, "name"), 0);
        let print = "echo $JANGADA_LOCK_KEY $JANGADA_LOCK_REV";
        let printed = ran(jangada(&cluster, &["lock", "name", "--", "sh", "-c", print]));
        assert!(printed.starts_with("name/") && token(&printed) > 0, "{printed}");
        let output = jangada(&cluster, &["lock", "name", "--", "false"]).output();
        assert_eq!(output.expect("it starts").status.code(), Some(1));

        let mut listener = start(&["elect", "e", "--listen"]);
        let mut a = start(&["elect", "e", "a"]);
        let elected = a.line();
        assert_eq!(elected.split_whitespace().nth(1), Some("a"), "{elected}");
        assert_eq!(listener.line(), elected);
        let mut b = start(&["elect", "e", "b"]);
        while waiting(&cluster, "e") < 2 {}
        a.interrupt();
        let followed = b.line();
        assert_eq!(followed.split_whitespace().nth(1), Some("b"), "{followed}");
        assert_eq!(listener.line(), followed);
        b.interrupt();
        listener.interrupt();

        let mut fencing = Command::new("sh");
        fencing
            .args([concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/fencing.sh")])
            .arg(env!("CARGO_BIN_EXE_jangada-lab"))
            .env("JANGADA_ENDPOINTS", cluster.endpoints())
            .current_dir(cluster.home());
        assert!(ran(fencing).ends_with("nothing was written"));
    });
}

#[test]
fn locks_and_elections_survive_restarts_of_members() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let start = |words: &[&str]| Running::start(jangada(&cluster, words));
        let (mut holder, mut leader) = (start(&["lock", "name"]), start(&["elect", "e", "a"]));
        let (held, led) = (holder.line(), leader.line());
        let mut waits = start(&["lock", "name"]);
        let mut listener = start(&["elect", "e", "--listen"]);
        assert_eq!(listener.line(), led);
        while waiting(&cluster, "name") < 2 {}
        for member in 0..3 {
            cluster.terminate(member).await;
            cluster.start(member);
            cluster.ready(member).await;
        }
        while waiting(&cluster, "name") < 2 {}
        holder.interrupt();
        assert!(token(&held) < token(&waits.line()));
        waits.interrupt();
        leader.interrupt();
        let mut next = Running::start(jangada(&cluster, &["elect", "e", "b"]));
        assert_eq!(next.line(), listener.line());
        next.interrupt();
        listener.interrupt();
    });
}

/// The lease would expire before pings reveal the frozen member.
#[test]
fn a_lease_is_renewed_while_the_first_endpoint_is_frozen() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let leader = cluster.leader().await;
        let frozen = (leader + 1) % 3;
        let id = ran(jangada(&cluster, &["lease", "grant", "10"]));
        cluster.process(frozen).signal(Signal::STOP);
        let urls = [frozen, leader].map(|member| cluster.members[member].client_url.clone());
        let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
        command.args(["lease", "keep-alive", "--once", &id, "--timeout=1h"]);
        command.args(["--endpoints", &urls.join(",")]);
        let mut renewal = Process::start("renewal", command, &cluster.home().join("renewal.log"));
        renewal.logged("renewed for 10 s").await;
    });
}

#[test]
fn a_listener_leaves_a_frozen_member() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let first = Running::start(jangada(&cluster, &["elect", "e", "a"]));
        let log = cluster.home().join("listener.log");
        let mut listener =
            Process::start("listener", jangada(&cluster, &["elect", "e", "--listen"]), &log);
        listener.logged(" a ").await;
        first.interrupt();
        cluster.process(0).signal(Signal::STOP);
        until(async || cluster.client(1).put_key("e/next", "b").await.ok()).await;
        listener.logged("e/next b ").await;
    });
}

#[test]
fn a_lock_is_held_until_its_command_ends() {
    run(LIMIT, async {
        let cluster = Cluster::three().await;
        let lock = |words: &[&str]| {
            Running::start(jangada(&cluster, &[&["lock", "name", "--"], words].concat()))
        };
        let script = "trap 'echo ends; exit 7' TERM; echo held; while :; do sleep 0.01; done";
        let mut first = lock(&["sh", "-c", script]);
        assert_eq!(first.line(), "held");
        let mut second = lock(&["echo", "then"]);
        let third = lock(&["echo", "never"]);
        while waiting(&cluster, "name") < 3 {}
        third.tell(Signal::TERM);
        assert_eq!(third.ended().code(), Some(128 + 15), "its command was never run");
        first.tell(Signal::INT);
        for _ in 0..5 {
            assert_eq!(waiting(&cluster, "name"), 2, "the command goes on, and so does the lock");
        }
        first.tell(Signal::TERM);
        assert_eq!(first.line(), "ends");
        assert_eq!(first.ended().code(), Some(7));
        assert_eq!(second.line(), "then");
    });
}

#[test]
fn renewals_and_listeners_outlast_an_outage_of_all_members() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        let id = ran(jangada(&cluster, &["lease", "grant", "30"]));
        ran(jangada(&cluster, &["put", "e/1", "first"]));
        let start = |words: &[&str]| {
            Process::start(words[0], jangada(&cluster, words), &cluster.home().join(words[0]))
        };
        let mut renewal = start(&["lease", "keep-alive", &id]);
        let mut listener = start(&["elect", "e", "--listen"]);
        renewal.logged("renewed").await;
        listener.logged("first").await;
        cluster.kill(0).await;
        renewal.logged("; retrying").await;
        listener.logged("; retrying").await;
        cluster.start_all().await;
        ran(jangada(&cluster, &["put", "e/1", "second"]));
        listener.logged("second").await;
    });
}

#[test]
fn holders_notice_that_their_key_is_deleted() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        let script = "echo held; exec cat";
        let lines: [&[&str]; 3] =
            [&["lock", "a"], &["lock", "a", "--", "sh", "-c", script], &["elect", "a", "me"]];
        for words in lines {
            let mut command = jangada(&cluster, words);
            command.stdin(Stdio::piped());
            let mut holder = Running::start(command);
            // `wait` would close it, which ends `cat`.
            let _input = holder.child.stdin.take();
            holder.line();
            ran(jangada(&cluster, &["del", "a/", "--prefix"]));
            let status =
                until(|| std::future::ready(holder.child.try_wait().expect("it ran"))).await;
            assert_eq!(status.code(), Some(1), "{words:?}");
        }
    });
}

#[cfg(target_os = "linux")]
#[test]
fn a_hangup_goes_to_the_command_unless_it_is_ignored() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        let script = "trap 'exit 5' HUP; trap 'exit 7' TERM; echo held; \
                      while kill -0 $PPID; do sleep 0.01; done";
        let lock = jangada(&cluster, &["lock", "a", "--", "sh", "-c", script]);
        for (disposition, status) in [("--default-signal=HUP", 5), ("--ignore-signal=HUP", 7)] {
            let mut command = Command::new("env");
            command.arg(disposition).arg(lock.get_program()).args(lock.get_args());
            let mut holder = Running::start(command);
            holder.line();
            holder.tell(Signal::HUP);
            if status == 7 {
                holder.tell(Signal::TERM);
            }
            assert_eq!(holder.ended().code(), Some(status));
        }
    });
}

#[test]
fn locks_and_elections_do_not_retry_without_permission() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 4).start().await;
        ran(jangada(&cluster, &["user", "add", "ada:x"]));
        users::enable(&mut users::users(&cluster, 0)).await;
        for line in ["lock a", "elect a me"] {
            let words: Vec<&str> = line.split(' ').chain(["--user=ada:x"]).collect();
            let log = cluster.home().join(format!("{}.log", words[0]));
            let mut client = Process::start(line, jangada(&cluster, &words), &log);
            client.logged("permission denied").await;
            assert_eq!(client.ended().await.code(), Some(1));
        }
    });
}

#[test]
fn a_waiter_logs_in_again_after_its_token_has_expired() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 4);
        let cluster = plan.flag("auth-token", "jwt,sign-method=HS256,priv-key=key,ttl=3s");
        let mut cluster = cluster.prepare();
        std::fs::write(cluster.home().join("key"), [7; 32]).expect("there is space");
        cluster.start_all().await;
        users::enable(&mut users::users(&cluster, 0)).await;
        let as_root = |words: &[&str]| jangada(&cluster, &[&["--user=root:x"], words].concat());
        let mut first = Running::start(as_root(&["lock", "a"]));
        first.line();
        let mut second = Running::start(as_root(&["lock", "a", "--", "echo", "then"]));
        until(async || {
            let keys = as_root(&["get", "a/", "--prefix", "--keys-only"]).output().ok()?;
            (text(&keys.stdout).matches("a/").count() == 2).then_some(())
        })
        .await;
        // The waiter's token is older than this one.
        let token = users::login(&cluster, 0).await;
        until(async || users::read_with(&cluster, 0, &token).await.err()).await;
        first.interrupt();
        assert_eq!(second.line(), "then");
    });
}

#[test]
fn etcdctl_and_jangada_wait_for_one_another() {
    let Some(program) = third_party::etcdctls().pop() else { return third_party::skip("etcdctl") };
    run(LIMIT, async {
        let cluster = Cluster::three().await;
        let mut ours = Running::start(jangada(&cluster, &["lock", "name"]));
        let held = ours.line();
        ours.interrupt();
        let printed = ran(jangada(&cluster, &["lock", "name", "--", "true"]));
        assert_eq!(printed, "");
        let id = ran(etcdctl(&program, &cluster, &["lease", "grant", "600"]));
        let id = id.split_whitespace().nth(1).expect("lease ID granted ...").to_owned();
        let key = format!("name/{}", id.trim_start_matches('0'));
        ran(etcdctl(&program, &cluster, &["put", &key, "", &format!("--lease={id}")]));
        let mut ours = Running::start(jangada(&cluster, &["lock", "name"]));
        while waiting(&cluster, "name") < 2 {}
        ran(etcdctl(&program, &cluster, &["lease", "revoke", &id]));
        assert!(token(&held) < token(&ours.line()));
        ours.interrupt();
    });
}
