//! The four-letter words: commands in plain text on the clients' port, such as `ruok`. The answers
//! have ZooKeeper's exact form, because scripts parse them.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicI64, Ordering};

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
        answer(context, word)
    } else {
        format!("{word} is not executed because it is not in the whitelist.\n")
    };
    stream.write_all(answer.as_bytes()).await?;
    stream.shutdown().await?;
    // Closing with unread input, such as the newline of `echo`, would discard the answer.
    stream.read(&mut [0; 64]).await.map(drop)
}

/// Returns the answer to an allowed word. Most words get only a notice while the server is not
/// serving clients.
fn answer(context: &Context, word: &str) -> String {
    let role = match (word, status::role(context)) {
        ("ruok", _) => return "imok".to_owned(),
        ("envi", _) => return environment(),
        ("gtmk" | "stmk", _) => return TRACE_MASK.load(Ordering::Relaxed).to_string(),
        ("isro", role) => {
            return role
                .map_or("null", |name| if name == "read-only" { "ro" } else { "rw" })
                .to_owned();
        }
        (_, None) => {
            return "This ZooKeeper instance is not currently serving requests\n".to_owned();
        }
        (_, Some(role)) => role,
    };
    match word {
        "srvr" => server(context, role, ""),
        "stat" => {
            let clients = context.service.with(|service| {
                lines(service.connections().map(|connection| connection_line(connection) + ")"))
            });
            server(context, role, &format!("Clients:\n{clients}\n"))
        }
        "mntr" => {
            let figures = status::figures(context)
                .into_iter()
                .map(|(name, _, value)| format!("zk_{name}\t{value}"));
            format!("zk_version\t{VERSION}, {BUILT}\nzk_server_state\t{role}\n{}", lines(figures))
        }
        "conf" => configuration(context),
        "dirs" => format!("datadir_size: 0\nlogdir_size: {}\n", status::log_bytes(context)),
        _ => context.service.with(|service| of_service(service, word)),
    }
}

/// Answers the words that need only the service, whose lock the caller holds.
fn of_service(service: &mut Service, word: &str) -> String {
    match word {
        "cons" => {
            let zxid = service.state().zxid();
            lines(service.connections().map(|connection| {
                connection_line(connection) + &session_fields(connection, zxid) + ")"
            })) + "\n"
        }
        "crst" => {
            service.reset_connection_statistics();
            "Connection stats reset.\n".to_owned()
        }
        "srst" => {
            service.reset_statistics();
            "Server stats reset.\n".to_owned()
        }
        "dump" => {
            let sessions = service.state().sessions();
            let ephemerals = service.state().tree().ephemerals();
            let owned = ephemerals
                .iter()
                .flat_map(|(id, paths)| paths.iter().map(move |path| (format!("{id:#x}:"), path)));
            format!(
                "SessionTracker dump:\nGlobal Sessions({}):\n{}ephemeral nodes dump:\n\
                 Sessions with Ephemerals ({}):\n{}",
                sessions.len(),
                lines(
                    sessions
                        .iter()
                        .map(|(id, session)| format!("{id:#x}\t{}ms", session.timeout_ms))
                ),
                ephemerals.len(),
                grouped(owned)
            )
        }
        "hash" => {
            format!("{:x}: {}\n", service.state().zxid(), service.state().tree().totals().digest)
        }
        "wchc" => grouped(service.watched().map(|(path, id)| (format!("{id:#x}"), path))) + "\n",
        "wchp" => grouped(service.watched().map(|(path, id)| (path, format!("{id:#x}")))) + "\n",
        "wchs" => {
            let [connections, paths, watches] = service.watch_counts();
            format!("{connections} connections watching {paths} paths\nTotal watches:{watches}\n")
        }
        _ => unreachable!("{word} is answered by the caller"),
    }
}

/// Returns the answer to `srvr`, or to `stat` if `clients` lists the connections.
fn server(context: &Context, role: &str, clients: &str) -> String {
    let figures: BTreeMap<_, _> =
        status::figures(context).into_iter().map(|(name, _, value)| (name, value)).collect();
    let zxid = context.service.with(|service| service.state().zxid());
    let notice =
        if role == "read-only" { "READ-ONLY mode; serving only read-only clients\n" } else { "" };
    format!(
        "Zookeeper version: {VERSION}, {BUILT}\n{notice}{clients}Latency min/avg/max: {}/{}/{}\n\
         Received: {}\nSent: {}\nConnections: {}\nOutstanding: {}\nZxid: {zxid:#x}\nMode: {role}\n\
         Node count: {}\n",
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

fn lines(lines: impl Iterator<Item = String>) -> String {
    lines.map(|line| line + "\n").collect()
}

/// Groups pairs of a heading and an item. Prints each heading once, with its items indented below
/// it.
fn grouped<H: Ord + ToString>(items: impl Iterator<Item = (H, impl std::fmt::Display)>) -> String {
    let mut groups: BTreeMap<H, String> = BTreeMap::new();
    items.for_each(|(heading, item)| *groups.entry(heading).or_default() += &format!("\t{item}\n"));
    groups.into_iter().map(|(heading, items)| heading.to_string() + "\n" + &items).collect()
}
