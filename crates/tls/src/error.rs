//! Errors in TLS files and settings.

use std::path::{Path, PathBuf};

/// Why TLS cannot be set up. Each variant's [`std::fmt::Display`] is a sentence with the remedy.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read or written.
    #[error("{} cannot be used: {error}; check the path and its permissions", .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The system's error.
        #[source]
        error: std::io::Error,
    },
    /// A file has the wrong content.
    #[error("{} does not hold {expected}: {problem}", .path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// The expected content.
        expected: &'static str,
        /// The problem.
        problem: String,
    },
    /// A setting has an invalid value.
    #[error("{0}")]
    Setting(String),
    /// Certificate and key do not match, or the settings leave no protocol version or cipher suite.
    #[error("{0}")]
    Refused(String),
}

impl TlsError {
    pub(crate) fn content(
        path: &Path,
        expected: &'static str,
        problem: impl std::fmt::Display,
    ) -> TlsError {
        TlsError::Content { path: path.to_owned(), expected, problem: problem.to_string() }
    }
}
