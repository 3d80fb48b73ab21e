//! The conversation with a *newcomer*: a server without data that waits on its peer port until a
//! leader admits it. `docs/internals/wire-format.md` has the bytes.
//!
//! A visitor does not know who listens at an address, so it begins with the member list request.
//! A member sends its list. A newcomer sends a challenge instead, and the two then exchange one
//! request and one response. Each carries an HMAC of the cluster's secret over the challenge, the
//! dialled address and all that was said before. So neither can be replayed, or relayed to a
//! newcomer at another address. Without a secret the key is empty, and TLS alone proves who is who.
//!
//! Invariants:
//! 1. A newcomer accepts one admission, and only one that names its own ticket.
//! 2. A member accepts nothing here: it only sends its list.
//! 3. An admission has the list of members, under its HMAC. The list that a member sends to any
//!    visitor proves nothing, so a newcomer never starts from that one.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use crate::join::{
    self, Challenge, Greeting, MemberList, NEWCOMER_MAGIC, RESPONSE_BYTES_MAX, host_port,
};
use crate::security::{Duplex, PeerListener, Security};

/// The version of the request and the response, which is their first word.
const VERSION: u64 = 1;

/// How long a visitor may take for the whole conversation.
const VISIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The most visitors at a time on one listener. A further one displaces the oldest, so that idle
/// connections cannot keep the leader out.
const VISITORS_MAX: usize = 64;

/// How long the listener waits after an error, which is usually a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The words of a request: version, two of the visitor's nonce, ticket, and the length of the list
/// of members that follows them.
const REQUEST_WORDS: usize = 5;

/// The words of a response: version, ticket, declaration and flags.
const RESPONSE_WORDS: usize = 4;

/// The size of an HMAC-SHA-256.
const TAG_BYTES: usize = 32;

/// What a newcomer says about itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Newcomer {
    /// A random number above zero that names this wait. The server has had no log since it drew it.
    pub ticket: u64,
    /// A hash of the members that its flags declare.
    pub declaration: u64,
    /// Whether it keeps the files of an earlier member aside.
    pub has_old_data: bool,
}

/// The identity that a leader gives to one newcomer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Admission {
    /// The newcomer's [ticket](Newcomer::ticket).
    pub ticket: u64,
    /// The cluster as the leader knows it. Its [`member`](MemberList::member) is the newcomer: a
    /// learner whose ID no other process has had.
    pub members: MemberList,
}

/// Who listens at a peer address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Occupant {
    /// A member, with its list of members.
    Member(MemberList),
    /// A newcomer that has proven to be the server at that address.
    Newcomer(Newcomer),
}

/// How the servers of a cluster prove to each other who they are.
#[derive(Clone)]
pub struct Credentials {
    security: Arc<dyn Security>,
    key: hmac::Key,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl Credentials {
    /// `secret` may be empty only if `security` demands a certificate from both sides.
    #[must_use]
    pub fn new(security: Arc<dyn Security>, secret: &[u8]) -> Credentials {
        Credentials { security, key: hmac::Key::new(hmac::HMAC_SHA256, secret) }
    }

    /// Finds out who listens at `address`, and offers a newcomer there the `admission`, if there is
    /// one. Blocks the calling thread, for at most `timeout` at each step of the conversation.
    ///
    /// # Errors
    /// Nobody answers there, or a newcomer and this side do not accept each other's proof.
    pub fn visit(
        &self,
        address: &str,
        admission: Option<&Admission>,
        timeout: Duration,
    ) -> io::Result<Occupant> {
        let mut stream = join::open(address, Some(&*self.security), timeout)?;
        let challenge = match join::greet(&mut *stream, &[])? {
            Greeting::Member(member_list) => return Ok(Occupant::Member(member_list)),
            Greeting::Newcomer(challenge) => challenge,
        };
        let [first, second] = words_of(&random()?);
        let ticket = admission.map_or(0, |admission| admission.ticket);
        let list = admission.map(|admission| admission.members.encode()).unwrap_or_default();
        let mut said = transcript(address, &challenge);
        let words = [VERSION, first, second, ticket, list.len() as u64];
        stream.write_all(&self.sign(&mut said, words, &list))?;
        stream.flush()?;
        let mut response = [0; 8 * RESPONSE_WORDS + TAG_BYTES];
        stream.read_exact(&mut response).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => unproven(),
            _ => error,
        })?;
        let ([_, ticket, declaration, flags], _) =
            self.verify(&mut said, &response).ok_or_else(unproven)?;
        Ok(Occupant::Newcomer(Newcomer { ticket, declaration, has_old_data: flags & 1 == 1 }))
    }

    /// Answers visitors until one admits this server. `introduce` returns what the server says
    /// about itself, and the addresses under which it is declared. The sockets stay open. It must
    /// run in a `LocalSet`.
    ///
    /// # Errors
    /// The sockets cannot be used.
    pub async fn wait_for_admission(
        &self,
        listeners: Vec<PeerListener>,
        introduce: impl Fn() -> (Newcomer, Vec<String>) + 'static,
    ) -> io::Result<Admission> {
        let (admitted, mut admissions) = mpsc::channel(1);
        let introduce = Box::new(introduce);
        let listener = Rc::new(Listener { credentials: self.clone(), introduce, admitted });
        let mut tasks = JoinSet::new();
        for socket in listeners {
            let (socket, is_secured) = socket.into_async()?;
            tasks.spawn_local(Rc::clone(&listener).listen(socket, is_secured));
        }
        let admission = admissions.recv().await.expect("the listener holds the sender");
        // The transport is about to accept on the same sockets.
        tasks.shutdown().await;
        Ok(admission)
    }

    /// Encodes a message of `words` and `rest` with its tag, and adds it to what was `said`.
    fn sign<const N: usize>(&self, said: &mut Vec<u8>, words: [u64; N], rest: &[u8]) -> Vec<u8> {
        let body = [words.map(u64::to_le_bytes).as_flattened(), rest].concat();
        said.extend_from_slice(&body);
        [&body, hmac::sign(&self.key, said).as_ref()].concat()
    }

    /// Decodes a message into its words and the rest, and adds it to what was `said`; `None` if its
    /// tag or version is wrong.
    fn verify<'m, const N: usize>(
        &self,
        said: &mut Vec<u8>,
        message: &'m [u8],
    ) -> Option<([u64; N], &'m [u8])> {
        let (body, tag) = message.split_last_chunk::<TAG_BYTES>()?;
        said.extend_from_slice(body);
        hmac::verify(&self.key, said, tag).ok()?;
        let (words, rest) = body.split_at_checked(8 * N)?;
        Some((words_of(words), rest)).filter(|(words, _)| words[0] == VERSION)
    }
}

/// The newcomer's side of all conversations.
struct Listener {
    credentials: Credentials,
    introduce: Box<dyn Fn() -> (Newcomer, Vec<String>)>,
    admitted: mpsc::Sender<Admission>,
}

impl Listener {
    async fn listen(self: Rc<Listener>, socket: TcpListener, is_secured: bool) {
        let (mut visitors, mut order) = (JoinSet::new(), VecDeque::<AbortHandle>::new());
        loop {
            let Ok((stream, remote)) = socket.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            while visitors.try_join_next().is_some() {}
            order.retain(|visitor| !visitor.is_finished());
            if order.len() == VISITORS_MAX {
                order.pop_front().inspect(AbortHandle::abort);
            }
            let listener = Rc::clone(&self);
            order.push_back(visitors.spawn_local(async move {
                // The visitor reports a failure, and tries again.
                let answering = listener.answer(stream, remote, is_secured);
                let _ = tokio::time::timeout(VISIT_TIMEOUT, answering).await;
            }));
        }
    }

    async fn answer(&self, stream: TcpStream, remote: SocketAddr, is_secured: bool) -> Option<()> {
        let credentials = &self.credentials;
        stream.set_nodelay(true).ok()?;
        let mut stream: Box<dyn Duplex> = match is_secured {
            true => credentials.security.accept(stream, remote).await.ok()?,
            false => Box::new(stream),
        };
        // The hello of a peer that looks for this server's former self fails here.
        let mut received = BytesMut::new();
        while join::decode(&mut received).ok()?.is_none() {
            stream.read_buf(&mut received).await.ok().filter(|count| *count > 0)?;
        }
        let challenge = random().ok()?;
        stream.write_all(&[&NEWCOMER_MAGIC[..], &challenge].concat()).await.ok()?;
        stream.flush().await.ok()?;
        let mut request = vec![0; 8 * REQUEST_WORDS];
        stream.read_exact(&mut request).await.ok()?;
        let [.., list_bytes] = words_of::<REQUEST_WORDS>(&request);
        let rest_bytes = list_bytes.min(RESPONSE_BYTES_MAX as u64) + TAG_BYTES as u64;
        (&mut stream).take(rest_bytes).read_to_end(&mut request).await.ok()?;

        let (own, addresses) = (self.introduce)();
        let proven = addresses.iter().find_map(|address| {
            let mut said = transcript(address, &challenge);
            Some((credentials.verify(&mut said, &request)?, said))
        });
        let (([_, _, _, ticket, _], list), mut said) = proven?;
        let response = [VERSION, own.ticket, own.declaration, u64::from(own.has_old_data)];
        stream.write_all(&credentials.sign(&mut said, response, &[])).await.ok()?;
        stream.shutdown().await.ok()?;
        let admission = Admission { ticket, members: MemberList::decode(list)? };
        // Newcomer invariant 1: only the first admission is ever received.
        (ticket == own.ticket).then(|| self.admitted.try_send(admission).ok())?
    }
}

/// What both sides know before the request.
fn transcript(address: &str, challenge: &Challenge) -> Vec<u8> {
    [&NEWCOMER_MAGIC[..], challenge, host_port(address).as_bytes(), b"\0"].concat()
}

fn words_of<const N: usize>(bytes: &[u8]) -> [u64; N] {
    std::array::from_fn(|at| u64::from_le_bytes(bytes.as_chunks().0[at]))
}

fn random() -> io::Result<Challenge> {
    let mut bytes = Challenge::default();
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map(|()| bytes).map_err(|_| io::Error::other("the system has no random numbers"))
}

fn unproven() -> io::Error {
    let description = "a server without data waits there, but it has another cluster secret, or \
                       does not declare itself at this address";
    io::Error::new(ErrorKind::PermissionDenied, description)
}

#[cfg(test)]
mod tests {
    use jangada_raft::NodeId;

    use super::*;
    use crate::security::{Accepting, Secured};
    use crate::{MemberInfo, Presence, presence};

    const TIMEOUT: Duration = Duration::from_secs(60);
    const OWN: Newcomer = Newcomer { ticket: 7, declaration: 8, has_old_data: true };

    struct Plain;

    impl Security for Plain {
        fn accept(&self, _: TcpStream, _: SocketAddr) -> Accepting<'_> {
            unreachable!("no listener is secured")
        }

        fn dial(&self, _: &str) -> io::Result<Box<dyn Secured>> {
            unreachable!("no address is secured")
        }
    }

    fn credentials(secret: &str) -> Credentials {
        Credentials::new(Arc::new(Plain), secret.as_bytes())
    }

    fn admission(ticket: u64, member: u64) -> Admission {
        let id = NodeId(member);
        let members = vec![MemberInfo { id, is_voter: false, addresses: vec!["a:1".to_owned()] }];
        let members = MemberList { cluster: 1, member: Some(id), members, ..MemberList::default() };
        Admission { ticket, members }
    }

    #[test]
    fn the_tag_of_an_admission_covers_its_list_of_members() {
        let own = credentials("secret");
        let [list, other] = [2, 3].map(|member| admission(7, member).members.encode());
        let words = [VERSION, 0, 0, 7, list.len() as u64];
        let mut request = own.sign(&mut Vec::new(), words, &list);
        assert_eq!(own.verify(&mut Vec::new(), &request), Some((words, &list[..])));
        request[8 * REQUEST_WORDS..][..other.len()].copy_from_slice(&other);
        assert_eq!(own.verify::<REQUEST_WORDS>(&mut Vec::new(), &request), None);
    }

    #[test]
    fn only_a_visitor_with_the_secret_the_address_and_the_ticket_admits_a_newcomer() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let port = socket.local_addr().expect("it is bound").port();
        let address = format!("http://127.0.0.1:{port}");
        let declared = address.clone();
        let waiting = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let (own, introduce) = (credentials("secret"), move || (OWN, vec![declared.clone()]));
            let waiting = own.wait_for_admission(vec![socket.into()], introduce);
            tokio::task::LocalSet::new().block_on(&runtime, waiting)
        });
        let visit = |secret, address: &str, admission: Option<Admission>| {
            let visited = credentials(secret).visit(address, admission.as_ref(), TIMEOUT);
            visited.map_err(|error| error.kind())
        };
        assert_eq!(presence(&address, None, TIMEOUT), Presence::Absent, "it is no member");
        assert_eq!(visit("secret", &address, None), Ok(Occupant::Newcomer(OWN)));
        let refused = Err(ErrorKind::PermissionDenied);
        assert_eq!(visit("other", &address, Some(admission(7, 2))), refused);
        let other_name = format!("http://localhost:{port}");
        assert_eq!(visit("secret", &other_name, Some(admission(7, 3))), refused);
        assert_eq!(visit("secret", &address, Some(admission(6, 4))), Ok(Occupant::Newcomer(OWN)));
        assert_eq!(visit("secret", &address, Some(admission(7, 5))), Ok(Occupant::Newcomer(OWN)));
        let admitted = waiting.join().expect("it does not panic").expect("the socket works");
        assert_eq!(admitted, admission(7, 5));
    }
}
