//! A store whose requests fail before or after they take effect, or take effect late. It may also
//! be slow, full or locked, and may keep other bytes than it was sent.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::{Buf, Bytes};
use jangada_ops::Runtime;
use jangada_ops::backup::{Bucket, Cipher, ENCRYPTED_MAGIC, Key, Location, Produce, Repository};
use jangada_sim::runtime::SimClock;
use jangada_sim::runtime::executor::{now_us, one_in, sleep_between, with};

/// One request in so many fails, unless the run is calm.
const FAILING: u64 = 40;

/// How much longer each piece of work takes while the store is slow.
const SLOW_US: (u64, u64) = (1_000_000, 15_000_000);

pub(crate) type Objects = BTreeMap<String, Bytes>;

#[derive(Debug, Default)]
pub(crate) struct SimBucket(Mutex<Store>);

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a fault of its own")]
pub(crate) struct Store {
    pub(crate) objects: Objects,
    /// Uploads that have failed for their senders, and are still on their way.
    pub(crate) late: Objects,
    pub(crate) is_down: bool,
    pub(crate) is_slow: bool,
    pub(crate) is_flaky: bool,
    /// Whether it sometimes keeps other bytes than it was sent.
    pub(crate) corrupts: bool,
    /// Whether any object was damaged so far.
    pub(crate) has_damage: bool,
    /// The most bytes that it keeps.
    pub(crate) quota: Option<usize>,
    /// For how long after its upload an object cannot be deleted.
    pub(crate) lock_us: u64,
    uploaded_us: BTreeMap<String, u64>,
    /// How many incremental and full backups were sent.
    pub(crate) uploads: [u64; 2],
}

/// One member's way to the bucket.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) bucket: Arc<SimBucket>,
    pub(crate) is_cut: AtomicBool,
}

/// A key, with a cipher that is the same in each run.
#[derive(Debug)]
struct SimKey(&'static str);

/// The simulated time, in which work takes longer while the bucket is slow.
#[derive(Clone, Debug)]
pub(crate) struct BucketClock(pub(crate) Arc<SimBucket>);

pub(crate) fn directory() -> Location {
    Location::of_directory("file:///backups").expect("it is a URL")
}

pub(crate) fn key(secret: &'static str) -> Key {
    Key(Arc::new(SimKey(secret)))
}

impl SimBucket {
    pub(crate) fn store(&self) -> MutexGuard<'_, Store> {
        self.0.lock().expect("a panic ends the run")
    }

    /// A bucket with the same objects, which never fails.
    pub(crate) fn copy(&self) -> Arc<SimBucket> {
        let Store { objects, has_damage, .. } = &*self.store();
        let (objects, has_damage) = (objects.clone(), *has_damage);
        Arc::new(SimBucket(Mutex::new(Store { objects, has_damage, ..Store::default() })))
    }

    pub(crate) fn route(self: &Arc<Self>) -> Arc<Route> {
        Arc::new(Route { bucket: Arc::clone(self), is_cut: AtomicBool::new(false) })
    }

    /// The repository of the whole directory, or of a timeline in it.
    pub(crate) fn repository(
        self: &Arc<Self>,
        timeline: Option<&str>,
        key: Option<Key>,
    ) -> Repository {
        let location = timeline.map_or(directory(), |timeline| directory().with_object(timeline));
        Repository::over(&location, self.route(), key)
    }
}

impl Store {
    pub(crate) fn bytes(&self) -> usize {
        self.objects.values().map(Bytes::len).sum()
    }

    fn fails(&self) -> bool {
        self.is_flaky && !with(|run| run.is_calm) && one_in(FAILING)
    }
}

impl Route {
    fn request(&self) -> io::Result<MutexGuard<'_, Store>> {
        let mut store = self.bucket.store();
        if self.is_cut.load(Ordering::Relaxed) || store.is_down || store.fails() {
            return Err(io::Error::other("the bucket does not answer"));
        }
        if !store.late.is_empty() && one_in(8) {
            let Store { objects, late, .. } = &mut *store;
            objects.append(late);
        }
        Ok(store)
    }
}

impl Bucket for Route {
    fn list(&self, directory: &str, from: &str) -> io::Result<Vec<(String, u64)>> {
        let store = self.request()?;
        let inside = store.objects.range(from.to_owned()..).filter_map(|(name, content)| {
            let entry = name.strip_prefix(directory)?.split('/').next()?;
            Some((format!("{directory}{entry}"), content.len() as u64))
        });
        Ok(BTreeMap::from_iter(inside).into_iter().collect())
    }

    fn contains(&self, name: &str) -> io::Result<bool> {
        Ok(self.request()?.objects.contains_key(name))
    }

    fn get(&self, name: &str) -> io::Result<Box<dyn Read + '_>> {
        let content = self.request()?.objects.get(name).cloned();
        Ok(Box::new(content.ok_or(io::ErrorKind::NotFound)?.reader()))
    }

    fn put(&self, name: &str, produce: Produce<'_>) -> io::Result<()> {
        let mut content = Vec::new();
        produce(&mut content)?;
        let mut store = self.request()?;
        if store.quota.is_some_and(|quota| store.bytes() + content.len() > quota) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the bucket is full"));
        }

        tracing::info!("uploads {name}");
        store.uploads[0] += u64::from(name.contains('/'));
        store.uploads[1] += u64::from(name.ends_with(".sha256"));
        store.uploaded_us.insert(name.to_owned(), now_us());
        if store.corrupts && store.fails() {
            tracing::info!("the bucket damages it");
            content[0] ^= 1;
            store.has_damage = true;
        }

        let fails = store.fails();
        let place = if fails && one_in(2) { &mut store.late } else { &mut store.objects };
        place.insert(name.to_owned(), content.into());
        if fails { Err(io::Error::other("the bucket's answer is lost")) } else { Ok(()) }
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        let mut store = self.request()?;
        if store.uploaded_us.get(name).is_some_and(|at_us| now_us() < at_us + store.lock_us) {
            return Err(io::Error::other("the object is locked"));
        }
        store.objects.remove(name);
        store.uploaded_us.remove(name);
        Ok(())
    }
}

impl SimKey {
    fn header(&self) -> Vec<u8> {
        [ENCRYPTED_MAGIC, self.0.as_bytes()].concat()
    }
}

impl Cipher for SimKey {
    fn secrets(&self) -> Vec<&str> {
        vec![self.0]
    }

    fn encrypt(&self, out: &mut dyn Write, produce: Produce<'_>) -> io::Result<()> {
        out.write_all(&self.header())?;
        produce(out)
    }

    fn decrypt<'a>(&self, encrypted: &'a mut dyn Read) -> io::Result<Box<dyn Read + 'a>> {
        let mut header = self.header();
        encrypted.read_exact(&mut header)?;
        if header != self.header() {
            return Err(io::Error::other("no key fits"));
        }
        Ok(Box::new(encrypted))
    }
}

impl Runtime for BucketClock {
    async fn within<F>(&self, after: Duration, future: F) -> Option<F::Output>
    where
        F: Future<Output: Send> + Send,
    {
        SimClock.within(after, future).await
    }

    async fn compute<R: Send + 'static>(&self, work: impl FnOnce() -> R + Send + 'static) -> R {
        let is_slow = self.0.store().is_slow;
        if is_slow {
            sleep_between(SLOW_US).await;
        }
        SimClock.compute(work).await
    }

    fn draw_secret(&self, secret: &mut [u8]) -> io::Result<()> {
        SimClock.draw_secret(secret)
    }

    fn now(&self) -> Duration {
        SimClock.now()
    }
}
