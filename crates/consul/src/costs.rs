//! Searches for requests that cost out of proportion, and tests the removals that take steps.

#[path = "../../../tests/support/amplification.rs"]
pub(crate) mod amplification;
#[path = "../../../tests/support/fake_member.rs"]
#[allow(dead_code, reason = "the tests of etcd's front use the rest")]
pub(crate) mod fake_member;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use jangada_listen::{Limiter, Limits, Resource};
use serde_json::{Map, Value, json};
use tokio::net::UdpSocket;
use tokio::runtime::{Builder, Runtime};

use crate::member::{Caller, Consistency, Member, View, work};
use crate::{Settings, dns, http, leader, queries};
use amplification::{Allowance, Draw, Size, Subject, search};
use fake_member::Fake;

const CLIENT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// The name of the client's own node, on which all instances run.
const NODE: &str = "ip-127-0-0-1";

/// What a read may add to its path. Each filter suits some of the lists.
const PARAMETERS: [&str; 8] = [
    "",
    "",
    "pretty",
    "node-meta=0:%25",
    "tag=%25",
    "filter=x+in+Checks.ServiceTags",
    "filter=x+in+ServiceTags",
    "filter=Node+matches+%22.{900}%22",
];

enum Request {
    /// A method, a path below `/v1/`, and a body.
    Http(&'static str, String, Bytes),
    Dns(Vec<u8>),
}

struct Consul {
    member: Arc<Member<Fake>>,
    limiter: Limiter,
    runtime: Runtime,
    /// The ID of the newest session.
    session: String,
}

fn get(path: &str) -> Request {
    Request::Http("GET", path.to_owned(), Bytes::new())
}

fn put(path: &str, body: &Value) -> Request {
    Request::Http("PUT", path.to_owned(), body.to_string().into())
}

/// Returns a transaction of `count` operations, each with the fields that `fields` returns.
fn txn(count: usize, fields: impl Fn(usize) -> Value) -> Request {
    put("txn", &(0..count).map(|at| json!({"KV": fields(at)})).collect())
}

/// Returns text that takes three times its length in a key.
pub(crate) fn text(length: usize) -> String {
    "%".repeat(length)
}

fn draw_labels(draw: &mut Draw) -> Value {
    let value = text(draw.size(16));
    Value::Object(
        (0..draw.size(2048)).map(|at| (at.to_string(), json!(value))).collect::<Map<_, _>>(),
    )
}

pub(crate) fn draw_service(draw: &mut Draw) -> Value {
    let id = format!("{}{}", draw.below(40), text(draw.pick(&[0, 0, 0, 100, 1000, 60_000])));
    let mut service = json!({"ID": id, "Name": "web", "Service": "web"});
    match draw.below(3) {
        0 => service["Tags"] = json!(vec![text(draw.size(2) - 1); draw.size(8192)]),
        1 => service["Meta"] = draw_labels(draw),
        _ => {}
    }
    service
}

/// Draws up to 128 checks that are alike, but for their IDs.
pub(crate) fn draw_checks(draw: &mut Draw, service_id: &str) -> Value {
    let (count, first) = (draw.size(128), draw.below(3) * 128);
    let size = draw.size(16_384 / count);
    let mut check = match draw.below(4) {
        0 => {
            json!({"HTTP": "http://127.0.0.1", "Interval": "9s", "Header": {text(size): vec![""; size]}})
        }
        1 => json!({"TTL": "9s", "Definition": {"Items": vec![json!({"": 0}); size / 2 + 1]}}),
        _ => json!({"TTL": "9s", "Notes": text(size)}),
    };
    (check["Status"], check["ServiceID"]) = (json!("passing"), json!(service_id));
    let numbered = |at| {
        check["CheckID"] = json!(format!("c{at}"));
        check.clone()
    };
    (first..first + count).map(numbered).collect()
}

impl Consul {
    fn within(limits: &Limits) -> Consul {
        let fake = Fake::new();
        fake.script(|script| script.lease_id_draws = 1);
        let check_networks = vec![ipnet::IpNet::default()];
        let settings = Settings { check_networks, cache_bytes: 1 << 20, ..Settings::default() };
        let member = Arc::new(Member::new(fake, settings, Box::new(drop), None, Arc::default()));
        let runtime = Builder::new_current_thread().enable_all().build().expect("it starts");
        Consul { member, limiter: Limiter::new(limits), runtime, session: String::new() }
    }

    fn draw_write(&self, draw: &mut Draw) -> Request {
        match draw.below(8) {
            0 | 1 => {
                let mut service = draw_service(draw);
                service["Checks"] = draw_checks(draw, "");
                put("agent/service/register", &service)
            }
            2 | 3 => {
                let node = [NODE.to_owned(), NODE.to_owned(), text(draw.size(65_536))];
                let (node, service_id) = (&node[draw.below(3)], draw.pick(&["", "0"]));
                let (meta, checks) = (draw_labels(draw), draw_checks(draw, service_id));
                let entry = json!({"Node": node, "Address": "10.0.0.1", "NodeMeta": meta, "Checks": checks});
                put("catalog/register", &entry)
            }
            4 => {
                let checks = vec!["base"; draw.size(128) - 1];
                put(
                    "session/create",
                    &json!({"Name": text(draw.size(65_536)), "Checks": checks, "LockDelay": 0}),
                )
            }
            5 => put(&format!("session/destroy/{}", self.session), &Value::Null),
            6 => put(
                "catalog/deregister",
                &json!({"Node": NODE, "ServiceID": draw.below(40).to_string()}),
            ),
            _ => put("catalog/deregister", &json!({"Node": NODE})),
        }
    }

    fn draw_txn(&self, draw: &mut Draw) -> Request {
        let prefix = draw.pick(&["many/", "large/", "new/"]);
        let value = BASE64_STANDARD.encode(text(draw.size(2048)));
        let verbs = ["get-tree", "get-tree", "get", "set", "lock", "delete", "delete-tree"];
        let (verbs, count) = ([draw.pick(&verbs), draw.pick(&verbs)], draw.size(128));
        let keys = draw.size(128);
        txn(count, |at| match verbs[2 * at / count] {
            verb @ ("get-tree" | "delete-tree") => json!({"Verb": verb, "Key": prefix}),
            verb @ ("get" | "delete") => {
                json!({"Verb": verb, "Key": format!("{prefix}{}", at % keys.min(4))})
            }
            verb => {
                let key = format!("{prefix}{}", at % keys);
                json!({"Verb": verb, "Key": key, "Value": value, "Session": self.session, "Flags": 1})
            }
        })
    }

    /// Creates a session that depends on the check `base`, and locks more keys with it than the
    /// memory for clients could release at once.
    fn lock_many(&mut self) {
        self.fill();
        assert!(self.answer(put("session/create", &json!({"Checks": ["base"], "LockDelay": 0}))));
        for batch in 0..10 {
            let key = |at| format!("locks/{batch}/{at}/{}", "k".repeat(500));
            let locks =
                txn(128, |at| json!({"Verb": "lock", "Key": key(at), "Session": self.session}));
            assert!(self.answer(locks));
        }
        assert_eq!(self.count("held/"), 1280);
    }

    fn count(&self, prefix: &'static str) -> i64 {
        let count = work(|txn| txn.peek_count(prefix));
        self.runtime.block_on(self.member.read(&self.member.itself, &count)).expect("it is read")
    }

    /// Sends a query over UDP, and waits for its response.
    async fn resolve(&self, packet: &[u8]) -> std::io::Result<usize> {
        let bind = || UdpSocket::bind((Ipv4Addr::LOCALHOST, 0));
        let (server, client, mut response) = (bind().await?, bind().await?, [0; 512]);
        client.send_to(packet, server.local_addr()?).await?;
        tokio::select! {
            () = dns::serve_udp(&self.member, server, &self.limiter) => unreachable!("it never ends"),
            received = client.recv(&mut response) => received,
        }
    }

    /// Writes the records that other requests rely on, in case one has deleted them.
    fn fill(&mut self) {
        let missing = |consul: &mut Consul, path: &str| !consul.answer(get(path));
        for (prefix, count, length) in [("many/", 512, 20), ("large/", 4, 64 << 10)] {
            let value = BASE64_STANDARD.encode(text(length));
            if missing(self, &format!("kv/{prefix}{}", count - 1)) {
                for first in (0..count).step_by(4) {
                    let key = |at| format!("{prefix}{}", first + at);
                    self.answer(txn(
                        4,
                        |at| json!({"Verb": "set", "Key": key(at), "Value": value, "Flags": 1}),
                    ));
                }
            }
        }
        if missing(self, "agent/service/0") {
            for id in 0..40 {
                self.answer(put(
                    "agent/service/register",
                    &json!({"ID": id.to_string(), "Name": "web"}),
                ));
            }
            let check =
                json!({"Name": "base", "TTL": "9s", "Status": "passing", "Notes": text(60_000)});
            self.answer(put("agent/check/register", &check));
        }
    }
}

fn draw_read(draw: &mut Draw) -> Request {
    if draw.below(6) == 0 {
        let mut message = Message::query();
        let name = Name::from_ascii("web.service.consul.").expect("it is a name");
        message.add_query(Query::query(name, draw.pick(&[RecordType::A, RecordType::SRV])));
        return Request::Dns(message.to_vec().expect("it is a query"));
    }
    let path = draw.pick(&[
        "health/service/web?",
        "health/service/web?",
        "catalog/service/web?",
        "catalog/services?",
        "catalog/nodes?",
        "catalog/node/ip-127-0-0-1?",
        "health/state/any?",
        "health/node/ip-127-0-0-1?",
        "agent/checks?",
        "agent/health/service/name/web?",
        "session/list?",
        "kv/?recurse&",
        "kv/?keys&",
    ]);
    get(&[path, draw.pick(&PARAMETERS)].concat())
}

impl Subject for Consul {
    type Request = Request;

    /// An object of seven bytes in JSON takes 632 once it is parsed.
    const ALLOWANCE: Allowance =
        Allowance { fixed_bytes: 256 << 10, per_byte: 96, per_granted_byte: 2 };

    fn new(limits: &Limits, _: &mut Draw) -> Consul {
        Consul::within(limits)
    }

    fn draw(&mut self, draw: &mut Draw) -> (Request, usize, String) {
        self.fill();
        let request = match draw.below(5) {
            0 | 1 => self.draw_write(draw),
            2 => self.draw_txn(draw),
            _ => draw_read(draw),
        };
        let (bytes, words) = match &request {
            Request::Http(method, path, body) => {
                let start = String::from_utf8_lossy(&body[..body.len().min(200)]);
                (path.len() + body.len(), format!("{method} {path} {start}"))
            }
            Request::Dns(packet) => (packet.len(), "DNS".to_owned()),
        };
        (request, bytes, words)
    }

    fn answer(&mut self, request: Request) -> bool {
        let (member, caller) =
            (Arc::clone(&self.member), Caller::new(CLIENT, self.limiter.share_of(CLIENT)));
        let (method, path, body) = match request {
            Request::Http(method, path, body) => (method, path, body),
            Request::Dns(packet) => return self.runtime.block_on(self.resolve(&packet)).is_ok(),
        };
        let request = ::http::Request::builder().method(method).uri(format!("/v1/{path}"));
        let (head, ()) = request.body(()).expect("it is a request").into_parts();
        let response = self.runtime.block_on(http::answer(member, caller, head, body));
        if path == "session/create" && response.status().is_success() {
            let created: Value = serde_json::from_slice(response.body()).expect("it is JSON");
            self.session = created["ID"].as_str().expect("it has an ID").to_owned();
        }
        response.status().is_success()
    }

    /// Records are parsed whole, which allocates for each of their values.
    fn admitted_visits(&self, _: &Request) -> u64 {
        self.size().bytes / 64
    }

    fn limiter(&self) -> &Limiter {
        &self.limiter
    }

    fn size(&self) -> Size {
        self.member.api.size()
    }

    fn visits(&self) -> u64 {
        jangada_kv::visited_records()
    }
}

#[test]
fn no_request_costs_out_of_proportion() {
    search::<Consul>();
}

#[test]
fn an_answer_that_repeats_a_tag_for_each_check_is_refused_while_it_grows() {
    let mut consul = Consul::within(&Limits { memory_bytes: 8 << 20, ..Limits::least() });
    let checks = vec![json!({"TTL": "9s"}); 128];
    let service = json!({"Name": "web", "Tags": [text(60_000)], "Checks": checks});
    assert!(consul.answer(put("agent/service/register", &service)));

    assert!(consul.answer(get("catalog/service/web")));
    assert!(!consul.answer(get("health/checks/web")), "an answer of 7 MB is served");
}

#[test]
fn a_session_is_destroyed_and_a_node_removed_however_much_they_hold() {
    let mut consul = Consul::within(&Limits::least());
    consul.lock_many();
    assert!(consul.answer(put(&format!("session/destroy/{}", consul.session), &Value::Null)));
    assert_eq!(
        [consul.count("held/"), consul.count("session/"), consul.count("timer/session/")],
        [0; 3]
    );

    for id in 0..30 {
        let service = json!({"ID": id.to_string(), "Name": "web", "Tags": vec![""; 16_000]});
        assert!(consul.answer(put("agent/service/register", &service)));
    }
    assert!(consul.answer(get("catalog/services")));
    assert!(consul.answer(put("catalog/deregister", &json!({"Node": NODE}))));
    assert_eq!(
        ["node/", "service/", "check/", "index/"].map(|prefix| consul.count(prefix)),
        [0; 4]
    );
}

#[test]
fn a_session_with_many_locks_is_over_once_its_check_fails_and_the_leader_releases_the_rest() {
    let mut consul = Consul::within(&Limits::least());
    consul.lock_many();
    assert!(consul.answer(put("agent/check/fail/base", &Value::Null)));
    assert!(consul.answer(put("agent/check/pass/base", &Value::Null)));
    assert!(consul.count("held/") > 0);
    assert!(!consul.answer(put(&format!("session/renew/{}", consul.session), &Value::Null)));
    assert!(!consul.answer(put(&format!("kv/other?acquire={}", consul.session), &Value::Null)));

    let (member, count) = (&consul.member, work(|txn| txn.peek_count("session/")));
    let ended = async {
        while member.read(&member.itself, &count).await != Ok(0) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    consul.runtime.block_on(async {
        tokio::select! {
            () = leader::expire(member) => unreachable!("it never ends"),
            ended = tokio::time::timeout(Duration::from_secs(120), ended) => ended.expect("it ends"),
        }
    });
    assert_eq!([consul.count("held/"), consul.count("timer/session/")], [0; 2]);
}

impl Consul {
    /// Registers a node with an instance of `web`, whose check has this status.
    fn register(&mut self, node: usize, status: &str) {
        let entry = json!({
            "Node": format!("n{node}"),
            "Address": "10.0.0.1",
            "Service": {"Service": "web", "Tags": [format!("tag{node}")]},
            "Check": {"Name": "alive", "ServiceID": "web", "Status": status},
        });
        assert!(self.answer(put("catalog/register", &entry)));
    }

    fn view(&self, query: queries::Query) -> impl Future<Output = Arc<View>> {
        let caller = Caller::new(CLIENT, self.limiter.share_of(CLIENT));
        async move { self.member.query(&caller, query, Consistency::Stale, None).await.unwrap() }
    }
}

#[test]
fn equal_queries_that_arrive_together_are_computed_once() {
    let mut consul = Consul::within(&Limits::least());
    (0..400).for_each(|node| consul.register(node, "passing"));
    let selection = queries::Selection { service: "web".into(), ..Default::default() };
    let queries = (0..20).map(|_| consul.view(queries::Query::DnsService(selection.clone())));

    // The answer needs a thread, so the first query is still waiting when the others arrive.
    let threads = consul.limiter.local_share().try_reserve(Resource::DiskReads, 1 << 20);
    let views = consul.runtime.block_on(async {
        let mut all = std::pin::pin!(futures_util::future::join_all(queries));
        assert!(futures_util::FutureExt::now_or_never(&mut all).is_none());
        drop(threads);
        all.await
    });
    assert!(views.iter().all(|view| Arc::ptr_eq(view, &views[0])));
}

#[test]
fn the_checks_of_a_node_do_not_depend_on_other_instances_of_its_services() {
    let mut consul = Consul::within(&Limits::least());
    let index = |consul: &Consul| {
        let view =
            consul.runtime.block_on(consul.view(queries::Query::ChecksOfNode("n1".into(), None)));
        let queries::Answer::Http { page, .. } = &view.answer else { unreachable!() };
        assert!(String::from_utf8_lossy(&page.body).contains(r#""ServiceTags":["tag1"]"#));
        view.index
    };
    consul.register(1, "passing");
    let first = index(&consul);
    consul.register(2, "passing");
    assert_eq!(index(&consul), first);
    consul.register(1, "critical");
    assert!(index(&consul) > first);
}

impl Consul {
    fn body(&self, query: queries::Query) -> Value {
        let view = self.runtime.block_on(self.view(query));
        let queries::Answer::Http { page, .. } = &view.answer else { unreachable!() };
        serde_json::from_slice(&page.body).unwrap()
    }
}

#[test]
fn indexed_queries_answer_as_those_that_scan() {
    let mut consul = Consul::within(&Limits::least());
    let mut random = fastrand::Rng::with_seed(1);
    let filtered = |query, text: &str| queries::Query::Filtered(Box::new(query), text.to_owned());
    let in_state = |state: &str| queries::Query::ChecksInState(state.into(), Default::default());
    let services = || queries::Query::Services(Default::default());
    for round in 0..150 {
        for _ in 0..random.usize(1..4) {
            let (node, service) = (format!("n{}", random.u8(..6)), format!("s{}", random.u8(..3)));
            let status = random.choice(["passing", "warning", "critical"]).unwrap();
            let request = match random.u8(..4) {
                0 => put("catalog/deregister", &json!({"Node": node})),
                _ => put(
                    "catalog/register",
                    &json!({
                        "Node": node,
                        "Address": "10.0.0.1",
                        "Service": {"Service": service, "Tags": [format!("t{}", random.u8(..3))]},
                        "Check": {"Name": service, "ServiceID": service, "Status": status},
                    }),
                ),
            };
            assert!(consul.answer(request));
        }
        if round % 7 == 0 {
            let revision = jangada_store::Store::store(&consul.member.api).read().revision();
            consul.member.api.apply(&jangada_kv::Command::Compact { revision, physical: true });
        }

        assert_eq!(consul.body(services()), consul.body(filtered(services(), "ServicePort != 1")));
        for state in ["warning", "critical"] {
            let scanned = filtered(in_state("any"), &format!("Status == {state}"));
            assert_eq!(consul.body(in_state(state)), consul.body(scanned));
        }
    }
}

#[test]
fn a_change_makes_indexed_queries_read_a_bounded_number_of_records() {
    let visits_with = |nodes| {
        let mut consul = Consul::within(&Limits::least());
        let register = |consul: &mut Consul, node: usize, status: &str| {
            let entry = json!({
                "Node": format!("n{node}"),
                "Address": "10.0.0.1",
                "Service": {"Service": "web"},
                "Check": {"Name": "alive", "ServiceID": "web", "Status": status},
            });
            assert!(consul.answer(put("catalog/register", &entry)));
        };
        let ask = |consul: &Consul| {
            consul.body(queries::Query::Services(Default::default()));
            consul.body(queries::Query::ChecksInState("critical".into(), Default::default()))
        };
        (0..nodes).for_each(|node| register(&mut consul, node, "passing"));
        ask(&consul);
        register(&mut consul, nodes, "critical");

        let allocated = allocation_counter::measure(|| assert!(ask(&consul)[0].is_object()));
        allocated.count_total
    };
    assert!(visits_with(1000) < 2 * visits_with(100));
}
