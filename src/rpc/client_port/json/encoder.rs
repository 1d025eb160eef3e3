//! Converts protobuf-encoded responses to JSON, a bounded amount at a time.
//!
//! The serializer of `prost-reflect` needs a whole message in memory, and a range can be as large
//! as the store. So this encoder walks the encoded bytes, guided by the descriptors. It relies on
//! how the service encodes: default values are omitted, the elements of a repeated field are
//! adjacent, and a large response is divided into parts only between two fields.
//!
//! Each message of a stream is sent as one HTTP chunk, because some clients, such as etcd3gw,
//! decode chunk by chunk. The service (the layer that executes calls) keeps the memory of all parts
//! of the message reserved meanwhile. Only a revision whose events exceed the memory budget for
//! watch events takes several chunks, which logs a warning. A failure in the middle of a message
//! closes the HTTP/1 connection, or resets the HTTP/2 stream.

use std::collections::VecDeque;
use std::fmt::Write;
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::Simd;
use base64::engine::general_purpose::PAD;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{WireType, decode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::Value;

use super::schema::describe;
use crate::service::{EncodeResponse, Method};

/// The base64 engine, which uses the SIMD instructions that this processor supports.
pub(in crate::rpc::client_port) static BASE64: LazyLock<Simd> =
    LazyLock::new(|| Simd::standard(PAD));

/// The target size of an output chunk, for messages that may take several chunks. A chunk ends only
/// between the elements of a list.
const CHUNK_BYTES: usize = 256 << 10;

/// The response encoder for JSON.
pub(in crate::rpc::client_port) struct JsonEncoder {
    message: MessageDescriptor,
    /// True for a streaming response, in which each message is one line of the form
    /// `{"result": ...}`.
    pub(in crate::rpc::client_port) is_stream: bool,
    /// The size above which a message of a stream is split into several chunks, although some
    /// clients expect one chunk per message.
    max_unsplit_bytes: usize,
    /// True if a chunk has ended in the middle of the current message.
    pub(in crate::rpc::client_port) is_split: bool,
    /// The protobuf bytes of the last pushed part that are not converted yet.
    input: BytesMut,
    /// The total size of all parts pushed so far.
    pushed_bytes: u64,
    /// The stack of JSON objects that are opened and not closed yet, outermost first.
    open_objects: Vec<OpenObject>,
    /// The JSON text of the next chunk so far.
    text: String,
}

/// A protobuf message whose JSON object is opened and not closed yet.
struct OpenObject {
    message: MessageDescriptor,
    /// The offset, within all input so far, at which the message's protobuf encoding ends.
    end: u64,
    last_field: Option<FieldDescriptor>,
}

impl JsonEncoder {
    pub(in crate::rpc::client_port) fn new(
        method: Method,
        max_unsplit_bytes: usize,
    ) -> JsonEncoder {
        let method = describe(method);
        JsonEncoder {
            message: method.output(),
            is_stream: method.is_server_streaming(),
            max_unsplit_bytes,
            is_split: false,
            input: BytesMut::new(),
            pushed_bytes: 0,
            open_objects: Vec::new(),
            text: String::new(),
        }
    }

    /// Adds the next part of a response. Call it only when the encoder [is
    /// empty](JsonEncoder::is_empty).
    pub(in crate::rpc::client_port) fn push(&mut self, part: impl EncodeResponse) {
        self.input = BytesMut::with_capacity(size_of::<u64>() + part.len_bytes());
        part.put(&mut self.input, |out, len| out.put_u64(len as u64));
        self.pushed_bytes += self.input.len() as u64;
    }

    pub(in crate::rpc::client_port) fn is_empty(&self) -> bool {
        self.input.is_empty()
    }

    /// Converts input and appends the finished chunks to `chunks`, until the input is used up or
    /// about [`CHUNK_BYTES`] were appended.
    pub(in crate::rpc::client_port) fn fill(&mut self, chunks: &mut VecDeque<Bytes>) {
        let mut text = std::mem::take(&mut self.text);
        let mut filled_bytes = 0;
        while !self.is_empty() && filled_bytes < CHUNK_BYTES {
            if self.open_objects.is_empty() {
                text.push_str(if self.is_stream { "{\"result\":" } else { "" });
                let len = self.input.get_u64();
                self.begin_object(self.message.clone(), len, &mut text);
            } else {
                self.put_field(&mut text);
            }
            self.end_objects(&mut text);

            if self.ends_chunk(text.len()) {
                self.is_split = !self.open_objects.is_empty();
                filled_bytes += text.len();
                chunks.push_back(std::mem::take(&mut text).into());
            }
        }

        self.text = text;
        if self.is_empty() {
            // Free the input buffer, so that an idle watch holds no memory here.
            self.input = BytesMut::new();
        }
    }

    /// Returns true if the current chunk, which has `len_bytes` so far, should end at this
    /// position. A small message is never split.
    fn ends_chunk(&self, len_bytes: usize) -> bool {
        let Some(object) = self.open_objects.last() else { return true };
        if !self.is_stream || self.is_split {
            return self.is_empty() || len_bytes >= CHUNK_BYTES && object.is_in_list();
        }
        let is_too_large = len_bytes > self.max_unsplit_bytes && object.is_in_list();
        if is_too_large {
            tracing::warn!(
                max_bytes = self.max_unsplit_bytes,
                "a message of a JSON stream is too large for one chunk; its client must read lines"
            );
        }
        is_too_large
    }

    fn begin_object(&mut self, message: MessageDescriptor, len: u64, out: &mut String) {
        out.push('{');
        self.open_objects.push(OpenObject {
            message,
            end: self.position() + len,
            last_field: None,
        });
    }

    /// Closes every open object whose encoding ends at the current position.
    fn end_objects(&mut self, out: &mut String) {
        let position = self.position();
        while let Some(object) = self.open_objects.pop_if(|object| object.end == position) {
            out.push_str(if object.is_in_list() { "]}" } else { "}" });
        }
        if self.open_objects.is_empty() && self.is_stream {
            out.push_str("}\n");
        }
    }

    /// Converts the next field of the innermost open message. For a nested message, only opens its
    /// object.
    fn put_field(&mut self, out: &mut String) {
        let key = decode_varint(&mut self.input).expect("it is valid");
        // The field's value, or the length of its bytes if it is length-delimited.
        let number = match key & 7 == WireType::SixtyFourBit as u64 {
            true => self.input.get_u64_le(),
            false => decode_varint(&mut self.input).expect("it is valid"),
        };

        let object = self.open_objects.last_mut().expect("a message is open");
        let written = match object.put_name((key >> 3) as u32, out) {
            Kind::Message(message) => return self.begin_object(message, number, out),
            Kind::Bytes => {
                out.push('"');
                BASE64.encode_string(self.input.split_to(number as usize), out);
                out.write_char('"')
            }
            Kind::String => {
                let bytes = self.input.split_to(number as usize);
                write!(out, "{}", Value::from(String::from_utf8_lossy(&bytes)))
            }
            Kind::Int64 => write!(out, "\"{}\"", number.cast_signed()),
            Kind::Sint64 => {
                // Protobuf's zigzag encoding has the sign in the lowest bit.
                write!(out, "\"{}\"", (number >> 1).cast_signed() ^ -(number & 1).cast_signed())
            }
            Kind::Uint64 => write!(out, "\"{number}\""),
            Kind::Uint32 => write!(out, "{number}"),
            Kind::Double => write!(out, "{}", Value::from(f64::from_bits(number))),
            Kind::Bool => write!(out, "{}", number != 0),
            Kind::Enum(values) => match values.get_value(number as i32) {
                Some(value) => write!(out, "\"{}\"", value.name()),
                None => write!(out, "{}", number as i32),
            },
            kind => unreachable!("a test checks that no response has a field of type {kind:?}"),
        };
        written.expect("a string takes any text");
    }

    /// Returns the offset of the next unconverted byte, within all input so far.
    fn position(&self) -> u64 {
        self.pushed_bytes - self.input.len() as u64
    }
}

impl OpenObject {
    /// Appends the JSON that precedes a value of field `number`: a separator, and the field's name
    /// unless the value continues a list. Returns the field's type.
    fn put_name(&mut self, number: u32, out: &mut String) -> Kind {
        match &self.last_field {
            Some(list) if list.number() == number => {
                out.push(',');
                return list.kind();
            }
            Some(field) => out.push_str(if field.is_list() { "]," } else { "," }),
            None => {}
        }
        let field = self.message.get_field(number).expect("the proto declares the field");
        out.extend(["\"", field.name(), if field.is_list() { "\":[" } else { "\":" }]);
        self.last_field.insert(field).kind()
    }

    fn is_in_list(&self) -> bool {
        self.last_field.as_ref().is_some_and(FieldDescriptor::is_list)
    }
}

#[cfg(test)]
mod tests {
    use prost_reflect::{DynamicMessage, SerializeOptions, Value};
    use strum::VariantArray;

    use super::*;
    use crate::prng::Prng;
    use crate::proto::etcdserverpb::{self as pb, response_op::Response};
    use crate::proto::mvccpb::KeyValue;
    use crate::service::ApiFamily;

    fn next_chunks(encoder: &mut JsonEncoder) -> Vec<Bytes> {
        let mut chunks = VecDeque::new();
        encoder.fill(&mut chunks);
        chunks.into()
    }

    fn random(descriptor: &MessageDescriptor, prng: &mut Prng) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields() {
            let mut values = (0..prng.below(3)).map(|_| match field.kind() {
                Kind::Message(inner) => Value::Message(random(&inner, prng)),
                Kind::Bytes => Value::Bytes(vec![0xfb; prng.below(5) as usize].into()),
                Kind::String => Value::String("\"ö\n\\".repeat(prng.below(3) as usize)),
                Kind::Int64 | Kind::Sint64 => Value::I64(prng.next_u64().cast_signed()),
                Kind::Uint64 => Value::U64(prng.next_u64()),
                Kind::Uint32 => Value::U32(prng.next_u64() as u32),
                Kind::Double => Value::F64(prng.below(1 << 20) as f64 / 1e3),
                Kind::Bool => Value::Bool(prng.below(2) == 0),
                Kind::Enum(_) => Value::EnumNumber(prng.below(4) as i32),
                kind => panic!("the encoder lacks {kind:?}"),
            });
            if field.is_list() {
                message.set_field(&field, Value::List(values.collect()));
            } else if let Some(value) = values.next() {
                message.set_field(&field, value);
            }
        }
        message
    }

    #[test]
    fn every_response_has_the_json_of_the_library() {
        let mut prng = Prng::new(1);
        let options = SerializeOptions::new().use_proto_field_name(true);
        let has_json = |method: &&Method| {
            method.properties().api == ApiFamily::Etcd || !method.http_paths().is_empty()
        };
        for method in Method::VARIANTS.iter().filter(has_json) {
            let descriptor = describe(*method).output();
            let mut encoder = JsonEncoder { is_stream: false, ..JsonEncoder::new(*method, 0) };
            for _ in 0..50 {
                let message = random(&descriptor, &mut prng);
                let mut expected = Vec::new();
                message
                    .serialize_with_options(
                        &mut serde_json::Serializer::new(&mut expected),
                        &options,
                    )
                    .unwrap();
                encoder.push(message);
                assert_eq!(next_chunks(&mut encoder), [expected]);
            }
        }
    }

    #[test]
    fn a_large_nested_list_comes_in_bounded_chunks() {
        let kvs = vec![KeyValue { value: vec![7; 999].into(), ..Default::default() }; 1000];
        let response =
            Some(Response::ResponseRange(pb::RangeResponse { kvs, ..Default::default() }));
        let mut encoder = JsonEncoder::new(Method::Txn, 0);
        encoder.push(pb::TxnResponse {
            responses: vec![pb::ResponseOp { response }],
            ..Default::default()
        });
        let mut whole = String::new();
        while !encoder.is_empty() {
            let text = next_chunks(&mut encoder).concat();
            assert!(text.len() < CHUNK_BYTES + 2000);
            whole += str::from_utf8(&text).unwrap();
        }
        let whole: serde_json::Value = whole.parse().unwrap();
        assert_eq!(whole["responses"][0]["response_range"]["kvs"].as_array().unwrap().len(), 1000);
    }
}
