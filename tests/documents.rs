//! Checks the texts: the files and items that the documents name exist, and the words are those of the
//! field.

use std::path::{Path, PathBuf};

/// Folders whose files the documents name by their path from the root.
const FOLDERS: [&str; 7] =
    ["benches/", "crates/", "docs/", "examples/", "fuzz/", "packaging/", "tests/"];

fn root() -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).expect("the file can be read")
}

/// All files with this ending below a folder.
fn files(folder: &Path, ending: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).expect("the folder can be read") {
        let path = entry.expect("the folder can be read").path();
        if path.is_dir() {
            found.extend(files(&path, ending));
        } else if path.to_string_lossy().ends_with(ending) {
            found.push(path);
        }
    }
    found
}

/// The texts between backticks, without code blocks.
fn quoted(text: &str) -> Vec<&str> {
    let prose = text.split("```").step_by(2);
    prose.flat_map(|prose| prose.split('`').skip(1).step_by(2)).collect()
}

#[test]
fn documents_name_files_that_exist() {
    let root = root();
    let mut documents = files(&root.join("docs"), ".md");
    documents.push(root.join("README.md"));
    documents.push(root.join("CONTRIBUTING.md"));
    let mut missing = Vec::new();
    for document in documents {
        let text = read(&document);
        let named = quoted(&text).into_iter();
        let paths = named.filter(|path| FOLDERS.iter().any(|folder| path.starts_with(folder)));
        let paths = paths.filter(|path| !path.contains([' ', '*', '<']));
        // A test is named by its file and its function.
        let (tests, paths): (Vec<_>, Vec<_>) = paths.partition(|path| path.contains("::"));
        for test in tests {
            let (file, function) = test.split_once("::").expect("there are both");
            let path = root.join(file);
            if !path.exists() || !read(&path).contains(&format!("fn {function}(")) {
                missing.push(test.into());
            }
        }
        let links = text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
        let links = links.filter(|link| !link.is_empty() && !link.contains("://"));
        let folder = document.parent().expect("a document is in a folder");
        let targets = paths
            .into_iter()
            .map(|path| root.join(path))
            .chain(links.map(|link| folder.join(link)));
        missing.extend(targets.filter(|target| !target.exists()));
    }
    assert!(missing.is_empty(), "documents name files that do not exist: {missing:#?}");
}

#[test]
fn the_architecture_names_items_that_exist() {
    let root = root();
    let sources = files(&root.join("crates"), ".rs");
    let source: String = sources.iter().map(|path| read(path)).collect();
    let text = read(&root.join("docs/architecture.md"));
    let is_item = |name: &&str| {
        name.contains(char::is_uppercase)
            && name.chars().all(|letter| letter.is_alphanumeric() || "_:".contains(letter))
    };
    let items = quoted(&text).into_iter().filter(is_item);
    let is_gone = |item: &&str| item.split("::").any(|part| !source.contains(part));
    let gone: Vec<&str> = items.filter(is_gone).collect();
    assert!(gone.is_empty(), "docs/architecture.md names items that do not exist: {gone:?}");
}

/// Words that have a clearer substitute: the actor's name, or the term of the field.
const WORDS: [(&str, &str); 12] = [
    ("whoever", "client, leader, member"),
    ("somebody", "a client, another member"),
    ("nobody", "no client, no member"),
    ("anybody", "any client, any member"),
    ("everybody", "all clients, all members"),
    ("under way", "in progress, in flight"),
    ("anew", "again, from the start"),
    ("is told", "receives"),
    ("hears of", "learns, receives"),
    ("rot", "corruption"),
    ("beside", "next to, in addition to"),
    ("stepped part", "sans-I/O component"),
];

/// The longest line of a comment or of prose.
const COLUMNS_MAX: usize = 100;

#[test]
fn texts_use_the_terms_of_the_field_and_fit_100_columns() {
    let root = root();
    let mut paths: Vec<PathBuf> =
        ["README.md", "CONTRIBUTING.md", "CHANGELOG.md"].map(|name| root.join(name)).into();
    for folder in FOLDERS {
        paths.extend(files(&root.join(folder), ".rs"));
        paths.extend(files(&root.join(folder), ".md"));
    }
    // Generated, and this list.
    paths.retain(|path| !path.to_string_lossy().contains("/proto/") && !path.ends_with(file!()));
    let mut wrong = Vec::new();
    for path in paths {
        let is_prose = path.extension().is_some_and(|ending| ending == "md");
        for (number, line) in read(&path).lines().enumerate() {
            let place = format!("{}:{}", path.display(), number + 1);
            let letters = line.to_lowercase().replace(|letter: char| !letter.is_alphabetic(), " ");
            let found = WORDS
                .iter()
                .filter(|(word, _)| format!(" {letters} ").contains(&format!(" {word} ")));
            wrong.extend(found.map(|(word, better)| format!("{place}: {word:?}; say {better}")));
            // Tables and links cannot be wrapped.
            let text = line.trim_start().trim_start_matches(['/', '!']).trim_start();
            let is_text = is_prose || line.trim_start().starts_with("//");
            let is_fixed = text.starts_with('|') || text.contains("://") || text.contains("](");
            if is_text && !is_fixed && COLUMNS_MAX < line.chars().count() {
                wrong.push(format!("{place}: longer than {COLUMNS_MAX} columns"));
            }
        }
    }
    assert!(wrong.is_empty(), "{} lines need another wording:\n{}", wrong.len(), wrong.join("\n"));
}
