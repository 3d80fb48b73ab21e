//! The four-letter words: commands in plain text on the clients' port, such as `ruok`. The answers
//! have ZooKeeper's exact form, because scripts parse them.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, Write};
use std::sync::atomic::{AtomicI64, Ordering};

use jangada_listen::{ResponseMemory, Share};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::status::{self, BUILT, VERSION};
use crate::acl::java_address;
use crate::member::Context;
use crate::service::{Connection, Service};
use crate::wire::op;

/// The words that the server knows. For any other word, it closes the connection without an answer.
const WORDS: [&str; 18] = [
    "conf", "cons", "crst", "dirs", "dump", "envi", "gtmk", "hash", "isro", "mntr", "ruok", "srst",
    "srvr", "stat", "stmk", "wchc", "wchp", "wchs",
];

/// ZooKeeper's mask of traced requests, with its default value. `stmk` sets the mask and `gtmk`
/// returns it, but it has no effect here.
static TRACE_MASK: AtomicI64 = AtomicI64::new(306);

/// Answers a word, and closes the connection.
pub(super) async fn serve(
    context: &Context,
    share: &Share,
    word: [u8; 4],
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<()> {
    let Some(word) = WORDS.into_iter().find(|known| known.as_bytes() == word) else {
        return Ok(());
    };
    let answer = if context.config.words.iter().any(|allowed| allowed == word || allowed == "*") {
        if word == "stmk" {
            TRACE_MASK.store(stream.read_i64().await?, Ordering::Relaxed);
        }
        let answer = ResponseMemory::build(share, |out| answer(out, context, word)).await;
        answer.unwrap_or_else(|error| format!("{word} is not executed: {error}\n").into())
    } else {
        format!("{word} is not executed because it is not in the whitelist.\n").into()
    };
    stream.write_all(&answer).await?;
    drop(answer);
    stream.shutdown().await?;
    // Closing with unread input, such as the newline of `echo`, would discard the answer.
    stream.read(&mut [0; 64]).await.map(drop)
}

/// Writes the answer to an allowed word. Most words get only a notice while the server is not
/// serving clients.
fn answer(out: &mut dyn Write, context: &Context, word: &str) -> io::Result<()> {
    match (word, status::role(context)) {
        ("ruok", _) => write!(out, "imok"),
        ("envi", _) => write!(out, "{}", environment()),
        ("gtmk" | "stmk", _) => write!(out, "{}", TRACE_MASK.load(Ordering::Relaxed)),
        ("isro", None) => write!(out, "null"),
        ("isro", Some("read-only")) => write!(out, "ro"),
        ("isro", Some(_)) => write!(out, "rw"),
        (_, None) => writeln!(out, "This ZooKeeper instance is not currently serving requests"),
        ("srvr" | "stat", Some(role)) => server(out, context, role, word == "stat"),
        ("mntr", Some(role)) => {
            writeln!(out, "zk_version\t{VERSION}, {BUILT}\nzk_server_state\t{role}")?;
            let mut figures = status::monitored(context).into_iter();
            figures.try_for_each(|(name, value)| writeln!(out, "zk_{name}\t{value}"))
        }
        ("conf", _) => write!(out, "{}", configuration(context)),
        ("dirs", _) => {
            writeln!(out, "datadir_size: 0\nlogdir_size: {}", status::log_bytes(context))
        }
        _ => context.service.with(|service| of_service(out, service, word)),
    }
}

/// Answers the words that need only the service, whose lock the caller holds.
fn of_service(out: &mut dyn Write, service: &mut Service, word: &str) -> io::Result<()> {
    let zxid = service.state().zxid();
    match word {
        "cons" => {
            for connection in service.connections() {
                let fields = session_fields(connection, zxid);
                writeln!(out, "{}{fields})", connection_line(connection))?;
            }
            writeln!(out)
        }
        "crst" => {
            service.reset_connection_statistics();
            writeln!(out, "Connection stats reset.")
        }
        "srst" => {
            service.reset_statistics();
            writeln!(out, "Server stats reset.")
        }
        "dump" => {
            let sessions = service.state().sessions();
            writeln!(out, "SessionTracker dump:\nGlobal Sessions({}):", sessions.len())?;
            for (id, session) in sessions {
                writeln!(out, "{id:#x}\t{}ms", session.timeout_ms)?;
            }
            let owners = service.state().tree().ephemerals();
            writeln!(out, "ephemeral nodes dump:\nSessions with Ephemerals ({}):", owners.len())?;
            for (id, paths) in owners {
                writeln!(out, "{id:#x}:")?;
                paths.iter().try_for_each(|path| writeln!(out, "\t{path}"))?;
            }
            Ok(())
        }
        "hash" => writeln!(out, "{zxid:x}: {}", service.state().tree().totals().digest),
        "wchc" => grouped(out, service.watches_by_session().map(|(id, path)| (Session(id), path))),
        "wchp" => grouped(out, service.watches_by_path().map(|(path, id)| (path, Session(id)))),
        "wchs" => {
            let [connections, paths, all] = service.watch_counts();
            writeln!(out, "{connections} connections watching {paths} paths\nTotal watches:{all}")
        }
        _ => unreachable!("{word} is answered by the caller"),
    }
}

/// Writes the answer to `srvr`, or to `stat` if it `has_clients`.
fn server(out: &mut dyn Write, context: &Context, role: &str, has_clients: bool) -> io::Result<()> {
    writeln!(out, "Zookeeper version: {VERSION}, {BUILT}")?;
    if role == "read-only" {
        writeln!(out, "READ-ONLY mode; serving only read-only clients")?;
    }
    if has_clients {
        writeln!(out, "Clients:")?;
        context.service.with(|service| {
            service.connections().try_for_each(|own| writeln!(out, "{})", connection_line(own)))
        })?;
        writeln!(out)?;
    }
    let figures: BTreeMap<_, _> =
        status::figures(context).into_iter().map(|(name, _, value)| (name, value)).collect();
    let zxid = context.service.with(|service| service.state().zxid());
    writeln!(
        out,
        "Latency min/avg/max: {}/{}/{}\nReceived: {}\nSent: {}\nConnections: {}\n\
         Outstanding: {}\nZxid: {zxid:#x}\nMode: {role}\nNode count: {}",
        figures["min_latency"],
        figures["avg_latency"],
        figures["max_latency"],
        figures["packets_received"],
        figures["packets_sent"],
        figures["num_alive_connections"],
        figures["outstanding_requests"],
        figures["znode_count"],
    )
}

/// Formats a connection's line for `stat` and `cons`, without the closing parenthesis.
fn connection_line(connection: &Connection) -> String {
    let address = connection.client.address;
    let statistics = &connection.statistics;
    let host = java_address(address.ip());
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    let queued = connection.outstanding();
    let received = statistics.received;
    let sent = statistics.sent;
    format!(" /{host}:{}[1](queued={queued},recved={received},sent={sent}", address.port())
}

/// Formats the fields that `cons` adds to a connection's line; empty if there is no session.
fn session_fields(connection: &Connection, zxid: i64) -> String {
    let (xid, operation) = connection.last_request;
    let statistics = &connection.statistics;
    let operation = match operation {
        _ if connection.session == 0 => return String::new(),
        0 => "SESS",
        op::CREATE | op::CREATE2 | op::CREATE_CONTAINER | op::CREATE_TTL => "CREA",
        op::DELETE => "DELE",
        op::EXISTS => "EXIS",
        op::GET_DATA => "GETD",
        op::SET_DATA => "SETD",
        op::GET_CHILDREN | op::GET_CHILDREN2 => "GETC",
        op::MULTI => "MULT",
        op::SYNC => "SYNC",
        op::PING => "PING",
        _ => "NA",
    };
    format!(
        ",sid={:#x},lop={operation},est={},to={},lcxid={:#x},lzxid={zxid:#x},lresp={},\
         llat={},minlat={},avglat={:.0},maxlat={}",
        connection.session,
        connection.client.time_ms,
        connection.timeout_ms,
        xid.max(0),
        statistics.sent_at.as_millis(),
        statistics.latency_last.as_millis(),
        statistics.latency_min.as_millis(),
        statistics.latency_mean_ms(),
        statistics.latency_max.as_millis(),
    )
}

/// Returns the answer to `conf`: the main settings, and the ensemble if this server is in one.
fn configuration(context: &Context) -> String {
    let config = &context.config;
    let port =
        |address: &Option<(String, u16)>| address.as_ref().map_or(-1, |(_, port)| i32::from(*port));
    let timeouts = &config.service.session_timeout_ms;
    let mut text = format!(
        "clientPort={}\nsecureClientPort={}\ndataDir={}\ndataLogDir={}\ndataLogSize={}\n\
         tickTime={}\n\
         maxClientCnxns={}\nminSessionTimeout={}\nmaxSessionTimeout={}\nserverId={}\n",
        port(&config.client_address),
        port(&config.secure_address),
        config.data_dir.display(),
        config.log_dir.display(),
        status::log_bytes(context),
        config.tick_ms,
        config.connections_per_address_max.unwrap_or(0),
        timeouts.start(),
        timeouts.end(),
        config.id,
    );
    let ensemble =
        context.service.with(|service| std::sync::Arc::clone(service.state().ensemble()));
    if let Some(own) = ensemble.servers.get(&config.id) {
        let election = own.election_port;
        let peer = own.peer_port;
        let kind = u8::from(own.is_observer);
        text += &format!(
            "electionPort={election}\nquorumPort={peer}\npeerType={kind}\nmembership: \n{ensemble}"
        );
    }
    text
}

/// Returns the answer to `envi`. `<NA>` is what ZooKeeper prints for a property that is not set.
fn environment() -> String {
    let system = std::env::consts::OS;
    let processor = std::env::consts::ARCH;
    format!(
        "Environment:\nzookeeper.version={VERSION}, {BUILT}\njava.version=<NA>\n\
         os.name={system}\nos.arch={processor}\n"
    )
}

/// The ID of a session, which is shown in hexadecimal.
#[derive(Clone, Copy, PartialEq)]
struct Session(i64);

impl Display for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:#x}", self.0)
    }
}

/// Writes pairs of a heading and an item, and then an empty line. Consecutive items with the same
/// heading are indented below one line with it.
fn grouped<H: Display + PartialEq + Copy>(
    out: &mut dyn Write,
    pairs: impl Iterator<Item = (H, impl Display)>,
) -> io::Result<()> {
    let mut last = None;
    for (heading, item) in pairs {
        if last.replace(heading) != Some(heading) {
            writeln!(out, "{heading}")?;
        }
        writeln!(out, "\t{item}")?;
    }
    writeln!(out)
}
