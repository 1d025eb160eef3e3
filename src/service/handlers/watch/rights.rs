//! Checks the permission of each watch, at its creation and after each change of the users or roles.

use super::Watches;
use crate::service::context::Context;
use crate::service::error::{Api, Error};
use crate::service::watchers::{Slot, Watcher};
use crate::store::{Filter, Use};

impl Watches {
    /// After a change of users or roles, checks the next watches, and cancels those that have lost their permission.
    pub(super) fn cancel_forbidden(&mut self, cx: &mut Context<'_>) {
        let version = cx.replica.store().auth().version();
        if std::mem::replace(&mut self.auth_version, version) != version {
            self.checking_from = Some(i64::MIN);
        }
        let page;
        (page, self.checking_from) = self.page(self.checking_from, cx);
        page.into_iter().for_each(|(_, slot)| self.cancel_if_forbidden(slot, cx));
    }

    pub(super) fn cancel_if_forbidden(&mut self, slot: Slot, cx: &mut Context<'_>) {
        let Watcher { filter, options, .. } = &cx.watchers[slot];
        if !options.is_cancelled
            && let Err(reason) = check_rights(filter, cx)
        {
            self.has_revoked = true;
            self.cancel(options.id, reason, cx);
        }
    }
}

/// Checks that the caller may read the watched range. On failure, records the rejection and returns the cancel reason in etcd's wording.
pub(super) fn check_rights(filter: &Filter, cx: &Context<'_>) -> Result<(), String> {
    let checked = cx.rights().and_then(|it| it.check(Use::Read, &filter.key, &filter.range_end));
    checked.map_err(|error| {
        cx.shared.refused_watches.borrow_mut().push((filter.clone(), error.into()));
        let status = Error::from(error).status(Api::Etcd);
        format!("rpc error: code = {:?} desc = {}", status.code, status.message)
    })
}
