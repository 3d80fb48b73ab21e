//! Checks a member's health over HTTP.

use std::time::Duration;

use crate::arguments::{self, Tls};
use crate::client::Client;

/// Timeout of one check. A member without a leader responds only after its own timeout.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn check(endpoint: &str) -> Result<(), String> {
    // The variables of the environment are about another cluster.
    let tls = Tls::alone([None, None, None], false, None);
    let client =
        Client::new(&arguments::Client { tls, ..arguments::Client::of(Vec::new(), TIMEOUT) });
    check_health(&client.get(endpoint, "/health").await?)
}

/// The body is `{"health":"true","reason":""}`.
fn check_health(body: &str) -> Result<(), String> {
    let body: serde_json::Value = serde_json::from_str(body).unwrap_or_default();
    match (body["health"].as_str(), body["reason"].as_str()) {
        (Some("true"), _) => Ok(()),
        (_, Some(reason)) if !reason.is_empty() => Err(reason.to_owned()),
        _ => Err("the response is not a member's".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::check_health;

    #[test]
    fn health_responses_are_parsed() {
        assert_eq!(check_health(r#"{"health":"true","reason":""}"#), Ok(()));
        assert_eq!(
            check_health(r#"{"health":"false","reason":"RAFT NO LEADER"}"#),
            Err("RAFT NO LEADER".to_owned())
        );
        assert!(check_health("").is_err());
    }
}
