//! Hostile input from non-members.

use std::io::IoSlice;
use std::sync::{Arc, LazyLock};

use bytes::BufMut;
use jangada_net::handshake::{Advertised, Hello, Known, Offer, PeerKey, PublicKey, Reply};
use jangada_net::session::{HandshakeOutcome, Incoming, Outgoing};
use jangada_net::{ConnectionClass, wire};
use jangada_raft::NodeId;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use crate::common::{GROUP, ROOT, append, heartbeat};
use crate::session::identity;

pub(crate) static KEYS: LazyLock<[Arc<PeerKey>; 2]> =
    LazyLock::new(|| [(); 2].map(|()| Arc::new(PeerKey::generate())));

static RECORDED: LazyLock<Vec<Vec<u8>>> = LazyLock::new(|| {
    let [one, two] = &*KEYS;
    let own = Advertised::default();
    let mut dialer =
        Outgoing::dial(identity(1), NodeId(2), None, ConnectionClass::Control, GROUP, 0, &own)
            .proving(Arc::clone(one), Some(two.public()));
    let mut acceptor = Incoming::accept(identity(2), GROUP).proving(Arc::clone(two));
    let mut said = Vec::new();
    loop {
        let mut slices = [IoSlice::new(&[]); 4];
        let filled = dialer.queue().fill(&mut slices);
        let bytes: Vec<u8> = slices[..filled].iter().flat_map(|slice| slice.to_vec()).collect();
        dialer.queue_mut().advance(bytes.len());
        acceptor.buffer().extend_from_slice(&bytes);
        said.push(bytes);
        let reply = match acceptor.check_hello(|_| Known::Member(None)) {
            Ok(Some(HandshakeOutcome::Challenge { challenge })) => challenge,
            Ok(Some(HandshakeOutcome::Welcome { reply, .. })) => reply,
            other => panic!("the member is welcome: {other:?}"),
        };
        said.push(reply.to_vec());
        if dialer.receive(&reply).expect("the member is believed").is_some() {
            return said;
        }
    }
});

prop_compose! {
    fn hello()(
        (oldest, newest, class_number) in (0..3_u16, 0..3_u16, 0..4_u8),
        cluster in select(vec![identity(1).cluster, identity(1).cluster, 7]),
        (from, to) in (0..5_u64, 1..4_u64),
        incarnation in select(vec![1001, 1002, 7]),
        to_incarnation in prop::option::of(select(vec![1001, 1002, 7])),
        (boot_id, level, boots, replaces) in any::<(u64, u16, u32, u32)>(),
        addresses in prop::collection::vec(select(vec!["127.0.0.1:1", "a:1", ""]), 0..4),
        key in prop::option::of(prop_oneof![
            Just(KEYS[0].public()),
            Just(KEYS[1].public()),
            any::<[u8; 32]>().prop_map(PublicKey),
        ]),
        number in any::<[u8; 32]>(),
    ) -> Vec<u8> {
        let (from, to) = (NodeId(from), NodeId(to));
        let addresses = addresses.into_iter().map(str::to_owned).collect();
        let offer = key.map(|key| Offer { key, number });
        let hello = Hello {
            oldest, newest, class_number, cluster, from, to, incarnation, boot_id, to_incarnation, level,
            boots, addresses, replaces, offer,
        };
        hello.encode().to_vec()
    }
}

prop_compose! {
    fn reply()(
        code in 0..17_u8,
        (version, member) in (0..3_u16, 1..4_u64),
        incarnation in select(vec![1001, 1002, 7]),
        description in select(vec!["", "go away\n", "\u{1b}[31m"]),
    ) -> Vec<u8> {
        let description = description.to_owned();
        let welcome = identity(member).welcome(version);
        Reply { code, incarnation, description, ..welcome }.encode().to_vec()
    }
}

prop_compose! {
    /// Random content with a valid length and checksum.
    fn record()(
        magic in select(vec![b"jangada\n", b"jangada+", b"jangada=", b"jangada?", b"jangada!"]),
        fields in prop::collection::vec(any::<u8>(), 0..300),
    ) -> Vec<u8> {
        let length = u16::try_from(14 + fields.len()).expect("it is short");
        let mut bytes = [&magic[..], &length.to_le_bytes(), &fields, &[0; 4]].concat();
        seal(&mut bytes);
        bytes
    }
}

fn seal(bytes: &mut [u8]) {
    if let Some((record, checksum)) = bytes.split_last_chunk_mut::<4>() {
        *checksum = crc32c::crc32c(record).to_le_bytes();
    }
}

fn message() -> impl Strategy<Value = Vec<u8>> {
    let whole = |message| {
        let encoded = wire::encode(ROOT, &message).expect("the message is sound");
        [&[encoded.head], &encoded.slices[..]].concat().concat()
    };
    let begun = (any::<u8>(), 0..=wire::MESSAGE_BYTES_MAX).prop_map(|(kind, length)| {
        let mut bytes = Vec::new();
        bytes.put_u32_le(u32::try_from(length).expect("it fits the length field"));
        bytes.put_u8(kind);
        bytes.put_bytes(0, 200);
        bytes
    });
    let sound =
        select(vec![heartbeat(1), append(0, &[vec![1; 40], vec![2; 1500]])]).prop_map(whole);
    prop_oneof![3 => sound, 1 => begun]
}

fn noise() -> impl Strategy<Value = Vec<u8>> {
    let others =
        vec![&b"GET / HTTP/1.1\r\n\r\n"[..], b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", b"\x16\x03\x01"];
    prop_oneof![prop::collection::vec(any::<u8>(), 0..300), select(others).prop_map(<[u8]>::to_vec),]
}

fn said() -> impl Strategy<Value = Vec<u8>> {
    let recorded = (0..RECORDED.len()).prop_map(|at| RECORDED[at].clone());
    let sound = prop_oneof![4 => hello(), 4 => recorded, 2 => reply(), 2 => record(), 3 => message(), 1 => noise()];
    (sound, 0..8_u8, any::<Index>(), any::<u8>()).prop_map(|(mut bytes, corruption, at, value)| {
        if !bytes.is_empty() {
            let at = at.index(bytes.len());
            match corruption {
                0 => bytes.truncate(at),
                1 => bytes[at] = value,
                2 => {
                    bytes[at] = value;
                    seal(&mut bytes);
                }
                _ => {}
            }
        }
        bytes
    })
}

pub(crate) fn script() -> impl Strategy<Value = Vec<Vec<u8>>> {
    prop::collection::vec(said(), 1..6)
}
