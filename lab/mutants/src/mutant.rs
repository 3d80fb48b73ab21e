//! Mutants as files, next to the checks that find them.
//!
//! Each folder of tests may have a file `mutants.yaml`:
//!
//! ```yaml
//! finders: [random schedules, core world]
//! mutants:
//!
//! - name: half_is_a_quorum
//!   bug: Half of the voters count as a quorum
//!   seen: async-raft
//!   edits:
//!   - file: crates/raft/src/quorum.rs
//!     before: count / 2 + 1
//!     after: count / 2
//!
//! - name: clone_unnoticed
//!   bug: Two machines run as one member, and no member notices
//!   find: "cargo test-lab --test binary operator::"    # or: jangada sim --seed 0
//!   prints: or its clone ends
//!   edits: ...
//! ```
//!
//! `before` must occur exactly once in the file, ignoring white space, and inside a function body.
//! Edits of different mutants may overlap.
//!
//! *Finders* are the checks in `lab/mutants/finders`. A mutant that names none uses its file's.
//! A `find` command replaces them: it may begin with `NAME=value`, and must always terminate.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::sources::Sources;

/// A deliberate bug: its edits of the sources, and the checks that must find it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Mutant {
    pub(crate) name: String,
    /// What goes wrong, in a sentence for `docs/internals/mutants.md`.
    pub(crate) bug: String,
    /// The systems or papers that had it; empty for a bug of this project's own.
    #[serde(default)]
    pub(crate) seen: String,
    /// A command that finds the bug, instead of finders.
    #[serde(default)]
    pub(crate) find: Option<String>,
    #[serde(default)]
    pub(crate) finders: Vec<String>,
    /// A part of the check's message that only this bug causes.
    #[serde(default)]
    pub(crate) prints: String,
    /// Whether the search takes too long for `--quick`.
    #[serde(default)]
    pub(crate) slow: bool,
    pub(crate) edits: Vec<Edit>,
}

/// The replacement of the text `before` by `after` in one file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Edit {
    pub(crate) file: PathBuf,
    pub(crate) before: String,
    pub(crate) after: String,
}

/// The content of a file `mutants.yaml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Mutants {
    #[serde(default)]
    finders: Vec<String>,
    mutants: Vec<Mutant>,
}

impl Mutant {
    /// Reads all files `mutants.yaml`. Fails if a name repeats, or if a mutant has no check.
    pub(crate) fn all(sources: &Sources) -> Result<Vec<Mutant>, String> {
        let mut all = Vec::new();
        let files = sources.0.keys().filter(|path| path.ends_with("mutants.yaml"));
        for path in files {
            all.extend(read(path, &sources.text(path))?);
        }
        let mut names = BTreeSet::new();
        for mutant in &all {
            let Mutant { name, find, finders, prints, .. } = mutant;
            if !names.insert(name) {
                return Err(format!("two mutants have the name {name}"));
            }
            let is_complete = match find {
                Some(_) => finders.is_empty() && !prints.is_empty(),
                None => !finders.is_empty(),
            };
            if !is_complete {
                return Err(format!("{name} needs either finders, or `find` and `prints`"));
            }
        }
        Ok(all)
    }

    pub(crate) fn is_quick(&self) -> bool {
        self.find.is_none() && !self.slow
    }
}

fn read(path: &Path, text: &str) -> Result<Vec<Mutant>, String> {
    let file: Mutants =
        serde_saphyr::from_str(text).map_err(|error| format!("{}: {error}", path.display()))?;
    let Mutants { finders, mut mutants } = file;
    let names_no_check = |mutant: &&mut Mutant| mutant.finders.is_empty() && mutant.find.is_none();
    for mutant in mutants.iter_mut().filter(names_no_check) {
        mutant.finders.clone_from(&finders);
    }
    Ok(mutants)
}
