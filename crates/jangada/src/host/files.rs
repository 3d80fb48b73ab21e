//! Stores the saved states of all hosted members in one directory.
//!
//! A directory for each member would cost a lock and a file descriptor, which is too much for a
//! thousand members. So the members share a directory, and each member sees the files whose names
//! begin with its [`member_name`] as its own disk. For example, the member of generation 12 in the
//! group `ab` sees the file `00000000000000ab-12-state` as `state`.
//!
//! The file names are cached in memory, because each member lists its files several times when it
//! opens, and listing the whole directory that often would take quadratic time.
//!
//! A member keeps its saved state open in case it must send it to a peer, but rarely reads it. So
//! an open file normally holds no descriptor, and opens one for each access. A file holds a
//! descriptor only while it is written under a temporary name, or after it was removed or replaced
//! while in use.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use jangada_wal::{Disk, File};

use crate::member::{GroupId, Place, generation_of};

/// The name of a member's directory, and the beginning of the names of its files: the group in 16
/// hexadecimal digits, a hyphen, and the generation.
#[must_use]
pub fn member_name(place: Place) -> String {
    format!("{}-{}", place.group, generation_of(place.member))
}

/// The group and the generation in a [`member_name`]; `None` for any other text.
#[must_use]
pub fn parse_member_name(name: &str) -> Option<(GroupId, u32)> {
    let (group, generation) = name.split_once('-')?;
    let group: GroupId = group.parse().ok()?;
    let generation: u32 = generation.parse().ok()?;
    (name == format!("{group}-{generation}")).then_some((group, generation))
}

/// Returns the group and the generation of the member that owns the file with this name.
fn owner_of(name: &str) -> Option<(GroupId, u32)> {
    let (end, _) = name.match_indices('-').nth(1)?;
    parse_member_name(&name[..end])
}

/// Maps the full name of each file to the file's state, which exists only while the file is open.
type Names<F> = Mutex<BTreeMap<String, Weak<Mutex<FileState<F>>>>>;

/// The directory that all hosted members share.
pub(super) struct Files<D: Disk> {
    /// A disk need not be `Sync`, so each job works on a clone.
    disk: Mutex<D>,
    names: Arc<Names<D::File>>,
}

/// Locks a mutex, and ignores poisoning. A panic under one of these locks fails only its own
/// member, and leaves the entries of the other members intact.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<D: Disk + Clone> Files<D> {
    pub(super) fn new(disk: D) -> io::Result<Files<D>> {
        let names = disk.list()?.into_iter().filter(|name| owner_of(name).is_some());
        let names = Arc::new(Mutex::new(names.map(|name| (name, Weak::new())).collect()));
        Ok(Files { disk: Mutex::new(disk), names })
    }

    /// Returns the group and the generation of each file's owner.
    pub(super) fn owners(&self) -> Vec<(GroupId, u32)> {
        lock(&self.names).keys().filter_map(|name| owner_of(name)).collect()
    }

    /// Returns the view of the directory that the member at `place` has.
    pub(super) fn of(&self, place: Place) -> MemberDisk<D> {
        let disk = lock(&self.disk).clone();
        let names = self.names.clone();
        MemberDisk { disk, names, prefix: format!("{}-", member_name(place)) }
    }
}

/// One member's view of the directory. Only one job at a time creates, renames or removes its
/// files.
pub(super) struct MemberDisk<D: Disk> {
    disk: D,
    names: Arc<Names<D::File>>,
    prefix: String,
}

/// A file of a member, which opens its descriptor when it needs one.
pub(super) struct MemberFile<D: Disk> {
    disk: D,
    state: Arc<Mutex<FileState<D::File>>>,
}

/// The state that all open instances of one file share.
struct FileState<F> {
    /// The file's current name, including the member's prefix.
    name: String,
    /// Set while the file is new and not yet renamed, and after it was removed or replaced.
    descriptor: Option<F>,
    /// The cached length. The event thread asks for the length when it drops a saved state, and
    /// should not have to open the file for that.
    length: Option<u64>,
}

impl<D: Disk + Clone> MemberDisk<D> {
    /// Durably removes all of the member's files.
    pub(super) fn remove_all(&self) -> io::Result<()> {
        let names = self.list()?;
        for name in &names {
            self.remove(name)?;
        }
        if names.is_empty() { Ok(()) } else { self.sync_directory() }
    }

    fn full_name(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Returns the state of the file with this full name, if the file is open.
    fn in_use(&self, name: &str) -> Option<Arc<Mutex<FileState<D::File>>>> {
        lock(&self.names).get(name).and_then(Weak::upgrade)
    }

    /// Records a file as open under its full name, and returns the file.
    fn register(&self, name: String, descriptor: Option<D::File>) -> MemberFile<D> {
        let state = FileState { name: name.clone(), descriptor, length: None };
        let state = Arc::new(Mutex::new(state));
        lock(&self.names).insert(name, Arc::downgrade(&state));
        MemberFile { disk: self.disk.clone(), state }
    }

    /// Gives an open file a descriptor before the file is removed or replaced. Its readers could
    /// not open it by name afterwards.
    fn pin(&self, name: &str) -> io::Result<()> {
        if let Some(state) = self.in_use(name) {
            let mut state = lock(&state);
            if state.descriptor.is_none() {
                state.descriptor = Some(self.disk.open(name)?);
            }
        }
        Ok(())
    }
}

impl<D: Disk + Clone> Disk for MemberDisk<D> {
    type File = MemberFile<D>;

    fn create(&self, name: &str) -> io::Result<MemberFile<D>> {
        let name = self.full_name(name);
        let descriptor = self.disk.create(&name)?;
        Ok(self.register(name, Some(descriptor)))
    }

    fn open(&self, name: &str) -> io::Result<MemberFile<D>> {
        let name = self.full_name(name);
        if let Some(state) = self.in_use(&name) {
            return Ok(MemberFile { disk: self.disk.clone(), state });
        }
        let length = self.disk.open(&name)?.length()?;
        let file = self.register(name, None);
        lock(&file.state).length = Some(length);
        Ok(file)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let from = self.full_name(from);
        let to = self.full_name(to);
        self.pin(&to)?;
        let moved = self.in_use(&from);
        // A reader must not open the file between the renaming and the update of its name.
        let mut state = moved.as_deref().map(lock);
        self.disk.rename(&from, &to)?;
        if let Some(state) = &mut state {
            state.name.clone_from(&to);
            if let Some(descriptor) = state.descriptor.take() {
                state.length = descriptor.length().ok();
            }
        }
        let mut names = lock(&self.names);
        let entry = names.remove(&from).unwrap_or_default();
        names.insert(to, entry);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let name = self.full_name(name);
        self.pin(&name)?;
        self.disk.remove(&name)?;
        lock(&self.names).remove(&name);
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let names = lock(&self.names);
        let from_prefix = names.range(self.prefix.clone()..).map(|(name, _)| name);
        let own = from_prefix.map_while(|name| name.strip_prefix(&self.prefix));
        Ok(own.map(str::to_owned).collect())
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.disk.sync_directory()
    }
}

impl<D: Disk> MemberFile<D> {
    /// Runs `act` with the file's descriptor, or with a temporary one if the file holds none.
    fn with<T>(&self, act: impl FnOnce(&D::File) -> io::Result<T>) -> io::Result<T> {
        let state = lock(&self.state);
        match &state.descriptor {
            Some(descriptor) => act(descriptor),
            None => act(&self.disk.open(&state.name)?),
        }
    }
}

impl<D: Disk> File for MemberFile<D> {
    fn length(&self) -> io::Result<u64> {
        let known = lock(&self.state).length;
        known.map_or_else(|| self.with(File::length), Ok)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.with(|file| file.read_at(offset, buffer))
    }

    fn write_at(&self, offset: u64, slices: &[&[u8]]) -> io::Result<()> {
        lock(&self.state).length = None;
        self.with(|file| file.write_at(offset, slices))
    }

    fn sync(&self) -> io::Result<()> {
        self.with(File::sync)
    }
}

#[cfg(test)]
mod tests {
    use jangada_raft::NodeId;
    use jangada_wal::MemoryDisk;

    use super::*;
    use crate::member::member_id;

    fn place(generation: u32) -> Place {
        Place { group: GroupId(0xab), member: member_id(generation, NodeId(7)) }
    }

    fn publish(disk: &MemberDisk<MemoryDisk>, name: &str, byte: u8) -> MemberFile<MemoryDisk> {
        let file = disk.create("new").unwrap();
        file.write_at(0, &[&[byte]]).unwrap();
        disk.rename("new", name).unwrap();
        file
    }

    fn byte_of(file: &MemberFile<MemoryDisk>) -> u8 {
        let mut buffer = [0];
        file.read_at(0, &mut buffer).unwrap();
        buffer[0]
    }

    #[test]
    fn each_member_sees_only_its_own_files_also_after_a_restart() {
        let disk = MemoryDisk::new();
        disk.create("owner-1-2").unwrap();
        let files = Files::new(disk.clone()).unwrap();
        publish(&files.of(place(1)), "state-a", 1);
        publish(&files.of(place(12)), "state-b", 2);
        let files = Files::new(disk.clone()).unwrap();
        assert_eq!(files.owners(), [(GroupId(0xab), 1), (GroupId(0xab), 12)]);
        assert_eq!(files.of(place(1)).list().unwrap(), ["state-a"]);
        files.of(place(1)).remove_all().unwrap();
        assert_eq!(disk.list().unwrap(), ["00000000000000ab-12-state-b", "owner-1-2"]);
    }

    #[test]
    fn a_published_file_holds_no_descriptor_but_stays_readable_once_removed_or_replaced() {
        let disk = Files::new(MemoryDisk::new()).unwrap().of(place(1));
        let first = publish(&disk, "state", 1);
        assert!(lock(&first.state).descriptor.is_none());
        let second = publish(&disk, "state", 2);
        disk.remove("state").unwrap();
        assert_eq!((byte_of(&first), byte_of(&second)), (1, 2));
    }

    #[test]
    fn only_a_member_name_is_parsed() {
        assert_eq!(parse_member_name(&member_name(place(3))), Some((GroupId(0xab), 3)));
        for name in ["00000000000000ab", "00000000000000ab-03", "00000000000000ab-3-state"] {
            assert_eq!(parse_member_name(name), None);
        }
    }
}
