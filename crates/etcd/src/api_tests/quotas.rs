//! The Quota service.

use tonic::Code;

use super::auth::{Client, USERS, settings};
use super::support::{Server, assert_refused, bytes};
use crate::errors::ApiError;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use crate::proto::jangadapb as pb;
use crate::proto::jangadapb::quota_client::QuotaClient;
use crate::proto::v3lockpb::LockRequest;
use crate::proto::v3lockpb::lock_client::LockClient;

fn one_key_below(prefix: &str) -> pb::SetQuotaRequest {
    pb::SetQuotaRequest {
        prefix: bytes(prefix),
        limits: Some(pb::QuotaLimits { bytes: 0, keys: 1 }),
    }
}

#[tokio::test]
async fn a_full_prefix_is_named_by_errors_and_metrics_until_its_quota_is_deleted() {
    let server = Server::start().await;
    let client = Client::of(&server).await;
    let mut quotas = QuotaClient::new(client.channel.clone());
    quotas.set(one_key_below("team/")).await.unwrap();
    client.put("team/1").await.unwrap();

    let put = PutRequest { key: bytes("team/2"), ..PutRequest::default() };
    let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
    let txn = KvClient::new(client.channel.clone())
        .txn(TxnRequest { success, ..Default::default() })
        .await;
    let lock = LockRequest { name: bytes("team/lock"), lease: 0 };
    let lock = LockClient::new(client.channel.clone()).lock(lock).await;
    let text = r#"jangada: the quota of the prefix "team/" is exceeded"#;
    assert_eq!(lock.unwrap_err().message(), text);
    for refusal in [client.put("team/2").await.unwrap_err(), txn.unwrap_err()] {
        assert_eq!((refusal.code(), refusal.message()), (Code::ResourceExhausted, text));
    }
    let listed = quotas.list(pb::ListQuotasRequest {}).await.unwrap().into_inner().quotas;
    assert_eq!((listed.len(), listed[0].used_keys), (1, 1));
    let metrics = server.get("/metrics").await.body;
    assert!(metrics.contains(r#"jangada_quota_used_keys{prefix="team/"} 1"#), "{metrics}");

    let deletion = pb::DeleteQuotaRequest { prefix: bytes("team/") };
    quotas.delete(deletion.clone()).await.unwrap();
    client.put("team/2").await.unwrap();
    assert_refused(quotas.delete(deletion).await, ApiError::QuotaNotFound);
}

#[tokio::test]
async fn only_root_sees_and_changes_quotas() {
    let server = Server::with(settings()).await;
    let client = Client::of(&server).await;
    client.run_all(USERS).await;
    client.run_all(&["user-add plain", "enable"]).await;
    let (root, plain) = (client.log_in("root").await, client.log_in("plain").await);
    let mut quotas = QuotaClient::new(client.channel.clone());
    quotas.set(root.request(one_key_below("a"))).await.unwrap();

    for (caller, error) in [(client, ApiError::UserEmpty), (plain, ApiError::PermissionDenied)] {
        let deletion = pb::DeleteQuotaRequest { prefix: bytes("a") };
        assert_refused(quotas.set(caller.request(one_key_below("a"))).await, error);
        assert_refused(quotas.delete(caller.request(deletion)).await, error);
        assert_refused(quotas.list(caller.request(pb::ListQuotasRequest {})).await, error);
    }
}

#[test]
fn the_errors_name_the_limits_of_the_store() {
    let names = |error: ApiError, limit: usize| error.text().contains(&format!(" {limit} "));
    assert!(names(ApiError::TooManyQuotas, jangada_kv::QUOTAS_MAX));
    assert!(names(ApiError::QuotaPrefixInvalid, jangada_kv::QUOTA_PREFIX_BYTES_MAX));
}
