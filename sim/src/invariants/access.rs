//! Checks access control: nothing is read or written without permission, and no caller that has the permission is rejected.
//!
//! Each change of the users and roles creates a new *auth version*. A member may lag behind, so each response may be based on any version within a window that ends at the last committed version. The caller must have the permission in at least one version of that window.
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
//! The [model](crate::model) authorizes each write at its position in the log. A logged command must name the user who sent it, and that user must have had the permission within its window. Otherwise, unauthorized clients could flood the log with writes that are only rejected at apply.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::seen::{Counts, Seen};
use crate::model::{Model, Need, Rights, user_of};
use crate::requests::is_drawn;
use crate::rpc::{Caller, Rpc};
use crate::values::{decode, decode_key, lock_key};
use crate::workload::RequestId;
use mokv::proto::etcdserverpb::watch_request::RequestUnion;
use mokv::proto::etcdserverpb::{self as pb, AuthenticateRequest, TxnRequest};
use mokv::proto::v3electionpb::CampaignRequest;
use mokv::proto::v3lockpb::LockRequest;
use mokv::service::{Error, Method, Mode, Request};
use mokv::store::{AuthError, StoreError, is_read_only};
use mokv::types::{Command, Entry, UserId};

/// Tracks the open calls and the tokens of one cluster, to check each response against the model's permissions.
#[derive(Clone, Debug, Default)]
pub(super) struct Access {
    /// The auth version that the currently running member had at the start of its event-loop iteration.
    pub(super) turn_version: usize,
    calls: BTreeMap<RequestId, Open>,
    logins: BTreeMap<String, Login>,
    /// Caches the password that matches each hash, which avoids most of the slow bcrypt verifications.
    passwords: BTreeMap<Bytes, String>,
    /// The calls that sent writes, by the [fingerprint](mark_of) of the write, so that a logged command can be traced to its caller.
    writers: BTreeMap<Bytes, Open>,
    /// The fingerprints of the writes that the model rejected for lack of permission, and has not applied since.
    refused: BTreeSet<Bytes>,
}

#[derive(Clone, Debug)]
struct Open {
    caller: Caller,
    method: Method,
    needs: Vec<Need>,
    mark: Option<Bytes>,
    /// The member's auth version when the call arrived.
    opened: usize,
    /// The oldest auth version on which the next response may be based.
    since: usize,
    /// Whether the member must authorize the caller again in the event-loop iteration in which it responds.
    is_checked_last: bool,
    /// By watch id: the permission that the watch needs, and the member's auth version when the watch was requested.
    watches: BTreeMap<i64, (Need, usize)>,
}

/// The login for which a token was issued.
#[derive(Clone, Copy, Debug)]
struct Login {
    user: UserId,
    /// The auth version that had enabled access control at the login. The token becomes invalid when access control is disabled. `None` if the version is ambiguous, because access control was disabled and enabled again during the login.
    enabled_by: Option<u64>,
}

impl Access {
    /// Records a call that a member has received.
    pub(super) fn opens(
        &mut self,
        id: RequestId,
        Rpc { caller, request, .. }: &Rpc,
        has_leader: bool,
        model: &Model,
    ) {
        let method = request.method();
        let mark = mark_of(request);
        let opened = self.turn_version;

        let is_linearizable = match request {
            Request::Get(get) => !get.stale,
            Request::Range(range) | Request::RangeStream(range) => !range.serializable,
            Request::Txn(txn) => is_read_only(txn),
            Request::Authenticate(_) => has_leader,
            Request::List(()) | Request::LeaseTimeToLive(_) | Request::LeaseLeases(_) => true,
            _ => false,
        };
        let is_checked_last = is_linearizable
            || matches!(method, Method::Lock | Method::Campaign)
            || method.row().mode == Mode::Read && method != Method::Watch;
        let since = if is_linearizable { model.versions().len() - 1 } else { opened };

        let caller = caller.clone();
        let needs = needs_of(request);
        let watches = BTreeMap::new();
        let open = Open { caller, method, needs, mark, opened, since, is_checked_last, watches };
        self.writers.extend(open.mark.clone().map(|mark| (mark, open.clone())));
        self.calls.insert(id, open);
    }

    /// Records another client message on an open stream. Only requests to create a watch matter here.
    pub(super) fn continues(&mut self, id: RequestId, message: &Request) {
        if let (Request::Watch(message), Some(open)) = (message, self.calls.get_mut(&id))
            && let Some(RequestUnion::CreateRequest(it)) = &message.request_union
        {
            let watch = (Need::read(&it.key, &it.range_end), self.turn_version);
            open.watches.insert(it.watch_id, watch);
        }
    }

    /// Checks that the caller is permitted to receive a response. `messages` are the messages that the response completes. `is_whole` is false if the response ends in the middle of a message.
    pub(super) fn responds(
        &mut self,
        (id, request): (RequestId, &Request),
        messages: &[Bytes],
        is_whole: bool,
        model: &Model,
        counts: &mut Counts,
    ) -> Result<(), String> {
        let open = self.calls.get_mut(&id).expect("the call is open");
        if open.is_checked_last {
            open.since = open.since.max(self.turn_version);
        }

        let open = &self.calls[&id];
        let since = self.calls[&id].since;
        match (request, messages) {
            (Request::Authenticate(request), [message]) => {
                let login = self.log_in(request, &model.versions()[since..])?;
                self.logins.insert(decode::<pb::AuthenticateResponse>(message)?.token, login);
                counts.add(Seen::Login);
            }
            (Request::Watch(_), _) => {
                for message in messages {
                    self.check_watch(open, &decode(message)?, model, counts)?;
                }
                if is_whole {
                    self.calls.entry(id).and_modify(|it| it.since = since.max(self.turn_version));
                }
            }
            (Request::LeaseTimeToLive(_), [message]) => {
                let keys = decode::<pb::LeaseTimeToLiveResponse>(message)?.keys;
                let needs: Vec<Need> = keys.iter().map(|key| Need::read(key, &[])).collect();
                self.check(open, &needs, since, model)?;
            }
            // Check only the read permission. The permission to write the lock's key was needed earlier, when the call joined the lock's queue.
            (Request::Lock(_) | Request::Campaign(_), _) => {
                self.check(open, &open.needs[..1], since, model)?;
            }
            _ if open.mark.as_ref().is_some_and(|mark| self.refused.contains(mark)) => {
                return Err(format!("{:?} writes without the right: {request:?}", open.caller));
            }
            _ => {
                if self.check(open, &open.needs, since, model)? {
                    let is_write = open.method.row().mode != Mode::Read;
                    counts.add(if is_write { Seen::PermittedWrite } else { Seen::PermittedRead });
                }
            }
        }
        Ok(())
    }

    /// Checks the result of a call. An authorization error must be justified by some auth version in the call's window.
    pub(super) fn ends(
        &mut self,
        id: RequestId,
        result: &Result<(), Error>,
        model: &Model,
        counts: &mut Counts,
    ) -> Result<(), String> {
        let open = self.calls.remove(&id).expect("the call is open");
        let Err(Error::Store(StoreError::Auth(error))) = *result else { return Ok(()) };
        if error == AuthError::AuthFailed {
            counts.add(Seen::RefusedLogin);
        }
        if !error.is_refusal() {
            return Ok(());
        }

        let login = self.login_of(&open.caller);
        let is_outdated = error == AuthError::InvalidAuthToken && login.is_some();
        counts.add(if is_outdated { Seen::OutdatedToken } else { Seen::RefusedCall });

        let window = &model.versions()[open.opened..];
        // A write is logged with the user that the member resolved on arrival, or with none if access control was off there. So a later change of that user also justifies a rejection.
        let first = self.user(&open.caller, &window[0]);
        let has_cause = window.iter().any(|rights| {
            rights.enabled_by.is_none()
                || self.user(&open.caller, rights) != first
                || !self.permits(&open.caller, &open.needs, rights)
        });

        // This check cannot decide two cases: permissions on the keys of a lease, and tokens whose login is ambiguous.
        let uses_leases = open.needs.iter().any(|need| matches!(need, Need::Lease(_)));
        let is_unsure = match error {
            AuthError::PermissionDenied => uses_leases,
            _ => login.is_some_and(|login| login.enabled_by.is_none()),
        };
        if has_cause || is_unsure {
            return Ok(());
        }

        let Open { caller, method, needs, .. } = open;
        Err(format!("{method:?} of {caller:?} fails with {error:?}, who always had {needs:?}"))
    }

    /// Checks that each write of a committed entry names its caller's user, and that this user had the permission at some time since the call arrived. `refused` lists the entry's commands that the model rejected.
    pub(super) fn commits(
        &mut self,
        entry: &Entry,
        refused: &[Command],
        model: &Model,
    ) -> Result<(), String> {
        if model.versions().len() == 1 {
            return Ok(());
        }
        for command in entry.commands().map_while(Result::ok) {
            let Some(mark) = mark_in(&command) else { continue };
            let user = user_of(&command);
            let Open { caller, needs, opened, .. } = &self.writers[&mark];

            let is_caller = |rights: &Rights| self.user(caller, rights) == Some(user);
            if user != UserId::NOBODY && !model.versions().iter().rev().any(is_caller) {
                return Err(format!("a write of {caller:?} is logged as {command:?}"));
            }

            let is_permitted = |rights: &Rights| rights.check(user, needs).is_ok();
            if user != UserId::NOBODY && !model.versions()[*opened..].iter().any(is_permitted) {
                return Err(format!("a write of {caller:?} is logged without {needs:?}"));
            }

            match refused.contains(&command) {
                true => self.refused.insert(mark),
                false => self.refused.remove(&mark),
            };
        }
        Ok(())
    }

    /// Checks that the caller may read the watched range, if `response` creates a watch or carries events.
    fn check_watch(
        &self,
        open: &Open,
        response: &pb::WatchResponse,
        model: &Model,
        counts: &mut Counts,
    ) -> Result<(), String> {
        if !response.cancel_reason.is_empty() {
            counts.add(if response.created { Seen::RefusedCall } else { Seen::RevokedWatch });
        }
        let last = response.events.last().and_then(|event| event.kv.as_ref());
        if response.canceled || !response.created && last.is_none() {
            return Ok(());
        }

        let Some((need, requested)) = open.watches.get(&response.watch_id) else { return Ok(()) };
        let at = last.map_or(0, |last| last.mod_revision);
        let written = model.versions().partition_point(|it| it.revision < at).saturating_sub(1);
        let since = open.since.max(*requested).max(written);
        if self.check(open, std::slice::from_ref(need), since, model)? && last.is_some() {
            counts.add(Seen::PermittedEvents);
        }
        Ok(())
    }

    /// Checks that the caller has all of `needs` in some auth version from `since` on. Returns whether that relied on granted permissions, rather than on being root or on access control being off.
    fn check(
        &self,
        Open { caller, method, .. }: &Open,
        needs: &[Need],
        since: usize,
        model: &Model,
    ) -> Result<bool, String> {
        match model.versions()[since..].iter().find(|it| self.permits(caller, needs, it)) {
            Some(rights) => Ok(!self.permits(caller, &[Need::Root], rights)),
            None => Err(format!(
                "{method:?} responds to {caller:?}, who lacks {needs:?} since version {since}"
            )),
        }
    }

    fn permits(&self, caller: &Caller, needs: &[Need], rights: &Rights) -> bool {
        rights.check(self.user(caller, rights).unwrap_or(UserId::NOBODY), needs).is_ok()
    }

    /// Returns the user that `caller` authenticates as in the state `rights`. For a token, that user may since have been deleted.
    fn user(&self, caller: &Caller, rights: &Rights) -> Option<UserId> {
        if let Caller::Certificate(name) = caller {
            return rights.users.get(*name).map(|user| user.id);
        }
        let Login { user, enabled_by } = self.login_of(caller)?;
        (enabled_by.is_none() || enabled_by == rights.enabled_by).then_some(user)
    }

    fn login_of(&self, caller: &Caller) -> Option<Login> {
        let Caller::Token(token) = caller else { return None };
        self.logins.get(token).copied()
    }

    /// Checks that the password of a successful login was valid in some auth version of `window`. The workload never uses a password twice.
    fn log_in(
        &mut self,
        request: &AuthenticateRequest,
        window: &[Rights],
    ) -> Result<Login, String> {
        let AuthenticateRequest { name, password } = request;
        let mut logins = window.iter().filter_map(|rights| {
            let enabled_by = rights.enabled_by?;
            let user = rights.users.get(name)?;
            let hash = str::from_utf8(&user.hash).ok()?;
            if !self.passwords.contains_key(&user.hash) && bcrypt::verify(password, hash).ok()? {
                self.passwords.insert(user.hash.clone(), password.clone());
            }
            (self.passwords.get(&user.hash)? == password).then_some((user.id, enabled_by))
        });

        let (user, first) =
            logins.next().ok_or_else(|| format!("{name} logs in with the wrong {password}"))?;
        let is_sure = logins.all(|(_, enabled_by)| enabled_by == first);
        Ok(Login { user, enabled_by: is_sure.then_some(first) })
    }
}

/// Returns the permissions that a request needs, as far as they follow from the request alone.
fn needs_of(request: &Request) -> Vec<Need> {
    match request {
        Request::Get(get) => vec![Need::read(get.key.as_bytes(), &[])],
        Request::Set(set) => vec![Need::write(set.key.as_bytes(), &[])],
        Request::Delete(delete) => vec![Need::write(delete.key.as_bytes(), &[])],
        Request::List(()) => vec![Need::read(&[0], &[0])],
        Request::Range(it) | Request::RangeStream(it) => vec![Need::read(&it.key, &it.range_end)],
        Request::Put(put) => Need::of_put(put),
        Request::DeleteRange(delete) => Need::of_delete(delete),
        Request::Txn(txn) => Need::of_txn(txn),
        Request::Lock(LockRequest { name, lease })
        | Request::Campaign(CampaignRequest { name, lease, .. }) => {
            let [start, end] = [b"/", b"0"].map(|last| [&name[..], last].concat());
            let own = lock_key(name, *lease);
            vec![Need::read(&start, &end), Need::write(&own, &[]), Need::Lease(*lease)]
        }
        Request::Unlock(unlock) => vec![Need::write(&unlock.key, &[])],
        Request::LeaseRevoke(_)
        | Request::LeaseKeepAlive(_)
        | Request::LeaseTimeToLive(_)
        | Request::LeaseLeases(_) => vec![Need::Lease(0)],
        Request::Authenticate(_) | Request::LeaseGrant(_) | Request::Watch(_) => Vec::new(),
        _ => vec![Need::Root],
    }
}

/// Returns a fingerprint that identifies this write both as a request and as a logged command: the unique value of a put, or the marker key of a transaction. Returns `None` if the request has none.
fn mark_of(request: &Request) -> Option<Bytes> {
    match request {
        Request::Set(set) => mark_of_put(set.key.as_bytes(), &set.value),
        Request::Put(put) => mark_of_put(&put.key, &put.value),
        Request::Txn(txn) => mark_of_txn(txn),
        _ => None,
    }
}

/// Returns the fingerprint of a logged command. It equals the [`mark_of`] its request.
fn mark_in(command: &Command) -> Option<Bytes> {
    match command {
        Command::By(_, command) => mark_in(command),
        Command::Set { key, value } | Command::SetBy { key, value, .. } => mark_of_put(key, value),
        Command::Txn(txn) => mark_of_txn(txn),
        _ => None,
    }
}

fn mark_of_put(key: &[u8], value: &Bytes) -> Option<Bytes> {
    decode_key(key).map(|_| value.slice(..value.len().min(size_of::<u64>())))
}

fn mark_of_txn(txn: &TxnRequest) -> Option<Bytes> {
    is_drawn(txn).then(|| txn.compare[0].key.clone())
}
