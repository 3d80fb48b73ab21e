//! The network of the core world. It delays, duplicates and reorders messages. Unlike that of the
//! full world, it may lose them without notifying either end.

use jangada_raft::NodeId;

use crate::choices::Choices;
use crate::fault_injector::FaultInjector;
use crate::faults::{Fault, FaultCounts};

/// The normal delay of a message, as on a local network.
const DELAY_US: (u64, u64) = (50, 400);

/// The delay of a late message: up to a few heartbeats.
const DELAY_LONG_US: (u64, u64) = (5_000, 400_000);

/// The maximum delay of a duplicate: a few election timeouts.
const DUPLICATE_DELAY_US_MAX: u64 = 3_000_000;

/// When the copies of a message arrive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Delivery {
    Lost,
    Arrives(u64),
    Duplicated(u64, u64),
}

#[derive(Clone, Debug)]
pub(super) struct Network {
    members: usize,
    links: Vec<Link>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Link {
    is_cut: bool,
    /// When the last message that keeps its order arrives.
    last_us: u64,
}

impl Network {
    pub(super) fn new(members: usize) -> Network {
        Network { members, links: vec![Link::default(); members * members] }
    }

    pub(super) fn send(
        &mut self,
        (from, to): (NodeId, NodeId),
        now_us: u64,
        choices: &mut Choices,
        (injector, counts): (&mut FaultInjector, &mut FaultCounts),
    ) -> Delivery {
        let place = self.place(from, to);
        let link = &mut self.links[place];
        if link.is_cut {
            return Delivery::Lost;
        }
        let mut strikes = |fault, choices: &mut Choices| {
            let strikes = injector.should_inject(fault, choices);
            if strikes {
                counts.count(fault);
            }
            strikes
        };
        if strikes(Fault::MessageLost, choices) {
            return Delivery::Lost;
        }
        let is_late = strikes(Fault::MessageDelayed, choices);
        let delay = if is_late { DELAY_LONG_US } else { DELAY_US };
        let mut at_us = now_us + choices.between(delay.0, delay.1);
        // Later messages overtake a delayed one only if the link may reorder.
        if strikes(Fault::MessageReordered, choices) {
            at_us += choices.between(0, DELAY_US.1);
        } else {
            at_us = at_us.max(link.last_us + 1);
            link.last_us = at_us;
        }
        if strikes(Fault::MessageDuplicated, choices) {
            return Delivery::Duplicated(at_us, at_us + choices.between(0, DUPLICATE_DELAY_US_MAX));
        }
        Delivery::Arrives(at_us)
    }

    pub(super) fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.links[self.place(from, to)].is_cut
    }

    pub(super) fn is_split(&self) -> bool {
        self.links.iter().any(|link| link.is_cut)
    }

    pub(super) fn cut(&mut self, from: NodeId, to: NodeId) {
        let place = self.place(from, to);
        self.links[place].is_cut = true;
    }

    /// Lets the next message arrive before those that are in flight on the link.
    pub(super) fn reset(&mut self, from: NodeId, to: NodeId) {
        let place = self.place(from, to);
        self.links[place].last_us = 0;
    }

    pub(super) fn heal(&mut self) {
        self.links.iter_mut().for_each(|link| link.is_cut = false);
    }

    fn place(&self, from: NodeId, to: NodeId) -> usize {
        (from.0 as usize - 1) * self.members + to.0 as usize - 1
    }
}
