//! A handle that lets request handlers read the store without being able to change its replicated
//! state.
//!
//! A long read registers itself in the store, so that the old versions that it needs are not freed.
//! Reads therefore need mutable access to the store. But only log commands may change keys, leases
//! and users, or the members would diverge. The handle exposes only the mutating methods that reads
//! need.

use std::ops::Deref;

use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
use crate::store::{
    ExpiredLease, LeaseKeySearch, PublishedChanges, RangeRead, ReadOnlyTxn, ReaderKind,
    RevisionHold, Store, StoreError, StoreView, ViewPage, WatchedHistory,
};
use crate::types::Revision;

/// A mutable borrow of the store that exposes only the methods for reading.
#[derive(Debug)]
pub struct StoreReadHandle<'a>(&'a mut Store);

impl<'a> From<&'a mut Store> for StoreReadHandle<'a> {
    fn from(store: &'a mut Store) -> StoreReadHandle<'a> {
        StoreReadHandle(store)
    }
}

impl Deref for StoreReadHandle<'_> {
    type Target = Store;

    fn deref(&self) -> &Store {
        self.0
    }
}

/// Defines methods that forward to the store's methods of the same names.
macro_rules! forward {
    ($(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)+) => {$(
        #[doc = concat!("Calls [`Store::", stringify!($name), "`].")]
        pub fn $name(&mut self, $($argument: $type),*) $(-> $result)? {
            self.0.$name($($argument),*)
        }
    )+};
}

impl StoreReadHandle<'_> {
    forward! {
        fn open_view(revision: Option<Revision>) -> Result<StoreView, StoreError>;
        fn retain_pages(view: &StoreView);
        fn next_page(view: &mut StoreView, max_bytes: usize) -> Option<ViewPage>;
        fn close(view: &StoreView);

        fn hold(from: Revision, kind: ReaderKind) -> RevisionHold;
        fn exempt_history(hold: &RevisionHold, revision: Revision);
        fn release(hold: &RevisionHold);

        fn advance_read(reading: &mut RangeRead, max_work: usize) -> Result<bool, StoreError>;
        fn end_read(reading: &mut RangeRead);
        fn begin_lease_search(id: i64) -> LeaseKeySearch;

        fn try_query(request: TxnRequest, max_work: usize) -> Result<Option<TxnResponse>, StoreError>;
        fn begin_query(request: TxnRequest) -> (ReadOnlyTxn, RevisionHold);
        fn advance_query(query: &mut ReadOnlyTxn, max_work: usize) -> Result<Option<(TxnResponse, Revision)>, StoreError>;

        fn set_watched(watched: Option<WatchedHistory>);
        fn take_changes() -> Option<PublishedChanges>;
        fn take_expiries(collects: bool) -> Vec<ExpiredLease>;
    }
}
