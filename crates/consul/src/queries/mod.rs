//! Computes the answer to each kind of read.
//!
//! A query is a plain value, and its answer depends only on that value, on the user, and on the
//! keys that it reads. So a member can cache an answer, and give it to all clients that ask the
//! same.

mod agent;
pub(crate) mod catalog;
mod dns;
mod json;
mod kv;

use std::net::IpAddr;

use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use serde::Serialize;

use crate::error::Result;
use crate::filter::Filter;
use crate::filter::shapes::{self, Shape};
use crate::settings::Settings;
use crate::state::agents;
use crate::state::records::Labels;
use crate::storage::Transaction;
pub(crate) use agent::{answer_from_units, content_hash};
pub(crate) use dns::{Endpoints, address_of_label};
pub(crate) use json::{Array, session as session_json};

/// A read request. In the variants for `/v1/agent/`, the node is the caller's.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Query {
    Key {
        key: String,
        is_raw: bool,
    },
    /// The entries whose keys begin with this prefix.
    Tree(String),
    Keys {
        prefix: String,
        separator: String,
    },
    Session(String),
    Sessions,
    SessionsOfNode(String),
    Services(NodeFilter),
    Nodes(NodeFilter),
    /// A node with its instances. They are in an object by their IDs if `is_by_id` is set, and
    /// otherwise in an array.
    Node {
        node: String,
        is_by_id: bool,
        /// The caller's address, if the node is its implicit one. That exists even if it is empty.
        own: Option<IpAddr>,
    },
    Instances(Selection),
    Health {
        selection: Selection,
        only_passing: bool,
    },
    ChecksOfService(String, NodeFilter),
    /// A node's name, and the caller's address as for [`Query::Node`].
    ChecksOfNode(String, Option<IpAddr>),
    ChecksInState(String, NodeFilter),
    AgentServices(String),
    AgentService {
        node: String,
        id: String,
    },
    AgentChecks(String),
    AgentHealth {
        node: String,
        of: Subject,
        is_text: bool,
    },
    /// The endpoints of a service's instances that are not critical.
    DnsService(Selection),
    DnsNode(String),
    /// The digests of the units on an agent's node.
    Digests(String),
    /// A query that has a [shape](Query::shape), with the text of its filter.
    Filtered(Box<Query>, String),
}

/// Selects the instances of `service` that have all of `tags`, on the nodes that match `nodes`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct Selection {
    pub(crate) service: String,
    pub(crate) tags: Vec<String>,
    pub(crate) nodes: NodeFilter,
}

/// The metadata that a node must have. An empty filter matches every node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct NodeFilter(pub(crate) Labels);

/// Selects the instances whose health is asked for: one by its ID, or all with a service's name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Subject {
    Id(String),
    Name(String),
}

/// The result of a query, in the form that is cached.
#[derive(Debug)]
pub(crate) enum Answer {
    Http {
        page: Page,
        /// The answer's own index, such as a key's `ModifyIndex`. With `None`, the index is the
        /// last change of any key that the query has read.
        index: Option<i64>,
    },
    Dns(Endpoints),
}

/// An HTTP response, without the headers that depend on the member's state.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    pub(crate) status: StatusCode,
    pub(crate) content_type: &'static str,
    /// An additional header, with its name in lower case.
    pub(crate) extra_header: Option<(&'static str, HeaderValue)>,
    pub(crate) body: Bytes,
}

impl Page {
    pub(crate) const JSON: &str = "application/json";

    /// Returns a page of JSON that is small, or whose memory the caller has taken already.
    pub(crate) fn json(value: &impl Serialize) -> Page {
        Page::of_json(serde_json::to_vec(value).expect("an answer can be written as JSON"))
    }

    /// Returns a page of JSON that is written within the budget of `txn`.
    fn render(txn: &mut Transaction<'_>, value: &impl Serialize) -> Result<Page> {
        txn.render(value).map(Page::of_json)
    }

    pub(crate) fn of_json(mut body: Vec<u8>) -> Page {
        // The cache counts only the body's length, so the body must not keep spare capacity.
        body.shrink_to_fit();
        Page { content_type: Page::JSON, ..Page::text(StatusCode::OK, body) }
    }

    pub(crate) fn text(status: StatusCode, body: impl Into<Bytes>) -> Page {
        Page {
            status,
            content_type: "text/plain; charset=utf-8",
            extra_header: None,
            body: body.into(),
        }
    }
}

impl From<Page> for Answer {
    fn from(page: Page) -> Answer {
        Answer::Http { page, index: None }
    }
}

impl Answer {
    /// Estimates the memory that the answer takes, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Answer::Http { page, .. } => page.body.len(),
            Answer::Dns(endpoints) => endpoints.bytes(),
        }
    }
}

impl Query {
    /// Whether the answer is worth caching. Reading a single key again costs no more than finding
    /// its answer in the cache.
    pub(crate) fn is_cached(&self) -> bool {
        !matches!(self, Query::Key { .. })
    }

    /// Estimates the memory that the query's strings take, in bytes. The cache must count them,
    /// because a client can make them long.
    pub(crate) fn bytes(&self) -> usize {
        format!("{self:?}").len()
    }

    /// Returns the fields of the answer's items, or `None` if the query takes no filter.
    pub(crate) fn shape(&self) -> Option<&'static Shape> {
        Some(match self {
            Query::Services(_) | Query::Instances(_) => &shapes::CATALOG_ENTRY,
            Query::Nodes(_) => &shapes::NODE,
            Query::Node { .. } | Query::AgentServices(_) => &shapes::INSTANCE,
            Query::Health { .. } => &shapes::HEALTH,
            Query::ChecksOfService(..)
            | Query::ChecksOfNode(..)
            | Query::ChecksInState(..)
            | Query::AgentChecks(_) => &shapes::CHECK,
            _ => return None,
        })
    }

    /// Whether the answer lists nodes, services or checks. Most changes of the keys that such a
    /// query reads leave its answer as it is.
    pub(crate) fn is_catalog_list(&self) -> bool {
        matches!(self, Query::Filtered(..)) || self.shape().is_some()
    }

    /// Returns the query without its filter, and that filter.
    fn split(&self) -> Result<(&Query, Filter)> {
        let Query::Filtered(query, text) = self else { return Ok((self, Filter::default())) };
        Ok((query, Filter::parse(text, query.shape().expect("only lists are filtered"))?))
    }

    /// Computes the answer from the keys that `txn` sees.
    pub(crate) fn answer(&self, txn: &mut Transaction<'_>, settings: &Settings) -> Result<Answer> {
        txn.is_query = true;
        if let Query::Filtered(..) = self {
            txn.require_thread()?;
        }
        let (query, filter) = &self.split()?;
        let datacenter = &settings.datacenter;
        let page = match query {
            Query::Filtered(..) => unreachable!("a query has one filter"),
            Query::Digests(node) => {
                agents::digests(txn, node).and_then(|all| Page::render(txn, &all))
            }
            Query::Key { key, is_raw } => return kv::key(txn, key, *is_raw),
            Query::Tree(prefix) => kv::tree(txn, prefix),
            Query::Keys { prefix, separator } => kv::keys(txn, prefix, separator),
            Query::Session(id) => kv::sessions(txn, std::slice::from_ref(id)),
            Query::Sessions => kv::all_sessions(txn),
            Query::SessionsOfNode(node) => kv::sessions_of_node(txn, node),
            Query::Services(nodes) => catalog::services(txn, filter, nodes, datacenter),
            Query::Nodes(nodes) => catalog::nodes(txn, filter, nodes, datacenter),
            Query::Node { node, is_by_id, own } => {
                catalog::node(txn, filter, node, *own, *is_by_id, datacenter)
            }
            Query::Instances(selection) => catalog::instances(txn, filter, selection, datacenter),
            Query::Health { selection, only_passing } => {
                catalog::health(txn, filter, selection, *only_passing, datacenter)
            }
            Query::ChecksOfService(name, nodes) => {
                catalog::checks_of_service(txn, filter, name, nodes)
            }
            Query::ChecksOfNode(node, own) => catalog::checks_of_node(txn, filter, node, *own),
            Query::ChecksInState(state, nodes) => {
                catalog::checks_in_state(txn, filter, state, nodes)
            }
            Query::AgentServices(node) => agent::services(txn, filter, node, datacenter),
            Query::AgentService { node, id } => return agent::service(txn, node, id, datacenter),
            Query::AgentChecks(node) => agent::checks(txn, filter, node),
            Query::AgentHealth { node, of, is_text } => {
                agent::health(txn, node, of, *is_text, datacenter)
            }
            Query::DnsService(selection) => {
                return dns::service(txn, selection, settings).map(Answer::Dns);
            }
            Query::DnsNode(node) => return dns::node(txn, node).map(Answer::Dns),
        };
        page.map(Answer::from)
    }
}
