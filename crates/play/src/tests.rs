use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;

use jangada::{ApplyResult, Entry, StateMachine};
use jangada_raft::{Input, LogId, Message, Output, Term, Timer};
use jangada_sim::sandbox::Sandbox;
use jangada_sim::run::scenario::SCENARIOS;
use jangada_sim::world::observer::{Observation, Step, observed};
use jangada_sim::{Choices, Plan};
use serde_json::Value;

use crate::reasons::{Level, Reason, explain};
use crate::recording::{FRAMES_MAX, Fate};
use crate::script::Command;
use crate::stories::STORIES;
use crate::{Recording, Script, record_seed, rules};

fn run(text: &str) -> Recording {
    text.parse::<Script>().unwrap_or_else(|error| panic!("{error}\n{text}")).run()
}

/// The lines of a recording's script, which is what the page saves.
fn lines(recording: &Value) -> Vec<&str> {
    let script = recording["script"].as_array().expect("a recording has a script");
    script.iter().map(|line| line["text"].as_str().expect("a line is text")).collect()
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).expect("a recording is JSON")
}

/// This includes saved stories that the page does not list.
#[test]
fn every_story_in_the_folder_passes() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("stories");
    let files: Vec<_> = std::fs::read_dir(folder).expect("the folder can be read").collect();
    assert!(8 <= files.len());
    for file in files {
        let path = file.expect("the folder can be read").path();
        let text = std::fs::read_to_string(&path).expect("the story can be read");
        assert_eq!(run(&text).check(), Ok(()), "{}", path.display());
    }
}

#[test]
fn the_script_of_a_recording_repeats_it() {
    for story in STORIES.iter().filter(|story| story.recording.is_none()) {
        let first = json(&story.to_json());
        let again = json(&run(&lines(&first).join("\n")).to_json());
        assert!(first["frames"] == again["frames"], "{}", story.name);
        assert!(first["flights"] == again["flights"], "{}", story.name);
    }
}

#[test]
fn known_bugs_break_safety_and_the_same_actions_on_the_shipped_code_do_not() {
    for story in STORIES.iter().filter(|story| story.recording.is_some()) {
        let recording = json(&story.to_json());
        assert_eq!(recording["bug"]["name"], story.name);
        assert!(recording["violation"].is_string() && recording["failure"].is_null());
        let mut lines = lines(&recording);
        let is_wait = |line: &str| line.starts_with("wait") || line.starts_with("until");
        let written = story.script().lines.into_iter().map(|line| line.text);
        let recorded = lines[2..].iter().copied().filter(|line| !is_wait(line));
        assert!(written.filter(|line| !is_wait(line)).eq(recorded), "record {}", story.name);
        lines.retain(|line| !line.starts_with("expect"));
        assert_eq!(run(&lines.join("\n")).check(), Ok(()), "{}", story.name);
    }
}

#[test]
fn every_rule_names_a_function_of_the_consensus_module() {
    let recorded = STORIES.iter().filter_map(|story| story.recording).flat_map(|json| {
        json.split("\"function\":\"").skip(1).filter_map(|rest| rest.split('"').next())
    });
    for function in rules::RULES.iter().map(|rule| rule.function).chain(recorded) {
        let source = rules::source(function).unwrap_or_else(|| panic!("{function} is gone"));
        assert_eq!(source.matches("fn ").count(), 1, "{source}");
        assert!(source.ends_with("\n}\n"), "{source}");
    }
    assert_eq!(rules::source("../Cargo.toml/a"), None);
}

/// What a reader does who clicks at random.
fn random_script(seed: u64) -> String {
    let mut choices = Choices::of_seed(seed);
    let members = *choices.pick(&[3, 5, 7]);
    let mut script = format!("members {members}\nseed {seed}\n");
    for _ in 0..120 {
        let (one, other) = (choices.between(1, members), choices.between(1, members));
        let line = match choices.below(24) {
            0 => format!("kill {one}"),
            1 => format!("power-off {one}"),
            2 if choices.below(3) == 0 => format!("lose-log {one}"),
            2..=4 => format!("restart {one}\nrestart {other}\nresume {one}\nresume {other}"),
            5 => format!("pause {one}"),
            6 => format!("slow-disk {one}\nfast-disk {other}"),
            7..=9 => format!("timeout {one}\ntimeout {other}"),
            10 => format!("cut {one} {other}"),
            11 => format!("isolate {one} {other}"),
            12..=14 => "heal".to_owned(),
            15 => format!("lose {one} {other} {}", choices.below(2)),
            16 => format!("read\nread {one}"),
            17 => format!("transfer {one}"),
            18 => format!("voters {one} {other} {}", choices.between(1, 9)),
            19 => format!("batch {one}"),
            _ => "write".to_owned(),
        };
        script += &format!("{line}\nwait {}\n", choices.below(70));
    }
    script
}

#[test]
fn random_actions_violate_nothing() {
    for seed in 0..12 {
        let script = random_script(seed);
        assert_eq!(run(&script).check(), Ok(()), "{script}");
    }
}

/// The reason for a refused vote claims a cause. The shipped code is the judge: without the log as
/// an obstacle, or without a live leader, it must decide as the reason implies.
#[test]
fn the_cause_of_each_refusal_is_confirmed_by_the_module() {
    let mut confirmed = BTreeSet::new();
    for step in (0..12).flat_map(|seed| steps(&random_script(seed))) {
        let Input::Receive { from, message } = step.input.clone() else { continue };
        let Some(reason) = explain(&step).into_iter().find(|it| it.text.contains(" vote for "))
        else {
            continue;
        };
        let is_granted = |is_sticky: bool, best_log: bool| {
            let (mut raft, mut message, mut outputs) =
                (step.before.clone(), message.clone(), vec![]);
            if !is_sticky {
                raft.step(Input::Timer(Timer::MinElectionTimeout), &mut outputs);
            }
            let best = LogId { term: Term(u64::MAX), ..LogId::default() };
            match &mut message {
                Message::PreVoteRequest(request) if best_log => request.last = best,
                Message::VoteRequest(request) if best_log => request.last = best,
                _ => {}
            }
            raft.step(Input::Receive { from, message }, &mut outputs);
            outputs.iter().any(|output| match output {
                Output::Send { message, .. } | Output::SendAfter { message, .. } => {
                    matches!(message, Message::PreVoteResponse(it) if it.granted)
                        || matches!(message, Message::VoteResponse(it) if it.granted)
                }
                _ => false,
            })
        };
        let leads = step.before.leader() == Some(step.member);
        let rule = reason.rule.expect("a decision has a rule");
        let holds = match rule {
            _ if reason.text.contains("would vote for") && rule == rules::PRE_VOTE => {
                is_granted(true, false)
            }
            rules::STICKINESS => !is_granted(true, true) && (leads || is_granted(false, false)),
            rules::UP_TO_DATE => !is_granted(false, false) && (leads || is_granted(false, true)),
            rules::ONE_VOTE | rules::RECOVERING | rules::PRE_VOTE => !is_granted(false, true),
            _ => continue,
        };
        assert!(holds, "{}\n{step:#?}", reason.text);
        confirmed.insert(rule.function);
    }
    assert_eq!(confirmed.len(), 5, "{confirmed:?}");
}

fn steps(script: &str) -> Vec<Step> {
    let script: Script = script.parse().expect("the script is well formed");
    let mut sandbox = Sandbox::new(script.members, script.seed);
    for line in script.lines {
        match line.command {
            Command::Act(action) => sandbox.act(&action).expect("the members exist"),
            Command::Wait { us } => {
                let end_us = sandbox.now_us() + us;
                while sandbox.advance(end_us) {}
            }
            _ => {}
        }
    }
    let steps = sandbox.take_observations().into_iter().filter_map(|(_, it)| match it {
        Observation::Step(step) => Some(*step),
        _ => None,
    });
    steps.collect()
}

#[test]
fn a_lost_message_is_the_one_that_was_named() {
    let start = "members 3\ntimers manual\ntimeout 1\nuntil 1 commit 1\nwait 15\nwrite\nwrite\n";
    let recording =
        run(&format!("{start}lose 1 2 1\nwait 16\nexpect 2 log 1 1\nexpect 3 log 1 1 1"));
    assert_eq!(recording.check(), Ok(()));
    let lost: Vec<_> = recording.flights.iter().filter(|it| it.fate == Fate::Lost).collect();
    assert!(lost.len() == 1 && format!("{lost:?}").contains("2/1 + [3/1]"), "{lost:?}");
}

#[test]
fn a_wrong_story_says_where_and_why() {
    for (text, error) in [
        ("members 3\n\njump 1", "line 3: \"jump 1\" is not a command"),
        ("kill 10", "\"10\" is not a number from 1 to 9"),
        ("wait -1", "milliseconds from 0 to 120000"),
        ("wait NaN", "milliseconds from 0 to 120000"),
        ("heal\nseed 2", "line 2: put seed before all commands"),
        ("until 1 happy", "is not a condition"),
        (&format!("members 1\nwait 400\n{}", "write\n".repeat(150)), "at most 150 entries"),
        (&"heal\n".repeat(20_000), "longer than 65536 bytes"),
        ("members 3\nkill 4", "line 2: kill 4: there is no member 4"),
        ("expect 1 leader", "line 1: expect 1 leader: it is follower"),
        ("timers manual\nuntil 1 term 1", "line 2: until 1 term 1: it is 0"),
        ("timers manual\nwait 120000\nwait 1", "line 3: wait 1: a story has at most 120 s"),
    ] {
        let result = text.parse::<Script>().and_then(|script| script.run().check());
        assert!(result.as_ref().is_err_and(|it| it.contains(error)), "{error}: {result:?}");
    }
}

#[test]
fn a_long_run_keeps_its_newest_frames_and_the_state_before_them() {
    let recording = run("members 9\nkill 9\nwait 70000");
    assert_eq!((recording.check(), recording.frames.len()), (Ok(()), FRAMES_MAX));
    let recording = json(&recording.to_json());
    assert_eq!(recording["earlier_members"]["8"]["commit"], 1);
    assert_eq!(recording["earlier_faults"]["down"][0], "9");
}

#[test]
fn seeds_of_the_simulator_are_recorded_without_false_alarms() {
    for (world, seed) in SCENARIOS.into_iter().flat_map(|world| (0..3).map(move |it| (world, it))) {
        let seed = jangada_sim::Seed::Number(seed);
        let plan = Plan { seed, duration_us: 1_500_000, ..Plan::default() };
        let recording = record_seed("", world, &plan);
        assert_eq!(recording.check(), Ok(()), "{} {}", world.name(), plan.seed);
        let commits = |it: &&Reason| it.rule == Some(rules::COMMIT);
        assert!(
            recording.reasons_since(0).find(commits).is_some_and(|it| it.level == Level::Decision)
        );
        assert!(recording.flights.iter().any(|flight| flight.fate == Fate::Received));
    }
}

#[test]
fn an_observer_does_not_change_the_trace_hash() {
    let plan = Plan { duration_us: 1_000_000, ..Plan::default() };
    for world in SCENARIOS {
        let report = || world.run(&plan).expect("the seed holds").report;
        assert_eq!(observed(Rc::new(RefCell::new(Recording::default())), report), report());
    }
}

#[test]
fn the_recording_of_a_failed_seed_ends_with_its_violation() {
    #[derive(Default)]
    struct Nothing;

    impl StateMachine for Nothing {
        type Reply = ();

        fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<()>>) {
            results.extend(commands.iter().map(|_| ApplyResult { reply: (), digest: 0 }));
        }
    }

    let world = jangada_sim::Simulation::new("nothing", Nothing::default, |_, _| vec![7])
        .check("the check of this test", |_, _| Err("it always fails".to_owned()));
    let recording = record_seed("", &world, &Plan { duration_us: 500_000, ..Plan::default() });
    let last = &recording.frames.back().expect("there are frames").reasons[0];
    assert!(last.level == Level::Violation && last.text.contains("it always fails"), "{last:?}");
    assert_eq!(recording.check(), Err(last.text.clone()));
}
