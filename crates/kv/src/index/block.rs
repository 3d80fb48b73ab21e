//! Consecutive keys of the index, encoded for a checkpoint (`docs/internals/store-format.md`).

use bytes::{Buf, Bytes, BytesMut};

use super::hints::shared;
use super::key_index::{KeyIndex, VersionId};
use crate::data::command::{COMMAND_VERSION, DecodeError, Reader, field, signed, unsigned};
use crate::data::row::{Revision, RowView};

/// The most keys in a block. Each block becomes a chunk of the index, and fills three quarters of
/// it, so that keys added later fit without a split.
const BLOCK_KEYS: usize = 192;

/// A block ends early at this size, because the store's lock is held while it is encoded. Keys with
/// many versions would otherwise make that long.
const BLOCK_BYTES: usize = 32 << 10;

/// What a start needs to know about a block without decoding it.
#[derive(Clone, Copy, Default)]
pub(crate) struct Summary {
    /// The number of keys, including deleted ones.
    pub(crate) keys: u64,
    /// The number of keys that exist.
    pub(crate) live: u64,
    /// The number of keys that have a lease.
    pub(crate) leased: u64,
    /// The newest revision of any of the keys.
    pub(crate) changed: i64,
    /// About how much memory the keys take once they are decoded, in bytes.
    pub(crate) footprint: u64,
}

/// A block that has been split off a checkpoint. Its keys are still encoded.
pub(crate) struct Block {
    pub(crate) summary: Summary,
    pub(crate) first_key: Bytes,
    records: Bytes,
    /// Values from this length on are decoded as out of line.
    out_of_line_bytes_min: usize,
}

impl Block {
    /// Appends the versions up to `revision` of the first keys. Returns the last key that it took.
    ///
    /// A key that has changed since gets only its version IDs: a later row has its other fields.
    pub(crate) fn encode<'a>(
        records: impl Iterator<Item = &'a KeyIndex>,
        revision: i64,
        out_of_line_bytes_min: usize,
        out: &mut BytesMut,
    ) -> Option<&'a [u8]> {
        let (mut body, mut summary) = (BytesMut::with_capacity(BLOCK_BYTES), Summary::default());
        let (mut first, mut previous, mut taken) = (None, &[][..], None);
        let (mut versions, superseded) = (Vec::new(), KeyIndex::default());
        for record in records.take(BLOCK_KEYS) {
            let key = *taken.insert(record.key());
            versions.clear();
            versions.extend(
                record.version_ids().take_while(|version| version.revision.main <= revision),
            );
            let Some(&newest) = versions.last() else { continue };
            first.get_or_insert(key);
            let prefix = shared(std::mem::replace(&mut previous, key), key);
            unsigned(&mut body, prefix as u64);
            field(&mut body, &key[prefix..]);
            encode_versions(&versions, &mut body);
            let fields = if newest == record.newest() { record } else { &superseded };
            signed(&mut body, newest.revision.main - fields.create());
            signed(&mut body, fields.version());
            signed(&mut body, fields.lease());
            unsigned(&mut body, fields.value_bytes() as u64);
            let value = fields.value().filter(|value| value.len() < out_of_line_bytes_min);
            field(&mut body, value.unwrap_or_default());
            summary.keys += 1;
            summary.live += u64::from(!newest.tombstone);
            summary.leased += u64::from(fields.lease() != 0);
            summary.changed = summary.changed.max(newest.revision.main);
            summary.footprint += record.footprint();
            if body.len() >= BLOCK_BYTES {
                break;
            }
        }
        if let Some(first) = first {
            let Summary { keys, live, leased, changed, footprint } = summary;
            for number in [keys, live, leased, changed as u64, footprint] {
                unsigned(out, number);
            }
            field(out, first);
            field(out, &body);
        }
        taken
    }

    /// Takes the first block of `bytes`.
    pub(crate) fn split(
        bytes: &mut Bytes,
        out_of_line_bytes_min: usize,
    ) -> Result<Block, DecodeError> {
        let mut reader = Reader::new(bytes, COMMAND_VERSION, |field| bytes.slice_ref(field))?;
        let summary = Summary {
            keys: reader.unsigned()?,
            live: reader.unsigned()?,
            leased: reader.unsigned()?,
            changed: reader.unsigned()? as i64,
            footprint: reader.unsigned()?,
        };
        let (first_key, records) = (reader.field()?, reader.field()?);
        let taken = bytes.len() - reader.remaining();
        bytes.advance(taken);
        Ok(Block { summary, first_key, records, out_of_line_bytes_min })
    }

    /// Appends the block's keys to `records`.
    pub(crate) fn decode(&self, records: &mut Vec<KeyIndex>) -> Result<(), DecodeError> {
        let mut reader = Reader::new(&self.records, COMMAND_VERSION, |_| ())?;
        let (mut key, mut versions) = (Vec::new(), Vec::new());
        for _ in 0..self.summary.keys {
            key.truncate(reader.unsigned()? as usize);
            key.extend_from_slice(reader.slice()?);
            let mut main = 0;
            for _ in 0..reader.count()? {
                main += reader.unsigned()? as i64;
                let packed = reader.unsigned()?;
                let revision = Revision { main, sub: (packed >> 1) as u32 };
                versions.push(VersionId { revision, tombstone: packed & 1 == 1 });
            }
            let (create, version) = (main - reader.signed()?, reader.signed()?);
            let (lease, value_bytes) = (reader.signed()?, reader.unsigned()? as usize);
            let row = RowView { key: &key, create, main, version, value: reader.slice()?, lease };
            let newest = versions.pop().ok_or(DecodeError::Short)?;
            let record = KeyIndex::sized(newest, &row, value_bytes, self.out_of_line_bytes_min);
            records.push(record.after(versions.drain(..)));
        }
        reader.finish()
    }
}

/// Appends version IDs, each main revision as the difference from the previous one.
fn encode_versions(versions: &[VersionId], out: &mut BytesMut) {
    unsigned(out, versions.len() as u64);
    let mut previous = 0;
    for &VersionId { revision: Revision { main, sub }, tombstone } in versions {
        unsigned(out, (main - std::mem::replace(&mut previous, main)) as u64);
        unsigned(out, u64::from(sub) << 1 | u64::from(tombstone));
    }
}
