//! Runs shell commands with our etcdctl and with the real one, and compares all that they print.
//!
//! A file in `scripts` is a transcript. A line that begins with `$` is a command for bash. It is
//! followed by its standard output, its standard error after `!`, and an exit status other than 0
//! after `?`. Each run has a new server with the same IDs, so even the output of writes is equal.
//!
//! The transcripts are recorded from the real program, so the ordinary tests do not need it. To
//! record them again, run `the_transcripts_are_those_of_the_real_etcdctl` with `REWRITE=1`.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use jangada_etcd::proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;
use pb::lease_client::LeaseClient;

use super::{LIMIT, links_in, originals};
use crate::support::certificates::Authority;
use crate::support::cluster::{Cluster, Plan, Program};
use crate::support::ports::free_port;
use crate::support::run;

macro_rules! scripts {
    ($($name:ident),*) => {
        const SCRIPTS: &[&str] = &[$(stringify!($name)),*];
        $(
            #[test]
            fn $name() {
                let name = stringify!($name);
                assert_equal(name, &recorded(name), &transcript(name, Program::Jangada, None));
            }
        )*
    };
}

scripts!(alarms, auth, connections, flags, keys, leases, locks, members, txn, utilities, watch);

fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/as_etcdctl/scripts").join(name)
}

fn recorded(name: &str) -> String {
    std::fs::read_to_string(file(&format!("{name}.txt"))).expect("the script exists")
}

fn assert_equal(name: &str, expected: &str, found: &str) {
    let pairs = expected.split("\n$ ").zip(found.split("\n$ "));
    let different = pairs.filter(|(expected, found)| expected != found);
    let each =
        different.map(|(expected, found)| format!("expected:\n{expected}\nfound:\n{found}\n"));
    assert!(expected == found, "{name}.txt:\n{}", each.collect::<Vec<_>>().join("\n"));
}

/// Runs the commands of a script with the programs in `folder`, or else with ours.
fn transcript(name: &str, server: Program, folder: Option<&Path>) -> String {
    run(LIMIT, async {
        let tls_port = free_port();
        let cluster = start(server, tls_port).await;
        if name == "alarms" {
            let (action, alarm) = (AlarmAction::Activate.into(), pb::AlarmType::Nospace.into());
            let request = pb::AlarmRequest { action, member_id: cluster.id(0).await, alarm };
            cluster.client(0).alarm(request).await.expect("it serves");
        }
        let folder = folder.map_or_else(|| links_in(cluster.home()), Path::to_owned);
        let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap_or_default());
        let address = cluster.endpoints().replace("http://", "");
        let mut transcript = String::new();
        for line in recorded(name).lines().filter(|line| line.starts_with(['$', '#'])) {
            writeln!(transcript, "{line}").expect("a string takes it");
            let Some(command) = line.strip_prefix("$ ") else { continue };
            let output = Command::new("bash")
                .args(["-c", command])
                .env_clear()
                .env("BASH_ENV", file("functions.sh"))
                .env("PATH", &path)
                .env("ADDRESS", &address)
                .env("TLS_ADDRESS", format!("127.0.0.1:{tls_port}"))
                .current_dir(cluster.home())
                .stdin(Stdio::null())
                .output();
            // The name is as long as the address, so that tables stay aligned.
            transcript +=
                &text_of(&output.expect("bash runs")).replace(&address, "127.0.0.1:PPORT");
        }
        transcript
    })
}

/// Starts a sole member with fixed IDs and the leases 1a and 2b. It also listens at `tls_port`.
async fn start(server: Program, tls_port: u16) -> Cluster {
    let peer_url = "http://127.0.0.1:2380";
    let mut plan = Plan::new(server.clone(), 1)
        .flag("initial-advertise-peer-urls", peer_url)
        .flag("initial-cluster", format!("m1={peer_url}"))
        .flag("initial-cluster-token", "scripts")
        .flag("bcrypt-cost", 4)
        .flag("cert-file", "server.crt")
        .flag("key-file", "server.key")
        .flag("trusted-ca-file", "ca.pem")
        .flag("client-cert-auth", true);
    if matches!(server, Program::Jangada) {
        plan = plan.flag("reported-version", "3.7.5");
    }
    let mut cluster = plan.prepare();
    let authority = Authority::new(cluster.home(), "ca");
    for name in ["server", "client"] {
        let (issued, path) = (authority.issue(name, &["127.0.0.1"]), cluster.home().join(name));
        std::fs::rename(issued.certificate, path.with_extension("crt")).expect("it can be moved");
        std::fs::rename(issued.key, path.with_extension("key")).expect("it can be moved");
    }
    let url = cluster.endpoints();
    cluster.start_with(0, &[&format!("--listen-client-urls={url},https://127.0.0.1:{tls_port}")]);
    cluster.ready(0).await;
    let endpoint = tonic::transport::Endpoint::from_shared(url).expect("a URL of this test");
    let mut leases = LeaseClient::new(endpoint.connect_lazy());
    for id in [0x1a, 0x2b] {
        leases.lease_grant(pb::LeaseGrantRequest { ttl: 3600, id }).await.expect("it serves");
    }
    cluster
}

/// Leaves out the diagnostics and the help text on standard error, which are each program's own.
fn text_of(output: &Output) -> String {
    let mut text = String::new();
    for line in output.stdout.split_inclusive(|byte| *byte == b'\n') {
        match line.strip_suffix(b"\n") {
            Some(line) => text += &format!("{}\n", escaped(line)),
            None => text += &format!("{} (no line feed)\n", escaped(line)),
        }
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    let mut in_help = false;
    for line in errors.lines() {
        in_help = line == "Usage:" || in_help && !line.starts_with("Error: ");
        let is_log = line.starts_with("{\"level\"") || line.starts_with("stty: ");
        let is_about_an_endpoint = line.starts_with("Warning: ") && line.contains("127.0.0.1");
        if !(in_help || is_log || is_about_an_endpoint) {
            text += &format!("! {line}\n");
        }
    }
    if !output.status.success() {
        text += &format!("? {}\n", output.status.code().unwrap_or(-1));
    }
    text
}

/// Writes bytes that are not text as `<ff>`.
fn escaped(line: &[u8]) -> String {
    let mut text = String::new();
    for chunk in line.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '\t' => text.push(letter),
                _ if letter.is_control() => text += &format!("<{:02x}>", u32::from(letter)),
                _ => text.push(letter),
            }
        }
        text.extend(chunk.invalid().iter().map(|byte| format!("<{byte:02x}>")));
    }
    text
}

mod nightly {
    use super::*;

    #[test]
    #[ignore = "needs etcdctl and etcdutl 3.7, which the nightly step `etcd` builds"]
    fn the_transcripts_are_those_of_the_real_etcdctl() {
        let (folder, _) = originals();
        for name in SCRIPTS {
            let real = transcript(name, Program::Jangada, Some(&folder));
            if std::env::var_os("REWRITE").is_some() {
                std::fs::write(file(&format!("{name}.txt")), &real).expect("it can be written");
            }
            assert_equal(name, &recorded(name), &real);
        }
    }

    #[test]
    #[ignore = "needs etcd, etcdctl and etcdutl 3.7, which the nightly step `etcd` builds"]
    fn the_real_etcdctl_prints_the_same_against_etcd() {
        let (folder, etcd) = originals();
        for name in SCRIPTS {
            let real = transcript(name, Program::Etcd(etcd.clone()), Some(&folder));
            assert_equal(name, &real, &transcript(name, Program::Etcd(etcd.clone()), None));
        }
    }

    #[test]
    #[ignore = "takes two minutes, and needs etcdctl 3.7, which the nightly step `etcd` builds"]
    fn check_perf_prints_what_the_real_etcdctl_prints() {
        let real = transcript("perf", Program::Jangada, Some(&originals().0));
        assert!(real.contains("Throughput"), "{real}");
        assert_equal("perf", &real, &transcript("perf", Program::Jangada, None));
    }
}
