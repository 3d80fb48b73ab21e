//! Bulk data. `jangada bench` writes it, because the tests' own client is too slow.

use std::process::Command;
use std::time::Duration;

use jangada_etcd::proto::etcdserverpb::{AlarmRequest, CompactionRequest, RangeRequest};

use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::process::Process;
use crate::support::until;

pub(super) const RANGE_END: &str = "bench0";

const VALUE_BYTES: u64 = 4096;

/// Four times the default of `--snapshot-catchup-bytes`.
const OVERWRITES_MIN: u64 = (256 << 20) / VALUE_BYTES;

pub(super) struct Ballast {
    keys: u64,
}

impl Ballast {
    pub(super) async fn fill(cluster: &Cluster, megabytes: u64) -> Ballast {
        let ballast = Ballast { keys: megabytes * 1_000_000 / VALUE_BYTES };
        ballast.put(cluster, ballast.keys, "sequential").await;
        ballast
    }

    /// Also compacts. A defragmentation then rewrites the segments, which are under 90 % in use.
    pub(super) async fn overwrite_until_log_is_purged(&self, cluster: &Cluster) {
        let puts = (self.keys / 8).max(OVERWRITES_MIN);
        self.put(cluster, puts, "random").await;
        let leader = cluster.leader().await;
        let mut client = cluster.client(leader);
        let status = client.status().await.expect("a quorum runs");
        let revision = status.header.expect("every answer has a header").revision;
        let compaction = CompactionRequest { revision, physical: false };
        client.compact(compaction).await.expect("a quorum runs");
        until(async || {
            let retained = cluster.metric(leader, "jangada_wal_retained_bytes").await?;
            (retained < puts * VALUE_BYTES).then_some(())
        })
        .await;
    }

    /// `HashKV` reads every value, and may take up to `limit`.
    pub(super) async fn check(&self, cluster: &Cluster, limit: Duration) {
        let count = RangeRequest {
            key: "bench/".into(),
            range_end: RANGE_END.into(),
            count_only: true,
            ..RangeRequest::default()
        };
        let (mut revision, mut hashes) = (None, Vec::new());
        for member in &cluster.members {
            let mut client = Client::with_limit(&member.client_url, limit);
            let counted = until(async || client.range(count.clone()).await.ok()).await;
            assert_eq!(u64::try_from(counted.count), Ok(self.keys), "{}", member.name);
            let newest = counted.header.expect("every answer has a header").revision;
            let hashed = client.hash_kv(*revision.get_or_insert(newest)).await;
            hashes.push(hashed.expect("every value can be read").hash);
        }
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "members differ: {hashes:?}");
        let list = until(async || cluster.client(0).alarm(AlarmRequest::default()).await.ok());
        let alarms = list.await.alarms;
        assert!(alarms.is_empty(), "{alarms:?}");
    }

    async fn put(&self, cluster: &Cluster, total: u64, key_order: &str) {
        let leader = cluster.leader().await;
        let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
        command
            .args(["bench", "put", "--no-baseline", "--key-order", key_order])
            .arg(format!("--total={total}"))
            .arg(format!("--key-space={}", self.keys))
            .arg(format!("--val-size={VALUE_BYTES}"))
            .arg(format!("--endpoints={}", cluster.members[leader].client_url));
        let mut bench = Process::start("bench", command, &cluster.home().join("bench.log"));
        assert!(bench.ended().await.success(), "no put may fail");
    }
}
