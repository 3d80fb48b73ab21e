//! Writes to the target. A Jangada standby takes the steps of its `Standby` service; for an etcd,
//! `etcd.rs` achieves the same with ordinary requests.

use std::time::SystemTime;

use bytes::Bytes;
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::proto::jangadapb::standby_client::StandbyClient;
use jangada_etcd::proto::jangadapb::step_request::Step;
use jangada_etcd::proto::jangadapb::{
    Fence, Lease, Open, Replay, Report, Revision, SetLeases, StepRequest, StepResponse,
};

use super::etcd::Etcd;
use super::feed::{BATCH_BYTES_MAX, bytes_of};
use super::shorten::shorten;
use super::side::{Leases, Side, if_supported, unless};
use super::start_again;
use crate::commands::kv::kv_client;
use crate::failure::Failure;

/// The most leases in one step, which keeps it below [`BATCH_BYTES_MAX`].
const LEASES_MAX: usize = 8192;

/// The cluster that follows the source.
pub(super) struct Target<'a> {
    pub(super) side: &'a Side,
    /// `None` for a standby.
    pub(super) etcd: Option<Etcd<'a>>,
}

/// The state of a Jangada cluster; `None` for an etcd.
pub(super) async fn state(side: &Side) -> Result<Option<StepResponse>, Failure> {
    let ask = async |channel| StandbyClient::new(channel).step(StepRequest::default()).await;
    side.call(async |channel| if_supported(ask(channel).await)).await
}

impl Target<'_> {
    /// Repeats consecutive revisions.
    pub(super) async fn replay(
        &mut self,
        first: i64,
        mut revisions: Vec<Revision>,
    ) -> Result<(), Failure> {
        if let [revision] = &mut revisions[..]
            && bytes_of(revision) > BATCH_BYTES_MAX
        {
            let shortened = shorten(self, first - 1, revision).await;
            // Another command may have written the revision while this one read the keys before it.
            if self.etcd.is_none() && first <= self.side.revision().await? {
                return Ok(());
            }
            shortened?;
        }
        if let Some(etcd) = &mut self.etcd {
            return etcd.replay(first, &revisions).await;
        }
        let last = first + revisions.len() as i64 - 1;
        match self.step(Step::Replay(Replay { first, revisions })).await? {
            StepResponse { epoch: 0, .. } => Err(not_a_standby()),
            StepResponse { revision, .. } if revision < last => {
                Err(start_again(&format!("the target cannot repeat revision {}", revision + 1)))
            }
            _ => Ok(()),
        }
    }

    /// The keys of a lease, in order.
    pub(super) async fn lease_keys(&self, id: i64) -> Result<Vec<Bytes>, Failure> {
        if let Some(etcd) = &self.etcd {
            return etcd.lease_keys(id).await;
        }
        Ok(self.send(StepRequest { list_keys_of_lease: id, ..StepRequest::default() }).await?.keys)
    }

    /// Tells a standby the revision that its source has now, for its metrics.
    pub(super) async fn report(&self, source_revision: i64) -> Result<(), Failure> {
        if self.etcd.is_some() {
            return Ok(());
        }
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let timestamp = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        self.step(Step::Report(Report { source_revision, timestamp })).await.map(drop)
    }

    pub(super) async fn compact(&self, revision: i64) -> Result<(), Failure> {
        if self.etcd.is_none() {
            return self.step(Step::Compact(revision)).await.map(drop);
        }
        let request = pb::CompactionRequest { revision, physical: false };
        let compact =
            async |channel| unless(ApiError::Compacted, kv_client(channel).compact(request).await);
        self.side.call(compact).await.map(drop)
    }

    /// Begins a new epoch, and returns it. Requests in flight can no longer open the standby. An
    /// etcd has no epochs: the operator opens it.
    pub(super) async fn fence(&self) -> Result<u64, Failure> {
        if self.etcd.is_some() {
            return Ok(0);
        }
        match self.step(Step::Fence(Fence {})).await?.epoch {
            0 => Err(not_a_standby()),
            epoch => Ok(epoch),
        }
    }

    /// Gives the target at `revision` these leases, and removes others that have no keys.
    pub(super) async fn set_leases(
        &mut self,
        epoch: u64,
        revision: i64,
        wanted: &Leases,
    ) -> Result<(), Failure> {
        if let Some(etcd) = &mut self.etcd {
            return etcd.set_leases(revision, wanted).await;
        }
        let mut changes = wanted.clone();
        for lease in
            self.send(StepRequest { list_leases: true, ..StepRequest::default() }).await?.leases
        {
            if *changes.entry(lease.id).or_insert(0) == lease.ttl {
                changes.remove(&lease.id);
            }
        }
        let changes: Vec<_> = changes.into_iter().map(|(id, ttl)| Lease { id, ttl }).collect();
        for leases in changes.chunks(LEASES_MAX) {
            self.step(Step::SetLeases(SetLeases { epoch, leases: leases.to_vec() })).await?;
        }
        Ok(())
    }

    /// Lets the target accept writes, if it is still in this epoch and at this revision.
    pub(super) async fn open(&self, epoch: u64, revision: i64) -> Result<(), Failure> {
        if let Some(etcd) = &self.etcd {
            return etcd.check_revision(revision).await;
        }
        match self.step(Step::Open(Open { epoch, revision })).await?.epoch {
            0 => Ok(()),
            _ => Err(Failure::Failed("another --finish or --undo has intervened".to_owned())),
        }
    }

    async fn step(&self, step: Step) -> Result<StepResponse, Failure> {
        self.send(StepRequest { step: Some(step), ..StepRequest::default() }).await
    }

    async fn send(&self, request: StepRequest) -> Result<StepResponse, Failure> {
        let sent = self.side.call(async |channel| {
            let mut client = StandbyClient::new(channel).max_decoding_message_size(usize::MAX);
            client.step(request.clone()).await
        });
        Ok(sent.await?.into_inner())
    }
}

pub(super) fn not_a_standby() -> Failure {
    let description = "the target accepts writes and is no standby; make one with 'jangada \
                       snapshot restore --standby'";
    Failure::Failed(description.to_owned())
}
