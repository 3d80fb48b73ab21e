//! **Unstable.** A simulated disk: the directory in which one member keeps its files.
//!
//! The world holds the [`SimDisk`] and injects faults. The process under test holds a
//! [`DiskHandle`], which fails once the process has ended. `sectors.rs` simulates the contents of
//! files, and this module their names:
//!
//! 1. After a power failure each file creation, renaming and removal since the last directory sync
//!    has either happened or not, independently of the others.
//! 2. An operation of an ended process has no effect. The operation in which it crashed may have
//!    happened in part.
//! 3. A full disk writes what fits and rejects the rest. Allocated space can be overwritten.
//! 4. A failed sync makes nothing durable, and reports the error once.
//! 5. The disk counts a fault when it takes effect.

pub mod ledger;

pub(crate) mod corruption;
pub(crate) mod sectors;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use jangada_wal::{Disk, File};

use crate::choices::{Choices, mix};
use crate::disk::sectors::{Contents, SECTOR_BYTES, SectorError};
use crate::faults::Fault;

type Shared = Arc<Mutex<Contents>>;

/// A change of a file name that is not durable yet.
#[derive(Clone, Debug)]
enum NameChange {
    Put { name: String, file: Shared },
    Rename { from: String, to: String },
    Remove { name: String },
}

/// The operations of a disk so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskCounts {
    /// Operations that change the disk: creations, renamings, removals, writes and syncs.
    pub operations: u64,
    /// Syncs of files and of the directory.
    pub syncs: u64,
    /// Writes.
    pub writes: u64,
    /// Reads.
    pub reads: u64,
    /// Bytes written.
    pub bytes: u64,
}

/// An operation after which a crash is especially dangerous, because data is not durable yet or has
/// just become so.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Moment {
    /// A file was renamed: a segment starts or is recycled.
    Renamed,
    /// The directory was synced.
    FolderSynced,
    /// A segment of the log, or a preallocated one, was synced.
    LogSynced,
    /// The storage engine's file was synced.
    EngineSynced,
    /// A file was created, removed or resized.
    Resized,
}

/// All moments at which a crash can be planned.
pub(crate) const MOMENTS: [Moment; 5] = [
    Moment::Renamed,
    Moment::FolderSynced,
    Moment::LogSynced,
    Moment::EngineSynced,
    Moment::Resized,
];

/// The files of a real directory, which stands for a part of a simulated disk, by their relative
/// paths. A directory has `None`.
pub(crate) type DirectoryImage = Arc<BTreeMap<std::path::PathBuf, Option<FileImage>>>;

/// One file of a [`DirectoryImage`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FileImage {
    /// The contents up to the last byte that is not zero.
    pub(crate) bytes: Vec<u8>,
    /// The length in bytes, including the zeros at the end.
    pub(crate) length: u64,
    /// Tells a file that was changed from one that was replaced.
    pub(crate) inode: u64,
}

#[derive(Debug, Default)]
struct State {
    directory_image: Option<DirectoryImage>,
    /// The files as a process sees them.
    names: BTreeMap<String, Shared>,
    /// The files as of the last directory sync.
    durable_names: BTreeMap<String, Shared>,
    /// The changes of names since that sync.
    pending: Vec<NameChange>,
    counts: DiskCounts,
    /// Counts the ended processes. Handles of an earlier process fail.
    boot: u64,
    /// The fault that ended the process during an operation.
    dead: Option<Fault>,
    /// The number of the operation in which the process crashes, and the fault to count for it.
    die_at: Option<(u64, Fault)>,
    /// How many operations after a moment the process crashes.
    die_after: Option<(Moment, u64)>,
    /// The number of the sync that fails. The next two fields plan the same for writes and reads.
    sync_fails_at: Option<u64>,
    write_fails_at: Option<(u64, Fault)>,
    read_fails_at: Option<u64>,
    misdirected: Option<Misdirection>,
    /// Corruption that the world has not processed yet.
    corrupted: Vec<CorruptedRange>,
    /// The first disk error of the current process.
    failed: Option<Fault>,
    /// A failed read of the current process that no longer counts as a failure.
    forgiven: Option<Fault>,
    /// Faults that the world has not counted yet.
    injected: Vec<Fault>,
    /// The limit on the total length of all files, in bytes.
    capacity: Option<u64>,
}

/// A planned misdirection of the write with the number `at`.
#[derive(Clone, Copy, Debug)]
struct Misdirection {
    at: u64,
    /// Where the data lands, in millionths of the file; nowhere if `None`.
    lands: Option<u64>,
}

/// A place that no longer holds what was written there.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CorruptedRange {
    pub(crate) fault: Fault,
    pub(crate) file: String,
    pub(crate) offset: u64,
    pub(crate) bytes: u64,
}

/// One member's disk, as the world sees it.
#[derive(Clone, Debug, Default)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

/// The same disk, as one process of the member sees it.
#[derive(Clone, Debug)]
pub struct DiskHandle {
    state: Arc<Mutex<State>>,
    boot: u64,
    /// Whether this is the simulator's handle, whose reads never fail and consume no fault.
    observes: bool,
}

/// An open file of one process.
#[derive(Clone, Debug)]
pub struct SimFile {
    state: Arc<Mutex<State>>,
    boot: u64,
    contents: Shared,
    name: Arc<str>,
    observes: bool,
}

/// Whether an operation completes.
enum OperationOutcome {
    Done,
    /// The process crashes during it, after this many millionths of it.
    DiesAt(u64),
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

fn dead() -> io::Error {
    io::Error::other("the process that held this file is dead")
}

fn read_error(error: SectorError) -> io::Error {
    match error {
        SectorError::End => io::Error::new(io::ErrorKind::UnexpectedEof, "the file ends before"),
        SectorError::Unreadable => io::Error::other("the sector cannot be read"),
    }
}

fn missing(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("there is no file {name}"))
}

impl State {
    fn check_alive(&self, boot: u64) -> io::Result<()> {
        if self.dead.is_some() || self.boot != boot {
            return Err(dead());
        }
        Ok(())
    }

    /// Counts an operation that changes the disk, and decides whether the process crashes in it.
    fn begin(&mut self, boot: u64) -> io::Result<OperationOutcome> {
        self.check_alive(boot)?;
        self.counts.operations += 1;
        let Some((at, fault)) = self.die_at else { return Ok(OperationOutcome::Done) };
        if self.counts.operations < at {
            return Ok(OperationOutcome::Done);
        }
        self.dead = Some(fault);
        self.die_at = None;
        self.injected.push(fault);
        Ok(OperationOutcome::DiesAt(
            mix(self.counts.operations ^ self.counts.bytes << 20) % 1_000_001,
        ))
    }

    /// Arms the crash that waits for this moment, if one is planned.
    fn reach_moment(&mut self, moment: Moment) {
        if let Some((_, number)) = self.die_after.take_if(|(wanted, _)| *wanted == moment) {
            self.die_at = Some((self.counts.operations + 1 + number, Fault::CrashAtWorst));
        }
    }

    fn record_failure(&mut self, fault: Fault) {
        self.failed.get_or_insert(fault);
        self.injected.push(fault);
    }

    fn record_corruption(
        &mut self,
        fault: Fault,
        places: impl IntoIterator<Item = CorruptedRange>,
    ) {
        self.injected.push(fault);
        self.corrupted.extend(places);
    }

    fn disarm(&mut self) {
        self.die_at = None;
        self.die_after = None;
        self.sync_fails_at = None;
        self.write_fails_at = None;
        self.read_fails_at = None;
        self.misdirected = None;
    }

    /// As [`State::begin`], for an operation that happens completely or not at all.
    fn begin_whole(&mut self, boot: u64) -> io::Result<()> {
        match self.begin(boot)? {
            OperationOutcome::Done => Ok(()),
            OperationOutcome::DiesAt(_) => Err(dead()),
        }
    }

    fn change_names(&mut self, change: NameChange) {
        apply_name_change(&mut self.names, &change);
        self.pending.push(change);
    }

    fn used_bytes(&self) -> u64 {
        self.names.values().map(|file| lock(file).length() as u64).sum()
    }

    /// Every file that has a name, or had one at the last directory sync.
    fn files(&self) -> Vec<Shared> {
        let mut files: Vec<Shared> = Vec::new();
        for file in self.names.values().chain(self.durable_names.values()) {
            if !files.iter().any(|known| Arc::ptr_eq(known, file)) {
                files.push(Arc::clone(file));
            }
        }
        files
    }
}

fn apply_name_change(names: &mut BTreeMap<String, Shared>, change: &NameChange) {
    match change {
        NameChange::Put { name, file } => {
            names.insert(name.clone(), Arc::clone(file));
        }
        NameChange::Rename { from, to } => {
            if let Some(file) = names.remove(from) {
                names.insert(to.clone(), file);
            }
        }
        NameChange::Remove { name } => {
            names.remove(name);
        }
    }
}

impl SimDisk {
    /// An empty disk.
    #[must_use]
    pub fn new() -> SimDisk {
        SimDisk::default()
    }

    /// The disk for the current process.
    #[must_use]
    pub fn handle(&self) -> DiskHandle {
        DiskHandle { state: Arc::clone(&self.state), boot: lock(&self.state).boot, observes: false }
    }

    /// A handle that faults do not affect.
    pub(crate) fn observer(&self) -> DiskHandle {
        DiskHandle { observes: true, ..self.handle() }
    }

    /// The operations so far.
    #[must_use]
    pub fn counts(&self) -> DiskCounts {
        lock(&self.state).counts
    }

    /// Whether the process crashed during an operation, as [`SimDisk::die_in_operation`] or
    /// [`SimDisk::die_after`] planned.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        lock(&self.state).dead.is_some()
    }

    /// Plans a crash in the `number`-th changing operation from now, counted from 1. If that is a
    /// write, a prefix of whole sectors reaches the disk.
    pub fn die_in_operation(&self, number: u64) {
        let mut state = lock(&self.state);
        state.die_at = Some((state.counts.operations + number, Fault::CrashInOperation));
    }

    /// Plans a crash at the next such moment: in that operation if `number` is 0, otherwise in the
    /// `number`-th one after it.
    pub fn die_after(&self, moment: Moment, number: u64) {
        lock(&self.state).die_after = Some((moment, number));
    }

    /// The first disk error of the current process: a failed sync, write or read.
    #[must_use]
    pub fn failure(&self) -> Option<Fault> {
        lock(&self.state).failed
    }

    /// Forgets a failed read that the process has handled. Its results count again.
    pub(crate) fn forgive_read(&self) {
        let mut state = lock(&self.state);
        state.forgiven =
            state.failed.take_if(|fault| *fault == Fault::ReadFailed).or(state.forgiven);
    }

    /// Like [`SimDisk::failure`], but a forgiven read counts again.
    pub(crate) fn recall_failure(&self) -> Option<Fault> {
        let mut state = lock(&self.state);
        state.failed = state.failed.or(state.forgiven);
        state.failed
    }

    /// Whether `fault` has struck since the last [`SimDisk::take_injected`].
    pub(crate) fn has_injected(&self, fault: Fault) -> bool {
        lock(&self.state).injected.contains(&fault)
    }

    /// The faults that have taken effect since the last call.
    pub fn take_injected(&self) -> Vec<Fault> {
        std::mem::take(&mut lock(&self.state).injected)
    }

    /// Cancels all planned faults.
    pub fn cancel_faults(&self) {
        lock(&self.state).disarm();
    }

    /// Lets the `number`-th sync from now fail, counted from 1.
    pub fn fail_sync(&self, number: u64) {
        let mut state = lock(&self.state);
        state.sync_fails_at = Some(state.counts.syncs + number);
    }

    /// Lets the `number`-th write from now fail after a part of it, counted from 1. `fault` is
    /// [`Fault::WriteFailed`] for an I/O error, or [`Fault::WriteShort`] for lack of space.
    pub fn fail_write(&self, number: u64, fault: Fault) {
        let mut state = lock(&self.state);
        state.write_fails_at = Some((state.counts.writes + number, fault));
    }

    /// Lets the `number`-th read from now fail, counted from 1. A repeated read succeeds.
    pub fn fail_read(&self, number: u64) {
        let mut state = lock(&self.state);
        state.read_fails_at = Some(state.counts.reads + number);
    }

    /// Limits the total length of all files; `None` for no limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        lock(&self.state).capacity = bytes;
    }

    /// Whether the space is limited.
    #[must_use]
    pub fn is_limited(&self) -> bool {
        lock(&self.state).capacity.is_some()
    }

    /// The total length of all files in bytes.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        lock(&self.state).used_bytes()
    }

    /// Ends the process. The page cache survives. Every existing handle fails from now on; the next
    /// process uses a new one from [`SimDisk::handle`].
    pub fn kill_process(&self) {
        let mut state = lock(&self.state);
        state.boot += 1;
        state.dead = None;
        (state.failed, state.forgiven) = (None, None);
        state.disarm();
    }

    /// Simulates a power failure: the process ends, and some unsynced data is lost. `strikes`
    /// decides for each unsynced name change whether it is lost ([`Fault::NameLost`]), and for each
    /// sector in flight whether it becomes unreadable ([`Fault::SectorUnreadable`]).
    pub fn lose_power(
        &self,
        choices: &mut Choices,
        strikes: &mut dyn FnMut(Fault, &mut Choices) -> bool,
    ) {
        self.kill_process();
        let mut state = lock(&self.state);
        let mut lost: Vec<(Shared, Vec<usize>)> = Vec::new();
        for file in state.files() {
            let unreadable = &mut |choices: &mut Choices| strikes(Fault::SectorUnreadable, choices);
            let sectors = lock(&file).lose_power(choices, unreadable);
            lost.push((file, sectors));
        }
        let mut names = state.durable_names.clone();
        for change in std::mem::take(&mut state.pending) {
            if !strikes(Fault::NameLost, choices) {
                apply_name_change(&mut names, &change);
                continue;
            }
            if !matches!(change, NameChange::Remove { .. }) {
                state.injected.push(Fault::NameLost);
            }
        }
        // A file that regains its name has lost the same data.
        for file in names.values() {
            lock(file).lose_power(choices, &mut |_| false);
        }
        for (name, file) in &names {
            let lost = lost.iter().find(|(known, _)| Arc::ptr_eq(known, file));
            let Some((_, sectors)) = lost else { continue };
            let Some(first) = sectors.first() else { continue };
            let fault = Fault::SectorUnreadable;
            let (offset, bytes) = (first * SECTOR_BYTES, sectors.len() * SECTOR_BYTES);
            let (offset, bytes) = (offset as u64, bytes as u64);
            let place = CorruptedRange { fault, file: name.clone(), offset, bytes };
            state.record_corruption(fault, [place]);
        }
        state.durable_names = names.clone();
        state.names = names;
    }

    /// Writes some of the unsynced data to the disk, as an operating system may at any time.
    pub fn write_back(&self, choices: &mut Choices) {
        for file in lock(&self.state).files() {
            lock(&file).write_back(choices);
        }
    }

    /// Misdirects the `number`-th write of the storage engine from now, counted from 1. Its place
    /// keeps the old data. The new data lands at this many millionths of the file, or nowhere.
    pub fn misdirect_write(&self, number: u64, lands: Option<u64>) {
        let mut state = lock(&self.state);
        state.misdirected = Some(Misdirection { at: state.counts.writes + number, lands });
    }

    pub(crate) fn take_corrupted(&self) -> Vec<CorruptedRange> {
        std::mem::take(&mut lock(&self.state).corrupted)
    }

    /// Flips a bit of a file at rest. Has no effect beyond the end of the file.
    ///
    /// # Errors
    /// If the file does not exist.
    pub fn flip(&self, name: &str, offset: u64, bit: u8) -> io::Result<()> {
        self.with_contents(name, |contents| contents.flip(offset as usize, bit))
    }

    /// Makes a sector of a file unreadable. Has no effect beyond the end of the file.
    ///
    /// # Errors
    /// If the file does not exist.
    pub fn spoil(&self, name: &str, offset: u64) -> io::Result<()> {
        self.with_contents(name, |contents| contents.spoil(offset as usize))
    }

    /// Replaces bytes of a file at rest. Has no effect beyond the end of the file.
    ///
    /// # Errors
    /// If the file does not exist.
    pub fn overwrite(&self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.with_contents(name, |contents| contents.overwrite(offset as usize, bytes))
    }

    /// Searches the file for a sector that is not all zeros, starting at this many millionths of
    /// it. Returns the sector's offset, or `None` if the whole file is zeros.
    ///
    /// # Errors
    /// If the file does not exist.
    pub fn used_place(&self, name: &str, part: u64) -> io::Result<Option<u64>> {
        self.with_contents(name, |contents| {
            let sectors = (contents.length() / SECTOR_BYTES) as u64;
            let from = sectors * part / 1_000_000;
            contents.used_sector(from as usize).map(|sector| (sector * SECTOR_BYTES) as u64)
        })
    }

    /// Reads bytes of a file, even if their sectors are unreadable.
    pub(crate) fn content(&self, name: &str, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
        let held =
            self.with_contents(name, |contents| contents.held(offset as usize, bytes as usize))?;
        held.ok_or_else(|| read_error(SectorError::End))
    }

    fn with_contents<T>(&self, name: &str, act: impl FnOnce(&mut Contents) -> T) -> io::Result<T> {
        let state = lock(&self.state);
        let file = state.names.get(name).ok_or_else(|| missing(name))?;
        Ok(act(&mut lock(file)))
    }

    /// A second disk with every sector, length and name as it last became durable: the worst case
    /// of a power failure now.
    #[must_use]
    pub fn durable_copy(&self) -> SimDisk {
        let state = lock(&self.state);
        let copy = |(name, file): (&String, &Shared)| {
            (name.clone(), Arc::new(Mutex::new(lock(file).durable_copy())))
        };
        let names: BTreeMap<String, Shared> = state.durable_names.iter().map(copy).collect();
        let (durable_names, directory_image) = (names.clone(), state.directory_image.clone());
        let state = State { durable_names, names, directory_image, ..State::default() };
        SimDisk { state: Arc::new(Mutex::new(state)) }
    }

    /// The files' names and lengths in bytes, sorted by name.
    #[must_use]
    pub fn listing(&self) -> Vec<(String, u64)> {
        let state = lock(&self.state);
        let length = |file: &Shared| lock(file).length() as u64;
        state.names.iter().map(|(name, file)| (name.clone(), length(file))).collect()
    }
}

impl DiskHandle {
    /// Opens a file. Creates it if it does not exist.
    ///
    /// # Errors
    /// If the process has ended.
    pub fn open_or_create(&self, name: &str) -> io::Result<SimFile> {
        match self.open(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.create(name),
            result => result,
        }
    }

    pub(crate) fn directory_image(&self) -> Option<DirectoryImage> {
        lock(&self.state).directory_image.clone()
    }

    /// Stores the image from which the next process starts. Does nothing if this one has ended.
    pub(crate) fn keep_directory_image(&self, image: DirectoryImage) {
        let mut state = lock(&self.state);
        if state.check_alive(self.boot).is_ok() {
            state.directory_image = Some(image);
        }
    }

    fn file(&self, contents: Shared, name: &str) -> SimFile {
        SimFile {
            state: Arc::clone(&self.state),
            boot: self.boot,
            contents,
            name: name.into(),
            observes: self.observes,
        }
    }
}

impl Disk for DiskHandle {
    type File = SimFile;

    fn create(&self, name: &str) -> io::Result<SimFile> {
        let mut state = lock(&self.state);
        state.reach_moment(Moment::Resized);
        state.begin_whole(self.boot)?;
        if state.names.contains_key(name) {
            let text = format!("there is a file {name} already");
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, text));
        }
        let file = Shared::default();
        state.change_names(NameChange::Put { name: name.to_owned(), file: Arc::clone(&file) });
        Ok(self.file(file, name))
    }

    fn open(&self, name: &str) -> io::Result<SimFile> {
        let state = lock(&self.state);
        state.check_alive(self.boot)?;
        let contents = state.names.get(name).ok_or_else(|| missing(name))?;
        Ok(self.file(Arc::clone(contents), name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.reach_moment(Moment::Renamed);
        state.begin_whole(self.boot)?;
        if !state.names.contains_key(from) {
            return Err(missing(from));
        }
        state.change_names(NameChange::Rename { from: from.to_owned(), to: to.to_owned() });
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.reach_moment(Moment::Resized);
        state.begin_whole(self.boot)?;
        if !state.names.contains_key(name) {
            return Err(missing(name));
        }
        state.change_names(NameChange::Remove { name: name.to_owned() });
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let state = lock(&self.state);
        state.check_alive(self.boot)?;
        Ok(state.names.keys().cloned().collect())
    }

    fn sync_directory(&self) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.begin_sync(self.boot, Moment::FolderSynced)?;
        state.durable_names = state.names.clone();
        state.pending.clear();
        Ok(())
    }
}

impl DiskHandle {
    /// Runs work whose disk errors do not count as a [failure](SimDisk::failure).
    pub(crate) fn forgiving(&self, work: impl FnOnce()) {
        let failed = lock(&self.state).failed;
        work();
        lock(&self.state).failed = failed;
    }
}

/// Whether a file is a segment of the log, in use or spare.
pub(crate) fn is_of_log(name: &str) -> bool {
    name.starts_with("segment-") || name.starts_with("spare-")
}

/// Whether a file is a copy of the member's own state.
pub(crate) fn is_of_own_state(name: &str) -> bool {
    jangada::identity::OWN_STATE_FILES.contains(&name)
}

pub(crate) fn is_of_engine(name: &str) -> bool {
    !is_of_log(name) && !is_of_own_state(name)
}

impl State {
    fn begin_read(&mut self, boot: u64) -> io::Result<()> {
        self.check_alive(boot)?;
        self.counts.reads += 1;
        if self.read_fails_at.take_if(|at| *at <= self.counts.reads).is_some() {
            self.record_failure(Fault::ReadFailed);
            return Err(io::Error::other("the disk failed to read"));
        }
        Ok(())
    }

    fn begin_sync(&mut self, boot: u64, moment: Moment) -> io::Result<()> {
        self.reach_moment(moment);
        self.begin_whole(boot)?;
        self.counts.syncs += 1;
        if self.sync_fails_at.take_if(|at| *at <= self.counts.syncs).is_some() {
            self.record_failure(Fault::SyncFailed);
            return Err(io::Error::other("the disk failed to make its contents durable"));
        }
        Ok(())
    }
}

impl SimFile {
    /// Writes the part of `bytes` that a planned crash, a planned failure and the free space allow.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = lock(&self.state);
        let fate = state.begin(self.boot)?;
        let offset = offset as usize;
        let mut done = bytes.len();
        let mut result = Ok(());
        if let OperationOutcome::DiesAt(part) = fate {
            done = (bytes.len() as u64 * part / 1_000_000) as usize;
            let over = (offset + done) % SECTOR_BYTES;
            done = done.saturating_sub(over);
            result = Err(dead());
        }
        let fits = state.room_for(offset, &self.contents);
        if fits < done {
            done = fits;
            result =
                result.and(Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is full")));
        }
        state.counts.writes += 1;
        let writes = state.counts.writes;
        let fails = state.write_fails_at.take_if(|(at, _)| *at <= writes);
        if let (Some((_, fault)), true) = (fails, result.is_ok()) {
            match fault {
                // Lack of space is no disk failure: the caller may retry.
                Fault::WriteShort => state.injected.push(fault),
                _ => state.record_failure(fault),
            }
            // The page cache accepts whole pages, so a partial write ends at a sector boundary.
            done =
                (mix(state.counts.bytes ^ state.counts.writes << 24) % (done as u64 + 1)) as usize;
            done = done.saturating_sub((offset + done) % SECTOR_BYTES);
            result = Err(match fault {
                Fault::WriteShort => io::Error::new(io::ErrorKind::StorageFull, "no space is left"),
                _ => io::Error::other("the disk failed to write"),
            });
        }
        state.counts.bytes += done as u64;
        let bytes = &bytes[..done];
        if let Some(lands) = state.take_misdirection(&self.name).filter(|_| result.is_ok()) {
            return state.misdirect(self, offset, bytes, lands);
        }
        lock(&self.contents).write(offset, bytes).map_err(read_error)?;
        result
    }

    /// Changes the length. New bytes are zero.
    ///
    /// # Errors
    /// If the process has ended or the disk is full.
    pub fn set_length(&self, length: u64) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.reach_moment(Moment::Resized);
        state.begin_whole(self.boot)?;
        let present = lock(&self.contents).length();
        if state.room_for(present, &self.contents) < (length as usize).saturating_sub(present) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is full"));
        }
        lock(&self.contents).set_length(length as usize);
        Ok(())
    }
}

impl State {
    /// Whether to misdirect the current write, and where to.
    fn take_misdirection(&mut self, name: &str) -> Option<Option<u64>> {
        let writes = self.counts.writes;
        if is_of_log(name) {
            return None;
        }
        self.misdirected.take_if(|wanted| wanted.at <= writes).map(|wanted| wanted.lands)
    }

    /// Writes to another place of the file, or nowhere. The file still gets its new length.
    fn misdirect(
        &mut self,
        file: &SimFile,
        offset: usize,
        bytes: &[u8],
        lands: Option<u64>,
    ) -> io::Result<()> {
        let mut contents = lock(&file.contents);
        let length = contents.length();
        contents.set_length(length.max(offset + bytes.len()));
        let mut places = vec![offset];
        if let Some(part) = lands {
            // Aligned to the size of the write, because a disk misdirects whole commands.
            let room = (contents.length() - bytes.len()) as u64;
            let block = (bytes.len().next_power_of_two().max(SECTOR_BYTES)) as u64;
            let place = (room * part / 1_000_000 / block * block) as usize;
            contents.write(place, bytes).map_err(read_error)?;
            places.push(place);
        }
        drop(contents);
        let fault = Fault::WriteMisdirected;
        let corrupted = places.into_iter().map(|place| CorruptedRange {
            fault,
            file: file.name.to_string(),
            offset: place as u64,
            bytes: bytes.len() as u64,
        });
        self.record_corruption(fault, corrupted);
        Ok(())
    }

    /// How many bytes can be written to a file at `offset` before the disk is full.
    fn room_for(&self, offset: usize, file: &Shared) -> usize {
        let Some(capacity) = self.capacity else {
            return usize::MAX;
        };
        let length = lock(file).length();
        let free = capacity.saturating_sub(self.used_bytes()) as usize;
        (length + free).saturating_sub(offset)
    }
}

impl File for SimFile {
    fn length(&self) -> io::Result<u64> {
        lock(&self.state).check_alive(self.boot)?;
        Ok(lock(&self.contents).length() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        if !self.observes {
            lock(&self.state).begin_read(self.boot)?;
        }
        lock(&self.contents).read(offset as usize, buffer).map_err(read_error)
    }

    fn write_at(&self, offset: u64, slices: &[&[u8]]) -> io::Result<()> {
        if let [bytes] = slices {
            return self.write(offset, bytes);
        }
        self.write(offset, &slices.concat())
    }

    /// A file system changes whole extents, in no certain order. A write of zeros has all those
    /// outcomes: until the sync, each sector may keep its old contents and the file its old length.
    fn allocate(&self, bytes: u64) -> io::Result<bool> {
        self.write(0, &vec![0; bytes as usize]).map(|()| true)
    }

    fn sync(&self) -> io::Result<()> {
        let moment = if is_of_log(&self.name) { Moment::LogSynced } else { Moment::EngineSynced };
        lock(&self.state).begin_sync(self.boot, moment)?;
        lock(&self.contents).sync();
        Ok(())
    }
}

#[cfg(test)]
mod tests;
