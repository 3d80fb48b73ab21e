//! `jangada agent`. The world `health` and `lab/suites/consul/hosts` test it under more faults.

use std::process::Command;

use domain::base::iana::Rtype;
use futures_util::future::{join, join_all};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::dns::{Over, dig};
use super::tokens::{TOKEN_KEY, add_user};
use super::{Consul, LIMIT, start, start_one};
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::ports::free_port;
use crate::support::process::Process;
use crate::support::{run, until, users};

/// The key of the token `agent`.
const AGENT_TOKEN_KEY: &str =
    "/consul-tokens/d4f0bc5a29de06b510f9aa428f1eedba926012b591fef7a518e776a7c9bd1824";

/// Starts an agent for the node `n1`.
fn spawn(cluster: &Cluster, members: &[Consul], flags: &str) -> (Process, Consul) {
    let endpoints = Vec::from_iter(members.iter().map(|member| &*member.url)).join(",");
    spawn_at(cluster, &endpoints, &format!("--node=n1 {flags}"))
}

/// Starts an agent in the cluster's directory.
pub(crate) fn spawn_at(cluster: &Cluster, endpoints: &str, flags: &str) -> (Process, Consul) {
    let (port, dns_port) = (free_port(), free_port());
    let line = format!(
        "agent --endpoints={endpoints} --listen-http=127.0.0.1:{port} \
         --listen-dns=127.0.0.1:{dns_port} {flags}"
    );
    let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
    command.args(line.split(' ')).current_dir(cluster.home());
    let process = Process::start("agent", command, &cluster.home().join(format!("{port}.log")));
    (process, Consul { url: format!("http://127.0.0.1:{port}"), dns_port, token: "" })
}

async fn start_agent(cluster: &Cluster, members: &[Consul], flags: &str) -> (Process, Consul) {
    let (mut process, client) = spawn(cluster, members, flags);
    process.logged("the node is alive").await;
    process.logged("listening for Consul's clients").await;
    (process, client)
}

/// Waits until exactly these instances of `web` pass.
async fn until_passing(consul: &Consul, ids: &[&str]) {
    until(async || {
        let entries = consul.get("health/service/web?passing").await;
        entries.as_array()?.iter().map(|entry| &entry["Service"]["ID"]).eq(ids).then_some(())
    })
    .await;
}

#[test]
fn a_node_outlasts_a_restart_of_its_agent_and_the_loss_of_its_records_but_not_its_host() {
    run(LIMIT, async {
        let (cluster, members) = start(Plan::new(Program::Jangada, 1)).await;
        let (mut process, agent) = start_agent(&cluster, &members, "--data-dir=a").await;
        assert_eq!(agent.get("agent/self").await["Config"]["NodeName"], "n1");
        agent.register("a", json!({"TTL": "1h", "Status": "passing"})).await;
        members[0].put("catalog/deregister", json!({"Node": "n1"})).await;
        until_passing(&agent, &["a"]).await;
        let session = agent.session(json!({})).await;
        assert_eq!(agent.put(&format!("kv/lock?acquire={session}"), "").await, true);
        spawn(&cluster, &members, "--data-dir=b").0.logged("Another agent has the node n1").await;

        let entries = async || cluster.client(0).status().await.expect("it answers").raft_index;
        let before = entries().await;
        process.kill().await;
        let (mut process, agent) = start_agent(&cluster, &members, "--data-dir=a").await;
        agent.put("agent/check/pass/service:a", "").await;
        for over in [Over::Udp, Over::Tcp] {
            assert_eq!(dig(&agent, "web.service.consul", Rtype::A, over).await.1, ["127.0.0.1"]);
        }
        assert_eq!(entries().await, before, "a restart writes nothing");

        process.kill().await;
        until_passing(&members[0], &[]).await;
        assert_eq!(members[0].get("kv/lock").await[0]["Session"], Value::Null);
        let (_process, agent) = start_agent(&cluster, &members, "--data-dir=a").await;
        assert_eq!(agent.get("health/checks/web").await[0]["Status"], "critical");
    });
}

#[test]
fn thousands_of_sessions_end_with_a_short_failure_of_their_check() {
    run(LIMIT, async {
        let (cluster, members) = start(Plan::new(Program::Jangada, 1)).await;
        let (_process, agent) = start_agent(&cluster, &members, "--data-dir=a").await;
        agent.register("a", json!({"TTL": "1h", "Status": "passing"})).await;
        let bound = || agent.session(json!({"Checks": ["serfHealth", "service:a"]}));
        for _ in 0..100 {
            join_all((0..20).map(|_| bound())).await;
        }
        let sessions = async || agent.get("session/list").await.as_array().map(Vec::len);
        assert_eq!(sessions().await, Some(2000));
        agent.put("agent/check/fail/service:a", "").await;
        agent.put("agent/check/pass/service:a", "").await;
        until(async || sessions().await.filter(|count| *count == 0)).await;
        bound().await;
    });
}

#[test]
fn a_blocking_query_follows_its_agent_away_from_a_paused_member() {
    run(LIMIT, async {
        let (mut cluster, members) = start(Plan::new(Program::Jangada, 3)).await;
        let (process, agent) = start_agent(&cluster, &members, "--data-dir=a").await;
        let path = format!("kv/a?raw&stale&index={}", agent.index("kv/a").await);
        let used = (0..3).max_by_key(|at| process.log().rfind(&members[*at].url)).expect("three");
        cluster.process(used).signal(Signal::STOP);
        let put = until(async || (agent.ask("PUT", "kv/a", 7).await.status == 200).then_some(()));
        assert_eq!(join(agent.get(&path), put).await.0, 7);

        // Without a quorum, the holder of a lock learns that, and stale reads go on.
        let path = "kv/a?index=1000000";
        let used = (0..3).find(|other| *other != used).expect("three");
        cluster.process(used).signal(Signal::STOP);
        let is_cut_off =
            async || agent.ask("GET", path, "").await.body == "No cluster leader can be reached";
        until(async || is_cut_off().await.then_some(())).await;
        until(async || (agent.ask("GET", "kv/a?stale", "").await.status == 200).then_some(()))
            .await;
    });
}

#[test]
fn an_agent_follows_a_restore_of_its_cluster_but_no_stranger_at_the_same_address() {
    run(LIMIT, async {
        let (mut cluster, members) = start(Plan::new(Program::Jangada, 1)).await;
        let listen = format!("--listen-consul-urls={}", members[0].url);
        let (mut process, agent) = start_agent(&cluster, &members, "--data-dir=a").await;
        agent.put("kv/database", 1).await;
        cluster.output("snapshot save backup.db").unwrap();

        // The stranger has the same flags, and so even the same cluster ID.
        cluster.wipe(0).await;
        cluster.start_with(0, &[&listen]);
        process.logged("an unrelated cluster").await;
        assert_ne!(agent.ask("PUT", "kv/password", 2).await.status, 200);
        assert_eq!(members[0].ask("GET", "kv/password", "").await.status, 404);

        cluster.wipe(0).await;
        let flags = cluster.restore_flags(0).join(" ");
        cluster.output(&format!("snapshot restore backup.db {flags}")).unwrap();
        cluster.start_with(0, &[&listen]);
        until(async || (agent.ask("GET", "kv/database", "").await.status == 200).then_some(()))
            .await;
    });
}

/// Patroni always sets `EnableTagOverride`, and registers again with its new role as a tag.
#[test]
fn overridden_tags_stay_until_the_service_registers_others() {
    run(LIMIT, async {
        let (cluster, members) = start(Plan::new(Program::Jangada, 1)).await;
        let (_process, agent) = start_agent(&cluster, &members, "--data-dir=a").await;
        let service = |name_field: &str, tag, port| json!({name_field: "pg", "Port": port, "Tags": [tag], "EnableTagOverride": true});
        let register = async |tag, port| {
            agent.put("agent/service/register", service("Name", tag, port)).await;
            until(async || {
                let mut found = agent.get("catalog/service/pg").await[0].take();
                (found["ServicePort"] == port).then(|| found["ServiceTags"][0].take())
            })
            .await
        };
        register("replica", 1).await;
        let canary = service("Service", "canary", 1);
        let entry = json!({"Node": "n1", "SkipNodeUpdate": true, "Service": canary});
        agent.put("catalog/register", entry).await;
        assert_eq!(register("replica", 2).await, "canary");
        assert_eq!(register("primary", 3).await, "primary");
    });
}

#[test]
fn scripts_run_only_from_files_and_only_if_they_are_turned_on() {
    run(LIMIT, async {
        let (cluster, member) = start_one().await;
        let (members, file) = ([member], cluster.home().join("web.hcl"));
        let check = "check {\n args = [\"sh\", \"-c\", \"echo fine\"]\n interval = \"1s\"\n}\n";
        let write = |id| {
            std::fs::write(&file, format!("service {{\nname = \"web\"\nid = \"{id}\"\n{check}}}"))
        };
        write("a").expect("it is written");
        let flags = "--data-dir=a --config-dir=.";
        let (mut process, agent) = start_agent(&cluster, &members, flags).await;
        assert!(process.log().contains("web.hcl"), "{}", process.log());
        assert_eq!(agent.get("agent/services").await, json!({}));
        process.kill().await;

        let flags = format!("{flags} --enable-local-script-checks");
        let (process, agent) = start_agent(&cluster, &members, &flags).await;
        agent.wait_for_check("a", "passing", "fine").await;
        let script = json!({"Name": "x", "Args": ["true"], "Interval": "1s"});
        agent.refuses("PUT", "agent/check/register", script, 501, "files").await;
        write("b").expect("it is written");
        process.signal(Signal::HUP);
        until_passing(&agent, &["b"]).await;
    });
}

#[test]
fn an_agent_needs_the_right_to_its_node_and_lends_it_to_nobody() {
    run(LIMIT, async {
        let (cluster, members) = start(Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 4)).await;
        add_user(&cluster, "ada", &[("READWRITE", "service/web")]).await;
        add_user(&cluster, "host", &[("READWRITE", "node"), ("READWRITE", "service")]).await;
        for (key, user, secret) in
            [(TOKEN_KEY, "ada", "secret"), (AGENT_TOKEN_KEY, "host", "agent")]
        {
            cluster.client(0).put_key(key, user).await.expect("a write");
            std::fs::write(cluster.home().join(user), secret).expect("it is written");
        }
        users::enable(&mut users::users(&cluster, 0)).await;
        spawn(&cluster, &members, "--data-dir=b --token-file=ada")
            .0
            .logged("/consul/node/n1")
            .await;

        let (_process, anonymous) =
            start_agent(&cluster, &members, "--data-dir=a --token-file=host").await;
        let ada = Consul { token: "secret", ..anonymous.clone() };
        ada.register("a", json!({"TTL": "1h"})).await;
        ada.put("agent/check/pass/service:a", "").await;
        for (client, path, body) in [
            (&anonymous, "service/register", r#"{"Name": "web"}"#),
            (&anonymous, "check/fail/service:a", ""),
            (&anonymous, "service/deregister/a", ""),
            (&ada, "service/register", r#"{"Name": "db", "ID": "a"}"#),
            (&ada, "maintenance?enable=true", ""),
        ] {
            client.refuses("PUT", &format!("agent/{path}"), body, 403, "denied").await;
        }
        assert_eq!(anonymous.get("agent/services").await, json!({}));
        assert_eq!(ada.get("agent/services").await["a"]["Service"], "web");
        until_passing(&ada, &["a"]).await;
    });
}

#[test]
fn an_agent_starts_from_the_folder_of_a_client_and_leaves_when_it_is_stopped() {
    run(LIMIT, async {
        let (cluster, member) = start_one().await;
        let settings = json!({
            "node_name": "app1", "node_meta": {"rack": "7"}, "data_dir": "a",
            "leave_on_terminate": true, "encrypt": "gossip", "service": {"name": "web"},
        });
        let write = |settings: &Value| {
            std::fs::write(cluster.home().join("client.json"), settings.to_string())
        };
        write(&settings).expect("it is written");
        let (mut process, _) = spawn_at(&cluster, &member.url, "--config-file=client.json");
        until_passing(&member, &["web"]).await;
        let node = member.get("catalog/node/app1").await["Node"].take();
        assert_eq!(node["Meta"]["rack"], "7");
        assert!(process.log().contains("encrypt"), "{}", process.log());

        process.signal(Signal::TERM);
        assert!(process.ended().await.success(), "{}", process.log());
        assert_eq!(member.get("catalog/node/app1").await, Value::Null);

        write(&json!({"verify_outgoing": true})).expect("it is written");
        let (mut process, _) =
            spawn_at(&cluster, &member.url, "--config-file=client.json --data-dir=a");
        assert!(!process.ended().await.success() && process.log().contains("verify_outgoing"));
    });
}
