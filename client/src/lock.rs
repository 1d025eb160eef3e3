//! Locks and elections, in the layout of etcd's client libraries.
//!
//! Each candidate creates the key `NAME/LEASE`, and the candidate with the oldest key holds the
//! lock. An election is a lock whose keys have values. The client waits with reads and watches
//! instead of the Lock service, so a candidate keeps its position in the queue when a member fails.
//!
//! Each candidate has its own lease, and releasing the lock revokes that lease. So a delayed retry
//! of the put cannot recreate the key after the release.

use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use crate::attempts::MAX_RETRY_DELAY;
use crate::client::Client;
use crate::failure::{CallKind, Error, MissingResource};
use crate::keys::Keys;
use crate::lease::{KeepAlive, Lease};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest,
};
use crate::proto::mvccpb::KeyValue;
use crate::watch::WatchError;

/// A candidate in the queue of a lock or an election. If it is dropped without
/// [`release`](Candidate::release), its key stays in the queue until its lease expires.
#[derive(Debug)]
#[must_use = "dropping it ends the renewals, so the lock is lost when its lease expires"]
pub struct Candidate {
    client: Client,
    name: String,
    key: String,
    /// The revision at which the key was created, or 0 if no key was created.
    create_revision: i64,
    keep_alive: KeepAlive,
}

/// Follows the leader of an election.
#[derive(Debug)]
pub struct Observer {
    client: Client,
    queue: Keys,
    /// The last result of [`Observer::next`].
    reported: Option<Option<KeyValue>>,
}

/// Revokes a candidate's lease in the background when it is dropped, unless it was disarmed. That
/// removes the candidate from the queue if the call that would return it fails or is cancelled.
struct RevokeGuard<'a> {
    client: &'a Client,
    lease: Option<i64>,
}

impl RevokeGuard<'_> {
    fn new(client: &Client, lease: Lease) -> RevokeGuard<'_> {
        RevokeGuard { client, lease: Some(lease.id) }
    }

    fn disarm(mut self) {
        self.lease = None;
    }
}

impl Drop for RevokeGuard<'_> {
    fn drop(&mut self) {
        if let (Some(id), Ok(runtime)) = (self.lease, Handle::try_current()) {
            let client = self.client.clone();
            // The result is ignored: if the revocation fails, the lease expires by itself.
            runtime
                .spawn(async move { client.revoke_with_kind(CallKind::IdempotentWrite, id).await });
        }
    }
}

impl Client {
    /// Waits until this client holds the lock `name`, with a lease of `ttl`.
    ///
    /// If the call fails or is cancelled, for example by [`tokio::time::timeout`], a background
    /// task removes the candidate from the queue immediately.
    ///
    /// # Errors
    /// Those of [`Client::campaign`] and [`Candidate::elected`].
    pub async fn lock(&self, name: &str, ttl: Duration) -> Result<Candidate, Error> {
        let candidate = self.campaign(name, Bytes::new(), ttl).await?;
        let revoke_guard = RevokeGuard::new(self, candidate.lease());
        candidate.elected().await?;
        revoke_guard.disarm();
        Ok(candidate)
    }

    /// Takes the lock `name` as [`Client::lock`] does, but returns `None` without joining the queue
    /// if another candidate is in it. The queue consists of all keys below `name/`, so the lock
    /// `jobs` counts as taken while the lock `jobs/1` is held.
    ///
    /// # Errors
    /// Those of [`Client::lock`]. After [`Error::OutcomeUnknown`] the caller does not hold the
    /// lock.
    pub async fn try_lock(&self, name: &str, ttl: Duration) -> Result<Option<Candidate>, Error> {
        // The key is created only if the queue is empty. If a failing caller joined the queue even
        // briefly, its key could make other callers fail while the lock is free.
        let is_empty = Compare::absent(queue_of(name));
        let (candidate, revoke_guard) = self.join(name, Bytes::new(), ttl, Some(is_empty)).await?;

        let timed_out =
            |_| Error::DeadlineExceeded { message: format!("cannot read the lock {name:?}") };
        let holder = if candidate.create_revision == 0 {
            candidate.release().await?;
            None
        } else {
            timeout(self.pool.options().timeout, candidate.elected())
                .await
                .map_err(timed_out)??;
            Some(candidate)
        };

        revoke_guard.disarm();
        Ok(holder)
    }

    /// Joins the queue of `name` with a value for observers, and with a lease of `ttl` that is
    /// renewed in the background.
    ///
    /// **It returns before the candidate is elected**, unlike `Campaign` of etcd's Go client. Call
    /// [`Candidate::lead`] to wait for the election.
    ///
    /// # Errors
    /// When no member responded in time. If a key was created, it is removed in the background, or
    /// expires with its lease.
    pub async fn campaign(
        &self,
        name: &str,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Candidate, Error> {
        let (candidate, revoke_guard) = self.join(name, value.into(), ttl, None).await?;
        if candidate.create_revision == 0 {
            return Err(candidate.lost_error());
        }
        revoke_guard.disarm();
        Ok(candidate)
    }

    /// Grants a lease, and creates the candidate's key unless `condition` is false. If no key was
    /// created, the candidate's revision is 0.
    async fn join(
        &self,
        name: &str,
        value: Bytes,
        ttl: Duration,
        condition: Option<Compare>,
    ) -> Result<(Candidate, RevokeGuard<'_>), Error> {
        // With an empty name, the queue would consist of all keys below `/`.
        if name.is_empty() {
            return Err(Error::Invalid { message: "the name of the lock is empty".to_owned() });
        }

        let lease = self.grant(ttl).await?;
        let revoke_guard = RevokeGuard::new(self, lease);
        let mut candidate = Candidate {
            client: self.clone(),
            name: name.to_owned(),
            key: format!("{name}/{:x}", lease.id),
            create_revision: 0,
            keep_alive: self.keep_alive(lease),
        };

        let get = RangeRequest::new(&candidate.key).keys_only();
        // The transaction is idempotent: the fence requires that the key does not exist yet, so a
        // retry only reads the key that the first attempt created.
        let mut request =
            candidate.fenced_txn().then(candidate.put(value)).then(get.clone()).otherwise(get);
        request.compare.extend(condition);
        let response = self.txn_with_kind(CallKind::IdempotentWrite, request).await;
        if matches!(response, Err(Error::Invalid { .. } | Error::Other { .. })) {
            // The cluster is reachable, so revoke the lease now. The program may exit on this error
            // before the guard's background task has run.
            let _ = self.revoke_with_kind(CallKind::IdempotentWrite, lease.id).await;
        }

        let response = response.map_err(self.map_not_found(MissingResource::Lock(name)))?;
        candidate.create_revision = response.pairs().next().map_or(0, |own| own.create_revision);
        Ok((candidate, revoke_guard))
    }

    /// Returns an observer of the election or lock `name`.
    #[must_use]
    pub fn observe(&self, name: &str) -> Observer {
        Observer { client: self.clone(), queue: queue_of(name), reported: None }
    }

    /// Waits until the keys may have changed after `revision`.
    async fn wait_for_change(&self, keys: Keys, revision: u64) -> Result<(), Error> {
        let request = WatchCreateRequest::new(keys).start_revision(revision + 1);
        match with_retries(|| self.watch(request.clone())).await?.next().await {
            Err(WatchError::Refused(error)) => Err(error),
            Ok(_) | Err(WatchError::Compacted { .. } | WatchError::Interrupted(_)) => Ok(()),
        }
    }
}

impl Candidate {
    /// Returns the candidate's key.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the fencing revision: the revision at which the key was created. Each later holder
    /// of the lock has a higher one.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.create_revision.cast_unsigned()
    }

    /// Returns the candidate's lease as of its last renewal.
    #[must_use]
    pub fn lease(&self) -> Lease {
        self.keep_alive.lease()
    }

    /// Returns a comparison for transactions. Once the candidate is elected, the comparison is true
    /// exactly as long as the candidate holds the lock. **It is also true while the candidate is
    /// still waiting**, so after [`Client::campaign`], use the one that [`Candidate::lead`]
    /// returns.
    #[must_use]
    pub fn fence(&self) -> Compare {
        Compare::create_revision(&self.key).equals(self.revision())
    }

    /// Waits until the candidate is [elected](Candidate::elected), and returns its
    /// [fence](Candidate::fence): a comparison that is true exactly as long as it leads.
    ///
    /// # Errors
    /// Those of [`Candidate::elected`].
    pub async fn lead(&self) -> Result<Compare, Error> {
        self.elected().await?;
        Ok(self.fence())
    }

    /// Waits until the candidate holds the lock and its lease has at least half of its time to live
    /// left. Keeps waiting during an outage. Returns a revision at which the candidate held the
    /// lock.
    ///
    /// # Errors
    /// [`Error::NotFound`] when its key was removed, or its lease has ended.
    pub async fn elected(&self) -> Result<u64, Error> {
        loop {
            let (revision, predecessor) = self.position().await?;
            let lease = self.lease();
            match predecessor {
                Some(predecessor) => tokio::select! {
                    result = self.client.wait_for_change(predecessor.key.into(), revision) => result?,
                    result = self.wait_for_change(revision) => result?,
                },
                None if lease.valid_until > Instant::now() + lease.ttl / 2 => return Ok(revision),
                None => _ = self.keep_alive.renewed().await.ok_or_else(|| self.lost_error())?,
            }
        }
    }

    /// Waits until the candidate's key is gone, or its lease may expire within `margin`. Set
    /// `margin` to the time that the holder needs to stop its work, and keep it below half of the
    /// time to live.
    pub async fn lost(&self, margin: Duration) {
        let removed = async {
            while let Ok((revision, _)) = self.position().await {
                if self.wait_for_change(revision).await.is_err() {
                    // The cluster rejected the watch, for example at its limit on watches. Fall
                    // back to polling once per renewal.
                    self.keep_alive.renewed().await;
                }
            }
        };
        tokio::select! {
            () = self.keep_alive.expiring(margin) => {}
            () = removed => {}
        }
    }

    /// Changes the candidate's value.
    ///
    /// # Errors
    /// [`Error::NotFound`] when its key is gone; [`Error::OutcomeUnknown`] when the value may have
    /// changed.
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<(), Error> {
        let response = self.client.txn(self.fenced_txn().then(self.put(value.into()))).await?;
        if response.succeeded { Ok(()) } else { Err(self.lost_error()) }
    }

    /// Releases the lock, or leaves its queue.
    ///
    /// # Errors
    /// When no member responded in time. The key then expires with its lease.
    pub async fn release(self) -> Result<(), Error> {
        match self.client.revoke_with_kind(CallKind::IdempotentWrite, self.lease().id).await {
            Err(error) if error.is_not_found() => Ok(()),
            result => result,
        }
    }

    /// Returns the current revision, and the key that precedes the candidate's in the queue. Fails
    /// if the candidate's key is gone.
    async fn position(&self) -> Result<(u64, Option<KeyValue>), Error> {
        let predecessor = RangeRequest {
            max_create_revision: self.create_revision - 1,
            ..first_of(queue_of(&self.name), SortOrder::Descend).keys_only()
        };
        let request = self.fenced_txn().then(predecessor);
        let response =
            with_retries(|| self.client.txn_with_kind(CallKind::Read, request.clone())).await?;
        if !response.succeeded {
            return Err(self.lost_error());
        }
        Ok((response.revision(), response.pairs().next().cloned()))
    }

    async fn wait_for_change(&self, revision: u64) -> Result<(), Error> {
        self.client.wait_for_change(self.key().into(), revision).await
    }

    /// Returns a transaction that succeeds only if the candidate's key has the expected create
    /// revision.
    fn fenced_txn(&self) -> TxnRequest {
        TxnRequest::new().when(self.fence())
    }

    fn put(&self, value: Bytes) -> PutRequest {
        PutRequest::new(&self.key, value).lease(self.lease().id)
    }

    fn lost_error(&self) -> Error {
        self.client.not_found(MissingResource::Lock(&self.name))
    }
}

impl Observer {
    /// Returns the leader's key and value, or `None` if there is no leader. The first call returns
    /// the current state. Each later call waits for a change, also during an outage, and returns
    /// the latest state, so it may skip intermediate states.
    ///
    /// # Errors
    /// When no member responds to the first call in time, or the cluster rejects a call.
    pub async fn next(&mut self) -> Result<Option<KeyValue>, Error> {
        loop {
            let read = || self.client.range(first_of(self.queue.clone(), SortOrder::Ascend));
            let mut response =
                if self.reported.is_some() { with_retries(read).await? } else { read().await? };
            let leader = response.kvs.pop();
            if self.reported.as_ref() != Some(&leader) {
                return Ok(self.reported.insert(leader).clone());
            }
            let keys = leader.map_or_else(|| self.queue.clone(), |leader| leader.key.into());
            self.client.wait_for_change(keys, response.revision()).await?;
        }
    }
}

/// Retries a read without a time limit, until it succeeds or fails with an error that is not
/// transient.
async fn with_retries<T, F: Future<Output = Result<T, Error>>>(
    read: impl Fn() -> F,
) -> Result<T, Error> {
    loop {
        match read().await {
            Err(error) if error.is_transient() => sleep(MAX_RETRY_DELAY).await,
            result => return result,
        }
    }
}

fn queue_of(name: &str) -> Keys {
    Keys::prefix(format!("{name}/"))
}

/// Returns the request for the oldest or the newest key of a queue.
fn first_of(queue: Keys, order: SortOrder) -> RangeRequest {
    RangeRequest::new(queue).sort(SortTarget::Create, order).limit(1)
}
