//! Reads enough of etcd's write-ahead log to tell whether its database is complete. Checksums are
//! not verified (`docs/internals/snapshot-file.md`).
//!
//! The database of a killed etcd may lack writes that only its log has. Restoring such a file would
//! silently lose them.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use jangada::raw::MemberAddress;
use jangada_raft::NodeId;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};

const RECORD_METADATA: i64 = 1;
const RECORD_ENTRY: i64 = 2;
const ENTRY_NORMAL: i32 = 0;

/// Every v3 request has this field of `InternalRaftRequest`.
const HEADER_FIELD: u32 = 100;

/// The fields of `InternalRaftRequest` that change keys, leases, users or roles.
const WRITE_FIELDS: [u32; 16] =
    [4, 5, 6, 8, 9, 1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204];

/// A summary of etcd's log.
#[derive(Default)]
pub(crate) struct EtcdLog {
    pub(crate) owner: Owner,
    /// The members that the cluster was created with.
    pub(crate) members: Vec<MemberAddress>,
    /// Whether a leader has appended an entry.
    pub(crate) has_served: bool,
    /// The indexes of the entries with writes, ascending.
    pub(crate) writes: Vec<u64>,
}

/// `etcdserverpb.Metadata`.
#[derive(Message)]
pub(crate) struct Owner {
    #[prost(uint64, tag = "1")]
    pub(crate) member: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) cluster: u64,
}

/// `walpb.Record`.
#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// `raftpb.Entry`.
#[derive(Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

/// `raftpb.ConfChange`, whose context is a [`Member`] in JSON.
#[derive(Message)]
struct ConfChange {
    #[prost(bytes = "vec", tag = "4")]
    context: Vec<u8>,
}

#[derive(serde::Deserialize)]
struct Member {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
}

impl EtcdLog {
    /// Reads the log in `folder`. If that does not exist, the log is empty.
    pub(crate) fn read(folder: &Path) -> io::Result<EtcdLog> {
        let mut log = EtcdLog::default();
        for path in files(folder)?.iter().filter(|path| is_segment(path)) {
            let mut file = BufReader::new(File::open(path)?);
            while let Some(record) = next_record(&mut file)? {
                let record = Record::decode(&record[..])?;
                match record.kind {
                    RECORD_METADATA => log.owner = Owner::decode(&record.data[..])?,
                    RECORD_ENTRY => log.append(&Entry::decode(&record.data[..])?)?,
                    _ => {}
                }
            }
        }
        Ok(log)
    }

    fn append(&mut self, entry: &Entry) -> io::Result<()> {
        // etcd does not truncate its file: an entry replaces earlier ones from its index on.
        self.writes.truncate(self.writes.partition_point(|index| *index < entry.index));
        if entry.kind == ENTRY_NORMAL {
            self.has_served = true;
            self.writes.extend(is_write(&entry.data)?.then_some(entry.index));
        } else if entry.term == 1 {
            let change = ConfChange::decode(&entry.data[..])?;
            let Member { id, peer_urls } = serde_json::from_slice(&change.context)?;
            self.members.push(MemberAddress { id: NodeId(id), addresses: peer_urls });
        }
        Ok(())
    }
}

/// The files in a directory, sorted by name; none if it does not exist.
pub(crate) fn files(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.is_file());
    paths.sort_unstable();
    Ok(paths)
}

/// Whether the file is named like one of etcd's segments: `SEQUENCE-INDEX.wal`.
pub(crate) fn is_segment(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str());
    let numbers = name.and_then(|name| name.strip_suffix(".wal")?.split_once('-'));
    numbers.is_some_and(|(sequence, index)| sequence.len() == 16 && index.len() == 16)
}

/// The next record; `None` at the end of the file or at its preallocated zeros.
fn next_record(file: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut word = [0; 8];
    match file.read_exact(&mut word) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let padding = usize::from(std::mem::take(&mut word[7]) & 7);
    let length = u64::from_le_bytes(word);
    // Not preallocated, since the length may be corrupt.
    let mut record = Vec::new();
    file.by_ref().take(length).read_to_end(&mut record)?;
    file.read_exact(&mut word[..padding])?;
    Ok((length > 0).then_some(record))
}

/// Whether an encoded `InternalRaftRequest` is a v3 request with one of [`WRITE_FIELDS`].
fn is_write(mut request: &[u8]) -> Result<bool, prost::DecodeError> {
    let (mut is_v3, mut writes) = (false, false);
    while !request.is_empty() {
        let (field, wire_type) = decode_key(&mut request)?;
        skip_field(wire_type, field, &mut request, DecodeContext::default())?;
        is_v3 |= field == HEADER_FIELD;
        writes |= WRITE_FIELDS.contains(&field);
    }
    Ok(is_v3 && writes)
}
