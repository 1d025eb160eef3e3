//! Hashes a restored store, so that the initial members of a restored cluster can check whether
//! they have the same state.
//!
//! The hash is computed in steps, from *pages*: the consecutive parts in which a snapshot reads the
//! store.

use crate::store::{ReaderKind, StateHash, Store, StoreView};
use crate::types::RestoredState;

/// The number of bytes hashed in one step. The server has no clients yet, but must respond to the
/// other initial members between steps.
const STEP_BYTES: usize = 8 << 20;
/// The number of pages read in one step. A page is also limited to about a thousand keys, so a step
/// needs several pages if keys are small.
const STEP_PAGES: usize = 32;

/// Computes, in steps, a hash of everything that a snapshot of the store would contain.
#[derive(Debug)]
pub(in crate::replica::lifecycle::membership) struct RestoredStoreHasher {
    view: StoreView,
    hash: StateHash,
}

impl RestoredStoreHasher {
    pub(in crate::replica::lifecycle::membership) fn new(store: &mut Store) -> RestoredStoreHasher {
        RestoredStoreHasher {
            view: store.open_snapshot(ReaderKind::Snapshot),
            hash: StateHash(store.revision().0),
        }
    }

    /// Hashes the next part of the store. Returns the result once the whole store is hashed.
    pub(in crate::replica::lifecycle::membership) fn step(
        &mut self,
        store: &mut Store,
    ) -> Option<RestoredState> {
        for _ in 0..STEP_PAGES {
            let page = store
                .next_page(&mut self.view, STEP_BYTES / STEP_PAGES)
                .expect("a server's view never ends");
            self.hash = self.hash.plus(page.state_hash());
            if page.is_last {
                store.close(&self.view);
                let compacted = store.compacted().0;
                let format = store.format().0.into();
                return Some(RestoredState { hash: self.hash.0, compacted, format });
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Command, StoreFormat};

    #[test]
    fn one_step_hashes_many_pages_of_small_compacted_keys() {
        let mut store = Store::new(0, 8);
        store.replay(Command::Upgrade(StoreFormat::LATEST));
        (0..10_000).for_each(|key| {
            store.replay(Command::Set { key: key.to_string().into(), value: "".into() })
        });
        store.replay(Command::Compact(store.revision()));
        assert!(RestoredStoreHasher::new(&mut store).step(&mut store).is_some());
    }
}
