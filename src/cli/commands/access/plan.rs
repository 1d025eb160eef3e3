//! Plans the changes that make a cluster's users, roles and quotas match the policy file of
//! `mokv auth apply`.
//!
//! The order of the changes keeps each intermediate state safe. Quotas come first, so that a new
//! user cannot write before its quota exists. All grants precede all revocations, so a user never
//! loses access that it has both before and after. Access control is turned on last. If a run is
//! interrupted, a new plan from the intermediate state reaches the same result.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::change::AuthChangeRequest;
use super::permission::{PermissionAccess, PermissionRange, RolePermission};
use super::policy::AuthPolicy;
use super::yaml_path::{PolicyError, YamlPath};
use crate::cli::quoting::quote;
use crate::server::ROOT;

/// The cluster's current users, roles and quotas, as far as they are needed for a comparison with a
/// policy.
#[derive(Default)]
pub(super) struct ClusterAuthState {
    pub(super) is_enabled: bool,
    /// All roles of the cluster. The permissions are filled in only for the roles that the policy
    /// lists.
    pub(super) roles: BTreeMap<String, Vec<RolePermission>>,
    /// The users of the policy that already exist in the cluster, with their current roles.
    pub(super) users: BTreeMap<String, BTreeSet<String>>,
    /// The users of the cluster that the policy does not list.
    pub(super) unlisted_users: Vec<String>,
    /// The users whose password already equals the one in the policy, as a successful login has
    /// shown.
    pub(super) verified_users: BTreeSet<String>,
    /// The quotas in bytes, by prefix. They are read only if the policy has quotas.
    pub(super) quotas: BTreeMap<Bytes, u64>,
}

/// Returns the changes that make the cluster match `policy`, in the order in which they must be
/// executed.
pub(super) fn plan(
    policy: &AuthPolicy,
    cluster_state: &ClusterAuthState,
) -> Result<Vec<AuthChangeRequest>, PolicyError> {
    let (mut grants, mut revocations) = plan_role_changes(policy, &cluster_state.roles);
    for (name, wanted) in &policy.users {
        let user = || name.clone();
        let current_roles = cluster_state.users.get(name);
        match (current_roles, wanted.password.clone()) {
            (None, password) => grants.push(AuthChangeRequest::AddUser { user: user(), password }),
            (Some(_), Some(password)) if !cluster_state.verified_users.contains(name) => {
                grants.push(AuthChangeRequest::SetPassword { user: user(), password });
            }
            (Some(_), _) => {}
        }

        let current_roles = current_roles.cloned().unwrap_or_default();
        for role in &wanted.roles - &current_roles {
            if role != ROOT
                && !policy.roles.contains_key(&role)
                && !cluster_state.roles.contains_key(&role)
            {
                let path = YamlPath::default().join("users").join(name).join("roles");
                return Err(path.error(format!(
                    "neither this file nor the cluster has the role {}",
                    quote(&role)
                )));
            }
            grants.push(AuthChangeRequest::GrantRole { user: user(), role });
        }
        for role in &current_roles - &wanted.roles {
            revocations.push(AuthChangeRequest::RevokeRole { user: user(), role });
        }
    }

    // Revoke the role root last: the caller may be one of the users that lose it, and could then
    // make no further change.
    revocations.sort_by_key(
        |change| matches!(change, AuthChangeRequest::RevokeRole { role, .. } if role == ROOT),
    );

    let quotas = policy
        .quotas
        .iter()
        .filter(|(prefix, bytes)| cluster_state.quotas.get(prefix.as_bytes()) != Some(bytes));
    let quotas = quotas
        .map(|(prefix, &bytes)| AuthChangeRequest::SetQuota { prefix: prefix.clone(), bytes });
    let mut changes = [quotas.collect(), grants, revocations].concat();

    // Users and roles protect nothing while access control is off, but turning it on by default
    // could lock clients out. So the file must say which of the two it wants.
    if policy.enabled.is_none() && !cluster_state.is_enabled && !policy.has_only_quotas() {
        return Err(YamlPath::default().error(
            "access control is off, so all keys would stay open; nothing was changed; add `enabled: true` \
             to turn it on, or `enabled: false` to only prepare the users and roles",
        ));
    }

    if policy.enabled == Some(true) && !cluster_state.is_enabled {
        // No call shows whether root could log in with an unknown password or with a certificate.
        // So access control is turned on only if the file sets root's password.
        if policy.users.get(ROOT).is_none_or(|root| root.password.is_none()) {
            let problem = "root might be locked out; add the user root with a password-file";
            return Err(YamlPath::default().join("enabled").error(problem));
        }
        changes.push(AuthChangeRequest::Enable);
    }
    Ok(changes)
}

/// Returns the changes that make `current_roles` match the roles in the policy file, as two lists:
/// those that add access, and those that remove access. Executing the additions first ensures that
/// no user briefly loses access that it has both before and after.
pub(super) fn plan_role_changes(
    policy: &AuthPolicy,
    current_roles: &BTreeMap<String, Vec<RolePermission>>,
) -> (Vec<AuthChangeRequest>, Vec<AuthChangeRequest>) {
    let mut grants = Vec::new();
    let mut revocations = Vec::new();
    for (role, wanted) in &policy.roles {
        if !current_roles.contains_key(role) {
            grants.push(AuthChangeRequest::AddRole { role: role.clone() });
        }
        let revoke = |range: &PermissionRange| AuthChangeRequest::RevokePermission {
            role: role.clone(),
            range: range.clone(),
        };

        // etcd can hold several permissions for one range, so collect them all. A grant replaces
        // only one of them; only a revocation removes them all.
        let mut current_access: BTreeMap<&PermissionRange, Vec<PermissionAccess>> = BTreeMap::new();
        for RolePermission { access, range } in current_roles.get(role).into_iter().flatten() {
            current_access.entry(range).or_default().push(*access);
        }

        for (range, &access) in wanted {
            let grant = |access| AuthChangeRequest::GrantPermission {
                role: role.clone(),
                permission: RolePermission { access, range: range.clone() },
            };

            let entries = current_access.remove(range).unwrap_or_default();
            // Change the access in two steps. Among the grants, widen it to the union of the old
            // and the new access. Among the revocations, which run later, narrow it to the new
            // access. A user that gets the old access from another role in the same run thus never
            // loses it in between.
            let before = entries.iter().copied().reduce(PermissionAccess::union);
            let combined = before.map_or(access, |before| before.union(access));
            if before != Some(combined) {
                grants.push(grant(combined));
            }
            if combined != access {
                if entries.len() > 1 {
                    revocations.push(revoke(range));
                }
                revocations.push(grant(access));
            }
        }

        // The remaining ranges are not in the policy.
        revocations.extend(current_access.into_keys().map(revoke));
    }
    (grants, revocations)
}

#[cfg(test)]
mod tests {
    use super::super::permission::RangeExtent;
    use super::super::policy::parse;
    use super::*;

    fn lines(text: &str, cluster_state: &ClusterAuthState) -> Result<Vec<String>, String> {
        let policy = parse(text.as_bytes(), &|name| Ok(name.to_owned().into())).unwrap();
        let changes =
            plan(&policy, cluster_state).map_err(|error| error.describe(text.as_bytes()))?;
        Ok(changes.iter().map(AuthChangeRequest::to_string).collect())
    }

    #[test]
    fn access_that_moves_to_another_role_is_granted_before_it_is_revoked() {
        let held = |key| RolePermission {
            access: PermissionAccess::Read,
            range: PermissionRange::new(key, RangeExtent::SingleKey).unwrap(),
        };
        let present = ClusterAuthState {
            roles: [("a".into(), vec![held("k"), held("l")]), ("x".into(), vec![])].into(),
            users: [("ann".into(), ["a", "root", "x"].map(String::from).into())].into(),
            is_enabled: true,
            ..ClusterAuthState::default()
        };
        let text = "roles: {a: {access: write, key: k}, b: {access: read, prefix: ''}}\nusers: {ann: {roles: [a, b]}}";
        let expected = [
            "role a: set readwrite on key k",
            "role b: add",
            "role b: set read on all keys",
            "user ann: grant the role b",
            "role a: set write on key k",
            "role a: revoke key l",
            "user ann: revoke the role x",
            "user ann: revoke the role root",
        ];
        assert_eq!(lines(text, &present).unwrap(), expected);
    }

    #[test]
    fn a_file_must_say_whether_access_control_stays_off() {
        let off = ClusterAuthState::default();
        let on = ClusterAuthState { is_enabled: true, ..ClusterAuthState::default() };
        assert!(lines("users: {ann: }", &off).unwrap_err().contains("add `enabled: true`"));
        assert_eq!(lines("users: {ann: }", &on).unwrap(), ["user ann: add"]);
        assert_eq!(lines("enabled: false\nusers: {ann: }", &off).unwrap(), ["user ann: add"]);
    }

    #[test]
    fn only_turning_access_control_on_needs_the_password_of_root() {
        for text in ["enabled: true", "enabled: true\nusers: {root: }"] {
            assert!(lines(text, &ClusterAuthState::default()).unwrap_err().contains("locked out"));
            assert!(
                lines(text, &ClusterAuthState { is_enabled: true, ..ClusterAuthState::default() })
                    .is_ok()
            );
        }
    }
}
