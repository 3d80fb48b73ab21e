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

const FLAG: &str = "root-password-file";

const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Reads the file. Its text is judged only when it is used, so that a cluster whose authentication
/// is on already still restarts.
pub(super) fn read_password_file(path: &Path) -> Result<String, ConfigError> {
    let problem = match jangada_text::read(path) {
        Ok(text) if text.trim().is_empty() => "is empty".to_owned(),
        Ok(text) => return Ok(text),
        Err(error) => format!("cannot be read ({error})"),
    };
    Err(ConfigError::unusable(FLAG, &format!("{} {problem}", path.display())))
}

/// Returns once authentication is on. A learner does not wait, because it can change nothing.
///
/// Fails if the password would be set, and `file_text` does not say clearly what it is. A corrected
/// file would have no effect afterwards, so root would be locked out.
pub(super) async fn enable_authentication(
    api: &KvMember,
    service: &ApiService<KvMember>,
    file_text: &str,
) -> Result<(), ConfigError> {
    let is_due = || !api.store().read().auth().is_enabled() && !api.status().is_learner;
    if is_due() {
        tracing::info!("clients wait until authentication is on");
    }
    let mut logged = None;
    while is_due() {
        if api.read_barrier().await.is_ok() && is_due() {
            let password = jangada_text::password(file_text);
            let password = password.map_err(|problem| ConfigError::unusable(FLAG, &problem))?;
            let error = enable(service, password).await.err();
            if error.is_some() && error != logged && is_due() {
                tracing::warn!(error, "cannot enable authentication yet");
                logged = error;
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    Ok(())
}

/// Makes an operator's calls. The error is the text of the first one that has failed.
async fn enable(service: &ApiService<KvMember>, password: &str) -> Result<(), String> {
    let (name, password) = (|| "root".to_owned(), || password.to_owned());
    let add = pb::AuthUserAddRequest { name: name(), password: password(), ..Default::default() };
    let change = pb::AuthUserChangePasswordRequest {
        name: name(),
        password: password(),
        ..Default::default()
    };
    let grant = pb::AuthUserGrantRoleRequest { user: name(), role: name() };
    let call = async |method, request: Vec<u8>| {
        let answered = service.answer_message(method, &Default::default(), request.into()).await;
        answered.map(drop).map_err(|status| status.message().to_owned())
    };

    if call(Method::UserAdd, add.encode_to_vec()).await.is_err() {
        call(Method::UserChangePassword, change.encode_to_vec()).await?;
    }
    call(Method::UserGrantRole, grant.encode_to_vec()).await?;
    call(Method::AuthEnable, Vec::new()).await
}
