//! The binary's exit status and output without a cluster.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Output;

fn jangada(words: &[&str]) -> Output {
    crate::jangada().args(words).output().expect("the binary runs")
}

fn fails(words: &[&str], status: i32, description: &str) {
    let output = jangada(words);
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(status), "{words:?}: {said}");
    assert!(said.contains(description), "{words:?}: {said}");
    assert_eq!(output.stdout, b"", "{words:?}");
}

#[test]
fn an_invalid_command_line_exits_with_2() {
    fails(&[], 2, "Usage:");
    fails(&["nonsense"], 2, "unrecognized subcommand");
    fails(&["get"], 2, "<KEY>");
    fails(&["get", "a", "b", "--prefix"], 2, "exclude one another");
    fails(&["put", "a", "b", "--timeout", "soon"], 2, "write a duration");
    fails(&["txn", "--interactive=true"], 2, "there are no prompts");
    fails(&["dev", "--base-port", "60000"], 2, "choose a lower --base-port");
}

#[test]
fn invalid_server_flags_exit_with_2() {
    fails(&["--nmae", "a"], 2, "did you mean --name?");
    fails(&["server", "--cert-file", "a"], 2, "must both be present");
    fails(&["server", "--heartbeat-interval", "500"], 2, "at least as 5 times as");
    fails(&["server", "--initial-cluster", "a=http://localhost:2380"], 2, "local name \"default\"");
}

#[test]
fn failures_exit_with_1() {
    fails(&["server", "--config-file", "/nowhere/etcd.yml"], 1, "cannot be read");
    fails(&["log", "check", "/nowhere/wal"], 1, "/nowhere/wal");
}

#[test]
fn an_unreachable_cluster_exits_with_1_and_names_every_endpoint() {
    // Bound and closed again, so no server listens there.
    let closed = |_| {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a free port");
        listener.local_addr().expect("a bound socket").to_string()
    };
    let [a, b] = [(); 2].map(closed);
    let endpoints = format!("{a},{b}");
    for words in [&["get", "k"][..], &["put", "k", "v"], &["del", "k"], &["member", "list"]] {
        let words = [&["--endpoints", &endpoints], words].concat();
        fails(&words, 1, &a);
        fails(&words, 1, &b);
    }
    // A server that accepts connections and never responds must not block a command.
    let silent = TcpListener::bind(("127.0.0.1", 0)).expect("a free port");
    let address = silent.local_addr().expect("a bound socket").to_string();
    let words = ["--timeout", "200ms", "--endpoints", &address, "put", "k", "v"];
    fails(&words, 1, "has not answered within 0.2 s");
}

#[test]
fn help_and_version_exit_with_0() {
    for words in [&["--help"][..], &["server", "--help"], &["--version"], &["get", "--help"]] {
        let output = jangada(words);
        assert_eq!(output.status.code(), Some(0), "{words:?}");
        assert!(!output.stdout.is_empty(), "{words:?}");
        assert_eq!(output.stderr, b"", "{words:?}");
    }
    let version = jangada(&["--version"]).stdout;
    assert!(version.starts_with(b"etcd Version: 3.7."));
}

#[test]
fn commands_of_the_lab_start_the_second_program_with_the_same_words() {
    // A link in a folder of its own, because a real `jangada-lab` may lie beside the binary.
    let home = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
    let link = home.path().join("jangada");
    std::fs::hard_link(env!("CARGO_BIN_EXE_jangada"), &link).expect("both are in one file system");
    let on_path = home.path().join("bin");
    std::fs::create_dir(&on_path).expect("a folder");
    let words = ["-o", "json", "sim", "--seeds", "3", "--help"];
    let run = || {
        let output = crate::program(&link).env("PATH", &on_path).args(words).output();
        output.expect("the binary runs")
    };

    let missing = run();
    assert_eq!(missing.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&missing.stderr).contains("needs the program jangada-lab"));

    write_script(&on_path.join("jangada-lab"), "echo on the path: \"$@\"");
    assert_eq!(run().stdout, b"on the path: -o json sim --seeds 3 --help\n");

    write_script(&home.path().join("jangada-lab"), "exit 9");
    assert_eq!(run().status.code(), Some(9), "the program beside the binary comes first");
}

/// A shell writes the file. If this process did, a child that another test is starting could still
/// hold it open for writing, and Linux would refuse to run it.
fn write_script(path: &Path, line: &str) {
    let mut shell = crate::program("/bin/sh");
    shell.args(["-c", "printf '#!/bin/sh\\n%s\\n' \"$1\" >\"$0\""]).arg(path).arg(line);
    assert!(shell.status().expect("there is a shell").success());
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).expect("the file is ours");
}
