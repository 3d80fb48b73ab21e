//! Tests of the configuration as a whole.

use std::ffi::OsString;
use std::time::Duration;

use super::*;

pub(super) fn config(line: &str) -> Result<Config, String> {
    config_with(line, &[])
}

fn config_with(line: &str, variables: &[(&str, &str)]) -> Result<Config, String> {
    match invoke(line, variables)? {
        Invocation::Serve(config) => Ok(*config),
        Invocation::Print(text) => Err(text),
    }
}

fn invoke(line: &str, variables: &[(&str, &str)]) -> Result<Invocation, String> {
    let words = line.split_whitespace().map(OsString::from);
    let variables = variables.iter().map(|(name, value)| (name.to_string(), value.to_string()));
    Invocation::parse(words, variables).map_err(|error| error.to_string())
}

fn refused(line: &str, expect: &str) {
    let error = config(line).expect_err("the line is bad");
    assert!(error.contains(expect), "{line}: {error}");
}

fn warnings(config: &Config) -> Vec<String> {
    config.warnings.iter().map(ToString::to_string).collect()
}

#[test]
fn defaults_match_etcds_default_member() {
    let config = config("").expect("defaults are good");
    assert_eq!(config.name, "default");
    assert_eq!(config.data_dir.to_str(), Some("default.etcd"));
    assert_eq!(config.wal_dir.to_str(), Some("default.etcd/member/wal"));
    assert_eq!(config.own().expect("it is named").id.to_string(), "8e9e05c52164694d");
    assert_eq!(config.initial.id.to_string(), "cdf818194e3a8c32");
    assert_eq!(config.heartbeat_interval, Duration::from_millis(100));
    assert_eq!(config.election_timeout, Duration::from_secs(1));
    assert_eq!(config.limits.request_bytes_max, 1_572_864);
    assert_eq!(config.limits.transaction_operations_max, 128);
    assert_eq!(config.limits.quota_backend_bytes, Some(2 << 30));
    assert_eq!(config.limits.concurrent_streams_max, u32::MAX);
    assert_eq!(config.warnings, []);
}

#[test]
fn flags_configure_a_member_of_a_three_member_cluster() {
    let config = config(
        "--name b --data-dir d --wal-dir w --listen-peer-urls http://127.0.0.1:22380 \
         --initial-advertise-peer-urls http://127.0.0.1:22380 \
         --listen-client-urls http://127.0.0.1:22379 \
         --advertise-client-urls http://127.0.0.1:22379 \
         --initial-cluster a=http://127.0.0.1:12380,b=http://127.0.0.1:22380,\
c=http://127.0.0.1:32380 --initial-cluster-token etcd-cluster-1 \
         --initial-cluster-state existing --quota-backend-bytes=-1 --cors=http://a,http://b",
    )
    .expect("a good line");
    assert_eq!(config.own().expect("it is named").id.to_string(), "91bc3c398fb3c146");
    assert_eq!(config.initial.members.len(), 3);
    assert_eq!(config.wal_dir.to_str(), Some("w"));
    assert_eq!(config.cluster_state, ClusterState::Existing);
    assert_eq!(config.limits.quota_backend_bytes, None);
    let guard = jangada_listen::BrowserGuard::new(&["http://a".into(), "http://b".into()], &[]);
    let guard = guard.expect("both are origins");
    assert_eq!(config.browsers, guard.with_hosts(["127.0.0.1"; 2]));
}

#[test]
fn a_lone_member_is_its_own_cluster() {
    let config = config("--name x --initial-advertise-peer-urls http://127.0.0.1:7000")
        .expect("a good line");
    assert_eq!(config.initial.members.len(), 1);
    assert_eq!(config.initial.members[0].name, "x");
    assert_eq!(config.initial.members[0].peer_urls[0].as_str(), "http://127.0.0.1:7000");
}

#[test]
fn flags_and_variables_override_defaults() {
    let variables = [("ETCD_NAME", "v"), ("ETCD_HEARTBEAT_INTERVAL", "50")];
    let config = config_with("--election-timeout 500", &variables).expect("good settings");
    assert_eq!(config.name, "v");
    assert_eq!(config.heartbeat_interval, Duration::from_millis(50));
    assert_eq!(config.election_timeout, Duration::from_millis(500));
}

#[test]
fn a_flag_that_shadows_a_variable_is_refused_as_in_etcd() {
    let variables = [("ETCD_NAME", "v")];
    let error = config_with("--name f", &variables).expect_err("two different names");
    assert!(error.contains("\"ETCD_NAME\" is shadowed by corresponding command-line flag"));
    assert_eq!(config_with("--name v", &variables).expect("the same twice").name, "v");
    assert_eq!(config_with("--name f", &[("ETCD_NAME", "")]).expect("not set").name, "f");
}

#[test]
fn a_file_replaces_flags_and_variables_and_says_so() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let path = folder.path().join("etcd.yml");
    std::fs::write(&path, "name: from-file\nheartbeat-interval: 20\n").expect("a writable file");
    let path = path.to_str().expect("a UTF-8 path");
    let variables = [("ETCD_ELECTION_TIMEOUT", "1000"), ("ETCD_LOG_LEVEL", "debug")];
    let line = format!("--name from-flag --config-file {path}");
    let by_flag = config_with(&line, &variables).expect("good settings");
    assert_eq!(by_flag.name, "from-file");
    assert_eq!(by_flag.heartbeat_interval, Duration::from_millis(20));
    let actual = warnings(&by_flag);
    for ignored in ["--name", "ETCD_ELECTION_TIMEOUT", "ETCD_LOG_LEVEL"] {
        assert!(actual.iter().any(|line| line.starts_with(&format!("{ignored} is ignored"))));
    }
    assert_eq!(actual.len(), 3);

    // The file is silent about these, so it would bring back their defaults.
    refused(&format!("{line} --data-dir d"), "--data-dir cannot be honoured");
    let error = config_with(&line, &[("ETCD_WAL_DIR", "w")]).expect_err("the log would move");
    assert!(error.starts_with("ETCD_WAL_DIR cannot be honoured"), "{error}");

    let by_variable = config_with("", &[("ETCD_CONFIG_FILE", path)]).expect("good settings");
    assert_eq!(by_variable.name, "from-file");
    assert_eq!(by_variable.warnings, []);
}

#[test]
fn a_missing_config_file_is_reported() {
    refused("--config-file /nowhere/etcd.yml", "cannot be read");
}

#[test]
fn ignored_settings_get_one_warning_each() {
    let config = config("--enable-v2 --logger=zap --experimental-max-learners 2 --pre-vote=false")
        .expect("a good line");
    let actual = warnings(&config);
    assert_eq!(actual.len(), 3);
    assert_eq!(config.limits.learners_max, 2, "the older name of --max-learners counts");
    assert!(actual.contains(&"--enable-v2 has no effect: etcd no longer has it".to_owned()));
    assert!(actual.contains(&"--pre-vote has no effect: pre-vote is always on".to_owned()));
}

#[test]
fn settings_that_must_not_be_ignored_are_refused() {
    refused("--auth-token jwt,pub-key=a", "names no sign-method");
    refused("--auth-token other", "there are no such tokens");
    refused("--discovery https://example.com/1", "use --initial-cluster or --discovery-endpoints");
    let both = "--discovery-srv example.com --initial-cluster default=http://localhost:2380";
    refused(both, "set only one of the two");
    let harmless = config("--client-cert-auth=false --auth-token simple");
    assert_eq!(harmless.expect("defaults are good").warnings, []);
}

#[test]
fn two_names_of_a_setting_must_agree() {
    refused("--max-learners 2 --experimental-max-learners 3", "cannot set both");
    refused("--corrupt-check-time 1s --experimental-corrupt-check-time 2s", "cannot set both");
    let equal = config("--max-learners 2 --experimental-max-learners 2").expect("they agree");
    assert_eq!(equal.limits.learners_max, 2);
}

#[test]
fn modes_that_etcd_has_dropped_are_rejected() {
    refused("--v2-deprecation not-yet", "write-only");
    config("--v2-deprecation write-only").expect("it is the default of etcd");
}

#[test]
fn feature_gates_are_those_of_etcd() {
    let gates = "--feature-gates SetMemberLocalAddr=true,InitialCorruptCheck=true";
    let urls = "--initial-advertise-peer-urls http://127.0.0.2:1,http://192.0.2.1:1";
    let with = config(&format!("{gates} {urls}")).expect("a good line");
    assert_eq!(with.peer_source_address, "192.0.2.1".parse().ok());
    assert_eq!(config(urls).expect("a good line").peer_source_address, None);
    refused("--feature-gates SetMemberLocalAdr=true", "SetMemberLocalAddr");
    refused("--feature-gates SetMemberLocalAddr", "NAME=true");
}

#[test]
fn unix_sockets_are_for_clients_only() {
    config("--listen-client-urls unix:///run/a --advertise-client-urls unix:/run/a")
        .expect("valid");
    refused("--listen-peer-urls unix://a:1", "over TCP");
    refused("--initial-advertise-peer-urls unix://a:1", "names no host");
}

#[test]
fn a_discovery_service_needs_a_token_and_excludes_other_member_lists() {
    refused("--discovery-endpoints a:1", "must be set");
    refused("--discovery-token t", "must be set");
    refused("--discovery-endpoints a:1 --discovery-token t --discovery-srv b", "set only one");
}

#[test]
fn weak_cipher_suites_get_a_warning_unless_no_other_is_left() {
    let weak = "--cipher-suites TLS_RSA_WITH_AES_128_GCM_SHA256";
    let mixed = config(&format!("{weak},TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256")).expect("valid");
    assert!(warnings(&mixed)[0].contains("TLS_RSA_WITH_AES_128_GCM_SHA256"));
    refused(weak, "is weak");
}

#[test]
fn force_new_cluster_is_off_unless_set() {
    assert!(!config("").expect("defaults are good").force_new_cluster);
    assert!(config("--force-new-cluster").expect("a good line").force_new_cluster);
}

#[test]
fn inconsistent_tls_settings_are_rejected() {
    let https = "--listen-client-urls https://127.0.0.1:1 --advertise-client-urls https://a:1";
    refused(
        https,
        "TLS key/cert (--cert-file, --key-file) must be provided for https://127.0.0.1:1",
    );
    refused("--cert-file a.crt", "--cert-file and --key-file must both be present or both absent");
    let files = "--cert-file a.crt --key-file a.key";
    refused(&format!("{files} --client-cert-auth"), "--client-cert-auth needs --trusted-ca-file");
    refused("--client-crl-file a.crl", "which are requested only with --trusted-ca-file");
    let both = "--peer-cert-allowed-cn a --peer-cert-allowed-hostname b";
    refused(both, "are mutually exclusive");
    refused("--cipher-suites TLS_FLY", "the cipher suite \"TLS_FLY\" is unknown");
    refused("--tls-min-version TLS1.1", "TLS1.1 is broken and not offered");
    refused("--tls-min-version TLS1.3 --tls-max-version TLS1.2", "is older than the oldest");
    refused(files, "no listener enforces --cert-file, so clients would be served in plain text");
    let good = config(&format!("{https} {files} --trusted-ca-file ca --peer-cert-allowed-cn="))
        .expect("good");
    assert_eq!(good.warnings, []);
    assert!(good.tls.client.own.is_some() && good.tls.client.trusted.is_some());
    assert!(!good.tls.client.check_origin && good.tls.peer.check_origin);
}

#[test]
fn settings_that_check_no_certificate_are_refused_for_clients_and_get_a_warning_for_peers() {
    let https = "--listen-client-urls https://127.0.0.1:1 --advertise-client-urls https://a:1";
    let clients = "--client-cert-auth --trusted-ca-file ca";
    let peers = "--peer-auto-tls --peer-trusted-ca-file ca --peer-cert-allowed-cn a";
    for line in [&format!("{https} --auto-tls {clients}"), clients] {
        refused(line, "no listener enforces --client-cert-auth, --trusted-ca-file,");
    }
    let actual = warnings(&config(peers).expect("peers switch to TLS one at a time"));
    assert_eq!(actual.len(), 1, "{actual:?}");
    assert!(actual[0].starts_with("NO CERTIFICATE CHECK"), "{actual:?}");
    assert_eq!(config(&format!("{https} --auto-tls")).expect("a good line").warnings, []);
}

#[test]
fn reachable_plain_text_urls_get_one_warning() {
    let line = "--listen-client-urls http://0.0.0.0:1,http://127.0.0.1:2 \
                --advertise-client-urls http://a:1 --listen-peer-urls http://10.1.1.1:2";
    let actual = warnings(&config(line).expect("it stays possible"));
    assert_eq!(actual.len(), 1);
    assert!(
        actual[0].starts_with("PLAIN TEXT: http://0.0.0.0:1, http://10.1.1.1:2 can"),
        "{actual:?}"
    );
}

#[test]
fn settings_are_checked_against_one_another() {
    refused("--heartbeat-interval 300", "should be at least as 5 times as");
    refused("--election-timeout 50001", "at most 50000ms");
    refused("--listen-client-urls http://127.0.0.1:1", "--advertise-client-urls is required when");
    refused("--listen-peer-urls http://host.example:1", "expected IP in URL for binding");
    refused("--listen-peer-urls=", "it takes at least one URL");
    refused("--initial-advertise-peer-urls http://localhost", "URLs with a port");
    refused("--reported-version 3.6.0-rc.1", "three numbers divided by dots");
    refused("--max-txn-ops 0", "a whole number from 1");
    refused("--election-timeout 5s", "without a unit");
}

#[test]
fn sizes_take_units_in_flags_variables_and_the_file() {
    let line = "--memory-budget 256MiB --client-memory 64Mi --quota-backend-bytes 1.5GB";
    let variables = [("ETCD_MAX_REQUEST_BYTES", "2MiB"), ("ETCD_MEMORY_BUDGET", "268435456")];
    let given = config_with(line, &variables).expect("a good line");
    assert_eq!(given.memory_budget, Some(256 << 20));
    assert_eq!(given.client_limits.memory_bytes, Some(64 << 20));
    assert_eq!(given.limits.quota_backend_bytes, Some(1_500_000_000));
    assert_eq!(given.limits.request_bytes_max, 2 << 20);

    let folder = tempfile::tempdir().expect("a temporary directory");
    let path = folder.path().join("etcd.yml");
    std::fs::write(&path, "snapshot-catchup-bytes: 1.5GiB\n").expect("a writable file");
    let read = config(&format!("--config-file {}", path.display())).expect("a good file");
    assert_eq!(read.snapshot_catchup_bytes, 3 << 29);
}

#[test]
fn an_invalid_size_gets_an_error_that_says_what_to_write() {
    refused("--memory-budget lots", "a number with a unit, such as 256MiB");
    refused("--max-request-bytes 2GiB", "a size from 1B to 1GiB");
    refused("--memory-limit 1MiB", "0, or at least 64MiB");
    refused("--client-memory 1MiB", "0, or at least 32MiB");
    refused("--client-memory 268435456MiB", "a size from 0B to 16TiB");
}

#[test]
fn a_name_with_two_rates_is_an_error() {
    let rates = config("--client-rates ada=1,bob=2").expect("a good line").client_limits.rates;
    assert_eq!(rates.len(), 2);
    refused("--client-rates ada=1,bob=2,ada=3", "one rate for each name, and ada has two");
}

#[test]
fn a_memory_budget_below_the_minimum_is_an_error() {
    let budget = |line| config(line).map(|config| config.memory_budget);
    assert_eq!(budget("--memory-budget 0").expect("a good line"), None);
    assert_eq!(budget("--memory-budget 67108864").expect("a good line"), Some(64 << 20));
    let error = budget("--memory-budget 512").expect_err("it is no number of megabytes");
    assert!(error.to_string().contains("at least 64MiB"), "{error}");
    assert!(invoke("--memory-budget 512 --print-config", &[]).is_err());
}

#[test]
fn large_limits_get_a_warning() {
    let line = "--quota-backend-bytes 9000000000 --max-request-bytes 20000000";
    let actual = warnings(&config(line).expect("a good line"));
    assert_eq!(actual.len(), 2);
    assert!(actual.iter().all(|line| line.contains("exceeds the recommended maximum")));
}

#[test]
fn version_output_begins_with_etcds_line() {
    let print = |line: &str| match invoke(line, &[]) {
        Ok(Invocation::Print(text)) => text,
        other => panic!("{line} prints: {other:?}"),
    };
    assert!(print("--version").starts_with("etcd Version: 3.7."));
    assert!(print("--version --reported-version 3.5.1").starts_with("etcd Version: 3.5.1\n"));
    let help = print("-h");
    for setting in table::all() {
        assert!(help.contains(setting.name), "{}", setting.name);
    }
    for line in help.lines() {
        assert!(line.chars().count() <= 80, "wider than 80 columns: {line}");
    }
}

#[test]
fn the_printed_configuration_is_a_configuration_file() {
    let line = "--name a --heartbeat-interval 20 --log-outputs stderr,stdout --print-config";
    let Ok(Invocation::Print(text)) = invoke(line, &[("ETCD_MAX_TXN_OPS", "5")]) else {
        panic!("{line} prints")
    };
    assert!(text.contains("name: \"a\"  # flag --name\n"), "{text}");
    assert!(text.contains("max-txn-ops: 5  # ETCD_MAX_TXN_OPS\n"), "{text}");
    let folder = tempfile::tempdir().expect("a temporary directory");
    let path = folder.path().join("etcd.yml");
    std::fs::write(&path, &text).expect("a writable file");
    let again = config(&format!("--config-file {}", path.display())).expect("it reads back");
    assert_eq!(again.name, "a");
    assert_eq!(again.limits.transaction_operations_max, 5);
    assert_eq!(again.log.outputs, ["stderr", "stdout"]);
}

#[test]
fn a_member_finds_itself_in_the_initial_cluster() {
    let refused = |line: &str, expect: &str| {
        let config = config(line).expect("the line by itself is good");
        let error = config.own().expect_err("it is not named").to_string();
        assert!(error.contains(expect), "{error}");
    };
    refused("--initial-cluster a=http://localhost:2380", "couldn't find local name \"default\"");
    refused("--initial-cluster default=http://10.1.1.1:1", "must name the same URLs");
}
