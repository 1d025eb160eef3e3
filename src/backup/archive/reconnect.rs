//! Restores the revisions between a reconnect point (‖) and the next base backup, which is a full
//! backup in the archive. At a *reconnect point*, which messages call a "seam", the archiver could
//! not prove that the source cluster still had the same history. Each one begins a new *epoch* of
//! the log.
//!
//! ```text
//!   log     ── 100 ──────── 250 ‖ 251 ──────── 400 ──
//!   bases      ^ replayed              ^ wanted  ^ compared
//! ```
//!
//! A rebuilt etcd keeps its cluster id, so each new connection to etcd is a reconnect point. An
//! archive of mökv rarely has one. The history in the next base backup usually includes the
//! revisions since the reconnect. They are then restored from that backup, with its users and
//! leases, and this module is not needed.
//!
//! Otherwise the log is replayed from an earlier base backup, along a *replay path*: a series of
//! *runs* (unbroken parts of the log) that only reconnect points separate. Most reconnects reach
//! the same cluster, so a restore accepts the replay if continuing it up to the next base backup
//! gives the same keys as that backup. It still warns, because later writes may have overwritten
//! everything that differed.

use std::collections::BTreeMap;

use super::catalog::{TimelineCatalog, has_state, is_contiguous};
use super::events::EncodedEvents;
use super::layout::BaseBackup;
use super::reader::ArchiveReaderHost;
use super::restore_point::{ReplayPath, TimedRevision, UnrestorablePoint, UnrestorableReason};
use crate::backup::VerifiedBackup;
use crate::backup::limits::hash;
use crate::proto::mvccpb::KeyValue;

/// Maps the hash of each live key to the hash of its current version, so that two states can be
/// compared in little memory.
#[derive(Default, PartialEq, Eq)]
struct KeyHashes(BTreeMap<u64, u64>);

impl KeyHashes {
    fn add(&mut self, version: KeyValue) {
        match version.version {
            0 => self.0.remove(&hash(&version.key)),
            _ => self.0.insert(hash(&version.key), hash(&EncodedEvents::from_iter([version]).0)),
        };
    }
}

impl TimelineCatalog {
    /// Finds a way to restore a revision that lies after a reconnect of the archiver, but before
    /// the next full backup: replaying the log from a backup before the reconnect. The cluster may
    /// have been replaced at the reconnect, so the result needs checking. Returns `None` if there
    /// is no such way, or if `revision` can be restored without one.
    #[must_use]
    pub fn replay_path(&self, revision: u64) -> Option<ReplayPath> {
        if self
            .spans
            .iter()
            .any(|span| (span.first.revision..=span.last.revision).contains(&revision))
        {
            return None;
        }

        // Find the chain of runs (unbroken parts of the log) that includes the revision. Within a
        // chain, no revision is missing between two runs.
        let mut chains =
            self.runs.chunk_by(|one, next| is_contiguous(one, next) && one.epoch < next.epoch);
        let (chain, index) = chains.find_map(|chain| {
            Some((chain, chain.iter().position(|run| has_state(run, revision))?))
        })?;

        let (before, after) = chain.split_at(index);
        let [mut earlier, later] = [before, after].map(|runs| {
            let is_within = |base: &BaseBackup| {
                self.run_of(base).is_some_and(|index| runs.contains(&self.runs[index]))
            };
            Vec::from_iter(self.bases.iter().copied().filter(is_within))
        });

        if earlier.is_empty() {
            // A backup that replaced the expired log on a full volume has an epoch number that no
            // segment shares, so the search by epoch above misses it. Accept any earlier backup
            // whose revision this part of the log continues.
            let is_start = |base: &&BaseBackup| {
                base.revision < revision && chain.iter().any(|run| has_state(run, base.revision))
            };
            earlier.extend(self.bases.iter().filter(is_start));
        }

        earlier.reverse();
        let last = after
            .last()
            .map(|run| TimedRevision { revision: run.last_revision(), time_ms: run.to_ms })?;
        let epochs = chain[0].epoch..=after[0].epoch;
        (!earlier.is_empty()).then_some(ReplayPath {
            last,
            epochs,
            earlier_bases: earlier,
            later_bases: later,
        })
    }

    /// Returns the part of the log that leads to `revision` across reconnects of the archiver, if a
    /// restore may use it. The cluster may have been replaced at a reconnect, so a later backup
    /// must exist to check the result against, unless the user has passed `--cross-seams`.
    pub(super) fn usable_replay_path(&self, revision: u64) -> Option<ReplayPath> {
        self.replay_path(revision)
            .filter(|path| self.trusts_reconnects || !path.later_bases.is_empty())
    }

    /// Checks that the cluster was not replaced at the archiver's reconnects between the backup
    /// `base` and `revision`. Applies the log to the keys of `backup`, which was read from `base`,
    /// up to the next intact backup, and requires the same keys as in that one. Returns the warning
    /// to show for a restore of `revision`.
    pub(super) fn check_replay_path(
        &self,
        (revision, path): (u64, &ReplayPath),
        (base, backup): (&BaseBackup, &mut VerifiedBackup),
        host: &impl ArchiveReaderHost,
    ) -> Result<String, UnrestorablePoint> {
        let error_for = |reason| UnrestorablePoint { reason, ..self.outside_spans_error(revision) };
        let reconnect_note =
            format!("revision {revision} follows a seam, where an archiver had to reconnect");

        for next in &path.later_bases {
            let expected = match self.open_base(next, host) {
                Ok(mut backup) => self.key_hashes(next, &mut backup, host)?,
                Err(loss) if loss.is_loss() => continue,
                Err(error) => return Err(self.unreadable_error(0, error)),
            };

            let mut keys = self.key_hashes(base, backup, host)?;
            let last = next.revision;
            let replayed = self.changes(base.revision + 1, last).try_for_each(|part| {
                part?
                    .changes
                    .iter()
                    .flat_map(|change| change.events())
                    .for_each(|event| keys.add(event));
                Ok(())
            });

            match replayed {
                Ok(()) if keys == expected => {
                    return Ok(format!(
                        "{reconnect_note}; the log leads on to the keys of the base at revision {last}, so the \
                         source is taken to be the same"
                    ));
                }
                Ok(()) if next.epoch == *path.epochs.end() => {
                    return Err(error_for(UnrestorableReason::SourceReplaced));
                }
                // The comparison is inconclusive: the keys differ, but the archiver reconnected
                // again between `revision` and the later backup, or a part of the log is lost.
                // Either may affect only revisions after the wanted one.
                Ok(()) => break,
                Err(UnrestorablePoint {
                    reason: UnrestorableReason::Unreadable(cause), ..
                }) if cause.is_loss() => break,
                Err(unrestorable) => return Err(unrestorable),
            }
        }

        match self.trusts_reconnects {
            true => Ok(format!(
                "{reconnect_note}; if the source was replaced then, this mixes two histories"
            )),
            false => Err(error_for(UnrestorableReason::UnconfirmedReconnect)),
        }
    }

    fn key_hashes(
        &self,
        base: &BaseBackup,
        backup: &mut VerifiedBackup,
        host: &impl ArchiveReaderHost,
    ) -> Result<KeyHashes, UnrestorablePoint> {
        let failed = |error| self.unreadable_error(base.revision, self.base_error(base, error));
        let mut keys = KeyHashes::default();
        for version in backup.versions(host.progress()).map_err(failed)? {
            keys.add(version.map_err(failed)?);
        }
        Ok(keys)
    }
}
