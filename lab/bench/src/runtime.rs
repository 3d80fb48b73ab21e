//! The runtime of a benchmark.

use tokio::task::LocalSet;

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime of one thread needs nothing that can be missing");
    runtime.block_on(LocalSet::new().run_until(future))
}
