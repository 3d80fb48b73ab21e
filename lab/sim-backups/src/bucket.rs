//! A store whose requests fail before or after they take effect, or take effect late.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Buf, Bytes};
use jangada_ops::backup::{Bucket, Location, Produce, Repository};
use jangada_sim::runtime::executor::{one_in, with};

/// One request in so many fails, unless the run is calm.
const FAILING: u64 = 40;

pub(crate) type Objects = BTreeMap<String, Bytes>;

#[derive(Debug, Default)]
pub(crate) struct SimBucket(Mutex<Store>);

#[derive(Debug, Default)]
pub(crate) struct Store {
    pub(crate) objects: Objects,
    /// Uploads that have failed for their senders, and are still on their way.
    pub(crate) late: Objects,
    pub(crate) is_down: bool,
    pub(crate) is_flaky: bool,
    /// How many pieces and full backups were sent.
    pub(crate) uploads: [u64; 2],
}

impl SimBucket {
    pub(crate) fn store(&self) -> MutexGuard<'_, Store> {
        self.0.lock().expect("a panic ends the run")
    }

    /// A bucket with the same objects, which never fails.
    pub(crate) fn copy(&self) -> Arc<SimBucket> {
        let objects = self.store().objects.clone();
        Arc::new(SimBucket(Mutex::new(Store { objects, ..Store::default() })))
    }

    /// The repository of the whole folder, or of a series in it.
    pub(crate) fn repository(self: &Arc<Self>, series: Option<&str>) -> Repository {
        let folder = Location::of_folder("file:///backups").expect("it is a URL");
        let location = series.map_or(folder.clone(), |series| folder.with_object(series));
        Repository::over(&location, self.clone())
    }

    fn request(&self) -> io::Result<MutexGuard<'_, Store>> {
        let mut store = self.store();
        if store.is_down || store.fails() {
            return Err(io::Error::other("the bucket does not answer"));
        }
        if !store.late.is_empty() && one_in(8) {
            let Store { objects, late, .. } = &mut *store;
            objects.append(late);
        }
        Ok(store)
    }
}

impl Store {
    fn fails(&self) -> bool {
        self.is_flaky && !with(|run| run.is_calm) && one_in(FAILING)
    }
}

impl Bucket for SimBucket {
    fn list(&self, folder: &str, from: &str) -> io::Result<Vec<(String, u64)>> {
        let store = self.request()?;
        let inside = store.objects.range(from.to_owned()..).filter_map(|(name, content)| {
            let entry = name.strip_prefix(folder)?.split('/').next()?;
            Some((format!("{folder}{entry}"), content.len() as u64))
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
        let (mut content, is_full) = (Vec::new(), name.ends_with(".db"));
        produce(&mut content)?;
        let mut store = self.request()?;
        tracing::info!("uploads {name}");
        store.uploads[0] += u64::from(name.contains('/'));
        store.uploads[1] += u64::from(is_full);
        if is_full && store.fails() {
            content.pop();
        }
        let fails = store.fails();
        let place = if fails && one_in(2) { &mut store.late } else { &mut store.objects };
        place.insert(name.to_owned(), content.into());
        if fails { Err(io::Error::other("the bucket's answer is lost")) } else { Ok(()) }
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.request().map(|mut store| drop(store.objects.remove(name)))
    }
}
