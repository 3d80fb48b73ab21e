//! Writes the page `docs/internals/mutants.md`.

use crate::hunt::Hunt;
use crate::mutant::Mutant;
use crate::root;

/// Writes the results of the finders, and lists those of `all` mutants that a command finds.
pub(crate) fn write(hunts: &[Hunt<'_>], all: &[Mutant]) -> Result<(), String> {
    let path = root().join("docs/internals/mutants.md");
    std::fs::write(&path, page(hunts, all)).map_err(|error| format!("{}: {error}", path.display()))
}

fn page(hunts: &[Hunt<'_>], all: &[Mutant]) -> String {
    let found = hunts.iter().filter(|hunt| hunt.is_found()).count();
    let numbers = format!(
        "{} mutants are tested. Finders find {found} of them within a minute from every start.\n\n",
        hunts.len()
    );
    let rows = hunts.iter().map(row).collect::<String>();
    let commands = all.iter().filter_map(command_row).collect::<String>();
    [INTRODUCTION, &numbers, HEAD, &rows, COMMANDS, &commands, IMPOSSIBLE].concat()
}

fn row(hunt: &Hunt<'_>) -> String {
    let mutant = hunt.mutant;
    let (finder, unit) = match &hunt.found {
        Some((finder, outcomes)) => (*finder, &*outcomes[0].unit),
        None => ("**nothing**", ""),
    };
    let tried = hunt.median(|outcome| outcome.tried);
    let seconds = hunt.median(|outcome| outcome.micros) as f64 / 1e6;
    let missed_by =
        if hunt.missed_by.is_empty() { "-".to_owned() } else { hunt.missed_by.join(", ") };
    let seen = if mutant.seen.is_empty() { "-" } else { &mutant.seen };
    let (bug, name) = (&mutant.bug, &mutant.name);
    format!(
        "| {bug} | {seen} | `{name}` | {finder} | {tried} {unit} | {seconds:.2} | {missed_by} |\n"
    )
}

fn command_row(mutant: &Mutant) -> Option<String> {
    let command = mutant.find.as_deref()?;
    Some(format!("| {} | `{}` | `{command}` |\n", mutant.bug, mutant.name))
}

const INTRODUCTION: &str = "# Mutation testing

Bugs that other Raft systems and stores have shipped, and some that this design invites. Each is a
*mutant*: `jangada-mutants` puts it into a copy of the sources, and the checks must find it within a
minute. This tests the checks, not the code. The shipped sources contain none of them.

```sh
cargo mutation-test --quick                # those found within seconds
cargo mutation-test half_is_a_quorum       # one mutant, and what its finder saw
cargo mutation-test --write                # all that finders find; writes this page
cargo mutation-test --commands             # all that the commands below find
```

These *finders* (`lab/mutants/finders`) look for them:

| finder | what it tests |
|-|-|
| `random schedules` | the consensus module alone (`crates/raft/tests/harness`) |
| `core world` | the same in simulated time, compared with the executable specification |
| `model checker` | all states of the consensus module within small bounds |
| `crash points`, `corruption points`, `failing syncs`, `recycled segments` | the log (`crates/wal/tests`) |
| `member histories`, `snapshot transfers` | one member: its log, its clock and its peers (`crates/jangada/tests`) |
| `store copies` | the store alone, with crashes, lost chunks and compactions (`crates/kv/tests/harness`) |
| `store watchers`, `store histories` | the store's watches; its leases and users |
| `tally world`, `tally world with late messages`, `sessions world`, `store world`, `store world with slow syncs` | whole members in these [worlds of the simulator](simulation.md#run-the-simulator) |
| `sharded histories`, `sharded world` | hosts with [many groups](simulation.md#many-groups), under scripts and under seeds |

Where seeds decide, results are medians of three starts. Seconds are CPU time of one thread.
Assertions in the code also count as checks. \"Not found by\" names cheaper finders that searched for
10 CPU seconds before without success.

";

const HEAD: &str = "\
| bug | seen in | name | found by | after | seconds | not found by |
|---|---|---|---|---|---|---|
";

const COMMANDS: &str = "
## Found by these commands

| bug | name | command |
|---|---|---|
";

const IMPOSSIBLE: &str = "
## Bugs that this design rules out

| bug | seen in | why |
|---|---|---|
| A follower acknowledges entries that its leader has not verified | copycat #266 in kind | it changed nothing in 20,000 schedules, because an append first truncates everything that differs |
| Two single-server changes from one base | raft-dev 2015 | there is no single-server change: joint consensus is the only mechanism |
| A session expires by a member's own clock | LogCabin, before its cluster clock | sessions use the cluster time, which is the same on every member |
| A crash during defragmentation loses data | etcd #14685 | one rename replaces the file with a complete, durable copy |
";
