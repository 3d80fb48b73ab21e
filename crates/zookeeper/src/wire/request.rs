//! The requests of clients. They borrow their paths and data from the frame.

use std::borrow::Cow;

use super::{AclEntry, Malformed, Reader, op};

/// The first frame of a connection, which opens or resumes a session.
#[derive(Debug)]
pub(crate) struct Connect<'a> {
    pub(crate) last_zxid_seen: i64,
    pub(crate) timeout_ms: i32,
    /// 0 for a new session.
    pub(crate) session: i64,
    pub(crate) password: &'a [u8],
    /// Whether the client accepts a member in read-only mode. Old clients leave the field out, and
    /// refuse a response that has it.
    pub(crate) accepts_read_only: Option<bool>,
}

/// Any later frame, after its xid.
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

/// What can be a part of a multi.
#[derive(Debug)]
pub(crate) enum Operation<'a> {
    Create(Create<'a>),
    Delete { path: Cow<'a, str>, version: i32 },
    SetData { path: Cow<'a, str>, data: Option<&'a [u8]>, version: i32 },
    Check { path: Cow<'a, str>, version: i32 },
}

#[derive(Debug)]
pub(crate) struct Create<'a> {
    /// Which of the four operations for it the client has used.
    pub(crate) operation: i32,
    pub(crate) path: Cow<'a, str>,
    pub(crate) data: Option<&'a [u8]>,
    pub(crate) acl: Vec<AclEntry>,
    /// The number of ZooKeeper's `CreateMode`.
    pub(crate) mode: i32,
    /// -1 for none.
    pub(crate) ttl_ms: i64,
}

/// A change of the ensemble. The lists are separated by commas.
#[derive(Debug)]
pub(crate) struct Reconfig<'a> {
    pub(crate) joining: Cow<'a, str>,
    pub(crate) leaving: Cow<'a, str>,
    /// All servers of the new ensemble. If there are any, the other two lists do not count.
    pub(crate) members: Cow<'a, str>,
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
        let mut it = Reader(frame);
        let _protocol_version = it.i32()?;
        Ok(Connect {
            last_zxid_seen: it.i64()?,
            timeout_ms: it.i32()?,
            session: it.i64()?,
            password: it.buffer()?.unwrap_or_default(),
            accepts_read_only: it.bool().ok(),
        })
    }
}

impl<'a> Request<'a> {
    /// Decodes an operation's number and its body. As in ZooKeeper, further bytes are ignored.
    pub(crate) fn decode(bytes: &'a [u8]) -> Result<Request<'a>, Malformed> {
        let it = &mut Reader(bytes);
        let operation = it.i32()?;
        Ok(match operation {
            op::AUTH => {
                let (_type, scheme) = (it.i32()?, it.string()?);
                Request::Auth { scheme, credentials: it.buffer()?.unwrap_or_default() }
            }
            op::SASL => Request::Sasl(it.buffer()?.unwrap_or_default()),
            _ => match Write::decode(operation, it)? {
                Some(write) => Request::Write(write),
                None => Read::decode(operation, it)?.map_or(Request::Unknown, Request::Read),
            },
        })
    }
}

impl<'a> Write<'a> {
    fn decode(operation: i32, it: &mut Reader<'a>) -> Result<Option<Write<'a>>, Malformed> {
        Ok(Some(match operation {
            op::MULTI => Write::Multi(parts(it, Operation::decode)?),
            op::SET_ACL => Write::SetAcl { path: it.string()?, acl: it.acl()?, version: it.i32()? },
            op::RECONFIG => Write::Reconfig(Reconfig {
                joining: it.string()?,
                leaving: it.string()?,
                members: it.string()?,
                version: it.i64()?,
            }),
            op::CLOSE_SESSION => Write::CloseSession,
            op::CHECK => return Ok(None),
            _ => return Ok(Operation::decode(operation, it)?.map(Write::Single)),
        }))
    }

    /// Whether it adds no data, so that an ensemble without space can accept it.
    pub(crate) fn only_removes(&self) -> bool {
        let removes =
            |it: &Operation<'_>| matches!(it, Operation::Delete { .. } | Operation::Check { .. });
        match self {
            Write::Single(operation) => removes(operation),
            Write::Multi(operations) => operations.iter().all(removes),
            Write::SetAcl { .. } => false,
            Write::Reconfig(_) | Write::CloseSession => true,
        }
    }
}

impl<'a> Operation<'a> {
    fn decode(operation: i32, it: &mut Reader<'a>) -> Result<Option<Operation<'a>>, Malformed> {
        Ok(Some(match operation {
            op::CREATE | op::CREATE2 | op::CREATE_CONTAINER | op::CREATE_TTL => {
                Operation::Create(Create {
                    operation,
                    path: it.string()?,
                    data: it.buffer()?,
                    acl: it.acl()?,
                    mode: it.i32()?,
                    ttl_ms: if operation == op::CREATE_TTL { it.i64()? } else { -1 },
                })
            }
            op::DELETE => Operation::Delete { path: it.string()?, version: it.i32()? },
            op::SET_DATA => {
                Operation::SetData { path: it.string()?, data: it.buffer()?, version: it.i32()? }
            }
            op::CHECK => Operation::Check { path: it.string()?, version: it.i32()? },
            _ => return Ok(None),
        }))
    }
}

impl<'a> Read<'a> {
    fn decode(operation: i32, it: &mut Reader<'a>) -> Result<Option<Read<'a>>, Malformed> {
        Ok(Some(match operation {
            op::EXISTS => Read::Exists { path: it.string()?, watch: it.bool()? },
            op::GET_DATA => Read::GetData { path: it.string()?, watch: it.bool()? },
            op::GET_CHILDREN | op::GET_CHILDREN2 => Read::GetChildren {
                path: it.string()?,
                watch: it.bool()?,
                with_stat: operation == op::GET_CHILDREN2,
            },
            op::GET_ACL => Read::GetAcl(it.string()?),
            op::GET_ALL_CHILDREN_NUMBER => Read::GetAllChildrenNumber(it.string()?),
            op::GET_EPHEMERALS => Read::GetEphemerals(it.string()?),
            op::MULTI_READ => Read::Multi(parts(it, Read::decode_part)?),
            op::SYNC => Read::Sync(it.string()?),
            op::ADD_WATCH => Read::AddWatch { path: it.string()?, mode: it.i32()? },
            op::CHECK_WATCHES => Read::CheckWatches { path: it.string()?, kind: it.i32()? },
            op::REMOVE_WATCHES => Read::RemoveWatches { path: it.string()?, kind: it.i32()? },
            op::SET_WATCHES | op::SET_WATCHES2 => {
                let mut lists = WatchLists {
                    zxid: it.i64()?,
                    data: it.list(Reader::string)?,
                    exists: it.list(Reader::string)?,
                    children: it.list(Reader::string)?,
                    ..WatchLists::default()
                };
                if operation == op::SET_WATCHES2 {
                    lists.persistent = it.list(Reader::string)?;
                    lists.recursive = it.list(Reader::string)?;
                }
                Read::SetWatches(Box::new(lists))
            }
            op::WHO_AM_I => Read::WhoAmI,
            op::PING => Read::Ping,
            _ => return Ok(None),
        }))
    }

    /// A part of a multiRead, which leaves no watch whatever its flag says.
    fn decode_part(operation: i32, it: &mut Reader<'a>) -> Result<Option<Read<'a>>, Malformed> {
        let (path, _watch) = (it.string()?, it.bool()?);
        Ok(match operation {
            op::GET_DATA => Some(Read::GetData { path, watch: false }),
            op::GET_CHILDREN => Some(Read::GetChildren { path, watch: false, with_stat: false }),
            _ => None,
        })
    }
}

/// Decodes the parts of a multi. One that `part` does not know makes it malformed.
fn parts<'a, T>(
    it: &mut Reader<'a>,
    part: impl Fn(i32, &mut Reader<'a>) -> Result<Option<T>, Malformed>,
) -> Result<Vec<T>, Malformed> {
    let mut parts = Vec::new();
    loop {
        let (operation, is_end, _error) = (it.i32()?, it.bool()?, it.i32()?);
        if is_end {
            return Ok(parts);
        }
        parts.push(part(operation, it)?.ok_or(Malformed)?);
    }
}
