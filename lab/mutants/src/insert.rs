//! Inserts the mutants into the sources.
//!
//! A function that mutants edit gets a body for each of them, next to its own:
//!
//! ```text
//! fn majority(count: usize) -> usize {
//!     match *crate::active_mutant::NUMBER {
//!         // half_is_a_quorum
//!         7 => { count / 2 }
//!         _ => { count / 2 + 1 }
//!     }
//! }
//! ```
//!
//! So an edit can change any text of a function, and edits of different mutants do not conflict.
//! The price is one comparison per call, which does not slow down the search noticeably.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::mutant::{Edit, Mutant};
use crate::sources::Sources;

/// Appended to each crate that has mutants, and followed by their names.
const SWITCH: &str = r#"
/// The mutant that is active in this process.
pub(crate) mod active_mutant {
    /// Its place among the names, counted from 1, and 0 for none.
    pub(crate) static NUMBER: std::sync::LazyLock<usize> = std::sync::LazyLock::new(|| {
        let active = std::env::var("JANGADA_MUTANT").unwrap_or_default();
        NAMES.iter().position(|name| *name == active).map_or(0, |place| place + 1)
    });

    const NAMES: &[&str] = &"#;

/// A function's body: its file, and where it begins and ends.
type Body<'a> = (&'a Path, usize, usize);

/// The replacement of a part of a file.
type Change<'a> = (Range<usize>, &'a str);

/// Each mutant is inactive until it is selected by name. The error names every text that does not
/// fit the sources.
pub(crate) fn insert(mutants: &[Mutant], sources: &mut Sources) -> Result<(), String> {
    let mut bodies: BTreeMap<Body<'_>, BTreeMap<&str, Vec<Change<'_>>>> = BTreeMap::new();
    let mut misfits = String::new();
    for (mutant, edit) in
        mutants.iter().flat_map(|mutant| mutant.edits.iter().map(move |edit| (mutant, edit)))
    {
        let Edit { file, before, after } = edit;
        match place(edit, sources) {
            Ok((body, range)) => {
                let variants = bodies.entry((file, body.start, body.end)).or_default();
                variants.entry(&mutant.name).or_default().push((range, after));
            }
            Err(reason) => {
                let (name, file) = (&mutant.name, file.display());
                writeln!(misfits, "the mutant {name} does not fit {file}, {reason}:\n{before}")
                    .expect("writing to a string cannot fail");
            }
        }
    }
    if !misfits.is_empty() {
        return Err(format!("{misfits}adapt the texts in the files mutants.yaml"));
    }
    let mut switches: BTreeMap<PathBuf, Vec<&str>> = BTreeMap::new();
    // From the end of each file, so that earlier positions stay valid.
    for ((file, from, to), variants) in bodies.into_iter().rev() {
        let text = sources.text(file);
        let root = crate_root(file, sources).ok_or(format!("{} is in no crate", file.display()))?;
        let names = switches.entry(root).or_default();
        let mut choice = "\nmatch *crate::active_mutant::NUMBER {\n".to_owned();
        for (name, changes) in variants {
            let known = names.iter().position(|known| *known == name);
            let place = known.unwrap_or_else(|| {
                names.push(name);
                names.len() - 1
            });
            let body = changed(&text, from..to, changes);
            write!(choice, "// {name}\n{} => {{{body}}}\n", place + 1)
                .expect("writing to a string cannot fail");
        }
        let text =
            [&text[..from], &choice, "_ => {", &text[from..to], "}\n}\n", &text[to..]].concat();
        sources.0.insert(file.to_owned(), text.into_bytes());
    }
    for (root, names) in switches {
        let text = sources.text(&root);
        let text = format!("#![allow(warnings)]\n{text}{SWITCH}{names:?};\n}}\n");
        sources.0.insert(root, text.into_bytes());
    }
    Ok(())
}

/// The position of an edit's text, and of the body of the function around it.
fn place(edit: &Edit, sources: &Sources) -> Result<(Range<usize>, Range<usize>), String> {
    if !sources.0.contains_key(&edit.file) {
        return Err("which is not there".to_owned());
    }
    let text = sources.text(&edit.file);
    let places = occurrences(&text, &edit.before);
    let [range] = &places[..] else {
        return Err(format!("where its text occurs {} times", places.len()));
    };
    let is_around = |body: &Range<usize>| body.start <= range.start && range.end <= body.end;
    let body = bodies(&text).into_iter().find(is_around);
    Ok((body.ok_or("where its text lies in no function")?, range.clone()))
}

/// Where the words of `wanted` follow each other in `text`, with any white space between them.
fn occurrences(text: &str, wanted: &str) -> Vec<Range<usize>> {
    let words: Vec<&str> = wanted.split_whitespace().collect();
    let Some((first, rest)) = words.split_first() else { return Vec::new() };
    let starts = text.match_indices(first).map(|(from, _)| from);
    let end_of = |from: usize| {
        rest.iter().try_fold(from + first.len(), |at, word| {
            let next = text[at..].trim_start();
            let is_divided = next.len() < text[at..].len();
            (is_divided && next.starts_with(word)).then(|| text.len() - next.len() + word.len())
        })
    };
    starts.filter_map(|from| Some(from..end_of(from)?)).collect()
}

/// Relies on the format of the sources: a function ends with a brace that is indented like its
/// first line.
fn bodies(text: &str) -> Vec<Range<usize>> {
    let mut bodies = Vec::new();
    let mut at = 0;
    while at < text.len() {
        let rest = &text[at..];
        let line = rest.lines().next().unwrap_or_default();
        at += line.len() + 1;
        let Some(opening) = rest.find("{\n").filter(|_| is_function(line)) else { continue };
        // Declared and not defined, or empty.
        if rest[..opening].contains(";\n") || rest[..opening].contains("{}\n") {
            continue;
        }
        let indentation = &line[..line.len() - line.trim_start().len()];
        let from = text.len() - rest.len() + opening + 1;
        if let Some(length) = text[from..].find(&format!("\n{indentation}}}\n")) {
            at = from + length + 1;
            bodies.push(from..at);
        }
    }
    bodies
}

fn is_function(line: &str) -> bool {
    let Some((before, _)) = line.trim_start().split_once("fn ") else { return false };
    let is_qualified = ["pub", "async ", "const "].iter().any(|word| before.starts_with(word));
    before.is_empty() || is_qualified && before.ends_with(' ')
}

/// The `part` of `text`, with the changes applied.
fn changed(text: &str, part: Range<usize>, mut changes: Vec<Change<'_>>) -> String {
    changes.sort_by_key(|(range, _)| range.start);
    let mut result = String::new();
    let mut at = part.start;
    for (range, after) in changes {
        result.push_str(&text[at..range.start]);
        result.push_str(after);
        at = range.end;
    }
    result.push_str(&text[at..part.end]);
    result
}

fn crate_root(file: &Path, sources: &Sources) -> Option<PathBuf> {
    let folder = file.ancestors().find(|folder| folder.ends_with("src"))?;
    let roots = ["lib.rs", "main.rs"].map(|name| folder.join(name));
    roots.into_iter().find(|root| sources.0.contains_key(root))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "crates/a/src/b.rs";

    fn sources(text: &str) -> Sources {
        let files = [(FILE, text), ("crates/a/src/lib.rs", "mod b;\n")];
        Sources(files.map(|(path, text)| (path.into(), text.as_bytes().to_vec())).into())
    }

    fn mutant(name: &str, before: &str, after: &str) -> Mutant {
        let (before, after) = (before.to_owned(), after.to_owned());
        let edits = vec![Edit { file: FILE.into(), before, after }];
        let name = name.to_owned();
        let (bug, seen, prints) = <_>::default();
        Mutant { name, edits, bug, seen, prints, find: None, finders: Vec::new(), slow: false }
    }

    #[test]
    fn a_function_gets_a_body_for_each_mutant() {
        let text = "struct A;\nfn f(n: u8) -> u8 {\n    n /\n        2 + 1\n}\n";
        let mut sources = sources(text);
        let mutants = [mutant("half", "n / 2 + 1", "n / 2"), mutant("all", "/ 2", "")];
        insert(&mutants, &mut sources).expect("they fit");
        let expected = "struct A;\nfn f(n: u8) -> u8 {\nmatch *crate::active_mutant::NUMBER {\n\
                        // all\n1 => {\n    n  + 1\n}\n// half\n2 => {\n    n / 2\n}\n\
                        _ => {\n    n /\n        2 + 1\n}\n}\n}\n";
        assert_eq!(sources.text(Path::new(FILE)), expected);
        let root = sources.text(Path::new("crates/a/src/lib.rs"));
        assert!(
            root.contains("mod b;\n") && root.ends_with("&[\"all\", \"half\"];\n}\n"),
            "{root}"
        );
    }

    #[test]
    fn insert_reports_every_edit_that_does_not_match() {
        let text =
            "const N: u8 = 7;\n    pub(crate) fn f() {\n        g(1);\n        g(1);\n    }\n";
        let mutants =
            [mutant("gone", "g(2)", ""), mutant("twice", "g(1)", ""), mutant("out", "7", "")];
        let error = insert(&mutants, &mut sources(text)).expect_err("none fits");
        for reason in ["gone does not fit", "occurs 0 times", "occurs 2 times", "in no function"] {
            assert!(error.contains(reason) && error.contains(FILE), "{error}");
        }
    }
}
