//! Implements the queue of keys behind a lock or an election, in the key layout of etcd's client libraries.
//!
//! Each candidate creates the key `NAME/LEASE`. The key that was created first holds the lock. Every other candidate waits for the deletion of the key just before its own, so a release wakes only one candidate.
//!
//! A call that ends without the lock withdraws its claim on the key (`store/claim.rs`). That deletes the key even if it is first in the queue. A shutdown waits up to a second for such withdrawals.
//!
//! The key stays if the response was lost or the member has crashed. So after a failed call, a client must repeat the call or revoke its lease.

use bytes::Bytes;

use super::{lease, txn_admission};
use crate::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{self as pb, Compare, RangeRequest, RequestOp, TxnRequest};
use crate::proto::v3electionpb::LeaderKey;
use crate::service::context::{Context, Halt, Handled, Next, Progress, Stream};
use crate::service::error::{Error, Overload};
use crate::service::watchers::Slot;
use crate::store::{Effect, Filter, Reading, Version};
use crate::types::{Claim, Command, Withdrawal};

/// The TTL, in seconds, of the lease that is granted for a candidate whose request names none.
const DEFAULT_TTL_S: i64 = 60;

/// The key range of one lock or election, with a call's running search and watchers in that range.
pub(crate) struct Queue {
    prefix: Bytes,
    end: Bytes,
    search: Option<Reading>,
    watchers: Vec<Slot>,
}

impl Queue {
    pub(crate) fn new(name: &[u8]) -> Queue {
        let [prefix, end] = Queue::range(name);
        Queue { prefix, end, search: None, watchers: Vec::new() }
    }

    /// Returns the key range of the queue `name`: all keys with the prefix `name/`.
    pub(crate) fn range(name: &[u8]) -> [Bytes; 2] {
        [b"/", b"0"].map(|last| [name, last].concat().into())
    }

    /// Finds the oldest key of the queue. With `before`, finds the newest key that was created before that revision instead. Yields until the search is complete.
    pub(crate) fn find(
        &mut self,
        before: Option<i64>,
        cx: &mut Context<'_>,
    ) -> Handled<Option<Version>> {
        cx.turn()?;
        cx.whole_store()?;

        let search = match &mut self.search {
            Some(search) => search,
            none => none.insert(cx.replica.store().read(RangeRequest {
                key: self.prefix.clone(),
                range_end: self.end.clone(),
                limit: 1,
                sort_target: SortTarget::Create.into(),
                sort_order: before.map_or(SortOrder::Ascend, |_| SortOrder::Descend).into(),
                max_create_revision: before.map_or(0, |before| before - 1),
                ..RangeRequest::default()
            })?),
        };

        if !cx.replica.reader().read_on(search, cx.shared.limits.turn_keys)? {
            return Err(Halt::Turn);
        }
        Ok(self.search.take().and_then(|mut search| search.take(1).pop()))
    }

    /// Adds a watcher that wakes the call at the next change of `key`, or of any key in the queue if `key` is `None`.
    pub(crate) fn watch(&mut self, key: Option<&[u8]>, cx: &mut Context<'_>) {
        let (key, end) = key.map_or((&self.prefix[..], &self.end[..]), |key| (key, &[]));
        let filter = Filter { key: key.into(), range_end: end.into(), ..Filter::default() };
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
    pub(crate) fn reset(&mut self, cx: &mut Context<'_>) {
        cx.watchers.remove_all(cx.id, self.watchers.drain(..));
        if let Some(mut search) = self.search.take() {
            cx.replica.reader().give_up(&mut search);
        }
    }
}

/// A `Lock` or `Campaign` call: adds its key to the queue, and responds once that key is the oldest.
pub(crate) struct Candidate<R> {
    queue: Queue,
    /// The candidate's key with its lease and creation revision. Joining the queue fills these in.
    own: LeaderKey,
    /// The value for the candidate's key. With `None`, a key that is already in the queue keeps its value.
    value: Option<Bytes>,
    stage: Stage,
    /// The id of the call's claim on its key. It is assigned at the first attempt to join the queue.
    id: Option<u64>,
    /// The store's claim epoch when the call last proposed its claim. The claim has no effect in a later epoch.
    epoch: u64,
    /// True if an earlier call created the key. If that key is deleted while the lease still exists, this call joins the queue again instead of failing.
    is_retry: bool,
    /// True if the request names no lease, so that the call grants one itself.
    takes_lease: bool,
    respond: fn(pb::ResponseHeader, LeaderKey) -> R,
}

/// The progress of a `Lock` or `Campaign` call.
enum Stage {
    /// The call is creating its key.
    Joining,
    /// The store has rejected the key with this error. The call is revoking the lease that it granted for itself.
    Refused(Error),
    /// The call is searching for the key just before its own.
    Searching {
        has_waited: bool,
    },
    /// The call is waiting for the deletion of this key, which is just before its own.
    Behind(Version),
    /// No older key exists. If the call has waited, it must confirm with a read index that its own key still exists.
    First {
        has_waited: bool,
    },
    /// The call has responded that the caller holds the lock.
    Granted,
}

impl<R> Candidate<R> {
    pub(crate) fn new(
        name: Bytes,
        lease: i64,
        value: Option<Bytes>,
        respond: fn(pb::ResponseHeader, LeaderKey) -> R,
    ) -> Candidate<R> {
        let queue = Queue::new(&name);
        let own = LeaderKey { name, lease, ..LeaderKey::default() };
        Candidate {
            queue,
            own,
            value,
            stage: Stage::Joining,
            id: None,
            epoch: 0,
            is_retry: false,
            takes_lease: lease == 0,
            respond,
        }
    }

    /// Creates the candidate's key, and first a lease if it has none. A key that already exists keeps its position in the queue.
    fn join(&mut self, cx: &mut Context<'_>) -> Handled<()> {
        let own = &mut self.own;
        if own.lease == 0 {
            own.lease = lease::grant(&pb::LeaseGrantRequest { ttl: DEFAULT_TTL_S, id: 0 }, cx)?.id;
        }

        let id = format!("{}{:x}", if own.lease < 0 { "-" } else { "" }, own.lease.unsigned_abs());
        own.key = [&self.queue.prefix, id.as_bytes()].concat().into();
        let (_, Effect::Txn(mut response)) = cx.commit(|cx| self.claim(cx))? else {
            // The claim had no effect, because another call's withdrawal has begun a new epoch. Claim again in the next time slice.
            return Err(Halt::Turn);
        };

        if let Some(Response::ResponseRange(range)) =
            response.responses.pop().and_then(|it| it.response)
        {
            self.own.rev = range.kvs.first().map_or(0, |own| own.create_revision);
        }
        self.stage = Stage::Searching { has_waited: false };
        self.is_retry = response.succeeded;
        Ok(())
    }

    /// Returns the command that adds the call to the queue.
    fn claim(&mut self, cx: &mut Context<'_>) -> Handled<Command> {
        let LeaderKey { key, lease, .. } = self.own.clone();
        let claim = Claim { key, lease, value: self.value.clone(), ..Claim::default() };
        // Run the checks and the admission of the equivalent transaction. Its command is not needed.
        txn_admission::command(claim.txn(), cx)?;
        let mut claims = cx.shared.claims.borrow_mut();
        self.id = self.id.or_else(|| claims.open(cx.replica));
        let id = self.id.ok_or(Error::Overloaded(Overload::Withdrawals))?;
        let store = cx.replica.store();
        self.epoch = store.claim_epoch();
        let granted = claims.granted(store.claims(&claim.key));
        Ok(Command::Claim(Box::new(Claim { id, epoch: self.epoch, granted, ..claim })))
    }

    /// Returns the command that removes the key of an ended call from the queue, or `None` if the call holds the lock or never joined.
    fn withdrawal(&self, id: u64, progress: &Progress) -> Option<Command> {
        let is_queued = match self.stage {
            Stage::Joining | Stage::Refused(_) => false,
            Stage::Granted => progress.is_cancelled,
            Stage::Searching { .. } | Stage::Behind(_) | Stage::First { .. } => true,
        };
        // A claim with an unknown outcome may reach the log after this withdrawal. Raising the epoch makes it ineffective.
        let min_epoch = if progress.is_in_doubt { self.epoch.saturating_add(1) } else { 0 };
        let withdrawal = Withdrawal { key: self.own.key.clone(), id, min_epoch };
        (is_queued || progress.is_in_doubt).then(|| Command::Withdraw(Box::new(withdrawal)))
    }
}

impl<Q, R> Stream<Q, R> for Candidate<R> {
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<R>> {
        match &self.stage {
            Stage::Joining => match self.join(cx) {
                Err(Halt::Fail(cause @ (Error::Store(_) | Error::PrefixQuotaExceeded(_))))
                    if self.takes_lease && self.own.lease != 0 =>
                {
                    self.stage = Stage::Refused(cause);
                    return Err(Halt::Turn);
                }
                joined => joined?,
            },
            Stage::Refused(cause) => {
                return match lease::revoke(&pb::LeaseRevokeRequest { id: self.own.lease }, cx) {
                    Ok(_) | Err(Halt::Fail(_)) => Err(cause.clone().into()),
                    Err(wait) => Err(wait),
                };
            }
            // Confirm with a quorum before granting the lock: the lease may have expired while this member was partitioned.
            Stage::First { has_waited: true } => cx.read(false)?,
            _ => {}
        }

        cx.whole_store()?;
        // Check that the candidate's key still exists, and was not recreated.
        let created = |key: &[u8]| cx.replica.get(key).map(|version| version.item().created);
        if created(&self.own.key).is_none_or(|at| at.0.cast_signed() != self.own.rev) {
            if !self.is_retry || cx.replica.store().lease(self.own.lease).is_none() {
                return Err(Error::SessionExpired.into());
            }
            self.queue.reset(cx);
            self.stage = Stage::Joining;
            self.own.rev = 0;
            return Err(Halt::Turn);
        }

        self.stage = match &self.stage {
            Stage::First { .. } | Stage::Granted => {
                self.queue.reset(cx);
                self.stage = Stage::Granted;
                return Ok(Next::Last((self.respond)(cx.replica.header(), self.own.clone())));
            }
            Stage::Behind(other) if created(other.key()) == Some(other.item().created) => {
                // The preceding key still exists, so wait until it or the candidate's own key changes.
                self.queue.reset(cx);
                self.queue.watch(Some(other.key()), cx);
                self.queue.watch(Some(&self.own.key), cx);
                cx.progress.has_read_index = false;
                return Err(Halt::Idle(None));
            }
            Stage::Joining | Stage::Refused(_) | Stage::Behind(_) => {
                Stage::Searching { has_waited: true }
            }
            &Stage::Searching { has_waited } => self
                .queue
                .find(Some(self.own.rev), cx)?
                .map_or(Stage::First { has_waited }, Stage::Behind),
        };
        Err(Halt::Turn)
    }

    fn close(&mut self, cx: &mut Context<'_>) {
        self.queue.reset(cx);
        let Some(id) = self.id else { return };
        if cx.progress.applied.is_some() && !matches!(self.stage, Stage::Refused(_)) {
            // The call was cancelled while its write was in flight. Process the result, so that the stage shows whether the key must be withdrawn.
            let _ = self.join(cx);
        }
        let withdrawal = self.withdrawal(id, cx.progress);
        cx.shared.claims.borrow_mut().close(id, withdrawal, cx.replica, cx.now_ms);
    }
}

/// Returns the transaction that deletes a candidate's key, unless that key was recreated since the campaign.
pub(crate) fn resignation(own: &LeaderKey) -> TxnRequest {
    let delete = pb::DeleteRangeRequest { key: own.key.clone(), ..Default::default() };
    let success = vec![RequestOp { request: Some(Request::RequestDeleteRange(delete)) }];
    TxnRequest { compare: vec![is_current(own)], success, failure: Vec::new() }
}

/// Returns the transaction that changes a candidate's value, if its key still has the creation revision from the campaign.
pub(crate) fn proclamation(own: &LeaderKey, value: Bytes) -> TxnRequest {
    TxnRequest {
        compare: vec![is_current(own)],
        success: vec![put(own, value)],
        failure: Vec::new(),
    }
}

/// Returns the put of a candidate's key. If `own` names no lease, the key keeps its current lease.
fn put(own: &LeaderKey, value: Bytes) -> RequestOp {
    let key = own.key.clone();
    let lease = own.lease;
    let put = pb::PutRequest { key, value, lease, ignore_lease: lease == 0, ..Default::default() };
    RequestOp { request: Some(Request::RequestPut(put)) }
}

fn is_current(own: &LeaderKey) -> Compare {
    created_at(&own.key, own.rev)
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
