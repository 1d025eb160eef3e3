//! Encodes a status as the header fields that end every gRPC response.
//!
//! ```text
//!  grpc-status               decimal code, 0 for success
//!  grpc-message              text for people, percent-encoded
//!  grpc-status-details-bin   google.rpc.Status as protobuf, base64 without padding
//! ```

use std::collections::BTreeMap;
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::Simd;
use base64::engine::general_purpose::NO_PAD;
use bytes::Bytes;
use http::Response;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;
use prost_types::{Any, Duration};

use super::dialect::GrpcDialect;
use crate::proto::google::rpc;
use crate::service::{ApiFamily, ErrorStatus, GrpcCode};

/// The domain of every `ErrorInfo` of this server.
const ERROR_DOMAIN: &str = "mokv";

/// The header that lists the supported encodings, sent to a client that used an unsupported one.
const GRPC_ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
const GRPC_STATUS_DETAILS: HeaderName = HeaderName::from_static("grpc-status-details-bin");

const APPLICATION_GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const STATUS_OK: HeaderValue = HeaderValue::from_static("0");
const NO_MESSAGE: HeaderValue = HeaderValue::from_static("");

static BASE64: LazyLock<Simd> = LazyLock::new(|| Simd::standard(NO_PAD));

/// The maximum length of a status message, in bytes before percent-encoding. A message may quote
/// client input, and the trailers must fit the client's header list limit (8 KiB is common).
const MAX_STATUS_MESSAGE_BYTES: usize = 1 << 10;

/// Returns the initial headers of a gRPC response.
pub(in crate::rpc::client_port) fn head() -> Response<()> {
    let mut head = Response::new(());
    *head.headers_mut() = HeaderMap::with_capacity(1);
    head.headers_mut().insert(CONTENT_TYPE, APPLICATION_GRPC);
    head
}

/// Returns the trailers of a successful call. In etcd's API they include an empty `grpc-message`,
/// because etcd sends one and Erlang's `eetcd` expects it.
pub(in crate::rpc::client_port) fn success(api: ApiFamily) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    trailers.insert(GRPC_STATUS, STATUS_OK);
    if api == ApiFamily::Etcd {
        trailers.insert(GRPC_MESSAGE, NO_MESSAGE);
    }
    trailers
}

/// Returns the trailers of a response whose headers were already sent. They report `failure`, or
/// success if that is `None`.
pub(in crate::rpc::client_port) fn trailers(
    failure: Option<&ErrorStatus>,
    dialect: GrpcDialect,
) -> HeaderMap {
    let Some(status) = failure else {
        return success(if dialect == GrpcDialect::Native {
            ApiFamily::Native
        } else {
            ApiFamily::Etcd
        });
    };

    let mut trailers = HeaderMap::with_capacity(3);
    put_status(status, &mut trailers);
    if dialect == GrpcDialect::Strict {
        trailers.remove(GRPC_STATUS_DETAILS);
    }
    trailers
}

/// Returns an error response that consists of a single HEADERS frame ("Trailers-Only").
pub(in crate::rpc::client_port) fn failure(status: &ErrorStatus) -> Response<Bytes> {
    let mut response = head().map(|()| Bytes::new());
    put_status(status, response.headers_mut());
    if status.code == GrpcCode::Unimplemented {
        response
            .headers_mut()
            .insert(GRPC_ACCEPT_ENCODING, HeaderValue::from_static("identity,gzip"));
    }
    response
}

/// Adds the status code, the message and the details of an error to `trailers`.
fn put_status(status: &ErrorStatus, trailers: &mut HeaderMap) {
    let message = truncated(&status.message);
    trailers.insert(GRPC_STATUS, HeaderValue::from(status.code as u16));
    trailers.insert(GRPC_MESSAGE, header_value(percent_encoded(message)));
    let details = BASE64.encode(details(status).encode_to_vec());
    trailers.insert(GRPC_STATUS_DETAILS, header_value(details));
}

fn header_value(text: String) -> HeaderValue {
    HeaderValue::try_from(text).expect("percent-encoding and base64 give printable ASCII only")
}

/// Converts an error status to a `google.rpc.Status`, with an `ErrorInfo` and, if it has a retry
/// delay, a `RetryInfo`.
pub(in crate::rpc::client_port) fn details(status: &ErrorStatus) -> rpc::Status {
    let mut metadata: BTreeMap<String, String> =
        status.metadata.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect();
    metadata.insert("outcome".to_owned(), <&str>::from(status.outcome).to_owned());
    let info = rpc::ErrorInfo {
        reason: status.reason.to_owned(),
        domain: ERROR_DOMAIN.to_owned(),
        metadata,
    };

    let mut details = vec![pack_any("google.rpc.ErrorInfo", &info)];
    if let Some(retry_after_ms) = status.retry_after_ms {
        let retry_delay = Some(Duration {
            seconds: (retry_after_ms / 1_000).cast_signed(),
            nanos: (retry_after_ms % 1_000 * 1_000_000) as i32,
        });
        details.push(pack_any("google.rpc.RetryInfo", &rpc::RetryInfo { retry_delay }));
    }

    rpc::Status {
        code: status.code as i32,
        message: truncated(&status.message).to_owned(),
        details,
    }
}

fn pack_any(name: &str, message: &impl Message) -> Any {
    Any { type_url: format!("type.googleapis.com/{name}"), value: message.encode_to_vec() }
}

fn truncated(message: &str) -> &str {
    &message[..message.floor_char_boundary(MAX_STATUS_MESSAGE_BYTES)]
}

/// Encodes `%` and all bytes but printable ASCII as `%XX`.
fn percent_encoded(message: &str) -> String {
    const ENCODED: &AsciiSet = &CONTROLS.add(b'%');
    utf8_percent_encode(message, ENCODED).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::service::Error;

    fn percent_decoded(text: &str) -> Vec<u8> {
        let mut bytes = text.bytes();
        let mut out = Vec::new();
        while let Some(byte) = bytes.next() {
            let mut hex = || char::from(bytes.next().unwrap()).to_digit(16).unwrap() as u8;
            out.push(if byte == b'%' { hex() << 4 | hex() } else { byte });
        }
        out
    }

    #[test]
    fn a_failure_has_a_code_details_and_a_retry_delay() {
        let mut trailers = HeaderMap::new();
        put_status(&Error::OutcomeUnknown.status(ApiFamily::Native), &mut trailers);
        assert_eq!(trailers[GRPC_STATUS], "14");
        let details = BASE64.decode(&trailers[GRPC_STATUS_DETAILS]).unwrap();
        let details = rpc::Status::decode(details.as_slice()).unwrap();
        assert_eq!(details.code, 14);
        let info = rpc::ErrorInfo::decode(details.details[0].value.as_slice()).unwrap();
        assert_eq!((info.reason.as_str(), info.domain.as_str()), ("OUTCOME_UNKNOWN", "mokv"));
        assert_eq!(info.metadata["outcome"], "unknown");
        let retry = rpc::RetryInfo::decode(details.details[1].value.as_slice()).unwrap();
        assert_eq!(retry.retry_delay, Some(Duration { seconds: 0, nanos: 100_000_000 }));
    }

    #[test]
    fn a_message_that_quotes_a_huge_input_is_cut_at_a_character() {
        let mut trailers = HeaderMap::new();
        put_status(
            &Error::UnknownMethod("ö".repeat(5_000)).status(ApiFamily::Native),
            &mut trailers,
        );
        let message = percent_decoded(trailers[GRPC_MESSAGE].to_str().unwrap());
        assert!(message.len() <= MAX_STATUS_MESSAGE_BYTES);
        assert!(String::from_utf8(message).unwrap().ends_with('ö'));
    }

    proptest! {
        #[test]
        fn percent_encoding_reads_back_and_is_printable(message in ".{0,60}") {
            let encoded = percent_encoded(&message);
            prop_assert!(encoded.bytes().all(|byte| (0x20..0x7f).contains(&byte)));
            prop_assert_eq!(percent_decoded(&encoded), message.as_bytes());
        }
    }
}
