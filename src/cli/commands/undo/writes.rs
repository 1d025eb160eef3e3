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
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use mokv_client::etcdserverpb::{RequestOp, TxnResponse};
use mokv_client::{
    Client, Compare, DeleteRangeRequest, Error, Keys, PutRequest, RangeRequest, TxnRequest,
};

use crate::backup::undo::{UndoAction, UndoPolicy, UndoStep};
use crate::cli::bulk::quota_phase::QuotaPhase;
use crate::cli::bulk::request_window::{BatchError, BatchedWrite, write_all};
use crate::cli::bulk::txn_limits::{
    MAX_GUARDED_KEYS, exceeds_limits, flat_txn, nested_txn, send_large_txn, unwritten_since,
};
use crate::cli::exit::{CliError, failed};
use crate::cli::input::point_in_time::now_ms;
use crate::cli::leases::find_ended;
use crate::cli::output::key_progress_bar;
use crate::server::MAX_TXN_BYTES;

/// How often `mokv undo` tries to revert all keys in one atomic transaction, before it falls back
/// to several. An attempt fails if another client concurrently writes any key between the first and
/// the last key to revert.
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

/// The write that reverts one key, and whether a batch has already applied or skipped it. If a
/// storage quota rejects a batch, the undo retries in another order, and `is_done` keeps it from
/// repeating finished writes.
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

/// Executes the puts and deletes in `steps`, which must be sorted by key, in one transaction if
/// possible and otherwise in batches. If another client has changed a key since the undo read it,
/// or its lease has ended, the key is not written, and its `action` is set to a skip for the caller
/// to report.
pub(super) async fn write(
    client: &Client,
    steps: &mut [UndoStep],
    progress: &UndoProgress,
    policy: UndoPolicy,
    timeout: Duration,
) -> Result<(), CliError> {
    let mut phase = match write_at_once(client, steps).await {
        Ok(Some(revision)) => {
            progress.add(steps.iter().filter(|step| step.action.is_write()).count(), revision);
            return Ok(());
        }
        Ok(None) => QuotaPhase::Unordered,
        Err(error) if error.is_prefix_quota_exceeded() => QuotaPhase::Freeing,
        Err(error) => return Err(error.into()),
    };

    let bar = key_progress_bar(Some(steps.len() as u64));
    let mut pending =
        Vec::from_iter(steps.iter_mut().map(|step| PendingUndoStep { step, is_done: false }));
    loop {
        let wanted = pending
            .iter_mut()
            .filter(|candidate| !candidate.is_done && phase.admits(candidate.step.grows));
        let written = write_all(wanted, timeout, async |batch| {
            write_batch(client, batch, progress, policy).await?;
            batch.iter_mut().for_each(|written_step| written_step.is_done = true);
            bar.inc(batch.len() as u64);
            Ok(())
        })
        .await;

        let next = match &written {
            Ok(()) => phase.after_completion(),
            Err(CliError::Client(error)) if error.is_prefix_quota_exceeded() => {
                phase.after_rejection()
            }
            Err(_) => None,
        };
        let Some(next) = next else { return written };
        phase = next;
    }
}

/// Tries to revert all keys atomically, in one transaction, and returns its revision. Returns
/// `None` if nothing was written and the caller must use several transactions. That happens if the
/// request is too large, if a needed lease has ended, or if the key range that it must compare has
/// too many keys or keeps being written.
async fn write_at_once(client: &Client, steps: &mut [UndoStep]) -> Result<Option<u64>, Error> {
    if steps.len() > MAX_GUARDED_KEYS
        || steps.iter().map(UndoStep::bytes).sum::<usize>() > MAX_TXN_BYTES
    {
        return Ok(None);
    }

    // First try the simplest form: a transaction without nesting that compares the `mod_revision`
    // of every key that it writes.
    let (guards, writes) = guards_and_writes(steps);
    if let Some(response) =
        send(client, flat_txn(&guards, &writes)).await?.filter(|sent| sent.succeeded)
    {
        return Ok(Some(response.revision()));
    }

    // That transaction was rejected, or a key has changed. Group the writes into nested
    // transactions, which fit more of them but leave no room for a compare per key. Detect
    // concurrent puts with one compare over the range from the first to the last key instead.
    let first = &steps[0].key;
    let last = &steps[steps.len() - 1].key;
    let range = Keys::between(first, [&last[..], &[0]].concat());
    for _ in 0..MAX_ATTEMPTS {
        // The range compare fails if any key in the range was written after `revision`. Read the
        // keys again to get a recent one: the first read may be old, because the user was asked for
        // confirmation in between.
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

/// Returns a `mod_revision` compare and a put or delete for each key that is not skipped. The
/// compares of existing keys come first, because a very large transaction includes only the first
/// compares and relies on one range compare for the rest. That range compare detects a concurrent
/// put, but not the delete of an existing key.
fn guards_and_writes(steps: &mut [UndoStep]) -> (Vec<Compare>, Vec<RequestOp>) {
    let now_ms = now_ms();
    steps.iter_mut().for_each(|step| step.skip_if_expired(now_ms));

    let mut steps = Vec::from_iter(steps.iter().filter(|step| step.action.is_write()));
    let writes = steps.iter().map(|step| operation(step, now_ms)).collect();
    steps.sort_by_key(|step| step.expected_revision == 0);
    (steps.into_iter().map(guard).collect(), writes)
}

/// Sends a transaction that reverts all keys at once. Returns `None` if the server rejects it as
/// too large or because a lease no longer exists. The caller then falls back to smaller
/// transactions, which handle both cases.
async fn send(client: &Client, request: TxnRequest) -> Result<Option<TxnResponse>, Error> {
    match send_large_txn(client, request).await {
        Err(error) if exceeds_limits(&error) || error.is_not_found() => Ok(None),
        response => response.map(Some),
    }
}

/// Reads the keys in `range` again, and marks as skipped each entry of `steps` whose key another
/// client has changed since the undo first read it. Returns the revision of this read. Returns
/// `None` if the range has more keys than one compare may cover, or if a compaction interrupts the
/// read.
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

/// Reverts the keys of `batch` in one transaction. Each write is a nested transaction with its own
/// `mod_revision` compare, so a key that another client has changed is marked as skipped without
/// failing the others. A key whose lease has ended is skipped too, unless `policy` allows writing
/// it without the lease.
async fn write_batch(
    client: &Client,
    batch: &mut [&mut PendingUndoStep<'_>],
    progress: &UndoProgress,
    policy: UndoPolicy,
) -> Result<(), BatchError> {
    let mut steps = Vec::from_iter(batch.iter_mut().map(|pending| &mut *pending.step));
    let response = loop {
        let now_ms = now_ms();
        steps.iter_mut().for_each(|step| step.skip_if_expired(now_ms));
        steps.retain(|step| step.action.is_write());
        let guarded = steps
            .iter()
            .map(|step| TxnRequest::new().when(guard(step)).then(operation(step, now_ms)));
        match client.txn(guarded.fold(TxnRequest::new(), TxnRequest::then)).await {
            Err(error) if error.is_not_found() => {}
            response => break response?,
        }

        // A put with a lease that no longer exists fails the whole transaction. Find those leases,
        // and retry with their keys skipped or, with `--drop-ended-leases`, written without a
        // lease.
        let leases = steps.iter().filter_map(|step| step.lease()).collect();
        let ended_leases = find_ended(client, leases).await?;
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

/// Returns the put or the delete of a step. A new TTL must have time left at `now_ms`.
fn operation(step: &UndoStep, now_ms: u64) -> RequestOp {
    let Some(prior) = &step.before else { return DeleteRangeRequest::new(&step.key).into() };
    let put = PutRequest::new(&step.key, prior.value.clone());
    match step.new_ttl {
        None => put.lease(prior.lease).into(),
        Some(ttl) => put
            .with_ttl(Duration::from_secs(ttl.ttl_s))
            .with_remaining_ttl(Duration::from_secs(ttl.remaining_s(now_ms)))
            .into(),
    }
}
