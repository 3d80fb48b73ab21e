//! Scripted runs for what the guide to groups promises about upgrades, sessions and sick members.

use jangada::driver::Job;
use jangada::{GroupError, GroupId, GroupState, HostProblem, NodeId, SessionError, Trouble};
use jangada_sharded::range::Command;

use super::{A, B, C, D, F, LEFT_KEY, RIGHT_KEY, SECOND_US, run, run_with};
use crate::clients::KEYS;
use crate::setup::Setup;
use crate::world::{Stopped, World};

/// While one host is old, groups are created and moved as before, and any host can go back.
pub fn groups_are_created_and_moved_during_an_upgrade() -> Result<(), String> {
    run(&|world, range| {
        world.restart_with(&[A, B, C], 2)?;
        world.perform(A, |groups| groups.create(&[A, D, F]))?;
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
        let new = world.perform(D, |groups| groups.create(&[D]))?;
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
        let write = world.put(RIGHT_KEY);
        let reply = world.complete(A, async move {
            for _ in 0..8 {
                right.open_session().await?;
            }
            left.open_session().await?;
            right.propose_in_session(left.open_session().await?, 1, Command::Write(write)).await
        })?;
        let is_refused = matches!(reply, Err(SessionError::Expired { .. }));
        world.expect(is_refused, "no session is taken for another")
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
                world.perform(A, |groups| groups.create(&[A]))?;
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
                && status(world, C).is_some_and(|other| other.troubles == [(A, Trouble::Blocked)])
        })?;
        let is_moved = world.complete(B, moved)?.is_ok();
        world.expect(is_moved, "a group moves away from a blocked leader")
    })
}

impl World {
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

    fn leads(&self, host: NodeId, group: GroupId) -> bool {
        self.raft(host, group, |raft| raft.leader() == Some(raft.id())) == Some(true)
    }
}
