//! Dispatches the decoding of requests and the encoding of responses to the codec of a call: gRPC, JSON, or the raw values of `/kv/KEY`.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, StatusCode};

use super::grpc::framing::{Assembler, PREFIX_BYTES, put_prefix};
use super::grpc::{self, Dialect, GrpcDecoder};
use super::json::{self, JsonDecoder, JsonEncoder};
use super::raw::{self, RawDecoder, RawEncoder};
use super::reply;
use crate::service::{Api, Encode, Error, Method, Response, Status};

/// The format of a call's request and response bodies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Codec {
    Grpc { is_gzip: bool },
    Json,
    Raw,
}

/// Converts the bytes of a request body into protobuf-encoded messages.
pub(super) enum Decoder {
    Grpc(GrpcDecoder),
    Json(Box<JsonDecoder>),
    Raw(Box<RawDecoder>),
}

/// Converts the responses of a call into the chunks of an HTTP body.
pub(super) enum Encoder {
    Grpc(Dialect),
    Json(Box<JsonEncoder>),
    Raw(Box<RawEncoder>),
}

impl Codec {
    /// Returns the status that reports `error` in the API that this codec and method belong to.
    pub(super) fn status(self, method: Method, error: &Error) -> Status {
        error.status(match self {
            Codec::Grpc { .. } => method.row().api,
            Codec::Json => Api::Etcd,
            Codec::Raw => Api::Native,
        })
    }

    /// Returns the response to a call that failed before its response headers were sent. `served` is the call's method if the request reached the service, and `None` otherwise.
    pub(super) fn failure(self, status: &Status, served: Option<Method>) -> http::Response<Bytes> {
        match self {
            Codec::Grpc { .. } => grpc::failure(status),
            Codec::Json if served.is_some_and(json::is_stream) => {
                json::stream_failure(status.code, &status.message)
            }
            Codec::Json => json::failure(status.code, &status.message),
            Codec::Raw => raw::failure(status),
        }
    }
}

impl Decoder {
    /// Appends the next bytes of the body.
    pub(super) fn push(&mut self, data: Bytes) {
        match self {
            Decoder::Grpc(it) => it.assembler.push(data),
            Decoder::Json(it) => it.push(&data),
            Decoder::Raw(it) => it.push(&data),
        }
    }

    /// Returns true if the next message is complete, or the body has ended without one. If the call takes a single request, that is complete only at the end of the body.
    ///
    /// Call this first: the other methods refer to the next message as this method last found it.
    pub(super) fn is_complete(
        &mut self,
        has_ended: bool,
        work_bytes: &mut usize,
    ) -> Result<bool, Error> {
        match self {
            Decoder::Grpc(it) => it.is_complete(has_ended),
            Decoder::Json(it) => it.is_complete(has_ended, work_bytes),
            Decoder::Raw(it) => it.is_complete(has_ended),
        }
    }

    /// Returns an upper bound for the memory of the next message once it is decoded. While at most `small_bytes` of the message have arrived, may return the size received so far instead.
    pub(super) fn needed_bytes(&self, small_bytes: usize) -> usize {
        match self {
            Decoder::Grpc(it) => it.needed_bytes(small_bytes),
            Decoder::Json(it) => it.needed_bytes(small_bytes),
            Decoder::Raw(it) => it.needed_bytes(small_bytes),
        }
    }

    /// Allocates the buffer for the whole next message at once, so that it does not grow in steps.
    pub(super) fn reserve(&mut self) {
        match self {
            Decoder::Grpc(it) => it.reserve(),
            Decoder::Json(it) => it.reserve(),
            Decoder::Raw(it) => it.reserve(),
        }
    }

    /// Returns an upper bound for the bytes of the next message that have not arrived yet, or 0 if that is unknown.
    pub(super) fn missing_bytes(&self) -> usize {
        match self {
            Decoder::Grpc(it) => it.missing_bytes(),
            Decoder::Json(it) => it.missing_bytes(),
            Decoder::Raw(it) => it.missing_bytes(),
        }
    }

    /// Returns the number of buffered bytes after the end of the next message.
    pub(super) fn later_bytes(&self) -> usize {
        match self {
            Decoder::Grpc(it) => it.later_bytes(),
            Decoder::Json(it) => it.later_bytes(),
            Decoder::Raw(_) => 0,
        }
    }

    /// Removes and returns the next message, which must be complete. A compressed lease renewal may expand to at most `small_bytes`.
    pub(super) fn take(
        &mut self,
        small_bytes: usize,
        work_bytes: &mut usize,
    ) -> Result<Option<Bytes>, Error> {
        match self {
            Decoder::Grpc(it) => it.take(small_bytes, work_bytes),
            Decoder::Json(it) => Ok(it.message.take()),
            Decoder::Raw(it) => Ok(Some(it.take(work_bytes))),
        }
    }

    /// Prepares to keep the buffered bytes until more arrive, and returns the memory that they use.
    pub(super) fn keep(&mut self) -> usize {
        match self {
            Decoder::Grpc(it) => it.assembler.keep(),
            Decoder::Json(it) => it.buffered_bytes(),
            Decoder::Raw(it) => it.buffered_bytes(),
        }
    }

    /// Discards the buffered bytes of a gRPC call after a rejection. Only a bidirectional gRPC stream can outlive its rejection, so the other codecs need not do this.
    pub(super) fn clear(&mut self) {
        if let Decoder::Grpc(it) = self {
            it.assembler = Assembler::default();
        }
    }

    /// Returns true if messages must be decompressed or converted to protobuf. That work is added to `work_bytes`.
    pub(super) fn translates(&self) -> bool {
        !matches!(self, Decoder::Grpc(GrpcDecoder { is_gzip: false, .. }))
    }
}

impl Encoder {
    /// Starts encoding the next response. Call it only when the encoder [is empty](Encoder::is_empty).
    pub(super) fn push(&mut self, response: Response, chunks: &mut VecDeque<Bytes>) {
        match self {
            Encoder::Grpc(_) => {
                let copied_bytes = PREFIX_BYTES + response.len_bytes() - response.shared_bytes();
                let mut out = BytesMut::with_capacity(copied_bytes);
                response.put_sharing(&mut out, put_prefix, chunks);
                chunks.extend(Some(out.freeze()).filter(|rest| !rest.is_empty()));
            }
            Encoder::Json(it) => it.push(response),
            Encoder::Raw(it) => it.push(&response, chunks),
        }
    }

    /// Appends the next chunks of the response that was last pushed. It never appends an empty chunk.
    pub(super) fn fill(&mut self, chunks: &mut VecDeque<Bytes>) {
        match self {
            Encoder::Grpc(_) => {}
            Encoder::Json(it) => it.fill(chunks),
            Encoder::Raw(it) => it.fill(chunks),
        }
    }

    /// Returns true if the last pushed response has been encoded completely.
    pub(super) fn is_empty(&self) -> bool {
        match self {
            Encoder::Grpc(_) => true,
            Encoder::Json(it) => it.is_empty(),
            Encoder::Raw(it) => it.is_empty(),
        }
    }

    /// Returns true if the call's status is sent in trailers. The response headers then do not depend on the result, and can be sent before the first message.
    pub(super) fn has_trailers(&self) -> bool {
        matches!(self, Encoder::Grpc(_))
    }

    /// Returns the headers of a successful response. `whole_bytes` is the size of the whole body, if known.
    pub(super) fn head(&self, whole_bytes: Option<usize>) -> http::Response<()> {
        match self {
            Encoder::Grpc(_) => grpc::head(),
            Encoder::Json(it) => {
                reply::head(StatusCode::OK, reply::JSON, whole_bytes.filter(|_| !it.is_stream))
            }
            Encoder::Raw(it) => it.head(whole_bytes),
        }
    }

    /// Returns the last bytes and the trailers of a response, or `None` if the format cannot report `failure` at this point, so that the response must be aborted. `has_unsent` is true if encoded chunks are being discarded.
    pub(super) fn tail(
        &self,
        failure: Option<&Status>,
        has_unsent: bool,
    ) -> Option<(Bytes, Option<HeaderMap>)> {
        match (self, failure) {
            (Encoder::Grpc(dialect), _) => {
                Some((Bytes::new(), Some(grpc::trailers(failure, *dialect))))
            }
            (_, None) => Some((Bytes::new(), None)),
            (Encoder::Raw(_), Some(_)) => None,
            (Encoder::Json(it), Some(status)) => (it.is_stream && !it.is_divided && !has_unsent)
                .then(|| (json::error_line(status.code, &status.message), None)),
        }
    }
}
