//! Consul's API, over real processes. `lab/suites/consul` compares it with Consul itself.

pub(crate) mod agent;
mod catalog;
mod checks;
mod costs;
mod dns;
mod keys;
mod tokens;

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::http::{Answered, Http};
use crate::support::ports::free_port;
use crate::support::until;

const LIMIT: Duration = Duration::from_secs(180);

/// A client of one member.
#[derive(Clone)]
pub(crate) struct Consul {
    pub(crate) url: String,
    pub(crate) dns_port: u16,
    token: &'static str,
}

/// Starts members whose checks may reach 127.0.0.1, and no other address.
pub(crate) async fn start(plan: Plan) -> (Cluster, Vec<Consul>) {
    let mut cluster = plan.prepare();
    let mut clients = Vec::new();
    for member in 0..cluster.members.len() {
        let (url, dns_port) = (format!("http://127.0.0.1:{}", free_port()), free_port());
        let http = format!("--listen-consul-urls={url}");
        let dns = format!("--listen-consul-dns=127.0.0.1:{dns_port}");
        cluster.start_with(member, &[&http, &dns, "--consul-check-networks=127.0.0.1"]);
        clients.push(Consul { url, dns_port, token: "" });
    }
    for member in 0..clients.len() {
        cluster.ready(member).await;
    }
    (cluster, clients)
}

pub(crate) async fn start_one() -> (Cluster, Consul) {
    let (cluster, mut clients) = start(Plan::new(Program::Jangada, 1)).await;
    (cluster, clients.remove(0))
}

impl Consul {
    async fn ask(&self, method: &str, path: &str, body: impl ToString) -> Answered {
        let (path, headers) = (format!("/v1/{path}"), [("x-consul-token", self.token)]);
        Http::connect(&self.url).await.ask(method, &path, &headers, body.to_string()).await
    }

    /// The JSON of a response that must be a success; `null` if it is empty.
    async fn call(&self, method: &str, path: &str, body: impl ToString) -> Value {
        let response = self.ask(method, path, body).await;
        assert_eq!(response.status, 200, "{method} {path}: {response:?}");
        if response.body.is_empty() { Value::Null } else { response.json() }
    }

    pub(crate) async fn get(&self, path: &str) -> Value {
        self.call("GET", path, "").await
    }

    pub(crate) async fn put(&self, path: &str, body: impl ToString) -> Value {
        self.call("PUT", path, body).await
    }

    pub(crate) async fn refuses(
        &self,
        method: &str,
        path: &str,
        body: impl ToString,
        status: u16,
        text: &str,
    ) {
        let response = self.ask(method, path, body).await;
        let is_explained = String::from_utf8_lossy(&response.body).contains(text);
        assert!(response.status == status && is_explained, "{method} {path}: {response:?}");
    }

    async fn index(&self, path: &str) -> u64 {
        index_of(&self.ask("GET", path, "").await)
    }

    async fn session(&self, definition: Value) -> String {
        self.put("session/create", definition).await["ID"].as_str().expect("it has an ID").into()
    }

    /// Registers an instance of `web` with one check, whose ID is `service:ID`.
    async fn register(&self, id: &str, check: Value) {
        self.put("agent/service/register", json!({"Name": "web", "ID": id, "Check": check})).await;
    }

    /// Waits until the check of an instance has this status, and an output with this text.
    async fn wait_for_check(&self, id: &str, status: &str, text: &str) -> Value {
        until(async || {
            let check = self.get("agent/checks").await[format!("service:{id}")].take();
            (check["Status"] == status && check["Output"].as_str()?.contains(text)).then_some(check)
        })
        .await
    }
}

fn index_of(response: &Answered) -> u64 {
    let index =
        response.headers.get("x-consul-index").and_then(|value| value.to_str().ok()?.parse().ok());
    index.unwrap_or_else(|| panic!("{response:?} has no index"))
}

async fn metric(cluster: &Cluster, name: &str) -> u64 {
    cluster.metric(0, name).await.unwrap_or_else(|| panic!("there is no metric {name}"))
}

/// Waits until so many blocking queries wait at the first member.
async fn wait_for_queries(cluster: &Cluster, count: u64) {
    until(async || {
        (metric(cluster, "jangada_consul_blocking_queries").await == count).then_some(())
    })
    .await;
}
