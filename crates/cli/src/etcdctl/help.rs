//! `help`, `options` and `completion`, which are made from the tree of commands.

use std::io::Write;

use clap::{Arg, ArgAction};

use super::exit::Exit;
use super::syntax::{self, Command, Flag, HELP_FLAG, Kind, Line, Path};
use crate::help::WIDTH;
use crate::output;

pub(super) const HELP: Command = Command::new("help", "[command]", "Explain a command", help);

pub(super) const OPTIONS: Command =
    Command::new("options", "", "List the flags that all commands take", options);

pub(super) const COMPLETION: Command = Command::new(
    "completion",
    "[bash|zsh|fish|powershell]",
    "Print a completion script for a shell",
    completion,
);

/// Prints the help text of the last command in `path`.
pub(super) fn print(path: &Path) -> Result<(), Exit> {
    Ok(write!(output::stdout(), "{}\n\n{}", path[path.len() - 1].about, usage(path))?)
}

/// The error for a line that cannot be parsed.
pub(super) fn misuse(path: &Path, problem: &str) -> Exit {
    Exit::error(format!("{problem}\n{}", usage(path)))
}

fn usage(path: &Path) -> String {
    let (command, groups) = path.split_last().expect("a path begins with the program");
    let words = path.iter().map(|command| command.name).chain([command.operands, "[flags]"]);
    let words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
    let mut text = format!("Usage:\n  {}\n", words.join(" "));
    if !command.commands().is_empty() {
        text += "\nAvailable Commands:\n";
        for Command { name, about, .. } in command.commands() {
            text += &format!("  {name:<17} {about}\n");
        }
    }
    // The program's own flags would bury those of a command.
    let inherited = groups.iter().skip(1).flat_map(|group| group.flags);
    text += "\nFlags:\n";
    text += &flag_lines(command.flags.iter().chain(inherited).chain([&HELP_FLAG]));
    if !groups.is_empty() {
        text += &format!("\n\"{} --help\" lists the flags that all commands take.\n", path[0].name);
    }
    text
}

fn flag_lines<'a>(flags: impl Iterator<Item = &'a Flag>) -> String {
    let line = |flag: &Flag| {
        let short = flag.short.map(|letter| format!("-{letter},")).unwrap_or_default();
        let kind = match flag.kind {
            Kind::Switch => "",
            Kind::Int => " int",
            Kind::Uint => " uint",
            Kind::Duration => " duration",
            Kind::Text => " string",
            Kind::List => " strings",
        };
        let default = match (flag.default, flag.kind) {
            ("", _) => String::new(),
            (default, Kind::Text) => format!(" (default \"{default}\")"),
            (default, Kind::List) => format!(" (default [{default}])"),
            (default, _) => format!(" (default {default})"),
        };

        let name = format!("{}{kind}", flag.name);
        let about = format!("{}{default}", flag.about);
        let one_line = format!("  {short:<3} --{name:<27}  {about}");
        if one_line.len() <= WIDTH {
            return one_line + "\n";
        }
        format!("  {short:<3} --{name}\n          {about}\n")
    };
    flags.map(line).collect()
}

fn help(line: &Line) -> Result<(), Exit> {
    print(&syntax::find(line.path[0], line.operands.clone()).0)
}

fn options(line: &Line) -> Result<(), Exit> {
    let flags = flag_lines(line.path[0].flags.iter());
    Ok(write!(output::stdout(), "All commands take these flags:\n\n{flags}")?)
}

fn completion(line: &Line) -> Result<(), Exit> {
    let (program, operands) = (line.path[0], line.texts());
    let shell = match &operands[..] {
        [shell] => shell
            .parse::<clap_complete::Shell>()
            .map_err(|_| format!("invalid argument {shell:?} for \"{} completion\"", program.name)),
        _ => Err(format!("accepts 1 arg(s), received {}", operands.len())),
    };
    let shell = shell.map_err(|problem| misuse(&line.path, &problem))?;
    // clap panics on write errors.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut for_clap(program), program.name, &mut script);
    Ok(output::stdout().write_all(&script)?)
}

fn for_clap(command: &Command) -> clap::Command {
    let flags = command.flags.iter().map(|flag| {
        let action = if flag.kind == Kind::Switch { ArgAction::SetTrue } else { ArgAction::Set };
        let named = Arg::new(flag.name).long(flag.name).short(flag.short);
        named.help(flag.about).action(action).global(true)
    });
    clap::Command::new(command.name)
        .about(command.about)
        .disable_help_subcommand(true)
        .args(flags)
        .subcommands(command.commands().iter().map(for_clap))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcdctl::{ETCDCTL, ETCDUTL};

    #[test]
    fn help_fits_into_80_columns() {
        let mut paths = vec![vec![&ETCDCTL], vec![&ETCDUTL]];
        while let Some(path) = paths.pop() {
            let command = path[path.len() - 1];
            for line in usage(&path).lines().chain([command.about]) {
                assert!(line.len() <= WIDTH, "{}: {line}", command.name);
            }
            paths.extend(command.commands().iter().map(|next| [&path[..], &[next]].concat()));
        }
    }
}
