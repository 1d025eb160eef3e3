//! Implements the queue of keys behind a lock or an election, in the key layout of etcd's client
//! libraries.
//!
//! Each candidate creates the key `NAME/LEASE`. The key that was created first holds the lock.
//! Every other candidate waits for the deletion of the key just before its own, so a release wakes
//! only one candidate.
//!
//! A retried call uses the same key as the call before it, so a call must not simply delete its
//! key. Instead each call logs a *claim*, which says that it needs the key
//! (`store/lease/lock_claims.rs`). A call that ends without the lock logs a *withdrawal* of its
//! claim. Withdrawing the last claim deletes the key, even if it is first in the queue. A shutdown
//! waits up to a second for such withdrawals.
//!
//! A claim with an unknown outcome could reach the log after its withdrawal. That withdrawal
//! therefore raises the store's *epoch*, a counter, and the store ignores claims that name an
//! earlier epoch.
//!
//! The key stays if the response was lost or the member has crashed. So after a failed call, a
//! client must repeat the call or revoke its lease.

use bytes::Bytes;

use super::{lease, txn_admission};
use crate::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{self as pb, Compare, RangeRequest, RequestOp, TxnRequest};
use crate::proto::v3electionpb::LeaderKey;
use crate::service::context::{
    CallState, CallStream, HandlerContext, HandlerResult, ReadConsistency, StreamStep, Suspend,
};
use crate::service::error::{Error, OverloadCause};
use crate::service::watchers::WatcherSlot;
use crate::store::{CommandEffect, EventFilter, RangeRead, Version};
use crate::types::{ClaimWithdrawal, Command, LockClaim};

/// The TTL, in seconds, of the lease that is granted for a candidate whose request names none.
const DEFAULT_TTL_S: i64 = 60;

/// One call's view of the keys that wait for a lock or election: their key range, the unfinished
/// search for the oldest or the preceding key, and the watchers that wake the call when those keys
/// change.
pub(crate) struct LockQueue {
    prefix: Bytes,
    end: Bytes,
    search: Option<RangeRead>,
    watchers: Vec<WatcherSlot>,
}

impl LockQueue {
    pub(crate) fn new(name: &[u8]) -> LockQueue {
        let [prefix, end] = LockQueue::key_range(name);
        LockQueue { prefix, end, search: None, watchers: Vec::new() }
    }

    /// Returns the key range of the queue `name`: all keys with the prefix `name/`.
    pub(crate) fn key_range(name: &[u8]) -> [Bytes; 2] {
        [b"/", b"0"].map(|last| [name, last].concat().into())
    }

    /// Finds the oldest key of the queue. With `before`, finds the newest key that was created
    /// before that revision instead. Yields until the search is complete.
    pub(crate) fn find(
        &mut self,
        before: Option<i64>,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<Option<Version>> {
        cx.wait_for_time_slice()?;
        cx.wait_until_caught_up()?;

        let search = match &mut self.search {
            Some(search) => search,
            none => none.insert(cx.replica.store().begin_read(RangeRequest {
                key: self.prefix.clone(),
                range_end: self.end.clone(),
                limit: 1,
                sort_target: SortTarget::Create.into(),
                sort_order: before.map_or(SortOrder::Ascend, |_| SortOrder::Descend).into(),
                max_create_revision: before.map_or(0, |before| before - 1),
                ..RangeRequest::default()
            })?),
        };

        if !cx.replica.reader().advance_read(search, cx.shared.limits.keys_per_slice)? {
            return Err(Suspend::Yield);
        }
        Ok(self.search.take().and_then(|mut search| search.take(1).pop()))
    }

    /// Adds a watcher that wakes the call at the next change of `key`, or of any key in the queue
    /// if `key` is `None`.
    pub(crate) fn watch(&mut self, key: Option<&[u8]>, cx: &mut HandlerContext<'_>) {
        let (key, end) = key.map_or((&self.prefix[..], &self.end[..]), |key| (key, &[]));
        let filter =
            EventFilter { key: key.into(), range_end: end.into(), ..EventFilter::default() };
        let store = cx.replica.store();
        self.watchers.push(cx.watchers.add(
            cx.id,
            filter,
            store.revision().next(),
            store.revision(),
        ));
    }

    pub(crate) fn is_searching(&self) -> bool {
        self.search.is_some()
    }

    /// Cancels the running search, and removes the call's watchers.
    pub(crate) fn reset(&mut self, cx: &mut HandlerContext<'_>) {
        cx.watchers.remove_all(cx.id, self.watchers.drain(..));
        if let Some(mut search) = self.search.take() {
            cx.replica.reader().end_read(&mut search);
        }
    }
}

/// A `Lock` or `Campaign` call: adds its key to the queue, and responds once that key is the
/// oldest.
pub(crate) struct LockCandidate<R> {
    queue: LockQueue,
    /// The candidate's key with its lease and creation revision. Joining the queue fills these in.
    leader_key: LeaderKey,
    /// The value for the candidate's key. With `None`, a key that is already in the queue keeps its
    /// value.
    value: Option<Bytes>,
    stage: LockStage,
    /// The id by which the store records that this call uses the candidate's key. A retried call
    /// shares the key, so cancelling a call deletes it only if no other id remains. The id is
    /// assigned at the first attempt to join the lock's queue.
    claim_id: Option<u64>,
    /// The value of a counter in the store when this call last proposed its key. The store ignores
    /// the proposal if the counter has risen since. A cancelled call raises it, so that its delayed
    /// proposal cannot create the key after the clean-up.
    epoch: u64,
    /// True if the candidate's key already existed, because an earlier call with the same lease
    /// created it. That call's clean-up may still delete the key. So if the key disappears while
    /// the lease exists, this call joins the lock's queue again instead of failing.
    is_retry: bool,
    /// True if the request names no lease, so that the call grants one itself.
    needs_own_lease: bool,
    respond: fn(pb::ResponseHeader, LeaderKey) -> R,
}

/// The progress of a `Lock` or `Campaign` call.
enum LockStage {
    /// The call is creating its key.
    Joining,
    /// Creating the candidate's key has failed with this error. Before it returns the error, the
    /// call revokes the lease that it granted because the request named none.
    Rejected(Error),
    /// The call is searching for the key just before its own.
    Searching { has_waited: bool },
    /// The call waits for the deletion of this key, which belongs to the candidate just before it
    /// in the lock's queue.
    Behind(Version),
    /// No older key exists. If the call has waited, it must confirm with a read index that its own
    /// key still exists.
    First { has_waited: bool },
    /// The call has responded that the caller holds the lock.
    Granted,
}

impl<R> LockCandidate<R> {
    pub(crate) fn new(
        name: Bytes,
        lease: i64,
        value: Option<Bytes>,
        respond: fn(pb::ResponseHeader, LeaderKey) -> R,
    ) -> LockCandidate<R> {
        let queue = LockQueue::new(&name);
        let leader_key = LeaderKey { name, lease, ..LeaderKey::default() };
        LockCandidate {
            queue,
            leader_key,
            value,
            stage: LockStage::Joining,
            claim_id: None,
            epoch: 0,
            is_retry: false,
            needs_own_lease: lease == 0,
            respond,
        }
    }

    /// Adds the caller to the lock's queue by creating the key `NAME/LEASE`, after granting a lease
    /// if the request names none. If an earlier call has created that key, it keeps its position in
    /// the queue.
    fn join(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<()> {
        let leader_key = &mut self.leader_key;
        if leader_key.lease == 0 {
            leader_key.lease =
                lease::grant(&pb::LeaseGrantRequest { ttl: DEFAULT_TTL_S, id: 0 }, cx)?.id;
        }

        let id = format!(
            "{}{:x}",
            if leader_key.lease < 0 { "-" } else { "" },
            leader_key.lease.unsigned_abs()
        );
        leader_key.key = [&self.queue.prefix, id.as_bytes()].concat().into();
        let (_, CommandEffect::Txn(mut response)) = cx.commit(|cx| self.claim(cx))? else {
            // The store ignored the command. A cancelled `Lock` call whose own command had an
            // unknown outcome has invalidated all such commands in flight, by raising the store's
            // `claim_epoch`. Yield, so that this one is built and proposed again.
            return Err(Suspend::Yield);
        };

        if let Some(Response::ResponseRange(range)) =
            response.responses.pop().and_then(|result| result.response)
        {
            self.leader_key.rev =
                range.kvs.first().map_or(0, |leader_key| leader_key.create_revision);
        }
        self.stage = LockStage::Searching { has_waited: false };
        self.is_retry = response.succeeded;
        Ok(())
    }

    /// Returns the command that adds the call to the queue.
    fn claim(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<Command> {
        let LeaderKey { key, lease, .. } = self.leader_key.clone();
        let claim = LockClaim { key, lease, value: self.value.clone(), ..LockClaim::default() };
        // Joining the lock's queue has the effect of a transaction that creates the key. Validate
        // that transaction, and wait for the resources that it would need. Discard its command,
        // because `Command::Claim` is logged instead.
        txn_admission::command(claim.txn(), cx)?;
        let mut claims = cx.shared.claims.borrow_mut();
        self.claim_id = self.claim_id.or_else(|| claims.open(cx.replica));
        let id = self.claim_id.ok_or(Error::Overloaded(OverloadCause::Withdrawals))?;
        let store = cx.replica.store();
        self.epoch = store.claim_epoch();
        let granted = claims.oldest_granted(store.claims(&claim.key));
        Ok(Command::Claim(Box::new(LockClaim { id, epoch: self.epoch, granted, ..claim })))
    }

    /// Returns the command that takes an ended `Lock` or `Campaign` call out of the lock's queue,
    /// so that its key does not block other candidates. Returns `None` if the client has received
    /// the lock, or if the key was definitely never created.
    fn withdrawal(&self, id: u64, state: &CallState) -> Option<Command> {
        let is_queued = match self.stage {
            LockStage::Joining | LockStage::Rejected(_) => false,
            LockStage::Granted => state.is_cancelled,
            LockStage::Searching { .. } | LockStage::Behind(_) | LockStage::First { .. } => true,
        };
        // If the command that creates this call's key has an unknown outcome, it may reach the log
        // after this removal, and the key would then block the lock. So raise the store's
        // `claim_epoch` above the value in that command, which makes the store ignore it.
        let min_epoch = if state.is_write_unresolved { self.epoch.saturating_add(1) } else { 0 };
        let withdrawal = ClaimWithdrawal { key: self.leader_key.key.clone(), id, min_epoch };
        (is_queued || state.is_write_unresolved).then(|| Command::Withdraw(Box::new(withdrawal)))
    }
}

impl<Q, R> CallStream<Q, R> for LockCandidate<R> {
    /// Advances a `Lock` or `Campaign` call by one [`LockStage`]. Once the candidate's key is
    /// created, each step first checks that it still exists, because it is deleted if its lease
    /// expires.
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<R>> {
        match &self.stage {
            LockStage::Joining => match self.join(cx) {
                Err(Suspend::Fail(cause @ (Error::Store(_) | Error::PrefixQuotaExceeded(_))))
                    if self.needs_own_lease && self.leader_key.lease != 0 =>
                {
                    self.stage = LockStage::Rejected(cause);
                    return Err(Suspend::Yield);
                }
                joined => joined?,
            },
            LockStage::Rejected(cause) => {
                return match lease::revoke(
                    &pb::LeaseRevokeRequest { id: self.leader_key.lease },
                    cx,
                ) {
                    Ok(_) | Err(Suspend::Fail(_)) => Err(cause.clone().into()),
                    Err(wait) => Err(wait),
                };
            }
            // Confirm with a quorum before granting the lock: the lease may have expired while this
            // member was partitioned.
            LockStage::First { has_waited: true } => {
                cx.wait_until_readable(ReadConsistency::Linearizable)?
            }
            _ => {}
        }

        cx.wait_until_caught_up()?;
        // Check that the candidate's key still exists, and was not recreated.
        let created = |key: &[u8]| cx.replica.get(key).map(|version| version.fields().created);
        if created(&self.leader_key.key).is_none_or(|at| at.0.cast_signed() != self.leader_key.rev)
        {
            if !self.is_retry || cx.replica.store().lease(self.leader_key.lease).is_none() {
                return Err(Error::SessionExpired.into());
            }
            self.queue.reset(cx);
            self.stage = LockStage::Joining;
            self.leader_key.rev = 0;
            return Err(Suspend::Yield);
        }

        self.stage = match &self.stage {
            LockStage::First { .. } | LockStage::Granted => {
                self.queue.reset(cx);
                self.stage = LockStage::Granted;
                return Ok(StreamStep::Last((self.respond)(
                    cx.replica.header(),
                    self.leader_key.clone(),
                )));
            }
            LockStage::Behind(other) if created(other.key()) == Some(other.fields().created) => {
                // The preceding key still exists, so wait until it or the candidate's own key
                // changes.
                self.queue.reset(cx);
                self.queue.watch(Some(other.key()), cx);
                self.queue.watch(Some(&self.leader_key.key), cx);
                cx.state.has_read_index = false;
                return Err(Suspend::WaitForEvent(None));
            }
            LockStage::Joining | LockStage::Rejected(_) | LockStage::Behind(_) => {
                LockStage::Searching { has_waited: true }
            }
            &LockStage::Searching { has_waited } => self
                .queue
                .find(Some(self.leader_key.rev), cx)?
                .map_or(LockStage::First { has_waited }, LockStage::Behind),
        };
        Err(Suspend::Yield)
    }

    fn close(&mut self, cx: &mut HandlerContext<'_>) {
        self.queue.reset(cx);
        let Some(id) = self.claim_id else { return };
        if cx.state.applied.is_some() && !matches!(self.stage, LockStage::Rejected(_)) {
            // The call was cancelled while its write was in flight, and the result has now arrived.
            // `join` processes that result, so that `stage` shows whether the candidate's key was
            // created and must be removed from the lock's queue.
            let _ = self.join(cx);
        }
        let withdrawal = self.withdrawal(id, cx.state);
        cx.shared.claims.borrow_mut().close(id, withdrawal, cx.replica, cx.now_ms);
    }
}

/// Returns the transaction that deletes a candidate's key, unless that key was recreated since the
/// campaign.
pub(crate) fn resign_txn(leader_key: &LeaderKey) -> TxnRequest {
    let delete = pb::DeleteRangeRequest { key: leader_key.key.clone(), ..Default::default() };
    let success = vec![RequestOp { request: Some(Request::RequestDeleteRange(delete)) }];
    TxnRequest { compare: vec![is_current(leader_key)], success, failure: Vec::new() }
}

/// Returns the transaction that changes a candidate's value, if its key still has the creation
/// revision from the campaign.
pub(crate) fn proclaim_txn(leader_key: &LeaderKey, value: Bytes) -> TxnRequest {
    TxnRequest {
        compare: vec![is_current(leader_key)],
        success: vec![put(leader_key, value)],
        failure: Vec::new(),
    }
}

/// Returns the put of a candidate's key. If `leader_key` names no lease, the key keeps its current
/// lease.
fn put(leader_key: &LeaderKey, value: Bytes) -> RequestOp {
    let key = leader_key.key.clone();
    let lease = leader_key.lease;
    let put = pb::PutRequest { key, value, lease, ignore_lease: lease == 0, ..Default::default() };
    RequestOp { request: Some(Request::RequestPut(put)) }
}

fn is_current(leader_key: &LeaderKey) -> Compare {
    created_at(&leader_key.key, leader_key.rev)
}

fn created_at(key: &Bytes, revision: i64) -> Compare {
    let target_union = Some(TargetUnion::CreateRevision(revision));
    Compare {
        key: key.clone(),
        target: CompareTarget::Create.into(),
        target_union,
        ..Compare::default()
    }
}
