//! The table of leases, and the index from a lease to its keys.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::LeaseChange;
use super::changefeed::LeaseChangefeed;
use crate::data::lease::{LEASE_BYTES, Lease, LeaseUid};

pub(crate) type LeaseKeys = BTreeSet<Bytes>;

#[derive(Default)]
pub(crate) struct Leases {
    by_id: BTreeMap<i64, Held>,
    changefeed: LeaseChangefeed,
}

struct Held {
    lease: Lease,
    keys: LeaseKeys,
}

impl Leases {
    /// The leases of a stored state. The caller attaches their keys.
    pub(crate) fn restored(leases: &[Lease]) -> Leases {
        let held = |lease: &Lease| Held { lease: *lease, keys: LeaseKeys::new() };
        let mut by_id = BTreeMap::new();
        by_id.extend(leases.iter().map(|lease| (lease.uid.id, held(lease))));
        Leases { by_id, changefeed: LeaseChangefeed::Idle }
    }

    pub(crate) fn get(&self, id: i64) -> Option<Lease> {
        self.by_id.get(&id).map(|held| held.lease)
    }

    pub(crate) fn keys(&self, id: i64) -> Option<&LeaseKeys> {
        self.by_id.get(&id).map(|held| &held.keys)
    }

    pub(crate) fn all_keys(&self) -> impl Iterator<Item = &LeaseKeys> {
        self.by_id.values().map(|held| &held.keys).filter(|keys| !keys.is_empty())
    }

    pub(crate) fn contains(&self, id: i64) -> bool {
        self.by_id.contains_key(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Lease> {
        self.by_id.values().map(|held| held.lease)
    }

    /// The leases with this ID or a higher one.
    pub(crate) fn iter_from(&self, id: i64) -> impl Iterator<Item = Lease> {
        self.by_id.range(id..).map(|(_, held)| held.lease)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// The bytes that the leases count towards the quota.
    pub(crate) fn bytes(&self) -> u64 {
        self.by_id.len() as u64 * LEASE_BYTES
    }

    pub(super) fn changefeed(&mut self) -> &mut LeaseChangefeed {
        &mut self.changefeed
    }

    /// Moves a key from one lease to another. Lease 0 stands for none.
    pub(crate) fn move_key(&mut self, key: &[u8], from: i64, to: i64) {
        self.detach(key, from);
        if to != 0 {
            assert!(self.attach(Bytes::copy_from_slice(key), to), "lease invariant 1");
        }
    }

    /// Attaches a key to a lease. Returns whether the lease exists.
    pub(crate) fn attach(&mut self, key: Bytes, id: i64) -> bool {
        let held = self.by_id.get_mut(&id);
        held.map(|held| held.keys.insert(key)).is_some()
    }

    /// Detaches a key from its lease. The lease may be gone, because an ending lease is removed
    /// before its keys.
    pub(crate) fn detach(&mut self, key: &[u8], id: i64) {
        if id != 0
            && let Some(held) = self.by_id.get_mut(&id)
        {
            assert!(held.keys.remove(key), "lease invariant 1");
        }
    }

    /// Adds a lease. Returns `false` if its ID is in use.
    pub(crate) fn add(&mut self, lease: Lease) -> bool {
        if self.contains(lease.uid.id) {
            return false;
        }
        self.by_id.insert(lease.uid.id, Held { lease, keys: LeaseKeys::new() });
        self.changefeed.record(LeaseChange::Updated(lease));
        true
    }

    /// Adds a lease, or replaces the one with its ID and keeps the keys.
    pub(crate) fn set(&mut self, lease: Lease) {
        let new = Held { lease, keys: LeaseKeys::new() };
        self.by_id.entry(lease.uid.id).or_insert(new).lease = lease;
        self.changefeed.record(LeaseChange::Updated(lease));
    }

    /// Removes a lease and returns its keys. `None` if it has ended, even if its ID was granted
    /// again.
    pub(crate) fn remove(&mut self, uid: LeaseUid) -> Option<LeaseKeys> {
        let held = self.by_id.get(&uid.id);
        let known = held.is_some_and(|held| held.lease.uid == uid);
        if !known {
            return None;
        }
        let held = self.by_id.remove(&uid.id)?;
        self.changefeed.record(LeaseChange::Removed(held.lease));
        Some(held.keys)
    }

    /// Sets the remaining seconds. Returns the lease if this changes it.
    pub(crate) fn set_remaining(&mut self, uid: LeaseUid, remaining: i64) -> Option<Lease> {
        let held = self.by_id.get_mut(&uid.id).filter(|held| held.lease.uid == uid)?;
        let remaining = remaining.clamp(1, held.lease.ttl); // lease invariant 2
        if remaining == held.lease.remaining {
            return None;
        }
        held.lease.remaining = remaining;
        let lease = held.lease;
        self.changefeed.record(LeaseChange::Updated(lease));
        Some(lease)
    }
}
