//! Finds out how full a cluster is.

use tonic::Code;

use crate::attempts::MAX_RETRY_DELAY;
use crate::client::Client;
use crate::failure::{CallKind, Error};
use crate::proto::etcdserverpb::StatusRequest;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::v1::admin_client::AdminClient;
use crate::proto::v1::{MemberReport, OverviewRequest};

/// The copies of the data that a disk must hold: the log, the last snapshot and the next one.
const DISK_COPIES: u64 = 3;

/// The most retries while a member has just started, and has not measured its disk yet.
const MAX_MEASUREMENT_RETRIES: usize = 20;

/// The size of a cluster's data, and the free space for more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Space {
    /// The size that counts towards the quota.
    pub used_bytes: u64,
    /// The bytes that can still be written: the unused part of the quota or, on mökv, the data that
    /// fits into the free memory and disk of every member, if that is less. `None` for an etcd
    /// before 3.6, which does not report its quota.
    pub free_bytes: Option<u64>,
}

impl Client {
    /// Returns how full the cluster is.
    ///
    /// # Errors
    /// When no member responded in time.
    pub async fn space(&self) -> Result<Space, Error> {
        for _ in 0..MAX_MEASUREMENT_RETRIES {
            match self.reported_space().await? {
                (space, true) => return Ok(space),
                (_, false) => tokio::time::sleep(MAX_RETRY_DELAY).await,
            }
        }
        Ok(self.reported_space().await?.0)
    }

    /// Returns the number of leases, from the local state of one member. Unlike [`Client::leases`],
    /// it is open to every user, and its cost does not grow with the number of leases.
    ///
    /// # Errors
    /// When no member responded in time, or the cluster runs etcd.
    pub async fn lease_count(&self) -> Result<u64, Error> {
        self.call(CallKind::Read, |attempt| async move {
            let request = attempt.request(OverviewRequest::default());
            let overview = AdminClient::new(attempt.channel).overview(request).await?.into_inner();
            if overview.recovering {
                return Err(tonic::Status::unavailable("the member is still loading its data"));
            }
            Ok(overview.leases)
        })
        .await
    }

    /// Returns the space, and whether all members have measured their disks.
    async fn reported_space(&self) -> Result<(Space, bool), Error> {
        self.call(CallKind::Read, |attempt| async move {
            let mut maintenance = MaintenanceClient::new(attempt.channel.clone());
            let status = maintenance.status(attempt.request(StatusRequest {})).await?.into_inner();
            let [used_bytes, quota] =
                [status.db_size, status.db_size_quota].map(|bytes| bytes.max(0).cast_unsigned());
            let unused_quota = (quota > 0).then(|| quota.saturating_sub(used_bytes));

            let request = attempt.request(OverviewRequest::default());
            let members = match AdminClient::new(attempt.channel).overview(request).await {
                Err(status) if status.code() == Code::Unimplemented => Vec::new(),
                overview => overview?.into_inner().members,
            };
            let reports = members.iter().filter_map(|member| member.report.as_ref());
            let is_measured =
                reports.clone().all(|report| report.data_bytes > 0 || report.disk_bytes > 0);
            let free = reports.map(free_bytes);
            Ok((Space { used_bytes, free_bytes: free.chain(unused_quota).min() }, is_measured))
        })
        .await
    }
}

/// Returns how many more bytes of data a member can hold.
fn free_bytes(report: &MemberReport) -> u64 {
    let memory_bytes = report.max_memory_bytes.saturating_sub(report.memory_bytes);
    match report.disk_bytes {
        // The disk's size is unknown: the file system or an older release does not report it.
        0 => memory_bytes,
        _ => memory_bytes.min(report.free_disk_bytes / DISK_COPIES),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_limits_the_free_space_only_if_its_size_is_known() {
        for (disk_bytes, free_disk_bytes, expected) in
            [(0, 0, 90), (900, 600, 90), (900, 60, 20), (900, 0, 0)]
        {
            let memory = MemberReport { max_memory_bytes: 100, memory_bytes: 10, ..<_>::default() };
            assert_eq!(
                free_bytes(&MemberReport { disk_bytes, free_disk_bytes, ..memory }),
                expected
            );
        }
    }
}
