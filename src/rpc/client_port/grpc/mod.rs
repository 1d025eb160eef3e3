//! The codec of [gRPC over HTTP/2](https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md).
//!
//! A call is one HTTP/2 stream. Its request consists of HEADERS and DATA frames. Its response
//! consists of HEADERS, DATA, and trailing HEADERS with the status.

mod decoder;
mod dialect;
pub(super) mod framing;
mod metadata;
mod trailers;

pub(super) use decoder::GrpcDecoder;
pub(super) use dialect::GrpcDialect;
pub(super) use metadata::GrpcMetadata;
pub(super) use trailers::{details, failure, head, success, trailers};
