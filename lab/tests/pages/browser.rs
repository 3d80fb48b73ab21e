//! A headless browser, driven through WebDriver (<https://www.w3.org/TR/webdriver2/>).
//!
//! It is Chromium, or Firefox if `JANGADA_FIREFOX` is set. Only Chromium has logs and `devtools`.

#![allow(dead_code, reason = "every page uses another part of this")]

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use rustix::process::{Signal, geteuid, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpStream;

use crate::support::http::Http;
use crate::support::ports::free_port;
use crate::support::process::Process;
use crate::support::third_party::skip;
use crate::support::until;

const WAIT_LIMIT: Duration = Duration::from_secs(90);

/// WebDriver §12.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// WebDriver §17.4.2.
pub(crate) mod key {
    pub(crate) const TAB: &str = "\u{e004}";
    pub(crate) const ENTER: &str = "\u{e007}";
    pub(crate) const ESCAPE: &str = "\u{e00c}";
    pub(crate) const LEFT: &str = "\u{e012}";
    pub(crate) const UP: &str = "\u{e013}";
    pub(crate) const RIGHT: &str = "\u{e014}";
    pub(crate) const DOWN: &str = "\u{e015}";
}

pub(crate) struct Browser {
    driver: Process,
    driver_url: String,
    session: String,
    _profile: TempDir,
}

impl Browser {
    pub(crate) async fn start() -> Option<Browser> {
        if std::env::var_os("JANGADA_FIREFOX").is_some() {
            let options = |binary| json!({"binary": binary, "args": ["-headless"]});
            let capabilities = |binary| json!({"moz:firefoxOptions": options(binary)});
            return Browser::drive("firefox-esr", "geckodriver", capabilities).await;
        }

        let mut arguments = vec![
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--hide-scrollbars",
            "--disable-lcd-text",
        ];
        // Chromium refuses to run its sandbox as root.
        if geteuid().is_root() {
            arguments.push("--no-sandbox");
        }
        let capabilities = |binary| {
            json!({
                "goog:chromeOptions": {"binary": binary, "args": arguments},
                "goog:loggingPrefs": {"browser": "ALL", "performance": "ALL"},
            })
        };
        let browser = Browser::drive("chromium", "chromedriver", capabilities).await?;
        browser.resize(1280, 800).await;
        browser.prefer("light").await;
        Some(browser)
    }

    async fn drive(
        browser: &str,
        driver: &str,
        capabilities: impl FnOnce(PathBuf) -> Value,
    ) -> Option<Browser> {
        let (Some(binary), Some(program)) = (on_path(browser), on_path(driver)) else {
            skip(&format!("{browser} or {driver}"));
            return None;
        };
        let profile = TempDir::new().expect("a temporary folder can be made");
        let port = free_port();
        let mut command = Command::new(program);
        // Lets one signal end all of the browser's processes.
        command.arg(format!("--port={port}")).env("TMPDIR", profile.path()).process_group(0);
        let driver = Process::start(driver, command, &profile.path().join("driver.log"));
        until(async || TcpStream::connect(("127.0.0.1", port)).await.ok()).await;

        let mut capabilities = capabilities(binary);
        capabilities["timeouts"] = json!({"script": WAIT_LIMIT.as_secs() * 1000});
        let driver_url = format!("http://127.0.0.1:{port}");
        let mut browser = Browser { driver, driver_url, session: String::new(), _profile: profile };
        let request = json!({"capabilities": {"alwaysMatch": capabilities}});
        let session = browser.command("", request).await;
        browser.session = format!("/{}", session["sessionId"].as_str().expect("an ID is text"));
        Some(browser)
    }

    pub(crate) async fn open(&self, url: &str) {
        self.command("/url", json!({"url": url})).await;
    }

    pub(crate) async fn run(&self, script: &str) -> Value {
        self.command("/execute/sync", json!({"script": script, "args": []})).await
    }

    pub(crate) async fn wait_for(&self, expression: &str) -> Value {
        let started = Instant::now();
        let script = format!("return ({expression}) || null");
        until(async || {
            let value = self.run(&script).await;
            if value.is_null() && started.elapsed() > WAIT_LIMIT {
                let log = self.try_command("/se/log", json!({"type": "browser"})).await.ok();
                let text = self.text("body").await;
                panic!("never true: {expression}\nthe page shows:\n{text}\nits console: {log:#?}");
            }
            Some(value).filter(|value| !value.is_null())
        })
        .await
    }

    pub(crate) async fn text(&self, selector: &str) -> String {
        let text = self.run(&format!("return {}", text_of(selector))).await;
        text.as_str().expect("the script returns text").to_owned()
    }

    pub(crate) async fn wait_for_text(&self, selector: &str, text: &str) {
        self.wait_for(&format!("{}.includes({})", text_of(selector), json!(text))).await;
    }

    pub(crate) async fn click(&self, selector: &str) {
        self.act(selector, "click", json!({})).await;
    }

    pub(crate) async fn fill(&self, selector: &str, text: &str) {
        self.act(selector, "clear", json!({})).await;
        self.act(selector, "value", json!({"text": text})).await;
    }

    pub(crate) async fn press(&self, key: &str) {
        let actions = ["keyDown", "keyUp"].map(|action| json!({"type": action, "value": key}));
        let keyboard = json!({"type": "key", "id": "keyboard", "actions": actions});
        self.command("/actions", json!({"actions": [keyboard]})).await;
    }

    pub(crate) async fn resize(&self, width: u32, height: u32) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.devtools("Emulation.setDeviceMetricsOverride", size).await;
    }

    pub(crate) async fn prefer(&self, scheme: &str) {
        let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        self.devtools("Emulation.setEmulatedMedia", json!({"features": features})).await;
    }

    /// Saves to `target/tmp/screenshots`, or with `JANGADA_REWRITE` to `docs/screenshots`.
    pub(crate) async fn screenshot(&self, name: &str) {
        let folder = match std::env::var_os("JANGADA_REWRITE") {
            Some(_) => Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/screenshots"),
            None => Path::new(env!("CARGO_TARGET_TMPDIR")).join("screenshots"),
        };
        let image = self.devtools("Page.captureScreenshot", json!({"format": "png"})).await;
        let image = BASE64_STANDARD.decode(image["data"].as_str().expect("an image is text"));
        std::fs::create_dir_all(&folder).expect("the folder can be made");
        std::fs::write(folder.join(format!("{name}.png")), image.expect("an image is base64"))
            .expect("the screenshot can be written");
    }

    pub(crate) async fn errors(&self) -> Vec<String> {
        let mut entries = self.log("browser").await;
        entries.retain(|entry| entry["level"] == "SEVERE" || entry["level"] == "WARNING");
        entries.iter().filter_map(|entry| entry["message"].as_str()).map(Into::into).collect()
    }

    pub(crate) async fn requests(&self) -> Vec<String> {
        let url = |entry: &Value| {
            let event: Value = serde_json::from_str(entry["message"].as_str()?).ok()?;
            let url = match event["message"]["method"].as_str()? {
                "Network.requestWillBeSent" => &event["message"]["params"]["request"]["url"],
                "Network.webSocketCreated" => &event["message"]["params"]["url"],
                _ => return None,
            };
            let is_local = |url: &str| url.starts_with("data:") || url.starts_with("chrome");
            url.as_str().filter(|url| !is_local(url)).map(Into::into)
        };
        self.log("performance").await.iter().filter_map(url).collect()
    }

    pub(crate) async fn assert_clean(&self, origin: &str) {
        assert_eq!(self.errors().await, Vec::<String>::new(), "the console has errors");
        let mut requests = self.requests().await;
        assert!(!requests.is_empty(), "the browser has recorded no request");
        let own = [format!("{origin}/"), format!("{}/", origin.replacen("http", "ws", 1))];
        requests.retain(|url| !own.iter().any(|own| url.starts_with(own)));
        assert_eq!(requests, Vec::<String>::new(), "the page has called other hosts");
    }

    pub(crate) async fn assert_accessible(&self) {
        let excess = "return document.documentElement.scrollWidth - window.innerWidth";
        assert!(self.run(excess).await.as_i64() <= Some(0), "the page is wider than the window");
        let tree = self.devtools("Accessibility.getFullAXTree", json!({})).await;
        let roles = ["button", "link", "textbox", "searchbox", "combobox", "slider", "image"];
        for node in tree["nodes"].as_array().expect("the tree has nodes") {
            let needs_name = roles.iter().any(|role| node["role"]["value"] == *role);
            let name = node["name"]["value"].as_str().unwrap_or_default();
            assert!(!needs_name || node["ignored"] == true || !name.is_empty(), "no name: {node}");
        }
    }

    pub(crate) async fn devtools(&self, method: &str, parameters: Value) -> Value {
        self.command("/goog/cdp/execute", json!({"cmd": method, "params": parameters})).await
    }

    async fn act(&self, selector: &str, action: &str, body: Value) {
        let find = format!("document.querySelector({})", json!(selector));
        loop {
            let element = self.wait_for(&find).await;
            let id = element[ELEMENT].as_str().expect("the script returns an element");
            match self.try_command(&format!("/element/{id}/{action}"), body.clone()).await {
                Ok(_) => return,
                Err(error) if error["error"] == "stale element reference" => {}
                Err(error) => panic!("{action} on {selector}: {}", error["message"]),
            }
        }
    }

    async fn log(&self, kind: &str) -> Vec<Value> {
        let entries = self.command("/se/log", json!({"type": kind})).await;
        entries.as_array().expect("a log is a list").clone()
    }

    async fn command(&self, path: &str, body: Value) -> Value {
        let result = self.try_command(path, body.clone()).await;
        result.unwrap_or_else(|error| panic!("{path} {body}: {}", error["message"]))
    }

    async fn try_command(&self, path: &str, body: Value) -> Result<Value, Value> {
        let path = format!("/session{}{path}", self.session);
        let response = Http::connect(&self.driver_url).await.post(&path, body.to_string()).await;
        let value = response.json()["value"].take();
        if response.status == 200 { Ok(value) } else { Err(value) }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = kill_process_group(self.driver.pid(), Signal::KILL);
    }
}

fn text_of(selector: &str) -> String {
    let all = format!("[...document.querySelectorAll({})]", json!(selector));
    format!("{all}.map(element => element.innerText ?? element.textContent).join('\\n')")
}

fn on_path(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|folder| folder.join(name)).find(|file| file.is_file())
}
