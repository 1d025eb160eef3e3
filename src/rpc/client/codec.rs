//! Selects the codec of a call: gRPC, JSON or a raw value.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, StatusCode};

use super::grpc::framing::{Assembler, PREFIX_BYTES, put_prefix};
use super::grpc::{self, Dialect, GrpcDecoder};
use super::json::{self, JsonDecoder, JsonEncoder};
use super::raw::{self, RawDecoder, RawEncoder};
use super::reply;
use crate::service::{Api, Encode, Error, Method, Response, Status};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Codec {
    Grpc { is_gzip: bool },
    Json,
    Raw,
}

/// Turns the bytes of a request body into messages in protobuf's encoding.
pub(super) enum Decoder {
    Grpc(GrpcDecoder),
    Json(Box<JsonDecoder>),
    Raw(Box<RawDecoder>),
}

/// Turns the responses of a call into the chunks of its body.
pub(super) enum Encoder {
    Grpc(Dialect),
    Json(Box<JsonEncoder>),
    Raw(Box<RawEncoder>),
}

impl Codec {
    pub(super) fn status(self, method: Method, error: &Error) -> Status {
        error.status(match self {
            Codec::Grpc { .. } => method.row().api,
            Codec::Json => Api::Etcd,
            Codec::Raw => Api::Native,
        })
    }

    /// Returns the response to a call that has failed before its head. `served` is its method, if the
    /// service has had the call.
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

    /// Returns whether the next message is complete, or the body has ended without one. The only message
    /// of a call is complete at the end of the body. The methods below describe that message.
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

    /// Returns the most memory that it needs once it is decoded. Up to `small_bytes`, the part that has
    /// come so far may count instead.
    pub(super) fn needed_bytes(&self, small_bytes: usize) -> usize {
        match self {
            Decoder::Grpc(it) => it.needed_bytes(small_bytes),
            Decoder::Json(it) => it.needed_bytes(small_bytes),
            Decoder::Raw(it) => it.needed_bytes(small_bytes),
        }
    }

    /// Allocates its buffer once, in its final size.
    pub(super) fn reserve(&mut self) {
        match self {
            Decoder::Grpc(it) => it.reserve(),
            Decoder::Json(it) => it.reserve(),
            Decoder::Raw(it) => it.reserve(),
        }
    }

    /// Returns the most bytes of it that have yet to arrive, or 0 if that is unknown.
    pub(super) fn missing_bytes(&self) -> usize {
        match self {
            Decoder::Grpc(it) => it.missing_bytes(),
            Decoder::Json(it) => it.missing_bytes(),
            Decoder::Raw(it) => it.missing_bytes(),
        }
    }

    /// Returns the number of buffered bytes that follow it.
    pub(super) fn later_bytes(&self) -> usize {
        match self {
            Decoder::Grpc(it) => it.later_bytes(),
            Decoder::Json(it) => it.later_bytes(),
            Decoder::Raw(_) => 0,
        }
    }

    /// Removes it, once it is complete. A renewal may expand to `small_bytes`.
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

    /// Returns the memory that it keeps until further bytes come.
    pub(super) fn keep(&mut self) -> usize {
        match self {
            Decoder::Grpc(it) => it.assembler.keep(),
            Decoder::Json(it) => it.buffered_bytes(),
            Decoder::Raw(it) => it.buffered_bytes(),
        }
    }

    /// Drops the buffered bytes of a two-way stream of gRPC. Any other call ends with its refusal.
    pub(super) fn clear(&mut self) {
        if let Decoder::Grpc(it) = self {
            it.assembler = Assembler::default();
        }
    }

    /// Returns true if messages must be translated. That adds to `work_bytes`.
    pub(super) fn translates(&self) -> bool {
        !matches!(self, Decoder::Grpc(GrpcDecoder { is_gzip: false, .. }))
    }
}

impl Encoder {
    /// Takes the next response, once the encoder [is empty](Encoder::is_empty).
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

    /// Appends further chunks of the last response. None is empty.
    pub(super) fn fill(&mut self, chunks: &mut VecDeque<Bytes>) {
        match self {
            Encoder::Grpc(_) => {}
            Encoder::Json(it) => it.fill(chunks),
            Encoder::Raw(it) => it.fill(chunks),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        match self {
            Encoder::Grpc(_) => true,
            Encoder::Json(it) => it.is_empty(),
            Encoder::Raw(it) => it.is_empty(),
        }
    }

    /// Returns true if the head does not tell the result, so that it need not wait for a message.
    pub(super) fn has_trailers(&self) -> bool {
        matches!(self, Encoder::Grpc(_))
    }

    /// Returns the head of a success. `whole_bytes` is the size of the body, if that is known.
    pub(super) fn head(&self, whole_bytes: Option<usize>) -> http::Response<()> {
        match self {
            Encoder::Grpc(_) => grpc::head(),
            Encoder::Json(it) => {
                reply::head(StatusCode::OK, reply::JSON, whole_bytes.filter(|_| !it.is_stream))
            }
            Encoder::Raw(it) => it.head(whole_bytes),
        }
    }

    /// Returns the last bytes and the trailers, or `None` if the body cannot tell its `failure`.
    /// `has_unsent` means that chunks are dropped.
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
