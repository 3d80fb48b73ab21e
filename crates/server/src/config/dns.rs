//! Looks up SRV records: over UDP, and over TCP if the response is truncated (RFC 7766 §5).

use std::error::Error;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer};

/// How long the lookup of one name may take, over all servers and attempts.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long one server may take, so that a dead one leaves time for the next.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

const PORT: u16 = 53;

/// The largest UDP response that is requested. It fits the smallest MTU of IPv6.
const DATAGRAM_BYTES: u16 = 1232;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct SrvRecord {
    pub(super) priority: u16,
    pub(super) host: String,
    pub(super) port: u16,
}

pub(super) struct Resolver {
    servers: Vec<SocketAddr>,
    is_tcp_only: bool,
}

impl Resolver {
    pub(super) fn at(server: SocketAddr) -> Resolver {
        Resolver { servers: vec![server], is_tcp_only: false }
    }

    pub(super) fn of_system() -> Resolver {
        let text = std::fs::read("/etc/resolv.conf").unwrap_or_default();
        let (settings, _) = resolv_conf::Config::parse_with_errors(&text);
        let servers = settings.get_nameservers_or_local();
        let servers = servers.iter().map(|server| SocketAddr::new(server.into(), PORT)).collect();
        Resolver { servers, is_tcp_only: settings.use_vc }
    }

    pub(super) fn lookup(&self, name: &str) -> Result<Vec<SrvRecord>, String> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let mut problem = "no answer".to_owned();
        // Old servers and firewalls reject EDNS, so the second round is without it.
        let round = |edns| self.servers.iter().map(move |server| (*server, edns));
        for (server, edns) in round(true).chain(round(false)) {
            match self.ask(name, server, edns, deadline.min(Instant::now() + ATTEMPT_TIMEOUT)) {
                Ok((RCODE::NoError, records)) => return Ok(records),
                Ok((RCODE::NameError, _)) => return Err("no such host".to_owned()),
                Ok((code, _)) => problem = format!("the resolver returned {code:?}"),
                Err(error) if error.downcast_ref().is_some_and(is_timeout) => {}
                Err(error) => problem = error.to_string(),
            }
        }
        Err(problem)
    }

    /// Sends one query to one server, and returns the response code and the SRV records.
    fn ask(
        &self,
        name: &str,
        server: SocketAddr,
        edns: bool,
        deadline: Instant,
    ) -> Result<(RCODE, Vec<SrvRecord>), Box<dyn Error>> {
        let mut query = Packet::new_query(getrandom::u32().map_err(io::Error::other)? as u16);
        query.set_flags(PacketFlag::RECURSION_DESIRED);
        *query.opt_mut() = edns.then_some(OPT {
            opt_codes: Vec::new(),
            udp_packet_size: DATAGRAM_BYTES,
            version: 0,
        });
        let question = Question::new(Name::new(name)?, TYPE::SRV.into(), CLASS::IN.into(), false);
        query.questions.push(question);
        let request = query.build_bytes_vec()?;
        let datagram = (!self.is_tcp_only).then(|| over_udp(&request, server, deadline));
        let bytes = match datagram.transpose()? {
            Some(bytes) if !header_buffer::has_flags(&bytes, PacketFlag::TRUNCATION)? => bytes,
            _ => over_tcp(&request, server, deadline)?,
        };
        let response = Packet::parse(&bytes)?;
        let asked = query.questions[0].qname.to_string();
        let is_other = |it: &Question<'_>| !it.qname.to_string().eq_ignore_ascii_case(&asked);
        if !answers(&bytes, &request) || response.questions.iter().any(is_other) {
            return Err("the resolver answered another query".into());
        }
        let records = response.answers.iter().filter_map(|answer| match &answer.rdata {
            RData::SRV(srv) if answer.class == CLASS::IN => {
                let host = srv.target.to_string();
                Some(SrvRecord { priority: srv.priority, host, port: srv.port })
            }
            _ => None,
        });
        Ok((response.rcode(), records.collect()))
    }
}

/// Whether `response` is a response with the ID of `request`.
fn answers(response: &[u8], request: &[u8]) -> bool {
    header_buffer::has_flags(response, PacketFlag::RESPONSE).is_ok_and(|is_response| is_response)
        && header_buffer::id(response).ok() == header_buffer::id(request).ok()
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

fn time_left(deadline: Instant) -> io::Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(ErrorKind::TimedOut.into()) } else { Ok(left) }
}

fn over_udp(request: &[u8], server: SocketAddr, deadline: Instant) -> io::Result<Vec<u8>> {
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(server)?;
    socket.send(request)?;
    let mut response = vec![0; u16::MAX.into()];
    loop {
        socket.set_read_timeout(Some(time_left(deadline)?))?;
        let length = socket.recv(&mut response)?;
        if answers(&response[..length], request) {
            return Ok(response[..length].to_vec());
        }
    }
}

fn over_tcp(request: &[u8], server: SocketAddr, deadline: Instant) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&server, time_left(deadline)?)?;
    let length = u16::try_from(request.len()).map_err(io::Error::other)?.to_be_bytes();
    stream.write_all(&[&length, request].concat())?;
    let (mut received, mut piece) = (Vec::new(), [0; 4096]);
    loop {
        if let Some((length, rest)) = received.split_first_chunk()
            && let Some(response) = rest.get(..u16::from_be_bytes(*length).into())
        {
            return Ok(response.to_vec());
        }
        stream.set_read_timeout(Some(time_left(deadline)?))?;
        match stream.read(&mut piece)? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            length => received.extend_from_slice(&piece[..length]),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use simple_dns::ResourceRecord;
    use simple_dns::rdata::SRV;

    use super::*;

    const NAME: &str = "_etcd-server._tcp.cluster.test.";

    fn reply(request: &[u8], change: impl FnOnce(&mut Packet<'_>)) -> Vec<u8> {
        let mut reply = Packet::parse(request).expect("it is a query").into_reply();
        change(&mut reply);
        reply.build_bytes_vec_compressed().expect("it has room")
    }

    fn with_record(reply: &mut Packet<'_>) {
        let srv = SRV { priority: 1, weight: 0, port: 2380, target: Name::new_unchecked("a.test") };
        let name = Name::new_unchecked(NAME);
        reply.answers.push(ResourceRecord::new(name, CLASS::IN, 1, RData::SRV(srv)));
    }

    fn serve(socket: UdpSocket, change: fn(&mut Packet<'_>)) -> SocketAddr {
        let address = socket.local_addr().expect("it is bound");
        std::thread::spawn(move || {
            let mut request = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut request) {
                let stray = reply(&request[..length], |reply| reply.set_id(!reply.id()));
                for datagram in [stray, reply(&request[..length], change)] {
                    socket.send_to(&datagram, from).expect("it is open");
                }
            }
        });
        address
    }

    fn server(change: fn(&mut Packet<'_>)) -> SocketAddr {
        serve(UdpSocket::bind("127.0.0.1:0").expect("the loopback has ports"), change)
    }

    fn lookup(name: &str, servers: &[SocketAddr]) -> Result<Vec<SrvRecord>, String> {
        Resolver { servers: servers.to_vec(), is_tcp_only: false }.lookup(name)
    }

    fn found() -> Result<Vec<SrvRecord>, String> {
        Ok(vec![SrvRecord { priority: 1, host: "a.test".to_owned(), port: 2380 }])
    }

    #[test]
    fn the_next_server_is_asked_after_a_failure_or_a_foreign_response() {
        let failing = server(|reply| *reply.rcode_mut() = RCODE::ServerFailure);
        let foreign = server(|reply| reply.questions[0].qname = Name::new_unchecked("other"));
        let unknowing = server(|reply| *reply.rcode_mut() = RCODE::NameError);
        assert_eq!(lookup(NAME, &[failing, foreign, server(with_record)]), found());
        assert_eq!(lookup(NAME, &[failing]), Err("the resolver returned ServerFailure".into()));
        assert_eq!(lookup(NAME, &[unknowing, failing]), Err("no such host".into()));
    }

    #[test]
    fn a_truncated_response_is_requested_again_over_tcp() {
        let both = || {
            let listener = TcpListener::bind("127.0.0.1:0").expect("the loopback has ports");
            Some((UdpSocket::bind(listener.local_addr().ok()?).ok()?, listener))
        };
        let (socket, listener) = (0..100).find_map(|_| both()).expect("a port is free for both");
        let address = serve(socket, |reply| reply.set_flags(PacketFlag::TRUNCATION));
        std::thread::spawn(move || -> io::Result<()> {
            let (mut stream, mut length) = (listener.accept()?.0, [0; 2]);
            stream.read_exact(&mut length)?;
            let mut request = vec![0; u16::from_be_bytes(length).into()];
            stream.read_exact(&mut request)?;
            let reply = reply(&request, with_record);
            stream.write_all(&[&(reply.len() as u16).to_be_bytes()[..], &reply].concat())
        });
        assert_eq!(lookup(NAME, &[address]), found());
    }
}
