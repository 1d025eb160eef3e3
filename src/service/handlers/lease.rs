//! Handles `etcdserverpb.Lease`. Renewals go through the log like writes, so any member can serve all of these calls.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use bytes::Bytes;

use crate::proto::etcdserverpb::{self as pb, LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use crate::service::admission::limits::Limits;
use crate::service::context::{Context, Halt, Handled, Next, Reply, Resource, Stream};
use crate::service::error::{Error, Overload};
use crate::service::response::Several;
use crate::store::{AuthError, Effect, LeasedKeys, Use};
use crate::types::{Command, LeaseCommand, UserId};

/// The maximum number of keep-alive responses that are sent in one time slice. Together they still count as a small response.
const TURN_RESPONSES: usize = 128;
/// The memory of one lease or key in a list, not counting the bytes of the key.
const LISTED_BYTES: usize = 48;
/// Checking the permissions for a lease counts as visiting this many keys.
const CHECK_KEYS: usize = 16;
/// The maximum number of a stream's renewals that are deferred. A larger batch justifies a commit of its own.
const MAX_DEFERRED: usize = 128;
/// A renewal is deferred only if its lease has this much time left, in addition to the time for a commit.
const MIN_LEFT_MS: u64 = 1_000;
/// A user counts as holding few leases if it holds less than the total divided by this number.
const SMALL_SHARE_PARTS: usize = 100;

pub(crate) fn grant(
    request: &pb::LeaseGrantRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::LeaseGrantResponse> {
    let ttl = request.ttl.max(Limits::MIN_TTL_S);
    let committed = cx.commit(|cx| {
        if ttl > Limits::MAX_TTL_S {
            return Err(Error::TtlTooLarge.into());
        }
        check_share(cx.progress.caller.user?, cx)?;
        let id = if request.id == 0 { cx.replica.choose_id() } else { request.id };
        Ok(Command::Lease(LeaseCommand::Grant { id, ttl_s: ttl.cast_unsigned() }))
    });
    let (header, Effect::Granted(id)) = committed? else {
        return Err(Error::OutcomeUnknown.into());
    };
    Ok(pb::LeaseGrantResponse { header: Some(header), id, ttl, error: String::new() })
}

/// Checks that `user` may be granted another lease.
///
/// Quotas do not count leases, so without these limits one user's leases could block the puts and locks of other users. The limits need not be exact, so the member that receives the call checks them before proposing. Grants in flight are not counted, but the limits leave headroom for them.
fn check_share(user: UserId, cx: &Context<'_>) -> Result<(), Error> {
    let store = cx.replica.store();
    let count = store.leases().len();
    let holds_few = store.leases_held_by(user) * SMALL_SHARE_PARTS < count;
    let keeps_last_tenth = store.auth().is_enabled() && !holds_few;
    if count >= if keeps_last_tenth { Limits::MAX_LEASES / 10 * 9 } else { Limits::MAX_LEASES } {
        return Err(Error::TooManyLeases);
    }

    // Without access control, a rejection would block the locks of all clients. That is justified only if the memory is so full that their puts are at risk.
    if !store.auth().is_enabled() && !cx.replica.is_store_nearly_full() {
        return Ok(());
    }

    // Users with few leases get a higher limit, but still need one: more than a hundred users could each hold few.
    let max_bytes = cx.replica.max_memory_bytes() / if holds_few { 2 } else { 4 };
    (store.empty_lease_bytes() < max_bytes).ok_or(Error::TooManyEmptyLeases)
}

pub(crate) fn revoke(
    request: &pb::LeaseRevokeRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::LeaseRevokeResponse> {
    let (header, _) = cx.commit(|_| Ok(Command::Lease(LeaseCommand::Revoke(request.id))))?;
    Ok(pb::LeaseRevokeResponse { header: Some(header) })
}

pub(crate) fn time_to_live(
    request: &pb::LeaseTimeToLiveRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<pb::LeaseTimeToLiveRequest, pb::LeaseTimeToLiveResponse>> {
    cx.read(false)?;
    Ok(match request.keys {
        true => Reply::Stream(Box::new(KeyList { id: request.id, ..KeyList::default() })),
        false => Reply::Done(describe(request.id, cx)),
    })
}

pub(crate) fn leases(
    _: &pb::LeaseLeasesRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<pb::LeaseLeasesRequest, pb::LeaseLeasesResponse>> {
    cx.read(false)?;
    Ok(Reply::Stream(Box::<LeaseList>::default()))
}

pub(crate) fn keep_alive(
    _: &LeaseKeepAliveRequest,
    _: &mut Context<'_>,
) -> Handled<Reply<LeaseKeepAliveRequest, Several<LeaseKeepAliveResponse>>> {
    Ok(Reply::Stream(Box::<Renewals>::default()))
}

fn describe(id: i64, cx: &Context<'_>) -> pb::LeaseTimeToLiveResponse {
    let lease = cx.replica.store().lease(id);
    pb::LeaseTimeToLiveResponse {
        header: Some(cx.replica.header()),
        id,
        ttl: lease.map_or(-1, |lease| (cx.replica.lease_left_ms(lease) / 1000).cast_signed()),
        granted_ttl: lease.map_or(0, |lease| lease.ttl_s.cast_signed()),
        keys: Vec::new(),
    }
}

/// Lists the keys that a lease has at the revision of the response.
#[derive(Default)]
struct KeyList {
    id: i64,
    /// The version of the users and roles when the search began. The search restarts if it changes.
    auth_version: u64,
    search: Option<LeasedKeys>,
    response: pb::LeaseTimeToLiveResponse,
}

impl Stream<pb::LeaseTimeToLiveRequest, pb::LeaseTimeToLiveResponse> for KeyList {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<pb::LeaseTimeToLiveResponse>> {
        cx.turn()?;
        cx.whole_store()?;
        let version = cx.replica.store().auth().version();
        let turn_keys = cx.shared.limits.turn_keys;
        if std::mem::replace(&mut self.auth_version, version) != version {
            self.close(cx);
        }

        let search = match &mut self.search {
            Some(search) => search,
            none => {
                cx.rights()?.check_lease(Use::Read, self.id, cx.replica.store())?;
                self.response = describe(self.id, cx);
                // Return no keys for a missing lease. An imported key may still refer to its id.
                if self.response.ttl < 0 {
                    return Ok(Next::Last(std::mem::take(&mut self.response)));
                }
                none.insert(cx.replica.reader().search_lease(self.id))
            }
        };

        let Some(is_complete) = cx.replica.store().search_lease_on(search, turn_keys) else {
            self.close(cx);
            return Err(cx.poll_or(Error::Overloaded(Overload::LeaseList)));
        };

        let bytes = search.key_bytes() + (search.count() + self.response.keys.len()) * LISTED_BYTES;
        if bytes > Limits::MAX_LISTED_BYTES {
            return Err(Error::TooManyLeasedKeys.into());
        }
        if !is_complete {
            cx.reserve(Resource::ResponseBytes, Limits::MAX_LISTED_BYTES)?;
            return Err(Halt::Turn);
        }

        cx.reserve(Resource::ResponseBytes, bytes)?;
        let rights = cx.rights()?;
        self.response.keys.reserve_exact(search.count());
        for version in std::iter::from_fn(|| search.pop()).take(turn_keys) {
            // Check each key again: the check of the lease may have missed keys of a command that was only partly applied.
            rights.check(Use::Read, version.key(), &[])?;
            self.response.keys.push(Bytes::copy_from_slice(version.key()));
        }

        if search.count() > 0 {
            Err(Halt::Turn)
        } else {
            Ok(Next::Last(std::mem::take(&mut self.response)))
        }
    }

    fn close(&mut self, cx: &mut Context<'_>) {
        if let Some(search) = self.search.take() {
            cx.replica.reader().close(search.view());
        }
    }
}

/// Lists the leases in the order of their expiry.
///
/// Renewals change that order between time slices, so the leases are visited by id and then sorted. A lease that is granted or ends meanwhile may be missing.
#[derive(Default)]
struct LeaseList {
    /// The version of the users and roles when the listing began. The listing restarts if it changes.
    auth_version: u64,
    /// The lease id at which the next time slice continues.
    next_id: i64,
    has_all: bool,
    /// The expiry and id of each lease that was visited, but not yet moved to `sorted`.
    found: BinaryHeap<Reverse<(u64, i64)>>,
    sorted: Vec<pb::LeaseStatus>,
}

impl LeaseList {
    /// Adds the next leases to `found`, and yields until all are visited.
    fn visit(&mut self, cx: &mut Context<'_>) -> Handled<()> {
        let bytes = cx.replica.store().leases().len() * LISTED_BYTES;
        cx.reserve(Resource::ResponseBytes, bytes)?;

        let rights = cx.rights()?;
        let store = cx.replica.store();
        let is_limited = rights.check(Use::Read, &[0], &[0]).is_err();
        let count = cx.shared.limits.turn_keys.div_ceil(if is_limited { CHECK_KEYS } else { 1 });

        let mut rest = store.leases_from(self.next_id);
        for lease in rest.by_ref().take(count) {
            if is_limited {
                rights.check_lease(Use::Read, lease.id, store)?;
            }
            let expiry = lease.left_ms.map_or(u64::MAX, |left_ms| store.lease_time_ms() + left_ms);
            self.found.push(Reverse((expiry, lease.id)));
        }

        (self.next_id, self.has_all) = rest.next().map_or((0, true), |lease| (lease.id, false));
        if self.has_all { Ok(()) } else { Err(Halt::Turn) }
    }
}

impl Stream<pb::LeaseLeasesRequest, pb::LeaseLeasesResponse> for LeaseList {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<pb::LeaseLeasesResponse>> {
        cx.turn()?;
        cx.whole_store()?;
        let auth_version = cx.replica.store().auth().version();
        if self.auth_version != auth_version {
            *self = LeaseList { auth_version, ..LeaseList::default() };
        }

        if !self.has_all {
            self.visit(cx)?;
        }

        self.sorted.reserve_exact(self.found.len());
        let next = std::iter::from_fn(|| self.found.pop()).take(cx.shared.limits.turn_keys);
        self.sorted.extend(next.map(|Reverse((_, id))| pb::LeaseStatus { id }));
        if !self.found.is_empty() {
            return Err(Halt::Turn);
        }
        let leases = std::mem::take(&mut self.sorted);
        Ok(Next::Last(pb::LeaseLeasesResponse { header: Some(cx.replica.header()), leases }))
    }
}

/// Serves a `LeaseKeepAlive` stream. All requests that have arrived are renewed by one command.
///
/// As in etcd, a request for a lease that the caller may not use ends the stream, after the requests before it have got their responses.
///
/// The command may be [deferred](crate::service::admission::renewals). The stream's first command never is, because a client that opens a stream for each renewal awaits the response.
#[derive(Default)]
struct Renewals {
    /// The lease ids of the requests that have no response yet, oldest first.
    ids: VecDeque<i64>,
    /// The number of leading `ids` that the last proposed command renews.
    logged: usize,
    is_committed: bool,
    /// The client has sent its last request.
    has_ended: bool,
    /// True once the stream has sent a response.
    was_answered: bool,
    /// True if the requests in `ids` may be deferred: all earlier requests have their responses, and these are not proposed yet.
    may_wait: bool,
}

impl Renewals {
    /// Defers the pending renewals and returns true, unless the client may be awaiting them or one of the leases is about to expire.
    fn defer(&self, cx: &Context<'_>) -> bool {
        let replica = &*cx.replica;
        let least_ms = MIN_LEFT_MS + replica.timing().settle_ms();
        let has_time = |id: &i64| {
            replica.store().lease(*id).is_some_and(|lease| replica.lease_left_ms(lease) >= least_ms)
        };

        // A member that is behind overestimates the time that a lease has left.
        let is_current = || cx.shared.unready(replica).is_none() && !replica.is_applying();
        !self.has_ended
            && self.ids.len() <= MAX_DEFERRED
            && is_current()
            && self.ids.iter().all(has_time)
            && cx.shared.renewals.borrow_mut().defer(cx.id, cx.progress.client, cx.now_ms)
    }

    /// Returns the command that renews the pending leases, up to the first one that the caller may not use.
    ///
    /// If the very first lease is forbidden, the command contains it anyway. This member's permissions may be out of date, so only apply may reject it.
    fn command(&mut self, cx: &Context<'_>) -> Command {
        let allowed = cx.rights().map_or(0, |rights| {
            let mut check = rights.lease_check(cx.replica.store());
            self.ids.iter().take_while(|id| check(**id).is_ok()).count()
        });
        self.logged = allowed.max(1);
        Command::Lease(LeaseCommand::Renew(self.ids.range(..self.logged).copied().collect()))
    }
}

impl Stream<LeaseKeepAliveRequest, Several<LeaseKeepAliveResponse>> for Renewals {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<Several<LeaseKeepAliveResponse>>> {
        if self.ids.is_empty() {
            return if self.has_ended { Ok(Next::End) } else { Err(Halt::Idle(None)) };
        }
        self.may_wait = self.may_wait && self.defer(cx);
        if self.may_wait {
            return Err(Halt::Idle(None));
        }

        if !self.is_committed {
            match cx.commit(|cx| Ok(self.command(cx))) {
                // A key that the caller may not use was attached to one of the leases before the command was applied. Build the command again, so that the leases before that one are renewed.
                Err(Halt::Fail(error))
                    if error == AuthError::PermissionDenied.into() && self.logged > 1 =>
                {
                    self.logged = 0;
                    return self.next(cx);
                }
                committed => drop(committed?),
            }
            self.is_committed = true;
        }

        cx.whole_store()?;
        let header = Some(cx.replica.header());
        let response = |id| {
            let ttl = cx.replica.store().lease(id).map_or(0, |lease| lease.ttl_s.cast_signed());
            LeaseKeepAliveResponse { header, id, ttl }
        };

        let count = self.logged.min(TURN_RESPONSES);
        self.logged -= count;
        self.is_committed = self.logged > 0;
        self.may_wait = count == self.ids.len();

        // A stream's first request is never deferred, so its response does not count against the client's quiet period.
        if std::mem::replace(&mut self.was_answered, true) {
            let members = cx.replica.raft().configuration().members.len();
            cx.shared.renewals.borrow_mut().answered(cx.progress.client, members, cx.now_ms);
        }
        Ok(Next::More(Several(self.ids.drain(..count).map(response).collect())))
    }

    /// Also accepts requests while earlier ones are deferred, because a new request may be for a lease that is about to expire.
    fn is_receptive(&self) -> bool {
        self.ids.is_empty() || self.may_wait && self.ids.len() <= MAX_DEFERRED
    }

    fn receive(&mut self, messages: Vec<LeaseKeepAliveRequest>) {
        self.has_ended = messages.is_empty();
        self.ids.extend(messages.iter().map(|request| request.id));
    }
}
