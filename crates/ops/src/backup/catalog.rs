//! What a folder holds: its lines, their chains, and which backups may go.
//!
//! A *line* is the backups of one series. A restored cluster *ends* the lines that it finds, at the
//! states that they have reached. A line is *living* unless it was ended at its newest state.
//!
//! For example, production has reached the index 70 when a rehearsal is restored from its folder
//! and writes there too. The rehearsal ends production's line at 70. Production's next backup has
//! the index 75, so both lines are living, and a restore has to be told which to take.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::name::PIECES;
use super::repository::RECEIPT_ENDING;
use super::{Backup, BackupError, BackupKind, BackupName, Lineage, Place, Repository, Series};

const DAY_MS: u64 = 86_400_000;

/// The backups in a folder.
#[derive(Debug, Default)]
pub struct Catalog {
    /// Each after those that it has ended.
    pub lines: Vec<Line>,
    /// The manual backups of clusters without a schedule, by revision.
    pub loose: Vec<Backup>,
    /// The objects of unfinished uploads and deletions, each with the backup that it belongs to.
    pub leftovers: Vec<(String, Backup)>,
    /// Whether there are receipts under other names.
    pub(super) has_unknown: bool,
}

/// The backups of one series.
#[derive(Debug)]
pub struct Line {
    /// The series.
    pub series: Series,
    /// Its pieces, and its full backups that have a receipt, in order. It is never empty.
    pub backups: Vec<Backup>,
    /// What the newest of those receipts says; `None` if that is not valid.
    pub lineage: Option<Lineage>,
}

/// A full backup, and the states after it that can be restored from it.
#[derive(Debug)]
pub struct Span {
    /// The full backup.
    pub full: Backup,
    /// The pieces that build on it, in order.
    pub pieces: Vec<Backup>,
}

/// Which of a cluster's full backups stay. One that either rule names does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    /// The newest ones, at least one. All pieces after the oldest of them stay too.
    pub last: usize,
    /// The last one of a day in UTC, for this many of the latest days that have one.
    pub daily: usize,
}

impl Catalog {
    /// Lists all backups. It reads one receipt of each line, and no backup.
    ///
    /// # Errors
    /// The store fails, or the directory does not exist.
    pub fn of(repository: &Repository) -> io::Result<Catalog> {
        Catalog::with_pieces_from(repository, |_| 0)
    }

    /// Lists only the pieces from the index that `from` returns for a line's newest full backup.
    pub(super) fn with_pieces_from(
        repository: &Repository,
        from: impl Fn(Place) -> u64,
    ) -> io::Result<Catalog> {
        let mut catalog = Catalog::default();
        let (objects, mut all) = (repository.bucket.list("", "")?, BTreeMap::<_, Vec<_>>::new());
        // A series whose full backups are lost must not vanish, or its parent would be restored.
        if objects.iter().any(|(name, _)| name == PIECES.trim_end_matches('/')) {
            let folders = repository.bucket.list(PIECES, "")?;
            let series = folders.iter().filter_map(|it| Series::parse(it.0.strip_prefix(PIECES)?));
            all.extend(series.map(|series| (series, Vec::new())));
        }
        for full in catalog.sort_out(objects) {
            match full.name.place {
                Some(place) => all.entry(place.series).or_default().push(full),
                None => catalog.loose.push(full),
            }
        }
        for (series, mut backups) in all {
            let newest = backups.last().map(|full| full.name);
            let from = Place { series, index: newest.and_then(|it| it.place).map_or(0, &from) };
            let pieces = repository.bucket.list(&series.folder(), &from.prefix())?;
            backups.extend(catalog.sort_out(pieces));
            backups.sort_unstable();
            let receipt = newest.map_or(Ok(None), |name| repository.receipt(&name.to_string()))?;
            let lineage = receipt.filter(|it| it.is_valid).map(|it| it.lineage);
            catalog.lines.extend((!backups.is_empty()).then_some(Line {
                series,
                backups,
                lineage,
            }));
        }
        catalog.lines.sort_by_key(|line| (line.ends().len(), line.newest().revision));
        Ok(catalog)
    }

    /// Returns the complete backups among `objects` in order, and keeps the leftovers.
    fn sort_out(&mut self, objects: Vec<(String, u64)>) -> Vec<Backup> {
        let (objects, mut complete) = (BTreeMap::from_iter(objects), Vec::new());
        for (object, &bytes) in &objects {
            let (stem, is_draft) =
                object.split_once('#').map_or((&**object, false), |it| (it.0, true));
            let stem = stem.strip_suffix(RECEIPT_ENDING).unwrap_or(stem);
            let Some(name) = BackupName::parse(stem) else {
                self.has_unknown |= object.ends_with(RECEIPT_ENDING);
                continue;
            };
            let has = |ending| objects.contains_key(&format!("{stem}{ending}"));
            if is_draft || !has("") || name.after().is_none() && !has(RECEIPT_ENDING) {
                self.leftovers.push((object.clone(), Backup { name, bytes }));
            } else if stem == object {
                complete.push(Backup { name, bytes });
            }
        }
        complete.sort_unstable();
        complete
    }

    /// The line of a series.
    #[must_use]
    pub fn line(&self, series: Series) -> Option<&Line> {
        self.lines.iter().find(|line| line.series == series)
    }

    /// Whether no other line has ended this one at its newest state.
    #[must_use]
    pub fn is_living(&self, line: &Line) -> bool {
        let mut ends = self.lines.iter().flat_map(Line::ends);
        !ends.any(|end| end.series == line.series && end.index >= line.newest().index())
    }

    /// A full backup of which only the receipt is left, and that nothing newer has replaced.
    pub(super) fn lost(&self) -> Option<BackupName> {
        let known =
            self.lines.iter().flat_map(|it| it.ends().iter().copied().chain(it.newest().place));
        let is_newest = |own: Place| !known.clone().any(|it| it.series == own.series && it >= own);
        let receipts = self.leftovers.iter().filter(|(object, _)| object.ends_with(RECEIPT_ENDING));
        receipts.map(|(_, full)| full.name).find(|name| name.place.is_some_and(is_newest))
    }

    /// The living lines.
    pub fn living(&self) -> impl Iterator<Item = &Line> {
        self.lines.iter().filter(|line| self.is_living(line))
    }
}

impl Line {
    /// The backup with the newest state.
    #[must_use]
    pub fn newest(&self) -> BackupName {
        self.backups[self.backups.len() - 1].name
    }

    /// The state from which its cluster was restored.
    #[must_use]
    pub fn parent(&self) -> Option<Place> {
        self.lineage.as_ref()?.parent
    }

    fn ends(&self) -> &[Place] {
        self.lineage.as_ref().and_then(|lineage| lineage.ends.as_deref()).unwrap_or_default()
    }

    /// The line without the backups that operators have saved; `None` if there are no others.
    pub(super) fn scheduled(&self) -> Option<Line> {
        let mut backups = self.backups.clone();
        backups.retain(|backup| backup.name.kind != BackupKind::Manual);
        let (series, lineage) = (self.series, self.lineage.clone());
        (!backups.is_empty()).then_some(Line { series, backups, lineage })
    }

    /// The full backups, the newest first.
    pub(super) fn fulls(&self) -> impl Iterator<Item = &Backup> {
        self.backups.iter().rev().filter(|backup| backup.name.after().is_none())
    }

    /// The best backup of the state at `index`.
    pub(super) fn at(&self, index: u64) -> Option<Backup> {
        let end = self.backups.partition_point(|backup| backup.name.index() <= index);
        self.backups[..end].last().copied().filter(|backup| backup.name.index() == index)
    }

    /// The backup that `piece` builds on; `None` if it is a full backup.
    ///
    /// # Errors
    /// [`BackupError::Missing`].
    pub fn predecessor(&self, piece: BackupName) -> Result<Option<Backup>, BackupError> {
        let missing = |index| BackupError::Missing {
            name: Place { series: self.series, index }.prefix(),
            successor: piece.moment(),
        };
        piece.after().map(|index| self.at(index).ok_or_else(|| missing(index))).transpose()
    }

    /// What it takes to restore the state of `last`.
    pub(super) fn chain(&self, last: Backup) -> Result<Span, BackupError> {
        let mut span = Span { full: last, pieces: Vec::new() };
        while let Some(predecessor) = self.predecessor(span.full.name)? {
            span.pieces.push(std::mem::replace(&mut span.full, predecessor));
        }
        span.pieces.reverse();
        Ok(span)
    }

    /// All that can be restored, in order. Pieces after a missing one are in no span.
    #[must_use]
    pub fn spans(&self) -> Vec<Span> {
        let (mut spans, mut span_of) = (Vec::<Span>::new(), BTreeMap::new());
        for backup @ Backup { name, .. } in self.backups.iter().copied() {
            let Some(after) = name.after() else {
                span_of.insert(name.index(), spans.len());
                spans.push(Span { full: backup, pieces: Vec::new() });
                continue;
            };
            if let Some(&at) = span_of.get(&after) {
                span_of.insert(name.index(), at);
                spans[at].pieces.push(backup);
            }
        }
        spans
    }
}

impl Retention {
    /// The backups before `taken` that do not stay. The newest comes first, so that no deletion
    /// leaves a piece without its predecessor.
    pub(super) fn expired(self, line: &Line, taken: BackupName) -> Vec<BackupName> {
        let Some(line) = line.scheduled() else { return Vec::new() };
        let (mut fulls, mut needed, mut expired) = (0, BTreeSet::new(), Vec::new());
        // Days after today were written by a wrong clock, or today was. Neither displaces the
        // other.
        let mut days = [BTreeSet::new(), BTreeSet::new()];
        for Backup { name, .. } in line.backups.iter().rev() {
            let mut stays = needed.remove(&name.index()) || fulls < self.last.max(1);
            if name.kind == BackupKind::Full && name.index() <= taken.index() {
                fulls += 1;
                let day = name.taken_ms / DAY_MS;
                let days = &mut days[usize::from(day > taken.taken_ms / DAY_MS)];
                stays |= days.len() < self.daily && days.insert(day) || *name == taken;
            }
            match stays {
                true => needed.extend(name.after()),
                false => expired.push(*name),
            }
        }
        expired
    }
}
