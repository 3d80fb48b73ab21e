//! Walks the help texts of the real programs, so that a missing command or flag fails.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use super::{links_in, originals, printed};

fn help(folder: &Path, words: &[&str], last: &str) -> String {
    let mut command = Command::new(folder.join(words[0]));
    command.args(&words[1..]).arg(last);
    printed(command)
}

/// Jangada's help, with each flag on one line. A long description has a line of its own there.
fn own_help(folder: &Path, words: &[&str], last: &str) -> String {
    help(folder, words, last).replace("\n          ", "  ")
}

/// The indented names under the headings of commands.
fn commands_in(help: &str) -> BTreeSet<&str> {
    let lists = help.split("\n\n").filter_map(|section| section.split_once('\n'));
    let lists =
        lists.filter(|(title, _)| title.ends_with("Commands:") || title.ends_with("commands"));
    let lines = lists.flat_map(|(_, list)| list.lines());
    lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect()
}

/// Each flag with its short form and type, such as `-w, --write-out string`, and its default.
fn flags_in(help: &str) -> BTreeSet<(&str, Option<&str>)> {
    let lines = help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"));
    let flags = lines.filter_map(|line| line.trim_start().split_once("  "));
    flags
        .map(|(flag, about)| (flag, about.rsplit_once(" (default ").map(|parts| parts.1)))
        .collect()
}

/// Returns the number of commands and flags that it has compared.
fn compare(theirs: &Path, ours: &Path, words: &[&str]) -> usize {
    let (expected, found) = (help(theirs, words, "--help"), own_help(ours, words, "--help"));
    assert!(found.contains(&format!("Usage:\n  {} ", words.join(" "))), "{words:?}: {found}");
    // The real etcdutl repeats the flags of the program in the help of each command.
    let global = own_help(ours, &words[..1], "--help");
    let found_flags = &flags_in(&found) | &flags_in(&global);
    for (flag, default) in flags_in(&expected) {
        let own = found_flags.iter().find(|(own, _)| *own == flag);
        let (_, own_default) = own.unwrap_or_else(|| panic!("{words:?} lacks {flag}"));
        // The defaults of a restore are those of `jangada snapshot restore`.
        assert!(*own_default == default || words.ends_with(&["restore"]), "{words:?} {flag}");
    }
    let below = commands_in(&expected).into_iter();
    let below = below.map(|name| compare(theirs, ours, &[words, &[name]].concat()));
    1 + flags_in(&expected).len() + below.sum::<usize>()
}

mod nightly {
    use super::*;

    #[test]
    #[ignore = "needs etcdctl and etcdutl 3.7, which the nightly step `etcd` builds"]
    fn every_command_and_flag_of_the_real_etcdctl_exists() {
        let home = tempfile::tempdir().expect("a temporary folder can be made");
        let (theirs, ours) = (originals().0, links_in(home.path()));
        assert!(compare(&theirs, &ours, &["etcdctl"]) > 180, "the walk has missed commands");
        assert!(compare(&theirs, &ours, &["etcdutl"]) > 30, "the walk has missed commands");
        let expected = help(&theirs, &["etcdctl"], "options");
        let found = own_help(&ours, &["etcdctl"], "options");
        assert!(flags_in(&expected).len() > 20);
        assert_eq!(flags_in(&found), flags_in(&expected));
    }
}
