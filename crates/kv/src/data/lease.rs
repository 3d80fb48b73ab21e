//! Lease commands and their encoding (`docs/internals/store-format.md`).

use bytes::{BufMut, Bytes, BytesMut};

use super::command::{DecodeError, Reader, signed, unsigned};

/// The bytes that a lease counts towards the quota, as in etcd.
pub const LEASE_BYTES: u64 = 64;

/// The longest TTL in seconds, as in etcd.
pub const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// Identifies one lease for good. The ID alone would not, because a client may grant it again while
/// a proposal about the earlier lease is still under way.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LeaseUid {
    /// The clients' ID, which can be reused.
    pub id: i64,
    /// The log index of the grant.
    pub granted: u64,
}

/// A lease, without its keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lease {
    /// Its unique ID.
    pub uid: LeaseUid,
    /// The granted TTL, in seconds.
    pub ttl: i64,
    /// The seconds that remained at the last checkpoint. A new leader counts down from here.
    pub remaining: i64,
}

/// The result of a [`LeaseCommand`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseResponse {
    /// The lease exists.
    Granted(Lease),
    /// The lease and its keys are deleted.
    Revoked,
    /// This many of the given leases still existed.
    Affected(u64),
}

/// A change of leases.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaseCommand {
    /// Grants a lease.
    Grant {
        /// Its ID; not 0.
        id: i64,
        /// The time to live, in seconds.
        ttl: i64,
    },
    /// Revokes a lease.
    Revoke {
        /// Its id.
        id: i64,
    },
    /// Ends expired leases. The lessor on the leader proposes it.
    Expire {
        /// The lessor's term; the command is ignored in any other.
        term: u64,
        /// The leases.
        leases: Vec<LeaseUid>,
    },
    /// Stores the remaining seconds of leases, so that a new leader does not start again from their
    /// full TTL. The lessor proposes it.
    Checkpoint {
        /// The lessor's term; the command is ignored in any other.
        term: u64,
        /// The leases and their remaining seconds.
        leases: Vec<(LeaseUid, i64)>,
    },
}

const TAG_GRANT: u8 = 16;
const TAG_REVOKE: u8 = 17;
const TAG_EXPIRE: u8 = 18;
const TAG_CHECKPOINT: u8 = 19;

pub(crate) const LEASE_TAGS: std::ops::RangeInclusive<u8> = TAG_GRANT..=TAG_CHECKPOINT;

pub(crate) fn encode_lease(buffer: &mut BytesMut, command: &LeaseCommand) {
    match command {
        LeaseCommand::Grant { id, ttl } => {
            buffer.put_u8(TAG_GRANT);
            signed(buffer, *id);
            signed(buffer, *ttl);
        }
        LeaseCommand::Revoke { id } => {
            buffer.put_u8(TAG_REVOKE);
            signed(buffer, *id);
        }
        LeaseCommand::Expire { term, leases } => {
            buffer.put_u8(TAG_EXPIRE);
            unsigned(buffer, *term);
            unsigned(buffer, leases.len() as u64);
            leases.iter().for_each(|uid| put_uid(buffer, *uid));
        }
        LeaseCommand::Checkpoint { term, leases } => {
            buffer.put_u8(TAG_CHECKPOINT);
            unsigned(buffer, *term);
            unsigned(buffer, leases.len() as u64);
            for (uid, remaining) in leases {
                put_uid(buffer, *uid);
                signed(buffer, *remaining);
            }
        }
    }
}

fn put_uid(buffer: &mut BytesMut, uid: LeaseUid) {
    signed(buffer, uid.id);
    unsigned(buffer, uid.granted);
}

pub(crate) fn decode_lease<'a, F: Fn(&'a [u8]) -> Bytes>(
    tag: u8,
    reader: &mut Reader<'a, F>,
) -> Result<LeaseCommand, DecodeError> {
    Ok(match tag {
        TAG_GRANT => LeaseCommand::Grant { id: reader.signed()?, ttl: reader.signed()? },
        TAG_REVOKE => LeaseCommand::Revoke { id: reader.signed()? },
        TAG_EXPIRE => {
            let (term, count) = (reader.unsigned()?, reader.count()?);
            let mut leases = Vec::new();
            for _ in 0..count {
                leases.push(read_uid(reader)?);
            }
            LeaseCommand::Expire { term, leases }
        }
        TAG_CHECKPOINT => {
            let (term, count) = (reader.unsigned()?, reader.count()?);
            let mut leases = Vec::new();
            for _ in 0..count {
                leases.push((read_uid(reader)?, reader.signed()?));
            }
            LeaseCommand::Checkpoint { term, leases }
        }
        other => return Err(DecodeError::Tag(other)),
    })
}

fn read_uid<'a, F: Fn(&'a [u8]) -> Bytes>(
    reader: &mut Reader<'a, F>,
) -> Result<LeaseUid, DecodeError> {
    Ok(LeaseUid { id: reader.signed()?, granted: reader.unsigned()? })
}
