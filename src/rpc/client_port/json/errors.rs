//! Encodes errors as JSON, in the same format as etcd's gateway.

use bytes::Bytes;
use http::Response;

use crate::rpc::client_port::reply::{self, JSON};
use crate::service::GrpcCode;

/// Returns the response to a request that has failed.
pub(in crate::rpc::client_port) fn failure(code: GrpcCode, message: &str) -> Response<Bytes> {
    reply::with_body(reply::http_status(code), JSON, object(code, message))
}

/// Returns the response of a stream that has failed before its first message.
pub(in crate::rpc::client_port) fn stream_failure(
    code: GrpcCode,
    message: &str,
) -> Response<Bytes> {
    reply::head(reply::http_status(code), JSON, None).map(|()| error_line(code, message))
}

/// Returns the final line of a failed stream, of the form `{"error": ...}`.
pub(in crate::rpc::client_port) fn error_line(code: GrpcCode, message: &str) -> Bytes {
    format!("{{\"error\":{}}}\n", object(code, message)).into()
}

fn object(code: GrpcCode, message: &str) -> String {
    serde_json::json!({ "code": code as u8, "message": reply::truncated(message) }).to_string()
}
