//! Answers the programs on an agent's host: from the registry, or by asking a member.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::request::Parts;
use http::{Method, Response, StatusCode, header};
use jangada_listen::{ResponseMemory, ShutdownSignal};
use jangada_ops::Runtime;
use jangada_ops::prometheus::{Expose, Exposition};

use super::link::{self, Repeat, Standing};
use super::registry::Edit;
use super::{Agent, State};
use crate::dns::{self, DnsServer, Transport};
use crate::error::{Error, Result};
use crate::http::{
    Call, HttpServer, NODE_HEADER, Parameters, Report, Request, describe_agent, indent, may_indent,
    response_of, token_of,
};
use crate::member::{Caller, Server};
use crate::queries::{Page, Query, answer_from_units};
use crate::settings::Settings;
use crate::state::agents::{ClusterFacts, UnitId};

/// How long a member may take beyond the wait of a blocking query: twice its own timeout.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(15);

/// After this time without a response, a DNS query also goes to the next member.
const DNS_PATIENCE: Duration = Duration::from_millis(400);

/// How long a DNS query may take. Resolvers give up after five seconds.
const DNS_TIMEOUT: Duration = Duration::from_secs(3);

/// The headers of a request that a member needs.
const FORWARDED_HEADERS: [&str; 3] = ["x-consul-token", "authorization", "accept"];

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
        let response = match Box::pin(self.answer_itself(&caller, &head, &parameters, &body)).await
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

/// A query travels in an HTTP request, so the agent needs one address for a member, and has TLS.
impl<R: Runtime> DnsServer for Agent<R> {
    async fn resolve(
        self: &Arc<Self>,
        _: &Caller,
        packet: &[u8],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        self.metrics.dns_queries.increment();
        let endpoint = if transport == Transport::Udp { "dns-udp" } else { "dns-tcp" };
        let mut members = self.upstreams.in_order(self.state().member).into_iter();
        let first_response = async {
            let mut asked = FuturesUnordered::new();
            loop {
                let ask =
                    |member| self.host.send(member, link::request(endpoint, packet.to_vec(), None));
                asked.extend(members.next().map(ask));
                if let Some(sent) = self.runtime.within(DNS_PATIENCE, asked.next()).await
                    && let Ok(Ok(body)) = sent?.map(link::body_of)
                {
                    return Some(body);
                }
            }
        };
        match self.runtime.within(DNS_TIMEOUT, first_response).await.flatten() {
            Some(body) => (1..=usize::from(u16::MAX)).contains(&body.len()).then(|| body.into()),
            None => dns::server_failure(packet, transport),
        }
    }
}

impl<R: Runtime> Agent<R> {
    /// Returns `None` if the request is for a member.
    async fn answer_itself(
        self: &Arc<Self>,
        caller: &Caller,
        head: &Parts,
        parameters: &Parameters,
        body: &Bytes,
    ) -> Result<Option<Page>> {
        let done = Ok(Some(Page::text(StatusCode::OK, "")));
        let (cluster, is_open) = {
            let state = self.state();
            // The session would depend on the lease of another host, or on none.
            if let (Standing::Refused(error), "/v1/session/create") =
                (&state.standing, head.uri.path())
            {
                return Err(error.clone());
            }
            (state.registry.cluster.clone(), !self.needs_permission(&state))
        };
        match (&head.method, head.uri.path().strip_prefix("/v1/agent/")) {
            (_, None) => return Ok(None),
            (&Method::PUT, Some("reload")) if is_open => {
                return self.reload().map_err(|error| Error::failed(error.to_string())).and(done);
            }
            (&Method::PUT, Some("reload")) => {
                return Err(Error::unsupported("reload with authentication; send SIGHUP"));
            }
            (&Method::GET, Some("metrics")) => {
                let mut exposition = Exposition::default();
                self.metrics.expose(&mut exposition);
                return Ok(Some(Page::text(StatusCode::OK, exposition.finish())));
            }
            _ => {}
        }
        let mut settings = self.options.settings.clone();
        if let Some(ClusterFacts { datacenter, domain, .. }) = cluster.clone() {
            (settings.datacenter, settings.domain) = (datacenter, domain);
        }
        let (origin, settings) = (Ipv4Addr::LOCALHOST.into(), &settings);
        let edit = match (Request { head, parameters, body, origin, settings }).call()? {
            Call::Agent(change) => Edit::Change(change),
            Call::Heartbeat(heartbeat) => Edit::Heartbeat(heartbeat),
            Call::Status(Report::Agent(_)) if cluster.is_none() => {
                return Err(Error::failed("No cluster leader has accepted this agent yet"));
            }
            Call::Status(Report::Agent(_)) => {
                return Ok(Some(Page::json(&describe_agent(
                    &self.state().registry.node,
                    "",
                    settings,
                ))));
            }
            Call::Query(query, ..) if is_open => {
                return self.list(caller, &query, &settings.datacenter).await;
            }
            _ => return Ok(None),
        };
        let token = token_of(head, parameters).map(String::from_utf8_lossy);
        self.edit(&edit, token.as_deref()).await.and(done)
    }

    /// Answers a read of the registry, once there is memory for the answer.
    async fn list(&self, caller: &Caller, query: &Query, datacenter: &str) -> Result<Option<Page>> {
        let read = || {
            let state = self.state();
            let shown = state.registry.entries().values().filter(|entry| !entry.is_removed);
            let units = Vec::from_iter(shown.map(|entry| &entry.unit));
            std::future::ready(answer_from_units(query, &units, datacenter))
        };
        let bytes_of = |page: &Option<Page>| page.as_ref().map_or(0, |page| page.body.len());
        let (page, mut memory) = ResponseMemory::for_result(&caller.share, read, bytes_of).await?;
        Ok(page.map(|page| Page { body: memory.finish(page.body), ..page }))
    }

    /// Whether a member has to judge a request. Until one has answered, a token of its own tells
    /// the agent that the cluster has authentication.
    fn needs_permission(&self, state: &State) -> bool {
        let cluster = state.registry.cluster.as_ref();
        matches!(state.standing, Standing::Refused(_))
            || cluster.map_or(self.options.token.is_some(), |cluster| cluster.has_authentication)
    }

    /// Changes the registry. While a member serves, the catalog has the change when this returns.
    async fn edit(self: &Arc<Self>, edit: &Edit, token: Option<&str>) -> Result<()> {
        let is_heartbeat = matches!(edit, Edit::Heartbeat(_));
        let applied = {
            let state = &mut *self.state();
            let (id, entry) = state.registry.plan(edit, token)?;
            let owner = state.registry.entries().get(&id).and_then(|old| old.token.as_deref());
            // invariant 3
            let is_own =
                token.is_some() && token == owner && (is_heartbeat || entry.unit.is_empty());
            let sender = |id| state.running.get(id).and_then(|running| running.sender.as_deref());
            let goes_on = state.catalog.is_none()
                && !matches!(state.standing, Standing::Refused(_))
                && matches!(edit, Edit::Heartbeat(beat) if sender(&beat.id) == token.or(Some("")));
            (is_own || goes_on || !self.needs_permission(state))
                .then(|| self.apply(state, edit, token))
        };
        let changed = match applied {
            Some(applied) => applied?,
            None => self
                .runtime
                .within(FORWARD_TIMEOUT, self.apply_if_permitted(edit, token))
                .await
                .unwrap_or_else(|| Err(Error::failed("No cluster leader can be reached")))?,
        };
        if !is_heartbeat {
            self.until_saved().await?;
        }
        if let Some(id) = changed.filter(|_| self.state().catalog.is_some()) {
            self.runtime.within(self.interval(), self.publish(&id)).await;
        }
        Ok(())
    }

    /// Makes the change in the catalog with the caller's token, and only then in the registry.
    async fn apply_if_permitted(
        self: &Arc<Self>,
        edit: &Edit,
        token: Option<&str>,
    ) -> Result<Option<UnitId>> {
        let _updating = self.updating.lock().await;
        let update = {
            let State { registry, catalog, .. } = &*self.state();
            let (id, entry) = registry.plan(edit, token)?;
            // A member can protect only what is in the catalog.
            let is_unknown =
                |old| !catalog.as_ref().is_some_and(|catalog| catalog.contains_key(old));
            if registry.displaced_by(&id, &entry.unit).any(is_unknown) {
                return Err(Error::PermissionDenied);
            }
            registry.update_of(&id, entry.unit)
        };
        self.send_update(&update, token).await?;
        self.apply(&mut self.state(), edit, token)
    }

    /// Returns the unit that has changed, if any.
    fn apply(
        self: &Arc<Self>,
        state: &mut State,
        edit: &Edit,
        token: Option<&str>,
    ) -> Result<Option<UnitId>> {
        let (id, entry) = state.registry.plan(edit, token)?;
        if let Edit::Heartbeat(heartbeat) = edit
            && let Some(running) = state.running.get_mut(&heartbeat.id)
        {
            running.hear(self.runtime.now());
            running.sender = Some(token.unwrap_or_default().to_owned());
        }
        // A removed instance that registers again begins with new timers.
        if !entry.is_removed && state.registry.digest(&id).is_none() {
            state.running.retain(|check, _| !entry.unit.checks.contains_key(check));
        }
        if !state.registry.put(id.clone(), entry) {
            return Ok(None);
        }
        self.changed(state);
        self.tick(state);
        Ok(Some(id))
    }

    async fn forward(
        &self,
        caller: &Caller,
        head: Parts,
        parameters: &Parameters,
        body: Bytes,
    ) -> Result<Response<Bytes>> {
        // The holder of a lock repeats its query a few times before it stops, which must be quick.
        let needs_quorum = !parameters.has("stale") && !head.uri.path().starts_with("/v1/status/");
        if needs_quorum && self.state().is_cut_off {
            return Err(Error::failed("No cluster leader can be reached"));
        }
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let mut request = http::Request::builder()
            .method(&head.method)
            .uri(path)
            .extension(caller.share.clone())
            .header(NODE_HEADER, &self.options.node);
        for (name, value) in
            head.headers.iter().filter(|(name, _)| FORWARDED_HEADERS.contains(&name.as_str()))
        {
            request = request.header(name, value);
        }
        let request = request.body(body).map_err(|error| Error::bad_request(error.to_string()))?;
        let is_harmless = head.method == Method::GET || path.starts_with("/v1/session/renew/");
        let repeat = if is_harmless { Repeat::Always } else { Repeat::UnlessSent };
        let wait = parameters.wait().ok().flatten().map(|wait| wait.timeout);
        let _waiting = wait.map(|_| self.metrics.count_waiting());
        // The wait may begin again on another member.
        let timeout = 2 * wait.unwrap_or_default() + FORWARD_TIMEOUT;
        let mut response = tokio::select! {
            biased;
            response = self.send(&request, repeat, timeout) => response?,
            () = self.cut_off.notified(), if needs_quorum => {
                return Err(Error::failed("No cluster leader can be reached"));
            }
        };
        response.headers_mut().remove(header::CONNECTION);
        response.headers_mut().remove(header::TRANSFER_ENCODING);
        Ok(response)
    }
}
