//! `doctor`: checks a running cluster against the production checklist.

use std::io::{self, Write};

use jangada_ops::health::{Finding, HEALTH_PATH, Health, findings};
use serde_json::json;

use crate::arguments::{self, Format};
use crate::client::Client;
use crate::failure::Failure;
use crate::output::{self, printable};

pub(crate) fn run(options: &arguments::Client) -> Result<(), Failure> {
    let client = Client::new(options);
    let answers = Client::block_on(async {
        client.summaries::<Health>(&client.all_members().await?, HEALTH_PATH).await
    })?;

    let names: Vec<String> = answers.iter().map(|(name, _)| name.clone()).collect();
    let (mut found, mut members) = (Vec::new(), Vec::new());
    for (name, answer) in answers {
        match answer {
            Ok(health) => members.push(health),
            Err(problem) => found.push(Finding {
                check: "members",
                members: vec![name],
                problem: format!("it does not answer: {problem}"),
                remedy: "Start it, or read its log. See 'jangada events' for what has happened.",
            }),
        }
    }
    found.extend(findings(&members));

    let printed = print(options.output.unwrap_or(Format::Simple), &names, &found);
    // The result counts even if the output is closed.
    if found.is_empty() { Ok(printed?) } else { Err(Failure::AlreadyReported) }
}

fn print(format: Format, names: &[String], found: &[Finding]) -> io::Result<()> {
    let cells = |Finding { check, members, problem, remedy }: &Finding| {
        [check, &*members.join(", "), problem, remedy].map(printable)
    };
    match format {
        Format::Json => output::print_json(&json!({"members": names, "findings": found})),
        _ if found.is_empty() => writeln!(output::stdout(), "No findings on {}.", names.join(", ")),
        Format::Table => {
            let rows: Vec<_> = found.iter().map(|finding| cells(finding).into()).collect();
            output::print_table(&["check", "members", "problem", "remedy"], &rows)
        }
        Format::Simple => {
            found.iter().map(cells).try_for_each(|[check, members, problem, remedy]| {
                let members = if members.is_empty() { members } else { format!(" ({members})") };
                writeln!(output::stdout(), "{check}{members}: {problem}\n  {remedy}")
            })
        }
    }
}
