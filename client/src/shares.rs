//! Calls for the shares of teams: the quotas of prefixes, and the users of leases. etcd has neither.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::client::Client;
use crate::failure::{Error, Intent};
use crate::proto::v1::admin_client::AdminClient;
use crate::proto::v1::{
    BrowseQuota, DeleteQuotaRequest, LeasesRequest, LeasesResponse, QuotasRequest, SetQuotaRequest,
};

impl Client {
    /// Returns the quotas that cover a key with `prefix`, in the order of their prefixes. A user gets those whose
    /// keys it may all read.
    ///
    /// # Errors
    /// When no member answered in time.
    pub async fn quotas(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<BrowseQuota>, Error> {
        let request = QuotasRequest { prefix: Bytes::copy_from_slice(prefix.as_ref()) };
        self.call(Intent::Read, |this| {
            let request = this.request(request.clone());
            async move { Ok(AdminClient::new(this.channel).quotas(request).await?.into_inner().quotas) }
        })
        .await
    }

    /// Limits the keys with a prefix, or changes that limit. Each key counts with its value and 128 further bytes.
    /// Returns the bytes that they take now, which may exceed the quota.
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
        self.call(Intent::Repeatable, |this| {
            let request = this.request(request.clone());
            async move {
                Ok(AdminClient::new(this.channel).set_quota(request).await?.into_inner().size_bytes)
            }
        })
        .await
    }

    /// Lifts the quota of a prefix. Returns false if it had none.
    ///
    /// # Errors
    /// Those of [`Client::set_quota`], and [`Error::OutcomeUnknown`].
    pub async fn delete_quota(&self, prefix: impl AsRef<[u8]>) -> Result<bool, Error> {
        let request = DeleteQuotaRequest { prefix: Bytes::copy_from_slice(prefix.as_ref()) };
        self.call(Intent::Write, |this| {
            let request = this.request(request.clone());
            async move {
                Ok(AdminClient::new(this.channel).delete_quota(request).await?.into_inner().deleted)
            }
        })
        .await
    }

    /// Returns the user that has taken a lease, if it did so under access control. Only the role root learns it.
    ///
    /// # Errors
    /// When no member answered in time, or the user may not read all keys.
    pub async fn lease_user(&self, id: i64) -> Result<Option<String>, Error> {
        let lease = self.page_of_leases(id, 1).await?.leases.pop();
        Ok(lease.filter(|lease| lease.id == id && !lease.user.is_empty()).map(|lease| lease.user))
    }

    /// Returns the same for all leases that have a user, by their ids.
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
        self.call(Intent::Read, |this| async move {
            let request = this.request(LeasesRequest { from, limit, omits_keys: true });
            Ok(AdminClient::new(this.channel).leases(request).await?.into_inner())
        })
        .await
    }
}
