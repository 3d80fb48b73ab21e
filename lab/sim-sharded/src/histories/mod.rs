//! **Unstable.** Scripted runs. Most of them repeat a failure that another system with many groups
//! has had.
//!
//! Random runs meet these orders of events too, but only now and then. A script brings one about
//! every time, checks what it is about, and then ends like any run: the cluster must come to rest,
//! and its history must be linearizable.
//!
//! Each function returns the timeline and the violation if its run fails. Times are simulated, so
//! they do not depend on the machine.

mod losses;
mod promises;

use jangada::driver::{generation_of, host_of, member_id};
use jangada::{GroupError, GroupId, Groups, Index, NodeId, ResponseFuture, Term};
use jangada_raft::{HardState, Raft};
use jangada_shards::driver::{Change, Descriptor, Header, Outcome, RangeCommand};
use jangada_shards::{Error, Span};
use jangada_sim::world::topology::Topology;

use crate::application::{Operation, Request};
use crate::clients::WRONG_RANGE;
use crate::machine::ObservedRange;
use crate::model::{Existence, SHARDS};
use crate::process::Death;
use crate::setup::Setup;
use crate::store::{Command, KEYS, Query, Store, key};
use crate::world::{Stopped, World};
pub use losses::*;
pub use promises::*;

/// The hosts of a script. The first range is on the first three, and `A` leads it.
const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);
const D: NodeId = NodeId(4);
const E: NodeId = NodeId(5);
const F: NodeId = NodeId(6);

/// The numbers of the key at which scripts split, and of a key on each side of it.
const SPLIT_KEY: u64 = 12;
const LEFT_KEY: u64 = 6;
const RIGHT_KEY: u64 = 18;

/// The steps that each host takes in a split, and that a host takes to remove a member.
const SPLIT_STEPS: u32 = 7;
const REMOVAL_STEPS: u32 = 3;

/// How many writes may be needed until a log is purged. They would fill it several times.
const WRITES_MAX: u32 = 1_000;

const SECOND_US: u64 = 1_000_000;

/// A host that applies late gets its member of the new group from a message. When it then applies
/// the split, that member must stay (TiKV #413, #9388, #17469, #18427; CockroachDB #7600, #16749).
pub fn split_keeps_the_member_that_a_message_has_created() -> Result<(), String> {
    run(&|world, old| {
        let new = world.split_without(C, old)?;
        let applied = world.applied(C, new);
        world.release_jobs(C);
        world.await_split(C, old)?;
        world.run_for(SECOND_US)?;
        world.expect(world.applied(C, new) >= applied, "the new member keeps its state")
    })
}

/// The new group has moved away from a host before that host applies the split (CockroachDB
/// #40470).
pub fn split_does_not_revive_a_member_that_was_removed() -> Result<(), String> {
    run(&|world, old| {
        let new = world.split_without(C, old)?;
        world.perform(A, |groups| groups.set_hosts(new, &[A, B, D]))?;
        world.run_until("the new member is removed", &|world| world.has_tombstone(C, new))?;
        world.release_jobs(C);
        world.await_split(C, old)?;
        world.expect(world.has_tombstone(C, new), "the tombstone stays")
    })
}

/// A host is down until the split entry has been purged, so it never applies it (CockroachDB
/// #73462).
pub fn host_whose_snapshot_skips_a_split_gets_both_groups() -> Result<(), String> {
    run(&|world, old| {
        world.keep_down(C);
        let new = world.split(old)?;
        world.purge_beyond(old, world.applied(A, old))?;
        world.bring_up(C);
        world.await_split(C, old)?;
        world.await_split(C, new)?;
        let installed = world.servers[C].status(old).map(|status| status.snapshots_installed);
        world.expect(installed.is_some_and(|count| count > 0), "a snapshot has skipped the split")
    })
}

/// A member has missed its removal, so the leader sends it the entries up to and beyond a split. It
/// passes that at once, which says nothing about the new group.
pub fn removed_member_does_not_end_the_wait_of_a_split() -> Result<(), String> {
    run(&|world, old| {
        // A snapshot for a new member would purge the entries that the removed one needs.
        world.perform(A, |groups| groups.set_hosts(old, &[A, B, C, D]))?;
        world.run_for(SECOND_US)?;
        world.keep_down(C);
        world.perform(A, |groups| groups.set_hosts(old, &[A, B, D]))?;
        for host in [A, B, D] {
            world.servers[host].held_group = Some(old);
        }
        let split_at = world.applied(A, old).next();
        world.begin_split(old);
        world.run_until("the entry after the split is committed", &|world| {
            world.raft(A, old, Raft::commit_index) > Some(split_at)
        })?;
        // No append that was made before the split may still reach the removed member.
        world.run_for(150_000)?;
        world.bring_up(C);
        world.await_split(C, old)?;

        world.partition(&Topology::Sides(vec![A, C]));
        world.release_jobs(A);
        world.run_for(SECOND_US / 2)?;
        world.expect(world.applied(A, old) == split_at, "the old group waits for the new one")?;
        [B, D].into_iter().for_each(|host| world.release_jobs(host));
        Ok(())
    })
}

/// A member that a message has created votes before it has any entry, and then loses power (TiKV
/// #9579).
pub fn empty_member_remembers_its_vote_after_a_power_loss() -> Result<(), String> {
    run(&|world, old| {
        let (new, term, leader) = world.elect_with_empty_members(old)?;
        let promised = HardState { term, vote: Some(leader) };
        let has_voted = |raft: &Raft| {
            raft.hard_state() == promised
                && raft.is_hard_state_durable()
                && raft.last_index() == Index(0)
        };
        let voter = [B, C].into_iter().find(|host| world.raft(*host, new, has_voted) == Some(true));
        world.expect(voter.is_some(), "an empty member has voted")?;
        let voter = voter.unwrap_or(B);
        world.partition(&Topology::Sides(vec![voter]));
        world.end(voter, Death::PowerLost);
        world.run_until("the voter runs again", &|world| {
            world.servers[voter].status(new).is_some()
        })?;
        let remembered = world.raft(voter, new, Raft::hard_state);
        world.expect(remembered == Some(promised), "the member remembers its vote")
    })
}

/// The leader's host, or all three hosts, crash after the same step of a split (CockroachDB pull
/// request 20939).
pub fn split_survives_a_crash_after_each_of_its_steps() -> Result<(), String> {
    for hosts in [&[A][..], &[A, B, C]] {
        for steps in 0..SPLIT_STEPS {
            run(&|world, old| {
                for host in hosts {
                    world.servers[*host].crash_after_steps = Some(steps);
                }
                world.begin_split(old);
                world.await_crash()
            })?;
        }
    }
    Ok(())
}

/// A host crashes before the tombstone is durable, before the files are gone, and afterwards.
pub fn removal_survives_a_crash_after_each_of_its_steps() -> Result<(), String> {
    (0..REMOVAL_STEPS).try_for_each(|steps| {
        run(&|world, group| {
            world.servers[C].crash_after_steps = Some(steps);
            world.perform(A, |groups| groups.set_hosts(group, &[A, B, D]))?;
            world.await_crash()
        })
    })
}

/// The first campaign of a new group fails, because the other members do not exist yet. The next
/// must not wait for an election timeout (TiKV pull request 3557, #12410, #17602).
pub fn new_group_has_a_leader_soon_although_its_first_campaign_fails() -> Result<(), String> {
    run(&|world, old| {
        let began_us = world.now_us();
        world.elect_with_empty_members(old)?;
        let is_soon = world.now_us() - began_us < world.setup.member.election_timeout_us / 2;
        world.expect(is_soon, "the new group has a leader within half an election timeout")
    })
}

/// The new group has written a key, and a client reads it from a member of the old group that has
/// not applied the split (TiKV pull request 1682).
pub fn old_group_serves_no_key_that_the_new_group_has_written() -> Result<(), String> {
    run(&|world, old| {
        world.split_without(C, old)?;
        let read = world.ask(
            C,
            (0, old),
            Operation::of::<Store>(&Request::Query(Query::Get(key(RIGHT_KEY)))),
        );
        world.run_for(SECOND_US / 2)?;
        world.release_jobs(C);
        let answer = world.wait("the read", &read)?;
        world.expect(
            answer == Err(Error::Unavailable(WRONG_RANGE.to_owned())),
            "the old group refuses the read",
        )
    })
}

/// A host returns with a member of a group that has left all the hosts which that member knows, and
/// with one of a deleted group (TiKV #804; CockroachDB #60259).
pub fn member_that_missed_its_removal_goes_although_its_peers_are_gone() -> Result<(), String> {
    run(&|world, moved| {
        let deleted = world.create(A, &[A, B, C])?;
        world.run_for(SECOND_US)?;
        world.keep_down(C);
        world.perform(A, |groups| groups.delete(deleted))?;
        world.perform(A, |groups| groups.set_hosts(moved, &[A, B, D]))?;
        world.perform(D, |groups| groups.set_hosts(moved, &[D, E, F]))?;
        world.run_until("the former peers are gone", &|world| {
            world.has_tombstone(A, moved) && world.has_tombstone(B, moved)
        })?;
        world.bring_up(C);
        world.run_until("both members are removed", &|world| {
            world.has_tombstone(C, moved) && world.has_tombstone(C, deleted)
        })
    })
}

/// A group returns to a host that still has its removed member (TiKV #15919; CockroachDB #8942).
pub fn removed_member_does_not_block_its_successor_on_the_same_host() -> Result<(), String> {
    run(&|world, group| {
        let generation = |world: &World| world.raft(C, group, |raft| generation_of(raft.id()));
        let former = generation(world);
        world.keep_down(C);
        world.perform(A, |groups| groups.set_hosts(group, &[A, B, D]))?;
        world.run_for(SECOND_US)?;
        world.bring_up(C);
        world.await_hosts()?;
        world.perform(A, |groups| groups.set_hosts(group, &[A, B, C]))?;
        let is_later = generation(world).zip(former).is_some_and(|(now, former)| now > former);
        world.expect(is_later, "the host has a member of a later generation")
    })
}

/// A move is replaced by another while the leader sends its new member a snapshot. That member is
/// removed and never responds, but the next one must not wait until the transfer times out.
pub fn snapshot_for_a_removed_member_does_not_delay_the_next() -> Result<(), String> {
    run(&|world, group| {
        world.purge_beyond(group, Index(1))?;
        drop(world.servers[A].running().groups.set_hosts(group, &[A, B, D]));
        let has_begun = |world: &World| {
            let peers = world.servers[A].status(group).map(|status| status.snapshots_by_peer);
            peers.is_some_and(|peers| peers.keys().any(|peer| host_of(*peer) == D))
        };
        world.run_until("the transfer has begun", &has_begun)?;
        // A process that stands still keeps its connections, whose loss would end the transfer.
        let began_us = world.now_us();
        world.servers[D].paused_until_us = began_us + 15 * SECOND_US;
        world.perform(A, |groups| groups.set_hosts(group, &[A, B, E]))?;
        world.expect(world.now_us() < began_us + 3 * SECOND_US, "the next move takes no timeout")
    })
}

/// A disk is restored from an image that was taken before a split, and so lacks the new group.
pub fn host_on_an_older_image_recovers_groups_that_it_has_forgotten() -> Result<(), String> {
    run(&|world, old| {
        world.take_image(C);
        world.run_until("all peers know a later start", &|world| world.is_image_recognised(C))?;
        let new = world.split(old)?;
        world.await_split(C, new)?;
        world.write(new, RIGHT_KEY)?;
        world.roll_back(C);
        world.run_until("the host has learned that its disk is old", &|world| {
            world.journal.count_of("rollbacks noticed") > 0
        })
    })
}

/// A new group stops at two voters, and the second loses its data. No host can prevent that the
/// group then has no quorum, so the checks must not ask for one.
pub fn new_group_is_excused_if_one_of_its_two_voters_loses_its_disk() -> Result<(), String> {
    run(&|world, _| {
        world.take_image(E);
        world.run_until("all peers know a later start", &|world| world.is_image_recognised(E))?;
        world.await_hosts()?;
        let pair = world.create(D, &[D, E])?;
        let grown = world.create(D, &[D, E, F])?;
        world.run_for(SECOND_US)?;
        world.roll_back(E);
        let excused = [pair, grown].map(|group| world.checker.is_excused(group));
        world.expect(excused == [true, false], "only the group of two voters is excused")
    })
}

/// The fast path skips most of a step, but it must not change what the consensus module decides.
/// Idle groups lose their leaders to a kill, a power loss and a partition, with it and without it.
pub fn elections_are_the_same_with_and_without_the_fast_path() -> Result<(), String> {
    let mut outcomes = Vec::new();
    for has_fast_path in [true, false] {
        let setup = Setup { has_fast_path, has_jitter: false, ..Setup::scripted() };
        let outcome = std::cell::RefCell::new((Vec::new(), 0));
        run_with(setup, &|world, _| {
            world.lose_leaders()?;
            outcome.replace((world.checker.elections.clone(), world.checker.inspections));
            Ok(())
        })?;
        outcomes.push(outcome.into_inner());
    }
    let ((fast, fast_inspections), (slow, slow_inspections)) = (&outcomes[0], &outcomes[1]);
    if fast != slow {
        return Err(format!("with the fast path: {fast:?}\nwithout it: {slow:?}"));
    }
    if fast_inspections >= slow_inspections {
        return Err("no member has taken the fast path".to_owned());
    }
    Ok(())
}

/// A script. It receives a world with one range, which has all keys.
type Script<'a> = &'a dyn Fn(&mut World, GroupId) -> Result<(), Stopped>;

fn run(script: Script<'_>) -> Result<(), String> {
    run_with(Setup::scripted(), script)
}

fn run_with(setup: Setup, script: Script<'_>) -> Result<(), String> {
    let attempt = |keeps_lines| {
        World::run(Setup { keeps_lines, ..setup.clone() }, |world| {
            let range = world.create_first_range()?;
            script(world, range)
        })
    };
    let Err(failure) = attempt(false) else { return Ok(()) };
    let timeline = attempt(true).err().map(|failure| failure.timeline).unwrap_or_default();
    let timeline: Vec<String> = timeline.iter().map(ToString::to_string).collect();
    Err(format!("{}\n{}", failure.reason, timeline.join("\n")))
}

impl World {
    /// Creates a shard on the first three hosts, and writes enough for the members to save states.
    fn create_first_range(&mut self) -> Result<GroupId, Stopped> {
        self.await_hosts()?;
        self.run_until("the root group has a leader", &|world| {
            world.raft(A, GroupId::ROOT, Raft::leader).flatten().is_some()
        })?;
        let process = self.servers[A].running();
        let (root, groups) = (process.root.clone(), process.groups.clone());
        let created = self.complete(A, async move {
            let reserved = root.propose(Change::Reserve(SHARDS[0].to_owned())).await;
            let Ok(Outcome::Reserved(shard)) = reserved else { return None };
            let added = root.propose(Change::AddGroup(shard)).await;
            let Ok(Outcome::Group(group, name)) = added else { return None };
            groups.create_as(group, None, &[A, B, C]).await.ok()?;
            let (origin, epoch) = (Some(group), group.0);
            let header = Header { name, shard, origin, epoch, ..Header::default() };
            let member = groups.get(group).ok()?;
            member.propose(RangeCommand::Claim(header.clone().into(), None)).await.ok()?;
            let range = Descriptor::new(group, header, vec![A, B, C], A);
            root.propose(Change::Ready(range.into())).await.ok()?;
            member.propose(RangeCommand::Publish(epoch)).await.ok().map(|_| group)
        })?;
        let group = created.expect("a creation without faults succeeds");
        self.model.set(0, Existence::Present);
        (0..KEYS).step_by(3).try_for_each(|number| self.write(group, number))?;
        self.run_for(SECOND_US)?;
        Ok(group)
    }

    /// Splits a range while one host applies nothing of it, until that host's member of the new
    /// group has applied a write.
    fn split_without(&mut self, late: NodeId, old: GroupId) -> Result<GroupId, Stopped> {
        self.servers[late].held_group = Some(old);
        let new = self.split(old)?;
        self.write(new, RIGHT_KEY)?;
        let written = self.applied(A, new);
        self.run_until("a message has created the new member", &|world| {
            world.applied(late, new) >= written
        })?;
        let status = self.servers[late].status(old);
        let is_late = status.is_some_and(|status| status.applied_state.last_split().is_none());
        self.expect(is_late, "the late host has not applied the split")?;
        Ok(new)
    }

    /// Splits a range of which only the leader's host applies anything, until the moment at which
    /// the new group has a leader. Returns that group, the term and the leader.
    fn elect_with_empty_members(
        &mut self,
        old: GroupId,
    ) -> Result<(GroupId, Term, NodeId), Stopped> {
        self.servers[B].held_group = Some(old);
        self.servers[C].held_group = Some(old);
        self.begin_split(old);
        let election = |world: &World| {
            let mut elections = world.checker.elections.iter().copied();
            elections.find(|(group, ..)| ![GroupId::ROOT, old].contains(group))
        };
        self.run_until("the new group has a leader", &|world| election(world).is_some())?;
        let (new, term, leader) = election(self).expect("the new group has a leader");
        self.expect(leader == member_id(1, A), "the founder's member leads the new group")?;
        Ok((new, term, leader))
    }

    /// Creates further groups, lets them fall idle, and takes their leaders away in three ways.
    fn lose_leaders(&mut self) -> Result<(), Stopped> {
        for hosts in [[A, D, E], [B, D, F], [B, C, E], [D, E, F]] {
            self.create(hosts[0], &hosts)?;
        }
        for (host, death) in [(A, Some(Death::Killed)), (B, Some(Death::PowerLost)), (D, None)] {
            self.run_for(8 * SECOND_US)?;
            let before = self.checker.elections.len();
            match death {
                Some(death) => self.end(host, death),
                None => self.partition(&Topology::Sides(vec![host])),
            }
            self.run_for(5 * SECOND_US)?;
            self.expect(self.checker.elections.len() > before, "a lost leader is replaced")?;
        }
        Ok(())
    }

    /// Runs a task on a host until it has its output.
    fn complete<T: 'static>(
        &mut self,
        host: NodeId,
        task: impl Future<Output = T> + 'static,
    ) -> Result<T, Stopped> {
        let output = self.begin(host, task);
        self.wait("an operation", &output)
    }

    /// Carries out an operation on a host. It must succeed.
    fn perform<T: Send + 'static>(
        &mut self,
        host: NodeId,
        operation: impl FnOnce(&Groups<ObservedRange>) -> ResponseFuture<Result<T, GroupError>>,
    ) -> Result<T, Stopped> {
        let operation = operation(&self.servers[host].running().groups);
        self.complete(host, operation)?.map_err(|error| {
            self.checker.fail(None, "the operations of a script succeed", error.to_string())
        })
    }

    fn split(&mut self, group: GroupId) -> Result<GroupId, Stopped> {
        let [left, right] = Span::sides_of(&key(SPLIT_KEY).into()).map(RangeCommand::Narrow);
        self.perform(A, |groups| groups.split(group, left, right))
    }

    /// An operation goes on although its future is dropped.
    fn begin_split(&mut self, group: GroupId) {
        let [left, right] = Span::sides_of(&key(SPLIT_KEY).into()).map(RangeCommand::Narrow);
        drop(self.servers[A].running().groups.split(group, left, right));
    }

    /// Creates a group with an ID that the directory has passed, so that the agents remove it.
    fn create(&mut self, founder: NodeId, hosts: &[NodeId]) -> Result<GroupId, Stopped> {
        let id = GroupId(self.journal.count_of("members created"));
        self.perform(founder, |groups| groups.create_as(id, None, hosts))
    }

    /// A write of a value that no other write has.
    fn put(&self, number: u64) -> Operation {
        let value = format!("{:.<20}", self.model.operations().len());
        Operation::of::<Store>(&Request::Propose(Command::Set(key(number), Some(value))))
    }

    fn write(&mut self, group: GroupId, number: u64) -> Result<(), Stopped> {
        let answer = self.ask(A, (0, group), self.put(number));
        let answer = self.wait("a write", &answer)?;
        self.expect(answer.is_ok(), "the writes of a script succeed")
    }

    /// Writes until the leader no longer has the entry after `index`.
    fn purge_beyond(&mut self, group: GroupId, index: Index) -> Result<(), Stopped> {
        for _ in 0..WRITES_MAX {
            if self.servers[A].status(group).is_some_and(|status| status.last_purged.index > index)
            {
                return Ok(());
            }
            self.write(group, LEFT_KEY)?;
            self.run_for(SECOND_US / 50)?;
        }
        self.expect(false, "the leader purges its log")
    }

    fn keep_down(&mut self, host: NodeId) {
        self.servers[host].stays_down = true;
        self.end(host, Death::Killed);
    }

    fn bring_up(&mut self, host: NodeId) {
        self.servers[host].stays_down = false;
        self.start(host);
    }

    fn await_hosts(&mut self) -> Result<(), Stopped> {
        self.run_until("all founders know each other to be up", &|world| {
            world.founders().all(|founder| {
                let hosts =
                    world.servers[founder].process.iter().flat_map(|own| own.groups.hosts());
                hosts.filter(|host| host.is_up).count() as u64 == world.setup.founders()
            })
        })
    }

    /// Waits until a member is past a split, as the old group or as the new one.
    fn await_split(&mut self, host: NodeId, group: GroupId) -> Result<(), Stopped> {
        self.run_until("a member is past the split", &|world| {
            world.servers[host].status(group).is_some_and(|status| {
                let applied = status.applied_state;
                applied.last_split().is_some() && applied.pending_split().is_none()
            })
        })
    }

    /// Waits for the first crash, and leaves time for others.
    fn await_crash(&mut self) -> Result<(), Stopped> {
        self.run_until("a host has crashed", &|world| world.journal.count_of("crashes") > 0)?;
        self.run_for(SECOND_US)
    }

    /// The last entry that a member has applied; 0 if it does not run.
    fn applied(&self, host: NodeId, group: GroupId) -> Index {
        self.servers[host]
            .status(group)
            .map_or(Index(0), |status| status.applied_state.applied.index)
    }

    fn raft<T>(&self, host: NodeId, group: GroupId, read: impl Fn(&Raft) -> T) -> Option<T> {
        let threads = &self.servers[host].process.as_ref()?.threads;
        threads.iter().find_map(|thread| thread.host.borrow().raft(group).map(&read))
    }

    fn has_tombstone(&self, host: NodeId, group: GroupId) -> bool {
        self.servers[host].process.as_ref().is_some_and(|process| {
            process.log.shared.groups().tombstones.iter().any(|(place, _)| place.group == group)
        })
    }

    fn expect(&mut self, holds: bool, invariant: &'static str) -> Result<(), Stopped> {
        if holds { Ok(()) } else { Err(self.checker.fail(None, invariant, "in a script".into())) }
    }
}
