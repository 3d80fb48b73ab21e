//! Scripted runs, each of which brings about a situation that few seeds reach.

use std::rc::Rc;
use std::time::Duration;

use jangada::Index;
use jangada_ops::joining::holds_data;
use jangada_sim::runtime::executor::{Machine, Scope, sleep, timeout};
use jangada_sim::{Failure, Held, Plan};

use crate::listed::CLUSTER;
use crate::losses;
use crate::member::DISK_WORKS;
use crate::report::run_with;
use crate::volume::Volume;
use crate::world::{Data, File, Kind, List, World};

/// The server that is replaced, and the one that takes its place. Each is named after its machine.
const OLD: Machine = 1;
const NEW: Machine = 2;

/// How long each step may take. A replacement takes some five seconds.
const PATIENCE: Duration = Duration::from_secs(60);

/// How often the script looks at the servers.
const POLL: Duration = Duration::from_millis(100);

/// How often it looks at the new member's log. That is less than any write to a disk takes.
const LOG_POLL: Duration = Duration::from_micros(50);

/// A server that is to replace the only member declares only itself. It is admitted, and loses
/// power once its log has the leader's term, but no entry. After its restart, only the member list
/// of its admission names the leader.
///
/// # Errors
/// The new server does not become the only voter, or another invariant is broken.
pub fn power_loss_after_admission(plan: &Plan) -> Result<Held, Box<Failure>> {
    run_with(plan, Kind::Declared, async |world: Rc<World>| {
        world.set_calm(true);
        declare(&world, OLD, OLD);
        timeout(PATIENCE, world.init(OLD)).await;
        wait_until(&world, "the cluster is bootstrapped", POLL, || is_only_voter(&world, OLD))
            .await;

        // The old member visits the new server from its start, so there is no split brain.
        world.checks.release_server(OLD);
        declare(&world, OLD, NEW);
        sleep(Duration::from_secs(2)).await;
        declare(&world, NEW, NEW);
        let has_term = || {
            let data = world.at(NEW, |server| server.volume.data.clone());
            data.is_some_and(|data| holds_data(&data.image().disk.handle()).expect(DISK_WORKS))
        };
        wait_until(&world, "the new server is admitted", LOG_POLL, has_term).await;

        let last = world.member_on(NEW).map(|member| member.handle().status().last);
        world.checks.require(last == Some(Index(0)), "the new member has no entry yet", || {
            format!("its log ends at {last:?}")
        });
        world.lose_power(NEW, 1_000_000);
        wait_until(&world, "the cluster settles", POLL, || is_only_voter(&world, NEW)).await;
    })
}

/// The initial member of three loses its disk when a learner has joined, before that votes. The
/// learner has received an entry if `has_entries`, and otherwise only its admission.
///
/// # Errors
/// The servers do not bootstrap again, or another invariant is broken.
pub fn initial_member_is_lost(plan: &Plan, has_entries: bool) -> Result<Held, Box<Failure>> {
    run_with(plan, Kind::Declared, async move |world: Rc<World>| {
        world.set_calm(true);
        let list: List = (1..=3).map(|name| (name, name)).collect();
        for machine in list.values() {
            declare(&world, *machine, *machine);
            world.at(*machine, |server| server.file.list = list.clone());
        }
        let has_joined = |machine| {
            let last = world.member_on(machine).map(|member| member.handle().status().last);
            last >= Some(Index(has_entries.into()))
        };
        // The command runs until the cluster serves, and so outlasts the loss.
        let init = Scope::on(0);
        let ordered = Rc::clone(&world);
        init.spawn(async move { ordered.init(3).await });
        wait_until(&world, "a learner joins", LOG_POLL, || has_joined(2) || has_joined(3)).await;

        world.checks.may_wait.set(true);
        world.kill(1, 1_000_000);
        let lost = world.at(1, |server| std::mem::take(&mut server.volume));
        lost.data.inspect(|data| world.checks.release(data.id()));

        let has_three_voters = |machine: &Machine| {
            let member = world.member_on(*machine);
            member.is_some_and(|member| member.handle().status().configuration.voters.len() == 3)
        };
        let has_settled = || list.values().all(has_three_voters);
        wait_until(&world, "the servers bootstrap again", POLL, has_settled).await;
    })
}

/// An image is taken of a running follower. The other follower works beside it for ten seconds, and
/// then misses some writes. The leader goes down, and the two followers start: one on the image.
///
/// # Errors
/// The two elect a leader that lacks those writes, or another invariant is broken.
pub fn image_of_a_running_member(plan: &Plan) -> Result<Held, Box<Failure>> {
    run_with(plan, Kind::Listed, async |world: Rc<World>| {
        world.set_calm(true);
        (1..=3).for_each(|machine| losses::start(&world, machine, File::of(losses::list_of(3))));
        losses::settle(&world, 3).await;
        let leads = |at: &Machine| world.member_on(*at).is_some_and(|it| it.leads_in().is_some());
        let (leader, followers): (Vec<_>, Vec<_>) = (1..=3).partition(leads);
        let (leader, copied, witness) = (leader[0], followers[0], followers[1]);

        let image = world.at(copied, |server| server.volume.data.as_ref().map(Data::image));
        sleep(Duration::from_secs(10)).await;
        world.kill(witness, 4_000_000);
        let known = world.checks.writes_of(CLUSTER);
        let has_more = || world.checks.writes_of(CLUSTER) > known + 2;
        wait_until(&world, "two members take writes", LOG_POLL, has_more).await;

        world.lose_power(leader, 20_000_000);
        world.exchange(copied, Volume::of(image, world.log_place), 0);
        sleep(Duration::from_secs(20)).await;
        losses::settle(&world, 3).await;
    })
}

/// Runs the server on `machine` with a file that lists only the server `declared`.
fn declare(world: &World, machine: Machine, declared: Machine) {
    world.at(machine, |server| {
        server.name = machine;
        server.file.list = List::from([(declared, declared)]);
        server.is_enabled = true;
    });
}

/// Whether the server on `machine` serves clients, as the only voter of its cluster.
fn is_only_voter(world: &World, machine: Machine) -> bool {
    let Some(member) = world.member_on(machine) else { return false };
    world.at(machine, |server| server.serves)
        && member.handle().with_status(|status| status.configuration.voters == [status.id])
}

/// Fails the run with the name `invariant` unless `holds` becomes true in time.
pub(crate) async fn wait_until(
    world: &World,
    invariant: &'static str,
    poll: Duration,
    holds: impl Fn() -> bool,
) {
    let waiting = async {
        while !holds() {
            sleep(poll).await;
        }
    };
    let in_time = timeout(PATIENCE, waiting).await.is_some();
    world.checks.require(in_time, invariant, || format!("not within {PATIENCE:?}"));
}
