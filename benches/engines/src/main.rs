//! Compares storage engines for the store's rows (`docs/adr/017-values-on-disk.md`).
//!
//! Run `cargo run --release --manifest-path benches/engines/Cargo.toml [megabytes] [runs]`. Reads
//! come from the page cache, and no engine has garbage to collect.

use std::fs::File;
use std::hint::black_box;
use std::ops::{Bound, Range};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Instant;

use fjall::{KeyspaceCreateOptions, KvSeparationOptions, PersistMode};
use redb::{ReadableDatabase, ReadableTable, TableDefinition};
use rustix::time::{ClockId, clock_gettime};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");

/// The store's settings.
const COMMIT_BYTES: usize = 2 << 20;
const CACHE_BYTES: usize = 6 << 20;

/// What the smallest memory budget has for the engine.
const MEMTABLE_BYTES: u64 = 16 << 20;

/// The least that fjall allows.
const JOURNAL_BYTES: u64 = 64 << 20;

/// A Kubernetes key, revisions and a checksum.
const ROW_BYTES: usize = 80;

const READS: u64 = 20_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Layout {
    Redb,
    /// Values in an append-only file, and the rest in redb.
    Segment,
    Lsm,
    /// Large values in fjall's blob files.
    LsmBlob,
}

trait Engine {
    fn commit(&self, numbers: Range<usize>, row: &[u8]) -> Result<()>;
    /// Completes the work that commits have left to other threads.
    fn flush(&self) -> Result<()>;
    fn read(&self, number: usize, value_bytes: usize) -> Result<()>;
    /// Reads what building the index needs.
    fn scan(&self) -> Result<()>;
}

struct Redb {
    database: redb::Database,
    segment: Option<File>,
}

struct Fjall {
    database: fjall::Database,
    rows: fjall::Keyspace,
}

fn main() -> Result<()> {
    let number = |at, default| std::env::args().nth(at).map_or(Ok(default), |text| text.parse());
    let (bytes, runs): (usize, usize) = (number(1, 200)? << 20, number(2, 3)?);
    println!("{} MiB of values; medians of {runs} alternating runs", bytes >> 20);
    println!("value B  layout   write MB/s  CPU us/row  disk/values  read us  scan ms");
    for value_bytes in [256, 3_000, 4_096, 50_000] {
        let layouts = [Layout::Redb, Layout::Segment, Layout::Lsm, Layout::LsmBlob];
        let mut results = layouts.map(|layout| (layout, Vec::new()));
        for _ in 0..runs {
            for (layout, results) in &mut results {
                results.push(measure(*layout, value_bytes, bytes / value_bytes)?);
            }
        }
        for (layout, mut results) in results {
            let [write, cpu, disk, read, scan] = [0, 1, 2, 3, 4].map(|column| {
                results.sort_by(|a, b| a[column].total_cmp(&b[column]));
                results[results.len() / 2][column]
            });
            let layout = format!("{layout:?}");
            println!(
                "{value_bytes:7}  {layout:7}  {write:10.0}  {cpu:10.1}  {disk:11.2}  {read:7.1}  \
                 {scan:7.0}"
            );
        }
    }
    Ok(())
}

fn measure(layout: Layout, value_bytes: usize, rows: usize) -> Result<[f64; 5]> {
    let folder = tempfile::tempdir()?;
    let (engine, row) = (open(layout, folder.path())?, vec![7; ROW_BYTES + value_bytes]);

    let (start, cpu) = (Instant::now(), cpu_seconds());
    let per_commit = COMMIT_BYTES.div_ceil(row.len());
    for first in (0..rows).step_by(per_commit) {
        engine.commit(first..rows.min(first + per_commit), &row)?;
    }
    engine.flush()?;
    let (bytes, cpu) = ((rows * value_bytes) as f64, cpu_seconds() - cpu);
    let write = bytes / 1e6 / start.elapsed().as_secs_f64();

    let start = Instant::now();
    for read in 0..READS {
        engine
            .read((read.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize % rows, value_bytes)?;
    }
    let read = start.elapsed().as_secs_f64() * 1e6 / READS as f64;

    let start = Instant::now();
    engine.scan()?;
    let scan = start.elapsed().as_secs_f64() * 1e3;
    drop(engine);
    Ok([write, cpu * 1e6 / rows as f64, disk_bytes(folder.path())? as f64 / bytes, read, scan])
}

fn open(layout: Layout, folder: &Path) -> Result<Box<dyn Engine>> {
    if let Layout::Redb | Layout::Segment = layout {
        let database =
            redb::Builder::new().set_cache_size(CACHE_BYTES).create(folder.join("db"))?;
        let segment = (layout == Layout::Segment).then(|| File::create_new(folder.join("segment")));
        return Ok(Box::new(Redb { database, segment: segment.transpose()? }));
    }
    let builder = fjall::Database::builder(folder).cache_size(CACHE_BYTES as u64);
    let database = builder.max_journaling_size(JOURNAL_BYTES).open()?;
    let options = KeyspaceCreateOptions::default()
        .max_memtable_size(MEMTABLE_BYTES)
        .with_kv_separation((layout == Layout::LsmBlob).then(KvSeparationOptions::default));
    Ok(Box::new(Fjall { rows: database.keyspace("rows", || options)?, database }))
}

impl Engine for Redb {
    fn commit(&self, numbers: Range<usize>, mut row: &[u8]) -> Result<()> {
        if let Some(segment) = &self.segment {
            let value = &row[ROW_BYTES..];
            let offset = (numbers.start * value.len()) as u64;
            segment.write_all_at(&value.repeat(numbers.len()), offset)?;
            segment.sync_data()?;
            row = &row[..ROW_BYTES + size_of_val(&offset)];
        }
        let mut transaction = self.database.begin_write()?;
        transaction.set_quick_repair(true);
        {
            let mut table = transaction.open_table(ROWS)?;
            let mut cursor = table.upper_bound_mut(Bound::<&[u8]>::Unbounded)?;
            for number in numbers {
                cursor.insert_before(&row_key(number)[..], row)?;
            }
            cursor.close()?;
        }
        Ok(transaction.commit()?)
    }

    fn flush(&self) -> Result<()> {
        Ok(())
    }

    fn read(&self, number: usize, value_bytes: usize) -> Result<()> {
        let table = self.database.begin_read()?.open_table(ROWS)?;
        black_box(table.get(&row_key(number)[..])?.ok_or("a row is missing")?.value().to_vec());
        if let Some(segment) = &self.segment {
            let mut value = vec![0; value_bytes];
            segment.read_exact_at(&mut value, (number * value_bytes) as u64)?;
            black_box(value);
        }
        Ok(())
    }

    fn scan(&self) -> Result<()> {
        for row in self.database.begin_read()?.open_table(ROWS)?.iter()? {
            black_box(row?.1.value());
        }
        Ok(())
    }
}

impl Engine for Fjall {
    fn commit(&self, numbers: Range<usize>, row: &[u8]) -> Result<()> {
        let mut batch = self.database.batch().durability(Some(PersistMode::SyncData));
        numbers.for_each(|number| batch.insert(&self.rows, row_key(number), row));
        Ok(batch.commit()?)
    }

    fn flush(&self) -> Result<()> {
        Ok(self.rows.rotate_memtable_and_wait()?)
    }

    fn read(&self, number: usize, _: usize) -> Result<()> {
        black_box(self.rows.get(row_key(number))?.ok_or("a row is missing")?);
        Ok(())
    }

    /// Reads no blob: a store would keep the rest of a row next to its key.
    fn scan(&self) -> Result<()> {
        for row in self.rows.iter() {
            black_box(row.key()?);
        }
        Ok(())
    }
}

fn row_key(number: usize) -> [u8; 17] {
    let mut key = [0; 17];
    key[..8].copy_from_slice(&(number as u64).to_be_bytes());
    key
}

fn disk_bytes(path: &Path) -> Result<u64> {
    match path.is_dir() {
        true => path.read_dir()?.map(|entry| disk_bytes(&entry?.path())).sum(),
        false => Ok(path.metadata()?.blocks() * 512),
    }
}

/// Of all threads.
fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}
