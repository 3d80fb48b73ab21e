//! Opens a member's listening sockets.
//!
//! As in Go and etcd, an unspecified address covers IPv4 and IPv6, and `localhost` prefers IPv4.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{UnixListener, UnixStream};

use jangada_net::PeerListener;
use socket2::{Domain, Protocol, Socket, Type};

use super::Config;
use super::error::ConfigError;
use super::{Scheme, Url};

/// The length of the accept queue. The system's own limit may be lower.
const BACKLOG: i32 = 4096;

#[derive(Debug)]
pub(crate) struct Listener {
    pub(crate) url: Url,
    /// The socket, non-blocking.
    pub(crate) socket: Socket,
    /// The scheme of a second URL with the same address, if it differs.
    pub(crate) also: Option<Scheme>,
}

impl From<Listener> for PeerListener {
    fn from(Listener { url, socket, .. }: Listener) -> PeerListener {
        PeerListener { socket: socket.into(), secured: url.scheme() == Scheme::Https }
    }
}

#[derive(Debug)]
pub(crate) struct Listeners {
    pub(crate) peer: Vec<Listener>,
    pub(crate) client: Vec<Listener>,
    /// For clients, without gRPC.
    pub(crate) http: Vec<Listener>,
    pub(crate) metrics: Vec<Listener>,
    pub(crate) consul: ConsulListeners,
}

#[derive(Debug, Default)]
pub(crate) struct ConsulListeners {
    pub(crate) http: Vec<Listener>,
    /// The sockets for TCP and for UDP of each address, non-blocking.
    pub(crate) dns: Vec<(Socket, UdpSocket)>,
}

impl Config {
    /// Opens all sockets of the configuration, or none.
    pub(crate) fn listen(&self) -> Result<Listeners, ConfigError> {
        let open = |name, urls: &[Url]| {
            urls.iter().map(|url| self.open(name, url)).collect::<Result<Vec<Listener>, _>>()
        };
        Ok(Listeners {
            peer: open("listen-peer-urls", &self.listen_peer_urls)?,
            client: self.open_shared("listen-client-urls", &self.listen_client_urls)?,
            http: self.open_shared("listen-client-http-urls", &self.listen_client_http_urls)?,
            metrics: open("listen-metrics-urls", &self.listen_metrics_urls)?,
            consul: self.open_consul()?,
        })
    }

    fn open_consul(&self) -> Result<ConsulListeners, ConfigError> {
        let Some(consul) = &self.consul else { return Ok(ConsulListeners::default()) };
        let open_dns = |address: &SocketAddr| {
            let (name, url) = ("listen-consul-dns", address.to_string());
            bind_dns(*address, self.reuse_port).map_err(|error| ConfigError::Listen {
                name,
                url,
                error,
            })
        };
        Ok(ConsulListeners {
            http: self.open_shared("listen-consul-urls", &consul.listen_urls)?,
            dns: consul.listen_dns.iter().map(open_dns).collect::<Result<_, _>>()?,
        })
    }

    /// Opens one socket per address, because an `http` and an `https` URL may share a port.
    fn open_shared(&self, name: &'static str, urls: &[Url]) -> Result<Vec<Listener>, ConfigError> {
        let mut opened: Vec<Listener> = Vec::new();
        for url in urls {
            match opened.iter_mut().find(|other| other.url.authority() == url.authority()) {
                Some(other) if other.url.scheme() != url.scheme() => {
                    other.also = Some(url.scheme())
                }
                _ => opened.push(self.open(name, url)?),
            }
        }
        Ok(opened)
    }

    fn open(&self, name: &'static str, url: &Url) -> Result<Listener, ConfigError> {
        bind(url, self.reuse_port)
            .map(|socket| Listener { url: url.clone(), socket, also: None })
            .map_err(|error| ConfigError::Listen { name, url: url.to_string(), error })
    }
}

/// Rejects a URL that the setting `name` cannot listen on.
pub(super) fn check(name: &'static str, url: &Url) -> Result<(), ConfigError> {
    let host = url.host();
    let problem = match url.socket_path() {
        Some(_) if name == "listen-peer-urls" => "members connect over TCP".to_owned(),
        None if host != "localhost" && host.parse::<IpAddr>().is_err() => {
            format!(
                "expected IP in URL for binding, not '{host}'; 0.0.0.0 stands for all addresses"
            )
        }
        _ => return Ok(()),
    };
    Err(ConfigError::UnusableUrl { name, url: url.to_string(), problem })
}

fn bind(url: &Url, reuse_port: bool) -> io::Result<Socket> {
    if let Some(path) = url.socket_path() {
        return bind_path(path);
    }
    match url.host().parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() => bind_everywhere(url.port(), reuse_port),
        Ok(ip) => bind_address(SocketAddr::new(ip, url.port()), reuse_port),
        Err(_) => bind_address(resolve(url)?, reuse_port),
    }
}

fn bind_dns(address: SocketAddr, reuse_port: bool) -> io::Result<(Socket, UdpSocket)> {
    let udp = UdpSocket::bind(address)?;
    udp.set_nonblocking(true)?;
    Ok((bind_address(udp.local_addr()?, reuse_port)?, udp))
}

/// Binds a Unix socket. It replaces the socket of an earlier run, but no other file and no socket
/// that is in use.
fn bind_path(path: &str) -> io::Result<Socket> {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket && UnixStream::connect(path).is_err_and(is_refused) {
        std::fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener.into())
}

fn resolve(url: &Url) -> io::Result<SocketAddr> {
    (url.host(), url.port())
        .to_socket_addrs()?
        .min_by_key(|address| !address.is_ipv4())
        .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the host has no address"))
}

/// Binds all addresses, and falls back to IPv4 if the host has no IPv6.
fn bind_everywhere(port: u16, reuse_port: bool) -> io::Result<Socket> {
    match bind_address(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port), reuse_port) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            bind_address(SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), port), reuse_port)
        }
        outcome => outcome,
    }
}

fn bind_address(address: SocketAddr, reuse_port: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.ip() == IpAddr::V6(Ipv6Addr::UNSPECIFIED) {
        socket.set_only_v6(false)?;
    }
    // A restart must not wait for connections in TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(reuse_port)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    fn url(text: &str) -> Url {
        text.parse().expect("the text is a URL")
    }

    #[test]
    fn localhost_and_addresses_are_reached_over_ipv4() {
        for host in ["localhost", "127.0.0.1", "0.0.0.0"] {
            let listener = bind(&url(&format!("http://{host}:0")), false).expect("a free port");
            let port = listener.local_addr().expect("bound").as_socket().expect("TCP").port();
            assert!(TcpStream::connect(("127.0.0.1", port)).is_ok(), "{host}");
        }
    }

    #[test]
    fn a_port_in_use_gets_a_specific_error() {
        let first = bind(&url("http://127.0.0.1:0"), false).expect("a free port");
        let port = first.local_addr().expect("bound").as_socket().expect("TCP").port();
        // With `SO_REUSEADDR`, macOS lets a socket for all addresses share the port.
        let wildcard = cfg!(target_os = "linux").then_some("0.0.0.0");
        for host in ["127.0.0.1", "localhost"].into_iter().chain(wildcard) {
            let url = url(&format!("http://{host}:{port}"));
            let error = bind(&url, false).expect_err("the port is taken");
            let name = "listen-client-urls";
            let description = ConfigError::Listen { name, url: url.to_string(), error }.to_string();
            assert!(description.contains("already in use"), "{description}");
            assert!(description.contains("--listen-client-urls"), "{description}");
        }
    }

    #[test]
    fn only_an_unused_unix_socket_is_replaced() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let [socket, file] =
            ["socket", "file"].map(|name| format!("{}/{name}", folder.path().display()));
        let first = bind_path(&socket).expect("the path is free");
        bind_path(&socket).expect_err("it is in use");
        drop(first);
        bind_path(&socket).expect("it is left over");
        std::fs::write(&file, "data").expect("the folder is writable");
        bind_path(&file).expect_err("it is not a socket");
    }

    #[test]
    fn host_names_are_rejected_in_listen_urls() {
        assert!(check("listen-client-urls", &url("http://localhost:1")).is_ok());
        assert!(check("listen-client-urls", &url("http://[::1]:1")).is_ok());
        assert!(check("listen-client-urls", &url("http://example.com:1")).is_err());
        assert!(check("listen-client-urls", &url("http://:1")).is_err());
        assert!(check("listen-client-urls", &url("https://127.0.0.1:1")).is_ok());
    }
}
