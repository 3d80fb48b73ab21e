//! `alarm`: lists and disarms alarms.

use std::collections::BTreeMap;
use std::io::Write;

use jangada_etcd::proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;
use pb::maintenance_client::MaintenanceClient;
use pb::{AlarmMember, AlarmRequest, AlarmResponse};
use serde_json::{Value, json};

use crate::arguments::{self, Alarm, AlarmCommand, Format};
use crate::client::Client;
use crate::failure::Failure;
use crate::output;

pub(crate) fn run(options: &arguments::Client, alarm: &Alarm) -> Result<(), Failure> {
    let client = Client::new(options);
    let (header, alarms, names) = Client::block_on(async {
        let listed = list(&client).await?;
        let (header, alarms) = match alarm.command {
            AlarmCommand::List => (listed.header, listed.alarms),
            AlarmCommand::Disarm => disarm(&client, listed).await?,
        };
        let names = if alarms.is_empty() { Names::new() } else { names(&client).await };
        Ok::<_, Failure>((header, alarms, names))
    })?;
    match options.output.unwrap_or(Format::Simple) {
        Format::Simple => {
            let mut out = output::stdout();
            for alarm in &alarms {
                writeln!(out, "{}", row(alarm, &names).join(" ").trim_end())?;
            }
        }
        Format::Table => {
            let rows: Vec<_> = alarms.iter().map(|alarm| row(alarm, &names)).collect();
            output::print_table(&["alarm", "member", "name"], &rows)?;
        }
        Format::Json => {
            let alarms: Vec<Value> = alarms
                .iter()
                .map(|alarm| json!({"memberID": alarm.member_id, "alarm": alarm.alarm}))
                .collect();
            output::print_json(&json!({"header": output::header_json(header), "alarms": alarms}))?;
        }
    }
    Ok(())
}

pub(super) async fn list(client: &Client) -> Result<AlarmResponse, Failure> {
    client
        .read(async |channel| {
            let request = AlarmRequest::default();
            Ok(MaintenanceClient::new(channel).alarm(request).await?.into_inner())
        })
        .await
}

type Answer = (Option<pb::ResponseHeader>, Vec<AlarmMember>);

/// Disarms each listed alarm, but none that was raised meanwhile.
async fn disarm(client: &Client, listed: AlarmResponse) -> Result<Answer, Failure> {
    let (mut header, mut ended) = (listed.header, Vec::new());
    for AlarmMember { member_id, alarm } in listed.alarms {
        let request = AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm };
        let answer = client.write(async |channel| {
            Ok(MaintenanceClient::new(channel).alarm(request).await?.into_inner())
        });
        let answer = answer.await?;
        if answer.alarms.is_empty() && alarm == pb::AlarmType::Nospace as i32 {
            tell!("NOSPACE of member {member_id:x} stays while it lacks disk space or memory");
        }
        header = answer.header;
        ended.extend(answer.alarms);
    }
    Ok((header, ended))
}

type Names = BTreeMap<u64, String>;

/// The members' names by ID. Empty on failure, because the alarms are still worth printing.
async fn names(client: &Client) -> Names {
    let members = client.applied_members().await.map(|listed| listed.members);
    members.unwrap_or_default().into_iter().map(|member| (member.id, member.name)).collect()
}

fn row(alarm: &AlarmMember, names: &Names) -> Vec<String> {
    let name = names.get(&alarm.member_id).cloned().unwrap_or_default();
    vec![alarm.alarm().as_str_name().to_owned(), format!("{:x}", alarm.member_id), name]
}
