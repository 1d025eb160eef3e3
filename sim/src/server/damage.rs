//! Corrupts the memory of a server process, and checks that a process reports only corruption that was really injected. Also checks that it writes the end mark of its log in time, which recovery needs to detect a lost end.

use super::{Action, Exit, Server, Turn};
use crate::violation::Property;
use mokv::prng::Prng;
use mokv::replica::Integrity;
use mokv::store::Version;

impl Server {
    /// Flips a bit of a random value in the store, and cancels all calls. Returns false if the store has no value or is still loading.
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

        self.flipped = store.get(key).cloned();
        for id in self.calls.keys().copied().collect::<Vec<_>>() {
            self.cancel(id, now_ms);
        }
        true
    }

    /// Writes a key directly into the store, bypassing the log. The store then differs from the other members' stores, although all its checksums are valid.
    #[cfg(test)]
    pub(crate) fn diverge(&mut self, key: &'static str) {
        let store = self.service.tamper().tamper_with_store();
        store.apply(&mokv::types::Command::Set { key: key.into(), value: key.into() });
        self.flipped = store.get(key.as_bytes()).cloned();
    }

    /// Returns whether the simulator has corrupted this server's memory.
    pub(crate) fn is_flipped(&self) -> bool {
        self.flipped.is_some()
    }

    /// Returns whether the corrupted value was overwritten or deleted before the server detected the corruption.
    pub(crate) fn has_lost_flip(&self) -> bool {
        let store = self.service.replica().store();
        self.flipped.as_ref().is_some_and(|it| store.get(it.key()) != Some(it))
            && !store.is_damaged()
    }

    /// Exits so that the next start heals. Reports a violation if no corruption was injected.
    pub(super) fn stop_to_heal(&mut self, is_on_disk: bool, turn: &mut Turn<'_>) {
        let is_damaged = if is_on_disk { turn.disk.has_rotted() } else { self.is_flipped() };
        if !is_damaged {
            turn.watch.report(Property::Healing, format!("{} stops without any damage", self.id));
        }
        self.is_fenced = true;
        turn.actions.push(Action::Exit(Exit::Damaged { is_on_disk }));
    }

    /// Records the block that the server is about to acknowledge, and checks that the end mark already names its segment. Otherwise recovery could not detect the loss of that segment.
    pub(super) fn acknowledges(&mut self, turn: &mut Turn<'_>) {
        self.acknowledged = turn.disk.last_durable_block();
        if !turn.disk.is_segment_marked() {
            let detail = format!("{} acknowledges a block of a segment without a mark", self.id);
            turn.watch.report(Property::Durability, detail);
        }
    }

    /// Checks that the end mark of a cleanly stopping process covers every block that it has acknowledged.
    pub(super) fn check_last_mark(&self, turn: &mut Turn<'_>) {
        if !turn.disk.is_marked(self.acknowledged) {
            let detail = format!("{} stops without a mark for {:?}", self.id, self.acknowledged);
            turn.watch.report(Property::Durability, detail);
        }
    }

    /// Checks that the corruption which a server reports was really injected.
    pub(super) fn check_finding(&self, event: Integrity, turn: &mut Turn<'_>) {
        let is_true = match event {
            Integrity::FileDamaged(_) => turn.disk.has_rotted(),
            Integrity::MemoryDamaged => self.is_flipped(),
            _ => true,
        };
        if !is_true {
            turn.watch.report(Property::Healing, format!("{} finds {event:?} in error", self.id));
        }
    }
}
