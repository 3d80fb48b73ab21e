//! Tells a restart of a peer from a second copy of its data directory.
//!
//! Two rules do that. First, a member *hears* a peer's process, that is, delivers its messages,
//! only if that process answers when the member dials the peer. Any other process that dials as
//! that peer is a *claimant*. The member then dials again, and the claimant waits for the result:
//!
//! ```text
//!   restart   X has answered, Y dials, Y answers     Y is heard
//!   clone     X has answered, Y dials, X answers     both run: Y is the clone, and must stop
//!   copy      X has answered, Y dials, no answer     Y waits, so X loses nothing while it is down
//! ```
//!
//! Second, each handshake carries the boot count of the data directory, which rises with each
//! start. Another process with the same or a lower count runs on an *older image*, an earlier state
//! of the directory that lacks votes or entries. That process is rejected until it has begun to
//! *recover*, that is, to catch up without voting, and shows a higher count:
//!
//! ```text
//!   starts       5 -> 6 -> 7        a peer has heard 7
//!   older image  5 -> 6'            6' <= 7 and another process: rejected
//!                     6' -> 8'      it recovers, and is accepted
//! ```
//!
//! A member also raises its count every few seconds while it writes, and tells the peers that hear
//! it. So an image of a running member repeats a count too. Its handshakes keep the count of its
//! start, or an image could overtake the count that a peer which is down remembers.
//!
//! `docs/adr/005-cloned-and-rolled-back-members.md` lists the copies that go unnoticed.

use std::collections::VecDeque;
use std::net::SocketAddr;

/// The most remembered claimants of one member, which bounds the memory per peer. Beyond it, the
/// oldest is forgotten and has to be detected again.
const CLAIMANTS_MAX: usize = 8;

/// One start of a member, as reported in its handshakes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Boot {
    /// The boot count of the data directory; 0 if unknown.
    pub count: u32,
    /// A random number that tells this process from any other.
    pub boot_id: u64,
}

/// Why a process does not continue the known history of its member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fork {
    /// Its data directory lacks the start that was heard last, which had this boot count.
    OlderImage(u32),
    /// It dials from `here`, and runs at the same time as the original at `other`.
    Clone { here: SocketAddr, other: SocketAddr },
}

/// The moment at which a dial began, as the number of claimants that had dialled until then.
///
/// Only an answer to a dial that began after a claimant's *hello*, its first message, shows that
/// two processes have run at the same time. An earlier answer may have been the last one before an
/// ordinary restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DialStart(u64);

/// A process that has dialled as the peer, but has not been found at the peer's address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Claimant {
    boot_id: u64,
    address: SocketAddr,
    /// Its place in the order of arrival, from 1, for comparison with a [`DialStart`].
    number: u64,
    /// Where another process has answered since, which makes this one a clone.
    original: Option<SocketAddr>,
}

/// The known starts of one incarnation of a peer, that is, of one data directory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct BootHistory {
    /// The newest start that was heard.
    heard: Option<Boot>,
    /// The boot ID of the process that has answered last.
    last_answered: Option<u64>,
    /// The remembered claimants, oldest first.
    claimants: VecDeque<Claimant>,
    /// How many claimants have ever dialled, including the forgotten ones.
    claimants_seen: u64,
}

impl BootHistory {
    /// The history of a peer whose newest start was heard before this member's own restart.
    pub(super) fn remembered(boot: Boot) -> BootHistory {
        BootHistory {
            heard: Some(boot),
            last_answered: Some(boot.boot_id),
            ..BootHistory::default()
        }
    }

    pub(super) fn heard(&self) -> Option<Boot> {
        self.heard
    }

    /// Whether this process is the one that has last answered a dial.
    pub(super) fn is_found(&self, boot_id: u64) -> bool {
        self.last_answered == Some(boot_id)
    }

    /// Whether a claimant waits for the result of a dial.
    pub(super) fn is_contested(&self) -> bool {
        self.claimants.iter().any(|claimant| claimant.original.is_none())
    }

    pub(super) fn dial_start(&self) -> DialStart {
        DialStart(self.claimants_seen)
    }

    /// Why this start must be rejected, if it must.
    pub(super) fn fork_of(&self, boot: Boot) -> Option<Fork> {
        let claimant = self.claimants.iter().find(|claimant| claimant.boot_id == boot.boot_id);
        if let Some(&Claimant { address: here, original: Some(other), .. }) = claimant {
            return Some(Fork::Clone { here, other });
        }

        let heard = self.heard?;
        if heard.boot_id == boot.boot_id {
            return None;
        }
        // Without a count there is nothing to compare.
        if boot.count == 0 {
            return None;
        }
        // A restart on the directory that was heard would have raised the count.
        if boot.count <= heard.count {
            return Some(Fork::OlderImage(heard.count));
        }
        None
    }

    /// Records that a process has dialled from `address`. An unknown one becomes a claimant.
    pub(super) fn dialled(&mut self, boot_id: u64, address: SocketAddr) {
        if self.is_found(boot_id)
            || self.claimants.iter().any(|claimant| claimant.boot_id == boot_id)
        {
            return;
        }

        if self.claimants.len() == CLAIMANTS_MAX {
            self.claimants.pop_front();
        }
        self.claimants_seen += 1;
        self.claimants.push_back(Claimant {
            boot_id,
            address,
            number: self.claimants_seen,
            original: None,
        });
    }

    /// Records that a process at `address` has answered a dial.
    pub(super) fn answered(&mut self, boot_id: u64, address: SocketAddr, began: DialStart) {
        self.last_answered = Some(boot_id);
        self.claimants.retain(|claimant| claimant.boot_id != boot_id);

        // The claimants that had dialled before this dial began have run at the same time as the
        // process that has answered. So they are clones.
        for claimant in self.claimants.iter_mut().filter(|claimant| claimant.number <= began.0) {
            claimant.original = Some(address);
        }
    }

    /// Records that the messages of a start are delivered from now on.
    pub(super) fn hear(&mut self, boot: Boot) {
        // A process raises its count when it recovers, and an older hello may arrive after that.
        let count = match self.heard {
            Some(heard) if heard.boot_id == boot.boot_id => heard.count.max(boot.count),
            _ => boot.count,
        };
        self.heard = Some(Boot { count, ..boot });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGINAL: Boot = Boot { count: 7, boot_id: 70 };
    const NEXT: Boot = Boot { count: 8, boot_id: 80 };

    fn at(port: u16) -> SocketAddr {
        ([10, 0, 0, 1], port).into()
    }

    fn answer(history: &mut BootHistory, boot: Boot) {
        history.answered(boot.boot_id, at(1), history.dial_start());
    }

    #[test]
    fn a_restart_waits_until_it_has_answered() {
        let mut history = BootHistory::remembered(ORIGINAL);
        history.dialled(NEXT.boot_id, at(2));
        assert!(history.is_contested() && !history.is_found(NEXT.boot_id));
        answer(&mut history, NEXT);
        assert!(!history.is_contested() && history.is_found(NEXT.boot_id));
        assert_eq!(history.fork_of(NEXT), None);
    }

    #[test]
    fn a_claimant_is_a_clone_once_another_process_answers_a_later_dial() {
        let mut history = BootHistory::remembered(ORIGINAL);
        let earlier = history.dial_start();
        history.dialled(NEXT.boot_id, at(2));
        history.answered(ORIGINAL.boot_id, at(1), earlier);
        assert_eq!(history.fork_of(NEXT), None, "the original may have ended since");
        assert!(history.is_contested());
        answer(&mut history, ORIGINAL);
        assert_eq!(history.fork_of(NEXT), Some(Fork::Clone { here: at(2), other: at(1) }));
        assert_eq!((history.fork_of(ORIGINAL), history.is_contested()), (None, false));
    }

    #[test]
    fn a_copy_that_was_never_heard_costs_the_original_no_recovery() {
        let mut history = BootHistory::remembered(ORIGINAL);
        history.dialled(81, at(2));
        answer(&mut history, NEXT);
        assert_eq!(history.fork_of(NEXT), None);
        assert!(matches!(history.fork_of(Boot { boot_id: 81, ..NEXT }), Some(Fork::Clone { .. })));
    }

    #[test]
    fn an_older_image_is_rejected_until_its_count_has_risen() {
        let mut history = BootHistory::remembered(ORIGINAL);
        let image = |count| Boot { count, boot_id: 60 };
        answer(&mut history, image(6));
        let forks = [0, 6, 7, 8].map(|count| history.fork_of(image(count)));
        assert_eq!(forks, [None, Some(Fork::OlderImage(7)), Some(Fork::OlderImage(7)), None]);
        history.hear(image(8));
        history.hear(image(6));
        assert_eq!(history.heard(), Some(image(8)), "a late hello lowers no count");
        assert_eq!(history.fork_of(ORIGINAL), Some(Fork::OlderImage(8)));
    }

    #[test]
    fn the_remembered_claimants_are_bounded() {
        let mut history = BootHistory::default();
        (0..100).for_each(|boot_id| history.dialled(boot_id, at(2)));
        assert_eq!(history.claimants.len(), CLAIMANTS_MAX);
    }
}
