//! Reads the JSON messages of a request body, within the budgets of its client.
//!
//! A message that grows large waits for admission. The body is not read meanwhile, so a burst of
//! large requests waits in its client.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage};

use super::schema::describe;
use crate::runtime::wait::within;
use crate::runtime::yield_if_needed;
use crate::service::{Error, Limits, Method, Permit, Request};

/// The largest message as JSON. Base64 adds a third.
const MAX_JSON_BYTES: usize = Limits::MAX_MESSAGE_BYTES / 2 * 3;
/// The most values in a message. A parsed value needs far more memory than its text.
const MAX_VALUES: usize = 32 << 10;
/// The most messages of a two-way stream that the service gets at once.
const MAX_BATCHED_MESSAGES: usize = 128;
/// The time for which an admitted message may make no progress while others wait for admission.
const MAX_STALL: Duration = Duration::from_secs(5);

const TIMED_OUT: Error = Error::Overloaded("timed out waiting for the request");

/// A request body in either version of HTTP.
pub(crate) trait Source {
    /// Returns the next bytes, or `None` at the end.
    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Error>>>;

    /// Returns the size of the body, if the head states it. Valid before the first read.
    fn len_bytes(&self) -> Option<u64>;
}

pub(super) struct Reader<'a> {
    method: Method,
    limits: &'a Limits,
    /// With the permit for the bytes that arrive without admission. `None` after its end.
    source: Option<(Box<dyn Source>, Permit)>,
    len_bytes: Option<usize>,
    /// Begins with the next message.
    buffer: BytesMut,
    scanner: Scanner,
    /// Covers a large message.
    admission: Permit,
    /// The fault of a message of a two-way stream. The messages before it are answered first.
    failure: Option<Error>,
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

impl<'a> Reader<'a> {
    pub(super) fn new(
        method: Method,
        limits: &'a Limits,
        source: (Box<dyn Source>, Permit),
        admission: Permit,
    ) -> Reader<'a> {
        let len_bytes = source.0.len_bytes().map(|len| len as usize);
        let (buffer, scanner, failure) = Default::default();
        Reader {
            method,
            limits,
            source: Some(source),
            len_bytes,
            buffer,
            scanner,
            admission,
            failure,
        }
    }

    /// Reads the whole body, and returns its first message with its admission. As in etcd, an empty
    /// body is an empty message.
    pub(super) async fn only_message(mut self) -> Result<(Request, Permit), Error> {
        check_size(self.len_bytes.unwrap_or(0))?;
        let limit = Duration::from_millis(self.limits.max_receiving_ms);
        let reading = async {
            while self.source.is_some() {
                self.fill().await?;
            }
            self.take_message()?.map_or_else(|| self.method.decode(Bytes::new()), Ok)
        };
        let request = within(limit, reading).await.ok_or(TIMED_OUT)??;
        Ok((request, self.admission))
    }

    /// Waits for the next messages of a two-way stream. Returns none after the last one.
    pub(super) async fn next_messages(&mut self) -> Result<Vec<Request>, Error> {
        self.failure.take().map_or(Ok(()), Err)?;
        self.admission.charge(0);
        // The pause between two messages has no limit.
        while self.source.is_some() && self.buffer.trim_ascii_start().is_empty() {
            self.buffer = BytesMut::new();
            self.fill().await?;
        }
        let limit = Duration::from_millis(self.limits.max_receiving_ms);
        let reading = async {
            let mut messages = Vec::new();
            while messages.len() < MAX_BATCHED_MESSAGES {
                let taken = self.take_message();
                if !messages.is_empty()
                    && let Err(error) = taken
                {
                    self.failure = Some(error);
                    break;
                }
                match taken? {
                    Some(message) => messages.push(message),
                    None if messages.is_empty() && self.source.is_some() => self.fill().await?,
                    None => break,
                }
            }
            // Frees the space of a large message.
            self.buffer = BytesMut::from(&self.buffer[..]);
            Ok(messages)
        };
        within(limit, reading).await.ok_or(TIMED_OUT)?
    }

    /// Waits for further bytes, or for the end of the body.
    async fn fill(&mut self) -> Result<(), Error> {
        yield_if_needed().await;
        check_size(self.buffer.len())?;
        if self.buffer.len() > self.limits.small_request_bytes && self.admission.amount() == 0 {
            self.admit().await;
        }
        while let Some((source, _)) = &mut self.source {
            match within(MAX_STALL, poll_fn(|cx| source.poll_data(cx))).await {
                Some(Some(data)) => return data.map(|data| self.buffer.extend_from_slice(&data)),
                Some(None) => self.source = None,
                None if self.admission.is_wanted() => return Err(TIMED_OUT),
                None => {}
            }
        }
        Ok(())
    }

    async fn admit(&mut self) {
        let bytes = self.len_bytes.unwrap_or(usize::MAX).min(MAX_JSON_BYTES);
        poll_fn(|cx| {
            if self.admission.acquire(bytes) {
                return Poll::Ready(());
            }
            let waker = cx.waker().clone();
            self.admission.enqueue(bytes, || waker.wake());
            Poll::Pending
        })
        .await;
        self.buffer.reserve(bytes.saturating_sub(self.buffer.len()));
    }

    /// Decodes the next message, if it is complete.
    fn take_message(&mut self) -> Result<Option<Request>, Error> {
        self.buffer.advance(self.buffer.len() - self.buffer.trim_ascii_start().len());
        let Some(len) = self.scanner.find_end(&self.buffer)? else {
            let is_cut = self.source.is_none() && !self.buffer.is_empty();
            return if is_cut {
                Err(Error::MalformedMessage("unexpected EOF".into()))
            } else {
                Ok(None)
            };
        };
        let json = self.buffer.split_to(len);
        let message = DynamicMessage::deserialize_with_options(
            describe(self.method).input(),
            &mut serde_json::Deserializer::from_slice(&json),
            &DeserializeOptions::new().deny_unknown_fields(false),
        );
        let encoded =
            message.map_err(|it| Error::MalformedMessage(it.to_string()))?.encode_to_vec();
        if encoded.len() > Limits::MAX_MESSAGE_BYTES {
            return Err(Error::MessageTooLarge(encoded.len()));
        }
        if self.source.is_none() {
            let bytes = self.method.decoded_bytes(encoded.len(), Some(&encoded));
            self.admission.charge(if self.admission.amount() > 0 { bytes } else { 0 });
        }
        self.method.decode(encoded.into()).map(Some)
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
