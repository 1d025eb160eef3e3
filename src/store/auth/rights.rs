//! Checks whether a user may read or write a range of keys.
//!
//! The permissions of all roles of a user are merged into one sorted list of ranges, so a check is a single binary search. The list is built on first use, and cached until a user or a role changes.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::{Auth, AuthError, ROOT, has_role};
use crate::proto::authpb::Permission;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use crate::store::Store;
use crate::types::{AuthChange, Command, LeaseCommand, User, UserId};

/// The cache of merged ranges is cleared when it holds this many, which take about 32 MiB.
const MAX_MERGED_RANGES: usize = 1 << 19;

/// The kind of access to a key that needs a permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// Reading, watching or comparing the key.
    Read,
    /// Putting or deleting the key.
    Write,
}

/// The exclusive end of a permitted range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Open,
}

/// Permitted key ranges in ascending order. Overlapping and adjacent ranges are merged.
#[derive(Clone, Debug, Default)]
pub(super) struct Ranges(Arc<[(Bytes, End)]>);

/// A copy of the key ranges that a user may read. Later permission changes do not affect it. `None` means all keys.
#[derive(Clone, Debug)]
pub struct Readable(Option<Ranges>);

/// A cache of the merged ranges of users that have several roles.
#[derive(Debug, Default)]
pub(super) struct Merged {
    /// Keyed by user id and [`Use`].
    by_user: BTreeMap<(u64, usize), Ranges>,
    /// The number of cached ranges, plus one per entry.
    len: usize,
}

/// The permissions of one user, with a method for each kind of check.
#[derive(Clone, Copy)]
pub struct Rights<'a> {
    auth: &'a Auth,
    /// The user whose roles limit the access, or `None` if everything is allowed.
    limited: Option<&'a User>,
    /// Records the first range that fails a check. Set only during [`explain`](Rights::explain).
    denied: Option<&'a OnceCell<Denied>>,
}

/// An access to a key range for which the user has no permission.
#[derive(Debug)]
pub struct Denied {
    /// Whether the user tried to read or to write.
    pub usage: Use,
    /// The first key of the range.
    pub key: Vec<u8>,
    /// The end of the range, as in a `RangeRequest`.
    pub range_end: Vec<u8>,
}

impl End {
    fn is_after(&self, key: &[u8]) -> bool {
        !matches!(self, End::Before(end) if **end <= *key)
    }
}

impl Ranges {
    /// Merges the permissions that allow this kind of access. `permissions` must be sorted by key.
    pub(super) fn new(permissions: &[Permission], usage: Use) -> Ranges {
        let wanted = if usage == Use::Read { Type::Read } else { Type::Write };
        let is_wanted =
            |it: &&Permission| [wanted.into(), Type::Readwrite.into()].contains(&it.perm_type);
        Ranges::merge(permissions.iter().filter(is_wanted).map(
            |Permission { key, range_end, .. }| {
                let end = match **range_end {
                    [] => End::Before([key, &[0][..]].concat().into()),
                    [0] => End::Open,
                    _ => End::Before(range_end.clone()),
                };
                (key.clone(), end)
            },
        ))
    }

    /// Merges ranges that are in ascending order of their starts.
    fn merge(sorted: impl Iterator<Item = (Bytes, End)>) -> Ranges {
        let mut ranges: Vec<(Bytes, End)> = Vec::new();
        for (key, end) in sorted {
            match ranges.last_mut() {
                Some((_, last)) if *last >= End::Before(key.clone()) => {
                    *last = end.max(last.clone())
                }
                _ => ranges.push((key, end)),
            }
        }
        Ranges(ranges.into())
    }

    /// Returns the end of the permitted range that contains `key`, or `None` if the key is not permitted.
    fn end_after(&self, key: &[u8]) -> Option<&End> {
        let after = self.0.partition_point(|(start, _)| **start <= *key);
        self.0[..after].last().map(|(_, end)| end).filter(|end| end.is_after(key))
    }
}

impl Readable {
    /// Returns whether the user may read `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.as_ref().is_none_or(|ranges| ranges.end_after(key).is_some())
    }
}

impl Auth {
    /// Returns the permissions of a user. While access control is off, every caller has all permissions.
    ///
    /// # Errors
    /// When there is no such user.
    pub fn rights(&self, id: UserId) -> Result<Rights<'_>, AuthError> {
        let limited = match id {
            _ if !self.is_enabled() => None,
            UserId::SERVER => None,
            UserId::NOBODY => return Err(AuthError::UserEmpty),
            id => Some(self.users.get(&id).ok_or(AuthError::InvalidAuthToken)?),
        };
        Ok(Rights {
            auth: self,
            limited: limited.filter(|user| !has_role(user, ROOT)),
            denied: None,
        })
    }

    /// Calls `read` with the ranges that the user's roles permit for this kind of access.
    fn with_ranges<T>(&self, user: &User, usage: Use, read: impl FnOnce(&Ranges) -> T) -> T {
        let roles = user.roles.iter().filter_map(|name| self.roles.get(name));
        let mut of_roles = roles.map(|role| &role.ranges[usage as usize]);
        if user.roles.len() <= 1 {
            return read(of_roles.next().unwrap_or(&Ranges::default()));
        }

        let Merged { by_user, len } = &mut *self.merged.borrow_mut();
        if *len >= MAX_MERGED_RANGES {
            *by_user = BTreeMap::new();
            *len = 0;
        }

        read(by_user.entry((user.id, usage as usize)).or_insert_with(|| {
            let mut all: Vec<_> = of_roles.flat_map(|ranges| ranges.0.iter()).collect();
            all.sort_by_key(|(start, _)| start);
            let merged = Ranges::merge(all.into_iter().cloned());
            *len += 1 + merged.0.len();
            merged
        }))
    }
}

/// Each `check` method fails with [`AuthError::PermissionDenied`] if the user lacks the permission.
impl<'a> Rights<'a> {
    /// Checks that the user has the role `root`.
    pub fn check_root(self) -> Result<(), AuthError> {
        allow_if(self.limited.is_none())
    }

    /// Checks that the user has this name, or the role `root`.
    pub fn check_name(self, name: &str) -> Result<(), AuthError> {
        allow_if(self.limited.is_none_or(|user| user.name == name))
    }

    /// Checks that the user has this role, or the role `root`.
    pub fn check_role(self, role: &str) -> Result<(), AuthError> {
        allow_if(self.limited.is_none_or(|user| has_role(user, role)))
    }

    /// Checks that the user may access every key in a range, whether the key exists or not. Several roles may cover the range together.
    pub fn check(self, usage: Use, key: &[u8], range_end: &[u8]) -> Result<(), AuthError> {
        let Some(user) = self.limited else { return Ok(()) };
        let is_allowed = self.auth.with_ranges(user, usage, |ranges| match ranges.end_after(key) {
            Some(End::Before(end)) => range_end != [0] && **end >= *range_end,
            end => end.is_some(),
        });
        if !is_allowed && let Some(denied) = self.denied {
            denied.get_or_init(|| Denied { usage, key: key.into(), range_end: range_end.into() });
        }
        allow_if(is_allowed)
    }

    /// Runs `checks` with these permissions. If they fail, returns the first range that was denied, if any.
    pub fn explain(
        self,
        checks: impl FnOnce(Rights<'_>) -> Result<(), AuthError>,
    ) -> Result<(), Option<Denied>> {
        let denied = OnceCell::new();
        let result =
            checks(Rights { auth: self.auth, limited: self.limited, denied: Some(&denied) });
        result.map_err(|_| denied.into_inner())
    }

    /// Returns a copy of the ranges that the user may read, so that another executor can check reads.
    #[must_use]
    pub fn readable(self) -> Readable {
        Readable(self.limited.map(|user| self.auth.with_ranges(user, Use::Read, Ranges::clone)))
    }

    /// Checks that the user may put the key. The other keys of the put's lease need a separate check.
    pub fn check_put(self, put: &PutRequest) -> Result<(), AuthError> {
        self.check_write(&put.key, &[], put.prev_kv)
    }

    /// Checks that the user may write the range of a delete, and also read it if `prev_kv` is set.
    pub fn check_delete(self, delete: &DeleteRangeRequest) -> Result<(), AuthError> {
        self.check_write(&delete.key, &delete.range_end, delete.prev_kv)
    }

    /// Checks the compares and both branches of a transaction, including nested transactions. Calls `check_lease` with the lease of each put that has one.
    pub fn check_txn(
        self,
        txn: &TxnRequest,
        check_lease: &mut impl FnMut(i64) -> Result<(), AuthError>,
    ) -> Result<(), AuthError> {
        if self.limited.is_none() {
            return Ok(());
        }

        txn.compare.iter().try_for_each(|it| self.check(Use::Read, &it.key, &it.range_end))?;
        txn.success.iter().chain(&txn.failure).try_for_each(|operation| match &operation.request {
            Some(Request::RequestRange(it)) => self.check(Use::Read, &it.key, &it.range_end),
            Some(Request::RequestPut(put)) if put.lease == 0 => self.check_put(put),
            Some(Request::RequestPut(put)) => {
                self.check_put(put).and_then(|()| check_lease(put.lease))
            }
            Some(Request::RequestDeleteRange(delete)) => self.check_delete(delete),
            Some(Request::RequestTxn(txn)) => self.check_txn(txn, check_lease),
            None => Ok(()),
        })
    }

    /// Checks that the user may access all keys attached to a lease. It skips ahead to the end of each permitted range, so it visits at most one key per range.
    pub fn check_lease(self, usage: Use, id: i64, store: &Store) -> Result<(), AuthError> {
        let Some(user) = self.limited else { return Ok(()) };
        self.auth.with_ranges(user, usage, |ranges| {
            let mut next = &[][..];
            while let Some(version) = store.leased_keys_from(id, next).next() {
                store.work.charge(1);
                match ranges.end_after(version.key()).ok_or(AuthError::PermissionDenied)? {
                    End::Before(end) => next = end,
                    End::Open => break,
                }
            }
            Ok(())
        })
    }

    /// Returns a closure that checks that the user may write all keys of a lease. The closure checks each lease only once and accepts it afterwards, even if the check failed. The caller must therefore stop at the first error.
    pub fn lease_check(self, store: &'a Store) -> impl FnMut(i64) -> Result<(), AuthError> {
        let mut checked = BTreeSet::new();
        move |id| match self.limited.is_some() && checked.insert(id) {
            true => self.check_lease(Use::Write, id, store),
            false => Ok(()),
        }
    }

    fn check_write(self, key: &[u8], range_end: &[u8], reads: bool) -> Result<(), AuthError> {
        self.check(Use::Write, key, range_end)?;
        if reads { self.check(Use::Read, key, range_end) } else { Ok(()) }
    }
}

impl Store {
    /// Checks that `user` has the permission to put `key`, for a put that is logged as a command of its own.
    pub(in crate::store) fn check_set(&self, user: UserId, key: &[u8]) -> Result<(), AuthError> {
        self.auth.rights(user)?.check(Use::Write, key, &[])
    }

    /// Checks that the user named in `command` has the permissions to apply it. Plain puts use `check_set` instead.
    pub(in crate::store) fn check_rights(&self, command: &Command) -> Result<(), AuthError> {
        match command {
            Command::By(user, command) => self.check_command(*user, command),
            // The leader proposes these commands on its own behalf, so they have no user to check.
            Command::Compact(_) | Command::Upgrade(_) | Command::Lease(LeaseCommand::Tick(_)) => {
                Ok(())
            }
            command => self.check_command(UserId::NOBODY, command),
        }
    }

    fn check_command(&self, user: UserId, command: &Command) -> Result<(), AuthError> {
        if matches!(command, Command::Auth(change) if matches!(**change, AuthChange::SetTokenKey(_)))
        {
            return Ok(());
        }

        let rights = self.auth.rights(user)?;
        // Revoking a lease deletes its keys, and renewing it keeps them from expiring. Using a lease therefore needs write permission for all of its keys.
        let mut check_lease = rights.lease_check(self);

        match command {
            Command::Set { key, .. } | Command::Delete { key } => {
                rights.check(Use::Write, key, &[])
            }
            Command::Txn(txn) => rights.check_txn(txn, &mut check_lease),
            Command::Claim(claim) => rights.check_txn(&claim.txn(), &mut check_lease),
            // An imported key may refer to a lease that does not exist. Granting that id would give the user control over the key, so its keys are checked too.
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
            | Command::SetBy { .. }
            | Command::By(..) => rights.check_root(),
        }
    }
}

fn allow_if(is_allowed: bool) -> Result<(), AuthError> {
    if is_allowed { Ok(()) } else { Err(AuthError::PermissionDenied) }
}
