//! The steps of the start scripts and probes in common images, with the link `zkServer.sh` in place
//! of ZooKeeper's script. The probes use bash's own sockets instead of `nc`, `socat` and `curl`.

use std::fs;
use std::process::Command;

use rustix::process::Signal;
use tempfile::TempDir;

use super::LIMIT;
use super::client::Client;
use super::ensemble::BINARY;
use crate::support::ports::free_port;
use crate::support::process::Process;
use crate::support::{run, until};

/// The functions that each command line can call.
const FUNCTIONS: &str = r#"
    ask() (exec 3<>"/dev/tcp/127.0.0.1/$1" && printf "$2" >&3 && cat <&3)
    word() { ask "$PORT" "$1\n"; }
    admin() { ask "$ADMIN_PORT" "GET /commands/$1 HTTP/1.0\r\n\r\n"; }
"#;

const PROMETHEUS: &str = "metricsProvider.exportJvmInfo=true
    metricsProvider.className=org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider";

/// The files and the ports of one server. Relative paths begin at its root.
struct Container {
    root: TempDir,
    port: u16,
    admin_port: u16,
    /// Its line `server.N`, as a participant.
    line: String,
}

impl Container {
    fn new(id: u32) -> Container {
        let root = tempfile::tempdir().expect("a temporary folder");
        for name in ["bin", "conf", "data"] {
            fs::create_dir(root.path().join(name)).expect("it is writable");
        }
        let link = root.path().join("bin/zkServer.sh");
        std::os::unix::fs::symlink(BINARY, link).expect("it is writable");
        let [port, admin_port, peer_port, election_port] = [(); 4].map(|()| free_port());
        let line = format!("server.{id}=127.0.0.1:{peer_port}:{election_port}:participant;{port}");
        let container = Container { root, port, admin_port, line };
        container.write("data/myid", &format!("{id}\n"));
        container
    }

    fn write(&self, path: &str, text: &str) {
        fs::write(self.root.path().join(path), text).expect("it is writable");
    }

    /// Writes `zoo.cfg` with the settings that all images have, followed by `lines`.
    fn configure(&self, lines: &str) {
        let text = format!(
            "dataDir=data\ntickTime=2000\ninitLimit=10\nsyncLimit=2\nmaxClientCnxns=60
             autopurge.purgeInterval=0\nautopurge.snapRetainCount=3
             admin.serverPort={}\n{lines}\n",
            self.admin_port
        );
        self.write("conf/zoo.cfg", &text);
    }

    fn shell(&self, line: &str) -> Command {
        let mut shell = Command::new("bash");
        shell.arg("-c").arg(format!("PATH=$PWD/bin:$PATH\n{FUNCTIONS}{line}"));
        shell.env("PORT", self.port.to_string()).env("ADMIN_PORT", self.admin_port.to_string());
        shell.current_dir(self.root.path());
        shell
    }

    fn start(&self, line: &str) -> Process {
        Process::start(&self.line, self.shell(line), &self.root.path().join("output"))
    }

    fn passes(&self, line: &str) -> bool {
        self.shell(line).output().expect("bash runs").status.success()
    }

    async fn wait_for(&self, probe: &str) {
        until(async || self.passes(probe).then_some(())).await;
    }
}

/// Follows `bin/zkEnv.sh` and `bin/zkServer.sh` of apache/zookeeper at 53a78e36f.
#[test]
fn the_environment_file_sees_zookeepers_variables_and_jvmflags_win() {
    run(LIMIT, async {
        let container = Container::new(1);
        container.configure(&container.line);
        let file = r#"
            [[ $ZOOCFGDIR -ef conf && $ZOOBINDIR -ef bin && $ZOOKEEPER_PREFIX -ef . ]] || exit
            ZOOCFG=other.cfg
            SERVER_JVMFLAGS=-Dzookeeper.4lw.commands.whitelist=stat
            JVMFLAGS=-Dzookeeper.4lw.commands.whitelist=ruok"#;
        container.write("conf/zookeeper-env.sh", file);
        assert!(container.passes("mv conf/zoo.cfg conf/other.cfg"));
        let mut server = container.start("exec bin/zkServer.sh start-foreground");
        server.logged("serving clients").await;
        assert!(container.passes("word ruok | grep imok"));
    });
}

/// Follows the entry point of 31z4/zookeeper-docker for 3.9.4, with a port for JMX.
#[test]
fn the_official_image_starts_and_reports_its_status() {
    run(LIMIT, async {
        let container = Container::new(1);
        let lines = "dataLogDir=datalog\nstandaloneEnabled=true\nadmin.enableServer=true";
        container.configure(&format!("{lines}\n{}", container.line));
        assert!(container.passes("mkdir datalog logs && mv conf mounted"));
        let variables = "export ZOOCFGDIR=$PWD/mounted ZOO_LOG_DIR=$PWD/logs JMXPORT=9999";
        let mut server =
            container.start(&format!("{variables}; exec zkServer.sh start-foreground"));
        server.logged("there is no JMX").await;
        container.wait_for(&format!("{variables}; zkServer.sh status | grep standalone")).await;
        server.signal(Signal::TERM);
        assert!(server.ended().await.success());
    });
}

/// Follows the image for 3.9 in bitnami/containers at 263b1f20f, with authentication and metrics,
/// and the probes in bitnami/charts at 0035ed34f.
#[test]
fn bitnamis_chart_is_live_alone_and_ready_only_with_a_quorum() {
    const LIVE: &str = "word ruok | grep imok && admin ruok | grep ruok";
    const READY: &str = "admin ruok | grep 'error.*null'";
    run(LIMIT, async {
        let [first, second] = [1, 2].map(Container::new);
        for container in [&first, &second] {
            container.configure(&format!(
                "clientPort={}\nmaxCnxns=0\npreAllocSize=65536\nsnapCount=100000
                 reconfigEnabled=false\nquorumListenOnAllIPs=false\nmaxSessionTimeout=40000
                 4lw.commands.whitelist=srvr, mntr, ruok\nrequireClientAuthScheme=sasl
                 authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider
                 {PROMETHEUS}\nmetricsProvider.httpPort={}\n{}\n{}",
                container.port,
                free_port(),
                first.line,
                second.line
            ));
            let flags = "-Xms1024m -Xmx1024m -Dzookeeper.electionPortBindRetry=0 \
                         -Dzookeeper.sessionRequireClientSASLAuth=false \
                         -Djava.security.auth.login.config=conf/zoo_jaas.conf";
            container.write("conf/java.env", &format!("export JVMFLAGS='{flags}'"));
            let users = r#"Server { DigestLoginModule required user_ann="secret"; };"#;
            container.write("conf/zoo_jaas.conf", users);
        }
        // The first server runs once in the background, and the script then renames its log.
        assert!(first.passes(
            "export ZOO_LOG_DIR=$PWD/logs ZOO_LOG_FILE=$PWD/logs/zookeeper.out
             bin/zkServer.sh start && bin/zkServer.sh stop && mv logs/zookeeper.out logs/first"
        ));
        let _first = first.start("exec bin/zkServer.sh start-foreground");
        first.wait_for(LIVE).await;
        assert!(!first.passes(READY));
        let mut other = second.start("exec bin/zkServer.sh start-foreground");
        first.wait_for(READY).await;
        first.wait_for(r#"admin ruok | grep '"error" : null'"#).await;
        other.kill().await;
        first.wait_for(&format!("! {READY}")).await;
        assert!(first.passes(LIVE));
    });
}

/// Follows `docker/bin` and the generated `zoo.cfg` of pravega/zookeeper-operator at 462635bc.
#[test]
fn pravegas_operator_adds_promotes_stops_and_restarts_a_server() {
    const START: &str = "exec zkServer.sh --config $PWD/conf start-foreground";
    // The probe reads the server's role from the dynamic file that `zoo.cfg` names.
    let has_role = |role: &str| {
        format!(
            "[[ $(word ruok) == imok ]] &&
             grep 'server.2=.*{role}' \"$(sed -n 's/^dynamicConfigFile=//p' conf/zoo.cfg)\""
        )
    };
    run(LIMIT, async {
        let [first, second] = [1, 2].map(Container::new);
        for container in [&first, &second] {
            container.configure(&format!(
                "standaloneEnabled=false\nreconfigEnabled=true\nskipACL=yes\nmaxCnxns=0
                 4lw.commands.whitelist=conf, cons, crst, envi, mntr, ruok, srvr, stat
                 globalOutstandingLimit=1000\ncommitLogCount=500\nsnapSizeLimitInKb=4194304
                 minSessionTimeout=4000\nmaxSessionTimeout=40000\n{PROMETHEUS}
                 metricsProvider.httpPort={}\ndynamicConfigFile=data/zoo.cfg.dynamic",
                free_port()
            ));
        }
        assert!(second.passes("grep -v dynamicConfigFile conf/zoo.cfg >template"));
        first.write("data/zoo.cfg.dynamic", &first.line);
        let _first = first.start(START);

        // A new server registers as an observer before it starts. Its probe then promotes it.
        let mut client = Client::connect(first.port).await;
        let observer = second.line.replace("participant", "observer");
        let servers = client.reconfig(&observer, "").await.expect("an observer need not run");
        let (servers, _) = servers.split_once("version=").expect("it has a version");
        second.write("data/zoo.cfg.dynamic", servers);
        let mut server = second.start(START);
        second.wait_for(&has_role("observer")).await;
        second.wait_for("word srvr | grep observer").await;
        client.reconfig("", "2").await.expect("it is an observer");
        client.reconfig(&second.line, "").await.expect("it runs");
        second.wait_for(&has_role("participant")).await;

        // The teardown waits until only local clients remain, and finds the process by its file.
        second.wait_for("! word cons | grep -v /127.0.0.1: | grep .").await;
        if cfg!(target_os = "linux") {
            let pid = server.pid().as_raw_nonzero();
            assert!(second.passes(&format!("grep -F zoo.cfg /proc/{pid}/cmdline")));
        }
        server.signal(Signal::TERM);
        assert!(server.ended().await.success());

        // A restart needs the first dynamic file, and keeps only the last line of `zoo.cfg`.
        assert!(second.passes(
            "[[ -f data/zoo.cfg.dynamic ]] && tail -1 conf/zoo.cfg >>template &&
             mv template conf/zoo.cfg"
        ));
        let _second = second.start(START);
        second.wait_for(&has_role("participant")).await;
        second.wait_for("word srvr | grep -E 'leader|follower'").await;
    });
}
