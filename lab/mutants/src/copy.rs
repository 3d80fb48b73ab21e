//! The copy of the workspace that holds the mutants.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::Deserialize;

use crate::hunt::Finders;
use crate::mutant::Mutant;
use crate::root;
use crate::sources::Sources;

/// The environment variable that names the active mutant.
pub(crate) const ACTIVE: &str = "JANGADA_MUTANT";

/// The environment variable that tells Cargo where to keep what it has compiled.
const BUILD_DIRECTORY: &str = "CARGO_BUILD_BUILD_DIR";

/// The folders in which the copy is written and built.
pub(crate) struct Copy {
    /// Where the workspace is built. The copy shares the third-party crates there.
    shared: PathBuf,
    /// Where the programs and logs of the copy go.
    target: PathBuf,
    sources: PathBuf,
    /// The Cargo profile for the workspace `lab`. Tests of the product always have their own.
    profile: String,
}

/// The relevant fields of a line of Cargo's JSON output.
#[derive(Deserialize)]
struct Artifact {
    target: Target,
    executable: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

impl Copy {
    pub(crate) fn write(mut sources: Sources, profile: &str) -> Result<Copy, String> {
        sources.change_version();
        let shared = root().join("target");
        sources.write(&shared.join("mutants/sources"))?;
        // The path must be absolute, because programs run in other folders.
        let shared = shared.canonicalize().map_err(|error| error.to_string())?;
        let target = shared.join("mutants");
        let shared = std::env::var_os(BUILD_DIRECTORY).map_or(shared, PathBuf::from);
        Ok(Copy { sources: target.join("sources"), target, shared, profile: profile.to_owned() })
    }

    /// The path of a program of `lab`, given relative to the folder of its profile.
    fn program(&self, name: &str) -> PathBuf {
        let folder =
            if ["test", "dev"].contains(&&*self.profile) { "debug" } else { &self.profile };
        self.target.join(folder).join(name)
    }

    /// The command in a line of a mutant's file, with `more` after its first argument.
    fn command(&self, line: &str, more: &[&str]) -> Result<Command, String> {
        let mut words = line.split_whitespace().peekable();
        let variables: Vec<(&str, &str)> =
            std::iter::from_fn(|| words.next_if(|word| word.contains('='))?.split_once('='))
                .collect();
        let program = words.next();
        let mut command = match program {
            Some("jangada") => Command::new(self.program("jangada-lab")),
            Some("cargo") => cargo(),
            _ => return Err(format!("{line:?} runs neither jangada nor cargo")),
        };
        command.args(words.next()).envs(variables);
        if line.contains("cargo test-lab") || line.contains("lab/Cargo.toml") {
            command.args(["--profile", &self.profile]);
        }
        command
            .args(more)
            .args(words)
            .current_dir(&self.sources)
            .env("CARGO_TARGET_DIR", &self.target)
            .env(BUILD_DIRECTORY, &self.shared)
            .stdin(Stdio::null());
        Ok(command)
    }

    /// Builds the finders, the tests and the binary at once. Tests of the product are built when
    /// they run.
    pub(crate) fn build(&self, mutants: &[&Mutant]) -> Result<Finders, String> {
        let mut tests = BTreeSet::from(["finders"]);
        for find in mutants.iter().filter_map(|mutant| mutant.find.as_deref()) {
            let test = find.split_once("cargo test-lab --test ");
            tests.extend(test.and_then(|(_, test)| test.split_whitespace().next()));
            // Cargo builds `jangada-lab` for this test.
            tests.insert("binary");
        }
        let tests: Vec<&str> = tests.into_iter().flat_map(|test| ["--test", test]).collect();
        let line = "cargo test-lab --no-run --message-format=json-render-diagnostics";
        let built = self.command(line, &tests)?.stderr(Stdio::inherit()).output();
        let built = built.map_err(|error| format!("cargo does not start: {error}"))?;
        if !built.status.success() {
            return Err(format!("the copy in {} does not build", self.sources.display()));
        }
        let messages = String::from_utf8_lossy(&built.stdout);
        let artifacts = messages.lines().filter_map(|line| serde_json::from_str(line).ok());
        let finders = artifacts
            .filter(|artifact: &Artifact| artifact.target.name == "finders")
            .find_map(|artifact| artifact.executable);
        Finders::of_program(finders.ok_or("cargo names no program of the finders")?)
    }

    /// Runs a story of `jangada play` with an active mutant, and returns its recording.
    pub(crate) fn record(&self, mutant: &Mutant, story: &Path) -> Result<String, String> {
        let line = "cargo build --manifest-path lab/Cargo.toml --workspace --example record";
        let mut build = self.command(line, &["--quiet"])?;
        if !build.status().map_err(|error| format!("cargo does not start: {error}"))?.success() {
            return Err(format!("the copy in {} does not build", self.sources.display()));
        }
        let mut record = Command::new(self.program("examples/record"));
        let output = record.arg(story).env(ACTIVE, &mutant.name).stderr(Stdio::inherit()).output();
        let output = output.ok().filter(|output| output.status.success());
        let output = output.ok_or(format!("{} cannot be recorded", story.display()))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs a command with an active mutant. Returns the line that shows that the mutant was found.
    pub(crate) fn run(&self, line: &str, mutant: &Mutant) -> Result<Option<String>, String> {
        let log = self.target.join(format!("{}.log", mutant.name));
        let failed = |error: std::io::Error| format!("{}: {error}", log.display());
        let file = File::create(&log).map_err(failed)?;
        let other = file.try_clone().map_err(failed)?;
        // To shrink a failing seed takes far longer than to find it.
        let more: &[&str] = if line.starts_with("jangada sim --") { &["--shrink=0"] } else { &[] };
        let mut command = self.command(line, more)?;
        let ended = command.env(ACTIVE, &mutant.name).stdout(file).stderr(other).status();
        let ended = ended.map_err(|error| format!("{line}: {error}"))?;
        let text = std::fs::read(&log).map_err(failed)?;
        let text = String::from_utf8_lossy(&text);
        let shown = text.lines().find(|line| line.contains(&mutant.prints));
        Ok(shown.filter(|_| !ended.success()).map(|line| line.trim().to_owned()))
    }
}

/// Cargo, without the variables with which `cargo run` has described this program's own package.
///
/// The build script of `ring` asks to be run again when they change. With them, the copy and the
/// workspace would take turns in rebuilding `ring` and every crate that depends on it.
fn cargo() -> Command {
    let mut cargo = Command::new("cargo");
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    cargo
}
