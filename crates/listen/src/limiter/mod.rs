//! Shares a member's memory, work and slots between its clients (`docs/adr/007-threads.md`).
//!
//! Without limits, one client could fill the member's memory or keep all its threads busy. But a
//! fixed limit for each client throttles the heaviest honest users, even on an idle member. So each
//! [`Resource`] has only a total. While some of it is left, anyone gets what they ask for. Once it
//! is used up, requests wait in a fair queue (`queue.rs`), and a client that hoards the resource
//! loses a connection to one that has much less (`pool.rs`).
//!
//! A *client* is a user or a certificate's common name, and otherwise an address.
//!
//! Invariants:
//! 1. Nothing waits or is refused while its resource has room, except by a configured rate.
//! 2. A request of less than [`SMALL_BYTES`] needs no memory from the totals.
//! 3. No task waits for a resource while it holds some of the same, so the queues cannot deadlock.

mod buffers;
mod census;
mod limits;
mod pool;
mod queue;
mod rate;
mod response;
mod share;
mod slot;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use buffers::Buffers;
use census::Departed;
use census::Incidents;
pub use census::{Action, ClientUsage, Incident};
pub use limits::Limits;
use pool::Pool;
use rate::Rates;
pub use response::{NoRoom, ResponseMemory};
#[cfg(any(test, feature = "http2"))]
pub(crate) use share::TURN;
pub use share::{Grant, Share};
pub use slot::ConnectionSlot;

use crate::lock;

/// The size below which a request or a response is *small*. Nearly all are. They count only towards
/// the memory of their connection, so they never wait for the memory of large ones.
pub const SMALL_BYTES: usize = 32 << 10;

/// Something that clients compete for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resource {
    /// Bytes that open calls, watchers and their small messages take.
    Streams,
    /// Bytes of large requests that have not been answered.
    Requests,
    /// Bytes of large responses that have not been sent.
    Responses,
    /// Turns of busy connections on the client threads.
    Threads,
    /// Long computations, such as a conversion to JSON. Each takes a processor.
    Processors,
    /// Reads from the store's files. Each takes a thread, which mostly waits.
    DiskReads,
    /// Bytes of writes that consensus has not finished.
    Writes,
    /// Open connections.
    Connections,
    /// Snapshots that are being downloaded.
    Snapshots,
}

impl Resource {
    /// All of them, in the order of their declaration.
    const ALL: [Resource; 9] = [
        Resource::Streams,
        Resource::Requests,
        Resource::Responses,
        Resource::Threads,
        Resource::Processors,
        Resource::DiskReads,
        Resource::Writes,
        Resource::Connections,
        Resource::Snapshots,
    ];

    /// Its name in metrics and in the log.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Resource::Streams => "stream_bytes",
            Resource::Requests => "request_bytes",
            Resource::Responses => "response_bytes",
            Resource::Threads => "threads",
            Resource::Processors => "processors",
            Resource::DiskReads => "disk_reads",
            Resource::Writes => "write_bytes",
            Resource::Connections => "connections",
            Resource::Snapshots => "snapshots",
        }
    }

    /// Whether a client can keep it for as long as it likes. Work ends by itself, but memory and
    /// slots come back from such a client only when its connection is closed.
    fn can_be_hoarded(self) -> bool {
        !matches!(
            self,
            Resource::Threads | Resource::Processors | Resource::DiskReads | Resource::Writes
        )
    }
}

/// The state of one resource, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Usage {
    /// Which one it is. That gives the unit of `total` and `used`.
    pub resource: Resource,
    /// The amount at which the limit begins to act.
    pub total: usize,
    /// The amount in use.
    pub used: usize,
    /// The sum of all grants, since the start.
    pub granted: u64,
    /// Requests that have had to wait.
    pub waited: u64,
    /// Requests that were refused.
    pub refused: u64,
    /// Connections that were closed to make room.
    pub disconnected: u64,
}

/// The resources of one member. Clones share the same state.
#[derive(Clone)]
pub struct Limiter(Arc<Pools>);

struct Pools {
    /// One for each of [`Resource::ALL`].
    pools: [Mutex<Pool>; Resource::ALL.len()],
    /// The buffers that responses share.
    buffers: Mutex<Buffers>,
    /// The configured rates, by user.
    rates: Rates,
    departed: Mutex<Departed>,
    incidents: Mutex<Incidents>,
    /// The number of the newest connection.
    connection_last: AtomicU64,
    /// The total for responses, which can be read here without the lock of its pool.
    response_bytes: usize,
    /// See [`Limits::memory_bytes`].
    memory_bytes: usize,
    /// See [`Share::small_bytes`].
    small_bytes: usize,
}

impl std::fmt::Debug for Limiter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Limiter").finish_non_exhaustive()
    }
}

impl Limiter {
    /// A limiter of which nothing is used yet.
    #[must_use]
    pub fn new(limits: &Limits) -> Limiter {
        let pool = |resource| Mutex::new(Pool::new(resource, limits));
        Limiter(Arc::new(Pools {
            pools: Resource::ALL.map(pool),
            buffers: Mutex::default(),
            rates: Rates::new(&limits.rates),
            departed: Mutex::default(),
            incidents: Mutex::default(),
            connection_last: AtomicU64::new(0),
            response_bytes: limits.total(Resource::Responses),
            memory_bytes: limits.memory_bytes,
            small_bytes: limits.small_bytes(),
        }))
    }

    /// Admits a connection from `remote`. Returns `None` if all slots are taken, and no other
    /// client has so many more that it must give one up.
    #[must_use]
    pub fn connect(&self, remote: SocketAddr) -> Option<ConnectionSlot> {
        ConnectionSlot::claim(self.share_of(remote))
    }

    /// A share for a request from `remote` that comes without a connection, such as a datagram. It
    /// takes no slot, and counts for the same client as the connections from that address.
    #[must_use]
    pub fn share_of(&self, remote: SocketAddr) -> Share {
        let number = self.0.connection_last.fetch_add(1, Ordering::Relaxed);
        Share::new(self.clone(), number, remote)
    }

    /// A share for work that comes from within the process.
    #[must_use]
    pub fn local_share(&self) -> Share {
        self.share_of((Ipv4Addr::LOCALHOST, 0).into())
    }

    /// The state of each resource.
    #[must_use]
    pub fn usage(&self) -> Vec<Usage> {
        self.0.pools.iter().map(|pool| lock(pool).usage()).collect()
    }

    /// How many requests were refused because their user had exceeded its rate.
    #[must_use]
    pub fn refused_by_rate(&self) -> u64 {
        self.0.rates.refused()
    }

    /// Replaces [`Limits::rates`].
    pub fn set_rates(&self, rates: &BTreeMap<String, NonZeroU32>) {
        self.0.rates.set(rates);
    }

    fn pool(&self, resource: Resource) -> MutexGuard<'_, Pool> {
        lock(&self.0.pools[resource as usize])
    }
}

/// Lets a log line through from time to time, so that a flood cannot fill the disk.
#[derive(Debug, Default)]
struct LogThrottle(Option<tokio::time::Instant>);

impl LogThrottle {
    /// The least time between two lines about one limit. The metrics count what happens in between.
    const INTERVAL: std::time::Duration = std::time::Duration::from_secs(10);

    fn is_due(&mut self) -> bool {
        let now = tokio::time::Instant::now();
        let is_due = self.0.is_none_or(|last| now - last >= LogThrottle::INTERVAL);
        if is_due {
            self.0 = Some(now);
        }
        is_due
    }
}
