//! Clients that put one value after the other.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use jangada_measure::{Metric, cpu};

use crate::store::{Put, put_of};

/// A cluster that takes puts.
pub trait Cluster: Send + Sync + 'static {
    /// Puts a value. Returns the revision once the leader has applied the put.
    fn put(&self, put: Put) -> impl Future<Output = u64> + Send;

    /// Ends everything that runs for the cluster.
    fn stop(&self) -> impl Future<Output = ()> + Send;
}

/// The phases of the clients.
const WARM_UP: u8 = 0;
const MEASURE: u8 = 1;
const STOP: u8 = 2;

/// The warm-up takes the measured time divided by this. It elects a leader and fills the
/// buffers.
const WARM_UP_PART: u32 = 4;

/// How long a client waits for its last put. After that, no response will come.
const PATIENCE: Duration = Duration::from_secs(20);

/// Makes this many clients put for the given time.
pub async fn drive<C: Cluster>(cluster: C, proposers: usize, time: Duration) -> Vec<Metric> {
    let cluster = Arc::new(cluster);
    // A response means that there is a leader.
    cluster.put(put_of(0, 0)).await;
    let phase = Arc::new(AtomicU8::new(WARM_UP));
    let clients: Vec<_> = (0..proposers)
        .map(|client| tokio::spawn(put_on(cluster.clone(), client, phase.clone())))
        .collect();
    tokio::time::sleep(time / WARM_UP_PART).await;
    let (begin, cpu_before) = (Instant::now(), cpu::process());
    phase.store(MEASURE, Ordering::Relaxed);
    tokio::time::sleep(time).await;
    phase.store(STOP, Ordering::Relaxed);
    let (elapsed, used) = (begin.elapsed(), cpu::process() - cpu_before);
    let mut puts = 0;
    for client in clients {
        let counted = tokio::time::timeout(PATIENCE, client).await;
        puts += counted.expect("every put is answered").expect("a client does not panic");
    }
    cluster.stop().await;
    let each = |sum: Duration| sum.as_secs_f64() * 1e6 / puts as f64;
    vec![
        Metric::new("puts", "/s", puts as f64 / elapsed.as_secs_f64()),
        Metric::new("CPU", "us/put", each(used)),
    ]
}

/// Returns how many of the client's puts completed during the measurement.
async fn put_on<C: Cluster>(cluster: Arc<C>, client: usize, phase: Arc<AtomicU8>) -> u64 {
    let mut counted = 0;
    for number in 0.. {
        cluster.put(put_of(client, number)).await;
        match phase.load(Ordering::Relaxed) {
            WARM_UP => {}
            MEASURE => counted += 1,
            _ => break,
        }
    }
    counted
}
