//! The metrics are those that `docs/zookeeper/metrics.md` lists, and ZooKeeper's alerts can fire.

use std::collections::BTreeMap;
use std::fs;

use bytes::BufMut;
use jangada_zookeeper::wire::{Put, op};

use super::client::{Client, word};
use super::ensemble::{Ensemble, Server};
use super::{CRATES, LIMIT, PERSISTENT};
use crate::support::http::Http;
use crate::support::{run, until};

/// The series in the eleven alerts of ZooKeeper's monitoring guide, without Prometheus's own `up`.
const ALERTED: &str = "znode_count num_alive_connections approximate_data_size watch_count \
                       election_time_count open_file_descriptor_count fsynctime_sum \
                       snapshottime_sum avg_latency jvm_memory_bytes_used jvm_memory_bytes_max";

async fn scrape(server: &Server) -> String {
    let response = Http::connect(&server.admin_url).await.ask("GET", "/metrics", &[], "").await;
    String::from_utf8_lossy(&response.body).into_owned()
}

fn samples(text: &str) -> BTreeMap<String, f64> {
    let pairs = text.lines().filter_map(|line| line.split_once(' '));
    pairs.filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?))).collect()
}

#[test]
fn each_metric_of_zookeepers_alerts_is_served_or_listed() {
    run(LIMIT, async {
        let ensemble = Ensemble::start(1, "standaloneEnabled=false").await;
        let text = scrape(&ensemble.servers[0]).await;
        let monitored = word(ensemble.servers[0].port, "mntr").await;
        let path = format!("{CRATES}/../docs/zookeeper/metrics.md");
        let page = fs::read_to_string(path).expect("it is there");
        let (served, left_out) = page.split_once("## Left out").expect("it has the heading");
        for name in ALERTED.split(' ') {
            let is_listed = left_out.contains(&format!("`{name}`")) && name.starts_with("jvm_");
            assert_ne!(samples(&text).contains_key(name), is_listed, "{name}");
        }
        for row in served.lines().filter(|line| line.starts_with("| `")) {
            let cells: Vec<&str> = row.split(" | ").collect();
            let prefix = if cells[1] == "summary" { "zk_cnt_" } else { "zk_" };
            for name in cells[0].split('`').skip(1).step_by(2) {
                assert!(text.contains(&format!("# TYPE {name} {}\n", cells[1])), "{name}");
                assert!(monitored.contains(&format!("{prefix}{name}\t")), "{name}");
            }
        }
    });
}

/// A snapshot is due only after many writes, so `snapshottime` has a test beside the state machine.
#[test]
fn the_metrics_rise_with_requests_and_elections() {
    const RISING: &str = "znode_count num_alive_connections approximate_data_size watch_count \
                          open_file_descriptor_count fsynctime_sum avg_latency looking_count \
                          readlatency_count updatelatency_sum bytes_received_count \
                          node_created_watch_count_sum jangada_tree_bytes";
    run(LIMIT, async {
        let mut ensemble = Ensemble::start(3, "jangada.electionTimeout=4000").await;
        let leader = ensemble.leader().await;
        let before = samples(&scrape(&ensemble.servers[(leader + 1) % 3]).await);
        ensemble.servers[leader].kill().await;
        let server = &ensemble.servers[(leader + 1) % 3];
        until(async || {
            let now = samples(&scrape(server).await);
            (now["election_time_count"] > before["election_time_count"]).then_some(())
        })
        .await;

        // The clients open more files than the lost leader has closed.
        let mut clients = Vec::new();
        for number in 0..20 {
            let mut client = Client::connect(server.port).await;
            let watched = client.ask(op::EXISTS, |out| {
                out.put_string(&format!("/{number}"));
                out.put_u8(1);
            });
            watched.await.expect_err("the node is missing");
            clients.push(client);
        }
        clients[0].create("/1", "data", PERSISTENT).await.expect("it is new");
        let after = samples(&scrape(server).await);
        for name in RISING.split(' ') {
            assert!(after[name] > before[name], "{name}");
        }
    });
}
