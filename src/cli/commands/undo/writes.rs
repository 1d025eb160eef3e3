//! Makes the writes of an undo: at one revision if they fit into a transaction, and else in batches.
//!
//! A push is one revision, so that no program gets half of its settings. Its undo must be one too. A transaction
//! of that size has no room for a compare of each key, so one compare of their range guards them all.

use std::collections::{BTreeMap, BTreeSet};

use mokv_client::etcdserverpb::{RequestOp, TxnResponse};
use mokv_client::{
    Client, Compare, DeleteRangeRequest, Error, Keys, PutRequest, RangeRequest, TxnRequest,
};

use crate::backup::undo::{Action, Policy, Step};
use crate::cli::commands::batch::{
    BATCH_BYTES, BATCH_KEYS, MAX_GUARDED_KEYS, exceeds_limits, flat, nested, unwritten_since,
};
use crate::cli::commands::export::progress;
use crate::cli::exit::{CliError, failed};
use crate::server::MAX_TXN_BYTES;

/// The most attempts at one transaction while other clients write to its range.
const MAX_ATTEMPTS: usize = 5;

/// The progress of the writes.
#[derive(Default)]
pub(super) struct Done {
    steps: usize,
    pub(super) written: usize,
    /// The most steps of a transaction, once the servers have refused a larger one.
    most_steps: Option<usize>,
    /// The first and the last revision of the writes.
    pub(super) revisions: Option<(u64, u64)>,
}

/// Makes the writes of a plan, which is in the order of its keys. A step whose key or lease has changed
/// becomes a skip.
pub(super) async fn write(
    client: &Client,
    steps: &mut [Step],
    done: &mut Done,
    policy: Policy,
) -> Result<(), CliError> {
    if let Some(revision) = write_at_once(client, steps).await? {
        done.written = steps.iter().filter(|step| step.action.is_write()).count();
        done.revisions = (done.written > 0).then_some((revision, revision));
        return Ok(());
    }

    let (bar, mut result) = (progress(Some(steps.len() as u64)), Ok(()));
    while done.steps < steps.len() && result.is_ok() {
        result = write_batch(client, steps, done, policy).await;
        bar.set_position(done.steps as u64);
    }
    bar.finish_and_clear();
    result
}

/// Makes all writes in one transaction, and returns its revision. Returns `None` if nothing was written,
/// because they are too large for that, or their range is too large or too busy, or a lease has ended.
async fn write_at_once(client: &Client, steps: &mut [Step]) -> Result<Option<u64>, Error> {
    if steps.len() > MAX_GUARDED_KEYS
        || steps.iter().map(Step::bytes).sum::<usize>() > MAX_TXN_BYTES
    {
        return Ok(None);
    }
    let (guards, writes) = parts(steps);
    if let Some(response) = send(client, flat(&guards, &writes)).await?.filter(|it| it.succeeded) {
        return Ok(Some(response.revision()));
    }

    let (first, last) = (&steps[0].key, &steps[steps.len() - 1].key);
    let range = Keys::between(first, [&last[..], &[0]].concat());
    for _ in 0..MAX_ATTEMPTS {
        // The survey is as old as the question to the user.
        let Some(revision) = skip_changed(client, range.clone(), steps).await? else { break };

        let (mut guards, writes) = parts(steps);
        guards.insert(0, unwritten_since(range.clone(), revision));
        match send(client, nested(&guards, &writes)).await? {
            Some(response) if response.succeeded => return Ok(Some(response.revision())),
            Some(_) => {}
            None => break,
        }
    }
    Ok(None)
}

/// Returns the guards and the writes of the steps. The guards of existing keys come first, since the compare
/// of a range does not see their deletes.
fn parts(steps: &[Step]) -> (Vec<Compare>, Vec<RequestOp>) {
    let mut steps = Vec::from_iter(steps.iter().filter(|step| step.action.is_write()));
    let writes = steps.iter().copied().map(operation).collect();
    steps.sort_by_key(|step| step.expected == 0);
    (steps.into_iter().map(guard).collect(), writes)
}

/// Sends a transaction. Returns `None` for a refusal that batches can avoid.
async fn send(client: &Client, request: TxnRequest) -> Result<Option<TxnResponse>, Error> {
    match client.txn(request).await {
        Err(error) if exceeds_limits(&error) || error.is_not_found() => Ok(None),
        response => response.map(Some),
    }
}

/// Skips the steps whose keys have changed. Returns the revision at which the others were as expected, or
/// `None` if the range is too large to compare or was compacted during the read.
async fn skip_changed(
    client: &Client,
    range: Keys,
    steps: &mut [Step],
) -> Result<Option<u64>, Error> {
    let mut pages = client.pages(RangeRequest::new(range).keys_only());
    let mut revisions = BTreeMap::new();
    loop {
        match pages.next().await {
            Ok(Some(_)) if pages.total() > MAX_GUARDED_KEYS as u64 => return Ok(None),
            Ok(Some(page)) => {
                revisions.extend(page.iter().map(|it| (it.key.clone(), it.revision())))
            }
            Ok(None) => break,
            Err(error) if error.is_compacted() => return Ok(None),
            Err(error) => return Err(error),
        }
    }

    for step in steps {
        if revisions.get(&step.key).copied().unwrap_or(0) != step.expected {
            step.action = Action::SkipWritten;
        }
    }
    Ok(Some(pages.revision()))
}

/// Writes the next steps in one transaction. A step whose key or lease has changed becomes a skip.
async fn write_batch(
    client: &Client,
    steps: &mut [Step],
    done: &mut Done,
    policy: Policy,
) -> Result<(), CliError> {
    let (mut count, mut bytes) = (0, 0);
    for step in steps[done.steps..].iter().take(done.most_steps.unwrap_or(BATCH_KEYS)) {
        bytes += step.bytes();
        // A large value may fit only into a transaction of its own.
        if count > 0 && bytes > BATCH_BYTES {
            break;
        }
        count += 1;
    }
    let batch = steps[done.steps..][..count].iter_mut();
    let mut batch: Vec<_> = batch.filter(|step| step.action.is_write()).collect();
    let request = batch
        .iter()
        .map(|step| TxnRequest::new().when(guard(step)).then(operation(step)))
        .fold(TxnRequest::new(), TxnRequest::then);
    let response = match client.txn(request).await {
        Err(error) if error.is_not_found() => {
            let ended =
                ended(client, batch.iter().filter_map(|step| step.lease()).collect()).await?;
            batch.iter_mut().for_each(|step| step.note_ended(&ended, policy));
            let problem = || failed!("a lease was revoked and granted again");
            return if ended.is_empty() { Err(problem()) } else { Ok(()) };
        }
        // The servers have lower limits than the defaults.
        Err(error) if count > 1 && exceeds_limits(&error) => {
            done.most_steps = Some(count / 2);
            return Ok(());
        }
        response => response?,
    };
    for (step, inner) in batch.into_iter().zip(response.inner()) {
        if inner.succeeded {
            let last = response.revision();
            done.revisions = Some((done.revisions.map_or(last, |(first, _)| first), last));
            done.written += 1;
        } else {
            step.action = Action::SkipWritten;
        }
    }
    done.steps += count;
    Ok(())
}

/// Returns a comparison that is true if the key is still as the survey found it.
fn guard(step: &Step) -> Compare {
    Compare::revision(&step.key).equals(step.expected)
}

fn operation(step: &Step) -> RequestOp {
    match &step.before {
        Some(it) => PutRequest::new(&step.key, it.value.clone()).lease(it.lease).into(),
        None => DeleteRangeRequest::new(&step.key).into(),
    }
}

/// Returns those of the leases that have ended.
pub(super) async fn ended(
    client: &Client,
    leases: BTreeSet<i64>,
) -> Result<BTreeSet<i64>, CliError> {
    let (mut ended, bar) = (BTreeSet::new(), progress(Some(leases.len() as u64)));
    for id in bar.wrap_iter(leases.into_iter()) {
        match client.time_to_live(id, false).await {
            Err(error) if error.is_not_found() => _ = ended.insert(id),
            found => _ = found?,
        }
    }
    bar.finish_and_clear();
    Ok(ended)
}
