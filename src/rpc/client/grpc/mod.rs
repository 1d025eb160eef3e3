//! The codec of [gRPC over HTTP/2](https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md).
//!
//! A call is a stream of HTTP/2. Its request is HEADERS and DATA. Its response is HEADERS, DATA and
//! trailing HEADERS with the status.

mod decoder;
mod dialect;
pub(super) mod framing;
mod metadata;
mod trailers;

pub(super) use decoder::GrpcDecoder;
pub(super) use dialect::Dialect;
pub(super) use metadata::Metadata;
pub(super) use trailers::{details, failure, head, success, trailers};
