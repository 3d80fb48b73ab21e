//! Encoding of leader calls about leases (`docs/internals/wire-format.md`).

use bytes::{BufMut, Bytes, BytesMut};

/// The most leases in one request. They take 32 KiB, well below the size limit of a leader call.
pub const LEASES_ASKED_MAX: usize = 4096;

const TAG_RENEW: u8 = 1;
const TAG_REMAINING: u8 = 2;

/// The tags of these leader calls.
pub(crate) const TAGS: [u8; 2] = [TAG_RENEW, TAG_REMAINING];

/// The number in a response that stands for a lease that does not exist.
const GONE: i64 = -1;

/// A member's request to the leader's lessor.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum LeaseInternalRequest {
    /// Renews these leases. The response has each lease's full TTL, in seconds.
    Renew(Vec<i64>),
    /// Asks for the remaining TTL of these leases, in seconds.
    Remaining(Vec<i64>),
}

/// Seconds for each requested lease, in order; `None` if it does not exist.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LeaseInternalResponse(pub(crate) Vec<Option<i64>>);

/// The bytes are not a valid request, or not a valid response to the request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Malformed;

impl LeaseInternalRequest {
    #[must_use]
    pub(crate) fn encode(&self) -> Bytes {
        let (tag, ids) = match self {
            LeaseInternalRequest::Renew(ids) => (TAG_RENEW, ids.as_slice()),
            LeaseInternalRequest::Remaining(ids) => (TAG_REMAINING, ids.as_slice()),
        };
        let mut bytes = BytesMut::with_capacity(1 + 8 * ids.len());
        bytes.put_u8(tag);
        ids.iter().for_each(|id| bytes.put_i64_le(*id));
        bytes.freeze()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<LeaseInternalRequest, Malformed> {
        let (tag, rest) = bytes.split_first().ok_or(Malformed)?;
        let ids = numbers(rest)?;
        if ids.len() > LEASES_ASKED_MAX {
            return Err(Malformed);
        }
        match *tag {
            TAG_RENEW => Ok(LeaseInternalRequest::Renew(ids)),
            TAG_REMAINING => Ok(LeaseInternalRequest::Remaining(ids)),
            _ => Err(Malformed),
        }
    }
}

impl LeaseInternalResponse {
    #[must_use]
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(8 * self.0.len());
        self.0.iter().for_each(|seconds| bytes.put_i64_le(seconds.unwrap_or(GONE)));
        bytes.freeze()
    }

    /// Decodes the response to a request about `count` leases.
    pub(crate) fn decode(bytes: &[u8], count: usize) -> Result<LeaseInternalResponse, Malformed> {
        let seconds = numbers(bytes)?;
        if seconds.len() != count || seconds.iter().any(|seconds| *seconds < GONE) {
            return Err(Malformed);
        }
        let known = |seconds: i64| Some(seconds).filter(|seconds| *seconds != GONE);
        Ok(LeaseInternalResponse(seconds.into_iter().map(known).collect()))
    }
}

fn numbers(bytes: &[u8]) -> Result<Vec<i64>, Malformed> {
    let (numbers, rest) = bytes.as_chunks::<8>();
    if !rest.is_empty() {
        return Err(Malformed);
    }
    Ok(numbers.iter().map(|bytes| i64::from_le_bytes(*bytes)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_requests_decode_to_themselves_and_malformed_ones_are_rejected() {
        for request in [
            LeaseInternalRequest::Renew(vec![1, -5, i64::MAX]),
            LeaseInternalRequest::Remaining(vec![]),
        ] {
            let bytes = request.encode();
            assert_eq!(LeaseInternalRequest::decode(&bytes), Ok(request));
            assert_eq!(LeaseInternalRequest::decode(&[&bytes[..], &[0]].concat()), Err(Malformed));
        }
        assert_eq!(LeaseInternalRequest::decode(&[]), Err(Malformed));
        assert_eq!(LeaseInternalRequest::decode(&[4]), Err(Malformed));
        let long = LeaseInternalRequest::Renew(vec![7; LEASES_ASKED_MAX + 1]).encode();
        assert_eq!(LeaseInternalRequest::decode(&long), Err(Malformed));
        let response = LeaseInternalResponse(vec![Some(0), None, Some(60)]);
        assert_eq!(LeaseInternalResponse::decode(&response.encode(), 3), Ok(response.clone()));
        assert_eq!(LeaseInternalResponse::decode(&response.encode(), 2), Err(Malformed));
        assert_eq!(LeaseInternalResponse::decode(&(-2_i64).to_le_bytes(), 1), Err(Malformed));
    }
}
