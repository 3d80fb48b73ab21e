//! Drops the cached values that are no longer read.

use std::time::Duration;

use crate::local_store::KvMember;
use crate::member_api::Store;

/// A value leaves the cache between one and two such intervals after its last read. Keeping 4 KiB
/// for a minute costs about as much as the CPU time to read them again
/// (`docs/adr/017-values-on-disk.md`).
const EXPIRY_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn run(api: KvMember) {
    loop {
        tokio::time::sleep(EXPIRY_INTERVAL).await;
        api.offload(jangada_kv::ReadHandle::expire_values).await;
    }
}
