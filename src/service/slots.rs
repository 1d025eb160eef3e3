//! Defines a slab that maps the id of each open call to a value.
//!
//! A [`CallId`] has the *executor* (thread) of the call's connection, a small *slot* number that no
//! other open call of that executor has, and a *generation* that distinguishes the calls that use
//! one slot after another.

use super::call_id::CallId;

/// Values indexed first by the executor and then by the slot of a call id. An entry is the call's
/// generation and its value, so that the id of an ended call finds nothing.
pub(super) struct CallSlots<T>(Vec<Vec<Option<(u32, T)>>>);

impl<T> Default for CallSlots<T> {
    fn default() -> CallSlots<T> {
        CallSlots(Vec::new())
    }
}

impl<T> CallSlots<T> {
    pub(super) fn insert(&mut self, id: CallId, value: T) {
        let executor = usize::from(id.executor);
        let slot = id.slot as usize;
        if executor >= self.0.len() {
            self.0.resize_with(executor + 1, Vec::new);
        }
        let slots = &mut self.0[executor];
        if slot >= slots.len() {
            slots.resize_with(slot + 1, || None);
        }

        assert!(slots[slot].is_none(), "the slot of {id:?} is in use");
        slots[slot] = Some((id.generation, value));
    }

    /// Returns the value of a call, or `None` if that call has ended.
    pub(super) fn get(&self, id: CallId) -> Option<&T> {
        let (generation, value) =
            self.0.get(usize::from(id.executor))?.get(id.slot as usize)?.as_ref()?;
        (*generation == id.generation).then_some(value)
    }

    /// Returns the value of a call for modification, or `None` if that call has ended.
    pub(super) fn get_mut(&mut self, id: CallId) -> Option<&mut T> {
        self.slot(id)?.as_mut().map(|(_, value)| value)
    }

    /// Returns the value of a call that must be open. Panics if it has ended.
    pub(super) fn expect_mut(&mut self, id: CallId) -> &mut T {
        self.get_mut(id).expect("the call is open")
    }

    /// Removes the value of a call, and returns it.
    pub(super) fn take(&mut self, id: CallId) -> Option<T> {
        self.slot(id)?.take().map(|(_, value)| value)
    }

    /// Drops the value of an open call in place. Unlike `take`, this does not copy a large value.
    pub(super) fn remove(&mut self, id: CallId) {
        *self.slot(id).expect("the call is open") = None;
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (CallId, &T)> {
        (0..).zip(&self.0).flat_map(|(executor, slots)| {
            (0..).zip(slots).filter_map(move |(slot, entry)| {
                let (generation, value) = entry.as_ref()?;
                Some((CallId { executor, slot, generation: *generation }, value))
            })
        })
    }

    /// Returns the slot of `id`, or `None` if it is empty or belongs to another generation.
    fn slot(&mut self, id: CallId) -> Option<&mut Option<(u32, T)>> {
        let slot = self.0.get_mut(usize::from(id.executor))?.get_mut(id.slot as usize)?;
        let (owner, _) = slot.as_ref()?;
        (*owner == id.generation).then_some(slot)
    }
}
