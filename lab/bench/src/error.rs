//! Why a benchmark failed.

/// A failure that ends a benchmark. Each text says what went wrong and, where possible, what to do.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BenchError {
    /// An option is invalid.
    #[error("{problem}")]
    Option {
        /// Which one, and why.
        problem: String,
    },
    /// None of the endpoints responds.
    #[error(
        "no endpoint responds; the last one, {endpoint}, reported: {problem}; check that the \
         cluster runs, and check --endpoints"
    )]
    Unreachable {
        /// The last endpoint tried.
        endpoint: String,
        /// What went wrong.
        problem: String,
    },
    /// None of the members that responded is the leader.
    #[error("none of the given members is the leader; name all members, or wait for an election")]
    NoLeader,
    /// The process to kill does not exist, or belongs to another user.
    #[error("the process {pid} cannot be killed ({problem}); name the leader's process with --pid")]
    Process {
        /// Its ID.
        pid: u32,
        /// The system's error.
        problem: String,
    },
    /// A baseline could not be measured.
    #[error("the baseline ({what}) cannot be measured: {error}")]
    Baseline {
        /// What was measured.
        what: &'static str,
        /// The system's error.
        #[source]
        error: std::io::Error,
    },
    /// No write was acknowledged before the leader was to be killed.
    #[error(
        "no write was acknowledged before the kill, so nothing was killed; check the cluster with \
         'jangada status'"
    )]
    NothingAcknowledged,
    /// The cluster did not accept writes again in time.
    #[error(
        "no write was acknowledged for {seconds} s after the kill; a cluster needs a majority of \
         its members to continue, see 'jangada status'"
    )]
    NotBack {
        /// How long it had.
        seconds: u64,
    },
    /// A command has failed for the reason in this sentence, such as a cluster that does not start.
    #[error("{0}")]
    Failed(String),
    /// The results cannot be written to standard output.
    #[error("the output cannot be written: {0}")]
    Output(#[from] std::io::Error),
}
