//! `lease`: grants, renews, lists and revokes leases.

use std::io::Write;
use std::time::{Duration, Instant};

use jangada_etcd::proto::etcdserverpb as pb;
use pb::lease_client::LeaseClient;
use pb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use serde_json::{Value, json};
use tonic::Status;
use tonic::codegen::tokio_stream;

use crate::arguments::{self, Format, Lease, LeaseCommand};
use crate::client::Client;
use crate::failure::Failure;
use crate::output;

/// The pause before a failed renewal, or a failed request for a lock, is repeated.
pub(crate) const RETRY: Duration = Duration::from_millis(500);

pub(crate) fn run(options: &arguments::Client, lease: &Lease) -> Result<(), Failure> {
    let format = options.output.unwrap_or(Format::Simple);
    match &lease.command {
        LeaseCommand::Grant { ttl } => grant(options, format, *ttl),
        LeaseCommand::Revoke(lease) => revoke(options, format, lease.id),
        LeaseCommand::Timetolive { lease, keys } => time_to_live(options, format, lease.id, *keys),
        LeaseCommand::List => list(options, format),
        LeaseCommand::KeepAlive { lease, once } => {
            Client::block_on(keep_alive(options, format, lease.id, *once))
        }
    }
}

pub(crate) fn id_text(id: i64) -> String {
    format!("{id:016x}")
}

fn grant(options: &arguments::Client, format: Format, ttl: i64) -> Result<(), Failure> {
    let client = Client::new(options);
    let granted = Client::block_on(client.write(async |channel| {
        let request = LeaseGrantRequest { ttl, id: 0 };
        Ok(LeaseClient::new(channel).lease_grant(request).await?.into_inner())
    }))?;
    match format {
        Format::Simple => writeln!(output::stdout(), "{}", id_text(granted.id))?,
        Format::Table => {
            let row = vec![id_text(granted.id), granted.ttl.to_string()];
            output::print_table(&["lease", "ttl"], &[row])?;
        }
        Format::Json => output::print_json(&json!({
            "header": output::header_json(granted.header),
            "ID": granted.id,
            "TTL": granted.ttl,
        }))?,
    }
    Ok(())
}

fn revoke(options: &arguments::Client, format: Format, id: i64) -> Result<(), Failure> {
    let client = Client::new(options);
    let revoked = Client::block_on(client.write(async |channel| {
        Ok(LeaseClient::new(channel).lease_revoke(LeaseRevokeRequest { id }).await?.into_inner())
    }))?;
    if format == Format::Json {
        output::print_json(&json!({"header": output::header_json(revoked.header)}))?;
    }
    Ok(())
}

fn time_to_live(
    options: &arguments::Client,
    format: Format,
    id: i64,
    keys: bool,
) -> Result<(), Failure> {
    let client = Client::new(options);
    let remaining = Client::block_on(client.read(async |channel| {
        let request = LeaseTimeToLiveRequest { id, keys };
        let mut client = LeaseClient::new(channel).max_decoding_message_size(usize::MAX);
        Ok(client.lease_time_to_live(request).await?.into_inner())
    }))?;
    print_time_to_live(&remaining, format, keys)?;
    if remaining.ttl < 0 {
        let description = "there is no such lease, or it has ended; make one with 'lease grant'";
        return Err(Failure::Failed(description.to_owned()));
    }
    Ok(())
}

fn print_time_to_live(
    remaining: &LeaseTimeToLiveResponse,
    format: Format,
    keys: bool,
) -> Result<(), Failure> {
    let texts = || remaining.keys.iter().map(|key| key.escape_ascii().to_string());
    match format {
        Format::Simple if remaining.ttl < 0 => {}
        Format::Simple => {
            let mut out = output::stdout();
            writeln!(out, "{} of {} s remain", remaining.ttl, remaining.granted_ttl)?;
            for key in texts() {
                writeln!(out, "{key}")?;
            }
        }
        Format::Table => {
            let row = vec![
                id_text(remaining.id),
                remaining.ttl.to_string(),
                remaining.granted_ttl.to_string(),
                texts().collect::<Vec<_>>().join(" "),
            ];
            output::print_table(&["lease", "remaining", "granted", "keys"], &[row])?;
        }
        Format::Json => {
            let mut value = json!({
                "header": output::header_json(remaining.header),
                "id": remaining.id,
                "ttl": remaining.ttl,
                "granted-ttl": remaining.granted_ttl,
            });
            if keys {
                let keys: Vec<Value> =
                    remaining.keys.iter().map(|key| json!(output::base64(key))).collect();
                value["keys"] = json!(keys);
            }
            output::print_json(&value)?;
        }
    }
    Ok(())
}

fn list(options: &arguments::Client, format: Format) -> Result<(), Failure> {
    let client = Client::new(options);
    let listed = Client::block_on(client.read(async |channel| {
        let mut client = LeaseClient::new(channel).max_decoding_message_size(usize::MAX);
        Ok(client.lease_leases(LeaseLeasesRequest {}).await?.into_inner())
    }))?;
    let ids = listed.leases.iter().map(|lease| lease.id);
    match format {
        Format::Simple => {
            let mut out = output::stdout();
            for id in ids {
                writeln!(out, "{}", id_text(id))?;
            }
        }
        Format::Table => {
            let rows: Vec<_> = ids.map(|id| vec![id_text(id)]).collect();
            output::print_table(&["lease"], &rows)?;
        }
        Format::Json => {
            let leases: Vec<Value> = ids.map(|id| json!({"ID": id})).collect();
            let header = output::header_json(listed.header);
            output::print_json(&json!({"header": header, "leases": leases}))?;
        }
    }
    Ok(())
}

async fn keep_alive(
    options: &arguments::Client,
    format: Format,
    id: i64,
    once: bool,
) -> Result<(), Failure> {
    // The lease lives at least until `ends`, so failed renewals are retried until that time.
    let mut ends = Instant::now();
    let mut is_reported = false;
    loop {
        let sent_at = Instant::now();
        // Each renewal has the command's whole time limit, whichever member responds.
        let renewed = match renew(options, id).await {
            Err(failure) if Instant::now() < ends => {
                if !std::mem::replace(&mut is_reported, true) {
                    tell!("{failure}; retrying");
                }
                tokio::time::sleep(RETRY).await;
                continue;
            }
            renewed => renewed?,
        };
        (ends, is_reported) = (sent_at + Duration::from_secs(renewed.ttl.unsigned_abs()), false);
        if renewed.ttl <= 0 {
            let description = "the lease has expired or was revoked";
            return Err(Failure::Failed(description.to_owned()));
        }
        match format {
            Format::Json => output::print_json(&json!({
                "header": output::header_json(renewed.header),
                "ID": renewed.id,
                "TTL": renewed.ttl,
            }))?,
            Format::Simple | Format::Table => {
                writeln!(output::stdout(), "{} renewed for {} s", id_text(id), renewed.ttl)?;
            }
        }
        if once {
            return Ok(());
        }
        tokio::time::sleep(pause(renewed.ttl)).await;
    }
}

/// The time between renewals: a third of the TTL (in seconds), so that one renewal may fail.
pub(crate) fn pause(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or_default()) / 3
}

/// How long a renewal waits for one member before it asks the next one, too. A frozen member must
/// not use up a short TTL.
const HEDGE_DELAY: Duration = Duration::from_millis(250);

/// Renews a lease. Several members may receive the request, which is idempotent.
pub(crate) async fn renew(
    options: &arguments::Client,
    id: i64,
) -> Result<LeaseKeepAliveResponse, Failure> {
    let clients = (0..options.endpoints().len().max(1)).map(|at| Client::new(options).rotated(at));
    let attempts = clients.zip(0..).map(|(client, place)| {
        Box::pin(async move {
            tokio::time::sleep(HEDGE_DELAY * place).await;
            renew_through(&client, id).await
        })
    });
    futures_util::future::select_ok(attempts).await.map(|(renewed, _)| renewed)
}

async fn renew_through(client: &Client, id: i64) -> Result<LeaseKeepAliveResponse, Failure> {
    client
        .read(async |channel| {
            let requests = tokio_stream::iter([LeaseKeepAliveRequest { id }]);
            let answers = LeaseClient::new(channel).lease_keep_alive(requests).await?;
            let answer = answers.into_inner().message().await?;
            answer.ok_or_else(|| Status::unavailable("the stream ended without a response"))
        })
        .await
}
