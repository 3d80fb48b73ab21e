//! The operator, who follows the guide, but starts servers late and loses some.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use jangada_ops::Cluster;
use jangada_sim::runtime::executor::{
    Machine, between, one_in, pick, random, sleep, sleep_between, timeout,
};
use jangada_zookeeper::{ImportError, RunError};

use super::zookeeper::{Damage, ZooKeeper};
use crate::seat::TreeMember;
use crate::volume::Volume;
use crate::world::{File, Server, World};

/// How long the operator waits while faults go on, and then without any.
const PATIENCE: (Duration, Duration) = (Duration::from_secs(20), Duration::from_secs(90));

/// How often the operator looks at the servers. A sender begins to send within milliseconds.
const POLL_US: (u64, u64) = (1_000, 40_000);

/// The time between two starts: in a script, in a rolling update, and after an oversight.
const PAUSES_US: [(u64, u64); 3] = [(0, 200_000), (0, 4_000_000), (4_000_000, 15_000_000)];

/// Long enough for each fault to end, for a failed bootstrap to be given up, and for each sender to
/// have its turn.
const RECOVERY_TIME: Duration = Duration::from_secs(40);

struct Operator {
    world: Rc<World>,
    size: u64,
    /// The servers whose files are damaged or gone.
    damaged: BTreeSet<Machine>,
    /// Whether all servers but one start on empty volumes.
    has_new_volumes: bool,
}

/// Moves an ensemble of about `size` servers in, hands it back, and moves it in again.
pub(crate) async fn run(world: Rc<World>, size: u64) {
    let size = pick([1, size, size, size, size + 1, size + 2]).unwrap_or(size).clamp(1, 5);
    let has_new_volumes = one_in(5);
    let is_damaged = |machine: &u64| if has_new_volumes { *machine > 1 } else { one_in(5) };
    let damaged = (1..=size).filter(is_damaged).collect();
    let operator = Operator { world, size, damaged, has_new_volumes };
    operator.replace_servers().await;
    if size > 2 && one_in(2) {
        operator.lose_a_sender().await;
    }
    for _ in 0..between((1, 2)) {
        operator.settle().await;
        operator.hand_back_and_restart().await;
    }
    operator.settle().await;
}

async fn pause() {
    sleep_between(PAUSES_US[between((0, 4)) as usize / 2]).await;
}

impl Operator {
    fn note(&self, what: &'static str, details: impl std::fmt::Debug) {
        tracing::info!("the operator {what}: {details:?}");
        self.world.checks.count(what);
    }

    fn is_majority(&self, count: usize) -> bool {
        2 * count as u64 > self.size
    }

    fn has_intact_majority(&self) -> bool {
        self.is_majority(self.size as usize - self.damaged.len())
    }

    fn in_any_order(&self) -> Vec<Machine> {
        let mut machines: Vec<_> = (1..=self.size).collect();
        machines.sort_by_cached_key(|_| random());
        machines
    }

    fn members(&self) -> Vec<TreeMember> {
        self.world.each(|_, server| server.seat.member.clone())
    }

    fn start(&self, machine: Machine) {
        self.world.at(machine, |server| server.is_enabled = true);
    }

    fn stop(&self, machine: Machine) {
        self.world.at(machine, |server| server.is_enabled = false);
        self.world.kill(machine, 0);
    }

    /// Stops ZooKeeper and starts Jangada on one server after another. ZooKeeper takes writes for
    /// as long as it has a majority.
    async fn replace_servers(&self) {
        let mut zookeeper = ZooKeeper::new(self.size);
        let listed = (1..=self.size).filter(|_| self.size > 1).map(|name| (name, name));
        let file = File::of(listed.collect());
        let is_together = one_in(2);
        for machine in self.in_any_order() {
            if !is_together {
                pause().await;
            }
            zookeeper.work();
            if self.has_intact_majority() {
                let mut kept = self.world.writes.kept.borrow_mut();
                let mut new = zookeeper.acknowledged(None);
                new.retain(|path| !kept.contains(path));
                kept.append(&mut new);
            }
            let replica = zookeeper.stop(machine);
            let damages =
                [Damage::LogsLost, Damage::SnapshotsLost, Damage::Flipped, Damage::RecordLost];
            let damage =
                if self.has_new_volumes || one_in(3) { Some(Damage::Wiped) } else { pick(damages) };
            let damage = damage.filter(|_| self.damaged.contains(&machine));
            self.note("replaces a server", format_args!("m{machine}, {damage:?}, {replica:x?}"));
            self.world.at(machine, |server| {
                (server.name, server.file) = (machine, file.clone());
                server.seat.folders = replica.leave(damage);
                if damage.is_none() {
                    server.seat.acknowledged = zookeeper.acknowledged(Some(&replica));
                }
            });
            self.start(machine);
        }
    }

    /// Stops the first sender as soon as the cluster has a leader. The others must find rest, and
    /// must serve if they are a majority with another sender.
    async fn lose_a_sender(&self) {
        let senders_of = |server: &Server| {
            server.seat.member.as_ref()?.status().leader?;
            Some(server.seat.identity.as_ref()?.terms.senders.clone())
        };
        let first = || self.world.each(|_, server| senders_of(server)?.first().copied()).pop();
        let sender = Machine::from(self.wait("the servers bootstrap a cluster", first).await);
        self.note("loses a sender", sender);
        self.stop(sender);
        self.world.set_calm(true);
        sleep(RECOVERY_TIME).await;
        let terms = || {
            let members = self.members().into_iter();
            members.map(|member| member.handle().status().soft_state.term).max()
        };
        let before = terms();
        sleep(RECOVERY_TIME / 4).await;
        let checks = &self.world.checks;
        checks.require(terms() <= before.max(Some(jangada::Term(1))), "elections end", || {
            format!("the term has risen from {before:?} to {:?} without a fault", terms())
        });
        let idle = self.world.each(|machine, server| {
            let may_send = senders_of(server)?.iter().any(|it| Machine::from(*it) == machine);
            (may_send && !server.serves).then_some(machine)
        });
        checks.require(idle.is_empty(), "a sender that fails is replaced", || {
            format!("the servers {idle:?} have a leader and all the data")
        });
        self.world.set_calm(false);
        self.start(sender);
    }

    /// Asks any server for the way back. Then decides to stay, and restarts all. A server that has
    /// missed the hand-back gets a copy of another's folder.
    async fn hand_back_and_restart(&self) {
        let cluster = self.members()[0].status().cluster_id;
        pause().await;
        let asked = between((1, self.size));
        self.note("hands back", asked);
        let ready = || {
            let count = self.world.writes.handed_back(cluster).len();
            self.world.at(asked, |server| server.seat.is_asked = count == 0);
            // With an even number, the rest has no quorum once half of the servers have restarted.
            (2 * count as u64 >= self.size).then_some(())
        };
        self.wait("the servers hand their tree back", ready).await;
        pause().await;
        self.note("restarts", self.world.writes.handed_back(cluster));
        (1..=self.size).for_each(|machine| self.stop(machine));
        let ready = self.world.writes.handed_back(cluster);
        let copy = self.world.writes.copy.take();
        for machine in self.in_any_order() {
            self.world.at(machine, |server| {
                let data = server.volume.data.as_ref();
                if !ready.contains(&machine) && data.is_some_and(|it| it.members.cluster == cluster)
                {
                    server.volume = Volume::default();
                    server.seat.folders = server.seat.folders.with(copy.clone());
                    self.world.writes.forget_files(machine);
                }
            });
            self.start(machine);
            pause().await;
        }
    }

    /// Waits until all servers are voters of one cluster, and have taken a write.
    async fn settle(&self) {
        let is_settled = || {
            let members = self.world.each(|_, it| it.seat.member.clone().filter(|_| it.serves));
            let mut ids: Vec<_> =
                members.iter().map(|it| it.handle().with_status(|it| it.id)).collect();
            ids.sort_unstable();
            let has_all = |member: &TreeMember| {
                let membership = member.handle().membership();
                let configuration = membership.configuration();
                configuration.voters == ids && configuration.outgoing.is_empty()
            };
            (ids.len() as u64 == self.size && members.iter().all(has_all)).then_some(())
        };
        self.wait("all servers serve in the end", is_settled).await;
    }

    /// Waits for `look` to find something, which it must once the faults have ended.
    async fn wait<T>(&self, invariant: &'static str, look: impl Fn() -> Option<T>) -> T {
        let find = async || loop {
            if let Some(found) = look() {
                return found;
            }
            sleep_between(POLL_US).await;
            if one_in(200) {
                self.heed_errors();
            }
        };
        if let Some(found) = timeout(PATIENCE.0, find()).await {
            return found;
        }
        self.world.set_calm(true);
        let Some(found) = timeout(PATIENCE.1, find()).await else {
            self.world.checks.require(false, invariant, || "the operator waits in vain".to_owned());
            return std::future::pending().await;
        };
        self.world.set_calm(false);
        found
    }

    /// Gives up the files of each server that has refused to start, as its error advises.
    fn heed_errors(&self) {
        for machine in 1..=self.size {
            let Some(error) = self.world.at(machine, |it| it.seat.error.take()) else { continue };
            let (what, has_cause) = match error {
                RunError::Import(ImportError::Newer { .. }) => {
                    ("gives newer files up", !self.has_intact_majority())
                }
                _ => ("gives damaged files up", self.damaged.contains(&machine)),
            };
            self.world.checks.require(has_cause, "no server is refused without a cause", || {
                format!("m{machine} says: {error}")
            });
            self.note(what, machine);
            self.world.kill(machine, 0);
            self.world.at(machine, |Server { seat, .. }| {
                (seat.folders, seat.acknowledged) = (seat.folders.with([].into()), Vec::new());
            });
        }
    }
}
