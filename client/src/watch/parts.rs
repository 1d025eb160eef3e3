//! Reads a revision of any size in parts.
//!
//! Decoded events take five times the memory of their message, so a long message is decoded a part at a time.
//! mökv also sends such a revision in fragments. A stream can then break within it, and the next stream
//! repeats its first events.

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
use crate::request::{MAX_RESPONSE_BYTES, Try};

/// The encoded size after which a part gets no further event.
pub(super) const PART_BYTES: usize = 256 << 10;

/// Events in their order.
#[derive(Clone, Debug)]
pub(super) struct Part {
    pub(super) events: Vec<Event>,
    /// No event of these or earlier revisions follows.
    pub(super) is_whole: bool,
}

/// Opens a stream of watches whose responses stay encoded.
pub(super) async fn open(
    member: &Try,
    requests: impl futures_util::Stream<Item = WatchRequest> + Send + 'static,
) -> Result<Streaming<Bytes>, Status> {
    let mut client =
        Grpc::new(member.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
    client.ready().await.map_err(|_| Status::unavailable("the connection has ended"))?;

    let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
    Ok(client.streaming(member.stream_request(requests), path, Encoded).await?.into_inner())
}

/// Leaves the responses of a watch encoded.
struct Encoded;

impl Codec for Encoded {
    type Encode = WatchRequest;
    type Decode = Bytes;
    type Encoder = ProstEncoder<WatchRequest>;
    type Decoder = Encoded;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::default()
    }

    fn decoder(&mut self) -> Encoded {
        Encoded
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(bytes.copy_to_bytes(bytes.remaining())))
    }
}

pub(super) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// The rest of an encoded `WatchResponse`.
#[derive(Default)]
pub(super) struct Undecoded {
    bytes: Bytes,
    /// The response is a fragment. Only its first part has that field.
    is_fragment: bool,
}

impl Undecoded {
    pub(super) fn new(bytes: Bytes) -> Undecoded {
        Undecoded { bytes, is_fragment: false }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Removes the next events, and returns them as a server would have sent them in fragments.
    /// Any run of whole fields is a valid message.
    pub(super) fn take(&mut self) -> Result<WatchResponse, Status> {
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

            // An empty rest would keep the buffer of the whole message.
            if !rest.is_empty() {
                self.bytes = bytes.split_off(bytes.len() - rest.len());
            }
        }

        let response: WatchResponse = decode(bytes)?;
        self.is_fragment |= response.fragment;
        Ok(WatchResponse { fragment: self.is_fragment || !self.is_empty(), ..response })
    }
}

/// The events of an incomplete revision that were passed on, and those of them that the present stream has sent.
/// All members have the events of a revision in the same order.
#[derive(Default)]
pub(super) struct Overlap {
    passed: Beginning,
    sent: Beginning,
}

/// The first events of a revision.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Beginning {
    revision: u64,
    events: usize,
    digest: u64,
}

impl Overlap {
    /// Prepares for a stream that starts at `revision`.
    pub(super) fn restart(&mut self, revision: u64) {
        self.sent = Beginning::default();
        if self.passed.revision != revision {
            self.passed = Beginning::default();
        }
    }

    /// Removes the events that were passed on before. Returns false if the stream has others in their place:
    /// a compaction has dropped the deletes of that revision, or the cluster has gone back.
    pub(super) fn remove_from(&mut self, part: &mut Part) -> bool {
        let repeated = (self.passed.events - self.sent.events).min(part.events.len());
        part.events.drain(..repeated).for_each(|event| self.sent.add(&event));
        if self.sent != self.passed {
            let is_due = part.is_whole || self.sent.revision > self.passed.revision;
            return !is_due && self.sent.events < self.passed.events;
        }

        if part.is_whole {
            self.passed = Beginning::default();
        } else {
            part.events.iter().for_each(|event| self.passed.add(event));
        }
        self.sent = self.passed;
        true
    }
}

impl Beginning {
    fn add(&mut self, event: &Event) {
        if event.revision() != self.revision {
            *self = Beginning { revision: event.revision(), ..Beginning::default() };
        }

        let mut hasher = DefaultHasher::new();
        // After a compaction at this revision, a member no longer has the previous values.
        let lengths = (event.value().map(|value| value.len()), event.prev_kv.is_some());
        (self.digest, event.key(), lengths).hash(&mut hasher);
        self.digest = hasher.finish();
        self.events += 1;
    }
}
