//! Peers that are added, moved and removed while the transport runs, and member list requests of
//! new servers.

use std::time::Duration;

use jangada_net::handshake::RefusalCode;
use jangada_net::{
    ConnectionClass, MemberInfo, MemberList, MemberListError, Peer, SendError, TransportConfig,
    TransportEvent, fetch_member_list,
};
use jangada_raft::NodeId;

use crate::common::heartbeat;
use crate::member::{CLUSTER, Member, config, listener, pair, peer, run};

#[test]
fn set_peers_adds_moves_and_removes_a_peer() {
    run(async {
        let (one, one_address) = listener();
        let (two, two_address) = listener();
        let one = Member::start(config(1, vec![]), one);
        let two = Member::start(config(2, vec![peer(1, one_address)]), two);
        assert_eq!(one.send(2, &heartbeat(1)), Err(SendError::UnknownPeer));
        one.transport.set_peers(vec![peer(2, two_address)], vec![]);
        one.until_open(2, 1).await;
        two.until_open(1, 1).await;

        // The peer stops, and restarts at another address.
        two.transport.stop();
        drop(two);
        one.until_down(2, 1).await;
        let (two, two_address) = listener();
        let two = Member::start(config(2, vec![peer(1, one_address)]), two);
        one.transport.set_peers(vec![peer(2, two_address)], vec![]);
        one.until_open(2, 2).await;
        // Without addresses, the peer keeps its old ones.
        one.transport.set_peers(vec![Peer { id: NodeId(2), addresses: vec![] }], vec![]);
        one.send(2, &heartbeat(2)).expect("its connections are open");
        one.transport.flush();
        two.until_received(1, ConnectionClass::Control, 1).await;

        one.transport.set_peers(vec![], vec![]);
        assert_eq!(one.send(2, &heartbeat(3)), Err(SendError::UnknownPeer));
    });
}

#[test]
fn an_unknown_member_is_dialled_at_the_address_it_advertises() {
    run(async {
        let (one, one_address) = listener();
        let (two, two_address) = listener();
        // Its flags contain the address, but not the member ID.
        let seeds = vec![two_address.to_string()];
        let one = Member::start(TransportConfig { seeds, ..config(1, vec![]) }, one);
        let mut unheard = config(2, vec![peer(1, one_address)]);
        unheard.advertised.addresses = vec![format!("http://{two_address}")];
        let two = Member::start(unheard, two);
        two.until_open(1, 1).await;
        one.until_open(2, 1).await;
        one.send(2, &heartbeat(1)).expect("its connections are open");
        one.transport.flush();
        two.until_received(1, ConnectionClass::Control, 1).await;
        let up = TransportEvent::Up { peer: NodeId(2), incarnation: 1002, level: 7 };
        one.until_told(up, 1).await;
    });
}

#[test]
fn a_removed_member_is_rejected_with_the_reason() {
    run(async {
        let (one, two) = pair().await;
        one.transport.set_peers(vec![], vec![NodeId(2)]);
        let code = RefusalCode::Removed;
        two.until_told(TransportEvent::Rejected { by: NodeId(1), code }, 1).await;
        let description = two.until_refused("was removed from the cluster").await;
        assert!(description.contains("add it as a new member"), "{description}");
    });
}

#[test]
fn a_member_with_a_wiped_data_directory_is_rejected_with_the_reason() {
    run(async {
        let (one, one_address) = listener();
        let (two, two_address) = listener();
        let one = Member::start(config(1, vec![peer(2, two_address)]), one);
        one.transport.expect_incarnation(NodeId(2), Some(4));
        let two = Member::start(config(2, vec![peer(1, one_address)]), two);
        let code = RefusalCode::Wiped;
        two.until_told(TransportEvent::Rejected { by: NodeId(1), code }, 1).await;
        let innocent = |event: &TransportEvent| !matches!(event, TransportEvent::Rejected { .. });
        assert!(one.events().iter().all(innocent));
    });
}

#[test]
fn a_rejection_is_reported_although_another_address_of_the_peer_is_unreachable() {
    run(async {
        let (one, one_address) = listener();
        let (two, two_address) = listener();
        let one = Member::start(config(1, vec![peer(2, two_address)]), one);
        one.transport.expect_incarnation(NodeId(2), Some(4));
        let mut moved = peer(1, one_address);
        moved.addresses.push("127.0.0.1:1".to_owned());
        let two = Member::start(config(2, vec![moved]), two);
        let code = RefusalCode::Wiped;
        two.until_told(TransportEvent::Rejected { by: NodeId(1), code }, 1).await;
    });
}

#[test]
fn a_new_server_learns_its_member_id() {
    run(async {
        let (one, one_address) = listener();
        let one = Member::start(config(1, vec![]), one);
        let member = |id, address: &str| MemberInfo {
            id: NodeId(id),
            is_voter: id == 1,
            addresses: vec![address.to_owned()],
        };
        let members = vec![member(1, &one_address.to_string()), member(9, "http://new:2380")];
        let member_list =
            MemberList { version: 1, members: members.clone(), ..MemberList::default() };
        one.transport.set_member_list(member_list);

        let ask = move |own: &str, timeout| {
            let (members, own) = (vec![format!("http://{one_address}")], vec![own.to_owned()]);
            tokio::task::spawn_blocking(move || fetch_member_list(&members, &own, None, timeout))
        };
        let found = ask("http://new:2380", Duration::from_secs(60)).await.expect("no panic");
        let member = Some(NodeId(9));
        let expected =
            MemberList { cluster: CLUSTER, version: 1, member, members, ..MemberList::default() };
        assert_eq!(found, Ok(expected));

        let unknown = ask("other:2380", Duration::from_millis(1)).await.expect("no panic");
        let Err(MemberListError::Unknown { own, .. }) = &unknown else { panic!("{unknown:?}") };
        assert_eq!(own, "other:2380");
    });
}

#[test]
fn an_unanswered_member_list_request_names_the_address() {
    let (_, address) = listener();
    let failed = fetch_member_list(
        &[address.to_string()],
        &["a:1".to_owned()],
        None,
        Duration::from_millis(1),
    );
    let Err(MemberListError::Unreachable { tried }) = failed else { panic!("{failed:?}") };
    assert!(tried.contains(&address.to_string()), "{tried}");
}
