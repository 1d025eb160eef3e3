//! A handle that lets request handlers read the store without being able to change its replicated state.
//!
//! Views and paused reads pin versions, so they need mutable access to the store. But only log commands may change keys, leases and users, or the members would diverge. The handle therefore exposes only the mutating methods that reads need.

use std::ops::Deref;

use super::{
    Changes, Expiry, Hold, LeasedKeys, Page, Query, Reader, Reading, Store, StoreError, View,
    Watched,
};
use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
use crate::types::Revision;

/// A mutable borrow of the store that exposes only the methods for reading.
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

/// Defines methods that forward to the store's methods of the same names.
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
