//! What happens to a cluster and its folder, in any order.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use jangada_ops::backup::{BackupError, BackupFigures, BackupSettings, Catalog, Moment, Retention};
use jangada_sim::SimDisk;
use jangada_sim::run::tasks::Judge;
use jangada_sim::runtime::executor::{
    between, now_us, one_in, pick, sleep, sleep_between, timeout, with,
};

use crate::bucket::SimBucket;
use crate::cluster::{Cluster, unix_ms};
use crate::drill::{Drill, import};

/// Within this time without faults, each pause after a failure ends, and a backup is taken.
const PATIENCE: Duration = Duration::from_secs(180);

/// The time between two steps, and the length of an outage.
const STEP_US: (u64, u64) = (0, 5_000_000);
const OUTAGE_US: (u64, u64) = (1_000_000, 40_000_000);

/// By how much clocks are wrong.
const SKEWS_MS: [i64; 5] = [0, 5_000, -3_600_000, 86_400_000, -200_000_000];

/// How far a restore raises the revision at least.
const REVISION_BUMP: u64 = 1_000_000_000;

struct Operator {
    judge: Judge,
    bucket: Arc<SimBucket>,
    size: u64,
    settings: BackupSettings,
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
    let settings = BackupSettings {
        location: bucket.repository(None).location().clone(),
        interval: Duration::from_secs(between((10, 40))),
        piece_interval: (!one_in(6)).then(|| Duration::from_secs(between((1, 4)))),
        retention: Retention { last: between((1, 3)) as usize, daily: between((0, 2)) as usize },
    };
    let (are_clocks_right, clusters) = (one_in(2), Vec::new());
    let mut operator =
        Operator { judge, bucket, size, settings, are_clocks_right, clusters, revision_max: 0 };
    operator.clusters.push(operator.start(&import(None, None)));
    while now_us() < until_us {
        operator.step().await;
        sleep_between(STEP_US).await;
        operator.drill(None).check_newest(&operator.production());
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

    fn production(&self) -> Rc<Cluster> {
        Rc::clone(self.clusters.last().expect("one is started at once"))
    }

    fn start(&self, disk: &SimDisk) -> Rc<Cluster> {
        Cluster::start(disk, self.size, self.settings.clone(), self.bucket.repository(None))
    }

    fn drill(&self, series: Option<String>) -> Drill<'_> {
        Drill { judge: &self.judge, bucket: self.bucket.copy(), clusters: &self.clusters, series }
    }

    fn skew_ms(&self) -> i64 {
        pick(SKEWS_MS).filter(|_| !self.are_clocks_right).unwrap_or(0)
    }

    async fn step(&mut self) {
        let cluster = self.production();
        match between((0, 29)) {
            0..8 => cluster.elect(),
            8..11 => cluster.restart(between((1, self.size)) as usize - 1),
            11..15 => cluster.leader().skew_ms.set(self.skew_ms()),
            15..22 => _ = self.drill(None).check_moment(&cluster, self.are_clocks_right),
            22..24 => self.drill(None).check_damage(),
            24 => {
                self.note("outages");
                self.bucket.store().is_down = true;
                sleep_between(OUTAGE_US).await;
                self.bucket.store().is_down = false;
            }
            25 => self.unmount().await,
            26 => self.rehearse().await,
            _ => self.lose_all_disks().await,
        }
    }

    /// Ends the faults until the leader of `cluster` reports what it must.
    async fn expect(
        &self,
        cluster: &Cluster,
        invariant: &'static str,
        holds: impl Fn(BackupFigures) -> bool,
    ) {
        with(|run| run.is_calm = true);
        let waiting = async {
            while !holds(cluster.leader().figures()) {
                sleep(Duration::from_millis(500)).await;
            }
        };
        let has_come = timeout(PATIENCE, waiting).await.is_some();
        self.judge.require(has_come, invariant, || format!("{:?}", cluster.leader().figures()));
        with(|run| run.is_calm = false);
    }

    /// Waits until production has recorded a full backup, and has backed up all that it has now.
    async fn settle(&self) {
        let now = Some(Duration::from_micros(now_us()));
        let is_done = |it: BackupFigures| it.covered > now && it.size().is_some();
        self.expect(&self.production(), "backups go on after the faults", is_done).await;
    }

    /// Lets an empty directory take the folder's place for a while.
    async fn unmount(&self) {
        const TOLD: &str = "another folder is reported, and gets no backups";
        self.settle().await;
        self.note("shares not mounted");
        self.bucket.store().late.clear();
        let objects = std::mem::take(&mut self.bucket.store().objects);
        self.expect(&self.production(), TOLD, |it| it.is_misplaced && it.failures > 0).await;
        let others = std::mem::replace(&mut self.bucket.store().objects, objects);
        self.judge.require(others.is_empty(), TOLD, || format!("it has {:?}", others.keys()));
    }

    /// Runs a second cluster with production's flags, which has restored a backup or is empty.
    async fn rehearse(&mut self) {
        const TOLD: &str = "a second cluster in the folder is reported, and no restore guesses";
        self.settle().await;
        self.note("second clusters");
        let production = self.production();
        production.is_idle.set(one_in(2));
        let file = self.drill(None).restore(Moment::Newest).ok().filter(|_| !one_in(3));
        let second = self.start(&import(file.as_ref().map(|it| &*it.file), None));
        self.clusters.insert(0, Rc::clone(&second));
        for cluster in [&second, &production] {
            self.expect(cluster, TOLD, |it| it.other_lines == 1).await;
        }
        second.stop();
        let taken = self.drill(None).restore(Moment::Newest).map(|it| it.plan);
        let waits = matches!(taken, Err(BackupError::Ambiguous(_)));
        self.judge.require(waits, TOLD, || format!("the restore takes {taken:?}"));
        self.drill(production.lineage().series.map(|it| it.to_string())).check_newest(&production);
        self.bucket.store().late.clear();
        self.bucket.store().objects.retain(|name, _| !name.contains(&format!("{:x}", second.id)));
        production.is_idle.set(false);
    }

    /// Replaces production with a cluster that is restored from its newest or an earlier state.
    async fn lose_all_disks(&mut self) {
        let (old, drill) = (self.production(), self.drill(None));
        let moment = drill.check_moment(&old, self.are_clocks_right).filter(|_| one_in(3));
        let Ok(fetched) = drill.restore(moment.unwrap_or_default()) else { return };
        self.note("disasters");
        old.stop();
        self.bucket.store().late.clear();
        if self.has_backups(&old) {
            self.revision_max = old.history.borrow().last().map_or(0, |(_, last)| last.revision);
        }
        let clock_ms = unix_ms(now_us()).saturating_add_signed(self.skew_ms());
        let revision = fetched.plan.fresh_revision(REVISION_BUMP, clock_ms);
        self.judge.require(revision > self.revision_max, "no revision is used twice", || {
            format!("a cluster begins at {revision}, and one had {}", self.revision_max)
        });
        self.clusters.push(self.start(&import(Some(&fetched.file), Some(revision))));
        if one_in(3) {
            self.restart_often().await;
        }
    }

    fn has_backups(&self, cluster: &Cluster) -> bool {
        let catalog = Catalog::of(&self.bucket.copy().repository(None));
        catalog.is_ok_and(|it| it.lines.iter().any(|line| line.series.cluster == cluster.id))
    }

    /// Restarts all members more often than full backups are due.
    async fn restart_often(&self) {
        const RESTARTS_MAX: usize = 20;
        let cluster = self.production();
        for _ in (0..RESTARTS_MAX).take_while(|_| !self.has_backups(&cluster)) {
            sleep(self.settings.interval * 3 / 4).await;
            (0..cluster.members.len()).for_each(|number| cluster.restart(number));
        }
        let seen = || format!("it has none after {RESTARTS_MAX} restarts");
        self.judge.require(self.has_backups(&cluster), "a restored cluster takes backups", seen);
    }

    /// Without clients, only full backups are taken, and old ones go.
    async fn rest(&self) {
        let cluster = self.production();
        cluster.is_idle.set(true);
        self.bucket.store().is_flaky = false;
        self.settle().await;
        self.bucket.store().late.clear();
        self.bucket.store().uploads = [0; 2];
        let has_pruned = |_| self.bucket.store().uploads[1] >= 3;
        self.expect(&cluster, "backups go on after the faults", has_pruned).await;
        let [pieces, fulls] = self.bucket.store().uploads;
        let seen = || format!("{pieces} pieces came with {fulls} full backups");
        self.judge.require(pieces <= fulls + 2, "no piece is sent while nothing changes", seen);

        self.drill(None).check_newest(&cluster);
        let catalog = Catalog::of(&self.bucket.repository(None)).expect("the faults have ended");
        let Retention { last, daily } = self.settings.retention;
        for line in catalog.living() {
            let is_bounded = line.spans().len() <= last + 2 * daily + 3;
            self.judge.require(is_bounded, "old backups are deleted", || format!("{line:?}"));
        }
    }
}
