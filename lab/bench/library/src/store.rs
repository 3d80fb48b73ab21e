//! The replicated map.

use std::collections::HashMap;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Put {
    pub key: [u8; 16],
    pub value: [u8; 16],
}

pub const PUT_BYTES: usize = 32;

impl Put {
    pub fn encode(&self) -> [u8; PUT_BYTES] {
        let mut bytes = [0; PUT_BYTES];
        bytes[..16].copy_from_slice(&self.key);
        bytes[16..].copy_from_slice(&self.value);
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Put {
        let (key, value) = bytes.split_at(16);
        Put {
            key: key.try_into().expect("a key of 16 bytes"),
            value: value.try_into().expect("a value of 16 bytes"),
        }
    }
}

/// Cycles through 16 keys per client.
pub fn put_of(client: usize, number: u64) -> Put {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&(client as u64).to_be_bytes());
    key[8..].copy_from_slice(&(number % 16).to_be_bytes());
    let mut value = [0; 16];
    value[..8].copy_from_slice(&number.to_be_bytes());
    Put { key, value }
}

#[derive(Default, Debug)]
pub struct Store {
    values: HashMap<[u8; 16], [u8; 16]>,
    revision: u64,
}

impl Store {
    /// Returns the put's revision.
    pub fn apply(&mut self, put: Put) -> u64 {
        self.values.insert(put.key, put.value);
        self.revision += 1;
        self.revision
    }
}
