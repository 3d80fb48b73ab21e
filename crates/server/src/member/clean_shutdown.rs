//! Records at shutdown that the store has persisted everything that this member has applied.
//!
//! Clients get results before the store has persisted them. After a crash, the member may therefore
//! lack state that they have seen, and it refuses local reads until a leader has confirmed its
//! state. With this record, it can serve serializable reads without a leader.
//!
//! Invariants:
//! 1. While the file contains the store's applied index, no later entry was ever applied.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use jangada_ops::Startup;
use jangada_ops::life_cycle::{FileSystem, LocalFiles};
use jangada_raft::{Index, LogId, Term};

/// The file in the member's folder. It contains the applied index and its term, as text.
const NAME: &str = "clean-shutdown";

fn text(applied: LogId) -> String {
    format!("{} {}\n", applied.index.0, applied.term.0)
}

#[derive(Clone, Debug)]
pub(crate) struct CleanShutdown<F = LocalFiles> {
    files: F,
    path: PathBuf,
}

impl<F: FileSystem> CleanShutdown<F> {
    pub(crate) fn in_directory(files: F, directory: &Path) -> CleanShutdown<F> {
        CleanShutdown { files, path: directory.join(NAME) }
    }

    /// What a member with this applied state may lack. Without a log it has never served a request,
    /// so it counts as cleanly stopped.
    pub(super) fn startup(&self, applied: LogId, has_log: bool) -> io::Result<Startup> {
        let is_new = applied == LogId::default();
        if !has_log && is_new {
            self.write(applied)?;
        }
        let holds = match self.read() {
            Ok(found) => found == text(applied),
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(error),
        };
        Ok(match (holds, is_new) {
            (false, _) => Startup::Crashed,
            (true, true) => Startup::Joining,
            (true, false) => Startup::Complete,
        })
    }

    /// The last applied entry at the recorded shutdown, if there is a record.
    pub(super) fn recorded(&self) -> Option<LogId> {
        let text = self.read().ok()?;
        let (index, term) = text.trim_end().split_once(' ')?;
        Some(LogId { index: Index(index.parse().ok()?), term: Term(term.parse().ok()?) })
    }

    /// A record that a crash has cut short matches no index, and so counts as none.
    pub(crate) fn write(&self, applied: LogId) -> io::Result<()> {
        self.remove()?;
        self.files.create(&self.path, 0o600, &|out| out.write_all(text(applied).as_bytes()))
    }

    /// Removes the record durably. It must be called before anything more is applied (invariant 1).
    pub(super) fn remove(&self) -> io::Result<()> {
        self.files.remove(&self.path)
    }

    fn read(&self) -> io::Result<String> {
        let mut text = String::new();
        self.files.open(&self.path, 0)?.read_to_string(&mut text).map(|_| text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64) -> LogId {
        LogId { index: Index(index), term: Term(index.min(1)) }
    }

    #[test]
    fn only_a_clean_shutdown_at_the_same_index_leaves_a_complete_store() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let mark = CleanShutdown::in_directory(LocalFiles, folder.path());
        let startup = |index, has_log| mark.startup(at(index), has_log).expect("it can be read");
        assert_eq!(startup(0, true), Startup::Crashed, "a log without a word about it");
        assert_eq!(startup(0, false), Startup::Joining);
        assert_eq!(startup(0, true), Startup::Joining, "killed before it applied anything");
        mark.remove().expect("it can be written");
        mark.remove().expect("it may be gone");
        assert_eq!(startup(7, true), Startup::Crashed);
        mark.write(at(9)).expect("it can be written");
        assert_eq!(startup(9, true), Startup::Complete);
        assert_eq!(startup(8, true), Startup::Crashed, "another store was put in its place");
        assert_eq!(startup(0, true), Startup::Crashed, "the store was lost");
    }
}
