//! The layout of `--help`: the commands in groups, and for each command only the options that apply
//! to it. The texts themselves are the comments in `arguments`.

use std::fmt::Write;

use clap::{Arg, Command};

use crate::extension::Extension;

/// The width of a terminal, in columns.
pub(crate) const WIDTH: usize = 80;

/// The headings of `jangada --help`, each with the names of its commands.
const GROUPS: &[(&str, &[&str])] = &[
    ("Run servers", &["dev", "setup", "server", "init", "zookeeper", "agent", "gateway"]),
    ("Read and write keys", &["put", "get", "del", "watch", "txn"]),
    ("Coordinate processes", &["lease", "lock", "elect"]),
    (
        "Operate a cluster",
        &["status", "endpoint", "ui", "member", "move-leader", "alarm", "compact", "defrag"],
    ),
    (
        "Back up, recover and migrate",
        &["snapshot", "undelete", "recover", "migrate", "make-mirror"],
    ),
    ("Control access", &["cert", "auth", "user", "role", "quota"]),
    ("Diagnose problems", &["doctor", "events", "du", "top", "check", "log", "support"]),
    ("Simulate and benchmark (with the program jangada-lab)", &["sim", "play", "bench"]),
    ("Other commands", &["completion", "version"]),
];

/// The global options that the help of a command shows, because they have an effect on it.
///
/// Every command accepts all global options, so that one alias such as `jangada --endpoints a:2379`
/// works with any command.
#[derive(Clone, Copy, Debug)]
pub enum ShownOptions {
    /// All of them, for a client of a cluster.
    All,
    /// Those with these long names.
    Only(&'static [&'static str]),
}

impl ShownOptions {
    /// For a command that neither connects to a cluster nor has a choice of output formats.
    pub const NONE: ShownOptions = ShownOptions::Only(&[]);
    /// For a command that works offline, and prints results.
    pub const OUTPUT: ShownOptions = ShownOptions::Only(&["output"]);

    fn contains(self, name: &str) -> bool {
        match self {
            ShownOptions::All => true,
            ShownOptions::Only(names) => names.contains(&name),
        }
    }
}

/// Returns the global options that apply to the command at `path`, such as `["snapshot", "list"]`.
fn shown_options<E: Extension>(path: &[&str]) -> ShownOptions {
    match path {
        [name, ..] if E::has_subcommand(name) => E::shown_options(path),
        ["server" | "zookeeper" | "dev" | "completion"] => ShownOptions::NONE,
        ["snapshot", "save"] => ShownOptions::All,
        ["setup", "replace-ca"] => ShownOptions::Only(&["output", "timeout"]),
        ["snapshot" | "setup" | "cert" | "log" | "version", ..] => ShownOptions::OUTPUT,
        ["agent"] => ShownOptions::Only(&[
            "endpoints",
            "cacert",
            "cert",
            "key",
            "insecure-skip-tls-verify",
            "insecure-transport",
        ]),
        // The gateway passes bytes on, and needs a certificate only for its health checks.
        ["gateway", ..] => ShownOptions::Only(&[
            "admin-dir",
            "endpoints",
            "cert",
            "key",
            "discovery-srv",
            "discovery-srv-name",
            "discovery-srv-resolver",
            "insecure-discovery",
        ]),
        // Users log in at the web UI itself, so --user and --password are missing.
        ["ui"] => ShownOptions::Only(&[
            "output",
            "timeout",
            "admin-dir",
            "endpoints",
            "cacert",
            "cert",
            "key",
            "insecure-skip-tls-verify",
            "insecure-transport",
            "discovery-srv",
            "discovery-srv-name",
            "discovery-srv-resolver",
            "insecure-discovery",
        ]),
        _ => ShownOptions::All,
    }
}

/// Returns the help of a global option whose meaning or default differs for the command at `path`.
fn special_help(path: &[&str], option: &str) -> Option<&'static str> {
    match (path, option) {
        (["agent"], "endpoints") => {
            Some("Addresses of the members' Consul API, separated by commas")
        }
        (["gateway", ..], "insecure-discovery") => {
            Some("Use the discovered members without verifying their certificates [default: false]")
        }
        (["status"] | ["endpoint", "status"], "output") => {
            Some("Output format: simple, table or json [default: table]")
        }
        (["bench", ..], "output") => Some("Output format: table or json [default: table]"),
        _ => None,
    }
}

/// Gives the whole program's syntax its layout. The layout has no effect on what is accepted.
pub(crate) fn lay_out<E: Extension>(program: Command) -> Command {
    let globals: Vec<Arg> =
        program.get_arguments().filter(|option| option.is_global_set()).cloned().collect();
    let program = program.mut_subcommands(|command| with_globals::<E>(command, &[], &globals));

    let template = overview_template(&program);
    program.help_template(template).term_width(WIDTH)
}

/// Gives `command` and its subcommands their own copies of the global options, and hides the copies
/// that do not apply. Otherwise each command would inherit all the options, and show them.
fn with_globals<E: Extension>(mut command: Command, parents: &[&str], globals: &[Arg]) -> Command {
    let own_name = command.get_name().to_owned();
    let path = [parents, &[&own_name]].concat();
    let shown = shown_options::<E>(&path);

    for global in globals {
        let name = global.get_long().expect("every global option has a long name");
        let mut copy = global.clone().hide(!shown.contains(name));
        if let Some(help) = special_help(&path, name) {
            copy = copy.help(help);
        }
        command = command.arg(copy);
    }
    command.mut_subcommands(|subcommand| with_globals::<E>(subcommand, &path, globals))
}

/// Returns clap's template for `jangada --help`. clap itself would list the commands in one block.
fn overview_template(program: &Command) -> String {
    let styles = program.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let name_width = program.get_subcommands().map(|command| command.get_name().len()).max();
    let name_width = name_width.unwrap_or(0);

    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}");
    for (heading, names) in GROUPS {
        write!(text, "\n\n{header}{heading}:{header:#}").expect("writing to a string cannot fail");
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            let (name, summary) = (command.get_name(), summary_of(command));
            write!(text, "\n  {literal}{name:name_width$}{literal:#}  {summary}")
                .expect("writing to a string cannot fail");
        }
    }
    text + "{after-help}"
}

fn summary_of(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    match command.get_visible_aliases().next() {
        Some(alias) => format!("{about} [alias: {alias}]"),
        None => about,
    }
}

/// Returns the commands that `jangada --help` would leave out, because they are in no group.
pub(crate) fn ungrouped_commands(program: &Command) -> Vec<String> {
    let is_grouped = |name: &str| GROUPS.iter().any(|(_, names)| names.contains(&name));
    let names = program.get_subcommands().map(Command::get_name);
    names.filter(|name| !is_grouped(name)).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;
    use crate::arguments::{Arguments, Format};
    use crate::extension::{help_of, syntax};
    use crate::lab::Forwarded;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let program = syntax::<Forwarded>();
        assert_eq!(ungrouped_commands(&program), [""; 0], "add them to GROUPS");
        let grouped = GROUPS.iter().flat_map(|(_, names)| *names);
        assert_eq!(grouped.count(), program.get_subcommands().count());
    }

    #[test]
    fn the_overview_lists_each_command_under_its_heading() {
        let help = help_of::<Forwarded>(&[]);
        assert!(help.starts_with("Jangada is a Raft consensus system"), "{help}");
        assert!(help.contains("\nRead and write keys:\n  put          Write a key\n"), "{help}");
    }

    #[test]
    fn a_command_shows_only_the_global_options_that_apply_to_it() {
        let options = ["--output", "--endpoints", "--cacert", "--user", "--discovery-srv"];
        let shown = |command: &str| {
            let help = help_of::<Forwarded>(&command.split(' ').collect::<Vec<_>>());
            let is_listed = |option: &&str| help.contains(&format!("{option} <"));
            options.into_iter().filter(is_listed).collect::<Vec<_>>()
        };

        for command in ["get", "member add", "snapshot save"] {
            assert_eq!(shown(command), options, "{command}");
        }
        for command in ["snapshot restore", "log dump", "cert member", "version"] {
            assert_eq!(shown(command), ["--output"], "{command}");
        }
        for command in ["dev", "zookeeper", "completion"] {
            assert_eq!(shown(command), [""; 0], "{command}");
        }
        assert_eq!(shown("agent"), ["--endpoints", "--cacert"]);
        assert_eq!(shown("gateway start"), ["--endpoints", "--discovery-srv"]);
        assert_eq!(shown("ui"), ["--output", "--endpoints", "--cacert", "--discovery-srv"]);
    }

    #[test]
    fn global_options_are_accepted_anywhere_even_where_they_are_hidden() {
        for line in [
            "jangada --endpoints a:1 -o json get k",
            "jangada member --endpoints a:1 list -w json",
            "jangada --endpoints a:1 snapshot -o json status file",
            "jangada snapshot status file --endpoints a:1 -o json",
            "jangada -o json dev --endpoints a:1",
        ] {
            let matches = syntax::<Forwarded>().try_get_matches_from(line.split(' ')).expect(line);
            let client = Arguments::from_arg_matches(&matches).expect(line).client;
            assert_eq!(client.endpoints, ["a:1"], "{line}");
            assert_eq!(client.output, Some(Format::Json), "{line}");
        }
    }
}
