use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;

use jangada::{Context, Snapshot, SnapshotView, StateMachine};
use jangada_raft::{Input, LogId, Message, Output, Term, Timer};
use jangada_sim::run::scenario::SCENARIOS;
use jangada_sim::sandbox::Sandbox;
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
    assert!(files.len() >= 8);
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

/// A random action, as from a reader who clicks without a plan.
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
        let Some(reason) =
            explain(&step).into_iter().find(|reason| reason.text.contains(" vote for "))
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
                    matches!(message, Message::PreVoteResponse(response) if response.granted)
                        || matches!(message, Message::VoteResponse(response) if response.granted)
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
    let steps =
        sandbox.take_observations().into_iter().filter_map(|(_, observation)| match observation {
            Observation::Step(step) => Some(*step),
            _ => None,
        });
    steps.collect()
}

/// Member 1 leads, all members have committed its no-op, and no message is in flight.
const LED: &str = "members 3\ntimers manual\ntimeout 1\nuntil 1 commit 1\nwait 52\n";

/// Runs commands that are separated by semicolons.
#[track_caller]
fn passes(start: &str, commands: &str) -> Recording {
    let recording = run(&format!("{start}{}", commands.replace("; ", "\n")));
    assert_eq!(recording.check(), Ok(()), "{commands}");
    recording
}

#[test]
fn a_lost_message_breaks_its_connection_and_no_other() {
    let recording = passes(
        LED,
        "write; read; write; lose 1 2 2; expect said 2/1 + [3/1]; \
         expect said breaks its connection, which loses one more message; \
         wait 16; expect 2 log 1; expect 3 log 1 1 1; expect said 2 answers the heartbeat; \
         wait 15; expect 2 log 1 1 1",
    );
    let lost: Vec<_> =
        recording.flights.iter().filter(|flight| flight.fate == Fate::Lost).collect();
    let text = format!("{lost:?}");
    assert!(
        lost.len() == 2 && text.contains("1/1 + [2/1]") && text.contains("2/1 + [3/1]"),
        "{text}"
    );
}

#[test]
fn a_broken_connection_needs_both_directions_to_return() {
    passes(
        LED,
        "cut 1 2; write; cut 2 1; connect 1 2; wait 1200; expect 2 log 1; \
         connect 2 1; wait 30; expect 2 log 1 1",
    );
}

#[test]
fn followers_notice_a_killed_leader_but_not_a_power_loss() {
    let notices = |fault| {
        let recording = passes(LED, &format!("{fault} 1; wait 300"));
        recording.reasons_since(0).filter(|reason| reason.rule == Some(rules::PEER_DOWN)).count()
    };
    assert_eq!((notices("kill"), notices("power-off")), (2, 0));
}

#[test]
fn a_follower_forwards_writes_and_reads_to_its_leader() {
    let recording = passes(
        LED,
        "write 2; until said 2 has applied entry 2; read 3; until said 3 responds to a read",
    );
    let flights = format!("{:?}", recording.flights);
    assert!(flights.contains("\"Forward\"") && flights.contains("\"ReadIndexResponse\""));
}

#[test]
fn a_sync_in_progress_survives_a_kill_but_not_a_power_loss() {
    passes(LED, "write; wait 1; kill 1; restart 1; expect 1 log 1 1; expect 1 commit 1");
    passes(LED, "write; wait 1; power-off 1; restart 1; expect 1 log 1");
    passes(LED, "write; wait 5; power-off 1; restart 1; expect 1 log 1 1");
}

#[test]
fn the_recovery_of_the_log_decides_what_a_lost_log_means() {
    passes(
        LED,
        "lose-log 2; restart 2; expect said 2 opens its log, and finds corruption at byte; \
         expect 2 log; expect 2 term 1; until said 2 has recovered; expect 2 log 1 1",
    );
    // The log keeps the mark until the member has recovered.
    passes(
        LED,
        "isolate 2; lose-log 2; restart 2; kill 2; restart 2; timeout 2; \
         expect said 2 does not campaign: it is recovering",
    );
    passes(
        "members 1\nuntil 1 commit 1\n",
        "lose-log 1; lose-log 1; restart 1; expect 1 down; \
         expect said 1 cannot start: the log is corrupt",
    );
}

#[test]
fn a_restarted_leader_reads_batches_from_its_log() {
    passes(
        LED,
        "isolate 3; write; write; write; wait 60; batch 2; heal; wait 20; timeout 1; \
         until 3 commit 5; expect said 3 appends entries 2 to 3 from 1",
    );
}

#[test]
fn a_removed_member_stops_and_never_returns() {
    passes(
        LED,
        "voters 1 2; until 3 down; expect said 3 was removed from the cluster, and stops; \
         restart 3; expect 3 down; voters 1 2 3; expect said was removed before",
    );
    // This member learns of its removal from a rejected handshake.
    passes(LED, "isolate 3; voters 1 2; wait 700; expect 3 voters 1 2 3; heal; until 3 down");
}

/// The page draws a message until its flight ends, and names it by its position among the others.
#[test]
fn every_message_arrives_when_it_is_due_or_is_lost() {
    for seed in 0..4 {
        let script = random_script(seed).replace("pause", "resume");
        let recording = json(&run(&script).to_json());
        for flight in recording["flights"].as_array().expect("a recording has flights") {
            let (due, end) = (flight["due"].as_u64(), flight["end"].as_u64());
            let holds = match flight["fate"].as_str() {
                Some("received") => end == due,
                Some("lost") => end.is_some() && end <= due,
                Some("blocked") => end.is_none(),
                _ => recording["end"].as_u64() < due,
            };
            assert!(holds, "seed {seed}: {flight}");
        }
    }
}

#[test]
fn an_invalid_story_reports_the_line_and_the_cause() {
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
        assert!(
            result.as_ref().is_err_and(|message| message.contains(error)),
            "{error}: {result:?}"
        );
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
    for (world, seed) in
        SCENARIOS.into_iter().flat_map(|world| (0..3).map(move |seed| (world, seed)))
    {
        let seed = jangada_sim::Seed::Number(seed);
        let plan = Plan { seed, duration_us: 1_500_000, ..Plan::default() };
        let recording = record_seed("", world, &plan);
        assert_eq!(recording.check(), Ok(()), "{} {}", world.name(), plan.seed);
        let commits = |reason: &&Reason| reason.rule == Some(rules::COMMIT);
        assert!(
            recording
                .reasons_since(0)
                .find(commits)
                .is_some_and(|reason| reason.level == Level::Decision)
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
    #[derive(Debug, Default)]
    struct Nothing;

    impl StateMachine for Nothing {
        type Command = u8;
        type Reply = ();

        fn apply(&mut self, _: u8, _: &Context) {}
    }

    impl Snapshot for Nothing {
        fn view(&self) -> SnapshotView {
            SnapshotView::new(|_| Ok(()))
        }

        fn load(&mut self, _: &mut dyn std::io::Read) -> std::io::Result<()> {
            Ok(())
        }
    }

    let world = jangada_sim::Simulation::new("nothing", Nothing::default, |_, _| 7)
        .check("the check of this test", |_, _| Err("it always fails".to_owned()));
    let recording = record_seed("", &world, &Plan { duration_us: 500_000, ..Plan::default() });
    let last = &recording.frames.back().expect("there are frames").reasons[0];
    assert!(last.level == Level::Violation && last.text.contains("it always fails"), "{last:?}");
    assert_eq!(recording.check(), Err(last.text.clone()));
}
