//! Several groups on the connections between two hosts.

use jangada_net::{
    ConnectionClass, HostMessage, HostState, PeerMessage, Route, SendError, TransportEvent,
};
use jangada_raft::{NodeId, Term};

use crate::common::{HOSTED, ROOT, append, heartbeat};
use crate::member::{Member, pair, run};

fn send(from: &Member, route: Route, message: &PeerMessage) -> Result<(), SendError> {
    let sent = from.transport.send_routed(NodeId(2), route, message);
    from.transport.flush();
    sent
}

#[test]
fn messages_of_all_groups_arrive_in_order_with_their_routes() {
    run(async {
        let (one, two) = pair().await;
        let sent = [
            (ROOT, heartbeat(1)),
            (HOSTED, heartbeat(2)),
            (ROOT, PeerMessage::Host(HostMessage::State(HostState::default()))),
            (Route { to_generation: 0, ..HOSTED }, PeerMessage::Host(HostMessage::Probe)),
            (Route { group: u64::MAX, ..HOSTED.reversed() }, heartbeat(3)),
        ];
        for (route, message) in &sent {
            send(&one, *route, message).expect("the connection is open");
        }
        two.until_received(1, ConnectionClass::Control, sent.len()).await;
        let received = two.events().into_iter().filter_map(|event| match event {
            TransportEvent::Received { route, message, .. } => Some((route, message)),
            _ => None,
        });
        assert_eq!(received.collect::<Vec<_>>(), sent);
    });
}

#[test]
fn a_high_term_ends_the_connection_only_in_the_root_group() {
    run(async {
        let (one, two) = pair().await;
        two.transport.set_accepted_term_max(Term(2));
        send(&one, HOSTED, &heartbeat(1)).expect("the connection is open");
        assert_eq!(two.until_received(1, ConnectionClass::Control, 1).await, [heartbeat(1)]);
        one.send(2, &heartbeat(2)).expect("the connection is open");
        one.until_refused("no number of elections explains").await;
        assert_eq!(two.received(1, ConnectionClass::Control), [heartbeat(1)]);
    });
}

#[test]
fn an_invalid_message_of_a_hosted_group_is_counted_and_keeps_the_connection() {
    run(async {
        let (one, two) = pair().await;
        // The entries belong to the root group, so they are invalid in any other.
        let entries = append(0, &[vec![1]]);
        for route in [HOSTED, HOSTED, ROOT] {
            send(&one, route, &entries).expect("the connection is open");
        }
        assert_eq!(two.until_received(1, ConnectionClass::Entries, 1).await, [entries]);
        two.until_refused("dropped an invalid message of member 1 for group 0000000000000009")
            .await;
        assert_eq!(two.transport.stats()[0].receive_failures, 2);
        assert_eq!(one.transport.stats()[0].connections_lost, 0);
    });
}

#[test]
fn a_full_queue_fails_only_the_message_that_does_not_fit() {
    run(async {
        let (one, two) = pair().await;
        let mut queued = 0;
        while one.transport.send_routed(NodeId(2), HOSTED, &heartbeat(1)).is_ok() {
            queued += 1;
        }
        assert_eq!(send(&one, HOSTED, &heartbeat(1)), Err(SendError::Full));
        while two.transport.stats()[0].received_messages < queued {
            tokio::task::yield_now().await;
        }
        send(&one, ROOT, &heartbeat(2)).expect("there is room again");
        assert_eq!(one.transport.stats()[0].connections_lost, 0);
    });
}
