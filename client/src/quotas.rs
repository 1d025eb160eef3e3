//! Calls that show and limit what each team uses: the quotas of prefixes, and the user of each
//! lease. etcd has neither.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::client::Client;
use crate::failure::{CallKind, Error};
use crate::proto::v1::admin_client::AdminClient;
use crate::proto::v1::{
    BrowseQuota, DeleteQuotaRequest, LeasesRequest, LeasesResponse, QuotasRequest, SetQuotaRequest,
};

impl Client {
    /// Returns the quotas that cover any key with `prefix`, sorted by their prefixes. A user gets
    /// only the quotas all of whose keys it may read.
    ///
    /// # Errors
    /// When no member responded in time.
    pub async fn quotas(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<BrowseQuota>, Error> {
        let request = QuotasRequest { prefix: Bytes::copy_from_slice(prefix.as_ref()) };
        self.call(CallKind::Read, |attempt| {
            let request = attempt.request(request.clone());
            async move {
                Ok(AdminClient::new(attempt.channel).quotas(request).await?.into_inner().quotas)
            }
        })
        .await
    }

    /// Sets or changes the quota on the total size of the keys with `prefix`. Each key counts with
    /// its own length, its value and 128 bytes of overhead. Returns the current size of those keys,
    /// which may already exceed the quota.
    ///
    /// # Errors
    /// When the user lacks the role root.
    pub async fn set_quota(
        &self,
        prefix: impl AsRef<[u8]>,
        quota_bytes: u64,
    ) -> Result<u64, Error> {
        let request =
            SetQuotaRequest { prefix: Bytes::copy_from_slice(prefix.as_ref()), quota_bytes };
        self.call(CallKind::IdempotentWrite, |attempt| {
            let request = attempt.request(request.clone());
            async move {
                Ok(AdminClient::new(attempt.channel)
                    .set_quota(request)
                    .await?
                    .into_inner()
                    .size_bytes)
            }
        })
        .await
    }

    /// Removes the quota of a prefix. Returns false if it had none.
    ///
    /// # Errors
    /// Those of [`Client::set_quota`], and [`Error::OutcomeUnknown`].
    pub async fn delete_quota(&self, prefix: impl AsRef<[u8]>) -> Result<bool, Error> {
        let request = DeleteQuotaRequest { prefix: Bytes::copy_from_slice(prefix.as_ref()) };
        self.call(CallKind::Write, |attempt| {
            let request = attempt.request(request.clone());
            async move {
                Ok(AdminClient::new(attempt.channel)
                    .delete_quota(request)
                    .await?
                    .into_inner()
                    .deleted)
            }
        })
        .await
    }

    /// Returns the user who created a lease, if access control was on at that time. Only a caller
    /// with the role `root` gets the name.
    ///
    /// # Errors
    /// When no member responded in time, or the user may not read all keys.
    pub async fn lease_user(&self, id: i64) -> Result<Option<String>, Error> {
        let lease = self.page_of_leases(id, 1).await?.leases.pop();
        Ok(lease.filter(|lease| lease.id == id && !lease.user.is_empty()).map(|lease| lease.user))
    }

    /// Returns the user of every lease that has one, by lease id. See [`Client::lease_user`].
    ///
    /// # Errors
    /// Those of [`Client::lease_user`].
    pub async fn lease_users(&self) -> Result<BTreeMap<i64, String>, Error> {
        let mut users = BTreeMap::new();
        let mut from = 0;
        loop {
            let page = self.page_of_leases(from, 0).await?;
            let owned = page.leases.into_iter().filter(|lease| !lease.user.is_empty());
            users.extend(owned.map(|lease| (lease.id, lease.user)));
            if page.next == 0 {
                return Ok(users);
            }
            from = page.next;
        }
    }

    async fn page_of_leases(&self, from: i64, limit: u32) -> Result<LeasesResponse, Error> {
        self.call(CallKind::Read, |attempt| async move {
            let request = attempt.request(LeasesRequest { from, limit, omits_keys: true });
            Ok(AdminClient::new(attempt.channel).leases(request).await?.into_inner())
        })
        .await
    }
}
