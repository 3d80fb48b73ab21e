//! The text of a story: one command a line. `docs/internals/play.md` lists the commands.
//!
//! A line that starts with a space continues the previous one, and `#` starts a comment line.

use std::str::FromStr;

use jangada_raft::{NodeId, RoleKind};
use jangada_sim::sandbox::{Action, MEMBERS_MAX};

/// The longest script, which is about an hour of clicks. The limit also keeps a link to the script
/// within what browsers accept.
pub(crate) const SCRIPT_BYTES_MAX: usize = 64 << 10;

/// The longest run: 50 minutes at the page's usual speed.
pub(crate) const DURATION_US_MAX: u64 = 120_000_000;

/// A story: actions on a simulated cluster, texts for the reader, and what must be true meanwhile.
#[derive(Clone, Debug)]
pub struct Script {
    pub(crate) title: String,
    pub(crate) members: u64,
    pub(crate) seed: u64,
    pub(crate) lines: Vec<Line>,
}

#[derive(Clone, Debug)]
pub(crate) struct Line {
    pub(crate) number: usize,
    pub(crate) text: String,
    pub(crate) command: Command,
}

#[derive(Clone, Debug)]
pub(crate) enum Command {
    Act(Action),
    Wait { us: u64 },
    Until(Condition),
    Expect(Condition),
    Say(String),
}

#[derive(Clone, Debug)]
pub(crate) enum Condition {
    /// A reason contains this text.
    Said(String),
    Down(NodeId),
    Is(NodeId, Property),
}

/// A property of a running member.
#[derive(Clone, Debug)]
pub(crate) enum Property {
    Role(RoleKind),
    Term(u64),
    Commit(u64),
    Durable(u64),
    /// The terms of all entries.
    Log(Vec<u64>),
    /// The voters of a configuration that is not joint.
    Voters(Vec<NodeId>),
}

impl FromStr for Script {
    type Err = String;

    fn from_str(text: &str) -> Result<Script, String> {
        if text.len() > SCRIPT_BYTES_MAX {
            return Err(format!("the story is longer than {SCRIPT_BYTES_MAX} bytes; shorten it"));
        }
        let mut script = Script { title: String::new(), members: 5, seed: 1, lines: Vec::new() };
        for (number, text) in joined_lines(text) {
            script.add(number, text).map_err(|error| format!("line {number}: {error}"))?;
        }
        Ok(script)
    }
}

impl Script {
    fn add(&mut self, line: usize, text: String) -> Result<(), String> {
        let (name, rest) = text.split_once(' ').unwrap_or((&text, ""));
        let command = match name {
            "title" | "members" | "seed" => return self.set(name, rest),
            "say" => Command::Say(rest.to_owned()),
            "wait" => Command::Wait { us: microseconds(rest)? },
            "until" => Command::Until(condition(rest)?),
            "expect" => Command::Expect(condition(rest)?),
            _ => Command::Act(action(name, &rest.split_whitespace().collect::<Vec<_>>())?),
        };
        self.lines.push(Line { number: line, text, command });
        Ok(())
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        match name {
            _ if !self.lines.is_empty() => return Err(format!("put {name} before all commands")),
            "members" => self.members = member(value)?.0,
            "seed" => self.seed = number(value)?,
            _ => value.clone_into(&mut self.title),
        }
        Ok(())
    }
}

/// The commands with the numbers of their first lines, each with single spaces between its words.
fn joined_lines(text: &str) -> Vec<(usize, String)> {
    let mut lines: Vec<(usize, String)> = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let words = line.split_whitespace().collect::<Vec<_>>().join(" ");
        match lines.last_mut() {
            _ if words.is_empty() || words.starts_with('#') => {}
            Some((_, previous)) if line.starts_with(' ') => previous.extend([" ", &words]),
            _ => lines.push((index + 1, words)),
        }
    }
    lines
}

fn action(name: &str, words: &[&str]) -> Result<Action, String> {
    Ok(match (name, words) {
        ("kill", [id]) => Action::Kill(member(id)?),
        ("power-off", [id]) => Action::PowerOff(member(id)?),
        ("lose-log", [id]) => Action::LoseLog(member(id)?),
        ("restart", [id]) => Action::Restart(member(id)?),
        ("pause", [id]) => Action::Pause(member(id)?),
        ("resume", [id]) => Action::Resume(member(id)?),
        ("slow-disk", [id]) => Action::SlowDisk(member(id)?),
        ("fast-disk", [id]) => Action::FastDisk(member(id)?),
        ("timeout", [id]) => Action::Timeout(member(id)?),
        ("cut", [from, to]) => Action::Cut(member(from)?, member(to)?),
        ("connect", [from, to]) => Action::Connect(member(from)?, member(to)?),
        ("isolate", [_, ..]) => Action::Isolate(members(words)?),
        ("heal", []) => Action::Heal,
        ("lose", [from, to]) => Action::Lose(member(from)?, member(to)?, 0),
        ("lose", [from, to, older]) => Action::Lose(member(from)?, member(to)?, number(older)?),
        ("write", [] | [_]) => Action::Propose(members(words)?.pop()),
        ("read", [] | [_]) => Action::Read(members(words)?.pop()),
        ("transfer", [id]) => Action::Transfer(member(id)?),
        ("voters", [_, ..]) => Action::Voters(members(words)?),
        ("timers", ["manual"]) => Action::ManualTimers,
        ("timers", ["random"]) => Action::RandomTimers,
        ("batch", [entries]) => Action::Batch(number(entries)?),
        _ => {
            let text = [&[name], words].concat().join(" ");
            return Err(format!("{text:?} is not a command; docs/internals/play.md lists them"));
        }
    })
}

fn condition(text: &str) -> Result<Condition, String> {
    if let Some(said) = text.strip_prefix("said ") {
        return Ok(Condition::Said(said.to_owned()));
    }
    let unknown = || format!("{text:?} is not a condition; docs/internals/play.md lists them");
    let words: Vec<&str> = text.split_whitespace().collect();
    let (id, words) = words.split_first().ok_or_else(unknown)?;
    let property = match words {
        ["down"] => return Ok(Condition::Down(member(id)?)),
        ["follower"] => Property::Role(RoleKind::Follower),
        ["pre-candidate"] => Property::Role(RoleKind::PreCandidate),
        ["candidate"] => Property::Role(RoleKind::Candidate),
        ["leader"] => Property::Role(RoleKind::Leader),
        ["term", term] => Property::Term(number(term)?),
        ["commit", index] => Property::Commit(number(index)?),
        ["durable", index] => Property::Durable(number(index)?),
        ["log", terms @ ..] => {
            Property::Log(terms.iter().map(|term| number(term)).collect::<Result<_, _>>()?)
        }
        ["voters", ids @ ..] => Property::Voters(members(ids)?),
        _ => return Err(unknown()),
    };
    Ok(Condition::Is(member(id)?, property))
}

/// Parses member IDs, and returns them sorted and without duplicates.
fn members(words: &[&str]) -> Result<Vec<NodeId>, String> {
    let mut members = words.iter().map(|word| member(word)).collect::<Result<Vec<_>, _>>()?;
    members.sort_unstable();
    members.dedup();
    Ok(members)
}

fn member(word: &str) -> Result<NodeId, String> {
    let id = word.parse().ok().filter(|id| (1..=MEMBERS_MAX).contains(id));
    id.map(NodeId).ok_or_else(|| format!("{word:?} is not a number from 1 to {MEMBERS_MAX}"))
}

fn number<T: FromStr>(word: &str) -> Result<T, String> {
    word.parse().map_err(|_| format!("{word:?} is not a whole number"))
}

fn microseconds(milliseconds: &str) -> Result<u64, String> {
    let us = milliseconds.parse::<f64>().ok().map(|ms| (ms * 1e3).round());
    let us = us.filter(|us| (0.0..=DURATION_US_MAX as f64).contains(us));
    us.map(|us| us as u64).ok_or_else(|| {
        let most = DURATION_US_MAX / 1_000;
        format!("{milliseconds:?} is not a number of milliseconds from 0 to {most}")
    })
}
