//! Runs a world to its end, and reports the result.
//!
//! Dozens of groups would bury the story of the one that has failed. So the timeline of a failure
//! shows only that group and those that it was split from or into, along with the faults. The
//! trace has every line, and ends with all members of all hosts.

use jangada::GroupId;
use jangada::driver::{Place, generation_of, host_of};
use jangada::host::MemberState;
use jangada::raw::Status;
use jangada_sim::panics::{caught, take_last};
use jangada_sim::{Failure, Held, OperatorActions, Report, Rest};

use crate::HAPPENED;
use crate::checker::Finding;
use crate::journal::Name;
use crate::setup::Setup;
use crate::world::{Stopped, World};

impl World {
    /// Runs `script` in a new world, and then the calm phase. A panic counts as a violation.
    pub(crate) fn run(
        setup: Setup,
        script: impl FnOnce(&mut World) -> Result<(), Stopped>,
    ) -> Result<Held, Box<Failure>> {
        take_last();
        let mut world = World::new(setup);
        let outcome = caught(|| script(&mut world).and_then(|()| world.finish()));
        let (group, (invariant, reason)) = match (world.checker.finding.take(), outcome) {
            (Some(Finding { group, violation }), _) => {
                let name = group.map(|group| format!("{}: ", Name(group))).unwrap_or_default();
                (group, (violation.invariant.to_owned(), format!("{name}{violation}")))
            }
            (None, Err(panic)) => (None, panic.into_failure()),
            (None, Ok(Ok(rest))) => return Ok(world.held(rest)),
            (None, Ok(Err(Stopped))) => unreachable!("only a violation stops a run"),
        };
        let failure = world.failure(group, invariant, &reason);
        // A host that has panicked may panic again when it is dropped.
        let _ = caught(move || drop(world));
        Err(Box::new(failure))
    }

    fn held(&self, rest: Rest) -> Held {
        let count = |what: &str| self.journal.count_of(what);
        let report = Report {
            trace_hash: self.journal.hash,
            events: self.journal.events,
            simulated_us: self.now_us(),
            faults: self.faults.clone(),
            bounds: self.bounds.clone(),
            rest,
            operator_actions: OperatorActions {
                changes: count("moves"),
                transfers: count("transfers by the operator"),
                removed: count("removals"),
                snapshots: count("snapshots installed"),
                recovered: count("recoveries"),
                rollbacks_noticed: count("rollbacks noticed"),
                ..OperatorActions::default()
            },
            ..Report::default()
        };
        let counts = self.journal.counts.iter().map(|(what, n)| ([HAPPENED, *what, "all"], *n));
        Held { report, requests: self.answered, counts: counts.collect() }
    }

    fn failure(&self, group: Option<GroupId>, invariant: String, reason: &str) -> Failure {
        let is_selected = |other| group.is_none_or(|group| self.checker.are_related(group, other));
        let describe = |is_selected: &dyn Fn(GroupId) -> bool| {
            caught(|| self.describe(is_selected)).unwrap_or_else(|panic| panic.message)
        };
        let members = describe(&|_| true);
        let mut lines = self.journal.lines();
        lines.extend(members.lines().map(str::to_owned));
        Failure {
            invariant,
            reason: format!("{reason}\n{}", describe(&is_selected).trim_end()),
            simulated_us: self.now_us(),
            members,
            timeline: self.journal.timeline(is_selected),
            lines,
            faults: self.faults.clone(),
            struck: self.injector.struck().clone(),
        }
    }

    /// The settings of the run, and the members and tombstones of the selected groups on each host.
    fn describe(&self, is_selected: &dyn Fn(GroupId) -> bool) -> String {
        let mut text = format!("  {}\n", self.setup);
        for server in self.servers.iter() {
            let host = server.id;
            let Some(process) = &server.process else {
                text += &format!("  host {host} is down\n");
                continue;
            };
            let (log, hosted) = (&process.log, process.log.shared.groups());
            text += &format!(
                "  host {host}: log of {} bytes, {} requests queued, full: {}, has lost: {}\n",
                log.shared.wal().bytes(),
                log.requests.len(),
                log.shared.is_full(),
                hosted.has_lost
            );
            let root = Place { group: GroupId::ROOT, member: host };
            let root = (root, MemberState::Running, server.status(GroupId::ROOT));
            for (place, state, status) in std::iter::once(root).chain(server.members()) {
                if is_selected(place.group) {
                    let state =
                        status.map_or_else(|| format!("{state:?}"), |status| describe(&status));
                    text += &format!("    {}: {state}\n", name(place));
                }
            }
            for (place, is_deleted) in hosted.tombstones {
                // Without a group to look at, hundreds of tombstones would hide the members.
                if is_selected(place.group) && !is_selected(GroupId::ROOT) {
                    let why = if is_deleted { "deleted" } else { "removed" };
                    text += &format!("    {}: {why}\n", name(place));
                }
            }
        }
        text
    }
}

/// A member by its group and generation, and by the ID that violations show.
fn name(Place { group, member }: Place) -> String {
    format!("{} generation {} (member {member})", Name(group), generation_of(member))
}

fn describe(status: &Status) -> String {
    let Status { soft_state, commit, last, applied_state, configuration, .. } = status;
    let hosts = |members: &[_]| members.iter().map(|member| host_of(*member).0).collect::<Vec<_>>();
    let mut text = format!(
        "{:?} in term {}, leader {:?}, log #{}..#{last}, commit #{commit}, applied #{}, saved #{}, \
         voters {:?}",
        soft_state.role,
        soft_state.term,
        soft_state.leader.map(|leader| host_of(leader).0),
        status.last_purged.index,
        applied_state.applied.index,
        status.machine_durable,
        hosts(&configuration.voters),
    );
    let others = [("outgoing", &configuration.outgoing), ("learners", &configuration.learners)];
    for (role, members) in others.into_iter().filter(|(_, members)| !members.is_empty()) {
        text += &format!(", {role} {:?}", hosts(members));
    }
    if let Some(split) = applied_state.pending_split() {
        text += &format!(", pending split into {}", Name(GroupId(split.new_group)));
    }
    let flags =
        [(status.is_recovering, ", recovering"), (status.needs_snapshot, ", needs snapshot")];
    text.extend(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag));
    text
}
