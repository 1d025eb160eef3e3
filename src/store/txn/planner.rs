//! Plans a transaction before any of it is executed: evaluates the compares, and checks that the
//! chosen operations can succeed. Execution then cannot fail halfway.
//!
//! ```text
//!   compare ──> check each chosen operation ──> check the quotas ──> execute
//!                 a read:  widen its limit ──> count its past keys ──> measure its response
//!                 a nested transaction: compare ──> ...
//! ```
//!
//! A read's limit is *widened* (raised) by the number of keys that the transaction's earlier
//! deletes may remove from its range, because planning sees the store before those deletes.
//!
//! A transaction is [*charged*](TxnPlanner::charge) one *visit* for each key that it reads in a
//! range, and rejected if the charge exceeds a limit. All members must reject the same
//! transactions, so the charge depends only on replicated state, and its formula is part of the log
//! format.
//!
//! The actual work differs between members, and is counted separately on the store's *work meter*
//! (`store.work`), which never rejects anything. Each loop over keys pauses when the meter reaches
//! the caller's `pause_at`, and leaves a [`PlannerTask`] from which to continue.
//!
//! Only the member that received the request builds the response.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::vec;

use bytes::Bytes;
use smallvec::SmallVec;

use super::TxnStep;
use super::compare::{evaluate_compare, expected_value, parsed_bytes};
use super::numbers::decimal_len;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::proto::mokv::v1::AddRequest;
use crate::store::quotas::QuotaGrowth;
use crate::store::read::range::{RangeCounting, RangeRead, range_contains, upper_bound};
use crate::store::read::range_results::{has_filters, stops_at_limit};
use crate::store::work_meter::{KEY_TESTS_PER_UNIT, VISIT_BYTES};
use crate::store::{Store, StoreError, TxnResponseMode, Version};
use crate::types::{Revision, StoreFormat};

/// The maximum number of keys that one transaction may visit. A large value counts as several keys.
pub const MAX_TXN_VISITS: usize = 1 << 16;
/// The maximum number of bytes that a writing transaction may be charged for sorting by value. Each
/// value is charged once per step of a binary search among the results so far. The limit is high
/// enough to sort the largest allowed response.
pub(super) const MAX_COMPARED_BYTES: usize = 512 << 20;
/// The maximum size of a transaction's response.
const MAX_RESPONSE_BYTES: usize = 256 << 20;
/// Counting the keys of a range is charged as one key visit per this many keys.
const COUNTED_KEYS_PER_VISIT: usize = 1024;

/// The state of a transaction while its compares are evaluated and its operations are checked. The
/// result is a plan of steps to execute.
#[derive(Debug)]
pub(in crate::store) struct TxnPlanner {
    /// The revision at which the transaction reads.
    pub(in crate::store) revision: Revision,
    /// False if no client waits for the response on this member. Reads are then left out of the
    /// plan.
    pub(in crate::store) responds: bool,
    /// True if the caller reads the ranges itself. The plan then has an empty response for each
    /// range.
    omits_reads: bool,
    pub(super) plan: VecDeque<TxnStep>,
    /// A stack of the remaining planning work. The last task runs next.
    tasks: SmallVec<PlannerTask, 2>,
    /// The number of keys that the transaction may still visit before it is rejected with
    /// `LargeTxn`. A large value counts as several keys.
    pub(in crate::store) visits_left: usize,
    /// The number of bytes that the transaction may still compare in sorts by value before it is
    /// rejected with `LargeTxn`.
    sort_bytes_left: usize,
    /// The first error found, such as a missing lease. It is returned only at the end of planning.
    /// If the transaction also turns out to visit too many keys, `LargeTxn` takes precedence.
    first_error: Option<StoreError>,
    /// The keys put by the operations planned so far, each with the size of its key and value.
    puts: BTreeMap<Bytes, usize>,
    /// The key and the range end of each delete planned so far.
    deletes: Vec<(Bytes, Bytes)>,
    /// An upper bound on the bytes read by the operations planned so far.
    read_bytes: usize,
    /// An upper bound on the bytes put by the operations planned so far. Later reads in the
    /// transaction may return them.
    put_bytes: usize,
    quota_growth: QuotaGrowth,
}

#[derive(Debug)]
enum PlannerTask {
    /// Evaluates the compares from index `next` on. When a compare over a range pauses, its `key`
    /// is replaced by the next key to visit, and `has_keys` records whether the range had any key
    /// so far.
    Compare {
        request: TxnRequest,
        next: usize,
        has_keys: bool,
    },
    /// Checks the remaining operations of the chosen branch.
    Check(vec::IntoIter<RequestOp>),
    Read(Box<TxnRead>),
}

/// A read whose cost and response size are being determined: a range request, or a delete with
/// `prev_kv`.
#[derive(Debug)]
struct TxnRead {
    reading: RangeRead,
    delete: Option<DeleteRangeRequest>,
    /// The limit in the client's request. The limit in `reading` may be higher: planning sees the
    /// store before the transaction's earlier deletes, so it must also read the keys that will take
    /// the place of the deleted ones.
    limit: i64,
    /// The response size beyond which the transaction is certain to be rejected as too large. The
    /// read stops there, to avoid useless work.
    max_bytes: usize,
    /// The number of keys that this read has counted toward the transaction's limit on visited
    /// keys. Each key includes an allowance of [`VISIT_BYTES`] of response. Only response bytes
    /// beyond that allowance count as further keys.
    visits: usize,
    stage: ReadStage,
}

#[derive(Debug)]
enum ReadStage {
    /// Raises the read's limit by the number of keys that the transaction's earlier deletes may
    /// remove from its range, because planning still sees those keys. The field is the index of the
    /// next delete to account for.
    Widen(usize),
    /// Counts the keys that the range may have had at a past revision, all of which count toward
    /// the transaction's limit on visited keys. The count stops at `most`. `next` is the first key
    /// not counted yet.
    CountPast { next: Bytes, most: usize },
    /// Reads the range, including any extra keys that make up for the transaction's earlier
    /// deletes. The size of the results counts toward the transaction's cost limit.
    Charge,
    /// Reads the range again with the client's own limit, if the `Widen` stage has raised it. The
    /// resulting size counts toward the maximum size of the response.
    Measure,
}

impl TxnPlanner {
    /// Begins to plan a [validated](crate::store::check_txn) transaction at the store's current
    /// revision.
    pub(in crate::store) fn new(
        request: TxnRequest,
        mode: TxnResponseMode,
        store: &Store,
    ) -> TxnPlanner {
        // The limit on sorting by value keeps a transaction from delaying the writes behind it. One
        // that only has range reads does not go through the Raft log, so it is exempt.
        let limits_sorts = store.format >= StoreFormat::METERED_SORTS && !has_only_ranges(&request);
        TxnPlanner {
            revision: store.revision,
            responds: mode == TxnResponseMode::Build,
            omits_reads: false,
            plan: VecDeque::with_capacity(request.success.len() + 2),
            tasks: SmallVec::from_iter([PlannerTask::Compare {
                request,
                next: 0,
                has_keys: false,
            }]),
            visits_left: if store.format < StoreFormat::METERED_TXNS {
                usize::MAX
            } else {
                MAX_TXN_VISITS
            },
            sort_bytes_left: if limits_sorts { MAX_COMPARED_BYTES } else { usize::MAX },
            first_error: None,
            puts: BTreeMap::new(),
            deletes: Vec::new(),
            read_bytes: 0,
            put_bytes: 0,
            quota_growth: QuotaGrowth::default(),
        }
    }

    /// Begins to plan a read-only transaction that does not go through the Raft log. The plan only
    /// evaluates the compares, and leaves the range reads to the caller. That delays no write, so
    /// the number of visited keys is not limited.
    pub(super) fn without_reads(request: TxnRequest, store: &Store) -> TxnPlanner {
        TxnPlanner {
            omits_reads: true,
            visits_left: usize::MAX,
            ..TxnPlanner::new(request, TxnResponseMode::Build, store)
        }
    }

    /// Continues to plan until the work meter reaches `pause_at`. Returns true once the plan is
    /// complete.
    pub(in crate::store) fn advance(
        &mut self,
        store: &Store,
        pause_at: u64,
    ) -> Result<bool, StoreError> {
        while let Some(task) = self.tasks.pop() {
            match task {
                PlannerTask::Compare { request, next, has_keys } => {
                    self.advance_compares(request, next, has_keys, store, pause_at)?;
                }
                PlannerTask::Check(mut operations) => match operations.next() {
                    Some(RequestOp { request }) => {
                        self.tasks.push(PlannerTask::Check(operations));
                        self.check_operation(request.expect("the transaction is checked"), store)?;
                    }
                    None => self.plan.push_back(TxnStep::End),
                },
                PlannerTask::Read(read) => self.read(read, store, pause_at)?,
            }

            if store.work() >= pause_at && !self.tasks.is_empty() {
                return Ok(false);
            }
        }

        self.first_error.take().map_or(Ok(()), Err)?;
        self.quota_growth.check(store).map(|()| true)
    }

    /// Charges the transaction for `keys` key visits, and fails if that exceeds its limit. Callers
    /// charge a large value as several visits, and nothing for a single small key.
    fn charge(&mut self, keys: usize) -> Result<(), StoreError> {
        self.visits_left = self.visits_left.checked_sub(keys).ok_or(StoreError::LargeTxn)?;
        Ok(())
    }

    fn record_error(&mut self, error: StoreError) {
        self.first_error.get_or_insert(error);
    }

    fn add_read_bytes(&mut self, bytes: usize) {
        self.read_bytes += bytes;
        if self.read_bytes > MAX_RESPONSE_BYTES {
            self.record_error(StoreError::LargeResponse);
        }
    }

    /// Evaluates the compare at index `next`, and schedules the following task. The branch is
    /// chosen after the last compare, or at the first one that fails.
    fn advance_compares(
        &mut self,
        mut request: TxnRequest,
        next: usize,
        mut has_keys: bool,
        store: &Store,
        pause_at: u64,
    ) -> Result<(), StoreError> {
        let holds = match request.compare.get_mut(next) {
            Some(compare) => self.evaluate(compare, &mut has_keys, store, pause_at)?,
            None => Some(true),
        };

        let task = match holds {
            None => PlannerTask::Compare { request, next, has_keys },
            Some(true) if next + 1 < request.compare.len() => {
                PlannerTask::Compare { request, next: next + 1, has_keys: false }
            }
            Some(succeeded) => {
                self.plan.push_back(TxnStep::Begin { succeeded });
                PlannerTask::Check(
                    if succeeded { request.success } else { request.failure }.into_iter(),
                )
            }
        };
        self.tasks.push(task);
        Ok(())
    }

    /// Returns whether a compare holds for its key, or for every key in its range. Returns `None`
    /// if it paused, and then moves the compare's start to the next key.
    fn evaluate(
        &mut self,
        compare: &mut Compare,
        has_keys: &mut bool,
        store: &Store,
        pause_at: u64,
    ) -> Result<Option<bool>, StoreError> {
        let revision = self.revision;
        let meter = &store.work;
        if compare.range_end.is_empty() {
            meter.charge(1);
            let version = store.get_at(&compare.key, revision);
            self.charge(parsed_bytes(compare, version) / VISIT_BYTES)?;
            return evaluate_compare(compare, version, store).map(Some);
        }

        let visits = 1 + expected_value(compare).len() / VISIT_BYTES;
        let keys =
            store.sorted_index().range_at(&compare.key, upper_bound(&compare.range_end), revision);
        let mut holds = Ok(true);
        let paused = meter.walk(keys, pause_at, |newest| {
            if let version @ Some(_) = store.version_at(newest, revision) {
                *has_keys = true;
                holds = self
                    .charge(visits + parsed_bytes(compare, version) / VISIT_BYTES)
                    .and_then(|()| evaluate_compare(compare, version, store));
            }
            holds == Ok(true)
        });

        // As in etcd, a compare over an empty range is evaluated against a missing key.
        match paused.map(copy_key) {
            Some(next) => compare.key = next,
            None if *has_keys => return holds.map(Some),
            None => return evaluate_compare(compare, None, store).map(Some),
        }
        Ok(None)
    }

    /// Checks one operation of the chosen branch, and adds it to the plan or schedules the task
    /// that will.
    fn check_operation(&mut self, operation: Request, store: &Store) -> Result<(), StoreError> {
        if let Request::RequestDeleteRange(delete) = &operation
            && delete.range_end.is_empty()
        {
            self.quota_growth.record_write(&delete.key, None, store);
        }

        match operation {
            Request::RequestRange(range) if self.omits_reads => {
                store.work.charge(1);
                store.read_as_of(range, self.revision)?;
                self.plan.push_back(TxnStep::OmittedRange);
            }
            Request::RequestRange(range) => self.begin_read(range, None, store)?,
            Request::RequestPut(put) => self.check_put(put, store)?,
            Request::RequestAdd(add) => self.check_add(add, store)?,
            Request::RequestRenew(renew) => self.plan.push_back(TxnStep::Renew(renew)),
            // A delete runs in small steps, so the number of deleted keys needs no limit. Only the
            // keys that it returns for `prev_kv` count toward the transaction's cost limit, like
            // those of a read.
            Request::RequestDeleteRange(delete) if delete.prev_kv => {
                self.begin_read(range_of(&delete), Some(delete), store)?;
            }
            Request::RequestDeleteRange(delete) => self.plan_delete(delete),
            Request::RequestTxn(request) => {
                self.tasks.push(PlannerTask::Compare { request, next: 0, has_keys: false });
            }
        }
        Ok(())
    }

    /// Checks that a put can succeed, charges it for the previous value if it reads that, and adds
    /// it to the plan.
    fn check_put(&mut self, put: PutRequest, store: &Store) -> Result<(), StoreError> {
        let reads_previous = put.prev_kv || put.ignore_value;
        let needs_previous = reads_previous || put.ignore_lease;
        store.work.charge(usize::from(needs_previous));
        let previous = needs_previous.then(|| store.get(&put.key)).flatten();
        let read_bytes = previous.filter(|_| reads_previous).map_or(0, Version::payload_bytes);
        self.charge(read_bytes / VISIT_BYTES)?;

        if put.lease != 0
            && let Err(error) = store.check_attach(&put.key, put.lease)
        {
            self.record_error(error);
        }
        if (put.ignore_value || put.ignore_lease) && previous.is_none() {
            self.record_error(StoreError::KeyNotFound);
        }

        let sent_bytes = put.key.len() + put.value.len();
        self.add_read_bytes(read_bytes);
        self.put_bytes += sent_bytes + read_bytes;
        if !put.ignore_value {
            self.quota_growth.record_write(&put.key, Some(put.value.len()), store);
        }

        self.record_put(&put.key, read_bytes.max(sent_bytes));
        self.plan.push_back(TxnStep::Put(put));
        Ok(())
    }

    /// Computes the sum of an add, and adds it to the plan. A transaction writes a key only once, so
    /// no earlier operation can change the result.
    fn check_add(&mut self, add: AddRequest, store: &Store) -> Result<(), StoreError> {
        store.work.charge(1);
        let current = store.get(&add.key);
        self.charge(current.map_or(0, Version::value_bytes) / VISIT_BYTES)?;
        let sum = store.sum(&add, current)?;

        let value_bytes = decimal_len(sum);
        self.put_bytes += add.key.len() + value_bytes;
        self.quota_growth.record_write(&add.key, Some(value_bytes), store);
        self.record_put(&add.key, add.key.len() + value_bytes);
        self.plan.push_back(TxnStep::Add(add, sum));
        Ok(())
    }

    /// Records a put for the reads that follow it. Most puts end their transaction, and skip that.
    fn record_put(&mut self, key: &Bytes, bytes: usize) {
        if !matches!(&self.tasks[..], [PlannerTask::Check(rest)] if rest.len() == 0) {
            self.puts.insert(key.clone(), bytes);
        }
    }

    fn plan_delete(&mut self, delete: DeleteRangeRequest) {
        self.deletes.push((delete.key.clone(), delete.range_end.clone()));
        self.plan.push_back(TxnStep::Delete(delete));
    }

    /// Schedules the task that determines the cost and the response size of a read, so that a
    /// transaction that is too large is rejected before it writes anything. `delete` is set if the
    /// read stands for the keys that a delete with `prev_kv` returns.
    fn begin_read(
        &mut self,
        range: RangeRequest,
        delete: Option<DeleteRangeRequest>,
        store: &Store,
    ) -> Result<(), StoreError> {
        let is_range = !range.range_end.is_empty();
        let limit = range.limit;
        self.charge(usize::from(is_range))?;
        let max_bytes = self.visits_left.saturating_add(1).saturating_mul(VISIT_BYTES);
        let max_bytes = max_bytes.min(MAX_RESPONSE_BYTES);
        if is_range && limit > 0 {
            self.charge(self.deletes.len())?;
        }

        match store.read_as_of(range.clone(), self.revision) {
            Ok(mut reading) => {
                // Planning needs only the size of the response, and without a limit the order does
                // not affect it. So skip the sort, unless these results will also be sent to the
                // client.
                reading.results.is_unsorted =
                    limit <= 0 && (delete.is_some() || !self.reuses_results());
                let stage = if is_range { ReadStage::Widen(0) } else { ReadStage::Charge };
                let read = TxnRead { reading, delete, limit, max_bytes, visits: 0, stage };
                self.tasks.push(PlannerTask::Read(Box::new(read)));
                Ok(())
            }
            Err(error) => {
                self.record_error(error);
                self.charge(self.put_bytes_in(&range, store) / VISIT_BYTES)
            }
        }
    }

    /// Runs the current stage of a read. Pushes the read back onto the task stack until all stages
    /// are done.
    fn read(
        &mut self,
        mut read: Box<TxnRead>,
        store: &Store,
        pause_at: u64,
    ) -> Result<(), StoreError> {
        let TxnRead { reading, delete, limit, max_bytes, visits, stage } = &mut *read;
        let is_reused = delete.is_none() && self.reuses_results();
        let counting = if is_reused { RangeCounting::All } else { RangeCounting::UpToLimit };
        match stage {
            ReadStage::Widen(next) if can_widen(&reading.request) && *next < self.deletes.len() => {
                let overlap = max_overlap(&reading.request, &self.deletes[*next], store);
                reading.restart(reading.request.limit.saturating_add(overlap as i64));
                *next += 1;
            }
            ReadStage::Widen(_) if reading.revision() == self.revision => {
                *visits = current_visits(reading, store);
                self.charge(*visits)?;
                *stage = ReadStage::Charge;
            }
            ReadStage::Widen(_) => {
                let most = self.max_past_visits(reading, store);
                *stage = ReadStage::CountPast { next: reading.request.key.clone(), most };
            }
            ReadStage::CountPast { next, most } => {
                match count_past(&reading.request, next, *most, visits, store, pause_at) {
                    Some(key) => *next = key,
                    None => {
                        self.charge(*visits)?;
                        *stage = ReadStage::Charge;
                    }
                }
            }
            ReadStage::Charge => {
                let is_complete = store.visit_range(reading, pause_at, *max_bytes, counting);
                // Members interrupt this read at different keys, but must reject the same
                // transactions. They do, because the bytes compared for sorting only grow: if they
                // exceed the limit at an interruption, they also exceed it at the end.
                let left_bytes = self.sort_bytes_left.checked_sub(reading.results.compared_bytes);
                let left_bytes = left_bytes.ok_or(StoreError::LargeTxn)?;
                if !is_complete {
                    self.tasks.push(PlannerTask::Read(read));
                    return Ok(());
                }
                self.sort_bytes_left = left_bytes;
                let bytes =
                    reading.results.encoded_bytes + self.put_bytes_in(&reading.request, store);
                self.charge((bytes / VISIT_BYTES).saturating_sub(*visits))?;
                if reading.request.limit == *limit {
                    self.plan_read(*read);
                    return Ok(());
                }
                reading.restart(*limit);
                *stage = ReadStage::Measure;
            }
            ReadStage::Measure
                if store.visit_range(
                    reading,
                    pause_at,
                    MAX_RESPONSE_BYTES,
                    RangeCounting::UpToLimit,
                ) =>
            {
                self.plan_read(*read);
                return Ok(());
            }
            ReadStage::Measure => {}
        }
        self.tasks.push(PlannerTask::Read(read));
        Ok(())
    }

    /// Returns an upper bound on the number of visited keys to count for a range read at a past
    /// revision. Counting can stop there: either the range cannot have had more keys, or the
    /// transaction has exceeded its limit and is rejected.
    fn max_past_visits(&self, reading: &RangeRead, store: &Store) -> usize {
        // Each write since the read's revision may have deleted one key of the range. So the range
        // then had at most its current keys plus one per later write.
        let later = store.events_after(reading.revision()).len();
        let most = current_visits(reading, store) + later;
        most.min(self.visits_left.saturating_add(1))
    }

    /// Returns whether the results that a range finds during planning can be used as its response.
    /// That is so if a client waits for them and no write of the transaction precedes the read.
    fn reuses_results(&self) -> bool {
        self.responds && self.puts.is_empty() && self.deletes.is_empty()
    }

    /// Returns the total size of the transaction's earlier puts that fall within `range`.
    fn put_bytes_in(&self, range: &RangeRequest, store: &Store) -> usize {
        let later = self.puts.range::<Bytes, _>((Bound::Included(&range.key), Bound::Unbounded));
        let in_range =
            later.take_while(|(key, _)| range_contains(&range.key, &range.range_end, key));
        store.work.charge(in_range.clone().count() / KEY_TESTS_PER_UNIT);
        in_range.map(|(_, bytes)| bytes).sum()
    }

    /// Adds a read whose cost is within the limits to the steps to execute. The results that
    /// planning has found become the response if no write of the transaction precedes the read.
    /// Otherwise the range is read again during execution, so that it sees those writes.
    fn plan_read(&mut self, TxnRead { mut reading, delete, .. }: TxnRead) {
        let put_bytes = if delete.is_some() { 0 } else { self.put_bytes };
        self.add_read_bytes(reading.results.encoded_bytes + put_bytes);
        match delete {
            Some(delete) => self.plan_delete(delete),
            None if self.reuses_results() => {
                reading.finish();
                self.plan.push_back(TxnStep::Respond(Box::new(reading), Vec::new()));
            }
            None if self.responds => self.plan.push_back(TxnStep::Range(reading.request)),
            None => {}
        }
    }
}

/// Adds to `visits` the keys from `start` on that `range` may have had at a past revision, until
/// `visits` reaches `most`. Returns the key at which to continue if the count has paused.
fn count_past(
    range: &RangeRequest,
    start: &[u8],
    most: usize,
    visits: &mut usize,
    store: &Store,
    pause_at: u64,
) -> Option<Bytes> {
    let end = upper_bound(&range.range_end);
    let keys = store.sorted_index().range_at(start, end, store.retention.compacted);
    let paused = store.work.walk(keys, pause_at, |newest| {
        let is_kept = !newest.is_deleted() || newest.revision() > store.retention.compacted;
        *visits += usize::from(is_kept && *visits < most);
        *visits < most
    });
    paused.map(copy_key)
}

/// Returns whether all top-level operations are range reads. Returns false for a nested
/// transaction, even if it only reads. Earlier releases send such a request through the log, so the
/// limits that apply to it are part of the log format and must not change.
fn has_only_ranges(request: &TxnRequest) -> bool {
    let mut operations = request.success.iter().chain(&request.failure);
    operations.all(|operation| matches!(operation.request, Some(Request::RequestRange(_))))
}

/// Returns how many keys a range read at the current revision counts toward the transaction's limit
/// on visited keys. All members must reject the same transactions, so the result depends neither on
/// the layout of the index nor on which compacted versions are freed yet.
fn current_visits(RangeRead { request, results, .. }: &RangeRead, store: &Store) -> usize {
    let all = store.count_live(&request.key, upper_bound(&request.range_end));
    let ends_early = request.count_only || stops_at_limit(request) && !has_filters(request);
    all / COUNTED_KEYS_PER_VISIT + if ends_early { all.min(results.max_len) } else { all }
}

/// Returns whether earlier deletes in the transaction can change which keys fall within the limit
/// of `range`. If so, the cost of the read must include keys beyond its limit, because it is
/// computed before those deletes are executed.
pub(super) fn can_widen(range: &RangeRequest) -> bool {
    !range.range_end.is_empty() && range.limit > 0 && !range.count_only
}

/// Returns an upper bound on the number of keys in `range` that a delete removes.
pub(super) fn max_overlap(
    range: &RangeRequest,
    (start, end): &(Bytes, Bytes),
    store: &Store,
) -> usize {
    if end.is_empty() {
        return 1;
    }
    let ends = [upper_bound(&range.range_end), upper_bound(end)];
    store.count_live((&range.key).max(start), ends.into_iter().flatten().min())
}

/// Returns a range request for the keys that `delete` covers.
pub(super) fn range_of(delete: &DeleteRangeRequest) -> RangeRequest {
    let DeleteRangeRequest { key, range_end, .. } = delete.clone();
    RangeRequest { key, range_end, ..RangeRequest::default() }
}

fn copy_key(version: &Version) -> Bytes {
    Bytes::copy_from_slice(version.key())
}
