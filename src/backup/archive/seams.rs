//! Restores the revisions between a reconnect point (‖) and the next base backup. At a reconnect point, the archiver could not prove that the source cluster still had the same history.
//!
//! ```text
//!   log     ── 100 ──────── 250 ‖ 251 ──────── 400 ──
//!   bases      ^ replayed              ^ wanted  ^ compared
//! ```
//!
//! A rebuilt etcd keeps its cluster id, so each new connection to etcd is a reconnect point. An archive of mökv rarely has one. The history in the next base backup usually includes the revisions since the reconnect. They are then restored from that backup, with its users and leases, and this module is not needed.
//!
//! Otherwise the log is replayed from an earlier base backup. Most reconnects reach the same cluster, so a restore accepts the replay if continuing it up to the next base backup gives the same keys as that backup. It still warns, because later writes may have overwritten everything that differed.

use std::collections::BTreeMap;

use super::catalog::{Catalog, has_state, is_seam};
use super::events::Events;
use super::layout::Base;
use super::moment::{Crossing, Mark, Reason, Refusal};
use super::reader::Host;
use crate::backup::Backup;
use crate::backup::limits::hash;
use crate::proto::mvccpb::KeyValue;

/// Maps the hash of each live key to the hash of its current version, so that two states can be compared in little memory.
#[derive(Default, PartialEq, Eq)]
struct KeyHashes(BTreeMap<u64, u64>);

impl KeyHashes {
    fn add(&mut self, version: KeyValue) {
        match version.version {
            0 => self.0.remove(&hash(&version.key)),
            _ => self.0.insert(hash(&version.key), hash(&Events::from_iter([version]).0)),
        };
    }
}

impl Catalog {
    /// Returns the replay path to a revision that is in no restorable span, if only reconnect points separate it from an earlier base backup.
    #[must_use]
    pub fn crossing(&self, revision: u64) -> Option<Crossing> {
        if self.spans.iter().any(|it| (it.first.revision..=it.last.revision).contains(&revision)) {
            return None;
        }

        // Find the series of runs that are joined by reconnect points and include the revision.
        let mut chains = self.runs.chunk_by(|one, next| is_seam(one, next) && one.era < next.era);
        let (chain, at) = chains.find_map(|chain| {
            Some((chain, chain.iter().position(|run| has_state(run, revision))?))
        })?;

        let (before, after) = chain.split_at(at);
        let [mut earlier, later] = [before, after].map(|runs| {
            let is_within =
                |base: &Base| self.run_of(base).is_some_and(|at| runs.contains(&self.runs[at]));
            Vec::from_iter(self.bases.iter().copied().filter(is_within))
        });

        if earlier.is_empty() {
            // A base backup that replaced the log on a full volume has an epoch of its own, so no run continues it. Match it by its revision instead.
            let is_start = |base: &&Base| {
                base.revision < revision && chain.iter().any(|run| has_state(run, base.revision))
            };
            earlier.extend(self.bases.iter().filter(is_start));
        }

        earlier.reverse();
        let last = after.last().map(|run| Mark { revision: run.last(), time_ms: run.to_ms })?;
        let eras = chain[0].era..=after[0].era;
        (!earlier.is_empty()).then_some(Crossing { last, eras, earlier, later })
    }

    /// Returns the replay path to a revision, if a later base backup can confirm it or the user has passed `--cross-seams`.
    pub(super) fn usable_crossing(&self, revision: u64) -> Option<Crossing> {
        self.crossing(revision).filter(|it| self.trusts_seams || !it.later.is_empty())
    }

    /// Checks that the source was not replaced along a replay path. Applies the log to the keys of `backup`, which was read from `base`, and compares the result with the next intact base backup. Returns the warning to show for a restore of `revision`.
    pub(super) fn check_crossing(
        &self,
        (revision, crossing): (u64, &Crossing),
        (base, backup): (&Base, &mut Backup),
        host: &impl Host,
    ) -> Result<String, Refusal> {
        let refused = |reason| Refusal { reason, ..self.outside(revision) };
        let seam =
            format!("revision {revision} follows a seam, where an archiver had to reconnect");

        for next in &crossing.later {
            let expected = match self.open_base(next, host) {
                Ok(mut backup) => self.key_hashes(next, &mut backup, host)?,
                Err(loss) if loss.is_loss() => continue,
                Err(error) => return Err(self.broken(0, error)),
            };

            let mut keys = self.key_hashes(base, backup, host)?;
            let last = next.revision;
            let replayed = self.changes(base.revision + 1, last).try_for_each(|part| {
                part?.changes.iter().flat_map(|it| it.events()).for_each(|it| keys.add(it));
                Ok(())
            });

            match replayed {
                Ok(()) if keys == expected => {
                    return Ok(format!(
                        "{seam}; the log leads on to the keys of the base at revision {last}, so the \
                         source is taken to be the same"
                    ));
                }
                Ok(()) if next.era == *crossing.eras.end() => {
                    return Err(refused(Reason::Replaced));
                }
                // The history may diverge, or the log be corrupt, only after `revision`, so nothing is proven either way.
                Ok(()) => break,
                Err(Refusal { reason: Reason::Unreadable(it), .. }) if it.is_loss() => break,
                Err(refusal) => return Err(refusal),
            }
        }

        match self.trusts_seams {
            true => {
                Ok(format!("{seam}; if the source was replaced then, this mixes two histories"))
            }
            false => Err(refused(Reason::Seam)),
        }
    }

    fn key_hashes(
        &self,
        base: &Base,
        backup: &mut Backup,
        host: &impl Host,
    ) -> Result<KeyHashes, Refusal> {
        let failed = |error| self.broken(base.revision, self.base_failed(base, error));
        let mut keys = KeyHashes::default();
        for version in backup.versions(host.progress()).map_err(failed)? {
            keys.add(version.map_err(failed)?);
        }
        Ok(keys)
    }
}
