//! The server for ZooKeeper's clients: `jangada zookeeper`, and the commands of `zkServer.sh`.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Write};
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use jangada_ops::backup::Location;
use jangada_server::config::{FATAL_TARGET, LogConfig, LogFormat, LogLevel, install_log};
use jangada_zookeeper::{Config, HandBack, VERSION, mode_of};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::arguments::ZooKeeper;
use crate::failure::Failure;
use crate::output;
use crate::{allocator, server};

/// The name under which the program takes the commands of ZooKeeper's script.
pub(crate) const SCRIPT_NAME: &str = "zkServer.sh";

const SCRIPT_USAGE: &str = "usage: zkServer.sh [--config DIR] \
                            start|start-foreground|stop|restart|status|version [zoo.cfg]";

/// The files in which ZooKeeper's script finds variables.
const ENVIRONMENT_FILES: [&str; 2] = ["zookeeper-env.sh", "java.env"];

/// The variables that ZooKeeper's script heeds, and that mean something here.
const VARIABLES: [&str; 8] = [
    "JVMFLAGS",
    "SERVER_JVMFLAGS",
    "JMXPORT",
    "ZOO_DATADIR_AUTOCREATE_DISABLE",
    "ZOOPIDFILE",
    "ZOO_LOG_DIR",
    "ZOO_LOG_FILE",
    "ZOOCFG",
];

/// How long a server may take to open its port or to stop.
const WORD_TIMEOUT: Duration = Duration::from_secs(2);
const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The values of the [`VARIABLES`].
struct Environment {
    jvm_flags: String,
    pid_file: Option<PathBuf>,
    log_dir: Option<PathBuf>,
    log_file: Option<PathBuf>,
    config_name: Option<PathBuf>,
}

/// The folders that ZooKeeper's script names in variables before it reads the
/// [`ENVIRONMENT_FILES`].
struct Folders {
    config: PathBuf,
    programs: PathBuf,
}

pub(crate) fn run(options: &ZooKeeper) -> Result<(), Failure> {
    let folders = Folders {
        config: variable("ZOOCFGDIR").unwrap_or_else(|| folder_of(&options.config)),
        programs: variable("ZOOBINDIR").unwrap_or_else(|| "/usr/bin".into()),
    };
    let mut config = read_config(&options.config, &Environment::read(&options.config, &folders)?)?;
    if options.hand_back {
        return hand_back(&config);
    }
    config.force_new_cluster = options.force_new_cluster;
    config.ignores_backups = options.ignore_backups;
    config.trusted_at = options.trust_state;
    config.allows_unauthenticated_backup = options.allow_unauthenticated_backup;
    let location = options.restore_from.as_deref().map(Location::parse).transpose();
    config.restore_from =
        location.map_err(|error| Failure::Usage(format!("--restore-from: {error}")))?;
    serve(config, if options.verbose { LogLevel::Debug } else { LogLevel::Info })
}

fn hand_back(config: &Config) -> Result<(), Failure> {
    let report = |step: &HandBack| {
        let _ = match step {
            HandBack::Closing => writeln!(io::stderr(), "stopping the writes"),
            HandBack::Closed { waiting, .. } if !waiting.is_empty() => {
                writeln!(io::stderr(), "writes have stopped; waiting for the servers {waiting:?}")
            }
            _ => Ok(()),
        };
    };
    let problem = match jangada_zookeeper::hand_back(config, report) {
        Ok(HandBack::Closed { ready, waiting, .. }) if waiting.is_empty() => {
            return Ok(writeln!(
                output::stdout(),
                "The servers {ready:?} have all writes in ZooKeeper's directories. On each, stop \
                 Jangada and start ZooKeeper."
            )?);
        }
        Ok(HandBack::Closed { ready, waiting, .. }) => format!(
            "writes have stopped, and ZooKeeper can start on the servers {ready:?}, but not on \
             {waiting:?}; if members are down there, start them and repeat this command; otherwise \
             see 'Go back' in docs/zookeeper/guide.md"
        ),
        Ok(HandBack::Closing) => "the ensemble has no quorum, and may still stop its writes once \
             it has one; start a majority of the servers, and repeat this command"
            .to_owned(),
        Ok(HandBack::Asked) => {
            "no member with a tree runs on this directory; start Jangada here, or run this \
             command on another server"
                .to_owned()
        }
        Ok(HandBack::Refused(reason)) => format!("the ensemble goes on: {reason}"),
        Err(error) => error.to_string(),
    };
    Err(Failure::Failed(problem))
}

/// Runs a command of `zkServer.sh`.
pub(crate) fn run_script(program: &OsString, words: &[OsString]) -> Result<(), Failure> {
    let (folder, words) = match words {
        [flag, folder, rest @ ..] if flag == "--config" => (Some(PathBuf::from(folder)), rest),
        _ => (variable("ZOOCFGDIR"), words),
    };
    let programs = folder_of(&script_path(program));
    let usual = if programs.join("../conf").exists() { "../conf" } else { "../etc/zookeeper" };
    let folders = Folders { config: folder.unwrap_or_else(|| programs.join(usual)), programs };
    let config_path = |name: Option<PathBuf>| match words.get(1).map(PathBuf::from).or(name) {
        Some(path) if path.exists() => path,
        name => folders.config.join(name.unwrap_or_else(|| "zoo.cfg".into())),
    };
    let command = words.first().and_then(|word| word.to_str()).unwrap_or_default();
    match command {
        "version" => {
            return Ok(writeln!(output::stdout(), "Jangada for ZooKeeper, version {VERSION}")?);
        }
        "start" | "start-foreground" | "stop" | "restart" | "status" => {}
        _ => return Err(Failure::Usage(SCRIPT_USAGE.to_owned())),
    }
    let environment = Environment::read(&config_path(variable("ZOOCFG")), &folders)?;
    let path = config_path(environment.config_name.clone());
    let config = read_config(&path, &environment)?;
    let pid_file =
        environment.pid_file.unwrap_or_else(|| config.data_dir.join("zookeeper_server.pid"));
    let log_dir = environment.log_dir.unwrap_or_else(|| config.data_dir.clone());
    let log = log_dir.join(environment.log_file.unwrap_or_else(|| "jangada.out".into()));
    let mut server = Command::new(std::env::current_exe().map_err(cannot_start)?);
    server.arg0("jangada").arg("zookeeper").arg(&path).envs(folders.variables());
    match command {
        // Scripts find the server's process by the `zoo.cfg` in its command line.
        "start-foreground" => Err(cannot_start(server.exec())),
        "start" => start(server, &config, &pid_file, &log),
        "stop" => stop(&pid_file),
        "restart" => stop(&pid_file).and_then(|()| start(server, &config, &pid_file, &log)),
        _ => {
            let mode =
                plain_address(&config).ok_or("the server has no port without TLS".to_owned());
            let mode = mode.and_then(|address| mode_of(&address));
            let mode = mode.map_err(|problem| {
                Failure::Failed(format!("Error contacting service: {problem}"))
            })?;
            Ok(writeln!(output::stdout(), "Mode: {mode}")?)
        }
    }
}

/// The path in an environment variable, unless that is empty.
fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

fn folder_of(file: &Path) -> PathBuf {
    let mut path = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    path.pop();
    path
}

fn cannot_start(error: io::Error) -> Failure {
    Failure::Failed(format!("the server cannot be started: {error}"))
}

/// The path of the link by which the program was called. A shell passes only the name of one that
/// it has found on `PATH`.
fn script_path(program: &OsString) -> PathBuf {
    let folders = std::env::var_os("PATH").filter(|_| program == SCRIPT_NAME).unwrap_or_default();
    let mut candidates = std::env::split_paths(&folders).map(|folder| folder.join(program));
    candidates.find(|path| path.exists()).unwrap_or_else(|| program.into())
}

fn serve(config: Config, level: LogLevel) -> Result<(), Failure> {
    server::stop_with_parent()?;
    let log = LogConfig { level, format: LogFormat::Console, outputs: vec!["stderr".to_owned()] };
    let _log = install_log(&log)?;
    server::on_hangup(|| tracing::info!("SIGHUP changes nothing; zoo.cfg is read at a start"))?;
    server::log_build_notice();
    allocator::start_returning_memory()?;
    jangada_zookeeper::run(config).map_err(|error| {
        tracing::error!(target: FATAL_TARGET, %error, "the server cannot run");
        Failure::Failed(error.to_string())
    })
}

fn read_config(path: &Path, environment: &Environment) -> Result<Config, Failure> {
    Config::read(path, &environment.jvm_flags).map_err(|error| Failure::Usage(error.to_string()))
}

impl Folders {
    fn variables(&self) -> [(&'static str, PathBuf); 4] {
        [
            ("ZOOCFGDIR", self.config.clone()),
            ("ZOOBIN", self.programs.clone()),
            ("ZOOBINDIR", self.programs.clone()),
            ("ZOOKEEPER_PREFIX", self.programs.join("..")),
        ]
    }
}

impl Environment {
    /// Lets a shell read the [`ENVIRONMENT_FILES`] first, if there are any. They often hold the
    /// settings of authentication, which must not go unnoticed.
    fn read(config: &Path, folders: &Folders) -> Result<Environment, Failure> {
        let mut values = VARIABLES.map(|name| std::env::var(name).unwrap_or_default());
        let find = |name: &str| {
            let places = [folders.config.join(name), config.with_file_name(name)];
            places.into_iter().find_map(|file| fs::canonicalize(file).ok())
        };
        let files: Vec<_> = ENVIRONMENT_FILES.into_iter().filter_map(find).collect();
        if !files.is_empty() {
            let words = VARIABLES.map(|name| format!("\"${name}\"")).join(" ");
            // After a syntax error, a file's later settings would be missing without a word.
            let source = r#"bash -n "$file" || exit; . "$file" >&2"#;
            let script = format!("for file; do {source}; done; printf '%s\\0' {words}");
            let mut shell = Command::new("bash");
            shell.envs(folders.variables());
            shell.args(["-c", &script, "bash"]).args(&files).stderr(Stdio::inherit());
            let printed =
                shell.output().map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
            let printed: Vec<_> = printed
                .iter()
                .flat_map(|text| text.split_terminator('\0'))
                .map(str::to_owned)
                .collect();
            values = printed.try_into().map_err(|_| {
                let advice =
                    "set SERVER_JVMFLAGS in the environment instead, and move the file away";
                Failure::Failed(format!("bash cannot read {}; {advice}", files[0].display()))
            })?;
        }
        let [flags, server_flags, jmx_port, no_autocreate, pid_file, log_dir, log_file, name] =
            values;
        let autocreate =
            if no_autocreate.is_empty() { "" } else { "-Dzookeeper.datadir.autocreate=false" };
        let jmx =
            if jmx_port.is_empty() { "" } else { "-Dcom.sun.management.jmxremote.port=JMXPORT" };
        let path = |text: String| (!text.is_empty()).then(|| text.into());
        Ok(Environment {
            jvm_flags: format!("{server_flags} {flags} {jmx} {autocreate}"),
            pid_file: path(pid_file),
            log_dir: path(log_dir),
            log_file: path(log_file),
            config_name: path(name),
        })
    }
}

/// Where this machine reaches the server without TLS.
fn plain_address(config: &Config) -> Option<String> {
    let (host, port) = config.client_address.as_ref()?;
    Some(format!(
        "{}:{port}",
        if ["0.0.0.0", "[::]"].contains(&&**host) { "localhost" } else { host }
    ))
}

/// Starts a server in the background, and waits until its port is open.
fn start(mut server: Command, config: &Config, pid_file: &Path, log: &Path) -> Result<(), Failure> {
    if let Some(pid) = running(pid_file) {
        return Err(Failure::Failed(format!(
            "the server runs already, as process {}",
            pid.as_raw_nonzero()
        )));
    }
    let address = plain_address(config).filter(|address| TcpStream::connect(address).is_err());
    let mut spawn = || {
        [log, pid_file].iter().filter_map(|path| path.parent()).try_for_each(fs::create_dir_all)?;
        let output = fs::File::options().create(true).append(true).mode(0o600).open(log)?;
        server.process_group(0).stdin(Stdio::null());
        let child = server.stdout(output.try_clone()?).stderr(output).spawn()?;
        fs::write(pid_file, child.id().to_string()).map(|()| child)
    };
    let mut child = spawn().map_err(cannot_start)?;
    // Without a port to look at, a server counts as started if it survives for a moment.
    let (began, limit) =
        (Instant::now(), if address.is_some() { PROCESS_TIMEOUT } else { WORD_TIMEOUT });
    let mut is_open = false;
    while !is_open && began.elapsed() < limit {
        is_open = address.as_ref().is_some_and(|address| TcpStream::connect(address).is_ok());
        std::thread::sleep(10 * POLL_INTERVAL);
        if child.try_wait().is_ok_and(|status| status.is_some()) {
            let _ = fs::remove_file(pid_file);
            return Err(Failure::Failed(format!("FAILED TO START; {} says why", log.display())));
        }
    }
    Ok(writeln!(output::stdout(), "Starting zookeeper ... STARTED; its log is {}", log.display())?)
}

fn stop(pid_file: &Path) -> Result<(), Failure> {
    let Some(pid) = running(pid_file) else {
        return Ok(writeln!(
            output::stdout(),
            "no zookeeper to stop (see {})",
            pid_file.display()
        )?);
    };
    let failed =
        |problem: String| Failure::Failed(format!("process {} {problem}", pid.as_raw_nonzero()));
    kill_process(pid, Signal::TERM)
        .map_err(|error| failed(format!("cannot be stopped: {error}")))?;
    let began = Instant::now();
    while running(pid_file).is_some() {
        if began.elapsed() > PROCESS_TIMEOUT {
            return Err(failed(format!("has not stopped within {PROCESS_TIMEOUT:?}")));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    let _ = fs::remove_file(pid_file);
    Ok(writeln!(output::stdout(), "Stopping zookeeper ... STOPPED")?)
}

/// The process in the file, if it runs. After a reboot another program may have its ID, so its
/// command line must name ZooKeeper, where the system shows that.
fn running(pid_file: &Path) -> Option<Pid> {
    let number: u32 = fs::read_to_string(pid_file).ok()?.trim().parse().ok()?;
    let pid =
        Pid::from_raw(number.try_into().ok()?).filter(|pid| test_kill_process(*pid).is_ok())?;
    may_be_server(Path::new("/proc"), number).then_some(pid)
}

/// Returns whether a running process may be the server. Without `/proc` any process may be, as for
/// ZooKeeper's own script.
fn may_be_server(proc: &Path, pid: u32) -> bool {
    let line = fs::read(proc.join(format!("{pid}/cmdline")));
    line.ok().is_none_or(|line| String::from_utf8_lossy(&line).contains("zookeeper"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pid_file_is_trusted_unless_proc_shows_another_program() {
        let proc = tempfile::tempdir().expect("a temporary directory");
        assert!(may_be_server(proc.path(), 7));

        fs::create_dir(proc.path().join("7")).expect("it is writable");
        for (line, expected) in [("jangada\0zookeeper\0zoo.cfg", true), ("sshd", false)] {
            fs::write(proc.path().join("7/cmdline"), line).expect("it is writable");
            assert_eq!(may_be_server(proc.path(), 7), expected, "{line}");
        }
    }
}
