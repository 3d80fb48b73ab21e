//! Registration and health checks.

use std::sync::{Arc, Mutex};

use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::{LIMIT, metric, start_one};
use crate::support::ports::free_port;
use crate::support::process::Process;
use crate::support::{run, until};

/// A web server that answers every request with the status line and headers that it is given.
async fn web_server(head: &Arc<Mutex<String>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let (address, head) = (listener.local_addr().expect("it is bound"), Arc::clone(head));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut lines = BufReader::new(stream).lines();
            while lines
                .next_line()
                .await
                .is_ok_and(|line| line.is_some_and(|line| !line.is_empty()))
            {}
            let head = head.lock().expect("nothing panics").clone();
            let response = format!("HTTP/1.1 {head}\r\ncontent-length: 7\r\n\r\nprivate");
            drop(lines.into_inner().write_all(response.as_bytes()).await);
        }
    });
    address.to_string()
}

#[test]
fn an_http_check_follows_its_target_within_the_allowed_networks() {
    run(LIMIT, async {
        let (_cluster, consul) = start_one().await;
        let [head, healthy] = ["200 OK"; 2].map(|head| Arc::new(Mutex::new(head.to_owned())));
        let (address, healthy) = (web_server(&head).await, web_server(&healthy).await);
        // Go's HTTP client, which Consul uses, sends a value that is not ASCII as it is.
        let (url, header) = (format!("http://{address}/"), json!({"X-City": ["S\u{e3}o Paulo"]}));
        consul.register("a", json!({"HTTP": url, "Header": header, "Interval": "1s"})).await;
        let redirect = |to: &str| format!("302 Found\r\nlocation: http://{to}/");
        for (response, status, text) in [
            ("200 OK".to_owned(), "passing", "200 OK"),
            ("429 Busy".to_owned(), "warning", "429"),
            ("500 Broken".to_owned(), "critical", "500"),
            (redirect(&healthy), "passing", "200 OK"),
            (redirect("127.0.0.2:1"), "critical", "outside --consul-check-networks"),
        ] {
            *head.lock().expect("nothing panics") = response;
            let check = consul.wait_for_check("a", status, text).await;
            assert!(!check.to_string().contains("private"), "{check}");
        }
        let outside = json!({"Name": "web", "Check": {"TCP": "127.0.0.2:1", "Interval": "1s"}});
        consul
            .refuses("PUT", "agent/service/register", outside, 400, "--consul-check-networks")
            .await;
    });
}

#[test]
fn probes_and_heartbeats_that_change_nothing_write_nothing() {
    run(LIMIT, async {
        let (cluster, consul) = start_one().await;
        let member = cluster.members[0].client_url.replace("http://", "");
        for (id, kind, target, status, text) in [
            ("tcp", "TCP", member.clone(), "passing", "Success"),
            ("closed", "TCP", "127.0.0.1:1".to_owned(), "critical", "refused"),
            ("grpc", "GRPC", member.clone(), "passing", "Success"),
            ("unknown", "GRPC", format!("{member}/unknown"), "critical", "gRPC status 5"),
        ] {
            consul.register(id, json!({kind: target, "Interval": "1s"})).await;
            consul.wait_for_check(id, status, text).await;
        }
        consul.register("ttl", json!({"TTL": "1h", "Status": "passing"})).await;
        let session = consul.session(json!({"TTL": "1h"})).await;
        let entries = async || cluster.client(0).status().await.expect("it answers").raft_index;
        let probes = async || metric(&cluster, "jangada_consul_probes_total").await;
        let (entries_before, probes_before) = (entries().await, probes().await);
        until(async || {
            consul.put("agent/check/pass/service:ttl?note=fine", "").await;
            consul.put(&format!("session/renew/{session}"), "").await;
            (probes().await >= probes_before + 8).then_some(())
        })
        .await;
        assert_eq!(entries().await, entries_before);
    });
}

/// In Consul 1.7.3, `replace-existing-checks` ends the maintenance.
#[test]
fn a_registration_keeps_the_status_of_checks_and_the_maintenance() {
    run(LIMIT, async {
        let (_cluster, consul) = start_one().await;
        let passing =
            async || consul.get("health/service/WEB?passing").await.as_array().map(Vec::len);
        consul.register("a", json!({"TTL": "1h"})).await;
        consul
            .put("agent/check/register", json!({"Name": "extra", "ServiceID": "a", "TTL": "1h"}))
            .await;
        consul.put("agent/check/pass/service:a", "").await;
        assert_eq!(passing().await, Some(0));
        consul.put("agent/service/maintenance/a?enable=true", "").await;
        let again = json!({"name": "web", "id": "a", "check": {"ttl": "2h"}, "tags": null});
        consul.put("agent/service/register?replace-existing-checks=true", again).await;
        consul
            .refuses("GET", "agent/health/service/id/a?format=text", "", 503, "maintenance")
            .await;
        consul.put("agent/service/maintenance/a?enable=false", "").await;
        assert_eq!(passing().await, Some(1));
    });
}

#[test]
fn an_id_never_reaches_the_instance_of_another_node() {
    run(LIMIT, async {
        let (_cluster, consul) = start_one().await;
        let service = json!({"Service": "web", "ID": "web/1"});
        for node in ["a", "b"] {
            let entry = json!({"Node": node, "Address": "192.0.2.1", "Service": service});
            consul.put("catalog/register", entry).await;
        }
        consul.put("catalog/deregister", json!({"Node": "a"})).await;
        consul.register("web/1", json!({})).await;
        let path = "agent/service/deregister/web/1";
        consul.put(path, "").await;
        consul.refuses("PUT", path, "", 404, "Unknown service ID").await;
        let left = consul.get("catalog/service/web").await;
        assert_eq!([&left[0]["Node"], &left[1]], [&json!("b"), &json!(null)]);
    });
}

#[test]
fn a_leader_without_check_networks_warns_and_fails_no_check() {
    run(LIMIT, async {
        let (mut cluster, consul) = start_one().await;
        let member = cluster.members[0].client_url.replace("http://", "");
        consul.register("a", json!({"TCP": member, "Interval": "1s"})).await;
        let check = consul.wait_for_check("a", "passing", "").await;
        cluster.terminate(0).await;
        cluster.start_with(0, &[&format!("--listen-consul-urls={}", consul.url)]);
        cluster.process(0).logged("it has no --consul-check-networks").await;
        cluster.ready(0).await;
        assert_eq!(consul.get("agent/checks").await["service:a"], check);
    });
}

#[test]
fn the_hung_probes_of_one_service_hold_up_no_other() {
    run(LIMIT, async {
        let (cluster, consul) = start_one().await;
        let silent = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}/", silent.local_addr().expect("it is bound"));
        let checks = vec![json!({"HTTP": url, "Interval": "1s", "Timeout": "1h"}); 100];
        for id in 0..16 {
            let service = json!({"Name": "batch", "ID": id.to_string(), "Checks": checks});
            consul.put("agent/service/register", service).await;
        }
        let begun = async || metric(&cluster, "jangada_consul_probes_total").await;
        until(async || (begun().await >= 1600).then_some(())).await;
        consul.register("a", json!({"HTTP": url, "Interval": "1s", "Timeout": "2s"})).await;
        consul.wait_for_check("a", "critical", "no response").await;
        assert!(metric(&cluster, "jangada_consul_late_probes_total").await > 0);
    });
}

/// `openssl x509 -req` makes a certificate of version 1 before OpenSSL 3.2. Consul 1.7.3 takes it.
#[test]
fn a_check_that_skips_verification_takes_an_old_certificate_with_a_rare_key() {
    run(LIMIT, async {
        let (cluster, consul) = start_one().await;
        let address = format!("127.0.0.1:{}", free_port());
        let script = format!(
            "openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes -subj /CN=web \
             -keyout key -out request && openssl x509 -req -in request -signkey key -out old \
             && exec openssl s_server -www -key key -cert old -accept {address}"
        );
        let mut command = std::process::Command::new("sh");
        command.args(["-c", &script]).current_dir(cluster.home());
        let _server = Process::start("openssl", command, &cluster.home().join("openssl.log"));
        for (id, skips, status, text) in
            [("a", true, "passing", "200"), ("b", false, "critical", "")]
        {
            let url = format!("https://{address}/");
            let check =
                json!({"HTTP": url, "Interval": "1s", "TLSSkipVerify": skips, "Status": "warning"});
            consul.register(id, check).await;
            consul.wait_for_check(id, status, text).await;
        }
    });
}
