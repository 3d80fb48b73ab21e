//! A whole tree in the format of ZooKeeper's snapshots.
//!
//! The one format serves the move from ZooKeeper, the way back, backups, and Raft's own snapshots.
//!
//! | part | content |
//! |---|---|
//! | header | `ZKSN`, the version 2, an unused `long` |
//! | sessions | a count, and then an ID and a timeout for each |
//! | ACLs | a count, and then a number and the entries for each |
//! | nodes | path, data, ACL number and [`Stored`] for each, parents first; then the path `/` |
//! | seal | the Adler-32 of all that precedes, as a `long`; the string `/` |
//! | digest | a zxid, the version 2 and the tree's digest; another seal. Old servers omit it. |

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::BufMut;
use simd_adler32::Adler32;

use super::{Loader, Node, Stored, Tree};
use crate::acl::{self, Acl};
use crate::wire::{Malformed, Put, Reader, put_acl};

/// The first bytes of a snapshot: `ZKSN` and the format's version.
const MAGIC: [u8; 8] = *b"ZKSN\0\0\0\x02";

/// The version of the digest that [`Node::digest`] computes.
pub(crate) const DIGEST_VERSION: i32 = 2;

/// The number that stands for the ACL which allows everything to everybody.
const OPEN_ACL: i64 = -1;

/// How many bytes are read or written at a time, so that a whole snapshot is never in memory.
const BLOCK_BYTES: usize = 256 << 10;

/// Limits the size of one record, so that a damaged length cannot use up the memory.
const RECORD_BYTES_MAX: usize = 256 << 20;

/// A view of the tree and the sessions at one zxid, which later writes do not change.
#[derive(Debug)]
pub(crate) struct Image {
    pub(crate) root: Arc<Node>,
    /// The timeout of each session, in milliseconds.
    pub(crate) sessions: BTreeMap<i64, i32>,
    pub(crate) digest: Digest,
}

/// The tree's digest right after the transaction `zxid`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Digest {
    pub(crate) zxid: i64,
    pub(crate) value: u64,
}

/// The content of a snapshot that has been read.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) tree: Tree,
    /// The timeout of each session, in milliseconds.
    pub(crate) sessions: BTreeMap<i64, i32>,
    pub(crate) digest: Option<Digest>,
}

impl Image {
    /// Writes the image as a snapshot that ZooKeeper can load.
    pub(crate) fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut sink = Sink { out, block: MAGIC.to_vec(), adler: Adler32::new() };
        sink.block.put_i64(-1);
        sink.block.put_length(self.sessions.len());
        for (id, timeout_ms) in &self.sessions {
            sink.block.put_i64(*id);
            sink.block.put_i32(*timeout_ms);
        }
        // Number the distinct ACLs.
        let mut numbers = BTreeMap::new();
        let mut acls = Vec::new();
        self.root.walk("", |_, node| {
            numbers.entry(*node.acl.id()).or_insert_with(|| {
                acls.push(node.acl.clone());
                acls.len() as i64
            });
        });
        sink.block.put_length(acls.len());
        for (number, acl) in (1..).zip(&acls) {
            sink.block.put_i64(number);
            put_acl(&mut sink.block, acl);
            sink.flush_if_full()?;
        }
        self.root.try_walk("", |path, node| {
            sink.block.put_string(path);
            sink.block.put_buffer(node.data.as_deref());
            sink.block.put_i64(numbers[node.acl.id()]);
            node.stored.encode(&mut sink.block);
            sink.flush_if_full()
        })?;
        sink.block.put_string("/");
        sink.seal()?;
        sink.block.put_i64(self.digest.zxid);
        sink.block.put_i32(DIGEST_VERSION);
        sink.block.put_u64(self.digest.value);
        sink.seal()
    }
}

/// Reads a snapshot, and verifies its checksums.
pub(crate) fn read(input: &mut dyn Read) -> io::Result<Loaded> {
    let mut source = Source::new(input);
    if source.record(|reader| Ok((reader.array()?, reader.i64()?)))?.0 != MAGIC {
        return Err(io::Error::other("it is not a snapshot of ZooKeeper"));
    }
    let sessions =
        source.record(|reader| reader.list(|reader| Ok((reader.i64()?, reader.i32()?))))?;
    let mut tree = Tree::bare();
    let mut acls = BTreeMap::from([(OPEN_ACL, tree.share(acl::for_anyone(acl::ALL)))]);
    for _ in 0..source.record(|reader| reader.i32())? {
        let (number, entries) = source.record(|reader| Ok((reader.i64()?, reader.acl()?)))?;
        acls.insert(number, tree.share(entries));
    }
    // ZooKeeper writes the table of ACLs first and does not stop writes, so a node can refer to an
    // ACL that the table lacks. Such a node gets an empty ACL until the replay of the log sets the
    // right one.
    let unknown = Acl::new(Vec::new());
    let mut loader = Loader::new(&mut tree);
    let mut restore = |reader: &mut Reader<'_>| {
        let path = reader.string()?;
        if path == "/" {
            return Ok(None);
        }
        let data = reader.buffer()?;
        let acl = acls.get(&reader.i64()?).unwrap_or(&unknown);
        let stored = Stored::decode(reader)?;
        Ok(Some(loader.add(&path, Node::new(&path, data, acl.clone(), stored))))
    };
    while let Some(restored) = source.record(&mut restore)? {
        restored?;
    }
    loader.finish()?;
    source.check_seal()?;
    let mut digest = None;
    if !source.is_at_end()? {
        let (zxid, version, value) =
            source.record(|reader| Ok((reader.i64()?, reader.i32()?, reader.u64()?)))?;
        source.check_seal()?;
        digest = (version == DIGEST_VERSION).then_some(Digest { zxid, value });
    }
    Ok(Loaded { tree, sessions: sessions.into_iter().collect(), digest })
}

/// Buffers records into blocks, and keeps the checksum of all bytes that it has written.
struct Sink<'a> {
    out: &'a mut dyn Write,
    block: Vec<u8>,
    adler: Adler32,
}

impl Sink<'_> {
    fn flush_if_full(&mut self) -> io::Result<()> {
        if self.block.len() < BLOCK_BYTES { Ok(()) } else { self.flush() }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.adler.write(&self.block);
        self.out.write_all(&self.block)?;
        self.block.clear();
        Ok(())
    }

    /// Writes the checksum of all bytes so far, followed by the string `/`.
    fn seal(&mut self) -> io::Result<()> {
        self.flush()?;
        self.block.put_u64(self.adler.finish().into());
        self.block.put_string("/");
        self.flush()
    }
}

/// Decodes records from a stream, and keeps only about one block of the stream in memory.
pub(crate) struct Source<'a> {
    input: &'a mut dyn Read,
    block: Vec<u8>,
    /// How many bytes at the front of `block` have been decoded.
    taken: usize,
    /// The checksum of all bytes before `block`.
    adler: Adler32,
}

impl<'a> Source<'a> {
    pub(crate) fn new(input: &'a mut dyn Read) -> Source<'a> {
        Source { input, block: Vec::new(), taken: 0, adler: Adler32::new() }
    }

    /// Decodes the next record. A record's length is not known beforehand, so if `decode` fails, it
    /// is called again with more bytes. `decode` must therefore have no side effect when it fails.
    pub(crate) fn record<T>(
        &mut self,
        mut decode: impl FnMut(&mut Reader<'_>) -> Result<T, Malformed>,
    ) -> io::Result<T> {
        loop {
            let mut reader = Reader(&self.block[self.taken..]);
            if let Ok(record) = decode(&mut reader) {
                self.taken = self.block.len() - reader.0.len();
                return Ok(record);
            }
            if self.block.len() - self.taken > RECORD_BYTES_MAX {
                return Err(Malformed.into());
            }
            if self.read_more()? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    fn is_at_end(&mut self) -> io::Result<bool> {
        Ok(self.taken == self.block.len() && self.read_more()? == 0)
    }

    /// Reads a seal, and compares it with the checksum of all bytes before it.
    fn check_seal(&mut self) -> io::Result<()> {
        self.drop_taken();
        let expected = u64::from(self.adler.finish());
        match self.record(|reader| Ok((reader.u64()?, reader.string()? == "/")))?
            == (expected, true)
        {
            true => Ok(()),
            false => Err(io::Error::other("its checksum does not match")),
        }
    }

    /// Reads more input, and returns the number of new bytes. Each call tries to at least double
    /// the undecoded bytes, so that a long record needs only a few attempts.
    fn read_more(&mut self) -> io::Result<usize> {
        self.drop_taken();
        let wanted = BLOCK_BYTES.max(self.block.len());
        self.input.take(wanted as u64).read_to_end(&mut self.block)
    }

    /// Adds the decoded bytes to the checksum, and removes them from `block`.
    fn drop_taken(&mut self) {
        self.adler.write(&self.block[..self.taken]);
        self.block.drain(..std::mem::take(&mut self.taken));
    }
}
