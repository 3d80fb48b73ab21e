//! An agent's surroundings for unit tests: one member in memory, a network and a disk.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response, StatusCode};
use jangada_listen::{Limiter, Limits};
use jangada_ops::{Runtime, TokioRuntime, Url};
use tokio::time::Instant;

use super::{Address, Agent, AgentError, AgentIo, Channel, Options, SendError};
use crate::costs::fake_member::{CLUSTER_ID, Fake};
use crate::http::CLUSTER_HEADER;
use crate::member::{Caller, Member};
use crate::{Outcome, Probe, Prober, Settings};

/// The name of the agent's node.
pub(super) const NODE: &str = "n1";

/// The addresses that every host name has. Nothing responds at the first.
const NAMED: [u8; 2] = [0, 1];

/// Tokio's clock, which a test can pause. All work stays on the calling thread.
#[derive(Clone)]
pub(super) struct Clock(Instant);

impl Runtime for Clock {
    async fn within<F>(&self, after: Duration, future: F) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send,
    {
        TokioRuntime.within(after, future).await
    }

    /// The zeros make the agent try the lowest address first.
    fn draw_secret(&self, secret: &mut [u8]) -> io::Result<()> {
        secret.fill(0);
        Ok(())
    }

    fn now(&self) -> Duration {
        self.0.elapsed()
    }
}

/// What responds at an address.
#[derive(Clone, Copy)]
pub(super) enum Peer {
    Member,
    /// A member that refuses everything for one of its limits.
    Limited,
    /// A member of another cluster.
    Stranger,
}

#[derive(Default)]
pub(super) struct Surroundings {
    /// By the last byte of the address. At any other address, nothing responds.
    pub(super) peers: BTreeMap<u8, Peer>,
    /// The last byte of the address of each request, and whether it had a token.
    pub(super) sent: Vec<(u8, bool)>,
    pub(super) file: String,
    pub(super) token: Option<&'static str>,
    saved: Option<Vec<u8>>,
}

pub(super) struct FakeIo {
    pub(super) member: Arc<Member<Fake>>,
    limiter: Limiter,
    surroundings: Mutex<Surroundings>,
}

impl FakeIo {
    /// Returns a network whose member has the address 10.0.0.1.
    pub(super) fn new() -> Arc<FakeIo> {
        let fake = Fake::new();
        fake.script(|script| script.lease_id_draws = 1);
        let spawn = Box::new(|task| drop(tokio::spawn(task)));
        let member = Arc::new(Member::new(fake, Settings::default(), spawn, None, Arc::default()));
        let surroundings = Surroundings { peers: [(1, Peer::Member)].into(), ..Default::default() };
        let limiter = Limiter::new(&Limits::within(None));
        Arc::new(FakeIo { member, limiter, surroundings: Mutex::new(surroundings) })
    }

    pub(super) fn surroundings(&self) -> MutexGuard<'_, Surroundings> {
        self.surroundings.lock().expect("nothing panics under the lock")
    }

    /// Returns an agent with what the last one has saved. Its only endpoint is a host name.
    pub(super) fn open_agent(self: &Arc<Self>) -> Arc<Agent<Clock>> {
        let options = Options {
            node: NODE.to_owned(),
            address: Some(Ipv4Addr::LOCALHOST.into()),
            endpoints: vec!["http://members.test:8500".parse().expect("it is a URL")],
            ..Options::default()
        };
        let (clock, saved) = (Clock(Instant::now()), self.surroundings().saved.clone());
        Agent::open(clock, self.clone(), self.clone(), options, saved.as_deref()).expect("it opens")
    }

    pub(super) async fn ask_member(&self, request: Request<Bytes>) -> Response<Bytes> {
        let ((head, body), remote) = (request.into_parts(), (Ipv4Addr::LOCALHOST, 1).into());
        let caller = Caller::new(remote, self.limiter.share_of(remote));
        crate::http::answer(Arc::clone(&self.member), caller, head, body).await
    }
}

impl AgentIo for FakeIo {
    fn resolve<'a>(&'a self, _: &'a Url) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async { Ok(NAMED.map(|last| ([10, 0, 0, last], 8500).into()).into()) })
    }

    fn send<'a>(
        &'a self,
        address: &'a Address,
        _: &'a Channel,
        request: Request<Bytes>,
    ) -> BoxFuture<'a, Result<Response<Bytes>, SendError>> {
        let SocketAddr::V4(socket) = address.socket else { panic!("all peers have IPv4") };
        let (last, surroundings) = (socket.ip().octets()[3], &mut *self.surroundings());
        surroundings.sent.push((last, request.headers().contains_key("x-consul-token")));

        let empty = |status, cluster_id: u64| {
            let response = Response::builder().status(status).header(CLUSTER_HEADER, cluster_id);
            response.body(Bytes::new()).expect("it is a response")
        };
        let peer = surroundings.peers.get(&last).copied();
        Box::pin(async move {
            Ok(match peer {
                Some(Peer::Member) => self.ask_member(request).await,
                Some(Peer::Limited) => empty(StatusCode::TOO_MANY_REQUESTS, CLUSTER_ID),
                Some(Peer::Stranger) => empty(StatusCode::OK, CLUSTER_ID + 1),
                None => pending().await,
            })
        })
    }

    fn save(&self, state: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        self.surroundings().saved = Some(state);
        Box::pin(async { Ok(()) })
    }

    fn read_files(&self) -> Result<Vec<(String, String)>, AgentError> {
        Ok(vec![("a.hcl".to_owned(), self.surroundings().file.clone())])
    }

    fn read_token(&self) -> Result<Option<String>, AgentError> {
        Ok(self.surroundings().token.map(str::to_owned))
    }
}

/// No probe ever runs.
impl Prober for FakeIo {
    fn spawn(&self, _: BoxFuture<'static, ()>) {}

    fn probe<'a>(&'a self, _: &'a Probe) -> BoxFuture<'a, Option<Outcome>> {
        Box::pin(pending())
    }
}

/// Returns a request for a `line` such as `GET agent/self`. An empty token is left out.
pub(super) fn request(token: &str, line: &str, body: impl Into<Bytes>) -> Request<Bytes> {
    let (method, path) = line.split_once(' ').expect("the line has a method");
    let request = Request::builder().method(method).uri(format!("/v1/{path}"));
    let mut request = request.body(body.into()).expect("it is a request");
    super::link::set_token(&mut request, Some(token).filter(|token| !token.is_empty()));
    request
}
