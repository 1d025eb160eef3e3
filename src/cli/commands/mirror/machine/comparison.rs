//! Makes the mirror's keys equal to the source's at one revision, from lists of both clusters. This
//! one procedure is the first copy, the repair after a compaction or an expired lease, and the
//! final comparison.
//!
//! 1. It checks that the source has not lost its data.
//! 2. It lists the target without values. A key with the revision that the mirror wrote has the
//!    value and the version that the ledger records.
//! 3. It lists the source, and writes the keys that differ from the ledger.
//! 4. It creates the candidates of locks and elections in the source's order.
//! 5. It deletes the keys that the source lacks. That comes last, so that a service which has
//!    registered under a new key is never missing.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use mokv_client::KeyValue;

use super::change::MirroredChange;
use super::ledger::MirrorLedger;
use super::messages::{ClusterPosition, MirrorCall, MirrorInput, MirrorOutbox, MirrorStream};
use super::settings::MirrorSettings;
use super::writer::TargetWriter;
use crate::cli::bulk::quota_phase::QuotaPhase;
use crate::cli::exit::CliError;

/// The maximum number of deletes that enter the backlog at once.
const MAX_QUEUED_DELETES: usize = 10_000;

/// The parameters of a comparison.
#[derive(Clone, Copy)]
pub(super) struct ComparisonPlan {
    /// The source's revision to copy, or `None` for its latest.
    pub(super) revision: Option<u64>,
    /// The source's revision up to which the mirror has read all changes, or 0 in the first copy.
    pub(super) position: u64,
    pub(super) phase: QuotaPhase,
    /// True if the revision is from after the operator's signal, so that the mirror may end at it.
    pub(super) is_final: bool,
}

pub(super) struct MirrorComparison {
    pub(super) plan: ComparisonPlan,
    step: ComparisonStep,
    /// The source's revision that is copied, once the source is checked.
    pub(super) revision: u64,
    pub(super) began_ms: u64,
    /// The keys of the source that were read so far, and the number of all.
    pub(super) progress: (u64, u64),
    /// True if the source has put a key after `plan.position`.
    pub(super) has_found_puts: bool,
    pub(super) has_found_deletes: bool,
    /// The target's creation revisions of the mirror's leased keys.
    create_revisions: BTreeMap<Box<[u8]>, i64>,
    /// The source's candidates, each with a flag that is true if it must be written.
    candidates: Vec<(MirroredChange, bool)>,
    /// The writes that put the candidates in order.
    candidate_writes: VecDeque<MirroredChange>,
    /// The last key whose delete was queued.
    last_deleted: Bytes,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ComparisonStep {
    /// Earlier changes are still being written.
    Draining,
    CheckingSource {
        queried_count: usize,
    },
    ListingTarget,
    ListingSource,
    WritingPuts,
    WritingInOrder,
    Done,
}

impl MirrorComparison {
    pub(super) fn new(plan: ComparisonPlan, now_ms: u64) -> MirrorComparison {
        MirrorComparison {
            plan,
            step: ComparisonStep::Draining,
            revision: 0,
            began_ms: now_ms,
            progress: (0, 0),
            has_found_puts: false,
            has_found_deletes: false,
            create_revisions: BTreeMap::new(),
            candidates: Vec::new(),
            candidate_writes: VecDeque::new(),
            last_deleted: Bytes::new(),
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.step == ComparisonStep::Done
    }

    pub(super) fn receive(
        &mut self,
        input: MirrorInput,
        settings: &MirrorSettings,
        writer: &mut TargetWriter,
        out: &mut MirrorOutbox,
    ) -> Result<(), CliError> {
        use ComparisonStep::{CheckingSource, ListingSource, ListingTarget};

        match (self.step, input) {
            (
                CheckingSource { queried_count },
                MirrorInput::SourceChecked { position, lost_count },
            ) => {
                settings.check_source_id(position)?;
                settings.check_loss(lost_count, queried_count)?;
                self.revision = self.plan.revision.unwrap_or(u64::MAX).min(position.revision);

                writer.ledger.begin_comparison();
                writer.is_concurrent = self.plan.position == 0;
                self.step = ListingTarget;
                out.read(Some(MirrorStream::TargetKeys { with_values: false }));
            }
            (ListingTarget, MirrorInput::Page { pairs, .. }) => {
                for pair in pairs {
                    if writer.ledger.mark_in_target(&pair) && pair.lease != 0 {
                        self.create_revisions.insert(pair.key[..].into(), pair.create_revision);
                    }
                }
            }
            (ListingTarget, MirrorInput::StreamEnded(_)) => {
                self.step = ListingSource;
                out.read(Some(MirrorStream::SourceKeys { revision: self.revision }));
            }
            (ListingSource, MirrorInput::Page { pairs, total }) => {
                self.progress = (self.progress.0 + pairs.len() as u64, total);
                pairs.into_iter().for_each(|pair| self.compare(pair, settings, writer));
            }
            (ListingSource, MirrorInput::StreamEnded(_)) => self.step = ComparisonStep::WritingPuts,
            _ => {}
        }
        Ok(())
    }

    /// Takes the next step that has waited for the writer, which must be idle. Returns whether
    /// there was one.
    pub(super) fn advance(
        &mut self,
        settings: &MirrorSettings,
        writer: &mut TargetWriter,
        out: &mut MirrorOutbox,
    ) -> bool {
        match self.step {
            ComparisonStep::Draining => {
                let reached =
                    ClusterPosition { id: settings.source_id, revision: self.plan.position };
                let copied = writer.ledger.sample().filter(|(_, revision)| *revision > 0);
                let query = settings.rollback_query(reached, copied);
                self.step = ComparisonStep::CheckingSource { queried_count: query.keys.len() };
                out.call(MirrorCall::CheckSource(query));
            }
            ComparisonStep::WritingPuts => {
                writer.is_concurrent = false;
                self.order_candidates(&writer.ledger);
                self.step = ComparisonStep::WritingInOrder;
            }
            // A candidate that must move is deleted only when it is its turn to be created again,
            // so that it is missing for just one commit.
            ComparisonStep::WritingInOrder
                if let Some(first) = self.candidate_writes.pop_front() =>
            {
                writer.backlog.push(first);
                while let Some(put) =
                    self.candidate_writes.pop_front_if(|next| next.value.is_some())
                {
                    writer.backlog.push(put);
                }
            }
            ComparisonStep::WritingInOrder => {
                let keys = writer.ledger.unlisted_keys(&self.last_deleted).take(MAX_QUEUED_DELETES);
                let keys = Vec::from_iter(keys);
                match keys.last() {
                    Some(last) => self.last_deleted = last.clone(),
                    None => self.step = ComparisonStep::Done,
                }
                self.has_found_deletes |= !keys.is_empty();
                keys.into_iter().for_each(|key| writer.backlog.push(MirroredChange::delete(key)));
            }
            _ => return false,
        }
        true
    }

    /// Compares a key of the source with the ledger, and queues its put if they differ.
    fn compare(&mut self, pair: KeyValue, settings: &MirrorSettings, writer: &mut TargetWriter) {
        let is_new = pair.revision() > self.plan.position;
        let Some(put) = MirroredChange::of_pair(pair, self.revision, &settings.prefixes) else {
            return;
        };
        self.has_found_puts |= is_new;

        let differs = writer.ledger.mark_in_source(&put);
        if put.rank.is_some() && self.plan.phase.admits(true) {
            // Slices of the response would keep its whole page in memory.
            let key = Bytes::copy_from_slice(&put.key);
            let value = put.value.as_deref().map(Bytes::copy_from_slice);
            self.candidates.push((MirroredChange { key, value, ..put }, differs));
        } else if differs && self.plan.phase.admits(writer.ledger.grows(&put)) {
            writer.backlog.push(MirroredChange { rank: None, ..put });
        }
    }

    /// Plans the writes after which the candidates of each parent have the source's order of
    /// creation. A new key always ranks last, so all candidates behind a missing or misplaced one
    /// are deleted and created again.
    fn order_candidates(&mut self, ledger: &MirrorLedger) {
        let mut candidates = std::mem::take(&mut self.candidates);
        candidates.sort_by(|(one, _), (other, _)| one.place().cmp(&other.place()));

        let has_same_parent = |(one, _): &(MirroredChange, bool),
                               (other, _): &(MirroredChange, bool)| {
            one.place().map(|(parent, _)| parent) == other.place().map(|(parent, _)| parent)
        };
        for queue in candidates.chunk_by(has_same_parent) {
            // The target's highest creation revision among the candidates that rank earlier.
            let mut floor = 0;
            for tied in queue.chunk_by(|(one, _), (other, _)| one.place() == other.place()) {
                let mut highest = floor;
                for (put, differs) in tied {
                    let created = self.create_revisions.get(&*put.key).copied();
                    if ledger.is_foreign(&put.key) || created.is_some_and(|created| created > floor)
                    {
                        highest = highest.max(created.unwrap_or(0));
                        let update = MirroredChange { rank: None, ..put.clone() };
                        self.candidate_writes.extend(differs.then_some(update));
                    } else {
                        highest = i64::MAX;
                        let delete = created.map(|_| MirroredChange::delete(put.key.clone()));
                        self.candidate_writes.extend(delete.into_iter().chain([put.clone()]));
                    }
                }
                floor = highest;
            }
        }
    }
}
