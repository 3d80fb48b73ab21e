//! The settings of a Consul client that the agent does not read: which of them stop its start, and
//! why the others are harmless. Each function is asked only about settings that are switched on.

use serde_json::Value;

/// Why the settings with these names are harmless. A name that ends in `.` or `_` is a prefix.
const HARMLESS: [(&str, &str); 10] = [
    (
        "there is no gossip and no RPC between agents",
        "encrypt encrypt_ gossip_lan. serf_ protocol reconnect_timeout advertise_reconnect_timeout \
         disable_coordinates disable_keyring_file rejoin_after_leave ports.server ports.serf_wan \
         rpc. performance. segment partition node_id disable_host_node_id disable_remote_exec",
    ),
    (
        "there is one datacenter",
        "primary_datacenter primary_gateways primary_gateways_ acl_datacenter advertise_addr_wan \
         advertise_addr_wan_ translate_wan_addrs retry_join_wan start_join_wan gossip_wan. \
         reconnect_timeout_wan peering. enable_acl_replication acl_replication_token",
    ),
    (
        "only servers read it",
        "bootstrap bootstrap_expect autopilot. raft_ session_ttl_min config_entries. license_path \
         server_rejoin_age_max reporting. cloud. experiments default_intention_policy",
    ),
    (
        "each registration for the service mesh is refused",
        "connect. xds. enable_xds_load_balancing enable_central_service_config locality. ports.grpc \
         ports.grpc_tls ports.sidecar_ ports.expose_ addresses.grpc addresses.grpc_tls tls.grpc.",
    ),
    ("the cluster decides about rights, and the agent keeps its tokens", "acl. acl_"),
    (
        "the agent serves no HTTPS, and --cacert, --cert and --key secure its own connections",
        "ca_file ca_path cert_file key_file server_name tls_ prefer_server_cipher_suites \
         verify_incoming_rpc auto_encrypt. auto_config. ports.https addresses.https unix_sockets.",
    ),
    (
        "it only allows a copy that is older or shorter than the agent's answer",
        "cache. discovery_max_stale use_streaming_backend http_config.use_cache dns_config. \
         check_update_interval check_output_max_size",
    ),
    (
        "the agent has its own timers and limits",
        "retry_interval retry_interval_wan retry_max retry_max_wan limits. default_query_time \
         max_query_time http_config.max_header_bytes disable_http_unprintable_char_filter",
    ),
    (
        "it concerns only logs, metrics, the web UI or the process",
        "log_ enable_syslog syslog_facility telemetry. enable_debug audit. ui ui_ pid_file \
         disable_update_check disable_anonymous_signature skip_leave_on_interrupt",
    ),
    ("each script check is refused without enable_local_script_checks", "enable_script_checks"),
];

/// Returns which protection the agent lacks, if this setting asks for one.
pub(super) fn lacking_protection(name: &str, value: &Value) -> Option<&'static str> {
    Some(match name {
        "ports.https" if value.as_i64() > Some(0) => "the agent does not serve HTTPS",
        "verify_incoming" | "verify_incoming_https" => {
            "the agent asks no program for a certificate"
        }
        "tls_min_version" if value == "TLSv1_3" || value == "tls13" => "the agent accepts TLS 1.2",
        "http_config.block_endpoints" => "the agent serves all endpoints",
        "http_config.allow_write_http_from" => "the agent takes writes from any address",
        "acl.down_policy" | "acl_down_policy" if value == "deny" => {
            "without a quorum, the agent goes on with the rights that it has last seen"
        }
        "acl.enable_key_list_policy" | "acl_enable_key_list_policy" => {
            "whoever may read keys may list them"
        }
        "discard_check_output" => "the catalog gets the output of each check",
        "audit.enabled" => "only the members have an audit log",
        "partition" | "segment" if value != "default" => "all nodes share one catalog",
        _ => return None,
    })
}

/// Returns which feature the agent lacks, if this setting would change an answer.
pub(super) fn lacking_feature(name: &str) -> Option<&'static str> {
    let block = name.split('.').next().unwrap_or_default();
    Some(match (block, name) {
        ("recursor" | "recursors", _) => "its DNS answers only for the cluster's domain",
        ("alt_domain", _) => "its DNS has one domain",
        (_, "dns_config.only_passing") => "its DNS also names instances with a warning",
        (_, "dns_config.allow_stale") => "its DNS may always be stale",
        ("watches", _) => "it runs no watches, which 'consul watch' does",
        ("auto_reload_config", _) => "it reads its files again only after SIGHUP",
        ("enable_agent_tls_for_checks", _) => "its checks present no certificate",
        ("tagged_addresses" | "advertise_addr_ipv4" | "advertise_addr_ipv6", _) => {
            "its node has one address"
        }
        _ if name.starts_with("http_config.response_headers.") => "it adds no headers",
        _ => return None,
    })
}

/// Returns why this setting can change neither a result nor a protection, if that is known.
pub(super) fn why_ignored(name: &str) -> Option<&'static str> {
    let matches = |own: &str| own == name || own.ends_with(['.', '_']) && name.starts_with(own);
    HARMLESS.iter().find(|(_, names)| names.split(' ').any(matches)).map(|(why, _)| *why)
}
