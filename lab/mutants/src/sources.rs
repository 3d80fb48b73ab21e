//! The files of the workspace, and a copy of them.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The files of a workspace by their paths in it, without build output and without Git's files.
pub(crate) struct Sources(pub(crate) BTreeMap<PathBuf, Vec<u8>>);

impl Sources {
    pub(crate) fn read(root: &Path) -> Result<Sources, String> {
        let mut files = BTreeMap::new();
        let mut folders = vec![PathBuf::new()];
        while let Some(folder) = folders.pop() {
            let path = root.join(&folder);
            let failed = |error: std::io::Error| format!("{}: {error}", path.display());
            for entry in fs::read_dir(&path).map_err(failed)? {
                let entry = entry.map_err(failed)?;
                let (name, kind) = (entry.file_name(), entry.file_type().map_err(failed)?);
                if kind.is_dir() && name != "target" && name != ".git" {
                    folders.push(folder.join(name));
                } else if entry.path().is_file() {
                    // Follows links: a crate reaches its examples and licences by them.
                    files.insert(folder.join(name), fs::read(entry.path()).map_err(failed)?);
                }
            }
        }
        Ok(Sources(files))
    }

    pub(crate) fn text(&self, path: &Path) -> String {
        String::from_utf8_lossy(&self.0[path]).into_owned()
    }

    /// Gives the crates another version. Cargo then separates the builds of the copy and of the
    /// workspace, and both can share all other crates.
    pub(crate) fn change_version(&mut self) {
        for manifest in ["Cargo.toml", "lab/Cargo.toml"].map(Path::new) {
            let text = self.text(manifest);
            let start = "\nversion = \"";
            let (before, after) = text.split_once(start).expect("the crates share a version");
            let (version, after) = after.split_once('"').expect("a string ends");
            let text = [before, start, version, "+mutants\"", after].concat();
            self.0.insert(manifest.to_owned(), text.into_bytes());
        }
    }

    /// Unchanged files keep their time, so that they are not built again.
    pub(crate) fn write(&self, to: &Path) -> Result<(), String> {
        if to.exists() {
            for old in Sources::read(to)?.0.keys().filter(|old| !self.0.contains_key(*old)) {
                let path = to.join(old);
                fs::remove_file(&path).map_err(|error| format!("{}: {error}", path.display()))?;
                // Cargo would take the empty folder of a removed crate for a broken one.
                let mut folders = path.ancestors().skip(1);
                while folders.next().is_some_and(|folder| fs::remove_dir(folder).is_ok()) {}
            }
        }
        for (path, bytes) in &self.0 {
            let path = to.join(path);
            let write = || {
                if fs::read(&path).is_ok_and(|written| written == *bytes) {
                    return Ok(());
                }
                fs::create_dir_all(path.parent().expect("a source file has a parent folder"))?;
                fs::write(&path, bytes)
            };
            write().map_err(|error| format!("{}: {error}", path.display()))?;
        }
        Ok(())
    }
}
