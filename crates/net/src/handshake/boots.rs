//! Tells a restart of a peer from a second copy of its data directory.
//!
//! Each handshake carries the number of starts on the data directory. Another process with the same
//! or a lower count is a fork: a clone or an older image.
//!
//! ```text
//!   starts       5 -> 6 -> 7        a peer has met 7
//!   older image  5 -> 6'            6' <= 7 and another process: rejected
//!   clone of 6   6 -> 7'            7' <= 7 and another process: rejected
//! ```
//!
//! The clone of a directory *in use* looks like a restart, until the original process dials again:
//!
//! ```text
//!   clone of 7   7 -> 8'            looks like a restart; its connections replace those of 7
//!   7 dials again                   both run: 8' is the clone, and is rejected from now on
//! ```
//!
//! The history is kept only in memory, so a fork can go undetected.

use std::collections::VecDeque;
use std::net::SocketAddr;

const CLONES_MAX: usize = 8;

/// One start of a member, as reported in its handshakes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Boot {
    /// The number of starts on the data directory; 0 if unknown.
    pub count: u32,
    /// The boot ID of the process.
    pub boot_id: u64,
}

/// The known starts of one peer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BootHistory {
    incarnation: u64,
    current: Option<Seen>,
    /// The previous start, if it was still connected when the newest arrived.
    former: Option<Seen>,
    clones: VecDeque<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Seen {
    boot: Boot,
    address: SocketAddr,
}

impl BootHistory {
    /// If this start is a fork, the address of the original process.
    #[must_use]
    pub fn fork_of(&self, incarnation: u64, boot: Boot) -> Option<SocketAddr> {
        let current = self.current.filter(|_| self.incarnation == incarnation)?;
        let seen = [Some(current), self.former].into_iter().flatten();
        let is_known = seen.into_iter().any(|seen| seen.boot.boot_id == boot.boot_id);
        let is_counted = 0 < boot.count && boot.count <= current.boot.count;
        let is_fork = self.clones.contains(&boot.boot_id) || (is_counted && !is_known);
        is_fork.then_some(current.address)
    }

    /// Records an accepted dialer. `is_connected` says whether the newest known process was still
    /// connected.
    ///
    /// Returns the boot ID of a revealed clone, whose connections must be closed.
    pub fn dialled(
        &mut self,
        incarnation: u64,
        boot: Boot,
        address: SocketAddr,
        is_connected: bool,
    ) -> Option<u64> {
        let seen = Seen { boot, address };
        if self.incarnation != incarnation {
            *self = BootHistory { incarnation, ..BootHistory::default() };
        }
        let current = self.current.replace(seen)?;
        if current.boot.boot_id == boot.boot_id {
            return None;
        }
        if self.former.is_none_or(|former| former.boot.boot_id != boot.boot_id) {
            self.former = Some(current).filter(|_| is_connected);
            return None;
        }
        self.former = None;
        if self.clones.len() == CLONES_MAX {
            self.clones.pop_front();
        }
        self.clones.push_back(current.boot.boot_id);
        Some(current.boot.boot_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTORY: u64 = 7;

    fn boot(count: u32, boot_id: u64) -> Boot {
        Boot { count, boot_id }
    }

    fn address(boot_id: u64) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, u8::try_from(boot_id).expect("a small number")], 2380))
    }

    fn dials(history: &mut BootHistory, boot: Boot, is_connected: bool) -> Result<(), SocketAddr> {
        if let Some(other) = history.fork_of(DIRECTORY, boot) {
            return Err(other);
        }
        history.dialled(DIRECTORY, boot, address(boot.boot_id), is_connected);
        Ok(())
    }

    #[test]
    fn restarts_are_welcome() {
        let mut history = BootHistory::default();
        let boots = [(1, 1, false), (2, 2, false), (3, 3, true), (9, 4, false), (0, 5, true)];
        for (count, boot_id, is_connected) in boots {
            assert_eq!(dials(&mut history, boot(count, boot_id), is_connected), Ok(()));
            assert_eq!(
                dials(&mut history, boot(count, boot_id), true),
                Ok(()),
                "another connection"
            );
        }
        assert_eq!(dials(&mut history, boot(10, 6), false), Ok(()));
    }

    #[test]
    fn an_older_image_is_a_fork() {
        let mut history = BootHistory::default();
        assert_eq!(dials(&mut history, boot(6, 1), false), Ok(()));
        assert_eq!(dials(&mut history, boot(7, 2), false), Ok(()));
        for count in [6, 7] {
            assert_eq!(dials(&mut history, boot(count, 3), false), Err(address(2)));
        }
        assert_eq!(dials(&mut history, boot(8, 4), false), Ok(()), "the directory itself goes on");
        assert_eq!(history.fork_of(DIRECTORY + 1, boot(1, 5)), None, "a new data directory");
    }

    #[test]
    fn the_clone_of_a_running_member_is_refused_once_both_have_dialled() {
        let mut history = BootHistory::default();
        assert_eq!(dials(&mut history, boot(7, 1), false), Ok(()));
        assert_eq!(dials(&mut history, boot(8, 2), true), Ok(()), "it looks like a restart");
        assert_eq!(history.dialled(DIRECTORY, boot(7, 1), address(1), true), Some(2));
        assert_eq!(dials(&mut history, boot(8, 2), true), Err(address(1)));
        assert_eq!(dials(&mut history, boot(8, 3), true), Ok(()), "the original restarts");
    }

    #[test]
    fn a_process_that_was_gone_before_its_successor_came_is_a_fork_when_it_returns() {
        let mut history = BootHistory::default();
        assert_eq!(dials(&mut history, boot(7, 1), false), Ok(()));
        assert_eq!(dials(&mut history, boot(8, 2), false), Ok(()));
        assert_eq!(dials(&mut history, boot(7, 1), true), Err(address(2)));
    }

    #[test]
    fn clones_that_are_remembered_are_bounded() {
        let mut history = BootHistory::default();
        assert_eq!(dials(&mut history, boot(0, 1), false), Ok(()));
        for clone in 2..100 {
            history.dialled(DIRECTORY, boot(0, clone), address(clone), true);
            assert_eq!(history.dialled(DIRECTORY, boot(0, 1), address(1), true), Some(clone));
        }
        assert_eq!(history.clones.len(), CLONES_MAX);
    }
}
