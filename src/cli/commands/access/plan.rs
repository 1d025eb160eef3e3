//! Plans the changes that make a cluster match a policy.
//!
//! Quotas come first, so that no new team writes without one. All grants precede all revocations, so a user keeps the
//! access that both states give it. Access control is turned on last. A plan from any state in between leads to the same end.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::change::Change;
use super::permission::{Access, Permission, Range};
use super::place::{Mistake, Place};
use super::policy::Policy;
use crate::cli::quoting::quote;
use crate::server::ROOT;

/// The state of a cluster, as far as a policy concerns it.
#[derive(Default)]
pub(super) struct Present {
    pub(super) is_enabled: bool,
    /// All roles. Only those of the policy have their permissions.
    pub(super) roles: BTreeMap<String, Vec<Permission>>,
    /// The users of the policy that exist, with their roles.
    pub(super) users: BTreeMap<String, BTreeSet<String>>,
    /// The users that the policy does not name.
    pub(super) unlisted_users: Vec<String>,
    /// The users that have logged in with the password of the policy.
    pub(super) verified: BTreeSet<String>,
    /// The limits by prefix, if the policy has quotas.
    pub(super) quotas: BTreeMap<Bytes, u64>,
}

pub(super) fn plan(policy: &Policy, present: &Present) -> Result<Vec<Change>, Mistake> {
    let (mut grants, mut revocations) = for_roles(policy, &present.roles);
    for (name, wanted) in &policy.users {
        let user = || name.clone();
        let held = present.users.get(name);
        match (held, wanted.password.clone()) {
            (None, password) => grants.push(Change::AddUser { user: user(), password }),
            (Some(_), Some(password)) if !present.verified.contains(name) => {
                grants.push(Change::SetPassword { user: user(), password });
            }
            (Some(_), _) => {}
        }

        let held = held.cloned().unwrap_or_default();
        for role in &wanted.roles - &held {
            if role != ROOT
                && !policy.roles.contains_key(&role)
                && !present.roles.contains_key(&role)
            {
                let place = Place::default().at("users").at(name).at("roles");
                return Err(place.mistake(format!(
                    "neither this file nor the cluster has the role {}",
                    quote(&role)
                )));
            }
            grants.push(Change::GrantRole { user: user(), role });
        }
        for role in &held - &wanted.roles {
            revocations.push(Change::RevokeRole { user: user(), role });
        }
    }

    // The caller may lose the role root.
    revocations
        .sort_by_key(|change| matches!(change, Change::RevokeRole { role, .. } if role == ROOT));
    let quotas = policy
        .quotas
        .iter()
        .filter(|(prefix, bytes)| present.quotas.get(prefix.as_bytes()) != Some(bytes));
    let quotas = quotas.map(|(prefix, &bytes)| Change::SetQuota { prefix: prefix.clone(), bytes });
    let mut changes = [quotas.collect(), grants, revocations].concat();

    // Users and roles protect nothing while access control is off. Turning it on unasked could lock clients out.
    if policy.enabled.is_none() && !present.is_enabled && !policy.has_only_quotas() {
        return Err(Place::default().mistake(
            "access control is off, so all keys would stay open; nothing was changed; add `enabled: true` \
             to turn it on, or `enabled: false` to only prepare the users and roles",
        ));
    }
    if policy.enabled == Some(true) && !present.is_enabled {
        // No call tells whether an unknown password or a certificate would let root in.
        if policy.users.get(ROOT).is_none_or(|root| root.password.is_none()) {
            let problem = "root might be locked out; add the user root with a password-file";
            return Err(Place::default().at("enabled").mistake(problem));
        }
        changes.push(Change::Enable);
    }
    Ok(changes)
}

/// Returns the changes that add access to roles, and those that remove some.
pub(super) fn for_roles(
    policy: &Policy,
    present: &BTreeMap<String, Vec<Permission>>,
) -> (Vec<Change>, Vec<Change>) {
    let mut grants = Vec::new();
    let mut revocations = Vec::new();
    for (role, wanted) in &policy.roles {
        if !present.contains_key(role) {
            grants.push(Change::AddRole { role: role.clone() });
        }
        let revoke = |range: &Range| Change::Revoke { role: role.clone(), range: range.clone() };

        // etcd can hold several permissions for one range, and only a revocation removes them all.
        let mut held: BTreeMap<&Range, Vec<Access>> = BTreeMap::new();
        for Permission { access, range } in present.get(role).into_iter().flatten() {
            held.entry(range).or_default().push(*access);
        }

        for (range, &access) in wanted {
            let permit = |access| Change::Permit {
                role: role.clone(),
                permission: Permission { access, range: range.clone() },
            };
            let entries = held.remove(range).unwrap_or_default();
            let before = entries.iter().copied().reduce(Access::union);
            let both = before.map_or(access, |before| before.union(access));
            if before != Some(both) {
                grants.push(permit(both));
            }
            if both != access {
                revocations.extend((entries.len() > 1).then(|| revoke(range)));
                revocations.push(permit(access));
            }
        }
        revocations.extend(held.into_keys().map(revoke));
    }
    (grants, revocations)
}

#[cfg(test)]
mod tests {
    use super::super::permission::Extent;
    use super::super::policy::parse;
    use super::*;

    fn lines(text: &str, present: &Present) -> Result<Vec<String>, String> {
        let policy = parse(text.as_bytes(), &|name| Ok(name.to_owned().into())).unwrap();
        let changes =
            plan(&policy, present).map_err(|mistake| mistake.describe(text.as_bytes()))?;
        Ok(changes.iter().map(Change::to_string).collect())
    }

    #[test]
    fn access_that_moves_to_another_role_is_granted_before_it_is_revoked() {
        let held =
            |key| Permission { access: Access::Read, range: Range::new(key, Extent::One).unwrap() };
        let present = Present {
            roles: [("a".into(), vec![held("k"), held("l")]), ("x".into(), vec![])].into(),
            users: [("ann".into(), ["a", "root", "x"].map(String::from).into())].into(),
            is_enabled: true,
            ..Present::default()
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
        let off = Present::default();
        let on = Present { is_enabled: true, ..Present::default() };
        assert!(lines("users: {ann: }", &off).unwrap_err().contains("add `enabled: true`"));
        assert_eq!(lines("users: {ann: }", &on).unwrap(), ["user ann: add"]);
        assert_eq!(lines("enabled: false\nusers: {ann: }", &off).unwrap(), ["user ann: add"]);
    }

    #[test]
    fn only_turning_access_control_on_needs_the_password_of_root() {
        for text in ["enabled: true", "enabled: true\nusers: {root: }"] {
            assert!(lines(text, &Present::default()).unwrap_err().contains("locked out"));
            assert!(lines(text, &Present { is_enabled: true, ..Present::default() }).is_ok());
        }
    }
}
