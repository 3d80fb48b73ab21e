//! Keeps the web pages in an operator's browser away from the servers that this browser reaches.
//!
//! A browser lets any page send a POST or open a WebSocket to any address, and names that page in
//! the header `Origin`. A site can also point its own name at the server (DNS rebinding,
//! CVE-2018-5702). The browser then takes the server for that site, and only the header `Host`
//! shows the foreign name. Over TLS the browser would notice by the certificate.
//!
//! Invariants:
//! 1. A request with an `Origin` passes only if the operator has named that origin, or if the
//!    origin equals the request's host. Without TLS, that must be a host of ours.
//! 2. A request to a loopback address without TLS passes only for a host of ours. Other addresses
//!    have names that we cannot know, such as those of load balancers, unless the operator lists
//!    them.

use std::net::IpAddr;

use http::uri::Authority;
use http::{HeaderValue, Request, StatusCode, Uri, header};

use crate::front::{Client, Route, Transport};

/// In either of the operator's lists, this allows everything.
const ALL: &str = "*";

/// Decides which HTTP requests may come from a browser. By default, only those of our own pages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrowserGuard {
    /// The foreign origins whose pages may send requests.
    origins: Vec<String>,
    /// Our host names: those of this machine, of the server's URLs, and of the operator's list.
    hosts: Vec<String>,
    /// Whether every address refuses other hosts, because the operator has listed ours.
    knows_all_hosts: bool,
    /// What the two lists are called in the server's settings.
    settings: [&'static str; 2],
}

/// The response to a request that the guard has refused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrowserRefusal {
    /// 403 for an origin, and 421 for a host, as in etcd.
    pub status: StatusCode,
    /// The reason and the remedy. It quotes nothing from the request.
    pub text: String,
}

/// An item of the operator's lists that no request could match.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BadBrowserSetting {
    /// It is in the list of origins.
    #[error("{0:?} is no origin; write it as https://app.example.com, or write * alone for all")]
    Origin(String),
    /// It is in the list of hosts.
    #[error("{0:?} is no host; write it as proxy.example.com, or write * alone for all")]
    Host(String),
}

impl Default for BrowserGuard {
    fn default() -> BrowserGuard {
        BrowserGuard::new(&[], &[]).expect("empty lists have no mistake")
    }
}

impl BrowserGuard {
    /// A guard with the operator's lists: the `origins` of `--cors`, and the `hosts` of
    /// `--host-whitelist`.
    ///
    /// # Errors
    /// An item could never match.
    pub fn new(origins: &[String], hosts: &[String]) -> Result<BrowserGuard, BadBrowserSetting> {
        let origins = origins.iter().map(|text| {
            canonical_origin(text).ok_or_else(|| BadBrowserSetting::Origin(text.clone()))
        });
        let hosts = hosts
            .iter()
            .map(|text| host_name(text).ok_or_else(|| BadBrowserSetting::Host(text.clone())));
        let hosts: Vec<String> = hosts.collect::<Result<_, _>>()?;
        let guard = BrowserGuard {
            origins: origins.collect::<Result<_, _>>()?,
            hosts: Vec::new(),
            knows_all_hosts: !hosts.is_empty(),
            settings: ["--cors", "--host-whitelist"],
        };

        let machine = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let short_name = machine.split('.').next().unwrap_or_default();
        let listed = hosts.iter().map(String::as_str);
        Ok(guard.with_hosts(["localhost", &machine, short_name]).with_hosts(listed))
    }

    /// Adds host names by which the server's own settings call it.
    #[must_use]
    pub fn with_hosts<'a>(mut self, hosts: impl IntoIterator<Item = &'a str>) -> BrowserGuard {
        let names = hosts.into_iter().filter(|host| !host.is_empty());
        self.hosts.extend(names.map(|host| host.trim_end_matches('.').to_owned()));
        self
    }

    /// Names other settings than `--cors` and `--host-whitelist` in the refusals.
    #[must_use]
    pub fn with_settings(self, origins: &'static str, hosts: &'static str) -> BrowserGuard {
        BrowserGuard { settings: [origins, hosts], ..self }
    }

    /// The guard for a port of metrics, which scrapers call by names that clients do not use.
    #[must_use]
    pub fn for_metrics(&self) -> BrowserGuard {
        BrowserGuard { knows_all_hosts: false, ..self.clone() }
    }

    /// Checks a request from `client`.
    ///
    /// # Errors
    /// A foreign page may have sent it.
    pub fn check<T>(&self, request: &Request<T>, client: &Client) -> Result<(), BrowserRefusal> {
        if client.route == Route::UnixSocket {
            return Ok(());
        }

        // Browsers always name a host, unlike the health checks of some proxies.
        let [origins_setting, hosts_setting] = self.settings;
        let host = host_of(request);
        let is_plain = client.transport == Transport::Plain;
        let is_foreign_host = is_plain && host.is_some_and(|host| !self.is_own_host(host));
        if is_foreign_host && (client.route == Route::Loopback || self.knows_all_hosts) {
            let text = format!(
                "the request is for a host that {hosts_setting} does not name; add the host to it, \
                 or ask by an IP address"
            );
            return Err(BrowserRefusal { status: StatusCode::MISDIRECTED_REQUEST, text });
        }

        let Some(origin) = request.headers().get(header::ORIGIN) else { return Ok(()) };
        let is_same_origin = host.is_some_and(|host| is_origin_of(origin, host, client.transport));
        if self.allowed_origin(request).is_some() || is_same_origin && !is_foreign_host {
            return Ok(());
        }
        let text = match is_same_origin {
            true => format!("the page is of a host that {hosts_setting} does not name; add it"),
            false => {
                format!("the page is of an origin that {origins_setting} does not name; add it")
            }
        };
        Err(BrowserRefusal { status: StatusCode::FORBIDDEN, text })
    }

    /// The value for `Access-Control-Allow-Origin`, if the operator has named the request's origin.
    #[must_use]
    pub fn allowed_origin<T>(&self, request: &Request<T>) -> Option<HeaderValue> {
        if self.origins.iter().any(|origin| origin == ALL) {
            return Some(HeaderValue::from_static(ALL));
        }
        let origin = request.headers().get(header::ORIGIN)?;
        self.origins.contains(&canonical_origin(origin.to_str().ok()?)?).then(|| origin.clone())
    }

    /// Whether no stranger can make this value of the header `Host` lead here.
    fn is_own_host(&self, host: &[u8]) -> bool {
        if self.hosts.iter().any(|own| own == ALL) {
            return true;
        }
        let Ok(authority) = Authority::try_from(host) else { return false };
        let name = authority.host().trim_matches(['[', ']']).trim_end_matches('.');
        name.parse::<IpAddr>().is_ok()
            || self.hosts.iter().any(|own| own.eq_ignore_ascii_case(name))
    }
}

/// An origin as browsers write it: in lower case, without a path, and without the default port that
/// etcd demands. `null` is that of files.
fn canonical_origin(text: &str) -> Option<String> {
    if [ALL, "null"].contains(&text) {
        return Some(text.to_owned());
    }
    let url: Uri = text.to_ascii_lowercase().parse().ok()?;
    let (scheme, host) = (url.scheme_str()?, url.host().filter(|host| !host.contains(ALL))?);
    let origin = match (scheme, url.port_u16()) {
        (_, None) | ("http", Some(80)) | ("https", Some(443)) => format!("{scheme}://{host}"),
        (_, Some(port)) => format!("{scheme}://{host}:{port}"),
    };
    (url.path() == "/").then_some(origin)
}

/// The name in a host, in a host with its port, or in a URL.
fn host_name(text: &str) -> Option<String> {
    if text == ALL || text.parse::<IpAddr>().is_ok() {
        return Some(text.to_owned());
    }
    text.parse::<Uri>().ok()?.host().filter(|host| !host.contains(ALL)).map(str::to_owned)
}

/// The host and the port that a request is for, in HTTP/2 or HTTP/1.
fn host_of<T>(request: &Request<T>) -> Option<&[u8]> {
    let of_uri = request.uri().authority().map(|authority| authority.as_str().as_bytes());
    let host = of_uri.or_else(|| request.headers().get(header::HOST).map(HeaderValue::as_bytes));
    host.filter(|host| !host.is_empty())
}

/// Whether a page of `origin` comes from `host`. A proxy may have ended the page's TLS, but a page
/// without TLS is never that of a port with TLS.
fn is_origin_of(origin: &HeaderValue, host: &[u8], transport: Transport) -> bool {
    let origin = origin.as_bytes();
    let of_plain_page = origin.strip_prefix(b"http://").filter(|_| transport == Transport::Plain);
    let authority = origin.strip_prefix(b"https://").or(of_plain_page);
    authority.is_some_and(|authority| authority.eq_ignore_ascii_case(host))
}

#[cfg(test)]
mod tests {
    use Route::{Loopback, Network, UnixSocket};
    use Transport::{Plain, Tls};

    use super::*;

    fn status(guard: &BrowserGuard, way: (Route, Transport), host: &str, origin: &str) -> u16 {
        let headers = [("host", host), ("origin", origin)];
        let headers = headers.into_iter().filter(|(_, value)| !value.is_empty());
        let request =
            headers.fold(Request::builder(), |request, (name, value)| request.header(name, value));
        let request = request.body(()).expect("the request is well formed");
        let client = Client { transport: way.1, route: way.0, common_name: None, remote: None };
        guard.check(&request, &client).map_or_else(|refusal| refusal.status.as_u16(), |()| 200)
    }

    #[test]
    fn only_programs_and_our_own_pages_pass_by_default() {
        let guard = BrowserGuard::default().with_hosts(["m1.example"]);
        for (way, host, origin, expect) in [
            // Programs.
            ((Loopback, Plain), "127.0.0.1:2379", "", 200),
            ((Loopback, Plain), "[::1]:2379", "", 200),
            ((Loopback, Plain), "LocalHost.:2379", "", 200),
            ((Loopback, Plain), "m1.example", "", 200),
            ((Loopback, Plain), "", "", 200),
            ((Network, Plain), "balancer.example", "", 200),
            ((UnixSocket, Plain), "any.example", "http://news.example", 200),
            // Our own pages.
            ((Loopback, Plain), "localhost:2379", "http://localhost:2379", 200),
            ((Network, Plain), "10.0.0.1:2379", "http://10.0.0.1:2379", 200),
            ((Network, Plain), "m1.example", "https://m1.example", 200),
            ((Network, Tls), "balancer.example", "https://balancer.example", 200),
            // Other pages.
            ((Loopback, Plain), "localhost:2379", "http://localhost:3000", 403),
            ((Loopback, Plain), "localhost:2379", "null", 403),
            ((Network, Tls), "m1.example", "https://news.example", 403),
            ((Network, Tls), "m1.example", "http://m1.example", 403),
            ((Network, Plain), "", "http://", 403),
            // A foreign name that leads here.
            ((Loopback, Plain), "news.example:2379", "", 421),
            ((Loopback, Plain), "localhost.news.example", "", 421),
            ((Loopback, Plain), "127.0.0.1.news.example", "", 421),
            ((Network, Plain), "news.example:2379", "http://news.example:2379", 403),
        ] {
            assert_eq!(status(&guard, way, host, origin), expect, "{way:?} {host} {origin}");
        }
    }

    fn lists(origin: &str, host: &str) -> Result<BrowserGuard, BadBrowserSetting> {
        BrowserGuard::new(&[origin.to_owned()], &[host.to_owned()])
    }

    #[test]
    fn an_item_that_could_never_match_is_refused() {
        for origin in ["a.example", "https://*.example", "https://a.example/app"] {
            assert_eq!(lists(origin, "::1"), Err(BadBrowserSetting::Origin(origin.into())));
        }
        assert_eq!(lists("null", "*.example"), Err(BadBrowserSetting::Host("*.example".into())));
    }

    #[test]
    fn the_operator_can_name_origins_and_hosts() {
        let guard = lists("https://A.example:443/", "proxy.example:80").expect("both can match");
        assert_eq!(status(&guard, (Loopback, Plain), "proxy.example", "https://a.example"), 200);
        assert_eq!(status(&guard, (Loopback, Plain), "proxy.example", "https://b.example"), 403);
        assert_eq!(status(&guard, (Network, Plain), "10.0.0.1", ""), 200);
        assert_eq!(status(&guard, (Network, Plain), "balancer.example", ""), 421);
        assert_eq!(status(&guard.for_metrics(), (Network, Plain), "balancer.example", ""), 200);

        let open = lists(ALL, ALL).expect("both can match");
        assert_eq!(status(&open, (Loopback, Plain), "news.example", "null"), 200);
    }
}
