//! This member's key and those of its peers, in files next to the log.
//!
//! | file | content |
//! |---|---|
//! | `peer-key` | this member's key pair as PKCS#8, readable by its owner alone |
//! | `known-peers` | a line for each known peer: its ID and its public key, in hexadecimal |
//! | `spent-seeds` | a line for each seed at which no unknown member is accepted any more |

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};

use jangada_net::handshake::{PeerKey, PublicKey};
use jangada_raft::NodeId;
use jangada_wal::{Disk, File};

use super::lines;

const OWN: &str = "peer-key";

/// Limits how much of the key file is read: more than a key pair needs as PKCS#8.
const OWN_BYTES_MAX: u64 = 1 << 10;

const PEERS: &str = "known-peers";

const HEADER: &str = "jangada known peers 1";

const SEEDS: &str = "spent-seeds";

const SEEDS_HEADER: &str = "jangada spent seeds 1";

/// Reads this member's key pair, or creates it at the first start.
pub(crate) fn own<D: Disk>(disk: &D) -> io::Result<PeerKey> {
    let file = match disk.open(OWN) {
        Err(error) if error.kind() == ErrorKind::NotFound => return make(disk),
        file => file?,
    };
    let length = file.length()?.min(OWN_BYTES_MAX);
    let mut bytes = vec![0; usize::try_from(length).expect("the length is within its limit")];
    file.read_at(0, &mut bytes)?;
    PeerKey::from_pkcs8(&bytes).ok_or_else(|| {
        let sentence = format!(
            "the file {OWN} holds no key; put it back from a copy of this directory, or remove this \
             member from the cluster and add it again with an empty data directory"
        );
        io::Error::new(ErrorKind::InvalidData, sentence)
    })
}

fn make<D: Disk>(disk: &D) -> io::Result<PeerKey> {
    let key = PeerKey::generate();
    lines::write(disk, OWN, &key.to_pkcs8())?;
    Ok(key)
}

/// Reads the keys of the known peers. Undecodable lines are skipped, and their peers count as new.
pub(crate) fn load<D: Disk>(disk: &D) -> BTreeMap<NodeId, PublicKey> {
    let peer = |line: String| {
        let (id, key) = line.split_once(' ')?;
        Some((NodeId(u64::from_str_radix(id, 16).ok()?), key.parse().ok()?))
    };
    let mut keys = BTreeMap::new();
    keys.extend(lines::load(disk, PEERS, HEADER).into_iter().filter_map(peer));
    keys
}

pub(crate) fn save<D: Disk>(disk: &D, keys: &BTreeMap<NodeId, PublicKey>) -> io::Result<()> {
    let lines: Vec<String> = keys.iter().map(|(id, key)| format!("{id} {key}")).collect();
    lines::save(disk, PEERS, HEADER, &lines)
}

pub(crate) fn load_spent_seeds<D: Disk>(disk: &D) -> Vec<String> {
    lines::load(disk, SEEDS, SEEDS_HEADER)
}

pub(crate) fn save_spent_seeds<D: Disk>(disk: &D, seeds: &[String]) -> io::Result<()> {
    lines::save(disk, SEEDS, SEEDS_HEADER, seeds)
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
        disk.open(OWN).expect("it was made").write_at(20, &[&[0; 8]]).expect("a sound disk");
        let error = own(&disk).expect_err("it is corrupt").to_string();
        assert!(error.contains("put it back"), "{error}");
    }

    #[test]
    fn peer_keys_round_trip() {
        let disk = MemoryDisk::new();
        assert_eq!(load(&disk), BTreeMap::new());
        for count in [2, 1, 0] {
            let keys = (0..count).map(|id| (NodeId(u64::MAX - id), PeerKey::generate().public()));
            let keys: BTreeMap<_, _> = keys.collect();
            save(&disk, &keys).expect("a sound disk");
            assert_eq!(load(&disk), keys);
        }
    }
}
