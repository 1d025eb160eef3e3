//! The interface between a handler and the service.
//!
//! A handler is a function from its request to its response. To wait, it returns a [`Halt`] with
//! `?`. The service runs it again from the start when the wait is over, and the same step then
//! succeeds:
//!
//! ```text
//!   fn get(request, cx) -> Handled<Values> {
//!       cx.read(request.stale)?;          first run: waits for a read index
//!       cx.replica.get(&request.key) ...  second run
//!   }
//! ```
//!
//! So a handler needs no state besides its request, and must have no effect before its last wait.
//! A call that needs state returns a [`Stream`].
//!
//! As a result, a read or put of one key through etcd's API allocates nothing in the service, and a
//! write that the log has passed over is simply run again.

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::sync::Arc;

use super::admission::budget::{Budget, Permit};
use super::admission::limits::Limits;
use super::admission::renewals::DeferredRenewals;
use super::auth::jwt::Jwt;
use super::auth::password::{Job, JobResult};
use super::auth::token::Tokens;
pub use super::call_id::CallId;
use super::claims::Claims;
use super::error::Error;
use super::loans::{Loan, Loans};
use super::watchers::Watchers;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::replica::{Replica, Unready};
use crate::store::{Applied, AuthError, Effect, Filter, Rights};
use crate::types::{Command, Format, Revision, UserId};

/// The interval at which a waiting call checks the state of the replica.
pub(super) const POLL_MS: u64 = 20;

/// The least time after which a stopping server no longer waits for an election.
const HANDOVER_MS: u64 = 1_000;

/// The result of one run of a handler.
pub(super) type Handled<T> = Result<T, Halt>;

/// The reason why a handler has no response.
pub(super) enum Halt {
    Fail(Error),
    /// Waits until the store has all writes that were committed before now.
    ReadIndex,
    /// Waits until the write is applied.
    Commit(Write),
    /// Waits until the driver has run the job.
    Job(Job),
    /// Waits for this amount of a budget.
    Budget(Resource, usize),
    /// Waits until consensus and other clients have had their turn.
    Turn,
    /// Waits for this many milliseconds.
    Sleep(u64),
    /// Waits for a message of the client, a woken watcher, or this time. The call keeps no budget.
    Idle(Option<u64>),
    /// Has the executor of the connection send the events, until this time at the latest.
    Lend(Loan, u64),
}

/// The write of a call.
pub(super) enum Write {
    Command(Command),
    /// The transaction in the call's envelope, as one of this user.
    EncodedTxn(UserId),
}

impl<E: Into<Error>> From<E> for Halt {
    fn from(error: E) -> Halt {
        Halt::Fail(error.into())
    }
}

/// A budget of the service. A call takes them in this order, so that calls cannot deadlock.
#[derive(Clone, Copy)]
pub(super) enum Resource {
    PasswordJobs,
    HealthWatches,
    Backups,
    TxnKeys,
    EventBytes,
    ResponseBytes,
}

const RESOURCES: usize = Resource::ResponseBytes as usize + 1;

/// A call's parts of the budgets, by [`Resource`]. Most calls need none.
pub(super) type Permits = Option<Box<[Permit; RESOURCES]>>;

/// A response, or the stream that produces it. `Q` is the type of the client's messages.
pub(super) enum Reply<Q, R> {
    Done(R),
    Stream(Box<dyn Stream<Q, R>>),
}

impl<Q, R> From<R> for Reply<Q, R> {
    fn from(response: R) -> Reply<Q, R> {
        Reply::Done(response)
    }
}

/// The state of a call that takes several turns.
pub(super) trait Stream<Q, R> {
    /// Does one turn of work. It is called only when the client has taken the last response.
    fn next(&mut self, cx: &mut Context<'_>) -> Handled<Next<R>>;

    /// Returns whether the stream takes further messages of its client. Once true, they may come at
    /// any later time.
    fn is_receptive(&self) -> bool {
        false
    }

    /// Takes messages of the client, or none after its last one.
    fn receive(&mut self, _messages: Vec<Q>) {}

    /// Learns that the call must end with `cause`. Returns true if the stream has last responses, and then fails with
    /// `cause` by itself. Otherwise the call ends at once.
    fn dismiss(&mut self, _cause: &Error, _cx: &Context<'_>) -> bool {
        false
    }

    /// Frees about `max_items` keys or watchers of a call that is ending. Returns false if further
    /// ones are left. The call then ends in a later turn.
    fn shed(&mut self, _max_items: usize, _cx: &mut Context<'_>) -> bool {
        true
    }

    /// Releases what the stream holds. It is called once, however the call ends.
    fn close(&mut self, _cx: &mut Context<'_>) {}
}

/// The result of a stream's turn.
pub(super) enum Next<R> {
    More(R),
    Last(R),
    End,
}

/// The state of the service that handlers share.
pub(super) struct Shared {
    pub(super) limits: Limits,
    /// By [`Resource`].
    pub(super) budgets: [Budget; RESOURCES],
    /// See [`Limits::watcher_bytes`].
    pub(super) watch_memory: Budget,
    /// Signs the tokens of logins, in place of `tokens`.
    pub(super) jwt: Option<Arc<Jwt>>,
    /// The time when the shutdown began.
    pub(super) draining_since_ms: Option<u64>,
    /// The last time when a leader was known. `None` once that is longer ago than an election takes.
    pub(super) led_at_ms: Option<u64>,
    pub(super) tokens: RefCell<Tokens>,
    /// The failed checks of passwords since their queue was last empty.
    pub(super) wrong_passwords: Cell<u64>,
    pub(super) claims: RefCell<Claims>,
    pub(super) loans: RefCell<Loans>,
    pub(super) renewals: RefCell<DeferredRenewals>,
    /// The watches that the running stream has refused for lack of a right or of memory.
    pub(super) refused_watches: RefCell<Vec<(Filter, Error)>>,
    /// The watches that it has ended as compacted.
    pub(super) compacted_watches: RefCell<Vec<Filter>>,
}

/// The result of the last check of a call's credential.
#[derive(Clone, Copy)]
pub(super) struct Caller {
    /// [`UserId::NOBODY`] without access control. Only a stream of watches runs with an error.
    pub(super) user: Result<UserId, AuthError>,
    /// The credential has passed a check.
    pub(super) was_valid: bool,
    /// The version of the users and roles at the check.
    pub(super) checked: Option<u64>,
}

impl Caller {
    pub(super) const UNCHECKED: Caller =
        Caller { user: Ok(UserId::NOBODY), was_valid: false, checked: None };
}

/// The waits that a call has behind it.
pub(super) struct Progress {
    pub(super) client: IpAddr,
    /// The client's port, which tells its connections apart.
    pub(super) port: u16,
    /// The time when the call stops waiting, so that its client gets a definite answer.
    pub(super) give_up_ms: u64,
    pub(super) has_read_index: bool,
    /// The request is a transaction that the transport has checked and encoded.
    pub(super) is_txn_encoded: bool,
    pub(super) copies_values: bool,
    pub(super) is_pipelined: bool,
    /// The server makes the call for a page such as `/readyz`, and ignores the keys that it finds.
    pub(super) is_health_check: bool,
    /// The caller is etcd's Go client, which closes an established watch without the server's reason.
    pub(super) drops_cancel_reasons: bool,
    /// The caller is mökv's own client, whose watch must not resume below the compaction.
    pub(super) checks_lineage: bool,
    /// The caller of `GetServers` may keep the answer until one of its connections breaks.
    pub(super) keeps_server_list: bool,
    pub(super) backup_format: Option<Format>,
    pub(super) applied: Option<Applied>,
    /// The revision after the call's write, if its response takes further turns.
    pub(super) executed_at: Option<Revision>,
    /// The call's last command is in flight, or its outcome is unknown.
    pub(super) is_in_doubt: bool,
    /// The transport has reported that the client did not get the last response.
    pub(super) is_cancelled: bool,
    pub(super) job: Option<Box<JobResult>>,
    pub(super) caller: Caller,
    pub(super) permits: Permits,
}

/// Everything that a handler may use.
pub(super) struct Context<'a> {
    pub(super) replica: &'a mut Replica<CallId>,
    pub(super) watchers: &'a mut Watchers<CallId>,
    pub(super) shared: &'a Shared,
    pub(super) id: CallId,
    pub(super) progress: &'a mut Progress,
    pub(super) has_turn: bool,
    pub(super) now_ms: u64,
}

impl Shared {
    pub(super) fn new(limits: Limits, jwt: Option<Arc<Jwt>>) -> Shared {
        let Limits { health_watches, backups, txn_keys, event_bytes, response_bytes, .. } = limits;
        Shared {
            limits,
            budgets: [
                limits.password_jobs,
                health_watches,
                backups,
                txn_keys,
                event_bytes,
                response_bytes,
            ]
            .map(Budget::new),
            watch_memory: Budget::new(limits.watcher_bytes),
            jwt,
            draining_since_ms: None,
            led_at_ms: None,
            tokens: RefCell::new(Tokens::new(limits.token_ttl_ms)),
            wrong_passwords: Cell::new(0),
            claims: RefCell::default(),
            loans: RefCell::default(),
            renewals: RefCell::default(),
            refused_watches: RefCell::default(),
            compacted_watches: RefCell::default(),
        }
    }

    pub(super) fn budget(&self, resource: Resource) -> &Budget {
        &self.budgets[resource as usize]
    }

    /// Returns the reason why clients should not be sent to this server, if there is one.
    pub(super) fn unready(&self, replica: &Replica<CallId>) -> Option<Unready> {
        self.draining_since_ms.map(|_| Unready::Stopping).or_else(|| replica.unready())
    }

    /// Returns whether readiness probes pass.
    pub(super) fn is_ready(&self, replica: &Replica<CallId>) -> bool {
        self.draining_since_ms.is_none() && replica.is_ready()
    }

    /// Returns true, once, when there has been no leader for longer than an election takes.
    pub(super) fn notice_outage(&mut self, replica: &Replica<CallId>, now_ms: u64) -> bool {
        let has_leader = replica.raft().leadership().1.is_some();
        if has_leader || self.led_at_ms.is_some() && replica.is_electing(now_ms) {
            self.led_at_ms = Some(now_ms);
        }
        let limit_ms = self.limits.max_leaderless_ms.max(3 * replica.timing().settle_ms());
        self.led_at_ms.take_if(|at_ms| now_ms >= *at_ms + limit_ms).is_some()
    }

    /// Continues a shutdown. Without a leader, calls fail instead of delaying it.
    pub(super) fn hand_over(&self, replica: &mut Replica<CallId>, now_ms: u64) {
        let Some(ends_ms) = self.handover_ends_ms(replica) else { return };
        replica.announce_stop();
        if replica.raft().leadership().1.is_some() {
            // Refused on a follower, and during another transfer.
            let _ = replica.transfer_leadership(None, now_ms);
        } else if now_ms >= ends_ms {
            replica.input(crate::replica::Input::Stop, now_ms);
        }
    }

    /// Returns the time until which a stopping server waits for an election.
    pub(super) fn handover_ends_ms(&self, replica: &Replica<CallId>) -> Option<u64> {
        Some(self.draining_since_ms? + HANDOVER_MS.max(replica.timing().settle_ms()))
    }
}

impl Progress {
    /// Returns a short wait, or `error` if the call has no time left.
    pub(super) fn poll_or(&self, error: Error, now_ms: u64) -> Halt {
        if now_ms < self.give_up_ms { Halt::Sleep(POLL_MS) } else { error.into() }
    }

    /// Returns the error of a stream that ends for `cause`. An executed write must not be reported as refused.
    pub(super) fn failure(&self, cause: Error) -> Error {
        match self.executed_at {
            Some(at) if cause != Error::Unsent => Error::PrevKvsUnsent(at.0, cause.reason()),
            _ => cause,
        }
    }

    /// Lets other calls use this call's budgets, until [`resume_permits`](Progress::resume_permits).
    pub(super) fn suspend_permits(&mut self) {
        self.permits.iter_mut().flat_map(|it| it.iter_mut()).for_each(Permit::suspend);
    }

    /// Returns whether the call has all its budgets again.
    pub(super) fn resume_permits(&mut self) -> bool {
        self.permits.iter_mut().flat_map(|it| it.iter_mut()).all(Permit::resume)
    }

    pub(super) fn permit(&mut self, resource: Resource, shared: &Shared) -> &mut Permit {
        let empty = || Box::new(shared.budgets.each_ref().map(|budget| budget.permit(self.client)));
        &mut self.permits.get_or_insert_with(empty)[resource as usize]
    }
}

impl Context<'_> {
    /// Waits until the store may be read. A stale read does not wait, and needs no quorum.
    pub(super) fn read(&mut self, is_stale: bool) -> Handled<()> {
        if is_stale {
            if !self.progress.is_health_check {
                self.replica.note_stale_read(self.now_ms);
            }
            let reason = self.replica.sends_readers_away();
            return reason.map_or_else(|| self.inspect(), |it| Err(it.into()));
        }
        if !self.progress.has_read_index {
            return Err(Halt::ReadIndex);
        }
        self.whole_store()
    }

    /// Fails unless the store may be read to describe this member. That works while clients are sent away.
    pub(super) fn inspect(&self) -> Handled<()> {
        self.replica.has_caught_up().ok_or(Error::NotCaughtUp.into())
    }

    /// Waits while a snapshot replaces the store. That may begin between two runs of a handler.
    pub(super) fn whole_store(&self) -> Handled<()> {
        if self.replica.has_caught_up() { Ok(()) } else { Err(self.poll_or(Error::NotCaughtUp)) }
    }

    /// Fails unless the cluster has this format. An older member could not apply a command that needs it.
    ///
    /// A leader of this release raises the store to an [automatic](Format::AUTOMATIC) format by itself, so the call
    /// waits for that. Advising to finalize the upgrade would rule out a rollback for no reason.
    pub(super) fn require_format(&mut self, format: Format) -> Handled<()> {
        if self.replica.store().format() >= format {
            return Ok(());
        }
        // The client may just have finished the upgrade through another member.
        self.read(false)?;
        if format <= Format::AUTOMATIC {
            return Err(self.poll_or(Error::NotUpgraded));
        }
        Err(Error::UnfinishedUpgrade.into())
    }

    /// Waits until a command is applied. `command` is called again if the write must be repeated.
    pub(super) fn commit(
        &mut self,
        command: impl FnOnce(&mut Self) -> Handled<Command>,
    ) -> Handled<(ResponseHeader, Effect)> {
        let Some(Applied { revision, result }) = self.progress.applied.take() else {
            let command = match (command(self)?, self.progress.caller.user?) {
                (command, UserId::NOBODY) => command,
                (command, user) => command.by(user),
            };
            return Err(Halt::Commit(Write::Command(command)));
        };
        Ok((self.header_at(revision), result?))
    }

    /// Returns the rights of the caller.
    pub(super) fn rights(&self) -> Result<Rights<'_>, AuthError> {
        self.replica.store().auth().rights(self.progress.caller.user?)
    }

    pub(super) fn has_leader(&self) -> bool {
        self.replica.raft().leadership().1.is_some()
    }

    /// Waits while an election is likely to end soon. A handler then need not decide on stale data.
    pub(super) fn outlast_election(&self) -> Handled<()> {
        let is_electing = !self.has_leader() && self.shared.led_at_ms.is_some();
        let may_wait = self.now_ms < self.progress.give_up_ms;
        if is_electing && may_wait { Err(Halt::Sleep(POLL_MS)) } else { Ok(()) }
    }

    pub(super) fn header_at(&self, revision: Revision) -> ResponseHeader {
        ResponseHeader { revision: revision.0.cast_signed(), ..self.replica.header() }
    }

    /// Waits for a turn. A handler needs one before it visits more than a few keys.
    pub(super) fn turn(&self) -> Handled<()> {
        if self.has_turn { Ok(()) } else { Err(Halt::Turn) }
    }

    /// Waits for a part of a budget, which the call then holds until its client has the response.
    /// A call waits only once for each budget. Later amounts replace the first one.
    pub(super) fn reserve(&mut self, resource: Resource, amount: usize) -> Handled<()> {
        let exempt = match resource {
            Resource::TxnKeys => self.shared.limits.small_txn_keys,
            Resource::PasswordJobs | Resource::HealthWatches | Resource::Backups => 0,
            Resource::EventBytes | Resource::ResponseBytes => {
                self.shared.limits.small_response_bytes
            }
        };
        if amount <= exempt || self.progress.permit(resource, self.shared).acquire(amount) {
            return Ok(());
        }
        Err(Halt::Budget(resource, amount))
    }

    /// Returns the call's part of a budget. A stream then waits its turn again for its next response.
    pub(super) fn release(&mut self, resource: Resource) {
        if let Some(permits) = &mut self.progress.permits {
            permits[resource as usize].charge(0);
        }
    }

    /// Returns a short wait, or `error` if the call has no time left.
    pub(super) fn poll_or(&self, error: Error) -> Halt {
        self.progress.poll_or(error, self.now_ms)
    }
}
