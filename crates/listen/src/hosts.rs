//! Checks the host that an HTTP request is for.

use http::{Request, header};

use crate::front::Transport;

/// Whether `--host-whitelist` allows the request's host, which prevents DNS rebinding
/// (CVE-2018-5702). Over TLS every host is allowed, because the browser checks the certificate.
pub fn host_is_allowed<T>(request: &Request<T>, transport: Transport, list: &[String]) -> bool {
    if transport == Transport::Tls || list.is_empty() || list.iter().any(|host| host == "*") {
        return true;
    }
    let header = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let host = match (request.uri().host(), header) {
        (Some(host), _) => host,
        (None, Some(host)) => without_port(host),
        (None, None) => return false,
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    list.iter().any(|allowed| allowed == host)
}

/// Removes the port from a `Host` header. An IPv6 address keeps its brackets.
fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(uri: &str, headers: &[(&str, &str)]) -> Request<()> {
        let mut request = Request::builder().uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).expect("the request is well formed")
    }

    #[test]
    fn host_whitelist_ignores_the_port() {
        let list = ["db.example".to_owned(), "::1".to_owned()];
        let plain = |request, list| host_is_allowed(&request, Transport::Plain, list);
        let allowed = |host| plain(request("/health", &[("host", host)]), &list[..]);
        assert!(allowed("db.example"));
        assert!(allowed("db.example:2379"));
        assert!(allowed("[::1]:2379"));
        assert!(!allowed("evil.example:2379"));
        assert!(!plain(request("/health", &[]), &list));
        assert!(plain(request("http://db.example:2379/health", &[]), &list));
        assert!(plain(request("/health", &[]), &["*".to_owned()]));
        let evil = request("/health", &[("host", "evil.example")]);
        assert!(host_is_allowed(&evil, Transport::Tls, &list));
    }
}
