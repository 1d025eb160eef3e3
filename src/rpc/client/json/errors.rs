//! Encodes a failure as etcd's gateway does.

use bytes::Bytes;
use http::{Response, StatusCode};

use crate::rpc::client::reply::{self, JSON};
use crate::service::Code;

/// The longest message of an error, which may quote the request.
const MAX_ERROR_BYTES: usize = 1 << 10;

/// Returns the response to a request that has failed.
pub(in crate::rpc::client) fn failure(code: Code, message: &str) -> Response<Bytes> {
    reply::whole(status(code), JSON, object(code, message))
}

/// Returns the response of a stream that has failed before its first message.
pub(in crate::rpc::client) fn stream_failure(code: Code, message: &str) -> Response<Bytes> {
    reply::head(status(code), JSON, None).map(|()| error_line(code, message))
}

/// Returns the last message of a stream that has failed.
pub(in crate::rpc::client) fn error_line(code: Code, message: &str) -> Bytes {
    format!("{{\"error\":{}}}\n", object(code, message)).into()
}

fn object(code: Code, message: &str) -> String {
    let message = &message[..message.floor_char_boundary(MAX_ERROR_BYTES)];
    serde_json::json!({ "code": code as u8, "message": message }).to_string()
}

fn status(code: Code) -> StatusCode {
    StatusCode::from_u16(code.http_status()).expect("it has three digits")
}
