//! Encodes and decodes the two kinds of frame that hold leases. The parent module shows their
//! layouts.

use bytes::{Buf, Bytes};
use prost::encoding::{decode_varint, encode_varint};

use crate::types::{Lease, LeaseKind, Revision};

/// Returns the payload of a frame of ordinary leases. A key lease is written as an ordinary one.
pub(super) fn encode_ordinary(leases: &[&Lease]) -> Vec<u8> {
    let numbers = |lease: &&Lease| {
        let left_ms = lease.left_ms.or((lease.spent_s > 0).then(|| lease.full_ms()));
        [lease.id.cast_unsigned(), lease.ttl_s, left_ms.unwrap_or(0)]
    };
    leases.iter().flat_map(numbers).flat_map(u64::to_le_bytes).collect()
}

/// Returns the payload of a frame of key leases.
pub(super) fn encode_key_leases(leases: &[&Lease]) -> Vec<u8> {
    let mut payload = Vec::new();
    let mut previous_id = 0;
    for Lease { id, ttl_s, left_ms, spent_s, kind } in leases {
        let id_step = id.wrapping_sub(std::mem::replace(&mut previous_id, *id)).cast_unsigned();
        let mut put = |number| encode_varint(number, &mut payload);
        [id_step, *ttl_s, left_ms.unwrap_or(0), *spent_s].into_iter().for_each(&mut put);
        match *kind {
            LeaseKind::Orphaned { revision, key_hash } => {
                [revision.0, key_hash].into_iter().for_each(put);
            }
            LeaseKind::Key | LeaseKind::Ordinary => put(0),
        }
    }
    payload
}

/// Decodes `count` ordinary leases. Returns `None` if the payload has another size.
pub(super) fn decode_ordinary(mut payload: Bytes, count: u32) -> Option<Vec<Lease>> {
    let is_whole = payload.len() == count as usize * size_of::<[u64; 3]>();
    let lease = |_| {
        let granted = Lease::new(payload.get_i64_le(), payload.get_u64_le());
        Lease { left_ms: Some(payload.get_u64_le()).filter(|left_ms| *left_ms > 0), ..granted }
    };
    is_whole.then(|| (0..count).map(lease).collect())
}

/// Decodes `count` key leases. Returns `None` if the payload has fewer or more.
pub(super) fn decode_key_leases(mut payload: &[u8], count: u32) -> Option<Vec<Lease>> {
    let mut id = 0i64;
    let lease = |_| {
        let mut number = || decode_varint(&mut payload).ok();
        id = id.wrapping_add(number()?.cast_signed());
        let ttl_s = number()?;
        let left_ms = Some(number()?).filter(|left_ms| *left_ms > 0);
        let spent_s = number()?;
        let kind = match number()? {
            0 => LeaseKind::Key,
            revision => LeaseKind::Orphaned { revision: Revision(revision), key_hash: number()? },
        };
        Some(Lease { id, ttl_s, left_ms, spent_s, kind })
    };
    let leases = (0..count).map(lease).collect::<Option<_>>()?;
    payload.is_empty().then_some(leases)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_key_lease() -> impl Strategy<Value = Lease> {
        let orphaned = proptest::option::of((1..u64::MAX, any::<u64>()));
        (any::<(i64, u64, u64)>(), proptest::option::of(1..u64::MAX), orphaned).prop_map(
            |((id, ttl_s, spent_s), left_ms, orphaned)| {
                let kind = orphaned.map_or(LeaseKind::Key, |(revision, key_hash)| {
                    LeaseKind::Orphaned { revision: Revision(revision), key_hash }
                });
                Lease { id, ttl_s, left_ms, spent_s, kind }
            },
        )
    }

    proptest! {
        #[test]
        fn key_leases_decode_only_as_a_whole(leases in proptest::collection::vec(any_key_lease(), 1..9)) {
            let payload = encode_key_leases(&Vec::from_iter(&leases));
            let count = leases.len() as u32;
            prop_assert_eq!(decode_key_leases(&payload, count), Some(leases));
            for (payload, count) in [(&payload[..], count - 1), (&payload, count + 1), (&payload[..payload.len() - 1], count)] {
                prop_assert_eq!(decode_key_leases(payload, count), None);
            }
        }
    }

    #[test]
    fn a_key_lease_keeps_its_remaining_time_as_an_ordinary_one() {
        let lease = Lease { spent_s: 50, kind: LeaseKind::Key, ..Lease::new(7, 60) };
        let expected = Lease { left_ms: Some(10_000), ..Lease::new(7, 60) };
        assert_eq!(decode_ordinary(encode_ordinary(&[&lease]).into(), 1), Some(vec![expected]));
    }
}
