//! Turns the protobuf encoding of responses into JSON, a bounded amount at a time.
//!
//! The serializer of `prost-reflect` needs a whole message in memory, and a range can be as large as
//! the store. So the encoder follows the descriptors through the encoded bytes. It relies on the
//! service's encoding: defaults are omitted, the elements of a list are adjacent, and a part ends
//! between two fields.

use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf, BufMut, BytesMut};
use prost::encoding::decode_varint;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::Value;

use super::writer::Text;
use crate::service::Encode;

/// The size at which a text ends, before the next message or element of a list.
const TEXT_BYTES: usize = 256 << 10;

pub(super) struct Encoder {
    message: MessageDescriptor,
    /// Each message is a line, and the `result` of an object.
    is_stream: bool,
    /// The rest of the last part.
    input: BytesMut,
    /// The size of all parts so far.
    pushed_bytes: u64,
    /// The unfinished messages, the outermost first.
    open: Vec<Object>,
}

struct Object {
    message: MessageDescriptor,
    /// The position at which its encoding ends.
    end: u64,
    last_field: Option<FieldDescriptor>,
}

impl Encoder {
    pub(super) fn new(message: MessageDescriptor, is_stream: bool) -> Encoder {
        Encoder { message, is_stream, input: BytesMut::new(), pushed_bytes: 0, open: Vec::new() }
    }

    /// Adds the next part, once the encoder [is empty](Encoder::is_empty).
    pub(super) fn push(&mut self, part: impl Encode) {
        self.input = BytesMut::with_capacity(size_of::<u64>() + part.len_bytes());
        part.put(&mut self.input, |out, len| out.put_u64(len as u64));
        self.pushed_bytes += self.input.len() as u64;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.input.is_empty()
    }

    /// Returns the JSON for the next bytes.
    pub(super) fn next_text(&mut self) -> Text {
        let mut text = Text::default();
        while !self.is_empty() && !self.is_full(&text) {
            if self.open.is_empty() {
                text.json.push_str(if self.is_stream { "{\"result\":" } else { "" });
                let len = self.input.get_u64();
                self.begin_object(self.message.clone(), len, &mut text.json);
            } else {
                self.put_field(&mut text.json);
            }
            self.end_objects(&mut text);
        }
        if self.is_empty() {
            // An idle watch keeps no buffer.
            self.input = BytesMut::new();
        }
        text
    }

    /// Returns whether a text should end here. A small message is never divided.
    fn is_full(&self, text: &Text) -> bool {
        match self.open.last() {
            None => text.json.len() >= TEXT_BYTES,
            Some(object) => {
                text.json.len() - text.ends.last().unwrap_or(&0) >= TEXT_BYTES
                    && object.is_in_list()
            }
        }
    }

    fn begin_object(&mut self, message: MessageDescriptor, len: u64, out: &mut String) {
        out.push('{');
        self.open.push(Object { message, end: self.position() + len, last_field: None });
    }

    fn end_objects(&mut self, text: &mut Text) {
        let position = self.position();
        while let Some(object) = self.open.pop_if(|object| object.end == position) {
            text.json.push_str(if object.is_in_list() { "]}" } else { "}" });
        }
        if self.open.is_empty() {
            text.json.push_str(if self.is_stream { "}\n" } else { "" });
            text.ends.push(text.json.len());
        }
    }

    fn put_field(&mut self, out: &mut String) {
        // The second number is the value, or its length.
        let [key, number] = [(); 2].map(|()| decode_varint(&mut self.input).expect("it is valid"));
        let object = self.open.last_mut().expect("a message is open");
        let written = match object.put_name((key >> 3) as u32, out) {
            Kind::Message(message) => return self.begin_object(message, number, out),
            Kind::Bytes => {
                out.push('"');
                STANDARD.encode_string(self.input.split_to(number as usize), out);
                out.write_char('"')
            }
            Kind::String => {
                let bytes = self.input.split_to(number as usize);
                write!(out, "{}", Value::from(String::from_utf8_lossy(&bytes)))
            }
            Kind::Int64 => write!(out, "\"{}\"", number.cast_signed()),
            Kind::Uint64 => write!(out, "\"{number}\""),
            Kind::Uint32 => write!(out, "{number}"),
            Kind::Bool => write!(out, "{}", number != 0),
            Kind::Enum(values) => match values.get_value(number as i32) {
                Some(value) => write!(out, "\"{}\"", value.name()),
                None => write!(out, "{}", number as i32),
            },
            kind => unreachable!("a test checks that no response has a field of type {kind:?}"),
        };
        written.expect("a string takes any text");
    }

    fn position(&self) -> u64 {
        self.pushed_bytes - self.input.len() as u64
    }
}

impl Object {
    /// Appends what precedes a value of the field with this number, and returns its type.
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

    use super::super::schema::describe;
    use super::*;
    use crate::prng::Prng;
    use crate::proto::etcdserverpb::{self as pb, response_op::Response};
    use crate::proto::mvccpb::KeyValue;
    use crate::service::{Api, Method};

    fn random(descriptor: &MessageDescriptor, prng: &mut Prng) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields() {
            let mut values = (0..prng.below(3)).map(|_| match field.kind() {
                Kind::Message(inner) => Value::Message(random(&inner, prng)),
                Kind::Bytes => Value::Bytes(vec![0xfb; prng.below(5) as usize].into()),
                Kind::String => Value::String("\"ö\n\\".repeat(prng.below(3) as usize)),
                Kind::Int64 => Value::I64(prng.next_u64().cast_signed()),
                Kind::Uint64 => Value::U64(prng.next_u64()),
                Kind::Uint32 => Value::U32(prng.next_u64() as u32),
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
        let (mut prng, options) =
            (Prng::new(1), SerializeOptions::new().use_proto_field_name(true));
        let has_json = |method: &&Method| {
            method.row().api == Api::Etcd || matches!(method, Method::Overview | Method::Leases)
        };
        for method in Method::VARIANTS.iter().filter(has_json) {
            let descriptor = describe(*method).output();
            let mut encoder = Encoder::new(descriptor.clone(), false);
            for _ in 0..50 {
                let (message, mut expected) = (random(&descriptor, &mut prng), Vec::new());
                message
                    .serialize_with_options(
                        &mut serde_json::Serializer::new(&mut expected),
                        &options,
                    )
                    .unwrap();
                encoder.push(message);
                assert_eq!(encoder.next_text().json, String::from_utf8(expected).unwrap());
            }
        }
    }

    #[test]
    fn a_large_nested_list_comes_in_bounded_texts() {
        let kvs = vec![KeyValue { value: vec![7; 999].into(), ..Default::default() }; 1000];
        let response =
            Some(Response::ResponseRange(pb::RangeResponse { kvs, ..Default::default() }));
        let mut encoder = Encoder::new(describe(Method::Txn).output(), false);
        encoder.push(pb::TxnResponse {
            responses: vec![pb::ResponseOp { response }],
            ..Default::default()
        });
        let mut whole = String::new();
        while !encoder.is_empty() {
            let text = encoder.next_text();
            assert!(text.json.len() < TEXT_BYTES + 2000);
            whole += &text.json;
        }
        let whole: serde_json::Value = whole.parse().unwrap();
        assert_eq!(whole["responses"][0]["response_range"]["kvs"].as_array().unwrap().len(), 1000);
    }
}
