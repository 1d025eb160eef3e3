//! The reference model of users, roles and permissions, written from
//! `docs/reference/permissions.md`. It keeps the state after every change, so that a response can
//! be checked against any version that a lagging member may have had.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{StoreModel, is_in_range};
use mokv::proto::authpb::Permission;
use mokv::proto::authpb::permission::Type;
use mokv::proto::etcdserverpb::request_op::Request;
use mokv::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use mokv::store::{AuthError, ROOT};
use mokv::types::{AuthChange, Command, LeaseCommand, UserId};

/// One version of the users and roles. The version number is the number of changes that led to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct AuthStateModel {
    /// The revision of the store when this version took effect.
    pub(crate) revision: i64,
    /// The auth version that enabled access control, or `None` while it is disabled.
    pub(crate) enabled_by: Option<u64>,
    pub(crate) users: BTreeMap<String, UserModel>,
    pub(crate) roles: BTreeMap<String, Vec<Permission>>,
}

#[derive(Clone, Debug)]
pub(crate) struct UserModel {
    /// The auth version that last set this user's password. It serves as the user's id in logged
    /// commands.
    pub(crate) id: UserId,
    pub(crate) hash: Bytes,
    pub(crate) roles: BTreeSet<String>,
}

/// Every state of the users and roles so far, indexed by auth version.
#[derive(Clone, Debug)]
pub(super) struct AuthVersions(Vec<AuthStateModel>);

/// A permission that a request or a command requires.
#[derive(Clone, Debug)]
pub(crate) enum NeededPermission {
    Root,
    /// [`Type::Read`] or [`Type::Write`] permission for a key range, given as key and range end.
    Keys(Type, Bytes, Bytes),
    /// Permission to write all keys that are attached to this lease. [`AuthStateModel::check`] has
    /// no access to the keys, and treats this as granted.
    Lease(i64),
    /// Like [`NeededPermission::Lease`], for the lease that this key has, if any.
    LeaseOfKey(Bytes),
}

impl Default for AuthVersions {
    fn default() -> AuthVersions {
        AuthVersions(vec![AuthStateModel::default()])
    }
}

impl NeededPermission {
    pub(crate) fn read(key: &[u8], end: &[u8]) -> NeededPermission {
        NeededPermission::Keys(Type::Read, key.to_vec().into(), end.to_vec().into())
    }

    pub(crate) fn write(key: &[u8], end: &[u8]) -> NeededPermission {
        NeededPermission::Keys(Type::Write, key.to_vec().into(), end.to_vec().into())
    }

    pub(crate) fn of_put(
        PutRequest { key, lease, prev_kv, .. }: &PutRequest,
    ) -> Vec<NeededPermission> {
        let read = prev_kv.then(|| NeededPermission::read(key, &[]));
        let lease = (*lease != 0).then_some(*lease);
        [Some(NeededPermission::write(key, &[])), read, lease.map(NeededPermission::Lease)]
            .into_iter()
            .flatten()
            .collect()
    }

    pub(crate) fn of_delete(request: &DeleteRangeRequest) -> Vec<NeededPermission> {
        let DeleteRangeRequest { key, range_end, prev_kv } = request;
        let read = prev_kv.then(|| NeededPermission::read(key, range_end));
        read.into_iter().chain([NeededPermission::write(key, range_end)]).collect()
    }

    pub(crate) fn of_txn(request: &TxnRequest) -> Vec<NeededPermission> {
        let compares = request
            .compare
            .iter()
            .map(|compare| NeededPermission::read(&compare.key, &compare.range_end));
        let operations = request.success.iter().chain(&request.failure);
        let operations = operations.flat_map(|operation| match &operation.request {
            Some(Request::RequestRange(range)) => {
                vec![NeededPermission::read(&range.key, &range.range_end)]
            }
            Some(Request::RequestPut(put)) => NeededPermission::of_put(put),
            Some(Request::RequestAdd(add)) => {
                vec![NeededPermission::write(&add.key, &[]), NeededPermission::read(&add.key, &[])]
            }
            Some(Request::RequestRenew(renew)) => vec![
                NeededPermission::write(&renew.key, &[]),
                NeededPermission::LeaseOfKey(renew.key.clone()),
            ],
            Some(Request::RequestDeleteRange(delete)) => NeededPermission::of_delete(delete),
            Some(Request::RequestTxn(txn)) => NeededPermission::of_txn(txn),
            None => Vec::new(),
        });
        compares.chain(operations).collect()
    }

    fn of_command(command: &Command) -> Vec<NeededPermission> {
        match command {
            Command::AsUser(_, command) => NeededPermission::of_command(command),
            Command::Set { key, .. } | Command::SetAsUser { key, .. } | Command::Delete { key } => {
                vec![NeededPermission::write(key, &[])]
            }
            Command::Txn(request) => NeededPermission::of_txn(request),
            Command::Claim(claim) => NeededPermission::of_txn(&claim.txn()),
            Command::Lease(LeaseCommand::Grant { .. }) => Vec::new(),
            Command::Lease(LeaseCommand::Revoke(id)) => vec![NeededPermission::Lease(*id)],
            Command::Lease(LeaseCommand::Renew(ids)) => {
                ids.iter().copied().map(NeededPermission::Lease).collect()
            }
            Command::Lease(LeaseCommand::Tick(_))
            | Command::Compact(_)
            | Command::Upgrade(_)
            | Command::Withdraw(_)
            | Command::Batch(_)
            | Command::Quota(_)
            | Command::Auth(_) => vec![NeededPermission::Root],
        }
    }
}

/// Returns the user that a command runs as. Commands that the leader issues by itself name no user,
/// and run as the server.
pub(crate) fn user_of(command: &Command) -> UserId {
    match command {
        Command::AsUser(user, _) | Command::SetAsUser { user, .. } => *user,
        Command::Compact(_) | Command::Upgrade(_) | Command::Lease(LeaseCommand::Tick(_)) => {
            UserId::SERVER
        }
        _ => UserId::NOBODY,
    }
}

impl AuthStateModel {
    /// Checks that the user `id` has all the permissions in `needs`.
    pub(crate) fn check(&self, id: UserId, needs: &[NeededPermission]) -> Result<(), AuthError> {
        if self.enabled_by.is_none() || id == UserId::SERVER {
            return Ok(());
        }
        let missing =
            if id == UserId::NOBODY { AuthError::UserEmpty } else { AuthError::InvalidAuthToken };
        let user = self.users.values().find(|user| user.id == id).ok_or(missing)?;
        let is_met = |need: &NeededPermission| match need {
            NeededPermission::Root => false,
            NeededPermission::Keys(usage, key, end) => self.covers(user, *usage, key, end),
            NeededPermission::Lease(_) | NeededPermission::LeaseOfKey(_) => true,
        };
        let is_allowed = user.roles.contains(ROOT) || needs.iter().all(is_met);
        is_allowed.ok_or(AuthError::PermissionDenied)
    }

    /// Returns whether the permissions of `user` cover the whole range. An uncovered part could
    /// only begin at the start of the range or at the end of a permission, so only those keys are
    /// tested.
    fn covers(&self, user: &UserModel, usage: Type, key: &Bytes, end: &[u8]) -> bool {
        let all = user.roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        let fitting =
            all.filter(|permission| [usage, Type::Readwrite].contains(&permission.perm_type()));
        let ends = fitting.clone().filter_map(|permission| match *permission.range_end {
            [] => Some([&permission.key, &[0][..]].concat().into()),
            [0] => None,
            _ => Some(permission.range_end.clone()),
        });
        let mut starts =
            ends.filter(|range_end: &Bytes| is_in_range(range_end, key, end)).chain([key.clone()]);
        starts.all(|start| {
            fitting
                .clone()
                .any(|permission| is_in_range(&start, &permission.key, &permission.range_end))
        })
    }

    /// Applies `change` as auth version `version`. Returns the new state, or `None` if the change
    /// has no effect.
    fn apply(mut self, change: &AuthChange, version: u64) -> Option<AuthStateModel> {
        let AuthStateModel { enabled_by, users, roles, .. } = &mut self;
        let id = UserId(version);
        let is_changed = match change {
            AuthChange::Enable(_) => {
                users.get(ROOT)?.roles.contains(ROOT) && enabled_by.replace(version).is_none()
            }
            AuthChange::Disable(()) => enabled_by.take().is_some(),
            AuthChange::SetTokenKey(_) => unreachable!("no cluster is restored from a backup"),
            AuthChange::AddUser(user) => {
                let added = UserModel { id, hash: user.password.clone(), roles: BTreeSet::new() };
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
            AuthChange::RevokeRole(revoke) => {
                users.get_mut(&revoke.name)?.roles.remove(&revoke.role)
            }
            AuthChange::AddRole(name) => roles.insert(name.clone(), Vec::new()).is_none(),
            AuthChange::DeleteRole(name) => {
                users.values_mut().for_each(|user| _ = user.roles.remove(name));
                roles.remove(name).is_some()
            }
            AuthChange::GrantPermission(grant) => {
                let all = roles.get_mut(&grant.name)?;
                let granted = grant.perm.clone()?;
                all.retain(|permission| {
                    permission.key != granted.key || permission.range_end != granted.range_end
                });
                all.push(granted);
                true
            }
            AuthChange::RevokePermission(revoke) => {
                let is_revoked = |permission: &mut Permission| {
                    permission.key == revoke.key && permission.range_end == revoke.range_end
                };
                roles.get_mut(&revoke.role)?.extract_if(.., is_revoked).count() > 0
            }
        };
        is_changed.then_some(self)
    }
}

impl StoreModel {
    /// Returns all states of the users and roles, by version.
    pub(crate) fn auth_versions(&self) -> &[AuthStateModel] {
        &self.auth_versions.0
    }

    /// Returns the present users and roles.
    pub(crate) fn current_auth(&self) -> &AuthStateModel {
        self.auth_versions.0.last().expect("there is a first state")
    }

    /// Checks that the user of `command` currently has the permissions that it requires.
    pub(super) fn check_permissions(&self, command: &Command) -> Result<(), AuthError> {
        if self.current_auth().enabled_by.is_none() {
            return Ok(());
        }
        let of_lease = |id: i64| {
            let keys = self.leased_keys(id, self.revision);
            Vec::from_iter(keys.iter().map(|key| NeededPermission::write(key, &[])))
        };
        let needs = NeededPermission::of_command(command).into_iter().flat_map(|need| match need {
            NeededPermission::Lease(id) => of_lease(id),
            NeededPermission::LeaseOfKey(key) => match self.get(&key, self.revision) {
                Some(kv) if kv.lease != 0 => of_lease(kv.lease),
                _ => Vec::new(),
            },
            need => vec![need],
        });
        self.current_auth().check(user_of(command), &needs.collect::<Vec<_>>())
    }

    pub(super) fn apply_auth_change(&mut self, change: &AuthChange) {
        let present = AuthStateModel { revision: self.revision, ..self.current_auth().clone() };
        self.auth_versions.0.extend(present.apply(change, self.auth_versions.0.len() as u64));
    }
}
