//! Collects the [record](crate::service::record) of each call, and passes it to the logs and to the counters of `mokv top`.

use std::net::SocketAddr;

use bytes::Bytes;
use prost::Message;

use super::{Action, Service};
use crate::proto::mokv::v1;
use crate::service::admission::limits::Limits;
use crate::service::auth::token::Credential;
use crate::service::call::{Call, Envelope, Head, Wait};
use crate::service::call_id::CallId;
use crate::service::error::Error;
use crate::service::methods::{Method, Mode, Request, Response};
use crate::service::record::{
    CompactedWatches, Occasion, Operation, Record, Sample, SlowCalls, Span, Subject, Tally, Times,
    Usage, Verdict, is_administrative, is_change, is_write,
};
use crate::service::response::Encode;
use crate::service::watchers::{Survey, Watcher};
use crate::store::{Applied, Auth, AuthError, Filter, StoreError};
use crate::types::UserId;

/// The maximum number of failed logins that are logged per second. At its default cost, bcrypt checks fewer passwords than that.
const MAX_FAILED_LOGINS: u32 = 100;

/// The recording state that does not belong to a single call.
#[derive(Default)]
pub(super) struct Recorder {
    /// The counters for `mokv top`. They exist only while some member requests them.
    tally: Option<Box<Tally>>,
    survey: Survey,
    slow: SlowCalls,
    compacted: CompactedWatches,
    /// The total time for which committed entries have waited to be applied, not counting the period since `behind_since_ms`.
    behind_ms: u64,
    behind_since_ms: Option<u64>,
    /// The current second, and the number of failed logins in it.
    failed_logins: (u64, u32),
}

impl Recorder {
    /// Returns whether calls are being counted for `mokv top`. Gets and writes must then be ordinary calls, so that each is counted.
    pub(super) fn is_counting(&self) -> bool {
        self.tally.is_some()
    }

    pub(super) fn next_deadline_ms(&self) -> u64 {
        self.tally.as_ref().map_or(u64::MAX, |tally| tally.next_report_ms())
    }

    /// Records whether committed entries are waiting to be applied to the store.
    pub(super) fn set_behind(&mut self, is_behind: bool, now_ms: u64) {
        self.behind_ms = self.behind_ms(now_ms);
        self.behind_since_ms = is_behind.then_some(now_ms);
    }

    /// Adds the time since the call's current wait began to the matching part of its times.
    pub(super) fn end_wait(&self, Call { trace, wait, .. }: &mut Call, now_ms: u64) {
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
            Wait::ReadIndex | Wait::Commit => {
                // The part of the wait in which apply was behind is attributed to the store, and the rest to the quorum.
                add(&mut times.store_ms, store_ms.min(waited_ms));
                add(&mut times.quorum_ms, waited_ms.saturating_sub(store_ms));
            }
            Wait::Sleep => add(&mut times.quorum_ms, waited_ms),
            Wait::Budget | Wait::Admission => add(&mut times.budget_ms, waited_ms),
            Wait::Turn => add(&mut times.store_ms, waited_ms),
            Wait::Job => add(&mut times.password_ms, waited_ms),
            Wait::Credit | Wait::Close => add(&mut times.client_ms, waited_ms),
            Wait::Idle | Wait::Lent | Wait::Return => {}
        }
    }

    /// Counts the bytes of a response that is sent while its call stays open.
    pub(super) fn sent(&mut self, call: &mut Call, bytes: usize) {
        call.trace.response_bytes += bytes as u64;
        self.count(call, [0.0, bytes as f64, 0.0, 0.0]);
    }

    /// Counts each request on a stream as a call.
    pub(super) fn received(&mut self, call: &mut Call, requests: &[Request]) {
        call.trace.has_requests |= !requests.is_empty();
        let (Some(tally), Some(sample)) = (&mut self.tally, sample(call)) else { return };
        for request in requests {
            tally.add(sample, request, Usage([1.0, request.len_bytes() as f64, 0.0, 0.0]));
        }
    }

    /// Adds `usage` (calls, bytes, milliseconds and errors) to the counters of `mokv top`, if they are active.
    fn count(&mut self, call: &Call, usage: [f64; 4]) {
        if let Some(tally) = &mut self.tally
            && call.method() != Method::Top
            && let Some(sample) = sample(call)
        {
            tally.add(sample, &call.envelope.request, Usage(usage));
        }
    }

    fn behind_ms(&self, now_ms: u64) -> u64 {
        self.behind_ms + self.behind_since_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms))
    }

    /// Counts a failed login, and returns whether the rate limit allows logging it.
    fn may_log_failed_login(&mut self, now_ms: u64) -> bool {
        let (second, count) = &mut self.failed_logins;
        if *second != now_ms / 1000 {
            *second = now_ms / 1000;
            *count = 0;
        }
        *count += 1;
        *count <= MAX_FAILED_LOGINS
    }
}

impl Service {
    /// Begins the record of a call that proposes a write, if it will be logged.
    pub(super) fn record_proposal(&mut self, id: CallId) {
        let call = self.calls.open(id);
        let method = call.method();
        let is_logged =
            is_change(method) || self.shared.limits.audits && method.row().mode == Mode::Write;
        if is_logged && call.trace.draft.is_none() {
            call.trace.draft = Some(draft(call, self.replica.store().auth()).into());
        }
    }

    /// Records and ends a call that the transport has rejected.
    pub(super) fn refuse(
        &mut self,
        id: CallId,
        (head, method, error): (Head, Method, Error),
        now_ms: u64,
    ) {
        let request =
            method.decode(Bytes::new(), self.shared.limits.txn).expect("all fields are optional");
        let mut call = Call::new(
            Envelope::new(head, request, self.shared.limits.txn),
            &self.shared.limits,
            now_ms,
        );
        call.trace.draft = self.shared.limits.audits.then(|| {
            Box::new(Record {
                subject: Subject::default(),
                ..draft(&call, self.replica.store().auth())
            })
        });

        self.calls.insert(id, call);
        self.end(id, Err(error), now_ms);
    }

    /// Logs the watches that a stream has just rejected.
    pub(super) fn record_refused_watches(&mut self, id: CallId) {
        for (filter, error) in std::mem::take(self.shared.refused_watches.get_mut()) {
            let call = self.calls.open(id);
            self.recorder.count(call, [0.0, 0.0, 0.0, 1.0]);
            if let Error::Overloaded(_) = error {
                self.actions.extend(call.envelope.head.source.clone().map(Action::RefusedWatch));
            }
            if self.shared.limits.audits {
                let record = watch_record(call, &filter, &error, self.replica.store().auth());
                self.actions.push_back(Action::Log(Occasion::Audit, record.into()));
            }
        }
    }

    /// Logs the watches that a stream has just ended as compacted.
    pub(super) fn record_compacted_watches(&mut self, id: CallId, now_ms: u64) {
        for filter in std::mem::take(self.shared.compacted_watches.get_mut()) {
            let call = self.calls.open(id);
            let client = SocketAddr::new(call.progress.client, call.progress.port);
            let auth = self.replica.store().auth();
            let record = || watch_record(call, &filter, &StoreError::Compacted.into(), auth);

            if let Some((occasion, record)) = self.recorder.compacted.add(client, now_ms, record) {
                self.actions.push_back(Action::Log(occasion, record.into()));
            }
        }
    }

    /// Writes the leases that have just expired to the audit log. Only the leader does this, and not while it replays its log.
    pub(super) fn record_expiries(&mut self) {
        let replica = &mut self.replica;
        let collects = self.shared.limits.audits && replica.is_leader() && replica.has_caught_up();
        for expiry in replica.reader().take_expiries(collects) {
            let record = Record {
                method: Method::LeaseRevoke,
                source: None,
                user: None,
                subject: Subject::of_expiry(expiry, replica.store()),
                verdict: Verdict::Ok,
                request_bytes: 0,
                response_bytes: 0,
                times: <_>::default(),
            };
            self.actions.push_back(Action::Log(Occasion::Expiry, record.into()));
        }
    }

    /// Records a call that ends with this result.
    pub(super) fn record_end(
        &mut self,
        id: CallId,
        result: &Result<Option<Response>, Error>,
        now_ms: u64,
    ) {
        let call = self.calls.open(id);
        let limits = &self.shared.limits;
        let method = call.method();
        let times = call.trace.times;
        let is_slow = is_slow(times, limits) && has_latency(method);
        let is_failed_login =
            matches!(result, Err(Error::Store(StoreError::Auth(AuthError::AuthFailed))));
        let is_noted = is_change(method) || is_failed_login;
        if !(is_slow || is_noted || limits.audits || self.recorder.is_counting()) {
            return;
        }

        let verdict = verdict(call, result);
        let last_bytes = result.iter().flatten().map(Encode::len_bytes).sum::<usize>() as u64;
        let is_error =
            verdict != Verdict::Ok && (verdict != Verdict::Cancelled || !method.is_endless());
        let took_ms = if has_latency(method) { times.total_ms() } else { 0 };
        let bytes = u64::from(call.envelope.head.request_bytes) + last_bytes;
        let calls = u64::from(!call.trace.has_requests);
        self.recorder.count(call, [calls, bytes, took_ms, is_error.into()].map(|it| it as f64));

        let mut begun = call.trace.draft.take();
        let auth = self.replica.store().auth();
        let finish = |begun: Option<Box<Record>>| {
            let mut record = begun.unwrap_or_else(|| draft(call, auth).into());
            record.verdict = verdict;
            record.times = times;
            record.response_bytes = call.trace.response_bytes + last_bytes;
            if is_failed_login && let Credential::Password(login) = &call.envelope.head.credential {
                record.subject.facts.push(("user", login.name.clone()));
            }
            // A name that matches no user may contain a password, so it is truncated. A change that may have been executed is exempt, because it may have just added or deleted that user.
            if !(is_change(method) && matches!(verdict, Verdict::Ok | Verdict::Unknown(_))) {
                record.subject.cut_unknown_users(auth);
            }
            record
        };

        if is_slow {
            self.recorder.slow.add(method, took_ms, || *finish(begun.clone()));
        }

        let occasion = match verdict {
            Verdict::Ok | Verdict::Unknown(_) if is_change(method) => Some(Occasion::Change),
            _ if is_failed_login => {
                self.recorder.may_log_failed_login(now_ms).then_some(Occasion::FailedLogin)
            }
            _ => None,
        };
        self.actions.extend(occasion.map(|it| Action::Log(it, finish(begun.clone()))));

        let is_refusal = matches!(verdict, Verdict::Refused(_));
        if limits.audits
            && (is_write(&call.envelope.request)
                || is_administrative(&call.envelope.request)
                || is_refusal)
        {
            self.actions.push_back(Action::Log(Occasion::Audit, finish(begun.take())));
        }
    }

    /// Logs the slow calls and suppressed watches that are due, starts or stops the counters for `mokv top`, and passes this member's report to the replica.
    pub(super) fn tick_records(&mut self, now_ms: u64) {
        if self.recorder.slow.is_due(now_ms) {
            let lines = self.recorder.slow.take(now_ms).into_iter();
            self.actions.extend(lines.map(|(occasion, it)| Action::Log(occasion, it.into())));
        }
        if let Some((occasion, record)) = self.recorder.compacted.tick(now_ms) {
            self.actions.push_back(Action::Log(occasion, record.into()));
        }

        if !self.replica.is_usage_wanted(now_ms) {
            self.recorder.tally = None;
            return;
        }

        let tally = self.recorder.tally.get_or_insert_with(|| Tally::new(now_ms).into());
        if now_ms >= tally.next_report_ms() {
            let report = tally.report(self.replica.store().auth(), now_ms);
            let watches = self.watches_behind();
            let watch_count = self.watchers.counts().open as u64;
            self.replica.set_usage(
                v1::TopResponse { watches, watch_count, ..report }.encode_to_vec().into(),
            );
            // Recall the offloaded watch streams, so that the next report includes their progress and the bytes that they have sent.
            self.recall_all(now_ms);
        }
    }

    /// Returns the watches that are furthest behind the store, for `mokv top`.
    fn watches_behind(&mut self) -> Vec<v1::TopWatch> {
        let store = self.replica.store();
        let loans = self.shared.loans.get_mut();
        let found = self
            .watchers
            .survey(&mut self.recorder.survey, store.revision(), |id| loans.needed_by(id));
        let describe = |(watcher, behind_revisions): (&Watcher<CallId>, u64)| {
            let key = &watcher.filter.key;
            let range_end = &watcher.filter.range_end;
            let sample = Sample { key, range_end, ..sample(self.calls.get(watcher.call)?)? };
            Some(v1::TopWatch { call: Some(sample.describe(store.auth())), behind_revisions })
        };
        found.into_iter().filter_map(describe).collect()
    }
}

/// Returns whether a call with these times belongs in the log of slow calls.
pub(super) fn is_slow(times: Times, limits: &Limits) -> bool {
    times.total_ms() > limits.slow_call_ms || u64::from(times.store_ms) > limits.slow_store_ms
}

/// Returns whether the duration of a call of this method reflects the server's speed. Calls of the excluded methods last as long as their client wants, or wait for members that may be down.
fn has_latency(method: Method) -> bool {
    !method.is_endless() && !matches!(method, Method::Snapshot | Method::Overview | Method::Top)
}

fn sample(call: &Call) -> Option<Sample<'_>> {
    let source = call.envelope.head.source.as_ref()?;
    let user = call.progress.caller.user.unwrap_or(UserId::NOBODY);
    Some(Sample { source, user, method: call.method(), key: &[], range_end: &[] })
}

/// Returns the record of a call without the parts that are known only at its end: the outcome, response size and times.
fn draft(Call { envelope, progress, .. }: &Call, auth: &Auth) -> Record {
    let Envelope { head, request, .. } = &**envelope;
    Record {
        method: request.method(),
        source: head.source.clone(),
        user: progress.caller.user.ok().and_then(|id| auth.name_of(id)).map(str::to_owned),
        subject: Subject::of(request),
        verdict: Verdict::Ok,
        request_bytes: head.request_bytes.into(),
        response_bytes: 0,
        times: <_>::default(),
    }
}

/// Returns the record of a single watch that was rejected or ended with `error`.
fn watch_record(call: &Call, filter: &Filter, error: &Error, auth: &Auth) -> Record {
    let mut record = Record { verdict: Verdict::of(error), ..draft(call, auth) };
    record.subject.add_unless(false, Span::new(Operation::Read, &filter.key, &filter.range_end));
    record
}

/// Returns the outcome to record for a call. An executed write counts as executed even if its client has cancelled the call.
fn verdict(call: &Call, result: &Result<Option<Response>, Error>) -> Verdict {
    let progress = &call.progress;
    let method = call.method();
    let is_write = method.row().mode == Mode::Write;
    match (result, &progress.applied) {
        (Err(error), _) => Verdict::of(error),
        _ if !progress.is_cancelled => Verdict::Ok,
        // A cancelled read has no effect. Neither has a cancelled `Lock` or `Campaign`, because its key is removed again.
        _ if !is_write || method.is_endless() => Verdict::Cancelled,
        (_, Some(Applied { result: Err(error), .. })) => Verdict::of(&Error::Store(error.clone())),
        (_, Some(_)) => Verdict::Ok,
        _ if call.trace.has_responded || progress.executed_at.is_some() => Verdict::Ok,
        // The write may still commit, or the leader may already have received the request for a membership change.
        _ if progress.is_in_doubt || call.stream.is_some() && is_change(method) => {
            Verdict::Unknown("CANCELLED")
        }
        _ => Verdict::Cancelled,
    }
}
