//! The `jangada` command line.
//!
//! If the program is called `etcd`, or given only server flags, it runs the server. So a link can
//! replace etcd's binary. Under the names `etcdctl` and `etcdutl` it has the syntax, the output and
//! the exit statuses of those programs (the module `etcdctl`). As `zkServer.sh` it takes the
//! commands of ZooKeeper's script.
//!
//! Otherwise the exit status is 1 for a failure and 2 for an invalid command line. Only results go
//! to standard output.
//!
//! Another program can have all these commands and further ones: see [`extension`].

#[macro_use]
mod output;
mod agent;
mod allocator;
mod arguments;
mod client;
mod cluster_file;
mod commands;
mod dev;
mod discovery_service;
mod etcdctl;
pub mod extension;
mod failure;
mod go;
mod help;
mod lab;
mod server;
mod signals;
mod words;
mod zookeeper;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::parser::ValueSource;
use clap::{ArgMatches, FromArgMatches};

use arguments::{Arguments, CLIENT_FLAGS, Client, Command};
use extension::Extension;
use failure::Failure;

/// Runs the command in the process's arguments.
pub fn main() -> ExitCode {
    main_with::<lab::Forwarded>()
}

/// Runs the command in the process's arguments, which may also be one of the commands in `E`.
pub fn main_with<E: Extension>() -> ExitCode {
    let mut words = std::env::args_os();
    let program = words.next().unwrap_or_else(|| OsString::from("jangada"));
    if let Some(tool) = etcdctl::tool_named(&name_of(&program)) {
        return etcdctl::main(tool, words.collect());
    }
    match run::<E>(&program, words.collect()).map_err(commands::advice::add_to) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if !matches!(failure, Failure::Unread | Failure::AlreadyReported | Failure::Command(_))
            {
                // Some of the server's errors begin with the program's name, as etcd's do.
                let description = failure.to_string();
                tell!("{}: {}", name_of(&program), description.trim_start_matches("jangada: "));
            }
            ExitCode::from(failure.exit_status())
        }
    }
}

fn run<E: Extension>(program: &OsString, words: Vec<OsString>) -> Result<(), Failure> {
    if name_of(program) == zookeeper::SCRIPT_NAME {
        return zookeeper::run_script(program, &words);
    }
    if let Some(flags) = server_flags(program, &words) {
        return server::run(flags.to_vec());
    }
    let line = std::iter::once(program.clone()).chain(with_help_as_a_flag::<E>(words));
    let matches = extension::syntax::<E>().get_matches_from(line);
    if !matches.subcommand_name().is_some_and(E::has_subcommand) {
        let arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
        refuse_misleading_options(&arguments.command, &matches)?;
        return run_command(program, arguments, extension::syntax::<E>);
    }
    let command = E::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let mut client = Client::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if command.asks_a_cluster() {
        prepare_connection(&mut client)?;
        complete_login(&mut client)?;
    }
    command.run(&client)
}

/// Fails for a line such as `dev --cert FILE`, which would serve in plain text.
fn refuse_misleading_options(command: &Command, matches: &ArgMatches) -> Result<(), Failure> {
    let is_given = |id: &&&str| matches.value_source(id) == Some(ValueSource::CommandLine);
    let Some(id) = command.misleading_options().iter().find(is_given) else { return Ok(()) };
    let (option, name) =
        (id.trim_start_matches("tls-"), matches.subcommand_name().unwrap_or_default());
    Err(Failure::Usage(format!(
        "--{option} is an option of clients, and has no effect on '{name}'"
    )))
}

/// Turns `help sim faults` into `sim faults --help`, because only the program that runs a command
/// of `E` knows its options and subcommands. Likewise, only the server knows its flags.
fn with_help_as_a_flag<E: Extension>(mut words: Vec<OsString>) -> Vec<OsString> {
    let topic = words.get(1).and_then(|word| word.to_str());
    let has_own_help = topic.is_some_and(|name| name == "server" || E::has_subcommand(name));
    if has_own_help && words[0] == "help" {
        words.remove(0);
        words.push("--help".into());
    }
    words
}

/// Runs one of this crate's own commands. `syntax` is that of the whole program, for completions.
fn run_command(
    program: &OsString,
    mut arguments: Arguments,
    syntax: fn() -> clap::Command,
) -> Result<(), Failure> {
    if arguments.command.asks_a_cluster() {
        prepare_connection(&mut arguments.client)?;
        if arguments.command.logs_in() {
            complete_login(&mut arguments.client)?;
        }
    }
    let client = &arguments.client;
    match &arguments.command {
        Command::Server { flags } => server::run(flags.clone()),
        Command::ZooKeeper(options) => zookeeper::run(options),
        Command::Setup(setup) => commands::setup::run(client, setup),
        Command::Init(init) => commands::init::run(client, init),
        Command::Agent(flags) => agent::run(client, flags),
        Command::Dev(options) => dev::run(options, program),
        Command::Put(put) => commands::kv::put(client, put),
        Command::Get(get) => commands::kv::get(client, get),
        Command::Del(delete) => commands::kv::delete(client, delete),
        Command::Watch(watch) => commands::watch::run(client, watch),
        Command::Txn(txn) => commands::txn::run(client, txn),
        Command::Compact(compact) => commands::kv::compact(client, compact),
        Command::Lease(lease) => commands::lease::run(client, lease),
        Command::Lock(lock) => commands::lock::lock(client, lock),
        Command::Elect(elect) => commands::lock::elect(client, elect),
        Command::Status(status) => commands::status::run(client, status),
        Command::Member(member) => commands::member::run(client, member),
        Command::MoveLeader(to) => commands::leader::run(client, to),
        Command::Alarm(alarm) => commands::alarm::run(client, alarm),
        Command::Quota(quota) => commands::quota::run(client, quota),
        Command::Auth(auth) => commands::auth::run(client, auth),
        Command::User(user) => commands::user::run(client, user),
        Command::Role(role) => commands::role::run(client, role),
        Command::Snapshot(snapshot) => commands::snapshot::run(client, snapshot),
        Command::Undelete(undelete) => commands::undelete::run(client, undelete),
        Command::Recover(recover) => commands::recover::run(client, recover),
        Command::Migrate(migrate) => commands::migrate::run(client, migrate),
        Command::MakeMirror(mirror) => commands::mirror::run(client, mirror),
        Command::Endpoint(endpoint) => commands::endpoint::run(client, endpoint),
        Command::Gateway(arguments::Gateway::Start(start)) => commands::gateway::run(client, start),
        Command::Ui(ui) => commands::ui::run(client, ui),
        Command::Defrag(defrag) => commands::endpoint::defrag(client, defrag),
        Command::Doctor => commands::doctor::run(client),
        Command::Events(events) => commands::events::run(client, events),
        Command::Du(du) => commands::du::run(client, du),
        Command::Top(top) => commands::top::run(client, top),
        Command::Check(check) => commands::check::run(client, check),
        Command::Cert(cert) => commands::cert::run(client, cert),
        Command::Support(support) => commands::support::run(client, support),
        Command::Completion(completion) => commands::completion::run(completion, syntax()),
        Command::Version => commands::version::run(client),
        Command::Log(log) => commands::log::run(client, log),
    }
}

/// Reads `--admin-dir`, and looks for the endpoints in DNS if that was requested.
fn prepare_connection(client: &mut Client) -> Result<(), Failure> {
    client.read_admin_dir()?;
    client.check()?;
    client.discover()
}

/// Asks for a password that is missing.
fn complete_login(client: &mut Client) -> Result<(), Failure> {
    let advice = "give it with --password, or as --user NAME:PASSWORD";
    client.login.complete(|prompt| commands::user::prompt_password(prompt, advice))
}

/// The program's name without its path.
fn name_of(program: &OsString) -> String {
    let name = Path::new(program).file_name().unwrap_or(program.as_os_str());
    name.to_string_lossy().into_owned()
}

/// The server's flags, if the command line is for the server: the program is called `etcd`, the
/// first word is `server`, or it is a flag that the client does not have.
fn server_flags<'a>(program: &OsString, words: &'a [OsString]) -> Option<&'a [OsString]> {
    if name_of(program) == "etcd" && words.first().is_none_or(|word| word != "gateway") {
        return Some(words);
    }
    let first = words.first()?.to_str()?;
    if first == "server" {
        return Some(&words[1..]);
    }
    let flag = first.strip_prefix('-')?.trim_start_matches('-');
    let name = flag.split('=').next().unwrap_or(flag);
    (!CLIENT_FLAGS.contains(&name)).then_some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(program: &str, line: &str, expect: Option<&str>) {
        let words: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
        let flags = server_flags(&OsString::from(program), &words);
        let flags = flags.map(|flags| {
            flags.iter().map(|f| f.to_string_lossy().into_owned()).collect::<Vec<_>>().join(" ")
        });
        assert_eq!(flags.as_deref(), expect, "{program} {line}");
    }

    #[test]
    fn server_flags_select_the_server() {
        check("/usr/bin/etcd", "", Some(""));
        check("/usr/bin/etcd", "--name a", Some("--name a"));
        check("etcd", "put a b", Some("put a b"));
        check("jangada", "server --name a", Some("--name a"));
        check("jangada", "--name a", Some("--name a"));
        check("jangada", "-name=a", Some("-name=a"));
        check("jangada", "--version", Some("--version"));
    }

    #[test]
    fn help_on_the_server_or_a_command_of_the_lab_is_left_to_that_command() {
        let rewritten = |line: &str| {
            let words = line.split_whitespace().map(OsString::from).collect();
            with_help_as_a_flag::<lab::Forwarded>(words).join(std::ffi::OsStr::new(" "))
        };
        assert_eq!(rewritten("help sim faults"), "sim faults --help");
        assert_eq!(rewritten("help server"), "server --help");
        for unchanged in ["", "help", "help put", "get sim"] {
            assert_eq!(rewritten(unchanged), unchanged);
        }
    }

    #[test]
    fn client_commands_do_not_select_the_server() {
        check("jangada", "", None);
        check("jangada", "get a", None);
        check("etcd", "gateway start", None);
        check("jangada", "--endpoints a:1 get a", None);
        check("jangada", "--endpoints=a:1 get a", None);
        check("jangada", "-o json get a", None);
        check("jangada", "--help", None);
        check("jangada", "-h", None);
    }
}
