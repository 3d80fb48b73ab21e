//! Writers and a watcher that keep working while their address moves.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use jangada_etcd::proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::request_op::Request;
use pb::watch_client::WatchClient;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::support::cluster::Cluster;
use crate::support::until;

const WRITERS: u64 = 4;

const PAUSE: Duration = Duration::from_millis(10);

/// Revision, key and value.
pub(crate) type Puts = BTreeSet<(i64, Bytes, Bytes)>;

#[derive(Default)]
pub(crate) struct Load {
    members: RefCell<Vec<Channel>>,
    moved: tokio::sync::Notify,
    /// Writers wait at this revision, so that a slow host can keep up.
    pub(crate) revision_max: Cell<i64>,
    pub(crate) acknowledged: RefCell<Puts>,
    pub(crate) watched: RefCell<Puts>,
    pub(crate) revision: Cell<i64>,
}

pub(crate) fn channel(cluster: &Cluster, member: usize) -> Channel {
    let url = cluster.members[member].client_url.clone();
    Endpoint::from_shared(url).expect("a URL of this test").connect_lazy()
}

impl Load {
    pub(crate) fn move_to(&self, cluster: &Cluster) {
        self.members.replace((0..cluster.members.len()).map(|m| channel(cluster, m)).collect());
        self.moved.notify_waiters();
    }

    pub(crate) async fn advance(&self, revisions: i64) -> i64 {
        let wanted = self.revision.get() + revisions;
        self.revision_max.set(wanted + 150);
        until(async || (wanted <= self.revision.get()).then_some(wanted)).await
    }

    /// Needs a new cluster. Leases get `ttl` seconds, and are not renewed.
    pub(crate) async fn run(&self, ttl: i64) {
        let seed = std::env::var("JANGADA_SEED").ok().and_then(|seed| seed.parse().ok());
        let seed = seed.unwrap_or_else(|| fastrand::u64(..));
        println!("JANGADA_SEED={seed}");
        let writers = (0..WRITERS).map(async |writer| {
            let (mut rng, mut lease) = (fastrand::Rng::with_seed(seed ^ writer), 0);
            loop {
                tokio::time::sleep(PAUSE).await;
                if self.revision.get() < self.revision_max.get() {
                    let write = self.write(&mut rng, &mut lease, ttl);
                    let _ = tokio::time::timeout(Duration::from_secs(1), write).await;
                }
            }
        });
        self.revision.set(1);
        let watcher = async {
            loop {
                tokio::select! {
                    _ = self.watch() => tokio::time::sleep(PAUSE).await,
                    () = self.moved.notified() => {}
                }
            }
        };
        tokio::select! { _ = join_all(writers) => {}, () = watcher => {} }
    }

    fn any_member(&self) -> Channel {
        fastrand::choice(self.members.borrow().iter()).expect("there is a member").clone()
    }

    async fn write(
        &self,
        rng: &mut fastrand::Rng,
        lease: &mut i64,
        ttl: i64,
    ) -> Result<(), Status> {
        let mut kv = KvClient::new(self.any_member());
        let mut leases = LeaseClient::new(self.any_member());
        let [key, other] = [(); 2].map(|()| Bytes::from(format!("key/{:02}", rng.u8(..60))));
        let value = Bytes::from(rng.u64(..).to_string());
        let put = pb::PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
        let delete = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
        let header = match rng.u8(..16) {
            0 | 1 => {
                let request = pb::LeaseGrantRequest { id: 0, ttl };
                *lease = leases.lease_grant(request).await?.into_inner().id;
                return Ok(());
            }
            2 => return leases.lease_revoke(pb::LeaseRevokeRequest { id: *lease }).await.map(drop),
            3 => return kv.delete_range(delete).await.map(drop),
            4 => {
                let range = pb::DeleteRangeRequest { range_end: other, ..delete };
                return kv.delete_range(range).await.map(drop);
            }
            5 => {
                let keep = pb::PutRequest { value: Bytes::new(), ignore_value: true, ..put };
                return kv.put(keep).await.map(drop);
            }
            6 => {
                let both = [Request::RequestPut(put), Request::RequestDeleteRange(delete)];
                return kv
                    .txn(txn(both.map(|one| Request::RequestTxn(txn([one])))))
                    .await
                    .map(drop);
            }
            7 => {
                let both = [pb::PutRequest { key: other, ..put.clone() }, put];
                kv.txn(txn(both.map(Request::RequestPut))).await?.into_inner().header
            }
            8 => kv.put(pb::PutRequest { ignore_lease: true, ..put }).await?.into_inner().header,
            9..=11 => kv.put(pb::PutRequest { lease: *lease, ..put }).await?.into_inner().header,
            _ => kv.put(put).await?.into_inner().header,
        };
        let revision = header.expect("every answer has a header").revision;
        self.acknowledged.borrow_mut().insert((revision, key, value));
        Ok(())
    }

    async fn watch(&self) -> Result<(), Status> {
        let (key, range_end, start_revision) = ("\0".into(), "\0".into(), self.revision.get() + 1);
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let requests = stream::iter([pb::WatchRequest { request_union }]).chain(stream::pending());
        let mut responses = WatchClient::new(self.any_member()).watch(requests).await?.into_inner();
        while let Some(response) = responses.message().await? {
            assert!(!response.canceled, "{response:?}");
            for kv in response.events.into_iter().filter_map(|event| event.kv) {
                let before = self.revision.replace(kv.mod_revision);
                assert!(matches!(kv.mod_revision - before, 0 | 1), "{kv:?} after {before}");
                let is_new = self.watched.borrow_mut().insert((kv.mod_revision, kv.key, kv.value));
                assert!(is_new, "an event of revision {} came twice", kv.mod_revision);
            }
        }
        Ok(())
    }
}

pub(crate) fn txn(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) });
    pb::TxnRequest { success: success.collect(), ..Default::default() }
}
