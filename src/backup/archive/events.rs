//! Holds the events of a revision in the protobuf encoding of the watch response. They stay
//! encoded, because a large delete needs five times the memory once it is decoded.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, message, skip_field};

use crate::proto::mvccpb::event::EventType;
use crate::proto::mvccpb::{Event, KeyValue};

/// The number of the field `WatchResponse.events`.
const EVENTS_FIELD: u32 = 11;

/// An encoded `WatchResponse`, or a run of its fields.
#[derive(Clone, Debug, Default)]
pub struct EncodedEvents(pub Bytes);

/// A fingerprint of a revision's events, with which an archiver checks that a resumed watch resends
/// the same revision. It still matches after a compaction at that revision. Each sum is 0 only if
/// it covers no event.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct RevisionDigest {
    /// The sum of the checksums of the puts that are the last event of their key.
    #[prost(uint64, tag = "1")]
    puts: u64,
    /// The sum of the checksums of all deletes.
    #[prost(uint64, tag = "2")]
    deletes: u64,
}

impl RevisionDigest {
    /// Returns true if `resent` is the digest of the same revision. Deletes are only compared if
    /// there are no puts, because etcd 3.4 drops the deletes of the compacted revision.
    pub(super) fn matches(self, resent: RevisionDigest) -> bool {
        self.puts == resent.puts && (self.puts > 0 || self.deletes == resent.deletes)
    }
}

/// Removes the next event from `bytes`, and returns it as a `KeyValue`, with version 0 for a
/// delete. Returns `None` at the end or at a malformed field, which is not consumed.
fn take_event(bytes: &mut Bytes) -> Option<KeyValue> {
    let mut rest = bytes.clone();
    while rest.has_remaining() {
        let (field, kind) = decode_key(&mut rest).ok()?;
        let context = DecodeContext::default();
        if field != EVENTS_FIELD {
            skip_field(kind, field, &mut rest, context).ok()?;
            bytes.clone_from(&rest);
            continue;
        }

        let mut event = Event::default();
        message::merge(kind, &mut event, &mut rest, context).ok()?;
        let is_put = event.r#type() == EventType::Put;
        let pair = event.kv?;
        *bytes = rest;
        return Some(match is_put {
            true => pair,
            false => {
                KeyValue { key: pair.key, mod_revision: pair.mod_revision, ..KeyValue::default() }
            }
        });
    }
    None
}

impl EncodedEvents {
    /// Returns the new versions, in order. A delete has version 0.
    pub fn iter(&self) -> impl Iterator<Item = KeyValue> + use<> {
        let mut rest = self.0.clone();
        std::iter::from_fn(move || take_event(&mut rest))
    }

    /// Removes the events of the first revision, and returns that revision with them, without
    /// copying. Returns `None` at the end. An invalid event also gives `None`, and nothing is
    /// removed then.
    pub fn take_revision(&mut self) -> Option<(u64, EncodedEvents)> {
        // Find the length of the fields that belong to the first revision.
        let mut rest = self.0.clone();
        let mut first_revision = None;
        let mut len = 0;
        loop {
            let Some(event) = take_event(&mut rest) else {
                len = rest.is_empty().then_some(self.0.len())?;
                break;
            };

            let revision = *first_revision.get_or_insert(event.mod_revision);
            if revision != event.mod_revision {
                break;
            }

            let is_put = event.version > 0 && (1..=revision).contains(&event.create_revision);
            let is_delete = event.version == 0 && event.value.is_empty() && event.lease == 0;
            let is_valid = revision > 0 && !event.key.is_empty() && (is_put || is_delete);
            len = is_valid.then_some(self.0.len() - rest.len())?;
        }

        let mut events = self.0.split_to(len);
        // Skip the fields before the first event, such as the response header, which are not part
        // of the history.
        let mut rest = events.clone();
        while let Ok((field, kind)) = decode_key(&mut rest)
            && field != EVENTS_FIELD
            && skip_field(kind, field, &mut rest, DecodeContext::default()).is_ok()
        {
            events.clone_from(&rest);
        }

        Some((first_revision?.cast_unsigned(), EncodedEvents(events)))
    }

    pub(super) fn digest(&self) -> RevisionDigest {
        let mut puts = BTreeMap::new();
        let mut deletes = 0;
        for event in self.iter() {
            let checksum = u64::from(crc32fast::hash(&event.encode_to_vec())) + 1;
            if event.version > 0 {
                puts.insert(event.key, checksum);
            } else {
                puts.remove(&event.key);
                deletes += checksum;
            }
        }
        RevisionDigest { puts: puts.values().sum(), deletes }
    }
}

impl FromIterator<KeyValue> for EncodedEvents {
    fn from_iter<T: IntoIterator<Item = KeyValue>>(versions: T) -> EncodedEvents {
        let mut bytes = Vec::new();
        for version in versions {
            let kind = if version.version == 0 { EventType::Delete } else { EventType::Put };
            let event = Event { r#type: kind.into(), kv: Some(version), prev_kv: None };
            message::encode(EVENTS_FIELD, &event, &mut bytes);
        }
        EncodedEvents(bytes.into())
    }
}
