//! Deletes what no restore within the retention time needs.

use std::io;
use std::sync::Arc;

use super::layout::{Base, Bucket, Error, Timeline};

/// The result of a pruning.
#[derive(Debug, Default)]
pub struct Pruned {
    /// The number of deleted objects.
    pub objects: usize,
    /// The bases that are lost, for which earlier ones were kept.
    pub losses: Vec<Error>,
}

/// Deletes all that precedes the newest base from before `cutoff_ms`, once that base is read back intact.
/// Then deletes earlier timelines that have nothing from after that time.
///
/// # Errors
/// When the bucket fails. The next pruning continues the work.
pub fn prune(bucket: &Arc<dyn Bucket>, number: u32, cutoff_ms: u64) -> Result<Pruned, Error> {
    let (timeline, mut pruned) = (Timeline::new(bucket, number), Pruned::default());
    let bases = timeline.bases()?;
    let mut ended = Vec::new();
    for other in Timeline::all(bucket)?.into_iter().filter(|it| it.number < number) {
        if has_ended(&other, cutoff_ms)? {
            ended.push(other);
        }
    }
    for (kept, base) in bases.iter().enumerate().rev().filter(|(_, it)| it.time_ms <= cutoff_ms) {
        if kept == 0 && ended.is_empty() {
            break;
        }
        match timeline.read_base(base, io::sink(), |_| {}) {
            Err(loss) if loss.is_loss() => pruned.losses.push(loss),
            read => {
                read?;
                pruned.objects = delete(&timeline, &bases[..kept], Some(base.revision))?;
                for other in &ended {
                    pruned.objects += delete(other, &other.bases()?, None)?;
                }
                break;
            }
        }
    }
    Ok(pruned)
}

/// Returns true if a timeline has objects, and all are from before `cutoff_ms`.
fn has_ended(timeline: &Timeline, cutoff_ms: u64) -> Result<bool, Error> {
    let bases = timeline.bases()?;
    if bases.iter().any(|base| base.time_ms > cutoff_ms) {
        return Ok(false);
    }
    let logs = timeline.logs_from(bases.last().map_or(0, |base| base.revision), &bases)?;
    for (first, _) in logs.iter().rev() {
        match timeline.segment(*first) {
            Err(error) if error.is_loss() => {}
            read => return Ok(read?.0.time_ms <= cutoff_ms),
        }
    }
    Ok(!bases.is_empty() || !logs.is_empty())
}

/// Deletes `bases`, and then the log before the segment with the revision `kept`, oldest first.
fn delete(timeline: &Timeline, bases: &[Base], kept: Option<u64>) -> io::Result<usize> {
    let mut logs = timeline.logs_from(0, &[])?;
    if let Some(kept) = kept {
        logs.truncate(logs.partition_point(|(first, _)| *first <= kept).saturating_sub(1));
    }
    let names = bases.iter().map(|base| timeline.base_name(base));
    let mut names = names.chain(logs.iter().map(|(first, _)| timeline.log_name(*first)));
    names.try_for_each(|name| timeline.delete(&name))?;
    Ok(bases.len() + logs.len())
}
