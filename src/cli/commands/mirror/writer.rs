//! Writes the changes that `mokv mirror` has read from the *source* cluster to the *target*
//! cluster, and keeps their leases alive there.
//!
//! The *ledger* records the revision at which the mirror last wrote each key. Each write is guarded
//! by a compare with that revision, so that it never overwrites a key that another client has
//! changed.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use mokv_client::etcdserverpb::RequestOp;
use mokv_client::{Compare, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest};

use super::environment::{MirrorEnvironment, MirrorError};
use super::ledger::{GuardedWrite, MirrorLedger, MirroredChange, TargetVersion, ValueDigest};
use crate::cli::bulk::request_window::{BatchError, CallLimiter};
use crate::cli::bulk::txn_limits::{chained_txn, exceeds_limits, has_chain_succeeded};
use crate::cli::exit::{CliError, failed};
use crate::cli::quoting::quote;

/// The delay before a call is retried during an outage.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The minimum time between two warnings about outages.
const WARNING_INTERVAL_MS: u64 = 10_000;
/// How many times a call is still retried once the mirror is stopping. A leader election causes one
/// failure, which should not fail the mirror.
const MAX_RETRIES_WHILE_STOPPING: u32 = 2;
/// The delay before the mirror looks for due lease renewals again, if there was none.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of leases that the mirror renews in one batch, before it picks the most
/// urgent ones again. It bounds how long a lease that is about to expire waits behind other
/// renewals.
const MAX_RENEWALS: usize = 2048;
/// The time to live in the target for a lease that has already ended in the source. It can be
/// short, because the deletes of its keys will arrive soon.
const ENDED_LEASE_TTL: Duration = Duration::from_secs(2);

pub(super) struct TargetWriter<'a, S> {
    pub(super) env: &'a S,
    pub(super) ledger: RefCell<MirrorLedger>,
    /// True once the operator has asked the mirror to stop.
    pub(super) is_stopping: Cell<bool>,
    /// Limits the number of concurrent lease grants and single-key reads.
    calls: CallLimiter,
    /// A separate limiter for renewals, so that they do not queue behind calls that are waiting for
    /// an unavailable source.
    renewals: CallLimiter,
    /// When the mirror last warned that a cluster is unavailable, so that it does so at most once
    /// per `WARNING_INTERVAL_MS`.
    last_warning_ms: Cell<Option<u64>>,
}

impl TargetVersion {
    pub(super) fn of(pair: &KeyValue) -> TargetVersion {
        TargetVersion {
            revision: pair.revision(),
            digest: ValueDigest::of(&pair.value, pair.lease),
        }
    }
}

impl<'a, S: MirrorEnvironment> TargetWriter<'a, S> {
    pub(super) fn new(env: &'a S) -> Self {
        TargetWriter {
            env,
            ledger: RefCell::default(),
            is_stopping: Cell::new(false),
            calls: CallLimiter::default(),
            renewals: CallLimiter::default(),
            last_warning_ms: Cell::new(None),
        }
    }

    /// Retries `call` for as long as it fails with an outage. Once the mirror is stopping, it
    /// retries only [`MAX_RETRIES_WHILE_STOPPING`] more times.
    pub(super) async fn with_retries<T>(
        &self,
        mut call: impl AsyncFnMut() -> Result<T, MirrorError>,
    ) -> Result<T, MirrorError> {
        let mut failure_count = 0;
        loop {
            let failure = match call().await {
                Err(failure)
                    if failure.is_outage() && failure_count < MAX_RETRIES_WHILE_STOPPING =>
                {
                    failure
                }
                result => return result,
            };
            if self.is_stopping.get() {
                failure_count += 1;
            }

            let now_ms = self.env.now_ms();
            if self.last_warning_ms.get().is_none_or(|ms| now_ms >= ms + WARNING_INTERVAL_MS) {
                self.last_warning_ms.set(Some(now_ms));
                match failure {
                    MirrorError::Source(error) => {
                        self.env.warn(&format!("the source: {error}; retrying"))
                    }
                    MirrorError::Target(error) => {
                        self.env.warn(&format!("the target: {error}; retrying"))
                    }
                    _ => {}
                }
            }
            self.env.sleep(RETRY_PAUSE).await;
        }
    }

    /// Applies `changes`, which must have distinct keys, in one transaction. Skips the keys that
    /// another client has changed in the target.
    pub(super) async fn write(&self, changes: &[MirroredChange]) -> Result<(), BatchError> {
        let mut remaining = Vec::from_iter(changes);
        loop {
            let writes = Vec::from_iter(
                remaining.iter().filter_map(|change| self.ledger.borrow_mut().begin_write(change)),
            );
            if writes.is_empty() {
                return Ok(());
            }

            let leases = BTreeSet::from_iter(
                writes.iter().map(|write| write.change.lease).filter(|id| *id != 0),
            );
            self.grant(&leases).await?;

            // The compares let at most one attempt succeed, so it is safe to retry after an unknown
            // outcome.
            let guards = Vec::from_iter(writes.iter().map(guard));
            let request = chained_txn(&guards, &Vec::from_iter(writes.iter().map(operation)));
            remaining = match self.with_retries(async || self.env.txn(request.clone()).await).await
            {
                Ok(response) if has_chain_succeeded(&response) => {
                    let mut ledger = self.ledger.borrow_mut();
                    writes
                        .iter()
                        .for_each(|write| ledger.record_applied(write, response.revision()));
                    return Ok(());
                }
                Ok(_) => self.reconcile_failed_txn(&writes).await?,
                // A lease has expired in the target. The renewals find out which, and the next
                // iteration grants it again.
                Err(MirrorError::Target(error)) if error.is_not_found() => {
                    self.renew(leases).await?;
                    writes.iter().map(|write| write.change).collect()
                }
                Err(MirrorError::Target(error)) if writes.len() == 1 && exceeds_limits(&error) => {
                    return Err(too_large_error(writes[0].change).into());
                }
                Err(failure) => return Err(failure.into()),
            };
        }
    }

    /// Handles a transaction that failed because a key in the target cluster did not have the
    /// expected `mod_revision`. Reads each of its keys, and records its actual revision or that
    /// another client has changed it. Returns the changes that are not yet applied, for the caller
    /// to retry or skip.
    async fn reconcile_failed_txn<'c>(
        &self,
        writes: &[GuardedWrite<'c>],
    ) -> Result<Vec<&'c MirroredChange>, MirrorError> {
        let read = async |index: usize| {
            self.read_if_changed(&writes[index]).await.map(|key_state| (index, key_state))
        };
        let mut read = self.calls.call_each(0..writes.len(), read).await?;
        read.sort_by_key(|(index, _)| *index);
        let states = Vec::from_iter(writes.iter().zip(read.into_iter().map(|(_, state)| state)));

        // A key that is missing in the target cluster must be written again if its lease expired,
        // but left alone if another client deleted it. Renew the leases of the missing keys first:
        // a failed renewal records the expiry, so that `reconcile` below can tell the two cases
        // apart.
        let mut leases = BTreeSet::new();
        for (write, _) in
            states.iter().filter(|(_, state)| matches!(state, TargetKeyState::Changed(None)))
        {
            leases.extend(self.ledger.borrow().leases_of(&write.change.key));
        }
        self.renew(leases).await?;

        let mut ledger = self.ledger.borrow_mut();
        let mut remaining = Vec::new();
        for (write, state) in states {
            match state {
                TargetKeyState::Changed(found) => remaining.extend(ledger.reconcile(write, found)),
                TargetKeyState::Unchanged => remaining.push(write.change),
            }
        }
        Ok(remaining)
    }

    /// After a failed transaction, finds out whether the key of `write` caused it, by checking that
    /// key's `mod_revision` in the target cluster. Reads the key without its value first, and
    /// fetches the value, which may be large, only if the revision is not the expected one.
    async fn read_if_changed(
        &self,
        write: &GuardedWrite<'_>,
    ) -> Result<TargetKeyState, MirrorError> {
        let request = RangeRequest::new(&write.change.key);
        let mut found = None;
        for request in [request.clone().keys_only(), request] {
            found = self.with_retries(async || self.env.get(request.clone()).await).await?;
            if found.as_ref().map_or(0, KeyValue::revision) == write.expected_revision {
                return Ok(TargetKeyState::Unchanged);
            }
        }
        Ok(TargetKeyState::Changed(found.as_ref().map(TargetVersion::of)))
    }

    /// Grants those of the leases `ids` that the target is not known to have, with the same ids and
    /// times to live as in the source.
    async fn grant(&self, ids: &BTreeSet<i64>) -> Result<(), MirrorError> {
        let missing = Vec::from_iter(
            ids.iter().copied().filter(|id| !self.ledger.borrow().leases.exists_in_target(*id)),
        );
        let grant = async |id| {
            let ttl = self.with_retries(async || self.env.source_ttl(id).await).await?;
            let call = self.ledger.borrow().leases.begin_call(id, self.env.now_ms());
            let ttl = self
                .with_retries(async || self.env.grant(id, ttl.unwrap_or(ENDED_LEASE_TTL)).await)
                .await?;
            self.ledger.borrow_mut().leases.confirm(call, ttl);
            Ok(())
        };
        self.calls.call_each(missing, grant).await.map(drop)
    }

    /// Renews the leases `ids` in the target, and records in the ledger those that have already
    /// expired.
    pub(super) async fn renew(
        &self,
        ids: impl IntoIterator<Item = i64>,
    ) -> Result<(), MirrorError> {
        let renew = async |id| {
            let call = self.ledger.borrow().leases.begin_call(id, self.env.now_ms());
            let Some(ttl) = self.with_retries(async || self.env.renew(id).await).await? else {
                return Ok(Some((id, call)));
            };
            self.ledger.borrow_mut().leases.confirm(call, ttl);
            Ok::<_, MirrorError>(None)
        };
        let expired =
            Vec::from_iter(self.renewals.call_each(ids, renew).await?.into_iter().flatten());

        let mut ledger = self.ledger.borrow_mut();
        expired.iter().for_each(|(_, call)| ledger.leases.mark_missing(*call));
        ledger.record_expired_leases(&expired.iter().map(|(id, _)| *id).collect());
        Ok(())
    }

    /// Renews each lease when it is due.
    pub(super) async fn keep_leases_alive(&self) -> Result<!, MirrorError> {
        loop {
            let now_ms = self.env.now_ms();
            let due = Vec::from_iter(self.ledger.borrow().leases.due(now_ms).take(MAX_RENEWALS));
            if due.is_empty() {
                self.env.sleep(RENEWAL_INTERVAL).await;
            }
            self.renew(due).await?;
        }
    }
}

/// The state of a key in the target, as read after a failed transaction.
enum TargetKeyState {
    /// The key still has the `mod_revision` that the transaction compared. The transaction failed
    /// because of another key, so this key's write can be retried as it is.
    Unchanged,
    /// The key no longer has the `mod_revision` that the transaction compared. Holds its current
    /// version in the target cluster, or `None` if it does not exist there.
    Changed(Option<TargetVersion>),
}

fn guard(write: &GuardedWrite<'_>) -> Compare {
    Compare::revision(&write.change.key).equals(write.expected_revision)
}

fn operation(write: &GuardedWrite<'_>) -> RequestOp {
    let MirroredChange { key, value, lease } = write.change;
    match value {
        Some(value) => PutRequest::new(key, value.clone()).lease(*lease).into(),
        None => DeleteRangeRequest::new(key).into(),
    }
}

fn too_large_error(MirroredChange { key, value, .. }: &MirroredChange) -> CliError {
    let key = quote(key);
    let bytes = value.as_ref().map_or(0, Bytes::len);
    failed!("the value of {key} has {bytes} bytes; raise the target's max-request-bytes")
}
