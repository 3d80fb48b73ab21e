#!/usr/bin/env bash
# redb 4.4.0: a transaction that only appends, and fits into the cache, can be written twice. Only
# half of the cache holds changed pages. Beyond that, not just the excess but nearly every page is
# written, read back and written again.
#
# Output seen, for one transaction with 3 MiB of values:
#   cache 16 MiB: wrote 3.3 MiB, read 0.0 MiB
#   cache 4 MiB: wrote 6.5 MiB, read 3.3 MiB
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cargo init --quiet --name finding --vcs none --edition 2024
cargo add --quiet redb@=4.4.0
cat >src/main.rs <<'END'
use std::io::Result;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use redb::{Database, StorageBackend, TableDefinition, backends::InMemoryBackend};

static READ: AtomicUsize = AtomicUsize::new(0);
static WRITTEN: AtomicUsize = AtomicUsize::new(0);

#[derive(Debug)]
struct Counting(InMemoryBackend);

impl StorageBackend for Counting {
    fn len(&self) -> Result<u64> { self.0.len() }
    fn set_len(&self, bytes: u64) -> Result<()> { self.0.set_len(bytes) }
    fn sync_data(&self) -> Result<()> { Ok(()) }
    fn read(&self, at: u64, out: &mut [u8]) -> Result<()> {
        READ.fetch_add(out.len(), Relaxed);
        self.0.read(at, out)
    }
    fn write(&self, at: u64, data: &[u8]) -> Result<()> {
        WRITTEN.fetch_add(data.len(), Relaxed);
        self.0.write(at, data)
    }
}

fn main() {
    for cache in [16, 4] {
        let file = Counting(InMemoryBackend::new());
        let db = Database::builder().set_cache_size(cache << 20).create_with_backend(file).unwrap();
        let transaction = db.begin_write().unwrap();
        READ.store(0, Relaxed);
        WRITTEN.store(0, Relaxed);
        let mut table = transaction.open_table(TableDefinition::<u64, &[u8]>::new("t")).unwrap();
        (0..12_288).for_each(|key| drop(table.insert(key, &[7; 256][..]).unwrap()));
        drop(table);
        transaction.commit().unwrap();
        let [written, read] = [&WRITTEN, &READ].map(|it| it.load(Relaxed) as f64 / 1048576.0);
        println!("cache {cache} MiB: wrote {written:.1} MiB, read {read:.1} MiB");
    }
}
END
seen=$(cargo run --quiet)
echo "$seen"
[ "$seen" = 'cache 16 MiB: wrote 3.3 MiB, read 0.0 MiB
cache 4 MiB: wrote 6.5 MiB, read 3.3 MiB' ]
