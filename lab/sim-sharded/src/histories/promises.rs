//! Scripted runs for what the guides promise about upgrades, sessions, outages and backups.

use std::io::Cursor;

use futures_util::FutureExt;
use jangada::driver::Job;
use jangada::{GroupError, GroupId, GroupState, HostProblem, MemberProblem, NodeId, SessionError};
use jangada_raft::Raft;
use jangada_shards::driver::{Action, Change, Outcome, RangeCommand};
use jangada_shards::{Client, Span};
use jangada_sim::world::topology::Topology;

use super::{A, B, C, D, E, F, LEFT_KEY, RIGHT_KEY, SECOND_US, SPLIT_KEY, run, run_with};
use crate::executor::OUTSIDE;
use crate::machine::{Command, Observed};
use crate::model::{Existence, SHARDS};
use crate::setup::Setup;
use crate::store::{KEYS, key};
use crate::world::{Stopped, World};

/// While one host is old, groups are created and moved as before, and any host can go back.
pub fn groups_are_created_and_moved_during_an_upgrade() -> Result<(), String> {
    run(&|world, range| {
        world.restart_with(&[A, B, C], 2)?;
        world.create(A, &[A, D, F])?;
        world.perform(A, |groups| groups.set_hosts(range, &[A, B, D]))?;
        world.restart_with(&[B], 1)?;
        world.write(range, LEFT_KEY)
    })
}

/// After an upgrade, a new group has the new version, although all hosts have restarted and one has
/// stayed down. If that one returns with the old program, it is refused by name.
pub fn completed_upgrade_outlasts_restarts() -> Result<(), String> {
    run(&|world, range| {
        let hosts = world.servers.ids();
        world.restart_with(&hosts, 2)?;
        world.await_version(A, range, 2)?;
        world.keep_down(F);
        hosts.iter().for_each(|host| world.crash(*host));
        world.run_for(12 * SECOND_US)?;
        let new = world.create(D, &[D])?;
        world.await_version(D, new, 2)?;

        world.bring_up(F);
        world.restart_with(&[F], 1)?;
        let moved = world.servers[A].running().groups.set_hosts(range, &[A, B, F]);
        let outdated = GroupError::Host { host: F, problem: HostProblem::Outdated };
        let is_refused = world.complete(A, moved)? == Err(outdated);
        world.expect(is_refused, "an old host is refused by name")?;
        world.restart_with(&[F], 2)
    })
}

/// Both halves of a split open sessions at the same indexes.
pub fn session_of_one_half_is_refused_by_the_other() -> Result<(), String> {
    run(&|world, old| {
        let new = world.split(old)?;
        let groups = &world.servers[A].running().groups;
        let [left, right] = [old, new].map(|id| groups.get(id).expect("both halves serve"));
        let mut write = world.put(RIGHT_KEY);
        world.model.begin(0, &mut write);
        let write = RangeCommand::Apply(Command::Client(write));
        let reply = world.complete(A, async move {
            for _ in 0..8 {
                right.open_session().await?;
            }
            left.open_session().await?;
            right.propose_in_session(left.open_session().await?, 1, write).await
        })?;
        let is_refused = matches!(reply, Err(SessionError::Expired { .. }));
        world.expect(is_refused, "no session is taken for another")
    })
}

/// A host asks for a split, and is cut off before it hears the outcome. The error cannot name the
/// new group, so the host's watch must show it.
pub fn watch_shows_the_new_group_of_a_split_in_doubt() -> Result<(), String> {
    run(&|world, old| {
        let last = |world: &World| world.servers[A].status(old).map(|status| status.last);
        let before = last(world);
        let [left, right] = Span::sides_of(&key(SPLIT_KEY).into()).map(RangeCommand::Narrow);
        let groups = &world.servers[B].running().groups;
        let (split, mut watch) = (groups.split(old, left, right), groups.watch());
        let split = world.begin(B, split);
        let shown = world.begin(B, async move {
            loop {
                if let Some(new) = watch.changed().await?.iter().find(|group| group.id != old) {
                    return Some(new.id);
                }
            }
        });
        world.run_until("the split is in the log", &|world| last(world) > before)?;
        world.partition(&Topology::Sides(vec![B]));
        let outcome = world.wait("the split", &split)?;
        world.expect(outcome == Err(GroupError::InDoubt(old)), "the split is in doubt")?;
        world.heal();
        let shown = world.wait("the watch", &shown)?;
        let made = world.servers[A].status(old).and_then(|status| {
            status.applied_state.last_split().map(|split| GroupId(split.new_group))
        });
        world.expect(made.is_some() && shown == made, "the watch shows the new group")
    })
}

/// A host that has the whole log gets no leadership until it has applied it.
pub fn balancer_passes_over_a_member_that_is_still_applying() -> Result<(), String> {
    run_with(Setup { balances_leaders: true, ..Setup::scripted() }, &|world, range| {
        world.perform(A, |groups| groups.set_hosts(range, &[A, C]))?;
        world.servers[C].held_group = Some(range);
        // The member applies a batch each second, so it is slow, but never counts as blocked.
        for second in 0..12 {
            if second == 5 {
                world.create(A, &[A])?;
            }
            (0..2 * KEYS).try_for_each(|number| world.write(range, number % KEYS))?;
            world.run_for(SECOND_US)?;
            std::mem::take(&mut world.servers[C].running().held_jobs)
                .into_iter()
                .for_each(Job::run);
            world.expect(!world.leads(C, range), "a member that lags does not lead")?;
        }
        world.release_jobs(C);
        world.run_until("the member leads once it has caught up", &|world| world.leads(C, range))
    })
}

/// All hosts of a group see that its leader applies nothing, and a follower can move it away.
pub fn blocked_leader_is_visible_and_can_be_moved_away() -> Result<(), String> {
    run(&|world, range| {
        world.servers[A].held_group = Some(range);
        let moved = world.servers[B].running().groups.set_hosts(range, &[B, C, D]);
        let status =
            |world: &World, host| world.servers[host].process.as_ref()?.groups.status(range).ok();
        world.run_until("the trouble shows", &|world| {
            status(world, A).is_some_and(|own| own.state == GroupState::Blocked)
                && status(world, C)
                    .is_some_and(|other| other.problems == [(A, MemberProblem::Blocked)])
        })?;
        let is_moved = world.complete(B, moved)?.is_ok();
        world.expect(is_moved, "a group moves away from a blocked leader")
    })
}

/// The directory loses its quorum. The range then splits, and all remaining hosts restart. A new
/// client still reaches both halves, through a host that has neither.
pub fn shards_serve_while_the_directory_has_no_quorum() -> Result<(), String> {
    run(&|world, range| {
        let client = world.client_of_reported_cluster()?;
        [C, D, E].into_iter().for_each(|host| world.keep_down(host));
        world.split(range)?;
        world.restart_with(&[A, B, F], 1)?;
        world.has_agents = true;
        [LEFT_KEY, RIGHT_KEY].into_iter().try_for_each(|number| {
            let answer = world.call(client.clone(), 0, world.put(number));
            let is_served = world.wait("a write", &answer)?.is_ok();
            world.expect(is_served, "a shard serves without the directory")
        })
    })
}

/// The two lost replicas of a range are a majority, and could still serve. So its deletion ends
/// only once they have returned.
pub fn deletion_waits_for_a_range_without_a_quorum() -> Result<(), String> {
    run(&|world, range| {
        let client = world.client_of_reported_cluster()?;
        let lost = world.take_down_majority_of(range)?;
        world.has_agents = true;
        world.model.set(0, Existence::Unknown);
        let deleted = world.begin(OUTSIDE, async move { client.delete(SHARDS[0]).await });
        world.run_for(20 * SECOND_US)?;
        world.expect(deleted.borrow().is_none(), "a deletion waits for a lost majority")?;
        world.expect(world.directory().shards[SHARDS[0]].is_deleting, "the deletion has begun")?;
        lost.into_iter().for_each(|host| world.bring_up(host));
        let is_deleted = world.wait("the deletion", &deleted)? == Ok(true);
        world.model.set(0, Existence::Absent);
        world.expect(is_deleted, "the deletion ends")
    })
}

/// A range regains its majority during its deletion, and gets a write before any agent has sealed
/// it. That is allowed only if the deletion has not been reported as complete.
pub fn range_that_returns_serves_only_before_its_deletion_ends() -> Result<(), String> {
    run(&|world, range| {
        let client = world.client_of_reported_cluster()?;
        let lost = world.take_down_majority_of(range)?;
        world.has_agents = true;
        world.model.set(0, Existence::Unknown);
        let deleting = async move { client.delete(SHARDS[0]).await };
        world.spawn(OUTSIDE, deleting, |world, _| world.model.set(0, Existence::Absent));
        world.run_for(6 * SECOND_US)?;
        world.has_agents = false;

        // The first host has the seal in its log, and would bring it to the others.
        world.keep_down(A);
        lost.into_iter().for_each(|host| world.bring_up(host));
        world.run_for(3 * SECOND_US)?;
        let answer = world.ask(lost[0], (0, range), world.put(LEFT_KEY));
        let is_served = world.wait("a write", &answer)?.is_ok();
        world.bring_up(A);
        world.expect(is_served, "a range that nobody has sealed serves")
    })
}

/// A move to an empty host is planned, and has not begun when that host is drained. If the drain
/// ended at once, the operator could remove the host just as it gets the replica.
pub fn drain_waits_for_a_move_that_is_planned_to_its_host() -> Result<(), String> {
    run(&|world, range| {
        let client = world.client_of_reported_cluster()?;
        world.plan_move(range, [A, B, D])?;
        world.leaving = vec![D];
        let drained = world.begin(OUTSIDE, async move { client.drain(D).await });
        world.run_for(5 * SECOND_US)?;
        world.expect(drained.borrow().is_none(), "a drain waits for a planned move")?;

        world.has_agents = true;
        let is_drained = world.wait("the drain", &drained)?.is_ok();
        world.expect(is_drained, "the drain ends")?;
        world.expect(world.servers[D].status(range).is_none(), "a drained host has no replica")
    })
}

/// The balancer plans a move to an empty host, but its plan arrives only after that host's drain.
pub fn late_plan_moves_no_replica_to_a_drained_host() -> Result<(), String> {
    run(&|world, range| {
        let client = world.client_of_reported_cluster()?;
        world.plan_move(range, [A, B, C])?;
        world.leaving = vec![D];
        let drained = world.begin(OUTSIDE, async move { client.drain(D).await });
        let is_drained = world.wait("the drain", &drained)?.is_ok();
        world.expect(is_drained, "the drain ends")?;

        world.plan_move(range, [A, B, D])?;
        world.has_agents = true;
        world.run_for(5 * SECOND_US)?;
        world.expect(!world.has_had_member(D, range), "a drained host gets no replica")
    })
}

/// A leader loses its quorum while a learner catches up. The learner never campaigns, and so names
/// that leader for ever. It must go all the same, because its group belongs to no shard.
pub fn learner_of_a_deposed_leader_goes_with_its_group() -> Result<(), String> {
    run(&|world, _| {
        let group = world.create(A, &[A, B, C])?;
        drop(world.servers[A].running().groups.set_hosts(group, &[A, B, D]));
        let names_leader = |world: &World| world.raft(D, group, Raft::leader).flatten().is_some();
        world.run_until("the learner has a leader", &names_leader)?;
        world.servers[D].paused_until_us = world.now_us() + 3 * SECOND_US;
        [B, C].into_iter().for_each(|host| world.keep_down(host));
        world.run_for(5 * SECOND_US)?;
        world.expect(names_leader(world), "the learner names its former leader")?;
        // Only the learner's agent runs. The former leader's would delete the group as well, and
        // its tombstone would then tell the learner.
        for _ in 0..400 {
            world.call_agent(D);
            world.run_for(SECOND_US / 20)?;
        }
        world.expect(world.has_tombstone(D, group), "no learner outlasts its group")
    })
}

/// The directory's leader steps down, but keeps running. A host without a vote must notice that.
pub fn host_without_a_vote_shows_that_the_directory_has_no_leader() -> Result<(), String> {
    run(&|world, _| {
        let client = world.client_of_reported_cluster()?;
        let has_leader = |world: &mut World| {
            let client = client.clone();
            let health = world.complete(OUTSIDE, async move { client.health().await })?;
            Ok(health.ok().map(|health| health.directory_has_leader))
        };
        let before = has_leader(world)?;
        let mut followers = vec![A, B, C, D, E];
        followers.retain(|host| !world.leads(*host, GroupId::ROOT));
        followers[..3].iter().for_each(|host| world.keep_down(*host));
        world.run_for(10 * SECOND_US)?;
        let is_shown = [before, has_leader(world)?] == [Some(true), Some(false)];
        world.expect(is_shown, "the health shows whether the directory has a leader")
    })
}

/// The leader acknowledges a write and dies. The only replica that can be asked for a backup next
/// has missed that write.
pub fn backup_from_a_replica_that_lags_has_the_newest_write() -> Result<(), String> {
    run(&|world, range| {
        let client = world.client_of_reported_cluster()?;
        world.keep_down(B);
        world.write(range, RIGHT_KEY)?;
        world.keep_down(A);
        world.keep_down(C);
        world.bring_up(B);
        world.run_until("the replica runs", &|world| world.servers[B].status(range).is_some())?;

        let applied = world.model.applied(0);
        let writing = world.begin(OUTSIDE, async move {
            let mut file = Cursor::new(Vec::new());
            client.backup(SHARDS[0], &mut file).await.map(|_| file.into_inner())
        });
        world.run_for(2 * SECOND_US)?;
        world.bring_up(C);
        let written = world.wait("the backup", &writing)?;
        world.expect(written.is_ok(), "a backup outlasts the loss of a leader")?;
        world.keep_backup(0, &applied, written.unwrap_or_default());
        Ok(())
    })
}

/// A backup asks for its view while a worker is about to apply a split. The view would show the
/// split in progress, and no restore takes such a backup.
pub fn backup_that_meets_a_split_on_the_worker_fails() -> Result<(), String> {
    run(&|world, range| {
        // The split must not be the entry at which a checksum is due, because that begins a batch.
        world.write(range, LEFT_KEY)?;
        let handle = world.servers[A].running().groups.get(range).expect("the range runs");
        let mut view = Box::pin(async move { handle.raw().backup_view().await.map(drop) });
        // The backup passes its read barrier before the split begins.
        world.expect(view.as_mut().now_or_never().is_none(), "a backup waits for its quorum")?;
        world.run_for(SECOND_US / 10)?;
        world.servers[A].held_group = Some(range);
        world.begin_split(range);
        world.run_for(SECOND_US / 10)?;
        let view = world.begin(A, view);
        world.run_for(SECOND_US / 10)?;
        world.release_jobs(A);
        let is_refused = world.wait("the view", &view)?.is_err();
        world.expect(is_refused, "no backup shows a split in progress")
    })
}

impl World {
    /// Puts a range on `A` and on two hosts that the directory can do without, and stops those two.
    fn take_down_majority_of(&mut self, range: GroupId) -> Result<[NodeId; 2], Stopped> {
        self.run_for(SECOND_US)?;
        let pairs = [[B, C], [B, D], [B, E], [C, D], [C, E], [D, E]];
        let spare = pairs.into_iter().find(|pair| self.directory_outlasts(pair));
        let [first, second] = spare.expect("of four hosts, two are no majority of the voters");
        self.perform(A, |groups| groups.set_hosts(range, &[A, first, second]))?;
        [first, second].into_iter().for_each(|host| self.keep_down(host));
        Ok([first, second])
    }

    /// Lets all hosts report, but not yet carry out a plan. Returns a client that reaches only `F`.
    pub(super) fn client_of_reported_cluster(&mut self) -> Result<Client<Observed>, Stopped> {
        self.has_agents = true;
        self.run_for(SECOND_US / 2)?;
        self.has_agents = false;
        Ok(Client::on(self.runtime_beside(F, false), [F.to_string()]))
    }

    /// Ends the balancer's round with a plan that puts a range on `hosts`, and lets `A` lead it.
    fn plan_move(&mut self, range: GroupId, hosts: [NodeId; 3]) -> Result<(), Stopped> {
        let root = self.servers[A].running().root.clone();
        let actions = vec![(range, Action::Place { hosts: hosts.to_vec(), leader: A })];
        let outcome = self.complete(A, async move {
            let round = root.read(|directory| directory.round).await.ok()?;
            let plan = Change::Plan { round, actions, removed: Vec::new(), renewed_in_min: 0 };
            root.propose(plan).await.ok()
        })?;
        self.expect(outcome == Some(Outcome::Done), "the directory takes the plan")
    }

    fn has_had_member(&self, host: NodeId, group: GroupId) -> bool {
        self.servers[host].status(group).is_some() || self.has_tombstone(host, group)
    }

    fn restart_with(&mut self, hosts: &[NodeId], version: u16) -> Result<(), Stopped> {
        for host in hosts {
            self.install(*host, version);
            self.start(*host);
            self.run_for(3 * SECOND_US)?;
        }
        Ok(())
    }

    fn await_version(&mut self, host: NodeId, group: GroupId, version: u16) -> Result<(), Stopped> {
        self.run_until("the group has the new version", &|world| {
            let status = world.servers[host].status(group);
            status.is_some_and(|status| status.applied_state.versions().commands == version)
        })
    }

    pub(super) fn leads(&self, host: NodeId, group: GroupId) -> bool {
        self.raft(host, group, |raft| raft.leader() == Some(raft.id())) == Some(true)
    }
}
