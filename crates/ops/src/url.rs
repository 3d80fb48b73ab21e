//! URLs of members and clients.
//!
//! Member IDs are hashes of peer URLs, so a URL keeps its original spelling.

use std::fmt;
use std::str::FromStr;

/// The scheme of a URL.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Scheme {
    /// Plain text.
    Http,
    /// TLS.
    Https,
}

/// A valid URL `scheme://host:port`, or `unix://path`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Url {
    text: String,
    scheme: Scheme,
    host: String,
    port: u16,
    socket_path: Option<String>,
}

impl Url {
    /// The scheme.
    #[must_use]
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// The host, without brackets for IPv6. May be empty.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The path of a Unix domain socket.
    #[must_use]
    pub fn socket_path(&self) -> Option<&str> {
        self.socket_path.as_deref()
    }

    /// `host:port`, or the path of a socket.
    #[must_use]
    pub fn authority(&self) -> String {
        if let Some(path) = &self.socket_path {
            return path.clone();
        }
        if self.host.contains(':') {
            return format!("[{}]:{}", self.host, self.port);
        }
        format!("{}:{}", self.host, self.port)
    }

    /// The original text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Why a URL is invalid; completes the sentence "it takes ...".
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct UrlError(&'static str);

impl FromStr for Url {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Url, UrlError> {
        if let Some((scheme @ ("unix" | "unixs"), rest)) = text.split_once(':') {
            let scheme = if scheme == "unix" { Scheme::Http } else { Scheme::Https };
            let socket_path = match rest.strip_prefix("//").unwrap_or(rest) {
                "" => return Err(UrlError("sockets with a path, such as unix:///run/etcd.sock")),
                path => Some(path.to_owned()),
            };
            return Ok(Url {
                text: text.to_owned(),
                scheme,
                host: String::new(),
                port: 0,
                socket_path,
            });
        }
        let (scheme, rest) = match text.split_once("://") {
            Some(("http", rest)) => (Scheme::Http, rest),
            Some(("https", rest)) => (Scheme::Https, rest),
            _ => return Err(UrlError("URLs that begin with http:// or https://")),
        };
        if rest.contains(['/', '?', '#']) {
            return Err(UrlError("URLs of scheme, host and port alone, without a path"));
        }
        if rest.contains(['@', ' ']) {
            return Err(UrlError("URLs without a user name and without blanks"));
        }
        let Some((host, port)) = rest.rsplit_once(':') else {
            return Err(UrlError("URLs with a port, such as http://localhost:2379"));
        };
        let port: u16 = port
            .parse()
            .map_err(|_| UrlError("URLs with a port between 0 and 65535 at their end"))?;
        let host = match (host.strip_prefix('['), host.strip_suffix(']')) {
            (Some(_), Some(_)) => &host[1..host.len() - 1],
            (None, None) if !host.contains(':') => host,
            _ => return Err(UrlError("IPv6 addresses in brackets, such as http://[::1]:2379")),
        };
        Ok(Url { text: text.to_owned(), scheme, host: host.to_owned(), port, socket_path: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_urls_are_parsed_into_their_parts() {
        let check = |text: &str, host: &str, port: u16, authority: &str| {
            let url: Url = text.parse().expect("the text is a URL");
            assert_eq!((url.host(), url.port()), (host, port));
            assert_eq!(url.authority(), authority);
            assert_eq!(url.to_string(), text);
        };
        check("http://localhost:2379", "localhost", 2379, "localhost:2379");
        check("https://10.0.0.1:1", "10.0.0.1", 1, "10.0.0.1:1");
        check("http://[::1]:2380", "::1", 2380, "[::1]:2380");
        check("unix://a:1", "", 0, "a:1");
        check("unixs:/run/a", "", 0, "/run/a");
        check("http://:2379", "", 2379, ":2379");
    }

    #[test]
    fn bad_urls_are_refused() {
        for text in [
            "",
            "localhost:2379",
            "ftp://localhost:1",
            "unix://",
            "http://localhost",
            "http://localhost:",
            "http://localhost:70000",
            "http://localhost:1/path",
            "http://::1:2379",
            "http://[::1:2379",
            "http://user@host:1",
        ] {
            assert!(text.parse::<Url>().is_err(), "{text}");
        }
    }
}
