use super::*;

const SERVERS: &str = "server.1=0.0.0.0:2888:3888;2181\nserver.2=b:2888:3888\n";

/// Reads a `zoo.cfg` with these lines, in a folder in which `myid` is 1. The word `DYNAMIC` stands
/// for the path of a file that holds `SERVERS`.
fn read(lines: &str, flags: &str) -> Result<Config, ConfigError> {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = folder.path().join("zoo.cfg");
    let dynamic = folder.path().join("dynamic");
    let text = format!("dataDir={}\n{lines}", folder.path().display())
        .replace("DYNAMIC", &dynamic.to_string_lossy());
    for (path, text) in [(&path, &*text), (&dynamic, SERVERS), (&folder.path().join("myid"), "1\n")]
    {
        std::fs::write(path, text).expect("it is writable");
    }
    Config::read(&path, flags)
}

/// Returns the text of the error that these settings cause.
fn refusal(lines: &str, flags: &str) -> String {
    read(&format!("clientPort=1\n{lines}"), flags).expect_err("it is refused").to_string()
}

#[test]
fn the_sample_of_zookeeper_needs_no_warning() {
    let config =
        read("# comment\ntickTime=2000\ninitLimit=10\nsyncLimit = 5\nclientPort 2181\n", "")
            .expect("valid");
    assert_eq!(
        (config.warnings, config.client_address),
        (vec![], Some(("0.0.0.0".to_owned(), 2181)))
    );
    assert_eq!(config.service.session_timeout_ms, 4000..=40_000);
    assert_eq!((config.connections_per_address_max, config.frame_bytes_max), (None, 0xf_ffff));
}

#[test]
fn the_file_wins_over_the_flags_and_may_escape_and_continue_lines() {
    let flags = "-Xmx1g -Dzookeeper.enforceQuota=true -Dzookeeper.extendedTypesEnabled=true \
                 -Djute.maxbuffer=0x100";
    let config =
        read("server.1=a\\:1\\:\\\n   2;3\nextendedTypesEnabled: false\nforceSync=no", flags)
            .expect("valid");
    assert!(config.service.rules.enforces_quotas && !config.service.rules.has_ttls);
    assert_eq!(
        (config.frame_bytes_max, config.warnings),
        (256, vec!["the setting forceSync has no effect".to_owned()])
    );
    assert!(config.ensemble.servers.is_empty(), "a single server is standalone");
}

#[test]
fn the_servers_and_the_client_port_may_be_in_a_dynamic_file() {
    let config = read("dynamicConfigFile=DYNAMIC", "").expect("valid");
    assert_eq!(
        (config.ensemble.servers.len(), config.client_address.map(|address| address.1)),
        (2, Some(2181))
    );
}

#[test]
fn the_passwords_of_zookeepers_servers_become_their_secret_but_kerberos_does_not() {
    let secret_of = |sections: &str| {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(&file, sections).expect("it is writable");
        let flag = format!("-Djava.security.auth.login.config={}", file.path().display());
        let config = read("clientPort=1\nquorum.auth.enableSasl=true", &flag);
        config.map(|config| config.secret.0).map_err(|error| error.to_string())
    };
    let of_users =
        |users| secret_of(&format!("QuorumServer {{ DigestLoginModule required {users}; }};"));

    let secret = of_users(r#"user_a="1" user_b="2""#).expect("valid");
    assert_eq!(of_users(r#"user_b="2" user_a="1""#).as_ref(), Ok(&secret));
    assert_ne!(of_users(r#"user_a="1" user_b="3""#), Ok(secret));
    assert!(of_users("").is_err_and(|error| error.contains("user_NAME")));
    let kerberos = secret_of("QuorumServer { Krb5LoginModule required; };");
    assert!(kerberos.is_err_and(|error| error.contains("Kerberos")));
}

#[test]
fn what_is_left_out_is_refused_by_name() {
    assert!(refusal("group.1=1:2", "").contains("group.1 needs weighted quorums"));
    assert!(refusal("ssl.ocsp=true", "").contains("ssl.ocsp needs a security feature"));
    assert!(refusal("jangada.linearisableReads=true", "").contains("no such setting"));
    assert!(refusal("secureClientPort=2", "").contains("ssl.keyStore.location"));
    assert!(refusal("server.2=a:1:2\nserver.3=b:1:2", "").contains("myid"));
    assert!(
        read(
            "clientPort=1\nssl.ocsp=false\nquorum.auth.enableSasl=false",
            "-Dcom.sun.management.jmxremote"
        )
        .is_ok()
    );
}

#[test]
fn the_interval_of_backups_needs_a_unit() {
    let lines =
        |text| format!("clientPort=1\njangada.backup.url=/b\njangada.backup.interval={text}");
    let backup = read(&lines("1h30m"), "").expect("valid").backup.expect("it is on");
    assert_eq!(backup.interval, Duration::from_mins(90));
    assert!(refusal(&lines("90"), "").contains("such as 30m"));
}

#[test]
fn the_page_shows_no_nodes_by_default_where_clients_must_authenticate() {
    let browsing = |lines| read(lines, "").expect("valid").admin.expect("it is on").browsing;
    assert_eq!(browsing("clientPort=1"), Browsing::ThisMachine);
    let enforced = "clientPort=1\nenforce.auth.enabled=true\nenforce.auth.schemes=digest";
    assert_eq!(browsing(enforced), Browsing::Nobody);
    assert_eq!(
        browsing("secureClientPort=1\nssl.keyStore.location=a\nssl.trustStore.location=b"),
        Browsing::Nobody
    );
}

#[test]
fn only_the_client_port_is_advised_to_do_without_a_trust_store() {
    let clients = refusal("secureClientPort=2\nssl.keyStore.location=a", "");
    assert!(clients.contains("unless ssl.clientAuth=none"), "{clients}");
    let peers = refusal("sslQuorum=true\nssl.quorum.keyStore.location=a", "");
    assert!(peers.contains("trustStore.location") && !peers.contains("clientAuth"), "{peers}");
}

#[test]
fn settings_that_cannot_be_served_are_refused_with_advice() {
    for (lines, advice) in [
        ("sessionRequireClientSASLAuth=true", "name a JAAS file"),
        ("enforce.auth.enabled=true\nenforce.auth.schemes=sasl", "name a JAAS file"),
        ("tickTime=0", "above 0"),
        ("jute.maxbuffer=0", "from 45 to 33554432"),
        ("jute.maxbuffer=4M", "from 45 to 33554432"),
        ("jute.maxbuffer=33554433", "from 45 to 33554432"),
    ] {
        assert!(refusal(lines, "").contains(advice), "{lines}");
    }
    assert!(read("clientPort=1\njute.maxbuffer=33554432", "-Djute.maxbuffer=50000000").is_ok());
}
