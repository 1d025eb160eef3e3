//! Corrupts the memory of a server process, and checks that a process reports only corruption that
//! was really injected. Also checks that it writes the end mark of its log in time, which recovery
//! needs to detect a lost end.

use super::{ExitReason, IterationContext, ProcessAction, SimServer};
use crate::violation::CheckedProperty;
use mokv::prng::Prng;
use mokv::replica::IntegrityEvent;
use mokv::store::Version;

/// The place where a server has found corruption.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CorruptionSite {
    Disk,
    Memory,
}

impl SimServer {
    /// Flips a bit of a random value in the store, and cancels all calls. Returns false if the
    /// store has no value or is still loading.
    pub(crate) fn flip_bit(&mut self, prng: &mut Prng, now_ms: u64) -> bool {
        if self.service.replica().is_loading() {
            return false;
        }

        let store = self.service.tamper().tamper_with_store();
        let Ok(mut view) = store.open_view(None) else { return false };
        let versions = store.next_page(&mut view, usize::MAX).unwrap_or_default().versions;
        store.close(&view);
        let version = versions.get(prng.below(versions.len().max(1) as u64) as usize);
        let Some(key) = version.map(Version::key).filter(|key| store.flip_bit(key)) else {
            return false;
        };

        self.corrupt_version = store.get(key).cloned();
        for id in self.calls.keys().copied().collect::<Vec<_>>() {
            self.cancel(id, now_ms);
        }
        true
    }

    /// Writes a key directly into the store, bypassing the log. The store then differs from the
    /// other members' stores, although all its checksums are valid.
    #[cfg(test)]
    pub(crate) fn diverge(&mut self, key: &'static str) {
        let store = self.service.tamper().tamper_with_store();
        store.apply(&mokv::types::Command::Set { key: key.into(), value: key.into() });
        self.corrupt_version = store.get(key.as_bytes()).cloned();
    }

    /// Returns whether the simulator has corrupted this server's memory.
    pub(crate) fn has_corrupt_memory(&self) -> bool {
        self.corrupt_version.is_some()
    }

    /// Returns whether the corrupted value was overwritten or deleted before the server detected
    /// the corruption.
    pub(crate) fn is_corruption_overwritten(&self) -> bool {
        let store = self.service.replica().store();
        self.corrupt_version
            .as_ref()
            .is_some_and(|version| store.get(version.key()) != Some(version))
            && !store.is_corrupt()
    }

    /// Exits so that the next start heals. Reports a violation if no corruption was injected.
    pub(super) fn stop_to_heal(&mut self, site: CorruptionSite, ctx: &mut IterationContext<'_>) {
        let is_on_disk = site == CorruptionSite::Disk;
        let is_corrupt =
            if is_on_disk { ctx.disk.has_runtime_bit_rot() } else { self.has_corrupt_memory() };
        if !is_corrupt {
            ctx.invariants
                .report(CheckedProperty::Healing, format!("{} stops without any damage", self.id));
        }
        self.is_dead = true;
        ctx.actions.push(ProcessAction::ExitReason(ExitReason::Corrupt { is_on_disk }));
    }

    /// Records the block that the server is about to acknowledge, and checks that the end mark
    /// already names its segment. Otherwise recovery could not detect the loss of that segment.
    pub(super) fn check_segment_marked(&mut self, ctx: &mut IterationContext<'_>) {
        self.acknowledged_block = ctx.disk.last_durable_block();
        if !ctx.disk.is_segment_marked() {
            let detail = format!("{} acknowledges a block of a segment without a mark", self.id);
            ctx.invariants.report(CheckedProperty::Durability, detail);
        }
    }

    /// Checks that the end mark of a cleanly stopping process covers every block that it has
    /// acknowledged.
    pub(super) fn check_final_end_mark(&self, ctx: &mut IterationContext<'_>) {
        if !ctx.disk.is_marked(self.acknowledged_block) {
            let detail =
                format!("{} stops without a mark for {:?}", self.id, self.acknowledged_block);
            ctx.invariants.report(CheckedProperty::Durability, detail);
        }
    }

    /// Checks that the corruption which a server reports was really injected.
    pub(super) fn check_integrity_event(
        &self,
        event: IntegrityEvent,
        ctx: &mut IterationContext<'_>,
    ) {
        let is_real = match event {
            IntegrityEvent::FileCorrupt(_) => ctx.disk.has_runtime_bit_rot(),
            IntegrityEvent::MemoryCorrupt => self.has_corrupt_memory(),
            _ => true,
        };
        if !is_real {
            ctx.invariants
                .report(CheckedProperty::Healing, format!("{} finds {event:?} in error", self.id));
        }
    }
}
