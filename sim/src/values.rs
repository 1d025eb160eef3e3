//! Encodes the workload's keys and values, and decodes responses.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

use crate::history::{WorkloadKey, WorkloadValue};

/// Returns the bytes of a value, padded to `len_bytes`.
pub(super) fn encode_value(value: WorkloadValue, len_bytes: usize) -> Bytes {
    let mut bytes = BytesMut::with_capacity(len_bytes.max(8));
    bytes.put_u64_le(value.0);
    bytes.resize(len_bytes.max(8), 0x76);
    bytes.freeze()
}

pub(super) fn decode_value(bytes: &[u8]) -> WorkloadValue {
    WorkloadValue(bytes.first_chunk().map_or(0, |id| u64::from_le_bytes(*id)))
}

/// Decodes a key of the linearizability history, such as `k3`. Returns `None` for the keys that
/// transactions and sessions write.
pub(super) fn decode_key(bytes: &[u8]) -> Option<WorkloadKey> {
    str::from_utf8(bytes).ok()?.strip_prefix('k')?.parse().ok().map(WorkloadKey)
}

/// Returns the key that the holder of `lease` has in the queue of the lock `name`.
pub(super) fn lock_key(name: &[u8], lease: i64) -> Bytes {
    [name, format!("/{lease:x}").as_bytes()].concat().into()
}

/// Decodes a message of a response.
pub(super) fn decode<M: Message + Default>(message: &Bytes) -> Result<M, String> {
    M::decode(message.clone()).map_err(|error| error.to_string())
}

/// Decodes a response that must consist of exactly one message.
pub(super) fn decode_only<M: Message + Default>(messages: &[Bytes]) -> Result<M, String> {
    match messages {
        [message] => decode(message),
        _ => Err(format!("the response has {} messages, not one", messages.len())),
    }
}
