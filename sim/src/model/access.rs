//! The reference model of users, roles and permissions, written from `docs/reference/permissions.md`. It keeps the state after every change, so that a response can be checked against any version that a lagging member may have had.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Model, is_inside};
use mokv::proto::authpb::Permission;
use mokv::proto::authpb::permission::Type;
use mokv::proto::etcdserverpb::request_op::Request;
use mokv::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use mokv::store::{AuthError, ROOT};
use mokv::types::{AuthChange, Command, LeaseCommand, UserId};

/// One version of the users and roles. The version number is the number of changes that led to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rights {
    /// The revision of the store when this version took effect.
    pub(crate) revision: i64,
    /// The auth version that enabled access control, or `None` while it is disabled.
    pub(crate) enabled_by: Option<u64>,
    pub(crate) users: BTreeMap<String, User>,
    pub(crate) roles: BTreeMap<String, Vec<Permission>>,
}

#[derive(Clone, Debug)]
pub(crate) struct User {
    /// The auth version that last set this user's password. It serves as the user's id in logged commands.
    pub(crate) id: UserId,
    pub(crate) hash: Bytes,
    pub(crate) roles: BTreeSet<String>,
}

/// Every state of the users and roles so far, indexed by auth version.
#[derive(Clone, Debug)]
pub(super) struct Versions(Vec<Rights>);

/// A permission that a request or a command requires.
#[derive(Clone, Debug)]
pub(crate) enum Need {
    Root,
    /// [`Type::Read`] or [`Type::Write`] permission for a key range, given as key and range end.
    Keys(Type, Bytes, Bytes),
    /// Permission to write all keys that are attached to this lease. [`Rights::check`] has no access to the keys, and treats this as granted.
    Lease(i64),
}

impl Default for Versions {
    fn default() -> Versions {
        Versions(vec![Rights::default()])
    }
}

impl Need {
    pub(crate) fn read(key: &[u8], end: &[u8]) -> Need {
        Need::Keys(Type::Read, key.to_vec().into(), end.to_vec().into())
    }

    pub(crate) fn write(key: &[u8], end: &[u8]) -> Need {
        Need::Keys(Type::Write, key.to_vec().into(), end.to_vec().into())
    }

    pub(crate) fn of_put(PutRequest { key, lease, prev_kv, .. }: &PutRequest) -> Vec<Need> {
        let read = prev_kv.then(|| Need::read(key, &[]));
        let lease = (*lease != 0).then_some(*lease);
        [Some(Need::write(key, &[])), read, lease.map(Need::Lease)].into_iter().flatten().collect()
    }

    pub(crate) fn of_delete(request: &DeleteRangeRequest) -> Vec<Need> {
        let DeleteRangeRequest { key, range_end, prev_kv } = request;
        let read = prev_kv.then(|| Need::read(key, range_end));
        read.into_iter().chain([Need::write(key, range_end)]).collect()
    }

    pub(crate) fn of_txn(request: &TxnRequest) -> Vec<Need> {
        let compares = request.compare.iter().map(|it| Need::read(&it.key, &it.range_end));
        let operations = request.success.iter().chain(&request.failure);
        let operations = operations.flat_map(|operation| match &operation.request {
            Some(Request::RequestRange(range)) => vec![Need::read(&range.key, &range.range_end)],
            Some(Request::RequestPut(put)) => Need::of_put(put),
            Some(Request::RequestDeleteRange(delete)) => Need::of_delete(delete),
            Some(Request::RequestTxn(txn)) => Need::of_txn(txn),
            None => Vec::new(),
        });
        compares.chain(operations).collect()
    }

    fn of_command(command: &Command) -> Vec<Need> {
        match command {
            Command::By(_, command) => Need::of_command(command),
            Command::Set { key, .. } | Command::SetBy { key, .. } | Command::Delete { key } => {
                vec![Need::write(key, &[])]
            }
            Command::Txn(request) => Need::of_txn(request),
            Command::Claim(claim) => Need::of_txn(&claim.txn()),
            Command::Lease(LeaseCommand::Grant { .. }) => Vec::new(),
            Command::Lease(LeaseCommand::Revoke(id)) => vec![Need::Lease(*id)],
            Command::Lease(LeaseCommand::Renew(ids)) => {
                ids.iter().copied().map(Need::Lease).collect()
            }
            Command::Lease(LeaseCommand::Tick(_))
            | Command::Compact(_)
            | Command::Upgrade(_)
            | Command::Withdraw(_)
            | Command::Batch(_)
            | Command::Quota(_)
            | Command::Auth(_) => vec![Need::Root],
        }
    }
}

/// Returns the user that a command runs as. Commands that the leader issues by itself name no user, and run as the server.
pub(crate) fn user_of(command: &Command) -> UserId {
    match command {
        Command::By(user, _) | Command::SetBy { user, .. } => *user,
        Command::Compact(_) | Command::Upgrade(_) | Command::Lease(LeaseCommand::Tick(_)) => {
            UserId::SERVER
        }
        _ => UserId::NOBODY,
    }
}

impl Rights {
    /// Checks that the user `id` has all the permissions in `needs`.
    pub(crate) fn check(&self, id: UserId, needs: &[Need]) -> Result<(), AuthError> {
        if self.enabled_by.is_none() || id == UserId::SERVER {
            return Ok(());
        }
        let missing =
            if id == UserId::NOBODY { AuthError::UserEmpty } else { AuthError::InvalidAuthToken };
        let user = self.users.values().find(|user| user.id == id).ok_or(missing)?;
        let is_met = |need: &Need| match need {
            Need::Root => false,
            Need::Keys(usage, key, end) => self.covers(user, *usage, key, end),
            Need::Lease(_) => true,
        };
        let is_allowed = user.roles.contains(ROOT) || needs.iter().all(is_met);
        is_allowed.ok_or(AuthError::PermissionDenied)
    }

    /// Returns whether the permissions of `user` cover the whole range. An uncovered part could only begin at the start of the range or at the end of a permission, so only those keys are tested.
    fn covers(&self, user: &User, usage: Type, key: &Bytes, end: &[u8]) -> bool {
        let all = user.roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        let fitting = all.filter(|it| [usage, Type::Readwrite].contains(&it.perm_type()));
        let ends = fitting.clone().filter_map(|it| match *it.range_end {
            [] => Some([&it.key, &[0][..]].concat().into()),
            [0] => None,
            _ => Some(it.range_end.clone()),
        });
        let mut starts = ends.filter(|it: &Bytes| is_inside(it, key, end)).chain([key.clone()]);
        starts.all(|start| fitting.clone().any(|it| is_inside(&start, &it.key, &it.range_end)))
    }

    /// Applies `change` as auth version `version`. Returns the new state, or `None` if the change has no effect.
    fn after(mut self, change: &AuthChange, version: u64) -> Option<Rights> {
        let Rights { enabled_by, users, roles, .. } = &mut self;
        let id = UserId(version);
        let is_changed = match change {
            AuthChange::Enable(_) => {
                users.get(ROOT)?.roles.contains(ROOT) && enabled_by.replace(version).is_none()
            }
            AuthChange::Disable(()) => enabled_by.take().is_some(),
            AuthChange::SetTokenKey(_) => unreachable!("no cluster is restored from a backup"),
            AuthChange::AddUser(user) => {
                let added = User { id, hash: user.password.clone(), roles: BTreeSet::new() };
                users.insert(user.name.clone(), added).is_none()
            }
            AuthChange::DeleteUser(name) => users.remove(name).is_some(),
            AuthChange::SetPassword(changed) => {
                let user = users.get_mut(&changed.name)?;
                user.id = id;
                user.hash = changed.password.clone();
                true
            }
            AuthChange::GrantRole(grant) => {
                (grant.role == ROOT || roles.contains_key(&grant.role))
                    && users.get_mut(&grant.user)?.roles.insert(grant.role.clone())
            }
            AuthChange::RevokeRole(it) => users.get_mut(&it.name)?.roles.remove(&it.role),
            AuthChange::AddRole(name) => roles.insert(name.clone(), Vec::new()).is_none(),
            AuthChange::DeleteRole(name) => {
                users.values_mut().for_each(|user| _ = user.roles.remove(name));
                roles.remove(name).is_some()
            }
            AuthChange::GrantPermission(grant) => {
                let all = roles.get_mut(&grant.name)?;
                let granted = grant.perm.clone()?;
                all.retain(|it| it.key != granted.key || it.range_end != granted.range_end);
                all.push(granted);
                true
            }
            AuthChange::RevokePermission(revoke) => {
                let is_meant =
                    |it: &mut Permission| it.key == revoke.key && it.range_end == revoke.range_end;
                roles.get_mut(&revoke.role)?.extract_if(.., is_meant).count() > 0
            }
        };
        is_changed.then_some(self)
    }
}

impl Model {
    /// Returns all states of the users and roles, by version.
    pub(crate) fn versions(&self) -> &[Rights] {
        &self.versions.0
    }

    /// Returns the present users and roles.
    pub(crate) fn rights(&self) -> &Rights {
        self.versions.0.last().expect("there is a first state")
    }

    /// Checks that the user of `command` currently has the permissions that it requires.
    pub(super) fn check_rights(&self, command: &Command) -> Result<(), AuthError> {
        if self.rights().enabled_by.is_none() {
            return Ok(());
        }
        let needs = Need::of_command(command).into_iter().flat_map(|need| match need {
            Need::Lease(id) => {
                let keys = self.leased_keys(id, self.revision);
                keys.iter().map(|key| Need::write(key, &[])).collect()
            }
            need => vec![need],
        });
        self.rights().check(user_of(command), &needs.collect::<Vec<_>>())
    }

    pub(super) fn change_rights(&mut self, change: &AuthChange) {
        let present = Rights { revision: self.revision, ..self.rights().clone() };
        self.versions.0.extend(present.after(change, self.versions.0.len() as u64));
    }
}
