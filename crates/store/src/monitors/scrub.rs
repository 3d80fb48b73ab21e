//! Reads the store in the background, to find corruption early.
//!
//! Rows that no client reads could otherwise be corrupt for months, until no intact copy is left.

use std::time::{Duration, Instant};

use jangada_kv::{EngineError, Scrubbed};
use jangada_ops::broken;

use crate::local_store::KvMember;
use crate::member_api::Store;

/// How much one step of the scrub reads. With [`STEP_PAUSE`], that is at most 10 MiB/s.
const STEP_BYTES: usize = 1 << 20;
/// The pause between steps, which leaves the disk to requests.
const STEP_PAUSE: Duration = Duration::from_millis(100);

/// The delay before the first round, which lets the member catch up first.
const FIRST_PAUSE: Duration = Duration::from_secs(2);

/// The pause between two rounds over the whole store.
const ROUND_PAUSE: Duration = Duration::from_secs(6 * 3600);

/// How often that pause checks for an installed snapshot, which starts the next round at once.
const INSTALL_POLL: Duration = Duration::from_secs(1);

/// Scrubs the store for ever. Corruption stops the member only if a restart
/// can repair it from a peer.
pub(super) async fn run(api: KvMember) {
    tokio::time::sleep(FIRST_PAUSE).await;
    loop {
        let (began, installed) = (Instant::now(), api.snapshots_installed());
        match round(&api).await {
            Ok(rows) => tracing::info!(rows, took = ?began.elapsed(), "verified the store's rows"),
            Err(error) if error.is_corruption() && api.can_be_repaired() => broken(&error),
            Err(error) => tracing::error!(
                "{error}; this member stops when it needs that row, and cannot start again"
            ),
        }
        // An installation does not read its values back.
        let next = Instant::now() + ROUND_PAUSE;
        while Instant::now() < next && api.snapshots_installed() == installed {
            tokio::time::sleep(INSTALL_POLL).await;
        }
    }
}

/// Verifies the whole store once, and returns the number of rows.
async fn round(api: &KvMember) -> Result<u64, EngineError> {
    let mut scrub = api.store().scrub();
    loop {
        let step = api.offload(move |_| (scrub.step(STEP_BYTES), scrub)).await;
        scrub = step.1;
        match step.0? {
            Scrubbed::Round { rows } => return Ok(rows),
            Scrubbed::More | Scrubbed::Nothing => tokio::time::sleep(STEP_PAUSE).await,
        }
    }
}
