//! The state machine of a key-value store whose ranges each lie in a redb file of their own. The
//! crate `jangada-shards` splits, places and finds the ranges. `README.md` is the guide.

use std::path::{Path, PathBuf};

use jangada::{CommandBatch, DurableStateMachine, DurableView, Replicated, StorageError};
use jangada_shards::{Client, Error, Key, KeyRanges, QueryContext, Shard, Span, Splittable};
use redb::{
    CompactionMode, Database, Durability, ReadableDatabase, ReadableTable, Table, TableDefinition,
};
use serde::{Deserialize, Serialize};

const FILE: &str = "range.redb";
const ROWS: TableDefinition<&str, &str> = TableDefinition::new("rows");
const RECORDS: TableDefinition<u64, &[u8]> = TableDefinition::new("records");

/// The range's size changes with nearly every batch, as the library's records do, so it shares
/// their table and their page. Their keys are at most `i64::MAX`.
const SIZE_KEY: u64 = u64::MAX;

/// The cache of each range. redb's default of 1 GiB is meant for one database in a process. This
/// holds the branches of a range's tree, and leaves the rest to the operating system's cache.
const CACHE_BYTES: usize = 1 << 20;

/// Ends a page of a scan, because the range applies no command while it is read.
const PAGE_BYTES_MAX: u64 = 1 << 20;

/// What a range applies.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Gives a key a value, or deletes the key.
    Set(String, Option<String>),
    /// The same, if the key has the value that comes second, or is absent if that is `None`.
    Swap(String, Option<String>, Option<String>),
    /// Drops the keys outside this span.
    Keep(Span),
}

/// The reply to a [`Command`].
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Written {
    /// Whether the key was written. A swap may find another value.
    pub succeeded: bool,
    /// The key's value before.
    pub previous: Option<String>,
}

/// Asks for rows, in the order of their keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Scan {
    /// The first key.
    pub start: String,
    /// The first key that is not wanted.
    pub end: Option<String>,
    /// The most rows.
    pub limit: usize,
}

/// The result of a [`Scan`].
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct Page {
    /// Keys and their values.
    pub rows: Vec<(String, String)>,
    /// The key at which the scan continues, unless it is complete.
    pub next: Option<String>,
}

/// Scans one range after the other, until the page is full.
pub async fn scan(client: &Client<Store>, shard: &str, mut scan: Scan) -> Result<Page, Error> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    loop {
        let (page, border) = client.scan(shard, scan.clone()).await?;
        let page = page.map_err(Error::Unavailable)?;
        scan.limit -= page.rows.len();
        bytes += page.rows.iter().map(|(key, value)| row_bytes(key, value)).sum::<u64>();
        rows.extend(page.rows);
        let next = page.next.or(border.map(|border| text_of(&border).to_owned()));
        match next.filter(|next| scan.end.as_ref().is_none_or(|end| next < end)) {
            Some(next) if scan.limit > 0 && bytes < PAGE_BYTES_MAX => scan.start = next,
            next => return Ok(Page { rows, next }),
        }
    }
}

/// Reads one key.
pub async fn get(
    client: &Client<Store>,
    shard: &str,
    key: String,
) -> Result<Option<String>, Error> {
    let only_key = Scan { end: Some(format!("{key}\0")), start: key, limit: 1 };
    Ok(scan(client, shard, only_key).await?.rows.pop().map(|(_, value)| value))
}

/// The rows of one range.
#[derive(Debug)]
pub struct Store {
    database: Database,
    file: PathBuf,
    /// The size of all keys and values.
    bytes: u64,
    /// Whether a split has dropped rows whose space the file still takes.
    needs_compaction: bool,
}

impl Store {
    /// Opens or creates the range in `directory`.
    pub fn open(directory: &Path) -> Result<Store, StorageError> {
        let file = directory.join(FILE);
        let database = Database::builder().set_cache_size(CACHE_BYTES).create(&file)?;
        let mut transaction = database.begin_write()?;
        transaction.set_durability(Durability::None)?;
        transaction.open_table(ROWS)?;
        let bytes = match transaction.open_table(RECORDS)?.get(SIZE_KEY)? {
            Some(stored) => u64::from_le_bytes(stored.value().try_into()?),
            None => 0,
        };
        transaction.commit()?;
        Ok(Store { database, file, bytes, needs_compaction: false })
    }

    fn write(
        &mut self,
        rows: &mut Table<&str, &str>,
        command: Command,
    ) -> Result<Written, StorageError> {
        let (key, expected, value) = match command {
            Command::Set(key, value) => (key, None, value),
            Command::Swap(key, expected, value) => (key, Some(expected), value),
            Command::Keep(span) => {
                let mut discard = |key: &str, value: &str| {
                    self.bytes -= row_bytes(key, value);
                    self.needs_compaction = true;
                    false
                };
                rows.retain_in(..text_of(&span.start), &mut discard)?;
                if let Some(end) = &span.end {
                    rows.retain_in(text_of(end).., &mut discard)?;
                }
                return Ok(Written::default());
            }
        };
        let previous = rows.get(key.as_str())?.map(|value| value.value().to_owned());
        let succeeded = expected.is_none_or(|expected| expected == previous);
        if succeeded {
            match &value {
                Some(value) => rows.insert(key.as_str(), value.as_str())?,
                None => rows.remove(key.as_str())?,
            };
            let size =
                |value: &Option<String>| value.as_ref().map_or(0, |own| row_bytes(&key, own));
            self.bytes = self.bytes + size(&value) - size(&previous);
        }
        Ok(Written { succeeded, previous })
    }

    /// Shows the rows from `start` on to `visitor`, for as long as it returns true.
    fn visit(
        &self,
        start: &str,
        mut visitor: impl FnMut(&str, &str) -> bool,
    ) -> Result<(), StorageError> {
        for row in self.database.begin_read()?.open_table(ROWS)?.range(start..)? {
            let (key, value) = row?;
            if !visitor(key.value(), value.value()) {
                break;
            }
        }
        Ok(())
    }
}

impl Replicated for Store {
    type Command = Command;
    type Reply = Written;

    fn is_essential(command: &Command) -> bool {
        matches!(command, Command::Set(_, None) | Command::Swap(.., None))
    }
}

impl DurableStateMachine for Store {
    fn apply(&mut self, batch: CommandBatch<'_, Self>) -> Result<(), StorageError> {
        let mut transaction = self.database.begin_write()?;
        // The Raft log has synced the commands already.
        transaction.set_durability(Durability::None)?;
        {
            let mut rows = transaction.open_table(ROWS)?;
            let mut records = transaction.open_table(RECORDS)?;
            for record in batch.apply(|command, _| self.write(&mut rows, command))? {
                match record.value() {
                    Some(value) => records.insert(record.key(), value)?,
                    None => records.remove(record.key())?,
                };
            }
            records.insert(SIZE_KEY, self.bytes.to_le_bytes().as_slice())?;
        }
        Ok(transaction.commit()?)
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StorageError> {
        let table = self.database.begin_read()?.open_table(RECORDS)?;
        let rows = table.range(..SIZE_KEY)?;
        let rows = rows.map(|row| row.map(|(key, value)| (key.value(), value.value().to_vec())));
        Ok(rows.collect::<Result<_, _>>()?)
    }

    /// A durable commit makes all earlier ones durable. With quick repair, a copy of the file opens
    /// without being read from end to end, and so does the file itself after a crash.
    fn sync(&mut self) -> Result<(), StorageError> {
        // This is left until now, so that its time is not added to the pause of the split.
        if std::mem::take(&mut self.needs_compaction) {
            self.database.begin_write()?.commit()?;
            self.database.compact(CompactionMode::Balanced)?;
        }
        let mut transaction = self.database.begin_write()?;
        transaction.set_quick_repair(true);
        Ok(transaction.commit()?)
    }

    /// A split waits for this snapshot, so it is a copy of the file. With a stream of rows, the
    /// receiver would have to build the whole tree again.
    fn view(&mut self, scratch: &Path) -> Result<DurableView, StorageError> {
        self.sync()?;
        std::fs::copy(&self.file, scratch.join(FILE))?;
        Ok(DurableView::Files)
    }
}

impl Shard for Store {
    type Layout = KeyRanges;
    type Query = Scan;
    type Answer = Result<Page, String>;

    fn query(&self, Scan { start, end, limit }: Scan, _: &QueryContext) -> Result<Page, String> {
        let (mut page, mut bytes) = (Page::default(), 0);
        let visited = self.visit(&start, |key, value| {
            if end.as_deref().is_some_and(|end| key >= end) {
                return false;
            }
            if page.rows.len() == limit || bytes >= PAGE_BYTES_MAX {
                page.next = Some(key.to_owned());
                return false;
            }
            bytes += row_bytes(key, value);
            page.rows.push((key.to_owned(), value.to_owned()));
            true
        });
        visited.map(|()| page).map_err(|error| format!("cannot read the range: {error}"))
    }
}

impl Splittable for Store {
    fn command_key(command: &Command) -> Option<Key> {
        match command {
            Command::Set(key, _) | Command::Swap(key, ..) => Some(key.into()),
            Command::Keep(_) => None,
        }
    }

    fn query_key(scan: &Scan) -> Key {
        Key::from(&scan.start)
    }

    fn keep(span: Span) -> Command {
        Command::Keep(span)
    }

    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn middle_key(&self) -> Option<Key> {
        let (mut middle, mut below) = (None, 0);
        let visited = self.visit("", |key, value| {
            if below > 0 {
                middle = Some(key.into());
            }
            below += row_bytes(key, value);
            middle.is_none() || below <= self.bytes / 2
        });
        visited.ok().and(middle)
    }
}

fn row_bytes(key: &str, value: &str) -> u64 {
    (key.len() + value.len()) as u64
}

fn text_of(border: &Key) -> &str {
    border.as_str().expect("each border is one of this store's keys")
}
