//! The store's file on a real disk.

use jangada_etcd::proto::etcdserverpb as pb;

use super::LIMIT;
use crate::support::client::Client;
use crate::support::cluster::{Cluster, Plan, Program, get_http};
use crate::support::{run, until};

const KEYS: usize = 60;

fn key(at: usize) -> String {
    format!("k{at:03}")
}

fn value(at: usize) -> String {
    format!("{at:04}").repeat(100_000)
}

async fn fill(client: &mut Client, keys: usize) {
    for at in 0..keys {
        client.put_key(&key(at), &value(at)).await.expect("it serves");
    }
}

fn file_bytes(cluster: &Cluster) -> i64 {
    let data = &cluster.members[0].data;
    let values =
        std::fs::read_dir(data.join("member/snap/values")).expect("the store has a value log");
    let paths = values
        .map(|entry| entry.expect("it can be read").path())
        .chain([data.join("member/snap/db")]);
    let bytes: u64 = paths.filter_map(|path| path.metadata().ok()).map(|file| file.len()).sum();
    i64::try_from(bytes).expect("it is small")
}

/// Leaves only the first and the last key.
async fn fragment(client: &mut Client) {
    fill(client, KEYS).await;
    let delete = pb::DeleteRangeRequest {
        key: key(1).into(),
        range_end: key(KEYS - 1).into(),
        ..Default::default()
    };
    let deleted = client.delete_range(delete).await.expect("it serves");
    let revision = deleted.header.expect("it has a header").revision;
    let before = client.status().await.expect("it serves");
    assert!(before.db_size_in_use > 24_000_000, "{before:?}");
    let compaction = pb::CompactionRequest { revision, physical: true };
    client.compact(compaction).await.expect("it serves");
}

#[test]
#[ignore = "long"]
fn the_files_shrink_without_a_request() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        let mut client = cluster.client(0);
        fragment(&mut client).await;
        // The first key keeps a segment of at least 8 MiB, until a defragmentation moves it.
        cluster.process(0).logged("finished defragmenting directory").await;
        until(async || (file_bytes(&cluster) < 8 << 20).then_some(())).await;
        for at in [0, KEYS - 1] {
            assert!(client.get_key(&key(at)).await.expect("it serves") == Some(value(at)));
        }
    });
}

#[test]
fn defragment_shrinks_the_file_and_keeps_concurrent_writes() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        let mut client = cluster.client(0);
        fragment(&mut client).await;

        let (mut maintenance, mut written) = (cluster.client(0), 0);
        let defragmenting = tokio::spawn(async move { maintenance.defragment().await });
        while !defragmenting.is_finished() {
            written += 1;
            client.put_key("counter", &written.to_string()).await.expect("it serves meanwhile");
        }
        defragmenting.await.expect("it does not panic").expect("the disk has room");

        let after = client.status().await.expect("it serves");
        assert!(
            800_000 < after.db_size_in_use && after.db_size_in_use < after.db_size,
            "{after:?}"
        );
        assert!(after.db_size < 10_000_000, "{after:?}");
        assert!(file_bytes(&cluster) < 10_000_000);
        cluster.process(0).logged("finished defragmenting directory").await;

        // A crash during the next copy would leave this file.
        cluster.kill(0).await;
        let leftover = cluster.members[0].data.join("member/snap/db.defrag");
        std::fs::write(&leftover, "half a copy").expect("the directory is writable");
        cluster.start_all().await;
        let mut client = cluster.client(0);
        assert!(!leftover.exists());
        assert_eq!(client.get_key("counter").await.expect("it serves"), Some(written.to_string()));
        for at in [0, KEYS - 1] {
            assert!(client.get_key(&key(at)).await.expect("it serves") == Some(value(at)));
        }
    });
}

#[test]
fn written_bytes_are_counted_by_file() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        let written = async |file: &str| {
            let name = format!("jangada_disk_written_bytes_total{{file=\"{file}\"}}");
            metric(&cluster, 0, &name).await
        };
        let mut client = cluster.client(0);
        fragment(&mut client).await;
        client.defragment().await.expect("the disk has room");

        // The values have 24 MB, of which the two that are left have 800 KB.
        for file in ["log", "value_log"] {
            let bytes = written(file).await;
            assert!((24_000_000..26_000_000).contains(&bytes), "{file}: {bytes}");
        }
        let copied = written("value_log_copy").await;
        assert!((400_000..1_000_000).contains(&copied), "{copied}");
        // The first segment is always written with zeros.
        assert!(written("log_zeros").await >= 1 << 20);
        assert!(written("table").await > 0);
        assert_eq!(written("checkpoint").await, 0, "so few rows need none");
    });
}

async fn metric(cluster: &Cluster, member: usize, name: &str) -> u64 {
    let address = cluster.members[member].client_url.trim_start_matches("http://");
    let text = get_http(address, "/metrics").await.expect("it serves");
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.and_then(|value| value.parse().ok()).expect("the member has this metric")
}

/// Which of the two kinds they are depends on the file system.
async fn engine_reads(cluster: &Cluster) -> u64 {
    metric(cluster, 0, "jangada_value_cache_misses_total").await
        + metric(cluster, 0, "jangada_value_inline_reads_total").await
}

#[test]
fn a_member_caches_only_the_values_that_are_read_again() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        fill(&mut cluster.client(0), 10).await;
        assert_eq!(metric(&cluster, 0, "jangada_value_cache_bytes").await, 0);
        // The stop commits the values, so that no batch holds them.
        cluster.terminate(0).await;
        cluster.start_all().await;
        let mut client = cluster.client(0);
        for at in [0, 1].into_iter().chain([2; 50]) {
            assert!(client.get_key(&key(at)).await.expect("it serves") == Some(value(at)));
        }
        let cached = metric(&cluster, 0, "jangada_value_cache_bytes").await;
        assert_eq!(cached / value(2).len() as u64, 1);
        assert!(engine_reads(&cluster).await < 50);
    });
}

/// The smallest budget leaves 13 MiB for values, and the keys have 32 MB.
#[test]
fn values_beyond_the_memory_budget_are_served_from_the_file() {
    const KEYS: usize = 80;
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 1).flag("memory-budget", 64 << 20);
        let mut cluster = plan.start().await;
        cluster.process(0).logged("limited the store's memory").await;
        fill(&mut cluster.client(0), KEYS).await;
        for _ in ["as written", "after a crash"] {
            let mut client = cluster.client(0);
            let all =
                pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
            let kvs = client.range(all).await.expect("it serves").kvs;
            assert!(kvs.iter().map(|kv| &kv.value).eq(&Vec::from_iter((0..KEYS).map(value))));
            assert!(engine_reads(&cluster).await > 25);
            // These are second reads, which may fill the cache.
            for at in 0..KEYS {
                let (key, value) = (key(at), value(at));
                if at % 2 == 0 {
                    assert!(client.get_key(&key).await.expect("it serves") == Some(value));
                    continue;
                }
                let put = pb::PutRequest {
                    key: key.into(),
                    prev_kv: true,
                    ignore_value: true,
                    ..Default::default()
                };
                let previous = client.put(put).await.expect("it serves").prev_kv;
                assert!(previous.is_some_and(|kv| kv.value == value));
            }
            assert!(metric(&cluster, 0, "jangada_value_cache_bytes").await <= 13 << 20);
            assert_eq!(metric(&cluster, 0, "jangada_value_cache_limit_bytes").await, 13 << 20);
            cluster.kill(0).await;
            cluster.start_all().await;
        }
    });
}
