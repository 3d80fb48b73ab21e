//! The content of etcd's buckets, in the file's order.

use jangada_kv::{Alarm, AlarmKind, EngineError, Lease, PrefixQuota};
use jangada_ops::membership::Member;
use prost::Message;
use serde_json::{Value, json};

use super::{Exported, auth};
use crate::proto::etcdserverpb as pb;
use crate::proto::jangadapb::QuotaLimits;

/// The bucket with all versions of all keys, by revision.
pub const KEY: &[u8] = b"key";
/// The bucket with the applied index, compactions and the schema's version.
pub const META: &[u8] = b"meta";
/// The bucket of leases.
pub const LEASE: &[u8] = b"lease";
/// The bucket that says whether authentication is enabled, and its revision.
pub const AUTH: &[u8] = b"auth";
/// The bucket of roles.
pub const ROLES: &[u8] = b"authRoles";
/// The bucket of users.
pub const USERS: &[u8] = b"authUsers";
/// The bucket of quotas, by prefix. It exists only if there are any, and etcd ignores it.
pub const QUOTAS: &[u8] = b"jangadaQuotas";

/// The key in [`META`] for the revision of the last requested compaction.
pub const SCHEDULED: &[u8] = b"scheduledCompactRev";
/// The key in [`META`] for the revision of the last finished compaction.
pub const FINISHED: &[u8] = b"finishedCompactRev";
/// The key in [`META`] for the applied index.
pub const CONSISTENT_INDEX: &[u8] = b"consistent_index";
/// The key in [`META`] for what a cluster with scheduled backups remembers of them. etcd ignores
/// it.
pub const LINEAGE: &[u8] = b"jangadaLineage";
/// The key in [`META`] for the key hash of such a cluster's store.
pub(super) const KEY_HASH: &[u8] = b"jangadaKeyHash";
const TERM: &[u8] = b"term";
const CONF_STATE: &[u8] = b"confState";
/// The key in [`META`] for the version of the schema.
pub const STORAGE_VERSION: &[u8] = b"storageVersion";

/// The schema version that is written. It is the oldest that has a version, because etcd rejects a
/// schema that is newer than itself.
const SCHEMA: &[u8] = b"3.6.0";

/// Receives buckets and their entries, both in order.
pub(crate) trait Buckets<E> {
    fn bucket(&mut self, name: &[u8]) -> Result<(), E>;
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), E>;
}

impl<E> Buckets<E> for crate::bolt::Content<'_, E> {
    fn bucket(&mut self, name: &[u8]) -> Result<(), E> {
        crate::bolt::Content::bucket(self, name)
    }

    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), E> {
        crate::bolt::Content::put(self, key, value)
    }
}

/// etcd's lease message.
#[derive(Clone, PartialEq, Message)]
pub struct LeaseRow {
    /// The ID.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted TTL, in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// The remaining TTL in seconds; 0 for the whole TTL.
    #[prost(int64, tag = "3")]
    pub remaining: i64,
}

/// Which of the two passes over the content is running (see `crate::bolt::plan`).
#[derive(Clone, Copy)]
pub(crate) enum Pass {
    /// Only the lengths of the rows matter.
    Plan,
    /// The rows are read in full.
    Write,
}

/// Passes all buckets and their entries to `out`.
pub(crate) fn fill<E: From<EngineError>>(
    exported: &Exported,
    pass: Pass,
    out: &mut dyn Buckets<E>,
) -> Result<(), E> {
    let Exported { state, term, members, removed } = exported;
    out.bucket(b"alarm")?;
    for alarm in alarms(state.alarms()) {
        out.put(&alarm, &[])?;
    }
    let users = state.auth();
    let of_auth =
        [(AUTH, auth::settings(users)), (ROLES, auth::roles(users)), (USERS, auth::users(users))];
    for (name, entries) in of_auth {
        out.bucket(name)?;
        entries.iter().try_for_each(|(key, value)| out.put(key, value))?;
    }
    out.bucket(b"cluster")?;
    if !state.quotas().is_empty() {
        out.bucket(QUOTAS)?;
        quotas(state.quotas()).iter().try_for_each(|(prefix, limits)| out.put(prefix, limits))?;
    }
    out.bucket(KEY)?;
    let mut last = 0;
    let mut put = |row_key: &[u8], message: &[u8]| {
        last = revision_of(row_key).unwrap_or_default();
        out.put(row_key, message)
    };
    match pass {
        Pass::Plan => state.row_lengths(&mut put)?,
        Pass::Write => state.rows(&mut put)?,
    }
    out.bucket(LEASE)?;
    for (key, lease) in leases(state.leases()) {
        out.put(&key, &lease)?;
    }
    out.bucket(b"members")?;
    for (name, json) in member_entries(members) {
        out.put(&name, json.as_bytes())?;
    }
    out.bucket(b"members_removed")?;
    let mut gone: Vec<_> = removed.iter().map(|id| name_of(*id)).collect();
    gone.sort_unstable();
    for name in gone {
        out.put(&name, b"removed")?;
    }
    out.bucket(META)?;
    out.put(CONF_STATE, conf_state(members).to_string().as_bytes())?;
    out.put(CONSISTENT_INDEX, &state.applied().to_be_bytes())?;
    if let Some((revision, finished)) = state.compaction() {
        // Without a finished compaction after the last row, etcd before 3.5.16 takes the last row's
        // revision for the current one.
        if finished || last < revision {
            out.put(FINISHED, &revision_bytes(revision))?;
        }
    }
    if !state.lineage().is_empty() {
        out.put(KEY_HASH, &state.key_hash().to_be_bytes())?;
        out.put(LINEAGE, state.lineage())?;
    }
    if let Some((revision, _)) = state.compaction() {
        out.put(SCHEDULED, &revision_bytes(revision))?;
    }
    out.put(STORAGE_VERSION, SCHEMA)?;
    out.put(TERM, &term.to_be_bytes())
}

/// The CRC-32C of all buckets' names and entries. Like etcd's `Hash`, it skips the entries that
/// differ between members.
pub(crate) fn hash(exported: &Exported) -> Result<u32, EngineError> {
    struct Hasher {
        hash: u32,
        in_meta: bool,
    }
    impl Buckets<EngineError> for Hasher {
        fn bucket(&mut self, name: &[u8]) -> Result<(), EngineError> {
            self.in_meta = name == META;
            self.hash = crc32c::crc32c_append(self.hash, name);
            Ok(())
        }

        fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
            if !self.in_meta || ![CONSISTENT_INDEX, STORAGE_VERSION, TERM, LINEAGE].contains(&key) {
                self.hash = crc32c::crc32c_append(self.hash, key);
                self.hash = crc32c::crc32c_append(self.hash, value);
            }
            Ok(())
        }
    }
    let mut hasher = Hasher { hash: 0, in_meta: false };
    fill(exported, Pass::Write, &mut hasher)?;
    Ok(hasher.hash)
}

/// The entries of the bucket `members`. Their keys are IDs without leading zeros, so their order is
/// not numeric.
fn member_entries(members: &[Member]) -> Vec<(Vec<u8>, String)> {
    let entry = |member: &Member| (name_of(member.id), member_json(member).to_string());
    let mut entries: Vec<_> = members.iter().map(entry).collect();
    entries.sort_unstable();
    entries
}

/// The keys of the bucket `alarm`, which are encoded messages. The values are empty.
fn alarms(alarms: &[Alarm]) -> Vec<Vec<u8>> {
    let message = |alarm: &Alarm| {
        let kind = match alarm.kind {
            AlarmKind::NoSpace => pb::AlarmType::Nospace,
            AlarmKind::Corrupt => pb::AlarmType::Corrupt,
            AlarmKind::Standby => unreachable!("a standby's mark is not listed"),
        };
        pb::AlarmMember { member_id: alarm.member, alarm: kind.into() }.encode_to_vec()
    };
    let mut keys: Vec<Vec<u8>> = alarms.iter().map(message).collect();
    keys.sort_unstable();
    keys
}

/// The entries of the bucket `lease`. IDs are signed, and sorted by their encoding.
pub(super) fn leases(leases: &[Lease]) -> Vec<([u8; 8], Vec<u8>)> {
    let entry = |lease: &Lease| {
        let Lease { uid, ttl, remaining } = *lease;
        // As in etcd, 0 means the full TTL.
        let remaining = if remaining == ttl { 0 } else { remaining };
        (uid.id.to_be_bytes(), LeaseRow { id: uid.id, ttl, remaining }.encode_to_vec())
    };
    let mut entries: Vec<_> = leases.iter().map(entry).collect();
    entries.sort_unstable();
    entries
}

/// The entries of the bucket [`QUOTAS`]. They lack the usage, which a restore counts again.
pub(super) fn quotas(quotas: &[PrefixQuota]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let entry = |quota: &PrefixQuota| {
        let limits = QuotaLimits { bytes: quota.limits.bytes, keys: quota.limits.keys };
        (quota.prefix.to_vec(), limits.encode_to_vec())
    };
    quotas.iter().map(entry).collect()
}

fn name_of(id: u64) -> Vec<u8> {
    format!("{id:x}").into_bytes()
}

fn member_json(member: &Member) -> Value {
    let mut value = json!({"id": member.id, "peerURLs": member.peer_urls});
    if member.is_learner {
        value["isLearner"] = json!(true);
    }
    if !member.name.is_empty() {
        value["name"] = json!(member.name);
    }
    if !member.client_urls.is_empty() {
        value["clientURLs"] = json!(member.client_urls);
    }
    value
}

/// The configuration as etcd's `raftpb.ConfState` in JSON.
fn conf_state(members: &[Member]) -> Value {
    let ids = |learners: bool| -> Vec<u64> {
        let of = members.iter().filter(|member| member.is_learner == learners);
        of.map(|member| member.id).collect()
    };
    let mut value = json!({"voters": ids(false), "auto_leave": false});
    let learners = ids(true);
    if !learners.is_empty() {
        value["learners"] = json!(learners);
    }
    value
}

/// A revision as `meta` stores it, which is the form of a row's key.
pub(super) fn revision_bytes(revision: i64) -> Vec<u8> {
    [revision.to_be_bytes().as_slice(), b"_", &0_u64.to_be_bytes()].concat()
}

/// The main revision in a row's key; `None` if the key is too short.
#[must_use]
pub fn revision_of(row_key: &[u8]) -> Option<i64> {
    row_key.first_chunk().map(|main| i64::from_be_bytes(*main))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_sorted_by_their_hexadecimal_key() {
        let member = |id| Member {
            id,
            name: String::new(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            is_learner: false,
            connection: jangada_ops::membership::Connection::default(),
        };
        let members = [0x0901_7aa3_bbec_8181, 0x1231_b920_f913_7579, 0xce91_44d0_f4b1_b8a7];
        let names: Vec<_> =
            member_entries(&members.map(member)).into_iter().map(|(name, _)| name).collect();
        let expected = ["1231b920f9137579", "9017aa3bbec8181", "ce9144d0f4b1b8a7"];
        assert_eq!(names, expected.map(|name| name.as_bytes().to_vec()));
    }
}
