//! Range requests with a stream of responses.

use jangada_kv::{Command, DeleteRangeRequest, PutRequest};
use pb::range_request::{SortOrder, SortTarget};
use tonic::Code;

use super::support::{MEMBER_ID, Server, bytes};
use crate::proto::etcdserverpb as pb;

fn fill(server: &Server, keys: usize) {
    for at in 0..keys {
        let (key, value) = (bytes(&format!("key {at:05}")), bytes("value"));
        server.fake.apply(&Command::Put(PutRequest { key, value, ..PutRequest::default() }));
    }
}

async fn stream(
    server: &Server,
    request: pb::RangeRequest,
) -> Result<Vec<pb::RangeResponse>, tonic::Status> {
    let mut stream = server.kv().await.range_stream(request).await?.into_inner();
    let mut responses = Vec::new();
    while let Some(message) = stream.message().await? {
        responses.push(message.range_response.expect("a message has a part of the answer"));
    }
    Ok(responses)
}

#[tokio::test]
async fn range_stream_messages_add_up_to_the_range_response() {
    let server = Server::start().await;
    fill(&server, 3000);
    let all = pb::RangeRequest {
        key: bytes("key"),
        range_end: bytes("kez"),
        ..pb::RangeRequest::default()
    };
    for request in [
        all.clone(),
        pb::RangeRequest { limit: 1500, ..all.clone() },
        pb::RangeRequest { revision: 1000, ..all.clone() },
        pb::RangeRequest { count_only: true, ..all.clone() },
        pb::RangeRequest { keys_only: true, serializable: true, ..all.clone() },
        pb::RangeRequest { key: bytes("key 00007"), range_end: bytes(""), ..all.clone() },
        pb::RangeRequest { key: bytes("nothing"), range_end: bytes("nothinh"), ..all.clone() },
    ] {
        let whole = server.kv().await.range(request.clone()).await.expect("it is answered");
        let mut parts = stream(&server, request.clone()).await.expect("it is answered");
        let last = parts.pop().expect("there is a last message");
        assert_eq!(last.header.expect("the last has a header").member_id, MEMBER_ID);
        let mut joined = last;
        let plain =
            |part: &pb::RangeResponse| part.header.is_none() && !part.more && part.count == 0;
        assert!(parts.iter().all(plain), "only the last says how it ends");
        let keys = parts.into_iter().flat_map(|part| part.kvs).chain(joined.kvs);
        joined.kvs = keys.collect();
        assert_eq!(joined, whole.into_inner(), "{request:?}");
    }
    assert!(stream(&server, all).await.expect("it is answered").len() > 1);
}

/// Kubernetes 1.37 fails a list on a message without keys, and stops reading when its page is full.
#[tokio::test]
async fn range_stream_sends_no_message_without_keys_and_the_header_with_the_last_key() {
    let server = Server::start().await;
    fill(&server, 9000);
    let key = |at: usize| bytes(&format!("key {at:05}"));
    // More deleted keys than a slice visits: before, between and after the live ones.
    for (from, to) in [(0, 2100), (2612, 4800), (5824, 9000)] {
        let delete = DeleteRangeRequest { key: key(from), range_end: key(to), prev_kv: false };
        server.fake.apply(&Command::DeleteRange(delete));
    }
    for first in [0, 2100] {
        for limit in [0, 1, 511, 512, 513, 1024, 1536, 1537] {
            let (key, range_end) = (key(first), bytes("kez"));
            let request = pb::RangeRequest { key, range_end, limit, ..Default::default() };
            let parts = stream(&server, request).await.unwrap();
            let sizes: Vec<usize> = parts.iter().map(|part| part.kvs.len()).collect();
            assert!(!sizes.contains(&0), "from {first}, limit {limit}: {sizes:?}");
            let last = parts.last().unwrap();
            let is_cut = (1..1536).contains(&limit);
            assert_eq!((last.header.is_some(), last.count, last.more), (true, 1536, is_cut));
            assert_eq!(sizes.iter().sum::<usize>(), if is_cut { limit as usize } else { 1536 });
        }
    }
    let deleted = pb::RangeRequest { key: key(5824), range_end: key(9000), ..Default::default() };
    let [only] = &stream(&server, deleted).await.unwrap()[..] else { panic!("several messages") };
    assert!(only.header.is_some() && only.kvs.is_empty());
}

#[tokio::test]
async fn range_stream_rejects_unsupported_options() {
    let server = Server::start().await;
    fill(&server, 1);
    let descend = SortOrder::Descend as i32;
    let by_value = SortTarget::Value as i32;
    for request in [
        pb::RangeRequest { sort_order: descend, ..pb::RangeRequest::default() },
        pb::RangeRequest {
            sort_target: by_value,
            sort_order: SortOrder::Ascend as i32,
            ..pb::RangeRequest::default()
        },
        pb::RangeRequest { min_mod_revision: 1, ..pb::RangeRequest::default() },
    ] {
        let request = pb::RangeRequest { key: bytes("k"), range_end: bytes("l"), ..request };
        let status = stream(&server, request).await.expect_err("it is refused");
        assert_eq!(status.code(), Code::Unimplemented);
    }
    let empty = stream(&server, pb::RangeRequest::default()).await.expect_err("it has no key");
    assert_eq!(empty.message(), "etcdserver: key is not provided");
}
