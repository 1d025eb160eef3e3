//! The codec of etcd's JSON gateway. It translates between JSON and protobuf with the protobuf
//! descriptors that are embedded in the binary.

mod decoder;
mod encoder;
mod errors;
mod schema;

pub(super) use decoder::JsonDecoder;
pub(super) use encoder::{BASE64, JsonEncoder};
pub(super) use errors::{error_line, failure, stream_failure};
pub(super) use schema::is_stream;
