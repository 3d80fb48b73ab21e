//! Runs a script in the sandbox, or a seed in its world, and records it.

use std::cell::RefCell;
use std::rc::Rc;

use jangada_raft::{Index, NodeId, Raft};
use jangada_sim::sandbox::{MEMBERS_MAX, Sandbox};
use jangada_sim::world::observer::{Observer, observed};
use jangada_sim::{Plan, Scenario};

use crate::reasons::{Level, set};
use crate::recording::{Ran, Recording};
use crate::script::{Command, Condition, DURATION_US_MAX, Line, Property, Script};

/// The longest simulated wait for an `until`: thirty election timeouts. A condition that takes
/// longer is a mistake in the story.
const UNTIL_US_MAX: u64 = 10_000_000;

/// The most frames of one script, which bounds its running time. Nine members record about 300
/// frames in a simulated second.
const RUN_FRAMES_MAX: u64 = 100_000;

/// The most entries in a log. The cluster's invariants compare whole logs after each change, so the
/// time for a script grows with the square of its entries.
const ENTRIES_MAX: u64 = 150;

/// Runs a plan of the simulator, and records its end: up to the violation, if there is one.
#[must_use]
pub fn record_seed(title: &str, world: &dyn Scenario, plan: &Plan) -> Recording {
    let shared = Rc::new(RefCell::new(Recording::default()));
    // The timeline is written only if lines are kept.
    let plan = Plan { lines_max: 1, ..plan.clone() };
    let result = observed(shared.clone(), || world.run(&plan));
    let mut recording = shared.take();
    title.clone_into(&mut recording.title);
    if let Err(failure) = result {
        recording.end = recording.end.max(failure.simulated_us);
        recording.note(recording.end, None, Level::Violation, failure.reason);
    }
    recording
}

impl Script {
    /// Runs the script to its end, or to the first line that fails. The same script and the same
    /// build always give the same recording.
    #[must_use]
    pub fn run(&self) -> Recording {
        let sandbox = Sandbox::new(self.members, self.seed);
        let mut run = Run { sandbox, recording: Recording::default(), chapter: 0 };
        run.recording.title.clone_from(&self.title);
        for text in [format!("members {}", self.members), format!("seed {}", self.seed)] {
            run.recording.script.push(Ran { at: 0, frame: 0, text });
        }
        run.record();
        let failure = self.lines.iter().find_map(|line| {
            let error = run.line(line).err()?;
            Some(format!("line {}: {}: {error}", line.number, line.text))
        });
        run.recording.failure = failure;
        run.recording.end = run.sandbox.now_us();
        run.recording
    }
}

struct Run {
    sandbox: Sandbox,
    recording: Recording,
    /// The number of the frame with the newest caption.
    chapter: usize,
}

impl Run {
    fn line(&mut self, line: &Line) -> Result<(), String> {
        let (at, frame) = (self.sandbox.now_us(), self.recording.frame_count());
        let mut text = line.text.clone();
        match &line.command {
            Command::Act(action) => self.sandbox.act(action)?,
            Command::Wait { us } => while self.advance(at + us)? {},
            Command::Until(condition) => {
                self.until(condition)?;
                // A branch of the story must reach the same instant, whatever happens in it.
                text = format!("wait {}", (self.sandbox.now_us() - at) as f64 / 1e3);
            }
            Command::Expect(condition) => self.check(condition, self.chapter)?,
            Command::Say(text) => {
                self.chapter = frame;
                self.recording.caption(at, text.clone());
            }
        }
        self.record();
        self.recording.script.push(Ran { at, frame, text });
        self.check_limits()
    }

    fn until(&mut self, condition: &Condition) -> Result<(), String> {
        let end_us = DURATION_US_MAX.min(self.sandbox.now_us() + UNTIL_US_MAX);
        loop {
            let frame = self.recording.frame_count();
            let has_advanced = self.advance(end_us)?;
            match self.check(condition, frame) {
                Err(_) if has_advanced => {}
                result => return result,
            }
        }
    }

    /// Runs the next event. Returns whether one was due by `end_us`.
    fn advance(&mut self, end_us: u64) -> Result<bool, String> {
        if end_us > DURATION_US_MAX {
            return Err(limit(DURATION_US_MAX / 1_000_000, "s"));
        }
        let has_advanced = self.sandbox.advance(end_us);
        self.record();
        self.check_limits().map(|()| has_advanced)
    }

    fn check_limits(&self) -> Result<(), String> {
        let mut members = (1..=MEMBERS_MAX).filter_map(|id| self.sandbox.raft(NodeId(id)));
        if members.any(|raft| raft.last_index().0 > ENTRIES_MAX) {
            return Err(limit(ENTRIES_MAX, "entries in a log"));
        }
        if self.recording.frame_count() as u64 > RUN_FRAMES_MAX {
            return Err(limit(RUN_FRAMES_MAX, "events"));
        }
        Ok(())
    }

    fn record(&mut self) {
        for (at_us, observation) in self.sandbox.take_observations() {
            self.recording.observe(at_us, observation);
        }
    }

    /// Checks a condition; the error says what is true instead. Reasons count from frame `since`.
    fn check(&self, condition: &Condition, since: usize) -> Result<(), String> {
        let (holds, instead) = match condition {
            Condition::Said(text) => {
                let holds =
                    self.recording.reasons_since(since).any(|reason| reason.text.contains(text));
                (holds, "no event has said that".to_owned())
            }
            Condition::Down(id) => (self.sandbox.raft(*id).is_none(), format!("{id} runs")),
            Condition::Is(id, property) => {
                let raft = self.sandbox.raft(*id).ok_or_else(|| format!("{id} does not run"))?;
                has(raft, property)
            }
        };
        if holds { Ok(()) } else { Err(instead) }
    }
}

fn limit(most: u64, unit: &str) -> String {
    format!("a story has at most {most} {unit}; go back, or start a new one")
}

/// Whether the member has the property, and a sentence about what it has.
fn has(raft: &Raft, property: &Property) -> (bool, String) {
    let number = |wanted: &u64, actual: u64| (*wanted == actual, format!("it is {actual}"));
    match property {
        Property::Role(role) => (raft.role() == *role, format!("it is {}", raft.role())),
        Property::Term(term) => number(term, raft.term().0),
        Property::Commit(index) => number(index, raft.commit_index().0),
        Property::Durable(index) => number(index, raft.durable_index().0),
        Property::Log(terms) => {
            let log: Vec<u64> =
                (1..).map_while(|index| Some(raft.term_at(Index(index))?.0)).collect();
            (log == *terms, format!("it is {log:?}"))
        }
        Property::Voters(voters) => {
            let configuration = raft.configuration();
            (
                configuration.voters == *voters && !configuration.is_joint(),
                format!("it is {configuration}, not {}", set(voters)),
            )
        }
    }
}
