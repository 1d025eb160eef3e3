//! The codec of etcd's JSON gateway. It translates between JSON and protobuf by the embedded descriptors.

mod decoder;
mod encoder;
mod errors;
mod schema;

use std::sync::LazyLock;

use base64::engine::Simd;
use base64::engine::general_purpose::PAD;

pub(super) use decoder::JsonDecoder;
pub(super) use encoder::JsonEncoder;
pub(super) use errors::{error_line, failure, stream_failure};
pub(super) use schema::is_stream;

/// Encodes with the vector instructions that this processor has.
pub(super) static BASE64: LazyLock<Simd> = LazyLock::new(|| Simd::standard(PAD));
