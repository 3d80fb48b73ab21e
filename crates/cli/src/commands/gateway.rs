//! `jangada gateway start`: a TCP proxy that spreads connections over the healthy members.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, StatusCode, header};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use jangada_listen::{Health, Limiter, Limits, Upstreams};
use jangada_tls::Dialer;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};

use crate::arguments::{self, GatewayStart, Tls};
use crate::client::{CONNECT_TIMEOUT, Client, authority_of};
use crate::failure::Failure;
use crate::signals::Signals;

/// How long a connection stays open after the member has closed its side. Closing a socket with
/// unread bytes resets it, and the client could lose the last response.
const LINGER: Duration = Duration::from_secs(1);

/// Files that are left for the listener, the runtime and name lookups.
const OWN_FILES: u64 = 32;

/// How long to wait after accept failed for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The pause between two questions to a member.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a member may take to answer. It is left after two failures in a row, so that an
/// election moves no client.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

struct Members {
    addresses: Vec<String>,
    upstreams: Upstreams,
    /// Only for the question of health, so it accepts any certificate.
    dialer: Dialer,
}

pub(crate) fn run(client: &arguments::Client, options: &GatewayStart) -> Result<(), Failure> {
    jangada_listen::raise_open_files_limit();
    Client::block_on(async {
        let mut signals = Signals::open()?;
        let addresses = addresses(client, options).await?;
        let listener = listen(&options.listen_addr, &addresses).await?;
        tell!(
            "ready to proxy client requests on {} to {}",
            options.listen_addr,
            addresses.join(",")
        );
        let dialer =
            client.tls.without_verification().dialer_for(b"http/1.1").map_err(Failure::Failed)?;
        let count = addresses.len();
        let members = Arc::new(Members { addresses, upstreams: Upstreams::new(count), dialer });
        // With one member there is nothing to choose.
        for member in (0..count).filter(|_| count > 1) {
            tokio::spawn(Arc::clone(&members).watch(member));
        }
        tokio::spawn(accept(listener, members, options.max_connections.get()));
        while !signals.next().await.is_end() {}
        Ok(())
    })
}

/// The members' addresses. DNS is not authenticated, so those from SRV records must show a
/// certificate first.
async fn addresses(
    client: &arguments::Client,
    options: &GatewayStart,
) -> Result<Vec<String>, Failure> {
    if options.trusted_ca_file.is_some() && !client.discover.needs_verification() {
        tell!("Warning: --trusted-ca-file verifies only the members that --discovery-srv finds");
    }
    let tls = Tls::alone([options.trusted_ca_file.clone(), None, None], false, Some(false));
    let verifier = Client::new(&arguments::Client { tls, ..client.clone() });
    let mut addresses = Vec::new();
    for address in verifier.endpoints().iter().map(|endpoint| authority_of(endpoint)) {
        if client.discover.needs_verification()
            && let Err(problem) = verifier.connect(address, CONNECT_TIMEOUT).await
        {
            tell!("ignoring discovered endpoint {address}: {problem}");
            continue;
        }
        addresses.push(address.to_owned());
    }
    if addresses.is_empty() {
        let problem = "no usable endpoint; check --trusted-ca-file, or set --insecure-discovery";
        return Err(Failure::Failed(problem.to_owned()));
    }
    Ok(addresses)
}

/// Binds the address. Fails if a member has the same one, because the gateway would then connect to
/// itself without end.
async fn listen(address: &str, members: &[String]) -> Result<TcpListener, Failure> {
    let unusable = |error| {
        Failure::Failed(format!("cannot listen on {address}: {error}; check --listen-addr"))
    };
    // In Go, an address without a host means all addresses.
    let host = if address.starts_with(':') { "0.0.0.0" } else { "" };
    let listener = TcpListener::bind(format!("{host}{address}")).await.map_err(unusable)?;
    let own = listener.local_addr().map_err(unusable)?;
    for member in members {
        let mut targets = tokio::net::lookup_host(member).await.into_iter().flatten();
        let is_own_ip = |ip| ip == own.ip() || own.ip().is_unspecified() && is_local(ip);
        if targets.any(|target| target.port() == own.port() && is_own_ip(target.ip())) {
            let problem = format!("{member} is the gateway itself; remove it from --endpoints");
            return Err(Failure::Usage(problem));
        }
    }
    Ok(listener)
}

fn is_local(ip: std::net::IpAddr) -> bool {
    std::net::UdpSocket::bind((ip, 0)).is_ok()
}

/// Accepts connections and assigns them to the members in turn. Each takes two file descriptors, so
/// the limit of open files may allow fewer connections than `max`.
async fn accept(listener: TcpListener, members: Arc<Members>, max: usize) {
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let pairs = files.map_or(usize::MAX, |files| files.saturating_sub(OWN_FILES) as usize / 2);
    let limiter = Limiter::new(&Limits { connections: pairs.clamp(1, max), ..Limits::default() });
    for first in (0..members.addresses.len()).cycle() {
        let Ok((mut client, remote)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let Some(slot) = limiter.connect(remote) else { continue };
        let members = Arc::clone(&members);
        let work = async move {
            let (number, mut member) = members.connect(first).await?;
            jangada_listen::tune_socket(&client);
            jangada_listen::tune_socket(&member);
            tokio::select! {
                ended = relay(&mut client, &mut member) => ended,
                () = members.upstreams.until_left(number) => None,
            }
        };
        tokio::spawn(async move { slot.hold(work).await });
    }
}

/// Copies in both directions. A client that never closes must not keep its slot after the member
/// has dismissed it.
async fn relay(client: &mut TcpStream, member: &mut TcpStream) -> Option<()> {
    async fn copy(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> Option<()> {
        tokio::io::copy(&mut from, &mut to).await.ok()?;
        to.shutdown().await.ok()
    }
    let ((from_client, to_client), (from_member, to_member)) = (client.split(), member.split());
    let mut requests = pin!(copy(from_client, to_member));
    let mut responses = pin!(copy(from_member, to_client));
    tokio::select! {
        sent = &mut requests => {
            sent?;
            responses.await
        }
        sent = &mut responses => {
            sent?;
            tokio::time::timeout(LINGER, requests).await.ok()?
        }
    }
}

impl Members {
    /// Tries all members, the healthy ones from `first` on.
    async fn connect(&self, first: usize) -> Option<(usize, TcpStream)> {
        for member in self.upstreams.in_order(first) {
            let connecting = TcpStream::connect(&self.addresses[member]);
            if let Ok(Ok(stream)) = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
                return Some((member, stream));
            }
        }
        None
    }

    async fn watch(self: Arc<Self>, member: usize) {
        let (address, mut uses_tls, mut last) = (&self.addresses[member], false, Health::Serving);
        loop {
            let asked = tokio::time::timeout(CHECK_TIMEOUT, self.ask(address, &mut uses_tls)).await;
            let health = asked.ok().flatten().unwrap_or(Health::Silent);
            if std::mem::replace(&mut last, health) != Health::Serving || health == Health::Serving
            {
                match (self.upstreams.report(member, health) > Health::Unknown, health) {
                    (true, Health::Serving) => tell!("activated endpoint {address}"),
                    (false, Health::Failing) => {
                        tell!("deactivated endpoint {address}: it is not ready")
                    }
                    (false, Health::Silent) => tell!("deactivated endpoint {address}: no response"),
                    _ => {}
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Asks a member whether it is ready, and learns whether it needs TLS. One that refuses the
    /// question, as for the lack of a certificate, has at least shown that it is not paused.
    async fn ask(&self, address: &str, uses_tls: &mut bool) -> Option<Health> {
        let connect = async || TcpStream::connect(address).await.ok();
        let mut status = None;
        if !std::mem::take(uses_tls) {
            status = status_of(connect().await?, address).await;
        }
        if status.is_none() {
            let host = address.rsplit_once(':')?.0.trim_matches(['[', ']']);
            match self.dialer.connect(host, connect().await?).await {
                Ok(stream) => (status, *uses_tls) = (status_of(stream, address).await, true),
                // That is an alert. A proxy in front of a dead member only closes the connection.
                Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {}
                Err(_) => return None,
            }
        }
        Some(if status == Some(StatusCode::SERVICE_UNAVAILABLE) {
            Health::Failing
        } else {
            Health::Serving
        })
    }
}

/// Returns the status of `/readyz`, or `None` if the response is not one of HTTP.
async fn status_of(stream: impl AsyncRead + AsyncWrite + Unpin, host: &str) -> Option<StatusCode> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.ok()?;
    let request = Request::get("/readyz").header(header::HOST, host).body(String::new()).ok()?;
    // The connection ends once the sender and the response are dropped.
    let asking = async move { Some(sender.send_request(request).await.ok()?.status()) };
    tokio::join!(asking, connection).0
}
