//! Lets another program add commands to those of `jangada`.
//!
//! The simulator and the benchmarks take as long to build as the server, which needs neither. So
//! they are commands of a second program, `jangada-lab`. That program implements [`Extension`] and
//! calls [`main_with`](crate::main_with), and so has the same global options, output and exit
//! statuses as `jangada`.

use std::path::Path;

use clap::{CommandFactory, Subcommand};

use crate::arguments::Arguments;
pub use crate::arguments::{Client, Format};
pub use crate::client::access::Access;
use crate::cluster_file::ClusterFile;
pub use crate::failure::Failure;
use crate::help;
pub use crate::help::ShownOptions;
pub use crate::output::{print_json, print_table};

/// Further commands, as an enum that derives [`Subcommand`]. The enum must have no doc comment of
/// its own, because clap would print that as the description of the whole program.
pub trait Extension: Subcommand {
    /// Whether the command connects to a cluster. If so, the user is asked for a missing password,
    /// and the endpoints are looked up in DNS, before the command runs.
    fn asks_a_cluster(&self) -> bool;

    /// The global options that apply to the command at `path`, such as `["bench", "put"]`.
    fn shown_options(path: &[&str]) -> ShownOptions;

    /// Runs the command with the global options in `client`.
    ///
    /// # Errors
    ///
    /// The failure is printed, and decides the exit status.
    fn run(&self, client: &Client) -> Result<(), Failure>;
}

/// The syntax of the whole program: the commands of `jangada`, followed by those of `E`.
pub fn syntax<E: Extension>() -> clap::Command {
    help::lay_out::<E>(E::augment_subcommands(Arguments::command()))
}

/// The commands that `jangada --help` would leave out, because they are in none of its groups. A
/// program's tests demand that there are none.
pub fn ungrouped_commands<E: Extension>() -> Vec<String> {
    help::ungrouped_commands(&syntax::<E>())
}

/// The output of `--help` for the command at `path`, for a program's tests. It is empty for a
/// command that prints its help itself.
pub fn help_of<E: Extension>(path: &[&str]) -> String {
    render_help(syntax::<E>(), path)
}

fn render_help(program: clap::Command, path: &[&str]) -> String {
    match program.try_get_matches_from([&["jangada"], path, &["--help"]].concat()) {
        Ok(_) => String::new(),
        Err(help) => help.to_string(),
    }
}

/// The lines of all help texts that are wider than a terminal of 80 columns, each with its command.
/// A program's tests demand that there are none.
pub fn wide_help_lines<E: Extension>() -> Vec<String> {
    let program = syntax::<E>();
    let mut found = Vec::new();
    let mut commands = vec![(Vec::new(), &program)];
    while let Some((path, command)) = commands.pop() {
        // The examples must fit as they are written, because clap would break them at any space.
        let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let rendered = render_help(program.clone(), &path);
        let lines = rendered.lines().chain(examples.lines());
        let wide = lines.filter(|line| line.chars().count() > help::WIDTH);
        found.extend(wide.map(|line| format!("{path:?}: {line}")));

        let subcommands = command.get_subcommands();
        commands.extend(subcommands.map(|next| ([&path[..], &[next.get_name()]].concat(), next)));
    }
    found
}

/// Finds out how to reach the cluster that the global options name, and logs in if they name a
/// user.
///
/// # Errors
///
/// The TLS files cannot be used, or the user cannot log in.
pub fn access(options: &Client) -> Result<Access, Failure> {
    crate::client::Client::block_on(crate::client::Client::new(options).access())
}

/// A member of a cluster that `jangada dev` runs.
#[derive(Clone, Debug)]
pub struct DevMember {
    /// The client address, as `host:port`.
    pub endpoint: String,
    /// The ID of the member's process.
    pub pid: u32,
}

/// The members of the cluster that `jangada dev` runs in `folder`, in the order of their ports.
///
/// # Errors
///
/// The directory holds no such cluster.
pub fn dev_members(folder: &Path) -> Result<Vec<DevMember>, Failure> {
    let members = ClusterFile::read(folder)?.members.into_iter();
    Ok(members.map(|member| DevMember { endpoint: member.endpoint, pid: member.pid }).collect())
}
