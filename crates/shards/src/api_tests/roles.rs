//! What each role may do, directly and through another host.

use std::io::Cursor;
use std::net::Ipv4Addr;
use std::num::NonZeroU32;
use std::path::Path;

use futures_util::future::join_all;
use jangada::NodeId;
use jangada_listen::{Limiter, Limits};
use jangada_tls::Authorities;
use tempfile::TempDir;

use super::{Filler, PATIENCE, create, least_limits, repeat, request, start_hosts};
use crate::net::{Forwarding, Network, Origin};
use crate::protocol::Call;
use crate::runtime::Runtime;
use crate::{AccessRole, Client, ClientTls, Error, KeyPair, ShardHostBuilder};

const CLIENT: &str = "shop";
const OPERATOR: &str = "jangada-operator-ann";
const HOST: &str = "jangada-host-h1";

fn certificates() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let authorities = Authorities { directory: folder.path().to_owned(), days: 1, renew: false };
    authorities.create().unwrap();
    authorities.member("h1", &[]).unwrap();
    for name in [CLIENT, OPERATOR, HOST] {
        authorities.client(name).unwrap();
    }
    folder
}

fn pair(folder: &Path, stem: &str) -> KeyPair {
    let certificate = folder.join(format!("{stem}.pem"));
    KeyPair { certificate, key: folder.join(format!("{stem}-key.pem")) }
}

fn tls(folder: &Path, name: &str) -> ClientTls {
    ClientTls::read(pair(folder, &format!("{name}-client")), folder.join("ca.pem")).unwrap()
}

fn secure(host: ShardHostBuilder, folder: &Path) -> ShardHostBuilder {
    host.tls(pair(folder, "h1-server"), tls(folder, HOST))
}

/// Connections with the certificate `name`, which claim to forward for the client `origin`.
fn forwarding(folder: &Path, name: &str, origin: &str) -> Network {
    let share = Limiter::new(&Limits::least()).local_share();
    let origin = Origin { name: Some(origin.to_owned()), address: Ipv4Addr::LOCALHOST.into() };
    Network::forwarding(
        Some(tls(folder, name).connector()),
        share.clone(),
        Forwarding { origin, slots: share },
    )
}

#[tokio::test]
async fn no_way_leads_to_a_call_of_a_higher_role() {
    let folder = certificates();
    let folder = folder.path();
    let hosts = start_hosts(2, folder, |_, host| secure(host, folder)).await;
    let address = &hosts[0].1;

    for (role, name) in [(AccessRole::Client, CLIENT), (AccessRole::Operator, OPERATOR)] {
        let direct = Network::new(Some(tls(folder, name).connector()), None);
        let through_a_host = forwarding(folder, HOST, name);
        for network in [&direct, &through_a_host] {
            repeat(network, address, request(1, Call::Health)).await.unwrap();
        }
        for (needed, call) in crate::fuzz::calls() {
            assert_eq!(role.authorize(&call).is_ok(), role >= needed, "{role}: {call:?}");
            if role >= needed {
                continue;
            }

            // No host has the ID 9, so only the first host can have denied that request.
            for (network, to) in [(&direct, 1), (&direct, 2), (&direct, 9), (&through_a_host, 1)] {
                let result = network.send(address, request(to, call.clone())).await.result;
                assert_eq!(result.err(), Some(Error::Denied(needed)), "{role}: {call:?}");
            }
        }

        let impostor = forwarding(folder, name, HOST);
        let result = impostor.send(address, request(1, Call::Replicas)).await.result;
        assert!(matches!(&result, Err(Error::Unavailable(text)) if text.contains("403")));
    }

    let host = Network::new(Some(tls(folder, HOST).connector()), None);
    repeat(&host, address, request(2, Call::Replicas)).await.unwrap();
}

#[tokio::test]
async fn a_client_uses_shards_and_an_operator_manages_them() -> Result<(), Error> {
    let folder = certificates();
    let folder = folder.path();
    let hosts = start_hosts(1, folder, |_, host| secure(host, folder)).await;
    let connect =
        |name| Client::<Filler>::with_tls([&hosts[0].1], tls(folder, name)).with_timeout(PATIENCE);
    let client = connect(CLIENT);
    let operator = connect(OPERATOR);

    client.create("a").await?;
    client.propose("a", "text".into()).await?;
    assert_eq!(client.query("a", 1).await?, "x");
    assert_eq!(client.list().await?, ["a"]);
    client.health().await?;

    let mut backup = Cursor::new(Vec::new());
    operator.backup("a", &mut backup).await?;
    let backup = || Cursor::new(backup.get_ref().clone());
    let denied = Some(Error::Denied(AccessRole::Operator));
    assert_eq!(client.backup("a", backup()).await.err(), denied);
    assert_eq!(client.restore("b", backup()).await.err(), denied);
    assert_eq!(client.delete("a").await.err(), denied);
    assert_eq!(client.force_ranges(&[NodeId(9)]).await.err(), denied);

    operator.restore("b", backup()).await?;
    assert!(operator.delete("a").await?);
    assert!(hosts[0].0.client().with_timeout(PATIENCE).delete("b").await?);
    Ok(())
}

#[tokio::test]
async fn a_forwarded_request_counts_for_the_rate_of_its_client() {
    let folder = certificates();
    let folder = folder.path();
    let configure = |id, host: ShardHostBuilder| match id {
        NodeId(2) => secure(host, folder).limits(least_limits().with_rate(CLIENT, NonZeroU32::MIN)),
        _ => secure(host, folder),
    };
    let hosts = start_hosts(2, folder, configure).await;
    create(&hosts[0].0, "a").await;
    let address = &hosts[0].1;

    for (name, is_limited) in [(CLIENT, true), (OPERATOR, false)] {
        let network = Network::new(Some(tls(folder, name).connector()), None);
        let list = || request(2, Call::List);
        repeat(&network, address, list()).await.unwrap();
        let responses = join_all((0..200).map(|_| network.send(address, list()))).await;
        let refusal = Error::unavailable("the client exceeds its rate");
        let mut errors = responses.into_iter().filter_map(|response| response.result.err());
        assert_eq!(errors.any(|error| error == refusal), is_limited, "{name}");
    }
}

#[tokio::test]
async fn a_host_refuses_to_start_without_the_role_of_a_host() {
    let folder = certificates();
    let folder = folder.path();
    let peers = jangada::Config::builder(NodeId(1), folder.join("1"));
    let host = ShardHostBuilder::new(peers, "127.0.0.1:1");
    let host = host.tls(pair(folder, "h1-server"), tls(folder, OPERATOR));
    let error = host.start(Filler::default).await.unwrap_err().to_string();
    assert!(error.contains("use one whose name begins with \"jangada-host-\""), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_cannot_add_an_empty_range_to_a_restore() {
    use crate::directory::{Change, Outcome};
    use crate::protocol::Contents;

    let folder = tempfile::tempdir().unwrap();
    let hosts = start_hosts(1, folder.path(), |_, host| host).await;
    let router = hosts[0].0.router();
    let reserved = loop {
        if let Ok(outcome) = router.root.propose(Change::ReserveRestore("a".into())).await {
            break outcome;
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    };
    let Outcome::Reserved(shard) = reserved else { panic!("{reserved:?}") };
    let response = router.serve(request(1, Call::Found(shard, Contents::Empty(None))), None).await;
    assert_eq!(response.result.err(), Some(Error::invalid("the shard is being restored")));
}
