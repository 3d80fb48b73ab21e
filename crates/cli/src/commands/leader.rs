//! `move-leader`: transfers leadership.

use std::io::Write;

use jangada_etcd::proto::etcdserverpb::MoveLeaderRequest;
use jangada_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use serde_json::json;

use super::member;
use crate::arguments::{self, Format, MemberRef};
use crate::client::Client;
use crate::client::leader::leader_among;
use crate::failure::Failure;
use crate::output;

pub(crate) fn run(options: &arguments::Client, to: &MemberRef) -> Result<(), Failure> {
    let client = Client::new(options);
    let handed = async {
        let to = member::find(&client, &to.member).await?;
        Ok::<_, Failure>((transfer_to(&client, to).await?, to))
    };
    let (from, to) = Client::block_on(handed)?;
    match options.output.unwrap_or(Format::Simple) {
        Format::Json => {
            output::print_json(&json!({"from": format!("{from:x}"), "to": format!("{to:x}")}))?;
        }
        Format::Simple | Format::Table => {
            let mut out = output::stdout();
            writeln!(out, "Leadership transferred from {from:x} to {to:x}")?;
        }
    }
    Ok(())
}

/// Looks for the leader first, because only it accepts the request. Returns the previous leader's
/// ID.
async fn transfer_to(client: &Client, to: u64) -> Result<u64, Failure> {
    let mut leader = leader_among(client, client.endpoints()).await;
    if leader.is_err() {
        let members = member::list(client).await?.members;
        let urls: Vec<String> =
            members.into_iter().flat_map(|member| member.client_ur_ls).collect();
        leader = leader_among(client, &urls).await;
    }
    let (leader, from) = leader.map_err(Failure::Failed)?;
    let request = MoveLeaderRequest { target_id: to };
    let response = client.ask(&leader, async |channel| {
        Ok(MaintenanceClient::new(channel).move_leader(request).await?.into_inner())
    });
    response.await.map_err(Failure::Failed)?;
    Ok(from)
}
