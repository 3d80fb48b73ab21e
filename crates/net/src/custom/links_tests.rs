//! Two members' links, with a test that carries or withholds each envelope.

use std::sync::mpsc;

use super::envelope::{Body, Hop};
use super::*;
use crate::handshake::RefusalCode;
use crate::{DownReason, TransportEvent};

const UNANSWERED_MAX: u64 = 3;

const ROOT: Route = Route::root(0);
const HOSTED: Route = Route { group: 9, from_generation: 2, to_generation: 3 };

struct Outbox(mpsc::Sender<Bytes>);

impl PeerTransport for Outbox {
    fn start(&mut self, _: Inbox) -> io::Result<()> {
        Ok(())
    }

    fn send(&mut self, to: &Peer, _: ConnectionClass, message: Bytes) -> Result<(), QueueFull> {
        assert_eq!(to.addresses, [format!("host-{}", to.id.0)]);
        self.0.send(message).map_err(|_| QueueFull)
    }
}

struct End {
    own: Own,
    links: Links,
    sent: mpsc::Receiver<Bytes>,
}

fn peer(id: u64) -> Peer {
    Peer { id: NodeId(id), addresses: vec![format!("host-{id}")] }
}

impl End {
    /// Member 1 or 2, which lists the other.
    fn start(id: u64, incarnation: u64) -> End {
        let own = Own { cluster: 7, group: 0, member: NodeId(id), incarnation, level: 1 };
        let (outbox, sent) = mpsc::channel();
        let mut links =
            Links::new(own, peer(id).addresses, UNANSWERED_MAX, Box::new(Outbox(outbox)));
        links.set_peers(vec![peer(3 - id)], Vec::new());
        End { own, links, sent }
    }

    fn deliver(&mut self, bytes: Bytes) {
        let envelope = Envelope::decode(&self.own, bytes).expect("a valid envelope");
        self.links.receive(Arrival::Envelope { envelope, bytes: 0 });
    }

    /// The envelope of a message of the class `Entries`.
    fn send(&mut self, number: u64) -> Bytes {
        let message = PeerMessage::LeaderCall { boot_id: 1, number, bytes: Bytes::from("call") };
        self.links.send(NodeId(3 - self.own.member.0), ROOT, &message).expect("the peer is up");
        self.sent.try_recv().expect("it was sent")
    }

    fn received(&mut self) -> Vec<u64> {
        let number = |event| match event {
            TransportEvent::Received {
                message: PeerMessage::LeaderCall { number, .. }, ..
            } => Some(number),
            _ => None,
        };
        self.links.take_events().into_iter().filter_map(number).collect()
    }
}

/// One tick of `one`, and all that follows from it. Returns the events of `one`.
fn exchange(one: &mut End, other: &mut End) -> Vec<TransportEvent> {
    one.links.tick();
    loop {
        let (there, back): (Vec<_>, Vec<_>) =
            (one.sent.try_iter().collect(), other.sent.try_iter().collect());
        if there.is_empty() && back.is_empty() {
            return one.links.take_events();
        }
        there.into_iter().for_each(|bytes| other.deliver(bytes));
        back.into_iter().for_each(|bytes| one.deliver(bytes));
    }
}

fn connected() -> (End, End) {
    let (mut one, mut two) = (End::start(1, 11), End::start(2, 22));
    let events = exchange(&mut one, &mut two);
    assert_eq!(events[0], TransportEvent::Up { peer: NodeId(2), incarnation: 22, level: 1 });
    (one, two)
}

const LOST: TransportEvent =
    TransportEvent::ConnectionLost { peer: NodeId(2), class: ConnectionClass::Entries };

#[test]
fn repeated_and_overtaken_messages_are_dropped_and_the_sender_learns_of_the_gap() {
    let (mut one, mut two) = connected();
    let sent = [1, 2, 3].map(|number| one.send(number));
    [0, 0, 2, 1, 2].into_iter().for_each(|at| two.deliver(sent[at].clone()));
    assert_eq!(two.received(), [1, 3]);
    assert!(exchange(&mut one, &mut two).contains(&LOST));
    assert_eq!(exchange(&mut one, &mut two), [], "a gap is reported once");
}

#[test]
fn the_loss_of_the_last_message_is_reported() {
    let (mut one, mut two) = connected();
    two.deliver(one.send(1));
    assert_eq!(exchange(&mut one, &mut two), []);
    let late = one.send(2);
    assert!(exchange(&mut one, &mut two).contains(&LOST));
    two.deliver(late);
    assert_eq!(two.received(), [1]);
}

#[test]
fn a_restarted_receiver_drops_messages_for_its_earlier_process() {
    let (mut one, mut two) = connected();
    let old = one.send(1);
    two.deliver(old.clone());
    let mut two = End::start(2, 22);
    let events = exchange(&mut one, &mut two);
    let restarted = TransportEvent::Down { peer: NodeId(2), reason: DownReason::Restarted };
    assert!(events.contains(&LOST) && events.contains(&restarted), "{events:?}");
    two.deliver(old);
    two.deliver(one.send(2));
    assert_eq!(two.received(), [2]);
}

#[test]
fn a_late_pong_of_an_earlier_process_does_not_reset_the_link() {
    let (mut one, mut two) = connected();
    one.links.tick();
    two.deliver(one.sent.try_recv().expect("a ping"));
    let late_pong = two.sent.try_recv().expect("a pong");
    let mut two = End::start(2, 22);
    exchange(&mut one, &mut two);
    let message = two.send(1);
    one.deliver(message.clone());
    one.deliver(late_pong);
    assert_eq!(one.links.take_events().len(), 1);
    exchange(&mut one, &mut two);
    one.deliver(message);
    assert_eq!(one.received(), []);
}

#[test]
fn an_earlier_process_that_answered_a_later_ping_does_not_return() {
    let (mut one, mut two) = connected();
    let [first, second] = [(); 2].map(|()| {
        one.links.tick();
        one.sent.try_iter().next().expect("a ping")
    });
    two.deliver(second);
    let late_pong = two.sent.try_recv().expect("a pong");
    let message = two.send(1);
    one.deliver(message.clone());
    assert_eq!(one.received(), [1]);
    let mut two = End::start(2, 22);
    two.deliver(first);
    one.deliver(two.sent.try_iter().last().expect("a pong"));
    one.deliver(late_pong);
    one.deliver(message);
    assert_eq!(one.received(), [], "a repeated message is dropped");
}

#[test]
fn a_silent_peer_is_down_until_it_answers_again() {
    let (mut one, mut two) = connected();
    (0..UNANSWERED_MAX).for_each(|_| one.links.tick());
    assert_eq!(one.links.take_events(), []);
    one.links.tick();
    let down = TransportEvent::Down { peer: NodeId(2), reason: DownReason::Silent };
    assert_eq!(one.links.take_events().last(), Some(&down));
    let read = PeerMessage::ReadIndexRequest { number: 1, confirmation: None };
    assert_eq!(one.links.send(NodeId(2), ROOT, &read), Err(SendError::NotConnected));
    assert!(matches!(exchange(&mut one, &mut two)[0], TransportEvent::Up { .. }));
}

#[test]
fn wiped_and_removed_members_are_refused() {
    let rejected = |code| [TransportEvent::Rejected { by: NodeId(1), code }];
    let (mut one, mut two) = connected();
    assert_eq!(exchange(&mut End::start(2, 23), &mut one), rejected(RefusalCode::Wiped));
    two.links.take_events();
    one.links.set_peers(Vec::new(), vec![NodeId(2)]);
    one.deliver(two.send(1));
    assert_eq!(exchange(&mut two, &mut one), rejected(RefusalCode::Removed));
    assert_eq!(one.received(), []);
}

#[test]
fn an_unlisted_peer_is_a_guest_while_it_answers() {
    let (mut one, mut two) = (End::start(1, 11), End::start(2, 22));
    two.links.set_peers(Vec::new(), Vec::new());
    exchange(&mut one, &mut two);
    two.deliver(one.send(1));
    assert_eq!(two.received(), [1]);
    (0..=UNANSWERED_MAX).for_each(|_| two.links.tick());
    assert_eq!(two.links.stats(), []);
}

#[test]
fn only_a_root_message_above_the_highest_term_is_dropped() {
    use jangada_raft::{Heartbeat, Index, Message, ReadRound};
    let (mut one, mut two) = connected();
    two.links.take_events();
    two.links.term_max = Term(5);
    for (route, term, delivered) in [(ROOT, Term(6), 0), (ROOT, Term(5), 1), (HOSTED, Term(6), 1)] {
        let heartbeat = Heartbeat { term, commit: Index(0), round: ReadRound(0), recover_to: None };
        let message = PeerMessage::Raft(Message::Heartbeat(heartbeat));
        one.links.send(NodeId(2), route, &message).expect("the peer is up");
        two.deliver(one.sent.try_recv().expect("it was sent"));
        assert_eq!(two.links.take_events().len(), delivered);
    }
}

#[test]
fn an_invalid_message_of_a_hosted_group_is_counted_and_leaves_no_gap() {
    let (mut one, mut two) = connected();
    two.links.take_events();
    let proposal = crate::Proposal {
        kind: jangada_entry::EntryType::Command,
        version: 1,
        proposal_id: Default::default(),
        payload: Bytes::from("command"),
    };
    let message = PeerMessage::Forward { term: None, proposals: vec![proposal] };
    let [invalid, valid] = [(); 2].map(|()| {
        one.links.send(NodeId(2), HOSTED, &message).expect("the peer is up");
        one.sent.try_recv().expect("it was sent")
    });
    let mut invalid = invalid.to_vec();
    *invalid.last_mut().expect("it has a payload") ^= 1;
    two.deliver(invalid.into());
    two.deliver(valid);
    let received = TransportEvent::Received { from: NodeId(1), route: HOSTED, message };
    assert_eq!(two.links.take_events(), [received]);
    assert_eq!(two.links.stats()[0].receive_failures, 1);
    assert_eq!(exchange(&mut one, &mut two), [], "other groups see no broken connection");
}

#[test]
fn the_inbox_is_bounded_in_bytes_and_holds_a_burst_of_small_messages() {
    let (mut one, two) = connected();
    let (inbox, mut arrived) = Inbox::new(two.own);
    let small = one.send(1);
    for _ in 0..3 * 20_000 {
        inbox.try_deliver(small.clone()).expect("there is room");
    }
    let bytes = Bytes::from(vec![0; wire::LEADER_CALL_BYTES_MAX]);
    let call = PeerMessage::LeaderCall { boot_id: 1, number: 2, bytes };
    one.links.send(NodeId(2), ROOT, &call).expect("the peer is up");
    let large = one.sent.try_recv().expect("it was sent");
    let taken = (0..100).take_while(|_| inbox.try_deliver(large.clone()).is_ok()).count();
    assert_eq!(taken, (INBOX_BYTES_MAX - 60_000 * ARRIVAL_BYTES_MIN) / large.len());
    assert_eq!(inbox.try_deliver(large.clone()), Err(DeliverError::Full));
    while arrived.try_recv().is_ok() {}
    assert_eq!(inbox.try_deliver(large.clone()), Ok(()));
    drop(arrived);
    assert_eq!(inbox.try_deliver(large), Err(DeliverError::Stopped));
}

#[test]
fn truncated_changed_and_misdirected_envelopes_are_errors() {
    let (mut one, two) = connected();
    let hop = Hop { version: 1, to: NodeId(2), link_id: 1, to_link_id: 2, number: 3 };
    let bodies = [Body::Ping(peer(1).addresses), Body::Pong(Default::default()), Body::Marker(1)];
    let others = bodies.iter().map(|body| envelope::encode(&one.own, hop, body));
    for bytes in others.collect::<Vec<_>>().into_iter().chain([one.send(1)]) {
        assert!(Envelope::decode(&two.own, bytes.clone()).is_ok());
        for at in 0..bytes.len() {
            let mut changed = bytes.to_vec();
            changed[at] ^= 1;
            assert!(Envelope::decode(&two.own, changed.into()).is_err(), "byte {at}");
            assert!(Envelope::decode(&two.own, bytes.slice(..at)).is_err(), "{at} bytes");
        }
        let misdirected = Err(DeliverError::Misdirected { cluster: 7, member: NodeId(2) });
        assert_eq!(Envelope::decode(&Own { cluster: 8, ..two.own }, bytes.clone()), misdirected);
        assert_eq!(Envelope::decode(&Own { member: NodeId(3), ..two.own }, bytes), misdirected);
    }
}

#[test]
fn the_envelope_has_the_documented_layout() {
    let own = Own { cluster: 1, group: 0, member: NodeId(2), incarnation: 4, level: 9 };
    let hop = Hop { version: 1, to: NodeId(3), link_id: 5, to_link_id: 6, number: 7 };
    let bytes = envelope::encode(&own, hop, &Body::Marker(2));
    assert_eq!(bytes[..4], crc32c::crc32c(&bytes[4..]).to_le_bytes());
    assert_eq!(bytes[4..12], [1, 0, 2, 0, 9, 0, 4, 2]);
    assert_eq!(bytes[12..], (1..=7u64).flat_map(u64::to_le_bytes).collect::<Vec<_>>());
}
