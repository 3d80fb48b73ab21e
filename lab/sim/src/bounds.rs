//! **Unstable.** Checks the members' queues, windows and buffers against their production limits,
//! and records the highest size of each.
//!
//! A queue that grows without bound breaks no safety property, so no other check would notice it in
//! a run of a few seconds.

use jangada::driver::{Bound, Event, Overshoot};
use jangada::host::HostEvent;
use jangada_entry::HEADER_BYTES;
use jangada_net::PeerMessage;

use crate::invariants::Violation;

/// An upper bound for the size of a configuration entry. Members create these entries themselves,
/// so [`Bounds::record_inbox`] does not measure them.
const CONFIGURATION_BYTES: u64 = 2 << 10;

/// The highest size that a queue reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Highest {
    /// Names the queue.
    pub name: &'static str,
    /// The highest size.
    pub held: u64,
    /// The limit when the queue reached that size; `None` if it has no limit and is only reported.
    pub max: Option<u64>,
}

/// The highest size of every queue.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Bounds {
    highest: Vec<Highest>,
    /// The size of the largest entry so far. Some queues may exceed their limit by one entry.
    frame_bytes: u64,
    /// The most bytes of proposals that one member received in one step.
    step_bytes: u64,
    /// How many bytes of proposals a member may hold back and add to those of a later step.
    held_bytes_max: u64,
}

impl Bounds {
    /// No observations yet. Members hold back at most this many bytes of proposals.
    #[must_use]
    pub fn new(held_bytes_max: u64) -> Bounds {
        Bounds { held_bytes_max, ..Bounds::default() }
    }

    /// As [`Bounds::new`], for members that also change their configuration.
    #[must_use]
    pub(crate) fn of_members(held_bytes_max: u64) -> Bounds {
        Bounds { frame_bytes: CONFIGURATION_BYTES, ..Bounds::new(held_bytes_max) }
    }

    /// Measures the input of the next step. Proposals that arrive in one step count as one piece.
    pub fn record_inbox(&mut self, inbox: &[HostEvent]) {
        let mut step_bytes = 0;
        for event in inbox {
            match event {
                HostEvent::Root(Event::Propose(builder)) => {
                    let bytes = builder.entry_bytes() as u64;
                    self.frame_bytes = self.frame_bytes.max(bytes);
                    step_bytes += bytes;
                }
                HostEvent::Received { message: PeerMessage::Forward { proposals, .. }, .. } => {
                    let bytes = |payload: &[u8]| (HEADER_BYTES + payload.len()) as u64;
                    step_bytes += proposals.iter().map(|p| bytes(&p.payload)).sum::<u64>();
                }
                _ => {}
            }
        }
        self.step_bytes = self.step_bytes.max(step_bytes);
        self.record_size("events in one step", inbox.len() as u64);
    }

    /// Checks a queue against its limit.
    ///
    /// # Errors
    /// If it exceeds the limit.
    pub fn check(&mut self, bound: Bound) -> Result<(), Violation> {
        let Bound { name, held, max, overshoot } = bound;
        let max = max.saturating_add(match overshoot {
            Overshoot::Strict => 0,
            Overshoot::Entry => self.frame_bytes,
            Overshoot::Step => self.step_bytes + self.held_bytes_max,
        });
        let highest = self.of(name);
        if highest.max.is_none() || highest.held < held {
            (highest.held, highest.max) = (held, Some(max));
        }
        if held <= max {
            return Ok(());
        }
        Err(Violation {
            invariant: "every queue stays within its limit",
            seen: format!("{name}: {held} of {max}"),
        })
    }

    /// Records the size of a queue without a limit.
    pub fn record_size(&mut self, name: &'static str, held: u64) {
        let highest = self.of(name);
        highest.held = highest.held.max(held);
    }

    /// Merges the observations of another run.
    pub fn add(&mut self, other: &Bounds) {
        for Highest { name, held, max } in &other.highest {
            let highest = self.of(name);
            if highest.held <= *held {
                (highest.held, highest.max) = (*held, *max);
            }
        }
    }

    /// The highest size of every queue, in the order of first observation.
    #[must_use]
    pub fn highest(&self) -> &[Highest] {
        &self.highest
    }

    fn of(&mut self, name: &'static str) -> &mut Highest {
        // Equal names usually share one address, so the text comparison is rare.
        let known = |highest: &Highest| std::ptr::eq(highest.name, name) || highest.name == name;
        let place = self.highest.iter().position(known).unwrap_or(self.highest.len());
        if place == self.highest.len() {
            self.highest.push(Highest { name, held: 0, max: None });
        }
        &mut self.highest[place]
    }
}

impl std::fmt::Display for Bounds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (place, Highest { name, held, max }) in self.highest.iter().enumerate() {
            let gap = if place == 0 { "" } else { ", " };
            match max {
                Some(max) => write!(f, "{gap}{name} {held} of {max}")?,
                None => write!(f, "{gap}{name} {held}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use jangada_entry::{EntryBuilder, EntryType, ProposalId};

    use super::*;

    fn bound(held: u64, max: u64, overshoot: Overshoot) -> Bound {
        Bound { name: "a queue", held, max, overshoot }
    }

    fn proposal(bytes: usize) -> Event {
        let mut buffer = EntryBuilder::buffer(bytes);
        buffer.resize(HEADER_BYTES + bytes, 0);
        Event::Propose(EntryBuilder::new(buffer, EntryType::Command, 1, 0, ProposalId::default()))
    }

    #[test]
    fn a_queue_above_its_limit_is_a_violation() {
        let mut bounds = Bounds::new(0);
        assert_eq!(bounds.check(bound(5, 5, Overshoot::Strict)), Ok(()));
        let above =
            bounds.check(bound(6, 5, Overshoot::Strict)).expect_err("it is above its limit");
        assert_eq!(above.invariant, "every queue stays within its limit");
        assert_eq!(bounds.highest(), [Highest { name: "a queue", held: 6, max: Some(5) }]);
    }

    #[test]
    fn overshoot_is_limited_to_one_entry_or_step() {
        let frame = HEADER_BYTES as u64 + 100;
        let mut bounds = Bounds::new(7);
        bounds.record_inbox(&[proposal(100), proposal(50)].map(HostEvent::Root));
        assert!(bounds.check(bound(5 + frame, 5, Overshoot::Entry)).is_ok());
        assert!(bounds.check(bound(6 + frame, 5, Overshoot::Entry)).is_err());
        let step = frame + HEADER_BYTES as u64 + 50;
        assert!(bounds.check(bound(5 + step + 7, 5, Overshoot::Step)).is_ok());
        assert!(bounds.check(bound(6 + step + 7, 5, Overshoot::Step)).is_err());
        assert!(bounds.check(bound(6, 5, Overshoot::Strict)).is_err());
    }

    #[test]
    fn merging_runs_keeps_the_peak_size() {
        let mut one = Bounds::new(0);
        let mut other = Bounds::new(0);
        one.check(bound(3, 5, Overshoot::Strict)).expect("within");
        other.check(bound(4, 6, Overshoot::Strict)).expect("within");
        other.record_size("a number", 9);
        one.add(&other);
        assert_eq!(one.to_string(), "a queue 4 of 6, a number 9");
    }
}
