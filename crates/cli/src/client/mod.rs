//! Sends requests to a cluster: tries its members in turn, within one deadline.
//!
//! Invariants:
//! 1. If a member fails, a read is retried on the next one.
//! 2. A write that may have been sent is never repeated, since it may have taken effect.

pub(crate) mod access;
mod call;
mod http_get;
pub(crate) mod leader;
mod members;
pub(crate) mod pages;
pub(crate) mod summaries;

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use http::Uri;
use hyper_util::rt::TokioIo;
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb::auth_client::AuthClient;
use jangada_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use jangada_etcd::proto::etcdserverpb::{AuthenticateRequest, StatusRequest};
use jangada_server::config::Url;
use jangada_tls::Dialer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{self, Endpoint};
use tonic::{Code, Request, Status};

use crate::arguments;
use crate::failure::Failure;
use call::{Call, TypedCall};

/// The default time limit for opening a connection to one member.
pub(crate) const CONNECT_TIMEOUT: Duration = arguments::Transport::DIAL_TIMEOUT;
/// Errors after which nothing was proposed, although their gRPC code leaves that open.
const REFUSALS: &[&str] = &[
    "etcdserver: no leader",
    "etcdserver: too many requests",
    "etcdserver: unhealthy cluster",
    "etcdserver: re-configuration failed due to not enough started members",
];

/// Words in the errors of a connection that the member has closed. They have no common type.
const CLOSED: &[&str] = &["closed", "alert", "reset", "broken pipe", "canceled"];

/// A connection to a member that adds the user's token to every request.
pub(crate) type Channel = InterceptedService<transport::Channel, Token>;

/// `None` for a command without a user.
#[derive(Clone, Default)]
pub(crate) struct Token(Option<AsciiMetadataValue>);

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

/// Sends the requests of one command. Each attempt opens a new connection.
pub(crate) struct Client {
    /// User name and password.
    user: Option<(String, String)>,
    /// The user's token, which is valid on every member.
    token: OnceLock<Token>,
    endpoints: Vec<String>,
    tls: arguments::Tls,
    transport: arguments::Transport,
    /// Created for the first endpoint that needs it.
    dialer: OnceLock<Result<Arc<Dialer>, String>>,
    /// The command's time limit (`--timeout`).
    timeout: Duration,
    /// When that limit ends for requests that try several members.
    deadline: Instant,
}

/// Why an attempt failed, and whether it may be retried on another member.
enum Attempt {
    /// The connection could not be opened: nothing was sent.
    NotSent(String),
    /// There was no response, or the response leaves the outcome in doubt.
    Open(String),
    /// The cluster has rejected the request.
    Refused(Status),
}

impl Attempt {
    fn problem(self) -> String {
        match self {
            Attempt::NotSent(problem) | Attempt::Open(problem) => problem,
            Attempt::Refused(status) => refused(&status).to_string(),
        }
    }
}

impl Client {
    /// The command's time limit starts now.
    pub(crate) fn new(options: &arguments::Client) -> Client {
        let given_token = options.login.token().map(|text| Token(text.parse().ok()));
        Client {
            user: options.login.user(),
            token: given_token.map_or_else(OnceLock::new, OnceLock::from),
            endpoints: options.endpoints(),
            tls: options.tls.clone(),
            transport: options.transport,
            dialer: OnceLock::new(),
            timeout: options.timeout,
            deadline: Instant::now() + options.timeout,
        }
    }

    /// Starts the time limit again, for the next request of a long command.
    pub(crate) fn renew_deadline(&mut self) {
        self.deadline = Instant::now() + self.timeout;
    }

    pub(crate) fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// The same client, which tries this member last.
    pub(crate) fn avoiding(mut self, endpoint: &str) -> Client {
        if let Some(at) = self.endpoints.iter().position(|other| other == endpoint) {
            self.endpoints.rotate_left(at + 1);
        }
        self
    }

    /// Runs a future on a new single-threaded runtime.
    pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime of one thread needs nothing that can be missing")
            .block_on(future)
    }

    /// Tries the members in turn until one responds.
    pub(crate) async fn read<T>(
        &self,
        call: impl AsyncFn(Channel) -> Result<T, Status>,
    ) -> Result<T, Failure> {
        let call = TypedCall::new(call);
        self.send_read(&call).await?;
        Ok(call.into_response())
    }

    async fn send_read(&self, call: &dyn Call) -> Result<(), Failure> {
        let (mut problems, mut refusal) = (Vec::new(), None);
        for (number, endpoint) in self.endpoints.iter().enumerate() {
            let share = self.share(self.endpoints.len() - number);
            match self.attempt(endpoint, share, call).await {
                Ok(()) => return Ok(()),
                Err(Attempt::Refused(status)) if concerns_member(&status) => refusal = Some(status),
                // For a write, this error is about a change of members.
                Err(Attempt::Refused(status)) if status.message() == ApiError::Unhealthy.text() => {
                    let cause = "the member has a full disk, or is quarantined; see 'alarm list'";
                    refusal = Some(Status::unavailable(format!("{}: {cause}", status.message())));
                }
                Err(Attempt::Refused(status)) => return Err(refused(&status)),
                Err(Attempt::NotSent(problem) | Attempt::Open(problem)) => {
                    problems.push(format!("{endpoint}: {problem}"));
                }
            }
        }
        Err(refusal.map_or_else(|| self.unreachable(&problems), |status| refused(&status)))
    }

    /// Sends a write once: to the first member that has responded to a status request. A member
    /// without a leader may be cut off from the others, so it is tried last.
    pub(crate) async fn write<T>(
        &self,
        call: impl AsyncFn(Channel) -> Result<T, Status>,
    ) -> Result<T, Failure> {
        let call = TypedCall::new(call);
        self.send_write(&call).await?;
        Ok(call.into_response())
    }

    async fn send_write(&self, call: &dyn Call) -> Result<(), Failure> {
        let (mut problems, mut refusal) = (Vec::new(), None);
        let mut left: VecDeque<_> =
            self.endpoints.iter().map(|endpoint| (endpoint, true)).collect();
        while let Some((endpoint, may_defer)) = left.pop_front() {
            let sent = match self.reach(endpoint, left.len() + 1).await {
                Ok((_, false)) if may_defer && !left.is_empty() => {
                    left.push_back((endpoint, false));
                    continue;
                }
                Ok((channel, _)) => within(self.share(1), call.send(channel)).await,
                Err(failed) => Err(failed),
            };
            match sent {
                Ok(()) => return Ok(()),
                Err(Attempt::Refused(status)) if concerns_member(&status) => refusal = Some(status),
                Err(Attempt::Refused(status)) => return Err(refused(&status)),
                Err(Attempt::Open(problem)) => {
                    return Err(Failure::Failed(format!(
                        "{endpoint}: {problem}; the write may or may not have happened, so it was \
                         not sent again: read before you repeat it"
                    )));
                }
                Err(Attempt::NotSent(problem)) => {
                    problems.push(format!("{endpoint}: {problem}"));
                }
            }
        }
        Err(refusal.map_or_else(|| self.unreachable(&problems), |status| refused(&status)))
    }

    /// Connects, logs in and waits for a response, since a frozen process accepts connections.
    /// `members` are left to try, including this one. Also returns whether it may have a leader.
    async fn reach(&self, endpoint: &str, members: usize) -> Result<(Channel, bool), Attempt> {
        let greeting =
            TypedCall::new(async |channel: Channel| Ok((channel.clone(), greet(channel).await?)));
        match self.attempt(endpoint, self.share(members), &greeting).await {
            Ok(()) => Ok(greeting.into_response()),
            Err(Attempt::Open(problem)) => Err(Attempt::NotSent(problem)),
            Err(other) => Err(other),
        }
    }

    /// Sends a request to one member only. It may take the command's whole time limit, since a slow
    /// member does not affect the others.
    pub(crate) async fn ask<T>(
        &self,
        endpoint: &str,
        call: impl AsyncFn(Channel) -> Result<T, Status>,
    ) -> Result<T, String> {
        let call = TypedCall::new(call);
        self.attempt(endpoint, self.timeout, &call).await.map_err(Attempt::problem)?;
        Ok(call.into_response())
    }

    /// Tries the endpoints beginning with another one in each `round`.
    pub(crate) fn rotated(mut self, round: usize) -> Client {
        let first = round.checked_rem(self.endpoints.len()).unwrap_or(0);
        self.endpoints.rotate_left(first);
        self
    }

    /// Connects to the first reachable member. Also returns its endpoint.
    pub(crate) async fn connect_any(&self) -> Result<(String, Channel), Failure> {
        let mut problems = Vec::new();
        for (number, endpoint) in self.endpoints.iter().enumerate() {
            match self.reach(endpoint, self.endpoints.len() - number).await {
                Ok((channel, _)) => return Ok((endpoint.clone(), channel)),
                Err(Attempt::Refused(status)) => return Err(refused(&status)),
                Err(other) => problems.push(format!("{endpoint}: {}", other.problem())),
            }
        }
        Err(self.unreachable(&problems))
    }

    /// Divides the remaining time among the remaining members, so that a stalled one leaves time
    /// for the others.
    fn share(&self, members: usize) -> Duration {
        let left = self.deadline.saturating_duration_since(Instant::now());
        left / u32::try_from(members.max(1)).unwrap_or(u32::MAX)
    }

    /// Calls one member within `time`, and adds a likely cause if a TLS connection was closed.
    async fn attempt(
        &self,
        endpoint: &str,
        time: Duration,
        call: &dyn Call,
    ) -> Result<(), Attempt> {
        let mut result = self.connect_and_call(endpoint, time, call).await;
        if let Err(Attempt::NotSent(problem) | Attempt::Open(problem)) = &mut result
            && self.tls.secures(endpoint)
            && CLOSED.iter().any(|word| problem.to_lowercase().contains(word))
            && let Some(cause) = self.tls.certificate_problem()
        {
            *problem = format!("{problem}: {cause}");
        }
        result
    }

    /// Connects, logs in and runs `call`, all within `time`. A failure before `call` has sent
    /// nothing, so even a write may then go to another member.
    async fn connect_and_call(
        &self,
        endpoint: &str,
        time: Duration,
        call: &dyn Call,
    ) -> Result<(), Attempt> {
        let begin = Instant::now();
        let dial_timeout = time.min(self.transport.dial_timeout);
        let channel = self.connect(endpoint, dial_timeout).await.map_err(Attempt::NotSent)?;
        let left = time.saturating_sub(begin.elapsed());
        let channel = match tokio::time::timeout(left, self.log_in(channel)).await {
            Ok(Ok(channel)) => channel,
            Ok(Err(status)) => {
                return Err(match classify(status) {
                    Attempt::Open(problem) => Attempt::NotSent(problem),
                    refused => refused,
                });
            }
            Err(_) => return Err(Attempt::NotSent(format!("{}; a login needs one", late(time)))),
        };
        let left = time.saturating_sub(begin.elapsed());
        within(left, call.send(channel)).await
    }

    /// Logs in once, so only one member receives the password.
    pub(crate) async fn log_in(&self, channel: transport::Channel) -> Result<Channel, Status> {
        let token = match (&self.user, self.token.get()) {
            (_, Some(token)) => token.clone(),
            (None, None) => Token::default(),
            (Some((name, password)), None) => {
                let request =
                    AuthenticateRequest { name: name.clone(), password: password.clone() };
                let token = match AuthClient::new(channel.clone()).authenticate(request).await {
                    Ok(answer) => {
                        let text = answer.into_inner().token;
                        let value = AsciiMetadataValue::try_from(text);
                        Token(Some(value.map_err(|_| Status::internal("the token is no header"))?))
                    }
                    // Authentication is disabled. Like etcd's clients, continues without a token.
                    Err(status) if status.message() == ApiError::AuthNotEnabled.text() => {
                        Token::default()
                    }
                    Err(status) => return Err(status),
                };
                self.token.get_or_init(|| token).clone()
            }
        };
        Ok(InterceptedService::new(channel, token))
    }

    /// Opens the connection explicitly, so that a failure to connect is known to have sent nothing.
    pub(crate) async fn connect(
        &self,
        endpoint: &str,
        time: Duration,
    ) -> Result<transport::Channel, String> {
        let (authority, path) = target_of(endpoint);
        let open_dialer = || self.dialer.get_or_init(|| self.tls.dialer().map(Arc::new)).clone();
        let dialer = self.tls.secures(endpoint).then(open_dialer).transpose()?;
        let scheme = if dialer.is_some() { "https" } else { "http" };
        let channel = Endpoint::from_shared(format!("http://{authority}"))
            .map_err(|_| "this is not an endpoint; write host:port".to_owned())?;
        let origin = format!("{scheme}://{authority}").parse();
        let mut channel = channel
            .origin(origin.expect("the authority was parsed with another scheme"))
            .connect_timeout(time)
            .keep_alive_timeout(self.transport.keep_alive_timeout);
        if let Some(interval) = self.transport.keep_alive_time {
            // hyper takes a connection for idle once only a stream of responses refers to it. A
            // watch or a snapshot would then wait for a frozen member for ever.
            channel = channel.http2_keep_alive_interval(interval).keep_alive_while_idle(true);
        }
        let connecting = channel.connect_with_connector(tower::service_fn(move |uri| {
            open(uri, path.clone(), dialer.clone())
        }));
        match tokio::time::timeout(time, connecting).await {
            Ok(Ok(channel)) => Ok(channel),
            Ok(Err(error)) => Err(root_cause(&error)),
            Err(_) => Err(format!("no connection within {:.1} s", time.as_secs_f64())),
        }
    }

    fn unreachable(&self, problems: &[String]) -> Failure {
        if problems.is_empty() {
            return Failure::Usage("no endpoint; name one with --endpoints".to_owned());
        }
        // The TLS files are the problem, not the members.
        if let Some(Err(problem)) = self.dialer.get() {
            return Failure::Failed(problem.clone());
        }
        Failure::Unanswered(format!(
            "no member has answered ({}); check that the cluster runs, that these are its endpoints, \
             and whether they want TLS (https://, --cacert) or a client certificate (--cert)",
            problems.join("; ")
        ))
    }
}

/// Whether the error guarantees that nothing was proposed.
pub(crate) fn is_refusal(status: &Status) -> bool {
    REFUSALS.contains(&status.message())
        || matches!(
            ApiError::of_text(status.message()),
            Some(
                ApiError::NotProposed
                    | ApiError::DiskFull
                    | ApiError::AuditLogFull
                    | ApiError::Standby
            )
        )
}

/// Whether another member, a new token or a later attempt may succeed.
pub(crate) fn is_transient(status: &Status) -> bool {
    use ApiError::{AuthOldRevision, InvalidAuthToken, NotSupportedForLearner};
    let error = ApiError::of_text(status.message());
    matches!(error, Some(AuthOldRevision | InvalidAuthToken | NotSupportedForLearner))
        || is_in_doubt(code_of(status))
        || status.code() == Code::Internal
        || is_refusal(status)
}

/// Refused calls of locks and elections have the code `Unknown`, so the text decides.
fn code_of(status: &Status) -> Code {
    ApiError::of_text(status.message()).map_or(status.code(), ApiError::code)
}

fn is_in_doubt(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown)
}

/// Whether the rejection concerns only this member, so that another one may accept the request.
pub(crate) fn concerns_member(status: &Status) -> bool {
    use ApiError::{Corrupt, DiskFull, NotProposed, NotSupportedForLearner};
    let own = [NotSupportedForLearner, Corrupt, DiskFull, NotProposed];
    own.iter().any(|error| error.text() == status.message())
}

async fn within<T>(
    time: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Attempt> {
    let response = tokio::time::timeout(time, call).await;
    response.map_err(|_| Attempt::Open(late(time)))?.map_err(classify)
}

/// The end of a timeout's message, which names the usual cause. A command that takes long by itself
/// replaces this text with its own hint.
pub(crate) const TIMEOUT_HINT: &str = ", as without a leader";

fn late(time: Duration) -> String {
    format!("it runs, but has not answered within {:.1} s{TIMEOUT_HINT}", time.as_secs_f64())
}

/// Tells a rejected request, which has certainly not taken effect, from one that is in doubt.
fn classify(status: Status) -> Attempt {
    if is_refusal(&status) || !is_in_doubt(code_of(&status)) {
        return Attempt::Refused(status);
    }
    // The underlying error says more than the status.
    let broke = std::error::Error::source(&status).map(root_cause);
    if status.message() == ApiError::TimeoutWaitingApplied.text() {
        let cause = "the member lags, or its disk is full; see 'jangada status'";
        return Attempt::Open(format!("{}: {cause}", status.message()));
    }
    Attempt::Open(broke.unwrap_or_else(|| status.message().to_owned()))
}

/// Detects a broken connection, such as one with the wrong TLS settings, before a write that must
/// not be repeated. Every member answers a status request. Returns false if it has no leader.
async fn greet(channel: Channel) -> Result<bool, Status> {
    match MaintenanceClient::new(channel).status(StatusRequest {}).await {
        Err(status) if matches!(classify(status.clone()), Attempt::Open(_)) => Err(status),
        Err(_) => Ok(true),
        Ok(status) => Ok(status.get_ref().leader != 0),
    }
}

pub(crate) fn refused(status: &Status) -> Failure {
    match status.code() {
        _ if status.message() == ApiError::UserEmpty.text() => Failure::Failed(format!(
            "{}: authentication is enabled; name a user with --user",
            status.message()
        )),
        Code::Unimplemented => Failure::Failed(format!(
            "the member does not support this request ({}); it may have another version",
            status.message()
        )),
        _ => Failure::Failed(status.message().to_owned()),
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Connects to the Unix socket at `path` if there is one, and otherwise over TCP.
async fn open(
    uri: Uri,
    path: Option<String>,
    dialer: Option<Arc<Dialer>>,
) -> io::Result<TokioIo<Box<dyn Stream>>> {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let stream: Box<dyn Stream> = match path {
        Some(path) => Box::new(UnixStream::connect(path).await?),
        None => {
            let port = uri.port_u16().unwrap_or(if dialer.is_some() { 443 } else { 80 });
            let stream = TcpStream::connect((host, port)).await?;
            stream.set_nodelay(true)?;
            Box::new(stream)
        }
    };
    Ok(TokioIo::new(match dialer {
        Some(dialer) => Box::new(dialer.connect(host, stream).await?),
        None => stream,
    }))
}

/// The HTTP authority of an endpoint, and its path if it is a Unix socket.
fn target_of(endpoint: &str) -> (&str, Option<String>) {
    match endpoint.parse::<Url>().ok().as_ref().and_then(Url::socket_path) {
        Some(path) => ("localhost", Some(path.to_owned())),
        None => (authority_of(endpoint), None),
    }
}

/// `host:port` of an endpoint, which may have a scheme.
pub(crate) fn authority_of(endpoint: &str) -> &str {
    endpoint.split_once("://").map_or(endpoint, |(_, rest)| rest).trim_end_matches('/')
}

/// The text of the innermost source of an error, which says more than the transport's wrappers.
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    without_unix_times(cause.to_string())
}

/// Keeps "certificate expired (5 seconds ago)" of a TLS error, and drops the two Unix times.
fn without_unix_times(text: String) -> String {
    match (text.split_once(": verification time "), text.rsplit_once(" (")) {
        (Some((problem, _)), Some((_, age))) => format!("{problem} ({age} by this host's clock"),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_errors_have_no_unix_times() {
        let text = "certificate expired: verification time 9 (UNIX), but certificate is not valid \
                    after 5 (4 seconds ago)";
        let expect = "certificate expired (4 seconds ago) by this host's clock";
        assert_eq!(without_unix_times(text.to_owned()), expect);
    }

    /// A member whose store hangs gives this error at once.
    #[test]
    fn a_write_that_a_member_has_not_proposed_goes_to_the_next_member() {
        let status = Status::deadline_exceeded(ApiError::NotProposed.text());
        assert!(matches!(classify(status), Attempt::Refused(status) if concerns_member(&status)));
    }

    #[test]
    fn write_errors_in_doubt_differ_from_rejections() {
        let open = |status| matches!(classify(status), Attempt::Open(_));
        assert!(open(Status::unavailable("etcdserver: request timed out")));
        assert!(open(Status::unavailable("transport error")));
        assert!(open(Status::unknown("h2 protocol error")));
        assert!(!open(Status::unavailable("etcdserver: no leader")));
        assert!(!open(Status::invalid_argument("etcdserver: key is not provided")));
        assert!(!open(Status::resource_exhausted("etcdserver: too many requests")));
    }
}
