//! Checks that things happen on time while faults last, and keeps two clocks for the clients' own
//! checks of leases and sessions.
//!
//! A lease must not run out while nobody can renew it, and must run out while all is well. Between
//! the two lies the time in which a member cannot know which is the case. So the world counts both
//! bounds, from what it has done to the members and not from what they believe:
//!
//! - [*Renewable* time](World::renewable_us) stands still only when certainly no leader can take a
//!   renewal. A lease that ends before its time on this clock has ended early.
//! - [*Served* time](World::served) runs only while one leader certainly can. A lease that outlasts
//!   its time on this clock ends late.
//!
//! Invariants:
//! 1. A member that has been cut off from its leader, or from every quorum, for
//!    five and a half election timeouts reports that it cannot serve.
//! 2. A healthy member that has kept up with a steady leader for a while reports that it can.
//! 3. The time of each command is right ([`TimeChecker`]).

use std::collections::BTreeMap;

use jangada::raw::Status;
use jangada_raft::{Index, NodeId, RoleKind, Term};

use crate::application::Application;
use crate::faults::Fault;
use crate::invariants::Violation;
use crate::world::checks::CHECK_PERIOD_US;
use crate::world::cluster_time::TimeChecker;
use crate::world::{DRIFT, World};

/// The name of invariant 1 in reports.
pub const CUT_OFF_CANNOT_SERVE: &str = "a member that is cut off reports that it cannot serve";

/// How much of its own pause a leader may take for a late step, in tenths of an election timeout.
const PAUSE_TENTHS: u64 = 5;

/// How long a leader may take to notice that its quorum is gone, if the last messages were slow.
const LOSS_TENTHS: u64 = 25;

/// How long the members may take to connect and to ping each other after a repair.
const CONTACT_TENTHS: u64 = 15;

/// For how many tenths of an election timeout a member may claim to serve without contact. A
/// ZooKeeper client with a session of ten election timeouts can still move then.
pub const CUT_OFF_TENTHS_MAX: u64 = 55;

/// After how long a member that keeps up must report that it can serve.
const STEADY_TENTHS_MAX: u64 = 30;

/// After these faults, members may not reach each other although the network is sound.
const OBSCURE_FAULTS: [Fault; 5] = [
    Fault::AddressChanged,
    Fault::DiskRolledBack,
    Fault::MemberCloned,
    Fault::ClusterForced,
    Fault::BackupRestored,
];

/// A reading of the served time, which starts again in each term.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Served {
    /// The term of the last steady leader.
    pub term: Term,
    /// For how many microseconds it has been steady, in sum.
    pub us: u64,
}

impl Served {
    /// For how many microseconds the present leader has been steady since an `earlier` reading.
    #[must_use]
    pub fn since(self, earlier: Served) -> u64 {
        if self.term == earlier.term { self.us.saturating_sub(earlier.us) } else { self.us }
    }
}

/// The simulated time in which the fastest clock counts `counted_us`.
#[must_use]
pub fn least_us(counted_us: u64) -> u64 {
    paced_us(counted_us, 1_000_000 + DRIFT)
}

/// The simulated time in which the slowest clock counts `counted_us`.
#[must_use]
pub fn most_us(counted_us: u64) -> u64 {
    paced_us(counted_us, 1_000_000 - DRIFT)
}

fn paced_us(counted_us: u64, pace: u64) -> u64 {
    u64::try_from(u128::from(counted_us) * 1_000_000 / u128::from(pace)).unwrap_or(u64::MAX)
}

/// Whether a member has no way to reach a leader, or to be one. `is_cut` tells whether its link to
/// another member is cut.
pub fn is_cut_off(status: &Status, is_cut: impl Fn(NodeId) -> bool) -> bool {
    match status.soft_state.leader {
        Some(leader) if leader != status.id => is_cut(leader),
        _ => !status.configuration.is_quorum(|voter| !is_cut(voter)),
    }
}

/// A healthy leader with sound links to a healthy quorum.
#[derive(Clone, Copy, Debug)]
struct SteadyLeader {
    id: NodeId,
    term: Term,
    since_us: u64,
    /// Its log and its state machine at the last check.
    last: Index,
    applied: Index,
}

/// For how many microseconds a process has been in the states that invariants 1 and 2 name.
#[derive(Clone, Copy, Debug, Default)]
struct Streaks {
    process: u64,
    term: Term,
    cut_off_us: u64,
    steady_us: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Timeliness {
    clocks: TimeChecker,
    /// The time that was not renewable, up to the last check.
    outage_us: u64,
    /// The time of the last check, if the period that it began is not renewable.
    outage_since_us: Option<u64>,
    /// For how long no leader has been awake, and for how long one has been without a quorum.
    asleep_us: u64,
    alone_us: u64,
    leader: Option<SteadyLeader>,
    /// The processes of the members that were healthy at the last check.
    healthy: BTreeMap<NodeId, u64>,
    served: Served,
    streaks: BTreeMap<NodeId, Streaks>,
}

impl Timeliness {
    /// A moment between two partitions is enough to make contact.
    pub(super) fn network_healed(&mut self) {
        self.alone_us = 0;
        self.streaks.values_mut().for_each(|streaks| streaks.cut_off_us = 0);
    }
}

impl<A: Application> World<A> {
    /// The simulated time in microseconds, without the time in which no renewal could be taken.
    #[must_use]
    pub fn renewable_us(&self) -> u64 {
        let Timeliness { outage_us, outage_since_us, .. } = self.timeliness;
        outage_since_us.unwrap_or(self.now_us()) - outage_us
    }

    /// The time in which one leader has certainly been able to take renewals and to end leases.
    #[must_use]
    pub fn served(&self) -> Served {
        self.timeliness.served
    }

    /// Advances both clocks, and checks invariants 1 and 2.
    pub(super) fn check_timeliness(&mut self) -> Result<(), Violation> {
        let running = |member| Some((member, self.status(member)?));
        let statuses: BTreeMap<NodeId, Status> =
            self.members().into_iter().filter_map(running).collect();
        self.members().into_iter().for_each(|member| self.observe_clocks(member));
        self.timeliness.clocks.observe_links(&self.network, self.queue.now_us());

        self.count_renewable_time(&statuses);
        let served_before = self.count_served_time(&statuses);
        statuses
            .iter()
            .try_for_each(|(member, status)| self.check_can_serve(*member, status, served_before))
    }

    pub(super) fn observe_clocks(&mut self, member: NodeId) {
        let answers_pings = !self.is_paused(member) && !self.is_recording_a_peer(member);
        let process = self.process(member).filter(|_| answers_pings);
        let (clocks, now_us) = (&self.nodes[&member].clocks, self.queue.now_us());
        self.timeliness.clocks.observe_host(member, process, clocks, now_us);
    }

    /// Whether a member holds back a new peer's messages, because it waits for the sync that
    /// records that peer's identity. On a slow disk, the peer cannot read its clock meanwhile.
    fn is_recording_a_peer(&self, member: NodeId) -> bool {
        let Some(running) = &self.nodes[&member].running else { return false };
        let mut bounds = running.process.member().bounds().into_iter();
        bounds.any(|bound| bound.name == "messages of a peer just met" && bound.held > 0)
    }

    /// Checks the command that a member has appended in its last step, if any (invariant 3).
    pub(super) fn check_command_time(&mut self, member: NodeId) -> Result<(), Violation> {
        let (now_us, is_obscure) = (self.now_us(), self.is_obscure());
        let Some(running) = &self.nodes[&member].running else { return Ok(()) };
        let (checker, process) = (&mut self.timeliness.clocks, running.process.member());
        let voters = process.raft().configuration();
        if process.raft().role() == RoleKind::Leader {
            checker.observe_voters(voters);
        }
        let Some(stamp) = checker.new_command((0, member), process) else { return Ok(()) };
        if is_obscure {
            return Ok(());
        }
        checker.check_not_ahead(stamp, now_us)?;
        checker.check_not_behind(stamp, voters, now_us)
    }

    fn is_obscure(&self) -> bool {
        OBSCURE_FAULTS.iter().any(|fault| self.counts.of(*fault) > 0)
    }

    fn tenths_us(&self, tenths: u64) -> u64 {
        self.options.member.election_timeout_us * tenths / 10
    }

    /// Whether a member's process runs, and has been awake at some moment since the last check.
    fn was_awake(&self, member: NodeId) -> bool {
        let Some(node) = self.nodes.get(&member) else { return false };
        let is_new_pause = self.now_us() < node.paused_since_us + CHECK_PERIOD_US;
        node.running.is_some() && (!self.is_paused(member) || is_new_pause)
    }

    fn count_renewable_time(&mut self, statuses: &BTreeMap<NodeId, Status>) {
        let leads = |(id, status): &(&NodeId, &Status)| {
            status.soft_state.role == RoleKind::Leader && self.was_awake(**id)
        };
        let has_quorum = |(id, status): (&NodeId, &Status)| {
            let answers = |voter| self.was_awake(voter) && self.network.reaches(*id, voter);
            status.configuration.is_quorum(answers)
        };
        let has_leader = statuses.iter().any(|it| leads(&it));
        let has_quorum = statuses.iter().filter(leads).any(has_quorum) || self.is_obscure();
        let (pause_us, loss_us) = (self.tenths_us(PAUSE_TENTHS), self.tenths_us(LOSS_TENTHS));

        let (now_us, state) = (self.now_us(), &mut self.timeliness);
        state.asleep_us = if has_leader { 0 } else { state.asleep_us + CHECK_PERIOD_US };
        state.alone_us += if has_leader { CHECK_PERIOD_US } else { 0 };
        if has_quorum {
            state.alone_us = 0;
        }

        // The period in which an outage ends counts as renewable.
        let is_outage = state.asleep_us > pause_us || state.alone_us > loss_us;
        if let Some(since_us) = state.outage_since_us.filter(|_| is_outage) {
            state.outage_us += now_us - since_us;
        }
        state.outage_since_us = is_outage.then_some(now_us);
    }

    /// Returns the steady leader as it was at the last check, if the time since then was served.
    fn count_served_time(&mut self, statuses: &BTreeMap<NodeId, Status>) -> Option<SteadyLeader> {
        let healthy = statuses.keys().filter_map(|id| Some((*id, self.healthy(*id)?))).collect();
        let healthy_before = std::mem::replace(&mut self.timeliness.healthy, healthy);
        let before = self.timeliness.leader.take();
        let (id, status) = statuses
            .iter()
            .filter(|(_, status)| status.soft_state.role == RoleKind::Leader)
            .max_by_key(|(_, status)| status.soft_state.term)?;

        // Any change of term restarts the count, even if that leader is never steady.
        let (now_us, term) = (self.now_us(), status.soft_state.term);
        if self.timeliness.served.term != term {
            self.timeliness.served = Served { term, us: 0 };
        }

        // Once the faults have stopped, none of their after-effects excuses a leader that commits.
        let is_calm = self.calm.has_begun();
        let is_steady = |member: NodeId| {
            let process = self.timeliness.healthy.get(&member);
            let is_healthy = process.is_some() && process == healthy_before.get(&member);
            let is_running = statuses.get(&member).is_some_and(|own| !own.refuses_requests());
            (is_healthy || is_calm) && is_running && self.network.is_sound(*id, member, now_us)
        };
        let is_frozen = !is_calm && (self.is_obscure() || self.counts.of(Fault::AlarmRaised) > 0);
        if is_frozen || !is_steady(*id) || !status.configuration.is_quorum(is_steady) {
            return None;
        }

        let before = before.filter(|before| (before.id, before.term) == (*id, term));
        let since_us = before.map_or(now_us, |before| before.since_us);
        let (last, applied) = (status.last, status.applied_state.applied.index);
        self.timeliness.leader = Some(SteadyLeader { id: *id, term, since_us, last, applied });
        let has_contact = since_us + self.tenths_us(CONTACT_TENTHS) <= now_us;
        let served = before.filter(|before| has_contact && before.last <= applied)?;
        self.timeliness.served.us += CHECK_PERIOD_US;
        Some(served)
    }

    fn check_can_serve(
        &mut self,
        member: NodeId,
        status: &Status,
        served: Option<SteadyLeader>,
    ) -> Result<(), Violation> {
        let is_cut = |other| self.network.is_impaired(member, other, self.now_us());
        let is_cut_off =
            !self.is_paused(member) && !self.is_obscure() && is_cut_off(status, is_cut);
        let keeps_up = served.is_some_and(|leader| {
            self.timeliness.healthy.contains_key(&member)
                && self.network.is_sound(leader.id, member, self.now_us())
                && status.soft_state.leader == Some(leader.id)
                && status.configuration.members().any(|id| id == member)
                && status.divergence.is_none()
                && leader.applied <= status.applied_state.applied.index
        });

        // A new term may have had a leader within reach, for less than a period.
        let process = self.process(member).expect("a member with a status runs");
        let (term, before) = (status.soft_state.term, self.timeliness.streaks.get(&member));
        let before = before.filter(|it| (it.process, it.term) == (process, term));
        let before = before.copied().unwrap_or_default();
        let streaks = Streaks {
            process,
            term,
            cut_off_us: if is_cut_off { before.cut_off_us + CHECK_PERIOD_US } else { 0 },
            steady_us: if keeps_up { before.steady_us + CHECK_PERIOD_US } else { 0 },
        };
        self.timeliness.streaks.insert(member, streaks);

        let invariant = match status.can_serve {
            true if streaks.cut_off_us > self.tenths_us(CUT_OFF_TENTHS_MAX) => CUT_OFF_CANNOT_SERVE,
            false if streaks.steady_us > self.tenths_us(STEADY_TENTHS_MAX) => {
                "a member that keeps up reports that it can serve"
            }
            _ => return Ok(()),
        };
        let seen = format!("member {member}: {streaks:?}; members:\n{}", self.describe());
        Err(Violation { invariant, seen })
    }
}
