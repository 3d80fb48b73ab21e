//! Checks at the end of a run that all members equal the model, now and at past revisions.

use std::collections::BTreeMap;

use bytes::Bytes;
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::mvccpb::KeyValue;
use jangada_kv::auth::{Auth, Permission};
use jangada_kv::{KvError, Lease, RangeRequest, ReadHandle};
use jangada_raft::Index;
use jangada_sim::invariants::Violation;
use jangada_sim::world::World;

use super::model::{HeldLease, Model};
use super::users::{Grant, User, Users};
use crate::store::StoreApplication;

/// About how many past revisions are compared, evenly spaced since the last compaction.
const PAST_REVISIONS: i64 = 16;

/// Checks that the members' hashes agree, and that their leases, users and keys are the model's.
pub(super) fn compare_members(
    world: &World<StoreApplication>,
    model: &Model,
) -> Result<(), Violation> {
    let now = model.now();
    let oldest = now.compacted.max(1);
    let step = ((now.revision - oldest) / PAST_REVISIONS).max(1) as usize;
    let past = (oldest..=now.revision).step_by(step);
    let past: Vec<i64> = past.chain([now.revision]).collect();
    let mut first_hash = None;
    for member in world.expected_members() {
        let machine = world.machine(member).expect("all have settled, so all live");
        let reader = machine.reader().clone();
        // A member with a corrupted storage engine reports an unreadable row as an error. It must
        // not invent its contents.
        let corrupted = world.ledger().is_marked(member);
        let hash = reader.hash_kv(0);
        let unreadable = corrupted && hash == Err(KvError::Corrupt);
        let first = if unreadable { hash } else { *first_hash.get_or_insert(hash) };
        let numbers = hash.map(|hash| (hash.revision, hash.compact_revision));
        let right = hash == first && numbers == Ok((now.revision, now.compacted));
        if !right && !unreadable {
            return Err(Violation {
                invariant: "members hash to the same",
                seen: format!("{member} has {hash:?}, the first {first:?}, the model {now:?}"),
            });
        }
        let leases = reader.read().leases();
        let leases: BTreeMap<i64, HeldLease> = leases.iter().map(held).collect();
        if leases != *model.leases() {
            return Err(Violation {
                invariant: "members know the same leases",
                seen: format!("{member} has {leases:?}, not {:?}", model.leases()),
            });
        }
        let users = users_of(reader.read().auth());
        if users != without_secrets(model.users_at(now)) {
            return Err(Violation {
                invariant: "members know the same users",
                seen: format!("{member} has {users:?}, not {:?}", model.users_at(now)),
            });
        }
        for revision in past.iter().copied() {
            let expected = model.contents(now, revision);
            let found = contents(&reader, revision).map_err(ApiError::from);
            let expected = expected.map(|kvs| (now.revision, kvs));
            if expected != found && !(corrupted && found == Err(ApiError::Corrupt)) {
                return Err(Violation {
                    invariant: "members hold what the log has made of them",
                    seen: format!(
                        "at revision {revision} member {member} holds {found:?}, the model \
                         {expected:?}"
                    ),
                });
            }
        }
    }
    Ok(())
}

fn held(lease: &Lease) -> (i64, HeldLease) {
    let Lease { uid, ttl, remaining } = *lease;
    (uid.id, HeldLease { granted: Index(uid.granted), ttl, remaining })
}

/// The users without the data that members do not reveal: passwords, and how often authentication
/// was enabled.
fn without_secrets(users: &Users) -> Users {
    let mut users = Users { uses: 0, ..users.clone() };
    users.users.values_mut().for_each(|user| user.password = user.password.map(|_| ""));
    users
}

fn users_of(auth: &Auth) -> Users {
    let grant = |permission: &Permission| {
        let Permission { kind, key, range_end } = permission.clone();
        Grant { key, range_end, kind: kind as i32 }
    };
    let roles = auth.roles().iter();
    let users = auth.users().iter();
    Users {
        enabled: auth.is_enabled(),
        revision: auth.revision(),
        uses: 0,
        users: users
            .map(|(name, user)| {
                let password = (!user.no_password).then_some("");
                (name.clone(), User { roles: user.roles.clone(), password, since: user.generation })
            })
            .collect(),
        roles: roles
            .map(|(name, role)| (name.clone(), role.permissions.iter().map(grant).collect()))
            .collect(),
    }
}

/// A member's contents at a revision; 0 for the newest.
fn contents(reader: &ReadHandle, revision: i64) -> Result<(i64, Vec<KeyValue>), KvError> {
    let all = RangeRequest {
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        revision,
        ..RangeRequest::default()
    };
    let (newest, response) = reader.range(&all);
    let kvs = response?.kvs.into_iter().map(|kv| KeyValue {
        key: kv.key,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        value: kv.value,
        lease: kv.lease,
    });
    Ok((newest, kvs.collect()))
}
