//! Standby commands and their encoding (`docs/internals/store-format.md`).

use bytes::{BufMut, Bytes, BytesMut};

use super::command::{DecodeError, Reader, field, signed, unsigned};

/// A step of a migration. It has no effect in a cluster that is not a standby.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StandbyCommand {
    /// Replays the source's revisions. Skips known ones, and stops at a gap.
    Replay {
        /// The first revision.
        first: i64,
        /// The changes of consecutive revisions.
        revisions: Vec<Vec<KeyChange>>,
    },
    /// Repeats the source's compaction at this revision.
    Compact(i64),
    /// Begins the next epoch, so that commands that name an earlier one have no effect.
    Fence,
    /// Creates, changes and removes leases.
    SetLeases {
        /// The command takes effect only in this epoch.
        epoch: u64,
        /// IDs and TTLs. A TTL of 0 removes the lease, unless it has keys.
        leases: Vec<(i64, i64)>,
    },
    /// Ends the standby mode for good.
    Open {
        /// The command takes effect only in this epoch.
        epoch: u64,
        /// The command takes effect only if the store is at this revision.
        revision: i64,
    },
    /// Tells how far the source is.
    Report(SourceReport),
}

/// An observation of a standby's source. It serves only the metrics, so a store keeps the last one
/// in memory alone, and no command depends on it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SourceReport {
    /// The source's revision.
    pub revision: i64,
    /// When the source had it, in seconds since the Unix epoch by the reporter's clock.
    pub timestamp: i64,
}

/// A change within a revision of the source.
///
/// A small request can change any number of keys, or rewrite large values. A range, `PutSameValue`
/// and `Revoke` describe such a revision as briefly as its request did.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the fields are those of the requests")]
pub enum KeyChange {
    Put { key: Bytes, value: Bytes, lease: i64 },
    Delete { key: Bytes, range_end: Bytes },
    PutSameValue { key: Bytes, lease: i64 },
    Revoke { lease: i64 },
}

const TAG_REPLAY: u8 = 48;
const TAG_COMPACT: u8 = 49;
const TAG_FENCE: u8 = 50;
const TAG_SET_LEASES: u8 = 51;
const TAG_OPEN: u8 = 52;
const TAG_REPORT: u8 = 53;

pub(crate) const STANDBY_TAGS: std::ops::RangeInclusive<u8> = TAG_REPLAY..=TAG_REPORT;

const CHANGE_PUT: u8 = 1;
const CHANGE_DELETE: u8 = 2;
const CHANGE_PUT_SAME_VALUE: u8 = 3;
const CHANGE_REVOKE: u8 = 4;

impl StandbyCommand {
    #[cold]
    pub(crate) fn encode_into(&self, buffer: &mut BytesMut) {
        match self {
            StandbyCommand::Replay { first, revisions } => {
                buffer.put_u8(TAG_REPLAY);
                signed(buffer, *first);
                unsigned(buffer, revisions.len() as u64);
                for changes in revisions {
                    unsigned(buffer, changes.len() as u64);
                    changes.iter().for_each(|change| change.encode_into(buffer));
                }
            }
            StandbyCommand::Compact(revision) => {
                buffer.put_u8(TAG_COMPACT);
                signed(buffer, *revision);
            }
            StandbyCommand::Fence => buffer.put_u8(TAG_FENCE),
            StandbyCommand::SetLeases { epoch, leases } => {
                buffer.put_u8(TAG_SET_LEASES);
                unsigned(buffer, *epoch);
                unsigned(buffer, leases.len() as u64);
                for (id, ttl) in leases {
                    signed(buffer, *id);
                    signed(buffer, *ttl);
                }
            }
            StandbyCommand::Open { epoch, revision } => {
                buffer.put_u8(TAG_OPEN);
                unsigned(buffer, *epoch);
                signed(buffer, *revision);
            }
            StandbyCommand::Report(SourceReport { revision, timestamp }) => {
                buffer.put_u8(TAG_REPORT);
                signed(buffer, *revision);
                signed(buffer, *timestamp);
            }
        }
    }

    #[cold]
    pub(crate) fn decode<'a, F: Fn(&'a [u8]) -> Bytes>(
        tag: u8,
        reader: &mut Reader<'a, F>,
    ) -> Result<StandbyCommand, DecodeError> {
        Ok(match tag {
            TAG_REPLAY => StandbyCommand::Replay {
                first: reader.signed()?,
                revisions: list(reader, |reader| list(reader, KeyChange::decode))?,
            },
            TAG_COMPACT => StandbyCommand::Compact(reader.signed()?),
            TAG_FENCE => StandbyCommand::Fence,
            TAG_SET_LEASES => StandbyCommand::SetLeases {
                epoch: reader.unsigned()?,
                leases: list(reader, |reader| Ok((reader.signed()?, reader.signed()?)))?,
            },
            TAG_OPEN => {
                StandbyCommand::Open { epoch: reader.unsigned()?, revision: reader.signed()? }
            }
            TAG_REPORT => StandbyCommand::Report(SourceReport {
                revision: reader.signed()?,
                timestamp: reader.signed()?,
            }),
            other => return Err(DecodeError::Tag(other)),
        })
    }
}

impl KeyChange {
    pub(crate) fn key(&self) -> Option<&Bytes> {
        match self {
            KeyChange::Put { key, .. }
            | KeyChange::Delete { key, .. }
            | KeyChange::PutSameValue { key, .. } => Some(key),
            KeyChange::Revoke { .. } => None,
        }
    }

    fn encode_into(&self, buffer: &mut BytesMut) {
        match self {
            KeyChange::Put { key, value, lease } => {
                buffer.put_u8(CHANGE_PUT);
                field(buffer, key);
                field(buffer, value);
                signed(buffer, *lease);
            }
            KeyChange::Delete { key, range_end } => {
                buffer.put_u8(CHANGE_DELETE);
                field(buffer, key);
                field(buffer, range_end);
            }
            KeyChange::PutSameValue { key, lease } => {
                buffer.put_u8(CHANGE_PUT_SAME_VALUE);
                field(buffer, key);
                signed(buffer, *lease);
            }
            KeyChange::Revoke { lease } => {
                buffer.put_u8(CHANGE_REVOKE);
                signed(buffer, *lease);
            }
        }
    }

    fn decode<'a, F: Fn(&'a [u8]) -> Bytes>(
        reader: &mut Reader<'a, F>,
    ) -> Result<KeyChange, DecodeError> {
        Ok(match reader.byte()? {
            CHANGE_PUT => KeyChange::Put {
                key: reader.field()?,
                value: reader.field()?,
                lease: reader.signed()?,
            },
            CHANGE_DELETE => KeyChange::Delete { key: reader.field()?, range_end: reader.field()? },
            CHANGE_PUT_SAME_VALUE => {
                KeyChange::PutSameValue { key: reader.field()?, lease: reader.signed()? }
            }
            CHANGE_REVOKE => KeyChange::Revoke { lease: reader.signed()? },
            other => return Err(DecodeError::Tag(other)),
        })
    }
}

fn list<'a, T, F: Fn(&'a [u8]) -> Bytes>(
    reader: &mut Reader<'a, F>,
    item: impl Fn(&mut Reader<'a, F>) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    (0..reader.count()?).map(|_| item(reader)).collect()
}
