//! The messages between clients and hosts. They are encoded as commands are, so a later version can
//! add variants and fields.

use std::any::type_name;
use std::time::Duration;

use bytes::Bytes;
use jangada::replica::{decode_value, encode_value};
use jangada::{GroupId, Index, NodeId, SessionId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::directory::Outcome;
use crate::error::Error;
use crate::key::{BytesVisitor, KEY_BYTES_MAX, Key, Span};
use crate::machine::{Shard, ShardLayout};
use crate::range::{Header, ShardId};
use crate::recovery::{DirectoryForce, Step};

/// The longest name of a shard or a zone.
pub const NAME_BYTES_MAX: usize = 255;

/// The largest encoded command or query, as in gRPC.
pub const REQUEST_BYTES_MAX: usize = 4 << 20;

/// The largest encoded reply or answer.
pub const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The bytes of a backup in one message.
pub(crate) const CHUNK_BYTES: u64 = 1 << 20;

/// How long a host holds a [`Call::Wait`] at most. The client then learns that it still runs.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(10);

/// A call, and the host that is to carry it out.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Request {
    /// `None` for whichever host receives it.
    pub(crate) to: Option<NodeId>,
    /// A request is forwarded only once, because two hosts with old addresses may name each other.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_forwarded: bool,
    /// Set if the client has only learned the address, which another cluster may have taken since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<u64>,
    pub(crate) call: Call,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Asks for the route to a key of the shard with this name.
    Locate(String, Key),
    OpenSession(GroupId),
    /// Proposes a command, with its session and its serial number there.
    Propose(GroupId, Option<(SessionId, u64)>, Versioned),
    Query(GroupId, Versioned),
    /// Asks for the ID of a shard, linearizably.
    Find(String),
    /// Asks for the names of all shards, linearizably.
    List,
    Reserve(String),
    Renew(ShardId),
    /// Bootstraps a range of a shard that is being created.
    Found(ShardId, Contents),
    /// Lets a range serve, if the directory lists it.
    Publish(GroupId),
    /// Succeeds once the shard is gone.
    Delete(String, ShardId),
    /// Writes a backup of a range into a new transfer.
    Export(GroupId),
    /// Reads a chunk of a transfer, from an offset.
    Download(u64, u64),
    /// Writes a chunk into a transfer or into a new one, at an offset.
    Upload(Option<u64>, u64, Blob),
    Health,
    /// Asks for the replicas on the host.
    Replicas,
    AddHost(NodeId, String),
    /// Succeeds once the host has no replica.
    Drain(NodeId),
    Undrain(NodeId),
    RemoveHost(NodeId),
    /// Takes the next steps of a recovery from the loss of these hosts. The value is a result,
    /// which has the lost keys once no step is left.
    ForceRanges(Vec<NodeId>),
    /// Asks for what a recovery must know of the replicas on the host, and for its copy of the
    /// directory if that has a later position than this.
    Inventory(Option<(u64, Index)>),
    /// Says that this host runs, and has this address for clients.
    Announce(NodeId, String),
    /// Takes these steps of a recovery on the host.
    Steps(Vec<(GroupId, Step)>),
    /// Makes the host the only voter of the directory.
    ForceDirectory(DirectoryForce),
    /// As `Reserve`, for a shard that is made from a backup.
    ReserveRestore(String),
    /// As `ForceRanges`, with all hosts that remain and their addresses for clients.
    ForceRangesWith(Vec<NodeId>, Vec<(NodeId, String)>),
    /// As `Query`, once the answer no longer has this digest, or after [`WAIT_MAX`].
    Wait(GroupId, Versioned, u64),
}

/// An encoded command or query with its version. An older host would drop the fields that it does
/// not know.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Versioned(pub(crate) u16, pub(crate) Blob);

/// What a new range begins with.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Contents {
    /// The empty state with all keys, and perhaps a first command.
    Empty(Option<Versioned>),
    /// These keys of the backup in this transfer.
    Backup(Span, u64),
}

/// The response to a [`Request`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Response {
    pub(crate) result: Result<Served, Error>,
    /// The leader of the range that was asked, if that is on another host.
    pub(crate) leader: Option<Contact>,
}

#[doc(hidden)]
impl From<Error> for Response {
    fn from(error: Error) -> Response {
        Response { result: Err(error), leader: None }
    }
}

/// The result of a [`Call`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Served {
    Done,
    Route(Route),
    Session(SessionId),
    /// A reply, a chunk, or any other result that may be large.
    Value(Blob),
    /// An answer, and the end of the range that has given it.
    Answer(Blob, Option<Key>),
    /// The range does not serve the key, because it has this header. Nothing was applied.
    Refused(Box<Header>),
    /// The range does not know the session. This attempt has applied nothing.
    Expired,
    /// No session can be opened, because the leader's disk is full.
    NoSpace,
    Directory(Outcome),
    /// A transfer, with its size and the keys that its backup holds for certain.
    Exported(u64, u64, Span),
    Uploaded(u64),
}

/// Where a range was last seen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Route {
    pub(crate) cluster: Option<u64>,
    pub(crate) shard: ShardId,
    pub(crate) group: GroupId,
    pub(crate) span: Span,
    /// The leader comes first.
    pub(crate) hosts: Vec<Contact>,
}

/// A host, and its address for clients. That is empty if it is unknown.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Contact {
    pub(crate) id: NodeId,
    pub(crate) address: String,
}

/// An encoded value within a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Blob(pub Bytes);

impl Blob {
    /// Encodes a value.
    ///
    /// # Errors
    /// If that fails, or takes more than `bytes_max` bytes.
    pub fn encode<T: Serialize>(value: &T, bytes_max: usize) -> Result<Blob, Error> {
        let name = type_name::<T>();
        match encode_value(value) {
            Ok(bytes) if bytes.len() <= bytes_max => Ok(Blob(bytes.into())),
            Ok(_) => Err(Error::TooLarge(format!(
                "a `{name}` has more than {bytes_max} bytes; divide the request"
            ))),
            Err(error) => Err(Error::Encoding(format!("cannot encode a `{name}`: {error}"))),
        }
    }

    /// Decodes the value.
    ///
    /// # Errors
    /// If it has another type.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Error> {
        decode_value(&self.0).map_err(|error| undecodable::<T>(&error))
    }
}

pub(crate) fn undecodable<T>(error: &std::io::Error) -> Error {
    // Serde's message may quote the whole value.
    Error::Encoding(format!(
        "cannot decode a `{}`: {:.200}; build clients and hosts with the same types",
        type_name::<T>(),
        error.to_string()
    ))
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Blob, D::Error> {
        deserializer.deserialize_bytes(BytesVisitor).map(|bytes| Blob(bytes.into()))
    }
}

pub(crate) fn check_name(name: &str) -> Result<(), Error> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
        let rule =
            format!("a name must have 1 to {NAME_BYTES_MAX} bytes, and no control character");
        return Err(Error::Invalid(rule));
    }
    Ok(())
}

pub(crate) fn checked_key(key: Key) -> Result<Key, Error> {
    match key.0.len() {
        0..=KEY_BYTES_MAX => Ok(key),
        _ => Err(Error::TooLarge(format!("a key may have at most {KEY_BYTES_MAX} bytes"))),
    }
}

pub(crate) fn key_of<S: Shard>(command: &S::Command) -> Result<Key, Error> {
    let key = S::Layout::command_key(command);
    checked_key(key.ok_or_else(|| Error::invalid("a client may propose only commands with a key"))?)
}

/// The error for a result that does not belong to its call.
pub(crate) fn unexpected() -> Error {
    Error::in_doubt("a host has given an unexpected response; check its version")
}
