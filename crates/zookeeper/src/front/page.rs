//! The web page, and the JSON that its script fetches. Session IDs and zxids are sent as strings,
//! because JavaScript's numbers cannot hold 64 bits.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, json};

use super::status;
use crate::acl::{self, Identities};
use crate::member::roster::is_full_voter;
use crate::member::{Context, server_of};
use crate::tree::{self, Lifetime, Node};

pub(super) const HTML: &str = include_str!("page.html");
pub(super) const SCRIPT: &str = include_str!("page.js");
pub(super) const STYLE: &str = include_str!("page.css");

/// The most children, ACL entries or sessions in one response, which is built under the service's
/// lock.
const ROWS_MAX: usize = 200;
/// The most bytes of a node's data that the page shows. A list of children ends once its names are
/// that long, and a session's list leaves out longer paths.
const DATA_BYTES_MAX: usize = 16 << 10;

/// How many of a session's ephemeral nodes are listed.
const EPHEMERALS_MAX: usize = 5;

/// Returns this server's role and figures, and the state of each server as this one sees it.
pub(super) fn ensemble(context: &Context) -> Value {
    let (ensemble, zxid) = context
        .service
        .with(|service| (Arc::clone(service.state().ensemble()), service.state().zxid()));
    let status = context.member.get().map(|member| member.handle().status());
    let state = |id| {
        let status = status.as_ref()?;
        let member =
            status.connected.keys().chain([&status.id]).find(|member| server_of(**member) == id)?;
        Some(match is_full_voter(status, *member) {
            _ if status.soft_state.leader == Some(*member) => "leader",
            true => "follower",
            false if ensemble.servers.get(&id).is_some_and(|server| server.is_observer) => {
                "observer"
            }
            false => "catching up",
        })
    };
    let servers = if ensemble.servers.is_empty() { &context.config.ensemble } else { &ensemble }
        .servers
        .iter();
    let servers = servers.map(|(id, server)| {
        let state = state(*id).unwrap_or("not connected");
        json!({"id": id, "address": server.peer_address(), "state": state})
    });
    let figures: Value =
        status::figures(context).into_iter().map(|(name, _, value)| (name, value)).collect();
    let handler = context.servers.joiner.visit_handler();
    let notices = handler.journal().notices().into_iter().map(|notice| notice.text);
    let waits = Some(handler.reason()).filter(|reason| !reason.is_empty());
    let waits = waits.map(|reason| format!("this server waits: {reason}"));
    json!({
        "notices": waits.into_iter().chain(notices).collect::<Value>(),
        "id": context.config.id,
        "role": status::role(context),
        "zxid": format!("{zxid:#x}"),
        "figures": figures,
        "servers": servers.collect::<Value>(),
    })
}

/// Returns the first [`ROWS_MAX`] sessions, each with its client's address if the client is
/// connected to this server. A session's ephemeral node is named only if the caller may list it.
pub(super) fn sessions(context: &Context, identities: &Identities) -> Value {
    let caller = identities.caller(context.config.service.rules);
    context.service.with(|service| {
        let clients: BTreeMap<_, _> = service
            .connections()
            .map(|connection| (connection.session, connection.client.address))
            .collect();
        let sessions = service.state().sessions();
        let ephemerals = service.state().tree().ephemerals();
        let is_shown = |path: &&str| {
            let parent = tree::parent_of(path).and_then(|path| service.state().tree().get(path));
            path.len() <= DATA_BYTES_MAX
                && parent.is_some_and(|parent| caller.check(&parent.acl, acl::READ).is_ok())
        };
        let rows = sessions.iter().take(ROWS_MAX).map(|(id, session)| {
            let owned = || ephemerals.get(id).into_iter().flatten().map(|path| path.as_str());
            json!({
                "id": format!("{id:#x}"),
                "timeout_ms": session.timeout_ms,
                "client": clients.get(id),
                "ephemerals": ephemerals.get(id).map_or(0, |paths| paths.len()),
                "paths": owned().take(EPHEMERALS_MAX).filter(is_shown).collect::<Vec<_>>(),
            })
        });
        json!({"count": sessions.len(), "sessions": rows.collect::<Value>()})
    })
}

/// Describes the node that the query's parameter `path` names, if the ACL lets the caller read it.
/// The list of children starts at the name in the parameter `from`. `deny` is told the path of a
/// node that the caller may not read.
pub(super) fn node(
    context: &Context,
    query: &str,
    identities: &Identities,
    deny: impl FnOnce(&str),
) -> Value {
    let query: BTreeMap<_, _> = url::form_urlencoded::parse(query.as_bytes()).collect();
    let path = query.get("path").map_or("/", |path| path);
    let from = query.get("from").map_or("", |name| name);
    let caller = identities.caller(context.config.service.rules);
    let described = context.service.with(|service| match service.state().tree().get(path) {
        None => Ok(json!({"error": "There is no such node."})),
        Some(node) => caller.check(&node.acl, acl::READ).map(|()| describe(node, from)),
    });
    described.unwrap_or_else(|_| {
        deny(path);
        json!({"error": "The ACL of this node does not let you read it."})
    })
}

/// Returns a node's data, Stat and ACL, and one page of its children, which starts at the name
/// `from`.
fn describe(node: &Node, from: &str) -> Value {
    let stat = node.stat();
    let data = node.data.as_deref().unwrap_or_default();
    let mut children = node.children_from(from).map(|name| name.as_str());
    let (mut listed, mut bytes) = (Vec::new(), 0);
    while listed.len() < ROWS_MAX
        && bytes < DATA_BYTES_MAX
        && let Some(name) = children.next()
    {
        bytes += name.len();
        listed.push(name);
    }
    // Show only the user of a `digest` entry, because the hash would help to guess the password.
    let entry = |entry: &crate::wire::AclEntry| {
        let id = if entry.scheme == "digest" {
            entry.id.split(':').next().unwrap_or_default()
        } else {
            &entry.id
        };
        let letters = "rwcda".chars().zip(0..).filter(|(_, bit)| entry.permissions >> bit & 1 == 1);
        format!("{}:{id}:{}", entry.scheme, letters.map(|(letter, _)| letter).collect::<String>())
    };
    json!({
        "data": String::from_utf8_lossy(&data[..data.len().min(DATA_BYTES_MAX)]),
        "bytes": data.len(),
        "kind": match node.stored.lifetime() {
            Lifetime::Persistent => "persistent".to_owned(),
            Lifetime::Ephemeral(session) => format!("ephemeral, of the session {session:#x}"),
            Lifetime::Container => "container".to_owned(),
            Lifetime::Ttl(ms) => format!("with a TTL of {ms} ms"),
        },
        "version": stat.version,
        "created": {"zxid": format!("{:#x}", stat.czxid), "ms": stat.ctime},
        "changed": {"zxid": format!("{:#x}", stat.mzxid), "ms": stat.mtime},
        "acl": node.acl.iter().take(ROWS_MAX).map(entry).collect::<Vec<_>>(),
        "count": stat.num_children,
        "children": listed,
        "next": children.next(),
    })
}
