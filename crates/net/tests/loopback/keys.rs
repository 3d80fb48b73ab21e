//! Members that prove their identity, and what other programs can and cannot do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jangada_net::handshake::{PeerKey, PublicKey};
use jangada_net::transport::Proof;
use jangada_net::{ConnectionClass, MemberInfo, MemberList, Peer, TransportConfig, TransportEvent};
use jangada_raft::{NodeId, Term};

use crate::common::heartbeat;
use crate::member::{Member, config, listener, peer, run};

fn proof(key: &Arc<PeerKey>, peers: &[(u64, PublicKey)]) -> Option<Proof> {
    let peers = peers.iter().map(|(id, key)| (NodeId(*id), *key)).collect();
    Some(Proof { key: Arc::clone(key), peers, is_demanded: true })
}

fn key() -> Arc<PeerKey> {
    Arc::new(PeerKey::generate())
}

#[test]
fn members_learn_one_anothers_keys_and_demand_them() {
    run(async {
        let (one, one_address) = listener();
        let (two, two_address) = listener();
        let [first, second] = [key(), key()];
        let of_one = |proof| TransportConfig { proof, ..config(1, vec![peer(2, two_address)]) };
        let of_two = |proof| TransportConfig { proof, ..config(2, vec![peer(1, one_address)]) };
        let one = Member::start(of_one(proof(&first, &[])), one);
        let two = Member::start(of_two(proof(&second, &[])), two);
        one.until_open(2, 1).await;
        two.until_open(1, 1).await;
        two.send(1, &heartbeat(1)).expect("its connections are open");
        one.until_received(2, ConnectionClass::Control, 1).await;
        let keys = BTreeMap::from([(NodeId(2), second.public())]);
        assert_eq!(
            (one.transport.changed_keys(), one.transport.changed_keys()),
            (Some(keys), None)
        );

        // Another program replaces the second member, with another key or with none.
        two.transport.stop();
        drop(two);
        one.until_down(2, 1).await;
        for pretended in [proof(&key(), &[]), None] {
            let (elsewhere, _) = listener();
            let other = Member::start(of_two(pretended), elsewhere);
            other.until_refused("has not proven to member 1").await;
        }
        one.until_refused("has not proven to member 1").await;
        assert_eq!(one.received(2, ConnectionClass::Control).len(), 1, "nothing of it was heard");
    });
}

#[test]
fn a_peer_without_a_key_is_rejected_even_at_the_first_contact() {
    run(async {
        let (one, one_address) = listener();
        let (two, two_address) = listener();
        let proof = proof(&key(), &[]);
        let one =
            Member::start(TransportConfig { proof, ..config(1, vec![peer(2, two_address)]) }, one);
        let two = Member::start(config(2, vec![peer(1, one_address)]), two);
        two.until_refused("has not proven to member 1").await;
        one.until_refused("has not proven to member 1").await;
        let is_up = |event: &TransportEvent| matches!(event, TransportEvent::Up { .. });
        assert!(!one.events().iter().chain(&two.events()).any(is_up));
    });
}

#[test]
fn a_new_member_is_accepted_only_after_a_proof_at_its_listed_address() {
    run(async {
        let (one, one_address) = listener();
        let (two, two_address) = listener();
        let (elsewhere, false_address) = listener();
        let peers = vec![peer(2, two_address)];
        let one =
            Member::start(TransportConfig { proof: proof(&key(), &[]), ..config(1, peers) }, one);
        let of_two = |proof| TransportConfig { proof, ..config(2, vec![peer(1, one_address)]) };
        let mut pretended = of_two(proof(&key(), &[]));
        pretended.advertised.addresses = vec![false_address.to_string()];
        let pretender = Member::start(pretended, elsewhere);
        // A welcome would tell the incarnation.
        pretender.until_refused("cannot connect to member 1").await;
        let is_up = |event: &TransportEvent| matches!(event, TransportEvent::Up { .. });
        assert!(!pretender.events().iter().any(is_up), "{:?}", pretender.events());

        let two = Member::start(of_two(proof(&key(), &[])), two);
        two.until_open(1, 1).await;
        one.until_open(2, 1).await;
        two.send(1, &heartbeat(1)).expect("its connections are open");
        assert_eq!(one.until_received(2, ConnectionClass::Control, 1).await, [heartbeat(1)]);
        one.until_refused("has not proven to member 1").await;
    });
}

#[test]
fn an_unknown_member_is_introduced_by_a_peer() {
    run(async {
        let [(one, one_at), (two, two_at), (three, three_at)] =
            [listener(), listener(), listener()];
        let start = |id, peers, listener| {
            let proof = proof(&key(), &[]);
            let mut config = TransportConfig { proof, ..config(id, peers) };
            config.advertised.addresses = vec![format!("127.0.0.1:{}", 1 + id)];
            Member::start(config, listener)
        };
        let one = start(1, vec![peer(2, two_at)], one);
        let two = start(2, vec![peer(1, one_at), peer(3, three_at)], two);
        let members = [(1, one_at), (2, two_at), (3, three_at)].map(|(id, address)| {
            let Peer { id, addresses } = peer(id, address);
            MemberInfo { id, is_voter: true, addresses }
        });
        two.transport
            .set_member_list(MemberList { members: members.into(), ..MemberList::default() });
        one.until_open(2, 1).await;
        let three = start(3, vec![peer(1, one_at), peer(2, two_at)], three);
        // Only the dialer itself advertises this address, so it is not dialled.
        one.until_open(3, 1).await;
        three.until_open(1, 1).await;
        let stats = three.transport.stats();
        assert!(stats.iter().any(|own| own.peer == NodeId(1) && own.refusals > 0), "{stats:?}");
        three.send(1, &heartbeat(1)).expect("its connections are open");
        one.until_received(3, ConnectionClass::Control, 1).await;
    });
}

/// A welcome tells the member's incarnation.
#[test]
fn a_guest_is_accepted_only_if_it_responds_at_its_claimed_address() {
    run(async {
        let [(one, one_at), (two, two_at), (stranger, _)] = [listener(), listener(), listener()];
        let (_silent, silent_at) = listener();
        let seeds = vec![two_at.to_string(), silent_at.to_string()];
        let of_one = TransportConfig { seeds, proof: proof(&key(), &[]), ..config(1, vec![]) };
        let one = Member::start(of_one, one);
        let guest = |id, listener, claimed: std::net::SocketAddr| {
            let mut config = config(id, vec![peer(1, one_at)]);
            config.advertised.addresses = vec![format!("http://{claimed}")];
            Member::start(TransportConfig { proof: proof(&key(), &[]), ..config }, listener)
        };
        let two = guest(2, two, two_at);
        two.until_open(1, 1).await;
        one.until_open(2, 1).await;
        let stranger = guest(9, stranger, silent_at);
        stranger.until_refused("cannot connect to member 1").await;
        let is_up = |event: &TransportEvent| matches!(event, TransportEvent::Up { .. });
        assert!(!stranger.events().iter().any(is_up), "{:?}", stranger.events());
    });
}

/// The stranger listens where the member's flags or its member list name a peer.
#[test]
fn a_stranger_at_the_address_of_a_stopped_or_former_member_is_no_guest() {
    for (voters, has_key) in [(&[1][..], false), (&[1, 2, 3], true)] {
        run(async {
            let [(one, one_at), (stranger, stale)] = [listener(), listener()];
            let keys = [(2, key().public())];
            let mut of_one = config(1, has_key.then(|| peer(2, stale)).into_iter().collect());
            of_one.proof = proof(&key(), if has_key { &keys } else { &[] });
            of_one.seeds = vec![stale.to_string()];
            of_one.limits.handshake_timeout = Duration::from_secs(1);
            let one = Member::start(of_one, one);
            one.transport.set_member_list(list_of(voters));
            // Before this time has passed, the member rejects every guest, and no event marks it.
            tokio::time::sleep(Duration::from_secs(1)).await;
            let mut config = config(9, vec![peer(1, one_at)]);
            config.proof = proof(&key(), &[]);
            config.advertised.addresses = vec![stale.to_string()];
            Member::start(config, stranger).until_refused("does not know member 9").await;
            assert!(one.transport.stats().iter().all(|stats| stats.peer != NodeId(9)));
        });
    }
}

#[test]
fn a_member_that_reaches_no_majority_accepts_a_guest_at_an_address_in_its_flags() {
    run(async {
        let [(one, one_at), (nine, nine_at)] = [listener(), listener()];
        let mut of_one = TransportConfig { proof: proof(&key(), &[]), ..config(1, vec![]) };
        of_one.seeds = vec![nine_at.to_string()];
        of_one.limits.handshake_timeout = Duration::from_secs(2);
        let one = Member::start(of_one, one);
        one.transport.set_member_list(list_of(&[1, 2, 3]));
        let mut config = config(9, vec![peer(1, one_at)]);
        config.advertised.addresses = vec![nine_at.to_string()];
        let nine = Member::start(TransportConfig { proof: proof(&key(), &[]), ..config }, nine);
        nine.until_open(1, 1).await;
        one.until_open(9, 1).await;
    });
}

fn list_of(voters: &[u64]) -> MemberList {
    let voter = |id: &u64| MemberInfo { id: NodeId(*id), is_voter: true, addresses: Vec::new() };
    MemberList { members: voters.iter().map(voter).collect(), ..MemberList::default() }
}

#[test]
fn a_term_above_the_limit_closes_the_connection() {
    run(async {
        let (one, two) = crate::member::pair().await;
        one.transport.set_accepted_term_max(Term(3));
        let [good, bad] = [3, 4].map(|term| {
            let request = jangada_raft::TimeoutNow { term: Term(term) };
            jangada_net::PeerMessage::Raft(jangada_raft::Message::TimeoutNow(request))
        });
        two.send(1, &good).expect("its connections are open");
        two.send(1, &bad).expect("its connections are open");
        let description = one.until_refused("no number of elections explains").await;
        assert!(
            description.contains("from 127.0.0.1:") && description.contains("term 4"),
            "{description}"
        );
        two.until_told(
            TransportEvent::ConnectionLost { peer: NodeId(1), class: ConnectionClass::Control },
            1,
        )
        .await;
        assert_eq!(one.received(2, ConnectionClass::Control), [good]);
        assert_eq!(one.transport.stats()[0].receive_failures, 1);
    });
}
