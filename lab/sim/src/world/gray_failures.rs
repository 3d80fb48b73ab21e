//! Injects gray failures, which are stalled disks and state machine errors, and checks how members
//! react:
//!
//! A member with a gray failure keeps responding to heartbeats, so Raft alone would neither replace
//! it as leader nor stop it from serving wrong data.
//!
//! 1. A process aborts because of its disk if and only if the world has stalled that disk for long
//!    enough. A leader steps down long before that.
//! 2. A member is quarantined only if its state machine has made an error. When a leader reports
//!    different hashes, at least one comes from such a member.
//! 3. Responses of a diverged state machine do not count until its hash equals that of the others.
//!    A quarantined member sends no snapshots, and no member may keep a part that it sent before.
//! 4. At the end of a run no expected member has a diverged state.

use std::collections::BTreeMap;

use jangada::driver::SnapshotWork;
use jangada::raw::{Quarantine, SnapshotSupport, StateMachine};
use jangada_net::{SnapshotMessage, SnapshotRefusal};
use jangada_raft::{Index, NodeId, RoleKind};

use crate::application::{Application, set_fault_pending};
use crate::faults::Fault;
use crate::invariants::Violation;
use crate::panics::Panic;
use crate::runtime::ExitReason;
use crate::world::jobs::SYNC_SLOW_US;
use crate::world::timeline::Who;
use crate::world::{Death, ScheduledEvent, World};

/// The start of the store's panic message for an unreadable engine. The two texts must match.
pub(super) const UNREADABLE: &str = "the engine cannot be read while a command is applied";

/// The shortest stall: most of an election timeout.
const STALL_US_MIN: u64 = 500_000;

/// How far a stall may exceed the stall timeout.
const STALL_BEYOND_US: u64 = 4_000_000;

/// How much the member and the world may disagree about a stall's duration: twice the longest time
/// that a member counts between two steps, plus a step.
const STALL_TOLERANCE_US: u64 = 2_200_000;

/// The delay until the operator restarts a quarantined member that has no snapshots and must replay
/// its log.
const RESTART_US: (u64, u64) = (10_000, 4_000_000);

/// A period in which a disk completes no sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Stall {
    pub(crate) fault: Fault,
    /// Whether it has delayed a write.
    pub(crate) felt: bool,
    pub(crate) since_us: u64,
    pub(crate) until_us: u64,
}

/// The log write that a member is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PendingWrite {
    /// When the write began, in simulated time.
    pub(crate) since_us: u64,
    /// The same according to the member's clock.
    pub(crate) monotonic_us: u64,
    /// Whether the member led when the write began, and has not stepped down since.
    pub(crate) led: bool,
}

/// Checks that a quarantined member reads no snapshot for a peer (gray failure invariant 3).
pub(crate) fn check_snapshot_work(
    member: NodeId,
    quarantine: Option<Quarantine>,
    work: SnapshotWork,
) -> Result<SnapshotWork, Violation> {
    let (peer, _, what) = work.name();
    if what != "read" || quarantine.is_none() {
        return Ok(work);
    }
    Err(Violation {
        invariant: "a member in quarantine sends no snapshot",
        seen: format!("{member} reads a snapshot for {peer}"),
    })
}

impl<A: Application> World<A> {
    /// Draws a stalled disk and a state machine error.
    pub(crate) fn inject_gray_failures(&mut self, member: NodeId) {
        if self.should_inject(Fault::DiskStalled) {
            let stall_abort_us = self.options.member.stall_abort_us;
            let longest_us = stall_abort_us.saturating_add(STALL_BEYOND_US);
            let lasts_us = self.choices.between(STALL_US_MIN, longest_us);
            // A stall affects a leader most.
            let leader = self.leader().filter(|_| self.choices.below(2) == 0);
            self.stall(leader.unwrap_or(member), Fault::DiskStalled, lasts_us);
        }
        self.inject_machine_error(member);
    }

    /// The running member that leads in the highest term.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        let leaders = self.members().into_iter().filter_map(|member| {
            let soft_state = self.status(member)?.soft_state;
            (soft_state.role == RoleKind::Leader).then_some((soft_state.term, member))
        });
        leaders.max().map(|(_, member)| member)
    }

    fn inject_machine_error(&mut self, member: NodeId) {
        if self.should_inject(Fault::MachineErred) && self.may_corrupt(member) {
            let node = &self.nodes[&member];
            if let Some(running) = node.running.as_ref().filter(|_| !node.refused) {
                set_fault_pending(&running.seen, true);
                self.ledger.expect_machine_error(member);
            }
        }
    }

    /// Lets a member's disk complete no sync for `lasts_us`.
    pub(crate) fn stall(&mut self, member: NodeId, fault: Fault, lasts_us: u64) {
        let since_us = self.now_us();
        let until_us = since_us + lasts_us;
        self.note(format_args!("{member}'s disk hangs until {until_us}"));
        let seconds = until_us as f64 / 1e6;
        let what = format_args!("has a disk that hangs until {seconds:.3} s");
        self.record(Who::Member(member), what);
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        // A stall that begins during another one extends it.
        let before = node.stall.filter(|stall| since_us < stall.until_us);
        let since_us = before.map_or(since_us, |stall| stall.since_us);
        node.stall = Some(Stall { fault, felt: false, since_us, until_us });
    }

    /// Checks that a member whose write hangs steps down and aborts in time (gray failure invariant
    /// 1).
    pub(crate) fn check_stalled_disk(&mut self, member: NodeId) -> Result<(), Violation> {
        let now_us = self.now_us();
        let timeout_us = self.options.member.election_timeout_us;
        let stall_abort_us = self.options.member.stall_abort_us;
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        let (Some(running), Some(write)) = (&node.running, &mut node.write) else { return Ok(()) };
        let status = running.process.member().status();
        // A paused process cannot react, and a lack of space is no stall.
        let since_us = write.since_us.max(node.paused_until_us);
        if status.log_full {
            write.since_us = now_us;
            write.monotonic_us = node.clocks.now(now_us).monotonic_us;
        }
        let lasts_us = now_us.saturating_sub(since_us.max(write.since_us));
        let leads = status.soft_state.role == RoleKind::Leader;
        if write.led && !leads {
            write.led = false;
            self.operator.actions.stalled_leaders += 1;
        }
        let seen = |what: &str| format!("member {member} {what} after {lasts_us} us in one write");
        // The leader may wait four times as long unless other voters are faster, and forever if it
        // is the only voter.
        let is_alone = status.configuration.voters == [member];
        if leads && !is_alone && lasts_us > 8 * timeout_us + STALL_TOLERANCE_US {
            return Err(Violation {
                invariant: "a leader whose disk stalls leads no more",
                seen: seen("leads"),
            });
        }
        if lasts_us > stall_abort_us + stall_abort_us / 10 + STALL_TOLERANCE_US {
            return Err(Violation {
                invariant: "no process waits for its disk for ever",
                seen: seen("lives on"),
            });
        }
        Ok(())
    }

    /// Checks that a long stall explains an abort, and ends the process (gray failure invariant 1).
    pub(crate) fn check_abort(&mut self, member: NodeId, stalled_us: u64) -> Result<(), Violation> {
        let now_us = self.now_us();
        let node = &self.nodes[&member];
        let monotonic_us = node.clocks.now(now_us).monotonic_us;
        let stalls = node.stall.filter(|stall| {
            // A paused process notices the end of a stall only when it continues.
            let unseen = node.paused_since_us <= stall.until_us;
            let seen_us = stall.until_us.max(if unseen { node.paused_until_us } else { 0 });
            now_us <= seen_us + STALL_TOLERANCE_US
        });
        let excused = stalls.zip(node.write).is_some_and(|(stall, write)| {
            // A pause or a slow sync may precede the stall.
            let before_us = write.since_us.max(node.paused_until_us) + SYNC_SLOW_US.1;
            let most_is_of_the_stall = stall.since_us <= before_us;
            most_is_of_the_stall
                && stalled_us <= monotonic_us - write.monotonic_us + STALL_TOLERANCE_US
        });
        let long_enough = stalled_us >= self.options.member.stall_abort_us;
        if excused && long_enough {
            self.record(Who::Member(member), format_args!("aborts, as its disk has stalled"));
            self.operator.actions.aborted += 1;
            let death = match self.choices.below(2) {
                0 => Death::Killed,
                _ => Death::PowerLost,
            };
            self.end(member, death);
            return Ok(());
        }
        Err(Violation {
            invariant: "a process gives up its disk only when that stalls",
            seen: format!(
                "member {member} stops after {stalled_us} us in one write; the world knows of the \
                 stall {:?} and the write {:?} at {now_us}",
                node.stall, node.write
            ),
        })
    }

    /// Handles the panic of a member whose storage engine has lost data that a command needs. It
    /// stays down, because a restart would fail again.
    pub(crate) fn handle_unreadable(
        &mut self,
        member: NodeId,
        panic: Panic,
    ) -> Result<(), Violation> {
        // An injected disk error loses no data, nor does a crash in an operation that may fail.
        let disk = &self.nodes[&member].disk;
        if disk.is_dead() || disk.recall_failure().is_some() {
            return self.handle_exit(member, ExitReason::Start(panic.message));
        }
        self.record(Who::Member(member), format_args!("stops permanently: {}", panic.message));
        self.count_disk_faults(member);
        self.ledger.check_exit(member, &ExitReason::Start(panic.message))?;
        self.invariants.corrupted(member);
        self.nodes.get_mut(&member).expect("there is such a member").refused = true;
        self.end(member, Death::Killed);
        Ok(())
    }

    pub(crate) fn mark_diverged(&mut self, member: NodeId) {
        self.counts.count(Fault::MachineErred);
        self.note(format_args!("{member}'s machine errs"));
        self.record(Who::Member(member), format_args!("applies a wrong command"));
        self.ledger.mark_diverged(member);
    }

    /// Whether a member's state differs, or may differ, from what the log says (gray failure
    /// invariant 3).
    #[must_use]
    pub fn has_diverged(&self, member: NodeId) -> bool {
        self.ledger.has_diverged(member)
    }

    /// Records that a member has the correct hash again and has noticed it. A quarantined member
    /// still does not vote.
    pub(crate) fn mark_converged(&mut self, member: NodeId) {
        self.record(Who::Member(member), format_args!("has the same state as the others again"));
        self.note(format_args!("{member} has not diverged any more"));
        self.operator.actions.brought_back += 1;
        self.ledger.mark_converged(member);
    }

    /// Checks that a quarantined member has diverged (gray failure invariant 2). One without
    /// snapshots is restarted later, so that it replays its log.
    pub(crate) fn check_quarantine(
        &mut self,
        member: NodeId,
        quarantine: Quarantine,
    ) -> Result<(), Violation> {
        if !self.has_diverged(member) {
            return Err(Violation {
                invariant: "members that have applied the same hold the same hash",
                seen: format!("{member} is quarantined: {quarantine:?}"),
            });
        }
        self.operator.actions.quarantined += 1;
        self.record(Who::Member(member), format_args!("is quarantined"));
        let node = &self.nodes[&member];
        let machine = node.running.as_ref().map(|running| running.machine().snapshots());
        if machine == Some(SnapshotSupport::None) {
            let after_us = self.choices.between(RESTART_US.0, RESTART_US.1);
            let boot = self.nodes[&member].boot;
            self.queue.push(self.now_us() + after_us, ScheduledEvent::Restart { member, boot });
        }
        Ok(())
    }

    /// Checks that a state machine error explains different hashes (gray failure invariant 2).
    pub(crate) fn check_hash_mismatch(
        &self,
        index: Index,
        hashes: &BTreeMap<NodeId, u64>,
    ) -> Result<(), Violation> {
        let sound = hashes.iter().filter(|(member, _)| !self.ledger.has_erred(**member));
        let mut sound = sound.map(|(_, hash)| hash);
        let first = sound.next();
        let differ = sound.any(|hash| Some(hash) != first);
        if !differ && hashes.keys().any(|member| self.ledger.has_erred(*member)) {
            return Ok(());
        }
        Err(Violation {
            invariant: "members that have applied the same hold the same hash",
            seen: format!("at {index}: {hashes:?}"),
        })
    }

    /// A diverged member may send a part of its state undetected. The receiver must notice that
    /// when a correct member sends the rest. The sender's process ends before the last chunk.
    /// Otherwise a majority might hold wrong data, and detection is guaranteed only for a minority.
    pub(crate) fn handle_snapshot_message(
        &mut self,
        member: NodeId,
        to: NodeId,
        message: &SnapshotMessage,
    ) {
        let has_diverged = self.has_diverged(member);
        match message {
            // The most dangerous moment: the snapshot will contain the error.
            SnapshotMessage::Offer { .. } => self.inject_machine_error(member),
            SnapshotMessage::Chunk(chunk) if has_diverged && chunk.is_last => {
                self.record(Who::Member(member), format_args!("would send {to} a wrong snapshot"));
                self.end(member, Death::Killed);
            }
            SnapshotMessage::Chunk(_) if has_diverged => {
                self.record(Who::Member(member), format_args!("sends {to} a part of a wrong one"));
                self.set_misled(to, true);
            }
            SnapshotMessage::Refused { reason: SnapshotRefusal::Invalid, .. } => {
                let misled = self.set_misled(member, false);
                self.operator.actions.found_out += u64::from(misled);
            }
            SnapshotMessage::Installed { .. } => {
                self.set_misled(member, false);
            }
            _ => {}
        }
    }

    /// Records whether a member holds a part of a diverged snapshot. Returns the previous value.
    fn set_misled(&mut self, member: NodeId, misled: bool) -> bool {
        let running = self.nodes.get_mut(&member).and_then(|node| node.running.as_mut());
        running.is_some_and(|running| std::mem::replace(&mut running.misled, misled))
    }
}

/// Whether a member has panicked because its storage engine cannot read what a command needs. Any
/// other panic fails the run.
pub(super) fn is_unreadable(panic: &Panic) -> bool {
    panic.message.starts_with(UNREADABLE)
}
