//! All pairs of roles and messages.

use super::*;
use crate::contract::{
    AppendRequest, Configuration, Heartbeat, Index, InitialState, Limits, LogIdRange,
    PreVoteRequest, TimeoutNow, VoteRequest, WriteNumber,
};

fn member(voters: u64) -> Raft {
    Raft::new(InitialState {
        id: NodeId(1),
        hard_state: Default::default(),
        configuration: Configuration::of_voters((1..=voters).map(NodeId)),
        log: LogIdRange::empty(LogId::default()),
        commit: Index(0),
        limits: Limits::default(),
        configurations: Vec::new(),
        recovering: None,
    })
}

fn in_role(role: RoleKind) -> Raft {
    let mut raft = member(3);
    let mut out = Vec::new();
    let granted = |term| Message::PreVoteResponse(PreVoteResponse { term, granted: true });
    let inputs = [
        Input::Timer(Timer::Election),
        Input::Receive { from: NodeId(2), message: granted(Term(1)) },
        Input::Persisted { write: WriteNumber(1), last: LogId::default() },
        Input::Receive {
            from: NodeId(2),
            message: Message::VoteResponse(VoteResponse {
                term: Term(1),
                granted: true,
                last: LogId::default(),
            }),
        },
    ];
    for input in inputs {
        if raft.role() == role {
            break;
        }
        raft.step(input, &mut out);
    }
    assert_eq!(raft.role(), role);
    raft
}

fn messages(term: Term) -> Vec<Message> {
    let last = LogId::default();
    let range = LogIdRange::empty(last);
    let outcome = AppendOutcome::Match(Index(0));
    let (commit, round) = (Index(0), ReadRound(0));
    vec![
        Message::PreVoteRequest(PreVoteRequest { term, last }),
        Message::PreVoteResponse(PreVoteResponse { term, granted: false }),
        Message::PreVoteResponse(PreVoteResponse { term: Term(term.0 + 1), granted: true }),
        Message::VoteRequest(VoteRequest { term, last, transfer: false }),
        Message::VoteResponse(VoteResponse { term, granted: true, last }),
        Message::VoteResponse(VoteResponse { term, granted: false, last }),
        Message::AppendRequest(AppendRequest { term, range, commit, configurations: Vec::new() }),
        Message::AppendResponse(AppendResponse { term, outcome, recovering: None }),
        Message::Heartbeat(Heartbeat { term, commit, round, recover_to: None }),
        Message::HeartbeatResponse(HeartbeatResponse { term, round, recovering: None }),
        Message::TimeoutNow(TimeoutNow { term }),
    ]
}

const ROLES: [RoleKind; 4] =
    [RoleKind::Follower, RoleKind::PreCandidate, RoleKind::Candidate, RoleKind::Leader];

#[test]
fn exactly_the_forbidden_pairs_break_election_safety() {
    for role in ROLES {
        let ready = in_role(role);
        for message in messages(ready.term()) {
            let from_leader = matches!(
                message,
                Message::AppendRequest(_) | Message::Heartbeat(_) | Message::TimeoutNow(_)
            );
            let expected = role == RoleKind::Leader && from_leader;
            assert_eq!(is_forbidden(role, &message), expected, "{role:?} {message:?}");
            let outcome = std::panic::catch_unwind(|| {
                let mut raft = ready.clone();
                let input = Input::Receive { from: NodeId(3), message: message.clone() };
                raft.step(input, &mut Vec::new());
                raft.check_invariants();
            });
            assert_eq!(outcome.is_err(), expected, "{role:?} {message:?}");
        }
    }
}

#[test]
fn a_higher_term_makes_a_follower_of_every_role() {
    for role in ROLES {
        let ready = in_role(role);
        let higher = Term(ready.term().0 + 5);
        for message in messages(higher) {
            let is_pre_vote = match &message {
                Message::PreVoteRequest(_) => true,
                Message::PreVoteResponse(response) => response.granted,
                Message::VoteRequest(_) => role == RoleKind::Leader,
                _ => false,
            };
            let mut raft = ready.clone();
            let input = Input::Receive { from: NodeId(3), message: message.clone() };
            raft.step(input, &mut Vec::new());
            let expected = match &message {
                _ if is_pre_vote => ready.term(),
                Message::TimeoutNow(_) => Term(higher.0 + 1),
                _ => higher,
            };
            assert_eq!(raft.term(), expected, "{role:?} {message:?}");
            let becomes = match &message {
                _ if is_pre_vote => role,
                Message::TimeoutNow(_) => RoleKind::Candidate,
                _ => RoleKind::Follower,
            };
            assert_eq!(raft.role(), becomes, "{role:?} {message:?}");
        }
    }
}

#[test]
fn a_term_beyond_all_elections_changes_nothing() {
    for role in ROLES {
        let mut ready = in_role(role);
        ready.step(Input::Flush, &mut Vec::new());
        let believed = ready.accepted_term_max();
        for message in messages(Term(believed.0 + 1)) {
            let mut raft = ready.clone();
            let input = Input::Receive { from: NodeId(3), message: message.clone() };
            let mut out = Vec::new();
            raft.step(input, &mut out);
            assert_eq!((&raft, &out), (&ready, &Vec::new()), "{role:?} {message:?}");
        }
        let heartbeat =
            Heartbeat { term: believed, commit: Index(0), round: ReadRound(0), recover_to: None };
        let message = Message::Heartbeat(heartbeat);
        ready.step(Input::Receive { from: NodeId(3), message }, &mut Vec::new());
        assert_eq!(ready.term(), believed, "{role:?}: a member that was away for long catches up");
    }
}

#[test]
fn a_timer_of_another_role_changes_nothing() {
    use RoleKind::{Candidate, Follower, Leader, PreCandidate};
    for (timer, roles) in [
        (Timer::Heartbeat, &[Follower, PreCandidate, Candidate][..]),
        (Timer::QuorumCheck, &[Follower, PreCandidate, Candidate]),
        (Timer::MinElectionTimeout, &[PreCandidate, Candidate, Leader]),
        (Timer::Election, &[Leader]),
        (Timer::FastElectionTimeout, &[Follower, PreCandidate, Candidate, Leader]),
        (Timer::Transfer, &[Follower, PreCandidate, Candidate, Leader]),
    ] {
        for role in roles {
            let mut raft = in_role(*role);
            let mut out = Vec::new();
            raft.step(Input::Flush, &mut out);
            out.clear();
            let before = raft.clone();
            raft.step(Input::Timer(timer), &mut out);
            assert_eq!((&raft, &out), (&before, &Vec::new()), "{timer:?} {role:?}");
        }
    }
}
