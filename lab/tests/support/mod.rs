//! Helpers for tests with real processes.
//!
//! Every process ends with its test, and every test has a time limit. No test asserts how fast
//! anything is.

pub(crate) mod certificates;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod disk;
pub(crate) mod http;
// The product's tests use this file and `raw.rs` too, so both are in its workspace.
#[path = "../../../tests/support/ports.rs"]
pub(crate) mod ports;
pub(crate) mod process;
#[path = "../../../tests/support/raw.rs"]
pub(crate) mod raw;
pub(crate) mod target;
pub(crate) mod third_party;
pub(crate) mod users;

use std::future::Future;
use std::time::Duration;

/// Runs a test on one thread. `limit` only guards against hangs.
pub(crate) fn run<F: Future>(limit: Duration, test: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime can be built");
    runtime.block_on(async {
        // Dropped while the panic unwinds, so that its processes show their logs.
        let mut test = std::pin::pin!(test);
        let ended = tokio::time::timeout(limit, &mut test).await;
        ended.unwrap_or_else(|_| panic!("the test did not end within {limit:?}: it hangs"))
    })
}

/// Retries with growing pauses. The caller's [`run`] limits the time.
pub(crate) async fn until<T>(mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let mut pause = Duration::from_millis(2);
    loop {
        if let Some(answer) = ask().await {
            return answer;
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_millis(100));
    }
}
