//! Backups of whole and of durable state machines.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, Write};
use std::sync::mpsc;

use bytes::Bytes;
use jangada::backend::{LogStore, LogWrite};
use jangada::driver::AppliedState;
use jangada::raw::{RestoreError, StateMachine, restore};
use jangada::{BackupError, BackupSummary, Handle, Index, IntoReplica, ReadError, Session};
use jangada_raft::{LogId, Term};

use crate::applications::machines::{
    Cluster, OnDisk, Running, Streaming, Sum, Summing, session, sum, until,
};

pub(crate) fn backup<M: Summing>(node: &Running<M>) -> (BackupSummary, Vec<u8>) {
    let mut file = tempfile::tempfile().expect("a file");
    let summary = node.handle().backup(file.try_clone().expect("a file")).wait().expect("a backup");
    let mut bytes = Vec::new();
    file.rewind().and_then(|()| file.read_to_end(&mut bytes)).expect("a sound disk");
    (summary, bytes)
}

fn check_restore<M: Summing>() {
    let old = Cluster::new();
    let nodes = old.start_all::<M>();
    let before = session(&nodes[0]);
    assert_eq!(before.propose("abc".into()).wait(), Ok(3));
    let follower = nodes.iter().find(|node| !node.handle().status().is_leader);
    let (summary, bytes) = backup(follower.expect("only one member leads"));
    assert_eq!(summary.bytes, bytes.len() as u64);
    let after = session(&nodes[0]);
    assert_eq!(after.propose("lost".into()).wait(), Ok(7));
    let last = nodes[0].handle().raw().status().applied_state.applied;
    drop(nodes);

    let new = Cluster::new();
    let attempt = |bytes: &[u8], id| restore(bytes, &mut new.raw_config(id), new.replica::<M>(id));
    for at in [0, 8, 10, 11, 14, 30, bytes.len() / 2, bytes.len() - 5, bytes.len() - 1] {
        let mut corrupted = bytes.clone();
        corrupted[at] ^= 1;
        for invalid in [&corrupted, &bytes[..at]] {
            assert!(matches!(attempt(invalid, 1), Err(RestoreError::Backup(_))), "byte {at}");
        }
    }
    for id in 1..=3 {
        assert_eq!(attempt(&bytes, id).expect("the failures have left nothing"), summary);
    }
    assert!(matches!(attempt(&bytes, 1), Err(RestoreError::NotEmpty)));

    let nodes = new.start_all::<M>();
    let resume = |id| Session::resume([nodes[1].handle().clone()], id, 1).wait();
    let resumed = resume(before.id()).expect("the backup has the session");
    assert_eq!(resumed.propose("abc".into()).wait(), Ok(3), "it is the stored reply");
    assert_eq!(resumed.propose("de".into()).wait(), Ok(5));
    assert!(last.index < nodes[1].handle().status().applied, "no index is used again");
    assert!(last.term < nodes[0].handle().status().term, "fencing tokens rise");
    assert!(resume(after.id()).is_err());
    let first_restore = nodes[0].handle().raw().status().applied_state.applied;
    drop(nodes);
    for node in &new.start_all::<M>() {
        assert_eq!(sum(node), 5);
    }

    let again = Cluster::new();
    for id in 1..=3 {
        let mut config = jangada::raw::Config { earlier_restores: 1, ..again.raw_config(id) };
        restore(&bytes[..], &mut config, again.replica::<M>(id)).unwrap();
    }
    let nodes = again.start_all::<M>();
    assert!(first_restore.index.0 < session(&nodes[0]).id().0, "no session ID is used again");
    assert!(first_restore.term < nodes[0].handle().status().term, "tokens rise again");
}

fn restore_into(cluster: &Cluster, id: u64, bytes: &[u8]) {
    restore(bytes, &mut cluster.raw_config(id), cluster.replica::<Sum<1>>(id)).unwrap();
}

#[test]
fn each_restore_of_one_backup_has_higher_terms_than_the_one_before() {
    let old = Cluster::new();
    let (_, bytes) = backup(&old.start_all::<Sum<1>>()[0]);
    let mut earlier = Term(0);
    for _ in 0..2 {
        let new = Cluster::new();
        (1..=3).for_each(|id| restore_into(&new, id, &bytes));
        let nodes = new.start_all::<Sum<1>>();
        session(&nodes[0]);
        let term = nodes[0].handle().status().term;
        assert!(earlier < term);
        earlier = term;
    }
}

#[test]
fn a_member_with_another_backup_stops_instead_of_serving() {
    let old = Cluster::new();
    let nodes = old.start_all::<Sum<1>>();
    let (_, older) = backup(&nodes[0]);
    assert_eq!(session(&nodes[0]).propose("abc".into()).wait(), Ok(3));
    let (_, newer) = backup(&nodes[0]);

    let new = Cluster::new();
    for (id, bytes) in (1..).zip([&newer, &newer, &older]) {
        restore_into(&new, id, bytes);
    }
    let nodes = new.start_all::<Sum<1>>();
    assert_eq!(sum(&nodes[0]), 3);
    until("the stop", || {
        let read = nodes[2].handle().read(Sum::<1>::sum).wait();
        assert!(read.is_err(), "it has answered {read:?}");
        (read == Err(ReadError::Stopped)).then_some(())
    });
}

#[test]
fn a_whole_state_is_restored_with_its_sessions() {
    check_restore::<Sum<1>>();
}

#[test]
fn a_durable_state_is_restored_with_its_sessions() {
    check_restore::<OnDisk>();
}

#[test]
fn a_streamed_durable_state_is_restored_with_its_sessions() {
    check_restore::<Streaming>();
}

/// A log in memory: the record at index 0, and the entries.
#[derive(Default)]
struct Map(BTreeMap<u64, Bytes>);

impl LogStore for Map {
    fn record(&mut self) -> io::Result<Option<Bytes>> {
        self.entry(0)
    }

    fn entry(&mut self, index: u64) -> io::Result<Option<Bytes>> {
        Ok(self.0.get(&index).cloned())
    }

    fn write(&mut self, write: &LogWrite<'_>) -> io::Result<()> {
        self.0.retain(|index, _| !write.remove().contains(index));
        let written = write.entries().chain([(0, write.record())]);
        self.0.extend(written.map(|(index, bytes)| (index, bytes.clone())));
        Ok(())
    }
}

#[test]
fn a_backup_is_restored_next_to_a_log_of_the_application() {
    let old = Cluster::new();
    let nodes = old.start_all::<Sum<1>>();
    assert_eq!(session(&nodes[0]).propose("abc".into()).wait(), Ok(3));
    let (_, bytes) = backup(&nodes[0]);
    let new = Cluster::new();
    let nodes = [1, 2].map(|id| {
        let mut config = new.raw_config(id);
        config.log_store = Some(Box::new(Map::default()));
        restore(&bytes[..], &mut config, new.replica::<Sum<1>>(id)).expect("all is empty");
        jangada::raw::Node::start(config, new.replica::<Sum<1>>(id)).wait().expect("it starts")
    });
    let session = Handle::from(nodes[0].handle().clone()).session().wait().expect("it runs");
    assert_eq!(session.propose("de".into()).wait(), Ok(5));
}

/// Written by hand from the documented layout: the sum 42 as of entry 7 of term 3.
#[test]
fn a_backup_of_version_1_is_restored() {
    let applied = LogId { index: Index(7), term: Term(3) };
    let record = AppliedState { applied, ..AppliedState::default() }.encode();
    let mut state = Vec::new();
    let replica = Sum::<1> { sum: 42, error: 0 }.into_replica().expect("the limits are valid");
    replica.view().write_to(&mut state).expect("a vector grows");
    let mut bytes = b"jngbckup\x01\x00\x01".to_vec();
    let mut crc = crc32c::crc32c(&bytes);
    for (is_last, content) in [(0, &record[..]), (1, &state)] {
        let part = [&[is_last][..], &(content.len() as u32).to_le_bytes(), content].concat();
        crc = crc32c::crc32c_append(crc, &part);
        bytes.extend([&part[..], &crc.to_le_bytes()].concat());
    }
    let cluster = Cluster::new();
    for id in 1..=3 {
        let summary =
            restore(&bytes[..], &mut cluster.raw_config(id), cluster.replica::<Sum<1>>(id));
        assert_eq!(summary.expect("the layout is the documented one").applied, applied);
    }
    assert_eq!(sum(&cluster.start_all::<Sum<1>>()[0]), 42);
}

#[test]
fn a_backup_is_not_restored_into_an_older_program_or_another_state_machine() {
    let old = Cluster::new();
    let nodes = old.start_all::<Sum<2>>();
    until("version 2", || (nodes[0].handle().command_version() == 2).then_some(()));
    let (_, bytes) = backup(&nodes[0]);
    let new = Cluster::new();
    let error =
        restore(&bytes[..], &mut new.raw_config(1), new.replica::<Sum<1>>(1)).expect_err("too old");
    assert!(error.to_string().contains(" with command version 2"), "{error}");

    let old = Cluster::new();
    let nodes = old.start_all::<Sum<1>>();
    let (_, bytes) = backup(&nodes[0]);
    let error =
        restore(&bytes[..], &mut new.raw_config(1), new.replica::<OnDisk>(1)).expect_err("whole");
    assert!(matches!(error, RestoreError::StateMachine(_)), "{error}");
}

#[test]
fn a_member_without_a_quorum_writes_a_local_backup_only() {
    let cluster = Cluster::new();
    let mut nodes = cluster.start_all::<OnDisk>();
    assert_eq!(session(&nodes[0]).propose("abc".into()).wait(), Ok(3));
    let applied = nodes[0].handle().raw().status().applied_state.applied;
    nodes.truncate(1);
    let handle = nodes[0].handle().clone();
    assert!(applied.index <= handle.backup_local(io::sink()).wait().expect("local").applied.index);
    let linearizable = handle.backup(io::sink());
    drop(nodes);
    assert!(matches!(linearizable.wait(), Err(BackupError::Read(_))));
    let stopped = handle.backup_local(io::sink()).wait();
    assert!(matches!(stopped, Err(BackupError::Read(ReadError::Stopped))));
}

/// Blocks until its sender is dropped, and then fails.
struct Blocked(mpsc::Receiver<()>);

impl Write for Blocked {
    fn write(&mut self, _: &[u8]) -> io::Result<usize> {
        Err(io::Error::other(self.0.recv().expect_err("nothing is sent")))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_blocked_backup_delays_no_command_and_excludes_a_second_one() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all::<OnDisk>();
    let (handle, session) = (nodes[0].handle(), session(&nodes[0]));
    let (sender, receiver) = mpsc::channel();
    let blocked = handle.backup_local(Blocked(receiver));
    assert_eq!(session.propose("abc".into()).wait(), Ok(3));
    assert!(matches!(handle.backup_local(io::sink()).wait(), Err(BackupError::Busy)));
    drop(sender);
    assert!(matches!(blocked.wait(), Err(BackupError::Io(_))));
    handle.backup_local(io::sink()).wait().expect("the first one has ended");
}
