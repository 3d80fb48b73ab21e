//! The text of the files that follow from a plan.

use std::net::IpAddr;

use serde_json::{Value, json};

use super::plan::{CLIENT_PORT, PEER_PORT, Plan, authority, url};

pub(super) const ALERTS: &str = include_str!("alerts.yaml");
pub(super) const DASHBOARD: &str = include_str!("dashboard.json");

/// Prometheus' configuration. Its paths begin at its own directory.
pub(super) const PROMETHEUS: &str = "\
# Run Prometheus with this file, or copy these settings into its own.
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: jangada
    scheme: https
    scrape_interval: 15s
    tls_config:
      ca_file: ca.pem
      cert_file: client.pem
      key_file: client-key.pem
    file_sd_configs:
      - files: [targets.json]
";

/// The variables of the Debian package's service.
pub(super) const ENVIRONMENT: &str = "\
# The Debian package's service reads this file if this directory is /etc/jangada.
ETCD_CONFIG_FILE=/etc/jangada/jangada.yaml
# That file names the data directory, in place of the service.
ETCD_DATA_DIR=

# The credentials for the backups, unless the machine has a role of its own.
#AWS_ACCESS_KEY_ID=
#AWS_SECRET_ACCESS_KEY=
#AWS_REGION=
";

/// A member's `jangada.yaml`.
pub(super) fn configuration(plan: &Plan, name: &str, host: &str) -> String {
    // A text in JSON's quotes is one in YAML too, whatever its characters.
    let quoted = |text: &str| Value::from(text).to_string();
    // A name may stand for another address on its own host than elsewhere, such as 127.0.1.1.
    let is_address = host.parse::<IpAddr>().is_ok();
    let listened = if is_address { host } else { "0.0.0.0" };
    let state = format!("{}/{name}", plan.state_dir.trim_end_matches('/'));
    format!(
        "\
# Written by 'jangada setup', which never replaces it. 'jangada server --help' has all settings.
relative-to-config-file: true
name: {name}
data-dir: {data_dir}

listen-client-urls: {listen_client}
advertise-client-urls: {client}
listen-peer-urls: {listen_peer}
initial-advertise-peer-urls: {peer}

# The cluster follows the file 'members', and replaces a member that has lost its disk.
initial-cluster-state: auto
initial-cluster-file: members
initial-cluster-token: {token}
cluster-secret-file: cluster-secret

client-transport-security:
  cert-file: server.pem
  key-file: server-key.pem
  trusted-ca-file: ca.pem
  client-cert-auth: true
peer-transport-security:
  cert-file: peer.pem
  key-file: peer-key.pem
  trusted-ca-file: peer-ca.pem
  client-cert-auth: true
{source}root-password-file: root-password

# Kubernetes compacts by itself, and needs less history than this.
auto-compaction-retention: 1h

# After the loss of all disks, the cluster restores itself from its backups.
backup-url: {backup_url}
backup-continuous: true
backup-key-file: backup-key
restore-from: {backup_url}

audit-log: {audit_log}

# SIGHUP rereads these two.
log-level: info
client-rates: []
",
        name = quoted(name),
        data_dir = quoted(&state),
        listen_client = url(listened, CLIENT_PORT),
        client = url(host, CLIENT_PORT),
        listen_peer = url(listened, PEER_PORT),
        peer = url(host, PEER_PORT),
        token = quoted(&plan.token),
        source = if is_address { SOURCE_ADDRESS } else { "" },
        backup_url = quoted(&plan.backup_url),
        audit_log = quoted(&format!("{state}-audit.log")),
    )
}

const SOURCE_ADDRESS: &str = "\
# Peers expect this member's connections from the address in its certificate.
feature-gates: SetMemberLocalAddr=true
";

/// The `--initial-cluster-file`.
pub(super) fn members(plan: &Plan) -> String {
    let line = |(name, host): (&String, &String)| format!("{name}={}\n", url(host, PEER_PORT));
    plan.members.iter().map(line).collect()
}

/// The members for Prometheus, with the labels that the dashboard uses.
pub(super) fn targets(plan: &Plan) -> String {
    let target = |(name, host): (&String, &String)| json!({"targets": [authority(host, CLIENT_PORT)], "labels": {"namespace": "jangada", "pod": name}});
    format!("{:#}\n", plan.members.iter().map(target).collect::<Value>())
}
