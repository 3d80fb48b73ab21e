//! The move from the recorded files of ZooKeeper 3.9, and the way back. The simulator's world
//! `move` has the crashes, and `lab/suites/zookeeper/compare/move` has ZooKeeper itself.

use std::fs;
use std::process::Command;

use super::client::{Client, Session, word};
use super::ensemble::{BINARY, Ensemble, Server};
use super::{CRATES, LIMIT, PERSISTENT, data_on};
use crate::support::cluster::get_http;
use crate::support::{run, until};

/// The files of a server that has stopped early, and of one that has all writes.
const OLDER: &[&str] = &["snapshot.0", "log.1"];
const NEWER: &[&str] = &["snapshot.0", "log.1", "snapshot.15", "log.16"];

fn recorded(name: &str) -> Vec<u8> {
    fs::read(format!("{CRATES}/zookeeper/testdata/{name}")).expect("it is there")
}

fn leave_files(server: &Server, names: &[&str]) {
    fs::create_dir(server.data.join("version-2")).expect("it is writable");
    for name in names.iter().map(|name| format!("version-2/{name}")) {
        fs::write(server.data.join(&name), recorded(&name)).expect("it is writable");
    }
}

/// Waits until a server has counted an event of this kind.
async fn until_event(server: &Server, kind: &str) {
    let line = format!("jangada_cluster_events_total{{event=\"{kind}\"}} 1");
    let address = server.admin_url.trim_start_matches("http://");
    until(async || get_http(address, "/metrics").await.filter(|text| text.contains(&line))).await;
}

async fn assert_refuses(server: &mut Server, reason: &str) {
    server.spawn(&[]);
    assert!(!server.process().ended().await.success());
    assert!(server.process().log().contains(reason), "{}", server.process().log());
}

#[test]
fn the_data_and_the_session_of_zookeeper_are_taken_over_from_the_server_that_has_the_most() {
    run(LIMIT, async {
        let mut ensemble = Ensemble::plan(3, 3, "");
        for (server, names) in ensemble.servers.iter().zip([OLDER, OLDER, NEWER]) {
            leave_files(server, names);
        }
        ensemble.start_all([2, 1]).await;
        let tree = String::from_utf8(recorded("tree.txt")).expect("it is text");
        let words: Vec<&str> =
            tree.lines().last().expect("it has the session").split(' ').collect();
        let password =
            u128::from_str_radix(words[2], 16).expect("hexadecimal").to_be_bytes().into();
        let session =
            Session { id: words[1].parse().expect("a number"), password, ..Session::default() };
        let mut client = Client::resume(ensemble.servers[1].port, &session).await;
        assert_eq!(
            client.get("/after/live").await.map(|(_, stat)| (stat.czxid, stat.ephemeral_owner)),
            Ok((30, session.id))
        );

        // Somebody removes the fence, and ZooKeeper goes further than it had come.
        let server = &mut ensemble.servers[1];
        server.kill().await;
        fs::remove_file(server.data.join("version-2")).expect("it is a fence");
        leave_files(server, NEWER);
        assert_refuses(server, "ZooKeeper has run here since").await;
    });
}

#[test]
fn a_late_server_with_newer_data_keeps_it_and_does_not_join() {
    run(LIMIT, async {
        let mut ensemble = Ensemble::plan(3, 3, "");
        ensemble.start_without(2).await;
        let late = &mut ensemble.servers[2];
        leave_files(late, NEWER);
        assert_refuses(late, "it has newer data").await;
        assert!(late.data.join("version-2/log.16").exists());
    });
}

#[test]
fn a_hand_back_stops_the_writes_and_leaves_them_all_in_zookeepers_folders() {
    run(LIMIT, async {
        let mut ensemble = Ensemble::plan(2, 2, "");
        ensemble.servers.iter().for_each(|server| leave_files(server, NEWER));
        ensemble.start_all(0..2).await;
        let mut client = Client::connect(ensemble.servers[0].port).await;
        client.create("/later", "yes", PERSISTENT).await.expect("it is new");

        let mut command = Command::new(BINARY);
        command.arg("zookeeper").arg(ensemble.servers[1].data.with_extension("cfg"));
        let output = command.arg("--hand-back").output().expect("it runs");
        assert!(output.status.success(), "{output:?}");
        for server in &ensemble.servers {
            until(async || word(server.port, "srvr").await.contains("not currently").then_some(()))
                .await;
            let kept = fs::read(server.data.join("version-2.before-jangada/log.16"));
            assert_eq!(kept.ok(), Some(recorded("version-2/log.16")));
            until_event(server, "hand_back").await;
        }

        // A restart moves in again, from nothing but ZooKeeper's folders.
        for server in &mut ensemble.servers {
            server.kill().await;
        }
        ensemble.start_all(0..2).await;
        assert_eq!(data_on(ensemble.servers[1].port, "/later").await.as_deref(), Ok("yes"));
        assert!(ensemble.servers[1].data.join("version-2.before-jangada-2").is_dir());
    });
}

#[test]
fn a_server_that_cannot_fence_zookeepers_files_serves_and_reports_that() {
    run(LIMIT, async {
        let mut ensemble = Ensemble::plan(1, 1, "");
        leave_files(&ensemble.servers[0], NEWER);
        // No file can be created behind a link to itself, not even by root.
        let kept = ensemble.servers[0].data.join("version-2.before-jangada");
        std::os::unix::fs::symlink(&kept, &kept).expect("it is writable");
        ensemble.start_all([0]).await;
        until_event(&ensemble.servers[0], "unfenced").await;
    });
}
