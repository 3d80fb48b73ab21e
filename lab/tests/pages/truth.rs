//! What the web UI says is true, also of deleted keys, lost connections and ended rights.
//!
//! These tests need only standard WebDriver, so that they also run in Firefox.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::browser::{Browser, key};
use super::live::{Api, base64, fast_logins, visit, with_users};
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::http::Http;
use crate::support::ports::free_port;
use crate::support::{run, until, users};

const LIMIT: Duration = Duration::from_secs(600);

async fn delete(api: &Api, key: &str) {
    api.call("kv/deleterange", json!({"key": base64(key)})).await;
}

async fn log_in(browser: &Browser, name: &str, password: &str) {
    browser.fill("input[name=name]", name).await;
    browser.fill("input[name=password]", &format!("{password}{}", key::ENTER)).await;
    browser.wait_for_text("#logout", name).await;
}

async fn wait_until_gone(browser: &Browser, text: &str) {
    browser.wait_for(&format!("!document.body.innerText.includes({})", json!(text))).await;
}

#[test]
fn keys_are_shown_with_their_history_and_can_be_edited_whatever_their_bytes() {
    run(LIMIT, async {
        let Some(browser) = Browser::start().await else { return };
        let mut cluster = Plan::new(Program::Jangada, 1).flag("ui", "write").start().await;
        let api = Api::of(&cluster, 0);
        browser.open(&api.url).await;
        usage_counts_deleted_keys(&browser, &api).await;
        history_passes_a_deletion(&browser, &api).await;
        bytes_are_edited_in_hex(&browser, &api).await;
        a_search_follows_the_store(&browser, &api).await;
        long_keys_and_lease_ids_are_found(&browser, &api).await;
        a_watch_resumes(&browser, &mut cluster).await;

        api.call("kv/compaction", json!({"revision": 5})).await;
        visit(&browser, "keys?key=/config/a&rev=1", "Revision 1 is compacted").await;
    });
}

async fn usage_counts_deleted_keys(browser: &Browser, api: &Api) {
    api.put("/config/a", &"c".repeat(20_000), 0).await;
    for job in 0..10 {
        api.put(&format!("/jobs/{job}"), &"j".repeat(102_400), 0).await;
        delete(api, &format!("/jobs/{job}")).await;
    }
    visit(browser, "usage?key=/", "/config/").await;
    let first = browser.text(".usage section:first-child tbody tr:first-child").await;
    assert!(first.contains("/jobs/") && first.contains("1,000 KiB"), "{first}");
}

async fn history_passes_a_deletion(browser: &Browser, api: &Api) {
    api.put("h/k", "one", 0).await;
    api.put("h/k", "two", 0).await;
    delete(api, "h/k").await;
    visit(browser, "keys?key=h/k", "deleted at").await;
    api.put("h/k", "three", 0).await;
    browser.wait_for_text(".value", "three").await;
    assert_eq!(browser.text("del").await, "- two");
    browser.click(".versions li:last-child a").await;
    browser.wait_for_text(".value", "one").await;
}

async fn bytes_are_edited_in_hex(browser: &Browser, api: &Api) {
    let value = BASE64_STANDARD.encode([0, 1, 0xff]);
    api.call("kv/put", json!({"key": base64("bin/k"), "value": value})).await;
    visit(browser, "keys?key=bin/k", "Edit").await;
    browser.click(".detail .actions button").await;
    browser.wait_for("document.querySelector('textarea')?.value === '00 01 ff'").await;
    browser.fill("textarea", "0d 0a fe").await;
    // The second click of a double click must send nothing.
    let twice = "for (const _ of [1, 2]) document.querySelector('.editor').requestSubmit()";
    browser.run(twice).await;
    browser.wait_for_text(".value", "0d 0a fe").await;
    assert_eq!(browser.text(".alerts").await, "");
    let stored = api.call("kv/range", json!({"key": base64("bin/k")})).await;
    assert_eq!(stored["kvs"][0]["value"], BASE64_STANDARD.encode([0x0d, 0x0a, 0xfe]));
}

async fn a_search_follows_the_store(browser: &Browser, api: &Api) {
    visit(browser, "keys?find=bin/", "1 match").await;
    delete(api, "bin/k").await;
    api.put("bin/added", "", 0).await;
    browser.wait_for_text(".tree", "bin/added").await;
    wait_until_gone(browser, "bin/k").await;
}

async fn long_keys_and_lease_ids_are_found(browser: &Browser, api: &Api) {
    api.grant(0xff).await;
    api.put(&"k".repeat(1500), "of the long key", 0xff).await;
    visit(browser, "leases?find=00000000000000ff", "kkkk").await;
    browser.click("tbody a").await;
    browser.wait_for_text(".value", "of the long key").await;
}

async fn a_watch_resumes(browser: &Browser, cluster: &mut Cluster) {
    let api = Api::of(cluster, 0);
    visit(browser, "watch?find=/w/", "Watching").await;
    api.put("/w/before", "", 0).await;
    browser.wait_for_text("main", "/w/before").await;
    browser.click("#pause").await;
    browser.wait_for_text("header", "Paused at").await;
    api.put("/w/paused", "", 0).await;
    cluster.kill(0).await;
    cluster.start_all().await;
    api.put("elsewhere", "", 0).await;
    api.put("/w/restarted", "", 0).await;
    browser.click("#pause").await;
    browser.wait_for_text("main", "/w/restarted").await;
    let rows = browser.text("tbody").await;
    assert_eq!(rows.matches("/w/").count(), 3, "{rows}");
    assert!(rows.contains("/w/paused") && !rows.contains("skipped"), "{rows}");
}

#[test]
fn a_change_that_times_out_is_not_reported_as_failed() {
    run(LIMIT, async {
        let Some(browser) = Browser::start().await else { return };
        let mut cluster = Plan::new(Program::Jangada, 2).flag("ui", "write").start().await;
        let leader = cluster.leader().await;
        browser.open(&format!("{}/#keys?edit=new", Api::of(&cluster, leader).url)).await;
        browser.fill("input[name=key]", "k").await;
        cluster.process(1 - leader).signal(Signal::STOP);
        browser.click("button.primary").await;
        let verdict = "document.querySelector('.alerts').innerText.match(/unknown|failed/)?.[0]";
        let verdict = browser.wait_for(verdict).await;
        cluster.process(1 - leader).signal(Signal::CONT);

        // On a slow machine, the leader may have stepped down before the click.
        let value = until(async || cluster.client(leader).get_key("k").await.ok()).await;
        assert!(verdict == "unknown" || value.is_none(), "{verdict}");
    });
}

#[test]
fn data_goes_when_rights_end_and_a_draft_outlasts_a_login() {
    run(LIMIT, async {
        let Some(browser) = Browser::start().await else { return };
        let (_cluster, api) = with_users(fast_logins().flag("ui", "write")).await;
        let root = api.log_in("root").await;
        browser.open(&format!("{}/#keys?edit=new", api.url)).await;
        log_in(&browser, "ada", "x").await;
        browser.fill("textarea", "typed").await;
        root.call("auth/user/changepw", json!({"name": "ada", "password": "y"})).await;
        browser.wait_for_text("main", "Your login has ended").await;
        log_in(&browser, "ada", "y").await;
        browser.wait_for("document.querySelector('textarea')?.value === 'typed'").await;

        visit(&browser, "keys?key=app/key", "app value").await;
        browser.click("#pause").await;
        root.call("auth/user/revoke", json!({"name": "ada", "role": "reader"})).await;
        wait_until_gone(&browser, "app value").await;

        browser.run("window.other = window.open(location.href); return null").await;
        browser.wait_for("window.other.document.querySelector('#logout') !== null").await;
        browser.run("document.querySelector('#logout').click()").await;
        browser.wait_for("!window.other.sessionStorage.getItem('token')").await;
        assert_eq!(browser.run("return location.hash").await, "#keys");
    });
}

#[test]
fn a_user_sees_the_health_that_the_api_reports_to_it() {
    run(LIMIT, async {
        let Some(browser) = Browser::start().await else { return };
        let consul = format!("http://127.0.0.1:{}", free_port());
        let cluster = fast_logins().flag("listen-consul-urls", &consul).start().await;
        let api = Api::of(&cluster, 0);
        let put = async |path: &str, body: Value| {
            let mut http = Http::connect(&consul).await;
            let answer = http.ask("PUT", &format!("/v1/{path}"), &[], body.to_string()).await;
            assert_eq!(answer.status, 200, "{answer:?}");
            answer.json()
        };
        for (node, id, status) in [("Host-A", "web-a", "critical"), ("host-a", "web-b", "")] {
            let mut entry = json!({"Node": node, "Address": "10.0.0.1",
                "Service": {"ID": id, "Service": "web"}});
            if !status.is_empty() {
                entry["Check"] = json!({"Name": "disk", "Status": status});
            }
            put("catalog/register", entry).await;
        }
        let session = put("session/create", json!({"Name": "reporter"})).await;
        put(&format!("kv/reports?acquire={}", session["ID"].as_str().unwrap()), json!(1)).await;
        browser.open(&api.url).await;
        visit(&browser, "locks", "reporter").await;

        let (key, range_end) = (base64("/consul/service/web/"), base64("/consul/service/web0"));
        let permission = json!({"permType": "READWRITE", "key": key, "range_end": range_end});
        api.call("auth/role/add", json!({"name": "web"})).await;
        api.call("auth/role/grant", json!({"name": "web", "perm": permission})).await;
        api.call("auth/user/add", json!({"name": "ada", "password": "x"})).await;
        api.call("auth/user/grant", json!({"user": "ada", "role": "web"})).await;
        users::enable(&mut users::users(&cluster, 0)).await;
        browser.wait_for_text("h1", "Log in").await;
        assert!(!browser.text("main").await.contains("has ended"));
        log_in(&browser, "ada", "x").await;
        visit(&browser, "services", "2 critical").await;
        visit(&browser, "services?find=a/b", "No service has a name").await;
    });
}
