//! The requests of a watch stream, and the immediate responses to them.

use jangada_kv::auth::Access;
use jangada_kv::{WatchCreated, WatchRefusal, WatchRequest, WatchStream};
use jangada_listen::Grant;
use jangada_store::{MemberApi, request_text};

use crate::audit;
use crate::auth::OpenCall;
use crate::context::Context;
use crate::errors::{ApiError, WATCH_DUPLICATE_ID, WATCH_EMPTY_RANGE, status_text};
use crate::grpc::header::header;
use crate::methods::Method;
use crate::proto::etcdserverpb as pb;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;

/// The watch ID of a response that concerns no watcher, or all watchers of the stream.
pub(super) const NO_WATCHER: i64 = -1;

/// Carries out a request. Returns the immediate response, if there is one.
pub(super) fn answer<B: MemberApi>(
    context: &Context<B>,
    user: &mut OpenCall,
    stream: &mut WatchStream,
    memory: &mut Grant,
    request: pb::WatchRequest,
) -> Option<pb::WatchResponse> {
    match request.request_union? {
        RequestUnion::CreateRequest(request) => {
            Some(create(context, user, stream, memory, request))
        }
        RequestUnion::CancelRequest(request) => {
            // As in etcd, there is no response about an unknown watcher.
            stream.cancel(request.watch_id).then(|| pb::WatchResponse {
                header: Some(header(&context.api, stream.revision())),
                watch_id: request.watch_id,
                canceled: true,
                ..pb::WatchResponse::default()
            })
        }
        RequestUnion::ProgressRequest(_) => {
            stream.ask_progress();
            None
        }
    }
}

/// Handles a create request. As in etcd, a refusal is a response that is both `created` and
/// `canceled`, and the stream continues.
fn create<B: MemberApi>(
    context: &Context<B>,
    user: &mut OpenCall,
    stream: &mut WatchStream,
    memory: &mut Grant,
    request: pb::WatchCreateRequest,
) -> pb::WatchResponse {
    let created = |watch_id, revision| pb::WatchResponse {
        header: Some(header(&context.api, revision)),
        watch_id,
        created: true,
        ..pb::WatchResponse::default()
    };
    match add_watcher(context, user, stream, memory, request) {
        // A client resumes from this header, so it must be the revision that the watcher follows.
        Ok(WatchCreated { id, revision }) => created(id, revision),
        Err(cancel_reason) => {
            let created = created(NO_WATCHER, stream.revision());
            pb::WatchResponse { canceled: true, cancel_reason, ..created }
        }
    }
}

/// Authorises and adds a watcher. The error is the reason for the refusal.
fn add_watcher<B: MemberApi>(
    context: &Context<B>,
    user: &mut OpenCall,
    stream: &mut WatchStream,
    memory: &mut Grant,
    request: pb::WatchCreateRequest,
) -> Result<WatchCreated, String> {
    let filters = |filter: FilterType| request.filters.contains(&(filter as i32));
    let (no_put, no_delete) = (filters(FilterType::Noput), filters(FilterType::Nodelete));
    let key = if request.key.is_empty() { b"\0".as_slice().into() } else { request.key };
    // As in etcd, a negative start revision is rejected first.
    if request.start_revision >= 0 {
        let access = Access::Read(&key, &request.range_end);
        if let Err(error) = user.authorize_new(&context.guard, &context.api, access) {
            let keys = || request_text::of_keys(&key, &request.range_end);
            audit::record_refusal(context, Method::Watch, user.credentials(), error.text(), keys);
            return Err(status_text(error));
        }
    }
    if !memory.claim(stream.memory_bytes() + key.len() + request.range_end.len()) {
        return Err(ApiError::TooManyRequests.text().to_owned());
    }
    let watch = WatchRequest {
        id: request.watch_id,
        key,
        range_end: request.range_end,
        start_revision: request.start_revision,
        prev_kv: request.prev_kv,
        progress: request.progress_notify,
        fragments: request.fragment,
        no_put,
        no_delete,
    };
    stream.create(watch).map_err(|refusal| match refusal {
        WatchRefusal::Negative => ApiError::Compacted.text().to_owned(),
        WatchRefusal::EmptyRange => WATCH_EMPTY_RANGE.to_owned(),
        WatchRefusal::DuplicateId => WATCH_DUPLICATE_ID.to_owned(),
    })
}
