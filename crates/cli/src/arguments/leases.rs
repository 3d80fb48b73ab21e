//! The syntax of `lease`, `lock` and `elect`.

use std::ffi::OsString;

use clap::{Args, Subcommand};

use super::hexadecimal;

#[derive(Args, Clone, Debug)]
pub(crate) struct Lease {
    #[command(subcommand)]
    pub(crate) command: LeaseCommand,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum LeaseCommand {
    /// Grant a lease.
    #[command(after_help = "\
Example:
  jangada lease grant 60             print the lease's ID
  jangada put worker/7 here --lease 694d8c0cf1e4a2b3

Keys that are put with the lease are deleted when it expires.")]
    Grant {
        /// Time to live in seconds, at least 2
        #[arg(allow_negative_numbers = true)]
        ttl: i64,
    },
    /// Revoke a lease, and delete its keys.
    #[command(after_help = "\
Example:
  jangada lease revoke 694d8c0cf1e4a2b3")]
    Revoke(LeaseId),
    /// Show the remaining seconds of a lease.
    #[command(
        visible_alias = "time-to-live",
        after_help = "\
Examples:
  jangada lease timetolive 694d8c0cf1e4a2b3
  jangada lease timetolive 694d8c0cf1e4a2b3 --keys

The exit status is 1 if there is no such lease."
    )]
    Timetolive {
        #[command(flatten)]
        lease: LeaseId,
        /// Also show the keys that are attached to the lease
        #[arg(long)]
        keys: bool,
    },
    /// List the leases.
    #[command(after_help = "\
Example:
  jangada lease list")]
    List,
    /// Renew a lease until interrupted.
    #[command(after_help = "\
Examples:
  jangada lease keep-alive 694d8c0cf1e4a2b3
  jangada lease keep-alive 694d8c0cf1e4a2b3 --once

The exit status is 1 if the lease has expired, or if no renewal has succeeded
for its TTL.")]
    KeepAlive {
        #[command(flatten)]
        lease: LeaseId,
        /// Renew the lease once, and exit
        #[arg(long)]
        once: bool,
    },
}

#[derive(Args, Clone, Debug)]
pub(crate) struct LeaseId {
    /// The lease's ID, in hexadecimal
    #[arg(value_parser = hexadecimal)]
    pub(crate) id: i64,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Lock {
    /// The lock's name
    pub(crate) name: OsString,
    /// Command to run while the lock is held
    #[arg(last = true)]
    pub(crate) command: Vec<OsString>,
    /// Seconds after which the lock is released if this process stops renewing it
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    pub(crate) ttl: i64,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Elect {
    /// The election's name
    pub(crate) name: OsString,
    /// The value that the leader proclaims
    #[arg(required_unless_present = "listen", conflicts_with = "listen")]
    pub(crate) proposal: Option<OsString>,
    /// Do not campaign, but print each leader until interrupted
    #[arg(long, short)]
    pub(crate) listen: bool,
    /// Seconds after which leadership ends if this process stops renewing it
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    pub(crate) ttl: i64,
}
