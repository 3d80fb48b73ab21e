//! `lock` and `elect` (`docs/locks-and-elections.md`).
//!
//! Both hold their key with a lease, and print its create revision as a fencing token.

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use bytes::Bytes;
use jangada_api::proto::etcdserverpb::lease_client::LeaseClient;
use jangada_api::proto::etcdserverpb::watch_create_request::FilterType;
use jangada_api::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, RangeRequest, RangeResponse, WatchCreateRequest,
};
use jangada_api::proto::mvccpb::KeyValue;
use jangada_api::proto::v3electionpb::election_client::ElectionClient;
use jangada_api::proto::v3electionpb::{CampaignRequest, LeaderRequest, LeaderResponse};
use jangada_api::proto::v3lockpb::LockRequest;
use jangada_api::proto::v3lockpb::lock_client::LockClient;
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

const KEY_VARIABLE: &str = "JANGADA_LOCK_KEY";
const REVISION_VARIABLE: &str = "JANGADA_LOCK_REV";

/// The holder also polls, because a partitioned member sends no events.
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
        let lease = Held::grant(options, lock.ttl).await?;
        let done = locked(options, lock, &lease, &mut signals, announce).await;
        lease.end().await;
        done
    })
}

/// Keeps the lock while the command runs, even after a signal.
async fn locked(
    options: &arguments::Client,
    lock: &Lock,
    lease: &Held<'_>,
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
            let _ = kill_process(Pid::from_child(&child), signal);
        }
    }
}

const SIGNALLED: u8 = 128;
const SIGHUP: u8 = 1;
const SIGINT: u8 = 2;
const SIGTERM: u8 = 15;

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
    let taken = insist(options, false, async |channel| {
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

/// Resolves once the key is deleted. Ignores errors: without a connection, the lease's TTL decides.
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

/// Retries an idempotent request across members. Fails if none has ever answered, since the
/// endpoints may be wrong.
async fn insist<T>(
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
            writeln!(io::stdout(), "{} {created}", key.escape_ascii())?;
        }
    }
    Ok(())
}

pub(crate) fn elect(options: &arguments::Client, elect: &Elect) -> Result<(), Failure> {
    take_part(options, elect, &|leader| print_leader(options, leader)).map(drop)
}

/// Campaigns and leads until a signal comes. Without a proposal, announces each leader instead.
pub(crate) fn take_part(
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
        let lease = Held::grant(options, elect.ttl).await?;
        let request = CampaignRequest { name, lease: lease.id, value: bytes_of(proposal) };
        let done = tokio::select! {
            done = lead(options, request, &mut signals, announce) => done,
            gone = lease.keep_alive() => Err(gone),
        };
        lease.end().await;
        done
    })
}

async fn lead(
    options: &arguments::Client,
    request: CampaignRequest,
    signals: &mut Signals,
    announce: Announce<'_>,
) -> Result<Ended, Failure> {
    let campaign = insist(options, false, async |channel| {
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

async fn listen(
    options: &arguments::Client,
    name: Bytes,
    announce: Announce<'_>,
) -> Result<(), Failure> {
    let mut signals = Signals::open()?;
    let shown = async {
        let mut last = (Bytes::new(), 0);
        let mut has_connected = false;
        loop {
            // Without its channel, the connection sends no pings and misses a frozen member.
            let (mut answers, _channel) = insist(options, has_connected, async |channel| {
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
                // A new stream repeats the current leader.
                let shown = (kv.key.clone(), kv.mod_revision);
                if std::mem::replace(&mut last, shown.clone()) != shown {
                    announce(&RangeResponse { header, kvs: vec![kv], more: false, count: 0 })?;
                }
            }
        }
    };
    tokio::select! {
        done = shown => done,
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
            writeln!(io::stdout(), "{key} {value} {created}")?;
        }
    }
    Ok(())
}

struct Held<'a> {
    options: &'a arguments::Client,
    id: i64,
    ttl: i64,
    /// The earliest possible start of the TTL.
    sent_at: Instant,
}

impl<'a> Held<'a> {
    async fn grant(options: &'a arguments::Client, ttl: i64) -> Result<Held<'a>, Failure> {
        let client = Client::new(options);
        let granted = client.write(async |channel| {
            let (request, sent_at) = (LeaseGrantRequest { ttl, id: 0 }, Instant::now());
            Ok((LeaseClient::new(channel).lease_grant(request).await?.into_inner(), sent_at))
        });
        let (granted, sent_at) = granted.await?;
        Ok(Held { options, id: granted.id, ttl: granted.ttl, sent_at })
    }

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
