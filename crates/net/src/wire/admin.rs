//! The codec of admin requests and responses. They consist of the fixed part only. Configurations
//! are encoded as in the log (`docs/internals/log-format.md`).

use bytes::{BufMut, Bytes, BytesMut};
use jangada_entry::{
    ADDRESS_BYTES_MAX, CONFIGURATION_MEMBERS_MAX, MEMBER_ADDRESSES_MAX, decode_configuration,
    encode_configuration,
};
use jangada_raft::{CatchUp, Configuration, MemberChange, NodeId};

use super::decode::Fields;
use super::{DecodeError, EncodeError};
use crate::{AdminError, AdminRequest, AdminResponse, ConfigurationTag, PeerMessage};

/// The most bytes of members and addresses in one request: 256 members with a few addresses of
/// common length each. The limit does not apply to responses.
pub const MEMBERSHIP_BYTES_MAX: usize = 64 << 10;

/// The bytes before a configuration: boot ID, number, choice.
const PREFIX_BYTES: usize = 24;

/// The numbers of the request variants, then those of the response variants.
mod choice {
    pub(super) const CHANGE_MEMBERS: u8 = 0;
    pub(super) const TRANSFER: u8 = 1;
    pub(super) const CHANGED: u8 = 0;
    pub(super) const TRANSFERRED: u8 = 1;
    pub(super) const REFUSED: u8 = 2;
}

/// Whether the requested membership can be encoded: its lists are sorted and within their limits,
/// and so are its addresses.
#[must_use]
pub fn fits(change: &MemberChange) -> bool {
    let sorted = |list: &[NodeId]| list.windows(2).all(|pair| pair[0] < pair[1]);
    let short = |list: &Vec<NodeId>| list.len() <= CONFIGURATION_MEMBERS_MAX && sorted(list);
    let addresses = change.addresses.values();
    let bytes: usize = addresses.clone().flatten().map(|address| 2 + address.len()).sum();
    let lists = change.voters.len() + change.learners.len() + 2 * change.addresses.len();
    [&change.voters, &change.learners].into_iter().all(short)
        && change.addresses.len() <= CONFIGURATION_MEMBERS_MAX
        && addresses.clone().all(|addresses| addresses.len() <= MEMBER_ADDRESSES_MAX)
        && addresses.flatten().all(|address| address.len() <= ADDRESS_BYTES_MAX)
        // In a joint configuration, an entry has the voters twice.
        && bytes + 2 * 8 * lists <= MEMBERSHIP_BYTES_MAX
}

/// Encodes the fixed part of an admin request or response.
pub(super) fn encode(message: &PeerMessage) -> Result<Bytes, EncodeError> {
    let mut out = BytesMut::with_capacity(256);
    match message {
        PeerMessage::AdminRequest { boot_id, number, request } => {
            put_number(*boot_id, *number, &mut out);
            put_request(request, &mut out)?;
        }
        PeerMessage::AdminResponse { boot_id, number, response } => {
            put_number(*boot_id, *number, &mut out);
            put_response(response, &mut out)?;
        }
        _ => unreachable!("only admin requests and responses are encoded here"),
    }
    Ok(out.freeze())
}

fn put_number(boot_id: u64, number: u64, out: &mut BytesMut) {
    out.put_u64_le(boot_id);
    out.put_u64_le(number);
}

/// A byte for the choice, one for a detail, and six zeros.
fn put_choice(choice: u8, detail: u8, out: &mut BytesMut) {
    put_based_choice(choice, detail, ConfigurationTag::ANY, out);
}

/// The same, but the last four bytes are the configuration tag of a change.
fn put_based_choice(choice: u8, detail: u8, tag: ConfigurationTag, out: &mut BytesMut) {
    out.put_u8(choice);
    out.put_u8(detail);
    out.put_bytes(0, 2);
    out.put_u32_le(tag.0);
}

fn put_request(request: &AdminRequest, out: &mut BytesMut) -> Result<(), EncodeError> {
    match request {
        AdminRequest::ChangeMembers { change, tag } => {
            if !fits(change) {
                return Err(EncodeError::Membership);
            }
            let skips = u8::from(change.catch_up == CatchUp::Skip);
            put_based_choice(choice::CHANGE_MEMBERS, skips, *tag, out);
            let MemberChange { voters, learners, addresses, .. } = change.clone();
            let wanted = Configuration { voters, learners, addresses, ..Configuration::default() };
            out.put_slice(&encode_configuration(&wanted));
        }
        AdminRequest::TransferLeadership(to) => {
            put_choice(choice::TRANSFER, u8::from(to.is_some()), out);
            out.put_u64_le(to.map_or(0, |to| to.0));
        }
    }
    Ok(())
}

fn put_response(response: &AdminResponse, out: &mut BytesMut) -> Result<(), EncodeError> {
    match response {
        AdminResponse::Changed { index, configuration } => {
            put_choice(choice::CHANGED, 0, out);
            out.put_u64_le(index.0);
            let bytes = encode_configuration(configuration);
            if bytes.len() > super::FIXED_BYTES_MAX - PREFIX_BYTES - 8 {
                return Err(EncodeError::Membership);
            }
            out.put_slice(&bytes);
        }
        AdminResponse::Transferred(to) => {
            put_choice(choice::TRANSFERRED, 0, out);
            out.put_u64_le(to.0);
        }
        AdminResponse::Refused(reason) => put_choice(choice::REFUSED, *reason as u8, out),
    }
    Ok(())
}

/// Decodes the fixed part of an admin request.
pub(super) fn decode_request(fields: &mut Fields<'_>) -> Result<PeerMessage, DecodeError> {
    let (boot_id, number) = (fields.u64()?, fields.u64()?);
    let (choice, detail) = (fields.u8()?, fields.u8()?);
    fields.zero(2)?;
    let tag = ConfigurationTag(fields.u32()?);
    if choice != choice::CHANGE_MEMBERS && tag != ConfigurationTag::ANY {
        return Err(DecodeError::Reserved);
    }
    let request = match (choice, detail) {
        (choice::CHANGE_MEMBERS, 0 | 1) => {
            let Configuration { voters, outgoing, learners, pending_voters, addresses, forced } =
                decode_configuration(fields.rest())?;
            if !outgoing.is_empty() || !pending_voters.is_empty() || forced {
                return Err(DecodeError::Reserved);
            }
            let catch_up = if detail == 1 { CatchUp::Skip } else { CatchUp::First };
            let change = MemberChange { voters, learners, addresses, catch_up };
            if !fits(&change) {
                return Err(DecodeError::Membership);
            }
            AdminRequest::ChangeMembers { change, tag }
        }
        (choice::TRANSFER, named @ (0 | 1)) => {
            let to = NodeId(fields.u64()?);
            if named == 0 && to != NodeId(0) {
                return Err(DecodeError::Reserved);
            }
            AdminRequest::TransferLeadership((named == 1).then_some(to))
        }
        (choice::CHANGE_MEMBERS | choice::TRANSFER, other) | (other, _) => {
            return Err(DecodeError::Choice(other));
        }
    };
    Ok(PeerMessage::AdminRequest { boot_id, number, request })
}

/// Decodes the fixed part of an admin response.
pub(super) fn decode_response(fields: &mut Fields<'_>) -> Result<PeerMessage, DecodeError> {
    let (boot_id, number) = (fields.u64()?, fields.u64()?);
    let (choice, detail) = (fields.u8()?, fields.u8()?);
    fields.zero(6)?;
    if choice != choice::REFUSED && detail != 0 {
        return Err(DecodeError::Reserved);
    }
    let response = match choice {
        choice::CHANGED => {
            let index = fields.index()?;
            AdminResponse::Changed { index, configuration: decode_configuration(fields.rest())? }
        }
        choice::TRANSFERRED => AdminResponse::Transferred(NodeId(fields.u64()?)),
        choice::REFUSED => {
            AdminResponse::Refused(AdminError::of(detail).ok_or(DecodeError::Choice(detail))?)
        }
        other => return Err(DecodeError::Choice(other)),
    };
    Ok(PeerMessage::AdminResponse { boot_id, number, response })
}
