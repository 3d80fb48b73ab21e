//! Encrypts backups in the format of age (<https://age-encryption.org/v1>), so that the program
//! `age` can decrypt them without a server.

use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use super::{BackupError, Produce};

/// The first bytes of an encrypted backup.
pub const ENCRYPTED_MAGIC: &[u8] = b"age-encryption.org/";

/// One or more keys, of age or of the simulator. The first encrypts, and all decrypt, so that older
/// backups stay readable after a new key is put in front.
pub trait Cipher: Debug + Send + Sync {
    /// The secret of each key; at least one. Backups are authenticated with these, because anybody
    /// with the public key can encrypt, so that encryption does not show who wrote a backup.
    fn secrets(&self) -> Vec<&str>;

    /// Encrypts what `produce` writes. The result begins with [`ENCRYPTED_MAGIC`].
    ///
    /// # Errors
    /// `produce` or `out` fails.
    fn encrypt(&self, out: &mut dyn Write, produce: Produce<'_>) -> io::Result<()>;

    /// The reverse of [`Cipher::encrypt`].
    ///
    /// # Errors
    /// No key fits, or `encrypted` fails or is malformed.
    fn decrypt<'a>(&self, encrypted: &'a mut dyn Read) -> io::Result<Box<dyn Read + 'a>>;
}

/// The key with which backups are encrypted and authenticated.
#[derive(Clone, Debug)]
pub struct Key(pub Arc<dyn Cipher>);

impl Key {
    /// Reads a file of `age-keygen`.
    ///
    /// # Errors
    /// [`BackupError::Setting`], also if this build lacks the feature `age`.
    pub fn read(path: &Path) -> Result<Key, BackupError> {
        read_key_file(path).map_err(BackupError::Setting)
    }
}

#[cfg(not(feature = "age"))]
fn read_key_file(_: &Path) -> Result<Key, String> {
    Err("this build has no encryption; use a release, or build with --features age".to_owned())
}

#[cfg(feature = "age")]
use key_file::read_key_file;

#[cfg(feature = "age")]
mod key_file {
    use age::{DecryptError, Decryptor, Encryptor, IdentityFile, NoCallbacks};

    use super::{Arc, Cipher, Key, Path, Produce, Read, Write, io};

    /// The text of a file of `age-keygen`.
    struct KeyFile(String);

    impl std::fmt::Debug for KeyFile {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("KeyFile").finish_non_exhaustive()
        }
    }

    pub(super) fn read_key_file(path: &Path) -> Result<Key, String> {
        let invalid = |problem: &str| {
            let advice = "give it the cluster's key, or for a new one run 'age-keygen -o FILE'";
            format!("{} {problem}; {advice}", path.display())
        };
        let text = jangada_text::read(path)
            .map_err(|error| invalid(&format!("cannot be read ({error})")))?;
        let file = KeyFile(text);
        match file.identities().map(IdentityFile::into_identities) {
            Ok(Ok(identities)) if !identities.is_empty() => Ok(Key(Arc::new(file))),
            _ => Err(invalid("does not consist of lines AGE-SECRET-KEY-...")),
        }
    }

    impl KeyFile {
        fn identities(&self) -> io::Result<IdentityFile<NoCallbacks>> {
            IdentityFile::from_buffer(self.0.as_bytes())
        }
    }

    impl Cipher for KeyFile {
        fn secrets(&self) -> Vec<&str> {
            let lines = self.0.lines().map(str::trim);
            lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect()
        }

        fn encrypt(&self, out: &mut dyn Write, produce: Produce<'_>) -> io::Result<()> {
            let recipients = self.identities()?.to_recipients().map_err(io::Error::other)?;
            let first = recipients.iter().take(1).map(|recipient| &**recipient as _);
            let encryptor = Encryptor::with_recipients(first).map_err(io::Error::other)?;
            let mut encrypting = encryptor.wrap_output(out)?;
            produce(&mut encrypting)?;
            encrypting.finish().map(drop)
        }

        fn decrypt<'a>(&self, encrypted: &'a mut dyn Read) -> io::Result<Box<dyn Read + 'a>> {
            let decrypt = || -> Result<_, DecryptError> {
                let identities = self.identities()?.into_identities()?;
                Decryptor::new(encrypted)?
                    .decrypt(identities.iter().map(|identity| &**identity as _))
            };
            Ok(Box::new(decrypt().map_err(|error| io::Error::other(error.to_string()))?))
        }
    }
}
