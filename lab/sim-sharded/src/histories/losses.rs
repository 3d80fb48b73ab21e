//! Scripted runs in which hosts are lost for good, and the operator forces the ranges.

use std::io::Cursor;
use std::time::Duration;

use jangada::{GroupError, GroupId, NodeId};
use jangada_raft::Raft;
use jangada_shards::driver::{Change, RangeCommand};
use jangada_shards::{Client, Error, Span};
use jangada_sim::world::topology::Topology;

use super::{A, B, C, D, E, F, LEFT_KEY, RIGHT_KEY, SECOND_US, SPLIT_KEY, Script, run_with};
use crate::application::{Operation, Request};
use crate::departures::Departure;
use crate::executor::OUTSIDE;
use crate::machine::Observed;
use crate::model::{Existence, SHARDS};
use crate::process::Death;
use crate::setup::Setup;
use crate::store::{Query, Store, key};
use crate::world::{Stopped, World};

/// The last replica of a range has missed a split, and the new half serves elsewhere. At no moment
/// may the forced range answer for that half's keys.
pub fn forced_range_does_not_serve_the_keys_of_a_split_that_it_missed() -> Result<(), String> {
    run(&|world, old| {
        let new = world.split_behind_first_host(old)?;
        world.perform(B, |groups| groups.set_hosts(new, &[B, D, E]))?;
        let written = world.ask(B, (0, new), world.put(RIGHT_KEY));
        let is_written = world.wait("a write", &written)?.is_ok();
        world.expect(is_written, "the new half serves")?;
        world.recover_without(&[B, C]);
        world.run_until("the range is forced", &|world| world.checker.is_suspended(old))?;
        while world.checker.is_suspended(old) && world.is_departing {
            let get = Operation::of::<Store>(&Request::Query(Query::Get(key(RIGHT_KEY))));
            world.ask(A, (0, old), get);
            world.run_for(SECOND_US / 100)?;
        }
        Ok(())
    })
}

/// The last replica of a range has missed a split, and the new half is lost. The range then serves
/// all keys again, also to a client that knew both halves.
pub fn forced_range_takes_back_the_keys_of_a_lost_half() -> Result<(), String> {
    run(&|world, old| {
        world.client_of_reported_cluster()?;
        let new = world.split_behind_first_host(old)?;
        world.has_agents = true;
        let client = world.new_client();
        let write_both = |world: &mut World| {
            [LEFT_KEY, RIGHT_KEY].into_iter().try_for_each(|number| {
                let answer = world.call(client.clone(), 0, world.put(number));
                let is_served = world.wait("a write", &answer)?.is_ok();
                world.expect(is_served, "both keys are served")
            })
        };
        write_both(world)?;
        world.run_until("the new half is listed", &|world| {
            let process = world.servers[D].process.as_ref();
            process.is_some_and(|process| process.router.directory().ranges.contains_key(&new))
        })?;
        world.recover_without(&[B, C]);
        world.run_until("the hosts are removed", &|world| !world.is_departing)?;
        world.expect(world.journal.count_of("shards that lost keys") == 0, "no key is lost")?;
        // A command would be in doubt at the lost half, and so would stay there.
        let get = Operation::of::<Store>(&Request::Query(Query::Get(key(RIGHT_KEY))));
        let answer = world.call(client.clone(), 0, get);
        let is_served = world.wait("a read", &answer)?.is_ok();
        world.expect(is_served, "a client finds its way back to the old range")?;
        write_both(world)
    })
}

/// A command is applied, but its reply is lost. Its key goes to the new half of a split, and the
/// old half is forced back to before the command. The client repeats the command only then.
pub fn command_that_a_forced_range_has_forgotten_stays_in_doubt() -> Result<(), String> {
    run(&|world, old| {
        world.perform(A, |groups| groups.transfer_leadership(old, B))?;
        let client = Client::on(world.runtime_beside(F, false), [B, D].map(|id| id.to_string()));
        let client = client.with_timeout(Duration::from_secs(100));
        world.has_agents = true;
        let first = world.call(client.clone(), 0, world.put(RIGHT_KEY));
        let has_session = world.wait("a write", &first)?.is_ok();
        world.expect(has_session, "the client opens a session")?;
        world.run_for(SECOND_US)?;
        world.has_agents = false;
        world.keep_down(A);

        let last = |world: &World| world.servers[B].status(old).map(|status| status.last);
        let before = last(world);
        let second = world.call(client, 0, world.put(RIGHT_KEY));
        world.run_until("the command is in the log", &|world| last(world) > before)?;
        world.partition(&Topology::Sides(vec![F]));
        let [left, right] = Span::sides_of(&key(SPLIT_KEY).into()).map(RangeCommand::Narrow);
        let new = world.perform(B, |groups| groups.split(old, left, right))?;
        world.perform(B, |groups| groups.set_hosts(new, &[B, D, E]))?;
        world.recover_without(&[B, C, F]);
        world.run_until("the range is forced", &|world| world.checker.is_suspended(old))?;
        world.run_until("the range resumes", &|world| !world.checker.is_suspended(old))?;
        world.heal();
        let outcome = world.wait("the repeated write", &second)?;
        let is_told = matches!(outcome, Err(Error::InDoubt(why)) if why.contains("has ended it"));
        world.expect(is_told, "the client learns that the force has left its command in doubt")
    })
}

/// The last replica of a range has a split in its log, but has not applied it. The new half comes
/// into being only after the range is forced, and must be forced in turn.
pub fn loss_within_a_split_forces_both_halves() -> Result<(), String> {
    run(&|world, old| {
        world.servers[A].held_group = Some(old);
        let last = world.servers[A].status(old).map(|status| status.last);
        world.begin_split(old);
        world.run_until("the split is in the log", &|world| {
            world.servers[A].status(old).map(|status| status.last) > last
        })?;
        world.recover_without(&[B, C]);
        world.release_jobs(A);
        world.run_until("both halves are forced", &|world| {
            world.journal.count_of("ranges forced") == 2
        })
    })
}

/// The last replica of a range has the first proposal of a split, which the others have replaced by
/// the second. Once it is forced, it makes a half of its own, and the surviving half keeps the
/// keys.
pub fn forced_range_applies_a_split_that_was_overwritten() -> Result<(), String> {
    run(&|world, old| {
        let last = |world: &World| world.servers[A].status(old).map(|status| status.last);
        let before = last(world);
        let [left, right] = Span::sides_of(&key(SPLIT_KEY).into()).map(RangeCommand::Narrow);
        let split = world.servers[B].running().groups.split(old, left, right);
        let split = world.begin(B, split);
        world.run_until("the split is in the log", &|world| last(world) > before)?;
        world.partition(&Topology::Sides(vec![A]));
        world.run_for(SECOND_US / 10)?;
        world.keep_down(A);
        world.heal();
        let new = world.wait("the split", &split)?.expect("a split outlasts its leader");
        world.perform(B, |groups| groups.set_hosts(new, &[B, D, E]))?;
        world.recover_without(&[B, C]);
        world.run_until("the range is forced", &|world| world.checker.is_suspended(old))?;
        world.run_until("the hosts are removed", &|world| !world.is_departing)?;
        let is_twice = world.journal.count_of("splits") == 2;
        world.expect(is_twice, "each proposal has its own half")
    })
}

/// Two replicas of a range remain, and one of them lacks a write.
pub fn the_most_complete_replica_is_forced() -> Result<(), String> {
    run(&|world, range| {
        world.perform(A, |groups| groups.set_hosts(range, &[A, B, C, D]))?;
        world.keep_down(D);
        world.write(range, LEFT_KEY)?;
        world.lose(&[B, C]);
        // Otherwise the leader would give the returning replica the write.
        world.run_until("the leader has stepped down", &|world| !world.leads(A, range))?;
        world.recover();
        world.run_until("the range is forced", &|world| world.checker.is_suspended(range))
    })
}

/// The last replica of a range has missed a move. It counts on two hosts that run, but have left
/// the range, so the hosts that it knows seem to be a majority even without its own.
pub fn replica_that_missed_a_move_is_forced() -> Result<(), String> {
    run(&|world, range| {
        world.perform(A, |groups| groups.set_hosts(range, &[A, D, E]))?;
        world.perform(A, |groups| groups.transfer_leadership(range, D))?;
        world.keep_down(A);
        world.perform(D, |groups| groups.set_hosts(range, &[A, B, D]))?;
        world.perform(D, |groups| groups.transfer_leadership(range, B))?;
        world.perform(B, |groups| groups.set_hosts(range, &[A, B, C]))?;
        world.run_until("the hosts have left the range", &|world| {
            world.has_tombstone(D, range) && world.has_tombstone(E, range)
        })?;
        world.recover_without(&[B, C]);
        world.run_until("the range is forced", &|world| world.checker.is_suspended(range))
    })
}

/// A range loses its majority during a move, and its leader steps down. A learner has the whole log
/// and is chosen, although it still names that leader.
pub fn learner_of_a_deposed_leader_is_forced() -> Result<(), String> {
    run(&|world, range| {
        drop(world.servers[A].running().groups.set_hosts(range, &[A, D, F]));
        let last = |world: &World, host| world.servers[host].status(range).map(|own| own.last);
        let has_caught_up = |world: &World, host| last(world, host) == last(world, A);
        world.run_until("one learner has caught up", &|world| {
            has_caught_up(world, D) || has_caught_up(world, F)
        })?;
        // The leader promotes no learner while another one has answered lately, but lags.
        let (learner, lagging) = if has_caught_up(world, D) { (D, F) } else { (F, D) };
        world.keep_down(lagging);
        world.lose(&[B, C]);
        // A voter would have given up its leader by then.
        world.run_for(10 * SECOND_US)?;
        let names_leader = world.raft(learner, range, Raft::leader).flatten().is_some();
        world
            .expect(names_leader && !world.leads(A, range), "the learner names a former leader")?;
        world.recover();
        world.run_until("the range is forced", &|world| world.checker.is_suspended(range))?;
        world.run_until("the learner leads", &|world| world.leads(learner, range))
    })
}

/// A program errs, and forces a range that has a leader. The range is idle, so that its members
/// exchange only heartbeats.
pub fn range_with_a_leader_is_not_forced() -> Result<(), String> {
    super::run(&|world, range| {
        world.run_for(10 * SECOND_US)?;
        for host in [A, B] {
            let groups = &world.servers[host].running().groups;
            let force = groups.force_single_member_with(range, RangeCommand::Suspend);
            let is_refused = world.complete(host, force)? == Err(GroupError::HasQuorum(range));
            world.expect(is_refused, "neither a leader nor its follower is forced")?;
        }
        world.write(range, LEFT_KEY)
    })
}

/// A range has lost all its hosts. The operator learns that, deletes the shard and removes them.
pub fn keys_without_a_replica_are_reported_as_lost() -> Result<(), String> {
    run(&|world, old| {
        let new = world.split(old)?;
        world.perform(A, |groups| groups.set_hosts(new, &[B, C]))?;
        let client = world.client_of_reported_cluster()?;
        world.has_agents = true;
        world.run_until("the directory lists the new range", &|world| {
            world.servers[F].saved.ranges.contains_key(&new)
                && world.servers[A].status(new).is_none()
        })?;
        world.has_agents = false;
        world.lose(&[B, C]);
        let health = world.complete(OUTSIDE, async move { client.health().await })?;
        let is_told = |problem: &String| problem.contains("has no replica on any host");
        let is_told = health.is_ok_and(|health| health.problems.iter().any(is_told));
        world.expect(is_told, "the health shows a range without replicas")?;
        world.recover();
        world.run_until("the loss is reported", &|world| {
            world.journal.count_of("shards that lost keys") == 1
        })
    })
}

/// The directory has lost its majority too. It comes back with the ranges, even through a host that
/// was down while the directory last changed.
pub fn directory_is_forced_through_a_host_that_was_down() -> Result<(), String> {
    run(&|world, range| {
        world.has_agents = true;
        world.run_for(SECOND_US)?;
        world.keep_down(F);
        world.split(range)?;
        world.run_for(SECOND_US)?;
        let (applied, lost) = (world.model.applied(0), world.majority_of_directory()?);
        world.lose(&lost);
        world.bring_up(F);

        let client = Client::<Observed>::on(world.runtime_beside(F, false), [F.to_string()]);
        let forced = world.complete(OUTSIDE, async move { client.force_ranges(&lost).await })?;
        world.expect(forced == Ok(Vec::new()), "the recovery succeeds")?;
        let copy = world.servers[F].running().router.directory();
        world.expect(copy.ranges.len() >= 2, "the adoption rests on the newest directory")?;
        world.expect(world.model.applied(0) == applied, "nothing is lost")?;
        world.recover();
        Ok(())
    })
}

/// A host is added while the first one is down, and only those two remain. The operator asks the
/// first host, which must not go on as if it were the last.
pub fn recovery_gives_up_no_running_host_that_the_asked_one_has_missed() -> Result<(), String> {
    let setup = Setup { departure: Departure::Loss, grows: true, survivor: F, ..Setup::scripted() };
    run_with(setup, &|world, range| {
        world.has_agents = true;
        world.run_for(SECOND_US)?;
        world.perform(A, |groups| groups.transfer_leadership(range, B))?;
        world.keep_down(A);
        world.add_host();
        world.run_until("the new host has reported", &|world| {
            world.servers[F].saved.report_of(F).is_some()
        })?;
        world.lose(&[B, C, D, E]);
        world.bring_up(A);

        let client = Client::<Observed>::on(world.runtime_beside(A, false), [A.to_string()]);
        drop(world.complete(OUTSIDE, async move { client.force_ranges(&[B, C, D, E]).await })?);
        let root = &world.servers[A].root_configuration;
        world.expect(!root.forced || root.is_member(F), "only the named hosts are given up")?;
        // The first host accepts no peer that it does not know, so it cannot stay.
        world.recover_without(&[A]);
        Ok(())
    })
}

/// A shard is created and written to, and the directory is lost before any remaining host has saved
/// that. The shard has kept its majority, so it must lose nothing.
pub fn forced_directory_adopts_a_shard_that_it_has_missed() -> Result<(), String> {
    // A saved state of the root group would have the shard too.
    let mut setup = Setup { departure: Departure::Loss, ..Setup::scripted() };
    setup.member.save_after_bytes = 64 << 20;
    (setup.segment_bytes, setup.log_bytes_max) = (1 << 20, 4 << 20);
    run_with(setup, &|world, _| {
        let client = world.client_of_reported_cluster()?;
        let creator = client.clone();
        let created_at = world.applied(A, GroupId::ROOT).next();
        world.model.set(1, Existence::Unknown);
        let created = world.complete(OUTSIDE, async move { creator.create(SHARDS[1]).await })?;
        world.expect(created == Ok(true), "the shard is created")?;
        world.model.set(1, Existence::Present);
        let written = world.call(client, 1, world.put(LEFT_KEY));
        let is_written = world.wait("a write", &written)?.is_ok();
        world.expect(is_written, "the new shard serves")?;

        let range = world.model.origins(1)[0];
        let host = world.servers.iter().find(|own| own.status(range).is_some()).map(|own| own.id);
        world.perform(host.expect("it has replicas"), |all| all.set_hosts(range, &[A, E, F]))?;
        world.run_for(SECOND_US)?;
        world.lose(&[B, C, D]);
        world.expect(world.checker.is_directory_lost, "the directory has lost its majority")?;
        // Without its agent, a host saves no copy. Its member then replays its log without a
        // leader.
        [A, E, F].into_iter().for_each(|host| world.end(host, Death::PowerLost));
        world.expect(!world.model.is_excused(1), "the new shard stays judged")?;
        [A, E, F].into_iter().for_each(|host| world.bring_up(host));
        world.run_for(SECOND_US)?;
        let has_missed = |host| {
            let saved = &world.servers[host].saved;
            !saved.ranges.contains_key(&range) && world.applied(host, GroupId::ROOT) < created_at
        };
        world.expect([A, E, F].into_iter().all(has_missed), "no remaining host knows the shard")?;
        world.recover();
        world.run_until("the hosts are removed", &|world| !world.is_departing)?;
        world.expect(world.directory().ranges.contains_key(&range), "the shard is adopted")
    })
}

/// The directory's last member has a deletion in its log, which the lost members have overwritten.
/// It applies that entry once it is forced, but the shard must stay.
pub fn forced_directory_ignores_a_deletion_that_was_overwritten() -> Result<(), String> {
    run(&|world, range| {
        world.client_of_reported_cluster()?;
        let root = world.servers[A].running().root.clone();
        let transfer = root.raw().transfer_leadership(Some(A));
        let has_moved = world.complete(A, transfer)?.is_ok();
        world.expect(has_moved, "the first host leads the directory")?;
        let shard = world.directory().shards[SHARDS[0]].id;

        world.partition(&Topology::Sides(vec![A]));
        [E, F].into_iter().for_each(|host| world.keep_down(host));
        drop(root.propose(Change::Delete(SHARDS[0].to_owned(), shard)));
        world.run_for(5 * SECOND_US)?;
        world.lose(&[B, C, D]);
        world.heal();
        world.recover();
        world.run_until("the hosts are removed", &|world| !world.is_departing)?;
        world.run_for(5 * SECOND_US)?;
        world.expect(world.directory().ranges.contains_key(&range), "the shard stays")
    })
}

/// A force and two restores of one backup each give up commands whose tokens were given out.
pub fn fencing_tokens_rise_across_a_force_and_two_restores() -> Result<(), String> {
    run(&|world, range| {
        let client = world.client_of_reported_cluster()?;
        let (writer, applied) = (client.clone(), world.model.applied(0));
        let backup = world.complete(OUTSIDE, async move {
            let mut file = Cursor::new(Vec::new());
            writer.backup(SHARDS[0], &mut file).await.map(|_| file.into_inner())
        })?;
        world.keep_backup(0, &applied, backup.expect("a backup without faults succeeds"));
        let write_often = |world: &mut World| {
            (0..20).try_for_each(|_| {
                let answer = world.call(client.clone(), 0, world.put(LEFT_KEY));
                let is_written = world.wait("a write", &answer)?.is_ok();
                world.expect(is_written, "the shard serves")
            })
        };

        world.perform(A, |groups| groups.transfer_leadership(range, B))?;
        world.keep_down(A);
        write_often(world)?;
        world.recover_without(&[B, C]);
        world.run_until("the hosts are removed", &|world| !world.is_departing)?;
        let client = world.new_client();
        for _ in 0..2 {
            // A command would be in doubt at a lost host, so the first writes come from a new
            // client.
            let answer = world.call(client.clone(), 0, world.put(LEFT_KEY));
            let is_written = world.wait("a write", &answer)?.is_ok();
            world.expect(is_written, "the shard serves")?;
            world.replace_by_backup(&client)?;
        }
        write_often(world)
    })
}

/// The last replica of a range has a command that the others have replaced by the client's next
/// attempt. The client must not get the reply to that entry once the replica is forced.
pub fn reply_to_an_overwritten_entry_reaches_no_client() -> Result<(), String> {
    run(&|world, range| {
        world.client_of_reported_cluster()?;
        let client = Client::on(world.runtime_beside(A, false), [A.to_string()]);
        let client = client.with_timeout(Duration::from_secs(100));
        let first = world.call(client.clone(), 0, world.put(LEFT_KEY));
        let has_session = world.wait("a write", &first)?.is_ok();
        world.expect(has_session && world.leads(A, range), "the client opens a session")?;

        world.partition(&Topology::Sides(vec![A]));
        let second = world.call(client, 0, world.put(LEFT_KEY));
        world.run_for(5 * SECOND_US)?;
        let other = world.ask(B, (0, range), world.put(LEFT_KEY));
        let is_overwritten = world.wait("another write", &other)?.is_ok();
        world.expect(is_overwritten, "the others go on")?;
        world.lose(&[B, C]);
        world.heal();
        world.recover();
        world.run_until("the hosts are removed", &|world| !world.is_departing)?;
        let is_in_doubt = matches!(world.wait("the write", &second)?, Err(Error::InDoubt(_)));
        world.expect(is_in_doubt, "a command that lasts through a force is in doubt")
    })
}

/// Two of the directory's three voters die one after the other, and nobody acts.
pub fn directory_outlasts_voters_that_die_one_after_the_other() -> Result<(), String> {
    let setup = Setup { departure: Departure::Attrition, root_voters: 3, ..Setup::scripted() };
    run_with(setup, &|world, _| {
        world.has_agents = true;
        world.run_for(SECOND_US)?;
        for host in [B, C] {
            world.lose(&[host]);
            world.run_for(15 * SECOND_US)?;
        }
        let client = Client::<Observed>::on(world.runtime_beside(A, true), [A.to_string()]);
        let health = world.complete(OUTSIDE, async move { client.health().await })?;
        let is_healed =
            health.is_ok_and(|own| own.directory_spare_votes == 1 && own.hosts.len() == 6);
        world.expect(is_healed, "the votes have moved, and no host was removed")
    })
}

fn run(script: Script<'_>) -> Result<(), String> {
    run_with(Setup { departure: Departure::Loss, ..Setup::scripted() }, script)
}

impl World {
    /// Splits a range while the first host is down.
    fn split_behind_first_host(&mut self, group: GroupId) -> Result<GroupId, Stopped> {
        self.perform(A, |groups| groups.transfer_leadership(group, B))?;
        self.keep_down(A);
        let [left, right] = Span::sides_of(&key(SPLIT_KEY).into()).map(RangeCommand::Narrow);
        self.perform(B, |groups| groups.split(group, left, right))
    }

    /// A majority of the directory's voters, none of which is the first or the last host.
    fn majority_of_directory(&mut self) -> Result<Vec<NodeId>, Stopped> {
        let mut voters = self.servers[A].root_configuration.voters.clone();
        let majority = voters.len() / 2 + 1;
        voters.retain(|host| ![A, F].contains(host));
        self.expect(voters.len() >= majority, "the other voters are a majority")?;
        voters.truncate(majority);
        Ok(voters)
    }

    /// Deletes the first shard, and restores the last backup under its name.
    fn replace_by_backup(&mut self, client: &Client<Observed>) -> Result<(), Stopped> {
        let (deleter, restorer) = (client.clone(), client.clone());
        self.model.set(0, Existence::Unknown);
        let deleted = self.complete(OUTSIDE, async move { deleter.delete(SHARDS[0]).await })?;
        self.model.set(0, Existence::Absent);

        let backup = self.backup.clone().expect("the script has made a backup");
        self.model.set(0, Existence::Unknown);
        self.model.restore(0, &backup.parts);
        let restored = self.complete(OUTSIDE, async move {
            restorer.restore(SHARDS[0], Cursor::new(&backup.bytes)).await
        })?;
        self.model.set(0, Existence::Present);
        self.expect(deleted.is_ok() && restored.is_ok(), "the shard is replaced by its backup")
    }

    fn recover_without(&mut self, lost: &[NodeId]) {
        self.lose(lost);
        self.recover();
    }

    /// Starts the hosts that remain, and lets the operator begin.
    fn recover(&mut self) {
        self.servers.ids().into_iter().for_each(|host| self.bring_up(host));
        self.has_agents = true;
        self.depart();
    }
}
