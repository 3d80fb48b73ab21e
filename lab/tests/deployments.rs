//! Settings and commands that etcd's installers use.

use std::process::Command;
use std::time::Duration;

use crate::support::certificates::Authority;
use crate::support::client::Client;
use crate::support::cluster::{Cluster, Plan, Program, get_http};
use crate::support::disk::SmallDisk;
use crate::support::ports::free_port;
use crate::support::process::Process;
use crate::support::{run, third_party, until, users};
use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};

const LIMIT: Duration = Duration::from_secs(180);

fn jangada(line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jangada-lab"));
    command.args(line.split(' '));
    command
}

#[track_caller]
fn told(line: &str) -> String {
    let output = jangada(&format!("{line} --timeout 60s")).output().expect("it runs");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn status_fails_for_an_unstarted_member_and_without_a_leader() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 2).start().await;
        let url = cluster.members[0].client_url.clone();
        let peers = [format!("http://127.0.0.1:{}", free_port())];
        until(async || cluster.client(0).member_add(&peers, true).await.ok()).await;
        let status = format!("status --endpoints {url}");
        until(async || told(&format!("{status} --cluster")).contains("not started").then_some(()))
            .await;
        cluster.kill(1).await;
        until(async || cluster.client(0).status().await.ok().filter(|status| status.leader == 0))
            .await;
        let told = told(&format!("{status},{}", url.trim_start_matches("http://")));
        assert!(told.contains("have no leader") && told.contains("are one member"), "{told}");
    });
}

#[test]
fn a_watch_reports_that_no_member_answers() {
    run(LIMIT, async {
        let mut cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.client(0).put_key("a", "seen").await.expect("it serves");
        let line = format!("watch a --rev 1 --timeout 60s --endpoints {}", cluster.endpoints());
        let mut watch = Process::start("watch", jangada(&line), &cluster.home().join("watch.log"));
        watch.logged("seen").await;
        cluster.kill(0).await;
        watch.logged("; retrying").await;
    });
}

#[test]
fn a_snapshot_is_not_saved_from_different_clusters_or_twice_at_once() {
    run(LIMIT, async {
        let one = Plan::new(Program::Jangada, 1).start().await;
        let other = Plan::new(Program::Jangada, 1).start().await;
        let file = one.home().join("backup");
        let save = format!("snapshot save {} --endpoints {}", file.display(), one.endpoints());
        assert!(told(&format!("{save},{}", other.endpoints())).contains("different clusters"));
        let part = std::fs::File::create_new(one.home().join("backup.part")).expect("none is left");
        part.lock().expect("it is free");
        assert!(told(&save).contains("another 'snapshot save'"));
        assert!(!file.exists() && one.home().join("backup.part").exists());
    });
}

#[test]
fn a_snapshot_that_breaks_off_is_taken_from_the_next_endpoint() {
    run(LIMIT, async {
        let cluster = Plan::new(Program::Jangada, 1).start().await;
        cluster.client(0).put_key("large", &"x".repeat(1 << 20)).await.expect("it serves");
        let member = cluster.endpoints().replace("http://", "");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let proxy = listener.local_addr().expect("it is bound");
        let file = cluster.home().join("backup");
        let line = format!("snapshot save {} --endpoints {proxy},{member}", file.display());
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let mut member = TcpStream::connect(&member).await.expect("it runs");
                tokio::spawn(async move {
                    let ((mut requests, mut back), (responses, mut on)) =
                        (client.split(), member.split());
                    let mut responses = responses.take(256 << 10);
                    tokio::select! {
                        _ = tokio::io::copy(&mut requests, &mut on) => {}
                        _ = tokio::io::copy(&mut responses, &mut back) => {}
                    }
                });
            }
        });
        let command = jangada(&format!("{line} --timeout 60s"));
        let mut save = Process::start("save", command, &cluster.home().join("save.log"));
        save.logged("instead").await;
        assert!(save.ended().await.success() && file.exists());
    });
}

#[test]
fn the_gateway_limits_connections_and_frees_those_that_the_member_has_closed() {
    run(LIMIT, async {
        let member = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = format!("127.0.0.1:{}", free_port());
        let line = format!(
            "gateway start --max-connections 4 --listen-addr {address} --endpoints {}",
            member.local_addr().expect("it is bound")
        );
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut gateway = Process::start("gateway", jangada(&line), &folder.path().join("log"));
        gateway.logged("ready to proxy").await;
        let connect = async || TcpStream::connect(&address).await.expect("it listens");
        let is_passed_on = async |client: &mut TcpStream| {
            tokio::select! {
                accepted = member.accept() => accepted.ok(),
                _ = client.read_u8() => None,
            }
        };
        let (mut clients, mut accepted) = (Vec::new(), Vec::new());
        for _ in 0..4 {
            let mut client = connect().await;
            accepted.push(is_passed_on(&mut client).await.expect("a slot is free"));
            clients.push(client);
        }
        assert!(is_passed_on(&mut connect().await).await.is_none());
        drop(accepted);
        until(async || is_passed_on(&mut connect().await).await).await;
        drop(clients);
    });
}

#[test]
fn clients_connect_to_unix_sockets_and_to_a_port_for_http() {
    run(LIMIT, async {
        let http = format!("127.0.0.1:{}", free_port());
        let plan = Plan::new(Program::Jangada, 1).flag("auto-tls", true);
        let mut cluster = plan.flag("listen-client-http-urls", format!("http://{http}")).prepare();
        let sockets = ["unix", "unixs"]
            .map(|scheme| format!("{scheme}://{}/{scheme}", cluster.home().display()));
        let listen = format!("--listen-client-urls={},{}", cluster.endpoints(), sockets.join(","));
        for _ in 0..2 {
            cluster.start_with(0, &[&listen]);
            cluster.ready(0).await;
            for socket in &sockets {
                let line = format!(
                    "put a b --timeout 60s --insecure-skip-tls-verify --endpoints {socket}"
                );
                let output = jangada(&line).output().expect("it runs");
                assert!(output.status.success(), "{output:?}");
            }
            let version = until(async || get_http(&http, "/version").await).await;
            assert!(version.contains("etcdserver"), "{version}");
            Client::new(&format!("http://{http}")).status().await.expect_err("it has no gRPC");
            cluster.kill(0).await;
        }
    });
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs a second loopback address")]
fn members_dial_from_the_address_in_their_certificate() {
    run(LIMIT, async {
        let plan = Plan::new(Program::Jangada, 2).flag("peer-client-cert-auth", true);
        let mut cluster = plan.flag("feature-gates", "SetMemberLocalAddr=true").prepare();
        let authority = Authority::new(cluster.home(), "peers");
        let hosts = ["127.0.0.2", "127.0.0.3"];
        for (member, host) in cluster.members.iter_mut().zip(hosts) {
            member.peer_url = format!("https://{host}:{}", free_port());
        }
        for (member, host) in hosts.into_iter().enumerate() {
            let own = authority.issue("member", &[host]);
            let files =
                [("cert", &own.certificate), ("key", &own.key), ("trusted-ca", &authority.file)];
            let flags = files.map(|(name, path)| format!("--peer-{name}-file={}", path.display()));
            cluster.start_with(member, &flags.each_ref().map(String::as_str));
        }
        cluster.ready(0).await;
    });
}

#[test]
fn the_first_members_at_a_discovery_service_form_the_cluster() {
    run(LIMIT, async {
        let mut service = Plan::new(Program::Jangada, 1).start().await;
        let plan = Plan::new(Program::Jangada, 3).flag("initial-cluster", "");
        let plan = plan.flag("discovery-endpoints", service.endpoints());
        let mut cluster = plan.flag("discovery-token", "secret-token").prepare();
        cluster.start(0);
        cluster.process(0).logged("size key not found").await;
        assert!(!cluster.process(0).ended().await.success());

        let size = "/_etcd/registry/secret-token/_config/size";
        until(async || service.client(0).put_key(size, "2").await.ok()).await;
        cluster.start(0);
        cluster.process(0).logged("1 of 2 have registered").await;
        cluster.start(1);
        cluster.ready(1).await;
        let listed = until(async || cluster.client(1).member_list().await.ok()).await;
        assert_eq!(listed.members.len(), 2);
        cluster.start(2);
        cluster.process(2).logged("cluster is full").await;

        service.kill(0).await;
        cluster.kill(0).await;
        cluster.start(0);
        cluster.ready(0).await;
        assert!(!cluster.process(0).log().contains("secret-token"));
    });
}

#[test]
fn the_gateway_spreads_connections_over_the_members_that_run() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let address = format!("127.0.0.1:{}", free_port());
        let start =
            |to: &str| jangada(&format!("gateway start --listen-addr {address} --endpoints {to}"));
        let output = start(&address).output().expect("it runs");
        assert!(String::from_utf8_lossy(&output.stderr).contains("is the gateway itself"));

        let log = cluster.home().join("gateway.log");
        let mut gateway = Process::start("gateway", start(&cluster.endpoints()), &log);
        gateway.logged("ready to proxy").await;
        for running in [3, 2, 1] {
            let mut reached = std::collections::BTreeSet::new();
            for _ in 0..3 {
                let status = Client::new(&format!("http://{address}")).status().await;
                reached
                    .insert(status.expect("a member runs").header.map(|header| header.member_id));
            }
            assert_eq!(reached.len(), running);
            cluster.kill(running - 1).await;
        }
    });
}

#[test]
fn the_gateway_moves_the_clients_of_a_paused_member() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        let address = format!("127.0.0.1:{}", free_port());
        let line =
            format!("gateway start --listen-addr {address} --endpoints {}", cluster.endpoints());
        let mut gateway =
            Process::start("gateway", jangada(&line), &cluster.home().join("gateway.log"));
        gateway.logged("ready to proxy").await;
        let mut first = TcpStream::connect(&address).await.expect("it listens");
        cluster.process(0).signal(Signal::STOP);
        assert!(first.read_u8().await.is_err(), "the gateway closes the connection");
        for _ in 0..3 {
            Client::new(&format!("http://{address}")).status().await.expect("a member answers");
        }
    });
}

#[test]
fn etcd_accepts_our_tokens_for_each_family_of_signatures() {
    let Some(etcd) = third_party::etcds().pop() else { return third_party::skip("etcd") };
    let folder = tempfile::tempdir().expect("a temporary folder");
    let openssl = |line: &str| {
        let output = Command::new("openssl").args(line.split(' ')).current_dir(&folder).output();
        output.is_ok_and(|output| output.status.success())
    };
    for (method, algorithm) in [
        ("RS256", "RSA"),
        ("PS512", "RSA"),
        ("HS384", "RSA"),
        ("ES384", "EC -pkeyopt ec_paramgen_curve:P-384"),
    ] {
        if !openssl(&format!("genpkey -out private -algorithm {algorithm}"))
            || !openssl("pkey -in private -pubout -out public")
        {
            return third_party::skip("openssl");
        }
        let path = folder.path().display();
        let verifies = format!("jwt,sign-method={method},pub-key={path}/public");
        let signs = format!("{verifies},priv-key={path}/private");
        run(LIMIT, async {
            let start = async |program, tokens| {
                let plan = Plan::new(program, 1).flag("auth-token", tokens).flag("bcrypt-cost", 4);
                let cluster = plan.start().await;
                users::enable(&mut users::users(&cluster, 0)).await;
                cluster
            };
            let ours = start(Program::Jangada, &signs).await;
            let is_symmetric = method.starts_with("HS");
            let theirs =
                start(Program::Etcd(etcd.clone()), if is_symmetric { &signs } else { &verifies })
                    .await;
            let token = users::login(&ours, 0).await;
            let (claims, signature) = token.rsplit_once('.').expect("it is signed");
            let forged = format!("{claims}.{}", "A".repeat(signature.len()));
            users::disable(&ours, 0, &forged).await.expect_err(method);
            users::disable(&theirs, 0, &token).await.expect(method);
            users::disable(&ours, 0, &token).await.expect(method);
        });
    }
}

#[test]
fn clients_move_away_from_a_member_with_a_full_disk() {
    run(LIMIT, async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let Some(disk) = SmallDisk::mount(folder.path(), 32) else {
            return eprintln!("skipped: mounting a small disk needs root");
        };
        let plan = Plan::new(Program::Jangada, 3).folder(0, &folder.path().join("data"));
        let cluster = plan.start().await;
        let client = |line: &str| {
            jangada(&format!("{line} --timeout 60s --endpoints {}", cluster.endpoints()))
        };
        let mut watch =
            Process::start("watch", client("watch a --rev 1"), &cluster.home().join("watch.log"));
        until(async || cluster.client(1).put_key("a", "before").await.ok()).await;
        watch.logged("before").await;

        disk.fill();
        let is_cut_off = async || {
            cluster.client(1).put_key("large", &"x".repeat(512 << 10)).await.ok()?;
            let mut full = cluster.client(0);
            let put = tokio::time::timeout(Duration::from_secs(1), full.put_key("b", "")).await;
            put.ok()?.err().filter(|status| status.message().contains("on this member's disk"))
        };
        assert_eq!(until(is_cut_off).await.code(), tonic::Code::DeadlineExceeded);
        until(async || client("put a afterwards").output().ok().filter(|put| put.status.success()))
            .await;
        watch.logged("afterwards").await;

        let succeeds =
            |line: &str| client(line).output().ok().filter(|output| output.status.success());
        let lease = until(async || succeeds("lease grant 600")).await;
        let renew = format!("lease keep-alive --once {}", String::from_utf8_lossy(&lease.stdout));
        let line = format!("{} --endpoints {}", renew.trim(), cluster.members[0].client_url);
        let says = |line: &str, text: &str| {
            let told = jangada(line).output().ok()?.stderr;
            String::from_utf8_lossy(&told).contains(text).then_some(())
        };
        until(async || says(&line, "the member has a full disk")).await;
        until(async || succeeds(renew.trim())).await;
        let mut lock = Process::start("lock", client("lock l"), &cluster.home().join("lock.log"));
        lock.logged("l/").await;
        // The member still applies the entries that wait in memory for its log.
        until(async || {
            cluster.client(1).put_key("large", &"x".repeat(1 << 20)).await.ok()?;
            says(&format!("status --endpoints {}", cluster.endpoints()), "stays at entry")
        })
        .await;
    });
}

#[test]
fn a_frozen_member_is_reported_and_clients_skip_it() {
    run(LIMIT, async {
        let mut cluster = Cluster::three().await;
        cluster.process(0).signal(Signal::STOP);
        let save = format!("snapshot save {}/backup", cluster.home().display());
        for line in ["put a b", &save] {
            let mut command = jangada(&format!("{line} --endpoints {}", cluster.endpoints()));
            until(async || command.output().ok().filter(|output| output.status.success())).await;
        }
        cluster.process(1).signal(Signal::STOP);
        cluster.process(2).logged("1 of 3 members reachable (m3)").await;
    });
}

#[test]
fn a_restored_member_rejects_flags_that_contradict_the_restore() {
    run(LIMIT, async {
        let mut old = Plan::new(Program::Jangada, 1).start().await;
        let backup = format!("{}/backup", old.home().display());
        let succeed = |line: String| assert!(jangada(&line).status().expect("it runs").success());
        succeed(format!("snapshot save {backup} --timeout 60s --endpoints {}", old.endpoints()));
        old.terminate(0).await;
        let mut cluster = Plan::new(Program::Jangada, 3).prepare();
        succeed(format!(
            "snapshot restore {backup} --data-dir {}",
            cluster.members[0].data.display()
        ));
        let old_log = format!("--wal-dir={}/member/wal", old.members[0].data.display());
        for (flags, error) in [(&[&*old_log][..], "with another log"), (&[], "a cluster of one")] {
            cluster.start_with(0, flags);
            cluster.process(0).logged(error).await;
            assert!(!cluster.process(0).ended().await.success());
        }
    });
}
