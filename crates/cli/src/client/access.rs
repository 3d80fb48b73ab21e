//! Connection settings for commands that open their own connections.

use std::sync::Arc;

use http::HeaderValue;
use jangada_tls::Dialer;

use super::Client;
use crate::failure::Failure;

/// What a command needs to open its own connections to a cluster.
pub struct Access {
    /// The members' client URLs, each with `http://` or `https://`.
    pub endpoints: Vec<String>,
    /// Secures the connections to endpoints that begin with `https://`.
    pub dialer: Option<Arc<Dialer>>,
    /// The token of the user, if the command line names one.
    pub token: Option<HeaderValue>,
}

/// Does not print the token.
impl std::fmt::Debug for Access {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Access").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}

impl Client {
    /// The members' endpoints including the scheme, and the credentials.
    pub(crate) async fn access(&self) -> Result<Access, Failure> {
        let mut access = Access { endpoints: Vec::new(), dialer: None, token: None };
        for endpoint in &self.endpoints {
            let authority = super::authority_of(endpoint);
            let is_secured = self.tls.secures(endpoint);
            if is_secured && access.dialer.is_none() {
                let dialer = self.dialer.get_or_init(|| self.tls.dialer().map(Arc::new)).clone();
                access.dialer = Some(dialer.map_err(Failure::Failed)?);
            }
            let scheme = if is_secured { "https" } else { "http" };
            access.endpoints.push(format!("{scheme}://{authority}"));
        }
        if self.user.is_some() {
            self.connect_any().await?;
            let token = self.token.get().and_then(|token| token.0.as_ref());
            let value = token.map(|token| HeaderValue::from_bytes(token.as_encoded_bytes()));
            access.token = value
                .transpose()
                .map_err(|_| Failure::Failed("the token of the member is no header".to_owned()))?;
        }
        Ok(access)
    }
}
