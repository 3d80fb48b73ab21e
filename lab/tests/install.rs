//! `jangada cert`, `jangada support` and the Python helper.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::{run, third_party, until};
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};
use tempfile::TempDir;

const BINARY: &str = env!("CARGO_BIN_EXE_jangada-lab");
const LIMIT: Duration = Duration::from_secs(240);
/// A busy host can exceed the client's fixed connect timeout.
const ATTEMPTS_MAX: usize = 30;

fn jangada(home: &Path, line: &str) -> Output {
    let mut command = Command::new(BINARY);
    command.args(line.split_whitespace()).arg("--timeout=60s").current_dir(home);
    for _ in 0..ATTEMPTS_MAX {
        let output = command.output().expect("the binary runs");
        let printed = [output.stdout.as_slice(), output.stderr.as_slice()].concat();
        if !String::from_utf8_lossy(&printed).contains("no connection within") {
            return output;
        }
        if let ["support", report, ..] = line.split(' ').collect::<Vec<_>>()[..] {
            fs::remove_file(home.join(report)).expect("the incomplete report exists");
        }
    }
    panic!("{line}: no connection in {ATTEMPTS_MAX} attempts")
}

fn succeeds(home: &Path, line: &str) -> String {
    let output = jangada(home, line);
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).expect("the output is text")
}

fn fails(home: &Path, line: &str, status: i32, text: &str) {
    let output = jangada(home, line);
    assert_eq!(output.status.code(), Some(status), "{line}: {output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains(text), "{line}: {output:?}");
}

fn read(home: &Path, file: &str) -> String {
    fs::read_to_string(home.join(file)).expect("the file exists")
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).expect("it is JSON")
}

fn holding(cluster: &Cluster, stem: &str) -> String {
    format!(
        "--endpoints {} --cacert certs/ca.pem --cert certs/{stem}.pem --key certs/{stem}-key.pem",
        cluster.members[0].client_url
    )
}

async fn secured(plan: Plan) -> Cluster {
    let mut cluster = plan.prepare();
    succeeds(cluster.home(), "cert ca");
    succeeds(cluster.home(), "cert client root");
    for member in &mut cluster.members {
        member.client_url = member.client_url.replace("http:", "https:");
        member.peer_url = member.peer_url.replace("http:", "https:");
    }
    for member in 0..cluster.members.len() {
        let name = &cluster.members[member].name;
        succeeds(cluster.home(), &format!("cert member {name} --hosts 127.0.0.1,*.example.com"));
        let flags = format!(
            "--cert-file certs/{name}-server.pem --key-file certs/{name}-server-key.pem \
             --trusted-ca-file certs/ca.pem --client-cert-auth \
             --peer-cert-file certs/{name}-peer.pem --peer-key-file certs/{name}-peer-key.pem \
             --peer-trusted-ca-file certs/peer-ca.pem --peer-client-cert-auth"
        );
        cluster.start_with(member, &flags.split(' ').collect::<Vec<_>>());
    }
    for member in 0..cluster.members.len() {
        cluster.process(member).logged("ready to serve client requests").await;
    }
    let put = format!("put SECRET-key SECRET-value {}", holding(&cluster, "root-client"));
    until(async || jangada(cluster.home(), &put).status.success().then_some(())).await;
    cluster
}

#[test]
fn issued_certificates_secure_both_ports_and_survive_a_renewal() {
    run(LIMIT, async {
        let cluster = secured(Plan::new(Program::Jangada, 2)).await;
        let home = cluster.home();
        let status = |stem| format!("status {}", holding(&cluster, stem));
        fails(home, &status("m1-peer"), 1, "did not answer");
        fails(home, &status("m1-server"), 1, "did not answer");
        let get = |stem| format!("get a {}", holding(&cluster, stem));
        fails(home, &get("m1-peer"), 1, "trust the issuer of your certificate certs/m1-peer.pem");
        let (key, mut old) = (KeyPair::generate().expect("a key"), CertificateParams::default());
        old.not_after = rcgen::date_time_ymd(2020, 2, 29);
        let old = old.self_signed(&key).expect("it can be signed");
        fs::write(home.join("certs/old.pem"), old.pem()).expect("there is space");
        fs::write(home.join("certs/old-key.pem"), key.serialize_pem()).expect("there is space");
        fails(home, &get("old"), 1, "your certificate certs/old.pem expired on 2020-02-29");
        let [served, served_key] = ["certs/m1-server.pem", "certs/m1-server-key.pem"];
        fs::copy(home.join("certs/old.pem"), home.join(served)).expect("it exists");
        fs::copy(home.join("certs/old-key.pem"), home.join(served_key)).expect("it exists");
        succeeds(home, &status("root-client"));

        let files = || ["certs/m1-server.pem", "certs/m1-server-key.pem"].map(|f| read(home, f));
        let [certificate, key] = files();
        succeeds(home, "cert ca --renew");
        succeeds(home, "cert member m1 --hosts 127.0.0.1 --renew");
        assert!(files()[0] != certificate && files()[1] == key);
        succeeds(home, &status("root-client").replace("127.0.0.1", "localhost"));

        // Go's TLS library is a second judge of the certificates.
        for etcdctl in third_party::etcdctls() {
            let line = format!("endpoint {}", status("root-client"));
            let mut command = Command::new(etcdctl.path);
            command.args(line.split(' ')).args(["--dial-timeout=60s", "--command-timeout=60s"]);
            let output = command.current_dir(home).output().expect("etcdctl runs");
            assert!(output.status.success(), "{output:?}");
        }
    });
}

#[test]
fn cert_protects_its_files_and_explains_mistakes() {
    let home = TempDir::new().expect("a temporary folder can be made");
    let home = home.path();
    fails(home, "cert client a", 1, "run 'jangada cert ca' first");
    let ca = parse(&succeeds(home, "cert ca --days 2 -o json"));
    let client = parse(&succeeds(home, "cert client a -o json"));
    assert_eq!(client[0]["certificate"], "certs/a-client.pem");
    assert!(ca[0]["expires"].is_string() && client[0]["expires"] == ca[0]["expires"]);
    for key in ["ca", "peer-ca", "a-client"] {
        let file = fs::metadata(home.join(format!("certs/{key}-key.pem"))).expect("it exists");
        assert_eq!(file.permissions().mode() & 0o077, 0, "{key}");
    }
    fails(home, "cert ca", 1, "--renew");
    fails(home, "cert client a", 1, "--renew");
    fails(home, "cert client b --renew", 1, "b-client.pem does not exist");
    fails(home, "cert client ../a", 2, "without '/'");
    fails(home, "cert member m --hosts 10.0.0.1:2380", 2, "without scheme and port");

    let certs = home.join("certs");
    fs::copy(certs.join("ca-key.pem"), certs.join("peer-ca-key.pem")).expect("it exists");
    fails(home, "cert member m --hosts m", 1, "belongs to another CA");
    assert!(!certs.join("m-server.pem").exists(), "a refused request writes nothing");
    fs::remove_file(certs.join("ca-key.pem")).expect("it exists");
    fails(home, "cert ca --renew", 1, "ca-key.pem");
}

#[test]
fn a_support_report_has_the_facts_and_no_secrets() {
    run(LIMIT, async {
        // Every request counts as slow, so the log quotes its key.
        let plan = Plan::new(Program::Jangada, 1)
            .flag("warning-unary-request-duration", "1us")
            .flag("warning-apply-duration", "1us")
            .flag("initial-cluster-token", "SECRET-token");
        let mut cluster = secured(plan).await;
        let root = holding(&cluster, "root-client");
        let home = &cluster.home().to_owned();
        // The member limits the rate of such lines.
        until(async || {
            jangada(home, &format!("put SECRET-key SECRET-value {root}"));
            read(home, "m1.log").contains("SECRET-key").then_some(())
        })
        .await;
        for line in ["user add root:SECRET", "user grant-role root root", "auth enable"] {
            succeeds(home, &format!("{line} {root}"));
        }
        let variables = "ETCD_NAME=m1\nETCD_DISCOVERY_PASSWORD=SECRET\nOTHER=SECRET\n# SECRET\n";
        fs::write(home.join("env"), variables).expect("the folder exists");

        let options = format!("--log m1.log --env-file env --data-dir m1.data -o json {root}");
        let summary = parse(&succeeds(home, &format!("support up.json {options}")));
        assert_eq!(summary, json!({"path": "up.json", "missing": []}));
        let text = read(home, "up.json");
        assert!(!text.contains("SECRET") && !text.contains("PRIVATE KEY"), "{text}");
        for fact in ["etcd_server_has_leader 1", "linearizable_read", "ready to serve", "peer-key"]
        {
            assert!(text.contains(fact), "{fact} is missing: {text}");
        }
        let (report, url) = (parse(&text), cluster.members[0].client_url.clone());
        assert_eq!(report["members"][0]["name"], "m1");
        assert_eq!(report["endpoints"][&url]["status"]["Role"], "leader");
        assert_eq!(report["endpoints"][&url]["flags"]["trusted-ca-file"], "certs/ca.pem");
        assert_eq!(report["variables"]["ETCD_NAME"], "m1");
        fails(home, "support up.json", 1, "name another file");

        cluster.kill(0).await;
        let long: String = (0..6000).map(|number| format!("{{\"msg\":{number}}}\n")).collect();
        fs::write(home.join("long"), long + "SECRET\n").expect("the folder exists");
        succeeds(home, &format!("support down.json --cluster --log long {options}"));
        let report = parse(&read(home, "down.json"));
        assert!(report["endpoints"][&url]["status"]["error"].is_string(), "{report}");
        assert_eq!(report["logs"]["long"]["lines"][0]["msg"], 1001);
        assert_eq!(report["logs"]["long"]["omitted_lines"], 1);
    });
}

#[test]
fn a_support_report_covers_all_members_with_the_cluster_option() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let urls: Vec<_> = cluster.members.iter().map(|member| member.client_url.clone()).collect();
        until(async || {
            let list = jangada(cluster.home(), &format!("member list --endpoints {}", urls[0]));
            urls.iter().all(|url| String::from_utf8_lossy(&list.stdout).contains(url)).then_some(())
        })
        .await;
        cluster.kill(2).await;
        succeeds(cluster.home(), &format!("support all.json --cluster --endpoints {}", urls[0]));
        let report = parse(&read(cluster.home(), "all.json"));
        assert_eq!(report["endpoints"][&urls[1]]["flags"]["name"], "m2");
        assert!(report["endpoints"][&urls[2]]["metrics"]["error"].is_string(), "{report}");
    });
}

#[test]
fn the_python_helper_passes_its_tests() {
    let mut python = Command::new("python3");
    python.args(["-B", "-m", "unittest", "test_server"]).env("JANGADA_BINARY", BINARY);
    match python
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/python"))
        .output()
    {
        Ok(output) => assert!(output.status.success(), "{output:?}"),
        Err(_) => third_party::skip("python3"),
    }
}
