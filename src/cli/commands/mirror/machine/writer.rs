//! Writes the backlog to the target in *batches*, each of which is one fenced transaction, and
//! finds out what has become of each.
//!
//! ```text
//!   backlog ──> Granting ──> Sent ── applied ──────────────────────────────────> ledger
//!      ^                      │ └─── no response ──> Unknown ──> fence ── applied ──^
//!      │                      └───── a guard has failed ──┐        │
//!      └──────────────────────────── Inspecting <─────────┴────────┘
//! ```
//!
//! A *fence* is a transaction that only gives the checkpoint a new value. After it, no earlier
//! attempt can be applied.
//!
//! One batch is in flight at a time, and the checkpoint tells whether it was applied. Only the puts
//! of the first copy are concurrent. After an unknown outcome some of their keys are read, and a
//! batch counts as applied if one is exactly as the batch would leave it. The mirror adopts such a
//! key at startup too, so this assumes no more about moved programs than the start does.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mokv_client::etcdserverpb::{RequestOp, TxnResponse};
use mokv_client::{AdaptiveLimit, Compare, DeleteRangeRequest, Error, PutRequest};

use super::backlog::{MirrorBacklog, last_change_per_key};
use super::change::{MirroredChange, digest_of};
use super::checkpoint::{HeldCheckpoint, MirrorCheckpoint, checkpoint_in};
use super::ledger::MirrorLedger;
use super::messages::{InspectedKey, MirrorCall, MirrorOutbox};
use super::settings::MirrorSettings;
use crate::cli::bulk::txn_limits::{MAX_BATCH_BYTES, exceeds_limits, has_chain_succeeded};
use crate::cli::exit::{CliError, CliExitCode, failed};
use crate::cli::quoting::quote;
use crate::server::MAX_KEY_BYTES;

/// The bounds of the adaptive limit on the bytes in flight.
const MIN_WINDOW_BYTES: usize = 32 << 10;
const MAX_WINDOW_BYTES: usize = 2 << 20;
/// The maximum number of concurrent batches. The writes of other clients queue behind them.
const MAX_BATCHES: usize = 12;
/// The number of keys that are read to learn whether a concurrent batch was applied. One would do,
/// but it may have expired or been changed since.
const WITNESS_KEYS: usize = 16;
/// After this many unknown outcomes in a row, the link may be too slow for a whole revision of the
/// source, so that revision is split. An election causes fewer.
const MAX_WHOLE_ATTEMPTS: u32 = 3;

pub(super) struct TargetWriter {
    pub(super) ledger: MirrorLedger,
    pub(super) backlog: MirrorBacklog,
    pub(super) checkpoint: HeldCheckpoint,
    /// True while the backlog has only puts of distinct keys from the first copy. It may change
    /// only while no batch is in flight.
    pub(super) is_concurrent: bool,
    /// The target's revision at the last fence.
    pub(super) target_revision: u64,
    batches: BTreeMap<u64, MirrorBatch>,
    last_batch_id: u64,
    window: AdaptiveLimit,
    /// The value of the fence in flight.
    fence: Option<MirrorCheckpoint>,
    /// The number of unknown outcomes since the last batch that was applied.
    unknown_count: u32,
    /// The rejection by a quota. No batch starts until the caller has taken it.
    quota_error: Option<Error>,
}

struct MirrorBatch {
    changes: Vec<MirroredChange>,
    writes: Vec<GuardedWrite>,
    bytes: usize,
    /// The value that the batch gives the checkpoint, or `None` for a concurrent batch.
    checkpoint: Option<MirrorCheckpoint>,
    state: MirrorBatchState,
}

/// The last change of one key in a batch.
struct GuardedWrite {
    /// The index in [`MirrorBatch::changes`].
    index: usize,
    /// The revision that the key must have in the target, or 0 if it must not exist.
    expected_revision: u64,
    /// The target's lease for a put, or 0. The batch holds it.
    lease: i64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MirrorBatchState {
    Granting,
    /// Has the time of sending, and the limit and the size of the window at that time.
    Sent {
        at_ms: u64,
        window_limit: usize,
        window_bytes: usize,
    },
    Unknown,
    Inspecting {
        may_be_applied: bool,
    },
}

impl TargetWriter {
    pub(super) fn new(settings: &MirrorSettings) -> TargetWriter {
        let checkpoint = HeldCheckpoint::new(settings);
        TargetWriter {
            ledger: MirrorLedger::new(checkpoint.current.salt),
            backlog: MirrorBacklog::new(),
            checkpoint,
            is_concurrent: false,
            target_revision: 0,
            batches: BTreeMap::new(),
            last_batch_id: 0,
            window: AdaptiveLimit::new(MIN_WINDOW_BYTES..=MAX_WINDOW_BYTES, settings.timeout),
            fence: None,
            unknown_count: 0,
            quota_error: None,
        }
    }

    /// Returns whether every change so far is written or skipped.
    pub(super) fn is_idle(&self) -> bool {
        self.batches.is_empty() && self.fence.is_none() && self.backlog.front().is_none()
    }

    pub(super) fn oldest_change(&self) -> Option<&MirroredChange> {
        let in_flight = self.batches.values().next().and_then(|batch| batch.changes.first());
        in_flight.or_else(|| self.backlog.front())
    }

    /// Returns the rejection by a quota, once no batch is in flight. Drops the backlog, so the
    /// caller must compare both clusters.
    pub(super) fn take_quota_error(&mut self) -> Option<Error> {
        let error = self.quota_error.take_if(|_| self.batches.is_empty())?;
        self.backlog.clear();
        Some(error)
    }

    /// Sends a fence that records the source's revision. No batch may await its response.
    pub(super) fn fence(&mut self, source_revision: u64, ended: bool, out: &mut MirrorOutbox) {
        assert!(self.fence.is_none(), "a fence is in flight");
        let next = self.checkpoint.successor(source_revision, ended);
        out.call(MirrorCall::WriteCheckpoint(self.checkpoint.fenced_txn(&next, &[], Vec::new())));
        self.fence = Some(next);
    }

    /// Starts the batches, the fence and the lease calls that are due.
    pub(super) fn advance(&mut self, out: &mut MirrorOutbox) -> Result<(), CliError> {
        let states = || self.batches.values().map(|batch| batch.state);
        if self.fence.is_some() {
            // The next batch must compare the value that the fence leaves.
        } else if !states().any(|state| state == MirrorBatchState::Unknown) {
            while self.may_start_batch() {
                self.start_batch(out)?;
            }
            self.send_batches(out);
        } else if !states().any(|state| matches!(state, MirrorBatchState::Sent { .. })) {
            self.fence(self.checkpoint.current.source_revision, false, out);
        }

        self.ledger.leases.advance(out);
        Ok(())
    }

    fn may_start_batch(&self) -> bool {
        let bytes: usize = self.batches.values().map(|batch| batch.bytes).sum();
        let max_batches = if self.is_concurrent { MAX_BATCHES } else { 1 };
        self.backlog.front().is_some()
            && self.quota_error.is_none()
            && self.batches.len() < max_batches
            && bytes < self.window.get()
    }

    fn start_batch(&mut self, out: &mut MirrorOutbox) -> Result<(), CliError> {
        // A concurrent batch takes at most half of the window, so that the link can transfer one
        // while the target commits another.
        let window = self.window.get();
        let max_bytes = if self.is_concurrent { MAX_BATCH_BYTES.min(window / 2) } else { window };
        let changes = self.backlog.take(max_bytes);

        let mut writes = Vec::new();
        let mut bytes = 0;
        for index in last_change_per_key(&changes) {
            let change = &changes[index];
            let Some(expected_revision) = self.ledger.guard(change, out) else { continue };
            check_key_length(&change.key)?;
            let lease = self.ledger.leases.hold_copy(change.lease, out.now_ms);
            writes.push(GuardedWrite { index, expected_revision, lease });
            bytes += change.estimated_bytes();
        }

        if !writes.is_empty() {
            let state = MirrorBatchState::Granting;
            let batch = MirrorBatch { changes, writes, bytes, checkpoint: None, state };
            self.last_batch_id += 1;
            self.batches.insert(self.last_batch_id, batch);
        }
        Ok(())
    }

    /// Sends the batches whose leases the target has.
    fn send_batches(&mut self, out: &mut MirrorOutbox) {
        let mut window_bytes = 0;
        for (id, batch) in &mut self.batches {
            window_bytes += batch.bytes;
            if batch.state != MirrorBatchState::Granting
                || batch.writes.iter().any(|write| self.ledger.leases.is_granting(write.lease))
            {
                continue;
            }

            if !self.is_concurrent {
                let revisions = batch.changes.iter().filter_map(MirroredChange::event_revision);
                let queued = self.backlog.front().and_then(MirroredChange::event_revision);
                let complete =
                    revisions.filter(|revision| queued.is_none_or(|next| *revision < next));
                let revision = complete.fold(self.checkpoint.current.source_revision, u64::max);
                batch.checkpoint = Some(self.checkpoint.successor(revision, false));
            }
            let next = batch.checkpoint.as_ref().unwrap_or(&self.checkpoint.current);
            let (guards, operations): (Vec<_>, _) = batch.guarded_operations().unzip();
            let request = self.checkpoint.fenced_txn(next, &guards, operations);
            out.call(MirrorCall::Write { batch: *id, request });

            let window_limit = self.window.get();
            batch.state = MirrorBatchState::Sent { at_ms: out.now_ms, window_limit, window_bytes };
        }
    }

    pub(super) fn on_written(
        &mut self,
        id: u64,
        result: Result<TxnResponse, Error>,
        out: &mut MirrorOutbox,
    ) -> Result<(), CliError> {
        let batch = self.batches.get_mut(&id).expect("a sent batch stays");
        let MirrorBatchState::Sent { at_ms, window_limit, window_bytes } = batch.state else {
            unreachable!("a batch gets one response");
        };

        match result {
            Ok(response) if !response.succeeded => {
                return Err(self.checkpoint.error(checkpoint_in(&response)));
            }
            Ok(response) if has_chain_succeeded(&response) => {
                let elapsed = Duration::from_millis((out.now_ms - at_ms).max(1));
                self.window.observe(window_limit, window_bytes, elapsed);
                self.complete(id, response.revision());
            }
            Ok(_) => self.inspect(id, false, out),
            // A lease has expired. The inspection finds out which.
            Err(error) if error.is_not_found() => self.inspect(id, false, out),
            Err(error) if CliExitCode::from(&error) == CliExitCode::Unavailable => {
                batch.state = MirrorBatchState::Unknown;
                self.unknown_count += 1;
                self.window.reset();
            }
            Err(error) if exceeds_limits(&error) => {
                if let [write] = &batch.writes[..] {
                    return Err(too_large_error(&batch.changes[write.index]));
                }
                let count = self.retry(id);
                self.backlog.shrink(count);
            }
            Err(error) if error.is_prefix_quota_exceeded() => {
                self.retry(id);
                self.quota_error = Some(error);
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Handles the response to a fence, which settles all batches with an unknown outcome.
    pub(super) fn on_fenced(
        &mut self,
        response: &TxnResponse,
        out: &mut MirrorOutbox,
    ) -> Result<(), CliError> {
        let fence = self.fence.take().expect("a fence is in flight");
        let found = checkpoint_in(response);
        self.target_revision = response.revision();
        let unknown =
            self.batches.iter().filter(|(_, batch)| batch.state == MirrorBatchState::Unknown);
        let unknown = Vec::from_iter(unknown.map(|(id, _)| *id));

        // The driver repeats a fence, so an earlier attempt of it may have been applied.
        if !response.succeeded && !fence.is_in(found) {
            let has_put =
                |id: &u64| self.batches[id].checkpoint.as_ref().is_some_and(|put| put.is_in(found));
            let Some((id, pair)) = unknown.into_iter().find(has_put).zip(found) else {
                return Err(self.checkpoint.error(found));
            };
            self.complete(id, pair.revision());
            return Ok(());
        }

        self.checkpoint.record_applied(Some(fence));
        for id in unknown {
            if self.is_concurrent {
                self.inspect(id, true, out);
            } else {
                self.retry(id);
                if self.unknown_count >= MAX_WHOLE_ATTEMPTS {
                    self.backlog.split_first_revision();
                }
            }
        }
        Ok(())
    }

    /// Reads the keys of a batch, and the leases that they have or should get.
    fn inspect(&mut self, id: u64, may_be_applied: bool, out: &mut MirrorOutbox) {
        let batch = self.batches.get_mut(&id).expect("the batch is in flight");
        batch.state = MirrorBatchState::Inspecting { may_be_applied };

        let step = if may_be_applied { batch.writes.len().div_ceil(WITNESS_KEYS) } else { 1 };
        let keys =
            Vec::from_iter(batch.writes().step_by(step).map(|(change, _)| change.key.clone()));
        let old_leases = keys.iter().map(|key| self.ledger.lease_of(key));
        let leases = old_leases.chain(batch.writes.iter().map(|write| write.lease));
        let leases = Vec::from_iter(BTreeSet::from_iter(leases.filter(|id| *id != 0)));
        out.call(MirrorCall::Inspect { batch: id, keys, with_values: may_be_applied, leases });
    }

    pub(super) fn on_inspected(
        &mut self,
        id: u64,
        keys: &BTreeMap<Bytes, InspectedKey>,
        ended_leases: &[i64],
    ) {
        self.ledger.record_ended_leases(ended_leases);
        let batch = &self.batches[&id];

        if batch.state == (MirrorBatchState::Inspecting { may_be_applied: true }) {
            let revisions = batch.writes().filter_map(|(change, write)| {
                let InspectedKey::Present(pair) = keys.get(&change.key)? else { return None };
                let digest = digest_of(&pair.value, pair.version);
                (Some(digest) == change.digest() && pair.lease == write.lease)
                    .then(|| pair.revision())
            });
            if let Some(revision) = revisions.min() {
                return self.complete(id, revision);
            }
        } else {
            keys.iter().for_each(|(key, found)| self.ledger.record_read(key, found));
        }
        self.retry(id);
    }

    /// Records that the target has applied a batch at `revision`.
    fn complete(&mut self, id: u64, revision: u64) {
        let batch = self.batches.remove(&id).expect("the batch is in flight");
        for (change, write) in batch.writes() {
            self.ledger.record_written(change, write.lease, revision);
            self.ledger.leases.release(write.lease);
        }
        self.checkpoint.record_applied(batch.checkpoint);
        self.unknown_count = 0;
    }

    /// Returns the changes of a batch that was not applied to the backlog, and counts them. The
    /// changes of skipped keys are done, and must not be seen twice.
    fn retry(&mut self, id: u64) -> usize {
        let mut batch = self.batches.remove(&id).expect("the batch is in flight");
        batch.writes.iter().for_each(|write| self.ledger.leases.release(write.lease));

        let keys = BTreeSet::from_iter(batch.writes().map(|(change, _)| change.key.clone()));
        batch.changes.retain(|change| keys.contains(&change.key));
        let count = batch.changes.len();
        self.backlog.put_back(batch.changes);
        count
    }
}

impl MirrorBatch {
    fn writes(&self) -> impl Iterator<Item = (&MirroredChange, &GuardedWrite)> {
        self.writes.iter().map(|write| (&self.changes[write.index], write))
    }

    fn guarded_operations(&self) -> impl Iterator<Item = (Compare, RequestOp)> {
        self.writes().map(|(MirroredChange { key, value, version, .. }, write)| {
            let operation = match value {
                Some(value) => {
                    let put = PutRequest::new(key, value.clone()).lease(write.lease);
                    put.with_version(version.cast_unsigned()).into()
                }
                None => DeleteRangeRequest::new(key).into(),
            };
            (Compare::revision(key).equals(write.expected_revision), operation)
        })
    }
}

fn check_key_length(key: &Bytes) -> Result<(), CliError> {
    (key.len() <= MAX_KEY_BYTES).ok_or_else(|| {
        failed!(
            "the key {} has {} bytes, and mökv allows {MAX_KEY_BYTES}; delete or rename it in the source",
            quote(key),
            key.len()
        )
    })
}

fn too_large_error(change: &MirroredChange) -> CliError {
    let key = quote(&change.key);
    let bytes = change.value_bytes();
    failed!("the value of {key} has {bytes} bytes; raise the target's max-request-bytes")
}
