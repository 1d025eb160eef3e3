//! Decides whether a user may read or write keys. A check of a range is one look-up, because the
//! permissions of all roles of a user are merged at its first check after a change.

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

/// The number of merged ranges at which they are dropped. They then take 32 MiB.
const MAX_MERGED_RANGES: usize = 1 << 19;

/// The use of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// Reads, watches or compares it.
    Read,
    /// Puts or deletes it.
    Write,
}

/// The end of a range, which is not in it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Open,
}

/// Ranges of keys in ascending order. None touches another.
#[derive(Clone, Debug, Default)]
pub(super) struct Ranges(Arc<[(Bytes, End)]>);

/// The keys that a user may read, as of one moment. `None` stands for all keys.
#[derive(Clone, Debug)]
pub struct Readable(Option<Ranges>);

/// The merged ranges of users with several roles.
#[derive(Debug, Default)]
pub(super) struct Merged {
    /// By the id of the user, and by [`Use`].
    by_user: BTreeMap<(u64, usize), Ranges>,
    len: usize,
}

/// The rights of one user.
#[derive(Clone, Copy)]
pub struct Rights<'a> {
    auth: &'a Auth,
    /// `None` if everything is allowed.
    limited: Option<&'a User>,
    /// Takes the first range that fails a check, during [`explain`](Rights::explain).
    denied: Option<&'a OnceCell<Denied>>,
}

/// A use of keys that a user has no permission for.
#[derive(Debug)]
pub struct Denied {
    /// The use.
    pub usage: Use,
    /// The first key.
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
    /// Merges the permissions for one use. They are in ascending order of their keys.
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

    /// Returns the end of the range that has `key`.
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
    /// Returns the rights of a user. Without access control, everyone has all.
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

    /// Passes the ranges that a user may use to `read`.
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

/// Each check fails with [`AuthError::PermissionDenied`].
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

    /// Checks all keys of a range, whether they exist or not. Several roles may cover it together.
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

    /// Runs `checks` with these rights. If they fail, returns the first range that was denied, if any.
    pub fn explain(
        self,
        checks: impl FnOnce(Rights<'_>) -> Result<(), AuthError>,
    ) -> Result<(), Option<Denied>> {
        let denied = OnceCell::new();
        let result =
            checks(Rights { auth: self.auth, limited: self.limited, denied: Some(&denied) });
        result.map_err(|_| denied.into_inner())
    }

    /// Returns the readable keys, for checks on another executor.
    #[must_use]
    pub fn readable(self) -> Readable {
        Readable(self.limited.map(|user| self.auth.with_ranges(user, Use::Read, Ranges::clone)))
    }

    /// Checks a put, without the other keys of its lease.
    pub fn check_put(self, put: &PutRequest) -> Result<(), AuthError> {
        self.check_write(&put.key, &[], put.prev_kv)
    }

    /// Checks a delete.
    pub fn check_delete(self, delete: &DeleteRangeRequest) -> Result<(), AuthError> {
        self.check_write(&delete.key, &delete.range_end, delete.prev_kv)
    }

    /// Checks the compares and both branches of a transaction and those in it, and passes the lease
    /// of each put to `check_lease`.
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

    /// Checks all keys of a lease. It visits one key for each range of the user's permissions.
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

    /// Returns a check that the user may write the keys of leases. It visits a repeated lease once, so
    /// the caller must stop at its first error.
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
    /// Checks that a user may put a key now.
    pub(in crate::store) fn check_set(&self, user: UserId, key: &[u8]) -> Result<(), AuthError> {
        self.auth.rights(user)?.check(Use::Write, key, &[])
    }

    /// Checks that the user of any other command may have it applied now.
    pub(in crate::store) fn check_rights(&self, command: &Command) -> Result<(), AuthError> {
        match command {
            Command::By(user, command) => self.check_command(*user, command),
            // The leader logs these for itself.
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
        // The holder of a lease can delete its keys, or keep them from expiring.
        let mut check_lease = rights.lease_check(self);
        match command {
            Command::Set { key, .. } | Command::Delete { key } => {
                rights.check(Use::Write, key, &[])
            }
            Command::Txn(txn) => rights.check_txn(txn, &mut check_lease),
            Command::Claim(claim) => rights.check_txn(&claim.txn(), &mut check_lease),
            // An imported key may name a lease that does not exist.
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
