//! Fetches the list of members.

use jangada_etcd::proto::etcdserverpb::cluster_client::ClusterClient;
use jangada_etcd::proto::etcdserverpb::{MemberListRequest, MemberListResponse};

use super::Client;
use crate::failure::Failure;

impl Client {
    /// Fetches the member list that one member has applied, even without a leader.
    pub(crate) async fn applied_members(&self) -> Result<MemberListResponse, Failure> {
        self.member_list(false).await
    }

    pub(crate) async fn member_list(
        &self,
        linearizable: bool,
    ) -> Result<MemberListResponse, Failure> {
        self.read(async |channel| {
            let request = MemberListRequest { linearizable };
            Ok(ClusterClient::new(channel).member_list(request).await?.into_inner())
        })
        .await
    }
}
