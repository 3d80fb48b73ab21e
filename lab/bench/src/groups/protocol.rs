//! What the benchmark asks of a host process: one line of JSON on the host's standard input, which
//! it answers with one line on its standard output. A host exits at the end of its input.
//!
//! The host for dragonboat (`lab/bench/dragonboat`) speaks the same protocol.

use serde::{Deserialize, Serialize};

/// The number of hosts. Their IDs count from 1, and each has a member of every group.
pub(super) const HOSTS: u16 = 3;

/// A request, which the host answers once it is done.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub(super) enum Request {
    /// Creates this host's share of the groups.
    Create,
    /// Waits until every group has answered a linearizable read. This must precede the requests
    /// below.
    Read,
    /// Waits until every group has a leader on another host than this.
    Elect { without: u64 },
    /// Only asks for the counters that every reply has.
    Count,
    /// Asks for `leaders` and `terms`.
    Leaders,
    /// Starts those clients whose group this host leads, and asks for `clients`.
    Start(Load),
    /// Stops the clients, and waits for their last writes.
    Stop,
    /// Asks for `latencies`, and forgets them.
    Latencies,
    /// Asks for the bytes of the log. Only Jangada has this request.
    Log,
    /// If this host leads the first group, proposes a command that takes this long to apply on each
    /// host, and waits for it. Only Jangada has this request.
    Stall { milliseconds: u64 },
}

/// Clients that each write one command after the other.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Load {
    /// The clients of all hosts together. They are dealt out to their groups in turn.
    pub(super) clients: usize,
    /// The position of the first group with clients, among all groups in the order of their IDs.
    pub(super) first_group: usize,
    /// How many groups from there on have clients.
    pub(super) groups: usize,
    pub(super) command_bytes: usize,
}

/// A host's reply. The first three fields count from its start, and are always present. The others
/// are zero unless the request asks for them.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Reply {
    /// The process's CPU time. It comes from the host, because the clock ticks in `/proc` are too
    /// coarse for an idle one.
    pub(super) cpu_us: u64,
    /// Acknowledged writes.
    pub(super) writes: u64,
    /// Writes that have ended with an error.
    pub(super) failures: u64,
    /// The clients that were started.
    pub(super) clients: u64,
    /// The groups that this host leads.
    pub(super) leaders: u64,
    /// The sum of all groups' terms, which rises with each election.
    pub(super) terms: u64,
    /// Latencies of acknowledged writes in microseconds, each with its count.
    pub(super) latencies: Vec<(u64, u64)>,
    /// The bytes of entries that were appended to the log.
    pub(super) appended_bytes: u64,
    /// The bytes of entries that were copied within the log, to release old segments.
    pub(super) rewritten_bytes: u64,
}
