//! Quotas for prefixes: their limits, their usage, and the commands that set them
//! (`docs/adr/056-quotas-for-prefixes.md`). `store/quotas.rs` enforces them.
//!
//! Members remove compacted rows at different times, so the size of their files cannot decide about
//! a command. Usage is counted as commands are applied instead, and is part of the state.
//!
//! Invariants:
//! 1. The quotas are sorted by prefix. Each names the longest other prefix with which it begins.
//! 2. Usage follows from the sequence of [`QuotaChange`]s alone. Two writes of one revision have
//!    the same effect as their sum.

use bytes::{BufMut, Bytes, BytesMut};

use super::command::{COMMAND_VERSION, DecodeError, Reader, field, signed, unsigned};

/// The most quotas. Each commit of the store writes them all.
pub const QUOTAS_MAX: usize = 4096;

/// The longest prefix of a quota, in bytes.
pub const QUOTA_PREFIX_BYTES_MAX: usize = 256;

/// What a version or a deletion counts in addition to its key and value: about the rest of its row.
pub const VERSION_OVERHEAD_BYTES: u64 = 48;

/// The most periods into which a quota's history is divided. A compaction frees whole periods, so
/// about two of them may stay counted until the next one.
const PERIODS_MAX: usize = 16;

// The first byte of each encoded command.
pub(super) const TAG_SET_QUOTA: u8 = 12;
pub(super) const TAG_DELETE_QUOTA: u8 = 13;

/// A change of the quotas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QuotaCommand {
    /// Creates a prefix's quota, or replaces its limits.
    Set(Bytes, QuotaLimits),
    /// Removes a prefix's quota.
    Delete(Bytes),
}

/// The limits of a prefix. 0 means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QuotaLimits {
    /// The most bytes, including the history.
    pub bytes: u64,
    /// The most keys that exist.
    pub keys: u64,
}

/// A prefix with its limits and its usage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PrefixQuota {
    /// The bytes with which its keys begin.
    pub prefix: Bytes,
    /// Its limits.
    pub limits: QuotaLimits,
    /// False after an import, until the store has counted the prefix's keys.
    pub(crate) is_counted: bool,
    keys: u64,
    /// The bytes of the newest versions of those keys.
    live_bytes: u64,
    /// The bytes of superseded versions and of deletions, the oldest first.
    history: Vec<Period>,
    history_bytes: u64,
}

/// History that a compaction at `last_revision` removes completely.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Period {
    last_revision: i64,
    bytes: u64,
}

/// How the changes of one revision alter a prefix's usage.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Written {
    pub(crate) keys: i64,
    pub(crate) live_bytes: i64,
    pub(crate) history_bytes: u64,
}

/// One step of the quotas. The store and its copy in the engine take the same steps.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum QuotaChange {
    Set(Box<PrefixQuota>),
    /// The quota at this place is removed.
    Deleted(u32),
    /// A revision has changed keys whose innermost quota is at this place.
    Written(u32, i64, Written),
    /// The history is compacted up to this revision.
    Compacted(i64),
}

/// All quotas of a store.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Quotas {
    sorted: Vec<PrefixQuota>,
    /// For each quota, the place of the next one around it (invariant 1).
    parents: Vec<Option<u32>>,
}

impl PrefixQuota {
    /// A quota whose usage is not known yet.
    pub(crate) fn new(prefix: Bytes, limits: QuotaLimits) -> PrefixQuota {
        PrefixQuota {
            prefix,
            limits,
            is_counted: false,
            keys: 0,
            live_bytes: 0,
            history: Vec::new(),
            history_bytes: 0,
        }
    }

    /// The number of keys that exist.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// The bytes that count towards the limit, including the history.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.live_bytes + self.history_bytes
    }

    /// The part of [`PrefixQuota::bytes`] that a compaction can free.
    #[must_use]
    pub fn history_bytes(&self) -> u64 {
        self.history_bytes
    }

    /// Names the quota in [`KvError::PrefixFull`](crate::KvError::PrefixFull).
    #[must_use]
    pub fn id(&self) -> u32 {
        crc32c::crc32c(&self.prefix)
    }

    pub(crate) fn count(&mut self, revision: i64, written: Written) {
        self.keys = self.keys.strict_add_signed(written.keys);
        self.live_bytes = self.live_bytes.strict_add_signed(written.live_bytes);
        if written.history_bytes == 0 {
            return;
        }

        // A period ends between two revisions (invariant 2), once it has its share of the history.
        let share = self.history_bytes / (PERIODS_MAX as u64 / 2);
        match self.history.last_mut() {
            Some(last) if last.last_revision == revision || last.bytes < share => {
                *last =
                    Period { last_revision: revision, bytes: last.bytes + written.history_bytes };
            }
            _ => {
                self.join_smallest_periods();
                self.history.push(Period { last_revision: revision, bytes: written.history_bytes });
            }
        }
        self.history_bytes += written.history_bytes;
    }

    /// Makes room for another period.
    fn join_smallest_periods(&mut self) {
        if self.history.len() < PERIODS_MAX {
            return;
        }
        let joined_bytes = |at: &usize| self.history[*at].bytes + self.history[at + 1].bytes;
        let at = (0..self.history.len() - 1).min_by_key(joined_bytes).expect("there are several");
        let earlier = self.history.remove(at);
        self.history[at].bytes += earlier.bytes;
    }

    fn compact(&mut self, revision: i64) {
        self.history.retain(|period| period.last_revision > revision);
        self.history_bytes = self.history.iter().map(|period| period.bytes).sum();
    }
}

impl Written {
    /// A put, in place of a value of `old_bytes` if the key existed.
    pub(crate) fn put(key: &[u8], value_bytes: usize, old_bytes: Option<usize>) -> Written {
        let superseded = old_bytes.map_or(0, |old_bytes| version_bytes(key, old_bytes));
        Written {
            keys: old_bytes.is_none().into(),
            live_bytes: version_bytes(key, value_bytes).cast_signed() - superseded.cast_signed(),
            history_bytes: superseded,
        }
    }

    /// The deletion of a key with a value of `old_bytes`.
    pub(crate) fn deletion(key: &[u8], old_bytes: usize) -> Written {
        let superseded = version_bytes(key, old_bytes);
        let history_bytes = superseded + version_bytes(key, 0);
        Written { keys: -1, live_bytes: -superseded.cast_signed(), history_bytes }
    }

    pub(crate) fn add(&mut self, other: Written) {
        self.keys += other.keys;
        self.live_bytes += other.live_bytes;
        self.history_bytes += other.history_bytes;
    }
}

/// What one version of a key counts.
pub(crate) fn version_bytes(key: &[u8], value_bytes: usize) -> u64 {
    VERSION_OVERHEAD_BYTES + (key.len() + value_bytes) as u64
}

impl Quotas {
    /// Sorts the quotas, and drops those that repeat a prefix.
    pub(crate) fn of(mut sorted: Vec<PrefixQuota>) -> Quotas {
        sorted.sort_by(|left, right| left.prefix.cmp(&right.prefix));
        sorted.dedup_by(|later, earlier| later.prefix == earlier.prefix);
        let mut quotas = Quotas { sorted, parents: Vec::new() };
        quotas.find_parents();
        quotas
    }

    pub(crate) fn all(&self) -> &[PrefixQuota] {
        &self.sorted
    }

    pub(crate) fn get(&self, place: u32) -> &PrefixQuota {
        &self.sorted[place as usize]
    }

    /// The place of this prefix's quota, or else where it would be inserted.
    pub(crate) fn place_of(&self, prefix: &[u8]) -> Result<usize, usize> {
        self.sorted.binary_search_by(|quota| quota.prefix[..].cmp(prefix))
    }

    /// The place of the longest prefix of `key`. `hint` remembers where the last search ended,
    /// because a key is looked up for its check and again for its write.
    pub(crate) fn innermost(&self, key: &[u8], hint: &mut usize) -> Option<u32> {
        let is_passed = |at: usize| self.sorted.get(at).is_some_and(|one| one.prefix[..] <= *key);
        if !is_passed(*hint) || is_passed(*hint + 1) {
            *hint = self.sorted.partition_point(|quota| quota.prefix[..] <= *key).checked_sub(1)?;
        }
        self.around(*hint as u32).find(|place| key.starts_with(&self.get(*place).prefix))
    }

    /// This place, and those of all shorter prefixes of its prefix.
    pub(crate) fn around(&self, place: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(Some(place), |place| self.parents[*place as usize])
    }

    pub(crate) fn apply(&mut self, change: &QuotaChange) {
        match change {
            QuotaChange::Set(quota) => {
                match self.place_of(&quota.prefix) {
                    Ok(place) => self.sorted[place] = (**quota).clone(),
                    Err(place) => self.sorted.insert(place, (**quota).clone()),
                }
                self.find_parents();
            }
            QuotaChange::Deleted(place) => {
                self.sorted.remove(*place as usize);
                self.find_parents();
            }
            QuotaChange::Written(innermost, revision, written) => {
                let mut next = Some(*innermost);
                while let Some(place) = next {
                    self.sorted[place as usize].count(*revision, *written);
                    next = self.parents[place as usize];
                }
            }
            QuotaChange::Compacted(revision) => {
                self.sorted.iter_mut().for_each(|quota| quota.compact(*revision));
            }
        }
    }

    fn find_parents(&mut self) {
        self.parents.clear();
        for (place, quota) in (0u32..).zip(&self.sorted) {
            let is_parent = |other: &u32| quota.prefix.starts_with(&self.get(*other).prefix);
            let parent =
                place.checked_sub(1).and_then(|before| self.around(before).find(is_parent));
            self.parents.push(parent);
        }
    }

    /// The form in the engine and in snapshots. It is empty if there are no quotas.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut buffer = BytesMut::new();
        for quota in &self.sorted {
            encode_definition(&mut buffer, &quota.prefix, quota.limits);
            buffer.put_u8(quota.is_counted.into());
            unsigned(&mut buffer, quota.keys);
            unsigned(&mut buffer, quota.live_bytes);
            unsigned(&mut buffer, quota.history.len() as u64);
            for period in &quota.history {
                signed(&mut buffer, period.last_revision);
                unsigned(&mut buffer, period.bytes);
            }
        }
        buffer.into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Quotas, DecodeError> {
        let mut reader = Reader::new(bytes, COMMAND_VERSION, Bytes::copy_from_slice)?;
        let mut quotas = Vec::new();
        while reader.remaining() > 0 {
            let mut quota = PrefixQuota::new(reader.field()?, decode_limits(&mut reader)?);
            quota.is_counted = reader.bits(1)? != 0;
            quota.keys = reader.unsigned()?;
            quota.live_bytes = reader.unsigned()?;
            for _ in 0..reader.count()? {
                let period = Period { last_revision: reader.signed()?, bytes: reader.unsigned()? };
                let sum = quota.history_bytes.checked_add(period.bytes);
                quota.history_bytes = sum.ok_or(DecodeError::Number)?;
                quota.history.push(period);
            }
            quotas.push(quota);
        }
        Ok(Quotas::of(quotas))
    }
}

impl QuotaCommand {
    pub(super) fn encode_into(&self, buffer: &mut BytesMut) {
        match self {
            QuotaCommand::Set(prefix, limits) => {
                buffer.put_u8(TAG_SET_QUOTA);
                encode_definition(buffer, prefix, *limits);
            }
            QuotaCommand::Delete(prefix) => {
                buffer.put_u8(TAG_DELETE_QUOTA);
                field(buffer, prefix);
            }
        }
    }
}

fn encode_definition(buffer: &mut BytesMut, prefix: &[u8], limits: QuotaLimits) {
    field(buffer, prefix);
    unsigned(buffer, limits.bytes);
    unsigned(buffer, limits.keys);
}

pub(super) fn decode_limits<'a>(
    reader: &mut Reader<'a, impl Fn(&'a [u8]) -> Bytes>,
) -> Result<QuotaLimits, DecodeError> {
    Ok(QuotaLimits { bytes: reader.unsigned()?, keys: reader.unsigned()? })
}
