//! Encodes errors as JSON, in the same format as etcd's gateway.

use bytes::Bytes;
use http::Response;

use crate::rpc::client::reply::{self, JSON};
use crate::service::Code;

/// Returns the response to a request that has failed.
pub(in crate::rpc::client) fn failure(code: Code, message: &str) -> Response<Bytes> {
    reply::whole(reply::status_of(code), JSON, object(code, message))
}

/// Returns the response of a stream that has failed before its first message.
pub(in crate::rpc::client) fn stream_failure(code: Code, message: &str) -> Response<Bytes> {
    reply::head(reply::status_of(code), JSON, None).map(|()| error_line(code, message))
}

/// Returns the final line of a failed stream, of the form `{"error": ...}`.
pub(in crate::rpc::client) fn error_line(code: Code, message: &str) -> Bytes {
    format!("{{\"error\":{}}}\n", object(code, message)).into()
}

fn object(code: Code, message: &str) -> String {
    serde_json::json!({ "code": code as u8, "message": reply::shortened(message) }).to_string()
}
