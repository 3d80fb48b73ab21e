//! Tests the service with two members that share one log. Each test decides which proposals commit,
//! and in which order.

#[path = "../../../../tests/support/amplification.rs"]
mod amplification;
mod costs;

use std::task::Waker;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use jangada_entry::HEADER_BYTES;
use jangada_listen::{Limiter, Limits};

use super::*;
use crate::wire::{Code, Put, Reader, op, put_create};

/// The timeout of every session in these tests.
const TIMEOUT: Duration = Duration::from_secs(6);

struct Cluster {
    members: [Shared; 2],
    /// The limiter that both members use. By default it is that of a server with 256 MiB.
    limiter: Limiter,
    index: u64,
    now: Duration,
}

struct Session {
    member: usize,
    id: ConnectionId,
    handshake: Vec<u8>,
}

impl Cluster {
    fn new() -> Cluster {
        Cluster::within(&Limits::for_connections_of(32 << 10, Some(256 << 20)))
    }

    fn within(limits: &Limits) -> Cluster {
        let rules = Rules { has_ttls: true, enforces_quotas: true, ..Rules::default() };
        let members = [0, 1 << 32]
            .map(|entropy| Shared::new(Settings { rules, ..Settings::default() }, entropy));
        members.iter().for_each(|member| member.with(|service| service.set_mode(Mode::Serving)));
        let limiter = Limiter::new(limits);
        let mut cluster = Cluster { members, limiter, index: 0, now: Duration::ZERO };
        empty_tree(1).iter().for_each(|command| cluster.commit(command));
        cluster
    }

    /// Applies a command on both members, and checks that their digests agree.
    fn commit(&mut self, command: &BytesMut) {
        self.index += 1;
        let time_ms = self.now.as_millis() as u64;
        let apply = |member: &Shared| {
            member.with(|service| service.apply(&command[HEADER_BYTES..], self.index, time_ms))
        };
        assert_eq!(
            apply(&self.members[0]).expect("it is a command"),
            apply(&self.members[1]).expect("it is")
        );
    }

    fn step(&self, session: &Session, frames: &[Bytes]) -> Step {
        self.members[session.member]
            .with(|service| service.step(session.id, frames.to_vec(), true, self.now))
    }

    /// Sends the frames, commits every proposal and completes every wait that results, and returns
    /// the connection's output.
    fn exchange(&mut self, session: &Session, mut frames: &[Bytes]) -> Vec<u8> {
        let mut output = Vec::new();
        loop {
            let step = self.step(session, std::mem::take(&mut frames));
            output.extend_from_slice(&step.output);
            step.proposals.iter().for_each(|(_, command)| self.commit(command));
            match step.wait {
                Some(_) => {
                    self.members[session.member].with(|service| service.waited(session.id, true))
                }
                None if step.proposals.is_empty() && step.output.is_empty() => return output,
                None => {}
            }
        }
    }

    /// Works like `exchange`, but returns the output as text.
    fn ask(&mut self, session: &Session, frames: &[Bytes]) -> String {
        describe(&self.exchange(session, frames))
    }

    /// Opens a session, or resumes the one with this ID and password.
    fn connect(&mut self, member: usize, resumed: Option<&[u8]>) -> Session {
        let address = ([127, 0, 0, 1], 1).into();
        let waker = Waker::noop().clone();
        let share = self.limiter.share_of(address);
        let entropy = [[7; 16]; 2];
        let client = Client { address, subject: None, entropy, waker, time_ms: 0, share };
        let id = self.members[member].with(|service| service.connect(client));
        let mut session = Session { member, id, handshake: Vec::new() };
        let mut frame = vec![0; 12];
        frame.put_i32(TIMEOUT.as_millis() as i32);
        frame.put_slice(resumed.unwrap_or(&[0; 12]));
        session.handshake = self.exchange(&session, &[frame.into()]).split_off(12);
        session
    }

    /// Sends the due touches of member 1 to member 0, which leads in term 1. Returns whether any
    /// were due.
    fn touch(&self) -> bool {
        let Ok(round) =
            self.members[1].with(|service| service.next_touches(self.now, Waker::noop()))
        else {
            return false;
        };
        let response =
            self.members[0].with(|service| service.accept_touches(&round.call(), 1, self.now));
        self.members[1].with(|service| service.touched(round, Some(&response), self.now));
        true
    }

    fn expire(&self, term: u64) -> Vec<BytesMut> {
        self.members[0].with(|service| service.expire(Some(term), self.now))
    }

    fn data(&self, path: &str) -> Option<String> {
        let data = |service: &mut Service| {
            service.state.tree().get(path).map(|node| node.data.clone().unwrap_or_default())
        };
        self.members[0].with(data).map(|data| String::from_utf8_lossy(&data).into_owned())
    }
}

/// Turns output into one word per frame: `ok` or the error for a reply, `=DATA` for a getData, and
/// the type and path for an event, as in `event3/a`.
fn describe(output: &[u8]) -> String {
    let mut frames = Reader(output);
    let mut words = Vec::new();
    while let Ok(Some(frame)) = frames.buffer() {
        let mut reader = Reader(frame);
        let mut word = || -> Result<String, Malformed> {
            Ok(match (reader.i32()?, reader.i64()?, reader.i32()?) {
                (-1, ..) => {
                    format!("event{}{}", (reader.i32()?, reader.i32()?).0, reader.string()?)
                }
                (op::GET_DATA, _, 0) => format!("={}", reader.string()?),
                (.., 0) => "ok".to_owned(),
                (.., error) => error.to_string(),
            })
        };
        words.push(word().expect("it is a reply"));
    }
    words.join(" ")
}

/// Builds a request. Its xid is the number of its operation, so that `describe` can recognise the
/// reply.
fn request(operation: i32, body: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut frame = [operation.to_be_bytes(); 2].concat();
    body(&mut frame);
    frame.into()
}

fn create(path: &str, data: &str, mode: i32) -> Bytes {
    request(if mode == 4 { op::CREATE_CONTAINER } else { op::CREATE }, |out| {
        put_create(out, path, data.as_bytes(), mode)
    })
}

fn set(path: &str, data: &str) -> Bytes {
    request(op::SET_DATA, |out| {
        out.put_string(path);
        out.put_string(data);
        out.put_i32(-1);
    })
}

fn with_number(operation: i32, path: &str, number: i32) -> Bytes {
    request(operation, |out| {
        out.put_string(path);
        out.put_i32(number);
    })
}

fn delete(path: &str) -> Bytes {
    with_number(op::DELETE, path, -1)
}

fn get(path: &str) -> Bytes {
    with_number(op::GET_DATA, path, 0)
}

fn watch(path: &str) -> Bytes {
    with_number(op::GET_DATA, path, -1)
}

fn multi(parts: &[Bytes]) -> Bytes {
    request(op::MULTI, |out| {
        for part in parts {
            out.put_part(Reader(part).i32().expect("it has an xid"), -1);
            out.put_slice(&part[8..]);
        }
        out.put_end_of_parts();
    })
}

#[test]
fn writes_behind_a_lost_one_wait_and_take_effect_once_and_in_order() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(1, None);
    let first = cluster.step(
        &session,
        &[create("/a", "1", 0), watch("/a"), set("/a", "2"), get("/a"), set("/a", "3")],
    );
    let [_lost, (_, second), (receipt, third)] = &first.proposals[..] else {
        panic!("three writes")
    };
    cluster.commit(second);
    cluster.commit(third);
    assert_eq!((cluster.ask(&session, &[]), cluster.data("/a")), (String::new(), None));

    cluster.members[1].with(|service| service.settled(session.id, *receipt, None));
    assert_eq!(cluster.ask(&session, &[]), "ok =1 event3/a ok =2 ok");
    first.proposals[..2].iter().for_each(|(_, late)| cluster.commit(late));
    assert_eq!(cluster.ask(&session, &[get("/a")]), "=3");
}

#[test]
fn a_resumed_session_shuts_out_its_old_connection() {
    let mut cluster = Cluster::new();
    let old = cluster.connect(0, None);
    cluster.ask(&old, &[create("/lock", "", 1)]);
    let late = cluster.step(&old, &[set("/lock", "late")]).proposals;
    let mut wrong = old.handshake.clone();
    wrong[20] ^= 1;
    assert_eq!(cluster.connect(1, Some(&wrong)).handshake[..8], [0; 8], "a wrong password");
    assert!(!cluster.step(&old, &[]).is_closed);

    let new = cluster.connect(1, Some(&old.handshake));
    assert_eq!(new.handshake, old.handshake);
    cluster.commit(&late[0].1);
    assert!(cluster.step(&old, &[]).is_closed);
    assert_eq!(
        cluster.ask(&new, &[watch("/lock"), request(op::CLOSE_SESSION, |_| {}), get("/")]),
        "= event2/lock ok"
    );
}

#[test]
fn a_failed_multi_leaves_no_trace_and_a_good_one_fires_each_watch_once() {
    let mut cluster = Cluster::new();
    let writer = cluster.connect(0, None);
    let watcher = cluster.connect(1, None);
    cluster.ask(&writer, &[create("/a", "1", 0), create("/a/old", "", 1)]);
    cluster.ask(&watcher, &[watch("/a"), with_number(op::ADD_WATCH, "/a", 1)]);
    let totals =
        |cluster: &Cluster| cluster.members[0].with(|service| service.state.tree().totals());
    let before = totals(&cluster);
    let mut parts =
        vec![set("/a", "2"), delete("/a/old"), create("/a/", "", 2), delete("/missing")];
    cluster.ask(&writer, &[multi(&parts)]);
    assert_eq!((totals(&cluster), cluster.ask(&watcher, &[])), (before, String::new()));

    parts.pop();
    cluster.ask(&writer, &[multi(&parts)]);
    assert_eq!(cluster.ask(&watcher, &[]), "event3/a event2/a/old event1/a/0000000001");
}

#[test]
fn a_watcher_hears_nothing_of_a_node_that_it_may_not_read() {
    let mut cluster = Cluster::new();
    let owner = cluster.connect(0, None);
    let other = cluster.connect(1, None);
    let login = request(op::AUTH, |out| {
        out.put_i32(0);
        out.put_string("digest");
        out.put_string("ann:secret");
    });
    let close = request(op::SET_ACL, |out| {
        out.put_string("/a");
        crate::wire::put_acl(
            out,
            &[crate::wire::AclEntry { permissions: 31, scheme: "auth".into(), id: "".into() }],
        );
        out.put_i32(-1);
    });
    cluster.ask(&owner, &[create("/a", "1", 0)]);
    cluster.ask(&other, &[watch("/a")]);
    assert_eq!(
        cluster.ask(&owner, &[close.clone(), login, close, set("/a", "2")]),
        "-114 ok ok ok"
    );
    assert_eq!(
        cluster.ask(&other, &[get("/a"), set("/a", "3"), with_number(op::CHECK_WATCHES, "/a", 3)]),
        "-102 -102 -121"
    );
    let resume = request(op::SET_WATCHES, |out| {
        out.put_i64(0);
        for _list in ["data", "existence", "children"] {
            out.put_length(1);
            out.put_string("/a");
        }
    });
    assert_eq!(cluster.ask(&other, std::slice::from_ref(&resume)), "ok");
    assert_eq!(cluster.ask(&owner, &[resume]), "event3/a event1/a event4/a ok");
}

#[test]
fn a_member_is_silent_without_a_fresh_touch_and_the_session_expires_only_later() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(1, None);
    cluster.ask(&session, &[create("/lock", "", 1)]);
    assert!(cluster.expire(1).is_empty());
    cluster.now = TIMEOUT / 2;
    assert_eq!(cluster.ask(&session, &[get("/lock")]), "", "its lease is over");
    assert!(cluster.touch());
    assert_eq!(cluster.ask(&session, &[]), "=");

    cluster.now += TIMEOUT - Duration::from_millis(1);
    assert!(!cluster.touch() && cluster.expire(1).is_empty());
    cluster.now += Duration::from_millis(2);
    let expiry = cluster.expire(1);
    cluster.step(&session, &[get("/lock")]);
    assert!(cluster.touch() && cluster.step(&session, &[]).is_closed, "a touch is too late now");
    assert!(cluster.expire(2).is_empty(), "a new leader counts from the start");
    cluster.commit(&expiry[0]);
    assert_eq!(cluster.data("/lock"), None);
}

#[test]
fn the_next_leader_goes_by_what_remained_of_a_session_unless_it_was_touched_since() {
    const GRACE: Duration = Duration::from_millis(100);
    for is_touched in [false, true] {
        let mut cluster = Cluster::new();
        let session = cluster.connect(1, None);
        cluster.expire(0);
        cluster.now = TIMEOUT / 2;
        cluster.expire(0);
        let handover = cluster.members[0].with(|service| service.hand_over(None)).unwrap();
        if is_touched {
            cluster.ask(&session, &[get("/")]);
            assert!(cluster.touch());
        }

        let (call, now) = (handover.calls().next().unwrap(), cluster.now);
        cluster.members[0].with(|service| service.take_over(&call, 1, now, GRACE)).unwrap();
        cluster.now = TIMEOUT + GRACE;
        assert!(cluster.expire(1).is_empty());
        cluster.now += Duration::from_millis(1);
        assert_eq!(cluster.expire(1).is_empty(), is_touched);
    }
}

#[test]
fn a_session_counts_from_its_last_request_although_its_watch_fires() {
    let mut cluster = Cluster::new();
    let [writer, watcher] = [0, 1].map(|member| cluster.connect(member, None));
    cluster.ask(&writer, &[create("/a", "", 0)]);
    cluster.expire(1);
    let last_request = TIMEOUT / 10;
    cluster.now = last_request;
    cluster.ask(&watcher, &[watch("/a")]);
    cluster.now = TIMEOUT / 5;
    assert!(cluster.touch());

    cluster.now = last_request + TIMEOUT * 2 / 5;
    cluster
        .step(&writer, &[set("/a", "1")])
        .proposals
        .iter()
        .for_each(|(_, it)| cluster.commit(it));
    assert_eq!(cluster.ask(&watcher, &[]), "", "its lease is over");
    assert!(!cluster.touch(), "an event is no sign of life");

    cluster.now = last_request + TIMEOUT;
    assert_eq!(cluster.expire(1).len(), 1, "only the writer's session has ended");
    cluster.now += Duration::from_millis(1);
    assert_eq!(cluster.expire(1).len(), 1);
}

#[test]
fn a_request_that_has_waited_is_a_sign_of_life_only_if_pings_could_not_get_through() {
    for is_throttled in [false, true] {
        let mut cluster = Cluster::new();
        let session = cluster.connect(1, None);
        cluster.now = TIMEOUT / 5;
        let sync = request(op::SYNC, |out| out.put_string("/"));
        assert!(cluster.step(&session, &[sync]).wait.is_some());
        cluster.step(&session, &[get("/")]);
        cluster.members[1].with(|service| service.set_throttled(session.id, is_throttled));
        assert!(cluster.touch());

        cluster.now = TIMEOUT / 2;
        cluster.members[1].with(|service| service.waited(session.id, true));
        cluster.step(&session, &[]);
        assert_eq!(cluster.touch(), is_throttled);
    }
}

#[test]
fn an_expiry_spares_a_session_that_was_resumed_before_it() {
    let mut cluster = Cluster::new();
    let old = cluster.connect(0, None);
    cluster.expire(1);
    cluster.now = 2 * TIMEOUT;
    let expiry = cluster.expire(1);
    let new = cluster.connect(1, Some(&old.handshake));
    cluster.commit(&expiry[0]);
    assert_eq!(cluster.ask(&new, &[create("/lock", "", 1)]), "ok");
}

#[test]
fn without_space_a_write_gets_an_error_and_a_delete_behind_it_still_works() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(0, None);
    cluster.ask(&session, &[create("/old", "", 0)]);
    let refused = cluster.step(&session, &[create("/new", "", 0), delete("/old")]).proposals;
    let is_essential = |buffer: &BytesMut| {
        Command::decode(&buffer[HEADER_BYTES..]).is_ok_and(|command| command.is_essential())
    };
    assert!(!is_essential(&refused[0].1) && is_essential(&refused[1].1));
    cluster.members[0]
        .with(|service| service.settled(session.id, refused[0].0, Some(Refusal::NoSpace)));
    assert_eq!(cluster.ask(&session, &[]), format!("{} ok", Code::QuotaExceeded as i32));
}

#[test]
fn a_hard_quota_counts_the_subtree_and_refuses_what_exceeds_it() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(0, None);
    let usage = "/zookeeper/quota/a/zookeeper_stats";
    let limits = create(
        "/zookeeper/quota/a/zookeeper_limits",
        "count=-1,bytes=-1=;byteHardLimit=6;countHardLimit=2",
        0,
    );
    cluster.ask(
        &session,
        &[create("/a", "12", 0), create("/zookeeper/quota/a", "", 0), limits, create(usage, "", 0)],
    );
    let requests = [
        create("/a/b", "345", 0),
        create("/a/c", "", 0),
        set("/a", "1234"),
        get(usage),
        delete("/a/b"),
        get(usage),
    ];
    assert_eq!(
        cluster.ask(&session, &requests),
        "ok -125 -125 =count=2,bytes=5 ok =count=1,bytes=2"
    );
}

#[test]
fn a_container_goes_only_once_it_has_had_a_child_and_has_none() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(0, None);
    let collect = Command::Collect { path: "/c".into(), unused_ms: 0 }.encode();
    for (request, stays) in
        [(create("/c", "", 4), true), (create("/c/a", "", 0), true), (delete("/c/a"), false)]
    {
        cluster.ask(&session, &[request]);
        cluster.commit(&collect);
        assert_eq!(cluster.data("/c").is_some(), stays);
    }
}

#[test]
fn a_sync_holds_back_the_requests_behind_it_until_its_barrier() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(0, None);
    let step = cluster.step(
        &session,
        &[request(op::SYNC, |out| out.put_string("/")), get("/"), create("/a", "", 0)],
    );
    assert!(
        matches!(step.wait, Some(Wait::Barrier))
            && step.output.is_empty()
            && step.proposals.is_empty()
    );
    cluster.members[0].with(|service| service.waited(session.id, true));
    assert_eq!(cluster.ask(&session, &[]), "ok = ok");
}

#[test]
fn reads_wait_for_a_client_that_does_not_take_its_output() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(0, None);
    cluster.ask(&session, &[create("/large", &"x".repeat(1 << 20), 0)]);
    let reads = vec![get("/large"); 500];
    assert!(cluster.step(&session, &reads).output.len() < 2 << 20);
    assert!(!cluster.step(&session, &[]).output.is_empty());
}

#[test]
fn a_snapshot_keeps_the_order_of_a_session_and_closes_the_connections_that_it_skips() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(0, None);
    let skipped = cluster.connect(1, None);
    cluster.ask(&session, &[create("/a", "1", 1)]);
    let mut bytes = Vec::new();
    cluster.members[0]
        .with(|service| service.state.view())
        .write_to(&mut bytes)
        .expect("memory takes it");
    cluster.members[1]
        .with(|service| service.replace_state(State::read(&mut &bytes[..]).expect("it is whole")));
    assert!(cluster.step(&skipped, &[]).is_closed);
    assert_eq!(cluster.ask(&session, &[set("/a", "2"), get("/a")]), "ok =2");
    let middle = bytes.len() - 100;
    bytes[middle] ^= 1;
    assert!(State::read(&mut &bytes[..]).is_err());
}

/// Without the token, the client of ZooKeeper 3.9.6 reports a lost connection, and tries for ever.
#[test]
fn a_failure_of_sasl_carries_a_null_token() {
    let mut cluster = Cluster::new();
    cluster.members[0]
        .with(|service| service.settings.authentication.sasl_passwords = Some(BTreeMap::new()));
    let session = cluster.connect(0, None);
    let token = |text| request(op::SASL, |out| out.put_string(text));
    let output = cluster.exchange(&session, &[token(""), token("username=\"nobody\"")]);
    assert!(output.ends_with(&[Code::AuthFailed as i32, -1].map(i32::to_be_bytes).concat()));
}

#[test]
fn a_new_leader_gets_the_unanswered_writes_without_a_wait_for_their_results() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(1, None);
    let sent = cluster.step(&session, &[create("/a", "1", 0), set("/a", "2"), get("/a")]);
    cluster.members[1].with(Service::leader_changed);
    assert_eq!(cluster.ask(&session, &[set("/a", "3")]), "ok ok =2 ok");
    sent.proposals.iter().for_each(|(_, late)| cluster.commit(late));
    assert_eq!(cluster.ask(&session, &[get("/a")]), "=3");
}

#[test]
fn members_whose_trees_differ_have_different_digests() {
    let mut cluster = Cluster::new();
    let session = cluster.connect(0, None);
    let one = cluster.step(&session, &[create("/a", "data", 0)]).proposals.remove(0).1;
    let mut other = one.clone();
    other[one.windows(4).position(|window| window == b"data").expect("it holds the data")] = b'D';
    let digest = |member: usize, command: &[u8]| {
        cluster.members[member].with(|service| service.apply(&command[HEADER_BYTES..], 9, 9))
    };
    assert_ne!(digest(0, &one), digest(1, &other));
    cluster.members[1].with(|service| assert!(service.state.tree().get("/a").is_some()));
}
