//! One of the two clusters: a connection that moves to another member when a request fails.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::proto::mvccpb::KeyValue;
use pb::alarm_request::AlarmAction;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use tokio::sync::Mutex;
use tonic::{Code, Response, Status};

use crate::arguments;
use crate::client::{Channel, Client, is_transient};
use crate::commands::kv::kv_client;
use crate::failure::Failure;

/// How long a request is repeated: enough for an election, or for a restart of all members.
const OUTAGE_MAX: Duration = Duration::from_secs(60);

/// The pause before a retry. It is short, because the source may be frozen meanwhile.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The most small requests in flight, far below the servers' limits for one connection.
pub(super) const REQUESTS_MAX: usize = 64;

/// The granted TTLs of leases, by ID.
pub(super) type Leases = BTreeMap<i64, i64>;

/// The connection flags of the target, and those that take their place for the source.
const SOURCE_FLAGS: [(&str, &str); 5] = [
    ("--endpoints", "--from"),
    ("--cacert", "--from-cacert"),
    ("--cert", "--from-cert"),
    ("--key", "--from-key"),
    ("--user", "--from-user"),
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Source,
    Target,
}

impl Role {
    /// Says which side has the problem. The client's advice names the flags that all commands
    /// share, but here those belong to the target, so advice about the source names its own.
    fn describe(self, problem: &str) -> String {
        let ends_word = |letter: char| letter != '-' && !letter.is_alphanumeric();
        let rename = |piece: &str| {
            let word = piece.trim_end_matches(ends_word);
            match SOURCE_FLAGS.iter().find(|(shared, _)| *shared == word) {
                Some((shared, own)) if self == Role::Source => piece.replace(shared, own),
                _ => piece.to_owned(),
            }
        };
        format!(
            "the {self}: {}",
            problem.split_inclusive(ends_word).map(rename).collect::<String>()
        )
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Source => "source",
            Role::Target => "target",
        })
    }
}

/// The source or the target.
pub(super) struct Side {
    pub(super) role: Role,
    pub(super) options: arguments::Client,
    connection: Mutex<Connection>,
}

struct Connection {
    endpoint: String,
    /// `None` after a failure.
    channel: Option<Channel>,
}

impl Side {
    /// Connects without retries, so that a wrong address is reported at once.
    pub(super) async fn connect(role: Role, options: arguments::Client) -> Result<Side, Failure> {
        let connected = Client::new(&options).connect_any().await;
        let (endpoint, channel) =
            connected.map_err(|failure| Failure::Failed(role.describe(&failure.to_string())))?;
        let connection = Mutex::new(Connection { endpoint, channel: Some(channel) });
        Ok(Side { role, options, connection })
    }

    /// Sends requests to one member. They must be safe to repeat.
    pub(super) async fn call<T>(
        &self,
        call: impl AsyncFn(Channel) -> Result<T, Status>,
    ) -> Result<T, Failure> {
        self.call_within(self.options.timeout, call).await
    }

    /// As [`Side::call`], with another time limit for each attempt.
    pub(super) async fn call_within<T>(
        &self,
        limit: Duration,
        call: impl AsyncFn(Channel) -> Result<T, Status>,
    ) -> Result<T, Failure> {
        let mut failing_since = None;
        loop {
            let problem = match self.channel().await {
                Err(failure) => failure.to_string(),
                Ok(channel) => match tokio::time::timeout(limit, Box::pin(call(channel))).await {
                    Ok(Ok(response)) => return Ok(response),
                    Ok(Err(status)) if is_transient(&status) => status.message().to_owned(),
                    Ok(Err(status)) => return Err(self.refusal(&status)),
                    Err(_) => "no response in time; see --timeout".to_owned(),
                },
            };
            self.connection.lock().await.channel = None;
            if failing_since.get_or_insert_with(Instant::now).elapsed() >= OUTAGE_MAX {
                return Err(Failure::Unanswered(self.role.describe(&problem)));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn channel(&self) -> Result<Channel, Failure> {
        let mut connection = self.connection.lock().await;
        if let Some(channel) = &connection.channel {
            return Ok(channel.clone());
        }
        let client = Client::new(&self.options).avoiding(&connection.endpoint);
        let (endpoint, channel) = Box::pin(client.connect_any()).await?;
        *connection = Connection { endpoint, channel: Some(channel.clone()) };
        Ok(channel)
    }

    fn refusal(&self, status: &Status) -> Failure {
        const LARGER: &str = "; restart it with a larger --max-request-bytes, and run this again";
        let remedy = match ApiError::of_text(status.message()) {
            Some(ApiError::UserEmpty | ApiError::UserNotFound | ApiError::PermissionDenied) => {
                "; name a user with the role root (--user)"
            }
            Some(ApiError::NoSpace) => "; raise its --quota-backend-bytes",
            Some(ApiError::TooManyOps) => "; raise its --max-txn-ops",
            Some(ApiError::DuplicateKey) => "; start again from a new snapshot",
            Some(ApiError::RequestTooLarge) => LARGER,
            None if status.code() == Code::ResourceExhausted => LARGER,
            _ => "",
        };
        Failure::Failed(self.role.describe(&format!("{}{remedy}", status.message())))
    }

    /// The newest revision.
    pub(super) async fn revision(&self) -> Result<i64, Failure> {
        Ok(self.call(read_barrier).await?.revision)
    }

    pub(super) async fn range(
        &self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Failure> {
        let read = self.call(async |channel| kv_client(channel).range(request.clone()).await);
        Ok(read.await?.into_inner())
    }

    pub(super) async fn get(
        &self,
        key: &Bytes,
        revision: i64,
    ) -> Result<Option<KeyValue>, Failure> {
        let request = pb::RangeRequest { key: key.clone(), revision, ..Default::default() };
        Ok(self.range(request).await?.kvs.pop())
    }

    pub(super) async fn alarms(&self) -> Result<Vec<pb::AlarmMember>, Failure> {
        let request = pb::AlarmRequest::default();
        let listed =
            self.call(async |channel| MaintenanceClient::new(channel).alarm(request).await);
        Ok(listed.await?.into_inner().alarms)
    }

    /// Raises or disarms the alarm CORRUPT under a member ID.
    pub(super) async fn set_freeze(&self, action: AlarmAction, id: u64) -> Result<(), Failure> {
        let alarm = pb::AlarmType::Corrupt.into();
        let request = pb::AlarmRequest { action: action.into(), member_id: id, alarm };
        self.call(async |channel| MaintenanceClient::new(channel).alarm(request).await).await?;
        Ok(())
    }

    pub(super) async fn lease_ids(&self) -> Result<BTreeSet<i64>, Failure> {
        let listed = self.call(async |channel| {
            // etcd lists what this member has applied.
            read_barrier(channel.clone()).await?;
            lease_client(channel).lease_leases(pb::LeaseLeasesRequest {}).await
        });
        Ok(listed.await?.into_inner().leases.iter().map(|lease| lease.id).collect())
    }

    /// The granted TTL of a lease, if it exists.
    pub(super) async fn lease_ttl(&self, id: i64) -> Result<Option<i64>, Failure> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        loop {
            let asked =
                self.call(async |channel| lease_client(channel).lease_time_to_live(request).await);
            match asked.await?.into_inner().granted_ttl {
                // The leader of an older etcd responds before it has applied the grant.
                0 if self.lease_ids().await?.contains(&id) => tokio::time::sleep(RETRY_PAUSE).await,
                ttl => return Ok((ttl > 0).then_some(ttl)),
            }
        }
    }

    /// Brings a list of this side's leases up to date. Asks for the TTLs of new ones only.
    pub(super) async fn update_leases(&self, known: &mut Leases) -> Result<(), Failure> {
        let mut ids = self.lease_ids().await?;
        known.retain(|id, _| ids.remove(id));
        let ask = async |id| Ok::<_, Failure>(self.lease_ttl(id).await?.map(|ttl| (id, ttl)));
        let new = stream::iter(ids).map(ask).buffer_unordered(REQUESTS_MAX);
        known.extend(new.try_collect::<Vec<_>>().await?.into_iter().flatten());
        Ok(())
    }
}

/// A linearizable read, after which the member has applied everything that was acknowledged.
pub(super) async fn read_barrier(channel: Channel) -> Result<pb::ResponseHeader, Status> {
    let request = pb::RangeRequest { key: "\0".into(), count_only: true, ..Default::default() };
    Ok(kv_client(channel).range(request).await?.into_inner().header.unwrap_or_default())
}

pub(super) fn lease_client(channel: Channel) -> LeaseClient<Channel> {
    LeaseClient::new(channel).max_decoding_message_size(usize::MAX)
}

/// The response, or `None` for an expected error.
pub(super) fn unless<T>(
    expected: ApiError,
    result: Result<Response<T>, Status>,
) -> Result<Option<T>, Status> {
    match result {
        Err(status) if status.message() == expected.text() => Ok(None),
        result => Ok(Some(result?.into_inner())),
    }
}

/// The response, or `None` if the server lacks the method.
pub(super) fn if_supported<T>(result: Result<Response<T>, Status>) -> Result<Option<T>, Status> {
    match result {
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        result => Ok(Some(result?.into_inner())),
    }
}
