//! Stores one version of a key in a single reference-counted allocation, which all indexes share. A
//! *version* is the result of one write: a value with its metadata, or a *tombstone* that records a
//! delete.
//!
//! ```text
//!  +----------+-------+------------+-----------------------+---------+-----+-------+----------+
//!  | revision | flags | key length | creation, write count | lease   | key | value | checksum |
//!  +----------+-------+------------+-----------------------+---------+-----+-------+----------+
//!    48 bits    3 bits   13 bits      2 x u64, optional       i64, optional           u16
//! ```
//!
//! Most keys are written once and have no lease, so most versions omit both optional fields. That
//! saves 24 MB per million keys. The checksum only detects memory corruption, and is never stored
//! or sent (`integrity.rs`).

use std::hash::BuildHasher;
use std::mem::size_of;

use bytes::{Bytes, BytesMut};
use foldhash::quality::FixedState;

use super::memory::shared_block::SharedBlock;
use crate::proto::mvccpb::KeyValue;
use crate::types::{MAX_KEY_BYTES, Revision};

const KEY_BITS: u32 = 13;
const FLAG_BITS: u32 = 3;
const REVISION_SHIFT: u32 = KEY_BITS + FLAG_BITS;
const DELETED: u64 = 1 << KEY_BITS;
/// Set if the create revision and the write count are stored. Otherwise, this write created or
/// deleted the key.
const IS_OVERWRITE: u64 = 2 << KEY_BITS;
const HAS_LEASE: u64 = 4 << KEY_BITS;
const _: () = assert!(MAX_KEY_BYTES < 1 << KEY_BITS);

const CHECKSUM_BYTES: usize = size_of::<u16>();

/// Values of at least this size are shared between the store and response messages. Smaller values
/// are copied.
const MIN_SHARED_BYTES: usize = 512;

/// One version of a key: either a value, or a tombstone that records a delete. Clones share the
/// allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version(SharedBlock);

/// The fields of a [`Version`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionFields<'a> {
    /// The key, 1 to [`MAX_KEY_BYTES`] bytes.
    pub key: &'a [u8],
    /// The value, or `None` for a tombstone.
    pub value: Option<&'a [u8]>,
    /// The revision of the write that created this version (etcd's `mod_revision`).
    pub revision: Revision,
    /// The revision of the write that created the key (etcd's `create_revision`). It is 0 for a
    /// tombstone.
    pub created: Revision,
    /// The number of writes since the key was created (etcd's `version`), unless a put has set it.
    /// It is 0 for a tombstone.
    pub writes: u64,
    /// The lease that the key is attached to, or 0.
    pub lease: i64,
}

impl VersionFields<'_> {
    /// Returns the fields of a tombstone: the version that deletes `key` at `revision`.
    pub(super) fn tombstone(key: &[u8], revision: Revision) -> VersionFields<'_> {
        VersionFields { key, value: None, revision, created: Revision(0), writes: 0, lease: 0 }
    }
}

/// Returns the memory used by a newly created key without a lease, whose name and value together
/// take `payload_bytes`.
#[must_use]
pub fn key_memory_bytes(payload_bytes: usize) -> usize {
    SharedBlock::memory_bytes_for(payload_bytes + CHECKSUM_BYTES) + super::INDEX_BYTES
}

/// An order-independent hash of a set of keys and values: the wrapping sum of a 64-bit hash of
/// each. Equal data has the same hash on every server, and different data almost certainly does
/// not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StateHash(pub u64);

impl Version {
    /// Allocates a version with a copy of the given fields.
    ///
    /// # Panics
    /// When the key is too long, or the revision has more than 48 bits.
    #[must_use]
    pub fn new(item: &VersionFields<'_>) -> Version {
        let VersionFields { key, value, revision, created, writes, lease } = *item;
        assert!(key.len() <= MAX_KEY_BYTES, "a key of {} bytes is in the store", key.len());
        assert!(revision.0 < 1 << (u64::BITS - REVISION_SHIFT), "revision {revision} is too large");

        let mut header = revision.0 << REVISION_SHIFT | key.len() as u64;
        let mut numbers = [[0; size_of::<u64>()]; 3];
        let mut count = 0;
        if value.is_none() {
            header |= DELETED;
        } else if (created, writes) != (revision, 1) {
            header |= IS_OVERWRITE;
            numbers[0] = created.0.to_le_bytes();
            numbers[1] = writes.to_le_bytes();
            count = 2;
        }
        if lease != 0 {
            header |= HAS_LEASE;
            numbers[count] = lease.to_le_bytes();
            count += 1;
        }

        let parts = [numbers[..count].as_flattened(), key, value.unwrap_or_default()];
        let block = SharedBlock::new(header, &parts, |body| checksum(header, body));
        #[cfg(test)]
        super::test_counters::access(|_, cached| _ = cached.insert(block.address()));
        Version(block)
    }

    /// Copies the version to a new allocation. The old checksum is copied too, because recomputing
    /// it would hide corruption.
    pub(super) fn reallocated(&self) -> Version {
        Version(SharedBlock::new(self.header(), &[self.0.bytes()], |_| []))
    }

    /// Returns a copy with the last bit of its value flipped, as faulty memory would leave it.
    pub(super) fn with_flipped_bit(&self) -> Version {
        let mut bytes = self.0.bytes().to_vec();
        bytes[self.body().len() - 1] ^= 1;
        Version(SharedBlock::new(self.header(), &[&bytes], |_| []))
    }

    /// Returns whether the checksum still matches. Reads every byte.
    pub(super) fn is_intact(&self) -> bool {
        self.0.bytes().ends_with(&checksum(self.0.header(), self.body()))
    }

    /// Prefetches the header, the optional fields and a short key. That takes two cache lines,
    /// because a comparison reads 32 bytes even of a shorter key.
    pub(super) fn prefetch(&self) {
        #[cfg(test)]
        super::test_counters::access(|_, cached| _ = cached.insert(self.0.address()));
        self.0.prefetch();
    }

    /// Returns whether both versions share the same allocation.
    pub(super) fn ptr_eq(&self, other: &Version) -> bool {
        self.0.address() == other.0.address()
    }

    /// Returns the revision of the write that made this version.
    #[must_use]
    pub fn revision(&self) -> Revision {
        Revision(self.header() >> REVISION_SHIFT)
    }

    /// Returns whether this version is a tombstone.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.has(DELETED)
    }

    /// Returns whether this version has created its key. The write count does not tell, because a
    /// put may set it.
    pub(super) fn is_creation(&self) -> bool {
        self.fields().created == self.revision()
    }

    /// Returns the key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        let start = self.key_start();
        &self.0.bytes()[start..start + self.key_bytes()]
    }

    /// Returns the value, which is empty for a tombstone.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        #[cfg(test)]
        super::test_counters::count(self.payload_bytes() / super::test_counters::STEP_BYTES);
        &self.body()[self.key_start() + self.key_bytes()..]
    }

    /// Returns the first `max_bytes` of the value, or the whole value if it is shorter.
    pub(super) fn value_prefix(&self, max_bytes: usize) -> &[u8] {
        let len = self.value_bytes().min(max_bytes);
        #[cfg(test)]
        super::test_counters::count(len / super::test_counters::STEP_BYTES);
        &self.body()[self.key_start() + self.key_bytes()..][..len]
    }

    /// Returns the size of the value.
    pub(super) fn value_bytes(&self) -> usize {
        self.payload_bytes() - self.key_bytes()
    }

    /// Returns the value without a copy.
    #[must_use]
    pub fn shared_value(&self) -> Bytes {
        Bytes::from_owner(SharedValue(self.clone()))
    }

    /// Returns the lease that the key is attached to.
    pub(super) fn lease(&self) -> Option<i64> {
        self.has(HAS_LEASE).then(|| self.fields().lease)
    }

    /// Returns all fields.
    #[must_use]
    #[inline]
    pub fn fields(&self) -> VersionFields<'_> {
        let mut rest = self.body();
        let mut number = || {
            let (number, after) = rest.split_first_chunk().expect("a version has its fields");
            rest = after;
            u64::from_le_bytes(*number)
        };
        let (created, writes) = match (self.has(IS_OVERWRITE), self.is_deleted()) {
            (true, _) => (Revision(number()), number()),
            (false, true) => (Revision(0), 0),
            (false, false) => (self.revision(), 1),
        };
        let lease = if self.has(HAS_LEASE) { number().cast_signed() } else { 0 };
        let (key, value) = rest.split_at(self.key_bytes());
        let value = (!self.is_deleted()).then_some(value);
        VersionFields { key, value, revision: self.revision(), created, writes, lease }
    }

    /// Returns the size of key and value.
    #[must_use]
    pub fn payload_bytes(&self) -> usize {
        self.body().len() - self.key_start()
    }

    /// Returns the size of the allocation.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.0.memory_bytes()
    }

    /// Returns the memory that this version adds to the history of puts and deletes until it is
    /// compacted and freed: its entry in the event queue, and for a delete also the tombstone
    /// itself.
    pub(super) fn event_bytes(&self) -> usize {
        size_of::<Version>() + if self.is_deleted() { self.memory_bytes() } else { 0 }
    }

    /// Returns the hash of all fields.
    #[must_use]
    pub fn state_hash(&self) -> StateHash {
        // Include the header, because versions with equal bytes may differ in revision, flags or
        // key length. Mixing keeps the hashes of similar versions from cancelling out in a sum.
        let content = u64::from(crc32fast::hash(self.body())) << 32 | self.body().len() as u64;
        StateHash(mix(mix(content).wrapping_add(self.header())))
    }

    /// Returns the bytes between the header and the checksum.
    fn body(&self) -> &[u8] {
        &self.0.bytes()[..self.0.bytes().len() - CHECKSUM_BYTES]
    }

    fn header(&self) -> u64 {
        #[cfg(test)]
        super::test_counters::load(self.0.address());
        self.0.header()
    }

    fn has(&self, flag: u64) -> bool {
        self.header() & flag != 0
    }

    fn key_bytes(&self) -> usize {
        (self.header() & ((1 << KEY_BITS) - 1)) as usize
    }

    fn key_start(&self) -> usize {
        let overwrite_field_bytes = if self.has(IS_OVERWRITE) { size_of::<[u64; 2]>() } else { 0 };
        overwrite_field_bytes + if self.has(HAS_LEASE) { size_of::<i64>() } else { 0 }
    }
}

impl StateHash {
    pub(super) fn of(numbers: impl IntoIterator<Item = u64>) -> StateHash {
        StateHash(numbers.into_iter().fold(0, |hash, number| mix(hash ^ number)))
    }

    /// Returns the hash of the union of two disjoint sets.
    #[must_use]
    pub fn plus(self, other: StateHash) -> StateHash {
        StateHash(self.0.wrapping_add(other.0))
    }
}

impl std::iter::Sum for StateHash {
    fn sum<I: Iterator<Item = StateHash>>(hashes: I) -> StateHash {
        hashes.fold(StateHash::default(), StateHash::plus)
    }
}

/// Keeps a version alive as the owner of a [`Bytes`] that points to its value.
struct SharedValue(Version);

impl AsRef<[u8]> for SharedValue {
    fn as_ref(&self) -> &[u8] {
        self.0.value()
    }
}

/// The parts of a version that a `KeyValue` message contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyValueContent {
    /// The key, its metadata and its value.
    Full,
    /// The key and its metadata, without the value.
    KeysOnly,
}

impl KeyValueContent {
    /// Converts the `keys_only` flag of a request.
    #[must_use]
    pub fn keys_only_if(keys_only: bool) -> KeyValueContent {
        if keys_only { KeyValueContent::KeysOnly } else { KeyValueContent::Full }
    }
}

/// Converts versions to protobuf messages. Keys and small values are copied into one shared buffer,
/// which is much faster than one allocation each.
#[must_use]
pub fn messages(versions: &[Version], content: KeyValueContent) -> Vec<KeyValue> {
    let has_values = content == KeyValueContent::Full;
    let is_shared = |version: &Version| version.value_bytes() >= MIN_SHARED_BYTES;
    let value_bytes = |version: &Version| {
        if has_values && !is_shared(version) { version.value_bytes() } else { 0 }
    };

    let size = |version: &Version| version.key().len() + value_bytes(version);
    let mut buffer = BytesMut::with_capacity(versions.iter().map(size).sum());
    for version in versions {
        buffer.extend_from_slice(version.key());
        buffer.extend_from_slice(version.value_prefix(value_bytes(version)));
    }

    let mut buffer = buffer.freeze();
    let mut message = |version: &Version| {
        let item = version.fields();
        let key = buffer.split_to(item.key.len());
        let value = match has_values && is_shared(version) {
            true => version.shared_value(),
            false => buffer.split_to(value_bytes(version)),
        };
        message(&item, key, value)
    };
    versions.iter().map(&mut message).collect()
}

fn message(item: &VersionFields<'_>, key: Bytes, value: Bytes) -> KeyValue {
    KeyValue {
        key,
        create_revision: item.created.0.cast_signed(),
        mod_revision: item.revision.0.cast_signed(),
        version: item.writes.cast_signed(),
        value,
        lease: item.lease,
    }
}

impl From<&KeyValue> for Version {
    fn from(message: &KeyValue) -> Version {
        Version::new(&VersionFields {
            key: &message.key,
            value: (message.version != 0).then_some(&message.value),
            revision: Revision(message.mod_revision.cast_unsigned()),
            created: Revision(message.create_revision.cast_unsigned()),
            writes: message.version.cast_unsigned(),
            lease: message.lease,
        })
    }
}

fn checksum(header: u64, body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    (FixedState::with_seed(header).hash_one(body) as u16).to_le_bytes()
}

/// Applies SplitMix64's finalizer: each bit of the input affects half the bits of the output.
fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn first<'a>(key: &'a [u8], value: &'a [u8], revision: u64) -> VersionFields<'a> {
        let revision = Revision(revision);
        VersionFields { key, value: Some(value), revision, created: revision, writes: 1, lease: 0 }
    }

    #[test]
    fn the_state_hash_depends_on_every_field() {
        let item = first(b"ab", b"c", 7);
        let items = [
            item,
            first(b"a", b"bc", 7),
            first(b"ab", b"d", 7),
            first(b"ab", b"c", 8),
            first(b"abc", b"", 7),
            VersionFields { created: Revision(6), ..item },
            VersionFields { writes: 2, ..item },
            VersionFields { lease: 1, ..item },
            VersionFields { value: None, created: Revision(0), writes: 0, ..item },
        ];
        for (at, one) in items.iter().enumerate() {
            for other in &items[..at] {
                let [one, other] = [one, other].map(Version::new);
                assert_ne!(one.state_hash(), other.state_hash(), "{one:?} {other:?}");
            }
        }
    }

    #[test]
    fn the_state_hash_never_changes_between_releases() {
        // Members of different releases compare their hashes, so a changed hash would look like
        // divergence.
        let hash = Version::new(&first(b"greeting", b"hello", 7)).state_hash();
        assert_eq!(hash, StateHash(8_069_897_397_751_844_404));
    }

    #[test]
    fn a_small_version_has_26_bytes_of_overhead() {
        let version = Version::new(&first(&[1; 16], &[2; 70], 1));
        assert_eq!((version.memory_bytes(), version.payload_bytes()), (112, 86));
    }

    #[test]
    fn a_value_of_4_kib_takes_a_sixteenth_more() {
        assert_eq!(Version::new(&first(&[1; 16], &[2; 4096], 1)).memory_bytes(), 4352);
    }

    proptest! {
        #[test]
        fn an_item_reads_back_and_so_does_its_message(
            key in proptest::collection::vec(any::<u8>(), 1..40),
            value in proptest::option::of(proptest::collection::vec(any::<u8>(), 0..2 * MIN_SHARED_BYTES)),
            revision in 1u64..1 << 48,
            history in proptest::option::of((1u64..1 << 48, 1u64..u64::MAX)),
            lease: i64,
        ) {
            let (created, writes) = match (history, &value) {
                (_, None) => (0, 0),
                (None, Some(_)) => (revision, 1),
                (Some(history), Some(_)) => history,
            };
            let item = VersionFields {
                key: &key,
                value: value.as_deref(),
                revision: Revision(revision),
                created: Revision(created),
                writes,
                lease,
            };
            let version = Version::new(&item);
            prop_assert_eq!(version.fields(), item);
            let messages = messages(&[version.clone(), version.clone()], KeyValueContent::Full);
            prop_assert_eq!(messages.iter().map(Version::from).collect::<Vec<_>>(), [version.clone(), version]);
        }
    }
}
