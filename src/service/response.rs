//! Defines responses that share their keys and values with the store, instead of copying them.
//!
//! The executor (thread) that has the client's connection encodes these responses directly into its
//! buffer. So a value is copied once, and a large range only as fast as its client reads. A
//! [`Version`] is a shared reference to one version of a key in the store. The *prefix* of a
//! message is the transport's framing, such as gRPC's length header.
//!
//! Responses that are built while a write is applied, and those of small transactions, are ordinary
//! protobuf messages with copied values.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};
use smallvec::SmallVec;

use crate::proto::etcdserverpb::{RangeResponse, WatchResponse};
use crate::store::{KeyValueContent, StoreEvent, StoreEvents, Version};

/// Values of at least this size are sent in watch events without being copied.
const SHARED_VALUE_BYTES: usize = 4 << 10;

/// The number of the field `kvs` in a `RangeResponse`.
pub(super) const KVS: u8 = 2;

/// A function that appends the transport's framing for a message of the given length.
pub type WritePrefixFn = fn(&mut BytesMut, usize);

/// A response that can be encoded as protobuf. It may be one message, several messages, or a chunk
/// of a message.
pub trait EncodeResponse {
    /// Returns the size of the encoding, without prefixes.
    fn len_bytes(&self) -> usize;

    /// Returns the number of messages that begin in this response.
    fn messages(&self) -> usize {
        1
    }

    /// Appends the encoding, and calls `prefix` at the start of each message.
    fn put(&self, out: &mut BytesMut, prefix: WritePrefixFn);

    /// Like [`put`](EncodeResponse::put), but does not copy large values. The complete encoding is
    /// `chunks`, followed by `out`.
    fn put_sharing(
        &self,
        out: &mut BytesMut,
        prefix: WritePrefixFn,
        _chunks: &mut VecDeque<Bytes>,
    ) {
        self.put(out, prefix);
    }

    /// Returns the size of the values that [`put_sharing`](EncodeResponse::put_sharing) does not
    /// copy.
    fn shared_bytes(&self) -> usize {
        0
    }
}

impl<M: Message> EncodeResponse for M {
    fn len_bytes(&self) -> usize {
        self.encoded_len()
    }

    fn put(&self, out: &mut BytesMut, prefix: WritePrefixFn) {
        prefix(out, self.encoded_len());
        self.encode_raw(out);
    }
}

/// Versions from the store, which are encoded as one `api.GetResponse` each.
#[derive(Debug)]
pub struct GetResponses(pub SmallVec<Version, 1>);

impl EncodeResponse for GetResponses {
    fn messages(&self) -> usize {
        self.0.len()
    }

    fn len_bytes(&self) -> usize {
        self.0.iter().map(|version| len_of(&get_response(version))).sum()
    }

    fn put(&self, out: &mut BytesMut, prefix: WritePrefixFn) {
        for fields in self.0.iter().map(get_response) {
            prefix(out, len_of(&fields));
            put_fields(&fields, out);
        }
    }
}

/// Versions from the store, which are encoded as a repeated field of type `mvccpb.KeyValue`.
#[derive(Debug)]
pub struct KeyValues {
    tag: u8,
    versions: SmallVec<Version, 1>,
    content: KeyValueContent,
    len_bytes: usize,
}

impl KeyValues {
    pub(super) fn new(tag: u8, versions: SmallVec<Version, 1>, keys_only: bool) -> KeyValues {
        let content = KeyValueContent::keys_only_if(keys_only);
        let field_bytes = |version| delimited_len(len_of(&key_value(version, content)));
        let len_bytes = versions.iter().map(field_bytes).sum();
        KeyValues { tag, versions, content, len_bytes }
    }

    pub(super) fn count(&self) -> usize {
        self.versions.len()
    }

    fn put(&self, out: &mut BytesMut) {
        for version in &self.versions {
            put_message(self.tag, &key_value(version, self.content), out);
        }
    }
}

/// A `RangeResponse` that is small enough to be sent in one chunk.
#[derive(Debug)]
pub struct SmallRange {
    /// The fields other than `kvs`.
    summary: RangeResponse,
    kvs: KeyValues,
    len_bytes: usize,
}

impl SmallRange {
    pub(super) fn new(
        summary: RangeResponse,
        versions: SmallVec<Version, 1>,
        keys_only: bool,
    ) -> SmallRange {
        let kvs = KeyValues::new(KVS, versions, keys_only);
        SmallRange { len_bytes: summary.encoded_len() + kvs.len_bytes, summary, kvs }
    }
}

impl EncodeResponse for SmallRange {
    fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    fn put(&self, out: &mut BytesMut, prefix: WritePrefixFn) {
        prefix(out, self.len_bytes);
        self.summary.encode_raw(out);
        self.kvs.put(out);
    }
}

/// A whole message, or one chunk of a large message. Concatenating the encoded chunks gives the
/// encoded message.
#[derive(Debug)]
pub enum MessageChunk<M> {
    /// The whole message.
    Whole(M),
    /// The next fragments of a large message. The first chunk also has the size of the whole
    /// message.
    Partial(Option<usize>, Vec<MessageFragment>),
}

/// A section of an encoded message that starts and ends at field boundaries.
#[derive(Debug)]
pub enum MessageFragment {
    /// Encoded fields.
    Fields(Vec<u8>),
    /// The field number and the size of a nested message, whose fields follow.
    Delimiter(u8, usize),
    /// Keys of a range.
    Keys(KeyValues),
}

impl MessageFragment {
    pub(super) fn len_bytes(&self) -> usize {
        match self {
            MessageFragment::Fields(fields) => fields.len(),
            MessageFragment::Delimiter(_, bytes) => delimited_len(*bytes) - bytes,
            MessageFragment::Keys(keys) => keys.len_bytes,
        }
    }

    fn put(&self, out: &mut BytesMut) {
        match self {
            MessageFragment::Fields(fields) => out.put_slice(fields),
            MessageFragment::Delimiter(tag, bytes) => put_delimiter(*tag, *bytes, out),
            MessageFragment::Keys(keys) => keys.put(out),
        }
    }
}

impl<M: EncodeResponse> EncodeResponse for MessageChunk<M> {
    fn messages(&self) -> usize {
        usize::from(!matches!(self, MessageChunk::Partial(None, _)))
    }

    fn len_bytes(&self) -> usize {
        match self {
            MessageChunk::Whole(message) => message.len_bytes(),
            MessageChunk::Partial(_, fragments) => {
                fragments.iter().map(MessageFragment::len_bytes).sum()
            }
        }
    }

    fn put(&self, out: &mut BytesMut, prefix: WritePrefixFn) {
        match self {
            MessageChunk::Whole(message) => message.put(out, prefix),
            MessageChunk::Partial(message_bytes, fragments) => {
                if let Some(bytes) = message_bytes {
                    prefix(out, *bytes);
                }
                fragments.iter().for_each(|fragment| fragment.put(out));
            }
        }
    }
}

/// Responses of a stream that are sent together.
#[derive(Debug)]
pub struct ResponseBatch<R>(pub Vec<R>);

impl<R: EncodeResponse> EncodeResponse for ResponseBatch<R> {
    fn messages(&self) -> usize {
        self.0.iter().map(EncodeResponse::messages).sum()
    }

    fn len_bytes(&self) -> usize {
        self.0.iter().map(EncodeResponse::len_bytes).sum()
    }

    fn put(&self, out: &mut BytesMut, prefix: WritePrefixFn) {
        self.0.iter().for_each(|response| response.put(out, prefix));
    }

    fn put_sharing(&self, out: &mut BytesMut, prefix: WritePrefixFn, chunks: &mut VecDeque<Bytes>) {
        self.0.iter().for_each(|response| response.put_sharing(out, prefix, chunks));
    }

    fn shared_bytes(&self) -> usize {
        self.0.iter().map(EncodeResponse::shared_bytes).sum()
    }
}

/// A whole `WatchResponse`, or one chunk of a large one.
#[derive(Debug)]
pub struct WatchChunk {
    /// The size of the whole response, and its fields other than `events`. Only the first chunk has
    /// these.
    head: Option<(usize, WatchResponse)>,
    pub(super) events: StoreEvents,
    len_bytes: usize,
}

impl WatchChunk {
    pub(super) fn new(events: StoreEvents) -> WatchChunk {
        let len_bytes = events.iter().map(|event| delimited_len(event_len(event))).sum();
        WatchChunk { head: None, events, len_bytes }
    }

    /// Makes this the first chunk of a response. `head` has the fields other than `events`, and
    /// `later_bytes` is the size of all following chunks.
    pub(super) fn with_head(mut self, head: WatchResponse, later_bytes: usize) -> WatchChunk {
        self.len_bytes += head.encoded_len();
        self.head = Some((self.len_bytes + later_bytes, head));
        self
    }

    /// Appends the encoding of this chunk. `put_version` encodes each key-value pair, with the
    /// given field number.
    fn put_with(
        &self,
        out: &mut BytesMut,
        prefix: WritePrefixFn,
        mut put_version: impl FnMut(u8, &Version, &mut BytesMut),
    ) {
        const EVENTS: u8 = 11;
        const KV: u8 = 2;
        const PREV_KV: u8 = 3;
        if let Some((message_bytes, head)) = &self.head {
            prefix(out, *message_bytes);
            head.encode_raw(out);
        }
        for event in &self.events {
            put_delimiter(EVENTS, event_len(event), out);
            put_fields(&event_type(event), out);
            put_version(KV, &event.version, out);
            if let Some(previous) = &event.previous {
                put_version(PREV_KV, previous, out);
            }
        }
    }
}

impl EncodeResponse for WatchChunk {
    fn messages(&self) -> usize {
        usize::from(self.head.is_some())
    }

    fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    fn put(&self, out: &mut BytesMut, prefix: WritePrefixFn) {
        self.put_with(out, prefix, |tag, version, out| {
            put_message(tag, &key_value(version, KeyValueContent::Full), out)
        });
    }

    fn put_sharing(&self, out: &mut BytesMut, prefix: WritePrefixFn, chunks: &mut VecDeque<Bytes>) {
        const VALUE: u8 = 5;
        self.put_with(out, prefix, |tag, version, out| {
            let fields = key_value(version, KeyValueContent::Full);
            let value_bytes = version.value().len();
            if value_bytes < SHARED_VALUE_BYTES {
                return put_message(tag, &fields, out);
            }
            // Encode everything up to the value, and then add the value as a chunk of its own.
            put_delimiter(tag, len_of(&fields), out);
            put_fields(&key_value(version, KeyValueContent::KeysOnly), out);
            put_delimiter(VALUE, value_bytes, out);
            chunks.extend([out.split().freeze(), version.shared_value()]);
        });
    }

    fn shared_bytes(&self) -> usize {
        let versions =
            self.events.iter().flat_map(|event| event.previous.iter().chain([&event.version]));
        versions
            .map(|version| version.value().len())
            .filter(|bytes| *bytes >= SHARED_VALUE_BYTES)
            .sum()
    }
}

/// The value of a protobuf field. In an array of fields, the position gives the field number,
/// starting at 1. Zero and empty values are not encoded.
enum ProtoField<'a> {
    Bytes(&'a [u8]),
    Number(u64),
}

fn get_response(version: &Version) -> [ProtoField<'_>; 3] {
    [
        ProtoField::Bytes(version.key()),
        ProtoField::Bytes(version.value()),
        ProtoField::Number(version.revision().0),
    ]
}

/// Returns the fields of an `mvccpb.KeyValue`.
#[inline]
fn key_value(version: &Version, content: KeyValueContent) -> [ProtoField<'_>; 6] {
    let item = version.fields();
    [
        ProtoField::Bytes(item.key),
        ProtoField::Number(item.created.0),
        ProtoField::Number(item.revision.0),
        ProtoField::Number(item.writes),
        ProtoField::Bytes(
            item.value.filter(|_| content == KeyValueContent::Full).unwrap_or_default(),
        ),
        ProtoField::Number(item.lease.cast_unsigned()),
    ]
}

fn event_type(event: &StoreEvent) -> [ProtoField<'_>; 1] {
    [ProtoField::Number(event.version.is_deleted().into())]
}

fn event_len(event: &StoreEvent) -> usize {
    let len = |version| delimited_len(len_of(&key_value(version, KeyValueContent::Full)));
    len_of(&event_type(event)) + len(&event.version) + event.previous.as_ref().map_or(0, len)
}

fn put_message(tag: u8, fields: &[ProtoField<'_>; 6], out: &mut BytesMut) {
    put_delimiter(tag, len_of(fields), out);
    put_fields(fields, out);
}

#[inline]
fn len_of<const N: usize>(fields: &[ProtoField<'_>; N]) -> usize {
    let len = |field: &ProtoField<'_>| match field {
        ProtoField::Bytes([]) | ProtoField::Number(0) => 0,
        ProtoField::Bytes(bytes) => delimited_len(bytes.len()),
        ProtoField::Number(number) => 1 + encoded_len_varint(*number),
    };
    fields.iter().map(len).sum()
}

fn put_fields(fields: &[ProtoField<'_>], out: &mut BytesMut) {
    for (tag, field) in (1..).zip(fields) {
        match field {
            ProtoField::Bytes([]) | ProtoField::Number(0) => {}
            ProtoField::Bytes(bytes) => {
                put_delimiter(tag, bytes.len(), out);
                out.put_slice(bytes);
            }
            ProtoField::Number(number) => {
                out.put_u8(tag << 3);
                encode_varint(*number, out);
            }
        }
    }
}

/// Returns the encoded size of a length-delimited field with `len_bytes` of content. The field
/// number must fit in one byte.
fn delimited_len(len_bytes: usize) -> usize {
    1 + encoded_len_varint(len_bytes as u64) + len_bytes
}

/// Appends the field number and the length with which a length-delimited field begins.
fn put_delimiter(tag: u8, len_bytes: usize, out: &mut BytesMut) {
    const LENGTH_DELIMITED: u8 = 2;
    out.put_u8(tag << 3 | LENGTH_DELIMITED);
    encode_varint(len_bytes as u64, out);
}

#[cfg(test)]
mod tests {
    use bytes::Buf;
    use proptest::prelude::*;

    use super::*;
    use crate::proto::api::GetResponse;
    use crate::store::{VersionFields, messages};
    use crate::types::Revision;

    fn decoded<M: Message + Default>(parts: &[impl EncodeResponse]) -> M {
        let mut out = BytesMut::new();
        parts.iter().for_each(|part| part.put(&mut out, |out, len| out.put_u64(len as u64)));
        assert_eq!(out.get_u64() as usize, out.len());
        assert_eq!(parts.iter().map(EncodeResponse::len_bytes).sum::<usize>(), out.len());
        M::decode(out).unwrap()
    }

    proptest! {
        #[test]
        fn shared_versions_decode_as_their_messages(
            key in ".{1,40}",
            value in proptest::collection::vec(any::<u8>(), 0..300),
            (revision, writes, lease) in (1..1u64 << 48, 1..300u64, -1..2i64),
            keys_only in any::<bool>(),
        ) {
            let version = Version::new(&VersionFields {
                key: key.as_bytes(),
                value: Some(&value),
                revision: Revision(revision),
                created: Revision(1),
                writes,
                lease,
            });
            let response: GetResponse = decoded(&[GetResponses([version.clone()].into())]);
            prop_assert_eq!(response, GetResponse { key, value: value.into(), revision });

            let summary = RangeResponse { count: 7, more: true, ..RangeResponse::default() };
            let versions = vec![version.clone(); 2].into();
            let parts = [SmallRange::new(summary.clone(), versions, keys_only)];
            let kvs = messages(&[version.clone(), version], KeyValueContent::keys_only_if(keys_only));
            prop_assert_eq!(decoded::<RangeResponse>(&parts), RangeResponse { kvs, ..summary });
        }
    }
}
