//! Defines ids and counters. Each has its own type, so the compiler rejects mixing them up.

use std::fmt;

/// A server's id: random, created at its first start, kept in its data directory. Never zero.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

/// A cluster's id: random, created by the server that bootstrapped the cluster. Never zero.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u64);

/// A Raft term: a logical clock that numbers elections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Term(pub u64);

/// A position in the Raft log. The first entry has index 1; index 0 is before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Index(pub u64);

/// The number of a change of the store. The empty store has revision 1, and the first change 2.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Revision(pub u64);

/// The version of the rules by which log entries are applied to the store. All members of a cluster
/// must support it, and it only increases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoreFormat(pub u8);

impl StoreFormat {
    /// The oldest store format, that of release 0.1. It has only sets and deletes of single keys,
    /// and keeps no old versions. Every command raises the revision, even if it changes nothing.
    pub const FIRST: StoreFormat = StoreFormat(0);
    /// Adds key versions, transactions and compaction.
    pub const VERSIONED: StoreFormat = StoreFormat(1);
    /// From this store format on, the number of keys that one transaction may visit is limited. The
    /// start key of a range may also be longer than the longest allowed key.
    pub const METERED_TXNS: StoreFormat = StoreFormat(2);
    /// Adds leases.
    pub const LEASES: StoreFormat = StoreFormat(2);
    /// Adds users and roles. A command may name the user who sent it.
    pub const AUTH: StoreFormat = StoreFormat(2);
    /// From this store format on, the log records which `Lock` and `Campaign` calls wait with which
    /// key, so that cancelling a call does not delete a key that its retry still needs.
    pub const LOCK_CLAIMS: StoreFormat = StoreFormat(3);
    /// From this store format on, a transaction may be larger than etcd's default limits allow.
    pub const LARGE_TXNS: StoreFormat = StoreFormat(3);
    /// From this store format on, a transaction that goes through the log may compare only a
    /// limited number of bytes to sort range results by value, so that it cannot delay other writes
    /// for long.
    pub const METERED_SORTS: StoreFormat = StoreFormat(4);
    /// From this store format on, key prefixes can have size quotas, and the store records the user
    /// who was granted each lease. Snapshots contain both. They also list the key ranges with
    /// compacted deletes, which lets a watch start below the compacted revision if it missed no
    /// event.
    pub const QUOTAS: StoreFormat = StoreFormat(5);
    /// Allows a nested transaction to delete a key that an earlier nested transaction has put.
    pub const PUT_THEN_DELETE: StoreFormat = StoreFormat(5);
    /// Adds the extensions of `mokv.v1.KV.Txn`: adds, numeric comparisons, renewals by key, and
    /// puts with a TTL or a version.
    pub const EXTENDED_TXNS: StoreFormat = StoreFormat(6);
    /// From this store format on, a lease can belong to a key, which snapshots record.
    pub const KEY_LEASES: StoreFormat = StoreFormat(6);
    /// The oldest format in which a member serves clients. Earlier ones are only replayed from
    /// stored data.
    pub const OLDEST_SERVED: StoreFormat = StoreFormat(3);
    /// The format to which a leader upgrades the cluster automatically. The previous release
    /// supports it, so a rollback stays possible. Later formats are only used once the operator
    /// finalizes the upgrade.
    pub const AUTOMATIC: StoreFormat = StoreFormat(5);
    /// The newest store format that this release can apply. A cluster uses it only once the
    /// operator finalizes the upgrade.
    pub const LATEST: StoreFormat = StoreFormat(6);
}

/// The highest revision at which a cluster may continue after a restore or a forced recovery.
/// Revisions have 48 bits, and the upper half of that range is reserved for later writes.
pub const MAX_BUMPED_REVISION: u64 = 1 << 47;

impl Revision {
    /// Returns the next revision.
    #[must_use]
    pub fn next(self) -> Revision {
        Revision(self.0 + 1)
    }

    /// Returns the previous revision, or 0 for revision 0.
    #[must_use]
    pub fn prev(self) -> Revision {
        Revision(self.0.saturating_sub(1))
    }
}

impl Index {
    /// Returns the next index.
    #[must_use]
    pub fn next(self) -> Index {
        Index(self.0 + 1)
    }

    /// Returns the previous index, or 0 for index 0.
    #[must_use]
    pub fn prev(self) -> Index {
        Index(self.0.saturating_sub(1))
    }
}

impl Term {
    /// Returns the next term.
    #[must_use]
    pub fn next(self) -> Term {
        Term(self.0 + 1)
    }
}

macro_rules! display_hex {
    ($($name:ident),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }
    )*};
}

macro_rules! display_number {
    ($($name:ident),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    )*};
}

display_hex!(NodeId, ClusterId);
display_number!(Term, Index, Revision);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_print_as_sixteen_hex_digits() {
        assert_eq!(NodeId(0xab).to_string(), "00000000000000ab");
        assert_eq!(format!("{:?}", ClusterId(1)), "ClusterId(0000000000000001)");
    }
}
