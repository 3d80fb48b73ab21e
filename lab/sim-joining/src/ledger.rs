//! The replicated state: a list of writes, and what joining needs to know about the members.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::BytesMut;
use jangada::NodeId;
use jangada::raw::{
    ApplyResult, Handle, Placement, SnapshotError, SnapshotSupport, SnapshotView, StateMachine,
};
use jangada_entry::{Entry, EntryBuilder};
use jangada_ops::prometheus::Exposition;
use jangada_ops::{Application, Published, Usage};
use jangada_zookeeper::joining::{Ensemble, HasEnsemble, server_of};
use jangada_zookeeper::moving::Origin;
use serde::{Deserialize, Serialize};

use crate::world::Kind;

#[derive(Serialize, Deserialize)]
pub(crate) enum Command {
    /// Appends a number. The reply is the length of the list.
    Write(u64),
    Publish {
        member: u64,
        name: String,
        serves: bool,
    },
    Unpublish(u64),
    /// Sets the first ensemble, unless there is one.
    Open(Ensemble),
    /// Replaces the ensemble.
    Declare(Ensemble),
    /// Replaces the ensemble with these lines, under a new version.
    Reconfig(String),
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) writes: Vec<u64>,
    /// The name of each member, and whether it has served clients.
    published: BTreeMap<u64, (String, bool)>,
    /// With the index at which it was set; 0 for the first.
    ensemble: Option<(Ensemble, i64)>,
}

/// The state machine. Clones share its state.
#[derive(Clone, Default)]
pub(crate) struct Ledger(Arc<Mutex<State>>);

/// The ledger of a running member.
pub(crate) struct LedgerApplication<M: StateMachine = Ledger> {
    pub(crate) ledger: Ledger,
    pub(crate) handle: Handle<M>,
    pub(crate) kind: Kind,
}

impl Command {
    /// The command and its version.
    pub(crate) fn encode(&self) -> (BytesMut, u16) {
        let mut buffer = EntryBuilder::buffer(0);
        buffer.extend(serde_json::to_vec(self).expect("a command has no map"));
        (buffer, 1)
    }
}

impl Ledger {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("a panic ends the run")
    }
}

impl StateMachine for Ledger {
    type Reply = usize;

    fn placement(&self) -> Placement {
        Placement::Inline
    }

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<usize>>) {
        let mut state = self.state();
        for entry in commands {
            let index = entry.log_id().index.0.cast_signed();
            match serde_json::from_slice(entry.payload()).expect("every command is valid") {
                Command::Write(number) => state.writes.push(number),
                Command::Publish { member, name, serves } => {
                    state.published.insert(member, (name, serves));
                }
                Command::Unpublish(member) => drop(state.published.remove(&member)),
                Command::Open(ensemble) => drop(state.ensemble.get_or_insert((ensemble, 0))),
                Command::Declare(ensemble) => state.ensemble = Some((ensemble, index)),
                Command::Reconfig(lines) => {
                    let ensemble = format!("{lines}version={index:x}").parse();
                    state.ensemble = Some((ensemble.expect("the lines are valid"), index));
                }
            }
            let digest = state.writes.last().copied().unwrap_or(0);
            results.push(ApplyResult { reply: state.writes.len(), digest });
        }
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn view(&self) -> SnapshotView {
        let state = self.state().clone();
        SnapshotView::new(move |out| Ok(serde_json::to_writer(out, &state)?))
    }

    fn load(&mut self, input: &mut dyn Read) -> Result<(), SnapshotError> {
        *self.state() = serde_json::from_reader(input).map_err(std::io::Error::from)?;
        Ok(())
    }
}

impl HasEnsemble for LedgerApplication {
    fn origin(&self) -> Origin {
        Origin::Empty
    }

    fn ensemble(&self) -> Option<(Arc<Ensemble>, i64)> {
        self.ledger.state().ensemble.clone().map(|(ensemble, zxid)| (Arc::new(ensemble), zxid))
    }

    fn declare_command(&self, ensemble: &Ensemble) -> (BytesMut, u16) {
        Command::Declare(ensemble.clone()).encode()
    }
}

impl<M: StateMachine> Application for LedgerApplication<M> {
    type Machine = M;

    fn published(&self) -> Vec<Published> {
        let published = |id, serves: bool| Published {
            id,
            name: self.name_of(id),
            client_urls: serves.then(String::new).into_iter().collect(),
        };
        match self.kind {
            Kind::Declared | Kind::Listed => {
                let all = self.ledger.state().published.clone();
                all.into_iter().map(|(id, (_, serves))| published(id, serves)).collect()
            }
            Kind::Ensemble | Kind::Move => {
                self.handle.members().iter().map(|member| published(member.id.0, false)).collect()
            }
        }
    }

    fn name_of(&self, member: u64) -> String {
        match self.kind {
            Kind::Declared | Kind::Listed => {
                self.ledger.state().published.get(&member).cloned().unwrap_or_default().0
            }
            Kind::Ensemble | Kind::Move => self.kind.name(server_of(NodeId(member)).into()),
        }
    }

    fn unpublish_command(&self, member: u64) -> (BytesMut, u16) {
        Command::Unpublish(member).encode()
    }

    fn is_short_of_space(&self) -> bool {
        false
    }

    fn check_memory(&self, _now: Duration) -> u64 {
        u64::MAX
    }

    fn is_over_quota(&self) -> bool {
        false
    }

    fn lag_bytes(&self) -> u64 {
        0
    }

    fn durable_index(&self) -> u64 {
        self.handle.with_status(|status| status.machine_durable.0)
    }

    fn usage(&self) -> Usage {
        Usage::default()
    }

    fn expose(&self, _exposition: &mut Exposition) {}
}
