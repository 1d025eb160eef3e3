//! Writes the changes of `mokv mirror` to the target, and keeps their leases alive there. Each write is guarded by a compare from the ledger, so that it never overwrites a key that another client has changed.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use mokv_client::etcdserverpb::RequestOp;
use mokv_client::{Compare, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest};

use super::ledger::{Change, Contents, Found, Ledger, Write};
use super::sides::{Fault, Sides};
use crate::cli::commands::batch::{chained, exceeds_limits, has_passed_chain};
use crate::cli::commands::flight::{Calls, Failure};
use crate::cli::exit::{CliError, failed};
use crate::cli::quoting::quote;

/// The delay before a call is retried during an outage.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The minimum time between two warnings about outages.
const WARNING_INTERVAL_MS: u64 = 10_000;
/// How often a call is still retried once the mirror is stopping. A leader election causes one failure, which should not fail the mirror.
const FAILURES_WHILE_STOPPING: u32 = 2;
/// The delay before the schedule is checked again, if no renewal was due.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of leases that are renewed before the schedule is checked again. It bounds how long an urgent renewal waits behind others.
const MAX_RENEWALS: usize = 2048;
/// The time to live in the target for a lease that has already ended in the source. It can be short, because the deletes of its keys will arrive soon.
const ENDED_TTL: Duration = Duration::from_secs(2);

pub(super) struct Writer<'a, S> {
    pub(super) sides: &'a S,
    pub(super) ledger: RefCell<Ledger>,
    /// True once the operator has asked the mirror to stop.
    pub(super) is_stopping: Cell<bool>,
    calls: Calls,
    /// A separate limiter for renewals, so that they do not queue behind calls that are waiting for an unavailable source.
    renewals: Calls,
    warned_ms: Cell<Option<u64>>,
}

impl Found {
    pub(super) fn of(pair: &KeyValue) -> Found {
        Found { revision: pair.revision(), contents: Contents::of(&pair.value, pair.lease) }
    }
}

impl<'a, S: Sides> Writer<'a, S> {
    pub(super) fn new(sides: &'a S) -> Self {
        let (ledger, is_stopping, calls, renewals, warned_ms) = Default::default();
        Writer { sides, ledger, is_stopping, calls, renewals, warned_ms }
    }

    /// Retries `call` for as long as it fails with an outage. Once the mirror is stopping, it retries only [`FAILURES_WHILE_STOPPING`] more times.
    pub(super) async fn patiently<T>(
        &self,
        mut call: impl AsyncFnMut() -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let mut failures = 0;
        loop {
            let fault = match call().await {
                Err(fault) if fault.is_outage() && failures < FAILURES_WHILE_STOPPING => fault,
                result => return result,
            };
            if self.is_stopping.get() {
                failures += 1;
            }

            let now_ms = self.sides.now_ms();
            if self.warned_ms.get().is_none_or(|ms| now_ms >= ms + WARNING_INTERVAL_MS) {
                self.warned_ms.set(Some(now_ms));
                match fault {
                    Fault::Source(error) => {
                        self.sides.warn(&format!("the source: {error}; retrying"))
                    }
                    Fault::Target(error) => {
                        self.sides.warn(&format!("the target: {error}; retrying"))
                    }
                    _ => {}
                }
            }
            self.sides.sleep(RETRY_PAUSE).await;
        }
    }

    /// Applies `changes`, which must have distinct keys, in one transaction. Skips the keys that another client has changed in the target.
    pub(super) async fn write(&self, changes: &[Change]) -> Result<(), Failure> {
        let mut left = Vec::from_iter(changes);
        loop {
            let writes =
                Vec::from_iter(left.iter().filter_map(|it| self.ledger.borrow_mut().plan(it)));
            if writes.is_empty() {
                return Ok(());
            }

            let leases =
                BTreeSet::from_iter(writes.iter().map(|it| it.change.lease).filter(|id| *id != 0));
            self.grant(&leases).await?;

            // The compares let at most one attempt succeed, so it is safe to retry after an unknown outcome.
            let guards = Vec::from_iter(writes.iter().map(guard));
            let request = chained(&guards, &Vec::from_iter(writes.iter().map(operation)));
            left = match self.patiently(async || self.sides.txn(request.clone()).await).await {
                Ok(response) if has_passed_chain(&response) => {
                    let mut ledger = self.ledger.borrow_mut();
                    writes.iter().for_each(|write| ledger.commit(write, response.revision()));
                    return Ok(());
                }
                Ok(_) => self.examine(&writes).await?,
                // A lease has expired in the target. The renewals find out which, and the next iteration grants it again.
                Err(Fault::Target(error)) if error.is_not_found() => {
                    self.renew(leases).await?;
                    writes.iter().map(|write| write.change).collect()
                }
                Err(Fault::Target(error)) if writes.len() == 1 && exceeds_limits(&error) => {
                    return Err(too_large(writes[0].change).into());
                }
                Err(fault) => return Err(fault.into()),
            };
        }
    }

    /// Reads the keys of a transaction whose compares failed, and updates the ledger with what the target has. Returns the changes that must be planned again.
    async fn examine<'c>(&self, writes: &[Write<'c>]) -> Result<Vec<&'c Change>, Fault> {
        let read = async |at: usize| self.read_if_changed(&writes[at]).await.map(|it| (at, it));
        let mut read = self.calls.each(0..writes.len(), read).await?;
        read.sort_by_key(|(at, _)| *at);
        let states = Vec::from_iter(writes.iter().zip(read.into_iter().map(|(_, state)| state)));

        // A key may be missing because its lease expired, or because another client deleted it. Renew the leases of missing keys first, so that the ledger has recorded any expiry before it decides.
        let mut leases = BTreeSet::new();
        for (write, _) in states.iter().filter(|(_, state)| matches!(state, State::Changed(None))) {
            leases.extend(self.ledger.borrow().leases_of(&write.change.key));
        }
        self.renew(leases).await?;

        let mut ledger = self.ledger.borrow_mut();
        let mut remaining = Vec::new();
        for (write, state) in states {
            match state {
                State::Changed(found) => remaining.extend(ledger.observe(write, found)),
                State::Expected => remaining.push(write.change),
            }
        }
        Ok(remaining)
    }

    /// Checks whether the key of `write` still has the expected revision in the target. Reads the key without its value first, and fetches the value, which may be large, only if the revision differs.
    async fn read_if_changed(&self, write: &Write<'_>) -> Result<State, Fault> {
        let request = RangeRequest::new(&write.change.key);
        let mut found = None;
        for request in [request.clone().keys_only(), request] {
            found = self.patiently(async || self.sides.get(request.clone()).await).await?;
            if found.as_ref().map_or(0, KeyValue::revision) == write.expected {
                return Ok(State::Expected);
            }
        }
        Ok(State::Changed(found.as_ref().map(Found::of)))
    }

    /// Grants those of the leases `ids` that the target is not known to have, with the same ids and times to live as in the source.
    async fn grant(&self, ids: &BTreeSet<i64>) -> Result<(), Fault> {
        let new = Vec::from_iter(
            ids.iter().copied().filter(|id| !self.ledger.borrow().leases.is_held(*id)),
        );
        let grant = async |id| {
            let ttl = self.patiently(async || self.sides.source_ttl(id).await).await?;
            let asked = self.ledger.borrow().leases.ask(id, self.sides.now_ms());
            let ttl = self
                .patiently(async || self.sides.grant(id, ttl.unwrap_or(ENDED_TTL)).await)
                .await?;
            self.ledger.borrow_mut().leases.confirm(asked, ttl);
            Ok(())
        };
        self.calls.each(new, grant).await.map(drop)
    }

    /// Renews the leases `ids` in the target, and records in the ledger those that have already expired.
    pub(super) async fn renew(&self, ids: impl IntoIterator<Item = i64>) -> Result<(), Fault> {
        let renew = async |id| {
            let asked = self.ledger.borrow().leases.ask(id, self.sides.now_ms());
            let Some(ttl) = self.patiently(async || self.sides.renew(id).await).await? else {
                return Ok(Some((id, asked)));
            };
            self.ledger.borrow_mut().leases.confirm(asked, ttl);
            Ok::<_, Fault>(None)
        };
        let expired = Vec::from_iter(self.renewals.each(ids, renew).await?.into_iter().flatten());

        let mut ledger = self.ledger.borrow_mut();
        expired.iter().for_each(|(_, asked)| ledger.leases.lose(*asked));
        ledger.expire(&expired.iter().map(|(id, _)| *id).collect());
        Ok(())
    }

    /// Renews each lease when it is due.
    pub(super) async fn keep_leases(&self) -> Result<!, Fault> {
        loop {
            let now_ms = self.sides.now_ms();
            let due = Vec::from_iter(self.ledger.borrow().leases.due(now_ms).take(MAX_RENEWALS));
            if due.is_empty() {
                self.sides.sleep(RENEWAL_INTERVAL).await;
            }
            self.renew(due).await?;
        }
    }
}

/// The state of a key in the target, as read after a failed transaction.
enum State {
    /// The key has the revision that the write expected, so another key's compare failed.
    Expected,
    /// The key has another version, or is missing.
    Changed(Option<Found>),
}

fn guard(write: &Write<'_>) -> Compare {
    Compare::revision(&write.change.key).equals(write.expected)
}

fn operation(write: &Write<'_>) -> RequestOp {
    let Change { key, value, lease } = write.change;
    match value {
        Some(value) => PutRequest::new(key, value.clone()).lease(*lease).into(),
        None => DeleteRangeRequest::new(key).into(),
    }
}

fn too_large(Change { key, value, .. }: &Change) -> CliError {
    let key = quote(key);
    let bytes = value.as_ref().map_or(0, Bytes::len);
    failed!("the value of {key} has {bytes} bytes; raise the target's max-request-bytes")
}
