//! `top`: shows which clients load the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::net::IpAddr;

use jangada_etcd::ui::Clients;
use serde::Serialize;
use serde_json::json;

use crate::arguments::{self, Format, Top};
use crate::client::{Client, summaries};
use crate::failure::Failure;
use crate::output::{self, bytes_text, printable};

const PATH: &str = "/jangada/clients";

const HEADING: &[&str] = &["client", "requests/s", "connections", "memory", "members", "from"];

/// The most clients in a table. JSON has all.
const ROWS_MAX: usize = 25;

/// One client's load on all members.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
struct Load {
    client: String,
    requests_per_second: f64,
    connections: usize,
    memory_bytes: usize,
    members: Vec<String>,
    addresses: BTreeSet<IpAddr>,
}

pub(crate) fn run(options: &arguments::Client, top: &Top) -> Result<(), Failure> {
    let client = Client::new(options);
    let (before, after) = Client::block_on(async {
        let members = client.all_members().await?;
        let before = client.summaries::<Clients>(&members, PATH).await?;
        tokio::time::sleep(top.duration).await;
        Ok::<_, Failure>((before, client.summaries::<Clients>(&members, PATH).await?))
    })?;
    let pairs = before
        .into_iter()
        .zip(after)
        .map(|((name, before), (_, after))| (name, before.and_then(|before| Ok([before, after?]))));
    let loads = loads(summaries::given(pairs.collect()));

    let rows: Vec<_> = loads.iter().take(ROWS_MAX).map(row).collect();
    match options.output.unwrap_or(Format::Table) {
        Format::Table => output::print_narrowed(HEADING, &rows, &["from", "members", "memory"])?,
        Format::Simple => {
            rows.iter().try_for_each(|row| writeln!(output::stdout(), "{}", row.join(", ")))?;
        }
        Format::Json => output::print_json(&json!(loads))?,
    }
    Ok(())
}

/// Adds up what each member has counted between its two summaries. The busiest client comes first.
fn loads(members: Vec<(String, [Clients; 2])>) -> Vec<Load> {
    let mut loads = BTreeMap::<String, Load>::new();
    for (member, [before, after]) in members {
        let seconds = (after.now_ms - before.now_ms).max(1) as f64 / 1e3;
        let earlier: BTreeMap<_, _> =
            before.clients.into_iter().map(|one| (one.client, one.requests)).collect();
        for one in after.clients {
            let requests =
                one.requests.saturating_sub(earlier.get(&one.client).copied().unwrap_or(0));
            if requests == 0 && one.connections == 0 {
                continue;
            }
            let load = loads.entry(one.client.clone()).or_default();
            load.client = one.client;
            load.requests_per_second += requests as f64 / seconds;
            load.connections += one.connections;
            load.memory_bytes += one.memory_bytes;
            load.members.push(member.clone());
            load.addresses.extend(one.addresses);
        }
    }
    let mut loads: Vec<Load> = loads.into_values().collect();
    loads.sort_by(|a, b| b.requests_per_second.total_cmp(&a.requests_per_second));
    loads
}

fn row(load: &Load) -> Vec<String> {
    let addresses: Vec<String> = load.addresses.iter().map(IpAddr::to_string).collect();
    vec![
        printable(&load.client),
        format!("{:.0}", load.requests_per_second),
        load.connections.to_string(),
        bytes_text(load.memory_bytes as u64),
        load.members.join(" "),
        addresses.join(" "),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_counts_what_a_client_has_sent_between_two_summaries_on_all_members() {
        let summary = |now_ms: i64, shop: u64, idle: u64| -> Clients {
            let clients = json!([{"client": "idle", "requests": idle, "connections": 1}, {"client": "shop", "requests": shop}]);
            serde_json::from_value(json!({"now_ms": now_ms, "clients": clients})).unwrap()
        };
        let a = ("a".to_owned(), [summary(0, 10, 900), summary(2000, 210, 900)]);
        let b = ("b".to_owned(), [summary(5000, 0, 900), summary(6000, 50, 900)]);
        let rates: Vec<_> = loads(vec![a, b])
            .into_iter()
            .map(|load| (load.client, load.requests_per_second))
            .collect();
        assert_eq!(rates, [("shop".to_owned(), 150.0), ("idle".to_owned(), 0.0)]);
    }
}
