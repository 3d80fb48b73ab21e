//! `jangada gateway start`: a TCP proxy that spreads connections over the members.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use jangada_listen::{Limiter, Limits};
use tokio::io::AsyncWriteExt;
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

struct Member {
    address: String,
    /// When the last connection failed, unless one has succeeded since.
    failed: Mutex<Option<Instant>>,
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
        let member = |address| Member { address, failed: Mutex::default() };
        tokio::spawn(accept(
            listener,
            addresses.into_iter().map(member).collect(),
            options.retry_delay,
            options.max_connections.get(),
        ));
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
async fn accept(listener: TcpListener, members: Arc<[Member]>, retry_delay: Duration, max: usize) {
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    let pairs = files.map_or(usize::MAX, |files| files.saturating_sub(OWN_FILES) as usize / 2);
    let limiter = Limiter::new(&Limits { connections: pairs.clamp(1, max), ..Limits::default() });
    for first in (0..members.len()).cycle() {
        let Ok((mut client, remote)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let Some(slot) = limiter.connect(remote) else { continue };
        let members = Arc::clone(&members);
        let work = async move {
            let mut member = connect(&members, first, retry_delay).await?;
            jangada_listen::tune_socket(&client);
            jangada_listen::tune_socket(&member);
            relay(&mut client, &mut member).await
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

/// Tries all members, from `first` on. Those that have failed recently come last, so a cluster that
/// returns is reachable at once.
async fn connect(members: &[Member], first: usize, retry_delay: Duration) -> Option<TcpStream> {
    let mut order: Vec<&Member> = members.iter().collect();
    order.rotate_left(first);
    order.sort_by_cached_key(|member| {
        let failed = member.failed.lock().expect("nothing panics under the lock");
        failed.is_some_and(|failed| failed.elapsed() < retry_delay)
    });
    for Member { address, failed } in order {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
        let mut failed = failed.lock().expect("nothing panics under the lock");
        match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(stream) => {
                if failed.take().is_some() {
                    tell!("activated endpoint {address}");
                }
                return Some(stream);
            }
            Err(error) => {
                if failed.replace(Instant::now()).is_none() {
                    tell!("deactivated endpoint {address}: {error}");
                }
            }
        }
    }
    None
}
