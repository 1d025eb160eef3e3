//! Leases, and their renewal in the background.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::attempts::MAX_RETRY_DELAY;
use crate::builders::whole_seconds;
use crate::client::Client;
use crate::failure::{CallKind, Error, MissingResource};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::lease_client::LeaseClient;
use crate::request::{CallAttempt, MAX_RESPONSE_BYTES};
use crate::transfer::MonitoredChannel;

/// The number of renewals within one time to live.
const RENEWALS_PER_TTL: u32 = 4;

/// A lease after its grant or a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lease {
    /// The id, which attaches keys to the lease.
    pub id: i64,
    /// The time to live that the cluster granted.
    pub ttl: Duration,
    /// The earliest time at which the lease can expire: `ttl` after the request was sent.
    pub valid_until: Instant,
}

impl Lease {
    fn new(id: i64, ttl_s: i64, sent_at: Instant) -> Lease {
        let ttl = Duration::from_secs(ttl_s.max(0).cast_unsigned());
        Lease { id, ttl, valid_until: sent_at + ttl }
    }
}

/// Renews a lease in the background, until this handle is dropped or the lease is gone. Renewals
/// are retried throughout any outage. If the cluster keeps rejecting the user until the lease may
/// have expired, the lease counts as gone.
#[derive(Debug)]
pub struct KeepAlive {
    /// The lease as of its last renewal. The channel is closed once the lease is gone.
    renewals: watch::Receiver<Lease>,
}

impl Client {
    /// Creates a lease. `ttl` is rounded up to whole seconds, and to the cluster's minimum. If the
    /// call is retried internally, it may leave behind an extra lease without keys, which simply
    /// expires.
    ///
    /// # Errors
    /// When no member responded in time, or the cluster has too many leases.
    pub async fn grant(&self, ttl: Duration) -> Result<Lease, Error> {
        self.grant_with_id(0, ttl).await
    }

    /// Creates a lease as [`Client::grant`] does, but with the given id. With 0, the cluster
    /// chooses the id.
    ///
    /// # Errors
    /// Those of [`Client::grant`]. [`Error::Invalid`] when the lease already exists, which an
    /// internal retry of this call can also cause.
    pub async fn grant_with_id(&self, id: i64, ttl: Duration) -> Result<Lease, Error> {
        let ttl = whole_seconds(ttl);
        self.call(CallKind::IdempotentWrite, |attempt| async move {
            let request = attempt.request(pb::LeaseGrantRequest { ttl, id });
            let sent_at = Instant::now();
            let granted = lease_client(attempt).lease_grant(request).await?.into_inner();
            Ok(Lease::new(granted.id, granted.ttl, sent_at))
        })
        .await
    }

    /// Ends a lease, and removes its keys at one revision.
    ///
    /// # Errors
    /// [`Error::NotFound`] when there is no such lease; [`Error::OutcomeUnknown`] when it may have
    /// been revoked.
    pub async fn revoke(&self, id: i64) -> Result<(), Error> {
        self.revoke_with_kind(CallKind::Write, id).await
    }

    pub(crate) async fn revoke_with_kind(&self, kind: CallKind, id: i64) -> Result<(), Error> {
        self.call(kind, |attempt| async move {
            let request = attempt.request(pb::LeaseRevokeRequest { id });
            lease_client(attempt).lease_revoke(request).await.map(drop)
        })
        .await
        .map_err(self.map_not_found(MissingResource::Lease(id)))
    }

    /// Restarts the time to live of a lease.
    ///
    /// # Errors
    /// [`Error::NotFound`] when there is no such lease.
    pub async fn renew(&self, id: i64) -> Result<Lease, Error> {
        let renew = |attempt: CallAttempt| async move {
            let request = attempt.request(tokio_stream::once(pb::LeaseKeepAliveRequest { id }));
            let sent_at = Instant::now();
            let mut responses = lease_client(attempt).lease_keep_alive(request).await?.into_inner();
            let unanswered = || tonic::Status::unavailable("the stream ended before the renewal");
            Ok(Lease::new(id, responses.message().await?.ok_or_else(unanswered)?.ttl, sent_at))
        };
        let lease = self.call(CallKind::IdempotentWrite, renew).await?;
        if lease.ttl.is_zero() {
            Err(self.not_found(MissingResource::Lease(id)))
        } else {
            Ok(lease)
        }
    }

    /// Renews a lease in the background, four times per time to live.
    #[must_use = "dropping it ends the renewals"]
    pub fn keep_alive(&self, mut lease: Lease) -> KeepAlive {
        let client = self.clone();
        let (sender, renewals) = watch::channel(lease);
        tokio::spawn(async move {
            let renew = async {
                loop {
                    sleep_until(lease.valid_until - lease.ttl + lease.ttl / RENEWALS_PER_TTL).await;
                    match client.renew(lease.id).await {
                        Ok(renewed) => {
                            lease = renewed;
                            sender.send_replace(lease);
                        }
                        Err(error) if error.is_not_found() => return,
                        Err(error)
                            if error.is_unauthenticated() || error.is_permission_denied() =>
                        {
                            if Instant::now() >= lease.valid_until {
                                return;
                            }
                            sleep(lease.ttl / RENEWALS_PER_TTL / 2).await;
                        }
                        Err(_) => sleep(MAX_RETRY_DELAY).await,
                    }
                }
            };

            tokio::select! {
                () = sender.closed() => {}
                () = renew => {}
            }
        });
        KeepAlive { renewals }
    }

    /// Returns the remaining time to live of a lease, in seconds. If `keys` is true, also returns
    /// the attached keys.
    ///
    /// # Errors
    /// [`Error::NotFound`] when there is no such lease.
    pub async fn time_to_live(
        &self,
        id: i64,
        keys: bool,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error> {
        let send = |attempt: CallAttempt| async move {
            let request = attempt.request(pb::LeaseTimeToLiveRequest { id, keys });
            Ok(lease_client(attempt).lease_time_to_live(request).await?.into_inner())
        };
        let response = self.call(CallKind::Read, send).await?;
        if response.ttl < 0 {
            Err(self.not_found(MissingResource::Lease(id)))
        } else {
            Ok(response)
        }
    }

    /// Returns the ids of all leases.
    ///
    /// # Errors
    /// When no member responded in time.
    pub async fn leases(&self) -> Result<Vec<i64>, Error> {
        self.call(CallKind::Read, |attempt| async move {
            let request = attempt.request(pb::LeaseLeasesRequest {});
            let response = lease_client(attempt).lease_leases(request).await?.into_inner();
            Ok(response.leases.iter().map(|lease| lease.id).collect())
        })
        .await
    }
}

impl KeepAlive {
    /// Returns the lease as of its last renewal.
    #[must_use]
    pub fn lease(&self) -> Lease {
        *self.renewals.borrow()
    }

    /// Waits for the next renewal. Returns `None` if the lease is gone.
    pub async fn renewed(&self) -> Option<Lease> {
        let mut renewals = self.renewals.clone();
        renewals.mark_unchanged();
        renewals.changed().await.ok().map(|()| self.lease())
    }

    /// Waits until the lease is gone, or may expire within `margin`. Keep `margin` below half of
    /// the time to live.
    pub async fn expiring(&self, margin: Duration) {
        let mut renewals = self.renewals.clone();
        loop {
            let lease = *renewals.borrow_and_update();
            let due = lease.valid_until - margin.min(lease.ttl);
            let Ok(Ok(())) = timeout_at(due, renewals.changed()).await else { return };
        }
    }
}

fn lease_client(attempt: CallAttempt) -> LeaseClient<MonitoredChannel> {
    LeaseClient::new(attempt.channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}
