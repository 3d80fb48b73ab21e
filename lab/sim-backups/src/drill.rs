//! Restores from a copy of the folder, and compares the result with the clusters' histories.

use std::io::Cursor;
use std::rc::Rc;
use std::sync::Arc;

use jangada_etcd::bolt::Reader;
use jangada_etcd::etcd_file::fetch;
use jangada_kv::{Import, ImportMetadata, LEASE_TTL_MAX};
use jangada_ops::backup::{BackupError, Catalog, Moment, Place, RestorePlan};
use jangada_server::etcd_file::import_rows;
use jangada_sim::SimDisk;
use jangada_sim::run::tasks::Judge;
use jangada_sim::runtime::executor::{between, one_in, pick};
use jangada_sim_etcd::store::open_storage;

use crate::bucket::SimBucket;
use crate::cluster::{Cluster, Contents, open_store, unix_ms};

const HAD: &str = "a restored state is one that the cluster had";

/// The restores of one moment.
pub(crate) struct Drill<'a> {
    pub(crate) judge: &'a Judge,
    pub(crate) bucket: Arc<SimBucket>,
    /// All clusters so far.
    pub(crate) clusters: &'a [Rc<Cluster>],
    /// The series that the operator names.
    pub(crate) series: Option<String>,
}

/// A snapshot file, and how it came about.
pub(crate) struct Fetched {
    pub(crate) plan: RestorePlan,
    pub(crate) file: Vec<u8>,
    place: Place,
}

/// A disk with the store of a snapshot file, or an empty one, at no less than `revision_min`.
pub(crate) fn import(file: Option<&[u8]>, revision_min: Option<u64>) -> SimDisk {
    let disk = SimDisk::new();
    let storage = open_storage(&disk.handle()).expect("the disk works");
    let mut import = Import::begin(storage).expect("it is empty");
    let rest = file.map_or_else(ImportMetadata::default, |file| {
        let reader = Reader::open(file, file.len() as u64).expect("a restore writes a valid file");
        import_rows(&reader, &mut import).expect("a restore writes a valid file")
    });
    let compacted = rest.compacted.max(revision_min.map(u64::cast_signed));
    import.finish(ImportMetadata { applied: 1, compacted, ..rest }).expect("the disk works");
    disk
}

impl Drill<'_> {
    /// Fetches a state, and checks that its cluster had it.
    pub(crate) fn restore(&self, moment: Moment) -> Result<Fetched, BackupError> {
        let repository = self.bucket.repository(self.series.as_deref());
        let plan = RestorePlan::of(&repository, moment)?;
        let (plan, mut file) =
            (plan.ok_or(BackupError::Setting("it is empty".into()))?, Vec::new());
        fetch(&repository, &plan, (&mut Cursor::new(Vec::new()), &mut file), drop)?;
        let place = plan.last().and_then(|last| last.place).expect("all backups have a series");
        let restored = Contents::of(&open_store(&import(Some(&file), None)).reader());
        let history = self.cluster_of(place).history.borrow();
        let is_right = match plan.stop {
            None => history[place.index as usize - 1].1 == restored,
            // Leases and users have no revisions, but no key may get a lease that never ends.
            Some(_) => {
                history
                    .iter()
                    .any(|(_, it)| (it.revision, &it.keys) == (restored.revision, &restored.keys))
                    && restored.leases.iter().all(|(_, ttl)| *ttl < LEASE_TTL_MAX)
            }
        };
        let is_wanted = !matches!(moment, Moment::Revision(wanted) if wanted != restored.revision);
        self.judge.require(is_right && is_wanted, HAD, || format!("{plan} gives {restored:?}"));
        self.judge.count(if plan.pieces.is_empty() { "full restores" } else { "chains restored" });
        Ok(Fetched { plan, file, place })
    }

    fn cluster_of(&self, place: Place) -> &Cluster {
        self.clusters.iter().find(|it| it.id == place.series.cluster).expect("it has run")
    }

    /// The newest state must have all that a member of `cluster` reports as backed up.
    pub(crate) fn check_newest(&self, cluster: &Cluster) {
        let restored = self.restore(Moment::Newest);
        let covered = cluster.members.iter().filter_map(|member| member.figures().covered).max();
        let (Some(covered), history) = (covered, cluster.history.borrow()) else { return };
        let due = history.partition_point(|(at_us, _)| u128::from(*at_us) < covered.as_micros());
        let is_fresh = restored.as_ref().is_ok_and(|Fetched { place, .. }| {
            // A later state may equal an earlier one, such as after a lease has come and gone.
            let is_same = |(_, it): &(_, Contents)| *it == history[place.index as usize - 1].1;
            place.series.cluster == cluster.id && history[due.max(1) - 1..].iter().any(is_same)
        });
        self.judge.require(is_fresh, "a restore loses no more than the reported lag", || {
            let taken = restored.as_ref().map(|it| it.plan.to_string());
            format!("index {due} of {:x} was reported, and the restore takes {taken:?}", cluster.id)
        });
    }

    /// Restores any moment in the spans of `cluster`, and returns it if that has worked.
    pub(crate) fn check_moment(&self, cluster: &Cluster, are_clocks_right: bool) -> Option<Moment> {
        let catalog = Catalog::of(&self.bucket.repository(None)).expect("a copy does not fail");
        let spans = catalog.line(cluster.lineage().series?)?.spans();
        let span = pick(&spans)?;
        let (first, last) = (span.full.name, span.pieces.last().unwrap_or(&span.full).name);
        let moment = match are_clocks_right && one_in(2) {
            true => Moment::Time(between((first.taken_ms, last.taken_ms))),
            false => Moment::Revision(between((first.revision, last.revision))),
        };
        let restored = self.restore(moment);
        let is_right = match (&restored, moment) {
            (Ok(Fetched { place, .. }), Moment::Time(time_ms)) => {
                let earlier = span.pieces.iter().rfind(|piece| piece.name.taken_ms <= time_ms);
                place.index >= earlier.unwrap_or(&span.full).name.index()
                    && unix_ms(cluster.history.borrow()[place.index as usize - 1].0) <= time_ms
            }
            (Err(error), _) => error.to_string().contains("a client has compacted"),
            (Ok(_), _) => true,
        };
        self.judge.require(is_right, "each moment of a listed span is restored", || {
            format!("{moment:?} gives {:?}", restored.as_ref().map(|it| it.plan.to_string()))
        });
        restored.ok().map(|_| moment)
    }

    /// Damages or removes a piece of the newest chain. The restore must name it, unless another
    /// piece has the same state.
    pub(crate) fn check_damage(self) {
        let Ok(Fetched { plan, place, .. }) = self.restore(Moment::Newest) else { return };
        let Some(piece) = pick(&plan.pieces) else { return };
        let (name, mut store) = (piece.name.to_string(), self.bucket.store());
        let mut content = store.objects.remove(&name).expect("it was read").to_vec();
        // Nothing shows that the last piece is gone.
        if plan.pieces.last() == Some(piece) || one_in(2) {
            content[between((0, piece.bytes - 1)) as usize] ^= 1;
            store.objects.insert(name.clone(), content.into());
        }
        drop(store);
        self.judge.count("pieces damaged");
        let is_named = match self.restore(Moment::Newest) {
            Ok(again) => again.place == place && !again.plan.pieces.contains(piece),
            Err(error) => error.to_string().contains(&format!("{:020}", piece.name.index())),
        };
        self.judge.require(is_named, "a missing or damaged piece is named", || name.clone());
    }
}
