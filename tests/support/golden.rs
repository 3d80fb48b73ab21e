//! Holds this build to the golden files of each release, in `tests/golden/VERSION`.
//!
//! Each test both writes one file and checks it, so that what is written and what is expected stand
//! side by side. It writes only at a release ("Release" in `CONTRIBUTING.md`).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// If this variable is set, each test first writes its file for the workspace's version.
const WRITE_VARIABLE: &str = "JANGADA_WRITE_GOLDEN";

/// Calls `read` with a fresh copy of the directory that `write` has filled in each release.
pub(crate) fn check_files(name: &str, write: impl FnOnce(&Path), read: impl Fn(&Path)) {
    let archives = of_each_release(&format!("{name}.tar.gz"), |archive| {
        let directory = tempfile::tempdir().expect("a directory");
        write(directory.path());
        tar(&["--owner=0", "--group=0", "--numeric-owner", "-czf"], archive, directory.path());
    });

    for archive in archives {
        // The output of a failed test thus names the release.
        println!("opening {}", archive.display());
        let directory = tempfile::tempdir().expect("a directory");
        tar(&["-xmzf"], &archive, directory.path());
        read(directory.path());
    }
}

/// A number or a name that a decoder accepts for a kind of command or message.
pub(crate) struct Tag {
    pub(crate) name: String,
    /// The version that all members must support before it is used.
    pub(crate) version: u16,
}

/// Compares the tags that this build decodes with those of each release. None may be lost, and a
/// new one needs a version that the release did not support. `newest` is this build's version.
pub(crate) fn check_tags(name: &str, newest: u16, tags: &[Tag]) {
    let lists = of_each_release(&format!("{name}.tags"), |list| {
        let names: String = tags.iter().map(|tag| format!("{}\n", tag.name)).collect();
        fs::write(list, format!("version {newest}\n{names}")).expect("a file");
    });

    for list in lists {
        let (release, text) = (list.display(), fs::read_to_string(&list).expect("a text"));
        let (heading, names) = text.split_once('\n').expect("a heading");
        let number = heading.strip_prefix("version ").and_then(|number| number.parse().ok());
        let released: u16 = number.expect("the heading has the version");

        for name in names.lines() {
            let is_decoded = tags.iter().any(|tag| tag.name == name);
            assert!(is_decoded, "this build does not decode `{name}` of {release}");
        }

        for Tag { name, version } in tags {
            assert!(*version <= newest, "`{name}` has version {version}; raise {newest} to that");
            if names.lines().any(|frozen| frozen == name) {
                continue;
            }
            assert!(
                *version > released,
                "`{name}` is not in {release}, so it needs a version above {released}; see \
                 \"Change a format\" in CONTRIBUTING.md"
            );
        }
    }
}

/// The file with this name in the directory of each release. Between releases the workspace keeps
/// the version of the last one, so its own version must always be among them.
fn of_each_release(name: &str, write: impl FnOnce(&Path)) -> Vec<PathBuf> {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden");
    let present = golden.join(env!("CARGO_PKG_VERSION"));
    let own = present.join(name);

    if std::env::var_os(WRITE_VARIABLE).is_some() {
        assert!(!own.exists(), "{} exists, and a release's files never change", own.display());
        fs::create_dir_all(&present).expect("a directory");
        write(&own);
    }
    assert!(own.exists(), "{} is missing; see \"Release\" in CONTRIBUTING.md", own.display());

    let releases = fs::read_dir(golden).expect("a directory");
    let releases = releases.map(|release| release.expect("an entry").path());
    releases.filter(|release| release.is_dir()).map(|release| release.join(name)).collect()
}

/// Packs or unpacks all of `directory`. The log's files are mostly zeros, and shrink to little.
fn tar(options: &[&str], archive: &Path, directory: &Path) {
    let status =
        Command::new("tar").args(options).arg(archive).arg(".").current_dir(directory).status();
    assert!(status.expect("tar is installed").success(), "tar fails on {}", archive.display());
}
