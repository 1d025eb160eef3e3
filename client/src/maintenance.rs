//! Calls of etcd's API for members and alarms. They also work with etcd.

use crate::client::Client;
use crate::failure::{CallKind, Error};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::cluster_client::ClusterClient;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcdserverpb::{
    AlarmMember, AlarmRequest, MemberAddRequest, MemberAddResponse, MemberListRequest,
    MemberListResponse, MemberRemoveRequest,
};

impl Client {
    /// Returns the member list from the local state of one member. It needs no quorum, so the list
    /// may be stale.
    ///
    /// # Errors
    /// When no member responded in time.
    pub async fn member_list(&self) -> Result<MemberListResponse, Error> {
        self.call(CallKind::Read, |attempt| async move {
            let request = attempt.request(MemberListRequest::default());
            Ok(ClusterClient::new(attempt.channel).member_list(request).await?.into_inner())
        })
        .await
    }

    /// Reserves a member id for the server with these peer URLs, which may then join.
    ///
    /// # Errors
    /// [`Error::Invalid`] when a URL is invalid, or [is taken](Error::is_url_taken);
    /// [`Error::OutcomeUnknown`] when the id may have been reserved.
    pub async fn member_add(&self, peer_urls: &[String]) -> Result<MemberAddResponse, Error> {
        self.call(CallKind::Write, |attempt| async move {
            let request = attempt
                .request(MemberAddRequest { peer_urls: peer_urls.to_vec(), is_learner: false });
            Ok(ClusterClient::new(attempt.channel).member_add(request).await?.into_inner())
        })
        .await
    }

    /// Removes the member or the reservation with this member id. Unlike [`Client::remove`], it
    /// also removes a running member, and ignores `min-voters`.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] when it may have been removed. Any other error means it was not.
    pub async fn member_remove(&self, id: u64) -> Result<(), Error> {
        self.call(CallKind::Write, |attempt| async move {
            let request = attempt.request(MemberRemoveRequest { id });
            ClusterClient::new(attempt.channel).member_remove(request).await?;
            Ok(())
        })
        .await
    }

    /// Lists, raises or disarms alarms. The default request lists all alarms.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] when the alarm may have changed. Any other error means it did not.
    pub async fn alarm(&self, request: AlarmRequest) -> Result<Vec<AlarmMember>, Error> {
        let is_read = request.action() == AlarmAction::Get;
        self.call(
            if is_read { CallKind::Read } else { CallKind::IdempotentWrite },
            |attempt| async move {
                let request = attempt.request(request);
                Ok(MaintenanceClient::new(attempt.channel)
                    .alarm(request)
                    .await?
                    .into_inner()
                    .alarms)
            },
        )
        .await
    }
}
