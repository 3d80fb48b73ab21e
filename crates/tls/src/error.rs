//! Errors in TLS files and settings.

use std::path::{Path, PathBuf};

/// Why TLS cannot be set up. Each variant's [`std::fmt::Display`] is a sentence with the remedy.
#[derive(Debug)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read or written.
    File {
        /// The file.
        path: PathBuf,
        /// The system's error.
        error: std::io::Error,
    },
    /// A file has the wrong content.
    Content {
        /// The file.
        path: PathBuf,
        /// The expected content.
        expected: &'static str,
        /// The problem.
        problem: String,
    },
    /// A setting has an invalid value.
    Setting(String),
    /// Certificate and key do not match, or the settings leave no protocol version or cipher suite.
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

impl std::fmt::Display for TlsError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            TlsError::File { path, error } => {
                write!(
                    f,
                    "{} cannot be used: {error}; check the path and its permissions",
                    path.display()
                )
            }
            TlsError::Content { path, expected, problem } => {
                write!(f, "{} does not hold {expected}: {problem}", path.display())
            }
            TlsError::Setting(sentence) | TlsError::Refused(sentence) => f.write_str(sentence),
        }
    }
}

impl std::error::Error for TlsError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            TlsError::File { error, .. } => Some(error),
            TlsError::Content { .. } | TlsError::Setting(_) | TlsError::Refused(_) => None,
        }
    }
}
