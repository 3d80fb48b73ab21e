//! The service with real sockets, threads and files, which the simulator replaces.

mod counters;
mod golden;
mod jobs;
mod port;

use std::io::Cursor;
use std::time::{Duration, Instant};

use jangada::NodeId;
use jangada_shards::{Client, Error, Health, LocalShardCluster, ShardSettings, Span};

use counters::{Command, Counters};

type Failure = Box<dyn std::error::Error>;

#[tokio::test]
async fn counters_outlast_splits_and_the_loss_of_a_host() -> Result<(), Failure> {
    let settings = ShardSettings::for_tests().with_range_bytes_max(1000);
    let mut cluster = LocalShardCluster::start(3, settings, Counters::default).await?;
    let client = cluster.client();
    client.create("views").await?;
    for page in 0..30 {
        client.propose("views", Command::Add(format!("page-{page}"), page)).await?;
    }
    cluster.until(|health| health.ranges().count() >= 3).await;
    cluster.stop_host(NodeId(1)).await;
    assert_eq!(client.query("views", "page-7".into()).await?, 7);
    Ok(())
}

#[tokio::test]
async fn a_wait_outlasts_splits_and_the_loss_of_a_host_but_not_of_the_quorum() -> Result<(), Failure>
{
    let settings = ShardSettings::for_tests().with_range_bytes_max(1000);
    let mut cluster = LocalShardCluster::start(3, settings, Counters::default).await?;
    let client = cluster.client().with_timeout(Duration::from_secs(300));
    client.create("views").await?;
    let waiter = client.clone();
    let waiting =
        tokio::spawn(async move { waiter.wait_for("views", "z".into(), |count| *count > 1).await });
    client.propose("views", add("z", 1)).await?;
    for page in 0..30 {
        client.propose("views", add(&page.to_string(), 1)).await?;
    }
    cluster.until(|health| health.ranges().count() >= 3).await;
    cluster.stop_host(NodeId(1)).await;
    client.propose("views", add("z", 2)).await?;
    assert_eq!(waiting.await?, Ok(3));

    let hasty = client.with_timeout(Duration::from_secs(1));
    let waiting = hasty.wait_for("views", "z".into(), |_| false);
    let (ended, ()) = tokio::join!(waiting, cluster.stop_host(NodeId(2)));
    assert!(matches!(ended, Err(Error::Unavailable(_))), "{ended:?}");
    Ok(())
}

fn add(key: &str, amount: u64) -> Command {
    Command::Add(key.to_owned(), amount)
}

fn is_tidy(health: &Health) -> bool {
    health.problems.is_empty() && health.hosts.iter().all(|host| host.unlisted == 0)
}

#[track_caller]
fn assert_invalid<T: std::fmt::Debug>(result: Result<T, Error>, text: &str) {
    assert!(matches!(&result, Err(Error::Invalid(reason)) if reason.contains(text)), "{result:?}");
}

#[tokio::test]
async fn creation_and_deletion_are_safe_to_repeat_and_old_routes_follow_the_name()
-> Result<(), Failure> {
    let cluster =
        LocalShardCluster::start(3, ShardSettings::for_tests(), Counters::default).await?;
    let (client, other) = (cluster.client(), cluster.host(NodeId(2)).ok_or("it runs")?.client());
    assert_eq!(client.propose("a", add("x", 1)).await, Err(Error::NotFound("a".into())));
    assert!(client.create_with("a", add("x", 5)).await?);
    assert!(!other.create_with("a", add("x", 5)).await?);
    assert_eq!(other.propose("a", add("x", 1)).await?, 6);
    assert_eq!([client.delete("a").await?, client.delete("a").await?], [true, false]);
    assert!(client.create("a").await?);
    assert_eq!(other.query("a", "x".into()).await?, 0);
    assert_eq!(other.list().await?, ["a"]);

    assert_invalid(client.create("").await, "1 to 255 bytes");
    assert_invalid(client.propose("a", Command::Keep(Span::default())).await, "with a key");
    assert!(matches!(client.query("a", "x".repeat(1025)).await, Err(Error::TooLarge(_))));
    let metrics = cluster.until(is_tidy).await.to_prometheus();
    assert!(metrics.contains("jangada_shards_ranges{shard=\"a\"} 1\n"), "{metrics}");
    Ok(())
}

#[tokio::test]
async fn a_backup_amid_splits_is_restored_by_name_and_a_damaged_one_is_refused()
-> Result<(), Failure> {
    let settings = ShardSettings::for_tests().with_range_bytes_max(1000);
    let cluster = LocalShardCluster::start(4, settings, Counters::default).await?;
    let client = cluster.client();
    client.create("a").await?;
    for number in 0..40 {
        client.propose("a", add(&number.to_string(), number)).await?;
    }
    cluster.until(|health| health.ranges().count() > 1).await;
    let mut backup = Cursor::new(Vec::new());
    let bytes = client.backup("a", &mut backup).await? as usize;
    let backup = &backup.get_ref()[..bytes];
    client.propose("a", add("7", 100)).await?;

    let mut flipped = backup.to_vec();
    flipped[bytes - 10] ^= 1;
    for damaged in [&flipped, &backup[..bytes - 1], b"no backup at all"] {
        let refused = client.restore("b", Cursor::new(damaged)).await;
        assert!(matches!(refused, Err(Error::DamagedBackup(_))), "{refused:?}");
    }
    assert_eq!(client.restore("a", Cursor::new(backup)).await, Err(Error::Exists("a".into())));
    assert!(matches!(client.backup("a", Cursor::new(&mut [0; 16][..])).await, Err(Error::Io(_))));
    assert_eq!(client.list().await?, ["a"]);

    client.restore("b", Cursor::new(backup)).await?;
    assert_eq!(client.query("a", "7".into()).await?, 107);
    client.delete("a").await?;
    client.restore("a", Cursor::new(backup)).await?;
    cluster.until(is_tidy).await;
    for (name, number) in ["a", "b"].into_iter().flat_map(|name| (0..40).map(move |n| (name, n))) {
        assert_eq!(client.query(name, number.to_string()).await?, number);
    }
    Ok(())
}

#[tokio::test]
async fn a_running_and_a_dead_initial_host_are_replaced_with_their_votes() -> Result<(), Failure> {
    let mut cluster =
        LocalShardCluster::start(3, ShardSettings::for_tests(), Counters::default).await?;
    let client = cluster.client().with_timeout(Duration::from_secs(300));
    for name in ["a", "b", "c", "d"] {
        client.create_with(name, add("x", 1)).await?;
    }
    assert_eq!(client.remove_host(NodeId(1)).await, Err(Error::TooFewHosts(NodeId(1))));
    assert_eq!(client.drain(NodeId(99)).await, Err(Error::UnknownHost(NodeId(99))));
    cluster.add_host().await?;
    cluster.add_host().await?;
    cluster.until(|health| health.hosts.iter().filter(|host| host.replicas > 0).count() == 5).await;
    client.remove_host(NodeId(1)).await?;
    cluster.host(NodeId(1)).ok_or("it was started")?.stopped().await;
    cluster.stop_host(NodeId(1)).await;
    cluster.stop_host(NodeId(2)).await;
    client.remove_host(NodeId(2)).await?;
    client.remove_host(NodeId(2)).await?;
    let health = cluster.until(is_tidy).await;
    assert!(health.hosts.iter().all(|host| host.is_voter && host.replicas == 4), "{health}");
    assert_eq!(client.propose("d", add("x", 1)).await?, 2);
    Ok(())
}

#[tokio::test]
async fn the_last_of_three_hosts_restarts_shows_the_trouble_and_brings_the_cluster_back()
-> Result<(), Failure> {
    let mut cluster =
        LocalShardCluster::start(3, ShardSettings::for_tests(), Counters::default).await?;
    let (last, client) = (NodeId(3), cluster.client());
    client.create_with("acme", add("x", 1)).await?;
    cluster.until(|health| is_tidy(health) && health.ranges().any(|own| own.lag() == 0)).await;
    client.add_host(NodeId(4), "127.0.0.1:1").await?;
    // The last host answers this only when it has caught up with the directory.
    let client = Client::<Counters>::new([cluster.address(last)]);
    assert_eq!(client.list().await?, ["acme"]);
    assert_force_is_refused(&client, [1, 2], |error| *error == Error::HostRuns(NodeId(1))).await;
    let routes = cluster.data_directory(last).join("routes");
    let is_saved = |bytes: Vec<u8>| bytes.windows(4).any(|name| name == b"acme");
    cluster.until(|_| std::fs::read(&routes).is_ok_and(is_saved)).await;
    for id in 1..=3 {
        cluster.stop_host(NodeId(id)).await;
    }
    cluster.start_host(last).await?;
    let client = Client::<Counters>::new([cluster.address(last)]);
    let problems = client.health().await?.problems.join("\n");
    for problem in
        ["the shard directory has no leader", "host 4 does not", "of \"acme\" has no leader"]
    {
        assert!(problems.contains(problem), "{problems}");
    }
    let is_missing = |error: &Error| matches!(error, Error::HostMissing(NodeId(4), _));
    assert_force_is_refused(&client, [1, 2], is_missing).await;
    let client = client.with_timeout(Duration::from_secs(300));
    let lost = [1, 2, 4].map(NodeId);
    let refusal = client.force_ranges(&lost).await.expect_err("it may have missed hosts");
    assert!(refusal.to_string().contains("force_ranges_with"), "{refusal}");
    assert_eq!(client.force_ranges_with(&lost, &[(last, cluster.address(last))]).await?, []);
    assert_eq!(client.propose("acme", add("x", 1)).await?, 2);
    let problems = client.health().await?.problems.join("\n");
    assert!(problems.contains("one more host would stop the shard directory"), "{problems}");

    // The cluster has given up the ID 4 with the lost hosts.
    assert!(cluster.add_host().await.is_err());
    let mut hosts = vec![last];
    for _ in 0..2 {
        hosts.push(cluster.add_host().await?);
    }
    client.remove_host(NodeId(1)).await?;
    assert!(client.create("globex").await?);
    let health = cluster.until(is_tidy).await;
    assert!(health.ranges().all(|range| range.hosts() == hosts), "{health}");
    assert_eq!(health.directory_spare_votes, 1);
    Ok(())
}

/// The client retries a refusal for its whole timeout. On a busy machine, the timeout may end
/// before any host has answered, so the call is repeated.
async fn assert_force_is_refused(
    client: &Client<Counters>,
    lost: [u64; 2],
    is_expected: impl Fn(&Error) -> bool,
) {
    let (client, began) = (client.with_timeout(Duration::from_secs(4)), Instant::now());
    loop {
        let error = client.force_ranges(&lost.map(NodeId)).await.expect_err("it is refused");
        if is_expected(&error) {
            return;
        }
        assert!(began.elapsed() < Duration::from_secs(300), "{error}");
    }
}
