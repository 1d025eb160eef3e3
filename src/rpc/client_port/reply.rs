//! Helpers that build plain HTTP responses, for everything except gRPC.

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_LENGTH, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Response, StatusCode};

use crate::service::GrpcCode;

/// The maximum length of an error message. Messages are truncated because they may quote the
/// request.
const MAX_ERROR_BYTES: usize = 1 << 10;

pub(super) const JSON: &str = "application/json";
pub(super) const TEXT: &str = "text/plain; charset=utf-8";
/// The content type of Prometheus' text format.
pub(super) const METRICS: &str = "text/plain; version=0.0.4";

/// Returns the status and headers of a response. Without `len_bytes`, HTTP/1.1 sends the body with
/// chunked encoding.
pub(super) fn head(
    status: StatusCode,
    content_type: &'static str,
    len_bytes: Option<usize>,
) -> Response<()> {
    let mut head = Response::new(());
    *head.status_mut() = status;
    let headers = head.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.extend(len_bytes.map(|len| (CONTENT_LENGTH, HeaderValue::from(len))));
    head
}

pub(super) fn with_body(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<Bytes> {
    let body = body.into();
    head(status, content_type, Some(body.len())).map(|()| body)
}

pub(super) fn http_status(code: GrpcCode) -> StatusCode {
    StatusCode::from_u16(code.http_status()).expect("it has three digits")
}

pub(super) fn truncated(message: &str) -> &str {
    &message[..message.floor_char_boundary(MAX_ERROR_BYTES)]
}

pub(super) fn not_found() -> Response<Bytes> {
    with_body(StatusCode::NOT_FOUND, TEXT, "404 page not found\n")
}

pub(super) fn method_not_allowed(verb: &'static str, body: &'static str) -> Response<Bytes> {
    let mut response = with_body(StatusCode::METHOD_NOT_ALLOWED, TEXT, body);
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(verb));
    response
}
