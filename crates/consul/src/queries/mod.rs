//! What each read returns.
//!
//! A query is a value, and its answer depends only on that value, on the user and on the keys that
//! it reads. So a member can keep an answer, and give it to all clients that ask the same.

mod agent;
mod catalog;
mod dns;
mod json;
mod kv;

use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use serde::Serialize;

use crate::error::Result;
use crate::settings::Settings;
use crate::state::records::Labels;
use crate::storage::Transaction;
pub(crate) use dns::{Endpoints, address_of_label};
pub(crate) use json::session as session_json;

/// A read. The variants for `/v1/agent/` name the caller's node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Query {
    Key {
        key: String,
        is_raw: bool,
    },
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
    /// A node with its instances, which are listed by ID, or else in an array.
    Node {
        node: String,
        is_by_id: bool,
    },
    Instances(Selection),
    Health {
        selection: Selection,
        only_passing: bool,
    },
    ChecksOfService(String, NodeFilter),
    ChecksOfNode(String),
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
    /// The instances of a service that DNS offers: those that are not critical.
    DnsService(Selection),
    DnsNode(String),
}

/// The instances of a service that have all these tags, on certain nodes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct Selection {
    pub(crate) service: String,
    pub(crate) tags: Vec<String>,
    pub(crate) nodes: NodeFilter,
}

/// The metadata that a node must have.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct NodeFilter(pub(crate) Labels);

/// One instance, or those of a service.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Subject {
    Id(String),
    Name(String),
}

#[derive(Debug)]
pub(crate) enum Answer {
    Http {
        page: Page,
        /// The answer's index, if that is not simply the last change of what was read.
        index: Option<i64>,
    },
    Dns(Endpoints),
}

/// An HTTP response.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    pub(crate) status: StatusCode,
    pub(crate) content_type: &'static str,
    /// A further header, with its name in lower case.
    pub(crate) extra_header: Option<(&'static str, HeaderValue)>,
    pub(crate) body: Bytes,
}

impl Page {
    pub(crate) const JSON: &str = "application/json";

    pub(crate) fn json(value: &impl Serialize) -> Page {
        let mut body = serde_json::to_vec(value).expect("an answer can be written as JSON");
        // It may stay in the cache, which counts only its length.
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
    /// About the memory that it takes, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Answer::Http { page, .. } => page.body.len(),
            Answer::Dns(endpoints) => endpoints.bytes(),
        }
    }
}

impl Query {
    /// Whether the answer is worth keeping. That of one key costs no more to read than to find.
    pub(crate) fn is_cached(&self) -> bool {
        !matches!(self, Query::Key { .. })
    }

    /// About the memory that its texts take, in bytes. A client chooses how long they are.
    pub(crate) fn bytes(&self) -> usize {
        format!("{self:?}").len()
    }

    pub(crate) fn answer(&self, txn: &mut Transaction<'_>, settings: &Settings) -> Result<Answer> {
        let datacenter = &settings.datacenter;
        let json = match self {
            Query::Key { key, is_raw } => return kv::key(txn, key, *is_raw),
            Query::Tree(prefix) => return kv::tree(txn, prefix).map(Answer::from),
            Query::Keys { prefix, separator } => {
                return kv::keys(txn, prefix, separator).map(Answer::from);
            }
            Query::Session(id) => kv::sessions(txn, std::slice::from_ref(id))?,
            Query::Sessions => kv::all_sessions(txn)?,
            Query::SessionsOfNode(node) => kv::sessions_of_node(txn, node)?,
            Query::Services(nodes) => catalog::services(txn, nodes)?,
            Query::Nodes(nodes) => catalog::nodes(txn, nodes, datacenter)?,
            Query::Node { node, is_by_id } => catalog::node(txn, node, *is_by_id, datacenter)?,
            Query::Instances(selection) => catalog::instances(txn, selection, datacenter)?,
            Query::Health { selection, only_passing } => {
                catalog::health(txn, selection, *only_passing, datacenter)?
            }
            Query::ChecksOfService(name, nodes) => catalog::checks_of_service(txn, name, nodes)?,
            Query::ChecksOfNode(node) => catalog::checks_of_node(txn, node)?.into(),
            Query::ChecksInState(state, nodes) => catalog::checks_in_state(txn, state, nodes)?,
            Query::AgentServices(node) => agent::services(txn, node, datacenter)?,
            Query::AgentService { node, id } => return agent::service(txn, node, id, datacenter),
            Query::AgentChecks(node) => agent::checks(txn, node)?,
            Query::AgentHealth { node, of, is_text } => {
                return agent::health(txn, node, of, *is_text, datacenter).map(Answer::from);
            }
            Query::DnsService(selection) => {
                return dns::service(txn, selection, settings).map(Answer::Dns);
            }
            Query::DnsNode(node) => return dns::node(txn, node).map(Answer::Dns),
        };
        Ok(Page::json(&json).into())
    }
}
