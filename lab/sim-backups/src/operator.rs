//! What happens to a cluster and its directory, in any order.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use jangada_kv::Command;
use jangada_ops::backup::{
    BackupError, BackupFigures, BackupKind, BackupName, BackupSettings, Moment, Retention,
    Survivor, TestOutcome,
};
use jangada_ops::revisions::{RevisionScale, date_of};
use jangada_sim::SimDisk;
use jangada_sim::run::tasks::Judge;
use jangada_sim::runtime::executor::{
    between, now_us, one_in, pick, random, sleep, sleep_between, timeout, with,
};

use crate::bucket::{SimBucket, directory, key};
use crate::cluster::{Cluster, Setup, unix_ms};
use crate::drill::{Drill, import};

/// Within this time without faults, each pause after a failure ends, and a backup is verified.
const PATIENCE: Duration = Duration::from_secs(500);

/// The time between two steps, and the length of an outage.
const STEP_US: (u64, u64) = (0, 5_000_000);
const OUTAGE_US: (u64, u64) = (1_000_000, 40_000_000);

/// For how long a locked bucket keeps its objects.
const LOCK_US: (u64, u64) = (20_000_000, 120_000_000);

/// By how much clocks are wrong.
const SKEWS_MS: [i64; 5] = [0, 5_000, -3_600_000, 86_400_000, -200_000_000];

/// The least time between the loss of a cluster and the start of its successor.
const RECOVERY_TIME: Duration = Duration::from_secs(1);

const GOES_ON: &str = "backups go on after the faults";

struct Operator {
    judge: Judge,
    setup: Setup,
    are_clocks_right: bool,
    /// Production is the last.
    clusters: Vec<Rc<Cluster>>,
    /// The highest revision of the lost clusters of which a restore could know.
    revision_max: u64,
}

/// Runs a cluster of `size` members and its successors until `until_us`.
pub(crate) async fn run(judge: Judge, size: u64, until_us: u64) {
    let bucket = Arc::<SimBucket>::default();
    bucket.store().is_flaky = !one_in(4);
    bucket.store().corrupts = one_in(3);
    bucket.store().lock_us = if one_in(4) { between(LOCK_US) } else { 0 };
    let settings = BackupSettings {
        location: directory(),
        interval: Duration::from_secs(between((10, 40))),
        incremental_interval: (!one_in(6)).then(|| Duration::from_secs(between((1, 4)))),
        retention: Retention { last: between((1, 3)) as usize, daily: between((0, 2)) as usize },
    };
    let setup = Setup { size, settings, bucket, key: one_in(2).then(|| key("right")) };
    let (are_clocks_right, clusters) = (one_in(2), Vec::new());
    let mut operator = Operator { judge, setup, are_clocks_right, clusters, revision_max: 0 };

    operator.clusters.push(operator.start(&import(None, None)));
    while now_us() < until_us {
        operator.step().await;
        sleep_between(STEP_US).await;
        operator.drill().check_newest(&operator.production());
    }
    operator.rest().await;
}

impl Drop for Operator {
    fn drop(&mut self) {
        self.clusters.iter().for_each(|cluster| cluster.stop());
    }
}

impl Operator {
    fn note(&self, what: &'static str) {
        tracing::info!("next: {what}");
        self.judge.count(what);
    }

    fn bucket(&self) -> &SimBucket {
        &self.setup.bucket
    }

    fn production(&self) -> Rc<Cluster> {
        Rc::clone(self.clusters.last().expect("one is started at once"))
    }

    fn start(&self, disk: &SimDisk) -> Rc<Cluster> {
        Cluster::start(disk, self.setup.clone())
    }

    fn drill(&self) -> Drill<'_> {
        let (bucket, key) = (self.bucket().copy(), self.setup.key.clone());
        Drill { judge: &self.judge, bucket, key, clusters: &self.clusters, timeline: None }
    }

    fn skew_ms(&self) -> i64 {
        pick(SKEWS_MS).filter(|_| !self.are_clocks_right).unwrap_or(0)
    }

    fn any_member(&self) -> usize {
        between((1, self.setup.size)) as usize - 1
    }

    async fn step(&mut self) {
        let cluster = self.production();
        match between((0, 39)) {
            0..7 => cluster.elect(),
            7..10 => cluster.restart(self.any_member()),
            10..14 => cluster.members[self.any_member()].skew_ms.set(self.skew_ms()),
            14..21 => _ = self.drill().check_moment(&cluster, self.are_clocks_right),
            21..23 => self.drill().check_damage(),
            23..26 => self.trouble_the_bucket().await,
            26 => self.unmount().await,
            27 => self.rehearse().await,
            28 => self.cut_off_the_writer().await,
            29 => self.give_a_wrong_key().await,
            30 => self.add_foreign_objects().await,
            31 => self.damage_the_chain().await,
            32..34 => self.stop_in_order().await,
            34..36 => self.set_back().await,
            36 => self.force_and_lose().await,
            _ => self.lose_all_disks().await,
        }
    }

    /// Ends the random faults until `holds`.
    async fn wait(&self, invariant: &'static str, holds: impl Fn() -> bool) {
        with(|run| run.is_calm = true);
        let waiting = async {
            while !holds() {
                sleep(Duration::from_millis(500)).await;
            }
        };
        let has_come = timeout(PATIENCE, waiting).await.is_some();
        let cluster = self.production();
        let seen = || format!("{:?} with {:?}", cluster.leader().figures(), cluster.lineage());
        self.judge.require(has_come, invariant, seen);
        with(|run| run.is_calm = false);
    }

    /// Waits until any member of `cluster` reports what one must.
    async fn expect(
        &self,
        cluster: &Cluster,
        invariant: &'static str,
        holds: impl Fn(BackupFigures) -> bool,
    ) {
        self.wait(invariant, || cluster.members.iter().any(|member| holds(member.figures()))).await;
    }

    /// Waits until production has verified backups of all that it has now.
    async fn settle(&self, invariant: &'static str) {
        let (cluster, now) = (self.production(), Some(Duration::from_micros(now_us())));
        let is_covered = || cluster.members.iter().any(|member| member.figures().covered > now);
        self.wait(invariant, || is_covered() && !cluster.lineage().is_damaged()).await;
    }

    /// Waits until the bucket has received so many further full backups.
    async fn await_full_backups(&self, count: u64) {
        let wanted = self.bucket().store().uploads[1] + count;
        self.wait(GOES_ON, || self.bucket().store().uploads[1] >= wanted).await;
    }

    /// Makes the bucket unreachable, slow or full for a while.
    async fn trouble_the_bucket(&self) {
        {
            let mut store = self.bucket().store();
            match between((0, 2)) {
                0 => store.is_down = true,
                1 => store.is_slow = true,
                _ => store.quota = Some(store.bytes()),
            }
        }
        self.note("outages");
        sleep_between(OUTAGE_US).await;
        let mut store = self.bucket().store();
        (store.is_down, store.is_slow, store.quota) = (false, false, None);
    }

    /// Lets an empty directory take the backup directory's place for a while.
    async fn unmount(&self) {
        const TOLD: &str = "another directory is reported, and gets no backups";
        self.settle(GOES_ON).await;
        self.note("shares not mounted");
        self.bucket().store().late.clear();
        let objects = std::mem::take(&mut self.bucket().store().objects);
        let cluster = self.production();
        let is_told = || cluster.members.iter().all(|member| member.figures().has_wrong_directory);
        self.wait(TOLD, is_told).await;
        sleep_between(OUTAGE_US).await;
        let others = std::mem::replace(&mut self.bucket().store().objects, objects);
        self.judge.require(others.is_empty(), TOLD, || format!("it has {:?}", others.keys()));
    }

    /// Runs a second cluster with production's flags, which has restored a backup or is empty.
    async fn rehearse(&mut self) {
        const TOLD: &str = "a second cluster in the directory is reported, and no restore guesses";
        self.settle(GOES_ON).await;
        self.note("second clusters");
        let production = self.production();
        production.is_idle.set(one_in(2));
        let fetched = self.drill().restore(Moment::Newest).ok().filter(|_| !one_in(3));
        let second = self.start(&import(fetched.as_ref().map(|fetched| &*fetched.file), None));
        self.clusters.insert(0, Rc::clone(&second));
        for cluster in [&second, &production] {
            self.expect(cluster, TOLD, |figures| figures.other_timelines == 1).await;
        }

        second.stop();
        let taken = self.drill().restore(Moment::Newest).map(|fetched| fetched.plan);
        let waits = matches!(taken, Err(BackupError::Ambiguous(_)));
        self.judge.require(waits, TOLD, || format!("the restore takes {taken:?}"));
        let timeline = production.lineage().timeline.map(|id| id.to_string());
        Drill { timeline, ..self.drill() }.check_newest(&production);

        self.remove_objects(|name| name.contains(&format!("{:x}", second.id)));
        let is_over =
            || production.members.iter().all(|member| member.figures().other_timelines == 0);
        self.wait(TOLD, is_over).await;
        production.is_idle.set(false);
    }

    fn remove_objects(&self, is_unwanted: impl Fn(&str) -> bool) {
        let mut store = self.bucket().store();
        store.late.clear();
        store.objects.retain(|name, _| !is_unwanted(name));
    }

    /// Keeps the writer alone from the bucket.
    async fn cut_off_the_writer(&self) {
        let cluster = self.production();
        let Some(writer) = cluster.lineage().writer().filter(|_| self.setup.size >= 3) else {
            return;
        };
        self.note("writers cut off");
        let route = &cluster.members[writer as usize - 1].route;
        route.is_cut.store(true, Ordering::Relaxed);
        self.settle("backups go on while one member cannot reach the bucket").await;
        route.is_cut.store(false, Ordering::Relaxed);
    }

    /// Restarts a member with a key of its own.
    async fn give_a_wrong_key(&self) {
        const TOLD: &str = "a wrong key is reported, and the other members go on";
        if self.setup.size < 3 {
            return;
        }
        self.settle(GOES_ON).await;
        self.await_full_backups(1).await;
        self.note("wrong keys");
        let (cluster, number) = (self.production(), self.any_member());
        let member = &cluster.members[number];
        member.key.replace(Some(key("wrong")));
        cluster.restart(number);
        self.wait(TOLD, || member.figures().has_wrong_key).await;
        self.settle(TOLD).await;

        // If the others have paused after failures, it may have begun a chain of its own.
        member.key.replace(self.setup.key.clone());
        cluster.restart(number);
        let is_readable = || cluster.members.iter().all(|member| !member.figures().has_wrong_key);
        self.settle(GOES_ON).await;
        self.wait(GOES_ON, is_readable).await;
        self.settle(GOES_ON).await;
        let foreign = self.drill().catalog().foreign;
        self.remove_objects(|name| foreign.iter().any(|own| name.starts_with(&own.to_string())));
    }

    /// Adds empty objects whose names are those of newer backups, but for their tags.
    async fn add_foreign_objects(&self) {
        const LEFT: &str = "foreign objects are reported, are left alone, and displace no backup";
        self.settle(GOES_ON).await;
        let cluster = self.production();
        let Some(verified) = cluster.lineage().verified else { return };
        self.note("foreign objects");
        let count_own = || {
            let catalog = self.drill().catalog();
            let own = verified.name.timeline().and_then(|id| catalog.timeline(id));
            own.map_or(0, |own| own.chains().len())
        };
        let before = count_own();

        let position = cluster.lineage().position_at(cluster.history.borrow().len() as u64 + 1);
        let name =
            |_| BackupName { position, kind: BackupKind::Full, tag: random(), ..verified.name };
        let objects: Vec<_> = (0..4)
            .map(name)
            .flat_map(|name| [name.to_string(), format!("{name}.sha256")])
            .collect();
        self.bucket()
            .store()
            .objects
            .extend(objects.iter().map(|name| (name.clone(), Bytes::new())));
        let taken = self.drill().restore(Moment::Newest).map(|fetched| fetched.plan);
        self.judge.require(taken.is_err(), LEFT, || format!("the restore takes {taken:?}"));

        self.expect(&cluster, LEFT, |figures| figures.foreign_objects >= 4).await;
        self.await_full_backups(2).await;
        let are_there = objects.iter().all(|name| self.bucket().store().objects.contains_key(name));
        let is_right = are_there && count_own() >= before.min(self.setup.settings.retention.last);
        self.judge.require(is_right, LEFT, || format!("{} of {before} are left", count_own()));
        self.remove_objects(|name| objects.iter().any(|foreign| foreign == name));
    }

    /// Damages an object of the newest chain, which has probably been verified already.
    async fn damage_the_chain(&self) {
        const MENDED: &str = "damage is found, and a new chain begins";
        self.settle(GOES_ON).await;
        let Ok(fetched) = self.drill().restore(Moment::Newest) else { return };
        self.note("chains damaged");
        let plan = fetched.plan;
        let incrementals = plan.incrementals.iter().map(|backup| backup.name.to_string());
        let objects = incrementals.chain([format!("{}.sha256", plan.full), plan.full.clone()]);
        self.bucket().damage(&pick(objects).expect("there is a full backup"), true);

        // The promise holds again once a later full backup has been verified.
        let (cluster, since_us) = (self.production(), now_us());
        self.await_full_backups(2).await;
        let is_tested = |figures: BackupFigures| {
            let elapsed = Duration::from_micros(now_us() - since_us);
            let is_new = |(outcome, age)| outcome == TestOutcome::Passed && age < elapsed;
            figures.restore_test.is_some_and(is_new) || !self.are_clocks_right
        };
        self.expect(&cluster, MENDED, is_tested).await;
        self.settle(MENDED).await;
    }

    /// Stops all members at once, as an orchestrator does.
    async fn stop_in_order(&self) {
        if self.setup.settings.incremental_interval.is_none() {
            return;
        }
        self.settle(GOES_ON).await;
        self.note("orderly stops");
        let cluster = self.production();
        with(|run| run.is_calm = true);
        sleep_between(STEP_US).await;
        cluster.stop_in_order().await;
        with(|run| run.is_calm = false);

        let restored = self.drill().restore(Moment::Newest);
        let has_damage = self.bucket().store().has_damage;
        let has_all = match &restored {
            Ok(fetched) => fetched.contents == cluster.contents(),
            Err(error) => has_damage && error.is_damage(),
        };
        let seen = || format!("{:?}", restored.as_ref().map(|fetched| fetched.plan.to_string()));
        self.judge.require(has_all, "an orderly stop loses no write", seen);
        (0..cluster.members.len()).for_each(|number| cluster.restart(number));
    }

    /// Sets all disks back to an earlier state. The bucket returns only after clients have written.
    async fn set_back(&mut self) {
        let old = self.production();
        // The operator may have moved the backups of an even earlier history away.
        if old.was_set_back {
            return;
        }
        self.note("disks set back");
        old.stop();
        self.remember_revisions_of(&old);
        self.bucket().store().late.clear();
        self.bucket().store().is_down = true;
        let lost_max = if one_in(2) { 12 } else { u64::MAX };
        let length = old.history.borrow().len() as u64;
        let cluster = old.set_back(length - between((0, lost_max.min(length - 1))), None);
        self.clusters.push(Rc::clone(&cluster));
        sleep_between(OUTAGE_US).await;
        self.bucket().store().is_down = false;
        self.settle(GOES_ON).await;

        // A cluster that has begun a new timeline reports the old one, which the operator moves.
        let Some(own) = cluster.lineage().timeline else { return };
        let catalog = self.drill().catalog();
        if catalog.active().any(|timeline| timeline.id != own) {
            let invariant = "the history that a cluster has lost is reported";
            self.expect(&cluster, invariant, |figures| figures.other_timelines > 0).await;
            self.remove_objects(|name| !name.contains(&own.to_string()));
            self.revision_max = 0;
            self.wait(invariant, || {
                cluster.members.iter().all(|it| it.figures().other_timelines == 0)
            })
            .await;
        }
    }

    /// Forces a new cluster, and loses that before it has reached the bucket.
    async fn force_and_lose(&mut self) {
        let old = self.production();
        if !self.are_clocks_right || self.drill().restore_newest().is_err() {
            return;
        }
        self.note("forced clusters");
        old.stop();
        self.compare_a_survivor(&old);
        self.remember_revisions_of(&old);
        self.bucket().store().is_down = true;
        sleep(RECOVERY_TIME).await;

        let known = old.contents().revision;
        let amount = RevisionScale::STORE.first_revision(known, date_of(unix_ms(now_us()))) - known;
        let bump = Command::BumpRevision { amount, limit: 0 };
        let length = old.history.borrow().len() as u64;
        self.clusters.push(old.set_back(length, Some(&bump)));
        sleep_between(STEP_US).await;
        self.production().stop();
        self.bucket().store().is_down = false;
        self.lose_all_disks().await;
    }

    /// Checks that a member which lags behind the backups would not be forced.
    fn compare_a_survivor(&self, old: &Cluster) {
        let length = old.history.borrow().len() as u64;
        let last = length - between((0, 40.min(length - 1)));
        let lagging = old.set_back(last, None);
        lagging.stop();
        let time_ms = unix_ms(old.history.borrow()[last as usize - 1].0);
        let survivor =
            Survivor { cluster: old.id, lineage: lagging.lineage(), last: Some(last), time_ms };

        let drill = self.drill();
        let compared = survivor.compare(&drill.bucket.repository(None, drill.key.clone()));
        let is_forced = compared
            .as_ref()
            .is_ok_and(|compared| compared.newer.is_none() && !compared.lacks_known);
        let (own, stored) = (lagging.contents().revision, drill.restore_newest());
        let loses =
            stored.is_ok_and(|fetched| fetched.contents.revision > own) && !old.was_set_back;
        let seen = || format!("{survivor:?} has the revision {own}, and finds {compared:?}");
        self.judge.require(
            !(is_forced && loses),
            "a forced recovery loses no backed-up write",
            seen,
        );
    }

    /// With wrong clocks, a restore can know only of the clusters that have a backup.
    fn remember_revisions_of(&mut self, cluster: &Cluster) {
        if self.are_clocks_right || self.has_backups(cluster) {
            self.revision_max = self.revision_max.max(cluster.contents().revision);
        }
    }

    /// Replaces production with a cluster that is restored from its newest or an earlier state.
    async fn lose_all_disks(&mut self) {
        let (old, drill) = (self.production(), self.drill());
        let moment = drill.check_moment(&old, self.are_clocks_right).filter(|_| one_in(3));
        let fetched = moment.map_or_else(|| drill.restore_newest(), |moment| drill.restore(moment));
        let Ok(fetched) = fetched else { return };
        self.note("disasters");
        old.stop();
        self.bucket().store().late.clear();
        self.remember_revisions_of(&old);
        sleep(RECOVERY_TIME).await;

        let clock_ms = unix_ms(now_us()).saturating_add_signed(self.skew_ms());
        let known = fetched.contents.revision.max(fetched.plan.revision_min(clock_ms));
        let revision = RevisionScale::STORE.first_revision(known, date_of(clock_ms));
        self.judge.require(revision > self.revision_max, "no revision is used twice", || {
            format!("a cluster begins at {revision}, and one had {}", self.revision_max)
        });
        self.clusters.push(self.start(&import(Some(&fetched.file), Some(revision))));
        if one_in(3) {
            self.restart_often().await;
        }
    }

    fn has_backups(&self, cluster: &Cluster) -> bool {
        self.drill().catalog().timelines.iter().any(|timeline| timeline.id.cluster == cluster.id)
    }

    /// Restarts all members more often than full backups are due.
    async fn restart_often(&self) {
        const RESTARTS_MAX: usize = 20;
        let cluster = self.production();
        for _ in (0..RESTARTS_MAX).take_while(|_| !self.has_backups(&cluster)) {
            sleep(self.setup.settings.interval * 3 / 4).await;
            (0..cluster.members.len()).for_each(|number| cluster.restart(number));
        }
        let seen = || format!("it has none after {RESTARTS_MAX} restarts");
        self.judge.require(self.has_backups(&cluster), "a restored cluster takes backups", seen);
    }

    /// Without clients, only full backups are taken. Old ones go although newer ones are locked.
    async fn rest(&self) {
        let cluster = self.production();
        cluster.is_idle.set(true);
        cluster.members.iter().for_each(|member| member.skew_ms.set(0));
        self.bucket().store().is_flaky = false;
        self.settle(GOES_ON).await;
        self.bucket().store().late.clear();
        self.bucket().store().uploads = [0; 2];
        self.await_full_backups(3).await;
        let [incrementals, fulls] = self.bucket().store().uploads;
        let seen = || format!("{incrementals} incremental backups came with {fulls} full ones");
        let invariant = "nothing is sent while nothing changes";
        self.judge.require(incrementals <= fulls + 2, invariant, seen);
        self.drill().check_newest(&cluster);

        let BackupSettings { retention: Retention { last, daily }, interval, .. } =
            self.setup.settings;
        let locked = self.bucket().store().lock_us.div_ceil(interval.as_micros() as u64) as usize;
        let is_bounded = || {
            let catalog = self.drill().catalog();
            catalog
                .active()
                .all(|timeline| timeline.chains().len() <= last + 2 * daily + locked + 2)
        };
        self.wait("old backups are deleted", is_bounded).await;
    }
}
