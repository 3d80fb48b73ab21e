//! Summaries of the services and the locks, for a member's web UI.
//!
//! They use the code of `/v1/health/service/`, so the web UI shows a user what the API would.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use jangada_kv::ReadHandle;
use jangada_kv::auth::AuthInfo;
use jangada_listen::{ResponseMemory, Share};
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::queries::Selection;
use crate::queries::catalog::{Checks, Entry, select};
use crate::state::paths::{self, HELD, KV, SESSIONS};
use crate::state::records::{Instance, Status, cut};
use crate::state::sessions::Session;
use crate::storage::{Budget, Indexes, Right, Transaction};

/// The most services, instances of each, checks of each of those, and locks in a summary.
const SERVICES_MAX: usize = 50;
const INSTANCES_MAX: usize = 50;
const CHECKS_MAX: usize = 10;
const LOCKS_MAX: usize = 100;

/// Longer texts are cut.
const TEXT_BYTES_MAX: usize = 200;

/// How many instances are passing, have a warning and are critical.
type Totals = [usize; 3];

/// The services whose names begin with `text`, the failing ones first, as JSON. This may block.
///
/// # Errors
/// The store cannot be read, or the memory for clients is used up.
pub fn services(
    store: &ReadHandle,
    share: &Share,
    user: AuthInfo,
    text: &str,
) -> Result<String, String> {
    let reader = Reader { store, share, user };
    let prefix = paths::service(text);
    let names = reader.read(|txn| {
        let mut names = BTreeSet::new();
        txn.for_each_record::<Instance>(&prefix[..prefix.len() - 1], |_, instance, _| {
            Ok(if names.insert(instance.service.to_lowercase()) {
                64 + instance.service.len()
            } else {
                0
            })
        })?;
        Ok(names)
    })?;

    // Each service has a transaction of its own, so that only the largest needs memory.
    let (mut shown, mut all, mut count) = (Vec::<(Status, Value)>::new(), Totals::default(), 0);
    for name in names {
        let selection = Selection { service: name, ..Selection::default() };
        let mut entries = reader.read(|txn| select(txn, &selection, Checks::Read))?;
        entries.sort_by_key(|entry| Reverse(entry.status()));
        let Some(worst) = entries.first().map(Entry::status) else { continue };

        let mut totals = Totals::default();
        for status in entries.iter().map(Entry::status) {
            totals[status as usize] += 1;
            all[status as usize] += 1;
        }
        count += 1;
        let place = shown.partition_point(|(other, _)| *other >= worst);
        if place < SERVICES_MAX {
            let instances: Value = entries.iter().take(INSTANCES_MAX).map(instance_json).collect();
            let name = short(&selection.service);
            shown.insert(
                place,
                (worst, json!({"name": name, "totals": totals, "instances": instances})),
            );
            shown.truncate(SERVICES_MAX);
        }
    }
    let services: Value = shown.into_iter().map(|(_, service)| service).collect();
    Ok(json!({"count": count, "totals": all, "services": services}).to_string())
}

fn instance_json(entry: &Entry) -> Value {
    let Instance { id, node, address, port, tags, .. } = &*entry.instance;
    let mut checks: Vec<_> = entry.checks().collect();
    checks.sort_by_key(|check| Reverse(check.status));
    let check_json = |status: Status, name: &str, output: &str| json!({"status": status, "name": short(name), "output": short(output)});
    let is_explained =
        checks.first().map_or(Status::Passing, |worst| worst.status) == entry.status();
    let hidden = (!is_explained)
        .then(|| check_json(entry.status(), "a check of the node that you may not read", ""));
    let checks = checks.iter().map(|check| check_json(check.status, &check.name, &check.output));
    json!({
        "id": short(id),
        "node": short(node),
        "address": short(if address.is_empty() { &entry.host.node.address } else { address }),
        "port": port,
        "tags": short(&tags.join(", ")),
        "checks": hidden.into_iter().chain(checks).take(CHECKS_MAX).collect::<Value>(),
    })
}

/// The locked keys that contain `text`, with their sessions, as JSON. This may block.
///
/// # Errors
/// As [`services`].
pub fn locks(
    store: &ReadHandle,
    share: &Share,
    user: AuthInfo,
    text: &str,
) -> Result<String, String> {
    Reader { store, share, user }.read(|txn| {
        let mut held = Vec::new();
        for row in txn.list_keys(HELD)? {
            let path = row.path_after(HELD);
            let Some((session, key)) = path.split_once('/') else { continue };
            if key.contains(text) && txn.may(Right::Read, &format!("{KV}{key}"))? {
                held.push((key.to_owned(), session.to_owned()));
            }
        }
        held.sort_unstable();

        let (mut locks, reads_sessions) = (Vec::new(), txn.may_all(Right::Read, SESSIONS)?);
        for (key, id) in held.iter().take(LOCKS_MAX) {
            let session = txn.record::<Session>(&paths::session(id))?.filter(|_| reads_sessions);
            let name = session.map(|session| short(&session.name));
            locks.push(json!({"key": short(key), "session": short(id), "name": name}));
        }
        Ok(json!({"more": held.len() > LOCKS_MAX, "locks": locks}).to_string())
    })
}

fn short(text: &str) -> String {
    cut(text.chars().take(TEXT_BYTES_MAX).collect(), TEXT_BYTES_MAX)
}

/// Runs queries as a user of the store.
struct Reader<'a> {
    store: &'a ReadHandle,
    share: &'a Share,
    user: AuthInfo,
}

impl Reader<'_> {
    fn read<T>(&self, query: impl FnOnce(&mut Transaction<'_>) -> Result<T>) -> Result<T, String> {
        let mut budget = Budget {
            has_thread: true,
            memory: ResponseMemory::new(self.share),
            is_limited: true,
            time_ms: None,
            ages: None,
            indexes: Arc::new(Indexes::new(0)),
        };
        let mut txn = Transaction::begin(self.store, &mut budget);
        txn.is_query = true;
        txn.act_as(self.user.clone());
        query(&mut txn).map_err(|error| match error {
            Error::Needs(_) => "the memory for clients is used up".to_owned(),
            error => error.to_string(),
        })
    }
}
