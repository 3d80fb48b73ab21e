//! The encoding of a snapshot's chunks (`docs/internals/store-format.md`). A stream has chunks of
//! rows, then chunks of leases, then one with the remaining metadata.
//!
//! Invariants:
//! 1. Decoding never panics, and allocates in proportion to the chunk's length.
//! 2. Rows ascend within a chunk, and the first is after the row that the chunk follows.
//! 3. Each row passes its own checksum.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::auth::Auth;
use crate::data::command::{Alarm, AlarmKind, decode_member, member_body};
use crate::data::deletions::Deletions;
use crate::data::lease::{Lease, LeaseUid};
use crate::data::prefix_quota::Quotas;
use crate::data::row::{RowKey, decode_message, unseal};
use crate::engine::Meta;
use crate::engine::table_stats::TableStats;

/// The version of the chunks, and of the rows in them.
const FORMAT: u8 = 3;

const KIND_ROWS: u8 = 1;
const KIND_END: u8 = 2;
const KIND_LEASES: u8 = 3;

/// The length of a lease: its ID, the index of its grant, its granted and its remaining seconds.
const LEASE_BYTES: usize = 32;

/// The length of a chunk's header: format, kind, length of the followed row's key and a zero, one
/// byte each; the number of items; the state.
const HEADER_BYTES: usize = 8 + STATE_BYTES;

/// The length of a [`State`]: an index, two revisions, a number of rows and a sum.
const STATE_BYTES: usize = 40;

const CRC_BYTES: usize = 4;

/// The bytes before each row: the lengths of its key and of its sealed message.
const ROW_HEADER_BYTES: usize = 5;

/// Stands for a revision that does not exist.
const NONE: i64 = -1;

#[derive(Clone, Debug)]
pub(crate) struct Chunk {
    pub(crate) state: State,
    /// The row that this chunk follows; `None` at the beginning.
    pub(crate) after: Option<RowKey>,
    pub(crate) content: Content,
}

/// Identifies the sender's state, to tell whether rows from another one fit into it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct State {
    pub(crate) applied: u64,
    /// The last requested compaction.
    pub(crate) scheduled: Option<i64>,
    /// The last compaction whose rows are all removed.
    pub(crate) finished: Option<i64>,
    /// The totals of the rows. They are needed because a compaction removes rows without changing
    /// `applied`.
    pub(crate) stats: TableStats,
}

#[derive(Clone, Debug)]
pub(crate) enum Content {
    Rows(Rows),
    /// Leases in the order of their IDs, after `before` others. No more rows follow.
    Leases {
        before: usize,
        leases: Vec<Lease>,
    },
    /// The remaining metadata, and the number of leases that were sent. Nothing follows.
    End {
        meta: Box<Meta>,
        leases: usize,
    },
}

/// The rows of a chunk in revision order: each one's key, and its place in `bytes`.
#[derive(Clone, Debug)]
pub(crate) struct Rows {
    bytes: Bytes,
    rows: Vec<(RowKey, Range<usize>)>,
}

/// Why a chunk is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChunkError {
    /// The chunk is truncated or too long.
    #[error("the chunk is cut short or followed by stray bytes")]
    Length,
    /// The checksum does not match.
    #[error("the chunk's checksum does not match")]
    Checksum,
    /// An unknown format.
    #[error("the chunk has format {0}, this build knows {FORMAT}; run a build that knows it")]
    Format(u8),
    /// A field has an invalid value.
    #[error("the chunk contains an invalid field")]
    Field,
    /// A row is corrupt or out of order.
    #[error("the chunk contains a row that is corrupt or out of order")]
    Row,
}

/// Encodes a chunk of rows.
pub(crate) struct ChunkBuilder {
    buffer: BytesMut,
    rows: u32,
}

impl ChunkBuilder {
    pub(crate) fn new(token: ResumeToken) -> ChunkBuilder {
        let mut buffer = BytesMut::new();
        header(&mut buffer, KIND_ROWS, token);
        ChunkBuilder { buffer, rows: 0 }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows == 0
    }

    /// Whether a row keeps the chunk within `bytes_max`. The first row always fits.
    pub(crate) fn has_room_for(&self, row_key: &[u8], sealed: &[u8], bytes_max: usize) -> bool {
        let row = ROW_HEADER_BYTES + row_key.len() + sealed.len();
        self.is_empty() || self.buffer.len() + row + CRC_BYTES <= bytes_max
    }

    pub(crate) fn push(&mut self, row_key: &[u8], sealed: &[u8]) {
        self.rows += 1;
        self.buffer.put_u8(row_key.len() as u8);
        self.buffer.put_u32_le(sealed.len() as u32);
        self.buffer.put_slice(row_key);
        self.buffer.put_slice(sealed);
    }

    pub(crate) fn finish(mut self) -> Bytes {
        self.buffer[4..8].copy_from_slice(&self.rows.to_le_bytes());
        seal(self.buffer)
    }
}

/// How many leases fit into a chunk of this size; at least one.
pub(crate) fn leases_max(bytes_max: usize) -> usize {
    let head = HEADER_BYTES + crate::data::row::ROW_KEY_BYTES + 1 + size_of::<u32>() + CRC_BYTES;
    (bytes_max.saturating_sub(head) / LEASE_BYTES).max(1)
}

/// Encodes a chunk of leases that follows `before` other leases.
pub(crate) fn leases(token: ResumeToken, before: usize, leases: &[Lease]) -> Bytes {
    let mut buffer = BytesMut::new();
    header(&mut buffer, KIND_LEASES, token);
    buffer[4..8].copy_from_slice(&(leases.len() as u32).to_le_bytes());
    buffer.put_u32_le(before as u32);
    for lease in leases {
        buffer.put_i64_le(lease.uid.id);
        buffer.put_u64_le(lease.uid.granted);
        buffer.put_i64_le(lease.ttl);
        buffer.put_i64_le(lease.remaining);
    }
    seal(buffer)
}

/// Encodes the last chunk, with all metadata but the leases.
pub(crate) fn end(meta: &Meta, after: Option<RowKey>) -> Bytes {
    let mut buffer = BytesMut::new();
    header(&mut buffer, KIND_END, ResumeToken { state: State::of(meta), after });
    buffer.put_i64_le(meta.revision);
    buffer.put_u32_le(meta.record.len() as u32);
    buffer.put_slice(&meta.record);
    buffer.put_u64_le(meta.key_hash);
    buffer.put_u32_le(meta.lineage.len() as u32);
    buffer.put_slice(&meta.lineage);
    let deletions = meta.deletions.encode();
    buffer.put_u32_le(deletions.len() as u32);
    buffer.put_slice(&deletions);
    buffer.put_u32_le(meta.members.len() as u32);
    for member in &meta.members {
        let mut row = BytesMut::new();
        member_body(&mut row, member);
        buffer.put_u32_le(row.len() as u32);
        buffer.put_slice(&row);
    }
    buffer.put_u32_le(meta.alarms.len() as u32);
    for alarm in &meta.alarms {
        buffer.put_u8(alarm.kind as u8);
        buffer.put_u64_le(alarm.member);
    }
    buffer.put_u32_le(meta.leases.len() as u32);
    let rows =
        meta.auth.rows().map(|auth_row| (auth_row.row_key(), auth_row.row().unwrap_or_default()));
    let rows: Vec<_> = rows.collect();
    buffer.put_u32_le(rows.len() as u32);
    for bytes in rows.iter().flat_map(|(row_key, row)| [row_key, row]) {
        buffer.put_u32_le(bytes.len() as u32);
        buffer.put_slice(bytes);
    }
    // Only a state with quotas has this field, so builds without them can read all others.
    let quotas = meta.quotas.encode();
    if !quotas.is_empty() {
        buffer.put_u32_le(quotas.len() as u32);
        buffer.put_slice(&quotas);
    }
    seal(buffer)
}

fn header(buffer: &mut BytesMut, kind: u8, token: ResumeToken) {
    let after = token.after.as_ref().map(RowKey::as_bytes).unwrap_or_default();
    buffer.put_slice(&[FORMAT, kind, after.len() as u8, 0]);
    buffer.put_u32_le(0);
    token.state.encode(buffer);
    buffer.put_slice(after);
}

fn seal(mut buffer: BytesMut) -> Bytes {
    let crc = crc32c::crc32c(&buffer);
    buffer.put_u32_le(crc);
    buffer.freeze()
}

/// Verifies and decodes a chunk. Its rows share the chunk's memory.
pub(crate) fn decode(bytes: &Bytes) -> Result<Chunk, ChunkError> {
    let length = bytes.len().checked_sub(CRC_BYTES).ok_or(ChunkError::Length)?;
    let body = bytes.slice(..length);
    if crc32c::crc32c(&body).to_le_bytes() != bytes[length..] {
        return Err(ChunkError::Checksum);
    }
    let mut rest = &body[..];
    let head = take(&mut rest, HEADER_BYTES)?;
    let (format, kind, after, zero) = (head[0], head[1], usize::from(head[2]), head[3]);
    if format != FORMAT {
        return Err(ChunkError::Format(format));
    }
    let count = u32::from_le_bytes(head[4..8].try_into().expect("four bytes"));
    let state = State::decode(&head[8..]).ok_or(ChunkError::Field)?;
    let after = match after {
        0 => None,
        length => Some(row_key(take(&mut rest, length)?)?),
    };
    let content = match (kind, count, zero) {
        (KIND_ROWS, 1.., 0) => {
            let offset = body.len() - rest.len();
            Content::Rows(decode_rows(&body, offset, count, after)?)
        }
        (KIND_LEASES, 1.., 0) => decode_leases(rest, count)?,
        (KIND_END, 0, 0) => decode_end(rest, state)?,
        _ => return Err(ChunkError::Field),
    };
    Ok(Chunk { state, after, content })
}

fn row_key(bytes: &[u8]) -> Result<RowKey, ChunkError> {
    let (revision, tombstone) = RowKey::decode(bytes).map_err(|_| ChunkError::Row)?;
    Ok(RowKey::new(revision, tombstone))
}

/// Decodes `count` rows from `offset` on, and checks invariants 2 and 3.
fn decode_rows(
    body: &Bytes,
    offset: usize,
    count: u32,
    after: Option<RowKey>,
) -> Result<Rows, ChunkError> {
    let (mut rest, mut last, mut rows) = (&body[offset..], after, Vec::new());
    for _ in 0..count {
        let head = take(&mut rest, ROW_HEADER_BYTES)?;
        let key_length = usize::from(head[0]);
        let length = u32::from_le_bytes(head[1..5].try_into().expect("four bytes")) as usize;
        let key = row_key(take(&mut rest, key_length)?)?;
        let start = body.len() - rest.len();
        let sealed = take(&mut rest, length)?;
        if last.is_some_and(|last| key.order() <= last.order()) {
            return Err(ChunkError::Row);
        }
        let row = unseal(key.as_bytes(), sealed).and_then(decode_message);
        row.map_err(|_| ChunkError::Row)?;
        rows.push((key, start..start + length));
        last = Some(key);
    }
    if !rest.is_empty() {
        return Err(ChunkError::Length);
    }
    Ok(Rows { bytes: body.clone(), rows })
}

fn decode_leases(mut rest: &[u8], count: u32) -> Result<Content, ChunkError> {
    let before = number(&mut rest)? as usize;
    let mut leases: Vec<Lease> = Vec::new();
    for _ in 0..count {
        let mut bytes = take(&mut rest, LEASE_BYTES)?;
        let uid = LeaseUid { id: bytes.get_i64_le(), granted: bytes.get_u64_le() };
        let lease = Lease { uid, ttl: bytes.get_i64_le(), remaining: bytes.get_i64_le() };
        let sound = (1..=lease.ttl).contains(&lease.remaining) && uid.id != 0;
        if !sound || leases.last().is_some_and(|last| uid.id <= last.uid.id) {
            return Err(ChunkError::Field);
        }
        leases.push(lease);
    }
    if rest.is_empty() { Ok(Content::Leases { before, leases }) } else { Err(ChunkError::Length) }
}

fn decode_end(mut rest: &[u8], state: State) -> Result<Content, ChunkError> {
    let revision = take(&mut rest, 8)?.get_i64_le();
    let record = Bytes::copy_from_slice(field(&mut rest)?);
    let mut meta = Meta {
        commits: 0,
        applied: state.applied,
        record,
        revision,
        key_hash: take(&mut rest, 8)?.get_u64_le(),
        lineage: Bytes::copy_from_slice(field(&mut rest)?),
        deletions: Deletions::decode(field(&mut rest)?).ok_or(ChunkError::Field)?,
        compact_scheduled: state.scheduled,
        compact_finished: state.finished,
        stats: state.stats,
        ..Meta::default()
    };
    for _ in 0..number(&mut rest)? {
        let member = decode_member(field(&mut rest)?).map_err(|_| ChunkError::Field)?;
        meta.members.push(member);
    }
    for _ in 0..number(&mut rest)? {
        let mut alarm = take(&mut rest, 9)?;
        let kind = AlarmKind::of_stored(alarm.get_u8()).map_err(|_| ChunkError::Field)?;
        meta.alarms.push(Alarm { kind, member: alarm.get_u64_le() });
    }
    let leases = number(&mut rest)? as usize;
    let mut rows = Vec::new();
    for _ in 0..number(&mut rest)? {
        rows.push((field(&mut rest)?, field(&mut rest)?));
    }
    meta.auth = Auth::of_rows(rows).map_err(|_| ChunkError::Field)?;
    if !rest.is_empty() {
        meta.quotas = Quotas::decode(field(&mut rest)?).map_err(|_| ChunkError::Field)?;
    }
    if revision <= 0 || meta.compact_scheduled.is_some_and(|compacted| compacted > revision) {
        return Err(ChunkError::Field);
    }
    if !rest.is_empty() {
        return Err(ChunkError::Length);
    }
    Ok(Content::End { meta: Box::new(meta), leases })
}

fn take<'a>(rest: &mut &'a [u8], length: usize) -> Result<&'a [u8], ChunkError> {
    let (taken, left) = rest.split_at_checked(length).ok_or(ChunkError::Length)?;
    *rest = left;
    Ok(taken)
}

fn number(rest: &mut &[u8]) -> Result<u32, ChunkError> {
    let bytes = take(rest, 4)?;
    Ok(u32::from_le_bytes(bytes.try_into().expect("four bytes")))
}

fn field<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], ChunkError> {
    let length = number(rest)? as usize;
    take(rest, length)
}

impl Rows {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (RowKey, &[u8])> {
        self.rows.iter().map(|(row_key, place)| (*row_key, &self.bytes[place.clone()]))
    }

    pub(crate) fn last(&self) -> RowKey {
        self.rows.last().expect("chunk: rows are at least one").0
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }
}

/// A position in a stream of chunks: after a row, in a state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ResumeToken {
    pub(crate) state: State,
    pub(crate) after: Option<RowKey>,
}

impl State {
    pub(crate) fn of(meta: &Meta) -> State {
        State {
            applied: meta.applied,
            scheduled: meta.compact_scheduled,
            finished: meta.compact_finished,
            stats: meta.stats,
        }
    }

    fn encode(&self, buffer: &mut BytesMut) {
        buffer.put_u64_le(self.applied);
        buffer.put_i64_le(self.scheduled.unwrap_or(NONE));
        buffer.put_i64_le(self.finished.unwrap_or(NONE));
        buffer.put_u64_le(self.stats.rows);
        buffer.put_u64_le(self.stats.sum);
    }

    fn decode(bytes: &[u8]) -> Option<State> {
        let mut bytes = bytes.get(..STATE_BYTES)?;
        let applied = bytes.get_u64_le();
        let mut revision = || match bytes.get_i64_le() {
            NONE => Some(None),
            revision @ 0.. => Some(Some(revision)),
            _ => None,
        };
        let (scheduled, finished) = (revision()?, revision()?);
        let stats = TableStats { rows: bytes.get_u64_le(), sum: bytes.get_u64_le() };
        let sound = applied > 0 && finished <= scheduled;
        sound.then_some(State { applied, scheduled, finished, stats })
    }
}

impl ResumeToken {
    /// Whether the stream can resume in another state.
    ///
    /// Rows never change, but a compaction can remove the trace of a deletion:
    ///
    /// ```text
    ///   rows of a key        10: put      50: deleted      compaction at 60
    ///   read up to 40        10: put
    ///   resumed in a state after the compaction:           neither 10 nor 50 is there
    /// ```
    ///
    /// The put would stay for ever. So the compacted revisions must all have been read, or nothing
    /// may have been removed since.
    ///
    /// The new state's compaction must also be finished, so that the receiver knows which rows it
    /// has removed.
    pub(crate) fn can_resume_in(&self, state: &State) -> bool {
        let Some(after) = &self.after else {
            return true;
        };
        if self.state == *state {
            return true;
        }
        let (read, _) =
            RowKey::decode(after.as_bytes()).expect("row: a key is what it was made as");
        let within = state.scheduled.is_none_or(|compacted| compacted <= read.main);
        let untouched = self.state.finished == state.scheduled;
        let known = state.finished == state.scheduled;
        self.state.applied <= state.applied && known && (within || untouched)
    }

    /// The token's bytes, which are empty at the beginning of a stream.
    pub(crate) fn encode(&self) -> Bytes {
        let mut buffer = BytesMut::new();
        if let Some(after) = &self.after {
            self.state.encode(&mut buffer);
            buffer.put_slice(after.as_bytes());
        }
        buffer.freeze()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<ResumeToken> {
        if bytes.is_empty() {
            return Some(ResumeToken::default());
        }
        let (state, after) = bytes.split_at_checked(STATE_BYTES)?;
        Some(ResumeToken { state: State::decode(state)?, after: Some(row_key(after).ok()?) })
    }
}
