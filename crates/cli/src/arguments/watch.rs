//! The options of `watch`.

use std::ffi::OsString;

use clap::{Args, ValueEnum};

pub(crate) const WATCH_AFTER_HELP: &str = "\
Examples:
  jangada watch greeting
  jangada watch services/ --prefix --prev-kv
  jangada watch a z --rev 7                 start at a past or future revision
  jangada watch greeting --filter delete    only writes
  jangada watch greeting --count 1          wait for one event
  jangada watch config -o json
  jangada watch config -- systemctl reload my-service

The output is that of etcdctl. A command after '--' runs for each event, which
it finds in the variables ETCD_WATCH_REVISION, ETCD_WATCH_EVENT_TYPE,
ETCD_WATCH_KEY and ETCD_WATCH_VALUE.

If a member stops, the watch continues at the next endpoint without a gap. The
exit status is 1 if the history that it needs was compacted.";

#[derive(Args, Clone, Debug)]
pub(crate) struct Watch {
    /// The key, or the first key of a range
    pub(crate) key: OsString,
    /// The end of the range, which is not included
    pub(crate) range_end: Option<OsString>,
    /// Select all keys that begin with KEY
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Select KEY and all keys that sort after it
    #[arg(long)]
    pub(crate) from_key: bool,
    /// Revision to start at, or 0 for new events only
    #[arg(long, default_value_t = 0)]
    pub(crate) rev: i64,
    /// Also print the previous value
    #[arg(long)]
    pub(crate) prev_kv: bool,
    /// Request progress notifications
    #[arg(long)]
    pub(crate) progress_notify: bool,
    /// Omit events of this type: put or delete
    #[arg(long, value_enum, value_delimiter = ',', hide_possible_values = true)]
    pub(crate) filter: Vec<LeftOut>,
    /// Exit after this number of events [default: no limit]
    #[arg(long)]
    pub(crate) count: Option<u64>,
    /// Command to run for each event
    #[arg(last = true)]
    pub(crate) command: Vec<OsString>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum LeftOut {
    /// Writes.
    Put,
    /// Deletions.
    Delete,
}
