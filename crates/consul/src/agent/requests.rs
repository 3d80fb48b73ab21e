//! Answers the programs on an agent's host: from the registry, or by asking a member.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::request::Parts;
use http::{Method, Response, StatusCode, header};
use jangada_listen::ShutdownSignal;
use jangada_ops::Runtime;
use jangada_ops::prometheus::{Expose, Exposition, Kind, expose_limits};

use super::link::{self, NodeStatus};
use super::members::{Repeat, no_leader};
use super::registry::Edit;
use super::{Agent, Channel};
use crate::dns::{self, DnsServer, Transport};
use crate::error::{Error, Result};
use crate::http::{
    CLUSTER_HEADER, Call, HttpServer, NODE_HEADER, ORIGIN_HEADER, Parameters, Report, Request,
    SCOPE_HEADERS, describe_agent, describe_version, indent, may_indent, response_of, token_of,
};
use crate::member::{Caller, Consistency, Server};
use crate::queries::Page;
use crate::settings::Settings;
use crate::state::agents::{ClusterFacts, Scope, hash_of};

/// How long a member may take beyond the wait of a blocking query: twice its own timeout.
pub(super) const FORWARD_TIMEOUT: Duration = Duration::from_secs(15);

/// After this time without a response, a DNS query also goes to the next member.
const DNS_PATIENCE: Duration = Duration::from_millis(400);

/// How long a DNS query may take. Resolvers give up after five seconds.
const DNS_TIMEOUT: Duration = Duration::from_secs(3);

/// The headers of a request that a member needs.
const FORWARDED_HEADERS: [&str; 5] =
    ["x-consul-token", "authorization", "accept", SCOPE_HEADERS[0], SCOPE_HEADERS[1]];

impl<R: Runtime> Server for Agent<R> {
    fn settings(&self) -> &Settings {
        &self.options.settings
    }

    fn shutdown(&self) -> &ShutdownSignal {
        &self.shutdown
    }
}

impl<R: Runtime> HttpServer for Agent<R> {
    async fn answer(self: Arc<Self>, caller: Caller, head: Parts, body: Bytes) -> Response<Bytes> {
        self.metrics.requests.increment();
        caller.share.count_request();

        let parameters = Parameters::of(&head.uri);
        let response = match Box::pin(self.answer_locally(&caller, &head, &parameters, &body)).await
        {
            Ok(Some(page)) if parameters.has("pretty") && may_indent(&page) => {
                Ok(response_of(Page { body: indent(&caller, page.body).await, ..page }))
            }
            Ok(Some(page)) => Ok(response_of(page)),
            Ok(None) => self.forward(&caller, head, &parameters, body).await,
            Err(error) => Err(error),
        };

        let response = response
            .unwrap_or_else(|error| response_of(Page::text(error.status(), error.to_string())));
        if response.status() == StatusCode::INTERNAL_SERVER_ERROR {
            self.metrics.failed_requests.increment();
        }
        response
    }
}

/// The agent forwards each DNS query inside an HTTP request. So it need not know the members' DNS
/// ports, and the TLS of their HTTP ports protects queries too.
impl<R: Runtime> DnsServer for Agent<R> {
    async fn resolve(
        self: &Arc<Self>,
        _: &Caller,
        packet: &[u8],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        self.metrics.dns_queries.increment();
        let endpoint = if transport == Transport::Udp { "dns-udp" } else { "dns-tcp" };
        let (members, token) = {
            let state = self.state();
            (state.members.in_order(), state.tokens.dns.clone().or(state.tokens.default.clone()))
        };
        let channel = channel_of(token.as_deref());

        // Each round asks one more member, while the earlier ones may still respond. A round ends
        // with a failure, or after `DNS_PATIENCE`.
        let mut members = members.iter();
        let first_response = async {
            let mut asked = FuturesUnordered::new();
            loop {
                if let Some(member) = members.next() {
                    let request = link::request(endpoint, packet.to_vec(), token.as_deref());
                    asked.push(self.exchange(member, &channel, request));
                }
                match self.runtime.within(DNS_PATIENCE, asked.next()).await {
                    Some(Some(Ok(response))) if response.status() == StatusCode::OK => {
                        return Some(response.into_body());
                    }
                    // All members have been asked, and all have failed.
                    Some(None) => return None,
                    Some(Some(_)) | None => {}
                }
            }
        };

        match self.runtime.within(DNS_TIMEOUT, first_response).await.flatten() {
            // The member has no reply to this packet, or has sent more than a DNS message holds.
            Some(body) if body.is_empty() || body.len() > usize::from(u16::MAX) => None,
            Some(body) => Some(body.into()),
            None => dns::server_failure(packet, transport),
        }
    }
}

impl<R: Runtime> Agent<R> {
    /// Answers a request from the agent's own state. Returns `None` if the request is for a member.
    async fn answer_locally(
        self: &Arc<Self>,
        caller: &Caller,
        head: &Parts,
        parameters: &Parameters,
        body: &Bytes,
    ) -> Result<Option<Page>> {
        let Some(endpoint) = head.uri.path().strip_prefix("/v1/agent/") else {
            self.require_forwardable(head.uri.path())?;
            return Ok(None);
        };

        let done = Ok(Some(Page::text(StatusCode::OK, "")));
        let sent_token = token_of(head, parameters).map(String::from_utf8_lossy);
        let token = self.token_or_default(sent_token.as_deref());
        let require_node =
            || self.require_write(token.as_deref(), vec![Scope::Node(self.options.node.clone())]);

        // The parser below is that of the members, so the endpoints that an agent serves in its own
        // way are matched before it.
        match (&head.method, endpoint) {
            (&Method::PUT, "reload") => {
                require_node().await?;
                let left_out = self.reload().map_err(|error| Error::failed(error.to_string()))?;
                return match left_out.first() {
                    Some(problem) => {
                        Err(Error::failed(format!("Reloaded, but left out {problem}")))
                    }
                    None => done,
                };
            }
            (&Method::GET, "metrics") => {
                return Ok(Some(Page::text(StatusCode::OK, self.expose(caller))));
            }
            _ => {}
        }

        // The parser needs the cluster's datacenter and domain, which the renewals have told.
        let cluster = self.state().registry.cluster.clone();
        let mut settings = self.options.settings.clone();
        if let Some(ClusterFacts { datacenter, domain, .. }) = cluster.clone() {
            (settings.datacenter, settings.domain) = (datacenter, domain);
        }
        let settings = &settings;
        let origin = Ipv4Addr::LOCALHOST.into();

        match (Request { head, parameters, body, origin, settings }).call()? {
            Call::Agent(change) => {
                self.edit(&Edit::Change(change), sent_token.as_deref()).await.and(done)
            }
            Call::Heartbeat(heartbeat) => {
                self.edit(&Edit::Heartbeat(heartbeat), sent_token.as_deref()).await.and(done)
            }
            Call::Leave => {
                // `leave` holds up the renewals of the lease until a member has answered. So the
                // right is checked first, or a program without it could make the node fail.
                require_node().await?;
                self.leave(token.as_deref()).await.and(done)
            }
            Call::Status(Report::Agent(_)) if cluster.is_none() => {
                Err(Error::failed("No cluster leader has accepted this agent yet"))
            }
            Call::Status(Report::Agent(_)) => {
                let description = describe_agent(&self.state().registry.sender.node, "", settings);
                Ok(Some(Page::json(&description)))
            }
            Call::Status(Report::Version) => Ok(Some(Page::json(&describe_version()))),
            Call::Query(query, _, wait) if query.is_of_agent() => {
                let datacenter = settings.datacenter.clone();
                self.read(caller, token.as_deref(), (query, wait), datacenter).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Refuses the requests outside `/v1/agent/` that the agent does not forward.
    fn require_forwardable(&self, path: &str) -> Result<()> {
        // Another agent would take this one for a member.
        if path.starts_with("/v1/jangada/") {
            return Err(Error::not_found("This is an agent, and not a member"));
        }

        // While the members refuse to renew this agent's lease, as when another agent has its
        // node's name, a session would depend on another host's lease, or on none.
        match (&self.state().status, path) {
            (NodeStatus::Refused(error), "/v1/session/create") => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Returns the token with which a program acts.
    pub(super) fn token_or_default(&self, sent_token: Option<&str>) -> Option<String> {
        sent_token.map(str::to_owned).or_else(|| self.state().tokens.default.clone())
    }

    /// Sends a program's request to a member, with the program's token or else the default token.
    /// The member decides what that token may do.
    async fn forward(
        &self,
        caller: &Caller,
        head: Parts,
        parameters: &Parameters,
        body: Bytes,
    ) -> Result<Response<Bytes>> {
        // The agent is *cut off* once half of its lease has passed without an answer to a renewal.
        // It then fails requests at once, and does not let them time out: the holder of a lock
        // stops its work only after a few failed queries, and must have stopped before the lease
        // ends and frees the lock.
        let cut_off = || Err(Error::failed("No cluster leader can be reached"));
        let is_about_members = head.uri.path().starts_with("/v1/status/")
            || head.uri.path().starts_with("/v1/agent/members");
        let needs_quorum =
            parameters.consistency().is_ok_and(|own| own == Consistency::Linearizable)
                && !is_about_members;
        if needs_quorum && self.is_cut_off() {
            return cut_off();
        }

        // The limiter gives each client a *share* of the connections and the memory. All programs
        // have the same address, so only their tokens tell them apart.
        let sent_token = token_of(&head, parameters).map(String::from_utf8_lossy);
        let token = self.token_or_default(sent_token.as_deref());
        let channel = channel_of(token.as_deref());
        if sent_token.is_some()
            && let Channel::Client(name) = &channel
        {
            caller.share.identify(name);
        }

        let wait = parameters.wait().ok().flatten().map(|wait| wait.timeout);
        if wait.is_some() {
            caller.require_lasting_connection()?;
        }
        let _waiting = wait.map(|_| self.metrics.count_waiting());

        let mut request = self.request_for_member(caller, &head, body)?;
        if sent_token.is_none() {
            link::set_token(&mut request, token.as_deref());
        }

        // A read or the renewal of a session may take effect twice, but no other request.
        let is_harmless =
            head.method == Method::GET || head.uri.path().starts_with("/v1/session/renew/");
        let repeat = if is_harmless { Repeat::Always } else { Repeat::UnlessSent };
        // The wait may begin again on another member.
        let timeout = 2 * wait.unwrap_or_default() + FORWARD_TIMEOUT;
        let response = tokio::select! {
            biased;
            sent = self.runtime.within(timeout, self.send(&channel, &request, repeat)) => {
                sent.unwrap_or_else(|| Err(no_leader("the request has timed out")))
            }
            () = self.cut_off.notified(), if needs_quorum => cut_off(),
        };

        // A token that no member has accepted must not give its sender a share of its own, or a
        // program could get any number of shares by inventing tokens.
        let is_accepted =
            response.as_ref().is_ok_and(|response| response.status() != StatusCode::FORBIDDEN);
        if !is_accepted && let Some(remote) = caller.remote {
            caller.share.identify_by_address(remote.ip());
        }

        // These headers concern only the connection between the agent and the member.
        let mut response = response?;
        let (connection, encoding) = (header::CONNECTION, header::TRANSFER_ENCODING);
        for name in [connection.as_str(), encoding.as_str(), CLUSTER_HEADER, ORIGIN_HEADER] {
            response.headers_mut().remove(name);
        }
        Ok(response)
    }

    fn request_for_member(
        &self,
        caller: &Caller,
        head: &Parts,
        body: Bytes,
    ) -> Result<http::Request<Bytes>> {
        let mut request = http::Request::builder()
            .method(&head.method)
            .uri(head.uri.path_and_query().map_or("/", |path| path.as_str()))
            .extension(caller.share.clone())
            .header(NODE_HEADER, self.options.node.as_bytes());
        for (name, value) in
            head.headers.iter().filter(|(name, _)| FORWARDED_HEADERS.contains(&name.as_str()))
        {
            request = request.header(name, value);
        }
        request.body(body).map_err(|error| Error::bad_request(error.to_string()))
    }

    /// Returns the agent's metrics, in Prometheus' format.
    fn expose(&self, caller: &Caller) -> String {
        let mut exposition = Exposition::default();
        self.metrics.expose(&mut exposition);
        expose_limits(&mut exposition, caller.share.limiter());

        let is_cut_off = self.is_cut_off();
        let state = self.state();
        let is_alive = state.status == NodeStatus::Alive && !is_cut_off;
        for (name, help, value) in [
            ("alive", "Whether the node's lease is being renewed.", is_alive.into()),
            (
                "token_refused",
                "Whether the agent's token is refused.",
                state.is_token_refused.into(),
            ),
            ("member_addresses", "Addresses of members that are known.", state.members.count()),
            ("definitions_left_out", "Services and checks in files that fail.", state.left_out),
        ] {
            let name = format!("jangada_consul_agent_{name}");
            exposition.family(&name, Kind::Gauge, help).sample(&[], value);
        }
        exposition.finish()
    }
}

/// Returns the channel of the programs with this token.
pub(super) fn channel_of(token: Option<&str>) -> Channel {
    Channel::Client(format!("token {:016x}", hash_of(&token)).into())
}
