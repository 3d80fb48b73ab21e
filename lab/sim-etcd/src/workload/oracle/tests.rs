//! Tests that the oracle accepts correct responses and detects wrong ones.

use jangada_etcd::methods::Method;
use jangada_etcd::proto::mvccpb::KeyValue;
use jangada_raft::{LogId, Term};
use prost::Message;

use super::*;
use crate::workload::users::Change;

const MEMBER: NodeId = NodeId(2);
const PROCESS: u64 = 7;
const TERM: u64 = 3;

#[derive(Default)]
struct Bench {
    oracle: Oracle,
    calls: u64,
    sequence: u64,
    index: u64,
    quarantined: bool,
    offloaded_since: Option<(Index, u64)>,
}

impl Bench {
    fn ask(&mut self, request: Request) -> CallId {
        self.calls += 1;
        let id = CallId(self.calls);
        self.oracle.asked(id, MEMBER, Arc::new(request), false);
        id
    }

    fn propose(&mut self, request: Request) -> (CallId, ProposalId) {
        let id = self.ask(request);
        self.sequence += 1;
        let proposal_id = ProposalId { boot_id: PROCESS, sequence: self.sequence };
        self.oracle.proposed(id, proposal_id).expect("it may be proposed");
        (id, proposal_id)
    }

    fn apply(&mut self, proposal_id: ProposalId) -> Result<(), Violation> {
        self.index += 1;
        let log_id = LogId { index: Index(self.index), term: Term(TERM) };
        let command =
            AppliedCommand { log_id, payload_crc: 0, time_ms: 0, proposal_id, digest: self.index };
        self.oracle.applied(&command).map(drop)
    }

    fn answer(&mut self, id: CallId, bytes: Vec<u8>) -> Result<Learned, Violation> {
        self.answer_at(id, Ok(bytes.into()), self.index)
    }

    fn refuse(&mut self, id: CallId, error: ApiError) -> Result<Learned, Violation> {
        let refusal = Refusal { code: error.code() as i32, text: error.text().to_owned() };
        self.answer_at(id, Err(refusal), self.index)
    }

    fn answer_at(
        &mut self,
        id: CallId,
        result: Result<Bytes, Refusal>,
        index: u64,
    ) -> Result<Learned, Violation> {
        let applied = (Index(index), Index(index));
        self.oracle.answered(
            id,
            &Answered {
                result,
                boot_id: PROCESS,
                term: TERM,
                applied,
                offloaded_since: self.offloaded_since,
                slices: false,
                corrupted: false,
                quarantined: self.quarantined,
                removed: false,
                full: Vec::new(),
                time_ms: 0,
            },
        )
    }

    fn put(&mut self, key: &'static str, value: &'static str) {
        let before = self.oracle.model().now().revision;
        let (id, proposal_id) = self.propose(put(key, value));
        self.apply(proposal_id).expect("it was asked for");
        self.answer(id, put_answer(before + 1, None)).expect("the answer is right");
    }
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    let member_id = MEMBER.0;
    Some(pb::ResponseHeader { cluster_id: CLUSTER_ID, member_id, revision, raft_term: TERM })
}

fn put(key: &'static str, value: &'static str) -> Request {
    let (key, value) = (key.into(), value.into());
    Request::Put(pb::PutRequest { key, value, prev_kv: true, ..pb::PutRequest::default() })
}

fn put_answer(revision: i64, prev_kv: Option<KeyValue>) -> Vec<u8> {
    pb::PutResponse { header: header(revision), prev_kv }.encode_to_vec()
}

fn get(key: &'static str, serializable: bool) -> Request {
    let key = key.into();
    Request::Range(pb::RangeRequest { key, serializable, ..pb::RangeRequest::default() })
}

fn get_answer(revision: i64, kvs: Vec<KeyValue>) -> Vec<u8> {
    let count = kvs.len() as i64;
    let header = header(revision);
    pb::RangeResponse { header, kvs, more: false, count }.encode_to_vec()
}

fn kv(key: &'static str, value: &'static str, revision: i64) -> KeyValue {
    KeyValue {
        key: key.into(),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        value: value.into(),
        lease: 0,
    }
}

#[track_caller]
fn caught(result: Result<impl std::fmt::Debug, Violation>, because: &str) {
    let violation = result.expect_err("it is wrong");
    assert!(violation.seen.contains(because), "{violation}");
}

#[test]
fn right_answers_pass() {
    let mut bench = Bench::default();
    bench.put("a", "one");
    let id = bench.ask(get("a", false));
    let learned = bench.answer(id, get_answer(2, vec![kv("a", "one", 2)])).expect("it is right");
    assert_eq!((learned.outcome, learned.revision), (Outcome::Ok, Some(2)));
    let (id, proposal_id) = bench.propose(put("a", "two"));
    bench.apply(proposal_id).expect("it was asked for");
    bench.answer(id, put_answer(3, Some(kv("a", "one", 2)))).expect("it is right");
    let id = bench.ask(put("", "nothing"));
    let learned = bench.refuse(id, ApiError::EmptyKey).expect("it is right");
    assert_eq!(learned.outcome, Outcome::Refused(ApiError::EmptyKey));
}

#[test]
fn a_wrong_revision_is_caught() {
    let mut bench = Bench::default();
    let (id, proposal_id) = bench.propose(put("a", "one"));
    bench.apply(proposal_id).expect("it was asked for");
    caught(bench.answer(id, put_answer(3, None)), "the model has");
    bench.put("b", "two");
    let id = bench.ask(get("b", false));
    caught(bench.answer(id, get_answer(4, vec![kv("b", "two", 3)])), "the model has");
}

#[test]
fn a_missing_previous_version_is_caught() {
    let mut bench = Bench::default();
    bench.put("a", "one");
    let (id, proposal_id) = bench.propose(put("a", "two"));
    bench.apply(proposal_id).expect("it was asked for");
    caught(bench.answer(id, put_answer(3, None)), "the model has");
}

#[test]
fn wrong_contents_are_caught() {
    for wrong in [
        vec![],
        vec![kv("a", "two", 2)],
        vec![kv("a", "one", 3)],
        vec![KeyValue { version: 2, ..kv("a", "one", 2) }],
        vec![kv("a", "one", 2), kv("b", "one", 2)],
    ] {
        let mut bench = Bench::default();
        bench.put("a", "one");
        let id = bench.ask(get("a", true));
        caught(bench.answer(id, get_answer(2, wrong)), "the model has");
    }
}

#[test]
fn a_stale_read_is_caught() {
    let mut bench = Bench::default();
    bench.put("a", "one");
    let early = bench.ask(get("a", false));
    bench.put("b", "two");
    let late = bench.ask(get("b", false));
    // The request preceded the acknowledgement of the second put, so both values are correct.
    let answer = get_answer(2, vec![kv("a", "one", 2)]);
    let result = bench.oracle.answered(
        early,
        &Answered {
            result: Ok(answer.into()),
            boot_id: PROCESS + (1 << 32),
            term: TERM,
            applied: (Index(1), Index(1)),
            offloaded_since: None,
            slices: false,
            corrupted: false,
            quarantined: false,
            removed: false,
            full: Vec::new(),
            time_ms: 0,
        },
    );
    result.expect("it is right");
    caught(bench.answer_at(late, Ok(get_answer(2, Vec::new()).into()), 1), "was acknowledged");
}

#[test]
fn a_member_that_shows_an_older_state_is_caught() {
    let mut bench = Bench::default();
    bench.put("a", "one");
    bench.put("b", "two");
    let id = bench.ask(get("b", true));
    caught(bench.answer_at(id, Ok(get_answer(2, Vec::new()).into()), 1), "this member has shown");
}

#[test]
fn a_lost_write_is_caught() {
    let mut bench = Bench::default();
    let (id, _) = bench.propose(put("a", "one"));
    caught(bench.answer(id, put_answer(2, None)), "no member has applied it");
}

#[test]
fn a_doubled_write_is_caught() {
    let mut bench = Bench::default();
    let (_, proposal_id) = bench.propose(put("a", "one"));
    bench.apply(proposal_id).expect("it was asked for");
    caught(bench.apply(proposal_id), "without a request");
}

#[test]
fn a_write_of_unknown_outcome_may_happen_late_or_never() {
    let mut bench = Bench::default();
    let (lost, _) = bench.propose(put("a", "one"));
    let (late, proposal_id) = bench.propose(put("a", "two"));
    bench.oracle.gave_up(lost);
    bench.refuse(late, ApiError::TimeoutLeaderFailed).expect("it may be in doubt");
    bench.put("b", "three");
    bench.apply(proposal_id).expect("it may still happen");
    assert_eq!(bench.oracle.applied_without_response(), 1);
    let id = bench.ask(get("a", false));
    bench.answer(id, get_answer(3, vec![kv("a", "two", 3)])).expect("it has happened");
}

#[test]
fn an_applied_command_that_was_rejected_is_caught() {
    let mut bench = Bench::default();
    let (id, proposal_id) = bench.propose(put("a", "one"));
    bench.refuse(id, ApiError::NoLeader).expect("no leader was found");
    caught(bench.apply(proposal_id), "which was rejected");
    let (id, proposal_id) = bench.propose(put("a", "two"));
    bench.apply(proposal_id).expect("it was asked for");
    caught(bench.refuse(id, ApiError::TooManyRequests), "it happened, and is refused");
}

#[test]
fn a_write_is_not_refused_early_without_a_reason() {
    let mut bench = Bench::default();
    for error in [ApiError::PermissionDenied, ApiError::Stopped] {
        let (id, _) = bench.propose(put("a", "one"));
        caught(bench.refuse(id, error), "the model has None");
    }
}

#[test]
fn only_a_quarantined_member_may_answer_corrupt() {
    let mut bench = Bench::default();
    let (early, _) = bench.propose(put("a", "one"));
    caught(bench.refuse(early, ApiError::Corrupt), "the model has None");
    bench.quarantined = true;
    let (late, proposal_id) = bench.propose(put("a", "two"));
    bench.refuse(late, ApiError::Corrupt).expect("it serves no requests");
    caught(bench.apply(proposal_id), "which was rejected");
}

#[test]
fn a_write_ordered_before_an_acknowledged_one_is_caught() {
    let mut bench = Bench::default();
    let (first, proposal_id) = bench.propose(put("a", "one"));
    bench.index = 5;
    bench.apply(proposal_id).expect("it was asked for");
    bench.answer(first, put_answer(2, None)).expect("the answer is right");
    let (_, proposal_id) = bench.propose(put("a", "two"));
    bench.index = 3;
    caught(bench.apply(proposal_id), "asked after 6 was acknowledged");
}

#[test]
fn a_refusal_without_a_reason_is_caught() {
    let mut bench = Bench::default();
    bench.put("a", "one");
    let id = bench.ask(get("a", true));
    caught(bench.refuse(id, ApiError::Compacted), "the model has");
    let id = bench.ask(get("a", true));
    caught(bench.refuse(id, ApiError::TimeoutLeaderFailed), "a read in doubt");
    let id = bench.ask(put("", "one"));
    caught(bench.refuse(id, ApiError::KeyNotFound), "it breaks the rule");
    let (id, proposal_id) = bench.propose(put("b", "one"));
    bench.apply(proposal_id).expect("it was asked for");
    caught(bench.refuse(id, ApiError::LeaseNotFound), "the model has");
    let id = bench.ask(put("", "one"));
    caught(bench.answer(id, put_answer(4, None)), "it is refused by rule");
}

/// The member checks for a leader before it checks the method (seed 1091 of the scenario `store`).
#[test]
fn an_unserved_method_that_requires_a_leader_may_fail_with_no_leader() {
    let mut bench = Bench::default();
    for (demands_leader, error) in
        [(true, ApiError::NoLeader), (false, ApiError::NoLeader), (true, ApiError::Compacted)]
    {
        bench.calls += 1;
        let id = CallId(bench.calls);
        let request = Arc::new(Request::Unserved(Method::LeaseGrant));
        bench.oracle.asked(id, MEMBER, request, demands_leader);
        let right = demands_leader && error == ApiError::NoLeader;
        assert_eq!(bench.refuse(id, error).is_ok(), right, "{error} {demands_leader}");
    }
}

#[test]
fn another_members_answer_is_caught() {
    for (cluster_id, member_id, raft_term) in
        [(1, MEMBER.0, TERM), (CLUSTER_ID, 1, TERM), (CLUSTER_ID, MEMBER.0, TERM + 1)]
    {
        let mut bench = Bench::default();
        let id = bench.ask(get("a", true));
        let header = Some(pb::ResponseHeader { cluster_id, member_id, revision: 1, raft_term });
        let answer = pb::RangeResponse { header, ..pb::RangeResponse::default() };
        caught(bench.answer(id, answer.encode_to_vec()), "its header is not");
    }
}

#[test]
fn invalid_proposals_are_caught() {
    let mut bench = Bench::default();
    let proposal_id = ProposalId { boot_id: PROCESS, sequence: 1 };
    for request in [get("a", false), put("", "one")] {
        let id = bench.ask(request);
        caught(bench.oracle.proposed(id, proposal_id), "a proposal of");
    }
}

#[test]
fn unreachable_revisions_are_forgotten() {
    let mut bench = Bench::default();
    for _ in 0..50 {
        let before = bench.oracle.model().now().revision;
        let (id, proposal_id) = bench.propose(Request::Put(pb::PutRequest {
            key: "a".into(),
            value: "same".into(),
            ..pb::PutRequest::default()
        }));
        bench.apply(proposal_id).expect("it was asked for");
        bench.answer(id, put_answer(before + 1, None)).expect("the answer is right");
    }
    let compact = pb::CompactionRequest { revision: 40, physical: false };
    let (id, proposal_id) = bench.propose(Request::Compact(compact));
    bench.apply(proposal_id).expect("it was asked for");
    let answer = pb::CompactionResponse { header: header(51) };
    bench.answer(id, answer.encode_to_vec()).expect("the answer is right");
    assert_eq!(bench.oracle.model().kept(), (50, 52));
    // A member that has not applied the compaction may still show all revisions.
    bench.oracle.forget(Index(50));
    assert_eq!(bench.oracle.model().kept(), (50, 2));
    bench.oracle.forget(Index(51));
    assert_eq!(bench.oracle.model().kept(), (12, 1));
}

#[test]
fn the_term_may_rise_while_another_thread_encodes_the_response_to_a_write() {
    for (raft_term, is_right) in [(TERM, true), (TERM - 1, true), (TERM - 2, false)] {
        let mut bench = Bench { offloaded_since: Some((Index(1), TERM - 1)), ..Bench::default() };
        let (id, proposal_id) = bench.propose(put("a", "one"));
        bench.apply(proposal_id).expect("it was asked for");
        let header = header(2).map(|header| pb::ResponseHeader { raft_term, ..header });
        let answer = pb::PutResponse { header, prev_kv: None }.encode_to_vec();
        assert_eq!(bench.answer(id, answer).is_ok(), is_right, "term {raft_term}");
    }
}

/// The read arrives at entry 0, which the model has dropped. It runs at entry 2, once the snapshot
/// is there, and its response leaves at entry 3.
#[test]
fn a_read_may_wait_at_a_new_member_for_its_first_snapshot() {
    let mut bench = Bench::default();
    bench.put("a", "one");
    bench.put("b", "two");
    bench.oracle.forget(Index(2));
    let id = bench.ask(get("a", true));
    bench.put("c", "three");
    bench.offloaded_since = Some((Index(0), TERM));
    bench.answer(id, get_answer(3, vec![kv("a", "one", 2)])).expect("it is right");
}

#[test]
fn only_a_large_anonymous_transaction_is_rejected_before_it_is_validated() {
    let mut bench = Bench::default();
    for change in Change::first() {
        let (_, proposal_id) = bench.propose(Request::Auth(change));
        bench.apply(proposal_id).expect("it was asked for");
    }
    for (bytes, is_right) in [(ANONYMOUS_TXN_BYTES_MAX, true), (1, false)] {
        let without_key = pb::Compare { range_end: vec![b'z'; bytes].into(), ..Default::default() };
        let txn = pb::TxnRequest { compare: vec![without_key], ..Default::default() };
        let id = bench.ask(Request::Txn(txn));
        assert_eq!(bench.refuse(id, ApiError::UserEmpty).is_ok(), is_right, "{bytes} bytes");
    }
}
