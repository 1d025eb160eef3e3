//! Polls both clusters, so that an idle mirror notices a replaced source or a lost checkpoint, and
//! can report its lag.

use std::collections::VecDeque;

use mokv_client::KeyValue;

use super::messages::{MirrorCall, MirrorOutbox};
use super::writer::TargetWriter;
use crate::cli::exit::CliError;

const INTERVAL_MS: u64 = 500;
/// The source counts as unreachable once a probe has taken this long.
const UNREACHABLE_MS: u64 = 3_000;
/// The maximum number of the source's revisions that are remembered. That covers one day.
const MAX_SAMPLES: usize = 2 * 24 * 3600;

#[derive(Default)]
pub(super) struct MirrorProbes {
    due_ms: u64,
    /// For the probe of the source in flight, its start and the mirror's position at that time.
    source_probe: Option<(u64, u64)>,
    /// For the read of the checkpoint in flight, the version that was expected at its start.
    checkpoint_read: Option<u64>,
    /// Revisions of the source, each with the time at which a probe first saw it, oldest first.
    samples: VecDeque<(u64, u64)>,
}

impl MirrorProbes {
    /// Starts the probes that are due. `position` is a revision that the source has reached.
    pub(super) fn advance(&mut self, position: u64, writer: &TargetWriter, out: &mut MirrorOutbox) {
        if out.now_ms < self.due_ms {
            return;
        }
        self.due_ms = out.now_ms + INTERVAL_MS;

        if self.source_probe.is_none() {
            self.source_probe = Some((out.now_ms, position));
            out.call(MirrorCall::ProbeSource);
        }
        // A busy writer compares the checkpoint anyway.
        if self.checkpoint_read.is_none() && writer.is_idle() {
            self.checkpoint_read = Some(writer.checkpoint.min_version);
            out.call(MirrorCall::ReadCheckpoint);
        }
    }

    /// Records the source's revision. Returns true if the source has gone back.
    pub(super) fn on_source_probed(&mut self, revision: u64, now_ms: u64) -> bool {
        let (_, position) = self.source_probe.take().expect("a probe is in flight");
        if self.samples.back().is_none_or(|(last, _)| *last != revision) {
            self.samples.push_back((revision, now_ms));
        }
        if self.samples.len() > MAX_SAMPLES {
            self.samples.pop_front();
        }
        revision < position
    }

    /// Fails if the checkpoint is unexpected. Ignores a read that has overlapped with a write.
    pub(super) fn on_checkpoint_read(
        &mut self,
        found: Option<&KeyValue>,
        writer: &TargetWriter,
    ) -> Result<(), CliError> {
        let is_unchanged = self.checkpoint_read.take() == Some(writer.checkpoint.min_version);
        if is_unchanged && writer.is_idle() { writer.checkpoint.check(found) } else { Ok(()) }
    }

    pub(super) fn is_source_unreachable(&self, now_ms: u64) -> bool {
        self.source_probe.is_some_and(|(since_ms, _)| now_ms >= since_ms + UNREACHABLE_MS)
    }

    /// Returns the age of the oldest change that is not yet written. It counts from the change's
    /// arrival, or from the first probe that saw its revision if that was earlier.
    pub(super) fn lag_ms(&self, writer: &TargetWriter, now_ms: u64) -> u64 {
        let Some(oldest) = writer.oldest_change() else { return 0 };
        let arrived_ms = oldest.arrived_ms.unwrap_or(now_ms);
        let newer = self.samples.iter().rev().take_while(|(seen, _)| *seen >= oldest.revision);
        now_ms - newer.map(|(_, seen_ms)| *seen_ms).fold(arrived_ms, u64::min)
    }
}
