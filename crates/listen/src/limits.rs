//! The limits that the clients of one or more fronts share, and their defaults.

use std::sync::Arc;
use std::time::Duration;

use crate::admission::Admission;
use crate::connection_slots::ConnectionSlots;

/// The limits for a front's clients. Clones share the same slots and admission control.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Limits the number of open connections.
    pub slots: Arc<ConnectionSlots>,
    /// Limits the CPU time and memory of requests.
    pub admission: Admission,
    /// How long a graceful shutdown waits for requests in flight.
    pub stop_timeout: Duration,
}

impl Limits {
    /// Limits for `connections_max` connections, whose messages have at most `message_bytes_max`
    /// bytes.
    #[must_use]
    pub fn new(connections_max: usize, message_bytes_max: usize, stop_timeout: Duration) -> Limits {
        Limits {
            slots: ConnectionSlots::new(connections_max),
            admission: Admission::new(message_bytes_max, client_threads()),
            stop_timeout,
        }
    }
}

/// How many threads may do clients' offloaded work at once. Half the processors are left to the
/// member.
fn client_threads() -> usize {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    (processors / 2).max(1)
}

/// File descriptors reserved for the log, the storage engine and peer connections, as in etcd.
const FILES_RESERVED: usize = 150;

/// One in this many file descriptors is also reserved, for the value log's segments. A store of 30
/// GB has about 250.
const VALUE_LOG_FILES_PART: usize = 8;

/// Memory that a connection may use outside its client's budget. Nearly all use only some KiB.
const CONNECTION_BYTES_MAX: u64 = 128 << 10;

/// The default limit on connections. They must fit into the unreserved file descriptors, and into
/// half the memory whatever their clients send.
#[must_use]
pub fn connections_max() -> usize {
    let files = crate::rlimit::open_files_limit().map_or(usize::MAX, |limit| limit as usize);
    connections_within(files, crate::memory::memory_limit().unwrap_or(u64::MAX))
}

fn connections_within(files: usize, memory_bytes: u64) -> usize {
    let fitting = usize::try_from(memory_bytes / 2 / CONNECTION_BYTES_MAX).unwrap_or(usize::MAX);
    files
        .saturating_sub(FILES_RESERVED + files / VALUE_LOG_FILES_PART)
        .min(fitting)
        .clamp(64, 1 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_keep_within_files_and_memory() {
        assert_eq!(connections_within(1024, 8 << 30), 746);
        assert_eq!(connections_within(1 << 20, 4 << 30), 16 << 10);
        assert_eq!(connections_within(usize::MAX, u64::MAX), 1 << 20);
        assert_eq!(connections_within(100, 1 << 20), 64);
    }
}
