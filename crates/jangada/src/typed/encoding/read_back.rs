//! Reads a state back while it is written.
//!
//! The log is purged behind a saved state, so a state that cannot be loaded would be lost. Only its
//! own `Deserialize` can tell, and that builds the whole value, which must have the same [`digest`]
//! as the original. A program that cannot afford that copy sets a limit, beyond which the state is
//! *thinned*: once a collection has [`KEPT_BYTES_MAX`], each further element is decoded and dropped
//! at once. That shows that the state can be loaded, but not that it is the same.
//!
//! Some types notice that, such as a matrix that checks its size. An error of a value with a
//! thinned part thus proves nothing. The state is then read again, with the values of that type
//! left whole.

use std::any::type_name;
use std::io::{self, BufWriter, Read, Write};
use std::sync::mpsc::{self, Receiver, SyncSender};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decoder::Decoder;
use super::unread::Suspects;
use super::{Error, buffered, write};
use crate::typed::digest::digest;
use crate::typed::machine::STREAM_BUFFER_BYTES;

/// The encoded bytes of one collection that stay in memory. Small collections thus stay whole.
pub(super) const KEPT_BYTES_MAX: u64 = 256 << 10;

/// By how many buffers the writer may be ahead of the reader, so that they rarely wake each other.
const BUFFERS_AHEAD_MAX: usize = 16;

/// What a decoder may leave out.
#[derive(Clone, Default)]
pub(super) struct Thinning {
    /// The position in the state from which collections are thinned.
    from_position: u64,
    /// The types whose values stay whole.
    whole_types: Vec<&'static str>,
}

/// What reading a state back has shown.
enum Outcome {
    /// It was read whole, and has this digest.
    Whole(u64),
    /// It can be loaded.
    Thinned,
    /// This type objects to thinning.
    Objected(&'static str),
}

/// Writes a state. Fails if this build could not load it again, and names the field at fault. Also
/// fails if it would load another value, unless it is thinned, which begins after
/// `whole_bytes_max`.
pub(crate) fn write_state<T: Serialize + DeserializeOwned>(
    whole_bytes_max: u64,
    state: &T,
    output: &mut dyn Write,
) -> io::Result<()> {
    match read_back(whole_bytes_max, state, output, &mut Suspects::default())? {
        Some(read) if read != digest(state) => {
            Err(disagreement::<T>("reads back as another value than it writes"))
        }
        _ => Ok(()),
    }
}

/// Returns the suspects that a loaded state does not write again.
pub(super) fn clear<T>(suspects: &Suspects, state: &T) -> io::Result<Suspects>
where
    T: Serialize + DeserializeOwned,
{
    let mut suspects = suspects.clearing();
    read_back(0, state, &mut io::sink(), &mut suspects)?;
    Ok(suspects)
}

/// Returns the digest of what was read back, unless that was thinned.
fn read_back<T: Serialize + DeserializeOwned>(
    from_position: u64,
    state: &T,
    output: &mut dyn Write,
    suspects: &mut Suspects,
) -> io::Result<Option<u64>> {
    let (mut output, mut thinning) =
        (Some(output), Thinning { from_position, ..Thinning::default() });
    loop {
        match pass(state, output.take().unwrap_or(&mut io::sink()), &thinning, suspects)? {
            Outcome::Objected(kind) => thinning.whole_types.push(kind),
            Outcome::Whole(read) => return Ok(Some(read)),
            Outcome::Thinned => return Ok(None),
        }
    }
}

/// Writes the state once, while another thread reads it.
fn pass<T: Serialize + DeserializeOwned>(
    state: &T,
    output: &mut dyn Write,
    thinning: &Thinning,
    suspects: &mut Suspects,
) -> io::Result<Outcome> {
    let (copies, buffers) = mpsc::sync_channel(BUFFERS_AHEAD_MAX);
    std::thread::scope(|scope| {
        let reader = std::thread::Builder::new().name("jangada-verify".into());
        let read = || read::<T>(buffers, thinning.clone(), suspects);
        let reader = reader.spawn_scoped(scope, read)?;
        let mut tee = BufWriter::with_capacity(STREAM_BUFFER_BYTES, Tee { output, copies });
        let written = write(state, &mut tee).and_then(|()| tee.flush());
        drop(tee);
        let verdict = reader.join();
        written?;
        verdict.unwrap_or_else(|panic| match thinning.whole_types.contains(&type_name::<T>()) {
            true => std::panic::resume_unwind(panic),
            false => Ok(Outcome::Objected(type_name::<T>())),
        })
    })
}

fn read<T: Serialize + DeserializeOwned>(
    buffers: Receiver<Vec<u8>>,
    thinning: Thinning,
    suspects: &mut Suspects,
) -> io::Result<Outcome> {
    let mut input = Received { buffers, current: io::Cursor::default() };
    let thinning = Some(thinning).filter(|thinning| thinning.from_position < u64::MAX);
    let mut decoder = Decoder::of_state(buffered(&mut input), thinning, suspects.clearing());
    let state = decoder.read_to_end::<T>();
    *suspects = decoder.suspects;
    match (state, &decoder.trail) {
        (Ok(state), Trail { dropped: 0, .. }) => Ok(Outcome::Whole(digest(&state))),
        (Ok(_), _) => Ok(Outcome::Thinned),
        (Err(_), Trail { culprit: Some(Culprit { kind, is_thinned: true }), .. }) => {
            Ok(Outcome::Objected(kind))
        }
        (Err(error), trail) => Err(disagreement::<T>(&format!(
            "cannot read what it writes: {}",
            trail.explain(&error)
        ))),
    }
}

fn disagreement<T>(problem: &str) -> io::Error {
    let advice = "make `Serialize` and `Deserialize` agree, and start again; no command is lost";
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("`{}` {problem}; {advice}", type_name::<T>()),
    )
}

/// Where the decoder is within a state, and what it has left out.
pub(super) struct Trail {
    /// The names of the enclosing fields and variants, each after a dot.
    pub(super) path: String,
    /// The number of bytes read.
    pub(super) position: u64,
    /// The number of elements dropped.
    pub(super) dropped: u64,
    /// Whether the present value may be thinned.
    thins: bool,
    thinning: Thinning,
    culprit: Option<Culprit>,
}

/// The innermost value that has failed.
#[derive(Clone, Copy)]
struct Culprit {
    kind: &'static str,
    /// Whether thinning may be the cause.
    is_thinned: bool,
}

/// A value's type, and the trail as it was before the value.
#[derive(Clone, Copy)]
pub(super) struct Entered {
    kind: &'static str,
    dropped: u64,
    thins: bool,
}

impl Trail {
    /// Without a `thinning`, nothing is thinned.
    #[inline]
    pub(super) fn new(thinning: Option<Thinning>) -> Trail {
        let (thins, thinning) = (thinning.is_some(), thinning.unwrap_or_default());
        Trail { path: String::new(), position: 0, dropped: 0, thins, thinning, culprit: None }
    }

    #[inline]
    pub(super) fn enter(&mut self, kind: &'static str) -> Entered {
        let entered = Entered { kind, dropped: self.dropped, thins: self.thins };
        self.thins = self.thins && !self.thinning.whole_types.contains(&kind);
        entered
    }

    #[inline]
    pub(super) fn leave(&mut self, entered: Entered, has_failed: bool) {
        self.thins = entered.thins;
        // A value that succeeds has handled any error of its parts.
        self.culprit = has_failed.then(|| {
            let is_thinned = entered.dropped < self.dropped;
            self.culprit.unwrap_or(Culprit { kind: entered.kind, is_thinned })
        });
    }

    /// Whether a collection with this many bytes gets its next element.
    #[inline]
    pub(super) fn keeps(&self, bytes: u64) -> bool {
        self.is_sure_to_keep(bytes) || self.position < self.thinning.from_position
    }

    /// Whether a collection with this many bytes stays whole, wherever it ends.
    #[inline]
    pub(super) fn is_sure_to_keep(&self, bytes: u64) -> bool {
        !self.thins || bytes < KEPT_BYTES_MAX
    }

    /// Adds the field and the type at fault to the decoder's error.
    pub(super) fn explain(&self, Error(error): &Error) -> io::Error {
        let field = self.path.strip_prefix('.').map(|path| format!(", at `{path}`"));
        let kind = self.culprit.map(|culprit| format!(", in a `{}`", culprit.kind));
        let place: String = [kind, field].into_iter().flatten().collect();
        io::Error::new(error.kind(), format!("{error}{place}"))
    }
}

/// Passes bytes to the output, and copies of them to the reader.
struct Tee<'a> {
    output: &'a mut dyn Write,
    copies: SyncSender<Vec<u8>>,
}

impl Write for Tee<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.output.write(&bytes[..bytes.len().min(STREAM_BUFFER_BYTES)])?;
        // A reader that has given up says why when it is joined.
        let _ = self.copies.send(bytes[..count].to_vec());
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

/// The copies from a [`Tee`], as a stream.
struct Received {
    buffers: Receiver<Vec<u8>>,
    current: io::Cursor<Vec<u8>>,
}

impl Read for Received {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.position() == self.current.get_ref().len() as u64
            && let Ok(next) = self.buffers.recv()
        {
            self.current = io::Cursor::new(next);
        }
        self.current.read(buffer)
    }
}
