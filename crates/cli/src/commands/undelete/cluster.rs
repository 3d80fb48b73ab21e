//! The requests of `undelete`. All of them may be repeated, because each write has a guard.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::proto::mvccpb::KeyValue;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::lease_client::LeaseClient;
use pb::request_op::Request;
use pb::response_op::Response;
use tonic::Status;

use crate::arguments;
use crate::client::{Channel, Client, is_transient, refused};
use crate::commands::kv::kv_client;
use crate::failure::Failure;

/// How often a request is repeated after a failure that may pass, such as an election.
const RETRIES_MAX: usize = 5;

/// The pause before each of those attempts.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A row to write, if its key still has this revision. That of a missing key is 0.
#[derive(Clone)]
pub(super) struct GuardedPut {
    pub(super) row: KeyValue,
    pub(super) mod_revision: i64,
}

pub(super) struct Cluster<'a> {
    options: &'a arguments::Client,
    channel: Channel,
}

fn operation(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

impl GuardedPut {
    fn request(&self) -> pb::RequestOp {
        let KeyValue { key, value, lease, .. } = self.row.clone();
        let guard = pb::Compare {
            key: key.clone(),
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(self.mod_revision)),
            ..pb::Compare::default()
        };
        let put = pb::PutRequest { key, value, lease, ..pb::PutRequest::default() };
        let success = vec![operation(Request::RequestPut(put))];
        operation(Request::RequestTxn(pb::TxnRequest {
            compare: vec![guard],
            success,
            failure: Vec::new(),
        }))
    }
}

impl<'a> Cluster<'a> {
    pub(super) async fn connect(options: &'a arguments::Client) -> Result<Cluster<'a>, Failure> {
        Ok(Cluster { options, channel: Client::new(options).connect_any().await?.1 })
    }

    pub(super) async fn range(
        &mut self,
        request: &pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Failure> {
        self.call(async |channel| Ok(kv_client(channel).range(request.clone()).await?.into_inner()))
            .await
    }

    /// What each of these keys has now.
    pub(super) async fn get(&mut self, keys: &[Bytes]) -> Result<Vec<Option<KeyValue>>, Failure> {
        let get =
            |key: &Bytes| pb::RangeRequest { key: key.clone(), ..pb::RangeRequest::default() };
        let responses = self.run(keys.iter().map(|key| operation(Request::RequestRange(get(key)))));
        let row = |response| match response {
            Response::ResponseRange(mut range) => range.kvs.pop(),
            _ => None,
        };
        Ok(responses.await?.map(row).collect())
    }

    /// Which leases of these rows no longer exist.
    pub(super) async fn ended_leases(
        &mut self,
        rows: impl Iterator<Item = &KeyValue>,
    ) -> Result<BTreeSet<i64>, Failure> {
        let leases: BTreeSet<_> = rows.map(|row| row.lease).filter(|lease| *lease != 0).collect();
        self.call(async |channel| {
            let ask = async |id: &i64| {
                let request = pb::LeaseTimeToLiveRequest { id: *id, keys: false };
                let response =
                    LeaseClient::new(channel.clone()).lease_time_to_live(request).await?;
                Ok::<_, Status>((response.into_inner().ttl < 0).then_some(*id))
            };
            let ended = futures_util::future::try_join_all(leases.iter().map(ask)).await?;
            Ok(ended.into_iter().flatten().collect())
        })
        .await
    }

    /// Writes the rows whose guards hold and whose leases live. Returns their number.
    pub(super) async fn put(&mut self, mut puts: Vec<GuardedPut>) -> Result<usize, Failure> {
        loop {
            let failure = match self.run(puts.iter().map(GuardedPut::request)).await {
                Ok(responses) => {
                    let is_done =
                        |it: &Response| matches!(it, Response::ResponseTxn(txn) if txn.succeeded);
                    return Ok(responses.filter(is_done).count());
                }
                Err(failure) => failure,
            };
            if failure.to_string() != ApiError::LeaseNotFound.text() {
                return Err(failure);
            }

            // One lease that has just ended fails the whole transaction.
            let ended = self.ended_leases(puts.iter().map(|put| &put.row)).await?;
            if ended.is_empty() {
                return Err(failure);
            }
            puts.retain(|put| !ended.contains(&put.row.lease));
        }
    }

    /// Runs operations in one transaction.
    async fn run<I: Iterator<Item = pb::RequestOp>>(
        &mut self,
        operations: I,
    ) -> Result<impl Iterator<Item = Response> + use<I>, Failure> {
        let request = pb::TxnRequest { success: operations.collect(), ..pb::TxnRequest::default() };
        let send = async |channel| Ok(kv_client(channel).txn(request.clone()).await?.into_inner());
        Ok(self.call(send).await?.responses.into_iter().filter_map(|it| it.response))
    }

    /// Sends a request, and repeats it at another member if its failure may pass.
    async fn call<T>(
        &mut self,
        send: impl AsyncFn(Channel) -> Result<T, Status>,
    ) -> Result<T, Failure> {
        let mut retries = 0;
        loop {
            let status = match tokio::time::timeout(
                self.options.timeout,
                send(self.channel.clone()),
            )
            .await
            {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded("the cluster does not respond; see --timeout"),
            };
            if !is_transient(&status) || retries == RETRIES_MAX {
                return Err(refused(&status));
            }

            retries += 1;
            tokio::time::sleep(RETRY_PAUSE).await;
            if let Ok((_, channel)) = Client::new(self.options).rotated(retries).connect_any().await
            {
                self.channel = channel;
            }
        }
    }
}
