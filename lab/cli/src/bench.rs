//! `bench`: mounts the commands of the crate `jangada_bench`, and gives them the global options.

use std::path::Path;

use jangada_bench::measure::Output;
use jangada_bench::{Access, Bench, BenchError, CommandLine, Target};
use jangada_cli::extension::{self, Client, Failure, Format};

/// The benchmarks that can measure the cluster at `--endpoints`. The others start their own.
pub(crate) const OF_A_RUNNING_CLUSTER: &[&str] = &[
    "put",
    "get",
    "txn",
    "mixed",
    "range",
    "keep-alive",
    "kubernetes",
    "failover",
    "watch",
    "connections",
    "hostile",
    "leases",
];

pub(crate) fn run(options: &Client, bench: &Bench) -> Result<(), Failure> {
    bench.run(&GlobalOptions(options)).map_err(|error| match error {
        BenchError::Option { problem } => Failure::Usage(problem),
        BenchError::Output(error) => Failure::from(error),
        error => Failure::Failed(error.to_string()),
    })
}

struct GlobalOptions<'a>(&'a Client);

impl CommandLine for GlobalOptions<'_> {
    fn output(&self) -> Output {
        match self.0.output {
            Some(Format::Json) => Output::Json,
            Some(Format::Simple | Format::Table) | None => Output::Table,
        }
    }

    fn named_cluster(&self) -> Result<Target, BenchError> {
        let extension::Access { endpoints, dialer, token } =
            extension::access(self.0).map_err(error_of)?;
        Ok(Target { endpoints, access: Access { dialer, token }, pids: Vec::new() })
    }

    fn dev_cluster(&self, folder: &Path) -> Result<Target, BenchError> {
        let members = extension::dev_members(folder).map_err(error_of)?;
        let (endpoints, pids) =
            members.into_iter().map(|member| (member.endpoint, member.pid)).unzip();
        Ok(Target { endpoints, access: Access::default(), pids })
    }
}

fn error_of(failure: Failure) -> BenchError {
    match failure {
        Failure::Usage(problem) => BenchError::Option { problem },
        failure => BenchError::Failed(failure.to_string()),
    }
}
