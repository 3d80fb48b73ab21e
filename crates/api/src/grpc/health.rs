//! gRPC's standard health service. Only the server as a whole has a state, named by the empty
//! string: it is serving whenever it responds.

use bytes::Bytes;
use tonic::Status;

use super::{Received, framing};
use crate::proto::health as pb;
use pb::health_check_response::ServingStatus;

pub(crate) fn check(request: Received<pb::HealthCheckRequest>) -> Result<Bytes, Status> {
    if !request.message.service.is_empty() {
        return Err(Status::not_found("unknown service"));
    }
    framing::encode(&response(ServingStatus::Serving))
}

/// The only message of a health watch, since the state never changes.
pub(crate) fn watch(request: Received<pb::HealthCheckRequest>) -> Result<Bytes, Status> {
    let known = request.message.service.is_empty();
    let status = if known { ServingStatus::Serving } else { ServingStatus::ServiceUnknown };
    framing::encode(&response(status))
}

fn response(status: ServingStatus) -> pb::HealthCheckResponse {
    pb::HealthCheckResponse { status: status as i32 }
}
