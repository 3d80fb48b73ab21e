//! The commands in the log. `docs/internals/zookeeper.md` lists their bytes.

use std::borrow::Cow;

use bytes::{BufMut, BytesMut};
use jangada_entry::EntryBuilder;

use super::Origin;
use crate::acl::Caller;
use crate::ensemble::ServerId;
use crate::wire::{Malformed, Put, Reader, Request, op};

/// The secret with which a client resumes its session.
pub(crate) type Password = [u8; 16];

/// The ID of a connection, which is unique across all members and restarts.
pub(crate) type Owner = u64;

/// Marks [`Content::Freeing`] in the field that otherwise holds 0 or an error, which is negative.
const FREEING: i32 = 1;

/// A command in the log. Every command is safe to propose twice.
#[derive(Debug)]
pub(crate) enum Command<'a> {
    /// Opens a session for a connection. The ID of the session begins with the byte `prefix`. If
    /// the command is applied twice, the second session is never used, and expires.
    Begin { owner: Owner, prefix: u8, timeout_ms: i32, password: Password },
    /// Moves a session to another connection, if it still belongs to the `previous` one.
    Attach { session: i64, previous: Owner, owner: Owner, timeout_ms: i32 },
    /// Applies a client's write, if it is the next one of its connection.
    Write(SessionWrite<'a>),
    /// Ends a session, unless it has moved to another connection.
    Expire { session: i64, owner: Owner },
    /// Deletes a container or a node with a TTL, if it is still due. A container that never had a
    /// child is due after `unused_ms`, and never if that is 0.
    Collect { path: Cow<'a, str>, unused_ms: i64 },
    /// Replaces the ensemble with this text, which a majority of the voters has in its files.
    Declare(Cow<'a, str>),
    /// A part of the tree with which the cluster begins. Part 0 starts an attempt afresh.
    Load { attempt: u64, number: u64, part: Part<'a> },
    /// Ends the service for good, so that the tree can be handed back to ZooKeeper.
    Close,
    /// Notes that this server has written the closed tree into ZooKeeper's directory.
    HandedBack(ServerId),
    /// Replaces what the cluster remembers of its backups, if that still is `expected`.
    Lineage { expected: Cow<'a, str>, lineage: Cow<'a, str> },
}

/// A client's write, in the order of its connection.
#[derive(Debug)]
pub(crate) struct SessionWrite<'a> {
    pub(crate) session: i64,
    pub(crate) owner: Owner,
    /// The write's place among those of its connection, from 1.
    pub(crate) serial: u64,
    pub(crate) caller: Caller<'a>,
    pub(crate) content: Content<'a>,
}

/// The payload of a client's write.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Content<'a> {
    /// The bytes of the request as the client sent them, without the xid.
    Request(&'a [u8]),
    /// The same, for an ensemble without space: the request fails if it makes the tree grow.
    Freeing(&'a [u8]),
    /// The error with which the member has refused the request. The refusal goes through the log
    /// under the request's serial number, so that an earlier proposal of the request cannot take
    /// effect after the client has seen the error.
    Refusal(i32),
}

/// A part of the first tree.
#[derive(Debug)]
pub(crate) enum Part<'a> {
    /// Path, data, ACL and Stat of some nodes, parents first.
    Nodes(&'a [u8]),
    /// ID, timeout and password of some sessions.
    Sessions(&'a [u8]),
    /// Completes the tree. `digest` is the tree's expected digest, and all later zxids are above
    /// `base`.
    Last { base: i64, digest: u64, ensemble: Cow<'a, str>, origin: Origin, lineage: Cow<'a, str> },
}

impl<'a> Command<'a> {
    /// Encodes the command into a buffer for [`jangada::raw::Handle::propose_buffer`].
    pub(crate) fn encode(&self) -> BytesMut {
        let mut out = EntryBuilder::buffer(self.bytes_expected());
        match self {
            Command::Begin { owner, prefix, timeout_ms, password } => {
                out.put_u8(1);
                out.put_u64(*owner);
                out.put_u8(*prefix);
                out.put_i32(*timeout_ms);
                out.put_slice(password);
            }
            Command::Attach { session, previous, owner, timeout_ms } => {
                out.put_u8(2);
                out.put_i64(*session);
                out.put_u64(*previous);
                out.put_u64(*owner);
                out.put_i32(*timeout_ms);
            }
            Command::Write(SessionWrite { session, owner, serial, caller, content }) => {
                out.put_u8(3);
                out.put_i64(*session);
                out.put_u64(*owner);
                out.put_u64(*serial);
                caller.encode(&mut out);
                let (error, request) = match *content {
                    Content::Request(request) => (0, request),
                    Content::Freeing(request) => (FREEING, request),
                    Content::Refusal(error) => (error, &[][..]),
                };
                out.put_i32(error);
                out.put_slice(request);
            }
            Command::Expire { session, owner } => {
                out.put_u8(4);
                out.put_i64(*session);
                out.put_u64(*owner);
            }
            Command::Collect { path, unused_ms } => {
                out.put_u8(5);
                out.put_string(path);
                out.put_i64(*unused_ms);
            }
            Command::Declare(ensemble) => {
                out.put_u8(6);
                out.put_string(ensemble);
            }
            Command::Load { attempt, number, part } => {
                out.put_u8(7);
                out.put_u64(*attempt);
                out.put_u64(*number);
                part.encode(&mut out);
            }
            Command::Close => out.put_u8(8),
            Command::Lineage { expected, lineage } => {
                out.put_u8(10);
                out.put_string(expected);
                out.put_string(lineage);
            }
            Command::HandedBack(server) => {
                out.put_u8(9);
                out.put_u32(*server);
            }
        }
        out
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Result<Command<'a>, Malformed> {
        let reader = &mut Reader(bytes);
        Ok(match reader.array()? {
            [1] => Command::Begin {
                owner: reader.u64()?,
                prefix: u8::from_be_bytes(reader.array()?),
                timeout_ms: reader.i32()?,
                password: reader.array()?,
            },
            [2] => Command::Attach {
                session: reader.i64()?,
                previous: reader.u64()?,
                owner: reader.u64()?,
                timeout_ms: reader.i32()?,
            },
            [3] => Command::Write(SessionWrite {
                session: reader.i64()?,
                owner: reader.u64()?,
                serial: reader.u64()?,
                caller: Caller::decode(reader)?,
                content: match reader.i32()? {
                    0 => Content::Request(reader.0),
                    FREEING => Content::Freeing(reader.0),
                    error => Content::Refusal(error),
                },
            }),
            [4] => Command::Expire { session: reader.i64()?, owner: reader.u64()? },
            [5] => Command::Collect { path: reader.string()?, unused_ms: reader.i64()? },
            [6] => Command::Declare(reader.string()?),
            [7] => Command::Load {
                attempt: reader.u64()?,
                number: reader.u64()?,
                part: Part::decode(reader)?,
            },
            [8] => Command::Close,
            [9] => Command::HandedBack(ServerId::from_be_bytes(reader.array()?)),
            [10] => Command::Lineage { expected: reader.string()?, lineage: reader.string()? },
            _ => return Err(Malformed),
        })
    }

    /// The session that an encoded command may end.
    pub(crate) fn ended_session(bytes: &[u8]) -> Option<i64> {
        match Command::decode(bytes).ok()? {
            Command::Expire { session, .. } => Some(session),
            Command::Write(SessionWrite {
                session, content: Content::Request(request), ..
            }) => request.starts_with(&op::CLOSE_SESSION.to_be_bytes()).then_some(session),
            _ => None,
        }
    }

    /// Whether an ensemble without space must still accept the command. Clients need sessions,
    /// deletions and smaller values in order to free space.
    pub(crate) fn is_essential(&self) -> bool {
        match self {
            Command::Write(SessionWrite { content: Content::Request(request), .. }) => {
                let request = Request::decode(request);
                matches!(request, Ok(Request::Write(write)) if write.only_removes())
            }
            Command::Load { .. } => false,
            _ => true,
        }
    }

    /// Estimates the encoded size, so that the buffer of a typical command need not grow.
    fn bytes_expected(&self) -> usize {
        64 + match self {
            Command::Write(SessionWrite { content: Content::Request(bytes), .. })
            | Command::Load { part: Part::Nodes(bytes), .. } => bytes.len(),
            _ => 0,
        }
    }
}

impl<'a> Part<'a> {
    fn encode(&self, out: &mut BytesMut) {
        match self {
            Part::Nodes(records) => {
                out.put_u8(1);
                out.put_slice(records);
            }
            Part::Sessions(records) => {
                out.put_u8(2);
                out.put_slice(records);
            }
            Part::Last { base, digest, ensemble, origin, lineage } => {
                out.put_u8(3);
                out.put_i64(*base);
                out.put_u64(*digest);
                out.put_string(ensemble);
                origin.encode(out);
                out.put_string(lineage);
            }
        }
    }

    fn decode(reader: &mut Reader<'a>) -> Result<Part<'a>, Malformed> {
        Ok(match reader.array()? {
            [1] => Part::Nodes(reader.0),
            [2] => Part::Sessions(reader.0),
            [3] => Part::Last {
                base: reader.i64()?,
                digest: reader.u64()?,
                ensemble: reader.string()?,
                origin: Origin::decode(reader)?,
                lineage: reader.string()?,
            },
            _ => return Err(Malformed),
        })
    }
}
