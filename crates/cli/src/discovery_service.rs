//! etcd's v3 discovery protocol: the initial members find each other through another cluster.
//!
//! The operator writes their number to `/_etcd/registry/TOKEN/_config/size`. Each server registers
//! below `members/`, and the earliest registrations form the cluster. The token grants a place in
//! it, so it is never logged.

use std::time::Duration;

use jangada_etcd::proto::etcdserverpb::kv_client::KvClient;
use jangada_etcd::proto::etcdserverpb::{PutRequest, RangeRequest};
use jangada_etcd::proto::mvccpb::KeyValue;
use jangada_server::config::{Config, DiscoveryService};

use crate::arguments::{self, Login, Tls};
use crate::client::{Client, is_refusal};
use crate::failure::Failure;

/// How often the service is asked for the members. A cluster is created once, so polling costs
/// nothing, and unlike a watch it survives any failure of the service.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

struct Registration {
    prefix: String,
    key: String,
    /// This member's part of `--initial-cluster`.
    value: String,
}

enum Progress {
    Complete(String),
    Waiting { found: usize, size: usize },
}

/// Registers this member and waits for the others. Returns the value of `--initial-cluster`.
pub(crate) fn members(config: &Config, service: DiscoveryService) -> Result<String, Failure> {
    let options = arguments::Client {
        login: Login::alone(service.user, service.password),
        tls: Tls::alone(
            service.tls_files,
            service.skip_tls_verify,
            Some(service.insecure_transport),
        ),
        ..arguments::Client::of(service.endpoints, service.timeout)
    };
    let own = config.own()?;
    let prefix = format!("/_etcd/registry/{}", config.cluster_token);
    let urls: Vec<String> = own.peer_urls.iter().map(|url| format!("{}={url}", own.name)).collect();
    let own =
        Registration { key: format!("{prefix}/members/{}", own.id), value: urls.join(","), prefix };
    let mut logged = String::new();
    loop {
        let state = match Client::block_on(own.poll(&Client::new(&options))) {
            Ok(Progress::Complete(members)) => {
                tracing::info!(members, "found all needed peers from discovery service");
                return Ok(members);
            }
            Ok(Progress::Waiting { found, size }) => format!("{found} of {size} have registered"),
            Err(Failure::Unanswered(problem)) => problem,
            Err(failure) => return Err(Failure::Failed(format!("discovery: {failure}"))),
        };
        if state != logged {
            tracing::info!(state, "waiting for peers from discovery service");
            logged = state;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

impl Registration {
    /// Reads the registrations once, and registers this member if it is missing.
    async fn poll(&self, client: &Client) -> Result<Progress, Failure> {
        let prefix = &self.prefix;
        let failed = |problem: &str| Failure::Failed(problem.to_owned());
        let size = read(client, format!("{prefix}/_config/size"), String::new()).await?;
        let size = size.first().and_then(|size| text(size).parse().ok()).filter(|size| *size > 0);
        let size: usize = size.ok_or_else(|| {
            failed("size key not found; put the number of members at /_etcd/registry/TOKEN/_config/size")
        })?;
        let mut members =
            read(client, format!("{prefix}/members/"), format!("{prefix}/members0")).await?;
        members.retain(|member| member.value.contains(&b'='));
        members.sort_by_key(|member| member.create_revision);
        members.truncate(size);
        let own = members.iter().find(|member| member.key == self.key);
        if own.is_none() && members.len() == size {
            return Err(failed("cluster is full; use another token, or 'jangada member add'"));
        }
        if own.is_none_or(|own| own.value != self.value) {
            self.register(client).await?;
        } else if members.len() == size {
            return Ok(Progress::Complete(members.iter().map(text).collect::<Vec<_>>().join(",")));
        }
        Ok(Progress::Waiting { found: members.len(), size })
    }

    /// Like a read, it may be repeated: a key keeps the revision of its first put.
    async fn register(&self, client: &Client) -> Result<(), Failure> {
        let (key, value) = (self.key.clone().into(), self.value.clone().into());
        let put = PutRequest { key, value, ..PutRequest::default() };
        let sent =
            client.read(async |channel| match KvClient::new(channel).put(put.clone()).await {
                // The service has no leader at the moment. The next poll tries again.
                Err(status) if is_refusal(&status) => Ok(()),
                result => result.map(drop),
            });
        sent.await
    }
}

async fn read(client: &Client, key: String, end: String) -> Result<Vec<KeyValue>, Failure> {
    let range = RangeRequest { key: key.into(), range_end: end.into(), ..RangeRequest::default() };
    let found = client.read(async |channel| KvClient::new(channel).range(range.clone()).await);
    Ok(found.await?.into_inner().kvs)
}

fn text(pair: &KeyValue) -> String {
    String::from_utf8_lossy(&pair.value).trim().to_owned()
}
