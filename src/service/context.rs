//! Defines the interface between a handler, which implements one method, and the service, which
//! runs the calls.
//!
//! A handler is a function from its request to its response. To wait, it returns a [`Suspend`] with
//! `?`. When the wait is over, the service runs the handler again from the start, and the same step
//! then succeeds:
//!
//! ```text
//!   fn get(request, cx) -> HandlerResult<Response> {
//!       cx.wait_until_readable(..)?;      first run: waits for a read index
//!       cx.replica.get(&request.key) ...  second run
//!   }
//! ```
//!
//! So a handler needs no state besides its request, and must have no side effect before its last
//! wait. A call that needs state returns a [`CallStream`].
//!
//! All calls share one executor (thread), so long work is divided into *time slices*, between which
//! other calls run. A *budget* is a limited resource that clients share, such as memory for
//! responses, and a *permit* is the amount of it that a call holds.
//!
//! As a result, a read or put of one key through etcd's API allocates nothing in the service. A
//! write that was dropped from the log is retried by simply running its handler again.

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::sync::Arc;

use super::admission::budget::{BudgetPermit, FairBudget};
use super::admission::limits::ClientLimits;
use super::admission::renewals::DeferredRenewals;
use super::auth::jwt::JwtKeys;
use super::auth::password::{AuthJob, AuthJobResult};
use super::auth::token::AuthCache;
pub use super::call_id::CallId;
use super::claims::ClaimTracker;
use super::error::Error;
use super::offload::{OffloadedStreams, OffloadedWatchers};
use super::watchers::WatcherRegistry;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::replica::{NotReadyReason, Replica};
use crate::store::{ApplyOutcome, AuthError, CommandEffect, EventFilter, UserPermissions};
use crate::types::{Command, Revision, StoreFormat, UserId};

/// The interval at which a waiting call checks the state of the replica.
pub(super) const POLL_MS: u64 = 20;

/// The minimum time for which a stopping server waits for another member to be elected leader.
const HANDOVER_MS: u64 = 1_000;

/// The result of one run of a handler.
pub(super) type HandlerResult<T> = Result<T, Suspend>;

/// The reason why a handler returned without a response: it has failed, or must be run again later.
///
/// Handlers return this as their error, so that `?` passes on both failures and waits.
pub(super) enum Suspend {
    /// Ends the call with this error. It is the only variant after which the call does not
    /// continue.
    Fail(Error),
    /// Requests a read index and waits until the store has applied it. The store then has all
    /// writes that were committed before now.
    WaitForReadIndex,
    /// Proposes this write, and waits until it is applied.
    WaitForCommit(CallWrite),
    /// Runs this job on another thread, and waits for its result.
    WaitForJob(AuthJob),
    /// Waits until the call is granted this amount of a budget.
    WaitForBudget(BudgetKind, usize),
    /// Yields the executor. The call runs again in a new time slice, after Raft and other clients
    /// have run.
    Yield,
    /// Waits for this many milliseconds.
    Sleep(u64),
    /// Waits until the client sends a message, a key that the call watches changes, or the optional
    /// deadline passes. That may take long, so the call first releases all memory and other shared
    /// resources that it has reserved.
    WaitForEvent(Option<u64>),
    /// Hands a watch stream to the thread that has its connection. That thread then builds the
    /// stream's responses, which saves the store's thread that work. The stream is taken back at
    /// the given time in milliseconds, when its next progress notification is due.
    OffloadToWorker(OffloadedWatchers, u64),
}

/// The write that a handler asks the service to commit.
pub(super) enum CallWrite {
    Command(Command),
    /// The transaction that the transport has already encoded in the call's `CallEnvelope`, to be
    /// executed as this user.
    EncodedTxn(UserId),
}

impl<E: Into<Error>> From<E> for Suspend {
    fn from(error: E) -> Suspend {
        Suspend::Fail(error.into())
    }
}

/// Names one of the service's budgets. A call acquires budgets in the order of these variants, so
/// that calls cannot deadlock.
#[derive(Clone, Copy)]
pub(super) enum BudgetKind {
    PasswordJobs,
    HealthWatches,
    Backups,
    TxnKeys,
    EventBytes,
    ResponseBytes,
}

const BUDGET_COUNT: usize = BudgetKind::ResponseBytes as usize + 1;

/// A call's permit for each budget, indexed by [`BudgetKind`]. It is `None` for the many calls that
/// need no budget.
pub(super) type CallPermits = Option<Box<[BudgetPermit; BUDGET_COUNT]>>;

/// A response, or the stream that produces it. `Q` is the type of the client's messages.
pub(super) enum HandlerReply<Q, R> {
    Done(R),
    Stream(Box<dyn CallStream<Q, R>>),
}

impl<Q, R> From<R> for HandlerReply<Q, R> {
    fn from(response: R) -> HandlerReply<Q, R> {
        HandlerReply::Done(response)
    }
}

/// The state of a call that runs over several time slices. `Q` is the type of the client's
/// messages, and `R` that of the responses.
pub(super) trait CallStream<Q, R> {
    /// Does one time slice of work. It is called only after the client has taken the previous
    /// response.
    fn next(&mut self, cx: &mut HandlerContext<'_>) -> HandlerResult<StreamStep<R>>;

    /// Returns whether the stream is ready for more messages from its client. Once it has returned
    /// true, the messages may arrive at any later time.
    fn accepts_messages(&self) -> bool {
        false
    }

    /// Accepts messages from the client. An empty list means that the client has finished sending.
    fn receive(&mut self, _messages: Vec<Q>) {}

    /// Notifies the stream that the call must end with `cause`.
    ///
    /// Returns true if the stream has final responses to send, after which it must fail with
    /// `cause` itself. If it returns false, the service ends the call at once.
    fn begin_drain(&mut self, _cause: &Error, _cx: &HandlerContext<'_>) -> bool {
        false
    }

    /// Frees about `max_items` keys or watchers of a call that is ending. Returns false if more are
    /// left, and is then called again in a later time slice.
    fn free_some(&mut self, _max_items: usize, _cx: &mut HandlerContext<'_>) -> bool {
        true
    }

    /// Releases what the stream holds. It is called once, however the call ends.
    fn close(&mut self, _cx: &mut HandlerContext<'_>) {}
}

/// The result of one step of a stream.
pub(super) enum StreamStep<R> {
    /// Sends this response. More will follow.
    More(R),
    /// Sends this response, and ends the call.
    Last(R),
    /// Ends the call without another response.
    End,
}

/// The state of the service that handlers share.
pub(super) struct SharedHandlerState {
    pub(super) limits: ClientLimits,
    /// The budgets, indexed by [`BudgetKind`].
    pub(super) budgets: [FairBudget; BUDGET_COUNT],
    /// The memory budget for the state of watches. See [`ClientLimits::watcher_bytes`].
    pub(super) watch_memory: FairBudget,
    /// The JWT keys. If they are set, logins get a JWT instead of a simple token.
    pub(super) jwt: Option<Arc<JwtKeys>>,
    /// The time when the shutdown began.
    pub(super) draining_since_ms: Option<u64>,
    /// The last time at which this member knew a leader. It becomes `None` once the leader has been
    /// missing for longer than an election takes.
    pub(super) leader_seen_ms: Option<u64>,
    pub(super) auth_cache: RefCell<AuthCache>,
    /// The number of failed password checks since the queue for those checks was last empty.
    pub(super) wrong_passwords: Cell<u64>,
    /// The `Lock` and `Campaign` calls, and the removals of their keys that are still pending.
    pub(super) claims: RefCell<ClaimTracker>,
    /// The watch streams whose events other executors send.
    pub(super) offloaded: RefCell<OffloadedStreams>,
    pub(super) renewals: RefCell<DeferredRenewals>,
    /// The watches that the running stream has rejected for lack of permission or memory. The
    /// service logs them after the run.
    pub(super) rejected_watches: RefCell<Vec<(EventFilter, Error)>>,
    /// The watches that the running stream has ended as compacted. The service logs them after the
    /// run.
    pub(super) compacted_watches: RefCell<Vec<EventFilter>>,
}

/// The result of the last check of a call's credential.
#[derive(Clone, Copy)]
pub(super) struct CallerAuth {
    /// The authenticated user, or [`UserId::NOBODY`] without access control. Only a watch stream
    /// keeps running if this is an error.
    pub(super) user: Result<UserId, AuthError>,
    /// True if the caller's token or password was accepted earlier in this call. Its expiry is then
    /// ignored, so that a token cannot expire in the middle of a call or a long-lived stream.
    pub(super) was_valid: bool,
    /// The version of the users and roles at the last check. The call is checked again if this is
    /// `None` or out of date.
    pub(super) checked_version: Option<u64>,
}

impl CallerAuth {
    pub(super) const UNCHECKED: CallerAuth =
        CallerAuth { user: Ok(UserId::NOBODY), was_valid: false, checked_version: None };
}

/// The state that a call keeps while it waits. Its handler is run again from the start after each
/// wait, and finds here the client's properties, the results of finished waits (such as a read
/// index or an applied write), and the resources that it has reserved.
pub(super) struct CallState {
    pub(super) client: IpAddr,
    /// The client's port, which distinguishes the connections of one address.
    pub(super) port: u16,
    /// The time at which the call stops waiting. It precedes the client's deadline, so that the
    /// client gets a definite error.
    pub(super) give_up_ms: u64,
    /// True once the store has reached the call's read index, so that a linearizable read may
    /// proceed.
    pub(super) has_read_index: bool,
    /// True if the request is a transaction that the connection's thread has already validated and
    /// encoded for the log. The handler then proposes that encoding instead of repeating the work.
    pub(super) is_txn_encoded: bool,
    pub(super) copies_values: bool,
    pub(super) is_pipelined: bool,
    /// True if the server made this call itself, for a page such as `/readyz`. Its result is
    /// ignored. So unlike a client's serializable read, it does not make this follower ask the
    /// leader for prompt commit notifications.
    pub(super) is_health_check: bool,
    /// True if the caller is etcd's Go client, which hides the server's reason when an established
    /// watch is cancelled.
    pub(super) drops_cancel_reasons: bool,
    /// True if the caller is mökv's own client. It reads old revisions to detect that the cluster
    /// was rolled back, and learns from a compacted watch how far back it can read. So its watches
    /// must end as compacted, and not resume below the compacted revision.
    pub(super) checks_lineage: bool,
    /// True if the caller of `GetServers` may cache the response until one of its connections
    /// breaks.
    pub(super) keeps_server_list: bool,
    pub(super) backup_format: Option<StoreFormat>,
    /// The result of the call's write, from its application until the handler takes it.
    pub(super) applied: Option<ApplyOutcome>,
    /// The store's revision after the call's delete, if that was executed and the deleted keys are
    /// still being sent. If sending fails, the error reports this revision, so that the client does
    /// not take the delete for rejected.
    pub(super) executed_at: Option<Revision>,
    /// True while the call's write is proposed but has no result, or has failed with an unknown
    /// outcome. The write may then still take effect, so the logs and the clean-up of an ending
    /// call must not treat it as failed.
    pub(super) is_write_unresolved: bool,
    /// The transport has reported that the client did not get the last response.
    pub(super) is_cancelled: bool,
    pub(super) job_result: Option<Box<AuthJobResult>>,
    pub(super) caller: CallerAuth,
    /// The amounts that the call holds of the budgets that all clients share, such as memory for
    /// responses. Setting this to `None` releases them all.
    pub(super) permits: CallPermits,
}

/// Everything that a handler may use.
pub(super) struct HandlerContext<'a> {
    pub(super) replica: &'a mut Replica<CallId>,
    pub(super) watchers: &'a mut WatcherRegistry<CallId>,
    pub(super) shared: &'a SharedHandlerState,
    pub(super) id: CallId,
    pub(super) state: &'a mut CallState,
    /// True if the call has waited for its turn in the fair queue of runnable calls, and so may do
    /// a full share of work, such as visiting `keys_per_slice` keys. Otherwise the handler must
    /// yield before it visits more than a few keys.
    pub(super) has_time_slice: bool,
    pub(super) now_ms: u64,
}

impl SharedHandlerState {
    pub(super) fn new(limits: ClientLimits, jwt: Option<Arc<JwtKeys>>) -> SharedHandlerState {
        let ClientLimits { health_watches, backups, txn_keys, event_bytes, response_bytes, .. } =
            limits;
        SharedHandlerState {
            limits,
            budgets: [
                limits.password_jobs,
                health_watches,
                backups,
                txn_keys,
                event_bytes,
                response_bytes,
            ]
            .map(FairBudget::new),
            watch_memory: FairBudget::new(limits.watcher_bytes),
            jwt,
            draining_since_ms: None,
            leader_seen_ms: None,
            auth_cache: RefCell::new(AuthCache::new(limits.token_ttl_ms)),
            wrong_passwords: Cell::new(0),
            claims: RefCell::default(),
            offloaded: RefCell::default(),
            renewals: RefCell::default(),
            rejected_watches: RefCell::default(),
            compacted_watches: RefCell::default(),
        }
    }

    pub(super) fn budget(&self, resource: BudgetKind) -> &FairBudget {
        &self.budgets[resource as usize]
    }

    /// Returns the reason why clients should not be sent to this server, if there is one.
    pub(super) fn not_ready_reason(&self, replica: &Replica<CallId>) -> Option<NotReadyReason> {
        self.draining_since_ms
            .map(|_| NotReadyReason::Stopping)
            .or_else(|| replica.not_ready_reason())
    }

    /// Returns whether readiness probes pass.
    pub(super) fn is_ready(&self, replica: &Replica<CallId>) -> bool {
        self.draining_since_ms.is_none() && replica.is_ready()
    }

    /// Updates `leader_seen_ms`, and returns true once for each period in which this member has had
    /// no leader for longer than an election takes. The caller then ends the calls that have etcd's
    /// `hasleader` option.
    pub(super) fn detect_outage(&mut self, replica: &Replica<CallId>, now_ms: u64) -> bool {
        let (_, leader) = replica.raft().leadership();
        let has_leader = leader.is_some();
        if has_leader || self.leader_seen_ms.is_some() && replica.is_electing(now_ms) {
            self.leader_seen_ms = Some(now_ms);
        }

        let limit_ms = self.limits.max_leaderless_ms.max(3 * replica.timing().settle_ms());
        self.leader_seen_ms.take_if(|at_ms| now_ms >= *at_ms + limit_ms).is_some()
    }

    /// Continues a shutdown, if one has begun, by transferring leadership. If no leader is known
    /// once the time for an election is over, stops the replica, so that waiting calls fail instead
    /// of delaying the shutdown.
    pub(super) fn continue_shutdown(&self, replica: &mut Replica<CallId>, now_ms: u64) {
        let Some(ends_ms) = self.handover_ends_ms(replica) else { return };
        replica.announce_stop();
        let (_, leader) = replica.raft().leadership();
        if leader.is_some() {
            // The error is ignored: the transfer is rejected on a follower, and while another
            // transfer is running.
            let _ = replica.transfer_leadership(None, now_ms);
        } else if now_ms >= ends_ms {
            replica.input(crate::replica::ReplicaInput::Stop, now_ms);
        }
    }

    /// Returns the time until which a server that is shutting down waits for another member to
    /// become leader, so that its waiting calls can still finish. Returns `None` if no shutdown has
    /// begun.
    pub(super) fn handover_ends_ms(&self, replica: &Replica<CallId>) -> Option<u64> {
        Some(self.draining_since_ms? + HANDOVER_MS.max(replica.timing().settle_ms()))
    }
}

impl CallState {
    /// Returns a short sleep, after which the handler runs again, or `error` if the call has no
    /// time left.
    pub(super) fn sleep_or_fail(&self, error: Error, now_ms: u64) -> Suspend {
        if now_ms < self.give_up_ms { Suspend::Sleep(POLL_MS) } else { error.into() }
    }

    /// Returns the error to report for a stream that ends because of `cause`. If the call's write
    /// was already executed, the error says so, because the client must not take it for a
    /// rejection.
    pub(super) fn final_error(&self, cause: Error) -> Error {
        match self.executed_at {
            Some(at) if cause != Error::Unsent => Error::PrevKvsUnsent(at.0, cause.reason()),
            _ => cause,
        }
    }

    /// Temporarily returns what this call has reserved of the shared budgets, such as response
    /// memory, until [`resume_permits`](CallState::resume_permits). A put that is blocked for lack
    /// of space does this, so that a delete that would free space can get those budgets.
    pub(super) fn suspend_permits(&mut self) {
        self.permits
            .iter_mut()
            .flat_map(|permits| permits.iter_mut())
            .for_each(BudgetPermit::suspend);
    }

    /// Reserves again the amounts that `suspend_permits` has temporarily returned to the shared
    /// budgets. Returns false if one of them is not available at once.
    pub(super) fn resume_permits(&mut self) -> bool {
        self.permits.iter_mut().flat_map(|permits| permits.iter_mut()).all(BudgetPermit::resume)
    }

    pub(super) fn permit(
        &mut self,
        resource: BudgetKind,
        shared: &SharedHandlerState,
    ) -> &mut BudgetPermit {
        let empty = || Box::new(shared.budgets.each_ref().map(|budget| budget.permit(self.client)));
        &mut self.permits.get_or_insert_with(empty)[resource as usize]
    }
}

/// The guarantee that a read gives about writes that were acknowledged before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadConsistency {
    /// The read sees all of them. It waits for a read index.
    Linearizable,
    /// The read may miss writes that were acknowledged before it, like etcd's serializable read. It
    /// needs no quorum, and either succeeds or fails at once.
    Stale,
}

impl ReadConsistency {
    pub(super) fn stale_if(is_stale: bool) -> ReadConsistency {
        if is_stale { ReadConsistency::Stale } else { ReadConsistency::Linearizable }
    }
}

impl HandlerContext<'_> {
    /// Waits until the store may be read with the given consistency.
    pub(super) fn wait_until_readable(
        &mut self,
        consistency: ReadConsistency,
    ) -> HandlerResult<()> {
        if consistency == ReadConsistency::Stale {
            if !self.state.is_health_check {
                self.replica.note_stale_read(self.now_ms);
            }
            let reason = self.replica.reader_rejection();
            return match reason {
                Some(reason) => Err(reason.into()),
                None => self.require_caught_up(),
            };
        }

        if !self.state.has_read_index {
            return Err(Suspend::WaitForReadIndex);
        }
        self.wait_until_caught_up()
    }

    /// Fails unless this member has caught up with a leader since it started. Unlike a read, this
    /// succeeds while the member rejects client calls, so status requests use it.
    pub(super) fn require_caught_up(&self) -> HandlerResult<()> {
        self.replica.has_caught_up().ok_or(Error::NotCaughtUp.into())
    }

    /// Waits while the store is incomplete, as when a snapshot is replacing it. That may begin
    /// between two runs of a handler.
    pub(super) fn wait_until_caught_up(&self) -> HandlerResult<()> {
        if self.replica.has_caught_up() {
            Ok(())
        } else {
            Err(self.sleep_or_fail(Error::NotCaughtUp))
        }
    }

    /// Fails unless the store has at least `format`, because a member of an older release could not
    /// apply a command that needs it.
    ///
    /// If `format` is [automatic](StoreFormat::AUTOMATIC), a leader of this release raises the
    /// store to it unasked, so the call waits for that. The error for other formats advises the
    /// operator to finalize the upgrade. For an automatic format, that would needlessly rule out a
    /// return to the older release.
    pub(super) fn require_format(&mut self, format: StoreFormat) -> HandlerResult<()> {
        if self.replica.store().format() >= format {
            return Ok(());
        }

        // The store's format is too old for the request, but this member may only be behind: the
        // client may just have run `mokv upgrade finish` through another member. So wait for a read
        // index before rejecting the request.
        self.wait_until_readable(ReadConsistency::Linearizable)?;
        if format <= StoreFormat::AUTOMATIC {
            return Err(self.sleep_or_fail(Error::NotUpgraded));
        }
        Err(Error::UnfinishedUpgrade.into())
    }

    /// Commits the command that the closure `command` builds, and returns its result.
    ///
    /// The first call returns `Suspend::WaitForCommit`. Once the write is applied, the handler is
    /// run again from the start, and this call then returns the result. If the write must be
    /// retried, the closure is called again.
    pub(super) fn commit(
        &mut self,
        command: impl FnOnce(&mut Self) -> HandlerResult<Command>,
    ) -> HandlerResult<(ResponseHeader, CommandEffect)> {
        let Some(ApplyOutcome { revision, result }) = self.state.applied.take() else {
            let command = match (command(self)?, self.state.caller.user?) {
                (command, UserId::NOBODY) => command,
                (command, user) => command.with_user(user),
            };
            return Err(Suspend::WaitForCommit(CallWrite::Command(command)));
        };
        Ok((self.header_at(revision), result?))
    }

    /// Returns the permissions of the caller.
    pub(super) fn permissions(&self) -> Result<UserPermissions<'_>, AuthError> {
        self.replica.store().auth().permissions(self.state.caller.user?)
    }

    pub(super) fn has_leader(&self) -> bool {
        let (_, leader) = self.replica.raft().leadership();
        leader.is_some()
    }

    /// Waits while an election is likely to end soon, so that the handler need not decide on stale
    /// data.
    pub(super) fn wait_for_election(&self) -> HandlerResult<()> {
        let is_electing = !self.has_leader() && self.shared.leader_seen_ms.is_some();
        let may_wait = self.now_ms < self.state.give_up_ms;
        if is_electing && may_wait { Err(Suspend::Sleep(POLL_MS)) } else { Ok(()) }
    }

    pub(super) fn header_at(&self, revision: Revision) -> ResponseHeader {
        ResponseHeader { revision: revision.0.cast_signed(), ..self.replica.header() }
    }

    /// Suspends the call until it gets a time slice (its turn for a bounded amount of work), unless
    /// it is running in one. A handler must call this before it visits more than a few keys.
    pub(super) fn wait_for_time_slice(&self) -> HandlerResult<()> {
        if self.has_time_slice { Ok(()) } else { Err(Suspend::Yield) }
    }

    /// Reserves `amount` of a budget that all clients share, such as response memory, or suspends
    /// the call until it is available. The call holds it until its client has read the response.
    /// Small responses and transactions need no reservation, so they never queue behind large ones.
    ///
    /// If the call already holds some of this budget, the new amount replaces the old one without
    /// waiting.
    pub(super) fn reserve(&mut self, resource: BudgetKind, amount: usize) -> HandlerResult<()> {
        let free_amount = match resource {
            BudgetKind::TxnKeys => self.shared.limits.small_txn_keys,
            BudgetKind::PasswordJobs | BudgetKind::HealthWatches | BudgetKind::Backups => 0,
            BudgetKind::EventBytes | BudgetKind::ResponseBytes => {
                self.shared.limits.small_response_bytes
            }
        };
        if amount <= free_amount || self.state.permit(resource, self.shared).try_acquire(amount) {
            return Ok(());
        }
        Err(Suspend::WaitForBudget(resource, amount))
    }

    /// Releases what the call has reserved of the shared budget `resource`. A stream must then
    /// reserve it again, and possibly wait, before its next response.
    pub(super) fn release(&mut self, resource: BudgetKind) {
        if let Some(permits) = &mut self.state.permits {
            permits[resource as usize].charge(0);
        }
    }

    /// Returns a short sleep, after which the handler runs again, or `error` if the call has no
    /// time left.
    pub(super) fn sleep_or_fail(&self, error: Error) -> Suspend {
        self.state.sleep_or_fail(error, self.now_ms)
    }
}
