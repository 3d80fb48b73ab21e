//! The results of applied commands.

use super::api::{DeleteRangeResponse, KvError, PutResponse, TxnResponse};
use super::command::Alarm;
use super::deferred::DeferredResponse;
use super::lease::LeaseResponse;

/// A successful command's response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CommandResponse {
    /// To [`Command::Put`](crate::Command::Put).
    Put(PutResponse),
    /// To [`Command::DeleteRange`](crate::Command::DeleteRange).
    DeleteRange(DeleteRangeResponse),
    /// To [`Command::Txn`](crate::Command::Txn).
    Txn(TxnResponse),
    /// To [`Command::Compact`](crate::Command::Compact) and
    /// [`Command::BumpRevision`](crate::Command::BumpRevision).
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
    /// To [`Command::Quota`](crate::Command::Quota).
    Quota,
    /// To [`Command::Standby`](crate::Command::Standby): the resulting epoch, or `None` if the
    /// store is not a standby.
    Standby(Option<u64>),
    /// To a put, a deletion or a transaction whose keys have yet to be read.
    /// [`Reply::complete`] turns it into one of the first three variants.
    Deferred(Box<DeferredResponse>),
}

/// The reply to a command's client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply {
    /// The store's revision after the command.
    pub revision: i64,
    /// The response, or why the command was rejected. A rejected command has changed nothing.
    pub result: Result<CommandResponse, KvError>,
}

/// The result of an applied command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApplyResult {
    /// The reply to the client.
    pub reply: Reply,
    /// A digest of the changed rows and the outcome. It leaves out the keys that the command
    /// returns, because only the member that answers reads them.
    pub digest: u64,
}
