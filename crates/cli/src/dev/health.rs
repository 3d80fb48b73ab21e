//! Checks a member's health over HTTP.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Timeout of one check. A member without a leader responds only after its own timeout.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The most bytes that are read of a response, in case another program listens on the port.
const RESPONSE_BYTES_MAX: u64 = 4096;

pub(super) async fn check(endpoint: &str) -> Result<(), String> {
    match tokio::time::timeout(TIMEOUT, ask(endpoint)).await {
        Ok(Ok(answer)) => check_health(&answer),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no answer within {TIMEOUT:?}")),
    }
}

async fn ask(endpoint: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(endpoint).await?;
    let request = format!("GET /health HTTP/1.1\r\nHost: {endpoint}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut answer).await?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

/// The body is `{"health":"true","reason":""}`.
fn check_health(answer: &str) -> Result<(), String> {
    let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    let object = body.find('{').zip(body.rfind('}')).and_then(|(from, to)| body.get(from..=to));
    let body: serde_json::Value =
        object.and_then(|object| serde_json::from_str(object).ok()).unwrap_or_default();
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
        let answer = |body: &str| format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{body}");
        assert_eq!(check_health(&answer(r#"{"health":"true","reason":""}"#)), Ok(()));
        assert_eq!(
            check_health(&answer(r#"{"health":"false","reason":"RAFT NO LEADER"}"#)),
            Err("RAFT NO LEADER".to_owned())
        );
        assert!(check_health(&answer("")).is_err());
        assert!(check_health("SSH-2.0").is_err());
    }
}
