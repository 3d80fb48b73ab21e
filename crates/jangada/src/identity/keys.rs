//! This member's key pair, in the file `peer-key` next to the log: PKCS#8, readable by its owner
//! alone. The key is a secret and never changes, so it is not part of the member's
//! [record](StateRecord), which holds the keys of its peers.

use std::io::{self, ErrorKind};

use jangada_net::handshake::PeerKey;
use jangada_wal::{Disk, File};

use super::record::{LogStatus, OwnStateError, StateRecord};

const NAME: &str = "peer-key";

/// The file's name while it is written.
const UNFINISHED: &str = "peer-key-unfinished";

/// Limits how much of the key file is read: more than a key pair needs as PKCS#8.
const BYTES_MAX: u64 = 1 << 10;

/// Creates the record and the key of a restored member. Call it before its log is created.
///
/// # Errors
/// If the disk is full or fails.
pub fn create_identity<D: Disk + Clone>(disk: &D) -> Result<(), OwnStateError> {
    StateRecord::open(disk.clone(), LogStatus::Absent)?.save()?;
    own(disk)?;
    Ok(())
}

/// Reads this member's key pair, or creates it if there is none.
pub(crate) fn own<D: Disk>(disk: &D) -> io::Result<PeerKey> {
    let file = match disk.open(NAME) {
        Err(error) if error.kind() == ErrorKind::NotFound => return make(disk),
        file => file?,
    };
    let length = file.length()?.min(BYTES_MAX);
    let mut bytes = vec![0; usize::try_from(length).expect("the length is within its limit")];
    file.read_at(0, &mut bytes)?;
    PeerKey::from_pkcs8(&bytes).ok_or_else(|| {
        let description = format!(
            "the file {NAME} holds no key; put it back from a copy of this directory, or remove \
             this member from the cluster and add it again with an empty data directory"
        );
        io::Error::new(ErrorKind::InvalidData, description)
    })
}

/// Durably creates a key pair. A crash leaves the whole file or none.
fn make<D: Disk>(disk: &D) -> io::Result<PeerKey> {
    if let Err(error) = disk.remove(UNFINISHED)
        && error.kind() != ErrorKind::NotFound
    {
        return Err(error);
    }
    let key = PeerKey::generate();
    let file = disk.create(UNFINISHED)?;
    file.write_at(0, &[&key.to_pkcs8()])?;
    file.sync()?;
    drop(file);
    disk.rename(UNFINISHED, NAME)?;
    disk.sync_directory()?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use jangada_wal::MemoryDisk;

    use super::*;

    #[test]
    fn a_key_is_made_once_and_never_replaced() {
        let disk = MemoryDisk::new();
        let made = own(&disk).expect("a sound disk").public();
        assert_eq!(own(&disk).expect("a sound disk").public(), made);
        disk.open(NAME).expect("it was made").write_at(20, &[&[0; 8]]).expect("a sound disk");
        let error = own(&disk).expect_err("it is corrupt").to_string();
        assert!(error.contains("put it back"), "{error}");
    }
}
