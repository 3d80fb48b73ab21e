//! `migrate`: moves a running cluster's data to another one, with every revision
//! (`docs/operating/migration.md`, `docs/adr/010-migration.md`).
//!
//! The command keeps no state. Its position is the target's revision, and the *freeze* is an alarm
//! at the source that names the target and its epoch.
//!
//! Invariants:
//! 1. Keys and compactions are written only to a target that was found equal to the source.
//! 2. A standby is opened only in an epoch whose freeze is in force.
//! 3. A freeze is lifted only after the standby has left its epoch without being opened.

mod certificates;
mod compare;
mod etcd;
mod feed;
mod shorten;
mod side;
mod target;

use std::cell::Cell;
use std::io::Write;
use std::time::{Duration, Instant};

use jangada_etcd::proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;
use serde_json::{Value, json};

use super::mirror::interrupted;
use super::user::prompt_password;
use crate::arguments::{self, Format, Migrate};
use crate::failure::Failure;
use crate::{client::Client, output};
use compare::Users;
use etcd::Etcd;
use feed::Feed;
use side::{Leases, Role, Side, read_barrier};
use target::{Target, not_a_standby};

/// A lag that adds little to the pause. `--finish` tries to reach it before the freeze.
const LAG_WANTED: Duration = Duration::from_millis(20);

/// How often `--finish` catches up with the source before it settles for a greater lag.
const ROUNDS_MAX: usize = 8;

/// The lag may be this part of `--max-pause`; the rest is for the comparison and for retries.
const LAG_DIVISOR: u32 = 10;

/// The longest wait for one message of the source's watch: gRPC's 2 GiB at 4 MB/s.
const SILENCE_MAX: Duration = Duration::from_secs(600);

/// The bits of a freeze's member ID that hold the epoch. The others identify the target.
const EPOCH_MASK: u64 = 0xffff_ffff;

/// Connects to both clusters, and then follows the source, finishes the move, or undoes it.
pub(crate) fn run(options: &arguments::Client, migrate: &Migrate) -> Result<(), Failure> {
    let mut from = migrate.source(options);
    from.login
        .complete(|prompt| prompt_password(prompt, "give it as --from-user NAME:PASSWORD"))?;
    Client::block_on(Box::pin(async {
        let source = &Side::connect(Role::Source, from).await?;
        let target = &Side::connect(Role::Target, options.clone()).await?;
        if target::state(source).await?.is_some_and(|state| state.epoch != 0) {
            let description = "the source is a standby; --from names the cluster that clients use";
            return Err(Failure::Usage(description.to_owned()));
        }
        let is_etcd = target::state(target).await?.is_none();
        let holds_lock = &Cell::new(false);
        let etcd = is_etcd.then(|| Etcd { source, target, holds_lock, leases: Leases::new() });
        let mut migration = Migration {
            options: migrate,
            source,
            target: Target { side: target, etcd },
            freeze_id: (target.call(read_barrier).await?.cluster_id | 1 << 63) & !EPOCH_MASK,
            feed: Feed::after(0),
            leases: Leases::new(),
            equal_at: None,
            thaws_on_failure: false,
        };
        tokio::select! {
            ended = Box::pin(migration.run()) => ended,
            never = etcd::renew_leases(target, holds_lock), if is_etcd => match never {},
        }
    }))
}

/// A running command.
struct Migration<'a> {
    options: &'a Migrate,
    source: &'a Side,
    target: Target<'a>,
    /// The member ID of a freeze, without the epoch. It is never 0, which means all members.
    freeze_id: u64,
    feed: Feed,
    /// The source's leases, as last seen.
    leases: Leases,
    /// The last revision at which both sides were found equal.
    equal_at: Option<i64>,
    /// Whether a failure must lift the freeze, so that the source accepts writes again.
    thaws_on_failure: bool,
}

impl Migration<'_> {
    async fn run(&mut self) -> Result<(), Failure> {
        if self.options.undo {
            return self.undo().await;
        }
        if self.is_open().await? {
            if self.freezes().await?.is_empty() {
                return Err(not_a_standby());
            }
            return self.report_open();
        }
        let finishes = self.options.finish;
        let work = async {
            self.begin().await?;
            if finishes { self.finish().await } else { self.follow().await }
        };
        let ended = tokio::select! {
            ended = Box::pin(work) => ended,
            signal = interrupted() => match finishes {
                true => Err(Failure::Failed("interrupted".to_owned())),
                false => signal,
            },
        };
        let ended = match ended {
            Ok(()) => Ok(()),
            Err(failure) => tokio::select! {
                recovered = Box::pin(self.recover(failure)) => recovered,
                _ = interrupted() => Err(still_frozen("interrupted")),
            },
        };
        if let Some(etcd) = &self.target.etcd {
            etcd.unlock().await;
        }
        ended
    }

    /// Says what is not carried, and checks both sides (invariant 1).
    async fn begin(&mut self) -> Result<(), Failure> {
        tell!(
            "not carried: member and cluster IDs, auth tokens, the elapsed time of leases, and\n\
             changes of users and roles after the snapshot"
        );
        if let Some(alarm) = self.target.side.alarms().await?.first() {
            return Err(Failure::Failed(format!(
                "{}; if an earlier migration froze it, do not disarm it, but restore the target \
                 from a new snapshot of the source",
                alarmed(self.target.side, alarm)
            )));
        }
        if let Some(etcd) = &self.target.etcd {
            tell!("etcd has no standby mode: keep its client port closed to all other clients");
            etcd.lock().await?;
        } else {
            certificates::check(self.source, self.target.side).await?;
        }
        let (at_source, at_target) = self.users().await?;
        if at_source.revision.and(at_target.revision).is_none() {
            tell!("etcd 3.4 does not show changes of passwords: make none until the move is over");
        }
        self.check_alarms().await?;
        compare::members(self.source).await?;
        // Another command may move the target on, and compact it, during a comparison.
        while self.equal_at.is_none() {
            let revision = self.target.side.revision().await?;
            if revision == self.feed.position() {
                let problem = format!("the source has compacted the target's revision {revision}");
                return Err(start_again(&problem));
            }
            if let Err(failure) = self.start_after(revision).await {
                return Err(match &self.target.etcd {
                    Some(etcd) => etcd.explain(revision, failure).await,
                    None => failure,
                });
            }
        }
        Ok(())
    }

    /// Checks that the source has the target's history, which ends at `revision`.
    async fn start_after(&mut self, revision: i64) -> Result<(), Failure> {
        if self.source.revision().await? < revision {
            return Err(start_again("the target has revisions that the source lacks"));
        }
        self.feed = Feed::after(revision);
        self.compare().await.map(drop)
    }

    /// Follows the source until another command has opened the target.
    async fn follow(&mut self) -> Result<(), Failure> {
        let mut compared = Instant::now();
        let mut users = self.users().await?;
        while !self.is_open().await? {
            let (revision, newest) = (self.feed.position(), self.source.revision().await?);
            self.target.report(newest).await?;
            self.report_progress(newest, users.0.difference(&users.1))?;
            if revision < newest {
                self.catch_up(revision + 1).await?;
            }
            let deadline = Instant::now() + self.options.every;
            while self.copy(deadline).await? && Instant::now() < deadline {}
            if let Some(etcd) = &self.target.etcd {
                etcd.check_revision(self.feed.position()).await?;
                self.copy_leases(0).await?;
            }
            if compared.elapsed() >= self.options.compare_every {
                self.compare().await?;
                users = self.users().await?;
                compared = Instant::now();
            }
        }
        self.report_open()
    }

    /// Catches up, and then switches from the source to the target within `--max-pause`.
    async fn finish(&mut self) -> Result<(), Failure> {
        // Everything that can be done before the freeze shortens it.
        let (users, at_target) = self.users().await?;
        users.check_equal(&at_target)?;
        let newest = self.source.revision().await?;
        self.target.report(newest).await?;
        self.catch_up(newest).await?;
        self.compare().await?;
        self.copy_leases(self.target.fence().await?).await?;
        // A late duplicate of those leases must not replace the final ones.
        let epoch = self.target.fence().await?;
        // After an earlier --finish, the operator may have opened an etcd to its clients.
        let may_thaw = self.target.etcd.is_none() || self.freezes().await?.is_empty();
        self.reduce_lag().await?;
        self.thaws_on_failure = may_thaw;
        let (began, limit) = (Instant::now(), self.options.max_pause);
        let switched = tokio::time::timeout(limit, Box::pin(self.switch(epoch, &users))).await;
        switched
            .map_err(|_| Failure::Failed(format!("not done within --max-pause={limit:?}")))??;
        self.thaws_on_failure = false;
        let (revision, leases) = (self.feed.position(), self.leases.len());
        let pause_ms = began.elapsed().as_millis() as u64;
        let next = if self.target.etcd.is_some() { "Open its client port, move" } else { "Move" };
        self.print(
            &json!({"state": "finished", "revision": revision, "leases": leases, "pause_ms": pause_ms}),
            &format!(
                "The source is frozen at revision {revision}, with {leases} leases. Both sides are \
                 equal.\nThe target accepts writes, after a pause of {pause_ms} ms.\n\
                 {next} the clients now, and stop the source.\nNever disarm the source's alarm."
            ),
        )
    }

    /// Catches up until little is left for the pause.
    async fn reduce_lag(&mut self) -> Result<(), Failure> {
        let (mut lag, lag_max) = (Duration::MAX, self.options.max_pause / LAG_DIVISOR);
        for _ in 0..ROUNDS_MAX {
            let newest = self.source.revision().await?;
            let began = Instant::now();
            self.catch_up(newest).await?;
            let before = std::mem::replace(&mut lag, began.elapsed());
            if lag <= LAG_WANTED {
                return Ok(());
            }
            // The source writes faster than the target.
            if lag > before.max(lag_max) {
                break;
            }
        }
        if lag <= lag_max {
            return Ok(());
        }
        Err(Failure::Failed(format!(
            "the target stays {lag:.1?} behind the source; try again under less load, or raise \
             --max-pause"
        )))
    }

    /// The pause: freezes, drains, compares, opens (invariant 2).
    async fn switch(&mut self, epoch: u64, users: &Users) -> Result<(), Failure> {
        self.source.set_freeze(AlarmAction::Activate, self.freeze_id | epoch).await?;
        let leases = self.source.update_leases(&mut self.leases);
        let (last, ()) = tokio::try_join!(self.source.revision(), leases)?;
        self.catch_up(last).await?;
        self.target.set_leases(epoch, self.feed.position(), &self.leases).await?;
        if !self.compare().await? {
            return Err(start_again("the last revision cannot be compared"));
        }
        let unchanged = users.check_unchanged(self.source);
        let (freezes, newest, ()) =
            tokio::try_join!(self.check_alarms(), self.source.revision(), unchanged)?;
        if !freezes.contains(&epoch) || newest != last {
            return Err(Failure::Failed("the source's alarm was disarmed meanwhile".to_owned()));
        }
        self.target.open(epoch, last).await
    }

    /// After a failure: lets the source continue, unless the target was opened after all.
    async fn recover(&self, failure: Failure) -> Result<(), Failure> {
        if self.thaws_on_failure {
            tell!("unfreezing the source");
            if self.thaw().await.is_ok() {
                // A freeze that got no response may still be applied.
                let state = "the source accepts writes again; if it does not, run --undo";
                return Err(Failure::Failed(format!("{failure}; {state}")));
            }
        }
        match tokio::time::timeout(self.source.options.timeout, self.is_open()).await {
            Ok(Ok(true)) if self.target.etcd.is_none() => self.report_open(),
            _ if self.thaws_on_failure => Err(still_frozen(&failure.to_string())),
            _ => Err(failure),
        }
    }

    /// Lifts the freeze, unless the target has accepted writes that would then be lost.
    async fn undo(&self) -> Result<(), Failure> {
        let mut is_open = self.is_open().await?;
        let (to_etcd, is_frozen) = (self.target.etcd.is_some(), !self.freezes().await?.is_empty());
        if !is_open && to_etcd && is_frozen {
            // Clients may reach this etcd already. Only a freeze of its own keeps them out.
            self.target.side.set_freeze(AlarmAction::Activate, self.freeze_id).await?;
            is_open = self.is_open().await?;
        }
        if is_open {
            // Also after an earlier --undo that was interrupted here.
            if to_etcd {
                self.target.side.set_freeze(AlarmAction::Deactivate, self.freeze_id).await?;
            }
            let description = "the target accepts writes, which --undo would lose; to go back, \
                               restore a new cluster from its snapshot, and migrate to that";
            return Err(Failure::Failed(description.to_owned()));
        }
        // etcd has no epochs. A later freeze belongs to a --finish that may have succeeded.
        if is_frozen || !to_etcd {
            self.thaw().await?;
        }
        self.check_alarms().await?;
        self.print(&json!({"state": "undone"}), "The source accepts writes.")
    }

    /// Lifts the freezes of earlier epochs (invariant 3).
    async fn thaw(&self) -> Result<(), Failure> {
        let current = self.target.fence().await?;
        for epoch in self.freezes().await? {
            if epoch < current || self.target.etcd.is_some() {
                self.source.set_freeze(AlarmAction::Deactivate, self.freeze_id | epoch).await?;
            } else {
                let description =
                    "another --finish has frozen the source; if none runs, run --undo";
                return Err(Failure::Failed(description.to_owned()));
            }
        }
        Ok(())
    }

    /// Copies one batch. Returns whether there was one before the deadline.
    async fn copy(&mut self, deadline: Instant) -> Result<bool, Failure> {
        let first = self.feed.position() + 1;
        let revisions = self.feed.next(self.source, deadline).await?;
        if revisions.is_empty() {
            return Ok(false);
        }
        self.target.replay(first, revisions).await.map(|()| true)
    }

    /// Copies at least up to a revision that the source has.
    async fn catch_up(&mut self, revision: i64) -> Result<(), Failure> {
        let mut patience = self.source.options.timeout;
        while self.feed.position() < revision {
            if !self.copy(Instant::now() + patience).await? {
                // A revision is one message, and a large one may need longer on every attempt.
                patience = (patience * 2).min(SILENCE_MAX).max(patience);
                tell!("the source's watch is silent before revision {revision}; opening it again");
                self.feed.reopen();
            }
        }
        Ok(())
    }

    async fn copy_leases(&mut self, epoch: u64) -> Result<(), Failure> {
        self.source.update_leases(&mut self.leases).await?;
        self.target.set_leases(epoch, self.feed.position(), &self.leases).await
    }

    /// Repeats the source's compaction, and fails if the sides differ at the last copied revision.
    /// Returns `false` if that is compacted already.
    async fn compare(&mut self) -> Result<bool, Failure> {
        let (source, target, revision) = (self.source, self.target.side, self.feed.position());
        let (wanted, mut found) =
            tokio::try_join!(compare::hash(source, revision), compare::hash(target, revision))?;
        if let Some((wanted, before)) = wanted.zip(found)
            && before.compact_revision < wanted.compact_revision
            && self.equal_at.is_some()
        {
            self.target.compact(wanted.compact_revision).await?;
            found = compare::hash(target, revision).await?;
        }
        // Hashes depend on the compacted revision, and at that revision on the version of etcd.
        let comparable = wanted.zip(found).filter(|(wanted, found)| {
            wanted.compact_revision == found.compact_revision && found.compact_revision < revision
        });
        match comparable.filter(|_| !self.options.compare_keys) {
            Some((wanted, found)) if wanted.hash != found.hash => {
                return Err(Failure::Failed(format!(
                    "the two sides' hashes differ at revision {revision} ({:x} and {:x}); if the \
                     source was ever restored with etcdutl's --bump-revision, use --compare-keys; \
                     otherwise restore the target from a new snapshot of it",
                    wanted.hash, found.hash
                )));
            }
            None if !compare::keys(source, target, revision).await? => return Ok(false),
            _ => self.equal_at = Some(revision),
        }
        Ok(true)
    }

    async fn users(&self) -> Result<(Users, Users), Failure> {
        tokio::try_join!(Users::of(self.source), Users::of(self.target.side))
    }

    /// Whether the target accepts writes. An etcd shows it only by a write after the freeze.
    async fn is_open(&self) -> Result<bool, Failure> {
        if self.target.etcd.is_none() {
            return Ok(target::state(self.target.side)
                .await?
                .is_some_and(|state| state.epoch == 0));
        }
        let is_ahead = self.source.revision().await? < self.target.side.revision().await?;
        Ok(is_ahead && !self.freezes().await?.is_empty())
    }

    /// The epoch of an alarm that is a freeze for this target.
    fn epoch_of(&self, alarm: &pb::AlarmMember) -> Option<u64> {
        let is_own = alarm.member_id & !EPOCH_MASK == self.freeze_id;
        (is_own && alarm.alarm() == pb::AlarmType::Corrupt).then_some(alarm.member_id & EPOCH_MASK)
    }

    /// The epochs of the freezes in force.
    async fn freezes(&self) -> Result<Vec<u64>, Failure> {
        Ok(self.source.alarms().await?.iter().filter_map(|alarm| self.epoch_of(alarm)).collect())
    }

    /// As [`Migration::freezes`], but fails at any other alarm, such as another target's freeze.
    async fn check_alarms(&self) -> Result<Vec<u64>, Failure> {
        let alarms = self.source.alarms().await?;
        alarms
            .iter()
            .map(|one| self.epoch_of(one).ok_or_else(|| alarmed(self.source, one)))
            .collect()
    }

    /// Reports that the target accepts writes. It does not ask the source, which may be stopped by
    /// now, or replaced by a gateway to the target. An open standby implies the freeze
    /// (invariant 2).
    fn report_open(&self) -> Result<(), Failure> {
        // No mark tells a finished move from a write that came before the last comparison.
        if self.target.etcd.is_some() {
            let description = "the source is frozen and the target has later writes; unless \
                               --finish has reported success, stop the target and disarm the \
                               source's alarm";
            return Err(Failure::Failed(description.to_owned()));
        }
        let text =
            "The migration is finished: the source is frozen, and the target accepts writes.";
        self.print(&json!({"state": "finished"}), text)
    }

    fn report_progress(&self, newest: i64, users: Option<String>) -> Result<(), Failure> {
        let (revision, equal_at) = (self.feed.position(), self.equal_at.unwrap_or_default());
        let behind = newest - revision;
        let note = users.as_ref().map(|users| format!("; the sides differ in {users}"));
        self.print(
            &json!({"state": "following", "revision": revision, "behind": behind,
                    "equal_at": equal_at, "users_differ": users}),
            &format!(
                "at revision {revision}, {behind} revisions behind, last comparison equal at \
                 {equal_at}{}",
                note.unwrap_or_default()
            ),
        )
    }

    fn print(&self, json: &Value, text: &str) -> Result<(), Failure> {
        Ok(match self.target.side.options.output {
            Some(Format::Json) => output::print_json(json),
            _ => writeln!(output::stdout(), "{text}"),
        }?)
    }
}

fn start_again(problem: &str) -> Failure {
    Failure::Failed(format!("{problem}; restore the target from a new snapshot of the source"))
}

fn still_frozen(problem: &str) -> Failure {
    Failure::Failed(format!("{problem}; the source may be frozen: run --finish again, or --undo"))
}

fn alarmed(side: &Side, alarm: &pb::AlarmMember) -> Failure {
    Failure::Failed(format!(
        "the {} has the alarm {} of member {:x}; find its cause first ('jangada alarm --help')",
        side.role,
        alarm.alarm().as_str_name(),
        alarm.member_id
    ))
}
