//! Lends the store to readers, so that they cannot change its replicated state.
//!
//! Views and paused reads pin versions, so they need a mutable store. Only the log may change keys, leases and
//! users, or the members would differ.

use std::ops::Deref;

use super::{
    Changes, Expiry, Hold, LeasedKeys, Page, Query, Reader, Reading, Store, StoreError, View,
    Watched,
};
use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
use crate::types::Revision;

/// A store with only its methods for reading.
#[derive(Debug)]
pub struct StoreReads<'a>(&'a mut Store);

impl<'a> From<&'a mut Store> for StoreReads<'a> {
    fn from(store: &'a mut Store) -> StoreReads<'a> {
        StoreReads(store)
    }
}

impl Deref for StoreReads<'_> {
    type Target = Store;

    fn deref(&self) -> &Store {
        self.0
    }
}

/// Defines methods that call those of the store.
macro_rules! lend {
    ($(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)+) => {$(
        #[doc = concat!("Calls [`Store::", stringify!($name), "`].")]
        pub fn $name(&mut self, $($argument: $type),*) $(-> $result)? {
            self.0.$name($($argument),*)
        }
    )+};
}

impl StoreReads<'_> {
    lend! {
        fn open_view(revision: Option<Revision>) -> Result<View, StoreError>;
        fn retain_pages(view: &View);
        fn next_page(view: &mut View, max_bytes: usize) -> Option<Page>;
        fn close(view: &View);

        fn hold(from: Revision, reader: Reader) -> Hold;
        fn exempt(hold: &Hold, revision: Revision);
        fn release(hold: &Hold);

        fn read_on(reading: &mut Reading, max_work: usize) -> Result<bool, StoreError>;
        fn give_up(reading: &mut Reading);
        fn search_lease(id: i64) -> LeasedKeys;

        fn query_at_once(request: TxnRequest, max_work: usize) -> Result<Option<TxnResponse>, StoreError>;
        fn query(request: TxnRequest) -> (Query, Hold);
        fn query_on(query: &mut Query, max_work: usize) -> Result<Option<(TxnResponse, Revision)>, StoreError>;

        fn set_watched(watched: Option<Watched>);
        fn take_changes() -> Option<Changes>;
        fn take_expiries(collects: bool) -> Vec<Expiry>;
    }
}
