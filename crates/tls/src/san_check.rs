//! Checks that a client's address matches its certificate's subject alternative names.
//!
//! The rule is etcd's. A certificate without alternative names passes. Otherwise, the client's
//! address must be one of them, or one of the host names must resolve to it. Or the address's
//! reverse lookup must match one of the host names, including wildcards.

use std::net::IpAddr;

use crate::certificate::Certificate;

/// Checks a client's address against its certificate.
///
/// # Errors
/// etcd's text, if they do not match.
pub async fn check_san(certificate: &Certificate, remote: IpAddr) -> Result<(), String> {
    let remote = remote.to_canonical();
    let Certificate { host_names, addresses, .. } = certificate;
    if host_names.is_empty() && addresses.is_empty() || addresses.contains(&remote) {
        return Ok(());
    }
    if forward_lookup_matches(host_names, remote).await
        || reverse_lookup_matches(host_names, remote).await
    {
        return Ok(());
    }
    Err(format!("tls: \"{remote}\" does not match any of DNSNames {host_names:?} or {addresses:?}"))
}

async fn forward_lookup_matches(names: &[String], remote: IpAddr) -> bool {
    for name in names.iter().filter(|name| !name.starts_with("*.")) {
        if let Ok(mut found) = tokio::net::lookup_host((name.as_str(), 0)).await
            && found.any(|address| address.ip().to_canonical() == remote)
        {
            return true;
        }
    }
    false
}

async fn reverse_lookup_matches(names: &[String], remote: IpAddr) -> bool {
    if names.is_empty() {
        return false;
    }
    // The system call blocks.
    let found = tokio::task::spawn_blocking(move || dns_lookup::lookup_addr(&remote)).await;
    let Ok(Ok(found)) = found else { return false };
    names.iter().any(|name| matches(name, found.trim_end_matches('.')))
}

/// As in etcd, a wildcard matches any prefix, not just one label.
fn matches(name: &str, found: &str) -> bool {
    match name.strip_prefix('*') {
        Some(rest) => rest.starts_with('.') && found.ends_with(rest),
        None => name == found,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_any_number_of_labels() {
        assert!(matches("*.etcd.svc", "a.etcd.svc"));
        assert!(matches("*.etcd.svc", "a.b.etcd.svc"));
        assert!(!matches("*.etcd.svc", "etcd.svc"));
        assert!(!matches("*etcd", "xetcd"));
        assert!(matches("a.b", "a.b"));
    }

    #[tokio::test]
    async fn check_san_requires_a_matching_address_or_host_name() {
        let local: IpAddr = [127, 0, 0, 1].into();
        let check = async |names: &[&str], addresses: &[IpAddr]| {
            let certificate = Certificate {
                common_name: "a".to_owned(),
                host_names: names.iter().map(|name| (*name).to_owned()).collect(),
                addresses: addresses.to_vec(),
                ..Certificate::default()
            };
            check_san(&certificate, local).await
        };
        assert_eq!(check(&[], &[]).await, Ok(()));
        assert_eq!(check(&[], &[local]).await, Ok(()));
        assert_eq!(check(&["localhost"], &[]).await, Ok(()));
        let elsewhere: IpAddr = [10, 1, 2, 3].into();
        let description = check(&[], &[elsewhere]).await.expect_err("it lives elsewhere");
        assert!(description.contains("\"127.0.0.1\" does not match any of"), "{description}");
    }
}
