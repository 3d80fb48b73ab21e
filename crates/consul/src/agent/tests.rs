//! Tests an agent's decisions in paused time. The world `health` tests them under random faults.

use std::sync::Arc;
use std::time::Duration;

use jangada_kv::auth::{AuthCommand, AuthInfo, Permission, PermissionKind, TokenKey};
use jangada_kv::{AlarmAction, AlarmKind, Command, DeleteRangeRequest, PutRequest};
use jangada_listen::{Limiter, Limits};
use jangada_ops::RequestError;
use jangada_store::Store;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::fake_io::{Clock, FakeIo, NODE, Peer, request};
use super::{Agent, AgentError};
use crate::storage::Identity;

/// The users, each with the prefix below `/consul/` that it may write. A name is also a token.
const USERS: [(&str, &str); 4] =
    [("root", ""), ("host", "node"), ("web", "service/web"), ("db", "service/db")];

/// The TTL of the instances' checks.
const TTL_SECONDS: u64 = 1800;

/// An agent that runs, with its network and its disk.
struct TestAgent {
    io: Arc<FakeIo>,
    agent: Arc<Agent<Clock>>,
    running: JoinHandle<Result<(), AgentError>>,
}

impl TestAgent {
    async fn start(io: Arc<FakeIo>) -> TestAgent {
        let agent = io.open_agent();
        let running = tokio::spawn(Arc::clone(&agent).run());
        pass_seconds(1).await;
        TestAgent { io, agent, running }
    }

    /// Starts in a cluster with the [`USERS`], and registers an instance `a` of `web` that passes.
    async fn with_users() -> TestAgent {
        let io = FakeIo::new();
        io.surroundings().token = Some("host");
        for (name, prefix) in USERS {
            add_user(&io, name, prefix);
        }
        apply(&io, Command::Auth(AuthCommand::Enable { key: TokenKey([1; 32]) }));

        let host = TestAgent::start(io).await;
        assert_eq!(host.register("web", "web", "a").await, 200);
        host
    }

    async fn restart(self) -> TestAgent {
        self.running.abort();
        TestAgent::start(self.io).await
    }

    async fn ask(&self, token: &str, line: &str, body: &str) -> (u16, String) {
        let (request, limiter) =
            (request(token, line, body.to_owned()), Limiter::new(&Limits::least()));
        let response = Arc::clone(&self.agent).call(request, &limiter).await;
        (response.status().as_u16(), String::from_utf8_lossy(response.body()).into_owned())
    }

    async fn status(&self, token: &str, line: &str) -> u16 {
        self.ask(token, line, "").await.0
    }

    async fn register(&self, token: &str, name: &str, id: &str) -> u16 {
        let check = json!({"TTL": format!("{TTL_SECONDS}s"), "Status": "passing", "DeregisterCriticalServiceAfter": "1m"});
        let service = json!({"Name": name, "ID": id, "Check": check});
        self.ask(token, "PUT agent/service/register", &service.to_string()).await.0
    }

    async fn gauge(&self, name: &str) -> u64 {
        let (metrics, prefix) =
            (self.ask("", "GET agent/metrics", "").await.1, "jangada_consul_agent_");
        let value = metrics.lines().find_map(|line| line.strip_prefix(prefix)?.strip_prefix(name));
        value.expect("it is listed").trim().parse().expect("it is a number")
    }

    /// Returns the status of the instance `a` in the catalog, or null.
    async fn published(&self) -> Value {
        self.catalog("health/checks/web").await[0]["Status"].clone()
    }

    async fn catalog(&self, path: &str) -> Value {
        let response = self.io.ask_member(request("root", &format!("GET {path}?stale"), "")).await;
        serde_json::from_slice(response.body()).expect("it is JSON")
    }

    fn set_quorum(&self, has_quorum: bool) {
        let error = (!has_quorum).then_some(RequestError::NoLeader);
        self.io.member.api.script(|script| {
            (script.proposals, script.barriers, script.lessor) = (error, error, error);
        });
    }

    fn revoke(&self, token: &str) {
        let Identity::Token(key) = Identity::of_secret(token.as_bytes()) else { unreachable!() };
        apply(&self.io, Command::DeleteRange(DeleteRangeRequest { key, ..Default::default() }));
    }

    /// Lets the cluster have a second member at 10.0.0.2, of which the next renewal tells.
    async fn add_member(&self) {
        self.io.member.merge_urls([(1, vec!["http://10.0.0.2:8500".to_owned()])].into());
        self.io.surroundings().peers.insert(2, Peer::Member);
        pass_seconds(3).await;
    }
}

async fn pass_seconds(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

/// Applies a command as root.
fn apply(io: &FakeIo, command: Command) {
    let revision = io.member.api.store().read().auth().revision();
    let root = AuthInfo { user: "root".to_owned(), revision };
    let reply = io.member.api.apply(&Command::Authenticated(root, Box::new(command)));
    reply.result.expect("root may do it");
}

fn add_user(io: &FakeIo, name: &str, prefix: &str) {
    let (key, range_end) =
        (format!("/consul/{prefix}").into(), format!("/consul/{prefix}~").into());
    let permission = Permission { kind: PermissionKind::ReadWrite, key, range_end };
    for command in [
        AuthCommand::UserAdd { name: name.into(), password: Default::default(), no_password: true },
        AuthCommand::RoleAdd { role: name.into() },
        AuthCommand::RoleGrantPermission { role: name.into(), permission },
        AuthCommand::UserGrantRole { name: name.into(), role: name.into() },
    ] {
        apply(io, Command::Auth(command));
    }
    add_token(io, name, name);
}

fn add_token(io: &FakeIo, token: &str, user: &str) {
    let Identity::Token(key) = Identity::of_secret(token.as_bytes()) else { unreachable!() };
    apply(
        io,
        Command::Put(PutRequest { key, value: user.to_owned().into(), ..Default::default() }),
    );
}

#[tokio::test(start_paused = true)]
async fn an_agent_tries_every_address_of_a_name_and_keeps_the_members_that_it_learns() {
    let host = TestAgent::start(FakeIo::new()).await;
    assert_eq!(host.io.surroundings().sent[0].0, 0, "the dead address is the first");
    assert_eq!(host.gauge("alive").await, 1);

    host.add_member().await;
    host.io.surroundings().peers.remove(&1);
    let host = host.restart().await;
    assert_eq!(host.gauge("alive").await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_learnt_address_that_has_passed_to_another_cluster_gets_no_token() {
    let host = TestAgent::with_users().await;
    host.add_member().await;
    host.io.surroundings().peers = [(2, Peer::Stranger)].into();
    host.io.surroundings().sent.clear();

    pass_seconds(60).await;
    assert_eq!(host.status("web", "GET kv/a?stale").await, 500);
    assert_eq!(host.gauge("alive").await, 0);
    let sent = &host.io.surroundings().sent;
    assert!(sent.contains(&(2, false)) && !sent.contains(&(2, true)), "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn a_configured_endpoint_with_a_new_cluster_id_drops_the_learnt_members() {
    let host = TestAgent::start(FakeIo::new()).await;
    host.add_member().await;
    assert_eq!(host.gauge("member_addresses").await, 3);

    host.io.surroundings().peers = [(1, Peer::Stranger)].into();
    pass_seconds(5).await;
    assert_eq!(host.gauge("member_addresses").await, 3, "this may be an election");
    pass_seconds(15).await;
    assert_eq!(host.gauge("member_addresses").await, 2);
}

#[tokio::test(start_paused = true)]
async fn an_agent_stays_with_a_cluster_that_has_only_lost_its_quorum() {
    let host = TestAgent::start(FakeIo::new()).await;
    host.add_member().await;
    host.io.surroundings().peers.insert(1, Peer::Stranger);
    host.set_quorum(false);
    host.io.member.api.script(|script| script.leader = None);

    pass_seconds(60).await;
    assert_eq!(host.gauge("member_addresses").await, 3);
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_denies_by_default_moves_to_no_cluster_without_authentication() {
    let host = TestAgent::with_users().await;
    host.io.surroundings().file = r#"acl { default_policy = "deny" }"#.to_owned();
    assert_eq!(host.status("host", "PUT agent/reload").await, 200);
    host.io.surroundings().peers = [(1, Peer::Stranger)].into();

    pass_seconds(60).await;
    assert_eq!(host.status("", "GET kv/a?stale").await, 500);
    assert_eq!(host.status("", "PUT agent/service/deregister/a").await, 500);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_for_a_limit_is_no_death_but_cuts_lock_holders_off_on_time() {
    let host = TestAgent::start(FakeIo::new()).await;
    host.io.surroundings().peers.insert(1, Peer::Limited);
    host.io.surroundings().sent.clear();

    pass_seconds(7).await;
    assert_eq!(host.status("", "GET kv/lock").await, 429);
    assert!(host.io.surroundings().sent.iter().all(|(address, _)| *address == 1));
    pass_seconds(4).await;
    assert_eq!(
        host.ask("", "GET kv/lock", "").await,
        (500, "No cluster leader can be reached".into())
    );
}

#[tokio::test(start_paused = true)]
async fn a_node_outlasts_its_token_for_less_than_an_hour() {
    let host = TestAgent::with_users().await;
    let pass_minutes = async |minutes: u64| {
        host.io.member.api.script(|script| script.time_ms += minutes * 60_000);
        pass_seconds(3).await;
        (host.gauge("alive").await, host.gauge("token_refused").await)
    };
    host.revoke("host");
    assert_eq!([pass_minutes(0).await, pass_minutes(50).await], [(1, 1); 2]);

    // A new token is read without a signal, and its loss begins a new hour.
    add_token(&host.io, "next", "host");
    host.io.surroundings().token = Some("next");
    assert_eq!(pass_minutes(0).await, (1, 0));
    host.revoke("next");
    assert_eq!([pass_minutes(0).await, pass_minutes(58).await], [(1, 1); 2]);
    assert_eq!(pass_minutes(2).await, (0, 1));
}

#[tokio::test(start_paused = true)]
async fn an_operator_ends_a_node_without_a_token_at_once() {
    let host = TestAgent::with_users().await;
    host.revoke("host");
    pass_seconds(3).await;
    for (token, status) in [("web", 403), ("root", 200)] {
        let force = request(token, &format!("PUT agent/force-leave/{NODE}"), "");
        assert_eq!(host.io.ask_member(force).await.status(), status);
    }
    pass_seconds(10).await;
    assert_eq!((host.gauge("alive").await, host.published().await), (0, Value::Null));
}

#[tokio::test(start_paused = true)]
async fn statuses_stay_true_after_all_tokens_of_a_host_have_ended() {
    let host = TestAgent::with_users().await;
    host.revoke("host");
    host.revoke("web");
    pass_seconds(TTL_SECONDS + 5).await;
    assert_eq!(host.published().await, "critical");
}

#[tokio::test(start_paused = true)]
async fn without_a_quorum_remembered_rights_serve_only_reads_and_heartbeats() {
    let host = TestAgent::with_users().await;
    assert_eq!(host.status("db", "PUT agent/check/fail/service:a").await, 403);
    pass_seconds(300).await;
    host.set_quorum(false);
    pass_seconds(900).await;

    assert_eq!(host.status("web", "GET agent/health/service/name/web").await, 200);
    assert_eq!(host.status("web", "PUT agent/check/fail/service:a").await, 200);
    assert_eq!(host.status("web", "GET agent/health/service/name/web").await, 503);
    for (token, line) in [
        ("web", "PUT agent/service/deregister/a"),
        ("web", "PUT agent/service/maintenance/a?enable=true"),
        ("db", "PUT agent/check/pass/service:a"),
        ("root", "GET agent/services"),
    ] {
        assert_eq!(host.status(token, line).await, 500, "{token}: {line}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_that_no_header_can_hold_is_unknown() {
    let host = TestAgent::with_users().await;
    let unknown = host.ask("", "GET agent/services?token=nobody", "").await;
    assert_eq!(unknown.0, 403);
    assert_eq!(host.ask("", "GET agent/services?token=web%0A", "").await, unknown);
}

#[tokio::test(start_paused = true)]
async fn a_revoked_token_changes_nothing_at_once_and_loses_all_rights_within_a_minute() {
    let host = TestAgent::with_users().await;
    assert_eq!(host.status("web", "GET agent/services").await, 200);
    host.revoke("web");
    assert_eq!(host.status("web", "PUT agent/service/deregister/a").await, 403);

    pass_seconds(59).await;
    assert_eq!(host.status("web", "GET agent/services").await, 403);
    assert_eq!(host.status("web", "PUT agent/check/pass/service:a").await, 403);
}

#[tokio::test(start_paused = true)]
async fn taking_an_id_needs_the_right_to_both_services() {
    let host = TestAgent::with_users().await;
    assert_eq!(host.register("db", "db", "a").await, 403);
    assert_eq!(host.register("web", "db", "a").await, 403);
    assert_eq!(host.register("root", "db", "a").await, 200);
}

#[tokio::test(start_paused = true)]
async fn without_authentication_a_change_needs_no_member() {
    let host = TestAgent::start(FakeIo::new()).await;
    host.set_quorum(false);
    assert_eq!(host.register("", "web", "a").await, 200);

    host.set_quorum(true);
    pass_seconds(5).await;
    assert_eq!(host.published().await, "passing");
}

#[tokio::test(start_paused = true)]
async fn a_full_store_takes_statuses_and_returns_but_no_new_instance() {
    let host = TestAgent::with_users().await;
    let (action, kind) = (AlarmAction::Activate, AlarmKind::NoSpace);
    apply(&host.io, Command::Alarm { action, member: 1, kind });
    assert_eq!(host.register("db", "db", "b").await, 200);

    host.status("web", "PUT agent/check/fail/service:a").await;
    assert_eq!(host.published().await, "critical");
    pass_seconds(70).await;
    assert_eq!(host.published().await, Value::Null);
    host.status("web", "PUT agent/check/pass/service:a").await;
    pass_seconds(3).await;
    assert_eq!(host.published().await, "passing");
    assert_eq!(host.catalog("catalog/service/db").await, json!([]));
}

#[tokio::test(start_paused = true)]
async fn of_the_instances_that_a_probe_removes_only_those_from_a_file_can_return() {
    let io = FakeIo::new();
    io.surroundings().file = r#"service { name = "file" check {
        tcp = "localhost:1" interval = "1s" deregister_critical_service_after = "1m" } }"#
        .to_owned();
    let host = TestAgent::start(io).await;
    let check =
        json!({"TCP": "localhost:1", "Interval": "1s", "DeregisterCriticalServiceAfter": "1m"});
    let service = json!({"Name": "called", "Check": check}).to_string();
    assert_eq!(host.ask("", "PUT agent/service/register", &service).await.0, 200);

    pass_seconds(70).await;
    let state = host.agent.state();
    let kept = state.registry.entries().values().filter_map(|entry| entry.unit.instance.as_ref());
    assert_eq!(Vec::from_iter(kept.map(|instance| &*instance.id)), ["file"]);
}

#[tokio::test(start_paused = true)]
async fn a_service_that_the_agent_cannot_serve_is_left_out_and_the_others_go_on() {
    let io = FakeIo::new();
    io.surroundings().file = r#"
        service { name = "proxy" kind = "connect-proxy" }
        service { name = "script" check { args = ["true"] interval = "1s" } }
        service { name = "web" ports = [{ name = "a", port = 1 }, { name = "b", port = 2, default = true }] }
    "#
    .to_owned();
    let host = TestAgent::start(io).await;

    assert_eq!(host.gauge("definitions_left_out").await, 2);
    assert!(host.ask("", "PUT agent/reload", "").await.1.contains("left out"));
    assert_eq!(host.catalog("catalog/services").await["script"], Value::Null);
    let web = host.catalog("catalog/service/web").await[0].take();
    assert_eq!((&web["ServicePort"], &web["ServicePorts"][0]["Name"]), (&json!(2), &json!("a")));
}

#[tokio::test(start_paused = true)]
async fn a_host_leaves_with_the_right_to_its_node_and_its_locks_keep_their_delay() {
    let host = TestAgent::with_users().await;
    let (_, created) = host.ask("root", "PUT session/create", "").await;
    let acquire = |created: &str| {
        let created: Value = serde_json::from_str(created).expect("it is JSON");
        format!("PUT kv/lock?acquire={}", created["ID"].as_str().expect("it has an ID"))
    };
    assert_eq!(host.ask("root", &acquire(&created), "").await.1, "true");

    assert_eq!(host.status("web", "PUT agent/leave").await, 403);
    assert_eq!(host.status("host", "PUT agent/leave").await, 200);
    assert_eq!(host.catalog("catalog/nodes").await, json!([]));
    assert_eq!(host.catalog("kv/lock").await[0]["Session"], Value::Null);

    let created = host.io.ask_member(request("root", "PUT session/create", "")).await;
    let again = request("root", &acquire(&String::from_utf8_lossy(created.body())), "");
    assert_eq!(host.io.ask_member(again).await.body(), "false");
    assert_eq!(host.running.await.expect("it does not panic"), Ok(()));
}
