//! Admin requests and responses, for the codec's tests.

use jangada_net::wire::{self, DecodeError, EncodeError};
use jangada_net::{AdminError, AdminRequest, AdminResponse, ConfigurationTag, PeerMessage};
use jangada_raft::{CatchUp, Configuration, Index, MemberChange, NodeId};
use proptest::prelude::*;

use super::{GROUP, decode, raw, whole, words};

/// Sorted IDs without duplicates.
fn ids() -> impl Strategy<Value = Vec<NodeId>> {
    prop::collection::btree_set(any::<u64>(), 0..5)
        .prop_map(|ids| ids.into_iter().map(NodeId).collect())
}

prop_compose! {
    fn change()(
        voters in ids(),
        learners in ids(),
        addresses in prop::collection::btree_map(
            any::<u64>().prop_map(NodeId),
            prop::collection::vec("[a-z:/0-9]{0,20}", 0..3),
            0..4,
        ),
        skip in any::<bool>(),
    ) -> MemberChange {
        let catch_up = if skip { CatchUp::Skip } else { CatchUp::First };
        MemberChange { voters, learners, addresses, catch_up }
    }
}

pub(crate) fn ask() -> impl Strategy<Value = PeerMessage> {
    let to = prop::option::of(any::<u64>().prop_map(NodeId));
    let request = prop_oneof![
        (change(), any::<u32>()).prop_map(|(change, basis)| AdminRequest::ChangeMembers {
            change,
            tag: ConfigurationTag(basis)
        }),
        to.prop_map(AdminRequest::TransferLeadership)
    ];
    (any::<u64>(), any::<u64>(), request).prop_map(|(boot_id, number, request)| {
        PeerMessage::AdminRequest { boot_id, number, request }
    })
}

pub(crate) fn answer() -> impl Strategy<Value = PeerMessage> {
    let changed = (0..1_u64 << 62, change(), ids()).prop_map(|(index, change, outgoing)| {
        let MemberChange { voters, learners, addresses, .. } = change;
        let pending_voters = outgoing.clone();
        let forced = index % 2 == 1;
        let configuration =
            Configuration { voters, outgoing, learners, pending_voters, addresses, forced };
        AdminResponse::Changed { index: Index(index), configuration }
    });
    let response = prop_oneof![
        changed,
        any::<u64>().prop_map(|to| AdminResponse::Transferred(NodeId(to))),
        prop::sample::select(AdminError::ALL.to_vec()).prop_map(AdminResponse::Refused),
    ];
    (any::<u64>(), any::<u64>(), response).prop_map(|(boot_id, number, response)| {
        PeerMessage::AdminResponse { boot_id, number, response }
    })
}

#[test]
fn malformed_admin_messages_are_rejected() {
    let cases = [
        // Boot ID, number, choice and detail: a transfer without a target that has a target ID.
        (raw(15, &words(&[1, 1, 1, 7]), &[]), DecodeError::Reserved),
        (raw(15, &words(&[1, 1, 0x0201]), &[]), DecodeError::Choice(2)),
        (raw(15, &words(&[1, 1, 9]), &[]), DecodeError::Choice(9)),
        (raw(15, &words(&[1, 1, 1 << 24]), &[]), DecodeError::Reserved),
        // A transfer has no configuration tag.
        (raw(15, &words(&[1, 1, 1 | 1 << 40, 0]), &[]), DecodeError::Reserved),
        (raw(15, &words(&[1, 1]), &[]), DecodeError::Short),
        (raw(16, &words(&[1, 1, 0x0D02]), &[]), DecodeError::Choice(13)),
        (raw(16, &words(&[1, 1, 0x0101, 5]), &[]), DecodeError::Reserved),
        (raw(16, &words(&[1, 1, 1, 5, 5]), &[]), DecodeError::Long),
    ];
    for (bytes, expected) in cases {
        assert_eq!(decode(bytes), Err(expected), "{expected}");
    }
}

#[test]
fn encode_and_decode_reject_an_oversized_membership() {
    let of = |change: MemberChange| PeerMessage::AdminRequest {
        boot_id: 1,
        number: 1,
        request: AdminRequest::ChangeMembers { change, tag: ConfigurationTag::ANY },
    };
    let unsorted = MemberChange { voters: vec![NodeId(2), NodeId(1)], ..MemberChange::default() };
    let far = MemberChange {
        addresses: [(NodeId(1), vec!["x".repeat(513)])].into(),
        ..MemberChange::default()
    };
    let many = MemberChange {
        addresses: (0..256).map(|id| (NodeId(id), vec!["x".repeat(300)])).collect(),
        ..MemberChange::default()
    };
    for change in [unsorted, far, many.clone()] {
        assert_eq!(wire::measure(&of(change)), Err(EncodeError::Membership));
    }
    // Each part is within its limits, but the whole is too large.
    let answer = PeerMessage::AdminResponse {
        boot_id: 1,
        number: 1,
        response: AdminResponse::Changed {
            index: Index(1),
            configuration: Configuration { addresses: many.addresses, ..Configuration::default() },
        },
    };
    let bytes = whole(GROUP, &answer);
    let configuration = &bytes[wire::HEADER_BYTES + 32..];
    let fixed = [&words(&[1, 1, 0])[..], configuration].concat();
    assert_eq!(decode(raw(15, &fixed, &[])), Err(DecodeError::Membership));
}
