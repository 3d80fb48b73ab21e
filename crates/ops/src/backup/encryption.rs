//! Encrypts backups in the format of age (<https://age-encryption.org/v1>), so that the program
//! `age` can decrypt them without a server.

pub use implementation::Key;

/// The first bytes of an encrypted backup.
pub(super) const MAGIC: &[u8] = b"age-encryption.org/";

#[cfg(feature = "age")]
mod implementation {
    use std::io::{self, Read, Write};
    use std::path::Path;

    use age::{DecryptError, Decryptor, Encryptor, IdentityFile, NoCallbacks};

    use crate::backup::{BackupError, Produce};

    /// The text of a file of `age-keygen`. Its first key encrypts, and all decrypt, so that older
    /// backups stay readable after a new key is put in front.
    #[derive(Clone)]
    pub struct Key(String);

    impl std::fmt::Debug for Key {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("Key").finish_non_exhaustive()
        }
    }

    impl Key {
        /// Reads a file of keys.
        ///
        /// # Errors
        /// [`BackupError::Setting`].
        pub fn read(path: &Path) -> Result<Key, BackupError> {
            let invalid = |problem: &str| {
                let path = path.display();
                BackupError::Setting(format!("{path} {problem}; 'age-keygen -o FILE' writes a key"))
            };
            let text = std::fs::read_to_string(path)
                .map_err(|error| invalid(&format!("cannot be read ({error})")))?;
            let key = Key(text);
            match key.identities().map(IdentityFile::into_identities) {
                Ok(Ok(identities)) if !identities.is_empty() => Ok(key),
                _ => Err(invalid("does not consist of lines AGE-SECRET-KEY-...")),
            }
        }

        /// The lines with the secret keys. Encryption takes only the public key, so it proves
        /// nothing.
        pub(in crate::backup) fn secrets(&self) -> Vec<&str> {
            let lines = self.0.lines().map(str::trim);
            lines.filter(|line| !line.is_empty() && !line.starts_with('#')).collect()
        }

        fn identities(&self) -> io::Result<IdentityFile<NoCallbacks>> {
            IdentityFile::from_buffer(self.0.as_bytes())
        }

        pub(in crate::backup) fn encrypt(
            &self,
            out: &mut dyn Write,
            produce: Produce<'_>,
        ) -> io::Result<()> {
            let recipients = self.identities()?.to_recipients().map_err(io::Error::other)?;
            let first = recipients.iter().take(1).map(|recipient| &**recipient as _);
            let encryptor = Encryptor::with_recipients(first).map_err(io::Error::other)?;
            let mut encrypting = encryptor.wrap_output(out)?;
            produce(&mut encrypting)?;
            encrypting.finish().map(drop)
        }

        pub(in crate::backup) fn decrypt<'a>(
            &self,
            encrypted: &'a mut dyn Read,
        ) -> Result<Box<dyn Read + 'a>, String> {
            let decrypt = || -> Result<_, DecryptError> {
                let identities = self.identities()?.into_identities()?;
                Decryptor::new(encrypted)?
                    .decrypt(identities.iter().map(|identity| &**identity as _))
            };
            Ok(Box::new(decrypt().map_err(|error| error.to_string())?))
        }
    }
}

#[cfg(not(feature = "age"))]
mod implementation {
    use std::io::{self, Read, Write};
    use std::path::Path;

    use crate::backup::{BackupError, Produce};

    /// A key for backups. A build without the feature `age` cannot read one.
    #[derive(Clone, Debug)]
    pub enum Key {}

    impl Key {
        /// Fails, and says which build reads keys.
        ///
        /// # Errors
        /// [`BackupError::Setting`].
        pub fn read(_: &Path) -> Result<Key, BackupError> {
            let problem =
                "this build has no encryption; use a release, or build with --features age";
            Err(BackupError::Setting(problem.to_owned()))
        }

        pub(in crate::backup) fn encrypt(
            &self,
            _: &mut dyn Write,
            _: Produce<'_>,
        ) -> io::Result<()> {
            match *self {}
        }

        pub(in crate::backup) fn secrets(&self) -> Vec<&str> {
            match *self {}
        }

        pub(in crate::backup) fn decrypt(&self, _: &mut dyn Read) -> Result<Box<dyn Read>, String> {
            match *self {}
        }
    }
}
