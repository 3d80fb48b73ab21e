//! The operator, who takes steps in any order, and does not always wait for the last one to end.

use std::rc::Rc;
use std::time::Duration;

use jangada::raw::Status;
use jangada_ops::Cluster;
use jangada_ops::joining::EventKind;
use jangada_sim::runtime::executor::{
    Machine, between, first, now_us, one_in, pick, sleep, sleep_between, timeout,
};
use jangada_zookeeper::joining::HasEnsemble;

use crate::checks::Undetectable;
use crate::ensemble::{file_of, lines_of};
use crate::ledger::Command;
use crate::process::{SimMember, propose};
use crate::volume::Volume;
use crate::world::{Data, File, Kind, List, Name, Purpose, World, url_of};

/// The machines for production are numbered from 1 to this.
const MACHINES: Machine = 12;

/// The machine of a copy is that of its original plus this.
const COPIES: Machine = 20;

/// The highest number of any machine.
pub(crate) const MACHINE_MAX: Machine = MACHINES + COPIES;

/// The most declared servers.
const SERVERS_MAX: usize = 5;

/// How long the operator waits while faults go on, and then without any. A replacement takes
/// some five seconds, in which the other members must be healthy.
const PATIENCE: (Duration, Duration) = (Duration::from_secs(20), Duration::from_secs(90));

/// How often the operator looks at the cluster.
const POLL: Duration = Duration::from_millis(200);

/// The time between two commands, and that for which a mistake goes unnoticed.
const COMMAND_US: (u64, u64) = (0, 400_000);
const MISTAKE_US: (u64, u64) = (3_000_000, 15_000_000);

/// The cluster waits for something that this operator does not do.
struct Stuck;

pub(crate) struct Operator {
    world: Rc<World>,
    /// The servers that are meant to be members.
    list: List,
    /// The file with which each of the first servers was set up.
    first_file: List,
    /// The cluster that has last settled.
    cluster: Option<u64>,
    /// Snapshots of the volumes, each with its server.
    images: Vec<(Name, Data)>,
    /// Whether the only server is a standalone ZooKeeper.
    is_standalone: bool,
}

impl Operator {
    /// Starts a cluster of `size` servers, and works on it until `until_us`.
    pub(crate) async fn run(world: Rc<World>, size: u64, until_us: u64) {
        let size = if one_in(2) { 1 } else { size.clamp(1, SERVERS_MAX as u64) };
        let is_standalone = world.kind == Kind::Ensemble && size == 1 && one_in(2);
        let list: List = (1..=size).map(|name| (name, name)).collect();
        let first_file = if is_standalone { List::new() } else { list.clone() };
        let mut operator =
            Operator { world, list, first_file, cluster: None, images: Vec::new(), is_standalone };
        let outcome = operator.work(until_us).await;
        operator.world.checks.count(if outcome.is_ok() {
            "runs that end well"
        } else {
            "runs that end waiting"
        });
    }

    async fn work(&mut self, until_us: u64) -> Result<(), Stuck> {
        self.world.backups.set(one_in(2).then_some(false));
        self.start_new(&self.list.clone(), &List::new()).await;
        let (world, list) = (Rc::clone(&self.world), self.list.clone());
        let ordering = async {
            if world.kind != Kind::Declared {
                return std::future::pending().await;
            }
            // A server that restarts forgets the order, and may then refuse it. The operator sees
            // that the cluster does not serve, and repeats the command.
            loop {
                world.init(pick(list.values().copied()).expect("there is a server")).await;
                sleep(POLL).await;
            }
        };
        first(ordering, self.settle()).await?;
        self.world.back_up();
        self.world.never_starts_empty.set(self.world.kind == Kind::Ensemble && one_in(2));
        while now_us() < until_us {
            self.take_images();
            match between((0, 13)) {
                0..4 => self.redeclare(self.other_list()).await?,
                4 => self.edit_some().await,
                5 | 6 => self.wipe().await,
                7 | 8 => self.return_images(self.some_servers()).await?,
                9 => self.start_copies().await?,
                10 => self.reuse_address().await?,
                11 => self.replace_disks().await?,
                12 => self.boot_without_volumes().await?,
                _ => self.move_server().await?,
            }
            sleep_between((0, 3_000_000)).await;
            if !one_in(3) {
                self.take_images();
                self.settle().await?;
            }
        }
        self.world.set_calm(true);
        self.settle().await?;
        self.read_everywhere().await;
        Ok(())
    }

    fn note(&self, what: &'static str, details: impl std::fmt::Debug) {
        tracing::info!("the operator {what}: {details:?}");
        self.world.checks.count(what);
    }

    /// The members of the declared servers, if all of them serve.
    fn members(&self) -> Option<Vec<SimMember>> {
        let serving =
            |at: &Machine| self.world.member_on(*at).filter(|_| self.world.at(*at, |it| it.serves));
        self.list.values().map(serving).collect()
    }

    /// Whether the declared servers are the voters of one cluster, and all of them know that.
    fn is_settled(&self) -> bool {
        let Some(members) = self.members() else { return false };
        let mut ids: Vec<_> = members.iter().map(|member| member.handle().status().id).collect();
        let urls: Vec<_> =
            ids.iter().copied().zip(self.list.values().map(|at| url_of(*at))).collect();
        ids.sort_unstable();
        let has_settled = |status: &Status| {
            let configuration = status.applied_state.membership.configuration();
            let is_listed = |(id, url): &(_, String)| {
                self.is_standalone
                    || configuration.addresses.get(id).is_some_and(|at| at.contains(url))
            };
            status.knows_members()
                && !status.is_recovering
                && *status.configuration == *configuration
                && !configuration.is_joint()
                // A server that has left ZooKeeper's ensemble follows until it is switched off.
                && (configuration.learners.is_empty() || self.world.kind == Kind::Ensemble)
                && configuration.voters == ids
                && urls.iter().all(is_listed)
        };
        let has_ensemble = |member: &SimMember| {
            let stored = member.application().ensemble().map(|(it, _)| file_of(&it).list);
            stored.is_none_or(|stored| stored == self.list || self.is_standalone)
        };
        members.iter().all(|it| it.handle().with_status(has_settled) && has_ensemble(it))
            && self.former_members().is_empty()
    }

    /// The machines that run a removed member although they declare a present one.
    fn former_members(&self) -> Vec<Machine> {
        self.world.each(|machine, server| {
            let (id, declaration) = (
                server.member.as_ref()?.0.handle().status().id,
                server.handler.as_ref()?.declaration(),
            );
            let is_declared =
                |at: &Machine| declaration.0.iter().any(|it| it.peer_urls.contains(&url_of(*at)));
            (self.world.checks.is_removed(id) && self.list.values().any(is_declared))
                .then_some(machine)
        })
    }

    /// Waits for `attempt`: beside the faults at first, and then without any. Only after that can a
    /// cluster be expected to say why it waits.
    async fn insist(&self, attempt: impl AsyncFn()) -> Result<(), Stuck> {
        if timeout(PATIENCE.0, attempt()).await.is_none() {
            self.world.set_calm(true);
            if timeout(PATIENCE.1, attempt()).await.is_none() {
                self.check_wait();
                return Err(Stuck);
            }
            self.world.set_calm(false);
        }
        Ok(())
    }

    /// Waits until the cluster has the declared servers, and then switches the others off.
    async fn settle(&mut self) -> Result<(), Stuck> {
        let settled = async || {
            while !self.is_settled() {
                sleep(POLL).await;
            }
        };
        self.insist(settled).await?;
        tracing::info!("the cluster has settled");
        self.cluster = self.members().map(|members| members[0].status().cluster_id);
        self.world.checks.may_wait.set(false);
        self.world.each(|at, it| it.is_enabled.then_some(at)).into_iter().for_each(|machine| {
            if !self.list.values().any(|declared| *declared == machine) {
                self.switch_off(machine);
            }
        });
        Ok(())
    }

    /// Checks that a cluster which does not settle has a cause, and that its servers name it.
    fn check_wait(&self) {
        let checks = &self.world.checks;
        let handlers: Vec<_> = self
            .list
            .values()
            .filter_map(|at| self.world.at(*at, |it| it.handler.clone()))
            .collect();
        let voters = self.list.values().filter_map(|at| self.world.member_on(*at));
        let voters = voters.map(|member| member.handle().membership().configuration().voters.len());
        // The leader asks for smaller steps.
        let is_drastic =
            self.world.kind == Kind::Declared && voters.max() > Some(2 * self.list.len());
        checks.require(checks.may_wait.get() || is_drastic, "the cluster settles", || {
            let (list, former) = (&self.list, self.former_members());
            format!("the members are not {list:?}, or former ones run on {former:?}")
        });
        let says_why = handlers.iter().any(|handler| {
            !handler.reason().is_empty() || handler.journal().count(EventKind::SplitBrain) > 0
        });
        // After the loss of all disks, files that could not follow a reconfig bootstrap an ensemble
        // with a server that is gone. The leader names that server on its page.
        let mut notices = handlers.iter().flat_map(|handler| handler.journal().notices());
        let has_stale_files = self.world.has_reconfig && !self.world.are_files_writable;
        let says_why = says_why || has_stale_files && notices.any(|notice| notice.kind.is_none());
        let mut members = self.list.values().filter_map(|at| self.world.member_on(*at));
        let logs_why = members.any(|member| member.status().is_recovering);
        checks.require(says_why || logs_why || is_drastic, "a cluster that waits says why", || {
            format!("none of {:?} has a reason", self.list)
        });
    }

    async fn read_everywhere(&self) {
        let checks = &self.world.checks;
        for member in self.members().expect("the cluster has settled") {
            let length = checks.writes_of(member.status().cluster_id);
            if member.read_barrier().await.is_ok() {
                checks.count("last reads");
                checks.require(checks.has_all_writes(&member, length), "no write is lost", || {
                    format!("member {:x} lacks some of {length}", member.status().member_id)
                });
            }
        }
    }

    fn switch_off(&self, machine: Machine) {
        self.world.at(machine, |server| server.is_enabled = false);
        self.world.kill(machine, 0);
    }

    /// Stops a server, and gives it another volume.
    fn replace_volume(&self, machine: Machine, volume: Volume, down_us: u64) {
        self.world.kill(machine, down_us);
        let former = self.world.at(machine, |server| std::mem::replace(&mut server.volume, volume));
        former.data.inspect(|data| self.world.checks.release(data.id()));
    }

    /// A name and a machine that `list` does not have, and on which no other server runs.
    fn spare(&self, list: &List) -> Option<(Name, Machine)> {
        let is_free = |number: &u64| {
            [list, &self.list].iter().all(|list| {
                !list.contains_key(number) && !list.values().any(|machine| machine == number)
            }) && self.world.at(*number, |server| !server.is_enabled || server.name == *number)
                && self
                    .world
                    .each(|at, it| {
                        (it.is_enabled && it.name == *number && at != *number).then_some(())
                    })
                    .is_empty()
        };
        // Low numbers are likely to have been used before.
        pick((1..=MACHINES).filter(is_free).take(3)).map(|number| (number, number))
    }

    /// A list with more, fewer or other servers.
    fn other_list(&self) -> List {
        let (mut list, size) = (self.list.clone(), self.list.len());
        // ZooKeeper's files need a majority of the old servers, and only a file ends standalone
        // mode.
        let by_files =
            self.world.kind == Kind::Ensemble && (!self.world.has_reconfig || self.is_standalone);
        let leaving = match between((0, 3)) {
            0 => 0,
            _ if by_files => between((0, (size as u64 - 1) / 2)) as usize,
            1 => size,
            _ => between((1, size as u64)) as usize,
        };
        for _ in 0..leaving {
            list.remove(&pick(list.keys().copied()).expect("no more leave than there are"));
        }
        let next_size = between((leaving.max(list.len()) as u64, SERVERS_MAX as u64));
        while list.len() < next_size as usize
            && let Some((name, machine)) = self.spare(&list)
        {
            list.insert(name, machine);
        }
        if list.is_empty() { self.list.clone() } else { list }
    }

    /// Gives a server this list. It may need a restart to read it.
    async fn edit(&self, machine: Machine, list: &List) {
        let listed = if self.is_standalone { List::new() } else { list.clone() };
        self.world.at(machine, |server| server.file = File::of(listed));
        if self.world.kind == Kind::Ensemble || one_in(4) {
            self.world.kill(machine, between(COMMAND_US));
        }
        sleep_between(COMMAND_US).await;
    }

    /// Starts the servers of `list` that `old` lacks. One that has been a member keeps its volume
    /// if it has the same name as then.
    async fn start_new(&self, list: &List, old: &List) {
        for (name, machine) in list.iter().filter(|(name, _)| !old.contains_key(name)) {
            let is_own = |data: &Data| Some(data.members.cluster) == self.cluster;
            let (former, data) = self.world.at(*machine, |it| (it.name, it.volume.data.clone()));
            if former != *name || data.is_some_and(|data| !is_own(&data)) {
                self.replace_volume(*machine, Volume::default(), 0);
            }
            self.world.at(*machine, |server| (server.name, server.is_enabled) = (*name, true));
            self.edit(*machine, list).await;
        }
    }

    /// Changes the declared servers, in the way that the documents describe.
    async fn redeclare(&mut self, list: List) -> Result<(), Stuck> {
        let by_reconfig = self.world.has_reconfig && !self.is_standalone;
        if self.world.kind == Kind::Ensemble && !by_reconfig {
            self.settle().await?;
        }
        self.note("declares", &list);
        self.is_standalone &= list.len() == 1;
        let leaving: List =
            self.list.clone().into_iter().filter(|(name, _)| !list.contains_key(name)).collect();
        leaving.keys().for_each(|name| self.world.checks.release_server(*name));
        if by_reconfig {
            self.start_new(
                &self.list.clone().into_iter().chain(list.clone()).collect(),
                &self.list,
            )
            .await;
            self.reconfigure(&list).await?;
        } else {
            if self.world.kind == Kind::Ensemble {
                leaving.values().for_each(|machine| self.switch_off(*machine));
            }
            let are_new_first = one_in(3);
            if are_new_first {
                self.start_new(&list, &self.list).await;
            }
            self.edit_all(&list).await;
            if !are_new_first {
                self.start_new(&list, &self.list).await;
            }
        }
        self.list = list;
        self.may_repeat_init(&self.list).await;
        Ok(())
    }

    async fn edit_all(&self, list: &List) {
        for machine in self.world.each(|machine, server| server.is_enabled.then_some(machine)) {
            self.edit(machine, list).await;
        }
    }

    /// Sends ZooKeeper's `reconfig` until it succeeds.
    async fn reconfigure(&self, list: &List) -> Result<(), Stuck> {
        let (command, cluster) = (Command::Reconfig(lines_of(list)), self.cluster);
        // After the loss of its disks, the ensemble may have been bootstrapped anew.
        let is_ours = |member: &SimMember| {
            Some(member.status().cluster_id) == cluster || self.world.checks.may_wait.get()
        };
        // A server refuses a reconfig until its files have ended the standalone mode.
        let is_standalone = |member: &SimMember| {
            let ensemble = member.application().ensemble();
            ensemble.is_some_and(|(ensemble, _)| file_of(&ensemble).list.is_empty())
        };
        let sent = async || loop {
            let member =
                pick(self.list.values()).and_then(|machine| self.world.member_on(*machine));
            if let Some(member) = member.filter(is_ours)
                && !is_standalone(&member)
                && timeout(PATIENCE.0, propose(&member, &command)).await.flatten().is_some()
            {
                return;
            }
            sleep(POLL).await;
        };
        self.insist(sent).await
    }

    /// Gives some servers a wrong list for a while, whose new servers are never started.
    async fn edit_some(&self) {
        let mut wrong = self.other_list();
        if self.world.kind == Kind::Ensemble {
            wrong.extend(&self.list);
        }
        if self.world.has_reconfig || self.is_standalone {
            return;
        }
        let machines: Vec<Machine> = self.list.values().copied().filter(|_| one_in(2)).collect();
        self.note("edits some files", (&machines, &wrong));
        let leaving = self.list.keys().filter(|name| !wrong.contains_key(name));
        leaving.for_each(|name| self.world.checks.release_server(*name));
        for list in [&wrong, &self.list] {
            for machine in &machines {
                self.edit(*machine, list).await;
            }
            sleep_between(MISTAKE_US).await;
        }
    }

    /// Some of the declared servers: mostly one, and sometimes any number.
    fn some_servers(&self) -> List {
        let (one, are_many) = (pick(self.list.keys()), one_in(4));
        let is_chosen = |(name, _): &(&Name, _)| Some(*name) == one || are_many && one_in(2);
        self.list.iter().filter(is_chosen).map(|(name, machine)| (*name, *machine)).collect()
    }

    async fn wipe(&self) {
        let servers = self.some_servers();
        let may_lose_majority = !self.is_settled() || 2 * servers.len() >= self.list.len();
        // Most runs should go on.
        if may_lose_majority && !one_in(4) {
            return;
        }
        self.note("wipes", &servers);
        self.world.checks.may_wait.update(|may_wait| may_wait || may_lose_majority);
        for (name, machine) in servers.clone() {
            self.replace_volume(machine, Volume::default(), between((0, 4_000_000)));
            // After a reconfig, the operator's own copy of the file is out of date.
            if self.world.has_reconfig && self.first_file.contains_key(&name) {
                let list = self.first_file.clone();
                self.world.at(machine, |server| server.file = File::of(list));
            }
            sleep_between(COMMAND_US).await;
        }
        self.may_repeat_init(&servers).await;
    }

    /// An operator who sees empty servers may take that for a first start.
    async fn may_repeat_init(&self, servers: &List) {
        let machine = pick(servers.values().copied()).expect("there is a server");
        if self.world.kind == Kind::Declared && one_in(2) {
            self.note("repeats init", machine);
            first(self.world.init(machine), sleep_between(MISTAKE_US)).await;
        }
    }

    /// Restarts all machines. Some or all come up first, and without their volumes, which are
    /// mounted later.
    async fn boot_without_volumes(&mut self) -> Result<(), Stuck> {
        self.settle().await?;
        let world = Rc::clone(&self.world);
        let unmounted = if one_in(3) { self.list.clone() } else { self.some_servers() };
        let are_all = unmounted.len() == self.list.len();
        // Nothing would tell that from a first start.
        let has_witness = world.backups.get().is_some() || world.never_starts_empty.get();
        if are_all && world.kind == Kind::Ensemble && !has_witness {
            return Ok(());
        }

        self.note("boots without volumes", &unmounted);
        let others = self.list.values().filter(|at| !unmounted.values().any(|lost| lost == *at));
        others.clone().for_each(|machine| world.kill(*machine, u64::MAX / 2));
        let unmount = |at: &Machine| (*at, world.exchange(*at, Volume::default(), 0));
        let volumes: Vec<_> = unmounted.values().map(unmount).collect();
        sleep_between(MISTAKE_US).await;
        if !are_all {
            self.may_repeat_init(&unmounted).await;
        }

        for (machine, volume) in volumes {
            world.exchange(machine, volume, 0);
        }
        others.for_each(|machine| world.kill(*machine, 0));
        self.settle().await
    }

    /// Gives all servers but one a new disk, in turn. That one then returns to an image, in which
    /// other members are at all addresses.
    async fn replace_disks(&mut self) -> Result<(), Stuck> {
        self.settle().await?;
        let mut others = self.list.clone();
        let kept = pick(self.list.keys()).and_then(|name| others.remove_entry(name));
        // One of two disks is half of them.
        if others.len() < 2 {
            return Ok(());
        }
        self.note("replaces disks in turn", &others);
        for machine in others.into_values() {
            self.replace_volume(machine, Volume::default(), between(COMMAND_US));
            self.settle().await?;
        }
        self.return_images(kept.into_iter().collect()).await
    }

    fn take_images(&mut self) {
        for (name, machine) in self.list.iter().filter(|_| !one_in(3)) {
            let image = self.world.at(*machine, |it| it.volume.data.as_ref().map(Data::image));
            self.images.extend(image.map(|image| (*name, image)));
        }
    }

    /// Brings older images back, also of members that have been removed since.
    async fn return_images(&mut self, servers: List) -> Result<(), Stuck> {
        self.settle().await?;
        let (cluster, mut images) = (self.cluster, Vec::new());
        for (name, machine) in servers {
            let own = self
                .images
                .iter()
                .filter(|(of, it)| *of == name && Some(it.members.cluster) == cluster);
            images.extend(pick(own).map(|(_, image)| (machine, image.image())));
        }
        let checks = &self.world.checks;
        let present = images.iter().filter(|(_, image)| !checks.is_removed(image.id())).count();
        let excuse = if present > 1 || images.len() == self.list.len() {
            Some(Undetectable::ManyImages)
        } else if self.world.has_reconfig && !self.world.are_files_writable {
            Some(Undetectable::ImageWithItsList)
        } else {
            one_in(4).then_some(Undetectable::ImageOutOfReach)
        };
        // An excused run is no longer checked for lost writes, so it is kept rare.
        if images.is_empty() || excuse.is_some() && !one_in(8) {
            return Ok(());
        }
        self.world.set_calm(excuse.is_none());
        sleep(Duration::from_secs(10)).await;
        let described: Vec<_> = images.iter().map(|(at, image)| (at, image.id())).collect();
        self.note("returns images", (described, excuse));
        excuse.inspect(|_| checks.count("undetectable mistakes"));
        checks.excuse.update(|earlier| earlier.or(excuse));
        checks.may_wait.set(2 * images.len() >= self.list.len());
        let down_us = between((3_000_000, 5_000_000));
        for (machine, image) in images {
            self.replace_volume(machine, Volume::of(Some(image), self.world.log_place), down_us);
        }
        sleep_between((down_us + MISTAKE_US.0, down_us + MISTAKE_US.1)).await;
        self.settle().await?;
        self.world.set_calm(false);
        Ok(())
    }

    /// Starts copies of volumes on other machines, with their own list or with the same.
    async fn start_copies(&mut self) -> Result<(), Stuck> {
        self.settle().await?;
        let servers = if one_in(2) { self.list.clone() } else { self.some_servers() };
        let offset = if one_in(3) { 0 } else { COPIES };
        let list = self.list.iter().map(|(name, machine)| (*name, machine + offset)).collect();
        self.note("starts copies", (&servers, &list));
        for (name, machine) in &servers {
            let data = self.world.at(*machine, |it| it.volume.data.as_ref().map(Data::image));
            self.world.at(machine + COPIES, |server| {
                (server.name, server.purpose, server.is_enabled) = (*name, Purpose::Copy, true);
                server.volume = Volume::of(data, self.world.log_place);
            });
            if one_in(4) {
                self.world.kill(*machine, between(MISTAKE_US));
            }
            self.edit(machine + COPIES, &list).await;
        }
        sleep_between(MISTAKE_US).await;
        for machine in servers.into_values() {
            self.switch_off(machine + COPIES);
            self.world.at(machine + COPIES, |server| server.volume = Volume::default());
        }
        Ok(())
    }

    /// Adds a server that holds the data of another cluster, and later wipes it.
    async fn reuse_address(&mut self) -> Result<(), Stuck> {
        self.settle().await?;
        let spare = self.spare(&self.list).filter(|_| self.list.len() < SERVERS_MAX);
        let Some((name, machine)) = spare else { return Ok(()) };
        self.note("reuses the machine of another cluster", machine);
        self.replace_volume(machine, Volume::default(), 0);
        self.world.at(machine, |server| {
            (server.name, server.purpose, server.is_enabled) = (name, Purpose::Stranger, true);
            server.file = File::of([(name, machine)].into());
        });
        let ordering = async {
            self.world.init(machine).await;
            std::future::pending().await
        };
        first(ordering, sleep_between(MISTAKE_US)).await;
        self.world.kill(machine, 0);
        self.world.at(machine, |server| server.purpose = Purpose::Production);
        self.list.insert(name, machine);
        let list = self.list.clone();
        self.edit(machine, &list).await;
        if self.world.has_reconfig && !std::mem::take(&mut self.is_standalone) {
            self.list.remove(&name);
            self.reconfigure(&list).await?;
            self.list.insert(name, machine);
        } else {
            self.is_standalone = false;
            self.edit_all(&list).await;
        }
        sleep_between((MISTAKE_US.1, 2 * MISTAKE_US.1)).await;
        if self.world.member_on(machine).is_none_or(|it| it.members().len() <= 1) {
            self.note("wipes", machine);
            self.replace_volume(machine, Volume::default(), 0);
        }
        Ok(())
    }

    /// Moves a volume to another machine, and declares its server there.
    async fn move_server(&mut self) -> Result<(), Stuck> {
        self.settle().await?;
        let spare = self.spare(&self.list).filter(|_| self.world.kind == Kind::Declared);
        let Some(((name, from), (_, to))) = pick(self.list.clone()).zip(spare) else {
            return Ok(());
        };
        self.note("moves", (name, from, to));
        self.switch_off(from);
        let volume = self.world.at(from, |server| std::mem::take(&mut server.volume));
        self.replace_volume(to, volume, 0);
        self.list.insert(name, to);
        self.world.at(to, |server| {
            (server.name, server.is_enabled) = (name, true);
            server.file.list.clone_from(&self.list);
        });
        self.edit_all(&self.list).await;
        self.settle().await
    }
}
