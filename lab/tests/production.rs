//! A cluster from `jangada setup`, and the commands with which an operator looks at it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::process::Process;
use crate::support::{run, until};

const LIMIT: Duration = Duration::from_secs(600);

/// Runs a command in `home`. Returns its output, or else both of its outputs.
fn jangada(home: &Path, line: &str) -> Result<String, String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
    let done = command.args(line.split(' ')).current_dir(home).output().expect("it runs");
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    let output = text(&done.stdout);
    if done.status.success() { Ok(output) } else { Err(output + &text(&done.stderr)) }
}

fn parse(output: Result<String, String>) -> Value {
    serde_json::from_str(&output.expect("it succeeds")).expect("it is JSON")
}

/// The administrator's machine, and the hosts, each with a loopback address of its own.
struct Site {
    servers: BTreeMap<usize, Process>,
    home: TempDir,
    network: String,
}

impl Site {
    fn new() -> Site {
        let home = TempDir::new().expect("a temporary folder can be made");
        fs::create_dir(home.path().join("backups")).expect("it is writable");
        let network = format!("127.{}.{}", fastrand::u8(1..255), fastrand::u8(..));
        Site { servers: BTreeMap::new(), home, network }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn members(&self, numbers: impl Iterator<Item = usize>) -> String {
        Vec::from_iter(numbers.map(|n| format!("m{n}={}.{n}", self.network))).join(" ")
    }

    fn run(&self, line: &str) -> Result<String, String> {
        jangada(self.home.path(), line)
    }

    fn as_admin(&self, line: &str) -> Result<String, String> {
        self.run(&format!("{line} --admin-dir admin --timeout 60s"))
    }

    fn set_up(&self) -> Result<String, String> {
        let (members, home) = (self.members(1..=3), self.home.path().display());
        self.run(&format!("setup {members} --backup-url {home}/backups --state-dir {home}/state"))
    }

    /// Copies each member's directory to its host.
    fn deploy(&self) {
        for member in (1..=5).map(|n| format!("m{n}")).filter(|name| self.path(name).exists()) {
            let host = self.path("hosts").join(&member);
            fs::create_dir_all(&host).expect("it is writable");
            for file in fs::read_dir(self.path(&member)).expect("it is readable").flatten() {
                let text = fs::read_to_string(file.path()).expect("it is text");
                // This build has no encryption.
                let text = text.replace("backup-key-file: backup-key\n", "");
                fs::write(host.join("draft"), text).expect("it is writable");
                fs::rename(host.join("draft"), host.join(file.file_name())).expect("it is there");
            }
        }
    }

    fn start(&mut self, member: usize) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
        let file = self.path(&format!("hosts/m{member}/jangada.yaml"));
        command.args(["server", "--config-file"]).arg(file);
        let (name, log) = (format!("m{member}"), self.path(&format!("m{member}.log")));
        self.servers.insert(member, Process::start(&name, command, &log));
    }

    async fn has_voters(&self, count: usize) {
        let is_voter = |member: &&Value| member["isLearner"] != true && member["name"] != "";
        until(async || {
            let status = self.as_admin("status --cluster").is_ok();
            let list = parse(self.as_admin("member list -o json"));
            let voters = list["members"].as_array()?.iter().filter(is_voter).count();
            (status && voters == count).then_some(())
        })
        .await;
    }

    async fn replace_the_authorities(&self) {
        let early = self.run("setup replace-ca issue").expect_err("it is too early");
        assert!(early.contains("replace-ca trust"), "{early}");
        for (step, next) in [("trust", "issue"), ("issue", "finish"), ("finish", "trust")] {
            until(async || self.run(&format!("setup replace-ca {step}")).ok()).await;
            if step != "finish" {
                let early = self.run(&format!("setup replace-ca {next}")).expect_err("too early");
                assert!(early.contains("m1 has another"), "{early}");
            }
            self.deploy();
        }
    }
}

/// Ends the load even if the test fails.
struct Ends<'a>(&'a AtomicBool);

impl Drop for Ends<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs more loopback addresses")]
fn three_commands_give_a_cluster_that_outlasts_a_lost_disk_new_authorities_and_growth() {
    let mut site = Site::new();
    site.set_up().expect("it succeeds");
    assert_eq!(site.set_up().as_deref(), Ok("Nothing has changed.\n"));
    site.deploy();
    (1..=3).for_each(|member| site.start(member));
    site.as_admin("init").expect("it succeeds");

    run(LIMIT, async {
        site.has_voters(3).await;
        // The machine of a test may be slow or full.
        let concerns_the_setup = |finding: &&Value| finding["check"] != "disks";
        until(async || {
            let report = site.as_admin("doctor -o json").expect_err("it has no encryption");
            let report: Value = serde_json::from_str(&report).ok()?;
            let findings = report["findings"].as_array()?.iter().filter(concerns_the_setup);
            let problems = Vec::from_iter(findings.map(|finding| &finding["problem"]));
            (problems == ["its backups are not encrypted"]).then_some(())
        })
        .await;
    });
    site.run("setup add-client shop").expect("it succeeds");
    for line in ["put /a 1", "events", "top", "doctor"] {
        assert!(site.run(&format!("{line} --admin-dir clients/shop")).is_err(), "{line}");
    }

    let (home, has_ended) = (site.home.path().to_owned(), AtomicBool::new(false));
    let put = format!(
        "put k v --admin-dir admin --timeout 60s --endpoints https://{}.1:2379",
        site.network
    );
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !has_ended.load(Ordering::Relaxed) {
                jangada(&home, &put).expect("no request fails at a member that stays");
                std::thread::sleep(Duration::from_millis(200));
            }
        });
        let _ends = Ends(&has_ended);
        run(LIMIT, async {
            drop(site.servers.remove(&3));
            fs::remove_dir_all(site.path("state/m3")).expect("it is there");
            let report = site.as_admin("doctor").expect_err("a member is down");
            assert!(report.contains("(m3): it does not answer"), "{report}");
            site.start(3);
            site.servers.get_mut(&3).expect("it runs").logged("ready to serve").await;
            site.has_voters(3).await;

            site.replace_the_authorities().await;
            site.run(&format!("setup add-member {}", site.members(4..=5))).expect("it succeeds");
            site.deploy();
            (4..=5).for_each(|member| site.start(member));
            site.has_voters(5).await;
        });
    });

    let events = site.as_admin("events").expect("it succeeds");
    for text in ["bootstrap", "has lost its data", "the member m5"] {
        assert!(events.contains(text), "{text}:\n{events}");
    }
}

#[test]
fn events_name_the_cause_of_each_change_of_leader_and_outlast_restarts() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let stopped = cluster.leader().await;
        cluster.terminate(stopped).await;
        cluster.start(stopped);
        cluster.ready(stopped).await;
        let killed = cluster.leader().await;
        cluster.kill(killed).await;
        cluster.leader().await;
        cluster.start(killed);
        cluster.ready(killed).await;

        let causes = |cluster: &Cluster, kind: &str| {
            let events = parse(cluster.output("events -o json"));
            let events = events.as_array().expect("it is a list").iter();
            let causes = events.filter(|event| event["kind"] == kind).map(|event| &event["cause"]);
            Vec::from_iter(causes.filter_map(Value::as_str)).join("\n")
        };
        let name = cluster.members[killed].name.clone();
        until(async || causes(&cluster, "election").contains(&name).then_some(())).await;
        for member in 0..3 {
            cluster.terminate(member).await;
        }
        cluster.start_all().await;
        assert!(causes(&cluster, "election").contains(&name));
        assert!(causes(&cluster, "handover").contains("stop"), "{}", causes(&cluster, "handover"));
    });
}

#[test]
fn du_counts_deleted_keys_and_status_shows_the_hold() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 1).flag("hold-cluster-version", true);
        let cluster = plan.start().await;
        let mut client = cluster.client(0);
        client.put_key("/config/a", &"c".repeat(2_000)).await.expect("it is served");
        for job in 0..5 {
            let key = format!("/jobs/{job}");
            client.put_key(&key, &"j".repeat(100_000)).await.expect("it is served");
            cluster.output(&format!("del {key}")).expect("it succeeds");
        }

        let first = parse(cluster.output("du -o json"))["prefixes"][0].take();
        assert_eq!(
            (&first["prefix"], &first["keys"]),
            (&json!(BASE64_STANDARD.encode("/jobs/")), &json!(0))
        );
        assert!(first["bytes"].as_u64() >= Some(500_000), "{first}");
        assert_eq!(parse(cluster.output("status -o json"))[0]["HoldsClusterVersion"], true);
        assert_eq!(cluster.metric(0, "jangada_holds_cluster_version").await, Some(1));
    });
}

#[test]
fn sighup_rereads_the_log_level_and_a_bad_file_ends_no_member() {
    run(LIMIT, async {
        let home = TempDir::new().expect("a temporary folder can be made");
        let [client, peer] = [(); 2].map(|()| crate::support::ports::free_port());
        let write = |level: &str| {
            let text = format!(
                "data-dir: data\nrelative-to-config-file: true\nlog-level: {level}\n\
                 listen-client-urls: http://127.0.0.1:{client}\n\
                 advertise-client-urls: http://127.0.0.1:{client}\n\
                 listen-peer-urls: http://127.0.0.1:{peer}\n"
            );
            fs::write(home.path().join("jangada.yaml"), text).expect("it is writable");
        };
        write("error");
        let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
        command.args(["server", "--config-file"]).arg(home.path().join("jangada.yaml"));
        let mut server = Process::start("m1", command, &home.path().join("log"));
        let put = || jangada(home.path(), &format!("put k v --endpoints 127.0.0.1:{client}"));
        until(async || put().ok()).await;
        assert!(!server.log().contains("\"info\""));

        write("loud");
        server.signal(Signal::HUP);
        server.logged("loud").await;
        write("info");
        server.signal(Signal::HUP);
        server.logged("reread the log level").await;
        until(async || put().ok()).await;
    });
}
