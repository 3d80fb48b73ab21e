//! `jangada zookeeper`, with real processes. The suites of ZooKeeper's clients, and the comparison
//! with ZooKeeper itself, are in `lab/suites/zookeeper`.

pub(crate) mod client;
pub(crate) mod ensemble;
mod metrics;
mod moving;
mod scripts;

use std::fs;
use std::process::Command;
use std::time::Duration;

use bytes::BufMut;
use client::{Client, Session, word};
use ensemble::{BINARY, Ensemble, Server};
use jangada_tls::{Dialer, DialerSettings, KeyPair, Passwords, Protocol, Trust};
use jangada_zookeeper::wire::{Code, Put, Reader, op, put_create};
use rustix::process::Signal;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::pages::browser::Browser;
use crate::support::http::Http;
use crate::support::ports::{free_base_port, free_port};
use crate::support::process::Process;
use crate::support::{run, until};

const LIMIT: Duration = Duration::from_secs(240);

const CRATES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../crates");

const PERSISTENT: i32 = 0;
const EPHEMERAL: i32 = 1;
const EPHEMERAL_SEQUENTIAL: i32 = 3;

async fn data_on(port: u16, path: &str) -> Result<String, i32> {
    Client::connect(port).await.get(path).await.map(|(data, _)| data)
}

#[test]
fn a_pipeline_and_its_connection_outlast_the_leader() {
    // The long timeout keeps a slow machine from being taken for a lost quorum.
    const SETTINGS: &str = "jangada.electionTimeout=4000";
    const WRITES: i32 = 3000;
    run(LIMIT, async {
        let mut ensemble = Ensemble::start(3, SETTINGS).await;
        let leader = ensemble.leader().await;
        let mut client = Client::connect(ensemble.servers[(leader + 1) % 3].port).await;
        client.create("/counter", "", EPHEMERAL).await.expect("it is new");
        for version in 0..WRITES {
            let set = |out: &mut Vec<u8>| {
                out.put_string("/counter");
                out.put_buffer(None);
                out.put_i32(version);
            };
            client.send(op::SET_DATA, set).await;
            if version == WRITES / 2 {
                ensemble.servers[leader].process().signal(Signal::KILL);
            }
        }
        for version in 1..=WRITES {
            let stat = client.reply().await.map(|body| Reader(&body).stat());
            assert_eq!(stat.map(|decoded| decoded.map(|stat| stat.version)), Ok(Ok(version)));
        }
    });
}

#[test]
fn a_session_moves_between_members_and_its_nodes_go_when_it_expires() {
    run(LIMIT, async {
        let ensemble = Ensemble::start(3, "jangada.linearizableReads=true").await;
        let ports: Vec<u16> = ensemble.servers.iter().map(|server| server.port).collect();
        let (mut first, mut observer) =
            (Client::connect(ports[0]).await, Client::connect(ports[2]).await);
        first.create("/lock", "", EPHEMERAL).await.expect("it is new");
        assert_eq!(
            observer.get("/lock").await.map(|(_, stat)| stat.ephemeral_owner),
            Ok(first.session.id)
        );
        let short = Session { timeout_ms: 3000, ..first.session.clone() };
        assert_eq!(Client::resume(ports[1], &short).await.session, short);
        assert!(first.frame().await.is_err(), "the old connection is closed");
        until(async || observer.get("/lock").await.err()).await;
        assert_eq!(Client::resume(ports[0], &short).await.session.id, 0);
    });
}

/// Starts a server, and returns as soon as it shows a mode, as an eager script for rolling restarts
/// does. The growing pauses of [`until`] would miss a mode that comes a few milliseconds too early.
async fn start_eagerly(server: &mut Server) {
    server.spawn(&[]);
    while !word(server.port, "srvr").await.contains("Mode: ") {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Once a server shows its mode, the ensemble must outlast the loss of any other.
#[test]
fn a_majority_bootstraps_only_on_an_order_and_late_or_wiped_servers_join_by_themselves() {
    run(LIMIT, async {
        let mut ensemble = Ensemble::plan(3, 3, "");
        ensemble.start_without(0).await;
        Client::connect(ensemble.servers[1].port)
            .await
            .create("/kept", "yes", PERSISTENT)
            .await
            .expect("it is new");
        start_eagerly(&mut ensemble.servers[0]).await;
        for number in [1, 2] {
            ensemble.servers[number].wipe().await;
            start_eagerly(&mut ensemble.servers[number]).await;
        }
        ensemble.servers[0].kill().await;
        assert_eq!(data_on(ensemble.servers[2].port, "/kept").await.as_deref(), Ok("yes"));
    });
}

#[test]
fn a_server_without_the_secret_is_not_admitted() {
    run(LIMIT, async {
        let mut ensemble = Ensemble::plan(3, 3, "");
        let secret = ensemble.folder.path().join("secret");
        fs::write(&secret, "0123456789abcdef\n").expect("it is writable");
        let setting = format!("jangada.secretFile={}", secret.display());
        (0..2).for_each(|number| ensemble.configure(number, 3, &setting));
        ensemble.servers.iter_mut().for_each(|server| server.spawn(&[]));
        ensemble.servers[2].process().logged("another cluster secret").await;
        ensemble.servers[2].kill().await;
        ensemble.configure(2, 3, &setting);
        ensemble.start_all([2]).await;
    });
}

#[test]
fn a_wiped_majority_waits_until_the_survivor_is_forced() {
    run(LIMIT, async {
        let mut ensemble = Ensemble::start(3, "").await;
        Client::connect(ensemble.servers[2].port)
            .await
            .create("/kept", "yes", PERSISTENT)
            .await
            .expect("it is new");
        ensemble.servers[0].wipe().await;
        ensemble.servers[1].wipe().await;
        ensemble.servers[..2].iter_mut().for_each(|server| server.spawn(&[]));
        ensemble.servers[0].process().logged("--force-new-cluster").await;
        assert!(word(ensemble.servers[0].port, "srvr").await.contains("not currently serving"));
        ensemble.servers[2].process().logged("has lost its majority").await;

        // While the survivor is down, the others could not tell their loss from a first start.
        ensemble.servers[0].kill().await;
        ensemble.servers[2].process().signal(Signal::TERM);
        assert!(ensemble.servers[2].process().ended().await.success());
        ensemble.servers[2].spawn(&["--force-new-cluster"]);
        ensemble.servers[2].mode().await;
        ensemble.start_all([0]).await;
        ensemble.servers[1].mode().await;
        assert_eq!(data_on(ensemble.servers[0].port, "/kept").await.as_deref(), Ok("yes"));
    });
}

/// ZooKeeper 3.9 writes `zoo.cfg.dynamic.N` after a reconfig, and operators' probes read that file.
#[test]
fn the_files_follow_a_reconfig_and_the_first_server_is_repaired_even_without_them() {
    run(LIMIT, async {
        const SETTINGS: &str = "reconfigEnabled=true\nstandaloneEnabled=false";
        let mut ensemble = Ensemble::plan(3, 1, SETTINGS);
        ensemble.start_all([0]).await;
        let mut client = Client::connect(ensemble.servers[0].port).await;
        client.log_in("super:test").await;
        client.create("/a", "1", PERSISTENT).await.expect("it serves");
        for number in [1, 2] {
            ensemble.servers[number].spawn(&[]);
            ensemble.servers[number].process().logged("waits").await;
            client.reconfig(&ensemble.servers[number].line, "").await.expect("it is waiting");
            ensemble.servers[number].mode().await;
        }
        let file = ensemble.servers[0].data.with_extension("cfg");
        until(async || {
            let text = fs::read_to_string(&file).ok()?;
            let path = text.lines().find_map(|line| line.strip_prefix("dynamicConfigFile="))?;
            fs::read_to_string(path).ok()?.contains("server.3=").then_some(())
        })
        .await;

        until(async || (ensemble.servers[2].mode().await != "observer").then_some(())).await;
        ensemble.servers[0].wipe().await;
        ensemble.configure(0, 1, SETTINGS);
        ensemble.start_all([0]).await;
        assert_eq!(data_on(ensemble.servers[0].port, "/a").await.as_deref(), Ok("1"));
    });
}

#[test]
fn servers_begin_an_empty_ensemble_only_if_they_may_and_then_grow_from_one() {
    run(LIMIT, async {
        const SETTINGS: &str = "db.autocreate=false\nreconfigEnabled=true";
        let mut ensemble = Ensemble::plan(3, 3, SETTINGS);
        ensemble.configure(0, 0, SETTINGS);
        ensemble.servers[0].spawn(&[]);
        ensemble.servers[0].process().logged("must never begin an empty cluster").await;
        let marker = ensemble.servers[0].data.join("initialize");
        fs::write(&marker, "").expect("it is writable");
        assert_eq!(ensemble.servers[0].mode().await, "standalone");
        let mut client = Client::connect(ensemble.servers[0].port).await;
        client.create("/a", "1", PERSISTENT).await.expect("it serves");
        until(async || (!marker.exists()).then_some(())).await;

        // The two new servers are a majority, and start first.
        ensemble.servers[0].kill().await;
        [1, 2].into_iter().for_each(|number| ensemble.servers[number].spawn(&[]));
        ensemble.servers[1].process().logged("server.1 may hold data").await;
        ensemble.configure(0, 3, SETTINGS);
        ensemble.start_all([0]).await;
        ensemble.servers[2].mode().await;
        assert_eq!(data_on(ensemble.servers[2].port, "/a").await.as_deref(), Ok("1"));
    });
}

#[test]
fn reconfig_adds_demotes_removes_and_adds_again() {
    run(LIMIT, async {
        let mut ensemble = Ensemble::plan(4, 3, "reconfigEnabled=true");
        ensemble.start_all(0..3).await;
        let lines: Vec<String> =
            ensemble.servers.iter().map(|server| server.line.clone()).collect();
        let mut client = Client::connect(ensemble.servers[0].port).await;
        assert_eq!(client.reconfig("", "3").await, Err(Code::NoAuth as i32));
        client.log_in("super:test").await;
        assert_eq!(client.reconfig(&lines[3], "2,3").await, Err(Code::NewConfigNoQuorum as i32));

        ensemble.servers[3].spawn(&[]);
        let text = client
            .reconfig(&format!("{},{}", lines[3], lines[1].replace(';', ":observer;")), "")
            .await;
        assert_eq!(client.get("/zookeeper/config").await.map(|(data, _)| data), text);
        ensemble.servers[3].mode().await;
        until(async || (ensemble.servers[1].mode().await == "observer").then_some(())).await;
        let mut leaving = Client::connect(ensemble.servers[2].port).await;
        client.reconfig("", "3").await.expect("two participants remain");
        leaving.create("/left", "", PERSISTENT).await.expect("a removed server keeps its clients");
        ensemble.servers[2].kill().await;
        until(async || {
            let logs = [0, 3].map(|number| ensemble.servers[number].process().log());
            logs.iter().any(|log| log.contains("is no longer a member")).then_some(())
        })
        .await;
        ensemble.servers[2].spawn(&[]);
        ensemble.servers[2].process().logged("member.former").await;

        // It returns with another port for clients, which its file does not have.
        client.reconfig(&lines[2], "").await.expect("it is waiting");
        ensemble.servers[2].mode().await;
        let (old, new) = (ensemble.servers[2].port, free_port());
        let taken = format!(":{}", ensemble.servers[0].port);
        client.reconfig(&lines[2].replace(&format!(":{old}"), &taken), "").await.expect("it runs");
        ensemble.servers[2].process().logged("keeping the old port").await;
        client
            .reconfig(&lines[2].replace(&format!(":{old}"), &format!(":{new}")), "")
            .await
            .expect("it runs");
        assert!(
            data_on(new, "/zookeeper/config")
                .await
                .is_ok_and(|config| config.contains(&format!(":{new}")))
        );
    });
}

#[test]
fn a_standalone_server_grows_and_shrinks_with_its_files() {
    run(LIMIT, async {
        let mut ensemble = Ensemble::plan(4, 1, "");
        ensemble.start_all([0]).await;
        assert_eq!(ensemble.servers[0].mode().await, "standalone");
        Client::connect(ensemble.servers[0].port)
            .await
            .create("/kept", "yes", PERSISTENT)
            .await
            .expect("it is new");

        // The new servers come first, and are a majority. They must not begin without the data.
        (0..4).for_each(|number| ensemble.configure(number, 4, ""));
        ensemble.servers[1..].iter_mut().for_each(|server| server.spawn(&[]));
        ensemble.servers[1].process().logged("server.1 may hold data").await;
        ensemble.servers[0].kill().await;
        ensemble.start_all([0]).await;
        for server in &ensemble.servers[1..] {
            server.mode().await;
        }
        assert_eq!(data_on(ensemble.servers[3].port, "/kept").await.as_deref(), Ok("yes"));

        for number in 0..3 {
            ensemble.configure(number, 3, "");
            ensemble.servers[number].kill().await;
            ensemble.start_all([number]).await;
        }
        ensemble.servers[3].kill().await;
        until(async || {
            word(ensemble.servers[0].port, "mntr").await.contains("zk_quorum_size\t3").then_some(())
        })
        .await;

        for server in &mut ensemble.servers[..3] {
            server.kill().await;
        }
        ensemble.configure(0, 1, "");
        ensemble.servers[0].spawn(&["--force-new-cluster"]);
        assert_eq!(ensemble.servers[0].mode().await, "standalone");
        assert_eq!(data_on(ensemble.servers[0].port, "/kept").await.as_deref(), Ok("yes"));
    });
}

#[test]
fn a_member_without_a_quorum_closes_its_connections_and_serves_only_readers() {
    run(LIMIT, async {
        let mut ensemble = Ensemble::start(2, "readonlymode.enabled=true").await;
        let (port, mut client) =
            (ensemble.servers[0].port, Client::connect(ensemble.servers[0].port).await);
        client.create("/kept", "yes", PERSISTENT).await.expect("it is new");
        ensemble.servers[1].kill().await;
        assert!(client.frame().await.is_err());
        let mut reader =
            Client::resume(port, &Session { is_read_only: true, ..Session::default() }).await;
        assert!(reader.session.is_read_only && word(port, "isro").await == "ro");
        assert!(reader.get("/kept").await.is_ok());
        assert_eq!(reader.create("/new", "", PERSISTENT).await, Err(Code::NotReadOnly as i32));

        ensemble.start_all([1]).await;
        assert!(reader.frame().await.is_err());
        assert_eq!(Client::resume(port, &client.session).await.session, client.session);
    });
}

#[test]
fn a_scheduled_backup_and_a_downloaded_snapshot_each_begin_a_new_ensemble() {
    run(LIMIT, async {
        let backups = tempfile::tempdir().expect("a temporary folder");
        let (folder, file) = (backups.path().join("scheduled"), backups.path().join("snapshot"));
        let mut old = Ensemble::start(1, "").await;
        let mut client = Client::connect(old.servers[0].port).await;
        client
            .create("/kept", "yes", PERSISTENT)
            .await
            .and(client.create("/lock", "", EPHEMERAL).await)
            .expect("they are new");
        let mut http = Http::connect(&old.servers[0].admin_url).await;
        assert_eq!(
            http.ask("GET", "/commands/snapshot", &[("authorization", "digest super:no")], "")
                .await
                .status,
            403
        );
        let snapshot = http
            .ask("GET", "/commands/snapshot", &[("authorization", "digest super:test")], "")
            .await;
        fs::write(&file, snapshot.body).expect("it is writable");
        fs::create_dir(&folder).expect("it is writable");
        old.configure(0, 1, &format!("jangada.backup.url={}", folder.display()));
        old.servers[0].kill().await;
        old.servers[0].spawn(&[]);
        old.servers[0].process().logged("took a backup").await;

        // After a restore has failed, the servers wait for a backup, whichever of them gets it.
        let mut new = Ensemble::plan(2, 2, "");
        let damaged = folder.with_extension("damaged");
        fs::write(&damaged, "no snapshot").expect("it is writable");
        new.servers[0].spawn(&["--restore-from", &damaged.to_string_lossy()]);
        new.servers[1].spawn(&[]);
        assert!(!new.servers[0].process().ended().await.success());
        new.servers[0].spawn(&[]);
        new.servers[0].process().logged("bootstrapped to restore a backup").await;
        new.servers[1].kill().await;
        new.servers[1].spawn(&["--restore-from", &folder.to_string_lossy()]);
        new.servers[0].mode().await;
        assert_eq!(data_on(new.servers[0].port, "/kept").await.as_deref(), Ok("yes"));
        drop(new);

        for source in [folder, file] {
            let mut new = Ensemble::plan(2, 2, "");
            new.servers[1].spawn(&["--restore-from", &source.to_string_lossy()]);
            new.start_all([0]).await;
            assert_eq!(data_on(new.servers[0].port, "/kept").await.as_deref(), Ok("yes"));
            assert_eq!(data_on(new.servers[0].port, "/lock").await, Err(Code::NoNode as i32));
        }
    });
}

#[test]
fn a_place_without_a_backup_stops_only_a_server_without_data_and_bootstraps_nothing() {
    run(LIMIT, async {
        let mut ensemble = Ensemble::plan(1, 1, "");
        let empty = tempfile::tempdir().expect("a temporary folder");
        let places = ["", "file", "folder/"].map(|name| empty.path().join(name));
        let server = &mut ensemble.servers[0];
        for place in &places {
            server.spawn(&["--restore-from", &place.to_string_lossy()]);
            assert!(!server.process().ended().await.success());
        }
        let log = server.process().log();
        assert!(log.contains("must name a backup") && !log.contains("bootstrapping"), "{log}");
        server.spawn(&[]);
        server.mode().await;
        server.kill().await;
        server.spawn(&["--restore-from", &places[0].to_string_lossy()]);
        server.mode().await;
    });
}

#[test]
fn a_plain_create_with_the_container_flag_makes_a_container_only_in_a_multi() {
    const CONTAINER: i32 = 4;
    run(LIMIT, async {
        let ensemble = Ensemble::start(1, "znode.container.checkIntervalMs=50").await;
        let mut client = Client::connect(ensemble.servers[0].port).await;
        client.create("/alone", "", CONTAINER).await.expect("it is new");
        let multi = client.ask(op::MULTI, |out| {
            out.put_part(op::CREATE, -1);
            put_create(out, "/part", b"", CONTAINER);
            for child in ["/alone/child", "/part/child"] {
                out.put_part(op::CREATE, -1);
                put_create(out, child, b"", PERSISTENT);
                out.put_part(op::DELETE, -1);
                out.put_string(child);
                out.put_i32(-1);
            }
            out.put_end_of_parts();
        });
        let reply = multi.await.expect("it is valid");
        assert_eq!(Reader(&reply).i32(), Ok(op::CREATE2));
        until(async || client.get("/part").await.err()).await;
        assert!(client.get("/alone").await.is_ok());
    });
}

#[test]
fn the_help_has_no_options_of_etcds_clients() {
    let output = Command::new(BINARY).args(["zookeeper", "--help"]).output().expect("it runs");
    let help = String::from_utf8_lossy(&output.stdout);
    assert!(help.contains("--restore-from"), "{help}");
    assert!(!["--endpoints", "--output", "DNS"].iter().any(|text| help.contains(text)), "{help}");
}

#[test]
fn a_guest_gets_a_guarded_node_on_no_port_and_each_attempt_is_audited() {
    run(LIMIT, async {
        let ensemble = Ensemble::start(1, "audit.enable=true").await;
        let server = &ensemble.servers[0];
        let read_log = || fs::read_to_string(server.data.join("audit.log")).ok();
        until(async || read_log().filter(|log| log.contains("bootstrap"))).await;
        let give_to_self = |path: &'static str| {
            move |out: &mut Vec<u8>| {
                out.put_string(path);
                [1, 31].into_iter().for_each(|number| out.put_i32(number));
                ["auth", ""].into_iter().for_each(|text| out.put_string(text));
                out.put_i32(-1);
            }
        };
        let mut owner = Client::connect(server.port).await;
        owner.log_in("owner:secret").await;
        owner.create("/vault", "secret", PERSISTENT).await.expect("it is new");
        owner.create("/vault/hidden-", "", EPHEMERAL_SEQUENTIAL).await.expect("it is new");
        owner.ask(op::SET_ACL, give_to_self("/vault")).await.expect("everybody may");
        let mut guest = Client::connect(server.port).await;
        guest.log_in("guest:secret").await;
        guest.ask(op::SET_ACL, give_to_self("/")).await.expect("everybody may");
        assert_eq!(guest.get("/vault").await.err(), Some(Code::NoAuth as i32));
        assert_eq!(guest.create("/vault/a", "", PERSISTENT).await, Err(Code::NoAuth as i32));
        let multi = guest.ask(op::MULTI, |out| {
            out.put_part(op::DELETE, -1);
            out.put_string("/vault/hidden-0000000000");
            out.put_i32(-1);
            out.put_end_of_parts();
        });
        multi.await.expect("only its part fails");
        for path in ["/commands/snapshot", "/api/node?path=/vault", "/api/sessions"] {
            let mut http = Http::connect(&server.admin_url).await;
            let login = [("authorization", "digest guest:secret")];
            let response = http.ask("GET", path, &login, "").await;
            let body = String::from_utf8_lossy(&response.body);
            assert_eq!(response.status == 403, path.ends_with("snapshot"), "{path}: {body}");
            assert!(!body.contains("secret") && !body.contains("hidden"), "{path}: {body}");
        }

        let log = until(async || read_log().filter(|log| log.lines().count() >= 11)).await;
        let describe = |line: &str| {
            let line: serde_json::Value = serde_json::from_str(line).expect("it is JSON");
            let fields = ["user", "action", "path", "method", "result"];
            fields.iter().filter_map(|name| line[name].as_str()).collect::<Vec<_>>().join(" ")
        };
        let expected = [
            "start",
            "cluster_event",
            "owner create /vault ok",
            "owner create /vault/hidden-0000000000 ok",
            "owner set_acl /vault ok",
            "guest set_acl / ok",
            "guest read /vault refused",
            "guest create /vault/a refused",
            "guest delete /vault/hidden-0000000000 refused",
            "guest call GET /commands/snapshot refused",
            "guest read /vault refused",
        ];
        assert_eq!(log.lines().map(describe).collect::<Vec<_>>(), expected);
        assert!(!log.contains("secret"), "{log}");
    });
}

#[test]
fn probes_are_answered_while_clients_have_all_sessions() {
    run(LIMIT, async {
        let ensemble = Ensemble::start(1, "maxCnxns=3").await;
        let port = ensemble.servers[0].port;
        let _sessions =
            [Client::connect(port).await, Client::connect(port).await, Client::connect(port).await];
        let stream = TcpStream::connect(("127.0.0.1", port)).await.expect("it listens");
        assert!(Client::greet(stream, &Session::default()).await.is_err());
        assert_eq!(word(port, "ruok").await, "imok");
    });
}

#[test]
fn a_malformed_or_oversized_frame_ends_only_its_connection() {
    run(LIMIT, async {
        let ensemble = Ensemble::start(1, "").await;
        let (port, mut bystander) =
            (ensemble.servers[0].port, Client::connect(ensemble.servers[0].port).await);
        let truncated = [8, 1, op::CREATE].map(i32::to_be_bytes).concat();
        for frame in
            [&truncated[..], &(1_i32 << 20).to_be_bytes(), &(-1_i32).to_be_bytes(), &[0; 4]]
        {
            let mut client = Client::connect(port).await;
            client.stream.write_all(frame).await.expect("it is open");
            assert!(client.frame().await.is_err());
            assert_eq!(Client::resume(port, &client.session).await.session, client.session);
        }
        let large = "x".repeat(1_048_000);
        bystander.create("/large", &large, PERSISTENT).await.expect("it fits");
        assert!(bystander.get("/large").await.is_ok_and(|(data, _)| data == large));
    });
}

#[test]
fn key_stores_secure_peers_and_clients_and_a_certificate_is_an_identity() {
    run(LIMIT, async {
        let store = |ending: &str| format!("{CRATES}/tls/testdata/keys.{ending}");
        let settings = [("ssl", "jks"), ("ssl.quorum", "p12")].map(|(prefix, ending)| {
            let lines = |kind| {
                format!(
                    "{prefix}.{kind}.location={}\n{prefix}.{kind}.password=secret\n",
                    store(ending)
                )
            };
            lines("keyStore") + &lines("trustStore")
        });
        let ensemble = Ensemble::start(
            2,
            &format!("{}sslQuorum=true\nclient.portUnification=true", settings.concat()),
        )
        .await;
        let connect = async |own: Option<KeyPair>| {
            let dialer = Dialer::open(DialerSettings {
                own,
                trust: Trust::File(store("jks").into()),
                passwords: Passwords { own: "secret".to_owned(), trusted: String::new() },
                server_name: None,
                protocol: Protocol::default(),
                alpn_protocols: Vec::new(),
            });
            let stream = TcpStream::connect(("127.0.0.1", ensemble.servers[1].port)).await?;
            Client::greet(
                dialer.expect("the store is whole").connect("localhost", stream).await?,
                &Session::default(),
            )
            .await
        };
        let pair =
            |ending| KeyPair { certificate: store(ending).into(), key: store(ending).into() };
        assert!(connect(None).await.is_err() && connect(Some(pair("p12"))).await.is_err());
        let mut owner = connect(Some(pair("jks"))).await.expect("its certificate is trusted");
        let created = owner.ask(op::CREATE, |out| {
            out.put_string("/own");
            out.put_buffer(None);
            out.put_length(1);
            out.put_i32(31);
            out.put_string("x509");
            out.put_string("CN=server,O=Example");
            out.put_i32(PERSISTENT);
        });
        assert!(created.await.is_ok() && owner.get("/own").await.is_ok());
        assert_eq!(data_on(ensemble.servers[0].port, "/own").await, Err(Code::NoAuth as i32));
    });
}

#[test]
fn the_script_starts_and_stops_a_server_with_the_flags_of_its_environment_file() {
    run(LIMIT, async {
        let ensemble = Ensemble::plan(1, 1, "");
        let (folder, server) = (ensemble.folder.path(), &ensemble.servers[0]);
        std::os::unix::fs::symlink(BINARY, folder.join("zkServer.sh")).expect("it is writable");
        let flags = "SERVER_JVMFLAGS=\"-Dzookeeper.enforce.auth.enabled=true \
                     -Dzookeeper.enforce.auth.schemes=digest\"";
        fs::write(folder.join("java.env"), flags).expect("it is writable");
        let script = |command: &str| {
            let output = Command::new(folder.join("zkServer.sh"))
                .args([command, "s1.cfg"])
                .env("ZOOCFGDIR", folder)
                .output();
            output
                .ok()
                .filter(|output| output.status.success())
                .map(|output| String::from_utf8_lossy(&output.stdout).into_owned())
        };
        /// Stops the server however the test ends.
        struct Started<F: Fn(&str) -> Option<String>>(F);
        impl<F: Fn(&str) -> Option<String>> Drop for Started<F> {
            fn drop(&mut self) {
                self.0("stop");
            }
        }
        let _started = Started(script);
        assert!(
            script("status").is_none() && script("start").is_some() && script("start").is_none()
        );
        assert_eq!(until(async || script("status")).await, "Mode: standalone\n");
        assert_eq!(data_on(server.port, "/").await, Err(Code::AuthenticationRequired as i32));
        assert!(
            script("stop").is_some_and(|printed| printed.contains("STOPPED"))
                && script("status").is_none()
        );
    });
}

#[test]
fn dev_starts_an_ensemble_whose_page_shows_the_tree_and_the_sessions() {
    run(LIMIT, async {
        let (folder, port) = (tempfile::tempdir().expect("a temporary folder"), free_base_port());
        let mut command = Command::new(BINARY);
        command
            .args(["dev", "--zookeeper", "--base-port", &port.to_string(), "--dir"])
            .arg(folder.path().join("dev"));
        let mut dev = Process::start("dev", command, &folder.path().join("log"));
        dev.logged("Ctrl-C").await;
        let mut client = Client::connect(port).await;
        for (path, data, mode) in
            [("/services", "", PERSISTENT), ("/services/mail", "<b>10.0.0.7:25", EPHEMERAL)]
        {
            client.create(path, data, mode).await.expect("it is new");
        }
        let url = format!("http://127.0.0.1:{}", port + 3);
        let mut http = Http::connect(&url).await;
        assert_eq!(http.ask("GET", "/commands/mntr", &[], "").await.json()["znode_count"], 7);
        assert!(
            String::from_utf8_lossy(&http.ask("GET", "/metrics", &[], "").await.body)
                .contains("\nephemerals_count 1\n")
        );
        let mut foreign = TcpStream::connect(("127.0.0.1", port + 3)).await.expect("it listens");
        foreign
            .write_all(b"GET /api/node HTTP/1.1\r\nHost: example.org\r\n\r\n")
            .await
            .expect("it is open");
        let mut status = [0; 12];
        tokio::io::AsyncReadExt::read_exact(&mut foreign, &mut status).await.expect("it answers");
        assert_eq!(&status, b"HTTP/1.1 421", "another site's page must not read nodes");

        if let Some(browser) = Browser::start().await {
            browser.open(&format!("{url}/")).await;
            browser.wait_for_text("#servers", "leader").await;
            browser.wait_for_text("#sessions", &format!("{:#x}", client.session.id)).await;
            browser.click("#sessions a").await;
            browser.wait_for_text("#node", "<b>10.0.0.7:25").await;
            browser.screenshot("zookeeper").await;
            browser.assert_clean(&url).await;
        }
        dev.signal(Signal::TERM);
        assert!(dev.ended().await.success());
    });
}
