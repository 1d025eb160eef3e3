//! Splits the events of a large revision into parts of bounded size, and removes the duplicates
//! after a reconnect.
//!
//! Decoded events take five times the memory of their encoded message, so a long message is decoded
//! one part at a time. mökv also sends a large revision in several fragments. A stream can then
//! break in the middle of a revision, and the next stream repeats the first events of that
//! revision.

use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Status, Streaming};
use tonic_prost::ProstEncoder;

use crate::proto::etcdserverpb::{WatchRequest, WatchResponse};
use crate::proto::mvccpb::Event;
use crate::request::{CallAttempt, MAX_RESPONSE_BYTES};

/// The target size of a part, in encoded bytes. A part ends with the event that reaches this size.
pub(super) const PART_BYTES: usize = 256 << 10;

/// Consecutive events of a watch, which may end in the middle of a revision.
#[derive(Clone, Debug)]
pub(super) struct EventBatch {
    pub(super) events: Vec<Event>,
    /// True if the last revision is complete, so that all later events have higher revisions.
    pub(super) ends_revision: bool,
}

/// Opens a watch stream that yields each `WatchResponse` as undecoded bytes.
pub(super) async fn open(
    member: &CallAttempt,
    requests: impl futures_util::Stream<Item = WatchRequest> + Send + 'static,
) -> Result<Streaming<Bytes>, Status> {
    let mut client =
        Grpc::new(member.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
    client.ready().await.map_err(|_| Status::unavailable("the connection has ended"))?;

    let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
    Ok(client
        .streaming(member.stream_request(requests), path, RawResponseCodec)
        .await?
        .into_inner())
}

/// A gRPC codec that encodes watch requests, but leaves the responses as bytes.
struct RawResponseCodec;

impl Codec for RawResponseCodec {
    type Encode = WatchRequest;
    type Decode = Bytes;
    type Encoder = ProstEncoder<WatchRequest>;
    type Decoder = RawResponseCodec;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::default()
    }

    fn decoder(&mut self) -> RawResponseCodec {
        RawResponseCodec
    }
}

impl Decoder for RawResponseCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(bytes.copy_to_bytes(bytes.remaining())))
    }
}

pub(super) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// The part of a `WatchResponse` that has not been decoded yet.
#[derive(Default)]
pub(super) struct EncodedResponse {
    bytes: Bytes,
    /// True if the server marked the response as a fragment. It is remembered here, because that
    /// field is encoded before the events, so only the first part has it.
    is_fragment: bool,
}

impl EncodedResponse {
    pub(super) fn new(bytes: Bytes) -> EncodedResponse {
        EncodedResponse { bytes, is_fragment: false }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Decodes and removes about `PART_BYTES` of the response. The result is marked as a fragment
    /// if more follows, as if the server had split the response. This works because any sequence of
    /// whole protobuf fields is a valid message.
    pub(super) fn decode_next_part(&mut self) -> Result<WatchResponse, Status> {
        let mut bytes = std::mem::take(&mut self.bytes);
        if bytes.len() > PART_BYTES {
            let mut rest = &bytes[..];
            while bytes.len() - rest.len() < PART_BYTES {
                decode_key(&mut rest)
                    .and_then(|(tag, kind)| {
                        skip_field(kind, tag, &mut rest, DecodeContext::default())
                    })
                    .map_err(|error| Status::internal(error.to_string()))?;
            }

            // Keep only a rest that has bytes. Even an empty slice would keep the buffer of the
            // whole message in memory.
            if !rest.is_empty() {
                self.bytes = bytes.split_off(bytes.len() - rest.len());
            }
        }

        let response: WatchResponse = decode(bytes)?;
        self.is_fragment |= response.fragment;
        Ok(WatchResponse { fragment: self.is_fragment || !self.is_empty(), ..response })
    }
}

/// Removes the events that a new stream repeats, after the previous stream broke in the middle of a
/// revision. That works by counting, because all members send the events of a revision in the same
/// order.
#[derive(Default)]
pub(super) struct DuplicateFilter {
    /// The events of the incomplete revision that the caller has already got.
    delivered: RevisionPrefix,
    /// Those of the same events that the current stream has sent so far.
    received: RevisionPrefix,
}

/// The number and a hash of the first events of a revision.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct RevisionPrefix {
    revision: u64,
    event_count: usize,
    digest: u64,
}

impl DuplicateFilter {
    /// Prepares for a stream that starts at `revision`.
    pub(super) fn restart(&mut self, revision: u64) {
        self.received = RevisionPrefix::default();
        if self.delivered.revision != revision {
            self.delivered = RevisionPrefix::default();
        }
    }

    /// Removes from `part` the events that the caller has already got. Returns false if the stream
    /// has other events in their place: a compaction has dropped the deletes of that revision, or
    /// the cluster was rolled back.
    pub(super) fn remove_duplicates(&mut self, part: &mut EventBatch) -> bool {
        let repeated =
            (self.delivered.event_count - self.received.event_count).min(part.events.len());
        part.events.drain(..repeated).for_each(|event| self.received.add(&event));
        if self.received != self.delivered {
            // A mismatch is acceptable only while more of the repeated events can still follow.
            let is_revision_over =
                part.ends_revision || self.received.revision > self.delivered.revision;
            return !is_revision_over && self.received.event_count < self.delivered.event_count;
        }

        if part.ends_revision {
            self.delivered = RevisionPrefix::default();
        } else {
            part.events.iter().for_each(|event| self.delivered.add(event));
        }
        self.received = self.delivered;
        true
    }
}

impl RevisionPrefix {
    fn add(&mut self, event: &Event) {
        if event.revision() != self.revision {
            *self = RevisionPrefix { revision: event.revision(), ..RevisionPrefix::default() };
        }

        let mut hasher = DefaultHasher::new();
        // The hash includes whether the event has a previous value. After a compaction at this
        // revision, a member no longer has those, and the mismatch must be detected.
        let lengths = (event.value().map(|value| value.len()), event.prev_kv.is_some());
        (self.digest, event.key(), lengths).hash(&mut hasher);
        self.digest = hasher.finish();
        self.event_count += 1;
    }
}
