//! `du`: shows which prefixes fill the store.

use std::io::Write;
use std::os::unix::ffi::OsStrExt;

use base64::prelude::{BASE64_STANDARD, Engine};
use jangada_etcd::ui::{Figures, Usage};
use serde_json::{Value, json};

use crate::arguments::{self, Du, Format};
use crate::client::Client;
use crate::failure::Failure;
use crate::output::{self, bytes_text};

const HEADING: &[&str] = &["prefix", "size", "values", "history", "keys"];

pub(crate) fn run(options: &arguments::Client, du: &Du) -> Result<(), Failure> {
    let prefix = output::base64(du.prefix.as_deref().unwrap_or_default().as_bytes());
    let client = Client::new(options);
    let usage: Usage = Client::block_on(client.any_summary(&format!("/jangada/usage?{prefix}")))?;

    let named = |(prefix, figures): &(String, Figures)| {
        let prefix = BASE64_STANDARD.decode(prefix).unwrap_or_default();
        row(
            String::from_utf8(prefix.clone())
                .map_or(prefix.escape_ascii().to_string(), |text| text.escape_debug().to_string()),
            figures,
        )
    };
    let mut rows: Vec<_> = usage.largest.iter().map(named).collect();
    rows.push(row("(total)".to_owned(), &usage.total));
    match options.output.unwrap_or(Format::Table) {
        Format::Table => output::print_table(HEADING, &rows)?,
        Format::Simple => {
            rows.iter().try_for_each(|row| writeln!(output::stdout(), "{}", row.join(", ")))?;
        }
        Format::Json => {
            let rows = usage.largest.iter().map(|(prefix, figures)| row_json(prefix, figures));
            let (total, prefixes) = (row_json(&prefix, &usage.total), rows.collect::<Value>());
            output::print_json(&json!({"total": total, "prefixes": prefixes}))?;
        }
    }
    Ok(())
}

fn row(name: String, Figures { keys, bytes, older_bytes, .. }: &Figures) -> Vec<String> {
    let [size, values, history] =
        [bytes + older_bytes, *bytes, *older_bytes].map(|bytes| bytes_text(bytes as u64));
    vec![name, size, values, history, keys.to_string()]
}

/// The prefix is in base64, as all keys in JSON are.
fn row_json(
    prefix: &str,
    Figures { keys, bytes, older_versions, older_bytes, .. }: &Figures,
) -> Value {
    json!({
        "prefix": prefix,
        "bytes": bytes + older_bytes,
        "value_bytes": bytes,
        "history_bytes": older_bytes,
        "keys": keys,
        "older_versions": older_versions,
    })
}
