//! Tells a client how far its proposal has got, so that it can trace where the time goes.
//!
//! A member reads no clock, so it only calls the client's observer, which does. Nothing that the
//! member decides depends on an observer. A proposal without one costs a look into an empty map.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use jangada_entry::{Entry, ProposalId};
use jangada_raft::Index;

use crate::machine::StateMachine;
use crate::member::Member;

/// A point on a proposal's way through the member that has received it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// It has left the queue: for this leader's log, or for the leader.
    Submitted,
    /// Its entry is in this member's log, and waits to be synced.
    Appended,
    /// This member has synced the entry. A quorum of others may commit it sooner.
    Durable,
    /// This member knows that the entry is committed, and applies it next.
    Committed,
}

/// Receives the stages of one proposal. The event thread calls it, so it must not block. A stage
/// is repeated if the proposal is submitted again, and none follows once the observer is dropped.
pub trait StageObserver: Send + Sync {
    /// The proposal has reached `stage` just now.
    fn reached(&self, stage: Stage);
}

/// A member's reference to a [`StageObserver`].
#[derive(Debug)]
pub struct Observer(Weak<dyn StageObserver>);

impl Observer {
    pub(crate) fn of(observer: &Arc<impl StageObserver + 'static>) -> Observer {
        Observer(Arc::downgrade(observer) as Weak<dyn StageObserver>)
    }

    fn tell(&self, stage: Stage) {
        self.0.upgrade().inspect(|observer| observer.reached(stage));
    }
}

/// The observed proposals of this member's clients, by sequence number.
#[derive(Debug, Default)]
pub(in crate::member) struct Observations(BTreeMap<u64, Observation>);

#[derive(Debug)]
struct Observation {
    observer: Observer,
    /// The index of the entry, from when it is appended until it is durable.
    awaits_sync: Option<Index>,
    /// The same until it is committed.
    awaits_commit: Option<Index>,
}

impl Observations {
    pub(in crate::member) fn begin(&mut self, proposal_id: ProposalId, observer: Observer) {
        let observation = Observation { observer, awaits_sync: None, awaits_commit: None };
        self.0.insert(proposal_id.sequence, observation);
    }

    pub(super) fn submitted(&self, sequence: u64) {
        self.0.get(&sequence).inspect(|observation| observation.observer.tell(Stage::Submitted));
    }

    /// Reports an entry that enters the log, if it was proposed in the process `boot_id`.
    #[inline]
    pub(in crate::member) fn appended(&mut self, boot_id: u64, entry: &Entry) {
        if self.0.is_empty() {
            return;
        }
        let proposal_id = entry.header().proposal_id;
        let found = self.0.get_mut(&proposal_id.sequence);
        if let Some(observation) = found.filter(|_| proposal_id.boot_id == boot_id) {
            let index = Some(entry.log_id().index);
            (observation.awaits_sync, observation.awaits_commit) = (index, index);
            observation.observer.tell(Stage::Appended);
        }
    }
}

impl<M: StateMachine> Member<M> {
    /// Reports the entries that have become durable or committed, and forgets dropped observers.
    pub(in crate::member) fn report_stages(&mut self) {
        if self.observations.0.is_empty() {
            return;
        }
        let (durable, commit) = (self.raft.durable_index(), self.raft.commit_index());
        self.observations.0.retain(|_, Observation { observer, awaits_sync, awaits_commit }| {
            if awaits_sync.take_if(|index| *index <= durable).is_some() {
                observer.tell(Stage::Durable);
            }
            if awaits_commit.take_if(|index| *index <= commit).is_some() {
                observer.tell(Stage::Committed);
            }
            observer.0.strong_count() > 0
        });
    }
}
