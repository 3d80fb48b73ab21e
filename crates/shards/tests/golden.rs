//! A host opens the files of each release, and decodes its commands.
//!
//! The files hold the states and commands of [`Counters`], which must stay able to read them.

#[path = "../../../tests/support/golden.rs"]
mod releases;

use std::fmt::Debug;
use std::net::TcpListener;
use std::path::Path;
use std::time::{Duration, Instant};

use jangada::raw::FEATURE_LEVEL;
use jangada::replica::{decode_value, encode_value};
use jangada::{Config, NodeId, StateMachine};
use jangada_shards::driver::{Action, Change, Directory, RangeCommand};
use jangada_shards::{ShardHost, ShardHostBuilder, ShardSettings};
use serde::de::DeserializeOwned;
use tokio::fs::File;

use crate::add;
use crate::counters::Counters;
use releases::{Tag, check_files, check_tags};

/// Enough counters for several ranges.
const COUNTERS: u64 = 30;

/// Ends a step that hangs.
const HANG: Duration = Duration::from_secs(300);

#[test]
fn a_host_opens_its_directory_and_ranges_and_restores_a_backup() {
    check_files("shards", write, check);
}

#[test]
fn a_new_command_of_the_directory_has_a_new_version() {
    let version = <Directory as StateMachine>::COMMAND_VERSION;
    let mut tags = variants::<Change>("change", version);
    tags.extend(variants::<Action>("action", version));
    check_tags("shard-directory-commands", version, &tags);
}

/// A range's command version belongs to the application, so only the feature level is left.
#[test]
fn a_new_command_of_a_range_has_a_new_feature_level() {
    let tags = variants::<RangeCommand<()>>("command", FEATURE_LEVEL);
    check_tags("range-commands", FEATURE_LEVEL, &tags);
}

/// The names of an enum's variants, which serde lists when it meets an unknown one.
fn variants<T: DeserializeOwned + Debug>(place: &str, version: u16) -> Vec<Tag> {
    let error = decode_value::<T>(&encode_value(&"?").unwrap()).unwrap_err().to_string();
    let (_, expected) = error.split_once("expected").expect("the error lists the variants");
    let names = expected.split('`').skip(1).step_by(2);
    names.map(|name| Tag { name: format!("{place} {name}"), version }).collect()
}

#[tokio::main]
async fn write(directory: &Path) {
    let host = start(directory).await;
    let client = host.client().with_timeout(HANG);
    for name in ["views", "deleted"] {
        client.create(name).await.unwrap();
    }
    for number in 1..=COUNTERS {
        client.propose("views", add(&number.to_string(), number)).await.unwrap();
    }
    client.delete("deleted").await.unwrap();

    let began = Instant::now();
    while client.health().await.unwrap().ranges().count() < 3 {
        assert!(began.elapsed() < HANG, "the shard is not split");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    client.backup("views", File::create(directory.join("backup")).await.unwrap()).await.unwrap();
    host.stop().await.unwrap();
}

#[tokio::main]
async fn check(directory: &Path) {
    let host = start(directory).await;
    let client = host.client().with_timeout(HANG);
    assert_eq!(client.list().await.unwrap(), ["views"]);
    client.restore("restored", File::open(directory.join("backup")).await.unwrap()).await.unwrap();

    for name in ["views", "restored"] {
        for number in 1..=COUNTERS {
            assert_eq!(client.query(name, number.to_string()).await, Ok(number), "{name}");
        }
    }
    host.stop().await.unwrap();
}

/// The only host of its cluster, in `data`. No peer dials its address, so it listens on any port.
async fn start(directory: &Path) -> ShardHost<Counters> {
    let [for_peers, for_clients] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let peers = Config::builder(NodeId(1), directory.join("data"))
        .members([(NodeId(1), "127.0.0.1:1")])
        .listener(for_peers)
        // So low that the directory and the ranges have saved states.
        .snapshot_after_bytes(1 << 10);

    let settings = ShardSettings::for_tests().with_replicas(1).with_range_bytes_max(1000);
    let host = ShardHostBuilder::new(peers, for_clients.local_addr().unwrap().to_string());
    host.listener(for_clients).settings(settings).start(Counters::default).await.unwrap()
}
