//! Checks the layering of this crate's folders.

use std::path::{Path, PathBuf};

fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).expect("the folder can be read") {
        let path = entry.expect("the folder can be read").path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.push(path);
        }
    }
    found
}

fn imported(code: &str) -> impl Iterator<Item = &str> {
    let paths = code.split("crate::").skip(1);
    paths.filter_map(|path| path.split(|end: char| end != '_' && !end.is_alphanumeric()).next())
}

#[test]
fn folders_import_only_from_those_below() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let read = |path: &Path| std::fs::read_to_string(path).expect("the file can be read");
    // The table in `lib.rs` lists the highest folder first.
    let documentation = read(&root.join("lib.rs"));
    let rows = documentation.lines().filter_map(|line| line.strip_prefix("//! | `"));
    let folders: Vec<&str> = rows.filter_map(|row| row.split('`').next()).collect();
    let mut wrong = Vec::new();
    for path in files(&root) {
        let place = path.strip_prefix(&root).expect("the file is in the folder");
        let Some(folder) = place.iter().next().filter(|_| path.parent() != Some(&root)) else {
            continue; // the crate's root joins them all
        };
        let own = folders.iter().position(|name| folder == *name).unwrap_or(folders.len());
        // This many `super` lead out of the folder.
        let depth = place.iter().count() - usize::from(place.ends_with("mod.rs"));
        for line in read(&path).lines() {
            let code = line.split("//").next().unwrap_or_default();
            let climbs = code.starts_with("use ") && depth <= code.matches("super::").count();
            if climbs || imported(code).any(|name| !folders[own..].contains(&name)) {
                wrong.push(format!("{}: {}", place.display(), code.trim()));
            }
        }
    }
    assert!(wrong.is_empty(), "these import from a folder above, or from the root: {wrong:#?}");
}
