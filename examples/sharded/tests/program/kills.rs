//! Kills hosts with SIGKILL while shards are created, split, moved, restored and deleted.
//! `SHARDED_ROUNDS` sets the number of kills.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use jangada::{GroupId, NodeId};
use jangada_sharded::{Command, Scan, Store, scan};
use jangada_shards::{Client, Health};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::Failure;
use crate::hosts::{Hosts, INITIAL_HOSTS, LATER};

/// No call may fail, however long the hosts take.
const PATIENCE: Duration = Duration::from_secs(300);

/// A full shard has about four times the size at which the hosts split a range.
const KEYS: u32 = 60;
const VALUE_BYTES: usize = 2000;

#[tokio::test(flavor = "multi_thread")]
async fn kills_lose_and_double_no_write_and_leave_no_orphan() -> Result<(), Failure> {
    let _ports = crate::PORTS.lock().await;
    let rounds = std::env::var("SHARDED_ROUNDS").map_or(Ok(6), |rounds| rounds.parse())?;
    let mut hosts = Hosts::new(env!("CARGO_BIN_EXE_sharded").into())?;
    run(&mut hosts, rounds).await.inspect_err(|_| println!("{}", hosts.logs()))
}

async fn run(hosts: &mut Hosts, rounds: u32) -> Result<(), Failure> {
    INITIAL_HOSTS.into_iter().chain(LATER).try_for_each(|id| hosts.start(id))?;
    let client = Client::new(INITIAL_HOSTS.map(|id| hosts.client(id))).with_timeout(PATIENCE);
    for id in LATER {
        client.add_host(NodeId(id), hosts.peer(id)).await?;
    }
    let (is_over, mut tenants) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
    for writes in [5, 10, 200, 400, u32::MAX] {
        tenants.spawn(tenant(client.clone(), writes, is_over.clone()));
    }
    let mut random = fastrand::Rng::new();
    let mut places = BTreeSet::new();
    for round in 1..=rounds {
        // This call is given up after a moment, and the hosts go on with it.
        let (hasty, drained) =
            (client.with_timeout(Duration::from_millis(200)), NodeId(random.u64(1..=5)));
        drop(hasty.drain(drained).await);
        sleep(Duration::from_millis(random.u64(300..1500))).await;
        places.extend(client.health().await?.ranges().map(|range| (range.group, range.hosts())));
        let mut victims = hosts.running()?;
        random.shuffle(&mut victims);
        victims.truncate(*random.choice(&[1, 1, 1, 2, 5]).unwrap());
        victims.iter().for_each(|id| hosts.kill(*id));
        sleep(Duration::from_millis(random.u64(..300))).await;
        victims.iter().try_for_each(|id| hosts.start(*id))?;
        drop(client.undrain(drained).await);
        tenants.try_join_next().transpose()?.transpose()?;
        if round % 20 == 0 {
            println!("{round} of {rounds} rounds");
        }
    }
    is_over.store(true, Ordering::Relaxed);
    let (mut writes, mut lives) = (0, 0);
    for counts in tenants.join_all().await {
        counts.map(|own| (writes, lives) = (writes + own.0, lives + own.1))?;
    }
    let deadline = Instant::now() + PATIENCE;
    while let Err(problem) = check_order(hosts, &client.health().await?) {
        assert!(Instant::now() < deadline, "{problem}");
        sleep(Duration::from_millis(200)).await;
    }
    let groups: BTreeSet<GroupId> = places.iter().map(|(group, _)| *group).collect();
    let (splits, moves) = (groups.range(GroupId::DRAWN_MIN..).count(), places.len() - groups.len());
    println!("{writes} writes, {lives} deletions, at least {splits} splits and {moves} moves");
    Ok(())
}

/// Writes to a shard, deletes it, and creates or restores it, again and again. Returns the number
/// of writes and of deletions.
///
/// Each reply has the key's previous value. After a lost write that is an older one than expected,
/// and for a doubled write it is the write's own.
async fn tenant(
    client: Client<Store>,
    life: u32,
    is_over: Arc<AtomicBool>,
) -> Result<(u64, u64), Failure> {
    let (name, mut random) = (format!("tenant-{life}"), fastrand::Rng::new());
    let (mut rows, mut writes, mut deletions) = (BTreeMap::new(), 0, 0);
    assert!(client.create(&name).await?);
    loop {
        for _ in (0..life).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            writes += 1;
            let (key, value) = (random.u32(..KEYS).to_string(), format!("{writes:<VALUE_BYTES$}"));
            let reply =
                client.propose(&name, Command::Set(key.clone(), Some(value.clone()))).await?;
            assert_eq!(reply.previous, rows.insert(key, value), "write {writes} of {name}");
        }
        let all = Scan { start: String::new(), end: None, limit: usize::MAX };
        assert!(
            BTreeMap::from_iter(scan(&client, &name, all).await?.rows) == rows,
            "{name} differs"
        );
        if is_over.load(Ordering::Relaxed) {
            return Ok((writes, deletions));
        }
        let mut backup = Cursor::new(Vec::new());
        client.backup(&name, &mut backup).await?;
        assert!(client.delete(&name).await?);
        deletions += 1;
        if deletions % 3 == 1 {
            client.restore(&name, Cursor::new(backup.into_inner())).await?;
        } else {
            rows.clear();
            assert!(client.create(&name).await?);
        }
    }
}

/// Checks that the cluster is healthy, and that each host has the files of exactly its ranges.
fn check_order(hosts: &Hosts, health: &Health) -> Result<(), Failure> {
    for host in &health.hosts {
        let ranges = health.ranges().filter(|range| range.hosts().contains(&host.id));
        let listed: BTreeSet<GroupId> = ranges.map(|range| range.group).collect();
        let files = hosts.folder.path().join(format!("{}/groups", host.id)).read_dir()?.flatten();
        let stored = files.filter_map(|file| file.file_name().to_str()?.get(..16)?.parse().ok());
        let stored: BTreeSet<GroupId> = stored.collect();
        if stored != listed || host.unlisted > 0 || !health.problems.is_empty() {
            return Err(format!("host {} has {stored:x?}\n{health}", host.id).into());
        }
    }
    Ok(())
}
