//! Entry points for `jangada-fuzz`. They are not part of the crate's stable interface.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http_body::Frame;
use jangada_kv::{Command, RangeRequest, RangeResponse, Reply, TxnRequest};
use prost::Message;
use tonic::Status;

use crate::convert;
use crate::grpc::framing;
use crate::proto::etcdserverpb as pb;

struct Pieces(VecDeque<Bytes>);

impl http_body::Body for Pieces {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.pop_front().map(|piece| Ok(Frame::data(piece))))
    }
}

/// Reads one message from these pieces of a body.
///
/// # Errors
/// The status that the client receives.
pub fn read_message(pieces: VecDeque<Bytes>, limit: usize) -> Result<Bytes, Status> {
    let reading = pin!(framing::read_message(Pieces(pieces), limit));
    match reading.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(message) => message,
        Poll::Pending => panic!("every piece is there"),
    }
}

/// A request in the store's form.
#[derive(Clone, PartialEq, Debug)]
pub enum Request {
    /// A range request.
    Range(RangeRequest),
    /// A read-only transaction.
    Reads(TxnRequest),
    /// A write.
    Change(Command),
}

/// The message type of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Method {
    /// Range request.
    Range,
    /// Put request.
    Put,
    /// Delete request.
    DeleteRange,
    /// Transaction.
    Txn,
    /// Compaction.
    Compact,
}

/// Decodes and validates a request as the service does.
///
/// # Errors
/// The status that the client receives.
///
/// # Panics
/// If the request does not survive encoding and decoding.
pub fn request(method: Method, message: Bytes, max_txn_ops: usize) -> Result<Request, Status> {
    Ok(match method {
        Method::Range => Request::Range(convert::range(decode(message)?)?),
        Method::Put => Request::Change(Command::Put(convert::put(decode(message)?)?)),
        Method::DeleteRange => {
            Request::Change(Command::DeleteRange(convert::delete(decode(message)?)?))
        }
        Method::Txn => {
            let txn = convert::txn(decode(message)?, max_txn_ops)?;
            if jangada_kv::is_read_only(&txn) {
                return Ok(Request::Reads(txn));
            }
            Request::Change(Command::Txn(txn))
        }
        Method::Compact => {
            let pb::CompactionRequest { revision, physical } = decode(message)?;
            Request::Change(Command::Compact { revision, physical })
        }
    })
}

fn decode<M: Message + Default + PartialEq>(bytes: Bytes) -> Result<M, Status> {
    let message: M = framing::decode(bytes)?;
    let framed = framing::encode(&message)?;
    let limit = framed.len();
    let again = read_message(VecDeque::from([framed]), limit)?;
    assert!(framing::decode::<M>(again)? == message, "a message comes back");
    Ok(message)
}

/// Encodes the response to a range request.
#[must_use]
pub fn range_answer(revision: i64, response: RangeResponse) -> Bytes {
    let answer = convert::range_response(response, header(revision));
    framing::encode(&answer).expect("the answer is small")
}

/// Encodes the complete response to a write.
///
/// # Errors
/// The status that the client receives.
pub fn change_answer(reply: Reply) -> Result<Bytes, Status> {
    use jangada_kv::CommandResponse;
    let header = header(reply.revision);
    let response = reply.result.map_err(crate::errors::ApiError::from)?;
    match response {
        CommandResponse::Put(response) => framing::encode(&convert::put_response(response, header)),
        CommandResponse::DeleteRange(response) => {
            framing::encode(&convert::delete_response(response, header))
        }
        CommandResponse::Txn(response) => framing::encode(&convert::txn_response(response, header)),
        CommandResponse::Compact => {
            framing::encode(&pb::CompactionResponse { header: Some(header) })
        }
        other => panic!("no request here is answered so: {other:?}"),
    }
}

fn header(revision: i64) -> pb::ResponseHeader {
    pb::ResponseHeader { cluster_id: 1, member_id: 2, revision, raft_term: 3 }
}
