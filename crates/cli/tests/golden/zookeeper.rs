//! The server for ZooKeeper's clients.

use std::fs;
use std::io;
use std::path::Path;

use bytes::BufMut;
use jangada::raw::{self, StateMachine};
use jangada_zookeeper::Machine;
use jangada_zookeeper::moving::Identity;
use jangada_zookeeper::service::{Settings, Shared};
use jangada_zookeeper::wire::{Put, Reader, Stat, op, put_create};

use super::releases::{Tag, check_files, check_tags};
use super::{EARLY, LATE, Server};
use crate::fronts::{ZooKeeperSession, until};

// ZooKeeper's `CreateMode`.
const PERSISTENT: i32 = 0;
const EPHEMERAL: i32 = 1;
const SEQUENTIAL: i32 = 2;

const ANY_VERSION: i32 = -1;

#[test]
fn a_data_directory_is_opened() {
    let write = |directory: &Path| {
        write_nodes(&start(directory), EARLY);
        save_state(&directory.join("data/jangada/member"));
        write_nodes(&start(directory), LATE);
        fs::remove_file(directory.join("zoo.cfg")).expect("each start writes that file");
    };
    check_files("zookeeper", write, |directory| {
        let server = start(directory);
        check_nodes(&server, EARLY);
        check_nodes(&server, LATE);
    });
}

#[test]
fn a_new_command_has_a_new_version() {
    // The decoder has one error for all faults, so a tag exists if a command with it is accepted.
    // Zeros make empty texts, and ones make the tag of a part. Surplus bytes are ignored.
    let is_accepted = |beginning: &[u8]| {
        [0, 1].into_iter().any(|filler| {
            let command = [beginning, &[filler; 256]].concat();
            Shared::new(Settings::default(), 1)
                .with(|service| service.apply(&command, 1, 0))
                .is_ok()
        })
    };

    // A part follows the tag 7, an attempt and a number. With a number above 0 it is only decoded.
    let load = [&[7][..], &[1; 16]].concat();
    let mut tags = Vec::new();
    for (place, before) in [("command", &[][..]), ("part of the first tree", &load)] {
        for tag in (0..=u8::MAX).filter(|tag| is_accepted(&[before, &[*tag]].concat())) {
            tags.push(Tag { name: format!("{place} {tag}"), version: Machine::COMMAND_VERSION });
        }
    }
    check_tags("zookeeper-commands", Machine::COMMAND_VERSION, &tags);
}

/// Leaves its session open, so that the ephemeral node stays.
fn write_nodes(server: &Server, name: &str) {
    let session = &mut until(|| ZooKeeperSession::open(server.ports[0]));
    for (child, mode) in
        [("", PERSISTENT), ("/deleted", PERSISTENT), ("/held", EPHEMERAL), ("/item-", SEQUENTIAL)]
    {
        ask(session, op::CREATE, |out| put_create(out, &format!("/{name}{child}"), b"one", mode));
    }

    ask(session, op::SET_DATA, |out| {
        out.put_string(&format!("/{name}"));
        out.put_string("two");
        out.put_i32(ANY_VERSION);
    });
    ask(session, op::DELETE, |out| {
        out.put_string(&format!("/{name}/deleted"));
        out.put_i32(ANY_VERSION);
    });
}

fn check_nodes(server: &Server, name: &str) {
    let session = &mut until(|| ZooKeeperSession::open(server.ports[0]));

    let (data, parent) = get(session, &format!("/{name}"));
    assert_eq!((&*data, parent.version, parent.num_children), ("two", 1, 2));

    let (data, held) = get(session, &format!("/{name}/held"));
    assert_eq!((&*data, held.ephemeral_owner != 0), ("one", true));

    let (data, item) = get(session, &format!("/{name}/item-0000000002"));
    assert_eq!((&*data, item.ephemeral_owner), ("one", 0));
    assert!(parent.czxid < item.czxid && item.czxid < parent.mzxid, "{parent:?} {item:?}");
}

/// The server saves its tree only after 64 MiB of commands. So this runs its state machine on its
/// log with a lower limit, until the library has saved the tree.
fn save_state(member: &Path) {
    let identity = fs::read(member.join("identity.json")).expect("the server has run");
    let identity: Identity = serde_json::from_slice(&identity).expect("an identity");
    let list = identity.admission.members;
    let id = list.member.expect("the server is a member");

    let log = member.join("log");
    let mut config = raw::Config::new(id, [(id, "http://localhost:0".to_owned())], &log);
    config.cluster = list.cluster;
    config.options.save_after_bytes = 1;
    let machine = Machine::new(Shared::new(Settings::default(), 1));
    let _node = raw::Node::start(config, machine).wait().expect("the log is opened");

    until(|| {
        let mut files = fs::read_dir(&log)?.flatten();
        let is_saved = files.any(|file| file.file_name().to_string_lossy().starts_with("state-"));
        is_saved.then_some(()).ok_or(io::Error::other("no state is saved"))
    });
}

/// Starts a standalone server on the data directory `data` in `home`.
fn start(home: &Path) -> Server {
    Server::start("serving clients", |[port, _]| {
        // A session's timeout begins anew at each start, and a day outlasts any test.
        let settings = format!(
            "dataDir=data\nclientPortAddress=127.0.0.1\nclientPort={port}\n\
             admin.enableServer=false\nminSessionTimeout=86400000\nmaxSessionTimeout=86400000\n"
        );
        fs::write(home.join("zoo.cfg"), settings).expect("a file");
        let mut command = crate::jangada();
        command.args(["zookeeper", "zoo.cfg"]).current_dir(home);
        command
    })
}

fn get(session: &mut ZooKeeperSession, path: &str) -> (String, Stat) {
    let reply = ask(session, op::GET_DATA, |out| {
        out.put_string(path);
        // No watch.
        out.put_u8(0);
    });
    let mut reader = Reader(&reply);
    (reader.string().expect("the data").into_owned(), reader.stat().expect("a Stat"))
}

fn ask(session: &mut ZooKeeperSession, operation: i32, body: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    session.request(operation, body).expect("the server replies").expect("the request succeeds")
}
