//! Checks what the demonstration's clients have seen.

use jangada_sim::history::{Found, History};
use jangada_sim::linearizability::SEARCH_STEPS_MAX;
use jangada_sim::linearizability::search::{self, Verdict};

/// A value, as the history has it. This store has no revisions, and the search needs none.
pub(crate) fn found(value: String) -> Found {
    Found { value: value.into(), create_revision: 0, mod_revision: 0, version: 0 }
}

/// Returns what is wrong with `history`, and with the rows that a scan has returned after it.
///
/// For each key, the simulator's checker searches for an order of the operations that explains all
/// responses. The scan counts as a last read of every key, so it must have each acknowledged write
/// that no later one has replaced.
pub(crate) fn violations(mut history: History, scanned: Vec<(String, String)>) -> Vec<String> {
    let mut violations = Vec::new();
    if !scanned.is_sorted_by(|(one, _), (next, _)| one < next) {
        violations.push("the scan has returned a key twice or out of order".to_owned());
    }
    history.contents.keys =
        scanned.into_iter().map(|(key, value)| (key.into(), found(value))).collect();
    for (operations, verdict) in search::check(&history, SEARCH_STEPS_MAX) {
        let problem = match verdict {
            Verdict::Linearizable => continue,
            Verdict::Undecided => "the search for an order has reached its limit".to_owned(),
            Verdict::NotLinearizable { stuck_at } => match history.operations.get(stuck_at) {
                Some(operation) => format!("no order of the operations explains {operation:?}"),
                None => "the scan disagrees with the acknowledged writes".to_owned(),
            },
        };
        violations.push(match operations.first() {
            Some(first) => format!("{:?}: {problem}", history.operations[*first].action.keys()[0]),
            None => "the scan has returned a key that nobody has written".to_owned(),
        });
    }
    violations
}
