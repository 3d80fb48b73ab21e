//! The log that the log thread serves: the built-in one, or one in the application's store.

use std::collections::VecDeque;

use jangada_wal::{FileDisk, Wal, WalError};

use crate::log::Log;
use crate::log::requests::{LogRequest, LogResponse};
use crate::log::shared::SharedLog;
use crate::log::store::StoredLog;
use crate::member::{Event, LogWritten};

/// A log of either kind. Its methods mean what those of [`SharedLog`] mean.
pub(super) enum OpenLog {
    Wal(Box<SharedLog<FileDisk>>),
    /// Holds only the root group.
    Store {
        log: Box<StoredLog>,
        /// What the member last learned about space.
        is_full: bool,
    },
}

impl OpenLog {
    pub(super) fn bytes(&self) -> u64 {
        match self {
            OpenLog::Wal(log) => log.wal().bytes(),
            OpenLog::Store { log, .. } => log.bytes(),
        }
    }

    pub(super) fn wal_mut(&mut self) -> Option<&mut Wal<FileDisk>> {
        match self {
            OpenLog::Wal(log) => Some(log.wal_mut()),
            OpenLog::Store { .. } => None,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        match self {
            OpenLog::Wal(log) => log.is_full(),
            OpenLog::Store { is_full, .. } => *is_full,
        }
    }

    pub(super) fn serve(
        &mut self,
        requests: &mut VecDeque<LogRequest>,
        responses: &mut Vec<LogResponse>,
    ) -> Result<(), WalError> {
        let (log, was_full) = match self {
            OpenLog::Wal(log) => return log.serve(requests, responses),
            OpenLog::Store { log, is_full } => (log, is_full),
        };
        let Some(request) = requests.front() else { return Ok(()) };
        let served = serve_from_store(log, request, responses);
        // A store shows only by a write whether it has space.
        let is_full = matches!(served, Err(WalError::Full));
        if std::mem::replace(was_full, is_full) != is_full {
            responses.push(LogResponse::Space { is_full });
        }
        served.map(|()| drop(requests.pop_front()))
    }

    pub(super) fn serve_without_space(
        &mut self,
        requests: &mut VecDeque<LogRequest>,
        responses: &mut Vec<LogResponse>,
    ) -> Result<(), WalError> {
        let log = match self {
            OpenLog::Wal(log) => return log.serve_without_space(requests, responses),
            OpenLog::Store { log, .. } => log,
        };
        // The first request is the one that waits for space.
        for request in requests.split_off(1) {
            if matches!(request, LogRequest::Read(..) | LogRequest::Purge(..)) {
                match serve_from_store(log, &request, responses) {
                    Ok(()) => continue,
                    Err(WalError::Full) => {}
                    Err(error) => return Err(error),
                }
            }
            requests.push_back(request);
        }
        Ok(())
    }

    pub(super) fn reclaim(&mut self, responses: &mut Vec<LogResponse>) -> Result<bool, WalError> {
        match self {
            OpenLog::Wal(log) => log.reclaim(responses),
            OpenLog::Store { .. } => Ok(false),
        }
    }

    pub(super) fn report_space(&mut self, responses: &mut Vec<LogResponse>) {
        if let OpenLog::Wal(log) = self {
            log.report_space(responses);
        }
    }
}

fn serve_from_store(
    log: &mut StoredLog,
    request: &LogRequest,
    responses: &mut Vec<LogResponse>,
) -> Result<(), WalError> {
    let (place, event) = match request {
        LogRequest::Write(batches) => {
            let [(place, batch)] = batches.as_slice() else {
                unreachable!("a log store has one member, which writes one batch at a time")
            };
            log.append(batch)?;
            (place, Event::LogWritten(LogWritten { number: batch.number, last: batch.last }))
        }
        LogRequest::Read(place, read) => {
            (place, Event::LogRead { reader: read.reader, entries: log.read(read)? })
        }
        LogRequest::Purge(place, purge) => (place, Event::LogPurged(log.purge(purge)?)),
        LogRequest::Repair(place, command) => (place, Event::Repaired(log.repair(command)?)),
        LogRequest::Open { .. } | LogRequest::Remove { .. } | LogRequest::MarkLoss => {
            unreachable!("a host with groups has no log store")
        }
    };
    responses.push(LogResponse::Event(*place, event));
    Ok(())
}
