//! Compares the shape of streams with etcd's, on data that crosses Jangada's internal boundaries.
//!
//! Where a stream is cut into messages differs, and clients must not rely on it. They do rely on
//! what each message holds. So each stream is checked for the rules that etcd's follow, on both
//! sides, and then compared as a whole.

use std::ops::Range;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::proto::mvccpb::Event;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request;
use pb::watch_client::WatchClient;
use tonic::transport::{Channel, Endpoint};

use crate::support::client::Client;
use crate::support::cluster::Cluster;

/// More keys than a slice visits, several times over.
const SMALL_KEYS: usize = 7_000;

/// The sizes of the large values, in turn. Four of 128 KiB end a slice exactly.
const LARGE_BYTES: [usize; 7] = [128 << 10, 128 << 10, 128 << 10, 128 << 10, 600_000, 511, 4_200];
const LARGE_KEYS: usize = 6 * LARGE_BYTES.len();

/// etcd's default limit for a request, and so for a fragment.
const FRAGMENT_BYTES_MAX: usize = 3 << 19;

/// The length of the SHA-256 that ends a snapshot.
const CHECKSUM_BYTES: usize = 32;

struct Side {
    name: String,
    client: Client,
    channel: Channel,
}

pub(crate) async fn compare(version: &str, theirs: &Cluster, ours: &Cluster) {
    let [mut theirs, mut ours] = [theirs, ours].map(|cluster| {
        let endpoint = Endpoint::from_shared(cluster.members[0].client_url.clone()).unwrap();
        let (name, client) = (cluster.program.name(), cluster.client(0));
        Side { name, client, channel: endpoint.connect_lazy() }
    });
    let (history, our_history) = tokio::join!(theirs.fill(), ours.fill());
    assert_eq!(history, our_history);
    for request in ranges(history.filled).into_iter().filter(|_| version >= "3.7") {
        let (expected, found) = tokio::join!(theirs.range(&request), ours.range(&request));
        assert!(expected == found, "{request:?}");
    }
    for request in watches(history.filled) {
        let last = history.last;
        let (expected, found) =
            tokio::join!(theirs.watch(&request, last), ours.watch(&request, last));
        assert!(expected == found, "{request:?}");
    }
    assert_eq!(theirs.renewals().await, ours.renewals().await);
    theirs.check_snapshot().await;
    ours.check_snapshot().await;
}

fn key(prefix: &str, at: usize) -> Bytes {
    format!("{prefix}/{at:05}").into()
}

fn ranges(filled: i64) -> Vec<pb::RangeRequest> {
    let mut requests = Vec::new();
    for (key, range_end, limits) in [
        (key("small", 0), "small0", &[0, 1, 10, 511, 512, 513, 1024, 1025][..]),
        (key("small", 2_100), "small0", &[0, 512, 1024]),
        (key("small", 5_000), "small/06999", &[0, 1]),
        (key("large", 0), "large0", &[0, 3, 4, 5, 8]),
        (key("large", 4), "", &[0]),
        (key("none", 0), "none0", &[0]),
    ] {
        for revision in [0, filled] {
            let (key, range_end) = (key.clone(), range_end.into());
            let range = pb::RangeRequest { key, range_end, revision, ..Default::default() };
            requests
                .extend(limits.iter().map(|&limit| pb::RangeRequest { limit, ..range.clone() }));
            requests.push(pb::RangeRequest { keys_only: true, ..range.clone() });
            requests.push(pb::RangeRequest { count_only: true, limit: 1, ..range });
        }
    }
    requests
}

/// Each of them ends with the last write.
fn watches(filled: i64) -> Vec<pb::WatchCreateRequest> {
    let mut requests = Vec::new();
    for (key, start_revision) in [(key("large", 0), 1), (key("large", 0), filled), (key("z", 0), 1)]
    {
        for (prev_kv, fragment) in [(false, false), (true, false), (true, true)] {
            let (key, range_end) = (key.clone(), Bytes::from_static(b"\0"));
            let watch = pb::WatchCreateRequest { key, range_end, ..Default::default() };
            requests.push(pb::WatchCreateRequest { start_revision, prev_kv, fragment, ..watch });
        }
    }
    requests
}

#[derive(PartialEq, Debug)]
struct History {
    /// The revision before the deletions.
    filled: i64,
    last: i64,
}

impl Side {
    async fn fill(&mut self) -> History {
        let put = |key, value| pb::PutRequest { key, value, ..Default::default() };
        for first in (0..SMALL_KEYS).step_by(100) {
            let puts = (first..first + 100).map(|at| put(key("small", at), key("value", at)));
            let success = puts.map(|put| pb::RequestOp { request: Some(Request::RequestPut(put)) });
            let txn = pb::TxnRequest { success: success.collect(), ..Default::default() };
            self.client.txn(txn).await.unwrap();
        }
        for (at, bytes) in LARGE_BYTES.into_iter().cycle().take(LARGE_KEYS).enumerate() {
            self.client.put(put(key("large", at), vec![at as u8; bytes].into())).await.unwrap();
        }
        let filled = self.client.put_key("y", "").await.unwrap();
        // Leaves two full slices of small keys, with long runs of deleted ones around them.
        for deleted in [0..2_100, 2_612..4_488, 5_000..SMALL_KEYS] {
            self.delete("small", deleted).await;
        }
        self.delete("large", 8..LARGE_KEYS).await;
        History { filled, last: self.client.put_key("z/last", "").await.unwrap() }
    }

    async fn delete(&mut self, prefix: &str, keys: Range<usize>) {
        let (key, range_end) = (key(prefix, keys.start), key(prefix, keys.end));
        let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
        self.client.delete_range(delete).await.unwrap();
    }

    /// The joined messages, and the revision of the header.
    async fn range(&mut self, request: &pb::RangeRequest) -> (pb::RangeResponse, i64) {
        let mut parts = self.client.range_stream(request.clone()).await.unwrap();
        let sizes: Vec<usize> = parts.iter().map(|part| part.kvs.len()).collect();
        let at = format!("{}: {sizes:?} for {request:?}", self.name);
        assert!(sizes == [0] || !sizes.contains(&0), "a message without keys, {at}");
        let mut last = parts.pop().expect(&at);
        let is_bare =
            |part: &pb::RangeResponse| part.header.is_none() && part.count == 0 && !part.more;
        assert!(parts.iter().all(is_bare), "an early header, {at}");
        let revision = last.header.take().expect(&at).revision;
        last.kvs = parts.into_iter().flat_map(|part| part.kvs).chain(last.kvs).collect();
        (last, revision)
    }

    /// The events up to the revision `last`.
    async fn watch(&self, request: &pb::WatchCreateRequest, last: i64) -> Vec<Event> {
        let revision = |event: &Event| event.kv.as_ref().unwrap().mod_revision;
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(request.clone()));
        let requests = stream::iter([pb::WatchRequest { request_union }]).chain(stream::pending());
        let mut client = WatchClient::new(self.channel.clone()).max_decoding_message_size(64 << 20);
        let mut responses = client.watch(requests).await.unwrap().into_inner();
        let created = responses.message().await.unwrap().unwrap();
        assert!(created.created && created.events.is_empty(), "{}: {created:?}", self.name);

        let at = format!("{}, {request:?}", self.name);
        let (mut events, mut fragmented): (Vec<Event>, _) = (Vec::new(), None);
        while events.last().map(revision) != Some(last) || fragmented.is_some() {
            let response = responses.message().await.unwrap().unwrap();
            let header = response.header.unwrap().revision;
            let first = response.events.first().map(revision).expect(&at);
            assert!(
                response.events.iter().all(|event| revision(event) <= header),
                "old header, {at}"
            );
            match fragmented {
                // etcd's client gives the joined fragments the header of the first.
                Some(first_header) => assert_eq!(header, first_header, "{at}"),
                None => assert!(events.last().map(revision) < Some(first), "split revision, {at}"),
            }
            if request.fragment && response.events.len() > 1 {
                let bytes = prost::Message::encoded_len(&response);
                assert!(bytes < FRAGMENT_BYTES_MAX + (512 << 10), "{bytes} bytes, {at}");
            }
            assert!(request.fragment || !response.fragment, "{at}");
            fragmented = response.fragment.then_some(header);
            events.extend(response.events);
        }
        events
    }

    /// The responses to many renewals that are sent at once, of a lease and of an unknown one.
    async fn renewals(&self) -> Vec<(i64, i64)> {
        let mut client = LeaseClient::new(self.channel.clone());
        client.lease_grant(pb::LeaseGrantRequest { id: 1, ttl: 600 }).await.unwrap();
        let requests = (0..600).map(|at| pb::LeaseKeepAliveRequest { id: 1 + at % 3 / 2 });
        let responses = client.lease_keep_alive(stream::iter(requests)).await.unwrap().into_inner();
        responses.map(Result::unwrap).map(|response| (response.id, response.ttl)).collect().await
    }

    /// Each message says how much of the file is left, and the checksum comes alone at the end.
    async fn check_snapshot(&self) {
        let mut client = MaintenanceClient::new(self.channel.clone());
        let responses = client.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
        let sizes = responses
            .map(Result::unwrap)
            .map(|response| (response.blob.len(), response.remaining_bytes));
        let mut sizes: Vec<(usize, u64)> = sizes.collect().await;
        assert_eq!(sizes.pop(), Some((CHECKSUM_BYTES, 0)), "{}", self.name);
        let mut left: usize = sizes.iter().map(|(bytes, _)| bytes).sum();
        assert_eq!(left % 512, 0, "{}: clients tell the checksum by the file's length", self.name);
        for (bytes, remaining) in sizes {
            left -= bytes;
            assert!(bytes > 0 && remaining == left as u64, "{}", self.name);
        }
    }
}
