//! gRPC's standard health service. Only the server as a whole has a state, named by the empty
//! string: it is serving whenever it responds.

use bytes::Bytes;
use http::Response;
use tonic::Status;

use super::body::Body;
use super::{Call, Received, framing};
use crate::auth::Credentials;
use crate::context::Context;
use crate::proto::health as pb;
use pb::health_check_response::ServingStatus;

pub(crate) async fn check<B>(
    _: &Context<B>,
    _: Credentials<'_>,
    request: Received<pb::HealthCheckRequest>,
) -> Result<Bytes, Status> {
    if !request.message.service.is_empty() {
        return Err(Status::not_found("unknown service"));
    }
    framing::encode(&response(ServingStatus::Serving))
}

/// Sends only one message, since the state never changes.
pub(crate) async fn watch<B>(
    context: &Context<B>,
    _: Credentials<'_>,
    request: Received<pb::HealthCheckRequest>,
    call: Call,
) -> Response<Body> {
    let known = request.message.service.is_empty();
    let status = if known { ServingStatus::Serving } else { ServingStatus::ServiceUnknown };
    match framing::encode(&response(status)) {
        Ok(frame) => call.once_then_pending(frame, context.shutdown.watch()),
        Err(status) => call.failed(status),
    }
}

fn response(status: ServingStatus) -> pb::HealthCheckResponse {
    pb::HealthCheckResponse { status: status as i32 }
}
