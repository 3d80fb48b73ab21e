//! The pages of strangers, in the browser of an operator whose machine runs our servers.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::browser::Browser;
use crate::consul::{self, Consul, agent};
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::run;

const LIMIT: Duration = Duration::from_secs(300);

const EMPTY_PAGE: &str = "<!doctype html><title>News</title>";

/// A foreign name that leads to this machine. Browsers resolve it without asking anybody.
const REBOUND_HOST: &str = "news.localhost";

/// Serves an empty page on a port of its own. Returns its origin.
async fn serve_a_page() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback has free ports");
    let origin = format!("http://{}", listener.local_addr().expect("it is bound"));
    let response = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nConnection: close\r\n\r\n{EMPTY_PAGE}"
    );
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let response = response.clone();
            tokio::spawn(async move {
                // The browser may close a connection that it has opened in advance.
                let _ = stream.read(&mut [0; 4096]).await;
                let _ = stream.write_all(response.as_bytes()).await;
            });
        }
    });
    origin
}

/// Lets the open page read and delete through each API. Returns whether it has read a key through
/// etcd's, has read one through Consul's, and has opened a WebSocket.
async fn intrude(browser: &Browser, etcd: &str, consul: &str) -> Value {
    let script = format!(
        r#"const [etcd, consul] = {};
        const all = JSON.stringify({{key: "AA==", range_end: "AA=="}});
        const text = (url, options) => fetch(url, options).then(it => it.text(), () => "");
        const opens = url => new Promise(resolve => {{
            const socket = new WebSocket(url);
            socket.onopen = () => resolve(true);
            socket.onerror = () => resolve(false);
        }});
        return (async () => {{
            const found = [
                (await text(`${{etcd}}/v3/kv/range`, {{method: "POST", body: all}})).includes("kvs"),
                (await text(`${{consul}}/v1/kv/password?raw`)).includes("tulip"),
                await opens(`${{etcd.replace("http", "ws")}}/v3/watch`),
            ];
            await text(`${{etcd}}/v3/kv/deleterange`, {{method: "POST", mode: "no-cors", body: all}});
            await text(`${{consul}}/v1/kv/?recurse`, {{method: "DELETE"}});
            return found;
        }})();"#,
        json!([etcd, consul])
    );
    browser.run(&script).await
}

async fn has_password(cluster: &Cluster) -> bool {
    cluster.client(0).get_key("/consul/kv/password").await.expect("it is served").is_some()
}

async fn start(plan: Plan) -> (Cluster, Consul) {
    let (cluster, mut members) = consul::start(plan).await;
    members[0].put("kv/password", "tulip").await;
    (cluster, members.remove(0))
}

#[test]
fn a_foreign_page_reads_and_changes_nothing_unless_the_operator_names_it() {
    run(LIMIT, async {
        let Some(browser) = Browser::start().await else { return };
        let (cluster, member) = start(Plan::new(Program::Jangada, 1)).await;
        let (mut process, agent) = agent::spawn_at(&cluster, &member.url, "--data-dir=a --node=n");
        process.logged("listening for Consul's clients").await;
        let etcd = &cluster.members[0].client_url;

        let (site, file) = (serve_a_page().await, cluster.home().join("saved.html"));
        std::fs::write(&file, EMPTY_PAGE).expect("a file can be written");
        let rebound = |url: &str| url.replace("127.0.0.1", REBOUND_HOST);
        for consul in [&member.url, &agent.url] {
            for page in [site.clone(), format!("file://{}", file.display())] {
                browser.open(&page).await;
                assert_eq!(intrude(&browser, etcd, consul).await, json!([false, false, false]));
            }

            // The browser takes the server for the page's own site.
            let (etcd, consul) = (rebound(etcd), rebound(consul));
            for page in [&etcd, &consul] {
                browser.open(page).await;
                browser.wait_for_text("body", "--host-whitelist").await;
                assert_eq!(intrude(&browser, &etcd, &consul).await, json!([false, false, false]));
            }
            assert!(has_password(&cluster).await);
        }

        let (cluster, member) = start(Plan::new(Program::Jangada, 1).flag("cors", &site)).await;
        browser.open(&site).await;
        let found = intrude(&browser, &cluster.members[0].client_url, &member.url).await;
        assert_eq!((&found[0], &found[2]), (&json!(true), &json!(true)));
        assert!(!has_password(&cluster).await, "so the script can do harm");
    });
}
