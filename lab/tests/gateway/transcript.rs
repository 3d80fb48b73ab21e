//! Compares the gateway's responses with etcd's.

use serde_json::Value;

use crate::support::cluster::Member;
use crate::support::http::{Answered, Http};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Known {
    Equal,
    /// Equal from 3.5 on.
    Newer(&'static str),
    /// As given up to 3.5, and different from 3.6 on.
    Older(&'static Known, &'static str),
    /// Only the error text differs.
    Text,
    /// The whole response differs. Ours has this status.
    ComparableResponse(u16, &'static str),
}

use Known::{ComparableResponse, Equal, Newer, Older, Text};

const AS_3_6: &str =
    "as etcd's gateway does since 3.6, whose library reads JSON as protobuf has it";

const UNKNOWN_NAME: &str = "it takes an unknown name for the default";

/// `@name` stands for a value that differs between the sides. Puts separate membership changes,
/// which etcd could otherwise drop.
const STEPS: &[(&str, &str, Known)] = &[
    ("kv/put", r#"{"key":"YQ==","value":"MQ=="}"#, Equal),
    ("kv/range", r#"{"key":"YQ=="}"#, Equal),
    ("kv/range", r#"{"key":"YQ==","limit":"7","unknown":[{"knows":1}]}"#, Equal),
    ("kv/range", r#"{"key":"YQ==","rangeEnd":"Yg=="}"#, Equal),
    ("kv/range", r#"{"key":"YQ==","range_end":"Yg==","count_only":true}"#, Equal),
    ("kv/range", r#"{"key":"YQ==","limit":null,"sort_order":"DESCEND"}"#, Equal),
    ("kv/range", r#"{"key":"Yg==","key":"YQ=="}"#, Older(&Equal, "it refuses a repeated field")),
    ("kv/range", r#"{"key":"YQ=="} {"key":"Yg=="}"#, Equal),
    ("kv/range", r#"{"key":"YQ=="} x"#, Equal),
    ("kv/range", "", Equal),
    ("kv/range", "  ", Equal),
    ("kv/range", "null", Older(&Equal, "it takes null for a syntax error")),
    ("kv/range", r#"{"key":"YQ==","revision":"999999999"}"#, Equal),
    ("kv/range", r#"{"key":"a?"}"#, Text),
    ("kv/range", r#"{"key":1}"#, Text),
    ("kv/range", r#"{"key":"YQ==","limit":"x"}"#, Text),
    ("kv/range", r#"{"key":"YQ==","limit":1.5}"#, Text),
    ("kv/range", r#"{"key":"YQ==","limit":99999999999999999999}"#, Text),
    ("kv/range", r#"{"key":"YQ==","serializable":"true"}"#, Text),
    ("kv/range", r#"{"key":"YQ==","sort_order":"NOPE"}"#, Older(&Text, UNKNOWN_NAME)),
    ("kv/range", r#"{"key":"YQ==","sort_order":"1"}"#, Older(&Text, UNKNOWN_NAME)),
    ("kv/range", "{", Text),
    ("kv/range", "[]", Text),
    ("kv/range", "\"x\"", Text),
    ("kv/range", "{,}", Text),
    ("kv/range", "key=YQ%3D%3D", Text),
    ("kv/range", r#"{"key":"YQ"}"#, ComparableResponse(200, AS_3_6)),
    ("kv/range", r#"{"key":"Yf_-"}"#, ComparableResponse(200, AS_3_6)),
    ("kv/range", r#"{"key":"YQ==","limit":1.0}"#, ComparableResponse(200, AS_3_6)),
    ("kv/range", r#"{"key":"YQ==","limit":1e2}"#, ComparableResponse(200, AS_3_6)),
    (
        "kv/range",
        r#"{"key":"YQ==","sort_order":77}"#,
        ComparableResponse(400, "3.6 refuses unknown sorts"),
    ),
    (
        "kv/txn",
        r#"{"success":[{"request_range":{"key":"YQ=="},"request_delete_range":{"key":"eg=="}}]}"#,
        ComparableResponse(400, AS_3_6),
    ),
    ("kv/txn", r#"{"compare":[{"key":"YQ==","target":"VALUE"}],"failure":[{}]}"#, Equal),
    (
        "kv/txn",
        r#"{"compare":[{"key":"YQ==","target":"VALUE","result":0,"value":"MQ=="},
        {"key":"YQ==","target":2,"modRevision":"2"}],
        "success":[{"requestPut":{"key":"Yg==","value":"Mg=="}},{"request_range":{"key":"Yg=="}}]}"#,
        Equal,
    ),
    ("kv/deleterange", r#"{"key":"Yg==","prev_kv":true}"#, Equal),
    ("kv/put", r#"{"value":"MQ=="}"#, Equal),
    ("kv/put", r#"{"key":"YQ==","lease":"77"}"#, Equal),
    ("kv/compaction", r#"{"revision":"1000"}"#, Equal),
    ("lease/grant", r#"{"TTL":"100","ID":"123"}"#, Equal),
    ("lease/timetolive", r#"{"ID":"77","keys":true}"#, Equal),
    ("lease/leases", "{}", Equal),
    ("kv/lease/leases", "{}", Equal),
    ("lease/keepalive", r#"{"ID":"123"}"#, Equal),
    ("lease/keepalive", r#"{"ID":"123"}{"ID":"999"}"#, Equal),
    (
        "lease/keepalive",
        r#"{"ID":"x"}"#,
        ComparableResponse(400, "etcd: 500; the request is to blame"),
    ),
    (
        "lease/keepalive",
        r#"{"ID":"123"}{"ID":"x"}"#,
        ComparableResponse(200, "the last line says what is wrong"),
    ),
    ("lease/keepalive", "", ComparableResponse(400, "etcd: an empty answer")),
    ("lease/revoke", r#"{"ID":"123"}"#, Equal),
    ("lease/revoke", r#"{"ID":"123"}"#, Equal),
    ("kv/lease/revoke", r#"{"ID":"123"}"#, Equal),
    ("cluster/member/list", "{}", Equal),
    ("cluster/member/list", r#"{"linearizable":true}"#, Equal),
    ("cluster/member/add", r#"{"peerURLs":["x"]}"#, Equal),
    ("cluster/member/add", r#"{"peerURLs":["@peer"]}"#, Equal),
    ("kv/put", r#"{"key":"YQ=="}"#, Equal),
    ("cluster/member/promote", r#"{"ID":"@member"}"#, Equal),
    ("kv/put", r#"{"key":"YQ=="}"#, Equal),
    ("cluster/member/add", r#"{"peerURLs":["http://127.0.0.1:1"],"isLearner":true}"#, Equal),
    ("kv/put", r#"{"key":"YQ=="}"#, Equal),
    ("cluster/member/add", r#"{"peerURLs":["http://127.0.0.1:2"],"isLearner":true}"#, Equal),
    ("kv/put", r#"{"key":"YQ=="}"#, Equal),
    ("cluster/member/promote", r#"{"ID":"@learner"}"#, Equal),
    ("maintenance/transfer-leadership", r#"{"targetID":"@learner"}"#, Equal),
    ("cluster/member/update", r#"{"ID":"@learner","peerURLs":["@peer"]}"#, Equal),
    ("kv/put", r#"{"key":"YQ=="}"#, Equal),
    (
        "cluster/member/update",
        r#"{"ID":"@learner","peerURLs":["http://127.0.0.1:3"]}"#,
        ComparableResponse(200, "etcd forgets that it is a learner"),
    ),
    ("cluster/member/list", "{}", ComparableResponse(200, "etcd has forgotten it")),
    ("kv/put", r#"{"key":"YQ=="}"#, Equal),
    ("cluster/member/remove", r#"{"ID":"@learner"}"#, Equal),
    ("kv/put", r#"{"key":"YQ=="}"#, Equal),
    ("cluster/member/remove", r#"{"ID":"@learner"}"#, Equal),
    ("kv/put", r#"{"key":"YQ=="}"#, Equal),
    ("cluster/member/update", r#"{"ID":"4711","peerURLs":["http://127.0.0.1:3"]}"#, Equal),
    ("maintenance/alarm", "{}", Newer("3.4 forgets the header")),
    ("maintenance/transfer-leadership", r#"{"targetID":"1"}"#, Equal),
    ("auth/authenticate", r#"{"name":"root","password":"x"}"#, Equal),
    ("auth/user/add", r#"{"name":"ada","password":"x"}"#, Equal),
    ("auth/user/add", r#"{"name":"ada","password":"x"}"#, Equal),
    ("auth/user/list", "{}", Equal),
    ("auth/user/get", r#"{"name":"unknown"}"#, Equal),
    ("auth/role/add", r#"{"name":"r"}"#, Equal),
    (
        "auth/role/grant",
        r#"{"name":"r","perm":{"permType":"READWRITE","key":"YQ==","range_end":"Yg=="}}"#,
        Equal,
    ),
    ("auth/role/grant", r#"{"name":"r","perm":{"permType":"READ","key":"Yw=="}}"#, Equal),
    ("auth/role/get", r#"{"role":"r"}"#, Equal),
    ("auth/role/list", "{}", Equal),
    ("auth/user/grant", r#"{"user":"ada","role":"r"}"#, Equal),
    ("auth/user/get", r#"{"name":"ada"}"#, Equal),
    ("auth/user/changepw", r#"{"name":"ada","password":"y"}"#, Equal),
    ("auth/user/revoke", r#"{"name":"ada","role":"r"}"#, Equal),
    ("auth/role/revoke", r#"{"role":"r","key":"YQ==","range_end":"Yg=="}"#, Equal),
    ("auth/role/delete", r#"{"role":"r"}"#, Equal),
    ("auth/user/delete", r#"{"name":"ada"}"#, Equal),
    ("auth/enable", "{}", Equal),
    ("auth/disable", "{}", Equal),
    ("lock/unlock", r#"{"key":"bG9jay8x"}"#, Equal),
    ("election/leader", r#"{"name":"bm9uZQ=="}"#, Equal),
    ("kv/fly", "{}", Equal),
    ("kv/put/", "{}", Equal),
];

const OTHERS: &[(&str, &str, (&str, &str), Known)] = &[
    ("/v3/kv/range", "GET", ("accept", "*/*"), Equal),
    ("/v3/kv/range", "PUT", ("accept", "*/*"), Equal),
    ("/v3/kv/range", "DELETE", ("accept", "*/*"), Equal),
    ("/v3/kv/range", "OPTIONS", ("accept", "*/*"), Equal),
    ("/v3/kv/range", "POST", ("content-type", "text/plain"), Equal),
    ("/v3/kv/range", "POST", ("grpc-timeout", "1n"), Equal),
    ("/v3/kv/range", "POST", ("grpc-timeout", "junk"), Equal),
    ("/v3/kv/range", "POST", ("grpc-timeout", "1H"), Equal),
    ("/v3beta/kv/range", "POST", ("accept", "*/*"), Equal),
    ("/v3alpha/kv/range", "POST", ("accept", "*/*"), Equal),
];

type Heard = (u16, String, Vec<Value>);

fn heard(answered: &Answered) -> Heard {
    let text = String::from_utf8_lossy(&answered.body);
    let value = |line: &str| serde_json::from_str(line).unwrap_or_else(|_| Value::from(line));
    let mut lines: Vec<Value> = text.lines().map(value).collect();
    lines.iter_mut().for_each(strip);
    (answered.status, answered.kind().to_owned(), lines)
}

struct Side {
    http: Http,
    own: Vec<(&'static str, String)>,
}

impl Side {
    async fn of(member: &Member) -> Side {
        let mut http = Http::connect(&member.client_url).await;
        let listed = http.post("/v3/cluster/member/list", "{}").await.json();
        let id = listed["members"][0]["ID"].as_str().expect("it has an id").to_owned();
        let urls = [("@peer", member.peer_url.clone()), ("@client", member.client_url.clone())];
        Side { http, own: [("@member", id)].into_iter().chain(urls).collect() }
    }

    async fn post(&mut self, path: &str, body: &str) -> Answered {
        let replace = |body: String, (name, own): &(_, String)| body.replace(name, own);
        let body = self.own.iter().fold(body.to_owned(), replace);
        let mut answered = self.http.post(path, body).await;
        let text = String::from_utf8(answered.body.into()).expect("JSON is text");
        if path == "/v3/cluster/member/add" && answered.status == 200 {
            let added: Value = serde_json::from_str(&text).expect("it is JSON");
            let id = added["member"]["ID"].as_str().expect("it has an id");
            self.own.push(("@learner", id.to_owned()));
        }
        let restore = |text: String, (name, own): &(&str, String)| text.replace(own, name);
        answered.body = self.own.iter().fold(text, restore).into();
        answered
    }
}

pub(crate) fn strip(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                match value {
                    Value::Object(header) if name == "header" => {
                        for own in ["cluster_id", "member_id", "raft_term"] {
                            header.remove(own);
                        }
                    }
                    Value::Array(members) if name == "members" => {
                        members.sort_by_key(Value::to_string);
                    }
                    value => strip(value),
                }
            }
        }
        Value::Array(values) => values.iter_mut().for_each(strip),
        _ => {}
    }
}

fn compare(what: &str, version: &str, known: Known, etcd: &Answered, ours: &Answered) {
    let known = match known {
        Older(known, _) if version < "3.6" => *known,
        known => known,
    };
    let (mut etcd, mut ours) = (heard(etcd), heard(ours));
    if version.starts_with("3.4.") && etcd.0 == 412 {
        etcd.0 = 400;
    }
    match known {
        Known::Newer(_) if version.starts_with("3.4.") => return,
        Known::Equal | Known::Newer(_) => {}
        Known::Older(..) => return assert_ne!(ours, etcd, "{what}: etcd {version} agrees"),
        Known::ComparableResponse(200, AS_3_6) if "3.6" < version => {}
        Known::Text => {
            for (_, _, lines) in [&mut etcd, &mut ours] {
                for line in lines {
                    let text = line["message"].take();
                    let again = line.get_mut("error").map(Value::take);
                    assert!(
                        text != "" && again.is_none_or(|again| again == text),
                        "{what}: {text}"
                    );
                }
            }
        }
        Known::ComparableResponse(status, _) => {
            assert_eq!(ours.0, status, "{what}: {ours:?}");
            // Later releases have removed some of the differences.
            let is_later = !version.starts_with("3.4.");
            assert!(is_later || etcd != ours, "{what}: the known difference is none");
            return;
        }
    }
    assert_eq!(ours, etcd, "{what}, compared with etcd {version}");
}

pub(crate) async fn compare_all(version: &str, etcd: &Member, ours: &Member) {
    let (mut theirs, mut ours) = (Side::of(etcd).await, Side::of(ours).await);
    for (path, body, known) in STEPS {
        let path = format!("/v3/{path}");
        println!("POST {path} {body}");
        let (etcd, ours) = (theirs.post(&path, body).await, ours.post(&path, body).await);
        compare(&format!("{path} {body}"), version, *known, &etcd, &ours);
    }
    for (path, method, header, known) in OTHERS {
        let body = r#"{"key":"YQ=="}"#;
        let headers = [*header];
        println!("{method} {path} {header:?}");
        let etcd = theirs.http.ask(method, path, &headers, body).await;
        let ours = ours.http.ask(method, path, &headers, body).await;
        compare(&format!("{method} {path} {header:?}"), version, *known, &etcd, &ours);
    }
}
