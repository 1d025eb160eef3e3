//! Applies changes to the target as the ledger allows, and keeps their leases alive.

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

/// The pause before a call is repeated after an outage.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The least time between two warnings of outages.
const WARNING_INTERVAL_MS: u64 = 10_000;
/// The failures of one call that a stopping mirror outlasts. An election causes one.
const FAILURES_WHILE_STOPPING: u32 = 2;
/// The pause between two searches for due renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(50);
/// The most renewals between two such searches, so that an urgent one waits for few others.
const MAX_RENEWALS: usize = 2048;
/// The time to live of a lease that has already ended in the source. The deletes of its keys are on their way.
const ENDED_TTL: Duration = Duration::from_secs(2);

pub(super) struct Writer<'a, S> {
    pub(super) sides: &'a S,
    pub(super) ledger: RefCell<Ledger>,
    /// The operator has asked the mirror to finish.
    pub(super) is_stopping: Cell<bool>,
    calls: Calls,
    /// Renewals have a limit of their own, so that they do not wait for calls to a source that is down.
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

    /// Repeats a call until no outage prevents it. A mirror that is stopping gives up soon.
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
            failures += u32::from(self.is_stopping.get());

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

    /// Applies changes of different keys in one transaction, apart from those that meet a key of another client.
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

            // The compares let at most one try pass, so an unknown outcome does not prevent another.
            let guards = Vec::from_iter(writes.iter().map(guard));
            let request = chained(&guards, &Vec::from_iter(writes.iter().map(operation)));
            left = match self.patiently(async || self.sides.txn(request.clone()).await).await {
                Ok(response) if has_passed_chain(&response) => {
                    let mut ledger = self.ledger.borrow_mut();
                    writes.iter().for_each(|write| ledger.commit(write, response.revision()));
                    return Ok(());
                }
                Ok(_) => self.examine(&writes).await?,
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

    /// Finds out which compares have failed, and why. Returns the changes that are not done.
    async fn examine<'c>(&self, writes: &[Write<'c>]) -> Result<Vec<&'c Change>, Fault> {
        let read = async |at: usize| self.read_if_changed(&writes[at]).await.map(|it| (at, it));
        let mut read = self.calls.each(0..writes.len(), read).await?;
        read.sort_by_key(|(at, _)| *at);
        let states = Vec::from_iter(writes.iter().zip(read.into_iter().map(|(_, state)| state)));

        // A key is missing because of another client only if its lease still exists.
        let mut leases = BTreeSet::new();
        for (write, _) in states.iter().filter(|(_, state)| matches!(state, State::Changed(None))) {
            leases.extend(self.ledger.borrow().leases_of(&write.change.key));
        }
        self.renew(leases).await?;

        let mut ledger = self.ledger.borrow_mut();
        let left = states.into_iter().filter(|(write, state)| match state {
            State::Changed(found) => !ledger.observe(write, *found),
            State::Expected => true,
        });
        Ok(left.map(|(write, _)| write.change).collect())
    }

    /// Reads the revision of a key, and only then its value, which may be large.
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

    /// Gives the target those of the leases that it may lack, with the same ids and times to live.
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

    /// Renews leases, and notes those that have expired.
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

/// The state of a key after a failed transaction.
enum State {
    Expected,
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
