//! The requests of clients. They borrow their paths and data from the frame.

use std::borrow::Cow;

use super::{AclEntry, Malformed, Reader, op};

/// The first frame of a connection, which opens or resumes a session.
#[derive(Debug)]
pub(crate) struct Connect<'a> {
    /// The highest zxid that the client has seen. A member with an older state must not serve it.
    pub(crate) last_zxid_seen: i64,
    pub(crate) timeout_ms: i32,
    /// The session to resume, or 0 for a new session.
    pub(crate) session: i64,
    pub(crate) password: &'a [u8],
    /// Whether the client accepts a member in read-only mode. Old clients leave the field out, and
    /// refuse a response that has it.
    pub(crate) accepts_read_only: Option<bool>,
}

/// Any frame after the first. The frame begins with an *xid*, the number by which the client
/// matches the reply, and which is not part of this type.
#[derive(Debug)]
pub(crate) enum Request<'a> {
    Write(Write<'a>),
    Read(Read<'a>),
    Auth { scheme: Cow<'a, str>, credentials: &'a [u8] },
    Sasl(&'a [u8]),
    Unknown,
}

/// A request that goes through the log.
#[derive(Debug)]
pub(crate) enum Write<'a> {
    Single(Operation<'a>),
    Multi(Vec<Operation<'a>>),
    SetAcl { path: Cow<'a, str>, acl: Vec<AclEntry>, version: i32 },
    Reconfig(Reconfig<'a>),
    CloseSession,
}

/// A write or a check that can be a part of a multi.
#[derive(Debug)]
pub(crate) enum Operation<'a> {
    Create(Create<'a>),
    Delete { path: Cow<'a, str>, version: i32 },
    SetData { path: Cow<'a, str>, data: Option<&'a [u8]>, version: i32 },
    Check { path: Cow<'a, str>, version: i32 },
}

#[derive(Debug)]
pub(crate) struct Create<'a> {
    /// The operation that the client used: `CREATE`, `CREATE2`, `CREATE_CONTAINER` or `CREATE_TTL`.
    pub(crate) operation: i32,
    pub(crate) path: Cow<'a, str>,
    pub(crate) data: Option<&'a [u8]>,
    pub(crate) acl: Vec<AclEntry>,
    /// The number of ZooKeeper's `CreateMode`.
    pub(crate) mode: i32,
    /// The TTL in milliseconds, or -1 if the operation has none.
    pub(crate) ttl_ms: i64,
}

/// A request to change the ensemble. The items of each list are separated by commas.
#[derive(Debug)]
pub(crate) struct Reconfig<'a> {
    /// The lines `server.N=...` to add or replace.
    pub(crate) joining: Cow<'a, str>,
    /// The IDs of the servers to remove.
    pub(crate) leaving: Cow<'a, str>,
    /// All servers of the new ensemble. If there are any, the other two lists do not count.
    pub(crate) members: Cow<'a, str>,
    /// The version that the present ensemble must have, or -1 for any.
    pub(crate) version: i64,
}

/// A request that a member answers from its own state.
#[derive(Debug)]
pub(crate) enum Read<'a> {
    Exists { path: Cow<'a, str>, watch: bool },
    GetData { path: Cow<'a, str>, watch: bool },
    GetChildren { path: Cow<'a, str>, watch: bool, with_stat: bool },
    GetAcl(Cow<'a, str>),
    GetAllChildrenNumber(Cow<'a, str>),
    GetEphemerals(Cow<'a, str>),
    Multi(Vec<Read<'a>>),
    Sync(Cow<'a, str>),
    AddWatch { path: Cow<'a, str>, mode: i32 },
    CheckWatches { path: Cow<'a, str>, kind: i32 },
    RemoveWatches { path: Cow<'a, str>, kind: i32 },
    SetWatches(Box<WatchLists<'a>>),
    WhoAmI,
    Ping,
}

/// The watches that a client had on its previous connection.
#[derive(Debug, Default)]
pub(crate) struct WatchLists<'a> {
    /// The last zxid that the client has seen.
    pub(crate) zxid: i64,
    pub(crate) data: Vec<Cow<'a, str>>,
    /// Watches on nodes that did not exist.
    pub(crate) exists: Vec<Cow<'a, str>>,
    pub(crate) children: Vec<Cow<'a, str>>,
    pub(crate) persistent: Vec<Cow<'a, str>>,
    pub(crate) recursive: Vec<Cow<'a, str>>,
}

impl<'a> Connect<'a> {
    pub(crate) fn decode(frame: &'a [u8]) -> Result<Connect<'a>, Malformed> {
        let mut reader = Reader(frame);
        let _protocol_version = reader.i32()?;
        Ok(Connect {
            last_zxid_seen: reader.i64()?,
            timeout_ms: reader.i32()?,
            session: reader.i64()?,
            password: reader.buffer()?.unwrap_or_default(),
            accepts_read_only: reader.bool().ok(),
        })
    }
}

impl<'a> Request<'a> {
    /// Decodes an operation's number and its body. As in ZooKeeper, further bytes are ignored.
    pub(crate) fn decode(bytes: &'a [u8]) -> Result<Request<'a>, Malformed> {
        let reader = &mut Reader(bytes);
        let operation = reader.i32()?;
        Ok(match operation {
            op::AUTH => {
                let _type = reader.i32()?;
                let scheme = reader.string()?;
                Request::Auth { scheme, credentials: reader.buffer()?.unwrap_or_default() }
            }
            op::SASL => Request::Sasl(reader.buffer()?.unwrap_or_default()),
            _ => match Write::decode(operation, reader)? {
                Some(write) => Request::Write(write),
                None => Read::decode(operation, reader)?.map_or(Request::Unknown, Request::Read),
            },
        })
    }
}

impl<'a> Write<'a> {
    /// Decodes the body of a write; `None` if `operation` is not one. A check counts only in a
    /// multi.
    fn decode(operation: i32, reader: &mut Reader<'a>) -> Result<Option<Write<'a>>, Malformed> {
        Ok(Some(match operation {
            op::MULTI => Write::Multi(parts(reader, Operation::decode_part)?),
            op::SET_ACL => {
                Write::SetAcl { path: reader.string()?, acl: reader.acl()?, version: reader.i32()? }
            }
            op::RECONFIG => Write::Reconfig(Reconfig {
                joining: reader.string()?,
                leaving: reader.string()?,
                members: reader.string()?,
                version: reader.i64()?,
            }),
            op::CLOSE_SESSION => Write::CloseSession,
            op::CHECK => return Ok(None),
            _ => return Ok(Operation::decode(operation, reader)?.map(Write::Single)),
        }))
    }

    /// The operations of a multi, or the single one; empty for any other write.
    pub(crate) fn operations(&self) -> &[Operation<'a>] {
        match self {
            Write::Single(operation) => std::slice::from_ref(operation),
            Write::Multi(operations) => operations,
            Write::SetAcl { .. } | Write::Reconfig(_) | Write::CloseSession => &[],
        }
    }

    /// The ACLs that the write asks for.
    pub(crate) fn acls(&self) -> impl Iterator<Item = &[AclEntry]> {
        let set = if let Write::SetAcl { acl, .. } = self { Some(&acl[..]) } else { None };
        let created = self.operations().iter().filter_map(|operation| match operation {
            Operation::Create(create) => Some(&create.acl[..]),
            _ => None,
        });
        created.chain(set)
    }

    /// Whether the write stores no client's data, so that an ensemble without space can accept it.
    pub(crate) fn only_removes(&self) -> bool {
        let removes = |operation: &Operation<'_>| {
            matches!(operation, Operation::Delete { .. } | Operation::Check { .. })
        };
        !matches!(self, Write::SetAcl { .. }) && self.operations().iter().all(removes)
    }
}

impl<'a> Operation<'a> {
    /// Decodes a part of a multi. There, ZooKeeper lets the mode of a create overrule its
    /// operation: mode 4 always makes a container, and `CREATE_TTL` with a mode that has no TTL is
    /// a plain create.
    fn decode_part(operation: i32, reader: &mut Reader<'a>) -> Result<Option<Self>, Malformed> {
        let mut part = Operation::decode(operation, reader)?;
        if let Some(Operation::Create(create)) = &mut part {
            create.operation = match (operation, create.mode) {
                (_, 4) => op::CREATE_CONTAINER,
                (op::CREATE_TTL, 0..=3) => op::CREATE,
                _ => operation,
            };
        }
        Ok(part)
    }

    fn decode(operation: i32, reader: &mut Reader<'a>) -> Result<Option<Operation<'a>>, Malformed> {
        Ok(Some(match operation {
            op::CREATE | op::CREATE2 | op::CREATE_CONTAINER | op::CREATE_TTL => {
                Operation::Create(Create {
                    operation,
                    path: reader.string()?,
                    data: reader.buffer()?,
                    acl: reader.acl()?,
                    mode: reader.i32()?,
                    ttl_ms: if operation == op::CREATE_TTL { reader.i64()? } else { -1 },
                })
            }
            op::DELETE => Operation::Delete { path: reader.string()?, version: reader.i32()? },
            op::SET_DATA => Operation::SetData {
                path: reader.string()?,
                data: reader.buffer()?,
                version: reader.i32()?,
            },
            op::CHECK => Operation::Check { path: reader.string()?, version: reader.i32()? },
            _ => return Ok(None),
        }))
    }
}

impl<'a> Read<'a> {
    fn decode(operation: i32, reader: &mut Reader<'a>) -> Result<Option<Read<'a>>, Malformed> {
        Ok(Some(match operation {
            op::EXISTS => Read::Exists { path: reader.string()?, watch: reader.bool()? },
            op::GET_DATA => Read::GetData { path: reader.string()?, watch: reader.bool()? },
            op::GET_CHILDREN | op::GET_CHILDREN2 => Read::GetChildren {
                path: reader.string()?,
                watch: reader.bool()?,
                with_stat: operation == op::GET_CHILDREN2,
            },
            op::GET_ACL => Read::GetAcl(reader.string()?),
            op::GET_ALL_CHILDREN_NUMBER => Read::GetAllChildrenNumber(reader.string()?),
            op::GET_EPHEMERALS => Read::GetEphemerals(reader.string()?),
            op::MULTI_READ => Read::Multi(parts(reader, Read::decode_part)?),
            op::SYNC => Read::Sync(reader.string()?),
            op::ADD_WATCH => Read::AddWatch { path: reader.string()?, mode: reader.i32()? },
            op::CHECK_WATCHES => Read::CheckWatches { path: reader.string()?, kind: reader.i32()? },
            op::REMOVE_WATCHES => {
                Read::RemoveWatches { path: reader.string()?, kind: reader.i32()? }
            }
            op::SET_WATCHES | op::SET_WATCHES2 => {
                let mut lists = WatchLists {
                    zxid: reader.i64()?,
                    data: reader.list(Reader::string)?,
                    exists: reader.list(Reader::string)?,
                    children: reader.list(Reader::string)?,
                    ..WatchLists::default()
                };
                if operation == op::SET_WATCHES2 {
                    lists.persistent = reader.list(Reader::string)?;
                    lists.recursive = reader.list(Reader::string)?;
                }
                Read::SetWatches(Box::new(lists))
            }
            op::WHO_AM_I => Read::WhoAmI,
            op::PING => Read::Ping,
            _ => return Ok(None),
        }))
    }

    /// Decodes a part of a multiRead. Such a part sets no watch, whatever its flag says.
    fn decode_part(operation: i32, reader: &mut Reader<'a>) -> Result<Option<Read<'a>>, Malformed> {
        let path = reader.string()?;
        let _watch = reader.bool()?;
        Ok(match operation {
            op::GET_DATA => Some(Read::GetData { path, watch: false }),
            op::GET_CHILDREN => Some(Read::GetChildren { path, watch: false, with_stat: false }),
            _ => None,
        })
    }
}

/// Decodes the parts of a multi with `part`. The multi is malformed if `part` returns `None`, which
/// means that the operation is not allowed there.
fn parts<'a, T>(
    reader: &mut Reader<'a>,
    part: impl Fn(i32, &mut Reader<'a>) -> Result<Option<T>, Malformed>,
) -> Result<Vec<T>, Malformed> {
    let mut parts = Vec::new();
    loop {
        let operation = reader.i32()?;
        let is_end = reader.bool()?;
        let _error = reader.i32()?;
        if is_end {
            return Ok(parts);
        }
        parts.push(part(operation, reader)?.ok_or(Malformed)?);
    }
}
