//! The codec of `/kv/KEY`, where the HTTP body is the raw value, and the URL and headers carry
//! everything else. [`KeyCall`] maps such a request to a method of the service.

mod list;

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, ETAG, IF_MATCH,
    IF_NONE_MATCH, WWW_AUTHENTICATE,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method as Verb, Response, StatusCode};
use serde_json::json;

use super::reply;
use crate::service::{
    self, ApiFamily, Error, ErrorStatus, GrpcCode, KeyCall, KeyReply, KeyResult, KeyVerb,
    TxnLimits, WriteOutcome,
};
use list::ListWriter;

pub(super) const PREFIX: &str = "/kv/";
const BINARY: &str = "application/octet-stream";
/// The content type of a value that is valid UTF-8. Without a charset, Python's `requests` guesses
/// one, and garbles short texts. No browser renders this type.
const TEXT: &str = "application/octet-stream; charset=utf-8";

/// The request decoder for `/kv/KEY`. [`RequestDecoder`](super::codec::RequestDecoder) documents
/// the methods.
pub(super) struct RawDecoder {
    call: Rc<KeyCall>,
    limits: TxnLimits,
    /// The size of the whole body. It is known from `Content-Length`, or once the body has ended.
    content_length: Option<usize>,
    value: BytesMut,
}

/// The response encoder for `/kv/KEY`.
pub(super) struct RawEncoder {
    call: Rc<KeyCall>,
    /// The HTTP status and headers for the response that was pushed.
    head: Response<()>,
    /// The writer of the remaining body, if the response is a list of keys.
    list: Option<ListWriter>,
}

/// Parses a request whose path is `/kv/` followed by `path`. Returns `None` if the HTTP method is
/// not supported.
pub(super) fn parse(path: &str, head: &Parts) -> Result<Option<KeyCall>, Error> {
    let verb = match head.method {
        Verb::GET => KeyVerb::Get,
        Verb::HEAD => KeyVerb::Head,
        Verb::PUT => KeyVerb::Put,
        Verb::POST if head.uri.query().is_some() => KeyVerb::Post,
        Verb::DELETE => KeyVerb::Delete,
        _ => return Ok(None),
    };

    let field = |name: HeaderName| {
        let lines: Vec<_> = head.headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
        (!lines.is_empty()).then(|| lines.join(&b','))
    };

    let is_encoded =
        field(CONTENT_ENCODING).is_some_and(|encoding| !encoding.eq_ignore_ascii_case(b"identity"));
    // Reject these headers, because ignoring them would store a different value than the client
    // intended.
    if verb == KeyVerb::Put && (is_encoded || head.headers.contains_key(CONTENT_RANGE)) {
        let message =
            "Content-Encoding and Content-Range are not supported; send the whole value as it is";
        return Err(Error::MalformedHeader(message.to_owned()));
    }

    let query = head.uri.query();
    let if_match = field(IF_MATCH);
    let if_none_match = field(IF_NONE_MATCH);
    KeyCall::parse(verb, path.as_bytes(), query, if_match.as_deref(), if_none_match.as_deref())
        .map(Some)
}

impl RawDecoder {
    pub(super) fn new(call: Rc<KeyCall>, limits: TxnLimits, headers: &HeaderMap) -> RawDecoder {
        let content_length =
            headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        RawDecoder { call, limits, content_length, value: BytesMut::new() }
    }

    pub(super) fn push(&mut self, data: &[u8]) {
        self.value.extend_from_slice(data);
    }

    /// Returns true once the body has ended. Rejects an oversized `Content-Length` before the body
    /// is read, and so before HTTP/1.1 sends `100 Continue`.
    pub(super) fn is_complete(&mut self, has_ended: bool) -> Result<bool, Error> {
        let bytes = self.value.len().max(self.content_length.unwrap_or(0));
        if bytes > self.limits.bytes {
            return Err(Error::MessageTooLarge(bytes, self.limits.bytes));
        }
        if has_ended {
            self.content_length = Some(bytes);
        }
        Ok(has_ended)
    }

    pub(super) fn needed_bytes(&self, small_bytes: usize) -> usize {
        if self.value.len() <= small_bytes && self.content_length != Some(self.value.len()) {
            return self.value.len();
        }
        self.call.overhead_bytes() + self.content_length.unwrap_or(self.limits.bytes)
    }

    pub(super) fn reserve(&mut self) {
        let bytes = self.content_length.unwrap_or(self.limits.bytes);
        self.value.reserve(bytes.saturating_sub(self.value.len()));
    }

    pub(super) fn missing_bytes(&self) -> usize {
        self.content_length.unwrap_or(self.limits.bytes).saturating_sub(self.value.len())
    }

    pub(super) fn take(&mut self, work_bytes: &mut usize) -> Bytes {
        let message = self.call.request(std::mem::take(&mut self.value).freeze());
        *work_bytes += message.len();
        message
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.call.overhead_bytes() + self.value.len()
    }
}

impl RawEncoder {
    pub(super) fn new(call: Rc<KeyCall>) -> RawEncoder {
        let head = reply::head(StatusCode::INTERNAL_SERVER_ERROR, BINARY, Some(0));
        RawEncoder { call, head, list: None }
    }

    pub(super) fn push(&mut self, response: &service::Response, chunks: &mut VecDeque<Bytes>) {
        let KeyReply { result, revision, ttl_s } = self.call.reply(response);
        let (mut head, body) = respond(&result).into_parts();
        if let Some(revision) = revision {
            head.headers.insert("mokv-revision", revision.into());
        }
        if let Some(ttl_s) = ttl_s {
            head.headers.insert("mokv-ttl", ttl_s.into());
        }
        self.head = Response::from_parts(head, ());

        match (result, revision) {
            _ if self.call.verb == KeyVerb::Head => {}
            (KeyResult::List(list), Some(at)) => self.list = Some(ListWriter::new(at, list)),
            _ => chunks.extend((!body.is_empty()).then_some(body)),
        }
    }

    pub(super) fn fill(&mut self, chunks: &mut VecDeque<Bytes>) {
        let Some((chunk, is_last)) = self.list.as_mut().map(ListWriter::next_chunk) else { return };
        chunks.push_back(chunk);
        if is_last {
            self.list = None;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.list.is_none()
    }

    pub(super) fn head(&self, content_length: Option<usize>) -> Response<()> {
        let mut head = self.head.clone();
        if let Some(bytes @ 1..) = content_length {
            head.headers_mut().insert(CONTENT_LENGTH, bytes.into());
        }
        head
    }
}

/// Converts a result to an HTTP response. For a list, the body is left empty, because it is written
/// in chunks later.
fn respond(result: &KeyResult) -> Response<Bytes> {
    let empty = |status| reply::head(status, BINARY, None).map(|()| Bytes::new());
    let (mut response, revision) = match result {
        KeyResult::Value(at, value) => {
            let content_type = if str::from_utf8(value).is_ok() { TEXT } else { BINARY };
            (reply::with_body(StatusCode::OK, content_type, value.clone()), at)
        }
        KeyResult::NotModified(at) => (empty(StatusCode::NOT_MODIFIED), at),
        KeyResult::Created(at) => (reply::with_body(StatusCode::CREATED, BINARY, ""), at),
        KeyResult::Written(at) => (empty(StatusCode::NO_CONTENT), at),
        KeyResult::NotFound => return failure(&Error::KeyNotFound.status(ApiFamily::Native)),
        KeyResult::List(_) => {
            return mark_private(
                reply::head(StatusCode::OK, reply::JSON, None).map(|()| Bytes::new()),
            );
        }
        KeyResult::NotLeased => {
            let message = "the key has no time to live; put it again with ttl";
            return rejection(StatusCode::NOT_FOUND, GrpcCode::NotFound, message);
        }
        KeyResult::Deleted | KeyResult::Renewed => {
            return mark_private(empty(StatusCode::NO_CONTENT));
        }
        KeyResult::OutOfBounds { value } => {
            let mut response = reply::with_body(StatusCode::CONFLICT, TEXT, value.to_string());
            response.headers_mut().insert("mokv-value", HeaderValue::from(*value));
            return mark_private(response);
        }
        KeyResult::PreconditionFailed => {
            let message =
                "the key fails If-Match or If-None-Match; nothing was done. Read it again";
            return rejection(
                StatusCode::PRECONDITION_FAILED,
                GrpcCode::FailedPrecondition,
                message,
            );
        }
    };

    let tag = HeaderValue::try_from(format!("\"{revision}\"")).expect("it is printable");
    response.headers_mut().insert(ETAG, tag);
    mark_private(response)
}

/// Returns the response to a call that has failed.
pub(super) fn failure(status: &ErrorStatus) -> Response<Bytes> {
    let http_status = match status.reason {
        // By their gRPC codes, one of these errors would get 429, which makes clients retry in
        // vain, and the other 400.
        "MESSAGE_TOO_LARGE" | "REQUEST_TOO_LARGE" => StatusCode::PAYLOAD_TOO_LARGE,
        // The request is well-formed, so this is no 400. A 409 has a number as its body.
        "NOT_A_NUMBER" | "NUMBER_OVERFLOW" => StatusCode::UNPROCESSABLE_ENTITY,
        "USER_EMPTY" | "OLD_AUTH_REVISION" => {
            let message = "send a current token of /v3/auth/authenticate in Authorization, or a password (curl -u)";
            return rejection(StatusCode::UNAUTHORIZED, GrpcCode::Unauthenticated, message);
        }
        "AUTH_FAILED" => {
            let message = "wrong user name or password";
            return rejection(StatusCode::UNAUTHORIZED, GrpcCode::Unauthenticated, message);
        }
        "COMPACTED" | "FUTURE_REVISION" => {
            let message = "the revision of this list is gone; start again at its first page";
            return rejection(StatusCode::GONE, status.code, message);
        }
        _ => reply::http_status(status.code),
    };
    error(http_status, status.code, &status.message, status.outcome)
}

/// Returns an error response for a request that had no effect, with an explicit HTTP status.
pub(super) fn rejection(status: StatusCode, code: GrpcCode, message: &str) -> Response<Bytes> {
    error(status, code, message, WriteOutcome::NotDone)
}

pub(super) fn method_not_allowed() -> Response<Bytes> {
    let message = "/kv/ takes GET, HEAD, PUT and DELETE; write a key with curl -X PUT";
    let mut response = rejection(StatusCode::METHOD_NOT_ALLOWED, GrpcCode::Unimplemented, message);
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD, PUT, DELETE"));
    response
}

fn error(
    status: StatusCode,
    code: GrpcCode,
    message: &str,
    outcome: WriteOutcome,
) -> Response<Bytes> {
    let message = reply::truncated(message);
    let outcome = <&str>::from(outcome);
    let body = json!({ "code": code as u8, "message": message, "outcome": outcome });
    let mut response = reply::with_body(status, reply::JSON, format!("{body}\n"));
    if status == StatusCode::UNAUTHORIZED {
        // Do not offer `Basic`: a browser would prompt for the password, and then send it on behalf
        // of any page.
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    mark_private(response)
}

/// Adds the headers that keep a response out of caches and away from pages of other origins. Errors
/// need them too, because even an error reveals whether a key exists.
fn mark_private(mut response: Response<Bytes>) -> Response<Bytes> {
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    response
}
