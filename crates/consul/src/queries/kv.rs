//! Answers the reads of keys and sessions.

use http::StatusCode;

use super::{Answer, Array, Page, json};
use crate::error::Result;
use crate::state::paths::{self, KV, SESSIONS};
use crate::state::sessions::Session;
use crate::state::{kv, sessions};
use crate::storage::{Right, Transaction};

/// Answers a read of one key: with its entry as JSON, or with the bare value if `is_raw` is set.
pub(super) fn key(txn: &mut Transaction<'_>, key: &str, is_raw: bool) -> Result<Answer> {
    let Some(entry) = kv::get(txn, key)? else { return Ok(missing().into()) };
    // Clients pass the answer's index to `cas`, so it must be the key's own `ModifyIndex`.
    let index = Some(entry.modify_index);
    let page =
        if is_raw { Page::text(StatusCode::OK, entry.value) } else { Page::render(txn, &[entry])? };
    Ok(Answer::Http { page, index })
}

pub(super) fn tree(txn: &mut Transaction<'_>, prefix: &str) -> Result<Page> {
    let entries = kv::list(txn, prefix)?;
    Ok(if entries.is_empty() { empty_prefix(txn, prefix) } else { Page::render(txn, &entries)? })
}

/// Lists the keys below `prefix`, each cut off after the first `separator` that follows the prefix.
/// With the prefix `a/` and the separator `/`, the keys `a/b/1`, `a/b/2` and `a/c` give `a/b/` and
/// `a/c`.
pub(super) fn keys(txn: &mut Transaction<'_>, prefix: &str, separator: &str) -> Result<Page> {
    let mut keys = kv::keys(txn, prefix)?;
    for key in keys.iter_mut().filter(|_| !separator.is_empty()) {
        if let Some(at) = key[prefix.len()..].find(separator) {
            key.truncate(prefix.len() + at + separator.len());
        }
    }
    keys.dedup();
    let is_missing = keys.is_empty() && !prefix.is_empty();
    Ok(if is_missing { empty_prefix(txn, prefix) } else { Page::render(txn, &keys)? })
}

/// Answers 404 for a prefix without keys, and makes the query depend on the parent prefix too.
///
/// Spring Cloud waits for several prefixes in turn, of which most are empty. While it waits for the
/// empty `config/web,dev/`, it would not notice a change in `config/web/`. In Consul, that change
/// ends the wait. Watching all of `config/` has the same effect.
fn empty_prefix(txn: &mut Transaction<'_>, prefix: &str) -> Page {
    let name = prefix.strip_suffix('/').unwrap_or(prefix);
    let parent = name.rfind('/').map_or("", |at| &name[..=at]);
    txn.watch(&format!("{KV}{parent}"));
    missing()
}

fn missing() -> Page {
    Page::text(StatusCode::NOT_FOUND, "")
}

/// Returns the sessions among `ids` that exist, or none if the user may not read sessions.
pub(super) fn sessions(txn: &mut Transaction<'_>, ids: &[String]) -> Result<Page> {
    let mut found = Vec::new();
    if txn.may_all(Right::Read, SESSIONS)? {
        for id in ids {
            found.extend(txn.record::<Session>(&paths::session(id))?);
        }
    }
    Page::render(txn, &Array(found.iter().map(json::session)))
}

pub(super) fn all_sessions(txn: &mut Transaction<'_>) -> Result<Page> {
    let may_read = txn.may_all(Right::Read, SESSIONS)?;
    let sessions = txn.records(SESSIONS)?;
    Page::render(txn, &Array(sessions.iter().filter(|_| may_read).map(json::session)))
}

pub(super) fn sessions_of_node(txn: &mut Transaction<'_>, node: &str) -> Result<Page> {
    let ids = sessions::bound_to(txn, &paths::node(node))?;
    sessions(txn, &ids)
}
