//! Runs the demonstration with the real program, and shows that its check can fail.

#[path = "../../src/bin/sharded/demo/check.rs"]
mod check;

use std::process::Command;

use jangada_sim::history::{Action, Consistency, History, Outcome};
use serde_json::{Value, json};

#[test]
fn the_store_stays_linearizable_while_ranges_split_and_hosts_join_and_die() {
    let _ports = crate::PORTS.blocking_lock();
    let folder = tempfile::tempdir().unwrap();
    let mut demo = Command::new(env!("CARGO_BIN_EXE_sharded"));
    demo.args(["demo", "--seconds", "1", "--output", "json"]).env("TMPDIR", folder.path());
    let output = demo.output().unwrap();
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{stdout}\n{stderr}");

    let summary: Value = serde_json::from_str(&stdout).unwrap();
    let phases = summary["phases"].as_array().unwrap();
    let hosts: Vec<&Value> = phases.iter().map(|phase| &phase["hosts"]).collect();
    assert_eq!(json!(hosts), json!([3, 5, 5, 4]));
    assert!(phases[3]["ranges"].as_u64().unwrap() > 4, "{stdout}");
    assert!(summary["scanned_keys"].as_u64().unwrap() > 0, "{stdout}");
    assert_eq!(summary["violations"], json!([]));
    assert_eq!(folder.path().read_dir().unwrap().count(), 0, "files were left behind");
}

#[test]
fn the_check_finds_a_stale_read_and_a_lost_write() {
    let violations = |read: &str, scanned: &[(&str, &str)]| {
        let mut history = History::new(0);
        for (time, value) in [(0, "old"), (2, "new")] {
            let put = history.invoked(0, time, Action::put("key", value));
            let outcome = Outcome::Written { revision: 0, succeeded: true, deleted: 0 };
            history.returned(put, time + 1, outcome);
        }
        let get = history.invoked(0, 4, Action::get("key", Consistency::Linearizable));
        let found = vec![Some(check::found(read.to_owned()))];
        history.returned(get, 5, Outcome::Read { revision: 0, found });
        let rows = scanned.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        check::violations(history, rows.collect()).join("\n")
    };
    assert_eq!(violations("new", &[("key", "new")]), "");
    assert!(violations("old", &[("key", "new")]).contains("no order"));
    assert!(violations("new", &[("key", "old")]).contains("the scan disagrees"));
    assert!(violations("new", &[]).contains("the scan disagrees"));
    assert!(violations("new", &[("key", "new"), ("other", "x")]).contains("nobody has written"));
    assert!(violations("new", &[("key", "new"), ("key", "new")]).contains("twice"));
}
