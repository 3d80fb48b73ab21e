//! `lease`.

use std::io::Write;
use std::time::{Duration, Instant};

use jangada_etcd::errors::ApiError;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;

use super::exit::{BAD_CONNECTION, Exit};
use super::print::{Format, Report, lease_text};
use super::session::Session;
use super::syntax::{Command, Flag, Line};
use crate::commands::lease::{RETRY, pause};
use crate::go;
use crate::output;

pub(super) const LEASE: Command = Command::group(
    "lease",
    "Grant, renew, list and revoke leases",
    &[
        Command::new("grant", "<seconds>", "Grant a lease", grant),
        Command::new("keep-alive", "<ID>", "Renew a lease until it ends", keep_alive)
            .with_flags(&[Flag::switch("once", "renew it only once")]),
        Command::new("list", "", "List the leases", list),
        Command::new("revoke", "<ID>", "Revoke a lease, and delete its keys", revoke),
        Command::new("timetolive", "<ID>", "Show the remaining seconds of a lease", time_to_live)
            .with_flags(&[Flag::switch("keys", "also show the keys")]),
    ],
);

/// What the first renewal may take in addition to `--dial-timeout`, while the TTL is unknown.
const FIRST_RENEWAL_TIME: Duration = Duration::from_secs(1);

fn id_of(line: &Line, complaint: &str) -> Result<i64, Exit> {
    let [id] = line.exactly(complaint)?;
    go::parse_int(&id, 16).map_err(|problem| {
        Exit::bad_arguments(format!("bad lease ID arg ({problem}), expecting ID in Hex"))
    })
}

fn grant(line: &Line) -> Result<(), Exit> {
    let [ttl] = line.exactly("lease grant command needs TTL argument")?;
    let ttl = go::parse_int(&ttl, 10)
        .map_err(|problem| Exit::bad_arguments(format!("bad TTL ({problem})")))?;
    let session = Session::open(line)?;
    let response = session.call(Method::LeaseGrant, pb::LeaseGrantRequest { ttl, id: 0 });
    session.print(&Report::LeaseGrant(&response.map_err(|exit| exit.while_trying("grant lease"))?))
}

fn revoke(line: &Line) -> Result<(), Exit> {
    let id = id_of(line, "lease revoke command needs 1 argument")?;
    let session = Session::open(line)?;
    let pb::LeaseRevokeResponse { header } = session
        .call(Method::LeaseRevoke, pb::LeaseRevokeRequest { id })
        .map_err(|exit| exit.while_trying("revoke lease"))?;
    let description = format!("lease {} revoked", lease_text(id));
    session.print(&Report::Done { header, description: description.as_bytes() })
}

fn time_to_live(line: &Line) -> Result<(), Exit> {
    let id = id_of(line, "lease timetolive command needs lease ID as argument")?;
    let (session, keys) = (Session::open_patient(line)?, line.is_on("keys"));
    let response = session
        .call(Method::LeaseTimeToLive, pb::LeaseTimeToLiveRequest { id, keys })
        .map_err(|exit| exit.with_status(BAD_CONNECTION))?;
    session.print(&Report::LeaseTimeToLive { response: &response, with_keys: keys })
}

fn list(line: &Line) -> Result<(), Exit> {
    let session = Session::open_patient(line)?;
    let response = session.call(Method::LeaseLeases, pb::LeaseLeasesRequest {});
    session.print(&Report::Leases(&response.map_err(|exit| exit.with_status(BAD_CONNECTION))?))
}

fn keep_alive(line: &Line) -> Result<(), Exit> {
    let id = id_of(line, "lease keep-alive command needs lease ID as argument")?;
    let session = Session::open_patient(line)?;
    if line.is_on("once") {
        let response = renew(&session, id).map_err(|exit| exit.with_status(BAD_CONNECTION))?;
        if response.ttl <= 0 {
            return Err(Exit::new(BAD_CONNECTION, ApiError::LeaseNotFound.text()));
        }
        return session.print(&Report::LeaseKeepAlive(&response));
    }
    renew_until_it_ends(&session, id)?;
    // As in etcdctl, the end of the lease is a success.
    if session.printer.format == Format::Simple {
        writeln!(output::stdout(), "lease {} expired or revoked.", lease_text(id))?;
    }
    Ok(())
}

/// Also returns when a whole TTL has passed without a renewal.
fn renew_until_it_ends(session: &Session, id: i64) -> Result<(), Exit> {
    let mut ttl = session.options.transport.dial_timeout + FIRST_RENEWAL_TIME;
    let mut renewed_at = Instant::now();
    let mut has_renewed = false;
    while let Some(left) = ttl.checked_sub(renewed_at.elapsed()) {
        // A member that freezes during a renewal must leave time for another.
        let limit = if has_renewed { left.min(ttl / 3) } else { left };
        match renew(&session.within(limit), id) {
            Ok(response) if response.ttl <= 0 => break,
            Ok(response) => {
                (ttl, renewed_at) =
                    (Duration::from_secs(response.ttl.unsigned_abs()), Instant::now());
                has_renewed = true;
                session.print(&Report::LeaseKeepAlive(&response))?;
                std::thread::sleep(pause(response.ttl));
            }
            // Nothing is known of the lease yet, so its time cannot have run out.
            Err(exit) if !has_renewed && exit.status == BAD_CONNECTION => return Err(exit),
            Err(exit) if !has_renewed && renewed_at.elapsed() + RETRY >= ttl => return Err(exit),
            Err(_) => std::thread::sleep(RETRY),
        }
    }
    Ok(())
}

/// On the wire, a stream of one request and one response is a unary call.
fn renew(session: &Session, id: i64) -> Result<pb::LeaseKeepAliveResponse, Exit> {
    session.call(Method::LeaseKeepAlive, pb::LeaseKeepAliveRequest { id })
}
