//! Attacks on the peer port.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::journals::{Journal, config, journal, places, propose, start_all};
use jangada::NodeId;
use jangada::identity::{LogStatus, OWN_STATE_FILES, OwnState, StateRecord};
use jangada::raw::{Config, FEATURE_LEVEL, Node, NodeError, OwnStateError};
use jangada_net::handshake::{Advertised, PeerKey};
use jangada_net::transport::Proof;
use jangada_net::{
    Peer, PeerMessage, Transport, TransportConfig, TransportEvent, TransportLimits,
    fetch_member_list,
};
use jangada_raft::{Message, Term, VoteResponse};
use jangada_wal::FileDisk;
use tokio::sync::Notify;

/// Only ends a step that hangs.
const HANG: Duration = Duration::from_secs(60);

/// The identity that an attacker claims.
struct Pose {
    member: NodeId,
    proof: Option<Proof>,
    refusal: &'static str,
}

#[test]
fn an_impostor_of_a_member_is_ignored() {
    let directory = tempfile::tempdir().expect("a folder");
    let places = places(3);
    let nodes = start_all(&places, directory.path());
    propose(&nodes[0], b"before");
    let term = nodes[0].handle().status().soft_state.term;

    let (asked, as_whom) = ([places[0].1.clone()], [places[1].1.clone()]);
    let member_list =
        fetch_member_list(&asked, &as_whom, None, HANG).expect("the ids are no secret");
    assert!(member_list.keys.contains_key(&NodeId(1)), "and neither are public keys");
    let proof = || {
        let key = Arc::new(PeerKey::generate());
        Some(Proof { key, peers: member_list.keys.clone(), is_demanded: true })
    };
    let poses = [
        Pose { member: NodeId(2), proof: proof(), refusal: "with another data directory" },
        Pose { member: NodeId(2), proof: None, refusal: "has not proven to member 1" },
        Pose { member: NodeId(9), proof: proof(), refusal: "does not know member 9" },
    ];
    for Pose { member, proof, refusal } in poses {
        let config = TransportConfig { proof, ..dialer(member_list.cluster, member, &places[0].1) };
        attack(config, refusal);
    }
    propose(&nodes[0], b"after");
    assert_eq!(journal(&nodes[2]), [b"before".to_vec(), b"after".to_vec()]);
    assert!(nodes[0].handle().status().soft_state.term < Term(term.0 + 1000));
}

/// What a member has saved in its log's directory.
fn own_state(directory: &Path) -> OwnState {
    let disk = FileDisk::read_only(directory).unwrap();
    loop {
        // A running member may change both copies while they are read.
        match StateRecord::open(disk.clone(), LogStatus::Present) {
            Err(OwnStateError::Damaged) => {}
            record => return record.unwrap().state(),
        }
    }
}

#[test]
fn a_member_keeps_its_peers_keys_with_one_copy_of_its_record_and_does_not_start_with_none() {
    let directory = tempfile::tempdir().unwrap();
    let (places, log) = (places(2), directory.path().join("member-1"));
    let start = |force_new_cluster| {
        let config = Config { force_new_cluster, ..config(NodeId(1), &places, directory.path()) };
        Node::start(config, Journal::default()).wait()
    };
    let mut nodes = start_all(&places, directory.path());
    propose(&nodes[0], b"kept");
    while own_state(&log).peer_keys.is_empty() {
        std::thread::yield_now();
    }
    let other = nodes.pop().unwrap();
    drop(nodes);
    let files = OWN_STATE_FILES.map(|name| log.join(name));

    // A force that is refused must not leave an empty record behind.
    let aside = files.each_ref().map(|file| file.with_extension("aside"));
    files.iter().zip(&aside).for_each(|(file, aside)| std::fs::rename(file, aside).unwrap());
    assert!(matches!(start(true), Err(NodeError::Force(_))));
    assert!(matches!(start(false), Err(NodeError::OwnState { error: OwnStateError::Missing, .. })));
    files.iter().zip(&aside).for_each(|(file, aside)| std::fs::rename(aside, file).unwrap());
    other.stop().wait().unwrap();

    for file in &files {
        let before = own_state(&log);
        std::fs::write(file, "damaged").unwrap();
        start(false).unwrap().stop().wait().unwrap();
        let after = own_state(&log);
        assert_eq!(
            (after.peer_keys, after.boots.count),
            (before.peer_keys, before.boots.count + 1)
        );
    }
    files.iter().for_each(|file| std::fs::write(file, "damaged").unwrap());
    for force in [false, true] {
        let refused = start(force).map(drop).unwrap_err();
        assert!(matches!(refused, NodeError::OwnState { error: OwnStateError::Damaged, .. }));
    }
    // The remedy that the error names.
    files.iter().for_each(|file| std::fs::remove_file(file).unwrap());
    start(true).unwrap().stop().wait().unwrap();
    assert_eq!(journal(&start(false).unwrap()), [b"kept".to_vec()]);
}

/// A program without a key that dials the first member at `address`.
fn dialer(cluster: u64, member: NodeId, address: &str) -> TransportConfig {
    TransportConfig {
        cluster,
        group: 0,
        member,
        incarnation: 7,
        advertised: Advertised::default(),
        seeds: Vec::new(),
        level: FEATURE_LEVEL,
        boots: 0,
        peers: vec![Peer { id: NodeId(1), addresses: vec![address.to_owned()] }],
        limits: TransportLimits::default(),
        security: None,
        proof: None,
        visits: None,
    }
}

/// Dials the first member and claims a high term, until it is rejected for this reason.
fn attack(config: TransportConfig, refusal: &str) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("a runtime is to be had");
    let refused = async {
        let (observed, news) = (Rc::new(RefCell::new(String::new())), Rc::new(Notify::new()));
        let sink = {
            let (observed, news) = (Rc::clone(&observed), Rc::clone(&news));
            Rc::new(move |event| {
                if let TransportEvent::Refused { description, .. } = event {
                    observed.borrow_mut().push_str(&description);
                }
                news.notify_one();
            })
        };
        let listeners: [std::net::TcpListener; 0] = [];
        let transport = Transport::start(config, listeners, sink).unwrap();
        let vote = VoteResponse {
            term: Term(1 << 40),
            granted: false,
            last: jangada_raft::LogId::default(),
        };
        let message = PeerMessage::Raft(Message::VoteResponse(vote));
        while !observed.borrow().contains(refusal) {
            // This is sent only if the members accept the connection.
            let _ = transport.send(NodeId(1), &message);
            transport.flush();
            news.notified().await;
        }
    };
    let refused = async { tokio::time::timeout(HANG, refused).await };
    let outcome = tokio::task::LocalSet::new().block_on(&runtime, refused);
    outcome.unwrap();
}

/// The flags still name an address at which no member runs, and the member has lost its quorum.
#[test]
fn a_member_without_a_quorum_rejects_a_stranger_at_an_outdated_seed() {
    let directory = tempfile::tempdir().expect("a folder");
    let (places, outdated) = (places(2), "127.0.0.1:1".to_owned());
    let start = |id| {
        let mut config = config(NodeId(id), &places, directory.path());
        config.seeds = vec![outdated.clone()];
        // A member without a quorum accepts guests after this time.
        config.transport_limits.handshake_timeout = Duration::from_secs(2);
        Node::start(config, Journal::default()).wait().expect("the member starts")
    };
    let nodes = [start(1), start(2)];
    while own_state(&directory.path().join("member-1")).spent_seeds.is_empty() {
        propose(&nodes[0], b"with a quorum");
    }
    let cluster = config(NodeId(1), &places, directory.path()).cluster;
    nodes.into_iter().for_each(|node| node.stop().wait().unwrap());
    let alone = start(1);
    alone.handle().propose(b"alone").wait().expect_err("it waits for a leader in vain");
    let key = Arc::new(PeerKey::generate());
    let stranger = TransportConfig {
        advertised: Advertised { addresses: vec![outdated.clone()], replaces: 0 },
        proof: Some(Proof { key, peers: BTreeMap::new(), is_demanded: true }),
        ..dialer(cluster, NodeId(9), &places[0].1)
    };
    attack(stranger, "does not know member 9");
}

/// Members run without proof to readmit one that has lost its key, and then learn its new one.
#[test]
fn members_that_run_without_proof_forget_the_keys_of_their_peers() {
    let directory = tempfile::tempdir().expect("a folder");
    let places = places(2);
    let start = |at: usize, demand_proof| {
        let (id, _) = places[at];
        let config = Config { demand_proof, ..config(id, &places, directory.path()) };
        Node::start(config, Journal::default()).wait().expect("the member starts")
    };
    let until = Instant::now() + HANG;
    let serves = |node: &Node<Journal>, command: &[u8]| {
        while node.handle().propose(command).wait().is_err() {
            assert!(Instant::now() < until, "the members do not hear each other");
        }
    };
    let of_member = |id: u64, file: &str| directory.path().join(format!("member-{id}")).join(file);
    let knows_keys = || own_state(&of_member(1, "")).peer_keys.contains_key(&NodeId(2));

    let mut nodes = start_all(&places, directory.path());
    while !knows_keys() {
        serves(&nodes[0], b"with keys");
    }
    for demand_proof in [false, true] {
        for at in 0..nodes.len() {
            nodes.remove(at).stop().wait().unwrap();
            if (at, demand_proof) == (1, false) {
                std::fs::remove_file(of_member(2, "peer-key")).unwrap();
            }
            nodes.insert(at, start(at, demand_proof));
            serves(&nodes[at], b"again");
        }
        while knows_keys() != demand_proof {
            serves(&nodes[0], b"again");
        }
    }
}
