//! Input is understood, or refused.

mod files;

use std::io::Write;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::as_etcdctl::links_in;
use crate::bad_input::{assert_says, refused};
use crate::consul::{self, agent};
use crate::support::certificates::Authority;
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::process::Process;
use crate::support::{run, third_party, until};

const LIMIT: Duration = Duration::from_secs(240);

fn with_input(mut command: Command, input: &[u8]) -> Output {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the program runs");
    child.stdin.take().expect("it is piped").write_all(input).expect("the program reads it");
    child.wait_with_output().expect("the program ends")
}

fn etcdctl(cluster: &Cluster, words: &[&str]) -> Command {
    let mut command = Command::new(links_in(cluster.home()).join("etcdctl"));
    command.args(words).env("ETCDCTL_ENDPOINTS", cluster.endpoints()).current_dir(cluster.home());
    command
}

#[test]
fn a_demand_for_security_that_nothing_enforces_stops_the_start() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).prepare();
        let authority = Authority::new(cluster.home(), "ca");
        let own = authority.issue("server", &["127.0.0.1"]);
        let (certificate, key) = (own.certificate.display(), own.key.display());
        let files = format!("--cert-file={certificate} --key-file={key}");
        let asks = "--client-cert-auth --trusted-ca-file=ca.pem";
        for flags in [asks, &format!("{asks} {files}"), &format!("{asks} --auto-tls"), &files] {
            let mut command = cluster.command(0);
            command.args(flags.split(' '));
            assert_says(&refused(&cluster, command).await, &["no listener enforces"]);
        }

        // As from a shell's variable that is not set, and from a guess at the variable's name.
        let (mut empty, mut misnamed) = (cluster.command(0), cluster.command(0));
        empty.arg("--root-password-file=");
        assert_says(&refused(&cluster, empty).await, &["--root-password-file", "a path"]);
        misnamed.env("JANGADA_ROOT_PASSWORD_FILE", "password");
        assert_says(&refused(&cluster, misnamed).await, &["ETCD_ROOT_PASSWORD_FILE"]);

        std::fs::write(cluster.home().join("a.yaml"), "name: a").expect("a file can be written");
        for flag in ["--root-password-file=password", "--client-cert-auth"] {
            let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
            command.args(["server", "--config-file=a.yaml", flag]).current_dir(cluster.home());
            assert_says(&refused(&cluster, command).await, &["cannot be honoured", "a.yaml"]);
        }
    });
}

#[test]
fn both_commands_read_a_transaction_as_etcdctl_does() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        let commands: [&dyn Fn() -> Command; 2] =
            [&|| cluster.jangada(0, &["txn"]), &|| etcdctl(&cluster, &["txn"])];
        for (number, command) in commands.into_iter().enumerate() {
            let (key, stored) = (format!(r#""a\t{number}""#), format!("a\t{number}"));
            let text = format!(
                "create({key}) = \"0\"\n\nput {key} \"one\\ntwo\"\nput json {{\"port\":80}}\n\n\n"
            );
            for result in ["SUCCESS", "FAILURE"] {
                let output = with_input(command(), text.as_bytes());
                assert!(output.stdout.starts_with(result.as_bytes()), "{output:?}");
            }
            for (key, value) in [(&*stored, "one\ntwo"), ("json", r#"{"port":80}"#)] {
                let found = cluster.client(0).get_key(key).await.expect("it is served");
                assert_eq!(found.as_deref(), Some(value));
            }
        }
    });
}

#[test]
fn etcdctl_drops_no_word() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        let put = etcdctl(&cluster, &["put", "greeting", "hello", "world"]);
        assert_says(&refused(&cluster, put).await, &["too many arguments"]);
        assert_eq!(cluster.client(0).get_key("greeting").await.expect("it is served"), None);

        let add = etcdctl(&cluster, &["user", "add", "ada", "--interactive=false"]);
        let said = with_input(add, b"two words\n").stderr;
        assert_says(&String::from_utf8_lossy(&said), &["has a blank"]);
    });
}

#[test]
fn a_terminal_gets_escapes_and_a_pipe_gets_the_bytes() {
    const CLEARS_THE_SCREEN: &str = "\x1b[2J";
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.client(0).put_key("k", CLEARS_THE_SCREEN).await.expect("it is served");
        for mut command in [cluster.jangada(0, &["get", "k"]), etcdctl(&cluster, &["get", "k"])] {
            let piped = command.output().expect("the program runs").stdout;
            assert_eq!(String::from_utf8_lossy(&piped), format!("k\n{CLEARS_THE_SCREEN}\n"));

            let mut terminal = Command::new("script");
            terminal.args(["--quiet", "--command", r#""$PROGRAM" get k"#, "/dev/null"]);
            terminal.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
            let Ok(shown) = terminal.env("PROGRAM", command.get_program()).output() else {
                return third_party::skip("script");
            };
            assert_eq!(String::from_utf8_lossy(&shown.stdout), "k\r\n\\x1b[2J\r\n");
        }
    });
}

#[test]
fn a_backup_from_a_member_that_freezes_fails() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        for number in 0..20 {
            let value =
                String::from_iter(std::iter::repeat_with(fastrand::alphabetic).take(1 << 20));
            cluster.client(0).put_key(&number.to_string(), &value).await.expect("it is served");
        }

        // The pipe holds the transfer up until the member is frozen.
        let mut command = etcdctl(&cluster, &["snapshot", "save", "-"]);
        let mut saving = command.stdout(Stdio::piped()).spawn().expect("the program runs");
        let mut pipe = saving.stdout.take().expect("it is piped");
        std::io::Read::read_exact(&mut pipe, &mut [0]).expect("the transfer begins");
        cluster.process(0).signal(Signal::STOP);
        std::thread::spawn(move || std::io::copy(&mut pipe, &mut std::io::sink()));
        assert!(!until(async || saving.try_wait().expect("it is our child")).await.success());
        saving.wait().expect("it has ended");
    });
}

#[test]
fn no_command_waits_for_ever_on_a_frozen_member() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.process(0).signal(Signal::STOP);
        let lines = ["snapshot save s.db", "watch a", "lock a", "elect a b", "lease keep-alive 1"];
        let mut processes = Vec::new();
        for line in lines {
            let words = Vec::from_iter(line.split(' '));
            for command in [cluster.jangada(0, &words), etcdctl(&cluster, &words)] {
                let log = cluster.home().join(format!("{}.log", processes.len()));
                processes.push(Process::start(line, command, &log));
            }
        }
        for process in &mut processes {
            assert!(!process.ended().await.success(), "{}", process.log());
        }
    });
}

#[test]
fn consul_refuses_what_would_change_the_meaning_of_a_request() {
    run(LIMIT, async {
        let (cluster, member) = consul::start_one().await;
        let (mut process, agent) = agent::spawn_at(&cluster, &member.url, "--data-dir=a --node=n");
        process.logged("listening for Consul's clients").await;
        member.put("kv/app/a", "1").await;
        for client in [&member, &agent] {
            for (query, status, text) in [
                ("recurse&datacenter=staging", 500, "No path to datacenter"),
                ("recurse&datacenter=staging&dc=dc1", 500, "No path to datacenter"),
                ("recurse&ns=team", 501, "namespaces"),
                ("recurse&partition=team", 501, "partitions"),
                ("recurse=false", 400, "recurse"),
                ("recurse&csa=7", 400, "csa"),
                ("recurse&filter=Key==b", 400, "filter"),
            ] {
                client.refuses("DELETE", &format!("kv/app/?{query}"), "", status, text).await;
            }
            let misspelt = json!({"Name": "web", "Chek": {"TTL": "1s"}});
            client.refuses("PUT", "agent/service/register", misspelt, 400, "Chek").await;
            assert_eq!(client.get("kv/app/a?raw&datacenter=dc1").await, Value::from(1));
        }
    });
}
