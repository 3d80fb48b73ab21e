//! The HTTP interface of a member.

use std::io::{Read, Seek};
use std::num::NonZeroUsize;
use std::str::FromStr;

use jangada::net::ConfigurationTag;
use jangada::raw::{Durable, Handle, MemberChange, Readers, SessionCommand, SessionReply, Sessions};
use jangada::{Index, NodeId, ProposeError, ReadLevel, ReaderKind, SessionId};
use rusqlite::Connection;
use tiny_http::{Method, Request, Response, ResponseBox, Server};

use crate::database::Database;
use crate::sql;

/// The database, with snapshots and exactly-once commands.
pub type Machine<const RELEASE: u16> = Sessions<Durable<Database<RELEASE>>>;

/// Limits the requests in progress, each of which has a thread. Further requests wait.
const REQUESTS_MAX: usize = 32;

/// The threads that run queries, each on its own connection.
const READERS: NonZeroUsize = NonZeroUsize::new(4).expect("4 is not zero");

/// Limits a request's body, which may become one entry of the log.
const SQL_BYTES_MAX: u64 = 1 << 20;

/// Serves requests on background threads, until the process ends.
pub fn serve<const RELEASE: u16>(
    server: Server,
    handle: &Handle<Machine<RELEASE>>,
) -> std::io::Result<()> {
    let open = |machine: &Machine<RELEASE>| {
        sql::open_reader(&machine.machine().machine().file).expect("the database is open already")
    };
    let readers = handle.readers(ReaderKind::Live, READERS, open)?;
    let server = std::sync::Arc::new(server);
    for _ in 0..REQUESTS_MAX {
        let api = Api { handle: handle.clone(), readers: readers.clone() };
        let server = server.clone();
        std::thread::Builder::new().spawn(move || {
            for mut request in server.incoming_requests() {
                let response = api.respond(&mut request).unwrap_or_else(|Failure(status, why)| {
                    text(format!("{why}\n")).with_status_code(status)
                });
                // The client may be gone.
                let _ = request.respond(response);
            }
        })?;
    }
    Ok(())
}

/// A status code, and the reason for the client.
struct Failure(u16, String);

fn invalid(why: impl ToString) -> Failure {
    Failure(400, why.to_string())
}

fn unavailable(why: impl ToString) -> Failure {
    Failure(503, why.to_string())
}

fn text(body: String) -> ResponseBox {
    Response::from_string(body).boxed()
}

/// The query string of a URL.
struct Parameters<'a>(&'a str);

impl Parameters<'_> {
    fn get<T: FromStr>(&self, name: &str) -> Result<Option<T>, Failure> {
        let value = self.0.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        let parse = |value: &str| value.parse().map_err(|_| invalid(format!("{name} is invalid")));
        value.map(parse).transpose()
    }

    fn require<T: FromStr>(&self, name: &str) -> Result<T, Failure> {
        self.get(name)?.ok_or_else(|| invalid(format!("the parameter {name} is missing")))
    }
}

struct Api<const RELEASE: u16> {
    handle: Handle<Machine<RELEASE>>,
    readers: Readers<Machine<RELEASE>, Connection>,
}

impl<const RELEASE: u16> Api<RELEASE> {
    fn respond(&self, request: &mut Request) -> Result<ResponseBox, Failure> {
        let mut body = String::new();
        request.as_reader().take(SQL_BYTES_MAX + 1).read_to_string(&mut body).map_err(invalid)?;
        if body.len() as u64 > SQL_BYTES_MAX {
            return Err(Failure(413, format!("send at most {SQL_BYTES_MAX} bytes")));
        }
        let (path, parameters) = request.url().split_once('?').unwrap_or((request.url(), ""));
        let parameters = Parameters(parameters);
        match (request.method(), path) {
            (Method::Post, "/execute") => self.execute(body, &parameters),
            (Method::Post, "/query") => self.query(body, &parameters),
            (Method::Post, "/sessions") => self.propose(SessionCommand::Open, 1),
            (Method::Post, "/members") => {
                self.change_member(parameters.require("id")?, Some(parameters.require("peer")?))
            }
            (Method::Delete, "/members") => self.change_member(parameters.require("id")?, None),
            (Method::Get, "/backup") => self.backup(),
            (Method::Get, "/status") => Ok(self.status()),
            _ => Err(Failure(404, "there is no such request; README.md lists them".to_owned())),
        }
    }

    fn execute(&self, sql: String, parameters: &Parameters<'_>) -> Result<ResponseBox, Failure> {
        let (command, version) = match parameters.get::<String>("author")? {
            Some(author) => (format!("{author}\n{sql}"), 2),
            None => (sql, 1),
        };
        let command = command.as_bytes();
        let Some(session) = parameters.get("session")?.map(SessionId) else {
            return self.propose(SessionCommand::Plain(command), version);
        };
        // A client sends one command at a time, so it has the replies to all earlier ones.
        let serial = parameters.require::<std::num::NonZeroU64>("serial")?.get();
        let answered_up_to = serial - 1;
        self.propose(SessionCommand::Propose { session, serial, answered_up_to, command }, version)
    }

    fn propose(&self, command: SessionCommand<'_>, version: u16) -> Result<ResponseBox, Failure> {
        match self.handle.propose_buffer(command.encode(), version).wait() {
            Ok(SessionReply::Applied(Ok(changed))) => Ok(text(format!("{changed}\n"))),
            Ok(SessionReply::Applied(Err(error))) => Err(invalid(error)),
            Ok(SessionReply::Opened(session)) => Ok(text(format!("{session}\n"))),
            Ok(_) => Err(Failure(410, "the session has ended, or is past this serial".to_owned())),
            Err(error @ ProposeError::UnsupportedVersion) => Err(Failure(409, error.to_string())),
            Err(error) => Err(unavailable(error)),
        }
    }

    fn query(&self, sql: String, parameters: &Parameters<'_>) -> Result<ResponseBox, Failure> {
        let level = match parameters.get("at_least")? {
            Some(index) => ReadLevel::AtLeast(Index(index)),
            None => ReadLevel::Linearizable,
        };
        let rows = self
            .readers
            .read_at(level, move |connection, _| sql::query(connection, &sql).map_err(invalid));
        rows.wait().map_err(unavailable)?.map(text)
    }

    /// Adds the member with the address `peer`, or removes it if there is none.
    fn change_member(&self, id: u64, peer: Option<String>) -> Result<ResponseBox, Failure> {
        self.handle.read_barrier().wait().map_err(unavailable)?;
        let (id, membership) = (NodeId(id), self.handle.membership());
        let present = membership.configuration();
        // A new voter is a learner until it has caught up.
        let target = Some(&present.pending_voters).filter(|target| !target.is_empty());
        let mut voters = target.unwrap_or(&present.voters).clone();
        voters.retain(|voter| *voter != id);
        voters.extend(peer.is_some().then_some(id));
        let addresses = peer.map(|peer| (id, vec![peer])).into_iter().collect();
        let change = MemberChange { voters, addresses, ..MemberChange::default() };
        let changed = self.handle.change_members_if_match(ConfigurationTag::of(present), change);
        changed.wait().map_err(unavailable)?;
        Ok(self.status())
    }

    /// Sends a backup. It goes through a file, so that a failure has a status code and a slow
    /// client holds no checkpoint.
    fn backup(&self) -> Result<ResponseBox, Failure> {
        let mut file = tempfile::tempfile().map_err(unavailable)?;
        self.handle.backup(file.try_clone().map_err(unavailable)?).wait().map_err(unavailable)?;
        file.rewind().map_err(unavailable)?;
        Ok(Response::from_file(file).boxed())
    }

    fn status(&self) -> ResponseBox {
        let status = self.handle.status();
        let voters = status.applied_state.membership.configuration().voters.iter();
        text(format!(
            "role {:?}\nvoters {}\napplied {}\npurged {}\ncommand_version {}\nsnapshots {}\n\
             quarantined {}\n",
            status.soft_state.role,
            voters.map(|id| id.0.to_string()).collect::<Vec<_>>().join(","),
            status.applied_state.applied.index,
            status.last_purged.index,
            self.handle.command_version(),
            status.snapshots_installed,
            status.quarantine.is_some(),
        ))
    }
}
