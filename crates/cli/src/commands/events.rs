//! `events`: lists what has happened to the cluster, from all members.

use std::io::Write;

use jangada_ops::events::{EVENTS_PATH, Event, MemberEvents, MergedEvent, merge};
use jangada_ops::timestamp;
use serde_json::json;

use crate::arguments::{self, Events, Format};
use crate::client::{Client, summaries};
use crate::failure::Failure;
use crate::output::{self, printable};

pub(crate) fn run(options: &arguments::Client, events: &Events) -> Result<(), Failure> {
    let client = Client::new(options);
    let answers = Client::block_on(async {
        client.summaries::<MemberEvents>(&client.all_members().await?, EVENTS_PATH).await
    })?;
    let mut merged = merge(summaries::given(answers).into_iter().map(|(_, list)| list).collect());
    if let Some(since) = events.since {
        let now_ms = u128::from(timestamp::unix_ms());
        merged.retain(|one| u128::from(one.event.time_ms) + since.as_millis() >= now_ms);
    }

    let rows = merged.iter().map(|merged| cells(&merged.event));
    match options.output.unwrap_or(Format::Simple) {
        Format::Simple => {
            let mut out = output::stdout();
            for [time, kind, text] in rows {
                writeln!(out, "{time}  {kind:<10}  {text}")?;
            }
        }
        Format::Table => {
            output::print_table(
                &["time", "kind", "event"],
                &rows.map(Vec::from).collect::<Vec<_>>(),
            )?;
        }
        Format::Json => {
            let row = |MergedEvent { event, members, .. }: &MergedEvent| {
                let Event { time_ms, kind, text, cause, .. } = event;
                json!({"time": time_text(*time_ms), "kind": kind, "text": text, "cause": cause, "members": members})
            };
            output::print_json(&merged.iter().map(row).collect())?;
        }
    }
    Ok(())
}

fn cells(Event { time_ms, kind, text, cause, .. }: &Event) -> [String; 3] {
    let text = match cause {
        Some(cause) => format!("{text}, because {cause}"),
        None => text.clone(),
    };
    [time_text(time_ms - time_ms % 1000), printable(kind), printable(&text)]
}

fn time_text(time_ms: u64) -> String {
    let mut text = String::new();
    timestamp::append_ms(&mut text, time_ms);
    text
}
