//! Nothing is read or written without the right, and no caller with the right is refused.
//!
//! A member may be behind, so each response has a window of states of the users and roles. The
//! window ends with the last committed state. The caller must have the right in one of its states.
//!
//! ```text
//!   response to             the window begins with
//!   a stale read, a lock    the member's state before the turn that responds
//!   a linearizable read     that, or the state that was committed when the call arrived
//!   a watch                 the member's state at its previous response or at the creation of the
//!                           watch, or the state in which the last event was written
//!   a write, a refusal      the member's state when the call arrived
//! ```
//!
//! The [model](crate::model) decides each write at its position in the log. A command must name the
//! user who sent it, and that user must have had the permission in its window: the log is no place for a flood of
//! forbidden writes.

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

#[derive(Clone, Debug, Default)]
pub(super) struct Access {
    /// The version of the member that has its turn, from before the turn.
    pub(super) turn_version: usize,
    calls: BTreeMap<RequestId, Open>,
    logins: BTreeMap<String, Login>,
    /// The passwords that are known to match hashes. This spares most runs of bcrypt.
    passwords: BTreeMap<Bytes, String>,
    /// The calls of writes, by their [marks](mark_of).
    writers: BTreeMap<Bytes, Open>,
    /// The marks of the writes that the model has refused, and not applied since.
    refused: BTreeSet<Bytes>,
}

#[derive(Clone, Debug)]
struct Open {
    caller: Caller,
    method: Method,
    needs: Vec<Need>,
    mark: Option<Bytes>,
    /// The version of the member when the call arrived.
    opened: usize,
    /// The first version that its next response may use.
    since: usize,
    /// True if the member must check the caller in the turn that responds.
    is_checked_last: bool,
    /// The range of each watch, and the version of the member when it was requested.
    watches: BTreeMap<i64, (Need, usize)>,
}

/// The meaning of a token.
#[derive(Clone, Copy, Debug)]
struct Login {
    user: UserId,
    /// The token ends when access control is turned off. `None` if the login overlapped with that.
    enabled_by: Option<u64>,
}

impl Access {
    /// Notes a call that a member received.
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

    /// Notes a further message of a client.
    pub(super) fn continues(&mut self, id: RequestId, message: &Request) {
        if let (Request::Watch(message), Some(open)) = (message, self.calls.get_mut(&id))
            && let Some(RequestUnion::CreateRequest(it)) = &message.request_union
        {
            let watch = (Need::read(&it.key, &it.range_end), self.turn_version);
            open.watches.insert(it.watch_id, watch);
        }
    }

    /// Checks a response, with the messages that it completes. `is_whole` is false if it ends within
    /// a message.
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
            // The right to write its key was needed when the call joined the queue.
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

    /// Checks the end of a call: a refusal needs a cause.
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
        // A write names the user that its member knew, or none while access control was off there.
        let first = self.user(&open.caller, &window[0]);
        let has_cause = window.iter().any(|rights| {
            rights.enabled_by.is_none()
                || self.user(&open.caller, rights) != first
                || !self.permits(&open.caller, &open.needs, rights)
        });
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

    /// Checks an entry that the model has applied, except for the commands that it `refused`.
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

    /// Checks that the caller has rights in a state from version `since` on. Returns whether that
    /// took permissions.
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

    /// Returns the user that a caller is in a state. The user of a token may be gone.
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

    /// Checks that a user has this password in a state of the window. No password is used twice.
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

/// Returns the rights that a request needs, as far as it shows them.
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

/// Returns bytes that only this write and its commands have, if there are any.
fn mark_of(request: &Request) -> Option<Bytes> {
    match request {
        Request::Set(set) => mark_of_put(set.key.as_bytes(), &set.value),
        Request::Put(put) => mark_of_put(&put.key, &put.value),
        Request::Txn(txn) => mark_of_txn(txn),
        _ => None,
    }
}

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
