//! The rules of leases.

use bytes::{Bytes, BytesMut};
use jangada_kv::{
    AlarmAction, AlarmKind, ApplyResult, COMMAND_VERSION, Command, CommandResponse,
    CommittedCommand, KvError, LEASE_TTL_MAX, LeaseChange, LeaseCommand, LeaseResponse, LeaseUid,
    Options, PutRequest, RangeRequest, WriteHandle,
};

use crate::harness::disk::Disk;
use crate::harness::{Subject, leases};

struct Led {
    machine: WriteHandle,
    index: u64,
    term: u64,
}

impl Led {
    fn new() -> Led {
        let machine = WriteHandle::open(None, Options::default()).expect("memory opens");
        Led { machine, index: 0, term: 5 }
    }

    fn apply(&mut self, command: &Command) -> ApplyResult {
        let mut payload = BytesMut::new();
        command.encode_into(&mut payload);
        self.index += 1;
        let (index, term, version) = (self.index, self.term, COMMAND_VERSION);
        let entry = CommittedCommand { index, term, time_ms: 0, version, payload: &payload };
        self.machine.apply_one(entry).expect("it decodes")
    }

    fn lease(&mut self, command: LeaseCommand) -> Result<LeaseResponse, KvError> {
        match self.apply(&Command::Lease(command)).reply.result {
            Ok(CommandResponse::Lease(answer)) => Ok(answer),
            Ok(other) => panic!("{other:?} is no answer about leases"),
            Err(error) => Err(error),
        }
    }

    fn grant(&mut self, id: i64) -> LeaseUid {
        match self.lease(LeaseCommand::Grant { id, ttl: 10 }) {
            Ok(LeaseResponse::Granted(lease)) => lease.uid,
            other => panic!("it is not granted: {other:?}"),
        }
    }

    fn put(&mut self, key: &'static str, lease: i64) -> Result<CommandResponse, KvError> {
        let put = PutRequest { key: key.into(), lease, ..PutRequest::default() };
        self.apply(&Command::Put(put)).reply.result
    }

    fn expire(&mut self, leases: &[LeaseUid]) -> u64 {
        let (term, leases) = (self.term, leases.to_vec());
        match self.lease(LeaseCommand::Expire { term, leases }) {
            Ok(LeaseResponse::Affected(count)) => count,
            other => panic!("{other:?}"),
        }
    }

    fn keys(&self, id: i64) -> Option<Vec<Bytes>> {
        let reader = self.machine.reader();
        reader.read().lease_keys(id).map(|keys| keys.cloned().collect())
    }

    fn revision(&self) -> i64 {
        self.machine.reader().read().revision()
    }

    fn exists(&self, key: &'static str) -> bool {
        let range = RangeRequest { key: key.into(), ..RangeRequest::default() };
        self.machine.reader().range(&range).1.expect("it is read").count == 1
    }
}

#[test]
fn lessor_commands_of_an_earlier_term_have_no_effect() {
    let mut led = Led::new();
    let uid = led.grant(7);
    led.put("a", 7).expect("the lease exists");
    let (old, leases) = (led.term, vec![uid]);
    led.term += 1;
    let late = LeaseCommand::Expire { term: old, leases: leases.clone() };
    assert_eq!(led.lease(late), Ok(LeaseResponse::Affected(0)));
    let late = LeaseCommand::Checkpoint { term: old, leases: vec![(uid, 1)] };
    assert_eq!(led.lease(late), Ok(LeaseResponse::Affected(0)));
    assert!(led.exists("a"));
    assert_eq!(led.machine.reader().read().lease(7).map(|lease| lease.remaining), Some(10));
    assert_eq!(led.expire(&leases), 1);
    assert!(!led.exists("a"));
}

#[test]
fn an_expiry_ends_no_later_lease_with_the_same_id() {
    let mut led = Led::new();
    let before = led.grant(7);
    led.lease(LeaseCommand::Revoke { id: 7 }).expect("it is there");
    led.grant(7);
    led.put("a", 7).expect("the lease exists");
    assert_eq!(led.expire(&[before]), 0);
    assert!(led.exists("a"));
}

#[test]
fn each_expired_lease_with_keys_creates_one_revision() {
    let mut led = Led::new();
    let uids = [led.grant(1), led.grant(2), led.grant(3)];
    for (key, lease) in [("b", 1), ("a", 1), ("c", 3)] {
        led.put(key, lease).expect("the lease exists");
    }
    let before = led.revision();
    assert_eq!(led.expire(&uids), 3);
    assert_eq!(led.revision(), before + 2);
    assert_eq!(led.expire(&uids), 0);
    assert_eq!(led.revision(), before + 2);
}

#[test]
fn a_key_holds_the_lease_of_its_last_put_and_none_once_it_is_deleted() {
    let mut led = Led::new();
    led.grant(1);
    led.grant(2);
    let keep = PutRequest { key: "a".into(), ignore_lease: true, ..PutRequest::default() };
    led.put("a", 1).expect("the lease exists");
    led.put("b", 1).expect("the lease exists");
    led.apply(&Command::Put(keep));
    assert_eq!(led.keys(1), Some(vec!["a".into(), "b".into()]));
    led.put("a", 2).expect("the lease exists");
    assert_eq!((led.keys(1), led.keys(2)), (Some(vec!["b".into()]), Some(vec!["a".into()])));
    led.put("a", 0).expect("no lease is one");
    assert_eq!(led.keys(2), Some(vec![]));
    let delete = jangada_kv::DeleteRangeRequest { key: "b".into(), ..Default::default() };
    led.apply(&Command::DeleteRange(delete));
    assert_eq!(led.keys(1), Some(vec![]));
    led.put("b", 0).expect("no lease is one");
    led.lease(LeaseCommand::Revoke { id: 1 }).expect("it is there");
    assert!(led.exists("b"), "it was put again without the lease");
    assert_eq!(led.put("c", 1), Err(KvError::LeaseNotFound));
}

#[test]
fn invalid_lease_grants_get_specific_errors() {
    let mut led = Led::new();
    led.grant(1);
    let mut grant = |id, ttl| led.lease(LeaseCommand::Grant { id, ttl });
    assert_eq!(grant(1, 10), Err(KvError::LeaseExists));
    assert_eq!(grant(0, 10), Err(KvError::LeaseNotFound));
    assert_eq!(grant(2, LEASE_TTL_MAX + 1), Err(KvError::LeaseTtlTooLarge));
    assert_eq!(grant(2, 0), Err(KvError::LeaseTtlTooLarge));
    let full =
        Command::Alarm { action: AlarmAction::Activate, member: 1, kind: AlarmKind::NoSpace };
    led.apply(&full);
    assert_eq!(led.lease(LeaseCommand::Grant { id: 2, ttl: 9 }), Err(KvError::NoSpace));
    assert_eq!(led.lease(LeaseCommand::Revoke { id: 1 }), Ok(LeaseResponse::Revoked));
}

#[test]
fn different_leases_give_different_digests() {
    let digests = [1, 2].map(|id| {
        let mut led = Led::new();
        let uid = led.grant(id);
        let first = led
            .apply(&Command::Lease(LeaseCommand::Checkpoint { term: 5, leases: vec![(uid, 1)] }));
        let expire = LeaseCommand::Expire { term: 5, leases: vec![uid] };
        (first.digest, led.apply(&Command::Lease(expire)).digest)
    });
    assert_ne!(digests[0].0, digests[1].0);
    assert_ne!(digests[0].1, digests[1].1);
}

#[test]
fn the_lease_changefeed_is_complete_until_it_overflows() {
    let mut led = Led::new();
    let reader = led.machine.reader();
    let first = led.grant(1);
    assert_eq!(reader.lease_changes(), None, "the leases are not followed yet");
    assert_eq!(reader.subscribe_to_leases().len(), 1);
    let second = led.grant(2);
    led.lease(LeaseCommand::Checkpoint { term: 5, leases: vec![(first, 4)] }).expect("it is ours");
    led.expire(&[second]);
    let told = reader.lease_changes().expect("it is followed");
    let told: Vec<_> = told
        .iter()
        .map(|change| match change {
            LeaseChange::Updated(lease) => (lease.uid.id, Some(lease.remaining)),
            LeaseChange::Removed(lease) => (lease.uid.id, None),
        })
        .collect();
    assert_eq!(told, [(2, Some(10)), (1, Some(4)), (2, None)]);
    assert_eq!(reader.lease_changes(), Some(vec![]));
    for round in 0..40_000 {
        led.lease(LeaseCommand::Checkpoint { term: 5, leases: vec![(first, 1 + round % 2)] })
            .expect("it is ours");
        led.grant(10 + round);
    }
    assert_eq!(reader.lease_changes(), None, "what is not taken is not kept for ever");
    assert_eq!(reader.subscribe_to_leases().len(), 40_001);
}

#[test]
fn a_snapshot_sends_many_leases_in_several_chunks() {
    let (from, to) = (Disk::default(), Disk::default());
    let mut source = Subject::open(Some(&from));
    for id in 1..=100 {
        source.apply(&Command::Lease(LeaseCommand::Grant { id, ttl: id }));
    }
    source.put("a", b"b");
    source.settle();
    let chunks = source.chunks(&[]);
    assert!(chunks.len() > 4, "{} chunks", chunks.len());
    let mut target = Subject::open(Some(&to));
    let mut restoration = target.machine.restore();
    restoration.push(&chunks[0]).expect("the rows come first");
    restoration.push(&chunks[1]).expect("then the first leases");
    for chunk in &chunks[3..] {
        assert_eq!(restoration.push(chunk), Err(jangada_kv::RestoreError::Gap));
    }
    let rest = source.chunks(&restoration.resume_token());
    target.push(&mut restoration, &rest);
    target.finish(&mut restoration);
    target.settle();
    assert_eq!(target.content(), source.content());
    assert_eq!(Subject::open(Some(&to.crashed())).content(), source.content());
}

#[test]
fn a_deposed_leader_ends_no_lease() {
    leases::a_deposed_leader_ends_no_lease();
}

#[test]
fn a_deleted_key_leaves_its_lease() {
    leases::a_deleted_key_leaves_its_lease();
}
