//! Python clients.

use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;

use super::LIMIT;
use crate::support::cluster::Cluster;
use crate::support::process::Process;
use crate::support::{run, third_party};

fn python(module: &str) -> Option<PathBuf> {
    let ours = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/foreign/bin/python");
    let named = std::env::var_os("JANGADA_PYTHON").map(PathBuf::from);
    named.into_iter().chain([ours, PathBuf::from("python3")]).find(|python| {
        let output = Command::new(python).args(["-c", &format!("import {module}")]).output();
        output.is_ok_and(|output| output.status.success())
    })
}

fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../suites/third_party").join(name)
}

fn drive(module: &str, name: &str) {
    let Some(python) = python(module) else {
        return third_party::skip(&format!("Python with the module {module}"));
    };
    run(LIMIT, async {
        let cluster = Cluster::three().await;
        let (_, authority) = cluster.members[1].client_url.split_once("://").expect("it is a URL");
        let (host, port) = authority.split_once(':').expect("it has a port");
        let output = Command::new(python)
            .arg(script(name))
            .args([host, port])
            .output()
            .expect("Python runs");
        let (out, error) =
            (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success() && out.trim_end().ends_with("passed"), "{out}\n{error}");
    });
}

#[test]
fn a_python_program_without_any_client_uses_the_gateway() {
    drive("urllib", "gateway.py");
}

#[test]
fn etcd3gw_works_unchanged() {
    drive("etcd3gw", "etcd3gw_client.py");
}

#[test]
fn etcetra_works_unchanged() {
    drive("etcetra", "etcetra_client.py");
}

#[test]
fn patroni_keeps_one_leader_despite_failures() {
    let Some(python) = python("patroni.dcs.etcd3") else {
        return third_party::skip("Python with the module patroni and its extra etcd3");
    };
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let mut command = Command::new(python);
        let urls = cluster.members.iter().map(|member| member.client_url.as_str());
        command
            .arg(script("patroni_store.py"))
            .args(urls.map(|url| url.trim_start_matches("http://")));
        let mut patroni = Process::start("patroni", command, &cluster.home().join("patroni.log"));
        patroni.logged("kill the leader").await;
        let leader = cluster.leader().await;
        cluster.kill(leader).await;
        patroni.signal(Signal::USR1);
        patroni.logged("passed").await;
    });
}
