//! A rolling upgrade from an earlier build, and back.
//!
//! `JANGADA_EARLIER` names the earlier binary. `.ci/nightly` builds it.

use std::time::Duration;

use crate::support::client::Client;
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::{run, until};

async fn write(cluster: &Cluster, written: &mut Vec<String>) {
    for member in (0..cluster.members.len()).filter(|member| cluster.is_running(*member)) {
        let mut client = cluster.client(member);
        for _ in 0..10 {
            let key = format!("key {}", written.len());
            until(async || client.put_key(&key, &key.repeat(4096)).await.ok()).await;
            written.push(key);
        }
    }
}

/// Writes without a pause, also while members stop and start. Records what was acknowledged.
async fn load(mut clients: Vec<Client>, acknowledged: &mut Vec<String>) {
    let mut attempts = 0;
    loop {
        let put = async || {
            attempts += 1;
            let (key, member) = (format!("load {attempts}"), attempts % clients.len());
            clients[member].put_key(&key, &key.repeat(100)).await.ok().map(|_| key)
        };
        acknowledged.push(until(put).await);
    }
}

async fn roll(cluster: &mut Cluster, flags: &[&str], written: &mut Vec<String>) {
    for member in 0..cluster.members.len() {
        // After a crash, the other build has to replay the log.
        match member {
            1 => cluster.kill(member).await,
            _ => assert!(cluster.terminate(member).await.success()),
        }
        write(cluster, written).await;
        cluster.start_with(member, flags);
        cluster.ready(member).await;
        let id = cluster.id(member).await;
        until(async || cluster.client(cluster.leader().await).move_leader(id).await.ok()).await;
        write(cluster, written).await;
        check(cluster, written).await;
    }
}

async fn check(cluster: &Cluster, written: &[String]) {
    let revision = until(async || cluster.client(0).put_key("mark", "").await.ok()).await;
    let mut hashes = Vec::new();
    for member in 0..cluster.members.len() {
        let mut client = cluster.client(member);
        for key in written {
            let value = until(async || client.get_key(key).await.ok()).await;
            assert!(value == Some(key.repeat(4096)), "member {member} has lost {key}");
        }
        hashes.push(client.hash_kv(revision).await.expect("it has caught up").hash);
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

#[test]
fn a_rolling_upgrade_and_downgrade_lose_no_write() {
    let Some(earlier) = std::env::var_os("JANGADA_EARLIER") else {
        return eprintln!("skipped: JANGADA_EARLIER is not set");
    };
    run(Duration::from_secs(300), async {
        let earlier = Program::Earlier(earlier.into());
        let mut cluster = Plan::new(earlier.clone(), 3).start().await;
        let mut written = Vec::new();
        write(&cluster, &mut written).await;
        let (clients, mut loaded) = ((0..3).map(|it| cluster.client(it)).collect(), Vec::new());
        let steps = async {
            cluster.program = Program::Jangada;
            roll(&mut cluster, &[], &mut written).await;
            // The way back that `docs/operating/upgrade.md` describes.
            roll(&mut cluster, &["--peer-proof=false"], &mut written).await;
            cluster.program = earlier;
            roll(&mut cluster, &[], &mut written).await;
            cluster.program = Program::Jangada;
            roll(&mut cluster, &[], &mut written).await;
        };
        tokio::select! {
            () = load(clients, &mut loaded) => unreachable!("the load has no end"),
            () = steps => {}
        }
        assert!(!loaded.is_empty());
        // The members' hashes were equal.
        let mut client = cluster.client(0);
        for key in loaded {
            let value = until(async || client.get_key(&key).await.ok()).await;
            assert!(value == Some(key.repeat(100)), "{key} is lost");
        }
    });
}
