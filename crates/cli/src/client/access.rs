//! Connection settings for benchmarks, which open their own connections.

use std::sync::Arc;

use http::HeaderValue;
use jangada_bench::Access;

use super::Client;
use crate::failure::Failure;

impl Client {
    /// The members' endpoints including the scheme, and the credentials.
    pub(crate) async fn access(&self) -> Result<(Vec<String>, Access), Failure> {
        let mut access = Access::default();
        let mut endpoints = Vec::new();
        for endpoint in &self.endpoints {
            let authority = super::authority_of(endpoint);
            let is_secured = self.tls.secures(endpoint);
            if is_secured && access.dialer.is_none() {
                let dialer = self.dialer.get_or_init(|| self.tls.dialer().map(Arc::new)).clone();
                access.dialer = Some(dialer.map_err(Failure::Failed)?);
            }
            let scheme = if is_secured { "https" } else { "http" };
            endpoints.push(format!("{scheme}://{authority}"));
        }
        if self.user.is_some() {
            self.connect_any().await?;
            let token = self.token.get().and_then(|token| token.0.as_ref());
            let value = token.map(|token| HeaderValue::from_bytes(token.as_encoded_bytes()));
            access.token = value
                .transpose()
                .map_err(|_| Failure::Failed("the token of the member is no header".to_owned()))?;
        }
        Ok((endpoints, access))
    }
}
