//! Entry points into private code for `jangada-fuzz`. They are not part of the crate's interface.

use bytes::{Bytes, BytesMut};

use crate::data::command::{Command, DecodeError, decode_member, member_body, view_put};
use crate::data::row::{Revision, RowKey, RowView, decode_message, unseal};

/// Decodes a command with every decoder.
///
/// # Panics
/// If the decoders disagree or the round trip fails.
///
/// # Errors
/// The bytes are not a command.
pub fn check_command(payload: &Bytes, version: u16) -> Result<Command, DecodeError> {
    let shared = Command::decode(payload, version);
    let copied = Command::decode_copied(payload, version);
    assert_eq!(shared, copied, "both ways read the same");
    let view = view_put(payload, version);
    let command = match shared {
        Ok(command) => command,
        Err(error) => {
            assert!(!matches!(view, Ok(Some(_))), "what is no command is no put");
            return Err(error);
        }
    };
    let mut again = BytesMut::new();
    command.encode_into(&mut again);
    assert_eq!(again, payload, "a command has one encoding");
    match (&command, view) {
        (Command::Put(put), Ok(Some(view))) => {
            assert_eq!(
                (view.key, view.value, view.lease),
                (&put.key[..], &put.value[..], put.lease)
            );
            assert_eq!(
                (view.prev_kv, view.ignore_value, view.ignore_lease),
                (put.prev_kv, put.ignore_value, put.ignore_lease)
            );
        }
        (Command::Put(_), view) => panic!("a put is read in place: {view:?}"),
        (_, view) => assert_eq!(view, Ok(None), "what is no put is not read as one"),
    }
    Ok(command)
}

/// Whether a row's key is valid.
///
/// # Panics
/// If the round trip fails.
#[must_use]
pub fn check_row_key(bytes: &[u8]) -> bool {
    let Ok((revision, tombstone)) = RowKey::decode(bytes) else { return false };
    let key = RowKey::new(revision, tombstone);
    assert_eq!(key.as_bytes(), bytes, "a row's key has one encoding");
    assert!(revision.main >= 0, "revisions count up");
    true
}

/// Whether a row's message is valid.
///
/// # Panics
/// If the round trip fails.
#[must_use]
pub fn check_row(row_key: &[u8], value: &[u8]) -> bool {
    if let Ok(message) = unseal(row_key, value) {
        assert!(message.len() + crate::data::row::ROW_CRC_BYTES == value.len());
    }
    let Ok(row) = decode_message(value) else { return false };
    let mut again = Vec::new();
    row.encode(&mut again);
    assert_eq!(again.len(), row.encoded_bytes(), "a row is as long as was measured");
    assert_eq!(decode_message(&again), Ok(row), "a row comes back");
    if let Ok((revision, tombstone)) = RowKey::decode(row_key) {
        let key = RowKey::new(revision, tombstone);
        let mut sealed = Vec::new();
        row.encode_sealed(&key, &mut sealed);
        assert_eq!(unseal(row_key, &sealed), Ok(&again[..]), "a sealed row comes back");
        let last = sealed.len() - 1;
        sealed[last / 2] ^= 1;
        assert!(unseal(row_key, &sealed).is_err(), "a flipped bit is noticed");
    }
    true
}

/// Whether a member's row is valid.
///
/// # Panics
/// If the round trip fails.
#[must_use]
pub fn check_member(bytes: &[u8]) -> bool {
    let Ok(member) = decode_member(bytes) else { return false };
    let mut again = BytesMut::new();
    member_body(&mut again, &member);
    assert_eq!(again, bytes, "a member's row has one encoding");
    true
}

/// A row: its key, and its message.
#[must_use]
pub fn row(main: i64, sub: u32, key: &[u8], value: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let row_key = RowKey::new(Revision { main, sub }, value.is_empty());
    let mut message = Vec::new();
    RowView { key, create: 1, main, version: 3, value, lease: -1 }.encode(&mut message);
    (row_key.as_bytes().to_vec(), message)
}
