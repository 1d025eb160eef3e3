//! Handles `etcdserverpb.Lease` and `mokv.v1.KV/LeaseTtls`. Renewals go through the log like
//! writes, so any member can serve all of these calls.
//!
//! A renewal may be *deferred*: held back briefly, so that the renewals of many clients share one
//! commit (`admission/renewals.rs`). Long lists are built in *time slices*, which are bounded runs
//! between which other calls run. An *empty* lease is one without keys.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use bytes::Bytes;

use crate::proto::etcdserverpb::{self as pb, LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use crate::proto::mokv::v1::{LeaseTtl, LeaseTtlsRequest, LeaseTtlsResponse};
use crate::service::admission::limits::ClientLimits;
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, ReadConsistency,
    StreamStep, Suspend,
};
use crate::service::error::{Error, OverloadCause};
use crate::service::response::ResponseBatch;
use crate::store::{AuthError, CommandEffect, KeyAccess, LeaseKeySearch};
use crate::types::{Command, LeaseCommand, UserId};

/// The maximum number of keep-alive responses that are sent at once. Together they are small enough
/// to need no reservation of response memory.
const RESPONSES_PER_SLICE: usize = 128;
/// The memory of one lease or key in a list, not counting the bytes of the key.
const LISTED_BYTES: usize = 48;
/// Checking the permissions for a lease counts as visiting this many keys.
const CHECK_KEYS: usize = 16;
/// A stream's renewals are held back to share a commit with other clients only up to this number.
/// More of them justify a commit of their own.
const MAX_DEFERRED: usize = 128;
/// A renewal is held back to share a commit only if its lease has this much time left, in addition
/// to the time for a commit.
const MIN_LEFT_MS: u64 = 1_000;
/// A user that holds less than the number of all leases divided by this gets higher limits for new
/// leases. So one user with very many leases cannot block the others.
const SMALL_SHARE_DIVISOR: usize = 100;

pub(crate) fn grant(
    request: &pb::LeaseGrantRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::LeaseGrantResponse> {
    let ttl = request.ttl.max(ClientLimits::MIN_TTL_S);
    let committed = cx.commit(|cx| {
        if ttl > ClientLimits::MAX_TTL_S {
            return Err(Error::TtlTooLarge.into());
        }
        check_share(cx.state.caller.user?, cx)?;
        let id = if request.id == 0 { cx.replica.generate_id() } else { request.id };
        Ok(Command::Lease(LeaseCommand::Grant { id, ttl_s: ttl.cast_unsigned() }))
    });
    let (header, CommandEffect::Granted(id)) = committed? else {
        return Err(Error::OutcomeUnknown.into());
    };
    Ok(pb::LeaseGrantResponse { header: Some(header), id, ttl, error: String::new() })
}

/// Checks that `user` may be granted another lease.
///
/// Quotas do not count leases, so without these limits one user's leases could block the puts and
/// locks of other users. The limits need not be exact, so the member that receives the call checks
/// them before proposing. Grants in flight are not counted, but the limits leave headroom for them.
///
/// The leases that belong to keys do not count, because quotas and the memory limit bound those
/// keys.
fn check_share(user: UserId, cx: &HandlerContext<'_>) -> Result<(), Error> {
    let store = cx.replica.store();
    let count = store.ordinary_lease_count();
    let holds_few = store.leases_held_by(user) * SMALL_SHARE_DIVISOR < count;

    // With access control, a user that holds 1% or more of all leases is rejected at 90% of
    // `MAX_LEASES`. The rest stays available, so that this user cannot block the others.
    let keeps_last_tenth = store.auth().is_enabled() && !holds_few;
    let max_count =
        if keeps_last_tenth { ClientLimits::MAX_LEASES / 10 * 9 } else { ClientLimits::MAX_LEASES };
    if count >= max_count {
        return Err(Error::TooManyLeases);
    }

    // The rest limits the memory of leases without keys. Without access control, all clients count
    // as one user, so a rejection would block the locks of all of them. That is justified only if
    // the memory is so full that their puts are at risk.
    if !store.auth().is_enabled() && !cx.replica.is_store_nearly_full() {
        return Ok(());
    }

    // Users with few leases get a higher limit, but still need one: each holds less than a
    // hundredth of the leases, but together such users could hold them all.
    let max_bytes = cx.replica.max_memory_bytes() / if holds_few { 2 } else { 4 };
    (store.empty_lease_bytes() < max_bytes).ok_or(Error::TooManyEmptyLeases)
}

pub(crate) fn revoke(
    request: &pb::LeaseRevokeRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::LeaseRevokeResponse> {
    let (header, _) = cx.commit(|_| Ok(Command::Lease(LeaseCommand::Revoke(request.id))))?;
    Ok(pb::LeaseRevokeResponse { header: Some(header) })
}

pub(crate) fn time_to_live(
    request: &pb::LeaseTimeToLiveRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<pb::LeaseTimeToLiveRequest, pb::LeaseTimeToLiveResponse>> {
    cx.wait_until_readable(ReadConsistency::Linearizable)?;
    Ok(match request.keys {
        true => HandlerReply::Stream(Box::new(LeaseKeysStream {
            id: request.id,
            ..LeaseKeysStream::default()
        })),
        false => HandlerReply::Done(describe(request.id, cx)),
    })
}

pub(crate) fn ttls(
    request: &LeaseTtlsRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<LeaseTtlsRequest, LeaseTtlsResponse>> {
    cx.wait_until_readable(ReadConsistency::Linearizable)?;
    cx.reserve(BudgetKind::ResponseBytes, request.ids.len() * LISTED_BYTES)?;

    let leases = Vec::with_capacity(request.ids.len());
    Ok(HandlerReply::Stream(Box::new(LeaseTtlStream { ids: request.ids.clone(), leases })))
}

pub(crate) fn leases(
    _: &pb::LeaseLeasesRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<pb::LeaseLeasesRequest, pb::LeaseLeasesResponse>> {
    cx.wait_until_readable(ReadConsistency::Linearizable)?;
    Ok(HandlerReply::Stream(Box::<LeaseListStream>::default()))
}

pub(crate) fn keep_alive(
    _: &LeaseKeepAliveRequest,
    _: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<LeaseKeepAliveRequest, ResponseBatch<LeaseKeepAliveResponse>>> {
    Ok(HandlerReply::Stream(Box::<KeepAliveStream>::default()))
}

fn describe(id: i64, cx: &HandlerContext<'_>) -> pb::LeaseTimeToLiveResponse {
    let lease = cx.replica.store().lease(id);
    pb::LeaseTimeToLiveResponse {
        header: Some(cx.replica.header()),
        id,
        ttl: lease.map_or(-1, |lease| (cx.replica.lease_left_ms(lease) / 1000).cast_signed()),
        granted_ttl: lease.map_or(0, |lease| lease.ttl_s.cast_signed()),
        keys: Vec::new(),
    }
}

/// Serves `LeaseTimeToLive` with `keys` set. Collects the keys attached to the lease in several
/// steps, so that other calls can run, but all at one revision.
#[derive(Default)]
struct LeaseKeysStream {
    id: i64,
    /// The version of the users and roles when the search for the lease's keys began. If it
    /// changes, the search restarts, so that the caller's permissions are checked again.
    auth_version: u64,
    search: Option<LeaseKeySearch>,
    response: pb::LeaseTimeToLiveResponse,
}

impl CallStream<pb::LeaseTimeToLiveRequest, pb::LeaseTimeToLiveResponse> for LeaseKeysStream {
    fn next(
        &mut self,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<StreamStep<pb::LeaseTimeToLiveResponse>> {
        cx.wait_for_time_slice()?;
        cx.wait_until_caught_up()?;
        let version = cx.replica.store().auth().version();
        let keys_per_slice = cx.shared.limits.keys_per_slice;
        if std::mem::replace(&mut self.auth_version, version) != version {
            self.close(cx);
        }

        let search = match &mut self.search {
            Some(search) => search,
            none => {
                cx.permissions()?.check_lease(KeyAccess::Read, self.id, cx.replica.store())?;
                self.response = describe(self.id, cx);
                // Return no keys for a missing lease. An imported key may still refer to its id.
                if self.response.ttl < 0 {
                    return Ok(StreamStep::Last(std::mem::take(&mut self.response)));
                }
                none.insert(cx.replica.reader().begin_lease_search(self.id))
            }
        };

        let Some(is_complete) = cx.replica.store().advance_lease_search(search, keys_per_slice)
        else {
            self.close(cx);
            return Err(cx.sleep_or_fail(Error::Overloaded(OverloadCause::LeaseList)));
        };

        let bytes = search.key_bytes() + (search.count() + self.response.keys.len()) * LISTED_BYTES;
        if bytes > ClientLimits::MAX_LISTED_BYTES {
            return Err(Error::TooManyLeasedKeys.into());
        }
        if !is_complete {
            cx.reserve(BudgetKind::ResponseBytes, ClientLimits::MAX_LISTED_BYTES)?;
            return Err(Suspend::Yield);
        }

        cx.reserve(BudgetKind::ResponseBytes, bytes)?;
        let permissions = cx.permissions()?;
        self.response.keys.reserve_exact(search.count());
        for version in std::iter::from_fn(|| search.pop()).take(keys_per_slice) {
            // Check each key, although the lease as a whole was checked. A large command may have
            // been only partly applied at that time, so that check may have missed some keys.
            permissions.check(KeyAccess::Read, version.key(), &[])?;
            self.response.keys.push(Bytes::copy_from_slice(version.key()));
        }

        if search.count() > 0 {
            Err(Suspend::Yield)
        } else {
            Ok(StreamStep::Last(std::mem::take(&mut self.response)))
        }
    }

    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        if let Some(search) = self.search.take() {
            cx.replica.reader().close(search.view());
        }
    }
}

/// Serves `LeaseTtls`. Looks up a bounded number of the leases in each time slice.
struct LeaseTtlStream {
    ids: Vec<i64>,
    /// The results for the first of `ids`.
    leases: Vec<LeaseTtl>,
}

impl CallStream<LeaseTtlsRequest, LeaseTtlsResponse> for LeaseTtlStream {
    fn next(
        &mut self,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<StreamStep<LeaseTtlsResponse>> {
        cx.wait_for_time_slice()?;
        cx.wait_until_caught_up()?;

        for id in self.ids[self.leases.len()..].iter().take(cx.shared.limits.keys_per_slice) {
            self.leases.push(cx.replica.store().lease(*id).map_or_default(|lease| LeaseTtl {
                granted_ttl: lease.ttl_s.cast_signed(),
                remaining_ms: cx.replica.lease_left_ms(lease),
                belongs_to_key: lease.belongs_to_key(),
            }));
        }
        if self.leases.len() < self.ids.len() {
            return Err(Suspend::Yield);
        }

        let leases = std::mem::take(&mut self.leases);
        Ok(StreamStep::Last(LeaseTtlsResponse { header: Some(cx.replica.header()), leases }))
    }
}

/// Lists the leases in the order of their expiry.
///
/// Renewals change that order between time slices, so the leases are visited by id and then sorted.
/// A lease that is granted or ends meanwhile may be missing.
#[derive(Default)]
struct LeaseListStream {
    /// The version of the users and roles when the listing began. The listing restarts if it
    /// changes.
    auth_version: u64,
    /// The lease id at which the next time slice continues.
    next_id: i64,
    /// True once all leases have been visited.
    has_all: bool,
    /// The expiry time and id of each lease that is collected for the list. This heap is emptied
    /// into `sorted` in small steps, so that sorting many leases does not block other calls.
    unsorted: BinaryHeap<Reverse<(u64, i64)>>,
    sorted: Vec<pb::LeaseStatus>,
}

impl LeaseListStream {
    /// Collects a bounded number of further leases in `unsorted`, and checks that the caller may
    /// see them. If more remain, yields so that other calls can run.
    fn visit(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<()> {
        // The list also keeps the leases that have ended since they were visited.
        let list_len = cx.replica.store().lease_count().max(self.unsorted.len());
        let max_len = cx.shared.limits.max_listed_leases;
        if list_len > max_len {
            return Err(Error::TooManyListedLeases(max_len).into());
        }
        cx.reserve(BudgetKind::ResponseBytes, list_len * LISTED_BYTES)?;

        let permissions = cx.permissions()?;
        let store = cx.replica.store();
        let is_limited = permissions.check(KeyAccess::Read, &[0], &[0]).is_err();
        let count =
            cx.shared.limits.keys_per_slice.div_ceil(if is_limited { CHECK_KEYS } else { 1 });

        let mut rest = store.leases_from(self.next_id);
        for lease in rest.by_ref().take(count) {
            if is_limited {
                permissions.check_lease(KeyAccess::Read, lease.id, store)?;
            }
            let expiry = lease.left_ms.map_or(u64::MAX, |left_ms| store.lease_time_ms() + left_ms);
            self.unsorted.push(Reverse((expiry, lease.id)));
        }

        let next_lease = rest.next();
        self.has_all = next_lease.is_none();
        self.next_id = next_lease.map_or(0, |lease| lease.id);
        if self.has_all { Ok(()) } else { Err(Suspend::Yield) }
    }
}

impl CallStream<pb::LeaseLeasesRequest, pb::LeaseLeasesResponse> for LeaseListStream {
    fn next(
        &mut self,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<StreamStep<pb::LeaseLeasesResponse>> {
        cx.wait_for_time_slice()?;
        cx.wait_until_caught_up()?;
        let auth_version = cx.replica.store().auth().version();
        if self.auth_version != auth_version {
            *self = LeaseListStream { auth_version, ..LeaseListStream::default() };
        }

        if !self.has_all {
            self.visit(cx)?;
        }

        self.sorted.reserve_exact(self.unsorted.len());
        let next = std::iter::from_fn(|| self.unsorted.pop()).take(cx.shared.limits.keys_per_slice);
        self.sorted.extend(next.map(|Reverse((_, id))| pb::LeaseStatus { id }));
        if !self.unsorted.is_empty() {
            return Err(Suspend::Yield);
        }
        let leases = std::mem::take(&mut self.sorted);
        Ok(StreamStep::Last(pb::LeaseLeasesResponse { header: Some(cx.replica.header()), leases }))
    }
}

/// Serves a `LeaseKeepAlive` stream. All requests that have arrived are renewed by one command.
///
/// As in etcd, a request for a lease that the caller may not use ends the stream, after the
/// requests before it have got their responses.
///
/// The command may be [deferred](crate::service::admission::renewals). The stream's first command
/// never is, because a client that opens a stream for each renewal awaits the response.
#[derive(Default)]
struct KeepAliveStream {
    /// The lease ids of the requests that have no response yet, oldest first.
    ids: VecDeque<i64>,
    /// The number of leading `ids` that the last proposed command renews.
    proposed_count: usize,
    /// True if the command that renews the first `proposed_count` leases in `ids` is applied. Their
    /// responses may take several steps to send, and the flag keeps the command from being proposed
    /// again meanwhile.
    is_committed: bool,
    /// The client has sent its last request.
    has_ended: bool,
    /// True once the stream has sent a response.
    has_responded: bool,
    /// True if the renewals in `ids` may be held back briefly, to share a commit with those of
    /// other clients. That requires that all earlier requests have their responses, and that these
    /// are not proposed yet.
    may_defer: bool,
}

impl KeepAliveStream {
    /// Holds the pending renewals back to share a later commit, and returns true. Returns false
    /// instead if the client may be awaiting them, or if one of the leases is about to expire.
    fn defer(&self, cx: &HandlerContext<'_>) -> bool {
        let replica = &*cx.replica;
        let min_left_ms = MIN_LEFT_MS + replica.timing().settle_ms();
        let has_time = |id: &i64| {
            replica
                .store()
                .lease(*id)
                .is_some_and(|lease| replica.lease_left_ms(lease) >= min_left_ms)
        };

        // Hold renewals back only on a member that is up to date. One that is behind overestimates
        // the time that a lease has left, and could let it expire.
        let is_current = || cx.shared.not_ready_reason(replica).is_none() && !replica.is_applying();
        !self.has_ended
            && self.ids.len() <= MAX_DEFERRED
            && is_current()
            && self.ids.iter().all(has_time)
            && cx.shared.renewals.borrow_mut().defer(cx.id, cx.state.client, cx.now_ms)
    }

    /// Returns the command that renews the leases in `ids`, up to the first one with a key that the
    /// caller lacks the permission for.
    ///
    /// If that is the very first lease, the command contains it anyway. This member's users and
    /// roles may be out of date, so only the check when the command is applied may reject it.
    fn command(&mut self, cx: &HandlerContext<'_>) -> Command {
        let allowed = cx.permissions().map_or(0, |permissions| {
            let mut check = permissions.lease_checker(cx.replica.store());
            self.ids.iter().take_while(|id| check(**id).is_ok()).count()
        });
        self.proposed_count = allowed.max(1);
        Command::Lease(LeaseCommand::Renew(
            self.ids.range(..self.proposed_count).copied().collect(),
        ))
    }
}

impl CallStream<LeaseKeepAliveRequest, ResponseBatch<LeaseKeepAliveResponse>> for KeepAliveStream {
    fn next(
        &mut self,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<StreamStep<ResponseBatch<LeaseKeepAliveResponse>>> {
        if self.ids.is_empty() {
            return if self.has_ended {
                Ok(StreamStep::End)
            } else {
                Err(Suspend::WaitForEvent(None))
            };
        }
        self.may_defer = self.may_defer && self.defer(cx);
        if self.may_defer {
            return Err(Suspend::WaitForEvent(None));
        }

        if !self.is_committed {
            match cx.commit(|cx| Ok(self.command(cx))) {
                // The whole command was denied, because a key that the caller may not use was
                // attached to one of its leases after the proposal. Build it again: it then stops
                // before that lease, so the earlier ones are still renewed.
                Err(Suspend::Fail(error))
                    if error == AuthError::PermissionDenied.into() && self.proposed_count > 1 =>
                {
                    self.proposed_count = 0;
                    return self.next(cx);
                }
                committed => drop(committed?),
            }
            self.is_committed = true;
        }

        cx.wait_until_caught_up()?;
        let header = Some(cx.replica.header());
        let response = |id| {
            let ttl = cx.replica.store().lease(id).map_or(0, |lease| lease.ttl_s.cast_signed());
            LeaseKeepAliveResponse { header, id, ttl }
        };

        let count = self.proposed_count.min(RESPONSES_PER_SLICE);
        self.proposed_count -= count;
        self.is_committed = self.proposed_count > 0;
        self.may_defer = count == self.ids.len();

        // Renewals may be held back to share a commit, which would slow down a client that awaits
        // each response. So record this response, which exempts the client's address for a while.
        // Skip that for a stream's first response, because a first request is never held back
        // anyway.
        if std::mem::replace(&mut self.has_responded, true) {
            let members = cx.replica.raft().configuration().members.len();
            cx.shared.renewals.borrow_mut().record_response(cx.state.client, members, cx.now_ms);
        }
        Ok(StreamStep::More(ResponseBatch(self.ids.drain(..count).map(response).collect())))
    }

    /// Accepts more requests once all earlier ones are answered, and also while those are held back
    /// to share a commit. A new request may be for a lease that is about to expire, and must not
    /// wait behind them.
    fn accepts_messages(&self) -> bool {
        self.ids.is_empty() || self.may_defer && self.ids.len() <= MAX_DEFERRED
    }

    fn receive(&mut self, messages: Vec<LeaseKeepAliveRequest>) {
        self.has_ended = messages.is_empty();
        self.ids.extend(messages.iter().map(|request| request.id));
    }
}
