//! The port for clients: TLS, strangers, large messages and the limiter.

use std::io::Cursor;
use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, SystemTime};

use futures_util::future::try_join_all;
use futures_util::{SinkExt, StreamExt};
use jangada::{Config, Context, Index, NodeId, StateMachine};
use jangada_shards::{
    Client, ClientLimits, ClientTls, Error, KeyPair, LocalShardCluster, QueryContext,
    REQUEST_BYTES_MAX, Shard, ShardHostBuilder, ShardSettings, SingleRange, TlsError,
};
use jangada_tls::Authorities;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use crate::{Failure, is_tidy};

/// Appends texts, and answers with as many of its first bytes as are asked for.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Text(String);

impl StateMachine for Text {
    type Command = String;
    type Reply = ();

    fn apply(&mut self, text: String, _: &Context) {
        assert_ne!(text, "poison");
        self.0 += &text;
    }
}

impl Shard for Text {
    type Layout = SingleRange;
    type Query = usize;
    type Answer = String;

    fn query(&self, bytes: usize, _: &QueryContext) -> String {
        self.0[..bytes].to_owned()
    }
}

fn pair(certs: &Path, name: &str) -> KeyPair {
    let certificate = certs.join(format!("{name}.pem"));
    KeyPair { certificate, key: certs.join(format!("{name}-key.pem")) }
}

async fn secure(host: ShardHostBuilder, certs: &Path) -> Result<ShardHostBuilder, TlsError> {
    let tls = ClientTls::open(pair(certs, "jangada-host-h1-client"), certs.join("ca.pem")).await?;
    Ok(host.tls(pair(certs, "h1-server"), tls))
}

async fn connect<S: Shard>(address: &str, certs: &Path) -> Result<Client<S>, TlsError> {
    let tls = ClientTls::open(pair(certs, "shop-client"), certs.join("ca.pem")).await?;
    Ok(Client::with_tls([address], tls))
}

/// The initial hosts of a cluster, each with its address for clients.
fn initial_hosts(count: u64, folder: &Path) -> Vec<(ShardHostBuilder, String)> {
    let bind = |_| {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        (socket.local_addr().unwrap().to_string(), socket)
    };
    let (addresses, sockets): (Vec<_>, Vec<_>) = (0..count).map(bind).unzip();
    let initial_host = |(id, socket): (u64, _)| {
        let peers = Config::builder(NodeId(id), folder.join(id.to_string()));
        let peers = peers.members((1..).map(NodeId).zip(&addresses)).listener(socket);
        let (address, socket) = bind(0);
        (
            ShardHostBuilder::new(peers, &address)
                .listener(socket)
                .settings(ShardSettings::for_tests()),
            address,
        )
    };
    (1..).zip(sockets).map(initial_host).collect()
}

#[tokio::test]
async fn with_tls_hosts_reach_each_other_and_strangers_are_refused() -> Result<(), Failure> {
    let folder = tempfile::tempdir()?;
    let [own, foreign] = ["own", "foreign"].map(|name| folder.path().join(name));
    for directory in [own.clone(), foreign.clone()] {
        let authorities = Authorities { directory, days: 1, renew: false };
        authorities.create()?;
        authorities.member("h1", &[])?;
        authorities.client("jangada-host-h1").and(authorities.client("shop"))?;
    }
    let mut hosts = Vec::new();
    for (host, address) in initial_hosts(2, folder.path()) {
        hosts.push((secure(host, &own).await?.start(Text::default).await?, address));
    }
    let address = &hosts[0].1;
    let client = connect::<Text>(address, &own).await?;
    client.create_with("a", "secret".into()).await?;
    let surveyed = async {
        while !client.health().await.is_ok_and(|all| all.hosts.iter().all(|host| host.is_up)) {}
    };
    tokio::time::timeout(Duration::from_secs(300), surveyed).await?;

    let unknown = ClientTls::open(pair(&foreign, "shop-client"), own.join("ca.pem")).await?;
    let strangers = [
        Client::<Text>::new([address]),
        Client::with_tls([address], unknown),
        connect(address, &foreign).await?,
    ];
    for stranger in strangers {
        let refused = stranger.with_timeout(Duration::from_secs(1)).query("a", 6).await;
        assert!(matches!(refused, Err(Error::Unavailable(_))), "{refused:?}");
    }
    assert_eq!(client.query("a", 6).await?, "secret");
    Ok(())
}

#[tokio::test]
async fn a_malformed_message_ends_only_its_connection() -> Result<(), Failure> {
    let cluster = LocalShardCluster::start(1, ShardSettings::for_tests(), Text::default).await?;
    let (client, address) = (cluster.client(), cluster.address(NodeId(1)));
    client.create_with("a", "text".into()).await?;
    let url = format!("ws://{address}/jangada-shards/1");
    for messages in [
        vec![Message::binary("no request")],
        vec![Message::binary(vec![0; 33 << 10])],
        vec![Message::text("5000000")],
        vec![Message::text("2"), Message::binary("more than that")],
    ] {
        let (mut socket, _) = client_async(&url, TcpStream::connect(&address).await?).await?;
        for message in messages {
            drop(socket.send(message).await);
        }
        let mut received =
            socket.take(10).filter(|own| std::future::ready(!matches!(own, Ok(Message::Ping(_)))));
        assert!(matches!(received.next().await, Some(Err(_))));
    }
    let mut of_a_page = url.into_client_request()?;
    of_a_page.headers_mut().insert("origin", "http://example.org".parse()?);
    assert!(client_async(of_a_page, TcpStream::connect(&address).await?).await.is_err());
    assert_eq!(client.query("a", 5).await, Err(Error::QueryPanicked));
    let of_another_type =
        Client::<crate::Counters>::new([address]).propose("a", crate::add("x", 1)).await;
    assert!(matches!(of_another_type, Err(Error::Encoding(_))), "{of_another_type:?}");
    assert_eq!(client.query("a", 4).await?, "text");
    Ok(())
}

#[tokio::test]
async fn large_requests_and_answers_wait_for_the_least_memory() -> Result<(), Failure> {
    let folder = tempfile::tempdir()?;
    let (host, address) = initial_hosts(1, folder.path()).remove(0);
    let least =
        ClientLimits::default().with_memory_bytes(32 << 20).with_threads(1).with_connections(32);
    let host = host.limits(least).start(Text::default).await?;
    let client = Client::<Text>::new([address]).with_timeout(Duration::from_secs(300));
    client.create("a").await?;
    let too_large = client.propose("a", "x".repeat(REQUEST_BYTES_MAX)).await;
    assert!(matches!(too_large, Err(Error::TooLarge(_))), "{too_large:?}");
    try_join_all((0..5).map(|_| client.propose("a", "x".repeat(1 << 20)))).await?;
    let answers = try_join_all((0..8).map(|_| client.query("a", 5 << 20))).await?;
    assert!(answers.iter().all(|answer| answer.len() == 5 << 20));
    try_join_all((0..2000).map(|_| client.query("a", 1))).await?;
    let metrics = host.metrics();
    let waits = metrics.split_once("limit_waits_total{resource=\"response_bytes\"} ");
    assert!(waits.is_some_and(|(_, count)| !count.starts_with('0')), "{metrics}");

    let mut backup = Cursor::new(Vec::new());
    client.backup("a", &mut backup).await?;
    client.restore("b", Cursor::new(backup.into_inner())).await?;
    assert_eq!(client.query("b", 5 << 20).await?.len(), 5 << 20);
    Ok(())
}

#[tokio::test]
async fn a_shard_whose_replicas_panic_is_shown_and_can_be_deleted() -> Result<(), Failure> {
    let cluster = LocalShardCluster::start(3, ShardSettings::for_tests(), Text::default).await?;
    let client = cluster.client().with_timeout(Duration::from_secs(300));
    try_join_all(["sick", "sound"].map(|name| client.create(name))).await?;
    tokio::select! {
        reply = client.propose("sick", "poison".into()) => panic!("{reply:?}"),
        _ = cluster.until(|health| health.problems.concat().contains("of \"sick\" is Failed")) => {}
    }
    client.propose("sound", "text".into()).await?;
    assert!(client.delete("sick").await?);
    cluster.until(is_tidy).await;
    Ok(())
}

/// Replies with the time of each command. A query is the version that it needs.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Times;

impl StateMachine for Times {
    type Command = ();
    type Reply = (Index, SystemTime);

    fn apply(&mut self, (): (), context: &Context) -> (Index, SystemTime) {
        (context.index, context.time)
    }
}

impl Shard for Times {
    type Layout = SingleRange;
    type Query = u16;
    type Answer = (Index, SystemTime, u16);

    const QUERY_VERSION: u16 = 2;

    fn query(&self, _: u16, context: &QueryContext) -> (Index, SystemTime, u16) {
        (context.applied, context.time, context.version)
    }

    fn query_version(version: &u16) -> u16 {
        *version
    }
}

#[tokio::test]
async fn a_query_of_a_later_version_than_the_hosts_is_refused() -> Result<(), Failure> {
    let cluster = LocalShardCluster::start(1, ShardSettings::for_tests(), Times::default).await?;
    let client = cluster.client();
    client.create("a").await?;
    let (_, _, version) = client.query("a", 2).await?;
    assert_eq!(version, 2);

    // The client repeats the query until its timeout, whose last attempt may get no response.
    let client = client.with_timeout(Duration::from_millis(300));
    let mut refused = client.query("a", 3).await;
    for _ in 0..100 {
        if let Err(Error::Unavailable(_)) = refused {
            refused = client.query("a", 3).await;
        }
    }
    assert_eq!(refused, Err(Error::UnsupportedVersion));
    Ok(())
}

#[tokio::test]
async fn a_query_has_the_time_of_the_last_applied_entry() -> Result<(), Failure> {
    let cluster = LocalShardCluster::start(1, ShardSettings::for_tests(), Times::default).await?;
    let client = cluster.client();
    client.create("a").await?;

    // The library may append an entry of its own between the command and the query.
    for _ in 0..100 {
        let (index, time) = client.propose("a", ()).await?;
        tokio::time::sleep(Duration::from_millis(20)).await;
        let (applied, query_time, _) = client.query("a", 1).await?;
        if applied == index {
            assert_eq!(query_time, time);
            return Ok(());
        }
    }
    panic!("no query has followed its command directly");
}
