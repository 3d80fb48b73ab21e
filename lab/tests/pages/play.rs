//! `jangada play`, as a reader uses it.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use serde_json::json;
use tempfile::TempDir;

use super::browser::{Browser, key};
use crate::support::http::Http;
use crate::support::process::Process;
use crate::support::{run, until};

const LIMIT: Duration = Duration::from_secs(600);

const BINARY: &str = env!("CARGO_BIN_EXE_jangada-lab");

struct Page {
    _process: Process,
    origin: String,
    folder: TempDir,
}

impl Page {
    async fn serve(words: &[&str]) -> Page {
        let folder = TempDir::new().expect("a temporary folder can be made");
        let mut command = Command::new(BINARY);
        command.args(words);
        let mut process = Process::start("play", command, &folder.path().join("log"));
        process.logged("in a browser").await;
        let log = process.log();
        let url = log.split_whitespace().find(|word| word.starts_with("http://127.0.0.1:"));
        let origin = url.expect("it prints its URL").trim_end_matches('/').to_owned();
        Page { _process: process, origin, folder }
    }

    async fn open(&self, browser: &Browser, fragment: &str) {
        browser.open(&format!("{}/#{fragment}", self.origin)).await;
    }
}

async fn click(browser: &Browser, selector: &str) {
    browser.click(selector).await;
    browser.wait_for("document.body.ariaBusy === 'false'").await;
}

async fn advance(browser: &Browser, milliseconds: i64) {
    let script = format!(
        "const time = document.getElementById('time');
         time.value = Number(time.value) + {milliseconds} * 1000;
         time.dispatchEvent(new Event('input'));"
    );
    browser.run(&script).await;
}

async fn skip(browser: &Browser) {
    browser.run("const it = document.getElementById('continue'); it.click(); it.click()").await;
}

async fn member(browser: &Browser, id: u64) -> String {
    let label = format!("document.querySelector('#logs [data-member=\"{id}\"]')?.ariaLabel");
    browser.wait_for(&label).await.as_str().expect("a label is text").to_owned()
}

fn check(file: &Path) -> Output {
    Command::new(BINARY).args(["play", "--check"]).arg(file).output().expect("the binary runs")
}

/// One browser serves all parts, because its start takes longer than they do.
#[test]
fn stories_free_play_and_seeds_work_in_a_browser() {
    run(LIMIT, async {
        let Some(browser) = Browser::start().await else { return };
        let page = Page::serve(&["play", "--port", "0"]).await;
        every_story_runs_to_its_end(&page, &browser).await;
        a_story_plays_stops_and_steps_both_ways(&page, &browser).await;
        a_known_bug_is_compared_with_the_shipped_code(&page, &browser).await;
        clicks_change_the_cluster_and_are_saved_as_a_test(&page, &browser).await;
        markup_in_a_link_stays_text(&page, &browser).await;
        browser.assert_clean(&page.origin).await;
        a_seed_of_the_simulator_opens(&browser).await;
    });
}

async fn every_story_runs_to_its_end(page: &Page, browser: &Browser) {
    let contents = Http::connect(&page.origin).await.ask("GET", "/contents", &[], "").await.json();
    let stories = contents["stories"].as_array().expect("the stories are listed");
    assert_eq!(stories.len(), 11);
    page.open(browser, "").await;
    for story in stories {
        browser.wait_for_text("#title", story["title"].as_str().expect("a title is text")).await;
        let mut chapters = 1;
        while browser.text("#continue").await == "Continue" {
            assert!(story["bug"] == true || browser.text("#verdict").await == "Invariants hold");
            skip(browser).await;
            chapters += 1;
        }
        assert_eq!(browser.text("#chapter").await, format!("{chapters} of {chapters}"));
        let verdict = if story["bug"] == true { "Check failed" } else { "Invariants hold" };
        assert_eq!(browser.text("#verdict").await, verdict, "{story}");
        assert_eq!(browser.text("#problem").await, "", "{story}");
        browser.click("#continue").await;
    }
    browser.wait_for_text("#title", "Free play").await;
}

async fn a_story_plays_stops_and_steps_both_ways(page: &Page, browser: &Browser) {
    page.open(browser, "figure-7").await;
    browser.wait_for_text("#caption", "These are the logs of figure 7").await;
    browser.click("#continue").await;
    browser.wait_for_text("#chapter", "2 of 4").await;
    assert_eq!(browser.text("#play").await, "Play", "a story stops at each caption");
    let refusal =
        "5 refuses to vote for 1: its log ends in term 7, the candidate's in term 6. §5.4.1";
    assert!(browser.text("#events").await.contains(refusal));

    browser.press(key::RIGHT).await;
    browser.wait_for_text("#events li:first-child", "drops entry 11").await;
    browser.press(key::LEFT).await;
    browser.wait_for_text("#events li:first-child", "becomes leader of term 8").await;
    advance(browser, 2).await;
    browser.screenshot("play-figure-7").await;
    browser.assert_accessible().await;

    click(browser, "#events a[href$='is_up_to_date']").await;
    browser.wait_for_text("#code", "fn is_up_to_date(&self, other: LogId)").await;
    browser.press(key::ESCAPE).await;

    browser.resize(360, 800).await;
    browser.wait_for("document.querySelectorAll('.ruler .cell').length < 14").await;
    browser.assert_accessible().await;
    browser.resize(1280, 800).await;
}

async fn a_known_bug_is_compared_with_the_shipped_code(page: &Page, browser: &Browser) {
    browser.prefer("dark").await;
    page.open(browser, "vote_is_given_before_durable").await;
    browser.wait_for_text("#title", "Two leaders").await;
    for _ in 0..3 {
        skip(browser).await;
    }
    assert_eq!(browser.text("#stage .leader .term").await, "term 1\nterm 1");
    browser.screenshot("play-mutant").await;
    browser.click("#show-bug").await;
    browser.wait_for_text("#code", "is_response || self.stable.is_hard_state_durable()").await;
    browser.click("#close").await;
    click(browser, "#shipped").await;
    advance(browser, 10_000).await;
    assert_eq!(browser.text("#stage .leader .name").await, "3");
    assert_eq!(browser.text("#verdict").await, "Invariants hold");
    browser.prefer("light").await;
}

async fn clicks_change_the_cluster_and_are_saved_as_a_test(page: &Page, browser: &Browser) {
    // Time now passes only by the slider, so runs are repeatable.
    let calm = json!({"features": [{"name": "prefers-reduced-motion", "value": "reduce"}]});
    browser.devtools("Emulation.setEmulatedMedia", calm).await;
    // Member 1 leads. The first action takes over from the story.
    page.open(browser, "pre-vote").await;
    browser.wait_for_text("#caption", "Member 1 leads term 1").await;
    let act = async |action: &str| click(browser, &format!("[data-action={action}]")).await;
    act("read").await;
    advance(browser, 50).await;
    assert!(browser.text("#events").await.contains("1 is confirmed as leader"));

    browser.click("#more").await;
    act("write").await;
    click(browser, "#losses [title^='AppendRequest']").await;
    click(browser, "#cuts [data-link='1 3']").await;
    advance(browser, 20).await;
    assert!(browser.text("#events").await.contains("A message from 1 to 2 is lost: AppendRequest"));
    assert!(member(browser, 1).await.contains("Last index 2, on disk 2, committed 1"));
    assert!(member(browser, 2).await.contains("Last index 1"));
    assert!(member(browser, 3).await.contains("Last index 1"));

    act("heal").await;
    click(browser, "#stage [data-link='3 1'] .handle").await;
    assert!(browser.text("#events li:first-child").await.contains("Links cut: 3 \u{2192} 1"));
    act("heal").await;
    act("add").await;
    advance(browser, 450).await;
    assert!(member(browser, 4).await.starts_with("Member 4: follower"));
    browser.click("#stage [data-member='4']").await;
    act("transfer").await;
    advance(browser, 200).await;
    assert!(member(browser, 4).await.starts_with("Member 4: leader in term 2"));
    browser.click("#logs [data-member='2']").await;
    act("remove").await;
    advance(browser, 200).await;
    assert!(member(browser, 2).await.starts_with("Member 2: removed"));

    browser.click("#logs [data-member='4']").await;
    act("kill").await;
    advance(browser, 100).await;
    assert!(member(browser, 4).await.starts_with("Member 4: down"));
    advance(browser, -110).await;
    act("slow").await;
    act("pause").await;
    advance(browser, 120).await;
    assert_eq!(browser.text("#stage [data-member='4'] .status").await, "paused, slow");
    act("kill").await;
    act("kill").await;
    assert!(member(browser, 4).await.starts_with("Member 4: follower in term 2"));
    advance(browser, 450).await;
    browser.assert_accessible().await;

    let downloads = json!({"behavior": "allow", "downloadPath": page.folder.path()});
    browser.devtools("Browser.setDownloadBehavior", downloads).await;
    browser.click("#save").await;
    let file = page.folder.path().join("saved.story");
    let is_whole = |text: &String| text.contains("expect 4 log");
    let story = until(async || std::fs::read_to_string(&file).ok().filter(is_whole)).await;
    let output = check(&file);
    assert!(output.status.success(), "{story}\n{}", String::from_utf8_lossy(&output.stderr));
    std::fs::write(&file, story.replace("transfer 4\n", "")).expect("the file can be written");
    let output = check(&file);
    assert_eq!(output.status.code(), Some(1), "the story passes without its transfer");
    assert!(String::from_utf8_lossy(&output.stderr).contains(": expect "));
}

async fn markup_in_a_link_stays_text(page: &Page, browser: &Browser) {
    page.open(browser, "run=title%20%3Ci%3Ea%0Asay%20%3Cimg%20src=x%3E").await;
    browser.wait_for_text("#caption", "<img src=x>").await;
    assert_eq!(browser.text("#title").await, "<i>a");
}

async fn a_seed_of_the_simulator_opens(browser: &Browser) {
    let folder = TempDir::new().expect("a temporary folder can be made");
    let file = folder.path().join("seed.regression");
    let regression = "name = a-seed\nworld = store\nviolated = nothing\nseed = 3\nmembers = 3\n\
                      clients = 1\nseconds = 1\nfaults = process-killed=0.1\n";
    std::fs::write(&file, regression).expect("the file can be written");
    let page = Page::serve(&["sim", "--replay", &file.to_string_lossy(), "--play"]).await;
    page.open(browser, "").await;
    browser.wait_for_text("#caption", "It passes").await;
    assert_eq!(browser.text("#stage .leader .status").await, "leader");
    browser.wait_for_text("#events", "advance_commit").await;
    advance(browser, -60_000).await;
    assert_eq!(browser.text("#stage .leader").await, "", "no member leads at the start");
    browser.assert_clean(&page.origin).await;
}

#[test]
fn the_server_refuses_other_sites_and_large_requests() {
    run(LIMIT, async {
        let page = Page::serve(&["play", "--port", "0"]).await;
        let ask = async |method, path, headers: &[(&str, &str)], body: String| {
            Http::connect(&page.origin).await.ask(method, path, headers, body).await
        };
        let index = ask("GET", "/", &[], String::new()).await;
        let policy = index.headers["content-security-policy"].to_str().expect("it is text");
        assert!(
            policy.starts_with("default-src 'none';") && !policy.contains("unsafe"),
            "{policy}"
        );
        for (method, path, header, body, status) in [
            ("POST", "/run", ("origin", page.origin.as_str()), "wait 1".to_owned(), 200),
            ("POST", "/run", ("origin", "http://example.com"), "wait 1".to_owned(), 403),
            ("GET", "/", ("host", "example.com:2390"), String::new(), 403),
            ("POST", "/run", ("accept", "*/*"), "wait 120001".to_owned(), 400),
            ("POST", "/run", ("accept", "*/*"), "#".repeat((64 << 10) + 1), 413),
            ("GET", "/source/../../Cargo.toml", ("accept", "*/*"), String::new(), 404),
        ] {
            assert_eq!(ask(method, path, &[header], body).await.status, status, "{header:?}");
        }
    });
}
