//! Admission control: limits each client's CPU time, long reads, snapshots and memory. A client is
//! an IP address, because anyone can open any number of connections.
//!
//! Without it, one client could fill the member's memory with uploads, or keep all threads busy
//! with costly requests, and every other client would time out. So most resources have two limits,
//! one per client and a larger one for the member. A request first waits within its client's limit,
//! so it queues behind only a few requests of each competing client.
//!
//! Invariants:
//! 1. Each connection and each address runs at most one piece of CPU-intensive work at a time.
//! 2. Beyond a burst, one address takes at most a quarter of the time of the threads for such work.
//!    A low priority is not enough: threads finish their time slices, and a cgroup's quota counts
//!    all alike. Watches that follow the writes count less.
//! 3. An address gains no time by closing its connections.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use jangada::net::site;
use jangada_http2::Budget;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::Pause;
use crate::backlog::Unread;

/// How many bytes of a message are read before credentials are checked and memory is reserved.
/// Nearly all messages are smaller, and need no reservation.
pub const UNCHECKED_BYTES_MAX: usize = 32 << 10;

/// How long a message may take from its first byte to its last, so that a stalled upload frees its
/// memory. It is enough for the largest message at half a megabit per second.
pub const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Memory for one client's unanswered requests: about 60 uploads of the largest default size.
/// Further uploads wait.
const CLIENT_BYTES_MAX: usize = 128 << 20;

/// A client's budget holds this many of the largest requests, even if `--max-request-bytes` is
/// raised.
const LARGEST_REQUESTS: usize = 8;

/// How many clients can use their whole memory budget at once, so that one alone cannot slow down
/// the others. All clients without credentials count as one.
const CLIENTS_AT_ONCE: usize = 4;

/// Memory for one client's watchers: about half a million with short keys. Further watchers are
/// rejected, because watchers are long-lived and waiting would not help.
const WATCHER_BYTES_MAX: usize = 256 << 20;

/// How many compressed messages one client may have at a time. They need their own limit, because
/// such a message is outside the memory budget until there is room to decompress it.
const COMPRESSED_MESSAGES_MAX: usize = 16;

/// How many puts with `ignore_value` one client may have in flight. Such a request is small but may
/// write a large value, so the limits on request bytes do not cover it.
const KEPT_VALUES_MAX: usize = 64;

/// The size from which a write always waits in the queues. Smaller ones may bypass them.
const SMALL_WRITE_BYTES: usize = 8 << 10;

/// How many bytes of small writes may be in flight on a member without having queued. Bypassing
/// saves a write two locks, and this limit makes a flood of small writes queue as well.
const BYPASS_BYTES_MAX: usize = 512 << 10;

/// Bytes added to the size of each write, for what its log entry may add to the request.
const WRITE_OVERHEAD_BYTES: usize = 128;

/// How many bytes of writes one client may have in flight. A member admits twice as much. The
/// writes of five members then fit into the leader's queue, so the leader rejects none, and another
/// client's write waits only for these bytes.
const WRITES_BYTES_MAX: usize = 6 << 20;

/// Concurrent long reads on a member. Each takes a thread, and memory for its response.
const LONG_READS_MAX: usize = 4;

/// Concurrent short reads from the store's files, each on a thread: enough to keep an SSD busy. One
/// client may use half of them.
const DISK_READS_MAX: usize = 16;

/// Concurrent reads of old events and previous values for watches. They may wait for the disk, so
/// they do not share the permits for CPU-intensive work.
const HISTORY_READS_MAX: usize = 4;

/// Concurrent snapshot downloads. Each takes a thread and keeps the storage engine from reusing
/// pages.
const SNAPSHOTS_MAX: usize = 2;

/// A client that blocked others waits this many times as long before it may do so again.
const COOLDOWN_FACTOR: u32 = 10;

/// One client may use one part in this many of the threads' time (invariant 2).
const CPU_SHARE_DIVISOR: u32 = 4;

/// Time that work waits for a processor is charged too, up to this multiple of its CPU time. So a
/// client gets less while the machine is busy.
const CONTENTION_MAX: u32 = 3;

/// The multiple of its CPU time that a read of old events is charged, because sending the events
/// takes the event thread about as long again.
const REPLAY_FACTOR: f64 = 2.0;

/// The multiple of its CPU time that a read is charged if the watch follows current writes. It is
/// low because a watch that is slower than the writes falls behind until a compaction cancels it.
const FOLLOW_FACTOR: f64 = 0.5;

/// How far in advance a client may spend its CPU time before it has to wait (invariant 2).
const CPU_BURST: Duration = Duration::from_secs(1);

/// A member's admission control. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Admission {
    member: Arc<MemberLimits>,
}

/// The limits that all clients of the member share.
#[derive(Debug)]
struct MemberLimits {
    /// One permit per thread for CPU-intensive work.
    permits: Arc<Semaphore>,
    /// The number of those threads.
    threads: u32,
    large_responses: LargeResponses,
    /// One permit per byte of queued writes in flight.
    writes: Arc<Semaphore>,
    /// Bytes of small writes in flight that did not queue.
    bypassing_bytes: AtomicUsize,
    /// Memory for unanswered requests.
    budget: Budget,
    /// Memory that all watchers use.
    watcher_bytes: AtomicUsize,
    clients: Mutex<Clients>,
}

/// Permits for responses that take long. Each client has its own, and all clients share a few.
#[derive(Debug)]
struct LargeResponses {
    long_reads: Arc<Semaphore>,
    snapshots: Arc<Semaphore>,
    disk_reads: Arc<Semaphore>,
    history_reads: Arc<Semaphore>,
}

impl LargeResponses {
    fn for_member() -> LargeResponses {
        LargeResponses {
            long_reads: Arc::new(Semaphore::new(LONG_READS_MAX)),
            snapshots: Arc::new(Semaphore::new(SNAPSHOTS_MAX)),
            disk_reads: Arc::new(Semaphore::new(DISK_READS_MAX)),
            history_reads: Arc::new(Semaphore::new(HISTORY_READS_MAX)),
        }
    }

    fn for_client() -> LargeResponses {
        LargeResponses {
            long_reads: Arc::new(Semaphore::new(1)),
            snapshots: Arc::new(Semaphore::new(1)),
            disk_reads: Arc::new(Semaphore::new(DISK_READS_MAX / 2)),
            history_reads: Arc::new(Semaphore::new(1)),
        }
    }
}

/// The clients that have a connection, or that have used time in advance.
#[derive(Debug, Default)]
struct Clients {
    by_address: HashMap<IpAddr, Arc<Client>>,
    /// At this many addresses, idle ones are removed (invariant 3).
    purge_at: usize,
}

/// The limits that all connections from one address share.
#[derive(Debug)]
struct Client {
    /// The client's only permit for CPU-intensive work (invariant 1).
    permit: Arc<Semaphore>,
    large_responses: LargeResponses,
    budget: Budget,
    /// Responses that the client has not read yet.
    unread: Arc<Unread>,
    watcher_bytes: AtomicUsize,
    compressed_messages: Arc<Semaphore>,
    kept_values: Arc<Semaphore>,
    /// One permit per byte of the client's queued writes in flight.
    writes: Arc<Semaphore>,
    /// When the client may next run work that blocks others.
    may_block: tokio::sync::Mutex<Option<Instant>>,
    /// Until when the client has spent its CPU time (invariant 2).
    cpu_spent_until: Mutex<Instant>,
}

/// One connection's access to the limits. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Share {
    /// The connection's only permit for CPU-intensive work (invariant 1).
    permit: Arc<Semaphore>,
    client: Arc<Client>,
    member: Arc<MemberLimits>,
    /// Only remote requests count for invariant 2, so a simulation measures no time.
    is_remote: bool,
}

/// Permission for one piece of CPU-intensive work, released on drop.
#[derive(Debug)]
pub struct Permit {
    _permits: [OwnedSemaphorePermit; 3],
}

/// Permission for one offloaded read or one snapshot, released on drop.
#[derive(Debug)]
pub struct LargeResponsePermit {
    _permits: [OwnedSemaphorePermit; 2],
}

/// Counts a write's bytes as in flight until it is dropped.
#[derive(Debug)]
pub struct WritePermit<'a> {
    share: &'a Share,
    bytes: u32,
    /// False if the write bypassed the queues.
    has_queued: bool,
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        let (Share { client, member, .. }, bytes) = (self.share, self.bytes as usize);
        if self.has_queued {
            member.writes.add_permits(bytes);
            client.writes.add_permits(bytes);
        } else {
            member.bypassing_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

/// The memory of one stream's watchers, counted for its client until this is dropped.
#[derive(Debug)]
pub struct WatcherMemory {
    share: Share,
    bytes: usize,
}

impl WatcherMemory {
    /// Whether the client may create another watcher.
    pub fn has_room(&self) -> bool {
        let [of_client, of_all] = self.counts().map(|count| count.load(Ordering::Relaxed));
        of_client < WATCHER_BYTES_MAX && of_all < CLIENTS_AT_ONCE * WATCHER_BYTES_MAX
    }

    /// Sets the bytes that the stream's watchers use.
    pub fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if before != bytes {
            for count in self.counts() {
                count.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
            }
        }
    }

    fn counts(&self) -> [&AtomicUsize; 2] {
        [&self.share.client.watcher_bytes, &self.share.member.watcher_bytes]
    }
}

impl Drop for WatcherMemory {
    fn drop(&mut self) {
        self.set(0);
    }
}

async fn acquire(permits: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    Arc::clone(permits).acquire_owned().await.expect("the semaphore is never closed")
}

async fn acquire_many(permits: &Arc<Semaphore>, count: usize) -> OwnedSemaphorePermit {
    let count = u32::try_from(count).expect("the limits are small");
    Arc::clone(permits).acquire_many_owned(count).await.expect("the semaphore is never closed")
}

fn thread_cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.try_into().unwrap_or_default()
}

impl Admission {
    /// Admission control for messages of at most `message_bytes_max` bytes, with this many threads
    /// for CPU-intensive work.
    #[must_use]
    pub fn new(message_bytes_max: usize, threads: usize) -> Admission {
        let permits = Arc::new(Semaphore::new(threads));
        let largest = message_bytes_max.min(u32::MAX as usize).next_multiple_of(1 << 20);
        let client_bytes = CLIENT_BYTES_MAX.max(LARGEST_REQUESTS * largest);
        let budget = Budget::new(CLIENTS_AT_ONCE * client_bytes, client_bytes);
        let large_responses = LargeResponses::for_member();
        let (bypassing_bytes, watcher_bytes, clients) = Default::default();
        let threads = u32::try_from(threads).unwrap_or(u32::MAX);
        let writes = Arc::new(Semaphore::new(2 * WRITES_BYTES_MAX));
        let member = MemberLimits {
            permits,
            threads,
            large_responses,
            writes,
            bypassing_bytes,
            budget,
            watcher_bytes,
            clients,
        };
        Admission { member: Arc::new(member) }
    }

    /// The share of a new connection from `remote`.
    pub fn connection(&self, remote: Option<&SocketAddr>) -> Share {
        let address = client(remote);
        let mut clients = self.member.clients.lock().expect("nothing panics under the lock");
        let client = clients.by_address.get(&address).cloned();
        let client = client.unwrap_or_else(|| clients.add(address, self.member.new_client()));
        drop(clients);
        let (permit, member) = (Arc::new(Semaphore::new(1)), Arc::clone(&self.member));
        Share { permit, client, member, is_remote: remote.is_some() }
    }
}

/// The key under which connections from this address share limits. Requests from within the member
/// have no address, and share one key.
pub fn client(remote: Option<&SocketAddr>) -> IpAddr {
    remote.map_or(IpAddr::V6(Ipv6Addr::UNSPECIFIED), |remote| site(remote.ip()))
}

impl MemberLimits {
    fn new_client(&self) -> Client {
        Client {
            permit: Arc::new(Semaphore::new(1)),
            large_responses: LargeResponses::for_client(),
            budget: self.budget.for_client(),
            unread: Arc::default(),
            watcher_bytes: AtomicUsize::new(0),
            compressed_messages: Arc::new(Semaphore::new(COMPRESSED_MESSAGES_MAX)),
            kept_values: Arc::new(Semaphore::new(KEPT_VALUES_MAX)),
            writes: Arc::new(Semaphore::new(WRITES_BYTES_MAX)),
            may_block: tokio::sync::Mutex::default(),
            cpu_spent_until: Mutex::new(Instant::now()),
        }
    }
}

impl Client {
    /// Whether the client has used time in advance. If so, it must not be forgotten (invariant 3).
    fn must_wait(&self) -> bool {
        let now = Instant::now();
        let may_block = self.may_block.try_lock().ok().and_then(|next| *next);
        let cpu_spent_until = *self.cpu_spent_until.lock().expect("nothing panics under the lock");
        may_block.is_some_and(|at| now < at) || now < cpu_spent_until || self.budget.is_delayed()
    }
}

impl Clients {
    fn add(&mut self, address: IpAddr, client: Client) -> Arc<Client> {
        if self.by_address.len() >= self.purge_at {
            self.by_address.retain(|_, client| Arc::strong_count(client) > 1 || client.must_wait());
            self.purge_at = 2 * self.by_address.len() + 16;
        }
        let client = Arc::new(client);
        self.by_address.insert(address, Arc::clone(&client));
        client
    }
}

impl Share {
    /// Waits for permission to run CPU-intensive work. Permits are granted in the order of the
    /// calls.
    pub async fn permit(&self, pause: impl FnOnce(Duration) -> Pause) -> Permit {
        let own = acquire(&self.permit).await;
        let of_client = acquire(&self.client.permit).await;
        self.wait_for_cpu(pause).await;
        let of_member = acquire(&self.member.permits).await;
        Permit { _permits: [own, of_client, of_member] }
    }

    /// Waits until the client is within its burst of CPU time again (invariant 2). The caller must
    /// hold no permit that other clients need.
    async fn wait_for_cpu(&self, pause: impl FnOnce(Duration) -> Pause) {
        let until = *self.client.cpu_spent_until.lock().expect("nothing panics under the lock");
        let in_advance = until.saturating_duration_since(Instant::now());
        if in_advance > CPU_BURST {
            pause(in_advance - CPU_BURST).await;
        }
    }

    /// Wraps `work` so that its CPU time is charged to the client (invariant 2).
    pub fn charged<R, W: FnOnce() -> R>(&self, work: W) -> impl FnOnce() -> R + use<R, W> {
        self.charged_times(1.0, CONTENTION_MAX, work)
    }

    /// Like [`Share::charged`], for a read of events that the event thread then sends. Waiting is
    /// not charged, because it is mostly for the disk.
    pub fn charged_with_sending<R, W: FnOnce() -> R>(
        &self,
        is_replay: bool,
        read: W,
    ) -> impl FnOnce() -> R + use<R, W> {
        self.charged_times(if is_replay { REPLAY_FACTOR } else { FOLLOW_FACTOR }, 1, read)
    }

    /// Wraps `work` so that the client is charged `factor` times its duration. The duration counts
    /// only up to `contention_max` times the CPU time.
    fn charged_times<R, W: FnOnce() -> R>(
        &self,
        factor: f64,
        contention_max: u32,
        work: W,
    ) -> impl FnOnce() -> R + use<R, W> {
        let share = self.is_remote.then(|| self.clone());
        move || {
            let Some(share) = share else { return work() };
            let (began, before) = (std::time::Instant::now(), thread_cpu_time());
            let result = work();
            let cpu_time = thread_cpu_time().saturating_sub(before);
            share.spend(began.elapsed().min(contention_max * cpu_time).mul_f64(factor));
            result
        }
    }

    fn spend(&self, cpu_time: Duration) {
        let mut until = self.client.cpu_spent_until.lock().expect("nothing panics under the lock");
        *until = Instant::now().max(*until) + cpu_time * CPU_SHARE_DIVISOR / self.member.threads;
    }

    /// Waits for permission for a long read on another thread.
    pub async fn long_read(&self) -> LargeResponsePermit {
        self.large_response(|permits| &permits.long_reads).await
    }

    /// Waits for permission for a short read from the store's files.
    pub async fn disk_read(&self) -> LargeResponsePermit {
        self.large_response(|permits| &permits.disk_reads).await
    }

    /// Waits for permission to read old events for a watch.
    pub async fn history_read(&self, pause: impl FnOnce(Duration) -> Pause) -> LargeResponsePermit {
        let of_client = acquire(&self.client.large_responses.history_reads).await;
        self.wait_for_cpu(pause).await;
        let of_member = acquire(&self.member.large_responses.history_reads).await;
        LargeResponsePermit { _permits: [of_client, of_member] }
    }

    /// Waits for permission to send a snapshot.
    pub async fn snapshot(&self) -> LargeResponsePermit {
        self.large_response(|permits| &permits.snapshots).await
    }

    async fn large_response(
        &self,
        kind: fn(&LargeResponses) -> &Arc<Semaphore>,
    ) -> LargeResponsePermit {
        let of_client = acquire(kind(&self.client.large_responses)).await;
        let of_member = acquire(kind(&self.member.large_responses)).await;
        LargeResponsePermit { _permits: [of_client, of_member] }
    }

    /// Waits until the client may block others for about `takes`, with work that cannot leave the
    /// event thread. The first call never waits.
    pub async fn may_block(&self, takes: Duration, pause: impl FnOnce(Duration) -> Pause) {
        // One at a time per connection, so that it cannot starve the client's other connections.
        let _own = self.permit.acquire().await.expect("the semaphore is never closed");
        let mut next = self.client.may_block.lock().await;
        if let Some(wait) = next.and_then(|next| next.checked_duration_since(Instant::now())) {
            pause(wait).await;
        }
        *next = Some(Instant::now() + COOLDOWN_FACTOR * takes);
    }

    /// Waits for permission to hold a compressed message.
    pub async fn compressed_message(&self) -> OwnedSemaphorePermit {
        acquire(&self.client.compressed_messages).await
    }

    /// Waits for permission for `count` puts with `ignore_value`. A transaction with more than the
    /// limit runs alone.
    pub async fn kept_values(&self, count: usize) -> OwnedSemaphorePermit {
        acquire_many(&self.client.kept_values, count.min(KEPT_VALUES_MAX)).await
    }

    /// Admits a small write at once, unless many are in flight.
    pub fn bypass_write(&self, bytes: usize) -> Option<WritePermit<'_>> {
        let bytes = Some(bytes + WRITE_OVERHEAD_BYTES).filter(|it| *it < SMALL_WRITE_BYTES)?;
        let add = |all| Some(all + bytes).filter(|all| *all <= BYPASS_BYTES_MAX);
        self.member.bypassing_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        Some(WritePermit { share: self, bytes: bytes as u32, has_queued: false })
    }

    /// Waits until a write of `bytes` fits among those in flight. A write that is larger than the
    /// client's limit runs as that client's only one.
    pub async fn write(&self, bytes: usize) -> WritePermit<'_> {
        let bytes = (bytes + WRITE_OVERHEAD_BYTES).min(WRITES_BYTES_MAX);
        let of_client = acquire_many(&self.client.writes, bytes).await;
        acquire_many(&self.member.writes, bytes).await.forget();
        of_client.forget();
        WritePermit { share: self, bytes: bytes as u32, has_queued: true }
    }

    /// A new stream's count of its watchers' memory.
    pub fn watcher_memory(&self) -> WatcherMemory {
        WatcherMemory { share: self.clone(), bytes: 0 }
    }

    /// The responses that the client has not read yet.
    pub fn unread(&self) -> &Arc<Unread> {
        &self.client.unread
    }

    /// The memory for the client's unanswered requests.
    pub fn budget(&self) -> &Budget {
        &self.client.budget
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn admission(threads: usize) -> Admission {
        Admission::new(2 << 20, threads)
    }

    fn from(address: &str) -> SocketAddr {
        SocketAddr::new(address.parse().expect("it is an address"), 1)
    }

    fn sleep(time: Duration) -> Pause {
        Box::pin(tokio::time::sleep(time))
    }

    #[test]
    fn large_writes_of_one_client_leave_room_for_another() {
        let admission = admission(1);
        let [bulk, other, third] = ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"]
            .map(|address| admission.connection(Some(&address.parse().expect("it is an address"))));
        let held = poll(pin!(bulk.write(1 << 30))).expect("nothing is in flight");
        let mut waiting = pin!(bulk.write(1 << 20));
        assert!(poll(waiting.as_mut()).is_none());
        let _other = poll(pin!(other.write(1 << 30))).expect("the member has room");
        let mut third = pin!(third.write(WRITES_BYTES_MAX));
        assert!(poll(third.as_mut()).is_none());
        drop(held);
        assert!(poll(waiting.as_mut()).is_none(), "the other client was first at the member");
        assert!(poll(third).is_some());
        assert!(poll(waiting).is_some());
    }

    #[test]
    fn small_writes_queue_beyond_the_bypass_limit() {
        let admission = admission(1);
        let [bulk, other] =
            ["10.0.0.1", "10.0.0.2"].map(|it| admission.connection(Some(&from(it))));
        for _ in 0..2 {
            let bytes = 1024 - WRITE_OVERHEAD_BYTES;
            let write = |_| bulk.bypass_write(bytes).or_else(|| poll(pin!(bulk.write(bytes))));
            let held: Vec<_> = (0..100_000).map_while(write).collect();
            assert_eq!(held.len() * 1024, BYPASS_BYTES_MAX + WRITES_BYTES_MAX);
            assert!(poll(pin!(other.write(1024))).is_some());
        }
    }

    fn poll<P>(permit: std::pin::Pin<&mut impl Future<Output = P>>) -> Option<P> {
        match permit.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(permit) => Some(permit),
            Poll::Pending => None,
        }
    }

    #[test]
    fn a_client_with_many_requests_delays_another_by_one() {
        let admission = admission(1);
        let greedy = admission.connection(Some(&from("10.0.0.1")));
        let other = admission.connection(Some(&from("10.0.0.2")));
        let first = poll(pin!(greedy.permit(sleep))).expect("it is the first");
        let mut waiting: Vec<_> = (0..10).map(|_| Box::pin(greedy.permit(sleep))).collect();
        assert!(waiting.iter_mut().all(|permit| poll(permit.as_mut()).is_none()));
        let mut others = pin!(other.permit(sleep));
        assert!(poll(others.as_mut()).is_none());
        drop(first);
        let second = poll(waiting[0].as_mut());
        drop(second);
        assert!(poll(others.as_mut()).is_some());
    }

    #[test]
    fn one_client_does_not_take_every_snapshot_permit() {
        let admission = admission(1);
        let [greedy, again, second, third] = ["10.0.0.1", "10.0.0.1", "10.0.0.2", "10.0.0.3"]
            .map(|address| admission.connection(Some(&from(address))));
        let held = poll(pin!(greedy.snapshot())).expect("it is the first");
        assert!(poll(pin!(again.snapshot())).is_none());
        let other = poll(pin!(second.snapshot())).expect("the member sends two");
        assert!(poll(pin!(third.snapshot())).is_none());
        assert!(poll(pin!(again.long_read())).is_some(), "they have permits of their own");
        drop(held);
        assert!(poll(pin!(third.snapshot())).is_some());
        drop(other);
    }

    #[tokio::test(start_paused = true)]
    async fn blocking_work_is_followed_by_a_cooldown() {
        let admission = admission(1);
        let greedy = [0, 1].map(|_| admission.connection(Some(&from("10.0.0.1"))));
        let other = admission.connection(Some(&from("10.0.0.2")));
        let began = Instant::now();
        let takes = Duration::from_millis(100);
        let block = async |share: &Share| {
            share.may_block(takes, sleep).await;
            began.elapsed().as_secs()
        };
        assert_eq!((block(&greedy[0]).await, block(&other).await), (0, 0));
        assert_eq!((block(&greedy[1]).await, block(&greedy[0]).await), (1, 2));
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(block(&greedy[1]).await, 7, "it has waited long enough");
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_waits_for_the_cpu_time_that_it_has_spent_and_others_do_not() {
        let admission = admission(2);
        let [greedy, again, other] = ["10.0.0.1", "10.0.0.1", "10.0.0.2"]
            .map(|address| admission.connection(Some(&from(address))));
        let began = Instant::now();
        greedy.spend(CPU_BURST / 2);
        drop(again.permit(sleep).await);
        assert_eq!(began.elapsed(), Duration::ZERO, "a burst does not wait");
        greedy.spend(Duration::from_secs(3));
        let mut waiting = pin!(again.permit(sleep));
        assert!(poll(waiting.as_mut()).is_none());
        assert!(poll(pin!(again.history_read(sleep))).is_none());
        assert!(poll(pin!(other.permit(sleep))).is_some());
        assert!(poll(pin!(other.history_read(sleep))).is_some());
        waiting.await;
        assert_eq!(began.elapsed().as_secs(), 6, "a quarter of two threads");
    }

    #[test]
    fn the_watchers_of_one_client_leave_memory_for_others() {
        let admission = admission(1);
        let stream = |client: usize| {
            admission.connection(Some(&from(&format!("10.0.0.{client}")))).watcher_memory()
        };
        let mut full = Vec::new();
        for client in 0..CLIENTS_AT_ONCE {
            let mut memory = stream(client);
            assert!(memory.has_room());
            memory.set(WATCHER_BYTES_MAX);
            assert!(!stream(client).has_room(), "another stream of the same client");
            full.push(memory);
        }
        assert!(!stream(99).has_room());
        full[0].set(1);
        assert!(stream(0).has_room() && !stream(1).has_room());
        drop(full);
        assert!(stream(1).has_room());
    }

    #[test]
    fn connections_from_one_address_share_a_permit() {
        let admission = admission(2);
        for (one, other, is_shared) in [
            ("10.0.0.1", "10.0.0.1", true),
            ("10.0.0.1", "::ffff:10.0.0.1", true),
            ("10.0.0.1", "10.0.0.2", false),
            ("2001:db8::1", "2001:db8::2", true),
            ("2001:db8::1", "2001:db8:0:1::1", false),
        ] {
            let [one, other] = [one, other].map(|from_| admission.connection(Some(&from(from_))));
            let held = poll(pin!(one.permit(sleep))).expect("both threads are free");
            assert_eq!(poll(pin!(other.permit(sleep))).is_none(), is_shared);
            drop(held);
        }
    }

    #[test]
    fn addresses_without_a_connection_are_forgotten() {
        let admission = admission(1);
        let kept = admission.connection(Some(&from("10.1.0.0")));
        for number in 0..1000 {
            admission.connection(Some(&from(&format!("10.0.{}.{}", number / 250, number % 250))));
        }
        assert!(admission.member.clients.lock().expect("no panic").by_address.len() < 100);
        let again = admission.connection(Some(&from("10.1.0.0")));
        assert!(Arc::ptr_eq(&kept.client, &again.client));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_connects_again_still_waits() {
        let admission = admission(1);
        let connect = |address| admission.connection(Some(&from(address)));
        connect("10.1.0.1").spend(CPU_BURST);
        connect("10.1.0.2").may_block(Duration::from_secs(1), sleep).await;
        for number in 0..100 {
            admission.connection(Some(&from(&format!("10.0.0.{number}"))));
        }
        assert!(poll(pin!(connect("10.1.0.1").permit(sleep))).is_none());
        assert!(poll(pin!(connect("10.1.0.2").may_block(Duration::ZERO, sleep))).is_none());
    }
}
