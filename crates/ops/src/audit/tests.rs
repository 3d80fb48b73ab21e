use std::path::Path;

use serde_json::{Value, json};

use super::*;

fn file(path: &Path, bytes_max: u64, rotated_max: u32) -> Output {
    Output::File { path: path.to_owned(), bytes_max, rotated_max }
}

fn settings(path: &Path, when_full: WhenFull) -> AuditSettings {
    AuditSettings { output: file(path, u64::MAX, 1), prefixes: Prefixes::default(), when_full }
}

fn write(output: &Output, lines: &str) {
    output.write(&mut lines.as_bytes()).unwrap();
}

fn read(folder: &Path, name: &str) -> String {
    std::fs::read_to_string(folder.join(name)).unwrap_or_else(|_| "missing".to_owned())
}

#[test]
fn files_are_rotated_between_lines_and_the_oldest_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let output = file(&folder.path().join("log"), 6, 2);
    let files = || ["log", "log.1", "log.2", "log.3"].map(|name| read(folder.path(), name));
    write(&output, "a1\na2\nb1\n");
    assert_eq!(files(), ["b1\n", "a1\na2\n", "missing", "missing"]);
    write(&output, "longer than a file\nc1\n");
    assert_eq!(files(), ["c1\n", "longer than a file\n", "b1\n", "missing"]);
    // As after a crash in the middle of a rotation.
    std::fs::remove_file(folder.path().join("log.1")).unwrap();
    write(&output, "c2\nd1\n");
    assert_eq!(files(), ["d1\n", "c1\nc2\n", "b1\n", "missing"]);
}

#[test]
fn a_torn_line_does_not_spoil_the_next() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("log"), "whole\nto").unwrap();
    write(&file(&folder.path().join("log"), 100, 1), "next\n");
    assert_eq!(read(folder.path(), "log"), "whole\nto\nnext\n");
}

#[test]
fn the_target_of_a_link_is_rotated() {
    let folder = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("real", folder.path().join("link")).unwrap();
    let mut output = file(&folder.path().join("link"), 3, 1);
    output.prepare().unwrap();
    write(&output, "a1\nb1\n");
    assert_eq!(["link", "real.1"].map(|name| read(folder.path(), name)), ["b1\n", "a1\n"]);
}

#[test]
fn only_a_regular_file_is_accepted() {
    let error = AuditLog::open(settings(Path::new("/dev/null"), WhenFull::Drop), "m").unwrap_err();
    assert_eq!(error.to_string(), "it is not a regular file");
}

#[test]
fn lines_beyond_the_queue_are_dropped_and_a_line_counts_them() {
    let folder = tempfile::tempdir().unwrap();
    for (when_full, name) in [(WhenFull::Drop, "drop"), (WhenFull::Refuse, "refuse")] {
        let log = AuditLog::without_writer(settings(&folder.path().join(name), when_full), "m");
        let event = json!({"action": "x".repeat(QUEUE_BYTES_MAX / 4)});
        log.record(&event);
        assert!(log.admits_changes());
        (0..6).for_each(|_| log.record(&event));
        assert_eq!(log.admits_changes(), when_full == WhenFull::Drop);
        assert_eq!(log.0.dropped_lines.get(), 3);

        log.0.queue().is_closing = true;
        log.0.write();
        assert!(log.admits_changes());
        let text = read(folder.path(), name);
        let last: Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
        assert_eq!(text.lines().count(), 5);
        assert_eq!((&last["action"], &last["count"]), (&json!("lines_dropped"), &json!(3)));
    }
}

#[test]
fn a_range_is_covered_if_one_of_its_keys_is() {
    let letters = [b'a', b'b', b'c', u8::MAX];
    let extend = |words: &[Vec<u8>]| -> Vec<Vec<u8>> {
        words
            .iter()
            .flat_map(|word| letters.map(|letter| [word.as_slice(), &[letter]].concat()))
            .collect()
    };
    let short = extend(&[Vec::new()]);
    let keys = [extend(&short), short].concat();
    let mut uncovered = 0;
    for included in &keys {
        for excluded in &keys {
            let (included, excluded) = (vec![included.clone()], vec![excluded.clone()]);
            let prefixes = Prefixes { included, excluded };
            for start in &keys {
                for end in keys.iter().map(|end| Some(end.as_slice())).chain([None]) {
                    let is_within =
                        |key: &[u8]| start[..] <= *key && end.is_none_or(|end| key < end);
                    let has_key = keys.iter().any(|key| is_within(key) && prefixes.covers_key(key));
                    let is_covered = prefixes.covers_range(start, end);
                    assert!(is_covered || !has_key, "{prefixes:?} {start:?} {end:?}");
                    uncovered += usize::from(!is_covered);
                }
            }
        }
    }
    assert!(uncovered > 0);
    let prefixes = Prefixes { included: vec![b"/a/".into()], excluded: vec![b"/a/x/".into()] };
    assert!(!prefixes.covers_range(b"/a/x/", Some(b"/a/x0")));
    assert!(!prefixes.covers_range(b"/a0", None));
    assert!(!prefixes.covers_range(b"/", Some(b"/a/")));
}

#[test]
fn a_request_line_keeps_its_order_and_omits_missing_fields() {
    let action = json!({"action": "login"});
    let complete = RequestLine {
        user: Some("u"),
        certificate: Some("c"),
        remote: Some(([10, 0, 0, 1], 80).into()),
        action: &action,
        outcome: Outcome::Ok { revision: Some(2) },
    };
    let author = r#""user":"u","certificate":"c","remote":"10.0.0.1:80""#;
    assert_eq!(
        serde_json::to_string(&complete).unwrap(),
        format!(r#"{{{author},"action":"login","result":"ok","revision":2}}"#)
    );
    let outcome = Outcome::Unknown { error: None };
    let bare = RequestLine { user: None, certificate: None, remote: None, outcome, ..complete };
    assert_eq!(serde_json::to_string(&bare).unwrap(), r#"{"action":"login","result":"unknown"}"#);
}
