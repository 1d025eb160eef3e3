//! Parses and encodes the messages of `mokv.v1.Pipeline`, which carries many unary calls on one
//! stream. The transport runs the stream, and opens each call in it as an ordinary call.
//!
//! prost would decode a message as a whole. Here each request stays encoded until its call begins.
//! So a malformed request fails alone, and each request goes through the same admission as a unary
//! call.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint,
    encoded_len_varint, skip_field,
};

use super::error::Error;
use super::methods::{Method, Response};
use super::response::EncodeResponse;
use crate::proto::mokv::v1::PipelineResponse;

/// The methods that a pipeline supports, in the order of their protobuf fields in a call and in a
/// result.
const METHODS: [Method; 8] = {
    use Method::*;
    [Get, Set, Delete, Range, Put, DeleteRange, Txn, ExtendedTxn]
};
/// The protobuf field number of the calls in a `PipelineRequest`, and of the results in a
/// `PipelineResponse`.
const ITEMS: u32 = 1;
/// The field number of the id in a call and in a result.
const ID: u32 = 1;
/// The field number of the timeout in a call.
const TIMEOUT: u32 = 2;
/// The field number of the error status in a result.
const STATUS: u32 = 2;
/// The field number of the request or response of the first of [`METHODS`].
const FIRST_METHOD: u32 = 3;

/// A `PipelineCall` whose request is still encoded.
#[derive(Debug)]
pub struct PipelinedCall {
    /// The client's number for the call.
    pub id: u64,
    /// The call's timeout, or 0 if it has none.
    pub timeout_ms: u32,
    /// The method and its encoded request.
    pub request: Result<(Method, Bytes), Error>,
}

enum WireField<'a> {
    Number(u64),
    Message(&'a [u8]),
    Other,
}

/// Removes the next call from `message`, which is the unparsed rest of a `PipelineRequest`.
///
/// # Errors
/// When `message` is too malformed to be divided into calls.
pub fn take_call(message: &mut Bytes) -> Result<Option<PipelinedCall>, Error> {
    let mut rest = &message[..];
    let mut call = None;
    while call.is_none() && !rest.is_empty() {
        call = match take_field(&mut rest) {
            Some((ITEMS, WireField::Message(fields))) => Some(parse_call(fields, message)),
            Some((ITEMS, _)) | None => return Err(malformed("PipelineRequest")),
            Some(_) => None,
        };
    }
    message.advance(message.len() - rest.len());
    Ok(call)
}

/// Parses the `fields` of one `PipelineCall`, which are a slice of `message`. If they are
/// malformed, only the call's `request` is an error.
fn parse_call(mut fields: &[u8], message: &Bytes) -> PipelinedCall {
    let mut id = 0;
    let mut timeout_ms = 0;
    let mut request = None;
    let mut is_valid = true;

    while !fields.is_empty() {
        match take_field(&mut fields) {
            Some((ID, WireField::Number(number))) => id = number,
            Some((TIMEOUT, WireField::Number(number))) => timeout_ms = number as u32,
            Some((number @ FIRST_METHOD.., field)) => {
                match (METHODS.get((number - FIRST_METHOD) as usize), field) {
                    (Some(method), WireField::Message(encoded)) if request.is_none() => {
                        request = Some((*method, encoded));
                    }
                    // A field of an unknown method is ignored. A second request, or one with the
                    // wrong wire type, is invalid.
                    (method, _) => is_valid &= method.is_none(),
                }
            }
            Some(_) => is_valid = false,
            None => {
                fields = &[];
                is_valid = false;
            }
        }
    }

    let request = match request {
        _ if !is_valid => Err(malformed("PipelineCall")),
        None => Err(Error::UnknownMethod("for this call: its request is missing or new".into())),
        // A get or delete may share the message's buffer, because decoding copies its key. Other
        // requests are copied, so that a waiting one does not keep the whole message in memory.
        Some((method @ (Method::Get | Method::Delete), encoded)) => {
            Ok((method, message.slice_ref(encoded)))
        }
        Some((method, encoded)) => Ok((method, Bytes::copy_from_slice(encoded))),
    };
    PipelinedCall { id, timeout_ms, request }
}

/// Removes the next protobuf field from `rest`, and returns its number and value. Returns `None` if
/// it is malformed.
fn take_field<'a>(rest: &mut &'a [u8]) -> Option<(u32, WireField<'a>)> {
    let (number, wire_type) = decode_key(rest).ok()?;
    let field = match wire_type {
        WireType::Varint => WireField::Number(decode_varint(rest).ok()?),
        WireType::LengthDelimited => {
            let len_bytes = usize::try_from(decode_varint(rest).ok()?).ok()?;
            WireField::Message(rest.split_off(..len_bytes)?)
        }
        _ => {
            skip_field(wire_type, number, rest, DecodeContext::default()).ok()?;
            WireField::Other
        }
    };
    Some((number, field))
}

fn malformed(name: &str) -> Error {
    Error::MalformedMessage(format!("it is no valid {name}"))
}

/// Appends one result to a `PipelineResponse`. `parts` are the chunks of a response of `method`, or
/// an error status if `method` is `None`.
///
/// # Panics
/// When pipelines do not support `method`.
pub fn put_result(
    id: u64,
    method: Option<Method>,
    parts: &[impl EncodeResponse],
    out: &mut BytesMut,
) {
    let number = method.map_or(STATUS, |method| {
        let at = METHODS.iter().position(|known| *known == method);
        FIRST_METHOD + at.expect("it is from an envelope") as u32
    });
    let bytes = parts.iter().map(EncodeResponse::len_bytes).sum::<usize>() as u64;
    let head_bytes = 2 + encoded_len_varint(id) + encoded_len_varint(bytes);

    // Encode the fields before the response into a buffer on the stack, because writing single
    // bytes to a slice is faster than writing them to `out`.
    let mut head = [0; 40];
    let mut rest = &mut head[..];
    for (number, wire_type, value) in [
        (ITEMS, WireType::LengthDelimited, head_bytes as u64 + bytes),
        (ID, WireType::Varint, id),
        (number, WireType::LengthDelimited, bytes),
    ] {
        encode_key(number, wire_type, &mut rest);
        encode_varint(value, &mut rest);
    }
    let unused_bytes = rest.len();

    out.reserve(head.len() + bytes as usize);
    out.put_slice(&head[..head.len() - unused_bytes]);
    parts.iter().for_each(|part| part.put(out, |_, _| {}));
}

/// Returns the final message of a pipeline, which states that the server has begun no further call.
#[must_use]
pub fn last_message() -> Response {
    Response::Pipeline(PipelineResponse { is_last: true, ..PipelineResponse::default() })
}
