//! The store, with the data of etcd's and Consul's clients.

use std::io;
use std::path::Path;
use std::process::Command;

use jangada_kv::{COMMAND_VERSION, DecodeError};
use serde_json::Value;

use super::releases::{Tag, check_files, check_tags};
use super::{EARLY, LATE, Server};
use crate::fronts::{http, until};

/// The revisions before the first early write and before the first late one.
const EARLY_BASE: u64 = 1;
const LATE_BASE: u64 = 7;

/// The longest lease, 285 years, so that the date of a test does not matter.
const LEASE_SECONDS: &str = "9000000000";

const ROOT: &str = "--user=root:secret";

#[test]
fn a_data_directory_is_opened() {
    let write = |directory: &Path| {
        write_early(directory).stop();

        // With the log's first segment, a build could replay the log instead of reading the store.
        let server = start(directory, &["--snapshot-catchup-bytes=1"]);
        let first_segment = directory.join("data/member/wal/segment-0000000000000001");
        until(|| (!first_segment.exists()).then_some(()).ok_or(io::Error::other("no purge")));

        // The server is killed before its next commit, so the late writes are only in the log.
        write_late(&server);
    };
    check_files("store", write, |directory| {
        let server = start(directory, &[]);
        check_contents(&server);
        check_history(&server);
    });
}

#[test]
fn a_snapshot_is_restored() {
    let write = |directory: &Path| {
        let home = tempfile::tempdir().expect("a directory");
        let server = write_early(home.path());
        write_late(&server);
        run(client(&server, &format!("{ROOT} snapshot save snapshot.db")).current_dir(directory));
    };
    check_files("snapshot", write, |directory| {
        let server = restore(directory, "snapshot.db");
        check_contents(&server);
        check_history(&server);
    });
}

#[test]
fn a_full_backup_is_restored_with_its_incremental_backups() {
    let write = |directory: &Path| {
        let home = tempfile::tempdir().expect("a directory");
        write_early(home.path()).stop();

        let url = format!("--backup-url={}/", directory.display());
        let flags = [&url, "--backup-continuous", "--backup-continuous-interval=1s"];
        let server = start(home.path(), &flags);
        let await_backup = |field: &str, least: u64| {
            until(|| {
                let list = program("snapshot list ./ -o json").current_dir(directory).output()?;
                let list: Value = serde_json::from_slice(&list.stdout)?;
                let is_reached = list[0][field].as_u64() >= Some(least);
                is_reached.then_some(()).ok_or(io::Error::other(list.to_string()))
            });
        };

        // The waits make a chain of at least two. A server that stops uploads its last changes.
        await_backup("revision", LATE_BASE);
        write_keys_and_user(&server, LATE);
        await_backup("incrementals", 1);
        write_consul_and_enable_auth(&server);
        server.stop();
    };
    check_files("backups", write, |directory| check_contents(&restore(directory, "./")));
}

/// The archive is of commit 128cb1f6, with the data of the tests above: its data directory, its
/// directory of backups, a snapshot of its server, and a snapshot of a server that it has restored
/// from those backups.
#[test]
fn data_with_log_format_2_migrates_through_a_snapshot() {
    for snapshot in ["snapshot.db", "snapshot-of-backups.db"] {
        let directory = tempfile::tempdir().expect("a directory");
        let archive =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/log-format-2.tar.gz");
        run(Command::new("tar").args(["-xmzf", archive]).current_dir(&directory));

        let refusal = |line: &str| {
            let output = program(line).current_dir(&directory).output().expect("the binary runs");
            assert!(!output.status.success(), "{line}");
            String::from_utf8_lossy(&output.stderr).into_owned()
        };
        let segment = directory.path().join("old/member/wal/segment-0000000000000001");
        let log = || std::fs::read(&segment).expect("a file");
        let before = log();
        for line in [
            "server --data-dir=old --listen-peer-urls=http://127.0.0.1:0 \
             --listen-client-urls=http://127.0.0.1:0 --advertise-client-urls=http://127.0.0.1:0",
            "snapshot restore backups/ --data-dir=data",
        ] {
            let said = refusal(line);
            assert!(
                said.contains("save a snapshot") && said.contains("--bump-revision=0"),
                "{said}"
            );
        }
        assert!(log() == before, "the old version must still find its log");

        let server = restore(directory.path(), snapshot);
        check_contents(&server);
        // Incremental backups have the changes of keys, but no history.
        if snapshot == "snapshot.db" {
            check_history(&server);
        }
    }
}

#[test]
fn a_new_command_has_a_new_version() {
    // The bytes that precede each kind of tag (`docs/internals/store-format.md`).
    let places: [(&str, &[u8]); 7] = [
        ("command", &[]),
        ("put flags", &[1]),
        ("compare result", &[3, 1]),
        ("compare target", &[3, 1, 0]),
        ("transaction operation", &[3, 0, 1]),
        ("alarm", &[5, 1, 0]),
        ("command in the reserve", &[11]),
    ];

    let mut tags = Vec::new();
    for (place, before) in places {
        for tag in 0..=u8::MAX {
            let beginning = [before, &[tag]].concat();
            if decode(beginning.clone()) != Err(DecodeError::Tag(tag)) {
                let version = some_command(&beginning).version();
                tags.push(Tag { name: format!("{place} {tag}"), version });
            }
        }
    }
    check_tags("store-commands", COMMAND_VERSION, &tags);
}

/// Finds a command that begins with these bytes: any byte may follow, and then zeros or ones.
fn some_command(beginning: &[u8]) -> jangada_kv::Command {
    for next in 0..=u8::MAX {
        for filler in [0, 1] {
            let bytes = [beginning, &[next], &[filler; 64]].concat();
            let mut prefixes = (beginning.len()..bytes.len()).map(|end| bytes[..end].to_vec());
            if let Some(command) = prefixes.find_map(|prefix| decode(prefix).ok()) {
                return command;
            }
        }
    }
    panic!("found no command that begins with {beginning:?}; widen this search");
}

fn decode(bytes: Vec<u8>) -> Result<jangada_kv::Command, DecodeError> {
    jangada_kv::Command::decode(&bytes.into(), COMMAND_VERSION)
}

fn write_early(home: &Path) -> Server {
    let server = start(home, &[]);
    write_keys_and_user(&server, EARLY);
    ask(&server, &format!("compact {}", EARLY_BASE + 3));
    server
}

fn write_late(server: &Server) {
    write_keys_and_user(server, LATE);
    write_consul_and_enable_auth(server);
}

/// Makes six revisions, a lease, and a user who may read these keys only.
fn write_keys_and_user(server: &Server, name: &str) {
    let lease = ask(server, &format!("lease grant {LEASE_SECONDS}"));
    for line in [
        format!("put {name}/deleted gone"),
        format!("put {name}/small one"),
        format!("put {name}/small two"),
        format!("del {name}/deleted"),
        format!("put {name}/large {}", large_value(name)),
        format!("put {name}/leased held --lease={lease}"),
        format!("role add {name}"),
        format!("role grant-permission {name} read {name}/ --prefix"),
        format!("user add {name}:{name}-secret"),
        format!("user grant-role {name} {name}"),
    ] {
        ask(server, &line);
    }
}

fn write_consul_and_enable_auth(server: &Server) {
    let instance = r#"{"Node":"n1","Address":"10.0.0.1","Service":{"Service":"web","Port":80}}"#;
    http(server.ports[1], "PUT /v1/catalog/register", instance).expect("it is registered");
    http(server.ports[1], "PUT /v1/kv/colour?flags=42", "blue").expect("it is stored");

    for line in
        ["user add root:secret", "role add root", "user grant-role root root", "auth enable"]
    {
        ask(server, line);
    }
}

/// Long enough for the value log.
fn large_value(name: &str) -> String {
    name.repeat(1000)
}

fn check_contents(server: &Server) {
    for (name, other) in [(EARLY, LATE), (LATE, EARLY)] {
        let user = format!("--user={name}:{name}-secret");
        assert_eq!(ask(server, &format!("{user} get {name}/small --print-value-only")), "two");
        assert_refused(server, &format!("{user} get {other}/small"), "permission denied");
    }
    ask(server, &format!("{ROOT} auth disable"));

    check_keys(server, EARLY, EARLY_BASE);
    check_keys(server, LATE, LATE_BASE);

    let consul = |path: &str| json(&until(|| http(server.ports[1], &format!("GET {path}"), "")));
    let (key, instance) = (&consul("/v1/kv/colour")[0], &consul("/v1/catalog/service/web")[0]);
    // That is "blue" in Base64.
    assert_eq!((&key["Value"], &key["Flags"]), (&"Ymx1ZQ==".into(), &42.into()));
    assert_eq!((&instance["Address"], &instance["ServicePort"]), (&"10.0.0.1".into(), &80.into()));
}

fn check_keys(server: &Server, name: &str, base: u64) {
    let values = ask(server, &format!("get {name}/ --prefix --print-value-only"));
    assert_eq!(values, format!("{}\nheld\ntwo", large_value(name)));

    let key = |key: &str| json(&ask(server, &format!("get {name}/{key} -o json")))["kvs"][0].take();
    let small = key("small");
    let numbers = ["create_revision", "mod_revision", "version"].map(|field| small[field].as_u64());
    assert_eq!(numbers, [base + 2, base + 3, 2].map(Some));

    let lease = key("leased")["lease"].as_u64().expect("the key has a lease");
    let lease = ask(server, &format!("lease timetolive {lease:x} --keys"));
    assert!(lease.contains(LEASE_SECONDS) && lease.contains(&format!("{name}/leased")), "{lease}");
}

fn check_history(server: &Server) {
    let get = |key: &str, revision: u64| format!("get {key} --rev={revision} --print-value-only");
    assert_refused(server, &get("early/small", EARLY_BASE + 2), "has been compacted");
    assert_eq!(ask(server, &get("early/deleted", EARLY_BASE + 3)), "gone");
    assert_eq!(ask(server, &get("late/small", LATE_BASE + 2)), "one");
}

fn restore(directory: &Path, source: &str) -> Server {
    let line = format!("snapshot restore {source} --data-dir=data --bump-revision=0");
    run(program(&line).current_dir(directory));
    start(directory, &[])
}

/// Starts a server on the data directory `data` in `home`.
fn start(home: &Path, flags: &[&str]) -> Server {
    Server::start("ready to serve client requests", |[etcd, consul]| {
        // Consul's API would otherwise turn on a compaction by the clock.
        let mut command = program(&format!(
            "server --data-dir=data --bcrypt-cost=4 --listen-peer-urls=http://127.0.0.1:0 \
             --listen-client-urls=http://127.0.0.1:{etcd} \
             --advertise-client-urls=http://127.0.0.1:{etcd} \
             --listen-consul-urls=http://127.0.0.1:{consul} \
             --auto-compaction-mode=revision --auto-compaction-retention=1000"
        ));
        command.args(flags).current_dir(home);
        command
    })
}

fn ask(server: &Server, line: &str) -> String {
    run(&mut client(server, line))
}

fn assert_refused(server: &Server, line: &str, reason: &str) {
    let output = client(server, line).output().expect("the binary runs");
    assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{line}: {output:?}");
}

/// The timeout only ends a request that hangs.
fn client(server: &Server, line: &str) -> Command {
    program(&format!("--endpoints=127.0.0.1:{} --timeout=3m {line}", server.ports[0]))
}

fn program(line: &str) -> Command {
    let mut command = crate::jangada();
    command.args(line.split(' '));
    command
}

/// Returns what a command prints, which must succeed.
fn run(command: &mut Command) -> String {
    let output = command.output().expect("the binary runs");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).expect("the output is JSON")
}
