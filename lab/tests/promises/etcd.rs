//! etcd's front: gRPC, the JSON gateway, and the page.

use std::path::PathBuf;

use base64::prelude::{BASE64_STANDARD, Engine};
use jangada_etcd::proto::etcdserverpb as pb;
use prost::Message;
use rustix::process::Pid;
use serde_json::{Value, json};

use super::{Front, HALF_SENT_BYTES, Kind, LARGE, Load, Sent, VAULT, Way, http};
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::ports::free_port;
use crate::support::process::Process;
use crate::support::{raw, users};

pub(super) struct Etcd {
    pub(super) cluster: Cluster,
    /// The URL of each member's Consul API.
    pub(super) consul_urls: Vec<String>,
    /// The address of each member's DNS server.
    pub(super) dns_addresses: Vec<String>,
    metrics_addresses: Vec<String>,
    /// The header with the guest's token, once there is one.
    authorization: String,
}

/// Returns the key of an entry. It is where Consul's front has the same entry.
fn key(name: &str) -> String {
    format!("/consul/kv/{name}")
}

impl Front for Etcd {
    const NAMES_PERCENT: u64 = 25;

    async fn start(members: usize, memory_mib: u64, mut started: impl FnMut(Pid)) -> Etcd {
        let plan = Plan::new(Program::Jangada, members).flag("bcrypt-cost", 4);
        let mut cluster = plan.flag("memory-limit", memory_mib << 20).prepare();
        let addresses = || (0..members).map(|_| format!("127.0.0.1:{}", free_port()));
        let consul_urls: Vec<_> = addresses().map(|address| format!("http://{address}")).collect();
        let (dns_addresses, metrics_addresses): (Vec<_>, Vec<_>) =
            addresses().zip(addresses()).unzip();
        for member in 0..members {
            let flags = [
                format!("--listen-consul-urls={}", consul_urls[member]),
                format!("--listen-consul-dns={}", dns_addresses[member]),
                format!("--listen-metrics-urls=http://{}", metrics_addresses[member]),
                format!("--audit-log=audit{member}"),
            ];
            cluster.start_with(member, &flags.each_ref().map(String::as_str));
            started(cluster.process(member).pid());
        }
        for member in 0..members {
            cluster.ready(member).await;
        }
        Etcd {
            cluster,
            consul_urls,
            dns_addresses,
            metrics_addresses,
            authorization: String::new(),
        }
    }

    fn process(&mut self, member: usize) -> &mut Process {
        self.cluster.process(member)
    }

    fn metrics_address(&self, member: usize) -> String {
        self.metrics_addresses[member].clone()
    }

    fn audit_log(&self) -> PathBuf {
        self.cluster.home().join("audit0")
    }

    async fn write(&mut self, name: &str, value: Option<&str>) -> bool {
        let (mut client, key) = (self.cluster.client(0), key(name));
        let delete = pb::DeleteRangeRequest { key: key.clone().into(), ..Default::default() };
        let written = match value {
            Some(value) => client.put_key(&key, value).await.map(drop),
            None => client.delete_range(delete).await.map(drop),
        };
        let is_full = |status: &tonic::Status| status.message().contains("space exceeded");
        written.inspect_err(|status| assert!(is_full(status), "{status}")).is_ok()
    }

    async fn read(&mut self, name: &str) -> String {
        self.cluster.client(0).get_key(&key(name)).await.expect("it serves").expect("it exists")
    }

    fn load(&self, member: usize, load: Load) -> Sent {
        let (key, range_end) = (key(&format!("{LARGE}/")).into(), key(&format!("{LARGE}0")).into());
        let range = pb::RangeRequest { key, range_end, ..Default::default() };
        let (method, message) = match load {
            Load::SlowReader => ("Range", range.encode_to_vec()),
            Load::Repeater => {
                let request = Some(pb::request_op::Request::RequestRange(range));
                let success = vec![pb::RequestOp { request }; 128];
                ("Txn", pb::TxnRequest { success, ..Default::default() }.encode_to_vec())
            }
            Load::Idler => ("Put", vec![0; HALF_SENT_BYTES]),
        };
        let head = raw::head(&format!("/etcdserverpb.KV/{method}"), &[]);
        let mut bytes = [raw::PREFACE, &raw::frame(raw::SETTINGS, 0, 0, &[])].concat();
        bytes.extend(raw::frame(raw::HEADERS, raw::END_HEADERS, 1, &head));
        for part in raw::message(message.len() as u32, &message).chunks(raw::FRAME_BYTES_MAX) {
            bytes.extend(raw::frame(raw::DATA, 0, 1, part));
        }
        match load {
            Load::Idler => drop(bytes.pop()),
            _ => bytes.extend(raw::frame(raw::DATA, raw::END_STREAM, 1, &[])),
        }
        let address = self.cluster.members[member].client_url.replace("http://", "");
        Sent { address, bytes }
    }

    async fn guard(&mut self) {
        let (mut users, name, password) = (users::users(&self.cluster, 0), "guest", "x");
        let guest = pb::AuthUserAddRequest {
            name: name.into(),
            password: password.into(),
            ..Default::default()
        };
        users.user_add(guest).await.expect("it is new");
        users::enable(&mut users).await;
        let login = pb::AuthenticateRequest { name: name.into(), password: password.into() };
        let token = users.authenticate(login).await.expect("it exists").into_inner().token;
        self.authorization = format!("Authorization: {token}\r\n");
    }

    fn ways(&self) -> Vec<Way> {
        let (url, key) = (&self.cluster.members[0].client_url, BASE64_STANDARD.encode(key(VAULT)));
        let headers = format!("{}Jangada-Page: 1\r\n", self.authorization);
        let post =
            |path, body: Value| http(url, &format!("POST {path}"), &headers, &body.to_string());
        let get = |path| http(url, &format!("GET {path}"), &headers, "");
        let (own, everything) = (json!({"key": key}), json!({"key": "AA==", "range_end": "AA=="}));
        let in_txn = |kind: &str| json!({"success": [{"request_txn": {"success": [{kind: own}]}}]});
        let ways = [
            ("a range", post("/v3/kv/range", own.clone()), Kind::Read),
            ("a range of all keys", post("/v3/kv/range", everything.clone()), Kind::Read),
            ("a read in a transaction", post("/v3/kv/txn", in_txn("request_range")), Kind::Read),
            ("a range of the page", post("/ui/v3/kv/range", own.clone()), Kind::Read),
            ("an object on the page", get(format!("/ui/data/object/0?{key}")), Kind::Other),
            ("a comparison", post("/v3/kv/txn", json!({"compare": [own]})), Kind::Other),
            ("a put", post("/v3/kv/put", json!({"key": key, "prev_kv": true})), Kind::Other),
            ("a put in a transaction", post("/v3/kv/txn", in_txn("request_put")), Kind::Other),
            ("a deletion", post("/v3/kv/deleterange", everything), Kind::Other),
            ("a snapshot", post("/v3/maintenance/snapshot", json!({})), Kind::Other),
        ];
        ways.into_iter().map(|(name, sent, kind)| Way { name, sent, kind }).collect()
    }
}
