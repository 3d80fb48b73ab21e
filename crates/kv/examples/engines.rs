//! Compares rows in redb with values in an append-only segment (`docs/adr/017-values-on-disk.md`).
//!
//! Run `cargo run --release -p jangada-kv --example engines [megabytes] [runs]`. Reads come from
//! the page cache, and the segment needs no garbage collection, so this is its best case.

#![allow(clippy::disallowed_methods)]

use std::fs::File;
use std::hint::black_box;
use std::ops::Bound;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::Instant;

use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");

/// The store's settings.
const COMMIT_BYTES: usize = 2 << 20;
const CACHE_BYTES: usize = 6 << 20;

/// A Kubernetes key, revisions and a checksum.
const ROW_BYTES: usize = 80;

const READS: u64 = 20_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Layout {
    Redb,
    Segment,
}

fn main() -> Result<()> {
    let number = |at, default| std::env::args().nth(at).map_or(Ok(default), |text| text.parse());
    let (bytes, runs): (usize, usize) = (number(1, 200)? << 20, number(2, 3)?);
    println!("{} MiB of values; medians of {runs} alternating runs", bytes >> 20);
    println!("value B  layout   write MB/s  CPU us/row  disk/values  read us  scan ms");
    for value_bytes in [256, 3_000, 4_096, 50_000] {
        let mut results = [(Layout::Redb, Vec::new()), (Layout::Segment, Vec::new())];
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
    let path = folder.path().join("db");
    let database = Database::builder().set_cache_size(CACHE_BYTES).create(&path)?;
    let segment = File::create_new(folder.path().join("segment"))?;
    let row = vec![7; ROW_BYTES + value_bytes];
    let in_redb = if layout == Layout::Redb { row.len() } else { ROW_BYTES + size_of::<u64>() };

    let (start, cpu) = (Instant::now(), cpu_seconds());
    let per_commit = COMMIT_BYTES.div_ceil(row.len());
    for first in (0..rows).step_by(per_commit) {
        let numbers = first..rows.min(first + per_commit);
        if layout == Layout::Segment {
            let values = row[ROW_BYTES..].repeat(numbers.len());
            segment.write_all_at(&values, (first * value_bytes) as u64)?;
            segment.sync_data()?;
        }
        let mut transaction = database.begin_write()?;
        transaction.set_quick_repair(true);
        {
            let mut table = transaction.open_table(ROWS)?;
            let mut cursor = table.upper_bound_mut(Bound::<&[u8]>::Unbounded)?;
            for number in numbers {
                cursor.insert_before(&row_key(number as u64)[..], &row[..in_redb])?;
            }
            cursor.close()?;
        }
        transaction.commit()?;
    }
    let (bytes, cpu) = ((rows * value_bytes) as f64, cpu_seconds() - cpu);
    let write = bytes / 1e6 / start.elapsed().as_secs_f64();
    let blocks = path.metadata()?.blocks() + segment.metadata()?.blocks();

    let start = Instant::now();
    for read in 0..READS {
        let number = (read.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % rows as u64;
        let table = database.begin_read()?.open_table(ROWS)?;
        let found = table.get(&row_key(number)[..])?.ok_or("a row is missing")?;
        black_box(found.value().to_vec());
        if layout == Layout::Segment {
            let mut value = vec![0; value_bytes];
            segment.read_exact_at(&mut value, number * value_bytes as u64)?;
            black_box(value);
        }
    }
    let read = start.elapsed().as_secs_f64() * 1e6 / READS as f64;

    // What a start must read to build the index.
    let start = Instant::now();
    for row in database.begin_read()?.open_table(ROWS)?.iter()? {
        black_box(row?.1.value());
    }
    let scan = start.elapsed().as_secs_f64() * 1e3;
    Ok([write, cpu * 1e6 / rows as f64, blocks as f64 * 512.0 / bytes, read, scan])
}

fn row_key(number: u64) -> [u8; 17] {
    let mut key = [0; 17];
    key[..8].copy_from_slice(&number.to_be_bytes());
    key
}

fn cpu_seconds() -> f64 {
    let status = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    status.split_whitespace().next().and_then(|nanos| nanos.parse().ok()).unwrap_or(0.0) / 1e9
}
