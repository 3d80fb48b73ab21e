//! The HTTP interface of a member.

use std::io::{Read, Seek};
use std::num::{NonZeroU64, NonZeroUsize};
use std::str::FromStr;

use jangada::{
    Handle, Index, MemberRole, NodeId, ProposeError, ReadLevel, ReaderKind, Readers, SessionError,
    SessionId,
};
use rusqlite::Connection;
use tiny_http::{Method, Request, Response, ResponseBox, Server};

use crate::database::Database;
use crate::sql::{self, Command};

/// Limits the requests in progress, each of which has a thread. Further requests wait.
const REQUESTS_MAX: usize = 32;

/// The threads that run queries, each on its own connection.
const READERS: NonZeroUsize = NonZeroUsize::new(4).expect("4 is not zero");

/// Limits a request's body, which may become one entry of the log.
const SQL_BYTES_MAX: u64 = 1 << 20;

/// Serves requests on background threads, until the process ends.
pub fn serve<const RELEASE: u16>(
    server: Server,
    handle: &Handle<Database<RELEASE>>,
) -> std::io::Result<()> {
    let open = |database: &Database<RELEASE>| {
        sql::open_reader(&database.file).expect("the database is open already")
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

impl From<SessionError> for Failure {
    fn from(error: SessionError) -> Failure {
        let status = match error {
            SessionError::UnsupportedVersion | SessionError::SkippedSerial => 409,
            SessionError::Expired { .. } | SessionError::StaleSerial => 410,
            _ => 503,
        };
        Failure(status, error.to_string())
    }
}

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
    handle: Handle<Database<RELEASE>>,
    readers: Readers<Database<RELEASE>, Connection>,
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
        let id = || parameters.require("id").map(NodeId);
        match (request.method(), path) {
            (Method::Post, "/execute") => self.execute(body, &parameters),
            (Method::Post, "/query") => self.query(body, &parameters),
            (Method::Post, "/sessions") => {
                Ok(text(format!("{}\n", self.handle.open_session().wait()?)))
            }
            (Method::Post, "/members") => {
                let added = self.handle.add_member(id()?, parameters.require::<String>("peer")?);
                added.wait().map(|()| self.status()).map_err(unavailable)
            }
            (Method::Delete, "/members") => {
                self.handle.remove_member(id()?).wait().map(|()| self.status()).map_err(unavailable)
            }
            (Method::Get, "/backup") => self.backup(),
            (Method::Get, "/status") => Ok(self.status()),
            _ => Err(Failure(404, "there is no such request; README.md lists them".to_owned())),
        }
    }

    fn execute(&self, sql: String, parameters: &Parameters<'_>) -> Result<ResponseBox, Failure> {
        let command = Command { sql, author: parameters.get("author")? };
        let reply = match parameters.get("session")?.map(SessionId) {
            None => self.handle.propose(command).wait().map_err(|error| match error {
                ProposeError::UnsupportedVersion => Failure(409, error.to_string()),
                _ => unavailable(error),
            })?,
            Some(session) => {
                let serial = parameters.require::<NonZeroU64>("serial")?.get();
                self.handle.propose_in_session(session, serial, command).wait()?
            }
        };
        Ok(text(format!("{}\n", reply.map_err(invalid)?)))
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

    /// Sends a backup. It goes through a file, so that a failure has a status code and a slow
    /// client holds no checkpoint.
    fn backup(&self) -> Result<ResponseBox, Failure> {
        let mut file = tempfile::tempfile().map_err(unavailable)?;
        self.handle.backup(file.try_clone().map_err(unavailable)?).wait().map_err(unavailable)?;
        file.rewind().map_err(unavailable)?;
        Ok(Response::from_file(file).boxed())
    }

    fn status(&self) -> ResponseBox {
        let (status, mut members) = (self.handle.status(), self.handle.members());
        members.retain(|member| member.role == MemberRole::Voter);
        text(format!(
            "leader {}\nvoters {}\napplied {}\npurged {}\ncommand_version {}\nsnapshots {}\n\
             quarantined {}\n",
            status.is_leader,
            members.iter().map(|member| member.id.0.to_string()).collect::<Vec<_>>().join(","),
            status.applied,
            status.purged,
            status.command_version,
            status.snapshots_installed,
            status.is_quarantined,
        ))
    }
}
