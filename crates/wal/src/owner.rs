//! Reads the identity of a log without opening it, and removes an unused log.

use jangada_raft::{Configuration, HardState, Index, LogId};

use crate::disk::Disk;
use crate::error::OpenError;
use crate::last_applied::LastApplied;
use crate::layout::segment_name;
use crate::options::Identity;
use crate::recover::{Progress, segment_numbers, survey};
use crate::verify::segment_header;
use crate::window::Window;

/// The identity of the log in the directory, which every valid segment contains. `None` if there is
/// no log, or no valid segment header.
///
/// # Errors
/// If the directory belongs to another program, or the disk fails.
pub fn owner<D: Disk>(disk: &D) -> Result<Option<Identity>, OpenError> {
    for number in segment_numbers(&disk.list()?)? {
        let file = disk.open(&segment_name(number))?;
        let mut window = Window::new(&file)?;
        if let Ok(header) = segment_header(&mut window)
            && header.number() == number
        {
            return Ok(Some(header.identity));
        }
    }
    Ok(None)
}

/// The configuration in force at the state machine's last entry, or at the log's end if that is
/// earlier. Unlike opening the log, this never resets it to a state machine that is ahead.
///
/// # Errors
/// If the log could not be opened with this state machine.
pub fn configuration_at<D: Disk>(
    disk: &D,
    last_applied: &LastApplied,
) -> Result<Configuration, OpenError> {
    let found = survey(disk, Progress::LastApplied(last_applied))?;
    Ok(found.groups.root.entries.configuration_at(last_applied.applied.index).clone())
}

/// Whether the log was created and never used: it has no entry, no term, no vote and no other
/// group. Its member has made no promise to the cluster. A corrupt log counts as used.
///
/// # Errors
/// If the directory belongs to another program, or the disk fails.
pub fn is_unused<D: Disk>(disk: &D) -> Result<bool, OpenError> {
    let Some(newest) = segment_numbers(&disk.list()?)?.pop_last() else { return Ok(false) };
    let file = disk.open(&segment_name(newest))?;
    // Its header sums up all earlier segments, so no long log is read.
    let begins_unused = segment_header(&mut Window::new(&file)?)
        .map(|header| header.root())
        .is_ok_and(|root| root.after == LogId::default() && !has_promised(root.hard_state));
    if !begins_unused {
        return Ok(false);
    }
    let Ok(found) = survey(disk, Progress::Index(Index(0))) else { return Ok(false) };
    let (state, member) = (&found.groups.root.entries, &found.groups.root.member);
    let report = &found.report;
    let is_empty = state.base == LogId::default() && state.last == Index(0);
    let is_sound = !member.recovering && report.lost.is_none() && report.purged.is_none();
    Ok(is_empty && is_sound && !has_promised(member.hard_state) && !found.groups.is_shared())
}

fn has_promised(hard_state: HardState) -> bool {
    hard_state != HardState::default()
}

/// Removes a log that [`is_unused`], so that another one can be created. A crash in between leaves
/// an unused log.
///
/// # Errors
/// If the disk fails.
///
/// # Panics
/// If the log has been used.
pub fn remove_unused<D: Disk>(disk: &D) -> Result<(), OpenError> {
    assert!(is_unused(disk)?, "a log that binds its member is never removed");
    crate::newest::forget(disk)?;
    for number in segment_numbers(&disk.list()?)?.into_iter().rev() {
        disk.remove(&segment_name(number))?;
        disk.sync_directory()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use jangada_raft::{Configuration, HardState, Term};

    use super::*;
    use crate::{Batch, MemoryDisk, Options, Wal};

    #[test]
    fn owner_returns_the_identity_of_the_log() {
        let disk = MemoryDisk::new();
        assert_eq!(owner(&disk).expect("an empty directory can be read"), None);
        let identity = Identity { cluster: 7, member: 8, incarnation: 9, group: 0 };
        let created =
            Wal::create(disk.clone(), Options::default(), identity, Configuration::default());
        drop(created.expect("a log can be made"));
        assert_eq!(owner(&disk).expect("it can be read"), Some(identity));
    }

    #[test]
    fn a_log_is_unused_until_it_holds_a_term() {
        let disk = MemoryDisk::new();
        assert!(!is_unused(&disk).expect("it can be read"), "there is none");
        let identity = Identity { cluster: 7, member: 8, incarnation: 9, group: 0 };
        let create = || {
            let (options, first) = (Options::default(), Configuration::default());
            Wal::create(disk.clone(), options, identity, first).expect("a log can be made").0
        };
        drop(create());
        let opened =
            Wal::open(disk.clone(), Options::default(), Index(0)).expect("the log is valid");
        drop(opened);
        assert!(is_unused(&disk).expect("it can be read"), "opening it promises nothing");
        remove_unused(&disk).expect("the disk works");
        assert_eq!(owner(&disk).expect("it can be read"), None);
        let hard_state = HardState { term: Term(1), vote: None };
        let batch = Batch { hard_state, metadata: None, after: Index(0), entries: &[] };
        create().append(&batch).expect("the disk works");
        assert!(!is_unused(&disk).expect("it can be read"));
    }
}
