//! Builds the responses whose keys are read from the history: those of transactions, and previous
//! values (`docs/adr/021-deferred-reads.md`).
//!
//! A short response is read at once. Any other is put together on another thread, in pieces, whose
//! large values are read only when the connection takes them.

use jangada_kv::{CommandResponse, DeferredResponse, KvError, RangeSlices, ReadHandle};
use jangada_store::MemberApi;
use tonic::Status;

use super::encoded_response::{EncodedResponse, MessageEncoder, RANGE_KVS};
use super::framing;
use crate::context::Context;
use crate::convert;
use crate::errors::ApiError;
use crate::proto::etcdserverpb as pb;

/// The field number of `prev_kv` of `PutResponse`.
const PUT_PREV_KV: u8 = 2;
/// The field number of `prev_kvs` of `DeleteRangeResponse`.
const DELETE_PREV_KVS: u8 = 3;
/// The field number of `responses` of `TxnResponse`.
const TXN_RESPONSES: u8 = 3;
// The field numbers of the variants of `ResponseOp`.
const RESPONSE_RANGE: u8 = 1;
const RESPONSE_PUT: u8 = 2;
const RESPONSE_DELETE_RANGE: u8 = 3;
const RESPONSE_TXN: u8 = 4;

/// How many bytes of a response are read together with their keys, instead of when they are sent.
/// That spares a small response a second change of threads, and brings single keys back into the
/// cache.
const READ_AT_ONCE_BYTES: usize = 512 << 10;

/// Why a response could not be built.
pub(super) enum BuildError {
    /// The store could not read the keys.
    Read(KvError),
    /// The response exceeds the memory limit, or gRPC's limit for a message.
    TooLarge(Status),
}

impl BuildError {
    /// The status for a request that has changed nothing.
    pub(super) fn of_read(self) -> Status {
        match self {
            BuildError::Read(error) => ApiError::from(error).into(),
            BuildError::TooLarge(status) => status,
        }
    }

    /// The status for a command that was applied at `revision`.
    pub(super) fn of_write(self, revision: i64) -> Status {
        match self {
            BuildError::Read(error) => lost_response(revision, error).into(),
            BuildError::TooLarge(_) => Status::resource_exhausted(format!(
                "the write has taken effect at revision {revision}, but its response is too large \
                 to send; do not repeat it, and read the keys at a revision instead"
            )),
        }
    }
}

/// Logs that an applied write's response cannot be read, and returns the error for its client. The
/// store's error would tell the client that its write was refused. A timeout is what clients know
/// as "it may have taken effect".
fn lost_response(revision: i64, error: KvError) -> ApiError {
    tracing::warn!(revision, %error, "a write was applied, but the keys that it returns are lost");
    ApiError::Timeout
}

/// Reads all keys of a response that was applied at `revision`. Only for a few single keys.
pub(super) async fn complete<B: MemberApi>(
    context: &Context<B>,
    revision: i64,
    response: CommandResponse,
) -> Result<CommandResponse, ApiError> {
    let CommandResponse::Deferred(deferred) = response else { return Ok(response) };
    let read = match deferred.read_in_memory(context.api.store()) {
        Some(read) => read,
        None => context.read_from_disk(move |store| deferred.read(store)).await,
    };
    read.map_err(|error| lost_response(revision, error))
}

/// Encodes the response to a put, a deletion or a transaction, if it is not deferred.
pub(super) fn encode_complete(
    response: CommandResponse,
    header: pb::ResponseHeader,
) -> Result<bytes::Bytes, Status> {
    match response {
        CommandResponse::Put(put) => framing::encode(&convert::put_response(put, header)),
        CommandResponse::DeleteRange(delete) => {
            framing::encode(&convert::delete_response(delete, header))
        }
        CommandResponse::Txn(txn) => framing::encode(&convert::txn_response(txn, header)),
        other => panic!("{other:?} is not the complete response to a request for keys"),
    }
}

/// Puts one response together. It waits for the disk, so it must not run on the event thread.
pub(super) struct ResponseBuilder<'a> {
    store: &'a ReadHandle,
    /// The memory that the keys take so far. Large values stay where they are, and do not count.
    bytes: usize,
    bytes_max: usize,
}

impl ResponseBuilder<'_> {
    /// The response is refused once its keys take more than `bytes_max` of memory.
    pub(super) fn new(store: &ReadHandle, bytes_max: usize) -> ResponseBuilder<'_> {
        ResponseBuilder { store, bytes: 0, bytes_max }
    }

    /// The response to a range. Its header gets the revision at which the range began.
    pub(super) fn of_range(
        mut self,
        mut slices: RangeSlices,
        header: pb::ResponseHeader,
    ) -> Result<EncodedResponse, BuildError> {
        let mut keys = MessageEncoder::default();
        self.keys(&mut keys, RANGE_KVS, &mut slices)?;
        let header = Some(pb::ResponseHeader { revision: slices.revision(), ..header });
        let mut message = MessageEncoder::of(&pb::RangeResponse { header, ..Default::default() });
        message.append(keys);
        message.fields(&range_end(&slices));
        message.finish().map_err(BuildError::TooLarge)
    }

    /// The response to a put, a deletion or a transaction.
    pub(super) fn of_deferred(
        mut self,
        deferred: &DeferredResponse,
        header: pb::ResponseHeader,
    ) -> Result<EncodedResponse, BuildError> {
        let reads = &mut deferred.reads();
        let message = match deferred.outline().clone() {
            CommandResponse::Put(put) => {
                self.previous(&convert::put_response(put, header), PUT_PREV_KV, reads)
            }
            CommandResponse::DeleteRange(delete) => {
                self.previous(&convert::delete_response(delete, header), DELETE_PREV_KVS, reads)
            }
            CommandResponse::Txn(txn) => self.txn(convert::txn_response(txn, header), reads),
            other => panic!("{other:?} returns no keys"),
        };
        message?.finish().map_err(BuildError::TooLarge)
    }

    /// Encodes a transaction's response. `outline` lacks the keys; `reads` yields them, one item
    /// for each operation.
    fn txn(
        &mut self,
        mut outline: pb::TxnResponse,
        reads: &mut dyn Iterator<Item = Option<RangeSlices>>,
    ) -> Result<MessageEncoder, BuildError> {
        use pb::response_op::Response;
        let responses = std::mem::take(&mut outline.responses);
        let mut message = MessageEncoder::of(&outline);
        for response in responses.into_iter().filter_map(|operation| operation.response) {
            let (variant, response) = match response {
                Response::ResponseRange(range) => (RESPONSE_RANGE, self.range(&range, reads)?),
                Response::ResponsePut(put) => {
                    (RESPONSE_PUT, self.previous(&put, PUT_PREV_KV, reads)?)
                }
                Response::ResponseDeleteRange(delete) => {
                    (RESPONSE_DELETE_RANGE, self.previous(&delete, DELETE_PREV_KVS, reads)?)
                }
                Response::ResponseTxn(nested) => (RESPONSE_TXN, self.txn(nested, reads)?),
            };
            let mut operation = MessageEncoder::default();
            operation.nested(variant, response);
            message.nested(TXN_RESPONSES, operation);
        }
        Ok(message)
    }

    fn range(
        &mut self,
        outline: &pb::RangeResponse,
        reads: &mut dyn Iterator<Item = Option<RangeSlices>>,
    ) -> Result<MessageEncoder, BuildError> {
        let mut slices = reads.next().flatten().expect("a transaction defers all its ranges");
        let mut message = MessageEncoder::of(outline);
        self.keys(&mut message, RANGE_KVS, &mut slices)?;
        message.fields(&range_end(&slices));
        Ok(message)
    }

    /// Encodes the response to a put or a deletion. The previous values are its last field.
    fn previous(
        &mut self,
        outline: &impl prost::Message,
        field: u8,
        reads: &mut dyn Iterator<Item = Option<RangeSlices>>,
    ) -> Result<MessageEncoder, BuildError> {
        let mut message = MessageEncoder::of(outline);
        if let Some(mut slices) = reads.next().flatten() {
            self.keys(&mut message, field, &mut slices)?;
        }
        Ok(message)
    }

    /// Appends all keys of `slices` as the repeated field `field`, within the memory limit.
    fn keys(
        &mut self,
        message: &mut MessageEncoder,
        field: u8,
        slices: &mut RangeSlices,
    ) -> Result<(), BuildError> {
        while !slices.is_done() {
            if self.bytes < READ_AT_ONCE_BYTES {
                let before = message.bytes();
                message.key_values(field, slices.next(self.store).map_err(BuildError::Read)?);
                self.bytes += message.bytes() - before;
            } else {
                for part in slices.next_parts(self.store).map_err(BuildError::Read)? {
                    self.bytes +=
                        message.part(field, part, self.store).map_err(BuildError::Read)?;
                }
            }
            framing::check_length(self.bytes, self.bytes_max).map_err(BuildError::TooLarge)?;
        }
        Ok(())
    }
}

/// The fields of a range's response that follow its keys.
pub(super) fn range_end(slices: &RangeSlices) -> pb::RangeResponse {
    pb::RangeResponse { more: slices.more(), count: slices.count(), ..Default::default() }
}
