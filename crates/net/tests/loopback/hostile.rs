//! Members that communicate while other programs send anything to their ports.

use std::collections::BTreeMap;
use std::sync::Arc;

use jangada_net::transport::Proof;
use jangada_net::{ConnectionClass, TransportConfig, TransportEvent};
use jangada_raft::NodeId;
use proptest::prelude::*;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::common::heartbeat;
use crate::member::{Member, config, listener, peer, run};
use crate::strangers::{KEYS, script};

/// Each case starts two members, which takes longer than most tests. Set `PROPTEST_CASES` for more
/// cases.
fn cases() -> ProptestConfig {
    let config = ProptestConfig::default();
    ProptestConfig { cases: config.cases.div_ceil(16), ..config }
}

proptest! {
    #![proptest_config(cases())]

    #[test]
    fn only_messages_from_members_are_delivered(
        scripts in prop::collection::vec(script(), 1..40),
    ) {
        run(async move {
            let [(one, one_at), (two, two_at)] = [listener(), listener()];
            let keys = BTreeMap::from([1, 2].map(|id| (NodeId(id), KEYS[id as usize - 1].public())));
            let start = |id: u64, other, listener| {
                let key = Arc::clone(&KEYS[id as usize - 1]);
                let proof = Some(Proof { key, peers: keys.clone(), is_demanded: true });
                Member::start(TransportConfig { proof, ..config(id, vec![other]) }, listener)
            };
            let one = start(1, peer(2, two_at), one);
            let two = start(2, peer(1, one_at), two);
            one.until_open(2, 1).await;
            two.until_open(1, 1).await;
            let (mut strangers, mut sent) = (Vec::new(), Vec::new());
            for script in scripts {
                let mut stranger = TcpStream::connect(two_at).await.expect("the member listens");
                for bytes in script {
                    // The member may have closed the connection.
                    let _ = stranger.write_all(&bytes).await;
                    tokio::task::yield_now().await;
                }
                strangers.push(stranger);
                sent.push(heartbeat(sent.len() as u64));
                one.send(2, &sent[sent.len() - 1]).expect("the connection stays open");
                assert_eq!(two.until_received(1, ConnectionClass::Control, sent.len()).await, sent);
            }
            let is_heard = |event: &TransportEvent| match event {
                TransportEvent::Received { from, .. } => *from != NodeId(1),
                TransportEvent::Down { .. } | TransportEvent::ConnectionLost { .. } => true,
                _ => false,
            };
            assert!(!two.events().iter().any(is_heard), "{:?}", two.events());
        });
    }
}
