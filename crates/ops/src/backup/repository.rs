//! Writes and reads the backups in one directory, with their checksums and seals.
//!
//! A *seal* is an HMAC-SHA-256 over a backup's name and checksum. Without a key, the secret is
//! empty, so that the seal only finds damage. A full backup has its seal in its *manifest*, a
//! second object, which also has the cluster's [`Lineage`]. An incremental backup ends with its
//! seal, so that one request stores it.
//!
//! An incremental backup begins with a [`Link`] to its predecessor. So its checksum covers, link by
//! link, every byte back to the start of its chain, and serves as the [`Digest`] of its state.

use std::io::{self, BufReader, Read, Write};
use std::sync::Arc;

use ring::digest::{Context, SHA256};
use ring::hmac;
use serde::{Deserialize, Serialize};

use super::bucket::{Bucket, Produce, unless_missing};
use super::encryption::{ENCRYPTED_MAGIC, Key};
use super::{BackupError, BackupKind, BackupName, Lineage, Link, Location, TimelinePosition};

/// What a manifest's name adds to its backup's. Its content is in the format of `sha256sum`, to
/// which the further lines are comments.
pub(super) const MANIFEST_ENDING: &str = ".sha256";
const BYTES_PREFIX: &str = "# bytes: ";
const DIGEST_PREFIX: &str = "# digest: ";
const LINEAGE_PREFIX: &str = "# lineage: ";
const SEAL_PREFIX: &str = "# seal: ";

/// The most bytes of a manifest that are read: enough for ten thousand earlier timelines.
const MANIFEST_BYTES_MAX: u64 = 1 << 20;

/// The most bytes of the link in an incremental backup that are kept. A real one has about 250.
const LINK_BYTES_MAX: usize = 1024;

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

/// Identifies a state by its content: the SHA-256 of the first backup with that state, in
/// hexadecimal. A full backup that follows an incremental backup of the same state takes that one's
/// digest, so that the next incremental backup continues either.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Digest(String);

/// The backups at one [`Location`]. The methods that make a request block, so they must not be
/// called from a task of a runtime.
#[derive(Clone, Debug)]
pub struct Repository {
    location: Location,
    pub(super) bucket: Arc<dyn Bucket>,
    key: Option<Key>,
    allows_unauthenticated: bool,
}

/// What the manifest of a full backup says.
pub(super) struct Manifest {
    checksum: String,
    pub(super) bytes: u64,
    digest: Digest,
    pub(super) lineage: Lineage,
}

/// The checksum and the size of an object that was sent.
pub(super) struct Sent {
    checksum: String,
    bytes: u64,
}

impl Repository {
    /// Prepares access to the directory of `location`, without a request. With a `key`, backups are
    /// encrypted and authenticated. It may block only if the location names an object.
    ///
    /// # Errors
    /// The store's variables are invalid, or the system refuses a resource.
    pub fn open(location: &Location, key: Option<Key>) -> Result<Repository, BackupError> {
        let location = location.clone().resolved();
        Ok(Repository::over(&location, location.open()?, key))
    }

    /// A repository whose objects are in `bucket`.
    #[must_use]
    pub fn over(location: &Location, bucket: Arc<dyn Bucket>, key: Option<Key>) -> Repository {
        Repository { location: location.clone(), bucket, key, allows_unauthenticated: false }
    }

    /// Sets whether the one object that the location names may lack the key's seal.
    #[must_use]
    pub fn allow_unauthenticated(self, allows_unauthenticated: bool) -> Repository {
        Repository { allows_unauthenticated, ..self }
    }

    /// The same backups, without an object that the location may name.
    pub(super) fn whole_directory(&self) -> Repository {
        Repository { location: self.location.without_object(), ..self.clone() }
    }

    /// Another view of the same directory.
    pub(super) fn with_bucket(&self, bucket: Arc<dyn Bucket>) -> Repository {
        Repository { bucket, ..self.clone() }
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

    /// The name for a new backup. `taken_ms` is in Unix milliseconds.
    #[must_use]
    pub fn name(
        &self,
        position: Option<TimelinePosition>,
        kind: BackupKind,
        revision: u64,
        taken_ms: u64,
    ) -> BackupName {
        let is_encrypted = self.encrypts();
        let name = BackupName { position, kind, revision, taken_ms, is_encrypted, tag: 0 };
        BackupName { tag: self.tags(name).next().expect("a key has a secret"), ..name }
    }

    /// Whether the tag in `name` was computed with this repository's key. For a repository without
    /// a key, that means with the empty secret.
    pub(super) fn is_own(&self, name: BackupName) -> bool {
        self.tags(name).any(|tag| tag == name.tag)
    }

    /// Whether `name` is certainly not [own](Repository::is_own). Without a key, that cannot be
    /// told of an encrypted backup.
    pub(super) fn is_foreign(&self, name: BackupName) -> bool {
        (self.encrypts() || !name.is_encrypted) && !self.is_own(name)
    }

    /// Stores what `produce` writes as the manual backup `name`. No member verifies such a backup,
    /// so it gets its manifest only after it was read back.
    ///
    /// # Errors
    /// The object exists already, the directory has encrypted backups and there is no key,
    /// `produce` or the store fails, or the store returns other bytes. No other backup has changed
    /// then.
    pub fn save(
        &self,
        name: &str,
        lineage: &Lineage,
        produce: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), BackupError> {
        if self.bucket.contains(name)? {
            let url = self.location.with_object(name);
            return Err(BackupError::Setting(format!("{url} exists; choose another name")));
        }
        if !self.encrypts() && self.has_encrypted_backups() {
            return Err(BackupError::WouldBePlain);
        }

        let read_back = |sent: &Sent| {
            let checksum = self.decode(name, &mut self.download(name)?, &mut io::sink())?;
            check_checksum(name, checksum == sent.checksum)
        };
        self.put_full(name, lineage, None, Box::new(produce), read_back).map(drop)
    }

    /// Whether the directory has an encrypted full backup. A listing that fails counts as empty,
    /// because the credentials may allow only writing.
    fn has_encrypted_backups(&self) -> bool {
        let objects = self.bucket.list("", "").unwrap_or_default();
        let mut names = objects.iter().filter_map(|(object, _)| BackupName::parse(object));
        names.any(|name| name.is_encrypted && name.kind == BackupKind::Full)
    }

    /// Stores a full backup, and then its manifest if `accept` succeeds. `digest` is that of the
    /// incremental backup with the same state, if there is one. Returns the size and the digest.
    pub(super) fn put_full(
        &self,
        name: &str,
        lineage: &Lineage,
        digest: Option<Digest>,
        produce: Produce<'_>,
        accept: impl FnOnce(&Sent) -> Result<(), BackupError>,
    ) -> Result<(u64, Digest), BackupError> {
        // A put may store the object although it fails, so try to delete it after any error.
        let upload = || {
            let sent = self.upload(name, produce, |_| String::new())?;
            accept(&sent).map(|()| sent)
        };
        let Sent { checksum, bytes } = upload().inspect_err(|_| drop(self.bucket.delete(name)))?;

        // The manifest makes the backup count. Its seal covers all of its other lines.
        let digest = digest.unwrap_or_else(|| Digest(checksum.clone()));
        let text = format!(
            "{checksum}  {name}\n{BYTES_PREFIX}{bytes}\n{DIGEST_PREFIX}{}\n{LINEAGE_PREFIX}{}\n",
            digest.0,
            lineage.encode()
        );
        let write = |out: &mut dyn Write| writeln!(out, "{text}{SEAL_PREFIX}{}", self.seal(&text));
        self.bucket.put(&format!("{name}{MANIFEST_ENDING}"), Box::new(write))?;
        Ok((bytes, digest))
    }

    /// Writes the content of the full backup `name` to `out`, decrypted if need be, and returns the
    /// digest of its state.
    ///
    /// # Errors
    /// See [`BackupError`]. What was written to `out` must not be used then.
    pub fn get_full(&self, name: &str, out: &mut dyn Write) -> Result<Digest, BackupError> {
        let manifest = self.manifest(name)?;
        if manifest.is_none() {
            self.check_may_lack_manifest(name)?;
        }

        let checksum = self.decode(name, &mut self.download(name)?, out)?;
        let Some(manifest) = manifest else { return Ok(Digest(checksum)) };
        check_checksum(name, checksum == manifest.checksum)?;
        Ok(manifest.digest)
    }

    /// Fails unless the full backup `name` may be restored without a valid manifest.
    fn check_may_lack_manifest(&self, name: &str) -> Result<(), BackupError> {
        // Only an object that the operator has named may be a snapshot file from elsewhere, which
        // has just its own checksum.
        if self.location.object() != Some(name) {
            return Err(BackupError::damaged(name, "has no valid manifest"));
        }
        // Whoever has a key expects authentic backups, and anybody could have written this one.
        if self.encrypts() && !self.allows_unauthenticated {
            return Err(BackupError::NotAuthentic(name.to_owned()));
        }
        Ok(())
    }

    /// Stores what `produce` writes as the changes since `parent`.
    pub(super) fn put_incremental(
        &self,
        name: BackupName,
        parent: &Link,
        produce: Produce<'_>,
    ) -> io::Result<Link> {
        let link = serde_json::to_string(parent)? + "\n";
        let write = |out: &mut dyn Write| {
            out.write_all(link.as_bytes())?;
            produce(out)
        };
        let seal = |checksum: &str| self.seal(&format!("{checksum}  {name}"));
        let Sent { checksum, bytes } = self.upload(&name.to_string(), Box::new(write), seal)?;
        Ok(Link { name, bytes: bytes + SEAL_BYTES, digest: Digest(checksum) })
    }

    /// Writes the changes in an incremental backup to `out`, and returns the digest of the state
    /// after them. `before` is the digest of the state to which the caller will apply them.
    ///
    /// # Errors
    /// See [`BackupError`]. What was written to `out` must not be used then.
    pub fn get_incremental(
        &self,
        backup: Backup,
        before: &Digest,
        out: &mut dyn Write,
    ) -> Result<Digest, BackupError> {
        let (digest, parent) = self.read_incremental(backup, out)?;
        if parent.digest != *before {
            return Err(BackupError::Unlinked(backup.name.to_string()));
        }
        Ok(digest)
    }

    /// Writes the changes in an incremental backup to `out`, and checks its seal. Returns its
    /// digest, and the link to its predecessor. After an error, `out` must not be used.
    pub(super) fn read_incremental(
        &self,
        backup: Backup,
        out: &mut dyn Write,
    ) -> Result<(Digest, Link), BackupError> {
        // The object has the link on its first line, then the changes, and then the seal. The seal
        // is not encrypted, so the decoding must stop before it.
        let name = backup.name.to_string();
        let mut stored = self.download(&name)?.take(backup.bytes.saturating_sub(SEAL_BYTES));
        let mut content = FirstLine { line: Vec::new(), is_complete: false, rest: out };
        let checksum = self.decode(&name, &mut stored, &mut content)?;

        // One more byte shows whether the object is longer than expected.
        let mut seal = Vec::new();
        stored.set_limit(SEAL_BYTES + 1);
        stored.read_to_end(&mut seal).map_err(unreadable(&name))?;
        check_checksum(&name, self.is_seal(&seal, &format!("{checksum}  {name}")))?;

        let parent = serde_json::from_slice(&content.line);
        let parent = parent.map_err(|_| BackupError::damaged(&name, "has an unknown format"))?;
        Ok((Digest(checksum), parent))
    }

    /// The manifest of a full backup; `None` unless there is one that names it and has its seal.
    /// Without a key, the seal of an encrypted backup is taken on trust, so that a listing still
    /// shows its lineage. The backup itself cannot be read then.
    pub(super) fn manifest(&self, name: &str) -> io::Result<Option<Manifest>> {
        let stored = unless_missing(self.bucket.get(&format!("{name}{MANIFEST_ENDING}")))?;
        let Some(stored) = stored else { return Ok(None) };
        let mut bytes = Vec::new();
        stored.take(MANIFEST_BYTES_MAX).read_to_end(&mut bytes)?;

        let whole = String::from_utf8_lossy(&bytes);
        let Some((text, seal)) = whole.rsplit_once(SEAL_PREFIX) else { return Ok(None) };
        let lacks_key = !self.encrypts() && name.ends_with(".age");
        if !lacks_key && !self.is_seal(seal.trim_end().as_bytes(), text) {
            return Ok(None);
        }
        Ok(Manifest::parse(name, text).transpose()?)
    }

    /// Fails if the directory has no trace of a `full` backup that it once had. It is then taken
    /// for another directory, such as the one beneath a share that is no longer mounted.
    pub(super) fn check_directory(&self, full: BackupName) -> Result<(), BackupError> {
        let has = |ending| self.bucket.contains(&format!("{full}{ending}"));
        if has("")? || has(MANIFEST_ENDING)? { Ok(()) } else { Err(BackupError::WrongDirectory) }
    }

    /// Deletes a backup. Its manifest goes first, because a manifest without its backup would look
    /// like a loss, and could stop a restore.
    pub(super) fn delete(&self, name: BackupName) -> io::Result<()> {
        if !name.is_incremental() {
            self.bucket.delete(&format!("{name}{MANIFEST_ENDING}"))?;
        }
        self.bucket.delete(&name.to_string())
    }

    /// Stores some content, encrypted if there is a key, and appends in plain text what `trailer`
    /// makes of its checksum. The returned size and checksum leave that out.
    fn upload(
        &self,
        name: &str,
        produce: Produce<'_>,
        trailer: impl FnOnce(&str) -> String,
    ) -> io::Result<Sent> {
        let mut sent = None;
        let write = |out: &mut dyn Write| {
            let mut summed = Summed::new(&mut *out);
            match &self.key {
                Some(Key(cipher)) => cipher.encrypt(&mut summed, produce)?,
                None => produce(&mut summed)?,
            }
            let sent = sent.insert(Sent { bytes: summed.bytes, checksum: summed.checksum() });
            out.write_all(trailer(&sent.checksum).as_bytes())
        };
        self.bucket.put(name, Box::new(write))?;
        Ok(sent.expect("a put that succeeds has produced its content"))
    }

    fn download(&self, name: &str) -> Result<Box<dyn Read + '_>, BackupError> {
        let stored = unless_missing(self.bucket.get(name)).map_err(unreadable(name))?;
        stored.ok_or_else(|| BackupError::damaged(name, "is missing"))
    }

    /// Writes the content of an object to `out`, decrypted if need be, and returns the checksum of
    /// its stored form.
    fn decode(
        &self,
        name: &str,
        stored: &mut dyn Read,
        out: &mut dyn Write,
    ) -> Result<String, BackupError> {
        // The first bytes tell whether the object is encrypted.
        let mut stored = Summed::new(stored);
        let mut start = Vec::new();
        let mut magic = (&mut stored).take(ENCRYPTED_MAGIC.len() as u64);
        magic.read_to_end(&mut start).map_err(unreadable(name))?;
        let is_encrypted = start == ENCRYPTED_MAGIC;

        // Put those bytes back in front of the rest, and copy the whole.
        let mut whole = BufReader::with_capacity(BUFFER_BYTES, start.as_slice().chain(&mut stored));
        let content = if is_encrypted {
            let Some(Key(cipher)) = &self.key else {
                return Err(BackupError::Encrypted(name.to_owned()));
            };
            cipher.decrypt(&mut whole)
        } else {
            Ok(Box::new(&mut whole) as Box<dyn Read>)
        };
        let copied = content.map_err(CopyError::Read).and_then(|content| copy(content, out));
        drop(whole);

        // A failed read means damage only if the cipher has failed. But a cipher also passes on the
        // errors of the store, which say nothing about the object.
        match copied {
            Ok(()) => Ok(stored.checksum()),
            Err(CopyError::Write(error)) => Err(error.into()),
            Err(CopyError::Read(error)) if stored.has_failed => Err(unreadable(name)(error)),
            Err(CopyError::Read(error)) => {
                Err(BackupError::damaged(name, format!("cannot be decrypted ({error})")))
            }
        }
    }

    /// The HMACs of `text` under each secret, of which the first is that for new backups.
    fn signatures(&self, text: String) -> impl Iterator<Item = hmac::Tag> {
        let secrets = match &self.key {
            Some(Key(cipher)) => cipher.secrets(),
            None => vec![""],
        };
        secrets.into_iter().map(move |secret| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), text.as_bytes())
        })
    }

    /// The tag that `name` would have under each secret: the first 64 bits of an HMAC of the rest.
    fn tags(&self, name: BackupName) -> impl Iterator<Item = u64> {
        self.signatures(format!("name {}", BackupName { tag: 0, ..name })).map(|signature| {
            u64::from_be_bytes(*signature.as_ref().first_chunk().expect("it has 32 bytes"))
        })
    }

    fn seals(&self, text: &str) -> impl Iterator<Item = String> {
        self.signatures(text.to_owned()).map(|signature| hex::encode(signature.as_ref()))
    }

    fn seal(&self, text: &str) -> String {
        self.seals(text).next().expect("a key has a secret")
    }

    /// Whether `seal` is that of `text` under any of the secrets. It compares the seals' digests,
    /// so that the time taken tells nothing of the right seal.
    fn is_seal(&self, seal: &[u8], text: &str) -> bool {
        let digest = |bytes: &[u8]| ring::digest::digest(&SHA256, bytes);
        self.seals(text).any(|right| digest(right.as_bytes()).as_ref() == digest(seal).as_ref())
    }
}

impl Manifest {
    /// `None` if `text` is malformed, or is about another backup than `name`.
    fn parse(name: &str, text: &str) -> Option<Result<Manifest, super::UnknownLineage>> {
        let field = |prefix| text.lines().find_map(|line| line.strip_prefix(prefix));
        let checksum = text.lines().next()?.strip_suffix(name)?.strip_suffix("  ")?;
        let bytes = field(BYTES_PREFIX)?.parse().ok()?;
        let digest = Digest(field(DIGEST_PREFIX)?.to_owned());
        let lineage = Lineage::decode(field(LINEAGE_PREFIX)?.as_bytes());
        Some(lineage.map(|lineage| Manifest {
            checksum: checksum.to_owned(),
            bytes,
            digest,
            lineage,
        }))
    }
}

pub(super) fn check_checksum(name: &str, is_right: bool) -> Result<(), BackupError> {
    if is_right { Ok(()) } else { Err(BackupError::damaged(name, "differs from its checksum")) }
}

fn unreadable(name: &str) -> impl Fn(io::Error) -> BackupError {
    move |error| io::Error::other(format!("cannot fetch {name}: {error}")).into()
}

/// Which side of a copy has failed.
enum CopyError {
    Read(io::Error),
    Write(io::Error),
}

fn copy(mut from: impl Read, to: &mut dyn Write) -> Result<(), CopyError> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match from.read(&mut buffer).map_err(CopyError::Read)? {
            0 => return Ok(()),
            count => to.write_all(&buffer[..count]).map_err(CopyError::Write)?,
        }
    }
}

/// Keeps the first line of what is written, and passes on the rest.
struct FirstLine<'a> {
    line: Vec<u8>,
    is_complete: bool,
    rest: &'a mut dyn Write,
}

impl Write for FirstLine<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.is_complete {
            return self.rest.write(bytes);
        }

        // Take the bytes up to the end of the line. The caller comes back with the others.
        let end = bytes.iter().position(|byte| *byte == b'\n');
        let count = end.map_or(bytes.len(), |end| end + 1);
        self.line.extend(bytes[..count].iter().take(LINK_BYTES_MAX - self.line.len()));
        self.is_complete = end.is_some();
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.rest.flush()
    }
}

/// Computes the SHA-256 of what passes through it.
struct Summed<T> {
    inner: T,
    sum: Context,
    bytes: u64,
    /// Whether a read of `inner` has failed.
    has_failed: bool,
}

impl<T> Summed<T> {
    fn new(inner: T) -> Summed<T> {
        Summed { inner, sum: Context::new(&SHA256), bytes: 0, has_failed: false }
    }

    fn add(&mut self, bytes: &[u8]) {
        self.sum.update(bytes);
        self.bytes += bytes.len() as u64;
    }

    fn checksum(self) -> String {
        hex::encode(self.sum.finish().as_ref())
    }
}

impl<T: Read> Read for Summed<T> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(bytes).inspect_err(|_| self.has_failed = true)?;
        self.add(&bytes[..count]);
        Ok(count)
    }
}

impl<T: Write> Write for Summed<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.inner.write(bytes).inspect(|count| self.add(&bytes[..*count]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
