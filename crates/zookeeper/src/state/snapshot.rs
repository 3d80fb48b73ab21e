//! Writes and reads the state for Raft's snapshots. A snapshot begins with a header that holds what
//! ZooKeeper's format has no place for, such as the sessions' owners. The tree follows in
//! ZooKeeper's format.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::BufMut;
use jangada::raw::SnapshotView;

use super::{Origin, Phase, Session, State};
use crate::tree::image;
use crate::wire::{Malformed, Put, Reader, put_frame};

/// The version of the header.
const VERSION: i32 = 2;

impl State {
    /// Captures the present state, so that another thread can write it out. The sessions are
    /// copied, but the tree is shared.
    pub(crate) fn view(&self) -> SnapshotView {
        let mut header = Vec::new();
        let image = self.image();
        put_frame(&mut header, |out| self.put_header(out));
        SnapshotView::new(move |out| {
            out.write_all(&header)?;
            image.write(out)
        })
    }

    /// Reads a snapshot that [`State::view`] has produced, and verifies the tree's digest.
    pub(crate) fn read(input: &mut dyn Read) -> io::Result<State> {
        let mut length = [0; 4];
        let mut header = Vec::new();
        input.read_exact(&mut length)?;
        input.take(u32::from_be_bytes(length).into()).read_to_end(&mut header)?;
        let mut state = State::decode_header(Reader(&header))?;
        let image::Loaded { tree, digest, .. } = image::read(input)?;
        if digest.is_none_or(|digest| digest.value != tree.totals().digest) {
            return Err(io::Error::other("the tree differs from its digest"));
        }
        state.tree = tree;
        Ok(state)
    }

    /// Appends the header: the zxid, the phase, the origin, the ensemble and the sessions.
    fn put_header(&self, out: &mut Vec<u8>) {
        out.put_i32(VERSION);
        out.put_i64(self.zxid);
        match self.phase {
            Phase::Loading { attempt, parts } => {
                out.put_u8(0);
                out.put_u64(attempt);
                out.put_u64(parts);
            }
            Phase::Open { base } => {
                out.put_u8(1);
                out.put_i64(base);
            }
            Phase::Closed => out.put_u8(2),
        }
        self.origin.encode(out);
        out.put_string(&self.lineage);
        out.put_length(self.handed_back.len());
        self.handed_back.iter().for_each(|server| out.put_u32(*server));
        out.put_string(&self.ensemble.to_string());
        out.put_length(self.sessions.len());
        for (id, Session { timeout_ms, password, owner, writes }) in &self.sessions {
            out.put_i64(*id);
            out.put_i32(*timeout_ms);
            out.put_slice(password);
            out.put_u64(*owner);
            out.put_u64(*writes);
        }
    }

    /// Decodes the header into a state whose tree is still empty.
    fn decode_header(mut reader: Reader<'_>) -> Result<State, Malformed> {
        if reader.i32()? != VERSION {
            return Err(Malformed);
        }
        let zxid = reader.i64()?;
        let phase = match reader.array()? {
            [0] => Phase::Loading { attempt: reader.u64()?, parts: reader.u64()? },
            [1] => Phase::Open { base: reader.i64()? },
            [2] => Phase::Closed,
            _ => return Err(Malformed),
        };
        let origin = Origin::decode(&mut reader)?;
        let lineage = reader.string()?.into();
        let handed_back = reader.list(|reader| reader.array().map(u32::from_be_bytes))?;
        let ensemble = Arc::new(reader.string()?.parse().map_err(|_| Malformed)?);
        let sessions = reader.list(|reader| {
            let id = reader.i64()?;
            let timeout_ms = reader.i32()?;
            let password = reader.array()?;
            Ok((id, Session { timeout_ms, password, owner: reader.u64()?, writes: reader.u64()? }))
        })?;
        Ok(State {
            sessions: sessions.into_iter().collect(),
            ensemble,
            phase,
            origin,
            lineage,
            handed_back: handed_back.into_iter().collect(),
            zxid,
            ..State::default()
        })
    }
}
