//! Consul's keys, with their flags and locks.
//!
//! The value of the key `a` is stored unchanged at `kv/a`, so that etcd's clients can use it. The
//! key's flags and lock are at `meta/a`. Every change also rewrites `kv/a`, so that the mod
//! revision of `kv/a` can serve as Consul's `ModifyIndex`.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::paths::{self, DELAYS, KV, META};
use super::sessions::{self, Behavior};
use crate::error::{Error, Need, Result};
use crate::storage::{
    AGE_MAX, AGE_PRECISION, Record, Right, Row, Stored, Transaction, UNCOMMITTED,
};

/// The longest key that can be locked. The command that ends its session names it seven times.
const LOCKED_KEY_BYTES_MAX: usize = 16 << 10;

/// The flags and the lock of a key.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Meta {
    flags: u64,
    /// How often the key was acquired.
    lock_index: u64,
    /// The ID of the session that holds the lock, or empty if the key is not locked.
    session: String,
}

impl Record for Meta {}

/// A key, in the form of the API's responses.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Entry {
    pub(crate) lock_index: u64,
    pub(crate) key: String,
    pub(crate) flags: u64,
    #[serde(serialize_with = "base64_or_null")]
    pub(crate) value: Bytes,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) session: String,
    pub(crate) create_index: i64,
    pub(crate) modify_index: i64,
}

/// Serialises a value as Consul does: in base64, or as `null` if the value is empty.
fn base64_or_null<S: serde::Serializer>(value: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    (!value.is_empty()).then(|| BASE64_STANDARD.encode(value)).serialize(serializer)
}

impl Entry {
    fn new(key: String, row: Row, Meta { flags, lock_index, session }: Meta) -> Entry {
        let create_index = row.create_index;
        let modify_index = row.modify_index;
        Entry { lock_index, key, flags, value: row.value, session, create_index, modify_index }
    }

    fn meta(&self) -> Meta {
        Meta { flags: self.flags, lock_index: self.lock_index, session: self.session.clone() }
    }

    fn without_value(self) -> Entry {
        Entry { value: Bytes::new(), ..self }
    }

    /// Returns about how many bytes the entry takes as JSON.
    pub(crate) fn json_bytes(&self) -> usize {
        const FIELDS_BYTES: usize = 160;
        FIELDS_BYTES + self.key.len() + self.session.len() + self.value.len().div_ceil(3) * 4
    }

    /// Replaces the [`UNCOMMITTED`] indexes by `revision`, at which the transaction was applied.
    pub(crate) fn commit(&mut self, revision: i64) {
        for index in [&mut self.create_index, &mut self.modify_index] {
            if *index == UNCOMMITTED {
                *index = revision;
            }
        }
    }
}

/// An operation on a key or a prefix: either a write to `/v1/kv/`, or one item of `/v1/txn`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Operation {
    pub(crate) verb: Verb,
    pub(crate) key: String,
    pub(crate) value: Bytes,
    pub(crate) flags: u64,
}

/// The kind of an operation. A number is the expected `ModifyIndex`, and a string is the ID of a
/// session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Verb {
    Set,
    Cas(u64),
    Lock(String),
    Unlock(String),
    Get,
    GetOrEmpty,
    GetTree,
    CheckIndex(u64),
    CheckSession(String),
    CheckNotExists,
    Delete,
    DeleteCas(u64),
    DeleteTree,
}

/// Why an operation has had no effect, in Consul's words.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Failure {
    /// The operation's condition does not hold. `/v1/kv/` then answers `false`.
    Condition(String),
    /// The operation names no session, or one that does not exist. `/v1/kv/` then answers with an
    /// error.
    Session(String),
}

/// The entries that an operation returns, or the reason why it has had no effect.
pub(crate) type Outcome = Result<Vec<Entry>, Failure>;

impl Operation {
    /// Checks the user's permission, and runs the operation.
    pub(crate) fn run(&self, txn: &mut Transaction<'_>) -> Result<Outcome> {
        let Operation { verb, key, .. } = self;
        let path = format!("{KV}{key}");
        match verb {
            // A list leaves out the keys that the user may not read.
            Verb::GetTree => return Ok(Ok(list(txn, key)?)),
            Verb::DeleteTree => {
                txn.require_all(Right::Write, &path)?;
                return delete_tree(txn, key).map(|()| Ok(Vec::new()));
            }
            Verb::Get
            | Verb::GetOrEmpty
            | Verb::CheckIndex(_)
            | Verb::CheckSession(_)
            | Verb::CheckNotExists => txn.require(Right::Read, &path)?,
            _ => txn.require(Right::Write, &path)?,
        }

        if matches!(verb, Verb::Lock(_)) && key.len() > LOCKED_KEY_BYTES_MAX {
            let text = format!("A key that is locked has at most {LOCKED_KEY_BYTES_MAX} bytes");
            return Err(Error::bad_request(text));
        }

        // A plain put does not depend on the old value, so concurrent puts need not conflict.
        let row = if *verb == Verb::Set { txn.peek(&path)? } else { txn.get(&path)? };
        let old = with_meta(txn, key, row)?;
        if let Some(failure) = self.failure(txn, old.as_ref())? {
            return Ok(Err(failure));
        }
        let meta = Meta { flags: self.flags, ..old.as_ref().map(Entry::meta).unwrap_or_default() };
        let entry = match verb {
            Verb::Set | Verb::Cas(_) => Some(self.set(txn, old, meta)?),
            Verb::Lock(session) => {
                // A holder that acquires its own lock again does not raise the lock index.
                let lock_index = meta.lock_index.saturating_add(meta.session.is_empty().into());
                Some(self.set(txn, old, Meta { lock_index, session: session.clone(), ..meta })?)
            }
            Verb::Unlock(_) => Some(self.set(txn, old, Meta { session: String::new(), ..meta })?),
            Verb::Get => old,
            Verb::GetOrEmpty => old.or_else(|| Some(self.entry(Meta::default(), 0, 0))),
            Verb::CheckIndex(_) | Verb::CheckSession(_) => old.map(Entry::without_value),
            Verb::Delete | Verb::DeleteCas(_) => {
                old.inspect(|old| delete(txn, key, &old.session));
                None
            }
            Verb::CheckNotExists | Verb::GetTree | Verb::DeleteTree => None,
        };
        Ok(Ok(entry.into_iter().collect()))
    }

    /// Checks the operation's condition against `old`, the key's current entry. Returns the
    /// failure, or `None` if the operation may proceed.
    fn failure(&self, txn: &mut Transaction<'_>, old: Option<&Entry>) -> Result<Option<Failure>> {
        let key = &self.key;
        let index = old.map_or(0, |old| old.modify_index.cast_unsigned());
        let holder = old.map_or("", |old| &old.session);
        let text = match &self.verb {
            Verb::Cas(wanted) if *wanted != index => {
                format!("failed to set key {key:?}, index is stale")
            }
            Verb::DeleteCas(wanted) if old.is_some() && *wanted != index => {
                format!("failed to delete key {key:?}, index is stale")
            }
            Verb::Lock(session) | Verb::Unlock(session) if session.is_empty() => {
                return Ok(Some(Failure::Session("missing session".to_owned())));
            }
            Verb::Lock(_) if is_delayed(txn, key)? => {
                format!("failed to lock key {key:?} due to lock delay")
            }
            Verb::Lock(session) if sessions::live(txn, session)?.is_none() => {
                return Ok(Some(Failure::Session(format!("invalid session {session:?}"))));
            }
            Verb::Lock(session) if !holder.is_empty() && holder != session => {
                format!("failed to lock key {key:?}, lock is already held")
            }
            Verb::Unlock(session) if holder != session => format!(
                "failed to unlock key {key:?}, lock isn't held, or is held by another session"
            ),
            Verb::Get if old.is_none() => format!("key {key:?} doesn't exist"),
            Verb::CheckIndex(_) if old.is_none() => {
                format!("failed to check index, key {key:?} doesn't exist")
            }
            Verb::CheckIndex(wanted) if *wanted != index => {
                format!(
                    "failed index check for key {key:?}, current modify index {index} != {wanted}"
                )
            }
            Verb::CheckSession(_) if old.is_none() => {
                format!("failed to check session, key {key:?} doesn't exist")
            }
            Verb::CheckSession(wanted) if wanted != holder => {
                format!(
                    "failed session check for key {key:?}, current session {holder:?} != {wanted:?}"
                )
            }
            Verb::CheckNotExists if old.is_some() => format!("key {key:?} exists"),
            _ => return Ok(None),
        };
        Ok(Some(Failure::Condition(text)))
    }

    /// Gives the key the operation's value and `meta`, and updates the list of keys that each
    /// session holds. Returns the new entry without its value.
    fn set(&self, txn: &mut Transaction<'_>, old: Option<Entry>, meta: Meta) -> Result<Entry> {
        let key = &self.key;
        let path = format!("{KV}{}", self.key);
        let before = old.as_ref().map(Entry::meta).unwrap_or_default();
        if let Some(old) = old.clone().filter(|old| old.value == self.value && before == meta) {
            // Skipping the write is correct only if the value stays the same until the commit. The
            // caller may only have peeked at the key, so record a full read.
            txn.get(&path)?;
            return Ok(old.without_value());
        }
        txn.put(&path, self.value.clone());
        // A client of etcd may have deleted the value and left the `meta/` record behind. A new key
        // must not inherit the flags and the lock in that record.
        if before != meta || old.is_none() && txn.get(&format!("{META}{key}"))?.is_some() {
            put_meta(txn, key, &meta);
        }
        if before.session != meta.session {
            match meta.session.is_empty() {
                true => txn.delete(&(paths::held_by(&before.session) + key)),
                false => txn.put(&(paths::held_by(&meta.session) + key), ""),
            }
        }
        // A key that the same transaction has deleted keeps its create revision in the store.
        let create_index = match old {
            Some(old) => old.create_index,
            None => txn.peek(&path)?.map_or(UNCOMMITTED, |row| row.create_index),
        };
        Ok(self.entry(meta, create_index, UNCOMMITTED))
    }

    /// Returns an entry for the operation's key, with an empty value.
    fn entry(&self, meta: Meta, create_index: i64, modify_index: i64) -> Entry {
        let Meta { flags, lock_index, session } = meta;
        let key = self.key.clone();
        Entry { lock_index, key, flags, value: Bytes::new(), session, create_index, modify_index }
    }
}

pub(crate) fn get(txn: &mut Transaction<'_>, key: &str) -> Result<Option<Entry>> {
    let path = format!("{KV}{key}");
    txn.require(Right::Read, &path)?;
    let row = txn.get(&path)?;
    with_meta(txn, key, row)
}

/// Returns the entries whose keys begin with `prefix`, except those that the user may not read.
pub(crate) fn list(txn: &mut Transaction<'_>, prefix: &str) -> Result<Vec<Entry>> {
    let metas = txn.records::<Meta>(&format!("{META}{prefix}"))?;
    let mut metas: BTreeMap<_, _> =
        metas.into_iter().map(|meta| (meta.path_after(META), meta.value)).collect();
    let rows = txn.list(&format!("{KV}{prefix}"))?;
    let entry = |(key, row): (String, Row)| {
        let meta = metas.remove(&key).unwrap_or_default();
        Entry::new(key, row, meta)
    };
    Ok(readable(txn, rows)?.into_iter().map(entry).collect())
}

/// Returns the keys that begin with `prefix`, except those that the user may not read.
pub(crate) fn keys(txn: &mut Transaction<'_>, prefix: &str) -> Result<Vec<String>> {
    let rows = txn.list_keys(&format!("{KV}{prefix}"))?;
    Ok(readable(txn, rows)?.into_iter().map(|(key, _)| key).collect())
}

/// Keeps the rows that the user may read, and pairs each with its key as Consul's clients name it.
fn readable(txn: &Transaction<'_>, rows: Vec<Row>) -> Result<Vec<(String, Row)>> {
    let mut readable = Vec::with_capacity(rows.len());
    for row in rows {
        if txn.may(Right::Read, &row.path_after(""))? {
            readable.push((row.path_after(KV), row));
        }
    }
    Ok(readable)
}

/// Reads the flags and the lock of `key`, and combines them with its value in `row`.
fn with_meta(txn: &mut Transaction<'_>, key: &str, row: Option<Row>) -> Result<Option<Entry>> {
    let Some(row) = row else { return Ok(None) };
    let meta = txn.record::<Meta>(&format!("{META}{key}"))?;
    Ok(Some(Entry::new(key.to_owned(), row, meta.map(|meta| meta.value).unwrap_or_default())))
}

/// Stores a key's flags and lock, or deletes their record if all its fields are empty.
fn put_meta(txn: &mut Transaction<'_>, key: &str, meta: &Meta) {
    let path = format!("{META}{key}");
    if *meta == Meta::default() { txn.delete(&path) } else { txn.put_record(&path, meta) }
}

/// Deletes a key. `holder` is the session that has locked the key, or empty. Locks are advisory, so
/// a lock does not prevent the deletion.
fn delete(txn: &mut Transaction<'_>, key: &str, holder: &str) {
    txn.delete(&format!("{KV}{key}"));
    txn.delete(&format!("{META}{key}"));
    if !holder.is_empty() {
        txn.delete(&(paths::held_by(holder) + key));
    }
}

/// Deletes all keys that begin with `prefix`, with their flags and locks.
fn delete_tree(txn: &mut Transaction<'_>, prefix: &str) -> Result<()> {
    // The list is only peeked at, so that concurrent writes below the prefix cause no conflict. A
    // key that is locked meanwhile stays in its session's `held/` list. That is harmless, because
    // `revoke_lock` checks who holds a key.
    for row in txn.peek_list(&format!("{META}{prefix}"))? {
        if let Some(meta) = txn.parse::<Meta>(&row)?.filter(|meta| !meta.session.is_empty()) {
            txn.delete(&(paths::held_by(&meta.session) + &meta.path_after(META)));
        }
    }
    txn.delete_all(&format!("{KV}{prefix}"));
    txn.delete_all(&format!("{META}{prefix}"));
    Ok(())
}

/// Releases or deletes a key that an ending session holds, and starts the key's lock-delay.
///
/// The session's client may not know yet that it has lost the lock, so no session can lock the key
/// for `delay`. Does nothing if `session` no longer holds the key.
pub(super) fn revoke_lock(
    txn: &mut Transaction<'_>,
    key: &str,
    session: &str,
    behavior: Behavior,
    delay: Duration,
) -> Result<()> {
    let meta = txn.record::<Meta>(&format!("{META}{key}"))?;
    let Some(meta) = meta.filter(|meta| meta.session == session) else { return Ok(()) };
    match behavior {
        Behavior::Delete => delete(txn, key, session),
        Behavior::Release => {
            put_meta(txn, key, &Meta { session: String::new(), ..meta.value });
            txn.touch(&format!("{KV}{key}"))?;
        }
    }
    if !delay.is_zero() {
        let delay_ms = delay.as_nanos().div_ceil(1_000_000) as u64;
        txn.put_record(&format!("{DELAYS}{key}"), &delay_ms);
    }
    Ok(())
}

/// How long a lock-delay may still last. Its record holds its length in milliseconds.
pub(crate) fn rest_of_delay(txn: &Transaction<'_>, delay_ms: &Stored<u64>) -> Result<Duration> {
    let length = Duration::from_millis(delay_ms.value).min(AGE_MAX);
    Ok(length.saturating_sub(txn.age_of(delay_ms.modify_index)?))
}

/// Whether a lock-delay still prevents locking `key`.
fn is_delayed(txn: &mut Transaction<'_>, key: &str) -> Result<bool> {
    let Some(delay_ms) = txn.record::<u64>(&format!("{DELAYS}{key}"))? else { return Ok(false) };
    match rest_of_delay(txn, &delay_ms)? {
        Duration::ZERO => Ok(false),
        // The delay may really be over. Many clients ask for one of a millisecond, and would wait
        // for seconds after a refusal.
        pause if pause <= AGE_PRECISION => Err(Error::Needs(Need::Ages { pause })),
        _ => Ok(true),
    }
}

/// Deletes the record of a key's lock-delay, if the delay is over.
pub(crate) fn forget_delay(txn: &mut Transaction<'_>, key: &str) -> Result<()> {
    if !is_delayed(txn, key)? {
        txn.delete(&format!("{DELAYS}{key}"));
    }
    Ok(())
}
