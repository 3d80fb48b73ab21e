//! The global flags, and calls as etcd's Go client makes them.
//!
//! `jangada` fails as soon as no member accepts a connection. etcdctl instead waits for one until
//! its time limit, and scripts rely on that when they start a server and use it in the next line.
//!
//! Invariants:
//! 1. A request is sent only on a connection on which the member has already answered.
//! 2. A write that may have been proposed is never repeated.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use futures_util::future::select_all;
use http::uri::PathAndQuery;
use jangada_etcd::errors::ApiError;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::health::HealthCheckRequest;
use jangada_etcd::proto::health::health_client::HealthClient;
use prost::Message;
use tonic::client::Grpc;
use tonic::{Code, Request, Status, Streaming, transport};
use tonic_prost::ProstCodec;

use super::codec::BytesCodec;
use super::exit::{self, BAD_CONNECTION, DEADLINE_EXCEEDED, Exit};
use super::print::{self, Printer, Report};
use super::syntax::{Flag, Kind, Line};
use crate::arguments::{self, Discover, Login, Tls, Transport};
use crate::client::{Channel, Client, root_cause};
use crate::commands::user::{Hidden, first_line};
use crate::output;

pub(super) const GLOBAL_FLAGS: &[Flag] = &[
    Flag::new("auth-jwt-token", Kind::Text, "a token to send instead of logging in"),
    Flag::new("cacert", Kind::Text, "file with the CA certificates of the members"),
    Flag::new("cert", Kind::Text, "file with the client certificate"),
    Flag::new("command-timeout", Kind::Duration, "time limit of a request").or("5s"),
    Flag::switch("debug", "print the settings and each connection"),
    Flag::new("dial-timeout", Kind::Duration, "time limit of the login").or("2s"),
    Flag::new("discovery-srv", Kind::Text, "domain whose SRV records name the endpoints")
        .short('d'),
    Flag::new("discovery-srv-name", Kind::Text, "suffix of the service in the SRV records"),
    Flag::new("endpoints", Kind::List, "client addresses or URLs of the members")
        .or("127.0.0.1:2379"),
    Flag::switch("hex", "print keys, values and IDs in hexadecimal"),
    Flag::switch("insecure-discovery", "use discovered endpoints without TLS").or("true"),
    Flag::switch("insecure-skip-tls-verify", "do not verify the members' certificates"),
    Flag::switch("insecure-transport", "allow connections without TLS").or("true"),
    Flag::new(
        "keepalive-time",
        Kind::Duration,
        "idle time before a ping; less than 10s counts as 10s",
    )
    .or("2s"),
    Flag::new("keepalive-timeout", Kind::Duration, "time limit of a ping").or("6s"),
    Flag::new("key", Kind::Text, "file with the private key of --cert"),
    Flag::new("max-recv-bytes", Kind::Int, "maximum bytes of a response; 0 for 2 GiB"),
    Flag::new("max-request-bytes", Kind::Int, "maximum bytes of a request; 0 for 2 MiB"),
    Flag::new("password", Kind::Text, "password of --user"),
    Flag::new("user", Kind::Text, "NAME[:PASSWORD]; asks for a missing password"),
    print::WRITE_OUT,
];

/// The largest request without `--max-request-bytes`, as in etcd's client.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// The largest response without `--max-recv-bytes`, as in etcd's client.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;
/// The most attempts for a request that is safe to repeat, as in etcd's client.
const RETRIES_MAX: usize = 100;
/// The pause between those attempts, as in etcd's client.
const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// gRPC's limit for one attempt to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before a member that refused a connection is tried again.
pub(super) const RECONNECT_PAUSE: Duration = Duration::from_millis(200);
/// The head start of each endpoint over the next, so that a healthy cluster sees one connection.
const HEAD_START: Duration = Duration::from_millis(50);
/// A command that still has no connection after this time says why, and keeps waiting.
const QUIET_WAIT: Duration = Duration::from_secs(10);
/// The time limit of the commands to which etcdctl gives none. It outlasts an election and a ping.
const PATIENCE: Duration = Duration::from_secs(30);
/// Stands for "no limit" where a time is needed. Adding it to the present cannot overflow.
const UNLIMITED: Duration = Duration::from_secs(365 * 24 * 3600);

/// The settings of one command, and its way to the cluster.
#[derive(Clone)]
pub(super) struct Session {
    /// The command line, completed from the environment.
    pub(super) line: Line,
    /// For the code that `jangada` shares. Its `timeout` is the time limit of each call.
    pub(super) options: arguments::Client,
    pub(super) printer: Printer,
    request_bytes_max: usize,
    response_bytes_max: usize,
    /// Why each endpoint has no connection.
    problems: RefCell<BTreeMap<String, String>>,
}

impl Session {
    /// Checks the global flags, and asks for a missing password. Does not connect yet.
    pub(super) fn open(line: &Line) -> Result<Session, Exit> {
        line.refuse_surplus_operands()?;
        let line = with_environment(line.clone())?;
        let mut options = arguments::Client {
            tls: tls(&line)?,
            transport: transport(&line),
            ..arguments::Client::of(line.list("endpoints"), line.duration("command-timeout"))
        };
        let domain = line.text("discovery-srv");
        if !domain.is_empty() {
            let name = line.text("discovery-srv-name");
            options.discover = Discover::of(domain, name, line.is_on("insecure-discovery"));
            options.discover()?;
        }
        options.login = login(&line)?;
        options.tls.check(&options.endpoints).map_err(Exit::bad_arguments)?;
        let printer = Printer::of(&line.text("write-out"))?.with_hex(line.is_on("hex"));
        if options.endpoints.is_empty() {
            return Err(Exit::new(BAD_CONNECTION, "etcdclient: no available endpoints"));
        }
        let size = |name| usize::try_from(line.int(name)).ok().filter(|bytes| *bytes > 0);
        let (request, response) = (size("max-request-bytes"), size("max-recv-bytes"));
        if let (Some(request), Some(response)) = (request, response)
            && request > response
        {
            let message = format!(
                "gRPC message recv limit ({response} bytes) must be greater than send limit \
                 ({request} bytes)"
            );
            return Err(Exit::new(BAD_CONNECTION, message));
        }
        Ok(Session {
            line,
            options,
            printer,
            request_bytes_max: request.unwrap_or(REQUEST_BYTES_MAX),
            response_bytes_max: response.unwrap_or(RESPONSE_BYTES_MAX),
            problems: RefCell::default(),
        })
    }

    /// For the commands to which etcdctl gives no time limit.
    pub(super) fn open_patient(line: &Line) -> Result<Session, Exit> {
        Ok(Session::open(line)?.patient())
    }

    /// The same session with a generous time limit, unless another one was asked for.
    pub(super) fn patient(&self) -> Session {
        self.within(self.given_limit().unwrap_or(PATIENCE))
    }

    /// The time limit, if it is not the default.
    pub(super) fn given_limit(&self) -> Option<Duration> {
        self.line.is_given("command-timeout").then_some(self.options.timeout)
    }

    /// The same session with another time limit for each call.
    pub(super) fn within(&self, limit: Duration) -> Session {
        let mut session = self.clone();
        session.options.timeout = limit;
        session
    }

    /// The same session with one member.
    pub(super) fn at(&self, endpoint: &str) -> Session {
        let mut session = self.clone();
        session.options.endpoints = vec![endpoint.to_owned()];
        session
    }

    pub(super) fn print(&self, report: &Report<'_>) -> Result<(), Exit> {
        self.printer.print(report)
    }

    /// Makes a call with one response, and blocks until it has ended.
    pub(super) fn call<Q, R>(&self, method: Method, request: Q) -> Result<R, Exit>
    where
        Q: Message,
        R: Message + Default,
    {
        Client::block_on(self.unary(method, request))
    }

    pub(super) async fn unary<Q, R>(&self, method: Method, request: Q) -> Result<R, Exit>
    where
        Q: Message,
        R: Message + Default,
    {
        self.check_size(&request)?;
        let response = self.unary_encoded(method, request.encode_to_vec().into()).await?;
        R::decode(response).map_err(|error| Status::internal(error.to_string()).into())
    }

    /// Works on bytes, so that the call and its retries are compiled once for all methods.
    async fn unary_encoded(&self, method: Method, request: Bytes) -> Result<Bytes, Exit> {
        let call = async |channel| {
            let mut grpc = self.grpc(channel).await?;
            let request = Request::new(request.clone());
            Ok(grpc.unary(request, path_of(method), BytesCodec).await?.into_inner())
        };
        self.exchange(method, call).await
    }

    pub(super) fn check_size(&self, request: &impl Message) -> Result<(), Exit> {
        let (bytes, limit) = (request.encoded_len(), self.request_bytes_max);
        if bytes <= limit {
            return Ok(());
        }
        let message = format!("trying to send message larger than max ({bytes} vs. {limit})");
        Err(Status::resource_exhausted(message).into())
    }

    /// Begins a call with a stream of responses.
    pub(super) async fn stream<Q, R>(
        &self,
        channel: Channel,
        method: Method,
        requests: Request<impl Stream<Item = Q> + Send + 'static>,
    ) -> Result<Streaming<R>, Status>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let mut grpc = self.grpc(channel).await?;
        Ok(grpc.streaming(requests, path_of(method), ProstCodec::default()).await?.into_inner())
    }

    async fn grpc(&self, channel: Channel) -> Result<Grpc<Channel>, Status> {
        let mut grpc = Grpc::new(channel).max_decoding_message_size(self.response_bytes_max);
        grpc.ready().await.map_err(|error| Status::unavailable(root_cause(&error)))?;
        Ok(grpc)
    }

    /// Connects and runs `call` within the time limit, again if that is safe for `method`.
    pub(super) async fn exchange<R>(
        &self,
        method: Method,
        call: impl AsyncFn(Channel) -> Result<R, Status>,
    ) -> Result<R, Exit> {
        // A login has its own time limit, and does not use up that of the command.
        let mut logged_in = match self.options.login.user() {
            Some(_) => Some(self.connect(0).await?),
            None => None,
        };
        let attempts = async {
            let mut round = 0;
            loop {
                let channel = match logged_in.take() {
                    Some(channel) => channel,
                    None => self.connect(round).await?,
                };
                let status = match call(channel).await {
                    Ok(response) => return Ok(response),
                    Err(status) => self.as_in_go(status),
                };
                round += 1;
                if round == RETRIES_MAX || !self.may_repeat(method, &status) {
                    return Err(status.into());
                }
                self.note("the last attempt", status.message());
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        let limit = self.options.timeout;
        self.before(limit, attempts).await.unwrap_or_else(|| Err(Exit::error(DEADLINE_EXCEEDED)))
    }

    /// Waits until a member answers, for code that would otherwise fail at once.
    pub(super) fn wait_for_a_member(&self) -> Result<(), Exit> {
        Client::block_on(self.exchange(Method::HealthCheck, async |_| Ok(())))
    }

    /// Whether a failed call may be sent again without taking effect twice (invariant 2).
    fn may_repeat(&self, method: Method, status: &Status) -> bool {
        use Method as M;
        match ApiError::of_text(status.message()) {
            Some(ApiError::NotSupportedForLearner) => self.options.endpoints.len() > 1,
            Some(ApiError::InvalidAuthToken | ApiError::AuthOldRevision | ApiError::UserEmpty) => {
                self.options.login.user().is_some()
            }
            _ if status.code() != Code::Unavailable => false,
            _ => matches!(
                method,
                M::Range
                    | M::RangeStream
                    | M::LeaseGrant
                    | M::LeaseRevoke
                    | M::LeaseKeepAlive
                    | M::LeaseTimeToLive
                    | M::LeaseLeases
                    | M::MemberList
                    | M::Alarm
                    | M::Status
                    | M::HashKv
                    | M::UserGet
                    | M::UserList
                    | M::RoleGet
                    | M::RoleList
            ),
        }
    }

    /// Gives the errors that arise in this process the codes and texts of Go's gRPC library.
    pub(super) fn as_in_go(&self, status: Status) -> Status {
        if let Some(cause) = std::error::Error::source(&status) {
            return Status::unavailable(root_cause(cause));
        }
        let found = status.message().split_once("decoded message length too large: found ");
        match found.and_then(|(_, rest)| rest.split(' ').next()) {
            Some(bytes) => Status::resource_exhausted(format!(
                "grpc: received message larger than max ({bytes} vs. {})",
                self.response_bytes_max
            )),
            None => status,
        }
    }

    /// Waits for a connection, and logs in. `round` selects the endpoint that is tried first.
    ///
    /// Only a login has a time limit here, which is `--dial-timeout`.
    pub(super) async fn connect(&self, round: usize) -> Result<Channel, Exit> {
        let log_in = async {
            for round in round.. {
                let client = Client::new(&self.options).rotated(round);
                let channel = self.first_to_answer(&client).await;
                match client.log_in(channel).await.map_err(|status| self.as_in_go(status)) {
                    Ok(channel) => return Ok(channel),
                    Err(status) if self.may_repeat(Method::Status, &status) => {
                        self.note("the login", status.message());
                        tokio::time::sleep(RECONNECT_PAUSE).await;
                    }
                    Err(status) => return Err(exit::status_text(&status)),
                }
            }
            unreachable!("the rounds have no end")
        };
        let has_user = self.options.login.user().is_some();
        let limit = if has_user { self.options.transport.dial_timeout } else { UNLIMITED };
        let result = self.before(limit, log_in).await;
        let result = result.unwrap_or_else(|| Err(DEADLINE_EXCEEDED.to_owned()));
        result.map_err(|message| Exit::new(BAD_CONNECTION, message))
    }

    /// Dials all endpoints, each a little after the one before, until one of them responds.
    async fn first_to_answer(&self, client: &Client) -> transport::Channel {
        let dial = async |(endpoint, place): (&String, u32)| {
            tokio::time::sleep(HEAD_START * place).await;
            loop {
                match greet(client, endpoint).await {
                    Ok(channel) => {
                        self.problems.borrow_mut().remove(endpoint);
                        self.debug(endpoint, "connected");
                        return channel;
                    }
                    Err(problem) => self.note(endpoint, &problem),
                }
                tokio::time::sleep(RECONNECT_PAUSE).await;
            }
        };
        let mut first = select_all(client.endpoints().iter().zip(0..).map(dial).map(Box::pin));
        match self.before(QUIET_WAIT, &mut first).await {
            Some((channel, ..)) => channel,
            None => first.await.0,
        }
    }

    /// Runs `work` for at most `limit`. After that, says what it was waiting for, since etcdctl's
    /// error for a time limit does not.
    async fn before<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        let done = tokio::time::timeout(limit, work).await.ok();
        if done.is_none() {
            for (subject, problem) in self.problems.take() {
                tell!("Warning: {subject}: {problem}");
            }
        }
        done
    }

    fn note(&self, subject: &str, problem: &str) {
        self.debug(subject, problem);
        self.problems.borrow_mut().insert(subject.to_owned(), problem.to_owned());
    }

    fn debug(&self, subject: &str, event: &str) {
        if self.line.is_on("debug") {
            tell!("{subject}: {event}");
        }
    }
}

/// Connects, and waits for any response. A frozen process accepts connections too, and with TLS 1.3
/// a member rejects a certificate only after the handshake.
async fn greet(client: &Client, endpoint: &str) -> Result<transport::Channel, String> {
    let channel = client.connect(endpoint, CONNECT_TIMEOUT).await?;
    let response = HealthClient::new(channel.clone()).check(HealthCheckRequest::default()).await;
    match response.as_ref().err().and_then(std::error::Error::source) {
        Some(cause) => Err(root_cause(cause)),
        None => Ok(channel),
    }
}

fn path_of(method: Method) -> PathAndQuery {
    let description = method.description();
    let path = format!("/{}/{}", description.service, description.name);
    path.try_into().expect("the name of a method is a valid path")
}

/// Completes the flags that a command inherits from variables such as `ETCDCTL_DIAL_TIMEOUT`.
fn with_environment(mut line: Line) -> Result<Line, Exit> {
    let groups = line.path[..line.path.len() - 1].to_vec();
    for flag in groups.iter().flat_map(|group| group.flags) {
        let name = format!("ETCDCTL_{}", flag.name.to_uppercase().replace('-', "_"));
        match std::env::var_os(&name) {
            Some(_) if line.is_given(flag.name) => {
                return Err(Exit::error(format!(
                    "conflicting environment variable is shadowed by corresponding command-line \
                     flag: unset {name}, or leave out --{}",
                    flag.name
                )));
            }
            Some(value) if !value.is_empty() => {
                let invalid = |problem| Exit::bad_arguments(format!("{name}: {problem}"));
                line.set(flag, value).map_err(invalid)?;
            }
            _ => {}
        }
    }
    if line.is_on("debug") {
        print_settings(&line);
    }
    Ok(line)
}

fn print_settings(line: &Line) {
    for flag in GLOBAL_FLAGS {
        let text = line.text(flag.name);
        let value = match (flag.name, text.split_once(':')) {
            ("auth-jwt-token" | "password", _) if !text.is_empty() => "<hidden>".to_owned(),
            ("user", Some((name, _))) => format!("{name}:<hidden>"),
            ("endpoints", _) => format!("[{}]", line.list(flag.name).join(",")),
            _ => text,
        };
        tell!("ETCDCTL_{}={value}", flag.name.to_uppercase().replace('-', "_"));
    }
}

fn tls(line: &Line) -> Result<Tls, Exit> {
    let file = |name| match line.value(name) {
        path if !path.is_empty() => Ok(Some(PathBuf::from(path))),
        _ if !line.is_given(name) => Ok(None),
        _ => Err(Exit::bad_arguments(format!("empty string is passed to --{name} option"))),
    };
    let (cert, key, cacert) = (file("cert")?, file("key")?, file("cacert")?);
    let has_files = cert.is_some() || key.is_some() || cacert.is_some();
    let skip_verify = line.is_on("insecure-skip-tls-verify");
    let tls = Tls::alone([cacert, cert, key], skip_verify, Some(line.is_on("insecure-transport")));
    if has_files {
        tls.dialer().map_err(Exit::bad_arguments)?;
    }
    Ok(tls)
}

/// Zero turns a timer off, except that a ping then has gRPC's own limit.
fn transport(line: &Line) -> Transport {
    let timer = |name| Some(line.duration(name)).filter(|time| !time.is_zero());
    Transport {
        dial_timeout: timer("dial-timeout").unwrap_or(UNLIMITED),
        keep_alive_time: timer("keepalive-time")
            .map(|time| time.max(Transport::KEEP_ALIVE_TIME_MIN)),
        keep_alive_timeout: timer("keepalive-timeout").unwrap_or(CONNECT_TIMEOUT),
    }
}

fn login(line: &Line) -> Result<Login, Exit> {
    let token = line.text("auth-jwt-token");
    if !token.is_empty() {
        if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Exit::bad_arguments("--auth-jwt-token has a blank or a line break"));
        }
        return Ok(Login::with_token(token));
    }
    let given = |name| Some(line.text(name)).filter(|text| !text.is_empty());
    let mut login = Login::alone(given("user"), given("password"));
    login.complete(ask_password)?;
    // etcd's client does not log in with an empty password, so a certificate names the user.
    if login.user().is_some_and(|(_, password)| password.is_empty()) {
        return Ok(Login::alone(None, None));
    }
    Ok(login)
}

/// As in etcdctl, the prompt goes to standard output, and the password may come from a pipe.
pub(super) fn ask_password(prompt: &str) -> Result<String, Exit> {
    let hidden = io::stdin().is_terminal().then(Hidden::begin).transpose()?;
    write!(output::stdout(), "{prompt}").and_then(|()| output::stdout().flush())?;
    let line = first_line();
    drop(hidden);
    writeln!(output::stdout())?;
    Ok(line?.trim().to_owned())
}
