//! Finds out how much more a cluster of mökv or etcd can store.

use tonic::Code;

use crate::client::Client;
use crate::failure::{Error, Intent};
use crate::proto::etcdserverpb::StatusRequest;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::v1::OverviewRequest;
use crate::proto::v1::admin_client::AdminClient;

/// The default quota of etcd.
const DEFAULT_QUOTA_BYTES: i64 = 2 << 30;

impl Client {
    /// Returns the free part of the quota, or the free memory of the fullest member of mökv if that is less.
    /// Before version 3.6, etcd does not tell its quota, so the default of 2 GiB counts.
    ///
    /// # Errors
    /// When no member answered in time.
    pub async fn free_bytes(&self) -> Result<u64, Error> {
        self.call(Intent::Read, |this| async move {
            let mut maintenance = MaintenanceClient::new(this.channel.clone());
            let status = maintenance.status(this.request(StatusRequest {})).await?.into_inner();
            let quota = Some(status.db_size_quota).filter(|it| *it > 0);
            let unused = quota.unwrap_or(DEFAULT_QUOTA_BYTES).saturating_sub(status.db_size);
            let request = this.request(OverviewRequest::default());
            let members = match AdminClient::new(this.channel).overview(request).await {
                Err(status) if status.code() == Code::Unimplemented => Vec::new(),
                overview => overview?.into_inner().members,
            };
            let reports = members.into_iter().filter_map(|member| member.report);
            let free = reports.map(|it| it.max_memory_bytes.saturating_sub(it.memory_bytes));
            Ok(free.fold(unused.try_into().unwrap_or(0), u64::min))
        })
        .await
    }
}
