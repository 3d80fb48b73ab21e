//! Draws the faults that leave a member half alive, for longer than the other faults last.
//!
//! A member stands still, or only some of its messages get through. Raft stays safe, but leases,
//! sessions and probes go wrong if they take such a member for a healthy one. That shows only after
//! several election timeouts, so a run has one of these faults at a time, and waits for its end.

use std::fmt;

use jangada_net::ConnectionClass;
use jangada_raft::NodeId;

use crate::application::Application;
use crate::choices::Choices;
use crate::faults::Fault;
use crate::runtime::network::{Blockage, Network};
use crate::world::timeline::Who;
use crate::world::{FAULT_PERIOD, World};

/// The faults that an [`Impairment`] stands for.
pub const HALF_ALIVE: [Fault; 5] =
    [Fault::PausedLong, Fault::Suspended, Fault::DialBlocked, Fault::ClassCut, Fault::LargeLost];

/// How many fault periods a standstill lasts, and a blockage. Both outlast a session of ten
/// seconds.
const STANDSTILL_PERIODS: (u64, u64) = (50, 120);
const BLOCKAGE_PERIODS: (u64, u64) = (20, 140);

/// The time after such a fault in which its consequences show, and no other one begins.
const AFTERMATH_US: u64 = 2_000_000;

/// The largest error of a clock that is wrong from the start, in either direction: 30 days.
const WRONG_MS: u64 = 30 * 86_400_000;

/// One occurrence of such a fault.
#[derive(Clone, Debug)]
pub struct Impairment {
    /// What goes wrong.
    pub effect: Effect,
    /// When it ends, in simulated microseconds.
    pub until_us: u64,
}

/// What an [`Impairment`] does.
#[derive(Clone, Debug)]
pub enum Effect {
    /// These machines stand still.
    Standstill {
        /// One machine, or all.
        machines: Vec<NodeId>,
        /// Whether their monotonic clocks stop too.
        stops_clocks: bool,
    },
    /// These links, each from one machine to another, are blocked in part.
    Blocked(Vec<(NodeId, NodeId)>, Blockage),
}

impl Impairment {
    /// Draws the victims and the duration of a fault in [`HALF_ALIVE`].
    ///
    /// # Panics
    /// If `machines` is empty.
    pub fn draw(fault: Fault, machines: &[NodeId], now_us: u64, choices: &mut Choices) -> Self {
        let victim = *choices.pick(machines);
        let strikes_all = choices.below(3) > 0;
        let blockage = match fault {
            Fault::DialBlocked => Blockage::Dial,
            Fault::ClassCut => Blockage::Class(*choices.pick(&ConnectionClass::ALL)),
            Fault::LargeLost => Blockage::Large,
            _ => {
                let machines = if strikes_all { machines.to_vec() } else { vec![victim] };
                let periods = choices.between(STANDSTILL_PERIODS.0, STANDSTILL_PERIODS.1);
                return Impairment {
                    effect: Effect::Standstill {
                        machines,
                        stops_clocks: fault == Fault::Suspended,
                    },
                    until_us: now_us + periods * FAULT_PERIOD,
                };
            }
        };

        let mut peers: Vec<NodeId> = machines.iter().copied().filter(|it| *it != victim).collect();
        if !strikes_all && !peers.is_empty() {
            peers = vec![*choices.pick(&peers)];
        }
        let is_outgoing = choices.below(2) == 0;
        let link = |peer| if is_outgoing { (victim, peer) } else { (peer, victim) };
        let periods = choices.between(BLOCKAGE_PERIODS.0, BLOCKAGE_PERIODS.1);
        Impairment {
            effect: Effect::Blocked(peers.into_iter().map(link).collect(), blockage),
            until_us: now_us + periods * FAULT_PERIOD,
        }
    }

    /// Blocks the links, if this is a blockage.
    pub fn block(&self, network: &Network) {
        if let Effect::Blocked(links, blockage) = &self.effect {
            network.block(links, *blockage, self.until_us);
        }
    }

    /// When the next such fault may begin, and the run may end.
    #[must_use]
    pub fn over_us(&self) -> u64 {
        self.until_us + AFTERMATH_US
    }
}

impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "until {:.3} s, ", self.until_us as f64 / 1e6)?;
        let (links, what) = match &self.effect {
            Effect::Standstill { machines, stops_clocks } => {
                let machines: Vec<String> = machines.iter().map(NodeId::to_string).collect();
                let how = if *stops_clocks { "suspended" } else { "paused" };
                return write!(f, "these are {how}: {}", machines.join(", "));
            }
            Effect::Blocked(links, Blockage::Dial) => (links, "connections".to_owned()),
            Effect::Blocked(links, Blockage::Large) => (links, "large packets".to_owned()),
            Effect::Blocked(links, Blockage::Class(class)) => {
                (links, format!("{class:?} connections").to_lowercase())
            }
        };
        let links: Vec<String> = links.iter().map(|(from, to)| format!("{from} to {to}")).collect();
        write!(f, "{what} are blocked from {}", links.join(", "))
    }
}

/// The error of a wall clock that is wrong from the start, in milliseconds.
pub fn wrong_clock_ms(choices: &mut Choices) -> i64 {
    choices.below(2 * WRONG_MS) as i64 - WRONG_MS as i64
}

/// The state of these faults in a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HalfAlive {
    /// When the last one is over, with its aftermath.
    over_us: u64,
    /// Whether the run has had its planned duration, so that no further one begins.
    is_closed: bool,
}

impl<A: Application> World<A> {
    pub(super) fn inject_impairment(&mut self) {
        if self.half_alive.is_closed || self.now_us() < self.half_alive.over_us {
            return;
        }
        let Some(fault) = HALF_ALIVE.into_iter().find(|fault| self.should_inject(*fault)) else {
            return;
        };
        self.counts.count(fault);
        let now_us = self.now_us();
        let impairment = Impairment::draw(fault, &self.members(), now_us, &mut self.choices);
        self.half_alive.over_us = impairment.over_us();
        self.note(format_args!("{impairment}"));
        self.record(Who::World, format_args!("{impairment}"));

        impairment.block(&self.network);
        let Effect::Standstill { machines, stops_clocks } = impairment.effect else { return };
        for member in machines {
            self.pause(member, impairment.until_us - now_us);
            if stops_clocks {
                let node = self.nodes.get_mut(&member).expect("listed");
                node.clocks.suspend(now_us, impairment.until_us);
            }
        }
    }

    /// Draws whether a member starts with a wrong wall clock. Its next start mends that.
    pub(super) fn draw_clock_at_start(&mut self, member: NodeId) {
        let is_wrong = self.should_inject(Fault::ClockWrong);
        let offset_ms = is_wrong.then(|| wrong_clock_ms(&mut self.choices));
        self.nodes.get_mut(&member).expect("listed").clocks.set_at_start(offset_ms);
        if let Some(offset_ms) = offset_ms {
            self.counts.count(Fault::ClockWrong);
            let what = format_args!("starts with a wall clock off by {offset_ms} ms");
            self.record(Who::Member(member), what);
        }
    }

    /// Lets no further one of these faults begin. Returns when the last one is over.
    pub(crate) fn close_impairments(&mut self) -> u64 {
        self.half_alive.is_closed = true;
        self.half_alive.over_us
    }
}
