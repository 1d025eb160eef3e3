//! Makes the writes of `mokv undo`: at one revision if they fit into a transaction, and otherwise
//! in batches.
//!
//! A *step* is the planned put or delete that reverts one key, with the revision that the key had
//! when the undo *scanned* it. If the key has changed since, the step becomes a *skip*, and is not
//! written.
//!
//! `mokv push` writes at one revision, so that no program sees half of its settings, and the undo
//! of a push must do the same. A transaction of that size cannot hold a compare for each key, so a
//! single compare of their whole range guards them all.
//!
//! If a quota rejects a write, the steps that use no extra space are written first. The undo thus
//! succeeds whenever its final state fits into the quota.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use mokv_client::etcdserverpb::{RequestOp, TxnResponse};
use mokv_client::{
    Client, Compare, DeleteRangeRequest, Error, Keys, PutRequest, RangeRequest, TxnRequest,
};

use crate::backup::undo::{UndoAction, UndoPolicy, UndoStep};
use crate::cli::bulk::request_window::{BatchError, BatchedWrite, CallLimiter, write_all};
use crate::cli::bulk::txn_limits::{
    MAX_GUARDED_KEYS, exceeds_limits, flat_txn, nested_txn, send_large_txn, unwritten_since,
};
use crate::cli::exit::{CliError, failed};
use crate::cli::leases::seconds_left;
use crate::cli::output::key_progress_bar;
use crate::server::MAX_TXN_BYTES;

/// The maximum number of attempts at a single transaction. An attempt fails if another client
/// writes to the guarded range meanwhile.
const MAX_ATTEMPTS: usize = 5;

/// The writes that the undo has made so far. It is also reported after a failure.
#[derive(Default)]
pub(super) struct UndoProgress {
    pub(super) written_count: Cell<usize>,
    /// The first and the last revision of the writes.
    pub(super) revisions: Cell<Option<(u64, u64)>>,
}

impl UndoProgress {
    fn add(&self, keys: usize, revision: u64) {
        if keys > 0 {
            let (first, last) = self.revisions.get().unwrap_or((revision, revision));
            self.revisions.set(Some((first.min(revision), last.max(revision))));
            self.written_count.update(|written| written + keys);
        }
    }
}

/// A step of the plan, and whether a batch has already written or skipped it. A second pass after a
/// quota error leaves out the finished steps.
struct PendingUndoStep<'a> {
    step: &'a mut UndoStep,
    is_done: bool,
}

impl BatchedWrite for &mut PendingUndoStep<'_> {
    fn key(&self) -> &Bytes {
        &self.step.key
    }

    fn bytes(&self) -> usize {
        self.step.bytes()
    }
}

/// Makes the writes of `steps`, which must be sorted by key. If a step's key has changed or its
/// lease has ended since the plan, its action is changed to a skip.
pub(super) async fn write(
    client: &Client,
    steps: &mut [UndoStep],
    progress: &UndoProgress,
    policy: UndoPolicy,
    timeout: Duration,
) -> Result<(), CliError> {
    let is_quota_full = match write_at_once(client, steps).await {
        Ok(Some(revision)) => {
            progress.add(steps.iter().filter(|step| step.action.is_write()).count(), revision);
            return Ok(());
        }
        Ok(None) => false,
        Err(error) if error.is_prefix_quota_exceeded() => true,
        Err(error) => return Err(error.into()),
    };

    let bar = key_progress_bar(Some(steps.len() as u64));
    let calls = CallLimiter::default();
    let mut pending =
        Vec::from_iter(steps.iter_mut().map(|step| PendingUndoStep { step, is_done: false }));
    let mut write_matching = async |is_wanted: fn(&UndoStep) -> bool| {
        let wanted =
            pending.iter_mut().filter(|candidate| !candidate.is_done && is_wanted(candidate.step));
        write_all(wanted, timeout, async |batch| {
            write_batch(client, &calls, batch, progress, policy).await?;
            batch.iter_mut().for_each(|written_step| written_step.is_done = true);
            bar.inc(batch.len() as u64);
            Ok(())
        })
        .await
    };

    if !is_quota_full {
        match write_matching(|_| true).await {
            Err(CliError::Client(error)) if error.is_prefix_quota_exceeded() => {}
            written => return written,
        }
    }

    // A quota is full, so write the steps that use no extra space before those that do.
    write_matching(|step| !step.grows).await?;
    write_matching(|step| step.grows).await
}

/// Tries to make all writes in one transaction, and returns its revision. Returns `None` if nothing
/// was written and the caller should use batches: the writes are too large, their range is too
/// large or changes too often, or a lease has ended.
async fn write_at_once(client: &Client, steps: &mut [UndoStep]) -> Result<Option<u64>, Error> {
    if steps.len() > MAX_GUARDED_KEYS
        || steps.iter().map(UndoStep::bytes).sum::<usize>() > MAX_TXN_BYTES
    {
        return Ok(None);
    }

    // First try a flat transaction with a compare for each key.
    let (guards, writes) = guards_and_writes(steps);
    if let Some(response) =
        send(client, flat_txn(&guards, &writes)).await?.filter(|sent| sent.succeeded)
    {
        return Ok(Some(response.revision()));
    }

    // Otherwise guard the whole range with one compare, which leaves space for more writes.
    let first = &steps[0].key;
    let last = &steps[steps.len() - 1].key;
    let range = Keys::between(first, [&last[..], &[0]].concat());
    for _ in 0..MAX_ATTEMPTS {
        // The steps may have been planned long ago, because the confirmation prompt came in
        // between. Read the keys again, to get a recent revision for the range compare.
        let Some(revision) = skip_changed(client, range.clone(), steps).await? else { break };

        let (mut guards, writes) = guards_and_writes(steps);
        guards.insert(0, unwritten_since(range.clone(), revision));
        match send(client, nested_txn(&guards, &writes)).await? {
            Some(response) if response.succeeded => return Ok(Some(response.revision())),
            Some(_) => {}
            None => break,
        }
    }
    Ok(None)
}

/// Returns the compares and the operations of the steps that write. A large transaction keeps only
/// its first compares, so those of existing keys come first. They matter most, because the compare
/// of the whole range detects a put but not a delete.
fn guards_and_writes(steps: &[UndoStep]) -> (Vec<Compare>, Vec<RequestOp>) {
    let mut steps = Vec::from_iter(steps.iter().filter(|step| step.action.is_write()));
    let writes = steps.iter().copied().map(operation).collect();
    steps.sort_by_key(|step| step.expected_revision == 0);
    (steps.into_iter().map(guard).collect(), writes)
}

/// Sends a transaction. Returns `None` if it was rejected for exceeding a limit or for a missing
/// lease, both of which batches can handle.
async fn send(client: &Client, request: TxnRequest) -> Result<Option<TxnResponse>, Error> {
    match send_large_txn(client, request).await {
        Err(error) if exceeds_limits(&error) || error.is_not_found() => Ok(None),
        response => response.map(Some),
    }
}

/// Reads the current revisions of the keys in `range`, and turns each step whose key has changed
/// into a skip. Returns the revision of that read, or `None` if the range is too large to compare
/// or was compacted during the read.
async fn skip_changed(
    client: &Client,
    range: Keys,
    steps: &mut [UndoStep],
) -> Result<Option<u64>, Error> {
    let mut pages = client.pages(RangeRequest::new(range).keys_only());
    let mut revisions = BTreeMap::new();
    loop {
        match pages.next().await {
            Ok(Some(_)) if pages.total() > MAX_GUARDED_KEYS as u64 => return Ok(None),
            Ok(Some(page)) => {
                revisions.extend(page.iter().map(|pair| (pair.key.clone(), pair.revision())))
            }
            Ok(None) => break,
            Err(error) if error.is_compacted() => return Ok(None),
            Err(error) => return Err(error),
        }
    }

    for step in steps {
        if revisions.get(&step.key).copied().unwrap_or(0) != step.expected_revision {
            step.action = UndoAction::SkipWritten;
        }
    }
    Ok(Some(pages.revision()))
}

/// Writes a batch in one transaction, in which each step has its own compare. A step whose key has
/// changed or whose lease has ended becomes a skip.
async fn write_batch(
    client: &Client,
    calls: &CallLimiter,
    batch: &mut [&mut PendingUndoStep<'_>],
    progress: &UndoProgress,
    policy: UndoPolicy,
) -> Result<(), BatchError> {
    let mut steps = Vec::from_iter(batch.iter_mut().map(|pending| &mut *pending.step));
    let response = loop {
        steps.retain(|step| step.action.is_write());
        let guarded =
            steps.iter().map(|step| TxnRequest::new().when(guard(step)).then(operation(step)));
        match client.txn(guarded.fold(TxnRequest::new(), TxnRequest::then)).await {
            Err(error) if error.is_not_found() => {}
            response => break response?,
        }

        // A missing lease fails the whole transaction. Find the ended leases, update their steps,
        // and retry.
        let ended_leases = find_ended_leases(
            client,
            calls,
            steps.iter().filter_map(|step| step.lease()).collect(),
        )
        .await?;
        if ended_leases.is_empty() {
            return Err(failed!("a lease was revoked and granted again").into());
        }
        steps.iter_mut().for_each(|step| step.apply_ended_leases(&ended_leases, policy));
    };

    for (step, inner) in steps.into_iter().zip(response.inner()) {
        if inner.succeeded {
            progress.add(1, response.revision());
        } else {
            step.action = UndoAction::SkipWritten;
        }
    }
    Ok(())
}

/// Returns a compare that holds if the key still has the revision that it had when the undo was
/// planned.
fn guard(step: &UndoStep) -> Compare {
    Compare::revision(&step.key).equals(step.expected_revision)
}

fn operation(step: &UndoStep) -> RequestOp {
    match &step.before {
        Some(prior) => PutRequest::new(&step.key, prior.value.clone()).lease(prior.lease).into(),
        None => DeleteRangeRequest::new(&step.key).into(),
    }
}

/// Returns those of `leases` that have expired or were revoked.
pub(super) async fn find_ended_leases(
    client: &Client,
    calls: &CallLimiter,
    leases: BTreeSet<i64>,
) -> Result<BTreeSet<i64>, Error> {
    let check_lease =
        async |id| seconds_left(client, id).await.map(|seconds| (seconds == 0).then_some(id));
    Ok(calls.call_each(leases, check_lease).await?.into_iter().flatten().collect())
}
