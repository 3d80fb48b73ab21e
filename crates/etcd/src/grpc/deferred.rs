//! Builds the responses that return keys: those of ranges and transactions, and previous values,
//! which are read from the history (`docs/adr/021-deferred-reads.md`).
//!
//! A response is put together in steps, none of which holds the store's lock or a processor for
//! long. Its large values are read only when the connection takes them.
//!
//! Its size is not known in advance, and waiting for memory before every read would put small reads
//! behind large ones. So a response takes its [`ResponseMemory`] as it grows, and begins again if
//! it has to wait.
//!
//! gRPC sends a message's length first, so all keys must be visited before the first is sent. Once
//! a response has its share of the memory, the remaining keys are only measured, and are read a
//! second time as the connection takes them.

use futures_util::future::BoxFuture;
use jangada_kv::{
    CommandResponse, DeferredResponse, KeyValue, KvError, ListPart, RangeRequest, RangeSlices,
    ReadHandle, SortTarget,
};
use jangada_listen::{NoRoom, ResponseMemory};
use jangada_store::MemberApi;
use tonic::Status;

use super::encoded_response::{EncodedResponse, MessageEncoder, RANGE_KVS};
use super::{framing, header::header};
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

/// The slices of a response that are read in its connection's task, unless they need the disk. That
/// is enough to sort a short range, and takes a millisecond or two at most.
const INLINE_SLICES: usize = 2;

/// The most slices in one step on another thread: a few milliseconds of work.
const STEP_SLICES: usize = 16;

/// A response keeps the keys that it has read in one part in this many of the memory for responses.
const KEPT_PARTS: usize = 4;

/// And in at most this many bytes. Only longer lists pay for a second read.
const KEPT_BYTES_MAX: usize = 64 << 20;

/// The memory that sorting takes for each key that may be returned, in bytes.
const RANKED_KEY_BYTES: usize = 192;

/// Attempts of a read of the latest state, which starts again if its revision is compacted
/// meanwhile.
pub(super) const READ_ATTEMPTS_MAX: usize = 8;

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

/// Reads a range, and encodes the response.
pub(super) async fn range_response<B: MemberApi>(
    context: &Context<B>,
    range: &RangeRequest,
) -> Result<EncodedResponse, BuildError> {
    let mut builder = ResponseBuilder::new(context, usize::MAX);
    if range.sort_target != SortTarget::Key {
        let examined = context.api.store().read().keys_examined_by(range);
        // The ranking keeps up to twice the limit.
        let kept = u64::try_from(range.limit).ok().filter(|limit| *limit > 0);
        builder.expect_sort(kept.map_or(examined, |limit| examined.min(limit.saturating_mul(2))));
    }
    let mut attempts = 1;
    loop {
        match builder.of_range(range).await {
            Err(Interrupted::NoRoom) => builder.wait_for_room().await,
            Err(Interrupted::Failed(BuildError::Read(KvError::Compacted)))
                if range.revision <= 0 && attempts < READ_ATTEMPTS_MAX =>
            {
                attempts += 1;
                builder.restart();
            }
            Err(Interrupted::Failed(error)) => return Err(error),
            Ok(response) => return Ok(response),
        }
    }
}

/// Reads the keys for the response to a put, a deletion or a transaction, and encodes it. The
/// response is refused once its keys take more than `bytes_max` of memory.
pub(super) async fn deferred_response<B: MemberApi>(
    context: &Context<B>,
    deferred: &DeferredResponse,
    header: pb::ResponseHeader,
    bytes_max: usize,
) -> Result<EncodedResponse, BuildError> {
    let mut builder = ResponseBuilder::new(context, bytes_max);
    loop {
        match builder.of_deferred(deferred, header).await {
            Err(Interrupted::NoRoom) => builder.wait_for_room().await,
            Err(Interrupted::Failed(error)) => return Err(error),
            Ok(response) => return Ok(response),
        }
    }
}

/// Why an attempt to build a response has ended early.
enum Interrupted {
    /// Other responses have used up the memory.
    NoRoom,
    Failed(BuildError),
}

impl From<KvError> for Interrupted {
    fn from(error: KvError) -> Interrupted {
        Interrupted::Failed(BuildError::Read(error))
    }
}

impl From<Status> for Interrupted {
    fn from(status: Status) -> Interrupted {
        Interrupted::Failed(BuildError::TooLarge(status))
    }
}

/// The keys of one step.
enum Keys {
    Loaded(Vec<KeyValue>),
    /// Their large values may still be on the disk.
    Parts(Vec<ListPart>),
}

/// For each operation of a deferred response, the keys that it lacks.
type Reads<'a> = dyn Iterator<Item = Option<RangeSlices>> + Send + 'a;

/// Puts one response together.
struct ResponseBuilder<'a, B> {
    context: &'a Context<B>,
    /// The memory from the limiter.
    memory: ResponseMemory,
    /// The memory that this attempt holds, in bytes.
    held: usize,
    /// What an attempt holds before it has read anything.
    held_at_first: usize,
    /// The part of `held` that is for sorting.
    sorting_bytes: usize,
    /// The memory that the keys add to that of the store. Large values stay where they are.
    bytes: usize,
    bytes_max: usize,
    /// How many more slices may be read in the connection's task.
    inline_slices: usize,
    /// Whether a slice has needed the disk. The later ones then most likely do too.
    needs_disk: bool,
}

impl<'a, B: MemberApi> ResponseBuilder<'a, B> {
    fn new(context: &'a Context<B>, bytes_max: usize) -> Self {
        ResponseBuilder {
            context,
            memory: ResponseMemory::new(&context.share),
            held: 0,
            held_at_first: 0,
            sorting_bytes: 0,
            bytes: 0,
            bytes_max,
            inline_slices: INLINE_SLICES,
            needs_disk: false,
        }
    }

    /// Counts the memory for sorting this many keys.
    fn expect_sort(&mut self, keys: u64) {
        self.held_at_first = (keys as usize).saturating_mul(RANKED_KEY_BYTES);
        self.restart();
    }

    fn restart(&mut self) {
        (self.held, self.sorting_bytes, self.bytes) = (self.held_at_first, self.held_at_first, 0);
    }

    async fn wait_for_room(&mut self) {
        self.memory.wait().await;
        self.restart();
    }

    /// The response to a range. Its header gets the revision at which the range began.
    async fn of_range(&mut self, range: &RangeRequest) -> Result<EncodedResponse, Interrupted> {
        self.hold(0)?;
        let (slices, first) = self.step(RangeSlices::new(range.clone())).await?;
        let header = Some(header(&self.context.api, slices.revision()));
        let mut message = MessageEncoder::of(&pb::RangeResponse { header, ..Default::default() });
        self.append(&mut message, RANGE_KVS, first)?;
        let slices = self.keys(&mut message, RANGE_KVS, slices).await?;
        message.fields(&range_end(&slices));
        Ok(message.finish()?)
    }

    /// The response to a put, a deletion or a transaction.
    async fn of_deferred(
        &mut self,
        deferred: &DeferredResponse,
        header: pb::ResponseHeader,
    ) -> Result<EncodedResponse, Interrupted> {
        let reads = &mut deferred.reads();
        let message = match deferred.outline().clone() {
            CommandResponse::Put(put) => {
                self.previous(&convert::put_response(put, header), PUT_PREV_KV, reads).await
            }
            CommandResponse::DeleteRange(delete) => {
                let outline = convert::delete_response(delete, header);
                self.previous(&outline, DELETE_PREV_KVS, reads).await
            }
            CommandResponse::Txn(txn) => self.txn(convert::txn_response(txn, header), reads).await,
            other => panic!("{other:?} returns no keys"),
        };
        Ok(message?.finish()?)
    }

    /// Encodes a transaction's response, whose `outline` lacks the keys. The future is boxed
    /// because transactions nest.
    fn txn<'b>(
        &'b mut self,
        mut outline: pb::TxnResponse,
        reads: &'b mut Reads<'_>,
    ) -> BoxFuture<'b, Result<MessageEncoder, Interrupted>> {
        use pb::response_op::Response;
        Box::pin(async move {
            let responses = std::mem::take(&mut outline.responses);
            let mut message = MessageEncoder::of(&outline);
            for response in responses.into_iter().filter_map(|operation| operation.response) {
                let (variant, response) = match response {
                    Response::ResponseRange(range) => {
                        (RESPONSE_RANGE, self.range(&range, reads).await?)
                    }
                    Response::ResponsePut(put) => {
                        (RESPONSE_PUT, self.previous(&put, PUT_PREV_KV, reads).await?)
                    }
                    Response::ResponseDeleteRange(delete) => (
                        RESPONSE_DELETE_RANGE,
                        self.previous(&delete, DELETE_PREV_KVS, reads).await?,
                    ),
                    Response::ResponseTxn(nested) => (RESPONSE_TXN, self.txn(nested, reads).await?),
                };
                let mut operation = MessageEncoder::default();
                operation.nested(variant, response);
                message.nested(TXN_RESPONSES, operation);
            }
            Ok(message)
        })
    }

    async fn range(
        &mut self,
        outline: &pb::RangeResponse,
        reads: &mut Reads<'_>,
    ) -> Result<MessageEncoder, Interrupted> {
        let slices = reads.next().flatten().expect("a transaction defers all its ranges");
        let mut message = MessageEncoder::of(outline);
        let slices = self.keys(&mut message, RANGE_KVS, slices).await?;
        message.fields(&range_end(&slices));
        Ok(message)
    }

    /// Encodes the response to a put or a deletion. The previous values are its last field.
    async fn previous(
        &mut self,
        outline: &impl prost::Message,
        field: u8,
        reads: &mut Reads<'_>,
    ) -> Result<MessageEncoder, Interrupted> {
        let mut message = MessageEncoder::of(outline);
        if let Some(slices) = reads.next().flatten() {
            self.keys(&mut message, field, slices).await?;
        }
        Ok(message)
    }

    /// Appends the remaining keys of `slices` as the repeated field `field`.
    async fn keys(
        &mut self,
        message: &mut MessageEncoder,
        field: u8,
        mut slices: RangeSlices,
    ) -> Result<RangeSlices, Interrupted> {
        let kept_bytes_max = KEPT_BYTES_MAX.min(self.memory.total_bytes() / KEPT_PARTS);
        while !slices.is_done() {
            if self.held - self.sorting_bytes >= kept_bytes_max
                && let Some(unread) = slices.fork(self.context.api.store())?
            {
                let (measured, bytes) = self.measure(slices, message.bytes()).await?;
                let memory = message.memory_bytes();
                message.unread(field, unread, bytes);
                self.hold(message.memory_bytes() - memory)?;
                return Ok(measured);
            }
            let keys;
            (slices, keys) = self.step(slices).await?;
            if slices.is_sorting() {
                self.hold_for_sorting(slices.sorting_bytes())?;
            }
            self.append(message, field, keys)?;
        }
        Ok(slices)
    }

    /// Counts the memory of a sort that has outgrown its estimate, as one by value does. A sort
    /// cannot be paged, so it is refused if all the memory for clients would not hold it.
    fn hold_for_sorting(&mut self, bytes: usize) -> Result<(), Interrupted> {
        if bytes > self.memory.bytes_max() {
            return Err(Status::resource_exhausted(format!(
                "jangada: sorting this range takes more than {} MiB of the server's memory; give \
                 a limit, or sort by key",
                self.memory.bytes_max() >> 20
            ))
            .into());
        }
        let more = bytes.saturating_sub(self.sorting_bytes);
        self.sorting_bytes += more;
        self.hold(more)
    }

    /// Returns the encoded length of the remaining keys, which follow `before` bytes.
    async fn measure(
        &mut self,
        mut slices: RangeSlices,
        before: usize,
    ) -> Result<(RangeSlices, usize), Interrupted> {
        let mut bytes = 0;
        while !slices.is_done() {
            let read = move |store: &ReadHandle| (slices.next_parts(store), slices);
            let parts;
            (parts, slices) = self.context.read_from_disk(read).await;
            for part in parts? {
                bytes += part.encoded_bytes();
                // The limit also bounds the work of a transaction that repeats a range.
                self.bytes += part.added_memory_bytes().min(part.encoded_bytes());
            }
            framing::check_length(self.bytes, self.bytes_max)?;
            framing::prefix(before + bytes)?;
        }
        Ok((slices, bytes))
    }

    /// Reads the next keys: at first inline, then on a processor of their own, and on a thread for
    /// disk reads once they need one.
    async fn step(&mut self, mut slices: RangeSlices) -> Result<(RangeSlices, Keys), KvError> {
        let store = self.context.api.store();
        let is_early = self.bytes < READ_AT_ONCE_BYTES;
        if !self.needs_disk {
            let keys;
            if is_early && self.inline_slices > 0 {
                self.inline_slices -= 1;
                keys = slices.next_in_memory(store).map(|kvs| kvs.map(Keys::Loaded));
            } else {
                let store = store.clone();
                let read = move || {
                    let keys = match is_early {
                        true => {
                            next_in_memory(&mut slices, &store).map(|kvs| kvs.map(Keys::Loaded))
                        }
                        false => {
                            slices.next_parts_in_memory(&store).map(|all| all.map(Keys::Parts))
                        }
                    };
                    (keys, slices)
                };
                (keys, slices) = self.context.compute(read).await;
            }
            match keys {
                Some(keys) => return Ok((slices, keys?)),
                None => self.needs_disk = true,
            }
        }
        let read = move |store: &ReadHandle| {
            let keys = match is_early {
                true => Keys::Loaded(slices.next(store)?),
                false => Keys::Parts(slices.next_parts(store)?),
            };
            Ok((slices, keys))
        };
        self.context.read_from_disk(read).await
    }

    /// Appends keys as the repeated field `field`, within the limits on memory.
    fn append(
        &mut self,
        message: &mut MessageEncoder,
        field: u8,
        keys: Keys,
    ) -> Result<(), Interrupted> {
        let (length, memory) = (message.bytes(), message.memory_bytes());
        let parts = match keys {
            Keys::Loaded(kvs) => {
                message.key_values(field, kvs);
                self.bytes += message.bytes() - length;
                Vec::new()
            }
            Keys::Parts(parts) => parts,
        };
        for part in parts {
            self.bytes += message.part(field, part, self.context.api.store())?;
        }
        framing::check_length(self.bytes, self.bytes_max)?;
        // Stops as soon as the message is too long for gRPC.
        framing::prefix(message.bytes())?;
        self.hold(message.memory_bytes() - memory)
    }

    /// Takes `more` bytes from the limiter, unless the response is still small.
    fn hold(&mut self, more: usize) -> Result<(), Interrupted> {
        self.held += more;
        self.memory.grow_to(self.held).map_err(|NoRoom| Interrupted::NoRoom)
    }
}

/// Reads several slices, as long as they are in memory and short. `None` if the first is on the
/// disk.
fn next_in_memory(
    slices: &mut RangeSlices,
    store: &ReadHandle,
) -> Option<Result<Vec<KeyValue>, KvError>> {
    let (mut kvs, mut bytes) = (Vec::new(), 0);
    for read in 0..STEP_SLICES {
        match slices.next_in_memory(store) {
            None if read == 0 => return None,
            None => break,
            Some(Err(error)) => return Some(Err(error)),
            Some(Ok(slice)) => {
                bytes += bytes_of(&slice);
                kvs.extend(slice);
            }
        }
        if slices.is_done() || bytes >= READ_AT_ONCE_BYTES {
            break;
        }
    }
    Some(Ok(kvs))
}

/// The bytes of these keys and values.
pub(super) fn bytes_of(kvs: &[KeyValue]) -> usize {
    kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum()
}

/// The fields of a range's response that follow its keys.
fn range_end(slices: &RangeSlices) -> pb::RangeResponse {
    pb::RangeResponse { more: slices.more(), count: slices.count(), ..Default::default() }
}
