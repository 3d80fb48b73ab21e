//! Simulates sessions of an in-memory list of numbers, which the member saves. After a restart the
//! sessions and the list must match.

use std::io;
use std::time::Duration;

use jangada::driver::{Bound, Overshoot};
use jangada::raw::Options;
use jangada::replica::{Replica, SessionCommand};
use jangada::{Context, IntoReplica, SessionLimits, StateMachine};
use jangada_raft::NodeId;
use serde::{Deserialize, Serialize};

use crate::application::Application;
use crate::disk::DiskHandle;

/// Few sessions with a short timeout, so that runs of a few seconds cover every way a session ends.
pub const LIMITS: SessionLimits = SessionLimits::DEFAULT
    .with_sessions_max(5)
    .with_in_flight_max(4)
    .with_session_bytes_max(1 << 10)
    .with_table_bytes_max(16 << 10)
    .with_timeout(Duration::from_secs(2));

/// Members save their state and purge their logs often enough for runs of a few seconds.
#[must_use]
pub fn member_options() -> Options {
    Options { save_after_bytes: 8 << 10, trailing_bytes_max: 4 << 10, ..Options::default() }
}

/// Replicates a [`List`] with its sessions.
#[derive(Clone, Copy, Debug, Default)]
pub struct ExactlyOnce;

/// Lists the numbers in its commands, in log order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct List {
    numbers: Vec<u64>,
}

impl List {
    /// The numbers, once per application.
    #[must_use]
    pub fn numbers(&self) -> &[u64] {
        &self.numbers
    }
}

impl StateMachine for List {
    type Command = u64;
    /// The command's position in the list, from 1.
    type Reply = u64;

    const SESSION_LIMITS: SessionLimits = LIMITS;

    fn apply(&mut self, number: u64, _: &Context) -> u64 {
        self.numbers.push(number);
        self.numbers.len() as u64
    }
}

impl Application for ExactlyOnce {
    type StateMachine = Replica<List>;
    type Worker = ();

    fn open(&self, _: &DiskHandle, _: NodeId) -> io::Result<(Self::StateMachine, ())> {
        Ok((List::default().into_replica().map_err(io::Error::other)?, ()))
    }

    fn work(&self, (): &mut (), _: u64) -> io::Result<Option<u64>> {
        Ok(None)
    }

    fn bounds(&self, replica: &Replica<List>) -> Vec<Bound> {
        let bound = |name, held: usize, max: usize| Bound {
            name,
            held: held as u64,
            max: max as u64,
            overshoot: Overshoot::Strict,
        };
        let sessions = replica.sessions();
        vec![
            bound("open sessions", sessions.open_sessions(), LIMITS.sessions_max),
            bound("session table, bytes", sessions.bytes(), LIMITS.table_bytes_max),
        ]
    }

    fn describe(&self, command: &[u8]) -> String {
        match SessionCommand::decode(command) {
            Some(SessionCommand::Propose { session, serial, answered_up_to, command }) => {
                let number: u64 = rmp_serde::from_slice(command).unwrap_or_default();
                format!(
                    "add {number} as {serial} of session {session}, answered to {answered_up_to}"
                )
            }
            Some(command) => format!("{command:?}"),
            None => format!("{} bytes that are no command", command.len()),
        }
    }
}
