//! Decides whether hosts can take new members.

use std::task::Poll;

use jangada_raft::NodeId;

use super::HostProblem;
use crate::host::shared::HostRow;
use crate::machine::versions::supports;

/// How long a host must seem unfit before an operation fails because of it. This is long enough for
/// a host that has just started or joined to connect and to send its report, which it does at least
/// once a second.
pub(super) const GRACE_PERIOD_US: u64 = 3_000_000;

/// Why `host` cannot take a new member at present. `rows` is what this host knows of each host,
/// from its connection and its periodic *report*. `level` encodes the versions that the member's
/// group uses, which the host's program must support.
pub(super) fn problem(rows: &[HostRow], host: NodeId, level: u16) -> Option<HostProblem> {
    let Some(row) = rows.iter().find(|row| row.id == host) else {
        return Some(HostProblem::Unknown);
    };
    if !row.is_up {
        return Some(HostProblem::Down);
    }
    // Only hosts that run groups send reports. The first report may also be still on its way.
    let Some(state) = &row.state else { return Some(HostProblem::NoGroups) };
    if !supports(state.level, level) {
        return Some(HostProblem::Outdated);
    }
    if state.is_full {
        return Some(HostProblem::Full);
    }
    None
}

/// Whether more than half of `hosts` are connected to this one, which counts as connected.
pub(super) fn is_majority_up(rows: &[HostRow], hosts: &[NodeId]) -> bool {
    let up = rows.iter().filter(|row| row.is_up && hosts.contains(&row.id));
    up.count() > hosts.len() / 2
}

/// Measures how long a problem has lasted without a break, so that an operation can ignore a brief
/// one.
#[derive(Default)]
pub(super) struct ProblemTimer {
    /// When the problem began, in monotonic microseconds; `None` while there is no problem.
    since_us: Option<u64>,
}

impl ProblemTimer {
    /// Records whether the problem is present now.
    pub(super) fn record(&mut self, is_present: bool, now_us: u64) {
        if !is_present {
            self.since_us = None;
        } else if self.since_us.is_none() {
            self.since_us = Some(now_us);
        }
    }

    /// Whether the problem has been present for at least `limit_us`.
    pub(super) fn has_lasted(&self, limit_us: u64, now_us: u64) -> bool {
        self.since_us.is_some_and(|since_us| now_us - since_us >= limit_us)
    }

    /// Checks that all `hosts` can take a new member. Returns `Pending` while some host has been
    /// unfit for less than [`GRACE_PERIOD_US`], and the host with its problem after that. A full
    /// or outdated host is reported at once, because the host has said so itself.
    pub(super) fn check_hosts(
        &mut self,
        rows: &[HostRow],
        hosts: &[NodeId],
        level: u16,
        now_us: u64,
    ) -> Poll<Result<(), (NodeId, HostProblem)>> {
        let mut first_unfit = None;
        for &host in hosts {
            match problem(rows, host, level) {
                Some(problem @ (HostProblem::Full | HostProblem::Outdated)) => {
                    self.record(true, now_us);
                    return Poll::Ready(Err((host, problem)));
                }
                Some(problem) if first_unfit.is_none() => first_unfit = Some((host, problem)),
                Some(_) | None => {}
            }
        }

        // Any other problem may only mean that this host has not heard from that one yet. The time
        // runs while any host is unfit, even if that is not always the same one.
        self.record(first_unfit.is_some(), now_us);
        match first_unfit {
            None => Poll::Ready(Ok(())),
            Some(unfit) if self.has_lasted(GRACE_PERIOD_US, now_us) => Poll::Ready(Err(unfit)),
            Some(_) => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use jangada_net::HostState;

    use super::*;

    fn row(id: u64, is_up: bool, is_full: bool) -> HostRow {
        let state = Some(HostState { level: 1, is_full, ..HostState::default() });
        HostRow { id: NodeId(id), is_up, state, lacks_groups: false }
    }

    #[test]
    fn a_full_host_is_refused_at_once_even_behind_one_that_is_down() {
        let rows = [row(1, false, false), row(2, true, true)];
        let checked = ProblemTimer::default().check_hosts(&rows, &[NodeId(1), NodeId(2)], 1, 0);
        assert_eq!(checked, Poll::Ready(Err((NodeId(2), HostProblem::Full))));
    }

    #[test]
    fn a_host_is_refused_only_if_it_stays_down() {
        let mut timer = ProblemTimer::default();
        let mut check =
            |is_up, now_us| timer.check_hosts(&[row(1, is_up, false)], &[NodeId(1)], 1, now_us);
        assert_eq!(check(false, 0), Poll::Pending);
        assert_eq!(check(true, GRACE_PERIOD_US - 1), Poll::Ready(Ok(())));
        assert_eq!(check(false, GRACE_PERIOD_US), Poll::Pending);
        assert_eq!(
            check(false, 2 * GRACE_PERIOD_US),
            Poll::Ready(Err((NodeId(1), HostProblem::Down)))
        );
    }
}
