//! The search for the mutants.
//!
//! Each finder runs in its own process, because a bug may end it or make it loop for ever.

use std::io::Read;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::copy::{ACTIVE, Copy};
use crate::mutant::Mutant;

/// How long each finder first looks for a bug, in seconds.
const SECONDS_MAX: u64 = 10;

/// The CPU time within which a bug must be found, in seconds.
const FOUND_SECONDS_MAX: u64 = 60;

/// How long each finder runs without an active bug, in seconds. It must not find anything.
const SOUND_SECONDS: u64 = 20;

/// The first seeds. The results are medians over these starts.
const STARTS: [u64; 3] = [0, 100_000, 200_000];

/// How many bugs are looked for concurrently.
const THREADS: usize = 2;

/// A finder has a limit of CPU time. On a busy machine, it may take longer by this factor and by
/// this many seconds, before it counts as hung.
const GRACE_FACTOR: u64 = 20;
/// The seconds that are added after [`GRACE_FACTOR`] is applied.
const GRACE_SECONDS: u64 = 60;

/// The program of `lab/mutants/finders`, built with the mutants.
pub(crate) struct Finders {
    program: PathBuf,
    names: Vec<String>,
}

/// The result of one run of a finder.
pub(crate) struct Outcome {
    /// How many seeds or states it tried.
    pub(crate) tried: u64,
    /// `seeds` or `states`.
    pub(crate) unit: String,
    /// The CPU time of a finder, or the elapsed time of a command, in microseconds.
    pub(crate) micros: u64,
    /// The message of the check; empty if it has found nothing.
    pub(crate) message: String,
}

/// The result of the search for one mutant.
pub(crate) struct Hunt<'a> {
    pub(crate) mutant: &'a Mutant,
    /// The finder or command that found it, with its outcome from each start.
    pub(crate) found: Option<(&'a str, Vec<Outcome>)>,
    /// Cheaper finders that have not found it in their time.
    pub(crate) missed_by: Vec<&'a str>,
}

/// Searches for each mutant, and returns the results in the order of `mutants`. With `quick`, a
/// finder tries only the first of [`STARTS`].
pub(crate) fn hunt_all<'a>(
    mutants: &[&'a Mutant],
    finders: &Finders,
    copy: &Copy,
    quick: bool,
) -> Result<Vec<Hunt<'a>>, String> {
    let (commanded, others): (Vec<&Mutant>, Vec<&Mutant>) =
        mutants.iter().partition(|mutant| mutant.find.is_some());
    let next = AtomicUsize::new(0);
    let search = || {
        let next = || others.get(next.fetch_add(1, Ordering::Relaxed));
        let hunts = std::iter::from_fn(|| Some(finders.hunt(next()?, quick)));
        hunts.inspect(Hunt::print).collect::<Vec<_>>()
    };
    let mut hunts = std::thread::scope(|scope| {
        let hunters: Vec<_> = (0..THREADS).map(|_| scope.spawn(search)).collect();
        let hunts = hunters.into_iter().map(|hunter| hunter.join().expect("hunters do not panic"));
        hunts.flatten().collect::<Vec<_>>()
    });
    // One at a time, because they run whole clusters in real time.
    for mutant in commanded {
        let line = mutant.find.as_deref().expect("the mutant has a command");
        let began = Instant::now();
        let message = copy.run(line, mutant)?;
        let micros =
            u64::try_from(began.elapsed().as_micros()).expect("microseconds fit into 64 bits");
        let outcome = |message| Outcome { tried: 1, unit: "run".to_owned(), micros, message };
        let found = message.map(|message| (line, vec![outcome(message)]));
        let missed_by = if found.is_some() { Vec::new() } else { vec![line] };
        let hunt = Hunt { mutant, found, missed_by };
        hunt.print();
        hunts.push(hunt);
    }
    let place = |hunt: &Hunt<'_>| mutants.iter().position(|mutant| mutant.name == hunt.mutant.name);
    hunts.sort_by_key(place);
    Ok(hunts)
}

impl Finders {
    pub(crate) fn of_program(program: PathBuf) -> Result<Finders, String> {
        let output = Command::new(&program).output();
        let output = output.map_err(|error| format!("{}: {error}", program.display()))?;
        let names = String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect();
        Ok(Finders { program, names })
    }

    pub(crate) fn check_names(&self, mutants: &[Mutant]) -> Result<(), String> {
        for Mutant { name, finders, .. } in mutants {
            if let Some(unknown) = finders.iter().find(|finder| !self.names.contains(finder)) {
                let known = self.names.join(", ");
                return Err(format!("{name}: there is no finder {unknown:?}; there are {known}"));
            }
        }
        Ok(())
    }

    /// Without an active mutant, the finders must not find anything.
    pub(crate) fn find_nothing(&self) -> bool {
        let mut is_sound = true;
        for finder in &self.names {
            let outcome = self.run(None, finder, STARTS[0], SOUND_SECONDS);
            let Outcome { tried, unit, micros, message } = &outcome;
            println!("{finder}: {tried} {unit} in {:.1} s", *micros as f64 / 1e6);
            if outcome.is_found() {
                println!("  finds what is not there: {message}");
                is_sound = false;
            }
        }
        is_sound
    }

    /// Tries the finders in turn, first for a short time and then for a long one.
    fn hunt<'a>(&self, mutant: &'a Mutant, quick: bool) -> Hunt<'a> {
        let mut missed_by = Vec::new();
        let times = [SECONDS_MAX, FOUND_SECONDS_MAX].into_iter();
        for (seconds, finder) in times.flat_map(|s| mutant.finders.iter().map(move |f| (s, f))) {
            let first = self.search(mutant, finder, STARTS[0], seconds);
            if !first.is_found() {
                missed_by.push(finder.as_str());
                continue;
            }
            missed_by.retain(|other| other != finder);
            let mut outcomes = vec![first];
            if outcomes[0].has_seeds() && !quick {
                let others = STARTS.iter().skip(1);
                outcomes.extend(
                    others.map(|start| self.search(mutant, finder, *start, FOUND_SECONDS_MAX)),
                );
            }
            return Hunt { mutant, found: Some((finder, outcomes)), missed_by };
        }
        Hunt { mutant, found: None, missed_by }
    }

    /// Runs one finder for `mutant` from the seed `start`. A failure counts only if the bug causes
    /// it, and if its message contains the mutant's `prints`.
    fn search(&self, mutant: &Mutant, finder: &str, start: u64, seconds: u64) -> Outcome {
        let mut outcome = self.run(Some(mutant), finder, start, seconds);
        // A seed that fails without the bug, too, does not count.
        while outcome.has_seeds()
            && outcome.is_found()
            && self.run(None, finder, start + outcome.tried - 1, 0).is_found()
        {
            let next = self.run(Some(mutant), finder, start + outcome.tried, seconds);
            let (tried, micros) = (outcome.tried + next.tried, outcome.micros + next.micros);
            outcome = Outcome { tried, micros, ..next };
        }
        if !outcome.message.contains(&mutant.prints) {
            outcome.message.clear();
        }
        outcome
    }

    /// Tries at least one seed, even if the time is over.
    fn run(&self, mutant: Option<&Mutant>, finder: &str, start: u64, seconds: u64) -> Outcome {
        let mut child = Command::new(&self.program)
            .args([finder, &start.to_string(), &seconds.to_string()])
            .env(ACTIVE, mutant.map_or("", |mutant| &mutant.name))
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("a process can be started");
        let mut output = child.stdout.take().expect("stdout is piped");
        let (sender, receiver) = mpsc::channel();
        let reader = std::thread::spawn(move || {
            let mut text = String::new();
            let _ = output.read_to_string(&mut text);
            let _ = sender.send(text);
        });
        let timeout = Duration::from_secs(GRACE_FACTOR * seconds + GRACE_SECONDS);
        let answer = receiver.recv_timeout(timeout);
        if answer.is_err() {
            child.kill().expect("a child can be killed");
        }
        child.wait().expect("a child can be waited for");
        reader.join().expect("the reader does not panic");
        let ends = |message: &str| Outcome {
            tried: 0,
            unit: "processes".to_owned(),
            micros: seconds * 1_000_000,
            message: message.to_owned(),
        };
        match answer {
            Ok(text) => Outcome::parse(&text).unwrap_or_else(|| ends("the process ends")),
            Err(_) => ends("a step never ends"),
        }
    }
}

impl Outcome {
    fn parse(text: &str) -> Option<Outcome> {
        let mut fields = text.trim_end_matches('\n').split('\t');
        Some(Outcome {
            tried: fields.next()?.parse().ok()?,
            unit: fields.next()?.to_owned(),
            micros: fields.next()?.parse().ok()?,
            message: fields.next()?.to_owned(),
        })
    }

    fn is_found(&self) -> bool {
        !self.message.is_empty()
    }

    fn has_seeds(&self) -> bool {
        self.unit == "seeds"
    }
}

impl Hunt<'_> {
    /// Whether the bug was found within a minute from every start. A command may take any time.
    pub(crate) fn is_found(&self) -> bool {
        let limit = FOUND_SECONDS_MAX * 1_000_000;
        let in_time = |outcome: &Outcome| self.mutant.find.is_some() || outcome.micros <= limit;
        self.found.as_ref().is_some_and(|(_, outcomes)| {
            outcomes.iter().all(|outcome| outcome.is_found() && in_time(outcome))
        })
    }

    pub(crate) fn median(&self, number: impl Fn(&Outcome) -> u64) -> u64 {
        let Some((_, outcomes)) = &self.found else { return 0 };
        let mut numbers: Vec<u64> = outcomes.iter().map(number).collect();
        numbers.sort_unstable();
        numbers[numbers.len() / 2]
    }

    fn print(&self) {
        let (name, missed_by) = (&self.mutant.name, self.missed_by.join(", "));
        let Some((finder, outcomes)) = &self.found else {
            return println!("NOT FOUND {name} (tried {missed_by})");
        };
        let mark = if self.is_found() { "found" } else { "FOUND LATE OR NOT FROM EACH START" };
        let (tried, unit) = (self.median(|outcome| outcome.tried), &outcomes[0].unit);
        let seconds = self.median(|outcome| outcome.micros) as f64 / 1e6;
        let missed_by =
            if missed_by.is_empty() { missed_by } else { format!(" [not by {missed_by}]") };
        let message = &outcomes[0].message;
        println!(
            "{mark} {name} by {finder} after {tried} {unit}, {seconds:.2} s: {message}{missed_by}"
        );
    }
}
