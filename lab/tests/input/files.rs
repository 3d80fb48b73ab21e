//! Each kind of text file, saved as another editor would, gives the result of the clean file.
//!
//! The program may instead refuse blanks at the end of a line, if it says so.
//! `JANGADA_FILE_SEEDS` sets the number of seeds.

use std::fs;
use std::path::Path;
use std::process::Command;

use fastrand::Rng;
use serde_json::json;

use super::{LIMIT, with_input};
use crate::bad_input::assert_says;
use crate::consul::{self, agent};
use crate::support::certificates::{Authority, Issued};
use crate::support::cluster::{Plan, Program};
use crate::support::ports::free_port;
use crate::support::process::Process;
use crate::support::{run, until};
use crate::zookeeper::client::Client;
use crate::zookeeper::ensemble::Ensemble;

const SEEDS: u64 = 10;

/// Saves files, each with habits that its seed chooses.
struct Editor {
    rng: Rng,
    has_added_blanks: bool,
}

impl Editor {
    fn all() -> impl Iterator<Item = Editor> {
        let count = std::env::var("JANGADA_FILE_SEEDS").ok().and_then(|count| count.parse().ok());
        (0..count.unwrap_or(SEEDS)).map(|seed| {
            println!("seed {seed}");
            Editor { rng: Rng::with_seed(seed), has_added_blanks: false }
        })
    }

    fn choose(&mut self, choices: &[&'static str]) -> &'static str {
        self.rng.choice(choices).expect("there are choices")
    }

    fn encode(&mut self, clean: &str) -> Vec<u8> {
        let (line_end, blank) =
            (self.choose(&["\n", "\r\n"]), self.choose(&["", "", "", " ", "\t"]));
        self.has_added_blanks |= !blank.is_empty();
        let lines = Vec::from_iter(clean.lines().map(|line| format!("{line}{blank}")));
        let text = lines.join(line_end) + &line_end.repeat(self.rng.usize(..3));
        let marked = format!("\u{feff}{text}");
        match self.rng.u8(..6) {
            0 => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            1 => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            2 | 3 => marked.into_bytes(),
            _ => text.into_bytes(),
        }
    }

    fn save(&mut self, path: &Path, clean: &str) {
        fs::write(path, self.encode(clean)).expect("a file can be written");
    }

    fn save_again(&mut self, path: &Path) {
        self.save(path, &read(path));
    }

    /// Waits until the process has logged `ready`, or has ended because of this editor's blanks.
    async fn is_served_by(&self, process: &Process, ready: &str) -> bool {
        until(async || (process.status().is_some() || process.log().contains(ready)).then_some(()))
            .await;
        if process.status().is_some() {
            assert!(self.has_added_blanks, "{}", process.log());
            assert_says(&process.log(), &["blank"]);
        }
        process.status().is_none()
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("the file was written")
}

#[test]
fn a_members_settings_password_and_certificates_survive_any_editor() {
    let mut served = 0;
    for mut editor in Editor::all() {
        run(LIMIT, async {
            let cluster = Plan::new(Program::Jangada, 1).prepare();
            let (home, peer_url) = (cluster.home(), &cluster.members[0].peer_url);
            let authorities = ["old", "new"].map(|name| Authority::new(home, name));
            let server = authorities[0].issue("server", &["127.0.0.1"]);
            let client = authorities[1].issue("client", &[]);
            let revoked = authorities.each_ref().map(|authority| authority.issue("gone", &[]));

            // Templates and secret stores drop the line break between two files.
            let (mut trusted, mut lists) = (String::new(), String::new());
            for (authority, revoked) in authorities.iter().zip(&revoked) {
                authority.revoke(&[revoked], &home.join("list"));
                let joint = editor.choose(&["", "\n"]);
                trusted.extend([read(&authority.file).trim_end(), joint]);
                lists.extend([read(&home.join("list")).trim_end(), joint]);
            }
            editor.save(&home.join("trusted"), &trusted);
            editor.save(&home.join("lists"), &lists);
            for file in [&server.certificate, &server.key, &client.certificate, &client.key] {
                editor.save_again(file);
            }
            editor.save(&home.join("password"), "s3 cret");

            // etcd reads a repeated key, Helm's exponents, and a final `---`.
            let url = format!("https://127.0.0.1:{}", free_port());
            let (certificate, key) = (server.certificate.display(), server.key.display());
            let settings = format!(
                "name: first\nname: m\ninitial-cluster: m={peer_url}\nbcrypt-cost: 4\n\
                 listen-peer-urls: {peer_url}\ninitial-advertise-peer-urls: {peer_url}\n\
                 listen-client-urls: {url}\nadvertise-client-urls: {url}\n\
                 quota-backend-bytes: 8.589934592e+09\nroot-password-file: password\n\
                 client-crl-file: lists\nclient-transport-security:\n  cert-file: {certificate}\n  \
                 key-file: {key}\n  trusted-ca-file: trusted\n---"
            );
            editor.save(&home.join("m.yaml"), &settings);
            let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
            command.args(["server", "--config-file=m.yaml"]).current_dir(home);
            let process = Process::start("m", command, &home.join("m.log"));
            if !editor.is_served_by(&process, "ready to serve client requests").await {
                return;
            }

            let is_admitted = |own: &Issued| {
                let words = ["put", "a", "1", "--cacert=trusted", "--user=root:s3 cret"];
                let mut command = cluster.jangada(0, &words);
                command.args(["--endpoints", &url, "--cert"]).arg(&own.certificate);
                command.arg("--key").arg(&own.key).output().expect("it runs").status.success()
            };
            until(async || is_admitted(&client).then_some(())).await;
            assert!(!revoked.iter().any(is_admitted));
            served += 1;
        });
    }
    assert!(served > 0);
}

#[test]
fn the_members_file_and_a_transaction_survive_any_editor() {
    for mut editor in Editor::all() {
        run(LIMIT, async {
            let mut cluster = Plan::joining(1).prepare();
            editor.save_again(&cluster.home().join("members"));
            cluster.begin().await;

            let text = editor.encode("create(\"a\") = \"0\"\n\nput a 1\n\nput a 2");
            let output = with_input(cluster.jangada(0, &["txn"]), &text);
            assert!(output.status.success(), "{output:?}");
            let found = cluster.client(0).get_key("a").await.expect("it is served");
            assert_eq!(found.as_deref(), Some("1"));
        });
    }
}

#[test]
fn an_agents_services_survive_any_editor() {
    run(LIMIT, async {
        let (cluster, member) = consul::start_one().await;
        for (number, mut editor) in Editor::all().enumerate() {
            let folder = cluster.home().join(format!("n{number}.d"));
            fs::create_dir(&folder).expect("a folder can be made");
            let in_json = |name| format!("{:#}", json!({"service": {"name": name, "port": 80}}));
            editor.save(&folder.join("a.json"), &in_json("a"));
            editor.save(&folder.join("b.hcl"), &in_json("b"));
            editor.save(&folder.join("c.hcl"), "service {\n  name = \"c\" # C\n  port = 80\n}");
            editor.save(&folder.join("empty.json"), "");

            let flags = format!("--node=n{number} --data-dir=n{number} --config-dir=n{number}.d");
            let (mut process, agent) = agent::spawn_at(&cluster, &member.url, &flags);
            process.logged("listening for Consul's clients").await;
            let services = agent.get("agent/services").await;
            assert_eq!(["a", "b", "c"].map(|name| &services[name]["Port"]), [80; 3]);
        }
    });
}

#[test]
fn zookeepers_settings_survive_any_editor() {
    for mut editor in Editor::all() {
        run(LIMIT, async {
            let mut ensemble = Ensemble::plan(1, 1, "");
            let server = &mut ensemble.servers[0];
            editor.save_again(&server.data.with_extension("cfg"));
            editor.save_again(&server.data.join("myid"));
            server.spawn(&[]);
            server.mode().await;

            // The first line names the directory.
            assert!(fs::read_dir(&server.data).expect("it is a folder").count() > 1);
            let created = Client::connect(server.port).await.create("/a", "1", 0).await;
            assert!(created.is_ok(), "{created:?}");
        });
    }
}
