//! Builds the [record](crate::service::record) of each call, and passes it to the logs and to the
//! counters of `mokv top`.
//!
//! A *record* describes an ended call: its caller, its subject (the keys or names that it used),
//! its outcome, and where its time went. There are logs of slow calls, of administrative changes
//! and failed logins, and an optional audit log. `mokv top` is the command that shows which clients
//! and keys cause the load.
//!
//! A write that will be logged gets a *draft* of its record when it is proposed. The rest is filled
//! in when the call ends.

use std::net::SocketAddr;

use bytes::Bytes;
use prost::Message;

use super::{ClientService, ServiceAction};
use crate::proto::mokv::v1;
use crate::service::admission::limits::ClientLimits;
use crate::service::auth::token::CallerCredential;
use crate::service::call::{CallEnvelope, CallHead, CallWait, ServiceCall};
use crate::service::call_id::CallId;
use crate::service::error::Error;
use crate::service::methods::{Method, MethodMode, Request, Response};
use crate::service::record::{
    CallCounters, CallLoad, CallOutcome, CallRecord, CallSample, CallSubject, CallTimes,
    CompactedWatches, KeySpan, LogReason, SlowCalls, SpanOperation, is_admin_change,
    is_administrative, is_write,
};
use crate::service::response::EncodeResponse;
use crate::service::watchers::{KeyWatcher, LagScan};
use crate::store::{ApplyOutcome, AuthError, AuthStore, EventFilter, StoreError};
use crate::types::UserId;

/// The maximum number of failed logins that are logged per second. At its default cost, bcrypt
/// checks fewer passwords than that.
const MAX_FAILED_LOGINS: u32 = 100;

/// The recording state that does not belong to a single call.
#[derive(Default)]
pub(super) struct CallRecorder {
    /// The load statistics that the command `mokv top` shows, by client and by key. Counting costs
    /// time, so they exist only while a member has recently asked for them.
    counters: Option<Box<CallCounters>>,
    lag_scan: LagScan,
    slow: SlowCalls,
    compacted: CompactedWatches,
    /// The total time during which committed entries were waiting to be applied, not counting the
    /// current period, which began at `behind_since_ms`. It lets the log of slow calls tell time in
    /// the store from time waiting for the quorum.
    behind_ms: u64,
    behind_since_ms: Option<u64>,
    /// The current second, and the number of failed logins in it.
    failed_logins: (u64, u32),
}

impl CallRecorder {
    /// Returns whether calls are being counted for `mokv top`. Gets and writes must then run as
    /// separate calls and not in batches, so that each is counted.
    pub(super) fn is_counting(&self) -> bool {
        self.counters.is_some()
    }

    pub(super) fn next_deadline_ms(&self) -> u64 {
        self.counters.as_ref().map_or(u64::MAX, |counters| counters.next_report_ms())
    }

    /// Records whether committed entries are waiting to be applied to the store.
    pub(super) fn set_behind(&mut self, is_behind: bool, now_ms: u64) {
        self.behind_ms = self.behind_ms(now_ms);
        self.behind_since_ms = is_behind.then_some(now_ms);
    }

    /// Adds the time since the call's current wait began to the field of its [`CallTimes`] that
    /// matches the kind of wait.
    pub(super) fn record_wait(
        &self,
        ServiceCall { trace, wait, .. }: &mut ServiceCall,
        now_ms: u64,
    ) {
        let behind_ms = self.behind_ms(now_ms);
        let store_ms = behind_ms.saturating_sub(trace.behind_ms);
        let waited_ms = now_ms.saturating_sub(trace.since_ms);
        trace.behind_ms = behind_ms;
        trace.since_ms = now_ms;
        if waited_ms == 0 {
            return;
        }

        let add = |part: &mut u32, ms: u64| {
            *part = part.saturating_add(ms.try_into().unwrap_or(u32::MAX))
        };
        let times = &mut trace.times;
        match wait {
            CallWait::ReadIndex | CallWait::Commit => {
                // The time in which committed entries waited to be applied is attributed to the
                // store, and the rest of the wait to the quorum.
                add(&mut times.store_ms, store_ms.min(waited_ms));
                add(&mut times.quorum_ms, waited_ms.saturating_sub(store_ms));
            }
            CallWait::Sleep => add(&mut times.quorum_ms, waited_ms),
            CallWait::Budget | CallWait::Admission => add(&mut times.budget_ms, waited_ms),
            CallWait::TimeSlice => add(&mut times.store_ms, waited_ms),
            CallWait::Job => add(&mut times.password_ms, waited_ms),
            CallWait::Credit | CallWait::Close => add(&mut times.client_ms, waited_ms),
            CallWait::Idle | CallWait::Offloaded | CallWait::Recall => {}
        }
    }

    /// Counts the bytes of a response that is sent while its call stays open.
    pub(super) fn record_response(&mut self, call: &mut ServiceCall, bytes: usize) {
        call.trace.response_bytes += bytes as u64;
        // The amounts are calls, bytes, milliseconds and errors.
        self.count(call, [0.0, bytes as f64, 0.0, 0.0]);
    }

    /// Counts each request on a stream as a call.
    pub(super) fn record_requests(&mut self, call: &mut ServiceCall, requests: &[Request]) {
        call.trace.has_requests |= !requests.is_empty();
        let (Some(counters), Some(sample)) = (&mut self.counters, sample(call)) else { return };
        for request in requests {
            // The amounts are calls, bytes, milliseconds and errors.
            counters.add(sample, request, CallLoad([1.0, request.len_bytes() as f64, 0.0, 0.0]));
        }
    }

    /// Counts a call that has ended. `last_bytes` is the size of its last response.
    fn count_end(
        &mut self,
        call: &ServiceCall,
        outcome: CallOutcome,
        last_bytes: u64,
        took_ms: u64,
    ) {
        // Cancelling is the normal way to end a call such as a watch, so that is no error.
        let is_error = outcome != CallOutcome::Ok
            && (outcome != CallOutcome::Cancelled || !call.method().is_endless());
        let bytes = u64::from(call.envelope.head.request_bytes) + last_bytes;
        // Each request on a two-way stream was already counted as one call for `mokv top`, so do
        // not count the stream itself too.
        let calls = u64::from(!call.trace.has_requests);
        self.count(call, [calls, bytes, took_ms, is_error.into()].map(|amount| amount as f64));
    }

    /// Adds `usage` (calls, bytes, milliseconds and errors) to the counters of `mokv top`, if they
    /// are active.
    fn count(&mut self, call: &ServiceCall, usage: [f64; 4]) {
        if let Some(counters) = &mut self.counters
            && call.method() != Method::Top
            && let Some(sample) = sample(call)
        {
            counters.add(sample, &call.envelope.request, CallLoad(usage));
        }
    }

    /// Returns the total time up to `now_ms` for which committed entries have waited to be applied.
    fn behind_ms(&self, now_ms: u64) -> u64 {
        self.behind_ms + self.behind_since_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms))
    }

    /// Counts a failed login, and returns whether the rate limit allows logging it.
    fn count_failed_login(&mut self, now_ms: u64) -> bool {
        let (second, count) = &mut self.failed_logins;
        if *second != now_ms / 1000 {
            *second = now_ms / 1000;
            *count = 0;
        }
        *count += 1;
        *count <= MAX_FAILED_LOGINS
    }
}

impl ClientService {
    /// Begins the record of a call that proposes a write, if it will be logged.
    pub(super) fn record_proposal(&mut self, id: CallId) {
        let call = self.calls.expect_mut(id);
        let is_logged = is_admin_change(call.method())
            || self.shared.limits.audit_enabled && is_write(&call.envelope.request);
        if is_logged && call.trace.draft.is_none() {
            call.trace.draft = Some(draft_of(call, self.replica.store().auth()).into());
        }
    }

    /// Records and ends a call that the transport has rejected.
    pub(super) fn record_rejected_call(
        &mut self,
        id: CallId,
        (head, method, error): (CallHead, Method, Error),
        now_ms: u64,
    ) {
        // The transport passes on no request, but a call needs one. Use an empty request, and
        // record no keys for it.
        let request =
            method.decode(Bytes::new(), self.shared.limits.txn).expect("all fields are optional");
        let mut call = ServiceCall::new(
            CallEnvelope::new(head, request, self.shared.limits.txn),
            &self.shared.limits,
            now_ms,
        );
        call.trace.draft = self.shared.limits.audit_enabled.then(|| {
            Box::new(CallRecord {
                subject: CallSubject::default(),
                ..draft_of(&call, self.replica.store().auth())
            })
        });

        self.calls.insert(id, call);
        self.end(id, Err(error), now_ms);
    }

    /// Logs the watches that a stream has just rejected.
    pub(super) fn record_rejected_watches(&mut self, id: CallId) {
        for (filter, error) in std::mem::take(self.shared.rejected_watches.get_mut()) {
            let call = self.calls.expect_mut(id);
            // The amounts are calls, bytes, milliseconds and errors.
            self.recorder.count(call, [0.0, 0.0, 0.0, 1.0]);
            if let Error::Overloaded(_) = error {
                self.actions
                    .extend(call.envelope.head.identity.clone().map(ServiceAction::RejectedWatch));
            }
            if self.shared.limits.audit_enabled {
                let record = watch_record(call, &filter, &error, self.replica.store().auth());
                self.actions.push_back(ServiceAction::Log(LogReason::Audit, record.into()));
            }
        }
    }

    /// Logs the watches that a stream has just ended as compacted.
    pub(super) fn record_compacted_watches(&mut self, id: CallId, now_ms: u64) {
        for filter in std::mem::take(self.shared.compacted_watches.get_mut()) {
            let call = self.calls.expect_mut(id);
            let client = SocketAddr::new(call.state.client, call.state.port);
            let auth = self.replica.store().auth();
            let record = || watch_record(call, &filter, &StoreError::Compacted.into(), auth);

            if let Some((log_reason, record)) = self.recorder.compacted.add(client, now_ms, record)
            {
                self.actions.push_back(ServiceAction::Log(log_reason, record.into()));
            }
        }
    }

    /// Writes the leases that have just expired to the audit log. Only the leader does this, and
    /// not while it replays its log.
    pub(super) fn record_expiries(&mut self) {
        let replica = &mut self.replica;
        let collects =
            self.shared.limits.audit_enabled && replica.is_leader() && replica.has_caught_up();
        for expiry in replica.reader().take_expiries(collects) {
            let record = CallRecord {
                method: Method::LeaseRevoke,
                identity: None,
                user: None,
                subject: CallSubject::of_expiry(expiry, replica.store()),
                outcome: CallOutcome::Ok,
                request_bytes: 0,
                response_bytes: 0,
                times: <_>::default(),
            };
            self.actions.push_back(ServiceAction::Log(LogReason::Expiry, record.into()));
        }
    }

    /// Counts an ending call for `mokv top`, and passes its record to each log that it belongs in:
    /// slow calls, administrative changes, failed logins and the audit log.
    pub(super) fn record_end(
        &mut self,
        id: CallId,
        result: &Result<Option<Response>, Error>,
        now_ms: u64,
    ) {
        let call = self.calls.expect_mut(id);
        let limits = &self.shared.limits;
        let method = call.method();
        let times = call.trace.times;
        let is_slow = is_slow(times, limits) && has_latency(method);
        let is_failed_login =
            matches!(result, Err(Error::Store(StoreError::Auth(AuthError::AuthFailed))));
        let is_always_logged = is_admin_change(method) || is_failed_login;
        if !(is_slow || is_always_logged || limits.audit_enabled || self.recorder.is_counting()) {
            return;
        }

        let outcome = outcome(call, result);
        let last_bytes =
            result.iter().flatten().map(EncodeResponse::len_bytes).sum::<usize>() as u64;
        let took_ms = if has_latency(method) { times.total_ms() } else { 0 };
        self.recorder.count_end(call, outcome, last_bytes, took_ms);

        let may_have_changed =
            is_admin_change(method) && matches!(outcome, CallOutcome::Ok | CallOutcome::Unknown(_));
        let mut draft_record = call.trace.draft.take();
        let auth = self.replica.store().auth();
        let finish = |draft_record: Option<Box<CallRecord>>| {
            let mut record = draft_record.unwrap_or_else(|| draft_of(call, auth).into());
            record.outcome = outcome;
            record.times = times;
            record.response_bytes = call.trace.response_bytes + last_bytes;
            if is_failed_login
                && let CallerCredential::Password(login) = &call.envelope.head.credential
            {
                record.subject.facts.push(("user", login.name.clone()));
            }
            // A name that matches no user may be a password typed in the wrong place, so it is
            // truncated. A change that may have been executed is exempt, because it may have just
            // added or deleted that user.
            if !may_have_changed {
                record.subject.truncate_unknown_users(auth);
            }
            record
        };

        if is_slow {
            self.recorder.slow.add(method, took_ms, || *finish(draft_record.clone()));
        }

        let log_reason = if may_have_changed {
            Some(LogReason::Change)
        } else if is_failed_login {
            self.recorder.count_failed_login(now_ms).then_some(LogReason::FailedLogin)
        } else {
            None
        };
        self.actions.extend(
            log_reason.map(|reason| ServiceAction::Log(reason, finish(draft_record.clone()))),
        );

        if limits.audit_enabled && is_audited(&call.envelope.request, outcome) {
            self.actions
                .push_back(ServiceAction::Log(LogReason::Audit, finish(draft_record.take())));
        }
    }

    /// Logs the slow calls and the summary of rate-limited compacted watches, if they are due. Also
    /// starts or stops the counters for `mokv top`, and passes their report to the replica.
    pub(super) fn tick_records(&mut self, now_ms: u64) {
        if self.recorder.slow.is_due(now_ms) {
            let lines = self.recorder.slow.take(now_ms).into_iter();
            self.actions.extend(
                lines.map(|(log_reason, record)| ServiceAction::Log(log_reason, record.into())),
            );
        }
        if let Some((log_reason, record)) = self.recorder.compacted.tick(now_ms) {
            self.actions.push_back(ServiceAction::Log(log_reason, record.into()));
        }

        if !self.replica.is_usage_wanted(now_ms) {
            self.recorder.counters = None;
            return;
        }

        let counters =
            self.recorder.counters.get_or_insert_with(|| CallCounters::new(now_ms).into());
        if now_ms >= counters.next_report_ms() {
            let report = counters.report(self.replica.store().auth(), now_ms);
            let watches = self.slowest_watches();
            let watch_count = self.watchers.counts().open as u64;
            self.replica.set_usage(
                v1::TopResponse { watches, watch_count, ..report }.encode_to_vec().into(),
            );
            // Take back the watch streams that other executors serve, so that the next report
            // includes their progress and the bytes that they have sent.
            self.recall_all(now_ms);
        }
    }

    /// Returns the watches that are furthest behind the store, for `mokv top`.
    fn slowest_watches(&mut self) -> Vec<v1::TopWatch> {
        let store = self.replica.store();
        let offloaded = self.shared.offloaded.get_mut();
        let laggards =
            self.watchers.lag_scan(&mut self.recorder.lag_scan, store.revision(), |id| {
                offloaded.needed_by(id)
            });
        let describe = |(watcher, behind_revisions): (&KeyWatcher<CallId>, u64)| {
            let key = &watcher.filter.key;
            let range_end = &watcher.filter.range_end;
            let sample =
                CallSample { key, range_end, ..sample(self.calls.get_mut(watcher.call)?)? };
            Some(v1::TopWatch { call: Some(sample.describe(store.auth())), behind_revisions })
        };
        laggards.into_iter().filter_map(describe).collect()
    }
}

/// Returns whether a call with these times belongs in the log of slow calls.
pub(super) fn is_slow(times: CallTimes, limits: &ClientLimits) -> bool {
    times.total_ms() > limits.slow_call_ms || u64::from(times.store_ms) > limits.slow_store_ms
}

/// Returns whether a call belongs in the audit log.
fn is_audited(request: &Request, outcome: CallOutcome) -> bool {
    is_write(request) || is_administrative(request) || matches!(outcome, CallOutcome::Refused(_))
}

/// Returns whether the duration of a call of this method reflects the server's speed. Calls of the
/// excluded methods last as long as their client wants, or wait for members that may be down.
fn has_latency(method: Method) -> bool {
    !method.is_endless() && !matches!(method, Method::Snapshot | Method::Overview | Method::Top)
}

/// Returns the caller and the method of a call for `mokv top`, or `None` if the call has no client
/// identity.
fn sample(call: &ServiceCall) -> Option<CallSample<'_>> {
    let source = call.envelope.head.identity.as_ref()?;
    let user = call.state.caller.user.unwrap_or(UserId::NOBODY);
    Some(CallSample { identity: source, user, method: call.method(), key: &[], range_end: &[] })
}

/// Returns the record of a call without the parts that are known only at its end: the outcome,
/// response size and times.
fn draft_of(ServiceCall { envelope, state, .. }: &ServiceCall, auth: &AuthStore) -> CallRecord {
    let CallEnvelope { head, request, .. } = &**envelope;
    CallRecord {
        method: request.method(),
        identity: head.identity.clone(),
        user: state.caller.user.ok().and_then(|id| auth.name_of(id)).map(str::to_owned),
        subject: CallSubject::of(request),
        outcome: CallOutcome::Ok,
        request_bytes: head.request_bytes.into(),
        response_bytes: 0,
        times: <_>::default(),
    }
}

/// Returns the record of a single watch that was rejected or ended with `error`.
fn watch_record(
    call: &ServiceCall,
    filter: &EventFilter,
    error: &Error,
    auth: &AuthStore,
) -> CallRecord {
    let mut record = CallRecord { outcome: CallOutcome::of(error), ..draft_of(call, auth) };
    record.subject.add_span(KeySpan::new(SpanOperation::Read, &filter.key, &filter.range_end));
    record
}

/// Returns the outcome to record for a call. An executed write counts as executed even if its
/// client has cancelled the call.
fn outcome(call: &ServiceCall, result: &Result<Option<Response>, Error>) -> CallOutcome {
    let state = &call.state;
    let method = call.method();
    let is_write = method.properties().mode == MethodMode::Write;
    match (result, &state.applied) {
        (Err(error), _) => CallOutcome::of(error),
        _ if !state.is_cancelled => CallOutcome::Ok,
        // A cancelled read has no effect. Neither has a cancelled `Lock` or `Campaign`, because its
        // key is removed again.
        _ if !is_write || method.is_endless() => CallOutcome::Cancelled,
        (_, Some(ApplyOutcome { result: Err(error), .. })) => {
            CallOutcome::of(&Error::Store(error.clone()))
        }
        (_, Some(_)) => CallOutcome::Ok,
        _ if call.trace.has_responded || state.executed_at.is_some() => CallOutcome::Ok,
        // The write may still commit, or the leader may already have received the request for a
        // membership change.
        _ if state.is_write_unresolved || call.stream.is_some() && is_admin_change(method) => {
            CallOutcome::Unknown("CANCELLED")
        }
        _ => CallOutcome::Cancelled,
    }
}
