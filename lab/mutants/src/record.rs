//! Records the stories in which `jangada play` shows a mutant.
//!
//! Each story in `lab/play/recordings` is named after its mutant. Its recording is the file next
//! to it, together with the mutant's edits.

use std::ffi::OsStr;
use std::path::Path;

use serde_json::{Value, json};

use crate::copy::Copy;
use crate::mutant::Mutant;
use crate::root;

/// Where the stories and their recordings are, relative to the workspace.
const FOLDER: &str = "lab/play/recordings";

/// Whether an outdated recording is replaced or only reported.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Write,
    Compare,
}

/// Returns whether the files now equal what the sources record.
pub(crate) fn record(mutants: &[Mutant], copy: &Copy, mode: Mode) -> Result<bool, String> {
    let folder = root().join(FOLDER);
    let mut are_equal = true;
    for entry in std::fs::read_dir(&folder).map_err(|error| format!("{FOLDER}: {error}"))? {
        let story = entry.map_err(|error| format!("{FOLDER}: {error}"))?.path();
        if story.extension() != Some(OsStr::new("story")) {
            continue;
        }
        let mutant =
            mutants.iter().find(|mutant| story.file_stem() == Some(OsStr::new(&mutant.name)));
        let mutant = mutant.ok_or(format!("{} is named after no mutant", story.display()))?;
        let (name, file) = (&mutant.name, story.with_extension("json"));
        let recording = recording(mutant, copy, &story)?;
        if std::fs::read_to_string(&file).is_ok_and(|old| old == recording) {
            println!("{name}: the recording is up to date");
        } else if mode == Mode::Write {
            std::fs::write(&file, recording).map_err(|error| format!("{name}: {error}"))?;
            println!("{name}: recorded");
        } else {
            println!("{name}: the recording is outdated; run cargo mutation-test --record");
            are_equal = false;
        }
    }
    Ok(are_equal)
}

/// Runs a story with its mutant, and returns the recording together with the mutant's edits.
fn recording(mutant: &Mutant, copy: &Copy, story: &Path) -> Result<String, String> {
    let name = &mutant.name;
    let recording = copy.record(mutant, story)?;
    let read: Value = serde_json::from_str(&recording).map_err(|error| error.to_string())?;
    if let Some(failure) = read["failure"].as_str() {
        return Err(format!("the story of {name} fails: {failure}"));
    }
    if read["violation"].is_null() {
        return Err(format!("the story of {name} violates nothing"));
    }
    let edits = mutant.edits.iter();
    let edits =
        edits.map(|edit| json!({"after": edit.after, "before": edit.before, "file": edit.file}));
    let bug = json!({"edits": edits.collect::<Vec<_>>(), "name": name});
    // The recording keeps its lines.
    Ok(recording.replacen('{', &format!("{{\"bug\":{bug},\n"), 1))
}
