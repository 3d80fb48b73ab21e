//! The syntax of `quota`.

use std::ffi::OsString;

use clap::{ArgGroup, Args, Subcommand};
use jangada_server::config::{Kind, Value};

#[derive(Args, Clone, Debug)]
pub(crate) struct Quota {
    #[command(subcommand)]
    pub(crate) command: QuotaCommand,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum QuotaCommand {
    /// Create a prefix's quota, or replace both of its limits.
    #[command(
        group = ArgGroup::new("limits").args(["bytes", "keys"]).multiple(true).required(true),
        after_help = "\
Examples:
  jangada quota set /registry/events/ --bytes 500MiB
  jangada quota set /teams/shop/ --bytes 1GB --keys 100000

A write that would exceed a limit is refused. Deletions always pass. Replaced
and deleted values count as bytes until they are compacted."
    )]
    Set {
        /// The bytes with which the keys begin
        prefix: OsString,
        /// The most bytes, such as 500MiB [default: no limit]
        #[arg(long, value_parser = size, value_name = "SIZE")]
        bytes: Option<u64>,
        /// The most keys [default: no limit]
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..), value_name = "N")]
        keys: Option<u64>,
    },
    /// List the quotas with their usage.
    #[command(after_help = "\
Example:
  jangada quota list")]
    List,
    /// Remove a prefix's quota. Its keys stay.
    #[command(after_help = "\
Example:
  jangada quota delete /teams/shop/")]
    Delete {
        /// The quota's prefix
        prefix: OsString,
    },
}

fn size(text: &str) -> Result<u64, String> {
    match Value::parse(Kind::Size { min: 1, max: i64::MAX }, text) {
        Ok(Value::Integer(bytes)) => Ok(bytes.unsigned_abs()),
        _ => Err("write a size above zero and below 8 EiB, such as 4096, 500MiB or 2GB".to_owned()),
    }
}
