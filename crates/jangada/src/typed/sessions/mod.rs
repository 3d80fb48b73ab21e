//! Sessions: commands that are applied exactly once and in order (thesis §6.3).
//!
//! A client that proposes a command again may have it applied twice, and one that has several in
//! flight may lose one while the next commits. So each command of a session carries a serial
//! number. The replicated [`SessionTable`] applies only the next number, answers a repeated one
//! with the stored reply, and ignores one that is ahead. The client, [`Session`], keeps each
//! command until it has the reply, and sends the unanswered ones again whenever one fails.
//!
//! Invariants:
//! 1. A command of a session is applied at most once, only after all earlier ones, and never after
//!    the session has ended.
//! 2. The table is stored in the same transaction and snapshot as the state. Otherwise a command
//!    could be applied again, or get the reply to a command that never happened.
//! 3. The table follows from the log alone, whatever the batches and the member's clock are.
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
