//! Checks whether a user may read or write a range of keys.
//!
//! The permissions of all roles of a user are merged into one sorted list of ranges, so a check is
//! a single binary search. The list is built on first use, and cached until a user or a role
//! changes.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::{AuthError, AuthStore, ROOT, has_role};
use crate::proto::authpb::Permission;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use crate::store::{Store, Version};
use crate::types::{AuthChange, AuthUser, Command, LeaseCommand, UserId};

/// The cache of merged ranges is cleared when it holds this many, which take about 32 MiB.
const MAX_MERGED_RANGES: usize = 1 << 19;

/// The kind of access to a key that needs a permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAccess {
    /// Reading, watching or comparing the key.
    Read,
    /// Putting or deleting the key.
    Write,
}

/// A lease that an operation of a transaction uses.
#[derive(Clone, Copy, Debug)]
pub enum UsedLease<'a> {
    /// The lease that a put names.
    Id(i64),
    /// The lease that this key has, if any.
    OfKey(&'a [u8]),
}

/// The exclusive end of a permitted range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PermittedEnd {
    Excluded(Bytes),
    Unbounded,
}

/// Permitted key ranges in ascending order. Overlapping and adjacent ranges are merged.
#[derive(Clone, Debug, Default)]
pub(super) struct PermittedRanges(Arc<[(Bytes, PermittedEnd)]>);

/// A copy of the key ranges that a user may read. Later permission changes do not affect it. `None`
/// means all keys.
#[derive(Clone, Debug)]
pub struct ReadableKeys(Option<PermittedRanges>);

/// A cache of the merged ranges of users that have several roles.
#[derive(Debug, Default)]
pub(super) struct MergedRangeCache {
    /// The merged ranges, keyed by the user's id and by [`KeyAccess`] as a number.
    by_user: BTreeMap<(u64, usize), PermittedRanges>,
    /// The size of the cache: the total number of ranges in `by_user`, plus one per map entry.
    len: usize,
}

/// The permissions of one user, with a method for each kind of check.
#[derive(Clone, Copy)]
pub struct UserPermissions<'a> {
    auth: &'a AuthStore,
    /// The user whose roles limit the access, or `None` if everything is allowed.
    restricted_user: Option<&'a AuthUser>,
    /// Records the first range that fails a check. Set only during
    /// [`explain`](UserPermissions::explain).
    denied: Option<&'a OnceCell<DeniedAccess>>,
}

/// An access to a key range for which the user has no permission.
#[derive(Debug)]
pub struct DeniedAccess {
    /// Whether the user tried to read or to write.
    pub access: KeyAccess,
    /// The first key of the range.
    pub key: Vec<u8>,
    /// The end of the range, as in a `RangeRequest`.
    pub range_end: Vec<u8>,
}

impl PermittedEnd {
    fn is_after(&self, key: &[u8]) -> bool {
        !matches!(self, PermittedEnd::Excluded(end) if **end <= *key)
    }
}

impl PermittedRanges {
    /// Merges the permissions that allow this kind of access. `permissions` must be sorted by key.
    pub(super) fn new(permissions: &[Permission], access: KeyAccess) -> PermittedRanges {
        let wanted = if access == KeyAccess::Read { Type::Read } else { Type::Write };
        let is_wanted = |permission: &&Permission| {
            [wanted.into(), Type::Readwrite.into()].contains(&permission.perm_type)
        };
        PermittedRanges::merge(permissions.iter().filter(is_wanted).map(
            |Permission { key, range_end, .. }| {
                let end = match **range_end {
                    [] => PermittedEnd::Excluded([key, &[0][..]].concat().into()),
                    [0] => PermittedEnd::Unbounded,
                    _ => PermittedEnd::Excluded(range_end.clone()),
                };
                (key.clone(), end)
            },
        ))
    }

    /// Merges ranges that are in ascending order of their starts.
    fn merge(sorted: impl Iterator<Item = (Bytes, PermittedEnd)>) -> PermittedRanges {
        let mut ranges: Vec<(Bytes, PermittedEnd)> = Vec::new();
        for (key, end) in sorted {
            match ranges.last_mut() {
                Some((_, last)) if *last >= PermittedEnd::Excluded(key.clone()) => {
                    *last = end.max(last.clone())
                }
                _ => ranges.push((key, end)),
            }
        }
        PermittedRanges(ranges.into())
    }

    /// Returns the end of the permitted range that contains `key`, or `None` if the key is not
    /// permitted.
    fn end_of_range_containing(&self, key: &[u8]) -> Option<&PermittedEnd> {
        let after = self.0.partition_point(|(start, _)| **start <= *key);
        self.0[..after].last().map(|(_, end)| end).filter(|end| end.is_after(key))
    }
}

impl ReadableKeys {
    /// Returns whether the user may read `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.as_ref().is_none_or(|ranges| ranges.end_of_range_containing(key).is_some())
    }
}

impl AuthStore {
    /// Returns the permissions of a user. While access control is off, every caller has all
    /// permissions.
    ///
    /// # Errors
    /// When there is no such user.
    pub fn permissions(&self, id: UserId) -> Result<UserPermissions<'_>, AuthError> {
        let restricted_user = match id {
            _ if !self.is_enabled() => None,
            UserId::SERVER => None,
            UserId::NOBODY => return Err(AuthError::UserEmpty),
            id => Some(self.users.get(&id).ok_or(AuthError::InvalidAuthToken)?),
        };
        Ok(UserPermissions {
            auth: self,
            restricted_user: restricted_user.filter(|user| !has_role(user, ROOT)),
            denied: None,
        })
    }

    /// Calls `read` with the ranges that the user's roles permit for this kind of access.
    fn with_ranges<T>(
        &self,
        user: &AuthUser,
        access: KeyAccess,
        read: impl FnOnce(&PermittedRanges) -> T,
    ) -> T {
        let roles = user.roles.iter().filter_map(|name| self.roles.get(name));
        let mut role_ranges = roles.map(|role| &role.ranges[access as usize]);
        if user.roles.len() <= 1 {
            return read(role_ranges.next().unwrap_or(&PermittedRanges::default()));
        }

        let MergedRangeCache { by_user, len } = &mut *self.merged_ranges.borrow_mut();
        if *len >= MAX_MERGED_RANGES {
            *by_user = BTreeMap::new();
            *len = 0;
        }

        read(by_user.entry((user.id, access as usize)).or_insert_with(|| {
            let mut all: Vec<_> = role_ranges.flat_map(|ranges| ranges.0.iter()).collect();
            all.sort_by_key(|(start, _)| start);
            let merged = PermittedRanges::merge(all.into_iter().cloned());
            *len += 1 + merged.0.len();
            merged
        }))
    }
}

/// Each `check` method fails with [`AuthError::PermissionDenied`] if the user lacks the permission.
impl<'a> UserPermissions<'a> {
    /// Checks that the user has the role `root`.
    pub fn check_root(self) -> Result<(), AuthError> {
        allow_if(self.restricted_user.is_none())
    }

    /// Checks that the user has this name, or the role `root`.
    pub fn check_name(self, name: &str) -> Result<(), AuthError> {
        allow_if(self.restricted_user.is_none_or(|user| user.name == name))
    }

    /// Checks that the user has this role, or the role `root`.
    pub fn check_role(self, role: &str) -> Result<(), AuthError> {
        allow_if(self.restricted_user.is_none_or(|user| has_role(user, role)))
    }

    /// Checks that the user may access every key in a range, whether the key exists or not. Several
    /// roles may cover the range together.
    pub fn check(self, access: KeyAccess, key: &[u8], range_end: &[u8]) -> Result<(), AuthError> {
        let Some(user) = self.restricted_user else { return Ok(()) };
        let is_allowed = self.auth.with_ranges(user, access, |ranges| {
            match ranges.end_of_range_containing(key) {
                // The permitted range that contains `key` must reach `range_end`. It has an end
                // here, so it cannot cover a `range_end` of `[0]`, which means "no upper bound".
                // The empty `range_end` of a single key always passes.
                Some(PermittedEnd::Excluded(end)) => range_end != [0] && **end >= *range_end,
                end => end.is_some(),
            }
        });
        if !is_allowed && let Some(denied) = self.denied {
            denied.get_or_init(|| DeniedAccess {
                access,
                key: key.into(),
                range_end: range_end.into(),
            });
        }
        allow_if(is_allowed)
    }

    /// Runs `checks` with these permissions. If they fail, returns the first range that was denied,
    /// if any.
    pub fn explain(
        self,
        checks: impl FnOnce(UserPermissions<'_>) -> Result<(), AuthError>,
    ) -> Result<(), Option<DeniedAccess>> {
        let denied = OnceCell::new();
        let result = checks(UserPermissions {
            auth: self.auth,
            restricted_user: self.restricted_user,
            denied: Some(&denied),
        });
        result.map_err(|_| denied.into_inner())
    }

    /// Returns a copy of the ranges that the user may read, so that a thread without access to the
    /// store can check reads.
    #[must_use]
    pub fn readable(self) -> ReadableKeys {
        ReadableKeys(
            self.restricted_user
                .map(|user| self.auth.with_ranges(user, KeyAccess::Read, PermittedRanges::clone)),
        )
    }

    /// Checks that the user may put the key. If the put names a lease, the user also needs write
    /// permission for the keys already attached to it, which the caller must check separately.
    pub fn check_put(self, put: &PutRequest) -> Result<(), AuthError> {
        self.check_write(&put.key, &[], put.prev_kv)
    }

    /// Checks that the user may write the range of a delete, and also read it if `prev_kv` is set.
    pub fn check_delete(self, delete: &DeleteRangeRequest) -> Result<(), AuthError> {
        self.check_write(&delete.key, &delete.range_end, delete.prev_kv)
    }

    /// Checks the compares and both branches of a transaction, including nested transactions. Calls
    /// `check_lease` with each lease that a put names or a renewal uses.
    pub fn check_txn(
        self,
        txn: &TxnRequest,
        check_lease: &mut impl FnMut(UsedLease<'_>) -> Result<(), AuthError>,
    ) -> Result<(), AuthError> {
        if self.restricted_user.is_none() {
            return Ok(());
        }

        txn.compare.iter().try_for_each(|compare| {
            self.check(KeyAccess::Read, &compare.key, &compare.range_end)
        })?;
        txn.success.iter().chain(&txn.failure).try_for_each(|operation| match &operation.request {
            Some(Request::RequestRange(range)) => {
                self.check(KeyAccess::Read, &range.key, &range.range_end)
            }
            Some(Request::RequestPut(put)) if put.lease == 0 => self.check_put(put),
            Some(Request::RequestPut(put)) => {
                self.check_put(put).and_then(|()| check_lease(UsedLease::Id(put.lease)))
            }
            Some(Request::RequestAdd(add)) => self
                .check(KeyAccess::Write, &add.key, &[])
                .and_then(|()| self.check(KeyAccess::Read, &add.key, &[])),
            Some(Request::RequestRenew(renew)) => self
                .check(KeyAccess::Write, &renew.key, &[])
                .and_then(|()| check_lease(UsedLease::OfKey(&renew.key))),
            Some(Request::RequestDeleteRange(delete)) => self.check_delete(delete),
            Some(Request::RequestTxn(txn)) => self.check_txn(txn, check_lease),
            None => Ok(()),
        })
    }

    /// Checks that the user may access all keys attached to a lease. It skips ahead to the end of
    /// each permitted range, so it visits at most one key per range.
    pub fn check_lease(self, access: KeyAccess, id: i64, store: &Store) -> Result<(), AuthError> {
        let Some(user) = self.restricted_user else { return Ok(()) };
        self.auth.with_ranges(user, access, |ranges| {
            let mut next = &[][..];
            while let Some(version) = store.leased_keys_from(id, next).next() {
                store.work.charge(1);
                match ranges
                    .end_of_range_containing(version.key())
                    .ok_or(AuthError::PermissionDenied)?
                {
                    PermittedEnd::Excluded(end) => next = end,
                    PermittedEnd::Unbounded => break,
                }
            }
            Ok(())
        })
    }

    /// Returns a closure that checks that the user may write all keys of a lease. The closure
    /// checks each lease only once and accepts it afterwards, even if the check failed. The caller
    /// must therefore stop at the first error.
    pub fn lease_checker(self, store: &'a Store) -> impl FnMut(i64) -> Result<(), AuthError> {
        let mut checked = BTreeSet::new();
        move |id| match self.restricted_user.is_some() && checked.insert(id) {
            true => self.check_lease(KeyAccess::Write, id, store),
            false => Ok(()),
        }
    }

    fn check_write(self, key: &[u8], range_end: &[u8], also_reads: bool) -> Result<(), AuthError> {
        self.check(KeyAccess::Write, key, range_end)?;
        if also_reads { self.check(KeyAccess::Read, key, range_end) } else { Ok(()) }
    }
}

impl Store {
    /// Checks that `user` has the permission to put `key`. This is for a plain put, which is logged
    /// without a surrounding transaction.
    pub(in crate::store) fn check_put_permission(
        &self,
        user: UserId,
        key: &[u8],
    ) -> Result<(), AuthError> {
        self.auth.permissions(user)?.check(KeyAccess::Write, key, &[])
    }

    /// Checks that the user named in `command` has the permissions to apply it. Plain puts use
    /// `check_put_permission` instead.
    pub(in crate::store) fn check_permissions(&self, command: &Command) -> Result<(), AuthError> {
        match command {
            Command::AsUser(user, command) => self.check_user_permissions(*user, command),
            // The leader proposes these commands on its own behalf, so they have no user to check.
            Command::Compact(_) | Command::Upgrade(_) | Command::Lease(LeaseCommand::Tick(_)) => {
                Ok(())
            }
            command => self.check_user_permissions(UserId::NOBODY, command),
        }
    }

    /// Checks that `user` may apply `command`. Setting the key that signs tokens needs no
    /// permission, and administrative commands need the role `root`.
    fn check_user_permissions(&self, user: UserId, command: &Command) -> Result<(), AuthError> {
        if matches!(command, Command::Auth(change) if matches!(**change, AuthChange::SetTokenKey(_)))
        {
            return Ok(());
        }

        let permissions = self.auth.permissions(user)?;
        // Revoking a lease deletes its keys, and renewing it keeps them from expiring. Using a
        // lease therefore needs write permission for all of its keys.
        let mut check_lease = permissions.lease_checker(self);
        let mut check_used = |used: UsedLease<'_>| match used {
            UsedLease::Id(id) => check_lease(id),
            UsedLease::OfKey(key) => {
                self.get(key).and_then(Version::lease).map_or(Ok(()), &mut check_lease)
            }
        };

        match command {
            Command::Set { key, .. } | Command::Delete { key } => {
                permissions.check(KeyAccess::Write, key, &[])
            }
            Command::Txn(txn) => permissions.check_txn(txn, &mut check_used),
            Command::Claim(claim) => permissions.check_txn(&claim.txn(), &mut check_used),
            // A key imported from etcd may refer to a lease id that does not exist. A user who
            // creates a lease with that id could delete the key by revoking it. So the user needs
            // write permission for the keys that already refer to the id.
            Command::Lease(LeaseCommand::Grant { id, .. }) if self.lease(*id).is_none() => {
                check_lease(*id)
            }
            Command::Lease(LeaseCommand::Grant { .. }) => Ok(()),
            Command::Lease(LeaseCommand::Revoke(id)) => check_lease(*id),
            Command::Lease(LeaseCommand::Renew(ids)) => {
                ids.iter().copied().try_for_each(check_lease)
            }
            Command::Lease(LeaseCommand::Tick(_))
            | Command::Compact(_)
            | Command::Upgrade(_)
            | Command::Auth(_)
            | Command::Quota(_)
            | Command::Withdraw(_)
            | Command::Batch(_)
            | Command::SetAsUser { .. }
            | Command::AsUser(..) => permissions.check_root(),
        }
    }
}

fn allow_if(is_allowed: bool) -> Result<(), AuthError> {
    if is_allowed { Ok(()) } else { Err(AuthError::PermissionDenied) }
}
