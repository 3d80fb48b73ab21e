//! `lock` and `elect`: mutual exclusion and leader election among clients that may crash.
//!
//! Both keep a lease alive, which holds their key, and revoke it at the end. They print the key's
//! create revision, which is a fencing token (`docs/reference/locks-and-elections.md`).

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use bytes::Bytes;
use jangada_etcd::proto::etcdserverpb::lease_client::LeaseClient;
use jangada_etcd::proto::etcdserverpb::watch_create_request::FilterType;
use jangada_etcd::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, RangeRequest, RangeResponse, WatchCreateRequest,
};
use jangada_etcd::proto::mvccpb::KeyValue;
use jangada_etcd::proto::v3electionpb::election_client::ElectionClient;
use jangada_etcd::proto::v3electionpb::{CampaignRequest, LeaderRequest, LeaderResponse};
use jangada_etcd::proto::v3lockpb::LockRequest;
use jangada_etcd::proto::v3lockpb::lock_client::LockClient;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tokio::time::Instant;
use tonic::Status;

use super::kv::kv_client;
use super::lease::{RETRY, pause, renew};
use super::watch;
use crate::arguments::{self, Elect, Format, Lock};
use crate::client::{Channel, Client, concerns_member, is_transient};
use crate::failure::Failure;
use crate::output;
use crate::signals::{Signals, Wake};

/// The environment variable that tells the command the lock's key.
const KEY_VARIABLE: &str = "JANGADA_LOCK_KEY";
/// The environment variable that tells the command its fencing token: the key's create revision.
const REVISION_VARIABLE: &str = "JANGADA_LOCK_REV";

/// A holder reads its key this often, because a member that is cut off sends no events.
const RECHECK: Duration = Duration::from_secs(10);

/// How the holding of a lock or of a leadership ended, unless it was lost.
pub(crate) enum Ended {
    /// A signal came while this client was waiting for its turn.
    Interrupted(Wake),
    /// A signal came while this client was the holder.
    Released,
    /// The command ended while this client held the lock.
    Ran(ExitStatus),
    /// The command could not be started.
    NotStarted { program: OsString, error: io::Error },
}

/// Receives the key of the holder or leader, as the response to a read of it.
pub(crate) type Announce<'a> = &'a dyn Fn(&RangeResponse) -> Result<(), Failure>;

pub(crate) fn lock(options: &arguments::Client, lock: &Lock) -> Result<(), Failure> {
    let status = match hold(options, lock, &|held| print_lock(options, held))? {
        Ended::Ran(status) => status_of(status),
        Ended::NotStarted { program, error } => {
            return Err(Failure::Failed(format!("{} cannot be run: {error}", program.display())));
        }
        Ended::Released => 0,
        Ended::Interrupted(_) if lock.command.is_empty() => 0,
        Ended::Interrupted(Wake::Terminate) => SIGNALLED + SIGTERM,
        Ended::Interrupted(Wake::Hangup) => SIGNALLED + SIGHUP,
        Ended::Interrupted(_) => SIGNALLED + SIGINT,
    };
    if status == 0 { Ok(()) } else { Err(Failure::Command(status)) }
}

/// Takes the lock and runs the command. Without a command, announces the key and waits for a
/// signal.
pub(crate) fn hold(
    options: &arguments::Client,
    lock: &Lock,
    announce: Announce<'_>,
) -> Result<Ended, Failure> {
    Client::block_on(async {
        let mut signals = Signals::open()?.with_hangup();
        let lease = HeldLease::grant(options, lock.ttl).await?;
        let done = locked(options, lock, &lease, &mut signals, announce).await;
        lease.end().await;
        done
    })
}

/// Keeps the lock while the command runs, even if this process receives a signal.
async fn locked(
    options: &arguments::Client,
    lock: &Lock,
    lease: &HeldLease<'_>,
    signals: &mut Signals,
    announce: Announce<'_>,
) -> Result<Ended, Failure> {
    let mut gone = pin!(lease.keep_alive());
    let (held, acquired_at) = tokio::select! {
        taken = take(options, lock, lease.id) => taken?,
        gone = &mut gone => return Err(gone),
        wake = signals.next() => return Ok(Ended::Interrupted(wake)),
    };
    let KeyValue { key, create_revision: created, .. } = own_key(&held)?.clone();
    let mut gone = pin!(async {
        tokio::select! {
            gone = gone => gone,
            gone = deleted(options, &key, created) => gone,
        }
    });
    let Some((program, words)) = lock.command.split_first() else {
        announce(&held)?;
        return tokio::select! {
            gone = gone => Err(gone),
            _ = signals.next() => Ok(Ended::Released),
        };
    };
    let spawned = std::process::Command::new(program)
        .args(words)
        .env(KEY_VARIABLE, OsStr::from_bytes(&key))
        .env(REVISION_VARIABLE, created.to_string())
        // The names and meanings of etcdctl.
        .env("ETCD_LOCK_KEY", OsStr::from_bytes(&key))
        .env("ETCD_LOCK_REV", acquired_at.to_string())
        .spawn();
    let mut child = match spawned {
        Ok(child) => child,
        Err(error) => return Ok(Ended::NotStarted { program: program.clone(), error }),
    };
    let failed = |error| Failure::Failed(format!("the command cannot be waited for: {error}"));
    let mut is_lost = false;
    loop {
        if let Some(status) = child.try_wait().map_err(failed)? {
            return if is_lost { Err(Failure::AlreadyReported) } else { Ok(Ended::Ran(status)) };
        }
        let signal = tokio::select! {
            wake = signals.next() => match wake {
                Wake::Terminate => Some(Signal::TERM),
                Wake::Hangup => Some(Signal::HUP),
                // A terminal sends Ctrl-C to the command as well.
                Wake::Interrupt | Wake::Child => None,
            },
            gone = &mut gone, if !is_lost => {
                tell!("{gone}; another client may take the lock, so the command receives SIGTERM");
                is_lost = true;
                Some(Signal::TERM)
            }
        };
        if let Some(signal) = signal {
            // An error means that the command has just exited.
            let _ = kill_process(Pid::from_child(&child), signal);
        }
    }
}

/// Shells add this to the number of the signal that killed a command.
const SIGNALLED: u8 = 128;
const SIGHUP: u8 = 1;
const SIGINT: u8 = 2;
const SIGTERM: u8 = 15;

/// The exit status that a shell would report for the command.
fn status_of(status: ExitStatus) -> u8 {
    let number = |number: i32| u8::try_from(number).unwrap_or(u8::MAX);
    match status.signal() {
        Some(signal) => SIGNALLED.saturating_add(number(signal)),
        None => status.code().map_or(u8::MAX, number),
    }
}

/// Returns the response to a read of the lock's key, and the revision at which it was acquired.
async fn take(
    options: &arguments::Client,
    lock: &Lock,
    lease: i64,
) -> Result<(RangeResponse, i64), Failure> {
    let taken = retry_across_members(options, false, async |channel| {
        let request = LockRequest { name: bytes_of(&lock.name), lease };
        let locked = LockClient::new(channel.clone()).lock(request).await?.into_inner();
        let acquired_at = locked.header.map_or(0, |header| header.revision);
        Ok((read_key(channel, locked.key).await?, acquired_at))
    });
    taken.await
}

async fn read_key(channel: Channel, key: Bytes) -> Result<RangeResponse, Status> {
    let request = RangeRequest { key, ..RangeRequest::default() };
    Ok(kv_client(channel).range(request).await?.into_inner())
}

fn own_key(held: &RangeResponse) -> Result<&KeyValue, Failure> {
    let lost = || Failure::Failed("the lock was lost at once: its lease expired".to_owned());
    held.kvs.first().ok_or_else(lost)
}

/// Resolves once the holder's key is deleted, which can happen while its lease lives. Errors are
/// ignored: without a connection, the lease's TTL decides.
async fn deleted(options: &arguments::Client, key: &Bytes, created: i64) -> Failure {
    let watch_if_held = async |channel: Channel| {
        let found = read_key(channel.clone(), key.clone()).await?;
        if found.kvs.first().is_none_or(|kv| kv.create_revision != created) {
            return Ok(None);
        }
        let request = WatchCreateRequest {
            key: key.clone(),
            start_revision: found.header.map_or(created, |header| header.revision) + 1,
            filters: vec![FilterType::Noput as i32],
            ..WatchCreateRequest::default()
        };
        watch::open(channel, request).await.map(Some)
    };
    let is_deleted = async |round| {
        let opened = Client::new(options).rotated(round).read(&watch_if_held).await;
        let Ok(Some(mut stream)) = opened else { return opened.is_ok() };
        let deletion = async {
            while let Ok(Some(response)) = stream.message().await {
                if response.canceled || !response.events.is_empty() {
                    return !response.canceled;
                }
            }
            false
        };
        tokio::time::timeout(RECHECK, deletion).await.unwrap_or(false)
    };
    let mut round = 0;
    while !is_deleted(round).await {
        round += 1;
        tokio::time::sleep(RETRY).await;
    }
    Failure::Failed(format!("the key {} was deleted, and the lock is lost", key.escape_ascii()))
}

/// Repeats a long request on the next member, with a new login, whenever that may help. The request
/// must be idempotent. If no member has ever answered, the endpoints may be wrong: then it fails.
async fn retry_across_members<T>(
    options: &arguments::Client,
    has_connected: bool,
    call: impl AsyncFn(Channel) -> Result<T, Status>,
) -> Result<T, Failure> {
    let mut lost: Option<String> = None;
    let mut reported = String::new();
    loop {
        let client = Client::new(options);
        let client = match &lost {
            Some(endpoint) => client.avoiding(endpoint),
            None => client,
        };
        let problem = match client.connect_any().await {
            Ok((endpoint, channel)) => match call(channel).await {
                Err(status) if is_transient(&status) || concerns_member(&status) => {
                    let problem = format!("{endpoint}: {}", status.message());
                    lost = Some(endpoint);
                    problem
                }
                answer => return answer.map_err(failed),
            },
            // All members may be restarting.
            Err(Failure::Unanswered(problem)) if has_connected || lost.is_some() => problem,
            Err(failure) => return Err(failure),
        };
        if problem != reported {
            tell!("{problem}; retrying");
            reported = problem;
        }
        tokio::time::sleep(RETRY).await;
    }
}

fn print_lock(options: &arguments::Client, held: &RangeResponse) -> Result<(), Failure> {
    let KeyValue { key, create_revision: created, .. } = own_key(held)?;
    match options.output.unwrap_or(Format::Simple) {
        Format::Json => output::print_json(&json!({
            "key": output::base64(key),
            "create_revision": created,
        }))?,
        Format::Simple | Format::Table => {
            writeln!(output::stdout(), "{} {created}", key.escape_ascii())?;
        }
    }
    Ok(())
}

pub(crate) fn elect(options: &arguments::Client, elect: &Elect) -> Result<(), Failure> {
    campaign_or_listen(options, elect, &|leader| print_leader(options, leader)).map(drop)
}

/// Campaigns and leads until a signal comes. Without a proposal, announces each leader instead.
pub(crate) fn campaign_or_listen(
    options: &arguments::Client,
    elect: &Elect,
    announce: Announce<'_>,
) -> Result<Ended, Failure> {
    let name = bytes_of(&elect.name);
    let Some(proposal) = &elect.proposal else {
        return Client::block_on(listen(options, name, announce)).map(|()| Ended::Released);
    };
    Client::block_on(async {
        let mut signals = Signals::open()?.with_hangup();
        let lease = HeldLease::grant(options, elect.ttl).await?;
        let request = CampaignRequest { name, lease: lease.id, value: bytes_of(proposal) };
        let done = tokio::select! {
            done = lead(options, request, &mut signals, announce) => done,
            gone = lease.keep_alive() => Err(gone),
        };
        lease.end().await;
        done
    })
}

/// Campaigns, and then leads until a signal arrives or the leader's key is deleted.
async fn lead(
    options: &arguments::Client,
    request: CampaignRequest,
    signals: &mut Signals,
    announce: Announce<'_>,
) -> Result<Ended, Failure> {
    let campaign = retry_across_members(options, false, async |channel| {
        let won = ElectionClient::new(channel.clone()).campaign(request.clone()).await?;
        read_key(channel, won.into_inner().leader.unwrap_or_default().key).await
    });
    let held = tokio::select! {
        held = campaign => held?,
        wake = signals.next() => return Ok(Ended::Interrupted(wake)),
    };
    let own = own_key(&held)?;
    announce(&held)?;
    tokio::select! {
        gone = deleted(options, &own.key, own.create_revision) => Err(gone),
        _ = signals.next() => Ok(Ended::Released),
    }
}

/// Announces each new leader or proposal until a signal arrives. Reconnects if the stream breaks.
async fn listen(
    options: &arguments::Client,
    name: Bytes,
    announce: Announce<'_>,
) -> Result<(), Failure> {
    let mut signals = Signals::open()?;
    let printing = async {
        let mut last = (Bytes::new(), 0);
        let mut has_connected = false;
        loop {
            // Without its channel, the connection sends no pings and never notices a frozen member.
            let (mut answers, _channel) =
                retry_across_members(options, has_connected, async |channel| {
                    let request = LeaderRequest { name: name.clone() };
                    let answers = ElectionClient::new(channel.clone()).observe(request).await?;
                    Ok((answers.into_inner(), channel))
                })
                .await?;
            has_connected = true;
            loop {
                let (header, kv) = match answers.message().await {
                    Ok(Some(LeaderResponse { header, kv })) => (header, kv.unwrap_or_default()),
                    Ok(None) => break,
                    Err(status) if is_transient(&status) => break,
                    Err(status) => return Err(failed(status)),
                };
                // After a reconnect, the stream begins with the current leader again.
                let current = (kv.key.clone(), kv.mod_revision);
                if std::mem::replace(&mut last, current.clone()) != current {
                    announce(&RangeResponse { header, kvs: vec![kv], more: false, count: 0 })?;
                }
            }
        }
    };
    tokio::select! {
        done = printing => done,
        _ = signals.next() => Ok(()),
    }
}

fn print_leader(options: &arguments::Client, leader: &RangeResponse) -> Result<(), Failure> {
    let KeyValue { key, value, create_revision: created, .. } = own_key(leader)?;
    match options.output.unwrap_or(Format::Simple) {
        Format::Json => output::print_json(&json!({
            "key": output::base64(key),
            "value": output::base64(value),
            "create_revision": created,
        }))?,
        Format::Simple | Format::Table => {
            let (key, value) = (key.escape_ascii(), value.escape_ascii());
            writeln!(output::stdout(), "{key} {value} {created}")?;
        }
    }
    Ok(())
}

/// The lease that holds this client's key, so that the key disappears if the client crashes.
struct HeldLease<'a> {
    options: &'a arguments::Client,
    id: i64,
    /// The granted TTL, in seconds.
    ttl: i64,
    /// The earliest time at which the lease's TTL can have begun.
    sent_at: Instant,
}

impl<'a> HeldLease<'a> {
    async fn grant(options: &'a arguments::Client, ttl: i64) -> Result<HeldLease<'a>, Failure> {
        let client = Client::new(options);
        let granted = client.write(async |channel| {
            let (request, sent_at) = (LeaseGrantRequest { ttl, id: 0 }, Instant::now());
            Ok((LeaseClient::new(channel).lease_grant(request).await?.into_inner(), sent_at))
        });
        let (granted, sent_at) = granted.await?;
        Ok(HeldLease { options, id: granted.id, ttl: granted.ttl, sent_at })
    }

    /// Renews the lease until it has expired or may have, because no member has responded. Returns
    /// the reason.
    async fn keep_alive(&self) -> Failure {
        let ttl = Duration::from_secs(u64::try_from(self.ttl).unwrap_or_default());
        let mut ends = self.sent_at + ttl;
        let mut wait = pause(self.ttl);
        loop {
            tokio::time::sleep(wait).await;
            let sent_at = Instant::now();
            match tokio::time::timeout_at(ends, renew(self.options, self.id)).await {
                Ok(Ok(renewed)) if renewed.ttl > 0 => {
                    (ends, wait) = (sent_at + ttl, pause(self.ttl));
                }
                Ok(Ok(_)) => {
                    return Failure::Failed("the lease has expired, and the lock is lost".into());
                }
                Ok(Err(_)) => wait = RETRY,
                Err(_) => {
                    return Failure::Failed(format!(
                        "the lease was not renewed for {} s, so the lock may be lost",
                        self.ttl
                    ));
                }
            }
        }
    }

    /// Revokes the lease. If that fails, it expires by itself.
    async fn end(&self) {
        let client = Client::new(self.options);
        let request = LeaseRevokeRequest { id: self.id };
        let ended = client.write(async |channel| {
            Ok(LeaseClient::new(channel).lease_revoke(request).await?.into_inner())
        });
        let _ = ended.await;
    }
}

fn bytes_of(text: &OsStr) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn failed(status: Status) -> Failure {
    Failure::Failed(status.message().to_owned())
}
