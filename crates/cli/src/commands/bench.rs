//! `bench`: mounts the commands of the crate `jangada_bench`, and gives them the global options.

use std::path::Path;

use jangada_bench::measure::Output;
use jangada_bench::{Access, Bench, BenchError, CommandLine, Target};

use crate::arguments::{self, Format};
use crate::client::Client;
use crate::dev::cluster_file::ClusterFile;
use crate::failure::Failure;

pub(crate) fn run(options: &arguments::Client, bench: &Bench) -> Result<(), Failure> {
    bench.run(options).map_err(|error| match error {
        BenchError::Option { problem } => Failure::Usage(problem),
        BenchError::Output(error) => Failure::from(error),
        error => Failure::Failed(error.to_string()),
    })
}

impl CommandLine for arguments::Client {
    fn output(&self) -> Output {
        match self.output {
            Some(Format::Json) => Output::Json,
            Some(Format::Simple | Format::Table) | None => Output::Table,
        }
    }

    fn named_cluster(&self) -> Result<Target, BenchError> {
        let (endpoints, access) = Client::block_on(Client::new(self).access()).map_err(error_of)?;
        Ok(Target { endpoints, access, pids: Vec::new() })
    }

    fn dev_cluster(&self, folder: &Path) -> Result<Target, BenchError> {
        let file = ClusterFile::read(folder).map_err(error_of)?;
        let pids = file.members.iter().map(|member| member.pid).collect();
        Ok(Target { endpoints: file.endpoints(), access: Access::default(), pids })
    }
}

fn error_of(failure: Failure) -> BenchError {
    match failure {
        Failure::Usage(problem) => BenchError::Option { problem },
        failure => BenchError::Failed(failure.to_string()),
    }
}
