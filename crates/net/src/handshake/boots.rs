//! Tells a restart of a peer from a second copy of its data directory.
//!
//! Each handshake carries the member's boot count, which rises with each start. Another process
//! with the same or a lower count runs on a copy, and is rejected until it has begun to recover and
//! shows a higher count:
//!
//! ```text
//!   starts       5 -> 6 -> 7        a peer has met 7
//!   older image  5 -> 6'            6' <= 7 and another process: rejected
//!                     6' -> 8'      it recovers, and is accepted
//! ```
//!
//! A clone looks the same, but the original still runs. An open connection does not prove that,
//! because a machine that is reset closes none. So the peer closes one of the original's
//! connections, and lets the copy wait until the original has dialled again or is gone:
//!
//! ```text
//!   clone of 6   6 -> 7' -> 8'      rejected while 7 is connected
//!   7 dials again                   both run: the newer process is the clone, and must stop
//! ```
//!
//! The clone of a directory *in use* looks like a restart, until the original process dials again:
//!
//! ```text
//!   clone of 7   7 -> 8'            looks like a restart; its connections replace those of 7
//!   7 dials again                   both run: 8' is the clone, and must stop
//! ```
//!
//! `docs/adr/005-cloned-and-rolled-back-members.md` lists the copies that go unnoticed.

use std::collections::VecDeque;
use std::net::SocketAddr;

/// The most remembered clones of one member, which bounds the memory per peer. Beyond it, the
/// oldest is forgotten and has to be detected again.
const CLONES_MAX: usize = 8;

/// One start of a member, as reported in its handshakes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Boot {
    /// The boot count of the data directory; 0 if unknown.
    pub count: u32,
    /// The boot ID of the process.
    pub boot_id: u64,
}

/// Why a process does not continue the known history of its member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fork {
    /// Its data directory lacks a start that has this boot count.
    OlderImage(u32),
    /// It runs at the same time as the original, which has this address.
    Clone(SocketAddr),
}

/// The known starts of one peer.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BootHistory {
    /// The incarnation to which the starts belong.
    incarnation: u64,
    /// The newest accepted start.
    current: Option<Boot>,
    /// The boot ID of the previous start, if it was still connected when the newest arrived.
    former: Option<u64>,
    /// The boot ID of a copy that dialled while the newest start was connected.
    rival: Option<u64>,
    /// The boot ID of each clone, and the address of its original.
    clones: VecDeque<(u64, SocketAddr)>,
}

impl BootHistory {
    /// The history of a peer whose newest start was met before this member's own restart.
    #[must_use]
    pub fn remembered(incarnation: u64, boot: Boot) -> BootHistory {
        BootHistory { incarnation, current: Some(boot), ..BootHistory::default() }
    }

    /// The newest start that was accepted.
    #[must_use]
    pub fn current(&self) -> Option<Boot> {
        self.current
    }

    /// Why this start must be rejected, if it must. `is_connected` says whether the newest known
    /// process is still connected.
    #[must_use]
    pub fn fork_of(&self, incarnation: u64, boot: Boot, is_connected: bool) -> Option<Fork> {
        let current = self.current.filter(|_| self.incarnation == incarnation)?;
        if let Some((_, original)) = self.clones.iter().find(|(clone, _)| *clone == boot.boot_id) {
            return Some(Fork::Clone(*original));
        }
        let is_known = [Some(current.boot_id), self.former].contains(&Some(boot.boot_id));
        let is_behind = boot.count > 0 && boot.count <= current.count;
        let waits = is_connected && self.rival == Some(boot.boot_id);
        (!is_known && (is_behind || waits)).then_some(Fork::OlderImage(current.count))
    }

    /// Records that a [`Fork::OlderImage`] dialled while the newest known process was connected.
    ///
    /// Returns whether to close a connection of that process now, to see if it dials again.
    pub fn record_rival(&mut self, boot_id: u64) -> bool {
        self.rival.replace(boot_id) != Some(boot_id)
    }

    /// Records an accepted dialer. `is_connected` says whether the newest known process was still
    /// connected.
    ///
    /// Returns the boot ID of a revealed clone that was accepted before, and whose connections must
    /// be closed.
    pub fn dialled(
        &mut self,
        incarnation: u64,
        boot: Boot,
        address: SocketAddr,
        is_connected: bool,
    ) -> Option<u64> {
        if self.incarnation != incarnation {
            *self = BootHistory { incarnation, ..BootHistory::default() };
        }
        let rival = self.rival.take();
        let before = self.current.replace(boot)?;
        if before.boot_id == boot.boot_id {
            // The hello may predate one with a raised count.
            self.current = Some(Boot { count: boot.count.max(before.count), ..boot });
            if let Some(rival) = rival {
                self.add_clone(rival, address);
            }
            return None;
        }
        if self.former != Some(boot.boot_id) {
            self.former = is_connected.then_some(before.boot_id);
            return None;
        }
        self.former = None;
        self.add_clone(before.boot_id, address);
        Some(before.boot_id)
    }

    /// Remembers a clone, and evicts the oldest one at [`CLONES_MAX`].
    fn add_clone(&mut self, boot_id: u64, original: SocketAddr) {
        if self.clones.len() == CLONES_MAX {
            self.clones.pop_front();
        }
        self.clones.push_back((boot_id, original));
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

    fn dials(history: &mut BootHistory, boot: Boot, is_connected: bool) -> Result<(), Fork> {
        if let Some(fork) = history.fork_of(DIRECTORY, boot, is_connected) {
            if is_connected && matches!(fork, Fork::OlderImage(_)) {
                history.record_rival(boot.boot_id);
            }
            return Err(fork);
        }
        history.dialled(DIRECTORY, boot, address(boot.boot_id), is_connected);
        Ok(())
    }

    #[test]
    fn restarts_are_accepted() {
        let mut history = BootHistory::default();
        // The third process arrives while connections of the second are still open, as after a
        // power failure. Some starts are missed, and one on a full disk is not counted.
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
    fn an_older_image_is_rejected_until_it_shows_a_higher_count() {
        let mut history = BootHistory::default();
        assert_eq!(dials(&mut history, boot(6, 1), false), Ok(()));
        assert_eq!(dials(&mut history, boot(7, 2), false), Ok(()));
        for count in [6, 7] {
            assert_eq!(dials(&mut history, boot(count, 3), false), Err(Fork::OlderImage(7)));
        }
        assert_eq!(dials(&mut history, boot(8, 3), false), Ok(()));
        assert_eq!(dials(&mut history, boot(7, 3), true), Ok(()), "an earlier hello is late");
        assert_eq!(history.current(), Some(boot(8, 3)));
        assert_eq!(history.fork_of(DIRECTORY + 1, boot(1, 5), false), None, "another directory");
    }

    #[test]
    fn a_remembered_start_reveals_an_older_image() {
        let mut history = BootHistory::remembered(DIRECTORY, boot(7, 1));
        assert_eq!(dials(&mut history, boot(7, 2), false), Err(Fork::OlderImage(7)));
        assert_eq!(dials(&mut history, boot(7, 1), false), Ok(()), "that process still runs");
    }

    #[test]
    fn a_copy_waits_until_the_connected_process_is_gone_or_dials_again() {
        let mut history = BootHistory::default();
        assert_eq!(dials(&mut history, boot(7, 1), false), Ok(()));
        for count in [7, 9] {
            assert_eq!(dials(&mut history, boot(count, 2), true), Err(Fork::OlderImage(7)));
        }
        assert_eq!(dials(&mut history.clone(), boot(9, 2), false), Ok(()), "it is gone");
        assert_eq!(dials(&mut history, boot(7, 1), true), Ok(()));
        assert_eq!(dials(&mut history, boot(9, 2), false), Err(Fork::Clone(address(1))));
    }

    #[test]
    fn the_clone_of_a_running_member_is_refused_once_both_have_dialled() {
        let mut history = BootHistory::default();
        assert_eq!(dials(&mut history, boot(7, 1), false), Ok(()));
        assert_eq!(dials(&mut history, boot(8, 2), true), Ok(()), "it looks like a restart");
        assert_eq!(history.dialled(DIRECTORY, boot(7, 1), address(1), true), Some(2));
        assert_eq!(dials(&mut history, boot(8, 2), true), Err(Fork::Clone(address(1))));
        assert_eq!(dials(&mut history, boot(8, 3), true), Ok(()), "the original restarts");
    }

    #[test]
    fn a_disconnected_earlier_process_is_a_fork_when_it_returns() {
        let mut history = BootHistory::default();
        assert_eq!(dials(&mut history, boot(7, 1), false), Ok(()));
        assert_eq!(dials(&mut history, boot(8, 2), false), Ok(()));
        assert_eq!(dials(&mut history, boot(7, 1), true), Err(Fork::OlderImage(8)));
    }

    #[test]
    fn remembered_clones_are_bounded() {
        let mut history = BootHistory::default();
        assert_eq!(dials(&mut history, boot(0, 1), false), Ok(()));
        for clone in 2..100 {
            history.dialled(DIRECTORY, boot(0, clone), address(clone), true);
            assert_eq!(history.dialled(DIRECTORY, boot(0, 1), address(1), true), Some(clone));
        }
        assert_eq!(history.clones.len(), CLONES_MAX);
    }
}
