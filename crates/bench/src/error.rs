//! Benchmark errors.

use std::fmt;

/// Why a benchmark failed.
#[derive(Debug)]
#[non_exhaustive]
pub enum BenchError {
    /// An option is invalid.
    Option {
        /// Which one, and why.
        problem: String,
    },
    /// No endpoint responds.
    Unreachable {
        /// The last endpoint tried.
        endpoint: String,
        /// The cause.
        problem: String,
    },
    /// No responding member leads.
    NoLeader,
    /// The process cannot be killed.
    Process {
        /// Its ID.
        pid: u32,
        /// The cause.
        problem: String,
    },
    /// A baseline failed.
    Baseline {
        /// Which one.
        what: &'static str,
        /// The cause.
        error: std::io::Error,
    },
    /// No write succeeded before the kill.
    NothingAcknowledged,
    /// Writes did not resume in time.
    NotBack {
        /// The timeout.
        seconds: u64,
    },
}

impl fmt::Display for BenchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BenchError::Option { problem } => f.write_str(problem),
            BenchError::Unreachable { endpoint, problem } => write!(
                f,
                "no endpoint responds; the last one, {endpoint}, reported: {problem}; check that \
                 the cluster runs, and check --endpoints"
            ),
            BenchError::NoLeader => write!(
                f,
                "none of the given members is the leader; name all members, or wait for an \
                 election"
            ),
            BenchError::Process { pid, problem } => write!(
                f,
                "the process {pid} cannot be killed ({problem}); name the leader's process with \
                 --pid"
            ),
            BenchError::Baseline { what, error } => {
                write!(f, "the baseline ({what}) cannot be measured: {error}")
            }
            BenchError::NothingAcknowledged => write!(
                f,
                "no write was acknowledged before the kill, so nothing was killed; check the \
                 cluster with 'jangada status'"
            ),
            BenchError::NotBack { seconds } => write!(
                f,
                "no write was acknowledged for {seconds} s after the kill; a cluster needs a \
                 majority of its members to continue, see 'jangada status'"
            ),
        }
    }
}

impl std::error::Error for BenchError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            BenchError::Baseline { error, .. } => Some(error),
            _ => None,
        }
    }
}
