//! Sequential put clients.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use jangada_bench::measure::{Metric, cpu};

use crate::store::{Put, put_of};

pub trait Cluster: Send + Sync + 'static {
    /// Returns the revision once the leader has applied the put.
    fn put(&self, put: Put) -> impl Future<Output = u64> + Send;

    fn stop(&self) -> impl Future<Output = ()> + Send;
}

const WARM_UP: u8 = 0;
const MEASURE: u8 = 1;
const STOP: u8 = 2;

const WARM_UP_PART: u32 = 4;

const PATIENCE: Duration = Duration::from_secs(20);

pub async fn drive<C: Cluster>(cluster: C, proposers: usize, time: Duration) -> Vec<Metric> {
    let cluster = Arc::new(cluster);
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
