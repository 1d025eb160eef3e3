//! Checks access control: nothing is read or written without permission, and no caller that has the
//! permission is rejected.
//!
//! Each change of the users and roles creates a new *auth version*. A member may lag behind, so
//! each response may be based on any version within a window that ends at the last committed
//! version. The caller must have the permission in at least one version of that window.
//!
//! ```text
//!   response to             first auth version of the window
//!   a stale read, a lock    the member's, before the event-loop iteration that responds
//!   a linearizable read     the same, or the last committed when the call arrived, if later
//!   a watch                 the member's at its previous response or at the creation of the
//!                           watch, or the version under which the last event was written
//!   a write, a rejection    the member's when the call arrived
//! ```
//!
//! The [model](crate::model) authorizes each write at its position in the log. A logged command
//! must name the user who sent it, and that user must have had the permission within its window.
//! Otherwise, unauthorized clients could flood the log with writes that are only rejected at apply.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::coverage::{CoverageCounters, CoveragePoint};
use crate::model::{AuthStateModel, NeededPermission, StoreModel, user_of};
use crate::requests::marker_of;
use crate::rpc::{SimCall, SimCredential};
use crate::values::{decode, decode_key, lock_key};
use crate::workload::SimRequestId;
use mokv::proto::etcdserverpb::watch_request::RequestUnion;
use mokv::proto::etcdserverpb::{self as pb, AuthenticateRequest};
use mokv::proto::v3electionpb::CampaignRequest;
use mokv::proto::v3lockpb::LockRequest;
use mokv::service::{Error, Method, MethodMode, Request};
use mokv::store::{AuthError, StoreError, is_read_only};
use mokv::types::{Command, Entry, UserId};

/// Tracks the open calls and the tokens of one cluster, to check each response against the model's
/// permissions.
#[derive(Clone, Debug, Default)]
pub(super) struct AccessChecker {
    /// The auth version that the currently running member had at the start of its event-loop
    /// iteration.
    pub(super) iteration_version: usize,
    calls: BTreeMap<SimRequestId, TrackedCall>,
    logins: BTreeMap<String, TokenLogin>,
    /// Caches the password that matches each hash, which avoids most of the slow bcrypt
    /// verifications.
    passwords: BTreeMap<Bytes, String>,
    /// The calls that sent writes, by the [fingerprint](request_fingerprint) of the write, so that
    /// a logged command can be traced to its caller.
    writers: BTreeMap<Bytes, TrackedCall>,
    /// The fingerprints of the writes that the model rejected for lack of permission, and has not
    /// applied since.
    rejected: BTreeSet<Bytes>,
}

#[derive(Clone, Debug)]
struct TrackedCall {
    caller: SimCredential,
    method: Method,
    needs: Vec<NeededPermission>,
    fingerprint: Option<Bytes>,
    /// The member's auth version when the call arrived.
    arrival_version: usize,
    /// The oldest auth version on which the next response may be based.
    min_version: usize,
    /// Whether the member must authorize the caller again in the event-loop iteration in which it
    /// responds.
    is_checked_at_response: bool,
    /// By watch id: the permission that the watch needs, and the member's auth version when the
    /// watch was requested.
    watches: BTreeMap<i64, (NeededPermission, usize)>,
}

/// The login for which a token was issued.
#[derive(Clone, Copy, Debug)]
struct TokenLogin {
    user: UserId,
    /// The auth version that had enabled access control at the login. The token becomes invalid
    /// when access control is disabled. `None` if the version is ambiguous, because access control
    /// was disabled and enabled again during the login.
    enabled_by: Option<u64>,
}

impl AccessChecker {
    /// Records a call that a member has received.
    pub(super) fn on_request(
        &mut self,
        id: SimRequestId,
        SimCall { caller, request, .. }: &SimCall,
        has_leader: bool,
        model: &StoreModel,
    ) {
        let method = request.method();
        let fingerprint = request_fingerprint(request);
        let arrival_version = self.iteration_version;

        let is_linearizable = match request {
            Request::Get(get) => !get.stale,
            Request::Range(range) | Request::RangeStream(range) => !range.serializable,
            Request::Txn(txn) | Request::ExtendedTxn(txn) => is_read_only(txn),
            Request::Authenticate(_) => has_leader,
            Request::List(())
            | Request::LeaseTimeToLive(_)
            | Request::LeaseLeases(_)
            | Request::LeaseTtls(_) => true,
            _ => false,
        };
        let is_checked_at_response = is_linearizable
            || matches!(method, Method::Lock | Method::Campaign)
            || method.properties().mode == MethodMode::Read && method != Method::Watch;
        let min_version =
            if is_linearizable { model.auth_versions().len() - 1 } else { arrival_version };

        let caller = caller.clone();
        let needs = needs_of(request);
        let watches = BTreeMap::new();
        let open = TrackedCall {
            caller,
            method,
            needs,
            fingerprint,
            arrival_version,
            min_version,
            is_checked_at_response,
            watches,
        };
        self.writers
            .extend(open.fingerprint.clone().map(|fingerprint| (fingerprint, open.clone())));
        self.calls.insert(id, open);
    }

    /// Records another client message on an open stream. Only requests to create a watch matter
    /// here.
    pub(super) fn on_stream_message(&mut self, id: SimRequestId, message: &Request) {
        if let (Request::Watch(message), Some(open)) = (message, self.calls.get_mut(&id))
            && let Some(RequestUnion::CreateRequest(create)) = &message.request_union
        {
            let watch =
                (NeededPermission::read(&create.key, &create.range_end), self.iteration_version);
            open.watches.insert(create.watch_id, watch);
        }
    }

    /// Checks that the caller is permitted to receive a response. `messages` are the messages that
    /// the response completes. `ends_at_message_boundary` is false if the response ends in the
    /// middle of a message.
    pub(super) fn check_response(
        &mut self,
        (id, request): (SimRequestId, &Request),
        messages: &[Bytes],
        ends_at_message_boundary: bool,
        model: &StoreModel,
        counts: &mut CoverageCounters,
    ) -> Result<(), String> {
        let open = self.calls.get_mut(&id).expect("the call is open");
        if open.is_checked_at_response {
            open.min_version = open.min_version.max(self.iteration_version);
        }

        let open = &self.calls[&id];
        let min_version = self.calls[&id].min_version;
        match (request, messages) {
            (Request::Authenticate(request), [message]) => {
                let login = self.check_login(request, &model.auth_versions()[min_version..])?;
                self.logins.insert(decode::<pb::AuthenticateResponse>(message)?.token, login);
                counts.add(CoveragePoint::Login);
            }
            (Request::Watch(_), _) => {
                for message in messages {
                    self.check_watch(open, &decode(message)?, model, counts)?;
                }
                if ends_at_message_boundary {
                    self.calls.entry(id).and_modify(|call| {
                        call.min_version = min_version.max(self.iteration_version)
                    });
                }
            }
            (Request::LeaseTimeToLive(_), [message]) => {
                let keys = decode::<pb::LeaseTimeToLiveResponse>(message)?.keys;
                let needs: Vec<NeededPermission> =
                    keys.iter().map(|key| NeededPermission::read(key, &[])).collect();
                self.check_permitted(open, &needs, min_version, model)?;
            }
            // Check only the read permission. The permission to write the lock's key was needed
            // earlier, when the call joined the lock's queue.
            (Request::Lock(_) | Request::Campaign(_), _) => {
                self.check_permitted(open, &open.needs[..1], min_version, model)?;
            }
            _ if open
                .fingerprint
                .as_ref()
                .is_some_and(|fingerprint| self.rejected.contains(fingerprint)) =>
            {
                return Err(format!("{:?} writes without the right: {request:?}", open.caller));
            }
            _ => {
                if self.check_permitted(open, &open.needs, min_version, model)? {
                    let is_write = open.method.properties().mode != MethodMode::Read;
                    counts.add(if is_write {
                        CoveragePoint::PermittedWrite
                    } else {
                        CoveragePoint::PermittedRead
                    });
                }
            }
        }
        Ok(())
    }

    /// Checks the result of a call. An authorization error must be justified by some auth version
    /// in the call's window.
    pub(super) fn check_call_end(
        &mut self,
        id: SimRequestId,
        result: &Result<(), Error>,
        model: &StoreModel,
        counts: &mut CoverageCounters,
    ) -> Result<(), String> {
        let open = self.calls.remove(&id).expect("the call is open");
        let Err(Error::Store(StoreError::Auth(error))) = *result else { return Ok(()) };
        if error == AuthError::AuthFailed {
            counts.add(CoveragePoint::RejectedLogin);
        }
        if !error.is_access_denied() {
            return Ok(());
        }

        let login = self.login_of(&open.caller);
        let is_outdated = error == AuthError::InvalidAuthToken && login.is_some();
        counts.add(if is_outdated {
            CoveragePoint::OutdatedToken
        } else {
            CoveragePoint::RejectedCall
        });

        let window = &model.auth_versions()[open.arrival_version..];
        // A write is logged with the user that the member resolved on arrival, or with none if
        // access control was off there. So a later change of that user also justifies a rejection.
        let first = self.resolve_user(&open.caller, &window[0]);
        let is_justified = window.iter().any(|auth| {
            auth.enabled_by.is_none()
                || self.resolve_user(&open.caller, auth) != first
                || !self.permits(&open.caller, &open.needs, auth)
        });

        // This check cannot decide two cases: permissions on the keys of a lease, and tokens whose
        // login is ambiguous.
        let uses_leases = open.needs.iter().any(|need| {
            matches!(need, NeededPermission::Lease(_) | NeededPermission::LeaseOfKey(_))
        });
        let is_undecidable = match error {
            AuthError::PermissionDenied => uses_leases,
            _ => login.is_some_and(|login| login.enabled_by.is_none()),
        };
        if is_justified || is_undecidable {
            return Ok(());
        }

        let TrackedCall { caller, method, needs, .. } = open;
        Err(format!("{method:?} of {caller:?} fails with {error:?}, who always had {needs:?}"))
    }

    /// Checks that each write of a committed entry names its caller's user, and that this user had
    /// the permission at some time since the call arrived. `rejected` lists the entry's commands
    /// that the model rejected.
    pub(super) fn check_entry(
        &mut self,
        entry: &Entry,
        rejected: &[Command],
        model: &StoreModel,
    ) -> Result<(), String> {
        if model.auth_versions().len() == 1 {
            return Ok(());
        }
        for command in entry.commands().map_while(Result::ok) {
            let Some(fingerprint) = command_fingerprint(&command) else { continue };
            let user = user_of(&command);
            let TrackedCall { caller, needs, arrival_version, .. } = &self.writers[&fingerprint];

            let is_caller = |auth: &AuthStateModel| self.resolve_user(caller, auth) == Some(user);
            if user != UserId::NOBODY && !model.auth_versions().iter().rev().any(is_caller) {
                return Err(format!("a write of {caller:?} is logged as {command:?}"));
            }

            let is_permitted = |auth: &AuthStateModel| auth.check(user, needs).is_ok();
            if user != UserId::NOBODY
                && !model.auth_versions()[*arrival_version..].iter().any(is_permitted)
            {
                return Err(format!("a write of {caller:?} is logged without {needs:?}"));
            }

            match rejected.contains(&command) {
                true => self.rejected.insert(fingerprint),
                false => self.rejected.remove(&fingerprint),
            };
        }
        Ok(())
    }

    /// Checks that the caller may read the watched range, if `response` creates a watch or carries
    /// events.
    fn check_watch(
        &self,
        open: &TrackedCall,
        response: &pb::WatchResponse,
        model: &StoreModel,
        counts: &mut CoverageCounters,
    ) -> Result<(), String> {
        if !response.cancel_reason.is_empty() {
            counts.add(if response.created {
                CoveragePoint::RejectedCall
            } else {
                CoveragePoint::RevokedWatch
            });
        }
        let last = response.events.last().and_then(|event| event.kv.as_ref());
        if response.canceled || !response.created && last.is_none() {
            return Ok(());
        }

        let Some((need, requested)) = open.watches.get(&response.watch_id) else { return Ok(()) };
        let at = last.map_or(0, |last| last.mod_revision);
        let written =
            model.auth_versions().partition_point(|state| state.revision < at).saturating_sub(1);
        let min_version = open.min_version.max(*requested).max(written);
        if self.check_permitted(open, std::slice::from_ref(need), min_version, model)?
            && last.is_some()
        {
            counts.add(CoveragePoint::PermittedEvents);
        }
        Ok(())
    }

    /// Checks that the caller has all of `needs` in some auth version from `min_version` on.
    /// Returns whether that relied on granted permissions, rather than on being root or on access
    /// control being off.
    fn check_permitted(
        &self,
        TrackedCall { caller, method, .. }: &TrackedCall,
        needs: &[NeededPermission],
        min_version: usize,
        model: &StoreModel,
    ) -> Result<bool, String> {
        match model.auth_versions()[min_version..]
            .iter()
            .find(|state| self.permits(caller, needs, state))
        {
            Some(auth) => Ok(!self.permits(caller, &[NeededPermission::Root], auth)),
            None => Err(format!(
                "{method:?} responds to {caller:?}, who lacks {needs:?} since version {min_version}"
            )),
        }
    }

    fn permits(
        &self,
        caller: &SimCredential,
        needs: &[NeededPermission],
        auth: &AuthStateModel,
    ) -> bool {
        auth.check(self.resolve_user(caller, auth).unwrap_or(UserId::NOBODY), needs).is_ok()
    }

    /// Returns the user that `caller` authenticates as in the state `auth`. For a token, that user
    /// may since have been deleted.
    fn resolve_user(&self, caller: &SimCredential, auth: &AuthStateModel) -> Option<UserId> {
        if let SimCredential::Certificate(name) = caller {
            return auth.users.get(*name).map(|user| user.id);
        }
        let TokenLogin { user, enabled_by } = self.login_of(caller)?;
        (enabled_by.is_none() || enabled_by == auth.enabled_by).then_some(user)
    }

    fn login_of(&self, caller: &SimCredential) -> Option<TokenLogin> {
        let SimCredential::Token(token) = caller else { return None };
        self.logins.get(token).copied()
    }

    /// Checks that the password of a successful login was valid in some auth version of `window`.
    /// The workload never uses a password twice.
    fn check_login(
        &mut self,
        request: &AuthenticateRequest,
        window: &[AuthStateModel],
    ) -> Result<TokenLogin, String> {
        let AuthenticateRequest { name, password } = request;
        let mut logins = window.iter().filter_map(|auth| {
            let enabled_by = auth.enabled_by?;
            let user = auth.users.get(name)?;
            let hash = str::from_utf8(&user.hash).ok()?;
            if !self.passwords.contains_key(&user.hash) && bcrypt::verify(password, hash).ok()? {
                self.passwords.insert(user.hash.clone(), password.clone());
            }
            (self.passwords.get(&user.hash)? == password).then_some((user.id, enabled_by))
        });

        let (user, first) =
            logins.next().ok_or_else(|| format!("{name} logs in with the wrong {password}"))?;
        let is_unambiguous = logins.all(|(_, enabled_by)| enabled_by == first);
        Ok(TokenLogin { user, enabled_by: is_unambiguous.then_some(first) })
    }
}

/// Returns the permissions that a request needs, as far as they follow from the request alone.
fn needs_of(request: &Request) -> Vec<NeededPermission> {
    match request {
        Request::Get(get) => vec![NeededPermission::read(get.key.as_bytes(), &[])],
        Request::Set(set) => vec![NeededPermission::write(set.key.as_bytes(), &[])],
        Request::Delete(delete) => vec![NeededPermission::write(delete.key.as_bytes(), &[])],
        Request::List(()) => vec![NeededPermission::read(&[0], &[0])],
        Request::Range(range) | Request::RangeStream(range) => {
            vec![NeededPermission::read(&range.key, &range.range_end)]
        }
        Request::Put(put) => NeededPermission::of_put(put),
        Request::DeleteRange(delete) => NeededPermission::of_delete(delete),
        Request::Txn(txn) | Request::ExtendedTxn(txn) => NeededPermission::of_txn(txn),
        Request::Lock(LockRequest { name, lease })
        | Request::Campaign(CampaignRequest { name, lease, .. }) => {
            let [start, end] = [b"/", b"0"].map(|last| [&name[..], last].concat());
            let own = lock_key(name, *lease);
            vec![
                NeededPermission::read(&start, &end),
                NeededPermission::write(&own, &[]),
                NeededPermission::Lease(*lease),
            ]
        }
        Request::Unlock(unlock) => vec![NeededPermission::write(&unlock.key, &[])],
        Request::LeaseRevoke(_)
        | Request::LeaseKeepAlive(_)
        | Request::LeaseTimeToLive(_)
        | Request::LeaseTtls(_)
        | Request::LeaseLeases(_) => vec![NeededPermission::Lease(0)],
        Request::Authenticate(_) | Request::LeaseGrant(_) | Request::Watch(_) => Vec::new(),
        _ => vec![NeededPermission::Root],
    }
}

/// Returns a fingerprint that identifies this write both as a request and as a logged command: the
/// unique value of a put, or the marker key of a transaction. Returns `None` if the request has
/// none.
fn request_fingerprint(request: &Request) -> Option<Bytes> {
    match request {
        Request::Set(set) => put_fingerprint(set.key.as_bytes(), &set.value),
        Request::Put(put) => put_fingerprint(&put.key, &put.value),
        Request::Txn(txn) | Request::ExtendedTxn(txn) => marker_of(txn).cloned(),
        _ => None,
    }
}

/// Returns the fingerprint of a logged command. It equals the [`request_fingerprint`] its request.
fn command_fingerprint(command: &Command) -> Option<Bytes> {
    match command {
        Command::AsUser(_, command) => command_fingerprint(command),
        Command::Set { key, value } | Command::SetAsUser { key, value, .. } => {
            put_fingerprint(key, value)
        }
        Command::Txn(txn) => marker_of(txn).cloned(),
        _ => None,
    }
}

fn put_fingerprint(key: &[u8], value: &Bytes) -> Option<Bytes> {
    decode_key(key).map(|_| value.slice(..value.len().min(size_of::<u64>())))
}
