//! **Unstable.** A typed state machine as the lower layer sees it, for runtimes of your own.
//!
//! [`IntoReplica`](crate::IntoReplica) turns an application's state machine into a [`Replica`],
//! which is a [`raw::StateMachine`](crate::raw::StateMachine). Each of its entries holds a
//! [`SessionCommand`], and each of its replies is a [`SessionReply`].

pub use crate::typed::durable::{Step, WRAPPER_KEY};
pub use crate::typed::encoding::{check_command, decode_command, decode_value, encode_value};
pub use crate::typed::replica::Replica;
pub use crate::typed::sessions::{
    SessionCommand, SessionRefusal, SessionReply, SessionTable, SessionTableError,
};
