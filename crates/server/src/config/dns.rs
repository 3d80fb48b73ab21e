//! Looks up SRV records with `hickory-resolver`.
//!
//! The library speaks the protocol, and this module only chooses the server to ask. Given several
//! servers, the library would either spend its whole timeout on a dead one, or ask them at once and
//! take the fastest answer. That could be the "no such host" of a public server that is listed only
//! as a fallback. So the servers are asked one after another, as the system's resolver does.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::rr::{Name, RData};
use tokio::time::{Instant, timeout_at};

/// How long the lookup of one name may take, over all servers and attempts.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long one server may take, so that a dead one leaves time for the next.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

const PORT: u16 = 53;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct SrvRecord {
    pub(super) priority: u16,
    /// The target, without the final dot.
    pub(super) host: String,
    pub(super) port: u16,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) struct Resolver {
    /// The servers, in the order in which they are asked.
    servers: Vec<SocketAddr>,
    /// Whether the system has the option `use-vc`. Otherwise only a truncated response is requested
    /// again over TCP (RFC 7766 §5).
    is_tcp_only: bool,
}

impl Resolver {
    pub(super) fn at(server: SocketAddr) -> Resolver {
        Resolver { servers: vec![server], is_tcp_only: false }
    }

    pub(super) fn of_system() -> Resolver {
        let bytes = std::fs::read("/etc/resolv.conf").unwrap_or_default();
        Resolver::from_resolv_conf(&String::from_utf8_lossy(&bytes))
    }

    fn from_resolv_conf(text: &str) -> Resolver {
        // An invalid line, such as a search domain, must not hide the servers.
        let (config, _errors) = resolv_conf::Config::parse_with_errors(text.as_bytes());
        let mut addresses: Vec<IpAddr> = config.nameservers.iter().map(IpAddr::from).collect();
        if addresses.is_empty() {
            // A file without servers means the local host (resolv.conf(5)).
            addresses = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        }
        Resolver {
            servers: addresses.into_iter().map(|ip| SocketAddr::new(ip, PORT)).collect(),
            is_tcp_only: config.use_vc,
        }
    }

    /// The SRV records of a fully qualified name, or why there is no answer. Blocks the thread.
    pub(super) fn lookup(&self, name: &str) -> Result<Vec<SrvRecord>, String> {
        let mut name = Name::from_ascii(name).map_err(|error| error.to_string())?;
        name.set_fqdn(true);
        let lookup = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.map_err(|error| error.to_string())?.block_on(self.ask_in_turn(&name))
        };
        // The caller's thread may belong to a runtime already, and runtimes cannot be nested.
        std::thread::scope(|scope| scope.spawn(lookup).join().expect("the DNS lookup panicked"))
    }

    async fn ask_in_turn(&self, name: &Name) -> Result<Vec<SrvRecord>, String> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let mut problem = "no answer".to_owned();
        // Old servers and firewalls reject EDNS, so the second round is without it.
        let round = |edns| self.servers.iter().map(move |server| (*server, edns));
        for (server, edns) in round(true).chain(round(false)) {
            let deadline = deadline.min(Instant::now() + ATTEMPT_TIMEOUT);
            let answer = timeout_at(deadline, self.ask(name, server, edns)).await;
            match answer.unwrap_or(Err(NetError::Timeout)) {
                Ok(records) => return Ok(records),
                Err(error) if error.is_nx_domain() => return Err("no such host".to_owned()),
                Err(error) if error.is_no_records_found() => return Ok(Vec::new()),
                Err(NetError::Timeout) => {}
                Err(NetError::Dns(DnsError::ResponseCode(code))) => {
                    problem = format!("the resolver returned {code:?}");
                }
                Err(error) => problem = error.to_string(),
            }
        }
        Err(problem)
    }

    /// Asks one server.
    async fn ask(
        &self,
        name: &Name,
        server: SocketAddr,
        edns: bool,
    ) -> Result<Vec<SrvRecord>, NetError> {
        let mut config = if self.is_tcp_only {
            NameServerConfig::tcp(server.ip())
        } else {
            NameServerConfig::udp_and_tcp(server.ip())
        };
        for connection in &mut config.connections {
            connection.port = server.port();
        }
        let config = ResolverConfig::from_name_servers(vec![config]);
        let mut builder =
            TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        let options = builder.options_mut();
        options.edns0 = edns;
        // This counts the repetitions after a failure, which the caller makes itself.
        options.attempts = 0;
        options.use_hosts_file = ResolveHosts::Never;
        let found = builder.build()?.srv_lookup(name.clone()).await?;
        let records = found.answers().iter().filter_map(|answer| match &answer.data {
            RData::SRV(srv) => {
                let host = srv.target.to_ascii().trim_end_matches('.').to_owned();
                Some(SrvRecord { priority: srv.priority, host, port: srv.port })
            }
            _ => None,
        });
        Ok(records.collect())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Read, Write};
    use std::net::{TcpListener, UdpSocket};

    use hickory_resolver::proto::op::{Message, ResponseCode};
    use hickory_resolver::proto::rr::Record;
    use hickory_resolver::proto::rr::rdata::SRV;

    use super::*;

    /// Kubernetes uses the domain `local`, which a resolver could reserve for multicast DNS.
    const NAME: &str = "_etcd-server._tcp.cluster.local.";

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    fn reply(request: &[u8], change: impl FnOnce(&mut Message)) -> Vec<u8> {
        let mut reply = Message::from_vec(request).unwrap().into_response();
        change(&mut reply);
        reply.to_vec().unwrap()
    }

    fn with_record(reply: &mut Message) {
        let srv = SRV::new(1, 0, 2380, name("a.test."));
        reply.add_answer(Record::from_rdata(name(NAME), 1, RData::SRV(srv)));
    }

    /// Answers each query, after a stray response with another ID.
    fn serve(socket: UdpSocket, change: fn(&mut Message)) -> SocketAddr {
        let address = socket.local_addr().unwrap();
        std::thread::spawn(move || {
            let mut request = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut request) {
                let stray = reply(&request[..length], |reply| reply.metadata.id ^= 1);
                for datagram in [stray, reply(&request[..length], change)] {
                    socket.send_to(&datagram, from).unwrap();
                }
            }
        });
        address
    }

    fn server(change: fn(&mut Message)) -> SocketAddr {
        serve(UdpSocket::bind("127.0.0.1:0").unwrap(), change)
    }

    fn lookup(servers: &[SocketAddr]) -> Result<Vec<SrvRecord>, String> {
        Resolver { servers: servers.to_vec(), is_tcp_only: false }.lookup(NAME)
    }

    fn found() -> Result<Vec<SrvRecord>, String> {
        Ok(vec![SrvRecord { priority: 1, host: "a.test".to_owned(), port: 2380 }])
    }

    #[test]
    fn the_next_server_is_asked_after_a_failure_or_a_foreign_response() {
        let failing = server(|reply| reply.metadata.response_code = ResponseCode::ServFail);
        let refusing = server(|reply| reply.metadata.response_code = ResponseCode::Refused);
        let foreign = server(|reply| reply.queries[0].name = name("other."));
        let unknowing = server(|reply| reply.metadata.response_code = ResponseCode::NXDomain);
        assert_eq!(lookup(&[failing, refusing, foreign, server(with_record)]), found());
        assert_eq!(lookup(&[failing]), Err("the resolver returned ServFail".into()));
        assert_eq!(lookup(&[unknowing, failing]), Err("no such host".into()));
        assert_eq!(lookup(&[server(|_| {}), failing]), Ok(Vec::new()));
    }

    #[test]
    fn a_server_that_rejects_edns_is_asked_without_it() {
        let old = server(|reply| match reply.edns.take() {
            Some(_) => reply.metadata.response_code = ResponseCode::FormErr,
            None => with_record(reply),
        });
        assert_eq!(lookup(&[old]), found());
    }

    #[test]
    fn a_truncated_response_is_requested_again_over_tcp() {
        let both = || {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            Some((UdpSocket::bind(listener.local_addr().ok()?).ok()?, listener))
        };
        let (socket, listener) = (0..100).find_map(|_| both()).expect("no port is free for both");
        let address = serve(socket, |reply| reply.metadata.truncation = true);
        std::thread::spawn(move || -> io::Result<()> {
            let (mut stream, mut length) = (listener.accept()?.0, [0; 2]);
            stream.read_exact(&mut length)?;
            let mut request = vec![0; u16::from_be_bytes(length).into()];
            stream.read_exact(&mut request)?;
            let reply = reply(&request, with_record);
            stream.write_all(&[&(reply.len() as u16).to_be_bytes()[..], &reply].concat())
        });
        assert_eq!(lookup(&[address]), found());
    }

    #[test]
    fn resolv_conf_names_the_servers_and_the_transport() {
        let resolver = |servers: [&str; 2], is_tcp_only| Resolver {
            servers: servers.map(|server| server.parse().unwrap()).to_vec(),
            is_tcp_only,
        };
        let text = "search a..b\nnameserver 192.0.2.1\n#nameserver 192.0.2.2\n\
                    nameserver 2001:db8::1\noptions ndots:5 use-vc\n";
        let listed = resolver(["192.0.2.1:53", "[2001:db8::1]:53"], true);
        assert_eq!(Resolver::from_resolv_conf(text), listed);
        assert_eq!(Resolver::from_resolv_conf(""), resolver(["127.0.0.1:53", "[::1]:53"], false));
    }
}
