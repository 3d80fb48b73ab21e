//! Sessions: commands that are applied exactly once and in order (thesis §6.3).
//!
//! A client that retries a command may have it applied twice. A client with several commands in
//! flight may lose one while the next commits. So each command of a session carries a serial
//! number. The replicated [`SessionTable`] applies only the command with the next number, answers a
//! repeated number with the stored reply, and refuses a number that is ahead. The client,
//! [`Session`], keeps each command until it has the reply, and sends the unanswered commands again
//! whenever an attempt fails.
//!
//! | module | concern |
//! |---|---|
//! | `table`, `row`, `limits` | the replicated state; `table` has a worked example |
//! | `command` | how a request is encoded in an entry |
//! | `client`, `pipeline`, `sender` | a client in this process; `sender` shows a retry |
//! | `remote` | calls for a client that keeps its serial numbers itself |
//!
//! Invariants:
//! 1. A command of a session is applied at most once, only after all earlier ones, and never after
//!    the session has ended.
//! 2. The table is stored in the same transaction and snapshot as the state. Otherwise a command
//!    could be applied again, or get the reply to a command that never happened.
//! 3. The table depends only on the log, and not on the member's clock or on how entries are
//!    grouped into batches.
//! 4. A client never gives one serial number to two commands.

mod client;
mod command;
mod error;
mod limits;
mod pipeline;
mod remote;
mod row;
mod sender;
mod table;

pub use client::{Session, SessionFuture};
pub(crate) use command::PLAIN;
pub use command::{SessionCommand, SessionId};
pub use error::{SessionError, SessionTableError};
pub use limits::SessionLimits;
pub use table::{SessionRefusal, SessionReply, SessionTable};
