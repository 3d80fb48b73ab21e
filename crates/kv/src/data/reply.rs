//! The result of an applied command: a response for its client, and a digest.

use super::api::{DeleteRangeResponse, KvError, PutResponse, TxnResponse};
use super::command::Alarm;
use super::lease::LeaseResponse;

/// The response to a command that succeeded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CommandResponse {
    /// To [`Command::Put`](crate::Command::Put).
    Put(PutResponse),
    /// To [`Command::DeleteRange`](crate::Command::DeleteRange).
    DeleteRange(DeleteRangeResponse),
    /// To [`Command::Txn`](crate::Command::Txn).
    Txn(TxnResponse),
    /// To [`Command::Compact`](crate::Command::Compact).
    Compact,
    /// To [`Command::Alarm`](crate::Command::Alarm): the alarms in question that are, or were,
    /// raised.
    Alarm(Vec<Alarm>),
    /// To [`Command::Member`](crate::Command::Member) and
    /// [`Command::RemoveMemberAttributes`](crate::Command::RemoveMemberAttributes).
    Member,
    /// To [`Command::Lease`](crate::Command::Lease).
    Lease(LeaseResponse),
    /// To [`Command::Auth`](crate::Command::Auth).
    Auth,
    /// To [`Command::Standby`](crate::Command::Standby): the epoch afterwards, or `None` if the
    /// store is no standby.
    Standby(Option<u64>),
}

/// The reply to the client that waits for a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply {
    /// The store's revision for the response header: the command's own if it changed anything.
    pub revision: i64,
    /// The response, or why the command was rejected. A rejected command changed nothing.
    pub result: Result<CommandResponse, KvError>,
}

/// The result of an applied command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApplyResult {
    /// The reply to the client.
    pub reply: Reply,
    /// A digest of the effects: the rows written and removed, and the response.
    pub digest: u64,
}
