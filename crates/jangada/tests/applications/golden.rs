//! The library opens the files of each release, and decodes its entries and messages.
//!
//! The files hold the states and commands of [`Sum`] and [`OnDisk`], so those types must stay able
//! to read them.

#[path = "../../../../tests/support/golden.rs"]
mod releases;

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use jangada::raw::FEATURE_LEVEL;
use jangada::replica::SessionCommand;
use jangada::{Config, GroupId, Groups, Handle, Node, NodeId, Session, SessionId};
use jangada_entry::EntryType;
use jangada_net::wire::{self, DecodeError, HEADER_BYTES, NEWEST_VERSION};

use crate::applications::machines::{OnDisk, Sum, Summing, until};
use releases::{Tag, check_files, check_tags};

type InMemory = Sum<1>;

const HOST: NodeId = NodeId(1);

/// [`fill`] adds a hundred times this much, which makes many saved states.
const COMMAND_BYTES: usize = 1000;

/// What [`fill`] adds in all.
const FILLED: u64 = 3 + 100 * COMMAND_BYTES as u64;

#[test]
fn a_saved_state_is_loaded_with_its_sessions() {
    let write = |directory: &Path| {
        let node = Node::start(config(directory), InMemory::default()).wait().unwrap();
        fill(node.handle(), &directory.join("session"));
        // Without the log's first segment, only a saved state has the session.
        let first_segment = directory.join("data/log/segment-0000000000000001");
        until("a purge", || (!first_segment.exists()).then_some(()));
    };
    check_files("saved-state", write, |directory| {
        let node = Node::start(config(directory), InMemory::default()).wait().unwrap();
        check(node.handle(), &directory.join("session"), FILLED);
    });
}

#[test]
fn a_backup_is_restored_with_its_sessions() {
    let write = |directory: &Path| {
        let home = tempfile::tempdir().unwrap();
        let node = Node::start(config(home.path()), InMemory::default()).wait().unwrap();
        fill(node.handle(), &directory.join("session"));
        node.handle().backup(File::create(directory.join("backup")).unwrap()).wait().unwrap();
    };
    check_files("library-backup", write, |directory| {
        let backup = File::open(directory.join("backup")).unwrap();
        let node = Node::restore(config(directory), backup, InMemory::default()).wait().unwrap();
        check(node.handle(), &directory.join("session"), FILLED);
    });
}

#[test]
fn a_host_opens_its_groups_in_memory() {
    check_files("groups", write_groups::<InMemory>, check_groups::<InMemory>);
}

#[test]
fn a_host_opens_its_durable_groups() {
    check_files("durable-groups", write_groups::<OnDisk>, check_groups::<OnDisk>);
}

#[test]
fn a_new_entry_has_a_new_feature_level() {
    // Falling bytes give a command a serial number above the one that it acknowledges.
    let is_session_command = |tag: u8| {
        let bytes: Vec<u8> = [tag].into_iter().chain((0..64).rev()).collect();
        (1..bytes.len()).any(|end| SessionCommand::decode(&bytes[..end]).is_some())
    };

    let mut tags = probe("entry type", FEATURE_LEVEL, |tag| EntryType::of(tag).is_ok());
    tags.extend(probe("session command", FEATURE_LEVEL, is_session_command));
    check_tags("entries", FEATURE_LEVEL, &tags);
}

#[test]
fn a_new_message_has_a_new_version() {
    // Either number can keep a message from an older member. Neither ever falls, so the sum rises
    // if one of them does.
    let version = NEWEST_VERSION + FEATURE_LEVEL;

    let mut tags =
        probe("message", version, |tag| refusal(tag, &[]) != Some(DecodeError::Kind(tag)));
    for (place, kind) in [("admin request", 15), ("admin response", 16)] {
        tags.extend(probe(place, version, |tag| {
            // The choice follows a boot ID and a number (`docs/internals/wire-format.md`).
            let fixed = [&[0; 16][..], &[tag], &[0; 7]].concat();
            refusal(kind, &fixed) != Some(DecodeError::Choice(tag))
        }));
    }
    check_tags("messages", version, &tags);
}

fn probe(place: &str, version: u16, exists: impl Fn(u8) -> bool) -> Vec<Tag> {
    let tags = (0..=u8::MAX).filter(|tag| exists(*tag));
    tags.map(|tag| Tag { name: format!("{place} {tag}"), version }).collect()
}

/// Why a message with a valid header, this type and this fixed part is not decoded.
fn refusal(kind: u8, fixed: &[u8]) -> Option<DecodeError> {
    let length = (HEADER_BYTES + fixed.len()) as u32;
    let fixed_length = fixed.len() as u32;
    let header =
        [&length.to_le_bytes()[..], &[kind], &[0; 19], &fixed_length.to_le_bytes()].concat();
    let crc = crc32c::crc32c_append(crc32c::crc32c(&header), fixed);
    wire::decode([&header[..], &crc.to_le_bytes(), fixed].concat().into()).err()
}

const SPLIT: GroupId = GroupId(1);
const PLAIN: GroupId = GroupId(2);
const DELETED: GroupId = GroupId(3);

fn write_groups<M: Summing>(directory: &Path) {
    let (node, groups) = start_host::<M>(directory);
    fill(node.handle(), &directory.join("root-session"));
    for id in [SPLIT, PLAIN, DELETED] {
        groups.create_as(id, None, &[HOST]).wait().unwrap();
    }
    fill(&groups.get(SPLIT).unwrap(), &directory.join("split-session"));
    fill(&groups.get(PLAIN).unwrap(), &directory.join("plain-session"));

    groups.split(SPLIT, "x".repeat(10), "x".repeat(20)).wait().unwrap();
    groups.delete(DELETED).wait().unwrap();
}

fn check_groups<M: Summing>(directory: &Path) {
    let (node, groups) = start_host::<M>(directory);
    let handle = |id| until("a running member", || groups.get(id).ok());
    check(node.handle(), &directory.join("root-session"), FILLED);
    check(&handle(SPLIT), &directory.join("split-session"), FILLED + 10);
    check(&handle(PLAIN), &directory.join("plain-session"), FILLED);

    // The split has drawn the ID of its new group, above the others.
    let ids: Vec<GroupId> = groups.list().iter().map(|group| group.id).collect();
    let [SPLIT, PLAIN, child] = ids[..] else { panic!("the host has the groups {ids:?}") };
    assert_eq!(handle(child).read(M::sum).wait(), Ok(FILLED + 20));
}

fn start_host<M: Summing>(directory: &Path) -> (Node<InMemory>, Groups<M>) {
    let open = |_, directory: &Path| M::at(directory);
    Node::start_with_groups(config(directory), InMemory::default(), open).wait().unwrap()
}

/// Adds [`FILLED`], beginning with one command of a session whose ID goes into `session_file`.
fn fill<M: Summing>(handle: &Handle<M>, session_file: &Path) {
    let session = handle.session().wait().unwrap();
    assert_eq!(session.propose("abc".into()).wait(), Ok(3));
    fs::write(session_file, session.id().0.to_string()).unwrap();

    for _ in 0..100 {
        handle.propose("x".repeat(COMMAND_BYTES)).wait().unwrap();
    }
}

fn check<M: Summing>(handle: &Handle<M>, session_file: &Path, sum: u64) {
    let id = SessionId(fs::read_to_string(session_file).unwrap().parse().unwrap());
    let session = Session::resume([handle.clone()], id, 1).wait().expect("the session is open");
    assert_eq!(session.propose("abc".into()).wait(), Ok(3), "it is the stored reply");
    assert_eq!(handle.read(M::sum).wait(), Ok(sum));
}

/// The only member of its cluster, in `data`. Nobody dials its address, so it listens on any port.
/// The request timeout only ends a step that hangs.
fn config(directory: &Path) -> Config {
    Config::builder(HOST, directory.join("data"))
        .members([(HOST, "127.0.0.1:1")])
        .listener(TcpListener::bind("127.0.0.1:0").unwrap())
        .snapshot_after_bytes(16 << 10)
        .request_timeout(Duration::from_secs(120))
        .build()
        .unwrap()
}
