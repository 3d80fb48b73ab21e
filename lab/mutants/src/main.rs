//! Inserts mutants, and runs the checks that must find them.
//!
//! `cargo mutation-test --help` lists the options.
//!
//! A *mutant* is a deliberate bug. All are built into one copy of the sources, and
//! `JANGADA_MUTANT=name` activates one at run time.

mod copy;
mod hunt;
mod insert;
mod mutant;
mod page;
mod record;
mod sources;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;

use copy::Copy;
use mutant::Mutant;
use sources::Sources;

/// Insert mutants into a copy of the sources, and run the checks that find them
#[derive(Parser)]
struct Arguments {
    /// The mutants to look for; all of them if none is named
    names: Vec<String>,
    /// Look for those that a finder finds within seconds
    #[arg(long)]
    quick: bool,
    /// Look for those that a command finds, and no finder
    #[arg(long, conflicts_with_all = ["names", "quick", "write", "record", "check_recordings"])]
    commands: bool,
    /// Activate no mutant: the finders must find nothing
    #[arg(long, conflicts_with_all = ["names", "quick", "commands", "write"])]
    sound: bool,
    /// Only check that the mutants fit the sources
    #[arg(long, exclusive = true)]
    check: bool,
    /// Look for those that a finder finds, and write the results to docs/internals/mutants.md
    #[arg(long, conflicts_with_all = ["names", "quick"])]
    write: bool,
    /// Write the recordings of mutants that `jangada play` shows
    #[arg(long, conflicts_with_all = ["names", "quick", "sound", "write"])]
    record: bool,
    /// Only check that these recordings are up to date
    #[arg(long, conflicts_with_all = ["names", "quick", "sound", "write", "record"])]
    check_recordings: bool,
    /// The profile of lab/Cargo.toml with which the copy is built
    #[arg(long, default_value = "test")]
    profile: String,
}

impl Arguments {
    /// Whether this run looks for the mutant.
    fn chooses(&self, mutant: &Mutant) -> bool {
        let has_command = mutant.find.is_some();
        match self {
            Arguments { sound: true, .. } => false,
            Arguments { names, .. } if !names.is_empty() => names.contains(&mutant.name),
            Arguments { quick: true, .. } => mutant.is_quick(),
            Arguments { commands: true, .. } => has_command,
            Arguments { write: true, .. } => !has_command,
            _ => true,
        }
    }
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// The root of the repository that this program was built in.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns whether the checks have found what they must.
fn run(arguments: &Arguments) -> Result<bool, String> {
    let Arguments { names, quick, sound, check, write, record, check_recordings, .. } = arguments;
    let mut sources = Sources::read(&root())?;
    let mutants = Mutant::all(&sources)?;
    if let Some(unknown) =
        names.iter().find(|name| mutants.iter().all(|mutant| mutant.name != **name))
    {
        return Err(format!(
            "there is no mutant {unknown:?}; docs/internals/mutants.md lists them"
        ));
    }
    // All of them, so that one build is enough for any selection.
    insert::insert(&mutants, &mut sources)?;
    if *check {
        return Ok(true);
    }
    let chosen: Vec<&Mutant> = mutants.iter().filter(|mutant| arguments.chooses(mutant)).collect();
    let copy = Copy::write(sources, &arguments.profile)?;
    if *record || *check_recordings {
        let mode = if *record { record::Mode::Write } else { record::Mode::Compare };
        return record::record(&mutants, &copy, mode);
    }
    let finders = copy.build(&chosen)?;
    finders.check_names(&mutants)?;
    if *sound {
        return Ok(finders.find_nothing());
    }
    let results = hunt::hunt_all(&chosen, &finders, &copy, *quick)?;
    if *write {
        page::write(&results, &mutants)?;
    }
    let missed = results.iter().filter(|result| !result.is_found());
    let missed: Vec<&str> = missed.map(|result| result.mutant.name.as_str()).collect();
    println!("{} bugs, {} not found", results.len(), missed.len());
    if !missed.is_empty() {
        println!("not found: {}", missed.join(", "));
    }
    Ok(missed.is_empty())
}
