//! Takes a state machine from one build of a program to the next and back, without a cluster.
//!
//! During a rolling upgrade, clients of either build propose the commands that both can apply.
//! Members of either build apply them, from the start of the log or from a snapshot that the other
//! build has saved. All must agree in whatever members compare.

use std::fmt::Debug;

use jangada::raw::{StateMachine as _, Versions};
use jangada::replica::{Replica, SessionReply};
use jangada::{IntoReplica, Replicated, StateMachine};
use jangada_entry::Entry;

use crate::application::subject::describe;
use crate::clients::proposers::Generate;
use crate::invariants::Violation;
use crate::panics::caught;
use crate::run::determinism::{self, TIME_MS};

const COMPATIBLE: &str = "an upgrade changes no reply and loses no data";

/// The entries from one exchange of snapshots to the next.
const ENTRIES_PER_SNAPSHOT: usize = 24;

const ADVICE: &str = "Old commands must keep their effect. Raise `COMMAND_VERSION`, and change only \
    the\ncommands of the new version.";

/// One build of the program.
pub(crate) struct Build<'a, S: Replicated> {
    pub(crate) open: &'a dyn Fn() -> Replica<S>,
    pub(crate) generate: &'a Generate<S>,
}

/// Opens a state machine in memory.
pub(crate) fn open<S: StateMachine>(machine: S) -> Replica<S> {
    machine.into_replica().unwrap_or_else(|error| panic!("cannot open the state machine: {error}"))
}

pub(crate) fn check<Old, New>(old: &Build<'_, Old>, new: &Build<'_, New>) -> Result<(), Violation>
where
    Old: Replicated<Command: Debug, Reply: Debug>,
    New: Replicated<Command: Debug, Reply: Debug>,
{
    let logs = [
        ("old", determinism::entries::<Old>(old.generate, 0, TIME_MS.0), describe::<Old> as Words),
        ("new", determinism::entries::<New>(new.generate, 0, TIME_MS.0), describe::<New>),
    ];
    for (proposer, mut log, words) in logs {
        // The cluster refuses newer commands until the old build is gone.
        log.retain(|entry| entry.header().version <= Old::COMMAND_VERSION);
        let seen = |problem| format!("with the {proposer} build's commands, {problem}");
        compare(old, new, &log, words)
            .map_err(|problem| Violation { invariant: COMPATIBLE, seen: seen(problem) })?;
    }
    Ok(())
}

/// Formats the payload of an entry.
type Words = fn(&[u8]) -> String;

fn compare<Old, New>(
    old: &Build<'_, Old>,
    new: &Build<'_, New>,
    log: &[Entry],
    words: Words,
) -> Result<(), String>
where
    Old: Replicated<Reply: Debug>,
    New: Replicated<Reply: Debug>,
{
    let version = Old::COMMAND_VERSION;
    let mut kept = Member::start("the old build", old, version);
    let mut replaying = Member::start("the new build, from the start of the log", new, version);
    let mut upgraded = Member::start("the new build, from a snapshot of the old one", new, version);
    let mut rolled_back = Member::start("the old build, after a rollback", old, version);
    for round in log.chunks(ENTRIES_PER_SNAPSHOT) {
        for entry in round {
            let command = format!("#{} ({:.160})", entry.log_id().index, words(entry.payload()));
            let at = |problem: String| format!("at {command}, {problem}");
            let expected = kept.apply(entry).map_err(at)?;
            for seen in [replaying.apply(entry), upgraded.apply(entry), rolled_back.apply(entry)] {
                expected.compare(&seen.map_err(at)?).map_err(at)?;
            }
        }
        upgraded.load(&kept)?;
        rolled_back.load(&replaying)?;
    }
    Ok(())
}

struct Member<S: Replicated> {
    name: &'static str,
    replica: Replica<S>,
    /// The cluster's command version.
    version: u16,
}

/// What members compare after an entry.
struct Outcome {
    name: &'static str,
    reply: String,
    digest: u64,
    checksum: Option<u64>,
    timer_ms: Option<u64>,
    /// Only builds with the same `COMMAND_VERSION` compare their states.
    state: Option<u64>,
}

impl<S: Replicated<Reply: Debug>> Member<S> {
    fn start(name: &'static str, build: &Build<'_, S>, version: u16) -> Member<S> {
        let mut replica = (build.open)();
        replica.versions_changed(Versions { commands: version, ..Versions::of::<Replica<S>>() });
        Member { name, replica, version }
    }

    fn apply(&mut self, entry: &Entry) -> Result<Outcome, String> {
        let Member { name, replica, version } = self;
        let mut results = Vec::new();
        caught(|| replica.apply(std::slice::from_ref(entry), &mut results))
            .map_err(|panic| format!("a member stops ({name}): {}", panic.into_failure().1))?;
        let reply = match &results[0].reply {
            SessionReply::Applied(reply) => format!("{reply:?}"),
            other => format!("{other:?}"),
        };
        let state = replica.digest_view().filter(|_| S::COMMAND_VERSION == *version);
        Ok(Outcome {
            name,
            reply,
            digest: results[0].digest,
            checksum: replica.checksum(*version),
            timer_ms: replica.next_timer(*version).map(|timer| timer.time_ms),
            state: state.map(|view| view.compute().digest),
        })
    }

    fn load<Other: Replicated>(&mut self, other: &Member<Other>) -> Result<(), String> {
        let mut bytes = Vec::new();
        let saved = other.replica.view().write_to(&mut bytes);
        saved.map_err(|error| format!("a save fails ({}): {error}", other.name))?;
        let loaded = self.replica.load(&mut &bytes[..]);
        loaded.map_err(|error| format!("a member cannot start ({}): {error}", self.name))
    }
}

impl Outcome {
    fn compare(&self, other: &Outcome) -> Result<(), String> {
        let differing = if self.digest != other.digest {
            "replies"
        } else if self.checksum != other.checksum {
            "checksums"
        } else if self.timer_ms != other.timer_ms {
            "next timers"
        } else if self.state.zip(other.state).is_some_and(|(own, other)| own != other) {
            "states"
        } else {
            return Ok(());
        };
        let [own, other] = [self, other].map(|one| format!("{}: {:.160}", one.name, one.reply));
        Err(format!("the {differing} differ. These are the replies:\n  {own}\n  {other}\n{ADVICE}"))
    }
}
