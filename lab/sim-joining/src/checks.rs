//! What must hold whatever the operator does. The checks see the whole world, and no server does.
//!
//! An [`Undetectable`] mistake splits the history in two. That excuses only the checks in
//! [`SPLIT_EXPLAINS`].

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use jangada::raw::{NodeError, StartError, StopReason};
use jangada::{Index, NodeId};
use jangada_ops::Cluster;
use jangada_ops::joining::{Census, Declaration, ExitCause, StopCause};
use jangada_sim::run::tasks::Judge;
use jangada_sim::runtime::executor::{Machine, now_us};

use crate::process::SimMember;
use crate::world::{Data, Kind, Name, Purpose, World, machine_at, url_of};

/// After this time without a fault, two servers are in contact. A visit that began before may
/// take two seconds to fail.
const CONTACT_US: u64 = 3_000_000;

/// The time within which a member must stop once another cluster contests its servers.
const CONTEST_US: u64 = 10_000_000;

/// For this time a new member may be removed by the next leader, which has visited its server just
/// before the admission arrived.
const ADMISSION_US: u64 = 2_000_000;

/// For this time after its last repetition, an order of `jangada init` may still begin a cluster:
/// its lifetime, a census that waits for a silent server, and a pause of the machine.
const ORDER_US: u64 = 15_000_000;

/// The mistakes that no server can detect in time. `docs/operating/joining.md` has the same list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Undetectable {
    /// Older images return on all servers, or on several that are members still.
    ManyImages,
    /// An older image returns while its server does not reach those that know better.
    ImageOutOfReach,
    /// An older image returns together with an older list of servers.
    ImageWithItsList,
    /// All initial members lose their disks, have no backups, and hear of no other member in time.
    ClusterOutOfReach,
}

/// The invariants that two histories of one cluster can break. Each history lacks the other's
/// writes, and members of both stop once they meet. A cluster that lacks writes does not count as
/// settled, although none of its servers may know of a reason.
const SPLIT_EXPLAINS: [&str; 5] = [
    "a cluster has one history",
    "no write is lost",
    "no healthy member is stopped",
    "the cluster settles",
    "a cluster that waits says why",
];

/// What the checks remember.
#[derive(Default)]
pub(crate) struct Checks {
    judge: Judge,
    pub(crate) excuse: Cell<Option<Undetectable>>,
    /// Whether the cluster may have to wait for its operator: it may have lost a majority of its
    /// disks, or a second one was bootstrapped out of its reach.
    pub(crate) may_wait: Cell<bool>,
    /// The writes of each cluster, up to the last acknowledged one.
    histories: RefCell<BTreeMap<u64, Vec<u64>>>,
    /// The name of each member's server, and the time of its admission.
    members: RefCell<BTreeMap<NodeId, (Name, u64)>>,
    /// The members whose removal a server in production has applied.
    removed: RefCell<BTreeSet<NodeId>>,
    /// The members whose files were taken away, and the servers that were once not declared.
    released: RefCell<(BTreeSet<NodeId>, BTreeSet<Name>)>,
    /// Since when a member with entries has reached another machine; with `true`, also declared it.
    contacts: RefCell<BTreeMap<(Machine, Machine, bool), u64>>,
}

fn machines_of(Declaration(servers): &Declaration) -> impl Iterator<Item = Machine> {
    servers.iter().filter_map(|server| machine_at(&server.peer_urls[0]))
}

impl Checks {
    pub(crate) fn new(judge: Judge) -> Checks {
        Checks { judge, ..Checks::default() }
    }

    pub(crate) fn count(&self, what: &'static str) {
        self.judge.count(what);
    }

    /// Records a violation, unless a mistake excuses it.
    pub(crate) fn require(&self, holds: bool, invariant: &'static str, seen: impl Fn() -> String) {
        let is_excused = self.excuse.get().is_some() && SPLIT_EXPLAINS.contains(&invariant);
        self.judge.require(holds || is_excused, invariant, seen);
    }

    /// Allows the removal of a member.
    pub(crate) fn release(&self, member: NodeId) {
        self.released.borrow_mut().0.insert(member);
    }

    /// Allows the removal of any member of a server.
    pub(crate) fn release_server(&self, name: Name) {
        self.released.borrow_mut().1.insert(name);
    }

    pub(crate) fn is_removed(&self, member: NodeId) -> bool {
        self.removed.borrow().contains(&member)
    }

    /// Looks at all members. Call it several times a second, and after each fault.
    pub(crate) fn observe(&self, world: &World) {
        let (before, machines) = (self.contacts.take(), world.each(|machine, _| Some(machine)));
        let members = world.each(|machine, server| {
            let declaration = server.handler.as_ref()?.declaration();
            (server.purpose != Purpose::Copy).then_some((
                machine,
                server.member.clone()?.0,
                declaration,
            ))
        });
        for (machine, member, declaration) in members {
            member.handle().membership().removed().iter().for_each(|id| self.note_removal(*id));
            if member.handle().with_status(|status| status.last == Index(0)) {
                continue;
            }
            world.at(machine, |server| server.volume.data.as_mut().map(|it| it.has_entries = true));
            // A standalone ZooKeeper has no port at which it could be visited.
            let is_reached = |other: &&Machine| {
                !declaration.0.is_empty() && world.can_communicate(machine, **other)
            };
            for other in machines.iter().filter(is_reached) {
                let declares = machines_of(&declaration).any(|declared| declared == *other);
                for key in [(machine, *other, false), (machine, *other, declares)] {
                    let since_us = before.get(&key).copied().unwrap_or_else(now_us);
                    self.contacts.borrow_mut().insert(key, since_us);
                }
            }
        }
    }

    fn note_removal(&self, member: NodeId) {
        if !self.removed.borrow_mut().insert(member) {
            return;
        }
        self.count("removals");
        // A member whose admission was lost has never run.
        let has_run = self.members.borrow().contains_key(&member);
        self.require(!has_run || self.may_leave(member), "absence alone removes nobody", || {
            format!("member {member} was removed")
        });
        self.release(member);
    }

    fn has_contact(&self, key: (Machine, Machine, bool), for_us: u64) -> bool {
        self.contacts.borrow().get(&key).is_some_and(|since_us| now_us() >= since_us + for_us)
    }

    /// A newcomer is about to bootstrap a cluster.
    pub(crate) fn bootstraps(&self, world: &World, machine: Machine, census: &Census) {
        tracing::info!("bootstraps a cluster");
        self.count("bootstraps");
        if world.at(machine, |server| server.purpose == Purpose::Stranger) {
            return;
        }
        self.require(
            !world.never_starts_empty.get(),
            "no empty cluster begins if ruled out",
            || format!("m{machine} bootstraps one"),
        );
        let is_ordered = world.ordered_us.get().is_some_and(|at_us| now_us() < at_us + ORDER_US);
        self.require(
            is_ordered || world.kind != Kind::Declared,
            "only init begins a cluster",
            || format!("m{machine} bootstraps one"),
        );
        self.require(world.backups.get() != Some(true), "no cluster begins beside backups", || {
            format!("m{machine} bootstraps one")
        });

        let declared: Vec<Machine> = machines_of(&census.own.declaration).collect();
        for other in world.each(|at, server| server.volume.data.as_ref()?.has_entries.then_some(at))
        {
            let is_declared = declared.contains(&other);
            let is_in_contact = world.member_on(other).is_some()
                && self.has_contact((other, machine, !is_declared), CONTACT_US);
            self.require(
                !is_in_contact,
                "nothing is bootstrapped in contact with a cluster",
                || format!("m{machine} bootstraps one, although m{other} runs a member"),
            );
            self.require(!is_declared, "all declared servers are empty at a bootstrap", || {
                format!("m{machine} bootstraps a cluster, although m{other} has data")
            });
            self.may_wait.set(true);
        }
    }

    /// A server has become a member.
    pub(crate) fn admitted(&self, world: &World, machine: Machine, data: &Data) {
        let (id, name) = (data.id(), world.at(machine, |server| server.name));
        let is_new = self.members.borrow_mut().insert(id, (name, now_us())).is_none();
        self.require(is_new, "a member ID is given once", || format!("m{machine} gets {id}"));
    }

    /// A member has acknowledged the write that makes its list this long.
    pub(crate) fn acknowledged(
        &self,
        world: &World,
        machine: Machine,
        member: &SimMember,
        length: usize,
    ) {
        self.count("writes");
        let (cluster, state) = (member.status().cluster_id, member.application().ledger.state());
        let mut histories = self.histories.borrow_mut();
        let history = histories.entry(cluster).or_default();
        let differs =
            history.iter().zip(&state.writes[..length]).position(|(one, other)| one != other);
        self.require(differs.is_none(), "a cluster has one history", || {
            let (same, all) = (differs.unwrap_or(0), history.len());
            format!("m{machine} takes write {length}, and has only {same} of the {all} acknowledged ones")
        });
        history.extend(state.writes[..length].iter().skip(history.len()));
        drop(state);
        self.check_uncontested(world, machine, member);
    }

    /// A member that lacks voters on declared servers takes no writes if another cluster has as
    /// many.
    fn check_uncontested(&self, world: &World, machine: Machine, member: &SimMember) {
        let Some(handler) = world.at(machine, |server| server.handler.clone()) else { return };
        let declared: Vec<Machine> = machines_of(&handler.declaration()).collect();
        let share = |member: &SimMember| {
            let configuration = member.handle().status().configuration;
            let urls = configuration.voters.iter().filter_map(|id| configuration.addresses.get(id));
            urls.filter(|urls| declared.iter().any(|at| urls.contains(&url_of(*at)))).count()
        };
        for other in
            declared.iter().filter(|at| self.has_contact((machine, **at, true), CONTEST_US))
        {
            let Some(theirs) = world.member_on(*other) else { continue };
            let is_contested = theirs.status().cluster_id != member.status().cluster_id
                && self.has_contact((*other, machine, false), CONTEST_US)
                && share(member) < declared.len()
                && share(member) <= share(&theirs);
            self.require(!is_contested, "a contested member takes no writes", || {
                format!("m{machine} does, although m{other} has another cluster")
            });
        }
    }

    /// Whether a member has all acknowledged writes of its cluster that there were at `length`.
    pub(crate) fn has_all_writes(&self, member: &SimMember, length: usize) -> bool {
        let history = &self.histories.borrow()[&member.status().cluster_id];
        member.application().ledger.state().writes.starts_with(&history[..length])
    }

    /// How many writes a cluster has, up to its last acknowledged one.
    pub(crate) fn writes_of(&self, cluster: u64) -> usize {
        self.histories.borrow_mut().entry(cluster).or_default().len()
    }

    /// A peer has made the member on `machine` recover.
    pub(crate) fn rolled_back(&self, world: &World, machine: Machine, reporter: NodeId) {
        self.count("rollbacks noticed");
        let is_image =
            world.at(machine, |it| it.volume.data.as_ref().is_some_and(|it| it.is_image));
        self.require(is_image, "only an image is taken for one", || {
            format!("member {reporter} makes m{machine} recover")
        });
    }

    /// The member on `machine` runs no more.
    pub(crate) fn ended(&self, world: &World, machine: Machine, cause: &ExitCause) {
        tracing::info!("the member ends: {cause:?}");
        self.observe(world);
        let (purpose, data) = world.at(machine, |it| (it.purpose, it.volume.data.clone()));
        let data = data.expect("a member has files");
        let has_other_cluster = || {
            let of = |data: &Option<Data>| data.as_ref().map(|data| data.members.cluster);
            let clusters = world.each(|_, server| of(&server.volume.data));
            clusters.iter().any(|cluster| *cluster != data.members.cluster)
        };
        let (what, has_cause) = match cause {
            ExitCause::Node(
                NodeError::Ended(StopReason::Removed(_)) | NodeError::Start(StartError::Removed(_)),
            ) => ("told of a removal by Raft", self.may_leave(data.id())),
            ExitCause::Server(StopCause::Removed(_)) => {
                ("told of a removal in a visit", self.may_leave(data.id()))
            }
            ExitCause::Server(StopCause::Outdated(_)) => ("outdated", data.is_image),
            ExitCause::Server(StopCause::SplitBrain(_)) => {
                ("contested", has_other_cluster() || self.may_wait.get())
            }
            ExitCause::Server(StopCause::Claimed(_)) => {
                self.may_wait.set(true);
                ("claimed", has_other_cluster())
            }
            ExitCause::Server(StopCause::Unreached) => ("given up", true),
            ExitCause::Server(StopCause::Abandoned) => ("abandoned", true),
            // The image of a sole voter leads at once, and may reach a peer before its own visit.
            ExitCause::Node(NodeError::Ended(StopReason::EntriesLost { leader, .. })) => {
                let is_its_image = |data: &Data| data.is_image && data.id() == *leader;
                let images =
                    world.each(|_, server| server.volume.data.clone().filter(is_its_image));
                ("stopped by an image", !images.is_empty() && self.may_wait.get())
            }
            ExitCause::Node(_) => ("stopped", false),
        };
        self.count(what);
        self.require(has_cause || purpose == Purpose::Copy, "no healthy member is stopped", || {
            format!("the member on m{machine} ends: {cause:?}")
        });
    }

    fn may_leave(&self, member: NodeId) -> bool {
        let (members, servers) = &*self.released.borrow();
        let (name, admitted_us) = self.members.borrow()[&member];
        members.contains(&member)
            || servers.contains(&name)
            || now_us() < admitted_us + ADMISSION_US
    }
}
