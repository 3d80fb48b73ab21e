//! The running hash, on a single member and in a cluster.

use std::io::Read;

use crate::single_member;
use crate::single_member::{Harness, Observed, SELF, THREE, TWO, append, at, matched, propose};
use jangada::driver::{Event, ReadBatch};
use jangada::raw::{
    ApplyResult, Entry, LocalCluster, Options, SnapshotError, SnapshotSupport, SnapshotView,
    StateMachine,
};
use jangada::{Index, NodeId, ProposeError, ReadError};
use jangada_net::PeerMessage;
use jangada_raft::{Message, PreVoteRequest, RoleKind, Term, TimeoutNow, VoteRequest};

/// The indexes whose hashes the leader has requested from a peer, the oldest first.
fn questions(harness: &Harness, peer: NodeId) -> Vec<Index> {
    let index = |message: &PeerMessage| match message {
        PeerMessage::HashRequest { index } => Some(*index),
        _ => None,
    };
    harness.sent_to(peer).filter_map(index).collect()
}

fn answer(from: NodeId, index: Index, hash: u64) -> Event {
    Event::Received { from, message: PeerMessage::HashResponse { index, hash } }
}

fn alive(peer: NodeId, term: u64) -> Event {
    use jangada_raft::{HeartbeatResponse, ReadRound};
    let (term, round) = (Term(term), ReadRound(0));
    single_member::raft(
        peer,
        Message::HeartbeatResponse(HeartbeatResponse { term, round, recovering: None }),
    )
}

/// Waits until the leader has requested the hash of its last applied entry.
fn asked(harness: &mut Harness) -> (Index, u64) {
    let applied = harness.member().status().applied_state.applied.index;
    for _ in 0..100 {
        if questions(harness, TWO).contains(&applied) {
            return (applied, harness.member().status().applied_state.hash);
        }
        harness.sleep();
        harness.step([TWO, THREE].map(|peer| alive(peer, 1)));
    }
    panic!("the leader never asked about {applied}: {:?}", harness.sent);
}

fn differs(harness: &Harness) -> Vec<NodeId> {
    let is_notified = |(to, message): &(NodeId, PeerMessage)| {
        matches!(message, PeerMessage::HashDiffers { .. }).then_some(*to)
    };
    harness.sent.iter().filter_map(is_notified).collect()
}

#[test]
fn members_that_agree_are_asked_once_for_each_index() {
    let mut harness = Harness::leader();
    harness.step([propose(1)]);
    harness.step([matched(TWO, 1, 2), matched(THREE, 1, 2)]);
    let (index, hash) = asked(&mut harness);
    harness.step([answer(TWO, index, hash), answer(THREE, index, hash)]);
    harness.sent.clear();
    for _ in 0..60 {
        harness.sleep();
        harness.step([TWO, THREE].map(|peer| alive(peer, 1)));
    }
    // The leader asks now and then, and never for hashes that it knows.
    assert!(questions(&harness, TWO).len() <= 3, "{:?}", questions(&harness, TWO));
    assert!(differs(&harness).is_empty());
    assert_eq!(harness.member().status().hashes_differ, None);
}

#[test]
fn the_leader_notifies_a_follower_whose_hash_differs() {
    let mut harness = Harness::leader();
    harness.step([propose(1)]);
    harness.step([matched(TWO, 1, 2), matched(THREE, 1, 2)]);
    let (index, hash) = asked(&mut harness);
    harness.step([answer(THREE, index, hash ^ 1)]);
    assert!(differs(&harness).is_empty(), "one against one is no majority");
    harness.step([answer(TWO, index, hash)]);
    assert_eq!(differs(&harness), [THREE]);
    assert!(harness.member().quarantine().is_none());
}

#[test]
fn a_leader_whose_hash_differs_is_quarantined_and_transfers_leadership() {
    let mut harness = Harness::leader();
    harness.step([propose(1)]);
    harness.step([matched(TWO, 1, 2), matched(THREE, 1, 2)]);
    let (index, hash) = asked(&mut harness);
    harness.step([propose(2), Event::Read(ReadBatch(1))]);
    harness.step([answer(TWO, index, hash ^ 1), answer(THREE, index, hash ^ 1)]);
    let quarantine = harness.member().quarantine().unwrap();
    assert_eq!((quarantine.index, quarantine.own, quarantine.others), (index, hash, hash ^ 1));
    assert!(harness.observed.contains(&Observed::Quarantined(quarantine)));
    assert!(harness.observed.contains(&Observed::ReadRejected(1)), "{:?}", harness.observed);
    // The command in flight is committed, and not applied to a wrong state.
    harness.step([matched(TWO, 1, 3), matched(THREE, 1, 3)]);
    assert!(
        !harness.observed.iter().any(|observed| matches!(observed, Observed::Reply(2, _))),
        "{:?}",
        harness.observed
    );
    harness.step([propose(3), Event::Read(ReadBatch(2))]);
    assert!(harness.observed.contains(&Observed::Reject(3, ProposeError::Quarantined)));
    assert!(harness.observed.contains(&Observed::ReadRejected(2)));
    let summoned = harness
        .sent_to(TWO)
        .any(|message| matches!(message, PeerMessage::Raft(Message::TimeoutNow(_))));
    assert!(summoned, "{:?}", harness.sent);
    let before_us = harness.now_us;
    while harness.now_us < before_us + 3 * Options::default().election_timeout_us {
        harness.sleep();
        harness.step([TWO, THREE].map(|peer| alive(peer, 1)));
    }
    assert_eq!(harness.member().status().soft_state.role, RoleKind::Follower);
    assert!(
        harness.observed.contains(&Observed::InDoubt(2)),
        "the client learns of the doubt: {:?}",
        harness.observed
    );
}

#[test]
fn two_members_that_differ_are_reported_to_the_operator_once() {
    let mut harness = Harness::leader();
    harness.step([propose(1)]);
    harness.step([matched(TWO, 1, 2), matched(THREE, 1, 2)]);
    let (index, hash) = asked(&mut harness);
    // The third member never responds.
    harness.step([answer(TWO, index, hash ^ 1)]);
    let before_us = harness.now_us;
    while harness.now_us < before_us + 40_000_000 {
        harness.sleep();
        harness.step([TWO, THREE].map(|peer| alive(peer, 1)));
        let newest = questions(&harness, TWO).last().copied();
        if let Some(asked) = newest {
            harness.step([answer(TWO, asked, hash ^ 1)]);
        }
    }
    let observed = harness
        .observed
        .iter()
        .filter(|observed| matches!(observed, Observed::HashesDiffer(..)))
        .count();
    assert_eq!(observed, 1, "{:?}", harness.observed);
    assert_eq!(harness.member().status().hashes_differ, Some(index));
    assert!(harness.member().quarantine().is_none() && differs(&harness).is_empty());
}

#[test]
fn three_members_that_all_differ_are_reported_to_the_operator() {
    let mut harness = Harness::leader();
    let (index, hash) = asked(&mut harness);
    harness.step([answer(TWO, index, hash ^ 1), answer(THREE, index, hash ^ 2)]);
    assert!(harness.observed.contains(&Observed::HashesDiffer(index, 3)), "{:?}", harness.observed);
}

/// A follower of `TWO` that has applied one command.
fn follower() -> (Harness, u64) {
    let mut harness = Harness::follower();
    harness.step([append(TWO, 1, at(0, 0), 1, 1)]);
    assert_eq!(harness.member().status().applied_state.applied.index, Index(1));
    let hash = harness.member().status().applied_state.hash;
    (harness, hash)
}

fn told_to_differ(from: NodeId, index: u64, hash: u64) -> Event {
    Event::Received { from, message: PeerMessage::HashDiffers { index: Index(index), hash } }
}

#[test]
fn a_follower_answers_a_hash_request_once_the_index_is_applied() {
    let (mut harness, hash) = follower();
    let ask = |index| Event::Received {
        from: TWO,
        message: PeerMessage::HashRequest { index: Index(index) },
    };
    harness.sent.clear();
    harness.step([ask(1), ask(3)]);
    let answers = |harness: &Harness| -> Vec<_> {
        let answer = |message: &PeerMessage| match message {
            PeerMessage::HashResponse { index, hash } => Some((index.0, *hash)),
            _ => None,
        };
        harness.sent_to(TWO).filter_map(answer).collect()
    };
    assert_eq!(answers(&harness), [(1, hash)]);
    harness.step([append(TWO, 1, at(1, 1), 4, 4)]);
    let known = answers(&harness);
    assert_eq!(known.len(), 2);
    assert_eq!(known[1].0, 3);
    assert_ne!(
        known[1].1,
        harness.member().status().applied_state.hash,
        "that is the hash of the fourth"
    );
    // Many requests for much later indexes cost nothing.
    harness.step((0..1000).map(|n| ask(1000 + n)));
    assert!(harness.member().bounds().iter().all(|bound| bound.held <= bound.max));
}

#[test]
fn a_follower_is_quarantined_only_by_its_leader_and_only_if_its_hash_differs() {
    let (mut harness, hash) = follower();
    harness.step([told_to_differ(THREE, 1, hash ^ 1)]);
    harness.step([told_to_differ(TWO, 1, hash)]);
    harness.step([told_to_differ(TWO, 7, hash ^ 1)]);
    assert!(harness.member().quarantine().is_none());
    harness.step([told_to_differ(TWO, 1, hash ^ 1)]);
    assert!(harness.member().quarantine().is_some());
}

#[test]
fn a_quarantined_follower_neither_serves_nor_votes_nor_campaigns() {
    let (mut harness, hash) = follower();
    harness.step([told_to_differ(TWO, 1, hash ^ 1)]);
    harness.step([propose(1), Event::Read(ReadBatch(1))]);
    assert!(harness.observed.contains(&Observed::Reject(1, ProposeError::Quarantined)));
    assert!(harness.observed.contains(&Observed::ReadRejected(1)));
    harness.step([append(TWO, 1, at(1, 1), 2, 2)]);
    assert_eq!(
        harness.member().status().applied_state.applied.index,
        Index(1),
        "nothing more is applied"
    );
    assert_eq!(harness.member().status().commit, Index(2), "its log is as good as anyone's");
    harness.sent.clear();
    harness.step([single_member::raft(TWO, Message::TimeoutNow(TimeoutNow { term: Term(1) }))]);
    for _ in 0..40 {
        harness.sleep();
    }
    assert_eq!(harness.member().status().soft_state.role, RoleKind::Follower);
    let (term, last) = (Term(2), at(9, 1));
    harness
        .step([single_member::raft(THREE, Message::PreVoteRequest(PreVoteRequest { term, last }))]);
    let vote = VoteRequest { term, last, transfer: true };
    harness.step([single_member::raft(THREE, Message::VoteRequest(vote))]);
    assert!(harness.sent.is_empty(), "{:?}", harness.sent);
    assert_eq!(harness.member().status().soft_state.term, Term(1));
    assert_eq!(harness.member().id(), SELF);
}

const LIE: u64 = 1 << 40;

/// Adds up the lengths of the commands. One member miscounts after a while.
struct Sum {
    sum: u64,
    lies_from: u64,
}

impl StateMachine for Sum {
    type Reply = u64;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
        for command in commands {
            self.sum += command.payload().len() as u64;
            if self.sum == self.lies_from {
                self.sum += LIE;
            }
            results.push(ApplyResult { reply: self.sum, digest: self.sum });
        }
    }
}

struct SavedSum(Sum);

impl StateMachine for SavedSum {
    type Reply = u64;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
        self.0.apply(commands, results);
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn view(&self) -> SnapshotView {
        let sum = self.0.sum;
        SnapshotView::new(move |out| out.write_all(&sum.to_le_bytes()))
    }

    fn load(&mut self, input: &mut dyn Read) -> Result<(), SnapshotError> {
        let mut sum = [0; 8];
        input.read_exact(&mut sum)?;
        self.0.sum = u64::from_le_bytes(sum);
        Ok(())
    }
}

/// Runs in real time. The miscounting member may be the leader.
#[test]
fn a_wrong_state_is_replaced_by_a_snapshot_and_the_member_serves_again() {
    let lies_from = |id: NodeId| if id.0 == 2 { 20 } else { 0 };
    let machine = |id| SavedSum(Sum { sum: 0, lies_from: lies_from(id) });
    let options = Options { leader_wait_us: 1_000_000, ..Options::default() };
    let cluster = LocalCluster::start(3, options, machine).unwrap();
    let [honest, liar, _] = cluster.handles() else { panic!("three members") };
    for _ in 0..20 {
        honest.propose(b"a").wait().expect("a healthy cluster");
    }
    while liar.status().snapshots_installed == 0 {
        let _ = honest.propose(b"b").wait();
    }
    let counted = loop {
        if let Ok(counted) = honest.propose(b"c").wait() {
            break counted;
        }
    };
    let read = loop {
        if let Ok(sum) = liar.read(|machine| machine.0.sum).wait() {
            break sum;
        }
    };
    assert_eq!(read, counted);
    assert_eq!(liar.status().quarantine, None);
    let replied = loop {
        if let Ok(replied) = liar.propose(b"d").wait() {
            break replied;
        }
    };
    assert!(counted < replied && replied < LIE, "{replied}");
}

/// Runs in real time. The miscounting member may be the leader.
#[test]
fn a_member_with_a_wrong_state_is_detected_and_quarantined() {
    let liar = 1;
    let machine = |id: NodeId| Sum { sum: 0, lies_from: if id.0 == liar + 1 { 20 } else { 0 } };
    let options = Options { leader_wait_us: 1_000_000, ..Options::default() };
    let cluster = LocalCluster::start(3, options, machine).unwrap();
    let handles = cluster.handles();
    for _ in 0..20 {
        handles[0].propose(b"a").wait().expect("a healthy cluster");
    }
    let liar = &handles[liar as usize];
    while liar.status().quarantine.is_none() {
        // The others continue, except while leadership changes.
        let _ = handles[0].propose(b"b").wait();
    }
    assert_eq!(liar.read(|sum| sum.sum).wait(), Err(ReadError::Quarantined));
    assert_eq!(liar.propose(b"c").wait(), Err(ProposeError::Quarantined));
    let counted = loop {
        if let Ok(counted) = handles[0].propose(b"d").wait() {
            break counted;
        }
    };
    assert!(counted < LIE, "{counted} was counted right");
    assert!(handles[0].status().quarantine.is_none() && handles[2].status().quarantine.is_none());
    // The quarantined member applies nothing more, and does not keep the others from purging their
    // logs.
    let applied = liar.status().applied_state.applied.index;
    while handles[0].status().last_purged.index <= applied {
        let proposals: Vec<_> = (0..500).map(|_| handles[0].propose(b"e")).collect();
        assert!(proposals.into_iter().all(|proposed| proposed.wait().is_ok()));
    }
}
