//! Creates a shard, empty or from a backup, and writes backups.
//!
//! A backup begins with [`MAGIC`]. For each range, in the order of the keys, it then has a [`Part`]
//! after that value's length in two bytes, and the library's backup of the range's group.

use std::convert::Infallible;
use std::io::{self, Cursor, SeekFrom};
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Either, select};
use jangada::replica::decode_value;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeek, AsyncSeekExt, AsyncWrite, AsyncWriteExt};

use super::attempts::Attempts;
use super::ranges::Routes;
use crate::directory::Outcome;
use crate::error::Error;
use crate::key::{Key, Span, covers_all_keys};
use crate::protocol::{
    Blob, CHUNK_BYTES, Call, Contact, Contents, Route, Served, Versioned, check_name, unexpected,
};
use crate::range::{Header, ShardId, write_prefixed};

/// A name for the format, and its version in two little-endian bytes.
pub(crate) const MAGIC: &[u8; 10] = b"jngshard\x01\x00";

/// How often a client renews its creation: several times within the hosts' patience.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

const NOT_RESERVED: &str =
    "a shard with this name is being deleted or restored, or too many are being created";

/// Describes the backup of one range.
#[derive(Debug, Serialize, Deserialize)]
pub struct Part {
    /// The keys that are restored from it.
    pub span: Span,
    /// Its size.
    pub bytes: u64,
}

pub(super) trait Input: AsyncRead + AsyncSeek + Unpin + Send {}
impl<T: AsyncRead + AsyncSeek + Unpin + Send> Input for T {}

pub(super) trait Output: AsyncWrite + AsyncSeek + Unpin + Send {}
impl<T: AsyncWrite + AsyncSeek + Unpin + Send> Output for T {}

/// What a new shard begins with.
pub(super) enum Source<'a> {
    Empty(Option<Versioned>),
    Backup(&'a mut dyn Input),
}

impl Routes {
    /// Returns whether the shard with this name is the one that this call has made.
    pub(super) async fn create(
        &self,
        attempts: &mut Attempts<'_>,
        name: &str,
        mut source: Source<'_>,
    ) -> Result<bool, Error> {
        check_name(name)?;
        let parts = match &mut source {
            Source::Empty(_) => vec![(0, Part { span: Span::default(), bytes: 0 })],
            Source::Backup(input) => find_parts(*input).await.map_err(unreadable)?,
        };
        let reserve = match source {
            Source::Empty(_) => Call::Reserve(name.to_owned()),
            Source::Backup(_) => Call::ReserveRestore(name.to_owned()),
        };
        let id = loop {
            let reserved = attempts.repeat(None, reserve.clone()).await;
            match reserved.map_err(Error::without_doubt)? {
                Served::Directory(Outcome::Exists(_)) => return Ok(false),
                Served::Directory(Outcome::Reserved(id)) => break id,
                _ => attempts.retry(Error::unavailable(NOT_RESERVED)).await?,
            }
        };
        self.forget(name);
        let built = {
            let building = pin!(build(attempts, id, &parts, &mut source));
            match select(building, pin!(self.keep_renewing(id))).await {
                Either::Left((built, _)) => built?,
                Either::Right((never, _)) => match never {},
            }
        };

        // A second reservation could bring back a shard that somebody has used and deleted since.
        if built != Outcome::Exists(id) {
            let found = attempts.repeat(None, Call::Find(name.to_owned())).await;
            let Served::Value(found) = found.map_err(Error::with_doubt)? else {
                return Err(unexpected());
            };
            if found.decode::<Option<ShardId>>()?.ok_or_else(ended)? != id {
                return Ok(false);
            }
        }

        // Only a shard whose ranges are published outlasts the loss of the directory.
        for (_, Part { span, .. }) in &parts {
            let publish = |route: &Route| Call::Publish(route.group);
            let published = self.read(attempts, (name, &span.start), publish).await;
            let (_, range, _) = published.map_err(Error::with_doubt)?;
            if range.route().shard != id {
                return Err(ended());
            }
            attempts.restart();
        }
        Ok(true)
    }

    async fn keep_renewing(&self, shard: ShardId) -> Infallible {
        loop {
            self.link.runtime.sleep(RENEWAL_INTERVAL).await;
            Attempts::new(&self.link, RENEWAL_INTERVAL).send(None, Call::Renew(shard)).await;
        }
    }

    /// Writes the backups of a shard's ranges, one after the other. Returns the size in bytes.
    pub(super) async fn back_up(
        &self,
        attempts: &mut Attempts<'_>,
        name: &str,
        output: &mut dyn Output,
    ) -> Result<u64, Error> {
        let begin = output.stream_position().await.map_err(unwritable)?;
        output.write_all(MAGIC).await.map_err(unwritable)?;
        let (mut next, mut shard) = (Some(Key::default()), None);
        while let Some(key) = &next {
            let export = |route: &Route| Call::Export(route.group);
            let (served, range, host) = self.read(attempts, (name, key), export).await?;
            let Served::Exported(transfer, bytes, span) = served else { return Err(unexpected()) };
            if *shard.get_or_insert(range.route().shard) != range.route().shard {
                return Err(Error::unavailable("the shard was deleted during its backup"));
            }
            let position = output.stream_position().await.map_err(unwritable)?;
            let part = Part { span: span.clone(), bytes };
            if span.start != *key {
                attempts.send(Some(&host), Call::Download(transfer, bytes)).await;
            } else if let Err(error) = download(attempts, &host, transfer, &part, output).await {
                output.seek(SeekFrom::Start(position)).await.map_err(unwritable)?;
                attempts.retry(error.without_doubt()).await?;
            } else {
                next.clone_from(&span.end);
                attempts.restart();
            }
            if range.route().span != span {
                let header = Header { span, is_published: true, ..Header::default() };
                self.refused(attempts, &range, &header).await?;
            }
        }

        output.flush().await.map_err(unwritable)?;
        let end = output.stream_position().await.map_err(unwritable)?;
        Ok(end - begin)
    }
}

/// Bootstraps the ranges of a creation. The outcome of the last one is `Exists`.
async fn build(
    attempts: &mut Attempts<'_>,
    shard: ShardId,
    parts: &[(u64, Part)],
    source: &mut Source<'_>,
) -> Result<Outcome, Error> {
    for (position, part) in parts {
        let mut is_in_doubt = false;
        loop {
            let address = attempts.gateway()?;
            let contents = match source {
                Source::Empty(first) => Ok(Contents::Empty(first.clone())),
                Source::Backup(input) => upload(attempts, &address, *input, *position, part).await,
            };
            let response = match contents {
                Ok(contents) => {
                    attempts.send_at(&address, None, Call::Found(shard, contents)).await
                }
                Err(error) => error.into(),
            };
            match response.result {
                Ok(Served::Directory(Outcome::Done)) => break attempts.restart(),
                Ok(Served::Directory(outcome)) => return Ok(outcome),
                Ok(_) => return Err(unexpected()),
                Err(error) => {
                    is_in_doubt |= error.is_in_doubt();
                    let last = |error: Error| if is_in_doubt { error.with_doubt() } else { error };
                    attempts.retry(error).await.map_err(last)?;
                }
            }
        }
    }
    Err(unexpected())
}

async fn upload(
    attempts: &mut Attempts<'_>,
    address: &str,
    input: &mut dyn Input,
    position: u64,
    part: &Part,
) -> Result<Contents, Error> {
    input.seek(SeekFrom::Start(position)).await.map_err(unreadable)?;
    let mut transfer = None;
    for offset in (0..part.bytes).step_by(CHUNK_BYTES as usize) {
        let mut chunk = vec![0; CHUNK_BYTES.min(part.bytes - offset) as usize];
        input.read_exact(&mut chunk).await.map_err(unreadable)?;
        let call = Call::Upload(transfer, offset, Blob(chunk.into()));
        let Served::Uploaded(id) = attempts.send_at(address, None, call).await.result? else {
            return Err(unexpected());
        };
        transfer = Some(id);
        attempts.reach(offset);
    }
    Ok(Contents::Backup(part.span.clone(), transfer.expect("no part is empty")))
}

async fn download(
    attempts: &mut Attempts<'_>,
    host: &Contact,
    transfer: u64,
    part: &Part,
    output: &mut dyn Output,
) -> Result<(), Error> {
    let mut description = Vec::new();
    write_prefixed(part, &mut description).map_err(unwritable)?;
    output.write_all(&description).await.map_err(unwritable)?;

    for offset in (0..part.bytes).step_by(CHUNK_BYTES as usize) {
        attempts.reach(offset);
        match attempts.send(Some(host), Call::Download(transfer, offset)).await.result? {
            Served::Value(Blob(chunk))
                if chunk.len() as u64 == CHUNK_BYTES.min(part.bytes - offset) =>
            {
                output.write_all(&chunk).await.map_err(unwritable)?;
            }
            _ => return Err(unexpected()),
        }
    }
    Ok(())
}

/// Returns the parts of a backup, each with the position of its bytes.
///
/// # Errors
/// If the input is no backup of a shard, or is truncated.
pub fn read_parts(backup: &[u8]) -> io::Result<Vec<(u64, Part)>> {
    find_parts(&mut Cursor::new(backup)).now_or_never().expect("reading from memory never waits")
}

/// As [`read_parts`], but skips the bytes of the ranges, so the backup need not fit into memory.
async fn find_parts(input: &mut dyn Input) -> io::Result<Vec<(u64, Part)>> {
    let invalid = |reason| io::Error::new(io::ErrorKind::InvalidData, reason);
    let mut magic = [0; MAGIC.len()];
    input.read_exact(&mut magic).await?;
    if magic != *MAGIC {
        return Err(invalid("it is no backup of a shard, or one of a later version"));
    }

    // The last part is the one whose keys have no end.
    let mut parts: Vec<(u64, Part)> = Vec::new();
    while parts.last().is_none_or(|(_, part)| part.span.end.is_some()) {
        let length = input.read_u16_le().await?;
        let mut description = vec![0; length.into()];
        input.read_exact(&mut description).await?;
        let part: Part = decode_value(&description)?;
        let position = input.stream_position().await?;

        // Seeking beyond the end succeeds, so only reading the last byte shows that it is there.
        let last = part.bytes.checked_sub(1).ok_or(io::ErrorKind::UnexpectedEof)?;
        input.seek(SeekFrom::Start(position.saturating_add(last))).await?;
        input.read_u8().await?;
        parts.push((position, part));
    }

    if !covers_all_keys(parts.iter().map(|(_, part)| &part.span)) {
        return Err(invalid("its ranges do not fit together"));
    }
    Ok(parts)
}

fn ended() -> Error {
    Error::in_doubt(
        "the creation has timed out or given way to a restore, or its shard is deleted already",
    )
}

fn unreadable(error: io::Error) -> Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => Error::DamagedBackup("it is truncated".to_owned()),
        // A damaged length can name a position to which no file can seek.
        io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput => {
            Error::DamagedBackup(error.to_string())
        }
        _ => Error::Io(error.to_string()),
    }
}

fn unwritable(error: io::Error) -> Error {
    Error::Io(error.to_string())
}
