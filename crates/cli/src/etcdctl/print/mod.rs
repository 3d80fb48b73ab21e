//! The five output formats of etcdctl.
//!
//! A command describes its result as a [`Report`], and each format is one `match` over the reports.
//! Not every format has a form for every report. As in etcdctl, that is found out only after the
//! request, which has then taken effect.

mod fields;
mod json;
mod simple;
mod table;

use std::io::{self, BufWriter, Write};
use std::time::Duration;

use jangada_etcd::proto::etcdserverpb as pb;
use jangada_server::etcd_file::SnapshotStatus;
use prost::Message;

use super::exit::{BAD_FEATURE, Exit};
use super::syntax::{Flag, Kind};
use crate::output;
pub(super) use json::JsonPages;

pub(super) const WRITE_OUT: Flag =
    Flag::new("write-out", Kind::Text, "simple, json, fields, table or protobuf")
        .short('w')
        .or("simple");

type Header = Option<pb::ResponseHeader>;

/// The result of a command.
pub(super) enum Report<'a> {
    Get(&'a pb::RangeResponse),
    /// `get --print-value-only`.
    Values(&'a pb::RangeResponse),
    Put(&'a pb::PutResponse),
    Delete(&'a pb::DeleteRangeResponse),
    Txn(&'a pb::TxnResponse),
    Watch(&'a pb::WatchResponse),
    LeaseGrant(&'a pb::LeaseGrantResponse),
    LeaseKeepAlive(&'a pb::LeaseKeepAliveResponse),
    LeaseTimeToLive {
        response: &'a pb::LeaseTimeToLiveResponse,
        with_keys: bool,
    },
    Leases(&'a pb::LeaseLeasesResponse),
    MemberAdd(&'a pb::MemberAddResponse),
    /// A removal, an update or a promotion, whose responses all list the members.
    MemberChange {
        response: &'a pb::MemberListResponse,
        id: u64,
        verb: &'static str,
    },
    MemberList(&'a pb::MemberListResponse),
    MoveLeader {
        header: Header,
        from: u64,
        to: u64,
    },
    Downgrade {
        response: &'a pb::DowngradeResponse,
        action: &'static str,
    },
    Alarms(&'a pb::AlarmResponse),
    EndpointHealth(&'a [Health]),
    EndpointStatus(&'a [(String, pb::StatusResponse)]),
    EndpointHashKv(&'a [(String, pb::HashKvResponse)]),
    AuthStatus(&'a pb::AuthStatusResponse),
    Role {
        response: &'a pb::AuthRoleGetResponse,
        name: &'a str,
    },
    Roles(&'a pb::AuthRoleListResponse),
    User {
        response: &'a pb::AuthUserGetResponse,
        name: &'a str,
    },
    Users(&'a pb::AuthUserListResponse),
    /// A change whose response is only a header. The description may contain a key.
    Done {
        header: Header,
        description: &'a [u8],
    },
    SnapshotStatus {
        status: &'a SnapshotStatus,
        keys: usize,
    },
}

pub(super) struct Health {
    pub(super) endpoint: String,
    /// `None` if the login failed.
    pub(super) took: Option<Duration>,
    /// Empty for a healthy endpoint.
    pub(super) error: String,
}

impl Health {
    fn took_text(&self) -> String {
        self.took.map(crate::go::duration_text).unwrap_or_default()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Simple,
    Json,
    Fields,
    Table,
    Protobuf,
}

const FORMATS: [(&str, Format); 5] = [
    ("simple", Format::Simple),
    ("json", Format::Json),
    ("fields", Format::Fields),
    ("table", Format::Table),
    ("protobuf", Format::Protobuf),
];

/// Why a report was not printed.
enum Unprinted {
    /// The format has no form for it.
    Unsupported,
    Io(io::Error),
}

impl From<io::Error> for Unprinted {
    fn from(error: io::Error) -> Unprinted {
        Unprinted::Io(error)
    }
}

#[derive(Clone, Copy)]
pub(super) struct Printer {
    name: &'static str,
    pub(super) format: Format,
    /// `--hex`. It changes keys and values in `simple`, IDs in `fields`, and members in `json`.
    is_hex: bool,
}

impl Printer {
    pub(super) fn of(name: &str) -> Result<Printer, Exit> {
        let found = FORMATS.into_iter().find(|(known, _)| *known == name);
        let (name, format) = found.ok_or(Exit::new(BAD_FEATURE, "unsupported output format"))?;
        Ok(Printer { name, format, is_hex: false })
    }

    pub(super) fn with_hex(self, is_hex: bool) -> Printer {
        Printer { is_hex, ..self }
    }

    pub(super) fn print(self, report: &Report<'_>) -> Result<(), Exit> {
        let (out, is_hex) = (&mut BufWriter::new(output::stdout()), self.is_hex);
        let printed = match self.format {
            Format::Simple => simple::Simple { out, is_hex }.report(report).map_err(Unprinted::Io),
            Format::Json => json::Json { out, is_hex }.report(report).map_err(Unprinted::Io),
            Format::Fields => fields::Fields { out, is_hex }.report(report),
            Format::Table => table::write(out, report),
            Format::Protobuf => match message_of(report) {
                Some(message) => out.write_all(&message.bytes).map_err(Unprinted::Io),
                None => Err(Unprinted::Unsupported),
            },
        };
        match printed {
            Ok(()) => Ok(out.flush()?),
            Err(Unprinted::Io(error)) => Err(error.into()),
            Err(Unprinted::Unsupported) => {
                Err(Exit::new(BAD_FEATURE, format!("{} not supported as output format", self.name)))
            }
        }
    }
}

/// A message in the wire format, with its name in the package `etcdserverpb`.
struct Encoded {
    name: &'static str,
    bytes: Vec<u8>,
}

fn encoded(name: &'static str, message: &impl Message) -> Encoded {
    Encoded { name, bytes: message.encode_to_vec() }
}

/// The message that the format `protobuf` prints, and from which most JSON is made.
fn message_of(report: &Report<'_>) -> Option<Encoded> {
    let only_header = |header: Header| encoded("ResponseHeader", &header.unwrap_or_default());
    Some(match *report {
        Report::Get(response) | Report::Values(response) => encoded("RangeResponse", response),
        Report::Put(response) => encoded("PutResponse", response),
        Report::Delete(response) => encoded("DeleteRangeResponse", response),
        Report::Txn(response) => encoded("TxnResponse", response),
        Report::Watch(response) => encoded(
            "WatchResponse",
            &pb::WatchResponse { watch_id: 0, cancel_reason: String::new(), ..response.clone() },
        ),
        // Of these four responses, etcdctl prints nothing but the header.
        Report::LeaseGrant(response) => only_header(response.header),
        Report::LeaseKeepAlive(response) => only_header(response.header),
        Report::LeaseTimeToLive { response, .. } => only_header(response.header),
        Report::Leases(response) => only_header(response.header),
        Report::MemberAdd(response) => encoded("MemberAddResponse", response),
        Report::MemberChange { response, .. } | Report::MemberList(response) => {
            encoded("MemberListResponse", response)
        }
        Report::MoveLeader { header, .. } | Report::Done { header, .. } => {
            encoded("MoveLeaderResponse", &pb::MoveLeaderResponse { header })
        }
        Report::Downgrade { response, .. } => encoded("DowngradeResponse", response),
        Report::Alarms(response) => encoded("AlarmResponse", response),
        Report::AuthStatus(response) => encoded("AuthStatusResponse", response),
        Report::Role { response, .. } => encoded("AuthRoleGetResponse", response),
        Report::Roles(response) => encoded("AuthRoleListResponse", response),
        Report::User { response, .. } => encoded("AuthUserGetResponse", response),
        Report::Users(response) => encoded("AuthUserListResponse", response),
        Report::EndpointHealth(_)
        | Report::EndpointStatus(_)
        | Report::EndpointHashKv(_)
        | Report::SnapshotStatus { .. } => return None,
    })
}

/// The reports of the operations that a transaction has run.
fn operations_of(txn: &pb::TxnResponse) -> impl Iterator<Item = Report<'_>> {
    use pb::response_op::Response;
    txn.responses.iter().filter_map(|operation| {
        Some(match operation.response.as_ref()? {
            Response::ResponseRange(response) => Report::Get(response),
            Response::ResponsePut(response) => Report::Put(response),
            Response::ResponseDeleteRange(response) => Report::Delete(response),
            Response::ResponseTxn(response) => Report::Txn(response),
        })
    })
}

/// A lease's ID in 16 columns. Go writes a negative number with a sign.
pub(super) fn lease_text(id: i64) -> String {
    if id < 0 { format!("-{:015x}", id.unsigned_abs()) } else { format!("{id:016x}") }
}

/// The range of a permission. An end of one zero byte means that there is none.
pub(super) fn range_text(key: &[u8], range_end: &[u8]) -> Vec<u8> {
    match range_end {
        [0] => [b"[", key, b", <open ended>"].concat(),
        _ => [b"[", key, b", ", range_end, b")"].concat(),
    }
}
