//! `lock` and `elect` (`docs/locks-and-elections.md`).
//!
//! Both hold their key with a lease, and print its create revision as a fencing token.

use std::ffi::OsStr;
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
    LeaseGrantRequest, LeaseRevokeRequest, RangeRequest, WatchCreateRequest,
};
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

pub(crate) fn lock(options: &arguments::Client, lock: &Lock) -> Result<(), Failure> {
    Client::block_on(async {
        let mut signals = Signals::open()?.with_hangup();
        let lease = Held::grant(options, lock.ttl).await?;
        let done = locked(options, lock, &lease, &mut signals).await;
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
) -> Result<(), Failure> {
    let mut gone = pin!(lease.keep_alive());
    let (key, created) = tokio::select! {
        taken = take(options, lock, lease.id) => taken?,
        gone = &mut gone => return Err(gone),
        wake = signals.next() => return match (lock.command.is_empty(), wake) {
            (true, _) => Ok(()),
            (false, Wake::Terminate) => Err(Failure::Command(SIGNALLED + SIGTERM)),
            (false, Wake::Hangup) => Err(Failure::Command(SIGNALLED + SIGHUP)),
            (false, _) => Err(Failure::Command(SIGNALLED + SIGINT)),
        },
    };
    let mut gone = pin!(async {
        tokio::select! {
            gone = gone => gone,
            gone = deleted(options, &key, created) => gone,
        }
    });
    let Some((program, words)) = lock.command.split_first() else {
        print_lock(options, &key, created)?;
        return tokio::select! {
            gone = gone => Err(gone),
            _ = signals.next() => Ok(()),
        };
    };
    let failed =
        |error| Failure::Failed(format!("{} cannot be run: {error}", program.to_string_lossy()));
    let mut child = std::process::Command::new(program)
        .args(words)
        .env(KEY_VARIABLE, OsStr::from_bytes(&key))
        .env(REVISION_VARIABLE, created.to_string())
        .spawn()
        .map_err(failed)?;
    let mut is_lost = false;
    loop {
        if let Some(status) = child.try_wait().map_err(failed)? {
            return match status_of(status) {
                _ if is_lost => Err(Failure::AlreadyReported),
                0 => Ok(()),
                status => Err(Failure::Command(status)),
            };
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

/// Returns the lock's key and create revision.
async fn take(
    options: &arguments::Client,
    lock: &Lock,
    lease: i64,
) -> Result<(Bytes, i64), Failure> {
    let taken = insist(options, false, async |channel| {
        let request = LockRequest { name: bytes_of(&lock.name), lease };
        let key = LockClient::new(channel.clone()).lock(request).await?.into_inner().key;
        let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let answer = kv_client(channel).range(request).await?.into_inner();
        Ok((key, answer.kvs.first().map(|kv| kv.create_revision)))
    });
    let (key, created) = taken.await?;
    let lost = || Failure::Failed("the lock was lost at once: its lease expired".to_owned());
    Ok((key, created.ok_or_else(lost)?))
}

/// Resolves once the key is deleted. Ignores errors: without a connection, the lease's TTL decides.
async fn deleted(options: &arguments::Client, key: &Bytes, created: i64) -> Failure {
    let watch_if_held = async |channel: Channel| {
        let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let found = kv_client(channel.clone()).range(request).await?.into_inner();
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

fn print_lock(options: &arguments::Client, key: &[u8], created: i64) -> Result<(), Failure> {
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
    let name = bytes_of(&elect.name);
    let Some(proposal) = &elect.proposal else {
        return Client::block_on(listen(options, name));
    };
    Client::block_on(async {
        let mut signals = Signals::open()?.with_hangup();
        let lease = Held::grant(options, elect.ttl).await?;
        let done = tokio::select! {
            done = led(options, name, lease.id, bytes_of(proposal)) => done,
            gone = lease.keep_alive() => Err(gone),
            _ = signals.next() => Ok(()),
        };
        lease.end().await;
        done
    })
}

async fn led(
    options: &arguments::Client,
    name: Bytes,
    lease: i64,
    value: Bytes,
) -> Result<(), Failure> {
    let answer = insist(options, false, async |channel| {
        let request = CampaignRequest { name: name.clone(), lease, value: value.clone() };
        Ok(ElectionClient::new(channel).campaign(request).await?.into_inner())
    });
    let leader = answer.await?.leader.unwrap_or_default();
    print_leader(options, &leader.key, &value, leader.rev)?;
    Err(deleted(options, &leader.key, leader.rev).await)
}

async fn listen(options: &arguments::Client, name: Bytes) -> Result<(), Failure> {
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
                let kv = match answers.message().await {
                    Ok(Some(LeaderResponse { kv, .. })) => kv.unwrap_or_default(),
                    Ok(None) => break,
                    Err(status) if is_transient(&status) => break,
                    Err(status) => return Err(failed(status)),
                };
                // A new stream repeats the current leader.
                let shown = (kv.key.clone(), kv.mod_revision);
                if std::mem::replace(&mut last, shown.clone()) != shown {
                    print_leader(options, &kv.key, &kv.value, kv.create_revision)?;
                }
            }
        }
    };
    tokio::select! {
        done = shown => done,
        interrupted = tokio::signal::ctrl_c() => interrupted.map_err(Failure::from),
    }
}

fn print_leader(
    options: &arguments::Client,
    key: &[u8],
    value: &[u8],
    created: i64,
) -> Result<(), Failure> {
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
                Ok(Ok(renewed)) if 0 < renewed.ttl => {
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
