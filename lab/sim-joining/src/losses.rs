//! The operator of servers whose flags list the initial members. It starts them, may let a single
//! one grow as kubeadm does, and then takes any set of their volumes away.
//!
//! A server that began an empty cluster would acknowledge a write under the old cluster ID, which
//! the check of the history notices.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use jangada::NodeId;
use jangada::raw::{CatchUp, MemberChange};
use jangada_ops::Cluster;
use jangada_sim::runtime::executor::{
    Machine, between, now_us, one_in, pick, sleep, sleep_between, timeout,
};

use crate::checks::Undetectable;
use crate::histories::wait_until;
use crate::listed::{CLUSTER, member_id};
use crate::volume::Volume;
use crate::world::{File, List, World, url_of};

/// The most servers, and the size to which a single one grows.
const SERVERS_MAX: u64 = 5;
const GROWN: u64 = 3;

/// How often the operator looks at the cluster.
const POLL: Duration = Duration::from_millis(200);

/// The time between the starts of two servers, and that for which volumes are missing.
const START_US: (u64, u64) = (0, 2_000_000);
const MISSING_US: (u64, u64) = (3_000_000, 15_000_000);

/// After this time without a fault, every server runs and is connected to all others.
const RECOVERY: Duration = Duration::from_secs(12);

/// Starts a cluster of `size` servers, and loses their volumes until `until_us`.
pub(crate) async fn run(world: Rc<World>, size: u64, until_us: u64) {
    let initial = if one_in(2) { 1 } else { size.clamp(1, SERVERS_MAX) };
    world.backups.set(one_in(3).then_some(false));
    for machine in 1..=initial {
        start(&world, machine, File::of(list_of(initial)));
        sleep_between(START_US).await;
    }
    if one_in(6) {
        return lose_during_first_start(&world, initial).await;
    }

    sleep_between(MISSING_US).await;
    settle(&world, initial).await;
    world.back_up();
    let size = if initial == 1 && !one_in(4) { grow(&world).await } else { initial };
    while now_us() < until_us {
        if size > initial && world.backups.get().is_none() && one_in(4) {
            return lose_out_of_reach(&world, size).await;
        }
        lose_for_a_while(&world, (initial, size)).await;
        settle(&world, size).await;
    }
}

/// The servers on the first `size` machines.
pub(crate) fn list_of(size: u64) -> List {
    (1..=size).map(|machine| (machine, machine)).collect()
}

pub(crate) fn start(world: &World, machine: Machine, file: File) {
    world.at(machine, |it| (it.name, it.file, it.is_enabled) = (machine, file, true));
}

/// Ends all faults, and waits until the first `size` servers vote and have all acknowledged writes.
pub(crate) async fn settle(world: &World, size: u64) {
    world.set_calm(true);
    sleep(RECOVERY).await;
    let is_settled = |machine| {
        world.member_on(machine).is_some_and(|member| {
            let status = member.handle().status();
            status.knows_members()
                && !status.is_recovering
                && !status.configuration.is_joint()
                && status.configuration.voters.len() as u64 == size
        })
    };
    let has_settled = || (1..=size).all(is_settled) && world.checks.writes_of(CLUSTER) > 0;
    wait_until(world, "the cluster settles", POLL, has_settled).await;

    for member in (1..=size).filter_map(|machine| world.member_on(machine)) {
        let length = world.checks.writes_of(CLUSTER);
        if member.read_barrier().await.is_ok() {
            world.checks.count("last reads");
            let has_all = world.checks.has_all_writes(&member, length);
            world.checks.require(has_all, "no write is lost", || format!("of {length}"));
        }
    }
}

/// Adds servers one by one. The flags of the first keep naming only itself.
async fn grow(world: &World) -> u64 {
    world.checks.count("grows from one member");
    for size in 2..=GROWN {
        start(world, size, File { joins: true, ..File::of(list_of(size)) });
        let addresses: BTreeMap<NodeId, Vec<String>> =
            (1..=size).map(|machine| (member_id(machine), vec![url_of(machine)])).collect();
        let voters = addresses.keys().copied().collect();
        let change =
            MemberChange { voters, learners: Vec::new(), addresses, catch_up: CatchUp::First };
        if let Some(member) = world.member_on(1) {
            timeout(RECOVERY, member.handle().change_members(change)).await;
        }
        settle(world, size).await;
    }
    GROWN
}

/// Any of the first `size` machines, and at least one.
fn some_of(size: u64) -> Vec<Machine> {
    let one = pick(1..=size);
    (1..=size).filter(|machine| Some(*machine) == one || one_in(2)).collect()
}

/// Restarts some servers without their volumes, and later mounts those again.
async fn lose_for_a_while(world: &World, (initial, size): (u64, u64)) {
    let lost = some_of(size);
    // Without an initial member and without backups, only a member that dials can know better, and
    // it must be heard in time.
    let needs_dialer =
        (1..=initial).all(|machine| lost.contains(&machine)) && world.backups.get().is_none();
    if needs_dialer && lost.len() as u64 == size {
        return;
    }
    world.set_calm(needs_dialer);
    if !needs_dialer {
        sleep_between(START_US).await;
    }

    tracing::info!("the operator loses the volumes of {lost:?}");
    world.checks.count("loses volumes");
    let take = |machine: &Machine| world.exchange(*machine, Volume::default(), between(START_US));
    let volumes: Vec<Volume> = lost.iter().map(take).collect();
    sleep_between(MISSING_US).await;
    if needs_dialer {
        // The cluster falls silent, as it does once the lost member is removed.
        world.checks.count("silences the dialers");
        (1..=size).for_each(|machine| world.kill(machine, 0));
        let dialers = (1..=size).filter(|machine| !lost.contains(machine));
        dialers.for_each(|machine| world.kill(machine, MISSING_US.1));
        sleep_between(MISSING_US).await;
    }
    for (machine, volume) in lost.into_iter().zip(volumes) {
        world.exchange(machine, volume, between(START_US));
    }
}

/// Loses some disks for good while the first start may still be under way. The peers that have met
/// a lost member reject it, so the cluster may have to wait for its operator.
async fn lose_during_first_start(world: &World, size: u64) {
    let lost = some_of(size);
    // Nothing would tell the loss of all disks from a first start.
    if lost.len() as u64 == size {
        return;
    }
    world.checks.count("loses volumes during the first start");
    for machine in lost {
        world.exchange(machine, Volume::default(), between(START_US));
    }
    sleep_between(MISSING_US).await;
}

/// The first server loses its disk while the others are down, and so begins a cluster of its own.
/// It must stop serving once they are back, and stay so when they fall silent again.
async fn lose_out_of_reach(world: &World, size: u64) {
    world.checks.count("loses the first member out of reach");
    world.checks.excuse.set(Some(Undetectable::ClusterOutOfReach));
    (2..=size).for_each(|machine| world.kill(machine, 10_000_000));
    world.exchange(1, Volume::default(), 0);
    sleep(2 * RECOVERY).await;

    (2..=size).for_each(|machine| world.kill(machine, u64::MAX / 2));
    world.kill(1, 0);
    sleep(RECOVERY).await;
    let has_data = world.at(1, |server| server.volume.data.is_some());
    world.checks.require(
        has_data && world.member_on(1).is_none(),
        "a claimed server stops",
        || "m1 runs the cluster that it has begun".to_owned(),
    );
}
