//! The queue from a snapshot's receiver to the engine's writer.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::chunk::Rows;
use super::restore::{Arrived, RestoreError, RestoreState};
use crate::engine::Meta;

/// The most bytes that wait for the writer. Sixteen chunks take little memory, and are enough for
/// the disk never to wait for the network.
const WAITING_BYTES_MAX: usize = 4 << 20;

pub(crate) enum StageCommand {
    /// Drop any staged rows, and start again.
    Begin,
    Rows(Rows),
    /// The last chunk has arrived, so install the state if its rows match.
    Finish(Box<Arrived>),
    /// Drop the staged rows.
    Abandon,
}

#[derive(Default)]
pub(crate) struct Staging {
    /// Whether a state is being installed, or is not yet taken by the state machine. It is outside
    /// the lock, because every batch reads it.
    finishing: AtomicBool,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    commands: VecDeque<StageCommand>,
    waiting_bytes: usize,
    /// Numbers the restorations, so that stale ones are ignored.
    number: u64,
    outcome: Option<Result<(), RestoreError>>,
    /// Installed, but not yet taken by the state machine.
    installed: Option<Meta>,
}

impl Staging {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts another restoration, and returns its number.
    pub(crate) fn restart(&self, command: Option<StageCommand>) -> u64 {
        let mut inner = self.inner();
        let number = inner.number + 1;
        *inner = Inner { number, commands: command.into_iter().collect(), ..Inner::default() };
        number
    }

    pub(crate) fn push(&self, number: u64, command: StageCommand) {
        let mut inner = self.inner();
        if inner.number != number {
            return;
        }
        if matches!(command, StageCommand::Finish(_)) && inner.outcome.is_none() {
            self.finishing.store(true, Ordering::Release);
        }
        inner.waiting_bytes += command.bytes();
        inner.commands.push_back(command);
    }

    pub(crate) fn has_room(&self) -> bool {
        self.inner().waiting_bytes < WAITING_BYTES_MAX
    }

    pub(crate) fn is_finishing(&self) -> bool {
        self.finishing.load(Ordering::Acquire)
    }

    /// The next command, and the number of its restoration.
    pub(crate) fn pop(&self) -> Option<(u64, StageCommand)> {
        let mut inner = self.inner();
        let command = inner.commands.pop_front()?;
        inner.waiting_bytes -= command.bytes();
        Some((inner.number, command))
    }

    /// Records the result of a restoration, unless it already has one or was replaced.
    pub(crate) fn end(&self, number: u64, outcome: Result<Meta, RestoreError>) {
        let mut inner = self.inner();
        if inner.number != number || inner.outcome.is_some() {
            return;
        }
        self.finishing.store(outcome.is_ok(), Ordering::Release);
        inner.outcome = Some(outcome.map(|meta| inner.installed = Some(meta)));
    }

    pub(crate) fn state(&self, number: u64) -> RestoreState {
        let inner = self.inner();
        match &inner.outcome {
            _ if inner.number != number => RestoreState::Failed(RestoreError::Replaced),
            None if self.is_finishing() => RestoreState::Finishing,
            None => RestoreState::Receiving,
            Some(Ok(())) => RestoreState::Done,
            Some(Err(error)) => RestoreState::Failed(error.clone()),
        }
    }

    pub(crate) fn take_installed(&self) -> Option<Meta> {
        let meta = self.inner().installed.take()?;
        self.finishing.store(false, Ordering::Release);
        Some(meta)
    }
}

impl StageCommand {
    fn bytes(&self) -> usize {
        match self {
            StageCommand::Rows(rows) => rows.bytes(),
            StageCommand::Begin | StageCommand::Finish(_) | StageCommand::Abandon => 0,
        }
    }
}
