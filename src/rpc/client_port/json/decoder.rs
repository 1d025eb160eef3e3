//! Finds the JSON messages of a request body, and translates them to protobuf.

use bytes::{Buf, Bytes, BytesMut};
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage, Kind};
use serde_json::Value;

use super::schema::request_type;
use crate::service::{CallShape, Error, Method, TxnLimits};

/// The maximum number of JSON values in a message, per operation that a transaction may have. The
/// limit is needed because a parsed value takes far more memory than its text.
const VALUES_PER_OPERATION: usize = 32;
/// The cost of translating one byte of JSON, in units of the time to decompress one byte of gzip. A
/// connection yields to others once it has spent too many such units.
const TRANSLATION_COST_PER_BYTE: usize = 4;
/// The fixed cost of translating a message, in the same unit as [`TRANSLATION_COST_PER_BYTE`].
const TRANSLATION_COST_PER_MESSAGE: usize = 4 << 10;

/// The request decoder for JSON. [`RequestDecoder`](crate::rpc::client_port::codec::RequestDecoder)
/// documents the methods.
pub(in crate::rpc::client_port) struct JsonDecoder {
    method: Method,
    limits: TxnLimits,
    /// The size of the body according to `Content-Length`, if that header is present.
    content_length: Option<usize>,
    /// The next message, translated to protobuf, once it is complete.
    pub(in crate::rpc::client_port) message: Option<Bytes>,
    /// The JSON text that is not translated yet. It always begins at the start of a message.
    buffer: BytesMut,
    scanner: ObjectScanner,
}

/// Finds the end of a JSON object incrementally, so that each byte is scanned only once however the
/// input is split.
#[derive(Default)]
struct ObjectScanner {
    scanned_bytes: usize,
    depth: usize,
    value_count: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl JsonDecoder {
    pub(in crate::rpc::client_port) fn new(
        method: Method,
        limits: TxnLimits,
        headers: &HeaderMap,
    ) -> JsonDecoder {
        let content_length =
            headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        JsonDecoder {
            method,
            limits,
            content_length,
            message: None,
            buffer: BytesMut::new(),
            scanner: ObjectScanner::default(),
        }
    }

    pub(in crate::rpc::client_port) fn push(&mut self, data: &[u8]) {
        self.buffer.extend_from_slice(if self.buffer.is_empty() {
            data.trim_ascii_start()
        } else {
            data
        });
    }

    /// Returns true if the next message is complete, and translates it. As in etcd, a call that
    /// takes one request ignores any bytes after it, and treats an empty body as an empty message.
    pub(in crate::rpc::client_port) fn is_complete(
        &mut self,
        has_ended: bool,
        work_bytes: &mut usize,
    ) -> Result<bool, Error> {
        let is_single_request = self.method.properties().shape != CallShape::Duplex;
        let json_bytes = match self.content_length {
            Some(body_bytes) if is_single_request => body_bytes,
            _ => self.buffer.len(),
        };
        self.check_size(json_bytes, self.max_json_bytes())?;

        if self.message.is_some() || is_single_request && !has_ended {
            return Ok(self.message.is_some());
        }

        let max_values = VALUES_PER_OPERATION * self.limits.max_total_operations();
        let Some(len) = self.scanner.find_end(&self.buffer, max_values)? else {
            if has_ended && !self.buffer.is_empty() {
                return Err(Error::MalformedMessage("unexpected EOF".into()));
            }
            self.message = is_single_request.then(Bytes::new);
            return Ok(has_ended);
        };

        *work_bytes += len * TRANSLATION_COST_PER_BYTE + TRANSLATION_COST_PER_MESSAGE;
        let message = translate(self.method, &self.buffer[..len])?;
        self.check_size(message.len(), self.limits.message_bytes())?;
        self.message = Some(message);

        let rest = if is_single_request { &[] } else { self.buffer[len..].trim_ascii_start() };
        match rest.len() {
            // Copy the shorter remainder, so that the buffer of a large message is freed.
            trailing_bytes if trailing_bytes < len => self.buffer = BytesMut::from(rest),
            trailing_bytes => self.buffer.advance(self.buffer.len() - trailing_bytes),
        }
        Ok(true)
    }

    pub(in crate::rpc::client_port) fn needed_bytes(&self, small_bytes: usize) -> usize {
        match &self.message {
            Some(message) => self.method.decoded_bytes(message.len(), Some(message), self.limits),
            None if self.buffer.len() <= small_bytes => self.buffer.len(),
            None => self.content_length.unwrap_or(usize::MAX).min(self.max_json_bytes()),
        }
    }

    pub(in crate::rpc::client_port) fn reserve(&mut self) {
        if self.message.is_none() {
            self.buffer.reserve(self.needed_bytes(0).saturating_sub(self.buffer.len()));
        }
    }

    pub(in crate::rpc::client_port) fn missing_bytes(&self) -> usize {
        // The size of a message within a stream is unknown, and a complete message has no missing
        // bytes.
        if self.method.properties().shape == CallShape::Duplex || self.message.is_some() {
            return 0;
        }
        self.needed_bytes(0).saturating_sub(self.buffer.len())
    }

    pub(in crate::rpc::client_port) fn trailing_bytes(&self) -> usize {
        self.message.as_ref().map_or(0, |_| self.buffer.len())
    }

    pub(in crate::rpc::client_port) fn buffered_bytes(&self) -> usize {
        self.buffer.len() + self.message.as_ref().map_or(0, Bytes::len)
    }

    /// Returns the maximum size of a message as JSON: 1.5 times the protobuf limit, since base64
    /// alone adds a third.
    fn max_json_bytes(&self) -> usize {
        self.limits.message_bytes() / 2 * 3
    }

    fn check_size(&self, bytes: usize, max_bytes: usize) -> Result<(), Error> {
        if bytes > max_bytes {
            Err(Error::MessageTooLarge(bytes, self.limits.message_bytes()))
        } else {
            Ok(())
        }
    }
}

/// Translates the JSON request of `method` to its protobuf encoding. Unknown fields are ignored, as
/// in etcd, except in mökv's own transactions, where a misspelt `ttl` would keep a key for ever.
fn translate(method: Method, json: &[u8]) -> Result<Bytes, Error> {
    let request = request_type(method);
    let options = DeserializeOptions::new().deny_unknown_fields(method == Method::ExtendedTxn);
    let text = &mut serde_json::Deserializer::from_slice(json);
    let mut message = DynamicMessage::deserialize_with_options(request.clone(), text, &options);

    // Parsing may have failed on line breaks in base64, so retry without them. JSON writes a line
    // break within a string with a backslash, so a text without one needs no retry.
    if message.is_err()
        && json.contains(&b'\\')
        && let Ok(mut value) = serde_json::from_slice(json)
    {
        strip_base64_line_breaks(&mut value, &Kind::Message(request.clone()));
        message = DynamicMessage::deserialize_with_options(request, value, &options);
    }
    Ok(message.map_err(|error| Error::MalformedMessage(error.to_string()))?.encode_to_vec().into())
}

/// Removes line breaks from all base64 fields in `value`. MIME encoders and the `base64` program
/// write them, and Go's decoder, which etcd uses, ignores them.
fn strip_base64_line_breaks(value: &mut Value, kind: &Kind) {
    match (value, kind) {
        (Value::String(text), Kind::Bytes) => {
            text.retain(|character| !matches!(character, '\r' | '\n'))
        }
        (Value::Array(items), _) => {
            items.iter_mut().for_each(|item| strip_base64_line_breaks(item, kind))
        }
        (Value::Object(fields), Kind::Message(message)) => {
            for (name, value) in fields {
                let field =
                    message.get_field_by_name(name).or(message.get_field_by_json_name(name));
                if let Some(field) = field {
                    strip_base64_line_breaks(value, &field.kind());
                }
            }
        }
        _ => {}
    }
}

impl ObjectScanner {
    /// Returns the length of the object at the start of `bytes`, once it is complete.
    fn find_end(&mut self, bytes: &[u8], max_values: usize) -> Result<Option<usize>, Error> {
        if bytes.first().is_some_and(|first| *first != b'{') {
            return Err(Error::MalformedMessage("expected a JSON object".into()));
        }
        for byte in &bytes[self.scanned_bytes..] {
            self.scanned_bytes += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.is_in_string = !self.is_in_string,
                _ if self.is_in_string => self.is_escaped = *byte == b'\\',
                b'{' | b'[' => {
                    self.depth += 1;
                    self.value_count += 1;
                }
                b',' => self.value_count += 1,
                b'}' | b']' if self.depth > 1 => self.depth -= 1,
                b'}' | b']' if self.value_count > max_values => return Err(Error::RequestTooLarge),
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
        let mut scanner = ObjectScanner::default();
        for split in 0..object.len() {
            assert_eq!(scanner.find_end(&bytes[..split], 100), Ok(None));
            assert_eq!(scanner.find_end(&bytes, 100), Ok(Some(object.len())));
        }
    }
}
