//! Turns a request into a [`Call`], without looking at the state.

use std::net::IpAddr;

use bytes::Bytes;
use http::request::Parts;
use http::{Method, StatusCode, Uri, header};
use percent_encoding::percent_decode_str;

use super::agents::{AgentCall, NODE_HEADER};
use super::definitions::{self, BodyParser, required};
use super::fields::{self, Fields};
use super::known_fields;
use super::parameters::Parameters;
use super::status::Report;
use crate::dns::Transport;
use crate::error::{Error, Result};
use crate::member::{Consistency, Wait};
use crate::queries::{Query, Selection, Subject};
use crate::settings::Settings;
use crate::state::catalog::{Change, Heartbeat};
use crate::state::kv::{Operation, Verb};
use crate::state::paths::Kind;
use crate::state::records::{Node, Status, cut_output};
use crate::state::sessions::Session;

/// The most tags in a query. Each is compared with all tags of each instance.
const TAGS_MAX: usize = 64;

/// The unsupported parts of Consul's API: the prefixes of their paths below `/v1/`, and the
/// feature's name for the error. The first match counts, so `agent` comes last.
const UNSUPPORTED: [(&[&str], &str); 9] = [
    (
        &[
            "connect",
            "agent/connect",
            "catalog/connect",
            "catalog/gateway-services",
            "health/connect",
            "health/ingress",
            "discovery-chain",
            "exported-services",
        ],
        "the service mesh",
    ),
    (&["config"], "config entries"),
    (&["coordinate", "agent/join"], "gossip"),
    (&["query"], "prepared queries"),
    (&["event"], "events"),
    (&["namespace", "partition", "peering"], "namespaces, partitions or peers"),
    (&["snapshot"], "Consul's snapshots; use jangada snapshot save"),
    (&["operator", "internal"], "Consul's operator and UI endpoints; use jangada status"),
    (&["agent"], "this endpoint of an agent"),
];

/// A parsed and validated request.
#[derive(Debug)]
pub(crate) enum Call {
    Query(Query, Consistency, Option<Wait>),
    Kv(Operation),
    Txn(Vec<Operation>),
    CreateSession {
        session: Box<Session>,
        own_node: String,
    },
    RenewSession(String),
    DestroySession(String),
    /// A change through `/v1/agent/`, whose response is empty.
    Agent(Change),
    /// A change through `/v1/catalog/`, whose response is `true`.
    Catalog(Change),
    Heartbeat(Heartbeat),
    /// Asks the caller's agent to remove its node, and to stop.
    Leave,
    /// Removes the node with this name, which must exist.
    ForceLeave(String),
    /// A request that only `jangada agent` sends.
    OfAgent(Box<AgentCall>),
    /// A DNS query that an agent has received.
    Dns(Bytes, Transport),
    Status(Report),
    /// Tells the client to repeat the request at this URL.
    Redirect(String),
}

/// An HTTP request, with the context that is needed to parse it.
pub(crate) struct Request<'a> {
    pub(crate) head: &'a Parts,
    pub(crate) parameters: &'a Parameters,
    pub(crate) body: &'a Bytes,
    /// The address of the caller's node.
    pub(crate) origin: IpAddr,
    pub(crate) settings: &'a Settings,
}

impl Request<'_> {
    /// Routes the request by its path and method. In `/v1/health/service/web`, the *family* is
    /// `health`, the *endpoint* is `service`, and the *argument* is `web`.
    pub(crate) fn call(&self) -> Result<Call> {
        let path = self.head.uri.path();
        if path.contains("//") && path.trim_start_matches('/').starts_with("v1/") {
            return Ok(Call::Redirect(without_doubled_slashes(&self.head.uri)));
        }
        let path = percent_decode_str(path).decode_utf8();
        let path = path.map_err(|_| Error::bad_request("The path is not UTF-8"))?;
        let Some(path) = path.strip_prefix("/v1/") else {
            return Err(Error::not_found(
                "Jangada serves Consul's API below /v1/. Its web UI is on the client port.",
            ));
        };
        self.parameters.check_scope(&self.head.headers, self.settings)?;
        let (family, rest) = split(path);
        let call = match self.head.method {
            _ if family == "kv" => Some(self.kv(rest)?),
            Method::GET => self.get(family, rest)?,
            Method::PUT => self.put(family, rest)?,
            _ => None,
        };
        match call {
            Some(call) => self.check_conditions(&call).map(|()| call),
            None if self.is_known(family, rest) => Err(self.wrong_method()),
            None => Err(unknown(path)),
        }
    }

    /// Refuses unknown parameters, and conditions that `call` would not keep.
    fn check_conditions(&self, call: &Call) -> Result<()> {
        self.parameters.check_names()?;
        let unkept: &[&str] = match call {
            Call::Query(Query::Filtered(..), ..) | Call::Status(Report::Members(_)) => &[],
            Call::Kv(_) if self.head.method == Method::DELETE => &["filter", "acquire", "release"],
            Call::Kv(_) | Call::Query(..) | Call::Status(_) => &["filter"],
            _ => &["filter", "acquire", "release", "cas"],
        };
        match unkept.iter().find(|name| !self.parameters.text(name).is_empty()) {
            Some(name) => Err(Error::bad_request(format!("This request takes no ?{name}"))),
            None => Ok(()),
        }
    }

    /// Whether the path has a route for GET or PUT. If so, a request with another method gets the
    /// status 405 instead of 404.
    fn is_known(&self, family: &str, rest: &str) -> bool {
        ![self.get(family, rest), self.put(family, rest)]
            .iter()
            .all(|call| matches!(call, Ok(None)))
    }

    fn wrong_method(&self) -> Error {
        Error::Refused(
            StatusCode::METHOD_NOT_ALLOWED,
            format!("method {} not allowed", self.head.method),
        )
    }

    /// Wraps a query in a call, with the consistency and the wait that the parameters ask for.
    fn query(&self, query: Query) -> Result<Call> {
        let query = match self.parameters.get("filter").filter(|text| !text.is_empty()) {
            Some(text) if query.shape().is_some() => Query::Filtered(query.into(), text.to_owned()),
            _ => query,
        };
        Ok(Call::Query(query, self.parameters.consistency()?, self.parameters.wait()?))
    }

    /// Returns the name of the caller's node.
    fn node(&self) -> String {
        let of_agent = self.head.headers.get(NODE_HEADER).and_then(|name| name.to_str().ok());
        of_agent.map_or_else(|| Node::name_of(self.origin), str::to_owned)
    }

    /// Routes a request to `/v1/kv/KEY`, where the method and the parameters choose the operation.
    fn kv(&self, key: &str) -> Result<Call> {
        let parameters = self.parameters;
        let key = key.to_owned();
        let named = |key| required(key, "Missing key name");
        let recurses = parameters.has("recurse");
        let cas = parameters.number("cas")?;
        let conflict = || {
            Error::bad_request("Conflicting flags: give one of cas, acquire, release and recurse")
        };
        let verb = match self.head.method {
            Method::GET if parameters.has("keys") => {
                // Consul also accepts this misspelling.
                let separator = parameters.get("separator").or(parameters.get("seperator"));
                return self.query(Query::Keys {
                    prefix: key,
                    separator: separator.unwrap_or_default().to_owned(),
                });
            }
            Method::GET if recurses => return self.query(Query::Tree(key)),
            Method::GET => {
                return self.query(Query::Key { key: named(key)?, is_raw: parameters.has("raw") });
            }
            Method::PUT => match (cas, parameters.get("acquire"), parameters.get("release")) {
                (None, None, None) => Verb::Set,
                (Some(index), None, None) => Verb::Cas(index),
                (None, Some(session), None) => Verb::Lock(session.to_owned()),
                (None, None, Some(session)) => Verb::Unlock(session.to_owned()),
                _ => return Err(conflict()),
            },
            Method::DELETE => match (cas, recurses) {
                (None, false) => Verb::Delete,
                // Consul would delete the tree, which cannot have been meant.
                (None, true) if matches!(parameters.flag("recurse"), Ok(Some(false))) => {
                    return Err(Error::bad_request("To delete one key, leave out ?recurse"));
                }
                (None, true) => Verb::DeleteTree,
                (Some(index), false) => Verb::DeleteCas(index),
                (Some(_), true) => return Err(conflict()),
            },
            _ => return Err(self.wrong_method()),
        };
        let key = if verb == Verb::DeleteTree { key } else { named(key)? };
        let flags = parameters.number("flags")?.unwrap_or(0);
        Ok(Call::Kv(Operation { verb, key, value: self.body.clone(), flags }))
    }

    /// Routes a GET request. Returns `None` if the path has no route for GET.
    fn get(&self, family: &str, rest: &str) -> Result<Option<Call>> {
        let (endpoint, argument) = split(rest);
        let named = |what: &str| required(argument.to_owned(), &format!("Missing {what}"));
        let nodes = self.parameters.node_filter();
        let own = || Some(self.origin).filter(|origin| Node::name_of(*origin) == argument);
        let report = |report| Ok(Some(Call::Status(report)));
        let query = match (family, endpoint) {
            ("session", "info") => Query::Session(named("session")?),
            ("session", "list") => Query::Sessions,
            ("session", "node") => Query::SessionsOfNode(named("node name")?),
            ("catalog", "datacenters") => return report(Report::Datacenters),
            ("catalog", "services") => Query::Services(nodes),
            ("catalog", "service") => Query::Instances(self.selection(named("service name")?)?),
            ("catalog", "nodes") => Query::Nodes(nodes),
            ("catalog", "node" | "node-services") => {
                Query::Node { node: named("node name")?, is_by_id: endpoint == "node", own: own() }
            }
            ("health", "service") => Query::Health {
                selection: self.selection(named("service name")?)?,
                only_passing: self.parameters.flag("passing")? == Some(true),
            },
            ("health", "checks") => Query::ChecksOfService(named("service name")?, nodes),
            ("health", "node") => Query::ChecksOfNode(named("node name")?, own()),
            ("health", "state") => Query::ChecksInState(named("check state")?, nodes),
            ("agent", "self") => return report(Report::Agent(self.origin)),
            ("agent", "members") => return report(Report::Members(self.parameters.text("filter"))),
            ("agent", "version") => return report(Report::Version),
            ("agent", "services") => Query::AgentServices(self.node()),
            ("agent", "service")
                if matches!(split(argument).0, "register" | "deregister" | "maintenance") =>
            {
                return Ok(None);
            }
            ("agent", "service") => {
                Query::AgentService { node: self.node(), id: named("service ID")? }
            }
            ("agent", "checks") => Query::AgentChecks(self.node()),
            ("agent", "health") => match self.agent_health(argument)? {
                Some(query) => query,
                None => return Ok(None),
            },
            ("status", "leader") => return report(Report::Leader),
            ("status", "peers") => return report(Report::Peers),
            _ => return Ok(None),
        };
        self.query(query).map(Some)
    }

    fn selection(&self, service: String) -> Result<Selection> {
        let tags = self.parameters.all("tag").filter(|tag| !tag.is_empty());
        let tags: Vec<_> = tags.map(str::to_owned).collect();
        if tags.len() > TAGS_MAX {
            return Err(Error::bad_request(format!("A query may name at most {TAGS_MAX} tags")));
        }
        Ok(Selection { service, tags, nodes: self.parameters.node_filter() })
    }

    /// Parses the `path` after `/v1/agent/health/`. Returns `None` if the path has no route.
    fn agent_health(&self, path: &str) -> Result<Option<Query>> {
        let of = match path.strip_prefix("service/").map(split) {
            Some(("id", id)) => Subject::Id(required(id.to_owned(), "Missing serviceID")?),
            Some(("name", name)) => {
                Subject::Name(required(name.to_owned(), "Missing service Name")?)
            }
            _ => return Ok(None),
        };
        let accepts_text = self
            .head
            .headers
            .get(header::ACCEPT)
            .is_some_and(|accept| accept.as_bytes().starts_with(b"text/plain"));
        let is_text = self.parameters.get("format").map_or(accepts_text, |format| format == "text");
        Ok(Some(Query::AgentHealth { node: self.node(), of, is_text }))
    }

    /// Routes a PUT request. Returns `None` if the path has no route for PUT.
    fn put(&self, family: &str, rest: &str) -> Result<Option<Call>> {
        let (endpoint, argument) = split(rest);
        let session = || required(argument.to_owned(), "Missing session");
        Ok(Some(match (family, endpoint) {
            ("txn", "") => Call::Txn(definitions::operations(&fields::parse(self.body)?)?),
            ("session", "create") => Call::CreateSession {
                session: Box::new(
                    self.with_body(|parser, body| parser.session(body, self.node()))?,
                ),
                own_node: Node::name_of(self.origin),
            },
            ("session", "renew") => Call::RenewSession(session()?),
            ("session", "destroy") => Call::DestroySession(session()?),
            ("catalog", "register") => {
                Call::Catalog(self.with_body(|parser, body| parser.catalog_entry(body))?)
            }
            ("catalog", "deregister") => {
                Call::Catalog(self.with_body(|parser, body| parser.removal(body))?)
            }
            ("jangada", "dns-udp") => Call::Dns(self.body.clone(), Transport::Udp),
            ("jangada", "dns-tcp") => Call::Dns(self.body.clone(), Transport::Tcp),
            ("jangada", _) => {
                return Ok(AgentCall::parse(endpoint, self.body)?.map(Box::new).map(Call::OfAgent));
            }
            ("agent", "leave") => Call::Leave,
            ("agent", "force-leave") => {
                Call::ForceLeave(required(argument.to_owned(), "Missing node name")?)
            }
            ("agent", "maintenance") => self.maintenance(None)?,
            ("agent", "service" | "check") => return self.put_to_agent(endpoint, argument),
            _ => return Ok(None),
        }))
    }

    /// Routes a PUT request below `/v1/agent/service/` or `/v1/agent/check/`. `subject` is
    /// `service` or `check`, and `rest` is the path after it.
    fn put_to_agent(&self, subject: &str, rest: &str) -> Result<Option<Call>> {
        let (action, id) = split(rest);
        let id = || required(id.to_owned(), &format!("Missing {subject} ID"));
        let remove =
            |kind| id().map(|id| Call::Agent(Change::Remove { kind, node: self.node(), id }));
        let heartbeat = |status, output| {
            let output = cut_output(output);
            id().map(|id| Call::Heartbeat(Heartbeat { node: self.node(), id, status, output }))
        };
        Ok(Some(match (subject, action) {
            ("service", "register") => {
                let replaces = self.parameters.flag("replace-existing-checks")? == Some(true);
                Call::Agent(self.with_body(|parser, body| parser.service(body, replaces))?)
            }
            ("service", "deregister") => remove(Kind::Service)?,
            ("service", "maintenance") => self.maintenance(Some(id()?))?,
            ("check", "register") => {
                Call::Agent(self.with_body(|parser, body| parser.check(body))?)
            }
            ("check", "deregister") => remove(Kind::Check)?,
            ("check", "pass") => heartbeat(Status::Passing, self.parameters.text("note"))?,
            ("check", "warn") => heartbeat(Status::Warning, self.parameters.text("note"))?,
            ("check", "fail") => heartbeat(Status::Critical, self.parameters.text("note"))?,
            ("check", "update") => {
                let (name, output) = self.with_body(|_, body| {
                    known_fields::CHECK_UPDATE.check(body)?;
                    Ok((body.text("Status")?, body.text("Output")?))
                })?;
                let invalid = || Error::bad_request(format!("Invalid check status: '{name}'"));
                heartbeat(Status::parse(&name).ok_or_else(invalid)?, output)?
            }
            _ => return Ok(None),
        }))
    }

    /// Parses a request to begin or end the maintenance of an instance, or of the caller's node if
    /// `service_id` is `None`.
    fn maintenance(&self, service_id: Option<String>) -> Result<Call> {
        let begins = self
            .parameters
            .flag("enable")?
            .ok_or_else(|| Error::bad_request("Missing value for enable"))?;
        let reason = begins.then(|| self.parameters.text("reason"));
        Ok(Call::Agent(Change::Maintain { node: Node::of_agent(self.origin), service_id, reason }))
    }

    /// Parses the body as a JSON object, and passes its fields to `read`.
    fn with_body<T>(
        &self,
        read: impl FnOnce(BodyParser<'_>, Fields<'_>) -> Result<T>,
    ) -> Result<T> {
        let parser =
            BodyParser { origin: self.origin, settings: self.settings, allows_scripts: false };
        read(parser, Fields::of(&fields::parse(self.body)?, "the body")?)
    }
}

/// Splits a path into its first segment and the rest. The rest stays whole, because keys and IDs
/// may contain slashes.
fn split(path: &str) -> (&str, &str) {
    path.split_once('/').unwrap_or((path, ""))
}

/// Returns the path and query of `uri`, with each run of slashes in the path reduced to one.
/// Clients that put a slash before a key rely on a redirect from `/v1/kv//a` to `/v1/kv/a`.
fn without_doubled_slashes(uri: &Uri) -> String {
    let mut path: Vec<char> = uri.path().chars().collect();
    path.dedup_by(|later, earlier| (*earlier, *later) == ('/', '/'));
    String::from_iter(path) + &uri.query().map(|query| format!("?{query}")).unwrap_or_default()
}

/// Returns the error for a path without a route, which names the feature if Consul has that path.
fn unknown(path: &str) -> Error {
    if split(path).0 == "acl" {
        // Clients recognise a Consul without ACLs by this status and the first three words.
        let text = "ACL support disabled: Jangada has no ACL API and no logins. Its tokens stand \
                    for the store's users; see docs/consul/reference.md";
        return Error::Refused(StatusCode::UNAUTHORIZED, text.to_owned());
    }
    match UNSUPPORTED
        .iter()
        .find(|(prefixes, _)| prefixes.iter().any(|prefix| path.starts_with(prefix)))
    {
        Some((_, what)) => Error::unsupported(what),
        None => Error::not_found("Invalid URL path: not a recognized HTTP API endpoint"),
    }
}
