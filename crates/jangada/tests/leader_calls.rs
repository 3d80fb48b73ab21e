//! Leader calls, and proposals for a single term.

use bytes::Bytes;
use jangada::ProposeError;
use jangada::driver::{Event, RequestId};
use jangada::raw::{LeaderCallError, LeaderCaller, LocalCluster, Options};
use jangada_net::wire::LEADER_CALL_BYTES_MAX;
use jangada_net::{LeaderCallRejection, PeerMessage};
use jangada_raft::Term;

use crate::single_member::{Harness, Journal, Observed, PROCESS, THREE, TWO, builder, heartbeat};

fn consult(ticket: u64) -> Event {
    Event::CallLeader {
        request_id: RequestId(ticket),
        bytes: Bytes::from_static(b"what time is it?"),
    }
}

fn counsel(boot_id: u64, number: u64, outcome: Result<Bytes, LeaderCallRejection>) -> Event {
    Event::Received {
        from: TWO,
        message: PeerMessage::LeaderCallResponse { boot_id, number, outcome },
    }
}

fn answer() -> Bytes {
    Bytes::from_static(b"late")
}

fn asked(harness: &Harness) -> usize {
    let is_one =
        |(_, message): &&(_, PeerMessage)| matches!(message, PeerMessage::LeaderCall { .. });
    harness.sent.iter().filter(is_one).count()
}

#[test]
fn a_leader_call_waits_for_a_leader_and_gets_one_response() {
    let mut harness = Harness::new();
    harness.step([consult(1)]);
    assert_eq!((asked(&harness), &harness.leader_responses[..]), (0, &[][..]));
    harness.step([heartbeat(TWO, 1, 0)]);
    assert_eq!(asked(&harness), 1);
    harness.step([counsel(PROCESS + 1, 1, Ok(answer()))]);
    assert!(harness.leader_responses.is_empty(), "that was for another process");
    harness.step([counsel(PROCESS, 1, Ok(answer())), counsel(PROCESS, 1, Ok(Bytes::new()))]);
    assert_eq!(harness.leader_responses, [(1, Ok(answer()))]);
}

#[test]
fn a_leader_call_is_in_doubt_after_a_leader_change_and_not_resent() {
    let mut harness = Harness::follower();
    harness.step([consult(1)]);
    harness.step([heartbeat(THREE, 2, 0)]);
    assert_eq!(harness.leader_responses, [(1, Err(LeaderCallError::InDoubt))]);
    harness.step([counsel(PROCESS, 1, Ok(answer()))]);
    assert_eq!((asked(&harness), harness.leader_responses.len()), (1, 1));
    harness.step([consult(2), Event::ConnectionLost(THREE)]);
    harness.step([Event::ConnectionLost(THREE)]);
    assert_eq!(harness.leader_responses[1..], [(2, Err(LeaderCallError::InDoubt))]);
}

#[test]
fn a_leader_call_without_a_leader_or_response_times_out() {
    let mut harness = Harness::new();
    harness.step([consult(1)]);
    let wait_us = Options::default().leader_wait_us;
    while harness.now_us < wait_us {
        harness.sleep();
    }
    assert_eq!(harness.leader_responses, [(1, Err(LeaderCallError::NoLeader))]);
    let mut harness = Harness::follower();
    harness.step([consult(1)]);
    while harness.now_us < wait_us {
        harness.sleep_until(harness.now_us + 500_000, TWO, 1);
    }
    assert_eq!(harness.leader_responses, [(1, Err(LeaderCallError::InDoubt))]);
}

#[test]
fn the_leaders_application_responds_to_calls_from_any_member() {
    let mut harness = Harness::leader();
    let message = PeerMessage::LeaderCall { boot_id: 5, number: 6, bytes: answer() };
    harness.step([consult(1), Event::Received { from: TWO, message: message.clone() }]);
    let from: Vec<_> = harness.leader_calls.iter().map(|asked| (asked.from, asked.term)).collect();
    let peer = LeaderCaller::Peer { peer: TWO, boot_id: 5, number: 6 };
    assert_eq!(from.len(), 2);
    assert!(from.contains(&(LeaderCaller::Own(RequestId(1)), Term(1))));
    assert!(from.contains(&(peer, Term(1))));
    for to in [peer, LeaderCaller::Own(RequestId(1))] {
        harness.step([Event::RespondToCall { to, outcome: Ok(answer()) }]);
    }
    assert_eq!(harness.leader_responses, [(1, Ok(answer()))]);
    let observed = PeerMessage::LeaderCallResponse { boot_id: 5, number: 6, outcome: Ok(answer()) };
    assert!(harness.sent.contains(&(TWO, observed)));
    harness.step([heartbeat(THREE, 2, 0)]);
    harness.step([Event::Received { from: TWO, message }]);
    let refused = Err(LeaderCallRejection::NotLeader);
    let observed = PeerMessage::LeaderCallResponse { boot_id: 5, number: 6, outcome: refused };
    assert!(harness.sent.contains(&(TWO, observed)));
    assert_eq!(harness.leader_calls.len(), 2);
}

#[test]
fn a_response_waits_for_the_connection_to_a_caller_that_has_just_started() {
    let mut harness = Harness::leader();
    let response = PeerMessage::LeaderCallResponse { boot_id: 5, number: 6, outcome: Ok(answer()) };
    let sent = |harness: &Harness| harness.sent_to(TWO).filter(|sent| **sent == response).count();
    harness.step([Event::NotAnswered { peer: TWO, response: response.clone() }]);
    harness.step([Event::ConnectionUp(THREE)]);
    assert_eq!(sent(&harness), 0);
    harness.step([Event::ConnectionUp(TWO), Event::ConnectionUp(TWO)]);
    assert_eq!(sent(&harness), 1);
}

#[test]
fn oversized_and_excess_leader_calls_are_rejected() {
    let mut harness = Harness::new();
    let bytes = Bytes::from(vec![0; LEADER_CALL_BYTES_MAX + 1]);
    harness.step([Event::CallLeader { request_id: RequestId(1), bytes }]);
    assert_eq!(harness.leader_responses, [(1, Err(LeaderCallError::TooLarge))]);
    harness.step((2..2000).map(consult));
    assert_eq!(harness.leader_responses.last(), Some(&(1999, Err(LeaderCallError::Busy))));
    assert!(harness.leader_responses.len() < 1000);
}

#[test]
fn propose_in_term_succeeds_only_in_that_term_and_is_never_forwarded() {
    let in_term = |sequence: u64, term: u64| Event::ProposeInTerm {
        builder: builder(sequence, b"mine"),
        term: Term(term),
    };
    let mut harness = Harness::leader();
    let last = harness.member().status().last.0;
    harness.step([in_term(1, 0), in_term(2, 1), in_term(3, 2)]);
    let ended = || Observed::Reject(1, ProposeError::TermEnded);
    assert_eq!(harness.observed, [ended(), Observed::Reject(3, ProposeError::NoLeader)]);
    assert_eq!(harness.member().status().last.0, last + 1);
    for mut harness in [Harness::follower(), Harness::new()] {
        let term = harness.member().status().soft_state.term;
        harness.step([in_term(1, term.0)]);
        assert_eq!(harness.observed, [ended()]);
        let forwards =
            |(_, message): &(_, PeerMessage)| matches!(message, PeerMessage::Forward { .. });
        assert!(!harness.sent.iter().any(forwards));
    }
}

#[test]
fn any_member_reaches_the_leaders_application() {
    let cluster = LocalCluster::start(3, Options::default(), |_| Journal::default());
    let cluster = cluster.expect("three members start");
    let handles = cluster.handles().to_vec();
    let unheard = handles[0].call_leader(answer()).wait();
    assert!(matches!(unheard, Err(LeaderCallError::Busy)), "not accepted: {unheard:?}");
    let serving = handles.clone().into_iter().map(|handle| {
        let mut asked = handle.leader_calls();
        std::thread::spawn(move || {
            let mut answered = 0;
            while let Some(asked) = block_on(asked.next()) {
                let answer = [b"re: ", &asked.bytes[..]].concat();
                handle.respond(asked.from, Some(answer.into()));
                answered += 1;
            }
            answered
        })
    });
    let serving: Vec<_> = serving.collect();
    for handle in &handles {
        // Leadership may move while the cluster is young.
        let reply = loop {
            match handle.call_leader(answer()).wait() {
                Ok(reply) => break reply,
                Err(error) => assert_ne!(error, LeaderCallError::Stopped),
            }
        };
        assert_eq!(reply, "re: late");
    }
    drop(cluster);
    let answered: u32 = serving.into_iter().map(|one| one.join().unwrap()).sum();
    assert!(answered >= 3);
    assert_eq!(handles[0].call_leader(answer()).wait(), Err(LeaderCallError::Stopped));
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    struct Unpark(std::thread::Thread);
    impl std::task::Wake for Unpark {
        fn wake(self: std::sync::Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = std::sync::Arc::new(Unpark(std::thread::current())).into();
    let mut context = std::task::Context::from_waker(&waker);
    loop {
        match future.as_mut().poll(&mut context) {
            std::task::Poll::Ready(output) => return output,
            std::task::Poll::Pending => std::thread::park(),
        }
    }
}
