//! The state machine that the library drives.

use std::collections::BTreeSet;
use std::io::Read;
use std::time::Instant;

use jangada::raw::{
    ApplyResult, Entry, Placement, SnapshotError, SnapshotSupport, SnapshotView, StateMachine,
};
use jangada_entry::EntryType;

use crate::service::Shared;
use crate::state::{Command, State};
use crate::tree::Tree;

/// Deleting so many nodes takes some milliseconds, or on a starved machine much longer.
const LONG_NODES: usize = 10_000;

/// Applies commands to a [`Service`](crate::service::Service), which it shares with the
/// connections.
#[derive(Debug)]
pub struct Machine {
    service: Shared,
}

impl Machine {
    /// Creates a state machine for `service`, which must not have applied any command yet.
    #[must_use]
    pub fn new(service: Shared) -> Machine {
        Machine { service }
    }

    /// Returns the service to which this machine applies commands.
    #[must_use]
    pub fn service(&self) -> &Shared {
        &self.service
    }
}

impl StateMachine for Machine {
    /// The proposer learns only that its command has been applied. A client's reply must keep its
    /// place among the events and reads of its connection, so the service queues the reply on that
    /// connection while it applies the command.
    type Reply = ();

    /// Applies commands on the event thread, because a command takes about a microsecond, which is
    /// less than a switch of threads.
    fn placement(&self) -> Placement {
        Placement::Inline
    }

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<()>>) {
        self.service.with(|service| {
            for entry in commands {
                let header = entry.header();
                let applied = service.apply(entry.payload(), header.log_id.index.0, header.time_ms);
                let digest = applied.expect("members propose only commands that they can apply");
                results.push(ApplyResult { reply: (), digest });
            }
        });
    }

    /// The end of a session deletes all of its ephemeral nodes.
    fn is_long(&self, entries: &[Entry]) -> bool {
        let commands = entries.iter().filter(|entry| entry.kind() == EntryType::Command);
        let ended = commands.filter_map(|entry| Command::ended_session(entry.payload()));
        let nodes_of = |session| {
            let count = |tree: &Tree| tree.ephemerals().get(&session).map_or(0, BTreeSet::len);
            self.service.with(|service| count(service.state().tree()))
        };
        ended.map(nodes_of).sum::<usize>() >= LONG_NODES
    }

    fn begin_history(&mut self, date_ms: u64) {
        self.service.with(|service| service.begin_history(date_ms));
    }

    fn is_essential(&self, _version: u16, command: &[u8]) -> bool {
        Command::decode(command).is_ok_and(|command| command.is_essential())
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn view(&self) -> SnapshotView {
        let view = self.service.with(|service| service.state().view());
        let snapshots = self.service.with(|service| service.measurements.snapshots.clone());
        SnapshotView::new(move |out| {
            let began = Instant::now();
            view.write_to(out).inspect(|()| snapshots.observe_ms(began.elapsed()))
        })
    }

    fn load(&mut self, input: &mut dyn Read) -> Result<(), SnapshotError> {
        let state = State::read(input)?;
        // The previous state is freed outside the lock.
        drop(self.service.with(|service| service.replace_state(state)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::Settings;

    #[test]
    fn a_written_snapshot_counts_in_snapshottime() {
        let machine = Machine::new(Shared::new(Settings::default(), 1));
        machine.view().write_to(&mut std::io::sink()).expect("the sink takes all");
        assert_eq!(machine.service.with(|service| service.measurements.snapshots.get().count), 1);
    }
}
