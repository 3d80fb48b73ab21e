//! Chosen histories of operators' requests.

use jangada::driver::{Event, Peers, RequestId};
use jangada::raw::{ChangeError, Configuration, MemberChange, Options};
use jangada_net::{AdminError, AdminRequest, AdminResponse, ConfigurationTag, PeerMessage};
use jangada_raft::{Index, LogId, NodeId};

use crate::single_member::{
    Harness, Observed, PROCESS, SELF, THREE, TWO, append, heartbeat, matched,
};

pub(crate) fn wanted(voters: &[NodeId]) -> MemberChange {
    MemberChange { voters: voters.to_vec(), ..MemberChange::default() }
}

pub(crate) fn change(ticket: u64, voters: &[NodeId]) -> Event {
    Event::ChangeMembers {
        request_id: RequestId(ticket),
        change: wanted(voters),
        tag: ConfigurationTag::ANY,
    }
}

pub(crate) fn transfer(ticket: u64, to: NodeId) -> Event {
    Event::TransferLeadership { request_id: RequestId(ticket), to: Some(to) }
}

pub(crate) fn answer(boot_id: u64, number: u64, response: AdminResponse) -> Event {
    Event::Received { from: TWO, message: PeerMessage::AdminResponse { boot_id, number, response } }
}

pub(crate) fn done(index: u64) -> AdminResponse {
    let configuration = Configuration::of_voters([SELF, TWO]);
    AdminResponse::Changed { index: Index(index), configuration }
}

pub(crate) fn put_to(harness: &Harness, leader: NodeId) -> Vec<u64> {
    let numbers = harness.sent_to(leader).filter_map(|message| match message {
        PeerMessage::AdminRequest { boot_id, number, .. } => {
            assert_eq!(*boot_id, PROCESS);
            Some(*number)
        }
        _ => None,
    });
    numbers.collect()
}

/// The lost request may have made the change.
pub(crate) fn an_admin_request_waits_for_a_leader_and_is_sent_once() {
    let mut harness = Harness::new();
    harness.step([change(1, &[SELF, TWO])]);
    assert!(
        harness
            .sent
            .iter()
            .all(|(_, message)| !matches!(message, PeerMessage::AdminRequest { .. }))
    );
    harness.step([heartbeat(TWO, 1, 0)]);
    assert_eq!(put_to(&harness, TWO), [1]);
    harness.step([Event::ConnectionLost(TWO), Event::PeerDown(TWO), heartbeat(THREE, 2, 0)]);
    harness.sleep_until(Options::default().election_timeout_us + 100_000, THREE, 2);
    assert_eq!(harness.observed, [Observed::Changed(1, Some(ChangeError::InDoubt))]);
    assert_eq!((put_to(&harness, TWO), put_to(&harness, THREE)), (vec![1], vec![]));
    // A late response changes nothing.
    harness.step([answer(PROCESS, 1, AdminResponse::Refused(AdminError::InProgress))]);
    assert_eq!(harness.observed.len(), 1);
}

pub(crate) fn a_membership_change_completes_once_it_is_applied_locally() {
    let mut harness = Harness::follower();
    harness.step([change(7, &[SELF, TWO])]);
    harness.step([answer(PROCESS - 1, 7, done(1))]);
    harness.step([answer(PROCESS, 7, done(2)), answer(PROCESS, 7, done(2))]);
    assert_eq!(harness.observed, [], "nothing is applied here");
    harness.step([append(TWO, 1, LogId::default(), 2, 2)]);
    harness.step([answer(PROCESS, 7, done(2))]);
    assert_eq!(harness.observed, [Observed::Changed(7, None)]);
    assert_eq!(harness.configurations, [Configuration::of_voters([SELF, TWO])]);
}

/// Removed members are disconnected only after a while.
pub(crate) fn the_leader_responds_once_the_change_is_final_and_disconnects_removed_members() {
    let mut harness = Harness::leader();
    let request =
        AdminRequest::ChangeMembers { change: wanted(&[SELF, TWO]), tag: ConfigurationTag::ANY };
    let message = PeerMessage::AdminRequest { boot_id: 5, number: 6, request };
    harness.step([Event::Received { from: TWO, message }]);
    harness.step([change(9, &[SELF, THREE])]);
    assert_eq!(harness.observed, [Observed::Changed(9, Some(ChangeError::InProgress))]);
    let responses = |harness: &Harness| -> Vec<AdminResponse> {
        let response = harness.sent_to(TWO).filter_map(|message| match message {
            PeerMessage::AdminResponse { boot_id: 5, number: 6, response } => {
                Some(response.clone())
            }
            _ => None,
        });
        response.collect()
    };
    harness.step([matched(TWO, 1, 2)]);
    assert_eq!(
        responses(&harness),
        [],
        "the joint configuration is committed, the final one is not"
    );
    harness.step([matched(TWO, 1, 3)]);
    assert_eq!(responses(&harness), [done(3)]);
    let membership = harness.member().status().applied_state.membership;
    assert_eq!((membership.configuration().voters.len(), membership.removed()), (2, &[THREE][..]));
    let named = |peers: &Peers| (peers.addresses.contains_key(&THREE), peers.removed.clone());
    assert!(harness.peers.iter().all(|peers| named(peers) == (true, vec![])), "it learns first");

    harness.observed.clear();
    harness.step([change(10, &[SELF, TWO, THREE])]);
    assert_eq!(harness.observed, [Observed::Changed(10, Some(ChangeError::RemovedBefore))]);

    let until_us = harness.now_us + 4 * Options::default().election_timeout_us;
    while harness.now_us < until_us {
        harness.sleep();
    }
    assert_eq!(harness.peers.last().map(named), Some((false, vec![THREE])));
}

/// Two operators have seen the same members, and request different ones.
pub(crate) fn a_change_based_on_an_outdated_membership_is_rejected() {
    let mut harness = Harness::leader();
    let tag =
        ConfigurationTag::of(harness.member().status().applied_state.membership.configuration());
    let of = |ticket: u64, voters: &[NodeId]| Event::ChangeMembers {
        request_id: RequestId(ticket),
        change: wanted(voters),
        tag,
    };
    harness.step([of(1, &[SELF, TWO])]);
    for index in [2, 3] {
        harness.step([matched(TWO, 1, index)]);
    }
    assert_eq!(harness.observed, [Observed::Changed(1, None)]);
    harness.observed.clear();

    // It would bring back a member that the first change removed, or remove a member that it added.
    harness.step([of(2, &[SELF, TWO, NodeId(7)])]);
    assert_eq!(harness.observed, [Observed::Changed(2, Some(ChangeError::Conflict))]);
    harness.observed.clear();
    let tag =
        ConfigurationTag::of(harness.member().status().applied_state.membership.configuration());
    let change = wanted(&[SELF, TWO]);
    harness.step([Event::ChangeMembers { request_id: RequestId(3), change, tag }]);
    assert_eq!(harness.observed, [Observed::Changed(3, None)], "they are so already");
}
