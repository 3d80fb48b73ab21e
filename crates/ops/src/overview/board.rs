//! The reports, terms and samples that a member keeps, as a sans-I/O component. Times are
//! milliseconds since the member started, and negative for a report that is older than that.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::Serialize;

use super::report::{Exchange, Load, Report, Row, Table};

/// How often the load is sampled, and how often members report while no page is open.
pub(crate) const SAMPLE_INTERVAL_MS: i64 = 10_000;

/// The most samples kept: one hour.
const SAMPLES_MAX: usize = 360;

/// The most changes of leader kept: more than a time line can show.
const TERMS_MAX: usize = 256;

const _: () = assert!(SAMPLES_MAX * size_of::<Sample>() + TERMS_MAX * size_of::<Term>() < 40 << 10);

/// How long a page counts as open after its last request. An open page sends several a second.
const VIEW_MS: i64 = 3_000;

/// How long a report or a table counts as current. This allows for one missed report.
const CURRENT_MS: i64 = 2 * SAMPLE_INTERVAL_MS;

/// The load of the cluster at one time.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Sample {
    at_ms: i64,
    load: Load,
}

/// From when on this member knew a term and its leader, or knew no leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Term {
    /// Milliseconds since this member started.
    pub at_ms: i64,
    /// The term.
    pub term: u64,
    /// Its leader, if this member knew one.
    pub leader: Option<u64>,
}

/// The leader's state when a report arrives.
#[derive(Clone, Debug)]
pub(crate) struct Leading {
    pub(crate) term: u64,
    pub(crate) commit: u64,
    pub(crate) connected: Vec<u64>,
}

/// A member's latest report, and when it was made.
#[derive(Clone, Debug)]
struct StoredReport {
    at_ms: i64,
    /// Committed entries that the member had not applied. Only the leader can tell.
    behind: u64,
    report: Report,
}

/// The leader's connections, according to its last table.
#[derive(Debug)]
struct LeaderView {
    at_ms: i64,
    term: u64,
    connected: Vec<u64>,
}

/// What a member knows of the whole cluster.
#[derive(Debug, Default)]
pub struct Board {
    reports: BTreeMap<u64, StoredReport>,
    leader_view: Option<LeaderView>,
    /// Until when this member's own page counts as open.
    viewed_until_ms: i64,
    /// On the leader: until when any page counts as open.
    asked_until_ms: i64,
    /// Until when the leader wants frequent reports.
    watched_until_ms: i64,
    terms: VecDeque<Term>,
    samples: VecDeque<Sample>,
    /// The members that vote now. The member list also names those that are still catching up.
    pub voters: Vec<u64>,
    /// Connected peers that do not respond.
    pub silent: Vec<u64>,
}

impl Board {
    /// Records that this member's page has asked for the state of the cluster.
    pub fn view(&mut self, now_ms: i64) {
        self.viewed_until_ms = now_ms + VIEW_MS;
    }

    /// Whether a page is open, here or on another member.
    pub(crate) fn is_watched(&self, now_ms: i64) -> bool {
        now_ms < self.viewed_until_ms.max(self.asked_until_ms).max(self.watched_until_ms)
    }

    /// Keeps this member's own report, and returns the request for the leader.
    pub(crate) fn report(&mut self, now_ms: i64, own: u64, report: Report) -> Exchange {
        let behind = self.reports.get(&own).map_or(0, |stored| stored.behind);
        self.reports.insert(own, StoredReport { at_ms: now_ms, behind, report: report.clone() });
        Exchange { is_viewed: now_ms < self.viewed_until_ms, report }
    }

    /// On the leader: keeps a member's report, and returns the response.
    pub(crate) fn respond(
        &mut self,
        now_ms: i64,
        from: u64,
        Exchange { is_viewed, report }: Exchange,
        Leading { term, commit, connected }: Leading,
    ) -> Table {
        if is_viewed {
            self.asked_until_ms = now_ms + VIEW_MS;
        }
        let behind = commit.saturating_sub(report.applied);
        self.reports.insert(from, StoredReport { at_ms: now_ms, behind, report });
        let rows = self.reports.keys().filter_map(|member| self.row(now_ms, *member)).collect();
        Table { term, is_watched: now_ms < self.asked_until_ms, connected, rows }
    }

    /// Takes in the leader's response. The newer of two reports wins, because a new leader may have
    /// older ones than this member.
    pub(crate) fn merge(&mut self, now_ms: i64, table: Table) {
        // A new leader may not know of an open page yet.
        if table.is_watched {
            self.watched_until_ms = now_ms + VIEW_MS;
        }
        self.leader_view =
            Some(LeaderView { at_ms: now_ms, term: table.term, connected: table.connected });
        for Row { member, age_ms, behind, report } in table.rows {
            let at_ms = now_ms - i64::from(age_ms);
            if self.reports.get(&member).is_none_or(|stored| stored.at_ms <= at_ms) {
                self.reports.insert(member, StoredReport { at_ms, behind, report });
            }
        }
    }

    pub(crate) fn retain(&mut self, is_member: impl Fn(u64) -> bool) {
        self.reports.retain(|member, _| is_member(*member));
    }

    /// A member's latest report, if there is one.
    pub fn row(&self, now_ms: i64, member: u64) -> Option<Row> {
        let StoredReport { at_ms, behind, report } = self.reports.get(&member)?.clone();
        let age_ms = u32::try_from((now_ms - at_ms).max(0)).unwrap_or(u32::MAX);
        Some(Row { member, age_ms, behind, report })
    }

    pub(crate) fn copies_seen_by_others(&self, own: u64) -> BTreeSet<String> {
        let others = self.reports.iter().filter(|(member, _)| **member != own);
        others.flat_map(|(_, stored)| stored.report.copies_seen.clone()).collect()
    }

    /// The members that the leader of `term` reaches, if it has said so recently.
    pub fn reached_by_leader(&self, now_ms: i64, term: u64) -> Option<&[u64]> {
        let LeaderView { at_ms, term: of_term, connected } = self.leader_view.as_ref()?;
        (*of_term == term && now_ms < at_ms + CURRENT_MS).then_some(connected)
    }

    /// The combined load of the members that still report.
    pub fn load(&self, now_ms: i64) -> Load {
        let is_current = |(member, stored): &(&u64, &StoredReport)| {
            let was_lost = |LeaderView { at_ms, connected, .. }: &LeaderView| {
                stored.at_ms <= *at_ms && !connected.contains(member)
            };
            now_ms < stored.at_ms + CURRENT_MS && !self.leader_view.as_ref().is_some_and(was_lost)
        };
        let loads = self.reports.iter().filter(is_current).map(|(_, stored)| stored.report.load);
        loads.fold(Load::default(), Load::and)
    }

    pub(crate) fn sample(&mut self, now_ms: i64) {
        let sample = Sample { at_ms: now_ms, load: self.load(now_ms) };
        push_bounded(&mut self.samples, sample, SAMPLES_MAX);
    }

    /// Records the term and its leader, and returns whether either is new.
    pub(super) fn note_leader(&mut self, now_ms: i64, term: u64, leader: Option<u64>) -> bool {
        let is_new =
            self.terms.back().is_none_or(|last| (last.term, last.leader) != (term, leader));
        if is_new {
            push_bounded(&mut self.terms, Term { at_ms: now_ms, term, leader }, TERMS_MAX);
        }
        is_new
    }

    /// The samples of the last hour, oldest first.
    pub fn samples(&self) -> &VecDeque<Sample> {
        &self.samples
    }

    /// The latest changes of term or leader, oldest first.
    pub fn terms(&self) -> &VecDeque<Term> {
        &self.terms
    }
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T, len_max: usize) {
    if queue.len() == len_max {
        queue.pop_front();
    }
    queue.push_back(item);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Three([Board; 3]);

    impl Three {
        fn exchange(&mut self, now_ms: i64, member: usize, applied: u64, connected: &[u64]) {
            let load = Load { writes_per_s: 10.0, memory_bytes: applied, ..Load::default() };
            let report = Report { applied, load, ..Report::default() };
            let request = self.0[member].report(now_ms, member as u64, report);
            let leading = Leading { term: 2, commit: 100, connected: connected.to_vec() };
            let table = self.0[0].respond(now_ms, member as u64, request, leading);
            self.0[member].merge(now_ms, table);
        }

        fn round(&mut self, now_ms: i64) -> [bool; 3] {
            (0..3).for_each(|member| self.exchange(now_ms, member, 100, &[0, 1, 2]));
            self.0.each_ref().map(|board| board.is_watched(now_ms))
        }
    }

    #[test]
    fn a_follower_learns_how_far_another_is_behind() {
        let mut three = Three::default();
        three.exchange(1_000, 2, 60, &[0, 1, 2]);
        three.exchange(1_500, 1, 100, &[0, 1, 2]);
        let row = three.0[1].row(2_000, 2).expect("the leader has passed it on");
        assert_eq!((row.behind, row.age_ms), (40, 1_000));
        assert_eq!(three.0[1].reached_by_leader(2_000, 2), Some(&[0, 1, 2][..]));
        assert_eq!(three.0[1].reached_by_leader(2_000, 3), None, "another leader has said it");
    }

    #[test]
    fn reports_are_frequent_only_while_a_page_is_open() {
        let mut three = Three::default();
        assert_eq!(three.round(0), [false; 3]);
        three.0[1].view(500);
        assert_eq!(three.round(500), [true; 3]);
        let rounds = (1_000..=500 + 3 * VIEW_MS).step_by(500).map(|now_ms| three.round(now_ms));
        assert_eq!(rounds.last(), Some([false; 3]), "members keep one another reporting");
    }

    #[test]
    fn the_load_leaves_out_members_that_are_gone() {
        let mut three = Three::default();
        three.round(0);
        let load = three.0[2].load(0);
        assert_eq!((load.writes_per_s, load.memory_bytes), (30.0, 100));
        three.exchange(500, 2, 100, &[0, 2]);
        assert_eq!(three.0[2].load(500).writes_per_s, 20.0);
        assert_eq!(three.0[2].load(CURRENT_MS).writes_per_s, 10.0);
    }

    #[test]
    fn only_an_hour_of_samples_and_the_latest_terms_are_kept() {
        let mut board = Board::default();
        for step in 1..=24 * 360 {
            board.sample(step * SAMPLE_INTERVAL_MS);
            assert!(board.note_leader(step * SAMPLE_INTERVAL_MS, step.unsigned_abs(), None));
        }
        assert!(!board.note_leader(i64::MAX, 24 * 360, None));
        assert_eq!((board.samples().len(), board.terms().len()), (SAMPLES_MAX, TERMS_MAX));
        assert_eq!(board.samples()[0].at_ms, 23 * 3_600_000 + SAMPLE_INTERVAL_MS);
    }
}
