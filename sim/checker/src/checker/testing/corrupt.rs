//! Injects one anomaly into a linearizable history, to test that the checker rejects the result.
//!
//! Each anomaly should be observable: for example, a read returns a value that was overwritten
//! before the read began. An indeterminate write may still make the history linearizable, so the
//! reference checker in `oracle.rs` decides whether it is. A key is removed from a result only if
//! no indeterminate delete can explain that, because our checker is incomplete in that case and
//! could disagree with the reference.

use crate::history::{
    CallResult, ClientCall, ClientHistory, ClientOperation, WorkloadKey, WorkloadValue,
};
use mokv::prng::Prng;
use mokv::types::Revision;

/// A value with its revision.
type VersionedValue = (WorkloadValue, Revision);

/// The kinds of anomalies that can be injected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum InjectedAnomaly {
    /// A read returns a value that was overwritten before the read began.
    StaleRead,
    /// An acknowledged write is lost: the reads that observed it return the previous value instead.
    LostWrite,
    /// A read returns a value that is written after the read has ended.
    FutureRead,
    /// A write takes up two revisions.
    DuplicatedEffect,
    /// An overwritten value reappears with a new revision.
    Resurrection,
    /// The revisions of two writes that did not overlap in time are swapped.
    SwappedWrites,
    /// A read returns the value of another key.
    OtherKey,
    /// A read returns a value that was never written.
    PhantomValue,
    /// A read misses a key that exists.
    PhantomDelete,
    /// A list is not a consistent snapshot: one entry is from another point in time.
    InconsistentList,
    /// A list misses a key.
    ListMissesKey,
    /// A read returns a value that was deleted.
    LostDelete,
    /// Two writes have the same revision.
    RevisionReused,
    /// A read returns the correct value with a wrong revision.
    WrongRevision,
    /// A write whose value was read is reported as not done.
    NotDoneIsRead,
}

impl InjectedAnomaly {
    pub(super) const ALL: [InjectedAnomaly; 15] = [
        InjectedAnomaly::StaleRead,
        InjectedAnomaly::LostWrite,
        InjectedAnomaly::FutureRead,
        InjectedAnomaly::DuplicatedEffect,
        InjectedAnomaly::Resurrection,
        InjectedAnomaly::SwappedWrites,
        InjectedAnomaly::OtherKey,
        InjectedAnomaly::PhantomValue,
        InjectedAnomaly::PhantomDelete,
        InjectedAnomaly::InconsistentList,
        InjectedAnomaly::ListMissesKey,
        InjectedAnomaly::LostDelete,
        InjectedAnomaly::RevisionReused,
        InjectedAnomaly::WrongRevision,
        InjectedAnomaly::NotDoneIsRead,
    ];

    /// Returns `history` with this fault, or `None` if the fault does not apply to it.
    pub(super) fn inject_into(
        self,
        history: &ClientHistory,
        prng: &mut Prng,
    ) -> Option<ClientHistory> {
        let mut corrupted = history.clone();
        let editor = HistoryEditor { history: &mut corrupted };
        let done = match self {
            InjectedAnomaly::StaleRead => editor.stale_read(prng),
            InjectedAnomaly::LostWrite => editor.lost_write(prng),
            InjectedAnomaly::FutureRead => editor.future_read(prng),
            InjectedAnomaly::DuplicatedEffect => editor.duplicated_effect(prng),
            InjectedAnomaly::Resurrection => editor.resurrection(prng),
            InjectedAnomaly::SwappedWrites => editor.swapped_writes(prng),
            InjectedAnomaly::OtherKey => editor.other_key(prng),
            InjectedAnomaly::PhantomValue => editor.phantom_value(prng),
            InjectedAnomaly::PhantomDelete => editor.phantom_delete(prng),
            InjectedAnomaly::InconsistentList => editor.inconsistent_list(prng),
            InjectedAnomaly::ListMissesKey => editor.list_misses_key(prng),
            InjectedAnomaly::LostDelete => editor.lost_delete(prng),
            InjectedAnomaly::RevisionReused => editor.revision_reused(prng),
            InjectedAnomaly::WrongRevision => editor.wrong_revision(prng),
            InjectedAnomaly::NotDoneIsRead => editor.not_done_is_read(prng),
        };
        done.map(|()| corrupted)
    }
}

struct HistoryEditor<'a> {
    history: &'a mut ClientHistory,
}

/// A write that was acknowledged.
#[derive(Clone, Copy)]
struct AckedWrite {
    id: usize,
    key: WorkloadKey,
    value: Option<WorkloadValue>,
    revision: Revision,
    invoked_us: u64,
    completed_us: u64,
}

/// A `Get` that completed successfully.
#[derive(Clone, Copy)]
struct CompletedRead {
    id: usize,
    key: WorkloadKey,
    found: Option<VersionedValue>,
    invoked_us: u64,
    completed_us: u64,
}

impl HistoryEditor<'_> {
    fn stale_read(mut self, prng: &mut Prng) -> Option<()> {
        let writes = self.writes();
        let reads = self.reads();
        let old_for = |read: &CompletedRead| {
            let before =
                writes.iter().filter(|w| w.key == read.key && w.completed_us < read.invoked_us);
            let newest = before.clone().map(|write| write.revision).max()?;
            let old = before.filter(|write| write.revision < newest && write.value.is_some());
            pick(old.copied().collect(), prng)
        };
        let mut pairs: Vec<(CompletedRead, AckedWrite)> = Vec::new();
        let mut old_for = old_for;
        for read in &reads {
            pairs.extend(old_for(read).map(|old| (*read, old)));
        }
        let (read, old) = pick(pairs, prng)?;
        self.set_read(read.id, old.found());
        Some(())
    }

    fn lost_write(mut self, prng: &mut Prng) -> Option<()> {
        let writes = self.writes();
        let reads = self.reads();
        let is_missed = |write: &AckedWrite| {
            let found = write.found();
            reads
                .iter()
                .any(|r| found.is_some() && r.found == found && write.completed_us < r.invoked_us)
        };
        let lost = pick(writes.iter().copied().filter(is_missed).collect(), prng)?;
        let before = writes.iter().filter(|w| w.key == lost.key && w.revision < lost.revision);
        let previous = before.max_by_key(|write| write.revision).and_then(AckedWrite::found);
        for read in reads.iter().filter(|read| read.found == lost.found()) {
            self.set_read(read.id, previous);
        }
        Some(())
    }

    fn future_read(mut self, prng: &mut Prng) -> Option<()> {
        let writes = self.writes();
        let (read, write) = self.pair(prng, |read| {
            let key = read.key;
            let completed_us = read.completed_us;
            let later = writes.iter().copied();
            later
                .filter(|w| w.key == key && w.value.is_some() && completed_us < w.invoked_us)
                .collect()
        })?;
        self.set_read(read.id, write.found());
        Some(())
    }

    fn duplicated_effect(mut self, prng: &mut Prng) -> Option<()> {
        let last = self.writes().iter().map(|write| write.revision).max()?;
        let twice = prng.below(last.0) + 1;
        self.renumber(|at| if at.0 > twice { Revision(at.0 + 1) } else { at });
        Some(())
    }

    fn resurrection(mut self, prng: &mut Prng) -> Option<()> {
        let writes = self.writes();
        let reads = self.reads();
        let victim = pick(reads.into_iter().filter(|read| read.found.is_some()).collect(), prng)?;
        let (_, read_revision) = victim.found?;
        let older = writes
            .into_iter()
            .filter(|w| w.key == victim.key && w.value.is_some() && w.revision < read_revision);
        let (value, _) = pick(older.collect(), prng)?.found()?;
        self.renumber(|at| if at > read_revision { Revision(at.0 + 1) } else { at });
        self.set_read(victim.id, Some((value, Revision(read_revision.0 + 1))));
        Some(())
    }

    fn swapped_writes(mut self, prng: &mut Prng) -> Option<()> {
        let writes = self.writes();
        let first = pick(writes.clone(), prng)?;
        let later = writes.into_iter().filter(|w| first.completed_us < w.invoked_us).collect();
        let second = pick(later, prng)?;
        self.renumber(|at| match at {
            at if at == first.revision => second.revision,
            at if at == second.revision => first.revision,
            at => at,
        });
        Some(())
    }

    fn other_key(mut self, prng: &mut Prng) -> Option<()> {
        let writes = self.writes();
        let (read, write) = self.pair(prng, |read| {
            writes.iter().copied().filter(|w| w.key != read.key && w.value.is_some()).collect()
        })?;
        self.set_read(read.id, write.found());
        Some(())
    }

    fn phantom_value(mut self, prng: &mut Prng) -> Option<()> {
        let read = pick(self.reads(), prng)?;
        let revision = read.found.map_or(Revision(1), |(_, revision)| revision);
        self.set_read(read.id, Some((WorkloadValue(1_000_000), revision)));
        Some(())
    }

    fn phantom_delete(mut self, prng: &mut Prng) -> Option<()> {
        let found = self.reads().into_iter().filter(|read| read.found.is_some());
        let certain = found.filter(|read| !self.has_indeterminate_delete(read.key));
        let read = pick(certain.collect(), prng)?;
        self.set_read(read.id, None);
        Some(())
    }

    fn inconsistent_list(mut self, prng: &mut Prng) -> Option<()> {
        let writes = self.writes();
        let list = pick(self.lists(), prng)?;
        let other = pick(writes, prng)?;
        let listed = self.listed_mut(list);
        match other.found() {
            Some(found) => (listed.insert(other.key, found) != Some(found)).then_some(()),
            None => {
                listed.remove(&other.key)?;
                (!self.has_indeterminate_delete(other.key)).then_some(())
            }
        }
    }

    fn list_misses_key(mut self, prng: &mut Prng) -> Option<()> {
        let list = pick(self.lists(), prng)?;
        let listed = self.listed_mut(list);
        let key = pick(listed.keys().copied().collect(), prng)?;
        listed.remove(&key)?;
        (!self.has_indeterminate_delete(key)).then_some(())
    }

    fn lost_delete(mut self, prng: &mut Prng) -> Option<()> {
        let writes = self.writes();
        let reads = self.reads();
        let missing = reads.into_iter().filter(|read| read.found.is_none());
        let read = pick(missing.collect(), prng)?;
        let before =
            writes.iter().filter(|w| w.key == read.key && w.completed_us < read.invoked_us);
        let delete = before.max_by_key(|write| write.revision).filter(|w| w.value.is_none())?;
        let older = writes.iter().filter(|w| w.key == read.key && w.revision < delete.revision);
        let set = older.max_by_key(|write| write.revision).filter(|w| w.value.is_some())?;
        self.set_read(read.id, set.found());
        Some(())
    }

    fn revision_reused(self, prng: &mut Prng) -> Option<()> {
        let writes = self.writes();
        let one = pick(writes.clone(), prng)?;
        let other = pick(writes, prng)?;
        let (_, answer) = self.history.operations[one.id].returned.as_mut()?;
        *answer = CallResult::Written(other.revision);
        (one.id != other.id).then_some(())
    }

    fn wrong_revision(mut self, prng: &mut Prng) -> Option<()> {
        let found = self.reads().into_iter().filter(|read| read.found.is_some());
        let read = pick(found.collect(), prng)?;
        let (value, Revision(at)) = read.found?;
        self.set_read(read.id, Some((value, Revision(at + 1 + prng.below(2)))));
        Some(())
    }

    fn not_done_is_read(self, prng: &mut Prng) -> Option<()> {
        let writes = self.writes();
        let reads = self.reads();
        let is_observed =
            |w: &AckedWrite| w.value.is_some() && reads.iter().any(|r| r.found == w.found());
        let write = pick(writes.into_iter().filter(is_observed).collect(), prng)?;
        let (_, answer) = self.history.operations[write.id].returned.as_mut()?;
        *answer = CallResult::NotDone;
        Some(())
    }

    /// Picks a random pair of a read and one of the writes that `candidates_for` returns for that
    /// read.
    fn pair(
        &self,
        prng: &mut Prng,
        candidates_for: impl Fn(&CompletedRead) -> Vec<AckedWrite>,
    ) -> Option<(CompletedRead, AckedWrite)> {
        let reads = self.reads().into_iter();
        let pairs = reads
            .flat_map(|read| candidates_for(&read).into_iter().map(move |write| (read, write)));
        pick(pairs.collect(), prng)
    }

    /// Returns whether `key` has an indeterminate delete, which may have taken effect without a
    /// response.
    fn has_indeterminate_delete(&self, key: WorkloadKey) -> bool {
        self.history.operations.iter().any(|operation| {
            operation.call == ClientCall::Delete { key } && operation.completion().is_none()
        })
    }

    fn writes(&self) -> Vec<AckedWrite> {
        let operations = self.history.operations.iter().enumerate();
        operations.filter_map(|(id, operation)| AckedWrite::of(id, operation)).collect()
    }

    fn reads(&self) -> Vec<CompletedRead> {
        let operations = self.history.operations.iter().enumerate();
        operations.filter_map(|(id, operation)| CompletedRead::of(id, operation)).collect()
    }

    fn lists(&self) -> Vec<usize> {
        let operations = self.history.operations.iter().enumerate();
        let lists = operations.filter(|(_, operation)| {
            matches!(operation.returned, Some((_, CallResult::Listed(_))))
        });
        lists.map(|(id, _)| id).collect()
    }

    fn listed_mut(
        &mut self,
        id: usize,
    ) -> &mut std::collections::BTreeMap<WorkloadKey, VersionedValue> {
        match &mut self.history.operations[id].returned {
            Some((_, CallResult::Listed(listed))) => listed,
            other => unreachable!("a list returned {other:?}"),
        }
    }

    fn set_read(&mut self, id: usize, found: Option<VersionedValue>) {
        let (_, answer) = self.history.operations[id].returned.as_mut().expect("it was read");
        *answer = CallResult::Read(found);
    }

    /// Applies `change` to every revision in every response.
    fn renumber(&mut self, change: impl Fn(Revision) -> Revision) {
        for operation in &mut self.history.operations {
            match &mut operation.returned {
                Some((_, CallResult::Written(at) | CallResult::Read(Some((_, at))))) => {
                    *at = change(*at)
                }
                Some((_, CallResult::Listed(listed))) => {
                    listed.values_mut().for_each(|(_, at)| *at = change(*at));
                }
                Some((_, CallResult::Read(None) | CallResult::NotDone | CallResult::Unknown))
                | None => {}
            }
        }
    }
}

impl AckedWrite {
    fn of(id: usize, operation: &ClientOperation) -> Option<AckedWrite> {
        let (completed_us, CallResult::Written(revision)) = operation.completion()? else {
            return None;
        };
        let (key, value) = match operation.call {
            ClientCall::Set { key, value } => (key, Some(value)),
            ClientCall::Delete { key } => (key, None),
            _ => return None,
        };
        let revision = *revision;
        let invoked_us = operation.invoked_us;
        Some(AckedWrite { id, key, value, revision, invoked_us, completed_us })
    }

    /// Returns the value and revision that a read of this write returns, or `None` for a delete.
    fn found(&self) -> Option<VersionedValue> {
        self.value.map(|value| (value, self.revision))
    }
}

impl CompletedRead {
    fn of(id: usize, operation: &ClientOperation) -> Option<CompletedRead> {
        let ClientCall::Get { key } = operation.call else { return None };
        let (completed_us, CallResult::Read(found)) = operation.completion()? else { return None };
        Some(CompletedRead {
            id,
            key,
            found: *found,
            invoked_us: operation.invoked_us,
            completed_us,
        })
    }
}

fn pick<T: Clone>(items: Vec<T>, prng: &mut Prng) -> Option<T> {
    let at = (!items.is_empty()).then(|| prng.below(items.len() as u64) as usize)?;
    items.into_iter().nth(at)
}
