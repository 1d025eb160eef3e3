//! A simulated administrator, who turns access control on and keeps changing users, roles and
//! permissions.
//!
//! The session also logs in with each new password, and with some old ones. All simulated clients
//! share the resulting tokens, and keep using outdated ones.

use std::collections::{BTreeMap, VecDeque};

use crate::model::AuthStateModel;
use crate::plan::USERS;
use crate::rpc::{CallEvent, SimCredential};
use crate::values::decode;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::workload::SimRequestId;
use crate::world::{ClientSession, SessionPhase, SimWorld};
use mokv::prng::Prng;
use mokv::proto::authpb::Permission;
use mokv::proto::authpb::permission::Type;
use mokv::proto::etcdserverpb as pb;
use mokv::service::{Error, Request};
use mokv::store::{ROOT, StoreError};

const ROLES: [&str; 2] = ["one", "two"];
/// The key ranges that permissions are drawn from. Some touch or overlap, so that a request may be
/// covered only by two permissions together.
const PERMISSION_RANGES: [(&str, &str); 8] = [
    ("\0", "\0"),
    ("\0", "l"),
    ("l", "\0"),
    ("k", "t5"),
    ("k0", ""),
    ("m/", "m0"),
    ("r", "t3"),
    ("t2", "u"),
];
/// The longest pause between two steps, in µs.
const MAX_PAUSE_US: u64 = 1_500_000;
/// The longest pause between two steps while users, roles or logins are still missing, in µs.
const MAX_SETUP_PAUSE_US: u64 = 100_000;
/// The most calls that the session has open at once.
const MAX_CALLS: usize = 2;

#[derive(Debug)]
pub(super) struct AdminSession {
    number: usize,
    prng: Prng,
    users: &'static [&'static str],
    /// The last password that was sent for each user.
    passwords: BTreeMap<String, String>,
    pending_logins: VecDeque<pb::AuthenticateRequest>,
    calls: BTreeMap<SimRequestId, Request>,
}

impl ClientSession for AdminSession {
    fn act(&mut self, world: &mut SimWorld) -> u64 {
        if world.sessions.phase != SessionPhase::Active || self.calls.len() >= MAX_CALLS {
            return self.prng.below(MAX_PAUSE_US);
        }

        let permissions = world.invariants.model().current_auth();
        // Hashing a password costs real CPU time, so a setup request is sent only while no call is
        // open. Otherwise the same one could be sent twice.
        let due = match self.calls.is_empty() {
            true => self.next_setup_request(permissions),
            false => None,
        };
        let due = due.or_else(|| self.pending_logins.pop_front().map(Request::Authenticate));
        let is_busy = due.is_some() || permissions.enabled_by.is_none();

        if let Some(request) =
            due.or_else(|| (!is_busy).then(|| self.draw_change(permissions)).flatten())
        {
            let caller = match self.prng.below(8) {
                0 => world.draw_credential(),
                _ => SimCredential::ROOT,
            };
            let (host, call) = world.open_as(self.number, caller, request.clone());
            self.calls.insert(call, request);
            if !is_busy && self.prng.below(2) == 0 {
                // Starts a burst of client requests that race with the change of permissions.
                world.burst(host);
            }
        }

        self.prng.below(if is_busy { MAX_SETUP_PAUSE_US } else { MAX_PAUSE_US })
    }

    fn receive(&mut self, call: SimRequestId, reply: CallEvent, world: &mut SimWorld) {
        let result = match (reply, &self.calls[&call]) {
            (CallEvent::End(result), _) => result,
            (CallEvent::Message(message), Request::Authenticate(login)) => {
                let tokens = world.sessions.keyring.tokens.entry(login.name.clone()).or_default();
                return match decode::<pb::AuthenticateResponse>(&message) {
                    Ok(response) => tokens.push(response.token),
                    Err(detail) => world.report(CheckedProperty::Access, detail),
                };
            }
            (CallEvent::Message(_), _) => return,
        };

        match (self.calls.remove(&call), result) {
            (_, Err(Error::Store(StoreError::Auth(_)) | Error::AuthNotEnabled)) => {}
            (Some(Request::Authenticate(login)), Err(_)) => self.pending_logins.push_back(login),
            (Some(Request::AuthEnable(_)), _) => {
                self.pending_logins = self.passwords.iter().map(login).collect();
            }
            (Some(Request::UserAdd(pb::AuthUserAddRequest { name, password, .. })), _)
            | (
                Some(Request::UserChangePassword(pb::AuthUserChangePasswordRequest {
                    name,
                    password,
                    ..
                })),
                _,
            ) => {
                let old = self.passwords.insert(name.clone(), password.clone());
                self.pending_logins.retain(|login| login.name != name);
                self.pending_logins.extend(
                    old.iter().chain([&password]).map(|candidate| login((&name, candidate))),
                );
            }
            _ => {}
        }
    }

    fn check_served(&self, _: &SimWorld) -> Result<(), PropertyViolation> {
        let Some(request) = self.calls.values().next() else { return Ok(()) };
        let detail = format!("{request:?} gets no response");
        Err(PropertyViolation { property: CheckedProperty::Calls, detail })
    }
}

impl AdminSession {
    pub(super) fn new(number: usize, prng: Prng, users: usize) -> AdminSession {
        let (passwords, pending_logins, calls) = Default::default();
        AdminSession { number, prng, users: &USERS[..users], passwords, pending_logins, calls }
    }

    /// Returns the next request that is needed so that access control is enabled and each user has
    /// a permission, or `None` if nothing is due.
    fn next_setup_request(&mut self, permissions: &AuthStateModel) -> Option<Request> {
        // Half of the time nothing is restored, so that a revoked permission stays revoked for a
        // while.
        if permissions.enabled_by.is_some() && self.prng.below(2) == 0 {
            return None;
        }

        for role in ROLES {
            match permissions.roles.get(role).map(Vec::as_slice) {
                None => {
                    return Some(Request::RoleAdd(pb::AuthRoleAddRequest { name: role.into() }));
                }
                Some([]) => return Some(grant(role, Type::Readwrite, PERMISSION_RANGES[0])),
                Some(_) => {}
            }
        }

        for name in [ROOT].iter().chain(self.users) {
            let Some(user) = permissions.users.get(*name) else {
                let name = (*name).into();
                let password = self.draw_password();
                let request = pb::AuthUserAddRequest { name, password, ..Default::default() };
                return Some(Request::UserAdd(request));
            };
            if user.roles.is_empty() {
                let role = if *name == ROOT { ROOT } else { pick(&ROLES, &mut self.prng) };
                return Some(grant_role(name, role));
            }
        }

        permissions.enabled_by.is_none().then_some(Request::AuthEnable(pb::AuthEnableRequest {}))
    }

    /// Draws a random change of the users, roles or permissions. Returns `None` if the drawn change
    /// has nothing to revoke.
    fn draw_change(&mut self, permissions: &AuthStateModel) -> Option<Request> {
        let name = pick(self.users, &mut self.prng);
        let role = pick(&ROLES, &mut self.prng);
        Some(match self.prng.below(48) {
            0 => Request::AuthDisable(pb::AuthDisableRequest {}),
            1..3 => Request::UserDelete(pb::AuthUserDeleteRequest { name: name.into() }),
            3..6 => Request::UserChangePassword(pb::AuthUserChangePasswordRequest {
                name: pick(&[ROOT, name, name], &mut self.prng).into(),
                password: self.draw_password(),
                ..Default::default()
            }),
            6..8 => Request::RoleDelete(pb::AuthRoleDeleteRequest { role: role.into() }),
            8 => grant_role(name, ROOT),
            9..13 => grant_role(name, role),
            13..20 => Request::UserRevokeRole(pb::AuthUserRevokeRoleRequest {
                name: name.into(),
                role: permissions.users.get(name)?.roles.last()?.clone(),
            }),
            20..32 => {
                let all = permissions.roles.get(role).filter(|all| !all.is_empty())?;
                let Permission { key, range_end, .. } = pick(all, &mut self.prng);
                let role = role.into();
                let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
                Request::RoleRevokePermission(request)
            }
            _ => {
                let perm_types = [Type::Read, Type::Write, Type::Readwrite, Type::Readwrite];
                grant(
                    role,
                    pick(&perm_types, &mut self.prng),
                    pick(&PERMISSION_RANGES, &mut self.prng),
                )
            }
        })
    }

    fn draw_password(&mut self) -> String {
        format!("password {:x}", self.prng.next_u64())
    }
}

fn grant(role: &str, perm_type: Type, (key, end): (&'static str, &'static str)) -> Request {
    let perm =
        Some(Permission { perm_type: perm_type.into(), key: key.into(), range_end: end.into() });
    Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: role.into(), perm })
}

fn grant_role(user: &str, role: &str) -> Request {
    Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

fn login((name, password): (&String, &String)) -> pb::AuthenticateRequest {
    pb::AuthenticateRequest { name: name.clone(), password: password.clone() }
}

fn pick<T: Clone>(all: &[T], prng: &mut Prng) -> T {
    all[prng.below(all.len() as u64) as usize].clone()
}
