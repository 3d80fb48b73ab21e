//! Hosts with many groups: creating, moving, splitting, deleting, restoring and forcing them.

use std::fs::File;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use jangada::driver::generation_of;
use jangada::raw::ChangeError;
use jangada::replica::Step;
use jangada::{
    ConfigBuilder, Durable, GroupError, GroupId, GroupState, Groups, Handle, HostProblem,
    MemberError, MemberProblem, Node, NodeId, ProposeError, Session, TransferError, raw,
};

use crate::applications::machines::{Cluster, OnDisk, Sum, Summing, until};

type InMemory = Sum<1>;

/// The lengths of the two commands of a split. All other commands of a test add up to far less, so
/// a sum shows which of the two it includes.
const LEFT: u64 = 10_000;
const RIGHT: u64 = 15_000;

struct Host<M: Summing> {
    node: Node<InMemory>,
    groups: Groups<M>,
}

impl<M: Summing> Host<M> {
    fn start(builder: ConfigBuilder) -> Host<M> {
        Host::start_with(builder, Box::new(|_, directory| M::at(directory)))
    }

    fn start_with(builder: ConfigBuilder, open: Open<M>) -> Host<M> {
        let starting = Node::start_with_groups(builder.build().unwrap(), InMemory::default(), open);
        let (node, groups) = starting.wait().unwrap();
        Host { node, groups }
    }

    fn create(&self, hosts: &[u64]) -> GroupId {
        self.groups.create(&ids(hosts)).wait().unwrap()
    }

    fn set_hosts(&self, id: GroupId, hosts: &[u64]) -> Result<(), GroupError> {
        self.groups.set_hosts(id, &ids(hosts)).wait()
    }

    fn split(&self, id: GroupId) -> Result<GroupId, GroupError> {
        self.groups.split(id, command(LEFT), command(RIGHT)).wait()
    }

    fn handle(&self, id: GroupId) -> Handle<M> {
        until("a running member", || self.groups.get(id).ok())
    }

    fn session(&self, id: GroupId) -> Session<M> {
        self.handle(id).session().wait().unwrap()
    }

    /// Adds `amount` exactly once, and returns the sum.
    fn add(&self, id: GroupId, amount: u64) -> u64 {
        self.session(id).propose(command(amount)).wait().unwrap()
    }

    /// Reads linearizably.
    fn sum(&self, id: GroupId) -> u64 {
        until("a read", || self.groups.get(id).ok()?.read(M::sum).wait().ok())
    }

    fn await_error(&self, id: GroupId, expected: &GroupError) {
        until("the member's end", || {
            (self.groups.get(id).err().as_ref() == Some(expected)).then_some(())
        });
    }

    fn leaders(&self) -> usize {
        let own = Some(self.groups.host_id());
        self.groups.list().iter().filter(|group| group.leader == own).count()
    }
}

type Open<M> = Box<dyn Fn(GroupId, &Path) -> <M as Summing>::Unopened + Send + Sync>;

/// The request timeout only ends a step that hangs.
fn builder(cluster: &Cluster, id: u64) -> ConfigBuilder {
    let builder = cluster.builder(id).election_timeout(Duration::from_millis(500));
    builder.request_timeout(Duration::from_secs(60))
}

fn start_all<M: Summing>(cluster: &Cluster, count: u64) -> Vec<Host<M>> {
    (1..=count).map(|id| Host::start(builder(cluster, id))).collect()
}

fn ids(hosts: &[u64]) -> Vec<NodeId> {
    hosts.iter().copied().map(NodeId).collect()
}

fn command(length: u64) -> String {
    "x".repeat(length as usize)
}

/// Runs `act` while a session adds ones to a group. Returns its result, and how many were added.
fn under_load<M: Summing, T>(host: &Host<M>, id: GroupId, act: impl FnOnce() -> T) -> (T, u64) {
    let (session, is_done) = (host.session(id), Arc::new(AtomicBool::new(false)));
    session.propose(command(1)).wait().unwrap();
    let stops = is_done.clone();
    let writer = std::thread::spawn(move || {
        let mut count = 1;
        while count < LEFT / 4 && !stops.load(Ordering::Relaxed) {
            session.propose(command(1)).wait().unwrap();
            count += 1;
        }
        count
    });
    let result = act();
    is_done.store(true, Ordering::Relaxed);
    (result, writer.join().unwrap())
}

/// Whether a host has a file or a directory of this group.
fn has_files(cluster: &Cluster, host: u64, id: GroupId) -> bool {
    let directory = cluster.state_directory(host).with_file_name("groups");
    let mut entries = std::fs::read_dir(directory).unwrap().flatten();
    entries.any(|entry| entry.file_name().to_string_lossy().contains(&id.to_string()))
}

fn check_restart<M: Summing>() {
    let cluster = Cluster::new();
    let hosts = start_all::<M>(&cluster, 3);
    // The hosts have hardly had the time to connect. The second group is not on its founder's.
    let (all, two) = (hosts[0].create(&[1, 2, 3]), hosts[0].create(&[2, 3]));
    assert_eq!((hosts[1].add(all, 3), hosts[2].add(two, 5)), (3, 5));
    hosts[0].await_error(two, &GroupError::NotHere(two));
    drop(hosts);

    let hosts = start_all::<M>(&cluster, 3);
    assert_eq!(hosts.iter().map(|host| host.sum(all)).collect::<Vec<_>>(), [3, 3, 3]);
    assert_eq!((hosts[1].sum(two), hosts[2].add(two, 1)), (5, 6));
    hosts[0].await_error(two, &GroupError::NotHere(two));
    assert_eq!(hosts[0].groups.list().iter().map(|group| group.id).collect::<Vec<_>>(), [all]);
    assert_eq!(hosts[0].node.handle().read(InMemory::sum).wait(), Ok(0));
}

#[test]
fn groups_in_memory_keep_their_own_states_across_a_restart() {
    check_restart::<InMemory>();
}

#[test]
fn durable_groups_keep_their_own_states_across_a_restart() {
    check_restart::<OnDisk>();
}

#[test]
fn many_concurrent_creates_all_succeed() {
    let cluster = Cluster::new();
    let hosts = start_all::<InMemory>(&cluster, 3);
    let creating: Vec<_> = (0..200).map(|_| hosts[0].groups.create(&ids(&[1, 2, 3]))).collect();
    let mut created: Vec<_> = creating.into_iter().map(|pending| pending.wait().unwrap()).collect();
    created.sort_unstable();
    let listed = hosts[0].groups.list();
    assert_eq!(listed.iter().map(|group| group.id).collect::<Vec<_>>(), created);
    assert!(listed.iter().all(|group| group.hosts == ids(&[1, 2, 3])), "{listed:?}");
    until("the reports of all hosts", || {
        let reports = hosts[1].groups.hosts();
        (reports.iter().filter(|host| host.is_up && host.members == 200).count() == 3).then_some(())
    });
}

#[test]
fn a_handle_names_hosts_and_refuses_to_change_members() {
    let cluster = Cluster::new();
    let start = |id| Host::<InMemory>::start(builder(&cluster, id).balance_leaders(false));
    let hosts = [1, 2, 3].map(start);
    let mut watch = hosts[1].groups.watch();
    assert_eq!(watch.changed().wait(), Some(Vec::new()));
    let id = hosts[0].create(&[1, 2]);
    let [one, two, three] = [1, 2, 3].map(NodeId);
    hosts[0].groups.transfer_leadership(id, two).wait().unwrap();
    while !watch.changed().wait().unwrap().iter().any(|group| group.leader == Some(two)) {}

    let handle = hosts[1].handle(id);
    handle.read_barrier().wait().unwrap();
    assert_eq!(handle.members().iter().map(|member| member.id).collect::<Vec<_>>(), [one, two]);
    assert_eq!(handle.status().leader, Some(two));
    assert_eq!(handle.leadership().current().unwrap().leader, Some(two));
    assert_eq!(handle.transfer_leadership(Some(three)).wait(), Err(TransferError::BadTransferee));
    assert_eq!(handle.transfer_leadership(Some(one)).wait(), Ok(one));

    assert_eq!(handle.add_member(three, "a:1").wait(), Err(MemberError::HostedGroup));
    assert_eq!(handle.remove_member(one).wait(), Err(MemberError::HostedGroup));
    let change = handle.raw().change_members(raw::MemberChange::default());
    assert_eq!(change.wait(), Err(ChangeError::HostedGroup));

    let groups = hosts[1].groups.clone();
    drop(hosts);
    assert_eq!(watch.changed().wait(), None);
    assert_eq!(groups.delete(id).wait(), Err(GroupError::Stopped));
}

fn check_move<M: Summing>(hosts: &[Host<M>]) {
    let id = hosts[0].create(&[1, 2, 3]);
    let ((), count) = under_load(&hosts[1], id, || {
        // The member that is asked leaves, first as the leader and then as a follower.
        hosts[0].groups.transfer_leadership(id, NodeId(1)).wait().unwrap();
        hosts[0].set_hosts(id, &[2, 3, 4]).unwrap();
        hosts[2].groups.transfer_leadership(id, NodeId(2)).wait().unwrap();
        hosts[2].set_hosts(id, &[2, 4]).unwrap();
    });
    assert_eq!(hosts[3].sum(id), count);
    assert_eq!(hosts[3].set_hosts(id, &[4, 2]), Ok(()));
    assert_eq!(hosts[3].groups.status(id).unwrap().hosts, ids(&[2, 4]));
    for left in [&hosts[0], &hosts[2]] {
        left.await_error(id, &GroupError::NotHere(id));
    }
}

#[test]
fn a_group_moves_under_load_and_loses_no_write() {
    check_move(&start_all::<InMemory>(&Cluster::of(4), 4));
}

#[test]
fn a_replica_that_leaves_and_returns_is_a_new_member() {
    let cluster = Cluster::new();
    let mut hosts = start_all::<OnDisk>(&cluster, 3);
    let id = hosts[0].create(&[1, 2, 3]);
    assert_eq!(hosts[2].add(id, 1), 1);
    let first = hosts[2].handle(id);
    assert!(has_files(&cluster, 3, id));
    hosts[0].set_hosts(id, &[1, 2]).unwrap();
    until("the removal of the files", || (!has_files(&cluster, 3, id)).then_some(()));
    assert_eq!(first.propose(command(1)).wait(), Err(ProposeError::Stopped));
    hosts[0].set_hosts(id, &[1, 2, 3]).unwrap();
    assert_eq!(hosts[2].add(id, 1), 2);
    let second = hosts[2].handle(id).raw().status().id;
    assert!(generation_of(second) > generation_of(first.raw().status().id));

    // This time the host is down, and still has its member when it is added again.
    drop(hosts.pop());
    hosts[0].set_hosts(id, &[1, 2]).unwrap();
    assert_eq!(hosts[0].add(id, 1), 3);
    hosts.push(Host::start(builder(&cluster, 3)));
    hosts[0].set_hosts(id, &[1, 2, 3]).unwrap();
    assert_eq!(hosts[2].sum(id), 3);
    assert!(generation_of(hosts[2].handle(id).raw().status().id) > generation_of(second));
}

#[test]
fn set_hosts_replaces_a_host_that_is_down() {
    let cluster = Cluster::of(4);
    let mut hosts = start_all::<InMemory>(&cluster, 4);
    let id = hosts[3].create(&[1, 2, 4]);
    assert_eq!(hosts[0].add(id, 7), 7);
    drop(hosts.pop());
    hosts[0].set_hosts(id, &[1, 2, 3]).unwrap();
    assert_eq!(hosts[2].sum(id), 7);
    Host::<InMemory>::start(builder(&cluster, 4)).await_error(id, &GroupError::NotHere(id));
}

/// Splits a group of the first three hosts, and returns the two groups with their sums.
fn check_split<M: Summing>(hosts: &[Host<M>]) -> [(GroupId, u64); 2] {
    let old = hosts[0].create(&[1, 2, 3]);
    let before = hosts[0].session(old);
    assert_eq!(before.propose(command(3)).wait(), Ok(3));
    let (new, count) = under_load(&hosts[2], old, || hosts[1].split(old).unwrap());
    let (old_sum, new_sum) = (3 + count + LEFT, hosts[1].sum(new));
    assert!((3 + 1 + RIGHT..=3 + count + RIGHT).contains(&new_sum), "{new_sum} after {count}");

    // A client that has missed the reply retries its command, in whichever group has its key now.
    for (host, id) in [(&hosts[1], old), (&hosts[2], new)] {
        let resumed = Session::resume([host.handle(id)], before.id(), 1).wait().unwrap();
        assert_eq!(resumed.propose(command(3)).wait(), Ok(3), "it is the stored reply");
    }
    for host in &hosts[..3] {
        assert_eq!((host.sum(old), host.sum(new)), (old_sum, new_sum));
    }
    [(old, old_sum), (new, new_sum)]
}

fn check_split_and_restart<M: Summing>() {
    let cluster = Cluster::new();
    let sums = check_split(&start_all::<M>(&cluster, 3));
    for host in &start_all::<M>(&cluster, 3) {
        assert_eq!(sums.map(|(id, _)| (id, host.sum(id))), sums);
    }
}

#[test]
fn a_group_in_memory_splits_under_load_and_both_halves_keep_the_sessions() {
    check_split_and_restart::<InMemory>();
}

#[test]
fn a_durable_group_splits_under_load_and_both_halves_keep_the_sessions() {
    check_split_and_restart::<OnDisk>();
}

#[test]
fn groups_split_and_move_on_three_event_threads() {
    let cluster = Cluster::of(4);
    let start = |id| Host::<InMemory>::start(builder(&cluster, id).event_threads(3));
    let hosts = [1, 2, 3, 4].map(start);
    // IDs are random, so it may take several splits until one crosses threads.
    until("a split across threads", || {
        let [(old, _), (new, sum)] = check_split(&hosts);
        hosts[1].set_hosts(new, &[2, 3, 4]).unwrap();
        assert_eq!(hosts[3].sum(new), sum);
        (old.0 % 3 != new.0 % 3).then_some(())
    });
    check_move(&hosts);
}

#[test]
fn a_deleted_group_leaves_nothing_even_on_a_host_that_was_down() {
    let cluster = Cluster::new();
    let mut hosts = start_all::<OnDisk>(&cluster, 3);
    let [id, other] = [(); 2].map(|()| hosts[0].create(&[1, 2, 3]));
    assert_eq!((hosts[2].add(id, 1), hosts[2].add(other, 2)), (1, 2));
    drop(hosts.pop());
    // A leader may have been lost with the host.
    assert_eq!(hosts[1].sum(id), 1);
    assert_eq!(hosts[1].groups.delete(id).wait(), Ok(()));
    hosts.push(Host::start(builder(&cluster, 3)));

    let deleted = GroupError::Deleted(id);
    for (number, host) in (1..).zip(&hosts) {
        host.await_error(id, &deleted);
        until("the removal of the files", || (!has_files(&cluster, number, id)).then_some(()));
        assert_eq!(host.sum(other), 2);
    }
    drop(hosts);
    let host = Host::<OnDisk>::start(builder(&cluster, 1));
    assert_eq!(host.groups.delete(id).wait(), Ok(()));
    assert_eq!(host.set_hosts(id, &[1]), Err(deleted.clone()));
    assert_eq!(host.split(id), Err(deleted.clone()));
    assert_eq!(host.groups.status(id), Err(deleted));
}

#[test]
fn unknown_groups_and_unfit_hosts_are_refused_and_nothing_changes() {
    // Host 3 runs no groups, and host 4 is down.
    let cluster = Cluster::of(4);
    let hosts = start_all::<InMemory>(&cluster, 2);
    let _plain = cluster.start::<InMemory>(3);
    let (host, groups) = (&hosts[0], &hosts[0].groups);
    let id = host.create(&[1, 2]);
    assert_eq!(host.add(id, 1), 1);

    for (id, expected) in
        [(GroupId(7), GroupError::NotHere(GroupId(7))), (GroupId::ROOT, GroupError::Root)]
    {
        let errors = [
            groups.get(id).err(),
            groups.status(id).err(),
            host.set_hosts(id, &[1]).err(),
            host.split(id).err(),
            groups.delete(id).wait().err(),
            groups.transfer_leadership(id, NodeId(1)).wait().err(),
            groups.force_single_member(id).wait().err(),
        ];
        assert!(errors.iter().all(|error| error.as_ref() == Some(&expected)), "{errors:?}");
    }
    for invalid in [Vec::new(), ids(&[1, 1]), (1..=33).map(NodeId).collect()] {
        assert_eq!(groups.create(&invalid).wait(), Err(GroupError::InvalidHosts));
        assert_eq!(groups.set_hosts(id, &invalid).wait(), Err(GroupError::InvalidHosts));
    }
    until("a connection to host 3", || {
        host.node.handle().raw().status().connected.contains_key(&NodeId(3)).then_some(())
    });
    let unfit = [(3, HostProblem::NoGroups), (4, HostProblem::Down), (9, HostProblem::Unknown)];
    let refusals = unfit.map(|(host, problem)| {
        let wanted = ids(&[1, 2, host]);
        let expected = GroupError::Host { host: NodeId(host), problem };
        (groups.create(&wanted), groups.set_hosts(id, &wanted), expected)
    });
    for (created, moved, expected) in refusals {
        assert_eq!((created.wait(), moved.wait()), (Err(expected.clone()), Err(expected)));
    }
    let not_voter = GroupError::NotVoter { group: id, host: NodeId(3) };
    assert_eq!(groups.transfer_leadership(id, NodeId(3)).wait(), Err(not_voter));
    assert_eq!(groups.force_single_member(id).wait(), Err(GroupError::HasQuorum(id)));
    for (left, error) in [
        (command(17 << 10), ProposeError::TooLarge),
        ("2".to_owned(), ProposeError::UnsupportedVersion),
    ] {
        assert_eq!(groups.split(id, left, command(1)).wait(), Err(GroupError::Command(error)));
    }

    let listed = groups.list();
    assert!(listed.len() == 1 && listed[0].hosts == ids(&[1, 2]), "{listed:?}");
    assert_eq!(host.sum(id), 1);
}

#[test]
fn of_two_concurrent_splits_none_is_lost_or_applied_twice() {
    let cluster = Cluster::new();
    let hosts = start_all::<InMemory>(&cluster, 3);
    let id = hosts[0].create(&[1, 2, 3]);
    assert_eq!(hosts[1].sum(id), 0);
    let splits = [0, 1].map(|at| hosts[at].groups.split(id, command(LEFT), command(RIGHT)));
    let mut count = 0;
    for split in splits {
        match split.wait() {
            Ok(_) => count += 1,
            Err(error) => assert_eq!(error, GroupError::Splitting(id)),
        }
    }
    assert!(count > 0);
    assert_eq!(hosts[2].sum(id), count * LEFT);
    assert_eq!(hosts[2].groups.list().len() as u64, 1 + count);
}

/// A host on which no state machine can be opened, so that its members never catch up.
fn start_broken(builder: ConfigBuilder) -> Host<OnDisk> {
    let open = |_: GroupId, directory: &Path| Durable::new(directory, |_| Err("no disk".into()));
    Host::start_with(builder, Box::new(open))
}

#[test]
fn a_move_whose_new_member_fails_is_withdrawn_whichever_host_has_asked() {
    let cluster = Cluster::new();
    let hosts = start_all::<OnDisk>(&cluster, 2);
    let broken = start_broken(builder(&cluster, 3));
    let error = broken.groups.create(&ids(&[1, 3])).wait().unwrap_err();
    let GroupError::Failed { group, reason } = error else { panic!("{error}") };
    assert!(reason.contains("no disk"), "{reason}");
    broken.await_error(group, &GroupError::Deleted(group));

    let group = hosts[0].create(&[1, 2]);
    for host in &hosts {
        let problem = HostProblem::MemberFailed;
        let withdrawn = GroupError::Withdrawn { group, host: NodeId(3), problem };
        assert_eq!(host.set_hosts(group, &[1, 2, 3]), Err(withdrawn));
    }
}

#[test]
fn a_move_that_waits_excludes_a_split_and_is_replaced_or_withdrawn() {
    let cluster = Cluster::new();
    let hosts = start_all::<OnDisk>(&cluster, 2);
    let gate = Arc::new(Mutex::new(()));
    let waits = gate.clone();
    let open = move |_: GroupId, directory: &Path| {
        drop(waits.lock());
        OnDisk::at(directory)
    };
    let slow = Host::<OnDisk>::start_with(builder(&cluster, 3), Box::new(open));
    let _closed = gate.lock().unwrap();

    let (host, id) = (&hosts[0], hosts[0].create(&[1, 2]));
    assert_eq!(host.add(id, 1), 1);
    let await_joining = |count| {
        until("the joining host", || {
            let listed = host.groups.list();
            (listed.iter().filter(|group| group.joining == ids(&[3])).count() == count)
                .then_some(())
        });
    };
    let replaced = host.groups.set_hosts(id, &ids(&[1, 3]));
    await_joining(1);
    assert_eq!(host.split(id), Err(GroupError::ChangingHosts(id)));
    assert_eq!(hosts[1].set_hosts(id, &[1, 2]), Ok(()));
    assert_eq!(replaced.wait(), Err(GroupError::Replaced(id)));

    let moving = host.groups.set_hosts(id, &ids(&[1, 3]));
    let creating = host.groups.create(&ids(&[1, 3]));
    await_joining(2);
    slow.node.handle().raw().stop();
    let (three, problem) = (NodeId(3), HostProblem::Down);
    assert_eq!(moving.wait(), Err(GroupError::Withdrawn { group: id, host: three, problem }));
    let error = creating.wait().unwrap_err();
    let GroupError::Withdrawn { group, .. } = error else { panic!("{error}") };
    assert_eq!(host.groups.status(group), Err(GroupError::Deleted(group)));
    let status = host.groups.status(id).unwrap();
    assert_eq!((status.hosts, status.joining), (ids(&[1, 2]), Vec::new()));
    assert_eq!(host.add(id, 1), 2);
}

#[test]
fn operations_on_a_group_without_a_leader_fail_and_change_nothing() {
    let cluster = Cluster::new();
    let id = start_all::<InMemory>(&cluster, 3)[0].create(&[1, 2, 3]);
    let impatient = builder(&cluster, 1).request_timeout(Duration::from_millis(300));
    let alone = Host::<InMemory>::start(impatient);
    alone.handle(id);
    let errors = [
        alone.set_hosts(id, &[1]).err(),
        alone.split(id).err(),
        alone.groups.transfer_leadership(id, NodeId(1)).wait().err(),
        alone.groups.delete(id).wait().err(),
    ];
    assert!(errors.iter().all(|error| *error == Some(GroupError::NoLeader(id))), "{errors:?}");
    drop(alone);
    assert_eq!(start_all::<InMemory>(&cluster, 3)[2].add(id, 1), 1);
}

/// A host whose state machines call `on_command` before each command.
fn start_observed(
    builder: ConfigBuilder,
    on_command: Arc<dyn Fn(GroupId) + Send + Sync>,
) -> Host<OnDisk> {
    let open = move |id: GroupId, directory: &Path| {
        let on_command = on_command.clone();
        OnDisk::at(directory).observe(move |step| {
            if step == Step::Command {
                on_command(id);
            }
        })
    };
    Host::start_with(builder, Box::new(open))
}

#[test]
fn blocked_state_machines_delay_no_other_group() {
    let cluster = Cluster::of(1);
    let (fast, gate) = (Arc::new(AtomicU64::new(0)), Arc::new(Mutex::new(())));
    let (entered, has_entered) = mpsc::channel();
    let (exempt, waits) = (fast.clone(), gate.clone());
    let on_command = move |id: GroupId| {
        if id.0 != exempt.load(Ordering::Relaxed) {
            entered.send(()).unwrap();
            drop(waits.lock());
        }
    };
    let host = start_observed(builder(&cluster, 1), Arc::new(on_command));
    let id = host.create(&[1]);
    fast.store(id.0, Ordering::Relaxed);

    // More than a host has workers for jobs that are merely slow.
    let slow = [(); 70].map(|()| host.create(&[1]));
    let closed = gate.lock().unwrap();
    let blocked = slow.map(|id| host.handle(id).propose(command(1)));
    assert_eq!(has_entered.iter().take(slow.len()).count(), slow.len());
    assert_eq!(host.add(id, 2), 2);
    assert_eq!(host.node.handle().propose(command(3)).wait(), Ok(3));
    until("the metric", || (host.node.metrics().hosted_blocked == 70).then_some(()));
    drop(closed);
    assert_eq!(blocked.map(|proposed| proposed.wait()), [Ok(1); 70]);
}

#[test]
fn a_panic_fails_only_its_member_which_can_then_be_moved_away() {
    let cluster = Cluster::new();
    let poisoned = Arc::new(AtomicU64::new(0));
    let panics = poisoned.clone();
    let on_command = move |id: GroupId| assert!(id.0 != panics.load(Ordering::Relaxed), "poison");
    let hosts = start_all::<OnDisk>(&cluster, 2);
    let third = start_observed(builder(&cluster, 3), Arc::new(on_command));
    let [id, other] = [(); 2].map(|()| hosts[0].create(&[1, 2, 3]));
    poisoned.store(id.0, Ordering::Relaxed);
    assert_eq!(hosts[0].add(id, 1), 1);

    let reason = until("the failure", || match third.groups.status(id).unwrap().state {
        GroupState::Failed(reason) => Some(reason),
        _ => None,
    });
    assert!(reason.contains("poison"), "{reason}");
    assert_eq!(third.groups.get(id).err(), Some(GroupError::Failed { group: id, reason }));
    until("the report to the others", || {
        (hosts[1].groups.status(id).unwrap().problems == [(NodeId(3), MemberProblem::Failed)])
            .then_some(())
    });
    assert_eq!((third.add(other, 2), hosts[1].add(id, 1)), (2, 2));
    assert!(!third.node.handle().is_stopped());

    hosts[0].set_hosts(id, &[1, 2]).unwrap();
    third.await_error(id, &GroupError::NotHere(id));
    poisoned.store(0, Ordering::Relaxed);
    hosts[0].set_hosts(id, &[1, 2, 3]).unwrap();
    assert_eq!(third.sum(id), 2);
}

#[test]
fn only_a_failed_member_can_be_discarded_and_its_group_then_moves_on_without_it() {
    let cluster = Cluster::new();
    let hosts = start_all::<OnDisk>(&cluster, 2);
    let third = start_observed(builder(&cluster, 3), Arc::new(|_| panic!("poison")));
    let (shared, alone) = (hosts[0].create(&[1, 2, 3]), third.create(&[3]));
    assert_eq!(third.groups.discard(alone).wait(), Err(GroupError::NotFailed(alone)));
    assert_eq!(hosts[0].groups.discard(alone).wait(), Err(GroupError::NotHere(alone)));

    for (host, id) in [(&hosts[0], shared), (&third, alone)] {
        drop(host.groups.get(id).unwrap().propose(command(1)));
        let has_failed = || matches!(third.groups.get(id), Err(GroupError::Failed { .. }));
        until("the failure", || has_failed().then_some(()));
        assert_eq!(third.groups.discard(id).wait(), Ok(()));
        assert_eq!(third.groups.get(id).err(), Some(GroupError::NotHere(id)));
    }
    hosts[0].set_hosts(shared, &[1, 2]).unwrap();
    assert_eq!(hosts[1].sum(shared), 1);
}

#[test]
fn a_host_that_returns_gets_its_share_of_the_leaders() {
    let cluster = Cluster::new();
    let mut hosts = start_all::<InMemory>(&cluster, 3);
    let created = [(); 12].map(|()| hosts[0].create(&[1, 2, 3]));
    drop(hosts.pop());
    let await_leaders = |hosts: &[Host<InMemory>], each| {
        until("balanced leaders", || hosts.iter().all(|host| host.leaders() >= each).then_some(()));
    };
    await_leaders(&hosts, 4);
    assert_eq!(created.map(|id| hosts[0].add(id, 1)), [1; 12]);
    hosts.push(Host::start(builder(&cluster, 3)));
    await_leaders(&hosts, 3);
    assert_eq!(created.map(|id| hosts[2].sum(id)), [1; 12]);
}

fn check_restore<M: Summing>() {
    let (cluster, folder) = (Cluster::new(), tempfile::tempdir().unwrap());
    let (hosts, path) = (start_all::<M>(&cluster, 3), folder.path().join("backup"));
    let old = hosts[0].create(&[1, 2]);
    let before = hosts[0].session(old);
    assert_eq!(before.propose(command(3)).wait(), Ok(3));
    hosts[1].handle(old).backup(File::create(&path).unwrap()).wait().unwrap();
    assert_eq!(hosts[0].add(old, 4), 7);

    let mut truncated = std::fs::read(&path).unwrap();
    truncated.pop();
    let refused = hosts[2].groups.restore(std::io::Cursor::new(truncated), &ids(&[3])).wait();
    let is_explained = matches!(&refused, Err(GroupError::Restore(why)) if why.contains("trunc"));
    assert!(is_explained, "{refused:?}");
    assert!(hosts[2].groups.list().is_empty());

    let new = hosts[2].groups.restore(File::open(&path).unwrap(), &ids(&[1, 2, 3])).wait().unwrap();
    let resumed = Session::resume([hosts[0].handle(new)], before.id(), 1).wait().unwrap();
    assert_eq!(resumed.propose(command(3)).wait(), Ok(3), "it is the stored reply");
    assert_eq!(resumed.propose(command(2)).wait(), Ok(5));
    assert!(hosts[0].handle(old).status().term < hosts[0].handle(new).status().term);
    drop(hosts);
    let hosts = start_all::<M>(&cluster, 3);
    assert_eq!((hosts[0].sum(old), hosts[1].sum(new), hosts[2].sum(new)), (7, 5, 5));
}

#[test]
fn a_backup_of_a_group_in_memory_is_restored_as_a_new_group() {
    check_restore::<InMemory>();
}

#[test]
fn a_backup_of_a_durable_group_is_restored_as_a_new_group() {
    check_restore::<OnDisk>();
}

#[test]
fn a_group_that_has_lost_its_quorum_is_forced_and_grows_again() {
    let cluster = Cluster::of(4);
    let mut hosts = start_all::<OnDisk>(&cluster, 4);
    let id = hosts[0].create(&[1, 3, 4]);
    assert_eq!(hosts[0].add(id, 3), 3);
    let lost = hosts[3].handle(id).raw().status().id;
    hosts.truncate(2);

    assert_eq!(hosts[0].groups.force_single_member(id).wait(), Ok(()));
    assert_eq!(hosts[0].groups.force_single_member(id).wait(), Ok(()));
    assert_eq!(hosts[0].groups.status(id).unwrap().hosts, ids(&[1]));
    assert_eq!(hosts[0].add(id, 1), 4);
    hosts[0].set_hosts(id, &[1, 2]).unwrap();
    assert_eq!(hosts[1].sum(id), 4);
    let added = hosts[1].handle(id).raw().status().id;
    assert!(generation_of(added) > generation_of(lost) + 1000);
}

#[test]
fn groups_serve_and_change_while_the_root_group_has_no_quorum() {
    let cluster = Cluster::of(4);
    let mut hosts = start_all::<InMemory>(&cluster, 4);
    let id = hosts[0].create(&[1, 2]);
    hosts.truncate(2);
    until("the loss of the root's leader", || {
        hosts.iter().all(|host| host.node.handle().status().leader.is_none()).then_some(())
    });
    assert_eq!(hosts[1].add(id, 1), 1);
    let (new, created) = (hosts[1].split(id).unwrap(), hosts[1].create(&[1, 2]));
    assert_eq!([id, new, created].map(|id| hosts[0].sum(id)), [1 + LEFT, 1 + RIGHT, 0]);
}

#[test]
fn idle_groups_do_not_keep_the_log_from_being_purged() {
    const LOG_BYTES_MAX: u64 = 512 << 10;
    let cluster = Cluster::of(1);
    let start = || Host::<InMemory>::start(builder(&cluster, 1).log_bytes_max(LOG_BYTES_MAX));
    let host = start();
    let busy = host.create(&[1]);
    // Each idle group has its last entry in another part of the log.
    let idle = [(); 16].map(|()| {
        let id = host.create(&[1]);
        assert_eq!(host.add(id, 1), 1);
        for _ in 0..16 {
            host.handle(busy).propose(command(16 << 10)).wait().unwrap();
        }
        id
    });
    assert!(host.node.metrics().log_writes.bytes > 8 * LOG_BYTES_MAX);
    until("a small log", || (host.node.metrics().log_bytes <= 2 * LOG_BYTES_MAX).then_some(()));
    drop(host);
    let host = start();
    assert_eq!(idle.map(|id| host.sum(id)), [1; 16]);
    assert_eq!(host.sum(busy), 16 * 16 * (16 << 10));
}

#[test]
fn members_whose_states_differ_say_so_in_their_statuses_and_metrics() {
    let cluster = Cluster::new();
    let start = |id| {
        Host::<InMemory>::start_with(
            builder(&cluster, id),
            Box::new(move |_, _| Sum { sum: 0, error: id }),
        )
    };
    let hosts = [1, 2, 3].map(start);
    let id = hosts[0].create(&[1, 2, 3]);
    for host in &hosts {
        until("the verdict", || {
            let _ = host.handle(id).propose(command(1)).wait();
            let is_counted = host.node.metrics().hosted_diverged == 1;
            (is_counted && host.groups.status(id).unwrap().state == GroupState::Diverged)
                .then_some(())
        });
    }
}

#[test]
fn a_host_is_not_removed_while_a_group_needs_it() {
    let cluster = Cluster::of(5);
    let mut hosts = start_all::<InMemory>(&cluster, 5);
    let id = hosts[2].create(&[3, 4, 5]);
    let (root, host) = (hosts[0].node.handle().clone(), NodeId(5));
    assert_eq!(root.remove_member(host).wait(), Err(MemberError::HasGroups { host, groups: 1 }));

    hosts.truncate(3);
    until("the lost quorum", || (hosts[2].node.metrics().hosted_without_quorum == 1).then_some(()));
    assert_eq!(
        root.remove_member(host).wait(),
        Err(MemberError::GroupWithoutQuorum { on: NodeId(3) })
    );
    hosts.push(Host::start(builder(&cluster, 4)));
    assert_eq!(hosts[2].add(id, 1), 1);
    assert_eq!(root.remove_member(host).wait(), Ok(()));
}

#[test]
fn a_host_without_groups_holds_no_version_back_but_an_old_one_refuses_a_newer_backup() {
    let (cluster, folder) = (Cluster::of(2), tempfile::tempdir().unwrap());
    let (new, _plain) = (Host::<Sum<2>>::start(builder(&cluster, 1)), cluster.start::<InMemory>(2));
    let (handle, path) = (new.handle(new.create(&[1])), folder.path().join("backup"));
    until("the new version", || (handle.command_version() == 2).then_some(()));
    handle.backup(File::create(&path).unwrap()).wait().unwrap();

    let cluster = Cluster::of(2);
    let new = Host::<Sum<2>>::start(builder(&cluster, 1));
    let old = Host::<InMemory>::start(builder(&cluster, 2));
    assert_eq!(old.add(new.create(&[1, 2]), 1), 1);
    let refused = new.groups.restore(File::open(&path).unwrap(), &ids(&[1])).wait();
    assert_eq!(refused, Err(GroupError::Host { host: NodeId(2), problem: HostProblem::Outdated }));
}
