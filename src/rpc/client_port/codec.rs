//! Dispatches the decoding of requests and the encoding of responses to the codec of a call: gRPC,
//! JSON, or the raw values of `/kv/KEY`.
//!
//! Two parameters recur. `small_bytes` is the size up to which a message is read without waiting
//! for the memory budget of large requests. `work_bytes` counts the bytes that the connection has
//! decompressed or converted, so that it can yield to other connections when that is much.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, StatusCode};

use super::grpc::framing::{MessageAssembler, PREFIX_BYTES, put_prefix};
use super::grpc::{self, GrpcDecoder, GrpcDialect};
use super::json::{self, JsonDecoder, JsonEncoder};
use super::raw::{self, RawDecoder, RawEncoder};
use super::reply;
use crate::service::{ApiFamily, EncodeResponse, Error, ErrorStatus, Method, Response};

/// The format of a call's request and response bodies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BodyCodec {
    Grpc { is_gzip: bool },
    Json,
    Raw,
}

/// Converts the bytes of a request body into protobuf-encoded messages.
pub(super) enum RequestDecoder {
    Grpc(GrpcDecoder),
    Json(Box<JsonDecoder>),
    Raw(Box<RawDecoder>),
}

/// Converts the responses of a call into the chunks of an HTTP body.
pub(super) enum ResponseEncoder {
    Grpc(GrpcDialect),
    Json(Box<JsonEncoder>),
    Raw(Box<RawEncoder>),
}

impl BodyCodec {
    /// Converts `error` to the code and message that the client sees. They differ between etcd's
    /// API and mökv's own, and the codec and `method` determine which API the client has called.
    pub(super) fn status(self, method: Method, error: &Error) -> ErrorStatus {
        error.status(match self {
            BodyCodec::Grpc { .. } => method.properties().api,
            BodyCodec::Json => ApiFamily::Etcd,
            BodyCodec::Raw => ApiFamily::Native,
        })
    }

    /// Returns the response to a call that failed before its response headers were sent.
    /// `submitted_method` is the call's method, or `None` if the request was rejected before it was
    /// submitted for execution. JSON needs it, because a stream that has started reports errors in
    /// a different format.
    pub(super) fn failure(
        self,
        status: &ErrorStatus,
        submitted_method: Option<Method>,
    ) -> http::Response<Bytes> {
        match self {
            BodyCodec::Grpc { .. } => grpc::failure(status),
            BodyCodec::Json if submitted_method.is_some_and(json::is_stream) => {
                json::stream_failure(status.code, &status.message)
            }
            BodyCodec::Json => json::failure(status.code, &status.message),
            BodyCodec::Raw => raw::failure(status),
        }
    }
}

impl RequestDecoder {
    /// Appends the next bytes of the body.
    pub(super) fn push(&mut self, data: Bytes) {
        match self {
            RequestDecoder::Grpc(decoder) => decoder.assembler.push(data),
            RequestDecoder::Json(decoder) => decoder.push(&data),
            RequestDecoder::Raw(decoder) => decoder.push(&data),
        }
    }

    /// Returns true if the next message is complete, or the body has ended without one. If the call
    /// takes a single request, that is complete only at the end of the body.
    ///
    /// Call this first: the other methods refer to the next message as this method last found it.
    pub(super) fn is_complete(
        &mut self,
        has_ended: bool,
        work_bytes: &mut usize,
    ) -> Result<bool, Error> {
        match self {
            RequestDecoder::Grpc(decoder) => decoder.is_complete(has_ended),
            RequestDecoder::Json(decoder) => decoder.is_complete(has_ended, work_bytes),
            RequestDecoder::Raw(decoder) => decoder.is_complete(has_ended),
        }
    }

    /// Returns how much memory to reserve for the next message: an upper bound for its decoded
    /// size. While at most `small_bytes` of the message have arrived, may return the size received
    /// so far instead, so that no reservation is needed yet.
    pub(super) fn needed_bytes(&self, small_bytes: usize) -> usize {
        match self {
            RequestDecoder::Grpc(decoder) => decoder.needed_bytes(small_bytes),
            RequestDecoder::Json(decoder) => decoder.needed_bytes(small_bytes),
            RequestDecoder::Raw(decoder) => decoder.needed_bytes(small_bytes),
        }
    }

    /// Allocates the buffer for the whole next message at once, so that it does not grow in steps.
    pub(super) fn reserve(&mut self) {
        match self {
            RequestDecoder::Grpc(decoder) => decoder.reserve(),
            RequestDecoder::Json(decoder) => decoder.reserve(),
            RequestDecoder::Raw(decoder) => decoder.reserve(),
        }
    }

    /// Returns an upper bound for the bytes of the next message that have not arrived yet, or 0 if
    /// that is unknown.
    pub(super) fn missing_bytes(&self) -> usize {
        match self {
            RequestDecoder::Grpc(decoder) => decoder.missing_bytes(),
            RequestDecoder::Json(decoder) => decoder.missing_bytes(),
            RequestDecoder::Raw(decoder) => decoder.missing_bytes(),
        }
    }

    /// Returns the number of buffered bytes that belong to messages after the next one. The caller
    /// grants no flow-control window for those yet.
    pub(super) fn trailing_bytes(&self) -> usize {
        match self {
            RequestDecoder::Grpc(decoder) => decoder.trailing_bytes(),
            RequestDecoder::Json(decoder) => decoder.trailing_bytes(),
            RequestDecoder::Raw(_) => 0,
        }
    }

    /// Removes and returns the next message, which must be complete. Lease renewals never wait for
    /// memory to be reserved, so a compressed one is rejected if it expands to more than
    /// `small_bytes`.
    pub(super) fn take(
        &mut self,
        small_bytes: usize,
        work_bytes: &mut usize,
    ) -> Result<Option<Bytes>, Error> {
        match self {
            RequestDecoder::Grpc(decoder) => decoder.take(small_bytes, work_bytes),
            RequestDecoder::Json(decoder) => Ok(decoder.message.take()),
            RequestDecoder::Raw(decoder) => Ok(Some(decoder.take(work_bytes))),
        }
    }

    /// Returns the memory that the buffered bytes use while the decoder waits for more. The gRPC
    /// decoder first copies them out of their DATA frame, which could keep a much larger buffer
    /// allocated.
    pub(super) fn retain_buffered(&mut self) -> usize {
        match self {
            RequestDecoder::Grpc(decoder) => decoder.assembler.retain_buffered(),
            RequestDecoder::Json(decoder) => decoder.buffered_bytes(),
            RequestDecoder::Raw(decoder) => decoder.buffered_bytes(),
        }
    }

    /// Frees the buffered request bytes of a gRPC call that was rejected. A bidirectional gRPC
    /// stream can stay open after its rejection, to send earlier results. With the other codecs the
    /// call ends at once, which frees the buffer anyway.
    pub(super) fn clear(&mut self) {
        if let RequestDecoder::Grpc(decoder) = self {
            decoder.assembler = MessageAssembler::default();
        }
    }

    /// Returns true if messages must be decompressed or converted to protobuf. That costs CPU time,
    /// so the connection limits how much of it is done before it yields to other tasks.
    pub(super) fn needs_translation(&self) -> bool {
        !matches!(self, RequestDecoder::Grpc(GrpcDecoder { is_gzip: false, .. }))
    }
}

impl ResponseEncoder {
    /// Starts encoding the next response. Call it only when the encoder [is
    /// empty](ResponseEncoder::is_empty).
    pub(super) fn push(&mut self, response: Response, chunks: &mut VecDeque<Bytes>) {
        match self {
            ResponseEncoder::Grpc(_) => {
                let copied_bytes = PREFIX_BYTES + response.len_bytes() - response.shared_bytes();
                let mut out = BytesMut::with_capacity(copied_bytes);
                response.put_sharing(&mut out, put_prefix, chunks);
                let rest = out.freeze();
                if !rest.is_empty() {
                    chunks.push_back(rest);
                }
            }
            ResponseEncoder::Json(encoder) => encoder.push(response),
            ResponseEncoder::Raw(encoder) => encoder.push(&response, chunks),
        }
    }

    /// Appends the next chunks of the response that was last pushed. It never appends an empty
    /// chunk.
    pub(super) fn fill(&mut self, chunks: &mut VecDeque<Bytes>) {
        match self {
            ResponseEncoder::Grpc(_) => {}
            ResponseEncoder::Json(encoder) => encoder.fill(chunks),
            ResponseEncoder::Raw(encoder) => encoder.fill(chunks),
        }
    }

    /// Returns true if the last pushed response has been encoded completely.
    pub(super) fn is_empty(&self) -> bool {
        match self {
            ResponseEncoder::Grpc(_) => true,
            ResponseEncoder::Json(encoder) => encoder.is_empty(),
            ResponseEncoder::Raw(encoder) => encoder.is_empty(),
        }
    }

    /// Returns true if the call's status is sent in trailers. The response headers then do not
    /// depend on the result, and can be sent before the first message.
    pub(super) fn has_trailers(&self) -> bool {
        matches!(self, ResponseEncoder::Grpc(_))
    }

    /// Returns the headers of a successful response. `content_length` is the size of the whole
    /// body, if known.
    pub(super) fn head(&self, content_length: Option<usize>) -> http::Response<()> {
        match self {
            ResponseEncoder::Grpc(_) => grpc::head(),
            ResponseEncoder::Json(encoder) => reply::head(
                StatusCode::OK,
                reply::JSON,
                if encoder.is_stream { None } else { content_length },
            ),
            ResponseEncoder::Raw(encoder) => encoder.head(content_length),
        }
    }

    /// Returns the last bytes and the trailers of a response that ends with `failure`, or with
    /// success if that is `None`. Returns `None` if the format cannot report a failure at this
    /// point, as in the middle of a JSON message, so that the response must be aborted.
    /// `has_unsent` is true if encoded chunks were discarded without being sent.
    pub(super) fn tail(
        &self,
        failure: Option<&ErrorStatus>,
        has_unsent: bool,
    ) -> Option<(Bytes, Option<HeaderMap>)> {
        match (self, failure) {
            (ResponseEncoder::Grpc(dialect), _) => {
                Some((Bytes::new(), Some(grpc::trailers(failure, *dialect))))
            }
            (_, None) => Some((Bytes::new(), None)),
            (ResponseEncoder::Raw(_), Some(_)) => None,
            (ResponseEncoder::Json(encoder), Some(status)) => {
                (encoder.is_stream && !encoder.is_split && !has_unsent)
                    .then(|| (json::error_line(status.code, &status.message), None))
            }
        }
    }
}
