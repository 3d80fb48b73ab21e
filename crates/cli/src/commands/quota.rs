//! `quota`: sets, lists and deletes the quotas for prefixes.

use std::io::Write;

use jangada_etcd::proto::jangadapb as pb;
use pb::quota_client::QuotaClient;
use serde_json::{Value, json};

use super::kv::bytes_of;
use crate::arguments::{self, Format, Quota, QuotaCommand};
use crate::client::Client;
use crate::failure::Failure;
use crate::output::{self, bytes_text};

pub(crate) fn run(options: &arguments::Client, quota: &Quota) -> Result<(), Failure> {
    let client = Client::new(options);
    match &quota.command {
        QuotaCommand::Set { prefix, bytes, keys } => {
            let limits = pb::QuotaLimits { bytes: bytes.unwrap_or(0), keys: keys.unwrap_or(0) };
            let request = pb::SetQuotaRequest { prefix: bytes_of(prefix), limits: Some(limits) };
            let set = async |channel| QuotaClient::new(channel).set(request.clone()).await;
            Client::block_on(client.write(set))?;
        }
        QuotaCommand::Delete { prefix } => {
            let request = pb::DeleteQuotaRequest { prefix: bytes_of(prefix) };
            let delete = async |channel| QuotaClient::new(channel).delete(request.clone()).await;
            Client::block_on(client.write(delete))?;
        }
        QuotaCommand::List => {
            let list =
                async |channel| QuotaClient::new(channel).list(pb::ListQuotasRequest {}).await;
            return print(options, &Client::block_on(client.read(list))?.into_inner().quotas);
        }
    }
    match options.output {
        Some(Format::Json) => output::print_json(&json!({}))?,
        _ => writeln!(output::stdout(), "OK")?,
    }
    Ok(())
}

fn print(options: &arguments::Client, quotas: &[pb::PrefixQuota]) -> Result<(), Failure> {
    match options.output.unwrap_or(Format::Table) {
        Format::Json => {
            let quotas: Vec<Value> = quotas.iter().map(json_of).collect();
            output::print_json(&json!({"quotas": quotas}))?;
        }
        Format::Table => {
            let rows: Vec<_> = quotas.iter().map(|quota| row(quota, bytes_text)).collect();
            let heading = ["prefix", "bytes", "of history", "byte limit", "keys", "key limit"];
            output::print_table(&heading, &rows)?;
        }
        Format::Simple => {
            let mut out = output::stdout();
            for quota in quotas {
                writeln!(out, "{}", row(quota, |bytes| bytes.to_string()).join(" "))?;
            }
        }
    }
    Ok(())
}

fn row(quota: &pb::PrefixQuota, size_text: fn(u64) -> String) -> Vec<String> {
    let limits = quota.limits.unwrap_or_default();
    let unless_zero = |limit, text| if limit == 0 { "none".to_owned() } else { text };
    vec![
        quota.prefix.escape_ascii().to_string(),
        size_text(quota.used_bytes),
        size_text(quota.history_bytes),
        unless_zero(limits.bytes, size_text(limits.bytes)),
        quota.used_keys.to_string(),
        unless_zero(limits.keys, limits.keys.to_string()),
    ]
}

/// The prefix is in base64, as keys are in the output of other commands.
fn json_of(quota: &pb::PrefixQuota) -> Value {
    let limits = quota.limits.unwrap_or_default();
    json!({
        "prefix": output::base64(&quota.prefix),
        "used_bytes": quota.used_bytes,
        "history_bytes": quota.history_bytes,
        "limit_bytes": limits.bytes,
        "used_keys": quota.used_keys,
        "limit_keys": limits.keys,
    })
}
