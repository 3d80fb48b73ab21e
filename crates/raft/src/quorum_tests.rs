//! Exhaustive quorum tests for up to five voters.

use super::*;

fn ids(set: u32) -> Vec<NodeId> {
    (0..5).filter(|bit| set & (1 << bit) != 0).map(NodeId).collect()
}

fn contains(set: u32, id: NodeId) -> bool {
    set & (1 << id.0) != 0
}

fn joint(voters: u32, outgoing: u32) -> Configuration {
    Configuration { voters: ids(voters), outgoing: ids(outgoing), ..Configuration::default() }
}

fn is_quorum(yes: u32, voters: u32, outgoing: u32) -> bool {
    let more_than_half = |set: u32| 2 * (yes & set).count_ones() > set.count_ones();
    more_than_half(voters) && (outgoing == 0 || more_than_half(outgoing))
}

#[test]
fn every_vote_set_is_counted_by_the_definition() {
    for voters in 0..32 {
        for outgoing in 0..32 {
            let configuration = joint(voters, outgoing);
            for yes in 0..32 {
                let counted = configuration.is_quorum(|id| contains(yes, id));
                assert_eq!(counted, is_quorum(yes, voters, outgoing), "{voters} {outgoing} {yes}");
            }
        }
    }
}

#[test]
fn every_vote_result_matches_the_possible_outcomes() {
    for voters in 0..32 {
        for outgoing in [0, 0b00111, 0b11100, 0b11111, 0b10001] {
            let configuration = joint(voters, outgoing);
            for yes in 0..32_u32 {
                for no in (0..32_u32).filter(|no| no & yes == 0) {
                    let vote_result = configuration.vote_result(|id| {
                        if contains(yes, id) {
                            return Some(true);
                        }
                        contains(no, id).then_some(false)
                    });
                    let expected = if is_quorum(yes, voters, outgoing) {
                        VoteResult::Won
                    } else if is_quorum(31 & !no, voters, outgoing) {
                        VoteResult::Pending
                    } else {
                        VoteResult::Lost
                    };
                    assert_eq!(vote_result, expected, "{voters} {outgoing} {yes} {no}");
                }
            }
        }
    }
}

#[test]
fn every_match_index_is_the_highest_that_a_quorum_reached() {
    for voters in 0..32 {
        for outgoing in [0, 0b00111, 0b11100, 0b11111, 0b10001] {
            let configuration = joint(voters, outgoing);
            for row in 0..4_u64.pow(5) {
                let value = |id: NodeId| row / 4_u64.pow(id.0 as u32) % 4;
                let reached = |bound: u64| {
                    let yes = (0..5).filter(|bit| bound <= value(NodeId(*bit)));
                    is_quorum(yes.fold(0, |set, bit| set | (1 << bit)), voters, outgoing)
                };
                let expected = (0..4).filter(|bound| reached(*bound)).max().unwrap_or(0);
                assert_eq!(
                    configuration.quorum_value(value),
                    expected,
                    "{voters} {outgoing} {row}"
                );
            }
        }
    }
}

#[test]
fn quorums_of_a_joint_configuration_meet_those_of_both_halves() {
    for voters in 1..32 {
        for outgoing in 1..32 {
            for yes in (0..32).filter(|yes| is_quorum(*yes, voters, outgoing)) {
                for other in 0..32 {
                    let meets = yes & other != 0;
                    assert!(meets || !is_quorum(other, voters, 0), "one half");
                    assert!(meets || !is_quorum(other, outgoing, 0), "the other half");
                    assert!(meets || !is_quorum(other, voters, outgoing), "both");
                }
            }
        }
    }
}

#[test]
fn learners_and_unknown_members_are_never_counted() {
    let mut configuration = Configuration::of_voters([NodeId(1), NodeId(2), NodeId(3)]);
    configuration.learners = vec![NodeId(4), NodeId(5)];
    assert!(!configuration.is_quorum(|id| id == NodeId(1) || NodeId(3) < id));
    assert_eq!(configuration.quorum_value(|id| if NodeId(3) < id { 9 } else { 1 }), 1);
    assert!(!configuration.is_voter(NodeId(4)));
    assert_eq!(configuration.members().count(), 5);
}

#[test]
fn an_empty_configuration_never_has_a_quorum() {
    let anonymous = Configuration::default();
    assert!(!anonymous.is_quorum(|_| true));
    assert_eq!(anonymous.vote_result(|_| Some(true)), VoteResult::Lost);
    assert_eq!(anonymous.quorum_value(|_| 7), 0);
}
