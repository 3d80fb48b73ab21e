//! The compactions that accompany a load.
//!
//! Without them, a store keeps every value that was ever written, so a fast load reaches the quota
//! within a minute, and the cost of freeing space is never measured. The load's client asks for
//! them, as Kubernetes' API server does, so the servers need no flag.

use std::cell::Cell;
use std::time::Duration;

use jangada_etcd_proto::etcdserverpb::{CompactionRequest, RangeRequest, RangeResponse};
use prost::Message;
use tonic::{Code, Status};

use crate::channel::Channel;
use crate::load::TOO_MANY_REQUESTS;
use crate::operation::{RANGE, key};

const COMPACT: &str = "/etcdserverpb.KV/Compact";

/// Compacts up to the revision of one interval ago, once in each interval, and counts the
/// compactions in `count`. Ends only with an error.
pub(crate) async fn run(channel: &Channel, interval: Duration, count: &Cell<u64>) -> Status {
    loop {
        match compact_after(channel, interval).await {
            Ok(()) => count.set(count.get() + 1),
            // The revision is compacted already if nothing was written during an interval. A
            // compaction that a busy server has refused is made up for by the next one.
            Err(status)
                if status.code() == Code::OutOfRange || status.message() == TOO_MANY_REQUESTS => {}
            Err(status) => return status,
        }
    }
}

async fn compact_after(channel: &Channel, interval: Duration) -> Result<(), Status> {
    let revision = current_revision(channel).await;
    // Waits even after an error, so that a busy server is not asked again at once.
    tokio::time::sleep(interval).await;
    channel.call_unread(COMPACT, CompactionRequest { revision: revision?, physical: false }).await
}

async fn current_revision(channel: &Channel) -> Result<i64, Status> {
    let read =
        RangeRequest { key: key(0), count_only: true, serializable: true, ..Default::default() };
    let response = RangeResponse::decode(&channel.call(RANGE, read).await?[..])
        .map_err(|error| Status::internal(error.to_string()))?;
    Ok(response.header.map_or(0, |header| header.revision))
}
