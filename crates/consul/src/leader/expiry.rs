//! Ends the sessions and fails the checks whose lease has ended, and removes what is left over.
//!
//! Until the leader gets to it, a lock is held for longer and a check passes for longer, which is
//! safe.

use std::time::Duration;

use futures_util::future::join_all;
use jangada_store::MemberApi;

use super::{INTERVAL, pause_after};
use crate::error::Result;
use crate::member::{Caller, Member, Work, work};
use crate::state::paths::{ALIVE, DELAYS, NODES, SESSIONS};
use crate::state::records::{Check, Node, Status};
use crate::state::sessions::Session;
use crate::state::{catalog, kv, sessions, timers};
use crate::storage::{Span, Transaction};

/// How often ended lock-delays and abandoned nodes are removed. They only take space.
const TIDY_INTERVAL: Duration = Duration::from_secs(10);

/// How many writes are in flight together, so that they share their syncs.
const WRITES_AT_ONCE: usize = 64;

pub(crate) async fn expire<B: MemberApi>(member: &Member<B>) {
    let (api, alive) = (&member.api, Span::below(ALIVE));
    // The revision up to which all expired timers are dealt with.
    let (mut done, mut tidied, mut pause) = (0, api.now(), INTERVAL);
    loop {
        api.pause(std::mem::replace(&mut pause, INTERVAL)).await;
        member.tick();
        if member.leads_in().is_none() {
            done = 0;
            continue;
        }
        let (began, revision) = (api.now(), api.store().read().revision());
        let has_changed = done == 0 || alive.has_changed(&api.store().read(), done);
        done = revision;
        if has_changed && let Err(error) = for_each(member, timers::expired, end_timer).await {
            member.warn_of_frozen_health(&error);
            done = 0;
        }
        if tidied + TIDY_INTERVAL <= began {
            tidied = began;
            // What fails is found again next time.
            drop(for_each(member, delayed_keys, kv::forget_delay).await);
            drop(for_each(member, abandoned_nodes, remove_if_abandoned).await);
        }
        pause = pause_after(api.now().saturating_sub(began));
    }
}

/// Runs `change` for each name that `find` returns, in a transaction of its own.
async fn for_each<B: MemberApi>(
    member: &Member<B>,
    find: fn(&mut Transaction<'_>) -> Result<Vec<String>>,
    change: fn(&mut Transaction<'_>, &str) -> Result<()>,
) -> Result<()> {
    let caller = Caller::MEMBER;
    let names = member.read(&caller, &work(find)).await?;
    let changes: Vec<Work<()>> =
        names.into_iter().map(|name| work(move |txn| change(txn, &name))).collect();
    let mut outcome = Ok(());
    for changes in changes.chunks(WRITES_AT_ONCE) {
        member.leads_in().ok_or(jangada_ops::RequestError::NotLeader)?;
        let writes: Vec<_> = changes.iter().map(|change| member.write(&caller, change)).collect();
        // One that cannot be written, perhaps for lack of space, must not hold up the others.
        outcome = join_all(writes)
            .await
            .into_iter()
            .map(|written| written.map(drop))
            .fold(outcome, Result::and);
    }
    outcome
}

fn end_timer(txn: &mut Transaction<'_>, path: &str) -> Result<()> {
    // A heartbeat may have come meanwhile.
    if !timers::has_expired(txn, path)? {
        return Ok(());
    }
    if path.starts_with(SESSIONS) {
        txn.record::<Session>(path)?.map_or(Ok(()), |session| sessions::end(txn, &session.id))?;
    } else if let Some(check) =
        txn.record::<Check>(path)?.filter(|it| it.status != Status::Critical)
    {
        let (status, output) = (Status::Critical, "TTL expired".to_owned());
        catalog::save_check(txn, &Check { status, output, ..check.value })?;
    }
    timers::stop(txn, path)
}

/// The keys whose lock-delay is over.
fn delayed_keys(txn: &mut Transaction<'_>) -> Result<Vec<String>> {
    let mut keys = Vec::new();
    for until_ms in txn.records::<u64>(DELAYS)? {
        if *until_ms <= txn.time_ms()? {
            keys.push(until_ms.path_after(DELAYS));
        }
    }
    Ok(keys)
}

/// Their paths.
fn abandoned_nodes(txn: &mut Transaction<'_>) -> Result<Vec<String>> {
    let mut paths = Vec::new();
    for node in txn.records::<Node>(NODES)? {
        if catalog::is_abandoned(txn, &node)? {
            paths.push(node.path_after(""));
        }
    }
    Ok(paths)
}

fn remove_if_abandoned(txn: &mut Transaction<'_>, path: &str) -> Result<()> {
    if let Some(node) = txn.record::<Node>(path)?
        && catalog::is_abandoned(txn, &node)?
    {
        txn.delete(path);
    }
    Ok(())
}
