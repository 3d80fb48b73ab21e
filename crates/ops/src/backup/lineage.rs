//! What a cluster remembers of its backups, and how each event changes that.
//!
//! A state machine keeps the lineage as bytes that it does not read. Several members change it, so
//! it is replaced only by compare-and-swap. A member that loses the race applies its change to the
//! new lineage. So each method here checks that its event still matters, and can be repeated.
//!
//! For example, the writer has stored two full backups (F) and five incremental backups (i):
//!
//! ```text
//! index   10   12   15   20   23   27
//!         F -- i -- i -- i -- i -- i
//!                        F
//! ```
//!
//! `full` is at 20, and `tip` is at 27. The chain passes through the state at 20, so the state at
//! 27 can be restored from either full backup. If the backup at 23 turns out to be damaged,
//! `broken_at` becomes 23. That lies after `full`, so the writer takes another full backup.

use serde::{Deserialize, Serialize};

use super::name::{BackupName, TimelineId, TimelinePosition};
use super::repository::{Backup, Digest};
use crate::overview::TestOutcome;

/// The version of the encoding, which is JSON.
const VERSION: u32 = 2;

/// The version in the snapshots through which data of log format 2 migrates. It describes a
/// directory of backups that the migrated cluster cannot continue, so that begins a new timeline.
const VERSION_OF_LOG_FORMAT_2: u32 = 1;

/// A lineage that this program cannot read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the record of backups has an unknown version, or is damaged; use the release that wrote it"
)]
pub struct UnknownLineage;

impl From<UnknownLineage> for std::io::Error {
    fn from(error: UnknownLineage) -> std::io::Error {
        std::io::Error::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// Where a cluster's state comes from, and what is known of its backups. It is replicated, and each
/// full backup has a copy.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    version: u32,
    /// A random number that a new cluster draws, and that every history which descends from it
    /// keeps. `None` until it is drawn.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<u64>,
    /// `None` until a member that has a backup location has begun one.
    pub timeline: Option<TimelineId>,
    /// When the timeline began, in Unix milliseconds.
    pub(super) since_ms: u64,
    /// The state from which the cluster was restored.
    pub parent: Option<TimelinePosition>,
    /// The timelines that this one has ended, each with its last state at that time. A cluster that
    /// was restored from the directory ends all that it finds there, not only that of `parent`, so
    /// that the next restore takes this one. `None` until a writer has listed the directory.
    pub(super) ends: Option<Vec<TimelinePosition>>,

    /// The member that takes and prunes backups.
    pub(super) writer: Option<Holder>,
    /// The member that reads the backups to verify them.
    pub(super) verifier: Option<Holder>,

    /// The URL under which the writer has stored `full`.
    #[serde(rename = "folder")]
    pub url: String,
    /// The newest full backup.
    pub(super) full: Option<Link>,
    /// The newest backup of any kind, which the next incremental backup continues.
    pub(super) tip: Option<Link>,

    /// The newest full backup that was verified.
    pub(super) verified_full: Option<Link>,
    /// The newest backup that is known to restore: it was verified, and so was all that it needs.
    pub verified: Option<Link>,
    /// The newest attempt to restore `verified`.
    pub restore_test: Option<RestoreTest>,
    /// The index of the last break in the chain, because of damage or because a new chain began
    /// there. No state at or after this index can be reached from a state before the index.
    pub(super) broken_at: u64,
    /// How many full backups in a row were taken because of damage. The writer waits longer after
    /// each.
    pub(super) repairs: u32,
}

/// Identifies a backup by its content.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Link {
    /// Its name.
    pub name: BackupName,
    /// Its stored size.
    pub bytes: u64,
    /// The digest of its state. A full backup within a chain shares it with the incremental backup
    /// of the same state.
    pub digest: Digest,
}

/// The member that is the writer or the verifier, and the Raft term in which it has claimed that
/// duty.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Holder {
    pub(super) member: u64,
    pub(super) term: u64,
}

/// A member's attempt to restore the verified chain.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoreTest {
    /// When it began, in Unix milliseconds by that member's clock.
    pub at_ms: u64,
    /// How it ended.
    pub outcome: TestOutcome,
}

impl Link {
    pub(super) fn backup(&self) -> Backup {
        Backup { name: self.name, bytes: self.bytes }
    }
}

impl Lineage {
    /// Reads a lineage. No bytes, or none of origin, timeline and parent, give the default one.
    ///
    /// # Errors
    /// The bytes are of an unknown version, or malformed.
    pub fn decode(bytes: &[u8]) -> Result<Lineage, UnknownLineage> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        if bytes.is_empty() {
            return Ok(Lineage::default());
        }

        // The version comes first, because another one may have other fields.
        let Versioned { version } = serde_json::from_slice(bytes).map_err(|_| UnknownLineage)?;
        let lineage: Lineage = match version {
            VERSION => serde_json::from_slice(bytes).map_err(|_| UnknownLineage)?,
            VERSION_OF_LOG_FORMAT_2 => Lineage::default(),
            _ => return Err(UnknownLineage),
        };
        Ok(if lineage.is_empty() { Lineage::default() } else { lineage })
    }

    /// The bytes to keep; none if there is nothing to remember.
    #[must_use]
    pub fn encode(&self) -> String {
        if self.is_empty() {
            return String::new();
        }
        serde_json::to_string(&Lineage { version: VERSION, ..self.clone() }).expect("it has no map")
    }

    /// Whether there is nothing to remember. All other fields describe the timeline.
    fn is_empty(&self) -> bool {
        self.origin.is_none() && self.timeline.is_none() && self.parent.is_none()
    }

    /// The lineage of a cluster that is restored from the state `parent`.
    #[must_use]
    pub fn child_of(parent: Option<TimelinePosition>) -> Lineage {
        Lineage { parent, ..Lineage::default() }
    }

    /// The lineage of a cluster that is restored from this one's state at `index`.
    #[must_use]
    pub fn restored_at(&self, index: u64) -> Lineage {
        Lineage {
            origin: self.origin,
            ..Lineage::child_of(self.position_at(index).or(self.parent))
        }
    }

    /// This cluster's state at `index`, if it has a timeline.
    #[must_use]
    pub fn position_at(&self, index: u64) -> Option<TimelinePosition> {
        self.timeline.map(|timeline| TimelinePosition { timeline, index })
    }

    /// The ID of the member that takes the backups.
    #[must_use]
    pub fn writer(&self) -> Option<u64> {
        self.writer.map(|holder| holder.member)
    }

    /// Whether the newest state cannot be restored from the newest full backup.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.full.as_ref().is_some_and(|full| self.broken_at > full.name.index())
    }

    /// This cluster's lineage in a new timeline, which has no backup yet.
    #[must_use]
    pub fn begin(
        &self,
        timeline: TimelineId,
        parent: Option<TimelinePosition>,
        since_ms: u64,
    ) -> Lineage {
        let (origin, timeline) = (self.origin, Some(timeline));
        Lineage { origin, timeline, since_ms, ..Lineage::child_of(parent) }
    }

    /// Whether there are incremental backups after `verified`, and reading them would prove that
    /// the tip can be restored.
    pub(super) fn can_verify_tip(&self) -> bool {
        let (Some(full), Some(verified), Some(tip)) = (&self.full, &self.verified, &self.tip)
        else {
            return false;
        };
        let verified = verified.name.index();

        // No restore gets past a break in the chain.
        if self.broken_at > verified {
            return false;
        }
        // The writer may be deleting the backups between `verified` and a newer full backup, even
        // just after they were read. Only reading that full backup leads further.
        if full.name.index() > verified {
            return false;
        }
        verified < tip.name.index()
    }

    /// Records an incremental backup, unless the chain has gone on from `parent` without it.
    pub(super) fn add_incremental(&mut self, parent: &Link, incremental: &Link) {
        if self.tip.as_ref() == Some(parent) {
            self.tip = Some(incremental.clone());
        }
    }

    /// Records a full backup that was stored under `url`. `before` is the lineage from when its
    /// upload began. If the chain does not pass through the backup's state, it begins a new chain.
    pub(super) fn add_full(&mut self, before: &Lineage, url: &str, full: &Link) {
        // A new timeline or another full backup has overtaken this one, or it is recorded already.
        if self.timeline != before.timeline || self.full != before.full {
            return;
        }

        // To continue a chain, the writer first extends it to the same state, so `before.tip` then
        // has this backup's digest. A new chain makes this backup the tip. If the old chain has
        // grown during the upload, that could move the tip back.
        let begins_chain = before.tip.as_ref().is_none_or(|tip| tip.digest != full.digest);
        if begins_chain && self.tip != before.tip {
            return;
        }

        self.repairs = if self.is_damaged() { self.repairs.saturating_add(1) } else { 0 };
        url.clone_into(&mut self.url);
        self.full = Some(full.clone());
        if begins_chain {
            self.tip = Some(full.clone());
            self.broken_at = full.name.index();
        }
    }

    /// Records that a full backup was read. An older one does not count, because the writer may be
    /// deleting it.
    pub(super) fn verify_full(&mut self, full: &Link) {
        if self.full.as_ref() != Some(full) {
            return;
        }
        self.verified_full = Some(full.clone());

        // The incremental backups after `full` may have been verified already, as part of the chain
        // from an older full backup.
        if self.verified.as_ref().is_none_or(|last| last.name.index() <= full.name.index()) {
            self.verified = Some(full.clone());
        }
    }

    /// Records that all incremental backups after `base` were read, up to `tip`.
    pub(super) fn verify_incrementals(&mut self, base: &Link, tip: &Link) {
        let Some(verified) = &self.verified else { return };

        // During the reading, a new timeline may have begun, damage may have been found, or a full
        // backup may have been recorded.
        if self.timeline != tip.name.timeline() || !self.can_verify_tip() {
            return;
        }

        // `verified` may have moved too. What was read must begin at or before it, and lead beyond.
        let read = base.name.index()..tip.name.index();
        if read.contains(&verified.name.index()) {
            self.verified = Some(tip.clone());
        }
    }

    /// Records that `backup` is damaged. This leaves `verified` as it is, so damage in a verified
    /// chain needs [`Lineage::withdraw`].
    pub(super) fn reject(&mut self, backup: BackupName) {
        if self.timeline != backup.timeline() {
            return;
        }

        // A damaged incremental backup breaks the chain at its own state. For a full backup, the
        // break is put just after its state, so that `is_damaged` holds and calls for another one.
        let index = if backup.is_incremental() { backup.index() } else { backup.index() + 1 };
        self.broken_at = self.broken_at.max(index);
    }

    /// Records that the chain from `full` to `last` cannot be restored, whatever was known before.
    pub(super) fn withdraw(&mut self, full: &Link, last: &Link) {
        // A finding about an older chain says nothing about the present one.
        if self.full.as_ref() != Some(full) {
            return;
        }

        self.verified = None;
        self.reject(full.name);
        if last.name.is_incremental() {
            self.reject(last.name);
        }
    }
}
