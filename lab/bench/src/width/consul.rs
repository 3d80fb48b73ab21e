//! The scenario of Consul's HTTP API and DNS.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};
use tokio::net::UdpSocket;

use super::http::Http;
use super::meter::{Costs, Meter, Probe};
use super::{Outcome, Run, each, key, value};
use crate::child::Process;
use crate::cluster::Workspace;
use crate::runtime::block_on;

/// The services among which the instances are divided, beside one that runs on every node.
const SERVICES: u64 = 23;

/// The time limit for the server's start, and for the answer to a DNS query.
const PATIENCE: Duration = Duration::from_secs(30);

pub(super) fn measure(run: &Run<'_>, workspace: &Workspace) -> Outcome<Costs> {
    let (port, dns_port) = (run.base_port + 10, run.base_port + 11);
    let endpoint = format!("http://127.0.0.1:{port}");
    let (_member, _peer);
    let pids = match run.peer {
        Some(program) => {
            _peer = start_consul(program, workspace, port)?;
            vec![_peer.child.id()]
        }
        None => {
            let dns = format!("--listen-consul-dns=127.0.0.1:{dns_port}");
            _member =
                run.start(workspace, vec![format!("--listen-consul-urls={endpoint}"), dns])?;
            _member.pids()
        }
    };

    let mut meter = Meter::new(pids, workspace.path.clone(), probe(&endpoint))?;
    let http = Http::new(&endpoint);
    meter.prepare(async {
        let until_ready = async {
            while http.send(Method::PUT, "/v1/kv/probe", Bytes::new()).await.is_err() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(PATIENCE, until_ready).await.map_err(|_| "it does not serve".into())
    })?;
    keys(&mut meter, &http, run)?;
    catalog(&mut meter, &http, run, dns_port)?;
    Ok(meter.costs)
}

/// Starts a server of Consul, on five consecutive ports.
fn start_consul(program: &Path, workspace: &Workspace, port: u16) -> Outcome<Process> {
    let ports = json!({
        "http": port, "dns": port + 1, "server": port + 2, "serf_lan": port + 3, "serf_wan": port + 4,
    });
    let config = json!({
        "server": true, "bootstrap": true, "bind_addr": "127.0.0.1", "ports": ports,
        "data_dir": workspace.path.join("consul"), "disable_update_check": true,
    });
    let file = workspace.path.join("consul.json");
    std::fs::write(&file, config.to_string())?;
    let mut command = Command::new(program);
    command.args(["agent", "-config-file"]).arg(file);
    Ok(Process::start(&mut command, &workspace.path.join("consul.log"))?)
}

fn probe(endpoint: &str) -> Probe<'_> {
    Box::new(move |probing| {
        let http = Http::new(endpoint);
        let write = async || drop(http.send(Method::PUT, "/v1/kv/probe", Bytes::new()).await);
        Ok(block_on(probing.repeat(write)))
    })
}

async fn put(http: &Http, path: &str, body: Value) -> Outcome<Bytes> {
    http.send(Method::PUT, &format!("/v1/{path}"), body.to_string().into()).await
}

fn keys(meter: &mut Meter<'_>, http: &Http, run: &Run<'_>) -> Outcome {
    let (few, path) = (run.one_per(5), |number| format!("/v1/kv{}", key(number)));
    let write = async |number| http.send(Method::PUT, &path(number), value(number)).await.map(drop);
    meter.measure("kv put", each(few, write))?;
    meter.measure("kv get", each(few, async |number| http.get(&path(number)).await))?;
    let batch = async |number: u64| {
        let set = |at| json!({"KV": {"Verb": "set", "Key": key(at)[1..], "Value": BASE64_STANDARD.encode(value(at))}});
        put(http, "txn", (number * 60..(number + 1) * 60).map(set).collect()).await.map(drop)
    };
    meter.measure("txn of 60 keys", each(run.one_per(60), batch))?;
    meter.measure("kv tree", http.get("/v1/kv/w/?recurse"))?;
    meter.measure("kv folders", http.get("/v1/kv/w/?keys&separator=/"))?;

    let locking = each(run.one_per(40), async |number| {
        let created = put(http, "session/create", json!({"Checks": [], "TTL": "1h"})).await?;
        let created: Value = serde_json::from_slice(&created)?;
        let id = created["ID"].as_str().ok_or("a session has no ID")?;
        put(http, &format!("kv/lock/{number}?acquire={id}"), Value::Null).await?;
        put(http, &format!("session/renew/{id}"), Value::Null).await?;
        put(http, &format!("session/destroy/{id}"), Value::Null).await.map(drop)
    });
    meter.measure("sessions with a lock each", locking)?;
    let deletion =
        async { http.send(Method::DELETE, "/v1/kv/w/?recurse", Bytes::new()).await.map(drop) };
    meter.measure("kv delete a tree", deletion)
}

fn catalog(meter: &mut Meter<'_>, http: &Http, run: &Run<'_>, dns_port: u16) -> Outcome {
    let nodes = run.one_per(20);
    let register = async |node: u64, service: &str, status: &str| {
        let entry = json!({
            "Node": format!("node-{node}"),
            "Address": Ipv4Addr::from_bits(0x0a00_0001 + node as u32),
            "Service": {"Service": service, "Port": 80, "Tags": [format!("v{}", node % 3)]},
            "Check": {"CheckID": service, "Name": "alive", "ServiceID": service, "Status": status},
        });
        put(http, "catalog/register", entry).await.map(drop)
    };
    let own_service = |node| format!("service-{}", node % SERVICES);
    let registering = each(nodes, async |node| {
        register(node, "everywhere", "passing").await?;
        register(node, &own_service(node), "passing").await
    });
    meter.measure("register", registering)?;

    // Each query follows a change, so that no cached answer serves it.
    for (name, path) in [
        ("catalog/services", "/v1/catalog/services"),
        ("catalog/nodes", "/v1/catalog/nodes"),
        ("catalog/service", "/v1/catalog/service/everywhere"),
        ("health/service", "/v1/health/service/everywhere?passing"),
        ("health/state/critical", "/v1/health/state/critical"),
    ] {
        meter.measure(name, async {
            for node in 0..5 {
                register(nodes + node, &name.replace('/', "-"), "critical").await?;
                http.get(path).await?;
            }
            Ok(())
        })?;
    }
    let of_node = async |node| http.get(&format!("/v1/health/node/node-{node}")).await;
    meter.measure("health/node", each(nodes, of_node))?;

    let node_name = async |node| resolve(dns_port, &format!("node-{node}.node.consul")).await;
    meter.measure("DNS, each node", each(nodes, node_name))?;
    meter.measure("DNS, 200 for one service", async {
        register(0, "everywhere", "critical").await?;
        each(200, |_| resolve(dns_port, "everywhere.service.consul")).await
    })?;
    let deregister = async |node| {
        put(http, "catalog/deregister", json!({"Node": format!("node-{node}")})).await.map(drop)
    };
    meter.measure("deregister", each(nodes, deregister))
}

/// Asks for the addresses of a name (RFC 1035, section 4.1).
async fn resolve(port: u16, name: &str) -> Outcome {
    let mut query = vec![0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(label.len() as u8);
        query.extend(label.as_bytes());
    }
    query.extend([0, 0, 1, 0, 1]);

    let (socket, mut response) = (UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?, [0; 512]);
    socket.send_to(&query, (Ipv4Addr::LOCALHOST, port)).await?;
    tokio::time::timeout(PATIENCE, socket.recv(&mut response)).await??;
    let has_answers = response[6..8] != [0, 0];
    if has_answers { Ok(()) } else { Err(format!("{name} has no address").into()) }
}
