//! Errors as JSON. etcd 3.6 changed their form, so `--reported-version` chooses it.

use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use serde_json::json;
use tonic::{Code, Status};

use super::{HttpResponse, with_json};
use crate::http_common::text;
use crate::settings::Versions;

/// The major version of the library grpc-gateway, whose form of errors etcd has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ErrorFormat {
    /// Up to etcd 3.5.
    V1,
    /// Since etcd 3.6.
    V2,
}

impl ErrorFormat {
    pub(super) fn of(version: &Versions) -> ErrorFormat {
        if version.is_before(3, 6) { ErrorFormat::V1 } else { ErrorFormat::V2 }
    }

    /// The response to a unary call that failed.
    pub(super) fn response(self, status: &Status) -> HttpResponse {
        let (code, message) = (status.code() as i32, status.message());
        let body = match self {
            ErrorFormat::V1 => json!({"error": message, "code": code, "message": message}),
            ErrorFormat::V2 => json!({"code": code, "message": message}),
        };
        with_json(status_of(status.code()), body.to_string())
    }

    /// The last line of a stream that failed.
    pub(super) fn line(self, status: &Status) -> Bytes {
        let (code, message, http) =
            (status.code() as i32, status.message(), status_of(status.code()));
        let error = match self {
            ErrorFormat::V1 => json!({
                "grpc_code": code,
                "http_code": http.as_u16(),
                "message": message,
                "http_status": http.canonical_reason().unwrap_or("Client Closed Request"),
            }),
            ErrorFormat::V2 => json!({"code": code, "message": message}),
        };
        format!("{}\n", json!({"error": error})).into()
    }

    pub(super) fn not_found(self) -> HttpResponse {
        match self {
            ErrorFormat::V1 => text(StatusCode::NOT_FOUND, "Not Found"),
            ErrorFormat::V2 => self.response(&Status::not_found("Not Found")),
        }
    }

    pub(super) fn wrong_method(self) -> HttpResponse {
        let mut response = match self {
            ErrorFormat::V1 => text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed"),
            ErrorFormat::V2 => self.response(&Status::unimplemented("Method Not Allowed")),
        };
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("POST"));
        response
    }
}

/// The HTTP status for a gRPC code, as grpc-gateway maps it.
pub(super) fn status_of(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::from_u16(499).expect("499 is a valid HTTP status"),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reported_version_chooses_the_form_of_an_error() {
        let error = |version| {
            let format = ErrorFormat::of(&Versions::compatible_with(version));
            let line = format.line(&Status::unavailable("no"));
            serde_json::from_slice::<serde_json::Value>(&line).expect("it is JSON")["error"].take()
        };
        let http_status = "Service Unavailable";
        let old =
            json!({"grpc_code": 14, "http_code": 503, "message": "no", "http_status": http_status});
        assert_eq!(error("3.5.36"), old);
        assert_eq!(error("3.10.0"), json!({"code": 14, "message": "no"}));
    }
}
