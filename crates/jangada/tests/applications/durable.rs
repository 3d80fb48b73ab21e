//! State machines that are durable by themselves.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use jangada::raw::{BatchEnd, SnapshotError, SnapshotReader, StateMachine, restore};
use jangada::replica::{Replica, Step};
use jangada::{Durable, DurableStateMachine, Index, IntoReplica, Node, NodeExit, NodeId, Session};

use crate::applications::backups::backup;
use crate::applications::machines::{
    Cluster, FileSum, Mistake, OnDisk, Running, Streaming, Summing, session, sum, until,
};

/// Proposes until the logs of `nodes` no longer hold their present entries.
fn purge<M: Summing>(nodes: &[Running<M>]) {
    let session = session(&nodes[0]);
    let last = nodes[0].handle().status().last;
    until("a purge", || {
        session.propose("1".repeat(20_000)).wait().expect("the session lasts");
        nodes.iter().all(|node| last < node.handle().status().purged).then_some(())
    });
}

#[test]
fn a_restart_applies_the_commands_after_the_last_synced_mark_once() {
    let cluster = Cluster::new();
    let nodes = cluster.start_all::<OnDisk>();
    purge(&nodes);
    let expected = session(&nodes[1]).propose("after the last sync".into()).wait();
    drop(nodes);
    for node in &cluster.start_all::<OnDisk>() {
        assert_eq!(Ok(sum(node)), expected);
    }
}

#[test]
fn a_member_that_lags_or_has_lost_its_state_receives_a_checkpoint() {
    check_snapshots::<OnDisk>();
}

#[test]
fn a_member_that_lags_or_has_lost_its_state_receives_a_stream() {
    check_snapshots::<Streaming>();
}

fn check_snapshots<M: Summing>() {
    let cluster = Cluster::new();
    let mut nodes = cluster.start_all::<M>();
    // The first start needs all members.
    sum(&nodes[2]);
    for loses_state in [false, true] {
        drop(nodes.pop());
        let missed = session(&nodes[0]);
        let reply = missed.propose("missed".into()).wait().expect("the session lasts");
        purge(&nodes);
        if loses_state {
            std::fs::remove_dir_all(cluster.state_directory(3)).expect("a sound disk");
        }
        nodes.push(cluster.start(3));
        assert_eq!(sum(&nodes[2]), sum(&nodes[0]));
        assert!(nodes[2].handle().status().snapshots_installed > 0);

        // The member answers from its own sessions, and only the snapshot has brought this one.
        let before = sum(&nodes[2]);
        let resumed = Session::resume([nodes[2].handle().clone()], missed.id(), 1).wait();
        let resumed = resumed.expect("the snapshot has the session");
        assert_eq!(resumed.propose("missed".into()).wait(), Ok(reply), "it is the stored reply");
        assert_eq!(sum(&nodes[2]), before);
    }
    let expected = session(&nodes[2]).propose("after the snapshot".into()).wait();
    drop(nodes);
    for id in 1..=3 {
        let entries = std::fs::read_dir(cluster.state_directory(id)).expect("a sound disk");
        let directories = entries.flatten().filter(|entry| entry.path().is_dir());
        assert_eq!(directories.count(), 1, "checkpoints and old states are removed");
    }
    for node in &cluster.start_all::<M>() {
        assert_eq!(Ok(sum(node)), expected);
    }
}

#[test]
fn a_committed_entry_is_not_applied_before_the_own_log_holds_it() {
    let cluster = Cluster::new();
    let gate = Arc::new(Mutex::new(()));
    let observed = gate.clone();
    let config = cluster.builder(1).advanced(|raw| {
        raw.sync_observer = Some(Box::new(move |_, _| drop(observed.lock())));
    });
    let config = config.build().expect("the configuration is valid");
    let slow = Node::start(config, cluster.machine::<OnDisk>(1)).wait().expect("it starts");
    let others = [2, 3].map(|id| cluster.start::<OnDisk>(id));
    until("leadership", || slow.handle().transfer_leadership(Some(NodeId(1))).wait().ok());
    let _session = session(&slow);

    // The first command may meet a sync that has been observed already.
    let closed = gate.lock().expect("no thread panics");
    until("two commands", || {
        let _ = others[0].handle().propose("1".into()).wait();
        (sum(&others[0]) >= 2).then_some(())
    });
    let committed = others[0].handle().status().applied;
    let status = slow.handle().status();
    assert!(status.applied < committed, "{status:?}");
    drop(closed);
    assert_eq!(sum(&slow), sum(&others[0]));
}

#[test]
fn two_processes_cannot_use_one_directory() {
    let cluster = Cluster::new();
    let _first = cluster.replica::<OnDisk>(1);
    let second: Durable<OnDisk> =
        Durable::new(cluster.state_directory(1), |_| panic!("the lock comes first"));
    assert!(second.into_replica().is_err());
}

/// Starts the only member of `cluster`.
fn start_with(mistake: Option<Mistake>, cluster: &Cluster) -> Running<OnDisk> {
    let machine = OnDisk::with(mistake, &cluster.state_directory(1));
    Node::start(cluster.config(1), machine).wait().expect("the member starts")
}

#[test]
fn a_batch_stores_only_the_sessions_that_it_has_changed() {
    let cluster = Cluster::of(1);
    let node = start_with(None, &cluster);
    let [used, idle, closed] = [(); 3].map(|()| session(&node));
    let last_keys =
        || node.handle().read(|machine| machine.last_keys.clone()).wait().expect("a read");
    assert_eq!(used.propose("a".into()).wait(), Ok(1));
    assert_eq!(last_keys(), [used.id().0, 0]);
    assert_eq!(node.handle().propose("b".into()).wait(), Ok(2));
    assert_eq!(last_keys(), [0], "a command without a session needs only the mark");

    closed.close().wait().expect("the session is open");
    let records = node.handle().read(OnDisk::records).wait().expect("a read");
    let keys: Vec<u64> = records.expect("a sound disk").into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, [0, used.id().min(idle.id()).0, used.id().max(idle.id()).0]);
}

#[test]
fn a_batch_or_a_record_that_is_ignored_stops_the_member_before_it_replies() {
    for (mistake, advice) in [
        (Mistake::IgnoresBatch, "call `batch.apply`"),
        (Mistake::IgnoresRecords, "it has read only 0 of the"),
        (Mistake::DoesNotStoreRecords, "`records` does not return what `apply` has received"),
        (Mistake::KeepsFirstValue, "store every record"),
        (Mistake::DoesNotStoreSessions, "store every record that has a value"),
        (Mistake::IgnoresDeletions, "delete every record that has none"),
    ] {
        let cluster = Cluster::of(1);
        let node = start_with(Some(mistake), &cluster);
        let closed = node.handle().session().wait().and_then(|session| session.close().wait());
        assert!(closed.is_err(), "{mistake:?}");
        let exit = node.stopped().wait();
        let has_advice = matches!(&exit, NodeExit::Panicked(message) if message.contains(advice));
        assert!(has_advice, "{mistake:?}: {exit}");
    }
}

/// Applies a batch without commands, whose applied state is the one byte `index`.
fn end_batch<M: Summing>(replica: &mut Replica<M>, index: u8) {
    let end = BatchEnd { applied: Index(index.into()), applied_state: vec![index].into() };
    replica.apply_batch(&[], &mut Vec::new(), |_| end);
}

/// Installs a snapshot of the batch `index`, as a member does.
fn install<M: Summing>(
    mut reader: Box<dyn SnapshotReader>,
    index: u8,
    receiver: &mut Replica<M>,
) -> Result<(), SnapshotError> {
    let mut stage = receiver.stage()?;
    loop {
        let chunk = reader.next(1 << 20)?;
        stage.push(chunk.bytes);
        stage.step()?;
        if chunk.is_last {
            break;
        }
    }
    stage.finish(Index(index.into()), reader.applied_state());
    stage.step()?;
    receiver.installed();
    Ok(())
}

#[test]
fn a_stream_is_written_by_its_reader_and_shows_the_state_of_its_view() {
    let cluster = Cluster::new();
    let [mut sender, mut receiver] = [1, 2].map(|id| cluster.replica::<Streaming>(id));
    end_batch(&mut receiver, 1);
    (1..=2).for_each(|index| end_batch(&mut sender, index));
    let reader = sender.snapshot(None).expect("a view");
    end_batch(&mut sender, 3);
    assert_eq!(sender.machine().streams_written.load(Ordering::Relaxed), 0);
    assert_eq!(install(reader, 2, &mut receiver), Ok(()));
    assert_eq!(sender.machine().streams_written.load(Ordering::Relaxed), 1);
    assert_eq!(receiver.durable_index(), Index(2));
    drop(receiver);
    assert_eq!(cluster.replica::<Streaming>(2).recovered(), Some(vec![2].into()));
}

fn check_refusals<const STREAMS: bool>() {
    for (mistake, cause) in
        [(Mistake::StaleView, "stale copy"), (Mistake::ViewWithoutRecords, "it has no mark")]
    {
        let cluster = Cluster::new();
        let sender = FileSum::<STREAMS>::with(Some(mistake), &cluster.state_directory(1));
        let mut sender = sender.into_replica().expect("a sound disk");
        let mut receiver = cluster.replica::<FileSum<STREAMS>>(2);
        end_batch(&mut receiver, 1);
        // Only the first batch is synced.
        (2..=3).for_each(|index| end_batch(&mut sender, index));
        let reader = sender.snapshot(None).expect("a view");
        let error = install(reader, 3, &mut receiver).expect_err("it is refused");
        assert!(matches!(&error, SnapshotError::Invalid(why) if why.contains(cause)), "{error}");
        drop(receiver);
        assert_eq!(cluster.replica::<FileSum<STREAMS>>(2).recovered(), Some(vec![1].into()));
    }
}

#[test]
fn a_snapshot_without_the_announced_mark_is_refused_and_the_old_state_remains() {
    check_refusals::<false>();
    check_refusals::<true>();
}

/// Why the backup of a member with this mistake cannot be restored into an `M`.
fn restore_error<M: Summing>(mistake: Option<Mistake>) -> String {
    let (old, new) = (Cluster::of(1), Cluster::of(1));
    let node = start_with(mistake, &old);
    assert_eq!(session(&node).propose("abc".into()).wait(), Ok(3));
    let (_, bytes) = backup(&node);
    let restored = restore(&bytes[..], &mut new.raw_config(1), new.replica::<M>(1));
    assert_eq!(new.replica::<M>(1).recovered(), None);
    restored.expect_err("it is refused").to_string()
}

#[test]
fn a_backup_of_a_stale_copy_is_not_restored() {
    let error = restore_error::<OnDisk>(Some(Mistake::StaleView));
    assert!(error.contains("stale copy"), "{error}");
}

#[test]
fn a_backup_whose_sessions_cannot_be_loaded_is_not_restored() {
    let error = restore_error::<Streaming>(None);
    assert!(error.contains("the stored sessions have other limits"), "{error}");
}

#[test]
fn an_observer_sees_the_steps_within_apply() {
    let (cluster, steps) = (Cluster::of(1), Arc::new(Mutex::new(Vec::new())));
    let seen = steps.clone();
    let observe = move |step| seen.lock().expect("no thread panics").push(step);
    let machine = cluster.machine::<OnDisk>(1).observe(observe);
    let node = Node::start(cluster.config(1), machine).wait().expect("the member starts");
    until("a command", || node.handle().propose("a".into()).wait().ok());
    drop(node);
    let steps = steps.lock().expect("no thread panics");
    assert_eq!(steps[..4], [Step::Open, Step::Sync, Step::Synced, Step::Records]);
    let batch = [
        Step::Apply,
        Step::Command,
        Step::CommandsDone,
        Step::RecordKey,
        Step::RecordValue,
        Step::RecordsDropped,
        Step::Applied,
    ];
    assert!(steps.windows(batch.len()).any(|window| window == batch), "{steps:?}");
}

#[test]
fn the_code_of_the_document_is_that_of_the_ledger() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let read = |path| std::fs::read_to_string(root.join(path)).expect("the file exists");
    let words = |code: &str| code.split_whitespace().collect::<Vec<_>>().join(" ");
    let (document, ledger) = (read("docs/library/state-on-disk.md"), read("examples/ledger.rs"));
    let blocks: Vec<_> = document.split("```rust").skip(1).collect();
    assert!(!blocks.is_empty());
    for block in blocks {
        let (code, _) = block.split_once("```").expect("the block ends");
        assert!(words(&ledger).contains(&words(code)), "copy it again:{code}");
    }
}
