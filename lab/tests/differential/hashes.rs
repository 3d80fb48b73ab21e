//! Compares HashKV.

use tonic::Status;

use jangada_etcd::proto::etcdserverpb::HashKvResponse;

use crate::support::client::Client;

/// Hashed revision, compacted revision and hash.
type Hashed = Result<(i64, i64, u32), String>;

fn hashed(answer: Result<HashKvResponse, Status>) -> Hashed {
    let answer = answer.map_err(|status| format!("{:?}: {}", status.code(), status.message()))?;
    let revision = answer.header.expect("every answer has a header").revision;
    Ok((revision, answer.compact_revision, answer.hash))
}

/// Skips recently compacted revisions, for which etcd's versions differ.
pub(crate) async fn compare(compacted: i64, newest: i64, theirs: &mut Client, ours: &mut Client) {
    let mut revisions = vec![0, newest + 1000];
    revisions.extend((compacted > 1).then_some(1));
    revisions.extend([newest - 20].into_iter().filter(|at| compacted.max(1) < *at));
    for revision in revisions {
        let (expected, found) = tokio::join!(theirs.hash_kv(revision), ours.hash_kv(revision));
        assert_eq!(hashed(found), hashed(expected), "HashKV at revision {revision}");
    }
}
