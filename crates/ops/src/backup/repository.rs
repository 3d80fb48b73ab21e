//! Writes and reads the backups in one folder, with their checksums and seals.
//!
//! A *seal* is an HMAC-SHA-256 over a backup's name and checksum. Without a key, the secret is
//! empty, so that the seal only finds damage. A full backup has its seal in its receipt, which also
//! has its lineage. A piece ends with its seal, so that it takes one request.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::sync::Arc;

use ring::digest::{Context, SHA256};
use ring::hmac;

use super::bucket::{Bucket, Produce, unless_missing};
use super::encryption::{Key, MAGIC};
use super::{BackupError, BackupName, Lineage, Location};

/// What a receipt's name adds to its backup's. Its content is in the format of `sha256sum`, to
/// which the further lines are comments.
pub(super) const RECEIPT_ENDING: &str = ".sha256";
const LINEAGE_PREFIX: &str = "# lineage: ";
const SEAL_PREFIX: &str = "# seal: ";

/// The most bytes of a receipt that are read: enough for ten thousand earlier series.
const RECEIPT_BYTES_MAX: u64 = 1 << 20;

/// The length of a seal, which is written in hexadecimal.
const SEAL_BYTES: u64 = 64;

/// The size of one read from a directory.
const BUFFER_BYTES: usize = 256 << 10;

/// A stored backup.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Backup {
    /// Its name.
    pub name: BackupName,
    /// Its stored size.
    pub bytes: u64,
}

/// The backups at one [`Location`]. No method may be called from a task of a runtime.
#[derive(Clone, Debug)]
pub struct Repository {
    location: Location,
    pub(super) bucket: Arc<dyn Bucket>,
    key: Option<Key>,
}

/// What the receipt of a full backup says.
pub(super) struct Receipt {
    checksum: String,
    pub(super) lineage: Lineage,
    /// Whether it names its backup and, if there is a key, has the seal of that.
    pub(super) is_valid: bool,
}

impl Repository {
    /// Prepares access to the folder of `location`, without a request. With a `key`, backups are
    /// encrypted and authenticated.
    ///
    /// # Errors
    /// The store's variables are invalid, or the system refuses a resource.
    pub fn open(location: &Location, key: Option<Key>) -> Result<Repository, BackupError> {
        Ok(Repository { key, ..Repository::over(location, location.open()?) })
    }

    /// A repository without a key, whose objects are in `bucket`.
    #[must_use]
    pub fn over(location: &Location, bucket: Arc<dyn Bucket>) -> Repository {
        Repository { location: location.clone(), bucket, key: None }
    }

    /// The location that it was opened with.
    #[must_use]
    pub fn location(&self) -> &Location {
        &self.location
    }

    /// Whether it has a key.
    #[must_use]
    pub fn encrypts(&self) -> bool {
        self.key.is_some()
    }

    /// Stores what `produce` writes as the full backup `name`, reads it back, and writes its
    /// receipt. Returns the stored size in bytes.
    ///
    /// # Errors
    /// The object exists already, `produce` or the store fails, or the store returns other bytes.
    /// No other backup has changed then.
    pub fn put(
        &self,
        name: &str,
        lineage: &Lineage,
        produce: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<u64, BackupError> {
        if self.bucket.contains(name)? {
            let place = self.location.with_object(name);
            return Err(BackupError::Setting(format!("{place} exists; choose another name")));
        }
        let mut sent = String::new();
        let upload = || {
            let write =
                |out: &mut dyn Write| self.encode(out, Box::new(produce)).map(|it| sent = it);
            self.bucket.put(name, Box::new(write))?;
            let mut stored = Summed::new(self.bucket.get(name)?);
            let bytes = io::copy(&mut buffered(&mut stored), &mut io::sink())?;
            (stored.checksum() == sent)
                .then_some(bytes)
                .ok_or(BackupError::Corrupt(name.to_owned()))
        };
        let bytes = upload().inspect_err(|_| drop(self.bucket.delete(name)))?;
        let text = format!("{sent}  {name}\n{LINEAGE_PREFIX}{}\n", lineage.encode());
        let write = |out: &mut dyn Write| writeln!(out, "{text}{SEAL_PREFIX}{}", self.seal(&text));
        self.bucket.put(&format!("{name}{RECEIPT_ENDING}"), Box::new(write))?;
        Ok(bytes)
    }

    /// Writes the content of the full backup `name` to `out`, decrypted if need be. Only the object
    /// that the location names may lack a receipt or the key's seal.
    ///
    /// # Errors
    /// See [`BackupError`]. What was written to `out` must not be used then.
    pub fn get(&self, name: &str, out: &mut dyn Write) -> Result<(), BackupError> {
        let receipt = self.receipt(name)?;
        if !receipt.as_ref().is_some_and(|it| it.is_valid) && self.location.object() != Some(name) {
            return Err(self.refusal(name));
        }
        let checksum = self.decode(name, &mut self.bucket.get(name)?, out)?;
        let is_whole = receipt.is_none_or(|receipt| receipt.checksum == checksum);
        is_whole.then_some(()).ok_or_else(|| BackupError::Corrupt(name.to_owned()))
    }

    pub(super) fn put_piece(&self, name: BackupName, produce: Produce<'_>) -> io::Result<()> {
        let write = |out: &mut dyn Write| {
            let checksum = self.encode(out, produce)?;
            out.write_all(self.seal(&format!("{checksum}  {name}")).as_bytes())
        };
        self.bucket.put(&name.to_string(), Box::new(write))
    }

    /// Writes the content of a piece to `out`, decrypted if need be.
    ///
    /// # Errors
    /// See [`BackupError`]. What was written to `out` must not be used then.
    pub fn get_piece(&self, piece: &Backup, out: &mut dyn Write) -> Result<(), BackupError> {
        let (name, mut seal) = (piece.name.to_string(), Vec::new());
        let stored = self.bucket.get(&name).map_err(unreadable(&name))?;
        let mut stored = stored.take(piece.bytes.saturating_sub(SEAL_BYTES));
        let checksum = self.decode(&name, &mut stored, out)?;
        stored.set_limit(SEAL_BYTES);
        stored.read_to_end(&mut seal).map_err(unreadable(&name))?;
        let is_sealed = self.is_seal(&seal, &format!("{checksum}  {name}"));
        is_sealed.then_some(()).ok_or_else(|| self.refusal(&name))
    }

    pub(super) fn receipt(&self, name: &str) -> io::Result<Option<Receipt>> {
        let stored = unless_missing(self.bucket.get(&format!("{name}{RECEIPT_ENDING}")))?;
        let (Some(stored), mut bytes) = (stored, Vec::new()) else { return Ok(None) };
        stored.take(RECEIPT_BYTES_MAX).read_to_end(&mut bytes)?;
        let whole = String::from_utf8_lossy(&bytes);
        let (text, seal) = whole.rsplit_once(SEAL_PREFIX).unwrap_or((&whole, ""));
        let (checksum, rest) = text.split_once("  ").unwrap_or_default();
        let lineage = rest.lines().find_map(|line| line.strip_prefix(LINEAGE_PREFIX));
        Ok(Some(Receipt {
            checksum: checksum.to_owned(),
            lineage: Lineage::decode(lineage.unwrap_or_default().as_bytes()),
            is_valid: rest.lines().next() == Some(name)
                && (!self.encrypts() || self.is_seal(seal.trim_end().as_bytes(), text)),
        }))
    }

    /// Deletes a backup. Its receipt goes first, so that half of it never counts.
    pub(super) fn delete(&self, name: BackupName) -> io::Result<()> {
        if name.after().is_none() {
            self.bucket.delete(&format!("{name}{RECEIPT_ENDING}"))?;
        }
        self.bucket.delete(&name.to_string())
    }

    /// Writes the stored form of some content, and returns the checksum of that form.
    fn encode(&self, out: &mut dyn Write, produce: Produce<'_>) -> io::Result<String> {
        let mut out = Summed::new(out);
        match &self.key {
            Some(key) => key.encrypt(&mut out, produce)?,
            None => produce(&mut out)?,
        }
        Ok(out.checksum())
    }

    /// The reverse of [`Repository::encode`].
    fn decode(
        &self,
        name: &str,
        stored: &mut dyn Read,
        out: &mut dyn Write,
    ) -> Result<String, BackupError> {
        let (mut stored, mut start) = (Summed::new(stored), Vec::new());
        (&mut stored).take(MAGIC.len() as u64).read_to_end(&mut start).map_err(unreadable(name))?;
        let mut whole = buffered(start.as_slice().chain(&mut stored));
        let copied = if start == MAGIC {
            let locked = |problem| BackupError::Encrypted { name: name.to_owned(), problem };
            let key = self.key.as_ref().ok_or_else(|| locked("no key is given".to_owned()))?;
            io::copy(&mut key.decrypt(&mut whole).map_err(locked)?, out)
        } else {
            io::copy(&mut whole, out)
        };
        drop(whole);
        copied.map(|_| stored.checksum()).map_err(unreadable(name))
    }

    /// The seals of `text` under each secret, of which the first is that for new backups.
    fn seals(&self, text: &str) -> impl Iterator<Item = String> {
        let secrets = self.key.as_ref().map_or(vec![""], Key::secrets);
        secrets.into_iter().map(move |secret| {
            let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
            hexadecimal(hmac::sign(&key, text.as_bytes()).as_ref())
        })
    }

    fn seal(&self, text: &str) -> String {
        self.seals(text).next().expect("a key has a secret")
    }

    /// Compares digests, so that the time taken tells nothing of the right seal.
    fn is_seal(&self, seal: &[u8], text: &str) -> bool {
        let digest = |bytes: &[u8]| ring::digest::digest(&SHA256, bytes);
        self.seals(text).any(|right| digest(right.as_bytes()).as_ref() == digest(seal).as_ref())
    }

    fn refusal(&self, name: &str) -> BackupError {
        match self.encrypts() {
            true => BackupError::NotAuthentic(name.to_owned()),
            false => BackupError::Corrupt(name.to_owned()),
        }
    }
}

fn unreadable(name: &str) -> impl Fn(io::Error) -> BackupError {
    move |error| io::Error::other(format!("cannot fetch {name}: {error}")).into()
}

fn buffered(input: impl Read) -> impl BufRead {
    BufReader::with_capacity(BUFFER_BYTES, input)
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Computes the SHA-256 of what passes through it.
struct Summed<T>(T, Context);

impl<T> Summed<T> {
    fn new(inner: T) -> Summed<T> {
        Summed(inner, Context::new(&SHA256))
    }

    fn checksum(self) -> String {
        hexadecimal(self.1.finish().as_ref())
    }
}

impl<T: Read> Read for Summed<T> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.0.read(bytes).inspect(|count| self.1.update(&bytes[..*count]))
    }
}

impl<T: Write> Write for Summed<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).inspect(|count| self.1.update(&bytes[..*count]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
