//! The totals of a [`Limiter`](super::Limiter), and their defaults.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use super::Resource;

/// What all clients of a member may use together. The defaults follow from the machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Memory for calls, watchers, requests and responses, in bytes.
    pub memory_bytes: usize,
    /// The threads that serve connections. As many long computations may run beside them.
    pub threads: usize,
    /// The most open connections.
    pub connections: usize,
    /// The memory that is planned for each connection outside the totals, in bytes: its buffers,
    /// its small messages, and the responses that it gets even when their total is used up.
    pub connection_bytes: usize,
    /// The size of the writes that consensus has not finished, in bytes.
    pub write_bytes: usize,
    /// Requests per second, for the users or certificate names that are limited to a rate.
    pub rates: BTreeMap<String, NonZeroU32>,
}

/// By default, clients may use one part in this many of the memory. The store's cache takes as much
/// at most, which leaves half to the index, the connections and the page cache.
const MEMORY_DIVISOR: u64 = 4;

/// The memory that is assumed if the system does not tell.
const MEMORY_BYTES_ASSUMED: u64 = 4 << 30;

/// Concurrent disk reads on a small machine: enough to keep an SSD busy.
const DISK_READS_MIN: usize = 16;

/// Concurrent snapshots on a small machine. Each takes a thread and some MiB, and keeps the storage
/// engine from reusing pages.
const SNAPSHOTS_MIN: usize = 16;

/// Bytes of writes in flight. With one more message each, the writes of five members fit into the
/// leader's queue, so that the leader rejects none. At a commit latency of 5 ms this allows 2 GB a
/// second, and more would only make a small write wait longer.
const WRITE_BYTES: usize = 10 << 20;

/// The connections of [`Limits::least`]: enough for several monitoring systems at once.
const CONNECTIONS_LEAST: usize = 32;

/// File descriptors reserved for the log, the storage engine and peer connections, as in etcd.
const FILES_RESERVED: usize = 150;

/// One in this many file descriptors is also reserved, for the value log's segments. A store of 30
/// GB has about 250.
const VALUE_LOG_FILES_PART: usize = 8;

impl Limits {
    /// The least memory that can be configured: room for a few of the largest messages in each
    /// direction.
    pub const MEMORY_BYTES_MIN: usize = 32 << 20;

    /// The default of [`Limits::connection_bytes`], which suits a connection of HTTP/2 with its
    /// first calls. One that fills all its buffers and allowances at once takes about half as much
    /// again.
    pub const HTTP_CONNECTION_BYTES: usize = 256 << 10;

    /// The default limits for a process with `memory` bytes, if that is known.
    #[must_use]
    pub fn within(memory: Option<u64>) -> Limits {
        Limits::for_connections_of(Limits::HTTP_CONNECTION_BYTES, memory)
    }

    /// As [`Limits::within`], for a protocol whose connections take `connection_bytes` each.
    #[must_use]
    pub fn for_connections_of(connection_bytes: usize, memory: Option<u64>) -> Limits {
        let memory = memory.unwrap_or(MEMORY_BYTES_ASSUMED);
        let files = crate::open_files_limit().map_or(usize::MAX, |limit| limit as usize);
        let memory_bytes = usize::try_from(memory / MEMORY_DIVISOR).unwrap_or(usize::MAX);
        Limits {
            memory_bytes: memory_bytes.max(Limits::MEMORY_BYTES_MIN),
            threads: std::thread::available_parallelism().map_or(1, usize::from),
            connections: connections_within(files, memory, connection_bytes),
            connection_bytes,
            ..Limits::least()
        }
    }

    /// The smallest useful limits, which are the same on any machine. They suit a limiter of its
    /// own for work that clients must not be able to crowd out, such as an operator's probes.
    #[must_use]
    pub fn least() -> Limits {
        Limits {
            memory_bytes: Limits::MEMORY_BYTES_MIN,
            threads: 1,
            connections: CONNECTIONS_LEAST,
            connection_bytes: Limits::HTTP_CONNECTION_BYTES,
            write_bytes: WRITE_BYTES,
            rates: BTreeMap::new(),
        }
    }

    /// See [`Share::small_bytes`](super::Share::small_bytes).
    pub(super) fn small_bytes(&self) -> usize {
        self.connection_bytes / 8
    }

    /// The memory for responses that a connection gets even if their total is used up. With HTTP it
    /// is enough for the metrics, which an operator needs most at such a time.
    pub(super) fn own_response_bytes(&self) -> usize {
        self.connection_bytes / 2
    }

    pub(super) fn total(&self, resource: Resource) -> usize {
        match resource {
            // The memory is divided, because watchers stay for days and would otherwise leave none
            // for requests, and requests would leave none for their own responses.
            Resource::Streams => self.memory_bytes / 2,
            Resource::Requests | Resource::Responses => self.memory_bytes / 4,
            Resource::Threads | Resource::Processors => self.threads,
            Resource::DiskReads => DISK_READS_MIN.max(2 * self.threads),
            Resource::Writes => self.write_bytes,
            Resource::Connections => self.connections,
            Resource::Snapshots => SNAPSHOTS_MIN.max(self.threads),
        }
    }
}

impl Default for Limits {
    /// The limits for this machine, its cgroup and the present limit on open files.
    fn default() -> Limits {
        Limits::within(crate::memory_limit())
    }
}

/// The connections that fit into the unreserved file descriptors, and into half the memory at
/// `connection_bytes` each.
fn connections_within(files: usize, memory_bytes: u64, connection_bytes: usize) -> usize {
    let fitting = usize::try_from(memory_bytes / 2 / connection_bytes as u64).unwrap_or(usize::MAX);
    files.saturating_sub(FILES_RESERVED + files / VALUE_LOG_FILES_PART).min(fitting).max(64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_keep_within_files_and_memory() {
        assert_eq!(connections_within(1024, 8 << 30, 256 << 10), 746);
        assert_eq!(connections_within(1 << 20, 8 << 30, 256 << 10), 16 << 10);
        assert_eq!(connections_within(100, 1 << 20, 256 << 10), 64);
        assert_eq!(connections_within(1 << 20, 512 << 20, 32 << 10), 8 << 10);
    }
}
