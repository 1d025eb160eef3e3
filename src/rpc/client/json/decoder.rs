//! Finds the JSON messages of a request body, and translates them to protobuf.

use bytes::{Buf, Bytes, BytesMut};
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage, Kind};
use serde_json::Value;

use super::schema::describe;
use crate::service::{Error, Limits, Method, Shape};

/// The largest message as JSON. Base64 adds a third.
const MAX_JSON_BYTES: usize = Limits::MAX_MESSAGE_BYTES / 2 * 3;
/// The most values in a message. A parsed value needs far more memory than its text.
const MAX_VALUES: usize = 32 << 10;
/// The work of translating a message, in bytes that could be decompressed in that time: for each
/// byte, and for the message.
const WORK: (usize, usize) = (4, 4 << 10);

/// See [`Decoder`](crate::rpc::client::codec::Decoder), which describes the methods.
pub(in crate::rpc::client) struct JsonDecoder {
    method: Method,
    /// The size of the body, if the head states it.
    stated_bytes: Option<usize>,
    /// The next message, once it is complete.
    pub(in crate::rpc::client) message: Option<Bytes>,
    /// The bytes that follow it, from the start of a message on.
    buffer: BytesMut,
    scanner: Scanner,
}

/// Finds the end of a JSON object, and visits each byte once however the bytes arrive.
#[derive(Default)]
struct Scanner {
    scanned_bytes: usize,
    depth: usize,
    values: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl JsonDecoder {
    pub(in crate::rpc::client) fn new(method: Method, headers: &HeaderMap) -> JsonDecoder {
        let stated_bytes =
            headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
        let (buffer, scanner) = Default::default();
        JsonDecoder { method, stated_bytes, message: None, buffer, scanner }
    }

    pub(in crate::rpc::client) fn push(&mut self, data: &[u8]) {
        self.buffer.extend_from_slice(if self.buffer.is_empty() {
            data.trim_ascii_start()
        } else {
            data
        });
    }

    /// As in etcd, a call with one message ignores what follows it, and takes an empty body for an empty
    /// message.
    pub(in crate::rpc::client) fn is_complete(
        &mut self,
        has_ended: bool,
        work_bytes: &mut usize,
    ) -> Result<bool, Error> {
        let is_only = self.method.row().shape != Shape::Duplex;
        check_size(self.stated_bytes.filter(|_| is_only).unwrap_or(self.buffer.len()))?;
        if self.message.is_some() || is_only && !has_ended {
            return Ok(self.message.is_some());
        }
        let Some(len) = self.scanner.find_end(&self.buffer)? else {
            if has_ended && !self.buffer.is_empty() {
                return Err(Error::MalformedMessage("unexpected EOF".into()));
            }
            self.message = is_only.then(Bytes::new);
            return Ok(has_ended);
        };
        *work_bytes += len * WORK.0 + WORK.1;
        self.message = Some(translate(self.method, &self.buffer[..len])?);
        let rest = if is_only { &[] } else { self.buffer[len..].trim_ascii_start() };
        match rest.len() {
            // The buffer of a large message is freed.
            later_bytes if later_bytes < len => self.buffer = BytesMut::from(rest),
            later_bytes => self.buffer.advance(self.buffer.len() - later_bytes),
        }
        Ok(true)
    }

    pub(in crate::rpc::client) fn needed_bytes(&self, small_bytes: usize) -> usize {
        match &self.message {
            Some(message) => self.method.decoded_bytes(message.len(), Some(message)),
            None if self.buffer.len() <= small_bytes => self.buffer.len(),
            None => self.stated_bytes.unwrap_or(usize::MAX).min(MAX_JSON_BYTES),
        }
    }

    pub(in crate::rpc::client) fn reserve(&mut self) {
        if self.message.is_none() {
            self.buffer.reserve(self.needed_bytes(0).saturating_sub(self.buffer.len()));
        }
    }

    pub(in crate::rpc::client) fn later_bytes(&self) -> usize {
        self.message.as_ref().map_or(0, |_| self.buffer.len())
    }

    pub(in crate::rpc::client) fn buffered_bytes(&self) -> usize {
        self.buffer.len() + self.message.as_ref().map_or(0, Bytes::len)
    }
}

fn translate(method: Method, json: &[u8]) -> Result<Bytes, Error> {
    let (request, options) =
        (describe(method).input(), DeserializeOptions::new().deny_unknown_fields(false));
    let text = &mut serde_json::Deserializer::from_slice(json);
    let mut message = DynamicMessage::deserialize_with_options(request.clone(), text, &options);
    // Only an escape can be a line break.
    if message.is_err()
        && json.contains(&b'\\')
        && let Ok(mut value) = serde_json::from_slice(json)
    {
        join_base64(&mut value, &Kind::Message(request.clone()));
        message = DynamicMessage::deserialize_with_options(request, value, &options);
    }
    let encoded = message.map_err(|it| Error::MalformedMessage(it.to_string()))?.encode_to_vec();
    match encoded.len() {
        0..=Limits::MAX_MESSAGE_BYTES => Ok(encoded.into()),
        bytes => Err(Error::MessageTooLarge(bytes)),
    }
}

/// Removes the line breaks from base64, as Go does. MIME and the program `base64` write them.
fn join_base64(value: &mut Value, kind: &Kind) {
    match (value, kind) {
        (Value::String(text), Kind::Bytes) => text.retain(|it| !matches!(it, '\r' | '\n')),
        (Value::Array(items), _) => items.iter_mut().for_each(|item| join_base64(item, kind)),
        (Value::Object(fields), Kind::Message(message)) => {
            for (name, value) in fields {
                let field =
                    message.get_field_by_name(name).or(message.get_field_by_json_name(name));
                field.into_iter().for_each(|field| join_base64(value, &field.kind()));
            }
        }
        _ => {}
    }
}

fn check_size(json_bytes: usize) -> Result<(), Error> {
    if json_bytes > MAX_JSON_BYTES { Err(Error::MessageTooLarge(json_bytes)) } else { Ok(()) }
}

impl Scanner {
    /// Returns the length of the object at the start of `bytes`, once it is complete.
    fn find_end(&mut self, bytes: &[u8]) -> Result<Option<usize>, Error> {
        if bytes.first().is_some_and(|first| *first != b'{') {
            return Err(Error::MalformedMessage("expected a JSON object".into()));
        }
        for byte in &bytes[self.scanned_bytes..] {
            self.scanned_bytes += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.is_in_string = !self.is_in_string,
                _ if self.is_in_string => self.is_escaped = *byte == b'\\',
                b'{' | b'[' => (self.depth, self.values) = (self.depth + 1, self.values + 1),
                b',' => self.values += 1,
                b'}' | b']' if self.depth > 1 => self.depth -= 1,
                b'}' | b']' if self.values > MAX_VALUES => return Err(Error::RequestTooLarge),
                b'}' | b']' => return Ok(Some(std::mem::take(self).scanned_bytes)),
                _ => {}
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_ends_at_its_own_brace_however_it_is_split() {
        let object = br#"{"a":"}\"]\\","b":[{},{"{":1}]}"#;
        let bytes = [&object[..], b"{}"].concat();
        let mut scanner = Scanner::default();
        for split in 0..object.len() {
            assert_eq!(scanner.find_end(&bytes[..split]), Ok(None));
            assert_eq!(scanner.find_end(&bytes), Ok(Some(object.len())));
        }
    }
}
