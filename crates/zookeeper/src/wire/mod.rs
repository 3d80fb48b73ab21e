//! The encoding of ZooKeeper's messages and files, which its authors call *jute*.
//!
//! All numbers are big-endian. A frame, buffer, string or list begins with its length as an `i32`,
//! and -1 stands for null. Records have no tags: their fields simply follow each other.
//!
//! Invariant: no length in the input decides an allocation. Lists grow with the items that are
//! really there.

mod request;

use std::borrow::Cow;

use bytes::BufMut;
pub(crate) use request::{Connect, Create, Operation, Read, Reconfig, Request, WatchLists, Write};
use smol_str::SmolStr;

/// The numbers of the operations, as in ZooKeeper's `ZooDefs.OpCode`.
#[expect(missing_docs, reason = "the names are ZooKeeper's")]
pub mod op {
    pub const CREATE: i32 = 1;
    pub const DELETE: i32 = 2;
    pub const EXISTS: i32 = 3;
    pub const GET_DATA: i32 = 4;
    pub const SET_DATA: i32 = 5;
    pub const GET_ACL: i32 = 6;
    pub const SET_ACL: i32 = 7;
    pub const GET_CHILDREN: i32 = 8;
    pub const SYNC: i32 = 9;
    pub const PING: i32 = 11;
    pub const GET_CHILDREN2: i32 = 12;
    pub const CHECK: i32 = 13;
    pub const MULTI: i32 = 14;
    pub const CREATE2: i32 = 15;
    pub const RECONFIG: i32 = 16;
    pub const CHECK_WATCHES: i32 = 17;
    pub const REMOVE_WATCHES: i32 = 18;
    pub const CREATE_CONTAINER: i32 = 19;
    pub const DELETE_CONTAINER: i32 = 20;
    pub const CREATE_TTL: i32 = 21;
    pub const MULTI_READ: i32 = 22;
    pub const AUTH: i32 = 100;
    pub const SET_WATCHES: i32 = 101;
    pub const SASL: i32 = 102;
    pub const GET_EPHEMERALS: i32 = 103;
    pub const GET_ALL_CHILDREN_NUMBER: i32 = 104;
    pub const SET_WATCHES2: i32 = 105;
    pub const ADD_WATCH: i32 = 106;
    pub const WHO_AM_I: i32 = 107;
    pub const CREATE_SESSION: i32 = -10;
    pub const CLOSE_SESSION: i32 = -11;
    pub const ERROR: i32 = -1;
}

/// Why a request has failed, with the numbers of ZooKeeper's `KeeperException.Code`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(i32)]
pub enum Code {
    /// An earlier part of the same multi has failed.
    RuntimeInconsistency = -2,
    /// A field has a value that its type does not have.
    MarshallingError = -5,
    /// The operation is unknown, or switched off.
    Unimplemented = -6,
    /// A path, a flag or a member list is invalid.
    BadArguments = -8,
    /// Too few servers of the new ensemble run.
    NewConfigNoQuorum = -13,
    /// The node, or the parent of a new one, does not exist.
    NoNode = -101,
    /// The ACL does not permit the operation.
    NoAuth = -102,
    /// The node has another version.
    BadVersion = -103,
    /// The parent is ephemeral.
    NoChildrenForEphemerals = -108,
    /// The node exists.
    NodeExists = -110,
    /// The node has children.
    NotEmpty = -111,
    /// The ACL is empty, or names an unknown scheme or an invalid identity.
    InvalidAcl = -114,
    /// The credentials are refused.
    AuthFailed = -115,
    /// The member is in read-only mode.
    NotReadOnly = -119,
    /// The connection has no such watch.
    NoWatcher = -121,
    /// `reconfigEnabled` is not set.
    ReconfigDisabled = -123,
    /// The server demands an authentication that the connection lacks.
    AuthenticationRequired = -124,
    /// A hard quota is used up, or the ensemble has no space.
    QuotaExceeded = -125,
}

impl Code {
    /// Returns the code with this number, if there is one.
    pub(crate) fn of(number: i32) -> Option<Code> {
        use Code::*;
        let all = [
            RuntimeInconsistency,
            MarshallingError,
            Unimplemented,
            BadArguments,
            NewConfigNoQuorum,
            NoNode,
            NoAuth,
            BadVersion,
            NoChildrenForEphemerals,
            NodeExists,
            NotEmpty,
            InvalidAcl,
            AuthFailed,
            NotReadOnly,
            NoWatcher,
            ReconfigDisabled,
            AuthenticationRequired,
            QuotaExceeded,
        ];
        all.into_iter().find(|code| *code as i32 == number)
    }

    /// Whether the code means that the client has no access.
    pub(crate) fn is_denial(self) -> bool {
        matches!(self, Code::NoAuth | Code::AuthFailed | Code::AuthenticationRequired)
    }
}

/// What a client learns about a node besides its data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stat {
    /// The zxid at which the node was created.
    pub czxid: i64,
    /// The zxid at which the node's data was last changed.
    pub mzxid: i64,
    /// When the node was created, in Unix milliseconds.
    pub ctime: i64,
    /// When the node's data was last changed, in Unix milliseconds.
    pub mtime: i64,
    /// How often its data has changed.
    pub version: i32,
    /// How often a child was created or deleted.
    pub cversion: i32,
    /// How often its ACL has changed.
    pub aversion: i32,
    /// The session that owns the node if the node is ephemeral, and otherwise 0.
    pub ephemeral_owner: i64,
    /// The bytes of its data.
    pub data_length: i32,
    /// The number of its children.
    pub num_children: i32,
    /// The zxid at which a child was last created or deleted.
    pub pzxid: i64,
}

/// One entry of an ACL: what an identity may do.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct AclEntry {
    pub(crate) permissions: i32,
    pub(crate) scheme: SmolStr,
    pub(crate) id: SmolStr,
}

/// The bytes are not the record that was expected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a record is malformed")]
pub struct Malformed;

impl From<Malformed> for std::io::Error {
    fn from(error: Malformed) -> std::io::Error {
        std::io::Error::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// Decodes fields from the front of a slice. Each method fails if the slice ends too early.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// Reads the next `N` bytes.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (first, rest) = self.0.split_first_chunk().ok_or(Malformed)?;
        self.0 = rest;
        Ok(*first)
    }

    /// Reads an `int`.
    pub fn i32(&mut self) -> Result<i32, Malformed> {
        self.array().map(i32::from_be_bytes)
    }

    /// Reads a `long`.
    pub fn i64(&mut self) -> Result<i64, Malformed> {
        self.array().map(i64::from_be_bytes)
    }

    /// Reads a `long` as an unsigned number.
    pub fn u64(&mut self) -> Result<u64, Malformed> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads a `boolean`, for which any byte but 0 is true.
    pub fn bool(&mut self) -> Result<bool, Malformed> {
        self.array().map(|[byte]| byte != 0)
    }

    /// Reads a `buffer`; `None` for null.
    pub fn buffer(&mut self) -> Result<Option<&'a [u8]>, Malformed> {
        match self.length()? {
            Some(length) => self.0.split_off(..length).map(Some).ok_or(Malformed),
            None => Ok(None),
        }
    }

    /// Reads a `ustring`. Null counts as empty, because several clients send null for an empty
    /// string. As in Java, invalid UTF-8 becomes U+FFFD, which no path may contain.
    pub fn string(&mut self) -> Result<Cow<'a, str>, Malformed> {
        let bytes = self.buffer()?.unwrap_or_default();
        // The strict check is several times as fast.
        Ok(str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Cow::from))
    }

    /// Reads a `vector`, and decodes each of its items with `item`. Null counts as empty.
    pub fn list<T>(
        &mut self,
        mut item: impl FnMut(&mut Reader<'a>) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        (0..self.length()?.unwrap_or(0)).map(|_| item(self)).collect()
    }

    /// Reads a [`Stat`].
    pub fn stat(&mut self) -> Result<Stat, Malformed> {
        Ok(Stat {
            czxid: self.i64()?,
            mzxid: self.i64()?,
            ctime: self.i64()?,
            mtime: self.i64()?,
            version: self.i32()?,
            cversion: self.i32()?,
            aversion: self.i32()?,
            ephemeral_owner: self.i64()?,
            data_length: self.i32()?,
            num_children: self.i32()?,
            pzxid: self.i64()?,
        })
    }

    pub(crate) fn acl(&mut self) -> Result<Vec<AclEntry>, Malformed> {
        self.list(|reader| {
            let permissions = reader.i32()?;
            Ok(AclEntry {
                permissions,
                scheme: reader.string()?.into(),
                id: reader.string()?.into(),
            })
        })
    }

    /// Reads the length of a buffer or a list; `None` for null.
    fn length(&mut self) -> Result<Option<usize>, Malformed> {
        match self.i32()? {
            -1 => Ok(None),
            length => usize::try_from(length).map(Some).map_err(|_| Malformed),
        }
    }
}

/// Encodes the fields that [`BufMut`] lacks.
pub trait Put: BufMut {
    /// Appends the length of a buffer or a list.
    ///
    /// # Panics
    /// If the length exceeds an `i32`, which the limits on requests and replies rule out.
    fn put_length(&mut self, length: usize) {
        self.put_i32(i32::try_from(length).expect("no field is larger than a frame"));
    }

    /// Appends a `buffer`; `None` is null.
    fn put_buffer(&mut self, bytes: Option<&[u8]>) {
        let Some(bytes) = bytes else { return self.put_i32(-1) };
        self.put_length(bytes.len());
        self.put_slice(bytes);
    }

    /// Appends a `ustring`.
    fn put_string(&mut self, text: &str) {
        self.put_buffer(Some(text.as_bytes()));
    }

    /// Appends a [`Stat`].
    fn put_stat(&mut self, stat: &Stat) {
        for number in [stat.czxid, stat.mzxid, stat.ctime, stat.mtime] {
            self.put_i64(number);
        }
        for number in [stat.version, stat.cversion, stat.aversion] {
            self.put_i32(number);
        }
        self.put_i64(stat.ephemeral_owner);
        self.put_i32(stat.data_length);
        self.put_i32(stat.num_children);
        self.put_i64(stat.pzxid);
    }

    /// Appends the header of one part of a multi: the part's operation, and its error or 0.
    fn put_part(&mut self, operation: i32, error: i32) {
        self.put_i32(operation);
        self.put_u8(0);
        self.put_i32(error);
    }

    /// Appends the header that ends a multi.
    fn put_end_of_parts(&mut self) {
        self.put_i32(-1);
        self.put_u8(1);
        self.put_i32(-1);
    }
}

impl<T: BufMut> Put for T {}

/// Returns the size of what [`put_acl`] appends, in bytes.
pub(crate) fn acl_bytes(acl: &[AclEntry]) -> usize {
    4 + acl.iter().map(|entry| 12 + entry.scheme.len() + entry.id.len()).sum::<usize>()
}

pub(crate) fn put_acl(out: &mut impl BufMut, acl: &[AclEntry]) {
    out.put_length(acl.len());
    for entry in acl {
        out.put_i32(entry.permissions);
        out.put_string(&entry.scheme);
        out.put_string(&entry.id);
    }
}

/// Appends the body of a client's create request, with the ACL that allows everything to everybody.
/// `mode` is the number of ZooKeeper's `CreateMode`.
pub fn put_create(out: &mut impl BufMut, path: &str, data: &[u8], mode: i32) {
    out.put_string(path);
    out.put_buffer(Some(data));
    put_acl(out, &[AclEntry { permissions: 31, scheme: "world".into(), id: "anyone".into() }]);
    out.put_i32(mode);
}

/// Appends the result of a failed part of a multi, which has the error in its header and its body.
pub(crate) fn put_failed_part(out: &mut impl BufMut, error: i32) {
    out.put_part(op::ERROR, error);
    out.put_i32(error);
}

/// Appends a frame: a length, followed by the bytes that `content` writes.
pub fn put_frame(out: &mut Vec<u8>, content: impl FnOnce(&mut Vec<u8>)) {
    let begin = out.len();
    out.put_i32(0);
    content(out);
    let length = out.len() - begin - 4;
    (&mut out[begin..]).put_length(length);
}

/// Appends the frame of a reply. If `body` fails, its output is dropped, and the reply has only the
/// error.
pub(crate) fn put_reply(
    out: &mut Vec<u8>,
    xid: i32,
    zxid: i64,
    body: impl FnOnce(&mut Vec<u8>) -> Result<(), Code>,
) {
    put_frame(out, |out| {
        out.put_i32(xid);
        out.put_i64(zxid);
        let error_at = out.len();
        out.put_i32(0);
        if let Err(code) = body(out) {
            out.truncate(error_at);
            out.put_i32(code as i32);
        }
    });
}
