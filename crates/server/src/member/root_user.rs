//! Enables authentication before a member serves clients (`--root-password-file`).
//!
//! A cluster that bootstraps itself has no operator at hand to run `auth enable`, and would be open
//! until one came. The member therefore makes the same calls itself, whenever it starts and finds
//! authentication off. Each of them may be repeated, so several members can do so at once, and a
//! crash in between needs no repair.

use std::path::Path;
use std::time::Duration;

use jangada_etcd::ApiService;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_ops::Cluster;
use jangada_store::{KvMember, Store};
use prost::Message;

use crate::config::ConfigError;

const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Reads the password, without the line break that editors add.
pub(super) fn read_password(path: &Path) -> Result<String, ConfigError> {
    let problem = match std::fs::read_to_string(path) {
        Ok(text) if text.trim().is_empty() => "is empty".to_owned(),
        Ok(text) => return Ok(text.trim_end_matches(['\r', '\n']).to_owned()),
        Err(error) => format!("cannot be read ({error})"),
    };
    Err(ConfigError::unusable("root-password-file", &format!("{} {problem}", path.display())))
}

/// Returns once authentication is on. A learner does not wait, because it can change nothing.
pub(super) async fn enable_authentication(
    api: &KvMember,
    service: &ApiService<KvMember>,
    password: &str,
) {
    let (name, password) = (|| "root".to_owned(), || password.to_owned());
    let add = pb::AuthUserAddRequest { name: name(), password: password(), ..Default::default() };
    let change = pb::AuthUserChangePasswordRequest {
        name: name(),
        password: password(),
        ..Default::default()
    };
    let grant = pb::AuthUserGrantRoleRequest { user: name(), role: name() };
    let call = async |method, request: Vec<u8>| {
        service.answer_message(method, &Default::default(), request.into()).await
    };
    let is_due = || !api.store().read().auth().is_enabled() && !api.status().is_learner;
    if is_due() {
        tracing::info!("clients wait until authentication is on");
    }
    let mut logged = None;
    while is_due() {
        if api.read_barrier().await.is_ok() && is_due() {
            let enabled = async {
                if call(Method::UserAdd, add.encode_to_vec()).await.is_err() {
                    call(Method::UserChangePassword, change.encode_to_vec()).await?;
                }
                call(Method::UserGrantRole, grant.encode_to_vec()).await?;
                call(Method::AuthEnable, Vec::new()).await
            };
            let error = enabled.await.err().map(|status| status.message().to_owned());
            if error.is_some() && error != logged && is_due() {
                tracing::warn!(error, "cannot enable authentication yet");
                logged = error;
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
