//! The response header.

use jangada_store::MemberApi;

use crate::proto::etcdserverpb::ResponseHeader;

/// The header of a response at `revision`, with this member's cluster, ID and term. The Cluster
/// service uses revision 0, as in etcd.
pub(crate) fn header(api: &impl MemberApi, revision: i64) -> ResponseHeader {
    let status = api.status();
    ResponseHeader {
        cluster_id: status.client_cluster_id(),
        member_id: status.member_id,
        revision,
        raft_term: status.term,
    }
}
