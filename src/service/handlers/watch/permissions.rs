//! Checks the permission of each watch, at its creation and after each change of the users or
//! roles.
//!
//! A stream can have very many watches. So after a change they are checked one *page* (a bounded
//! number) at a time, and `checking_from` holds the id at which to continue.

use super::WatchStream;
use crate::service::context::HandlerContext;
use crate::service::error::{ApiFamily, Error};
use crate::service::watchers::{KeyWatcher, WatcherSlot};
use crate::store::{EventFilter, KeyAccess};

impl WatchStream {
    /// After a change of users or roles, checks the next watches, and cancels those that have lost
    /// their permission.
    pub(super) fn cancel_forbidden(&mut self, cx: &mut HandlerContext<'_>) {
        let version = cx.replica.store().auth().version();
        if std::mem::replace(&mut self.auth_version, version) != version {
            self.checking_from = Some(i64::MIN);
        }
        let page;
        (page, self.checking_from) = self.page(self.checking_from, cx);
        for (_, slot) in page {
            self.cancel_if_forbidden(slot, cx);
        }
    }

    pub(super) fn cancel_if_forbidden(&mut self, slot: WatcherSlot, cx: &mut HandlerContext<'_>) {
        let KeyWatcher { filter, state, .. } = &cx.watchers[slot];
        if !state.is_cancelled
            && let Err(reason) = check_permission(filter, cx)
        {
            self.has_revoked = true;
            self.cancel(state.id, reason, cx);
        }
    }
}

/// Checks that the caller may read the watched range. On failure, records the rejection and returns
/// the cancel reason in etcd's wording.
pub(super) fn check_permission(
    filter: &EventFilter,
    cx: &HandlerContext<'_>,
) -> Result<(), String> {
    let checked = cx
        .permissions()
        .and_then(|permissions| permissions.check(KeyAccess::Read, &filter.key, &filter.range_end));
    checked.map_err(|error| {
        cx.shared.rejected_watches.borrow_mut().push((filter.clone(), error.into()));
        let status = Error::from(error).status(ApiFamily::Etcd);
        format!("rpc error: code = {:?} desc = {}", status.code, status.message)
    })
}
