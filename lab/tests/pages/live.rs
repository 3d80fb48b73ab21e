//! The page of a member, over real processes.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use jangada_etcd::proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::browser::{Browser, key};
use crate::support::client::Client;
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::http::{Answered, Http};
use crate::support::ports::free_port;
use crate::support::third_party::{etcdctls, skip};
use crate::support::{run, until, users};

const LIMIT: Duration = Duration::from_secs(600);

const VIEWS: [&str; 9] =
    ["cluster", "keys", "usage", "watch", "leases", "locks", "services", "clients", "users"];

const PAGE_HEADER: (&str, &str) = ("jangada-page", "1");

const MARKUP: &str = "<img src=x onerror=\"window.ran=1\"><script>window.ran=1</script>";

pub(super) fn base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

#[derive(Clone)]
pub(super) struct Api {
    pub(super) url: String,
    token: Option<String>,
}

impl Api {
    pub(super) fn of(cluster: &Cluster, member: usize) -> Api {
        Api { url: cluster.members[member].client_url.clone(), token: None }
    }

    pub(super) async fn log_in(&self, name: &str) -> Api {
        let response = self.call("auth/authenticate", json!({"name": name, "password": "x"})).await;
        Api { url: self.url.clone(), token: response["token"].as_str().map(Into::into) }
    }

    async fn ask(&self, method: &str, path: &str, body: String) -> Answered {
        let token = self.token.iter().map(|token| ("authorization", token.as_str()));
        let headers: Vec<_> = token.chain([PAGE_HEADER]).collect();
        Http::connect(&self.url).await.ask(method, path, &headers, body).await
    }

    async fn get(&self, path: &str) -> Answered {
        self.ask("GET", path, String::new()).await
    }

    pub(super) async fn call(&self, method: &str, request: Value) -> Value {
        let response = self.ask("POST", &format!("/v3/{method}"), request.to_string()).await;
        assert_eq!(response.status, 200, "{method}: {response:?}");
        response.json()
    }

    pub(super) async fn put(&self, key: &str, value: &str, lease: i64) {
        self.call("kv/put", json!({"key": base64(key), "value": base64(value), "lease": lease}))
            .await;
    }

    pub(super) async fn grant(&self, lease: i64) {
        self.call("lease/grant", json!({"ID": lease, "TTL": 900})).await;
    }

    /// Joins a lock's queue or, with a value, an election's.
    async fn queue(&self, name: &str, lease: i64, value: &str) {
        let path = if value.is_empty() { "/v3/lock/lock" } else { "/v3/election/campaign" };
        let request = json!({"name": base64(name), "lease": lease, "value": base64(value)});
        let api = self.clone();
        tokio::spawn(async move {
            let mut http = Http::connect(&api.url).await;
            let _ = http.begin("POST", path, &[], request.to_string()).await;
        });
        let key = json!({"key": base64(&format!("{name}/{lease:x}"))});
        until(async || self.call("kv/range", key.clone()).await.get("kvs").map(drop)).await;
    }
}

fn card(cluster: &Cluster, member: usize) -> String {
    format!(".member[data-name={}]", cluster.members[member].name)
}

async fn wait_for_role(browser: &Browser, cluster: &Cluster, member: usize, role: &str) {
    browser.wait_for_text(&format!("{} .badge", card(cluster, member)), role).await;
}

pub(super) async fn visit(browser: &Browser, fragment: &str, text: &str) {
    browser.run(&format!("location.hash = {}", json!(fragment))).await;
    browser.wait_for_text("main", text).await;
}

async fn fill(client: &mut Client, keys: usize) {
    let put = |number: usize| {
        let (key, value) = (format!("load/{number:06}").into(), "v".repeat(256).into());
        let request =
            request_op::Request::RequestPut(PutRequest { key, value, ..Default::default() });
        RequestOp { request: Some(request) }
    };
    for first in (0..keys).step_by(100) {
        let success = (first..keys.min(first + 100)).map(put).collect();
        let txn = TxnRequest { success, ..TxnRequest::default() };
        until(async || client.txn(txn.clone()).await.ok()).await;
    }
}

fn keep_busy(client: &Client, clients: usize, interval: Duration) -> tokio::task::JoinSet<()> {
    let work = |_| {
        let mut client = client.clone();
        async move {
            let mut ticks = tokio::time::interval(interval);
            ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
            loop {
                ticks.tick().await;
                let key = format!("load/{:06}", fastrand::usize(..1000));
                let _ = client.put_key(&key, &"w".repeat(256)).await;
                if fastrand::bool() {
                    let _ = client.get_key(&key).await;
                }
            }
        }
    };
    (0..clients).map(work).collect()
}

#[test]
fn the_page_of_a_follower_shows_the_cluster_while_its_members_die() {
    run(LIMIT, async {
        let Some(browser) = Browser::start().await else { return };
        let mut cluster = Cluster::three().await;
        let leader = cluster.leader().await;
        let (own, other) = ((leader + 1) % 3, (leader + 2) % 3);
        let url = cluster.members[own].client_url.clone();
        let load = keep_busy(&cluster.client(own), 2, Duration::from_millis(50));
        browser.open(&url).await;
        browser.wait_for_text("h1", "all 3 members are up to date").await;
        browser.wait_for("/^[1-9]/.test(document.querySelector('.chart strong').innerText)").await;
        // The charts of a screenshot need some history.
        let scene = async |seconds| {
            if std::env::var_os("JANGADA_REWRITE").is_some() {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
            }
        };
        scene(20).await;

        // A frozen follower keeps its connections, so only the leader can tell.
        cluster.process(other).signal(Signal::STOP);
        wait_for_role(&browser, &cluster, other, "unreachable").await;
        browser.wait_for_text(&card(&cluster, other), "entries behind").await;
        browser.wait_for_text(".notices", "One more failure stops all writes").await;
        cluster.process(other).signal(Signal::CONT);
        browser.wait_for_text("h1", "all 3 members are up to date").await;

        // A busy machine may have caused an election meanwhile.
        until(async || {
            let (present, id) = (cluster.leader().await, cluster.id(leader).await);
            cluster.client(present).move_leader(id).await.ok()
        })
        .await;
        wait_for_role(&browser, &cluster, leader, "leader").await;
        cluster.kill(leader).await;
        wait_for_role(&browser, &cluster, leader, "unreachable").await;
        browser.wait_for("document.querySelector('.member[data-role=leader]')").await;
        until(async || {
            let name = &cluster.members[cluster.leader().await].name;
            browser.text("h1").await.starts_with(&format!("{name} leads")).then_some(())
        })
        .await;
        let old = &cluster.members[leader].name;
        browser.wait_for_text(".elections", &format!("takes over from {old}")).await;
        scene(15).await;
        browser.resize(1280, 900).await;
        browser.screenshot("cluster").await;
        browser.assert_accessible().await;

        browser.click("#pause").await;
        browser.wait_for_text("header", "Paused at").await;
        let headline = browser.text("h1").await;
        cluster.kill(other).await;
        let mut client = cluster.client(own);
        until(async || client.status().await.ok().filter(|status| status.leader == 0)).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(browser.text("h1").await, headline, "a paused page stays as it is");
        browser.click("#pause").await;
        browser.wait_for_text("h1", "No leader").await;
        browser.wait_for_text(".notices", "An election needs 2 of 3 voters").await;
        browser.prefer("dark").await;
        browser.resize(360, 740).await;
        browser.assert_accessible().await;
        browser.screenshot("no-leader").await;
        visit(&browser, "keys", "load/").await;
        browser.assert_clean(&url).await;

        drop(load);
        cluster.kill(own).await;
        browser.wait_for_text(".alerts", "does not answer").await;
        cluster.start_all().await;
        visit(&browser, "cluster", "all 3 members are up to date").await;
    });
}

#[test]
fn keys_watches_leases_and_locks_appear_by_themselves() {
    run(LIMIT, async {
        let Some(browser) = Browser::start().await else { return };
        let plan = Plan::new(Program::Jangada, 1).flag("backup-url", ".");
        let consul = format!("http://127.0.0.1:{}", free_port());
        let cluster = plan.flag("ui", "write").flag("listen-consul-urls", &consul).start().await;
        let api = Api::of(&cluster, 0);
        browser.open(&format!("{}/#keys", api.url)).await;
        browser.wait_for_text("main", "There are no keys yet").await;
        see_what_etcdctl_writes(&browser, &api).await;
        see_locks_and_leases(&browser, &api).await;
        fill(&mut cluster.client(0), 3000).await;
        see_tree_and_history(&browser, &api).await;
        see_objects_of_kubernetes(&browser, &api).await;
        see_what_fills_the_store(&browser, &api).await;
        see_hostile_data(&browser, &api).await;
        see_services(&browser, &consul).await;
        visit(&browser, "cluster", "backup of ").await;
        browser.resize(360, 740).await;
        for view in VIEWS {
            browser.click(&format!("header nav a[href='#{view}']")).await;
            browser.wait_for(&format!("document.querySelector('main[data-id={view}]')")).await;
            browser.wait_for("!document.body.innerText.includes('Loading')").await;
            browser.assert_accessible().await;
        }
        browser.resize(1280, 800).await;
        change_a_key(&browser, &cluster).await;
        see_an_alarm_and_the_samples(&browser, &api).await;
        browser.assert_clean(&api.url).await;
    });
}

async fn see_what_etcdctl_writes(browser: &Browser, api: &Api) {
    let Some(etcdctl) = etcdctls().pop() else { return skip("etcdctl") };
    let mut command = Command::new(etcdctl.path);
    command.env("ETCDCTL_API", "3").args(["--endpoints", &api.url, "--command-timeout=60s"]);
    let output = command.args(["put", "greeting", "hello"]).output().expect("etcdctl starts");
    assert!(output.status.success(), "{output:?}");
    browser.wait_for_text(".tree", "greeting").await;
    browser.click(".tree a").await;
    browser.wait_for_text(".value", "hello").await;
}

async fn see_locks_and_leases(browser: &Browser, api: &Api) {
    visit(browser, "locks", "No lock or election").await;
    // The holder has the highest ID, so key order differs from queue order.
    let leases = [0x694d_8c0c_f1e4_a2b3, 0x32f1_77a0_9be2_0c41, 0x1b07_5d3e_44c8_91fa];
    for (lease, worker) in leases.into_iter().zip(["ada", "bob", "eve"]) {
        api.grant(lease).await;
        api.put(&format!("workers/{worker}"), "ready", lease).await;
        api.queue("reports", lease, "").await;
    }
    api.queue("scheduler", leases[1], "bob.example:8080").await;
    api.queue("scheduler", leases[2], "eve.example:8080").await;
    browser.wait_for_text(".locks", "eve.example").await;
    let first = browser.text(".lock li:first-child").await;
    assert!(first.contains("workers/ada") && first.contains("bob.example"), "{first}");
    assert!(!first.contains("eve") && first.contains("fencing token"), "{first}");
    let waiters = browser.text(".lock li:not(:first-child)").await;
    assert!(waiters.contains("place 1 in the queue") && !waiters.contains("token"), "{waiters}");
    browser.resize(1280, 380).await;
    browser.screenshot("locks").await;
    browser.resize(1280, 800).await;

    visit(browser, "leases?find=workers/ada", "694d8c0cf1e4a2b3").await;
    assert!(!browser.text("main").await.contains("workers/bob"));
    browser.run("window.confirm = () => true").await;
    browser.click("tbody button").await;
    browser.wait_for_text("main", "No lease was found").await;
    visit(browser, "locks?find=rep", "reports").await;
    browser.wait_for_text(".lock li:first-child", "workers/bob").await;
}

async fn see_tree_and_history(browser: &Browser, api: &Api) {
    let settings = |replicas: u32, image: &str| {
        let limits = json!({"memory": "512Mi", "requests_per_second": 1200});
        let settings = json!({"build": 9_007_199_254_740_993_u64, "image": image,
            "limits": limits, "regions": ["eu", "no"], "replicas": replicas});
        settings.to_string()
    };
    for (replicas, image) in [(2, "shop:1.4"), (3, "shop:1.4"), (5, "shop:1.5")] {
        api.put("config/shop", &settings(replicas, image), 0).await;
    }
    api.put("config/search", "shards: 4\n", 0).await;
    visit(browser, "keys", "config/").await;
    browser.wait_for_text("[data-id='load/']", "3,000").await;
    browser.run("document.querySelector('[data-id=\"config/\"] button').focus()").await;
    browser.press(key::ENTER).await;
    browser.wait_for_text(".tree", "shop").await;
    for key in [key::TAB, key::TAB, key::ENTER] {
        browser.press(key).await;
    }
    browser.wait_for_text(".value", "\"build\": 9007199254740993").await;
    assert_eq!(browser.text("del").await, "-   \"image\": \"shop:1.4\",\n-   \"replicas\": 3");
    assert_eq!(browser.text("ins").await, "+   \"image\": \"shop:1.5\",\n+   \"replicas\": 5");
    browser.prefer("dark").await;
    assert_eq!(browser.text(".diff .omitted").await, "2 unchanged lines");
    browser.resize(1280, 1000).await;
    browser.screenshot("keys").await;
    browser.click(".choice button:nth-child(2)").await;
    browser.wait_for_text(".value", "regions:\n  - eu\n  - \"no\"\nreplicas: 5").await;
    browser.click(".versions li:last-child a").await;
    browser.wait_for_text(".value", "replicas: 2").await;

    browser.fill("input[type=search]", "002999").await;
    browser.wait_for_text(".tree", "1 match among").await;
    assert_eq!(browser.text(".tree a").await, "load/002999");
}

/// A `ConfigMap` with one entry, as an API server stores it.
fn config_map(level: &str) -> Vec<u8> {
    let field = |number: u8, bytes: &[u8]| [&[number << 3 | 2, bytes.len() as u8], bytes].concat();
    let pair = |first: &str, second: &str| {
        [field(1, first.as_bytes()), field(2, second.as_bytes())].concat()
    };
    let object = [field(1, &field(1, b"logging")), field(2, &pair("level", level))].concat();
    [&b"k8s\0"[..], &field(1, &pair("v1", "ConfigMap")), &field(2, &object)].concat()
}

async fn see_objects_of_kubernetes(browser: &Browser, api: &Api) {
    const KEY: &str = "/registry/configmaps/default/logging";
    visit(browser, "watch", "Watching").await;
    for level in ["info", "debug"] {
        let value = BASE64_STANDARD.encode(config_map(level));
        api.call("kv/put", json!({"key": base64(KEY), "value": value})).await;
    }
    browser.wait_for_text("main", "ConfigMap of v1").await;
    visit(browser, &format!("keys?key={KEY}"), "kind: ConfigMap").await;
    browser.wait_for_text(".value", "metadata:\n  name: logging\ndata:\n  level: debug").await;
    assert_eq!(browser.text("del").await, "-   level: info");
    assert_eq!(browser.text("ins").await, "+   level: debug");

    let mut get = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
    let printed = get.args(["get", KEY, "--endpoints", &api.url]).output().expect("it runs").stdout;
    let object: Value = serde_json::from_slice(&printed[KEY.len()..]).expect("it is JSON");
    assert_eq!(object["data"], json!({"level": "debug"}));
    let stored = get.arg("--print-value-only").output().expect("it runs").stdout;
    assert_eq!(stored, [config_map("debug"), b"\n".to_vec()].concat());
}

async fn see_what_fills_the_store(browser: &Browser, api: &Api) {
    let first_row = |card: usize| format!(".usage section:nth-child({card}) tbody tr:first-child");
    for round in 0..40 {
        api.put("workers/heartbeat", &round.to_string(), 0).await;
    }
    visit(browser, "usage", "What fills the store").await;
    // 3,000 keys of 11 bytes, with values of 256.
    browser.wait_for_text(&first_row(1), "load/").await;
    browser.wait_for_text(&first_row(1), "782 KiB").await;
    browser.wait_for_text(&first_row(2), "3,000").await;
    browser.prefer("light").await;
    browser.resize(1280, 520).await;
    browser.screenshot("usage").await;
    browser.resize(1280, 800).await;
    browser.click(".usage a[href='#usage?key=workers/']").await;
    browser.wait_for_text(&first_row(2), "workers/heartbeat").await;
    browser.wait_for_text(&first_row(2), "40").await;
    browser.click(&format!("{} a", first_row(2))).await;
    browser.wait_for_text(".value", "39").await;
}

#[test]
fn the_page_names_the_clients_that_are_connected_limited_and_slow() {
    run(LIMIT, async {
        let Some(browser) = Browser::start().await else { return };
        let plan = Plan::new(Program::Jangada, 1).flag("client-rates", "ada=5");
        // A login is slow on purpose.
        let plan = plan.flag("bcrypt-cost", 11).flag("warning-unary-request-duration", "40ms");
        let (_cluster, api) = with_users(plan).await;
        let (root, ada) = (api.log_in("root").await, api.log_in("ada").await);
        let _reads = tokio::task::JoinSet::from_iter((0..4).map(|_| {
            let ada = ada.clone();
            async move {
                let mut http = Http::connect(&ada.url).await;
                let token = [("authorization", ada.token.as_deref().expect("ada has logged in"))];
                let range = json!({"key": base64("app/key")}).to_string();
                loop {
                    http.ask("POST", "/v3/kv/range", &token, range.clone()).await;
                }
            }
        }));
        browser.open(&api.url).await;
        browser.run(&format!("sessionStorage.setItem('token', {})", json!(root.token))).await;
        visit(&browser, "clients", "connected").await;
        browser.wait_for_text(".connected [data-id=ada] [data-label=Connections]", "4").await;
        browser.wait_for_text(".connected [data-id=ada]", "/s").await;
        browser.wait_for_text(".limited [data-id^=ada]", "requests a second").await;
        browser.wait_for_text(".slow", "Authenticate").await;
        browser.resize(1280, 760).await;
        browser.screenshot("clients").await;
        browser.resize(360, 740).await;
        browser.assert_accessible().await;
        browser.assert_clean(&api.url).await;
    });
}

async fn see_hostile_data(browser: &Browser, api: &Api) {
    visit(browser, "watch", "Watching").await;
    api.grant(7).await;
    api.put(MARKUP, MARKUP, 7).await;
    api.queue(MARKUP, 7, MARKUP).await;
    api.put("txt.\u{202e}exe", &format!("{}{}", "[".repeat(9000), "]".repeat(9000)), 0).await;
    browser.wait_for_text("main", "txt.\\u202eexe").await;
    browser.click("tbody a").await;
    browser.wait_for_text(".value", "[[[[").await;
    let encoded = browser.run(&format!("return encodeURIComponent({})", json!(MARKUP))).await;
    let key = format!("keys?key={}", encoded.as_str().expect("it is text"));
    let tables = [("leases", "tbody"), ("locks", ".lock li"), ("usage?key=<img", "tbody")];
    for (fragment, selector) in [(&*key, ".value")].into_iter().chain(tables) {
        // A prefix ends at the slash of the closing tag.
        let text = if fragment.starts_with("usage") { "<script>window.ran=1</" } else { MARKUP };
        visit(browser, fragment, text).await;
        browser.wait_for_text(selector, text).await;
        let harm = "return window.ran ?? document.querySelector('main img, main script')";
        assert_eq!(browser.run(harm).await, Value::Null, "{fragment}");
    }
}

async fn see_services(browser: &Browser, consul: &str) {
    let put = async |path: &str, body: Value| {
        let (mut http, path) = (Http::connect(consul).await, format!("/v1/agent/{path}"));
        assert_eq!(http.ask("PUT", &path, &[], body.to_string()).await.status, 200);
    };
    visit(browser, "services", "No service was found").await;
    let check = json!({"TTL": "1h", "Status": "passing"});
    put("service/register", json!({"Name": "web", "Port": 80, "Check": check})).await;
    browser.wait_for_text(".service", "1 passing").await;
    browser.wait_for_text(".service tbody", "127.0.0.1 port 80").await;
    put("check/update/service:web", json!({"Status": "critical", "Output": MARKUP})).await;
    browser.wait_for_text(".service", "1 critical").await;
    browser.wait_for_text(".service tbody", MARKUP).await;
    // More healthy services than the page shows, whose names come first.
    for number in 0..50 {
        put("service/register", json!({"Name": format!("api{number}")})).await;
    }
    browser.wait_for_text("main", "and 1 more services").await;
    browser.wait_for_text(".service", "1 critical").await;
}

async fn change_a_key(browser: &Browser, cluster: &Cluster) {
    let mut client = cluster.client(0);
    visit(browser, "keys?edit=new", "Save").await;
    browser.fill("input[name=key]", "café").await;
    browser.fill("textarea", "première").await;
    browser.click("button.primary").await;
    browser.wait_for_text(".value", "première").await;
    assert_eq!(client.get_key("café").await.expect("it is served").as_deref(), Some("première"));

    browser.click(".detail .actions button").await;
    browser.fill("textarea", "too late").await;
    client.put_key("café", "another's").await.expect("it is served");
    browser.click("button.primary").await;
    browser.wait_for_text(".alerts", "another client has changed the key").await;
    browser.click(".editor .actions [type=button]").await;
    browser.wait_for_text(".value", "another's").await;
    browser.click(".detail button.danger").await;
    until(async || client.get_key("café").await.ok().filter(Option::is_none)).await;
    // The page returns to the list on the response, which must precede the next visit.
    browser.wait_for_text("main", "Choose a key to see its value").await;
}

async fn see_an_alarm_and_the_samples(browser: &Browser, api: &Api) {
    let status = api.call("maintenance/status", json!({})).await;
    let alarm = json!({"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": status["leader"]});
    api.call("maintenance/alarm", alarm).await;
    visit(browser, "cluster", "an alarm stops writes").await;
    browser.wait_for_text(".notices", "(NOSPACE, m1)").await;
    browser.wait_for_text(".notices", "jangada compact").await;
    let has_sizes = |sample: &Value| Some(0) < sample["load"]["store_bytes"].as_u64();
    until(async || has_sizes(&api.get("/ui/data/history").await.json()[0]).then_some(())).await;
}

pub(super) fn fast_logins() -> Plan {
    Plan::new(Program::Jangada, 1).flag("bcrypt-cost", 4)
}

/// `ada` may read `app/`, but not `secret/`.
pub(super) async fn with_users(plan: Plan) -> (Cluster, Api) {
    let cluster = plan.start().await;
    let api = Api::of(&cluster, 0);
    api.grant(0xe0e0).await;
    for (lease, prefix) in [(0xa1a1, "app"), (0x5ec2, "secret")] {
        api.grant(lease).await;
        api.put(&format!("{prefix}/key"), &format!("{prefix} value"), lease).await;
        api.queue(&format!("{prefix}/lock"), lease, "").await;
    }
    // Its lease has keys that `ada` may not read.
    api.queue("app/lock", 0x5ec2, "").await;
    let permission =
        json!({"permType": "READ", "key": base64("app/"), "range_end": base64("app0")});
    api.call("auth/role/add", json!({"name": "reader"})).await;
    api.call("auth/role/grant", json!({"name": "reader", "perm": permission})).await;
    api.call("auth/user/add", json!({"name": "ada", "password": "x"})).await;
    api.call("auth/user/grant", json!({"user": "ada", "role": "reader"})).await;
    api.call("auth/user/add", json!({"name": "secret-agent", "password": "x"})).await;
    users::enable(&mut users::users(&cluster, 0)).await;
    (cluster, api)
}

#[test]
fn a_user_sees_only_what_its_roles_allow() {
    run(LIMIT, async {
        let Some(browser) = Browser::start().await else { return };
        let (_cluster, api) = with_users(fast_logins()).await;
        let root = api.log_in("root").await;
        let log_in = async |name: &str, password: &str| {
            browser.fill("input[name=name]", name).await;
            browser.fill("input[name=password]", &format!("{password}{}", key::ENTER)).await;
        };
        browser.open(&api.url).await;
        browser.wait_for_text("h1", "Log in").await;
        browser.assert_accessible().await;
        log_in("root", "x").await;
        visit(&browser, "users", "secret-agent").await;
        visit(&browser, "keys?key=secret/key", "secret value").await;
        visit(&browser, "watch", "Watching").await;
        browser.click("#logout").await;

        log_in("ada", "x").await;
        browser.wait_for_text("main", "Watching").await;
        root.put("secret/new", "", 0).await;
        root.put("app/new", "", 0).await;
        for (view, expected) in [
            ("watch", "app/new"),
            ("keys", "lock/"),
            ("keys?find=key", "app/key"),
            ("usage", "app/"),
            ("leases", "a1a1"),
            ("locks", "app/lock"),
            ("users", "keys with the prefix app/"),
        ] {
            visit(&browser, view, expected).await;
            let text = browser.text("body").await;
            assert!(!text.contains("secret") && !text.contains("e0e0"), "{view}: {text}");
        }
        visit(&browser, "keys?key=app/key", "app value").await;
        assert!(!browser.text("main").await.contains("Delete"), "the page is read-only");
        browser.assert_clean(&api.url).await;
        visit(&browser, "keys?key=secret/key", "Your roles may not read this key").await;

        root.call("auth/user/changepw", json!({"name": "ada", "password": "y"})).await;
        browser.wait_for_text("main", "Your login has ended").await;
        log_in("ada", "x").await;
        browser.wait_for_text("main", "invalid user ID or password").await;
    });
}

#[test]
fn the_summaries_reveal_nothing_that_the_api_would_refuse() {
    run(LIMIT, async {
        let (_cluster, stranger) = with_users(fast_logins()).await;
        assert_eq!(stranger.get("/ui/data/cluster").await.json(), json!({"needs_login": true}));
        let forger = Api { token: Some("forged.1".into()), ..stranger.clone() };
        assert_eq!(forger.get("/ui/data/cluster").await.status, 401);
        for summary in ["history", "leases", "locks", "search", "usage", "clients", "object/0"] {
            let path = format!("/ui/data/{summary}");
            let statuses = [stranger.get(&path).await.status, forger.get(&path).await.status];
            assert_eq!(statuses, [400, 401], "{summary}");
        }

        let (root, ada) = (stranger.log_in("root").await, stranger.log_in("ada").await);
        assert_eq!(root.get("/ui/data/leases").await.json()["count"], 3);
        let leases = ada.get("/ui/data/leases").await.json();
        assert_eq!((&leases["count"], &leases["leases"][0]["id"]), (&json!(1), &json!("a1a1")));
        let probe = format!("/ui/data/leases?{}", base64("secret"));
        assert_eq!(ada.get(&probe).await.json()["count"], 0);

        let about = |summary: &str, text: &str| format!("/ui/data/{summary}?{}", base64(text));
        assert_eq!(
            root.get(&about("search", "T/KEY")).await.json()["keys"][0],
            base64("secret/key")
        );
        let nothing = json!({"keys": [], "examined": 3, "more": false});
        assert_eq!(ada.get(&about("search", "secret")).await.json(), nothing);
        assert_eq!(root.get(&about("usage", "")).await.json()["total"]["keys"], 5);
        assert_eq!(ada.get(&about("usage", "")).await.json()["total"]["keys"], 3);
        for path in [about("object/0", "secret/key"), about("clients", "")] {
            assert_eq!([root.get(&path).await.status, ada.get(&path).await.status], [200, 403]);
        }

        let locks = root.get("/ui/data/locks").await.json()["locks"].take();
        assert_eq!(locks[0]["queue"][1]["other_key"], base64("secret/key"));
        assert_eq!(locks[1]["name"], base64("secret/lock"));
        let locks = ada.get("/ui/data/locks").await.json()["locks"].take();
        assert_eq!((&locks[0]["count"], &locks[1]), (&json!(2), &Value::Null));
        assert_eq!(locks[0]["queue"][1]["other_key"], Value::Null);
    });
}

#[test]
fn the_page_is_read_only_closed_to_other_origins_and_can_be_switched_off() {
    run(LIMIT, async {
        let metrics = format!("http://127.0.0.1:{}", free_port());
        let plan = Plan::new(Program::Jangada, 1).flag("listen-metrics-urls", &metrics);
        let mut cluster = plan.flag("cors", "http://other").start().await;
        let api = Api::of(&cluster, 0);
        let page = api.get("/").await;
        let policy = page.headers["content-security-policy"].to_str().expect("it is text");
        assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");

        let put = json!({"key": base64("k")});
        let txn = json!({"success": [{"request_put": put}]});
        for (method, request) in [("kv/put", &put), ("kv/txn", &txn), ("lease/revoke", &json!({}))]
        {
            let response = api.ask("POST", &format!("/ui/v3/{method}"), request.to_string()).await;
            assert_eq!(response.status, 403, "{method}: {response:?}");
        }
        assert_eq!(cluster.client(0).get_key("k").await.expect("it is served"), None);

        let ask = async |method, path, headers: &[(&str, &str)]| {
            Http::connect(&api.url).await.ask(method, path, headers, "").await
        };
        assert_eq!(ask("GET", "/ui/data/cluster", &[]).await.status, 403);
        assert_eq!(ask("POST", "/ui/v3/kv/range", &[]).await.status, 403);
        let preflight = ask("OPTIONS", "/ui/data/cluster", &[("origin", "http://other")]).await;
        let allowed = preflight.headers["access-control-allow-headers"].to_str().expect("text");
        assert!(!allowed.contains(PAGE_HEADER.0) && !allowed.contains('*'), "{allowed}");
        let rebound = ask("GET", "/ui/data/cluster", &[PAGE_HEADER, ("host", "other")]).await;
        assert_eq!(rebound.status, 421);

        let assert_absent = async |api: &Api| {
            for path in ["/", "/ui/page.js", "/ui/data/cluster", "/ui/v3/kv/range"] {
                assert_eq!(api.get(path).await.status, 404, "{}{path}", api.url);
            }
        };
        assert_absent(&Api { url: metrics, token: None }).await;
        for flag in ["--ui=off", "--enable-grpc-gateway=false"] {
            cluster.terminate(0).await;
            cluster.start_with(0, &[flag]);
            cluster.ready(0).await;
            assert_absent(&api).await;
        }
    });
}

fn spread(mut values: Vec<f64>) -> String {
    values.sort_by(f64::total_cmp);
    let [lowest, median, highest] = [0, values.len() / 2, values.len() - 1].map(|at| values[at]);
    format!("{median:7.1} ({lowest:.1} to {highest:.1})")
}

async fn measure_failover(browser: &Browser, cluster: &mut Cluster) {
    const KILLS: usize = 9;
    let (mut elected, mut displayed) = (Vec::new(), Vec::new());
    for _ in 0..KILLS {
        let leader = cluster.leader().await;
        let own = (leader + 1) % 3;
        browser.open(&cluster.members[own].client_url).await;
        // After a few kills, the headline warns of frequent elections instead.
        for follower in [own, (own + 1) % 3] {
            browser.wait_for_text(&card(cluster, follower), "Up to date").await;
        }
        let old = cluster.id(leader).await;
        // The kill must not be in step with the page's requests.
        tokio::time::sleep(Duration::from_millis(fastrand::u64(1000..2000))).await;
        let (gone, mut client) = (card(cluster, leader), cluster.client(own));
        let began = Instant::now();
        cluster.process(leader).signal(Signal::KILL);
        let in_status = async {
            while client.status().await.is_ok_and(|status| [0, old].contains(&status.leader)) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            began.elapsed()
        };
        let on_page = async {
            let script = format!(
                "while (!document.querySelector('{gone}[data-role=unreachable]')
                     || !document.querySelector('[data-role=leader]'))
                   await new Promise(requestAnimationFrame)"
            );
            browser.run(&format!("return (async () => {{ {script} }})()")).await;
            began.elapsed()
        };
        let (in_status, on_page) = tokio::join!(in_status, on_page);
        elected.push(in_status.as_secs_f64() * 1e3);
        displayed.push(on_page.as_secs_f64() * 1e3);
        cluster.process(leader).ended().await;
        cluster.start(leader);
        cluster.ready(leader).await;
    }
    println!("\nMilliseconds after SIGKILL of the leader; median and range of {KILLS} kills");
    println!("  a follower's status names a new leader {}", spread(elected));
    println!("  its page shows both old and new leader {}", spread(displayed));
}

async fn measure_cost(browser: &Browser, cluster: &mut Cluster, period: Duration) {
    const ROUNDS: usize = 3;
    let leader = cluster.leader().await;
    let own = (leader + 1) % 3;
    let (api, mut client) = (Api::of(cluster, own), cluster.client(leader));
    fill(&mut client, 100_000).await;
    for lease in 1..=100 {
        api.grant(lease).await;
        api.queue(&format!("locks/{}", lease % 20), lease, "").await;
    }
    let _load = keep_busy(&client, 50, Duration::from_millis(50));
    let pid = cluster.process(own).pid().as_raw_nonzero().get().unsigned_abs();
    let cpu = || jangada_bench::process::usage(pid).expect("the member runs").cpu;
    let mut revision = async || {
        let status = client.status().await.expect("it is served");
        status.header.expect("every answer has a header").revision
    };
    let views = ["", "cluster", "keys?key=load/000007", "watch", "leases", "locks"];
    let (mut percents, mut rates) = (views.map(|_| Vec::new()), Vec::new());
    for _ in 0..ROUNDS {
        for (view, percents) in views.iter().zip(&mut percents) {
            let url = format!("{}/#{view}", api.url);
            browser.open(if view.is_empty() { "about:blank" } else { &url }).await;
            // Members keep reporting frequently for a while after a page closes.
            tokio::time::sleep(Duration::from_secs(if view.is_empty() { 10 } else { 2 })).await;
            let (first, cpu_before, began) = (revision().await, cpu(), Instant::now());
            tokio::time::sleep(period).await;
            let seconds = began.elapsed().as_secs_f64();
            percents.push(100.0 * (cpu() - cpu_before).as_secs_f64() / seconds);
            rates.push((revision().await - first) as f64 / seconds);
        }
    }
    println!("\nPercent of a core that a follower uses, with 100,000 keys and 100 leases");
    println!("  {:<24} {}", "writes a second", spread(rates));
    println!("  {:<24} {}", "no page open", spread(percents[0].clone()));
    for (view, with_page) in views.iter().zip(&percents).skip(1) {
        let added = with_page.iter().zip(&percents[0]).map(|(with, without)| with - without);
        let view = view.split('?').next().unwrap_or_default();
        println!("  {:<24} {}", format!("added by the view {view}"), spread(added.collect()));
    }
}

mod nightly {
    use super::*;

    /// The numbers for `docs/operating/ui.md`. `JANGADA_BINARY` is the build's absolute path, and
    /// `JANGADA_SECONDS` the duration of each measurement.
    #[test]
    #[ignore = "a benchmark"]
    fn benchmark() {
        let program = std::env::var_os("JANGADA_BINARY").map(PathBuf::from);
        let program = program.map_or(Program::Jangada, Program::JangadaAt);
        let seconds = std::env::var("JANGADA_SECONDS").map_or(Ok(10), |text| text.parse());
        let period = Duration::from_secs(seconds.expect("JANGADA_SECONDS is a whole number"));
        run(LIMIT + 100 * period, async {
            let browser = Browser::start().await.expect("the benchmark needs Chromium");
            let mut cluster = Plan::new(program, 3).start().await;
            measure_failover(&browser, &mut cluster).await;
            measure_cost(&browser, &mut cluster, period).await;
        });
    }
}
