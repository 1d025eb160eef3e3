//! The codec of `/kv/KEY`: a body is a value, and the head has all else. [`KeyCall`] maps it to a method.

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
    self, Api, Code, Error, KeyCall, KeyResult, KeyVerb, Outcome, Status, TxnLimits,
};

pub(super) const PREFIX: &str = "/kv/";
const BINARY: &str = "application/octet-stream";

/// See [`Decoder`](super::codec::Decoder), which describes the methods.
pub(super) struct RawDecoder {
    call: Rc<KeyCall>,
    limits: TxnLimits,
    /// The size of the body, if the head states it or the body has ended.
    whole_bytes: Option<usize>,
    value: BytesMut,
}

pub(super) struct RawEncoder {
    call: Rc<KeyCall>,
    /// The head of the pushed response.
    pub(super) head: Response<()>,
}

/// Returns the call for the `path` after `/kv/`, or `None` if the route lacks the HTTP method.
pub(super) fn parse(path: &str, head: &Parts) -> Result<Option<KeyCall>, Error> {
    let verb = match head.method {
        Verb::GET => KeyVerb::Get,
        Verb::HEAD => KeyVerb::Head,
        Verb::PUT => KeyVerb::Put,
        Verb::DELETE => KeyVerb::Delete,
        _ => return Ok(None),
    };
    let field = |name: HeaderName| {
        let lines: Vec<_> = head.headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
        (!lines.is_empty()).then(|| lines.join(&b','))
    };
    let is_encoded =
        field(CONTENT_ENCODING).is_some_and(|it| !it.eq_ignore_ascii_case(b"identity"));
    // Ignoring these would use another key or value than the client means. Both transports turn a
    // fragment into a query.
    let fault = if head.uri.query().is_some() {
        "/kv/ takes no query or fragment; write a ? of the key as %3F, and a # as %23"
    } else if verb == KeyVerb::Put && (is_encoded || head.headers.contains_key(CONTENT_RANGE)) {
        "Content-Encoding and Content-Range are not supported; send the whole value as it is"
    } else {
        let (matched, unmatched) = (field(IF_MATCH), field(IF_NONE_MATCH));
        let call = KeyCall::parse(verb, path.as_bytes(), matched.as_deref(), unmatched.as_deref());
        return call.map(Some);
    };
    Err(Error::MalformedHeader(fault.to_owned()))
}

impl RawDecoder {
    pub(super) fn new(call: Rc<KeyCall>, limits: TxnLimits, headers: &HeaderMap) -> RawDecoder {
        let whole_bytes = headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
        RawDecoder { call, limits, whole_bytes, value: BytesMut::new() }
    }

    pub(super) fn push(&mut self, data: &[u8]) {
        self.value.extend_from_slice(data);
    }

    /// Refuses a stated size before the body is read, and so before HTTP/1.1 sends `100 Continue`.
    pub(super) fn is_complete(&mut self, has_ended: bool) -> Result<bool, Error> {
        let bytes = self.value.len().max(self.whole_bytes.unwrap_or(0));
        if bytes > self.limits.bytes {
            return Err(Error::MessageTooLarge(bytes, self.limits.bytes));
        }
        if has_ended {
            self.whole_bytes = Some(bytes);
        }
        Ok(has_ended)
    }

    pub(super) fn needed_bytes(&self, small_bytes: usize) -> usize {
        if self.value.len() <= small_bytes && self.whole_bytes != Some(self.value.len()) {
            return self.value.len();
        }
        self.call.overhead_bytes() + self.whole_bytes.unwrap_or(self.limits.bytes)
    }

    pub(super) fn reserve(&mut self) {
        let bytes = self.whole_bytes.unwrap_or(self.limits.bytes);
        self.value.reserve(bytes.saturating_sub(self.value.len()));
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
        RawEncoder { call, head: reply::head(StatusCode::INTERNAL_SERVER_ERROR, BINARY, Some(0)) }
    }

    pub(super) fn push(&mut self, response: &service::Response, chunks: &mut VecDeque<Bytes>) {
        let response = match self.call.result(response) {
            Ok(result) => respond(result),
            Err(error) => failure(&error.status(Api::Native)),
        };
        let has_body = self.call.verb != KeyVerb::Head && !response.body().is_empty();
        self.head = response.map(|body| chunks.extend(has_body.then_some(body)));
    }
}

fn respond(result: KeyResult) -> Response<Bytes> {
    let empty = |status| reply::head(status, BINARY, None).map(|()| Bytes::new());
    let (mut response, revision) = match result {
        KeyResult::Value(at, value) => (reply::whole(StatusCode::OK, BINARY, value), at),
        KeyResult::NotModified(at) => (empty(StatusCode::NOT_MODIFIED), at),
        KeyResult::Created(at) => (reply::whole(StatusCode::CREATED, BINARY, ""), at),
        KeyResult::Written(at) => (empty(StatusCode::NO_CONTENT), at),
        KeyResult::Deleted => return private(empty(StatusCode::NO_CONTENT)),
        KeyResult::PreconditionFailed => {
            let message =
                "the key fails If-Match or If-None-Match; nothing was done. Read it again";
            return refusal(StatusCode::PRECONDITION_FAILED, Code::FailedPrecondition, message);
        }
    };
    let tag = HeaderValue::try_from(format!("\"{revision}\"")).expect("it is printable");
    response.headers_mut().insert(ETAG, tag);
    private(response)
}

/// Returns the response to a call that has failed.
pub(super) fn failure(status: &Status) -> Response<Bytes> {
    let http_status = match status.reason {
        // Their codes would give 429, on which clients retry, and 400.
        "MESSAGE_TOO_LARGE" | "REQUEST_TOO_LARGE" => StatusCode::PAYLOAD_TOO_LARGE,
        "USER_EMPTY" | "OLD_AUTH_REVISION" => {
            let message = "send a current token of /v3/auth/authenticate in Authorization";
            return refusal(StatusCode::UNAUTHORIZED, Code::Unauthenticated, message);
        }
        _ => reply::status_of(status.code),
    };
    error(http_status, status.code, &status.message, status.outcome)
}

/// Returns an error that only HTTP has, and that has changed nothing.
pub(super) fn refusal(status: StatusCode, code: Code, message: &str) -> Response<Bytes> {
    error(status, code, message, Outcome::NotDone)
}

pub(super) fn method_not_allowed() -> Response<Bytes> {
    let message = "/kv/ takes GET, HEAD, PUT and DELETE; write a key with curl -X PUT";
    let mut response = refusal(StatusCode::METHOD_NOT_ALLOWED, Code::Unimplemented, message);
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD, PUT, DELETE"));
    response
}

fn error(status: StatusCode, code: Code, message: &str, outcome: Outcome) -> Response<Bytes> {
    let (message, outcome) = (reply::shortened(message), <&str>::from(outcome));
    let body = json!({ "code": code as u8, "message": message, "outcome": outcome });
    let mut response = reply::whole(status, reply::JSON, format!("{body}\n"));
    if status == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    private(response)
}

/// Keeps a response from caches and from pages of other origins. Even an error tells whether a key exists.
fn private(mut response: Response<Bytes>) -> Response<Bytes> {
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    response
}
