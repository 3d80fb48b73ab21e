//! Reads and replays ZooKeeper's transaction log.
//!
//! A file has a header of 16 bytes, and then records: an Adler-32 as a `long`, a buffer with the
//! transaction, and the byte `B`. The rest of the file is zeros, because ZooKeeper preallocates it.
//!
//! A transaction holds the result of a request, in absolute values. For example, a setData says
//! "`/a` has version 5", and not "add 1 to the version". So replaying a transaction does no harm if
//! the fuzzy snapshot has its effect already.

use std::io::{self, Read};
use std::sync::Arc;

use crate::tree::image::{DIGEST_VERSION, Digest, Loaded, Source};
use crate::tree::{self, Lifetime, Node, Stored};
use crate::wire::{Malformed, Reader, op};

/// The first bytes of a log file: `ZKLG` and the format's version.
const MAGIC: [u8; 8] = *b"ZKLG\0\0\0\x02";

/// The size of a file's header.
const HEADER_BYTES: u64 = 16;
/// The bytes around each transaction: the checksum (8), the length (4) and the byte `B`.
const FRAMING_BYTES: u64 = 13;

/// Passes each transaction of a file to `take`, and returns the offset after the last one. As in
/// ZooKeeper, a record that a crash has cut off ends the file, because its transaction was never
/// acknowledged. A wrong checksum is an error.
pub(super) fn read(
    input: &mut dyn Read,
    mut take: impl FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<u64> {
    let mut source = Source::new(input);
    let mut end = HEADER_BYTES;
    let mut records = || {
        if source.record(|reader| Ok((reader.array()?, reader.i64()?)))?.0 != MAGIC {
            return Err(io::Error::other("it is not a log of ZooKeeper"));
        }
        let mut record = |reader: &mut Reader<'_>| {
            Ok(decode(reader)?.map(|(transaction, is_intact)| {
                if !is_intact {
                    return Err(io::Error::other("a transaction differs from its checksum"));
                }
                end += FRAMING_BYTES + transaction.len() as u64;
                take(transaction)
            }))
        };
        while let Some(taken) = source.record(&mut record)? {
            taken?;
        }
        Ok(())
    };
    match records() {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(end),
        ended => ended.map(|()| end),
    }
}

/// Whether an intact record begins anywhere in `bytes`. To [`read`], damage in the middle of a file
/// can look like the file's end, so the caller searches the remaining bytes with this function.
pub(super) fn has_record(bytes: &[u8]) -> bool {
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    // A record begins with four zero bytes, because its checksum of 32 bits is stored in a `long`.
    let mut begins = (0..used).filter(|at| bytes[*at..].starts_with(&[0; 4]));
    begins.any(|at| matches!(decode(&mut Reader(&bytes[at..])), Ok(Some((_, true)))))
}

/// Decodes a record into its transaction, and whether the checksum matches. Returns `None` if no
/// record begins here, as in the zeros at the end of a file.
fn decode<'a>(reader: &mut Reader<'a>) -> Result<Option<(&'a [u8], bool)>, Malformed> {
    let checksum = reader.u64()?;
    let transaction = reader.buffer()?.unwrap_or_default();
    let is_record = !transaction.is_empty() && reader.array()? == *b"B";
    Ok(is_record.then(|| (transaction, u64::from(simd_adler32::adler32(&transaction)) == checksum)))
}

pub(super) fn zxid_of(transaction: &[u8]) -> io::Result<i64> {
    Ok(Header::decode(&mut Reader(transaction))?.zxid)
}

/// The fields with which every transaction begins.
#[derive(Clone, Copy)]
struct Header {
    session: i64,
    zxid: i64,
    time_ms: i64,
    operation: i32,
}

impl Header {
    fn decode(reader: &mut Reader<'_>) -> Result<Header, Malformed> {
        let session = reader.i64()?;
        let _xid = reader.i32()?;
        Ok(Header {
            session,
            zxid: reader.i64()?,
            time_ms: reader.i64()?,
            operation: reader.i32()?,
        })
    }
}

/// A snapshot to which transactions are being applied.
pub(super) struct Replay {
    pub(super) loaded: Loaded,
    /// The zxid up to which all transactions have been applied.
    pub(super) zxid: i64,
}

impl Replay {
    pub(super) fn new(loaded: Loaded, zxid: i64) -> Replay {
        Replay { loaded, zxid }
    }

    /// Applies a transaction, unless its zxid has been reached already, and remembers the digest
    /// that is stored with it. Fails if transactions before this one are missing.
    pub(super) fn apply(&mut self, transaction: &[u8]) -> io::Result<()> {
        let reader = &mut Reader(transaction);
        let header = Header::decode(reader)?;
        if header.zxid <= self.zxid {
            return Ok(());
        }
        // Within an epoch the zxids are consecutive. A jump is valid only to the start of an epoch,
        // where the low 32 bits are at most 1.
        if header.zxid - 1 != self.zxid && header.zxid & 0xffff_ffff > 1 {
            return Err(io::Error::other(format!(
                "the transactions after {:#x} are missing",
                self.zxid
            )));
        }
        self.zxid = header.zxid;
        self.effect(header, reader)?;
        if let (Ok(DIGEST_VERSION), Ok(value)) = (reader.i32(), reader.u64()) {
            self.loaded.digest = Some(Digest { zxid: header.zxid, value });
        }
        Ok(())
    }

    /// Applies the body of a transaction, or of one part of a multi. A multi with a failed part has
    /// no effect. A missing node is no error, because the fuzzy snapshot may show a later deletion.
    fn effect(&mut self, header: Header, reader: &mut Reader<'_>) -> Result<(), Malformed> {
        let Header { session, zxid, time_ms, operation } = header;
        let Loaded { tree, sessions, .. } = &mut self.loaded;
        match operation {
            op::CREATE | op::CREATE2 | op::CREATE_CONTAINER | op::CREATE_TTL => {
                self.create(header, reader)?
            }
            op::DELETE | op::DELETE_CONTAINER => self.delete(&reader.string()?, zxid),
            op::SET_DATA | op::RECONFIG => {
                let path = reader.string()?;
                let data = reader.buffer()?;
                let version = reader.i32()?;
                tree.set_data(&path, data.map(Box::from));
                tree.set_stored(&path, |stored| {
                    *stored = Stored { mzxid: zxid, mtime: time_ms, version, ..*stored };
                });
            }
            op::SET_ACL => {
                let path = reader.string()?;
                let acl = tree.share(reader.acl()?);
                let version = reader.i32()?;
                tree.set_acl(&path, acl);
                tree.set_stored(&path, |stored| stored.aversion = version);
            }
            op::MULTI => {
                let parts = reader
                    .list(|reader| Ok((reader.i32()?, reader.buffer()?.unwrap_or_default())))?;
                if parts.iter().all(|(operation, _)| ![op::ERROR, op::MULTI].contains(operation)) {
                    for (operation, body) in parts {
                        self.effect(Header { operation, ..header }, &mut Reader(body))?;
                    }
                }
            }
            op::CREATE_SESSION => drop(sessions.insert(session, reader.i32()?)),
            op::CLOSE_SESSION => {
                sessions.remove(&session);
                // Servers before 3.6 do not list the nodes.
                let listed =
                    if reader.0.is_empty() { Vec::new() } else { reader.list(Reader::string)? };
                let owned = tree.ephemerals().get(&session).cloned().unwrap_or_default();
                for path in
                    listed.iter().map(|path| &**path).chain(owned.iter().map(|path| &**path))
                {
                    self.delete(path, zxid);
                }
            }
            op::ERROR => drop(reader.i32()?),
            op::CHECK => drop((reader.string()?, reader.i32()?)),
            _ => return Err(Malformed),
        }
        Ok(())
    }

    /// Replays a create. The fuzzy snapshot may have the node already, so the parent's count of
    /// created children is only ever raised.
    fn create(&mut self, header: Header, reader: &mut Reader<'_>) -> Result<(), Malformed> {
        let tree = &mut self.loaded.tree;
        let path = reader.string()?;
        let data = reader.buffer()?;
        let acl = tree.share(reader.acl()?);
        let (lifetime, created) = match header.operation {
            op::CREATE_CONTAINER => (Lifetime::Container, reader.i32()?),
            op::CREATE_TTL => {
                let created = reader.i32()?;
                (Lifetime::Ttl(reader.i64()?), created)
            }
            _ if reader.bool()? => (Lifetime::Ephemeral(header.session), reader.i32()?),
            _ => (Lifetime::Persistent, reader.i32()?),
        };
        tree.set_stored(tree::parent_of(&path).ok_or(Malformed)?, |parent| {
            if created > parent.created {
                parent.created = created;
                parent.pzxid = header.zxid;
            }
        });
        let stored = Stored::new(header.zxid, header.time_ms, lifetime);
        if !tree.insert(&path, Arc::new(Node::new(&path, data, acl.clone(), stored))) {
            // The snapshot has the node, but its table may lack the ACL.
            tree.set_acl(&path, acl);
        }
        Ok(())
    }

    /// Replays a delete. The fuzzy snapshot may hold a later node with the same path, which may
    /// even have children. They are all removed here, and later transactions create them again.
    fn delete(&mut self, path: &str, zxid: i64) {
        let tree = &mut self.loaded.tree;
        tree.remove(path);
        if let Some(parent) = tree::parent_of(path) {
            tree.set_stored(parent, |parent| parent.pzxid = parent.pzxid.max(zxid));
        }
    }
}
