//! Locks and elections, in the layout of etcd's client libraries.
//!
//! Each candidate creates the key `NAME/LEASE`, and the oldest key holds the lock. An election is a
//! lock whose keys have values. The client waits with reads and watches instead of the Lock service,
//! so a candidate keeps its position when a member fails.
//!
//! Each candidate has its own lease, and a release revokes it. So a delayed retry cannot create the
//! key again afterwards.

use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use crate::client::Client;
use crate::failure::{Error, Intent, Missing};
use crate::keys::Keys;
use crate::lease::{KeepAlive, Lease};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest,
};
use crate::proto::mvccpb::KeyValue;
use crate::tries::LONGEST_PAUSE;
use crate::watch::WatchError;

/// A position in the queue of a lock or an election. If it is dropped without
/// [`release`](Candidate::release), it stays until its lease expires.
#[derive(Debug)]
#[must_use = "dropping it ends the renewals, so the lock is lost when its lease expires"]
pub struct Candidate {
    client: Client,
    name: String,
    key: String,
    created: i64,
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

/// Revokes a candidate's lease in the background when the call that would return the candidate is dropped,
/// or fails.
struct Withdrawal<'a> {
    client: &'a Client,
    lease: Option<i64>,
}

impl Withdrawal<'_> {
    fn new(client: &Client, lease: Lease) -> Withdrawal<'_> {
        Withdrawal { client, lease: Some(lease.id) }
    }

    fn cancel(mut self) {
        self.lease = None;
    }
}

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        if let (Some(id), Ok(runtime)) = (self.lease, Handle::try_current()) {
            let client = self.client.clone();
            // If this fails, the lease expires.
            runtime.spawn(async move { client.revoke_as(Intent::Repeatable, id).await });
        }
    }
}

impl Client {
    /// Waits until this client holds the lock `name`, with a lease of `ttl`.
    ///
    /// If the call fails or is dropped, as by [`tokio::time::timeout`], a task of the runtime takes it out
    /// of the queue at once.
    ///
    /// # Errors
    /// Those of [`Client::campaign`] and [`Candidate::elected`].
    pub async fn lock(&self, name: &str, ttl: Duration) -> Result<Candidate, Error> {
        let candidate = self.campaign(name, Bytes::new(), ttl).await?;
        let withdrawal = Withdrawal::new(self, candidate.lease());
        candidate.elected().await?;
        withdrawal.cancel();
        Ok(candidate)
    }

    /// Takes the lock `name` as [`Client::lock`] does, unless another candidate is in its queue. It then
    /// returns `None` without joining it. The queue is all keys below `name/`, so `jobs` is taken while
    /// `jobs/1` is.
    ///
    /// # Errors
    /// Those of [`Client::lock`]. After [`Error::OutcomeUnknown`] the caller does not hold the lock.
    pub async fn try_lock(&self, name: &str, ttl: Duration) -> Result<Option<Candidate>, Error> {
        // A loser that joined the queue would make others lose while the lock is free.
        let is_empty = Compare::absent(queue_of(name));
        let (candidate, withdrawal) = self.join(name, Bytes::new(), ttl, Some(is_empty)).await?;
        let late =
            |_| Error::DeadlineExceeded { message: format!("cannot read the lock {name:?}") };
        let holder = if candidate.created == 0 {
            candidate.release().await?;
            None
        } else {
            timeout(self.pool.options().timeout, candidate.elected()).await.map_err(late)??;
            Some(candidate)
        };
        withdrawal.cancel();
        Ok(holder)
    }

    /// Joins the queue of `name` with a value for observers, and with a lease of `ttl` that is
    /// renewed in the background.
    ///
    /// **It returns before the election**, unlike `Campaign` of etcd's Go client. [`Candidate::lead`] then
    /// waits for the candidate's turn.
    ///
    /// # Errors
    /// When no member answered in time. A key that was created is removed in the background, or expires.
    pub async fn campaign(
        &self,
        name: &str,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Candidate, Error> {
        let (candidate, withdrawal) = self.join(name, value.into(), ttl, None).await?;
        if candidate.created == 0 {
            return Err(candidate.missing());
        }
        withdrawal.cancel();
        Ok(candidate)
    }

    /// Creates a candidate, and its key unless `condition` is false. Without a key its revision is 0.
    async fn join(
        &self,
        name: &str,
        value: Bytes,
        ttl: Duration,
        condition: Option<Compare>,
    ) -> Result<(Candidate, Withdrawal<'_>), Error> {
        // Its queue would be all keys below `/`.
        if name.is_empty() {
            return Err(Error::Invalid { message: "the name of the lock is empty".to_owned() });
        }
        let lease = self.grant(ttl).await?;
        let withdrawal = Withdrawal::new(self, lease);
        let mut candidate = Candidate {
            client: self.clone(),
            name: name.to_owned(),
            key: format!("{name}/{:x}", lease.id),
            created: 0,
            keep_alive: self.keep_alive(lease),
        };
        let get = RangeRequest::new(&candidate.key).keys_only();
        // A repeated try finds the key that the first one has created.
        let mut request =
            candidate.fenced().then(candidate.put(value)).then(get.clone()).otherwise(get);
        request.compare.extend(condition);
        let response = self.txn_as(Intent::Repeatable, request).await;
        if matches!(response, Err(Error::Invalid { .. } | Error::Other { .. })) {
            // The member answers, and the program may end before a task of its runtime has run.
            let _ = self.revoke_as(Intent::Repeatable, lease.id).await;
        }
        let response = response.map_err(self.naming(Missing::Lock(name)))?;
        candidate.created = response.pairs().next().map_or(0, |own| own.create_revision);
        Ok((candidate, withdrawal))
    }

    /// Returns an observer of the election or lock `name`.
    #[must_use]
    pub fn observe(&self, name: &str) -> Observer {
        Observer { client: self.clone(), queue: queue_of(name), reported: None }
    }

    /// Waits until the keys may have changed after `revision`.
    async fn changed(&self, keys: Keys, revision: u64) -> Result<(), Error> {
        let request = WatchCreateRequest::new(keys).start_revision(revision + 1);
        match patiently(|| self.watch(request.clone())).await?.next().await {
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

    /// Returns the fencing revision, at which the key was created. Each later holder has a higher one.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.created.cast_unsigned()
    }

    /// Returns the candidate's lease as of its last renewal.
    #[must_use]
    pub fn lease(&self) -> Lease {
        self.keep_alive.lease()
    }

    /// Returns a comparison for transactions. Once the candidate is elected, it is true exactly as
    /// long as the candidate holds the lock. **It is also true while the candidate waits**, so after
    /// [`Client::campaign`], take it from [`Candidate::lead`].
    #[must_use]
    pub fn fence(&self) -> Compare {
        Compare::create_revision(&self.key).equals(self.revision())
    }

    /// Waits until the candidate is [elected](Candidate::elected), and returns its [fence](Candidate::fence):
    /// a comparison that is true exactly as long as it leads.
    ///
    /// # Errors
    /// Those of [`Candidate::elected`].
    pub async fn lead(&self) -> Result<Compare, Error> {
        self.elected().await?;
        Ok(self.fence())
    }

    /// Waits, through any outage, until the candidate holds the lock and half of its time to live is
    /// left. Returns a revision at which it held the lock.
    ///
    /// # Errors
    /// [`Error::NotFound`] when its key was removed, or its lease has ended.
    pub async fn elected(&self) -> Result<u64, Error> {
        loop {
            let (revision, ahead) = self.position().await?;
            let lease = self.lease();
            match ahead {
                Some(ahead) => tokio::select! {
                    result = self.client.changed(ahead.key.into(), revision) => result?,
                    result = self.changed(revision) => result?,
                },
                None if lease.valid_until > Instant::now() + lease.ttl / 2 => return Ok(revision),
                None => _ = self.keep_alive.renewed().await.ok_or_else(|| self.missing())?,
            }
        }
    }

    /// Waits until the key is gone, or the lease may expire within `margin`: the time that the holder
    /// needs to stop its work. Keep that below half of the time to live.
    pub async fn lost(&self, margin: Duration) {
        let removed = async {
            while let Ok((revision, _)) = self.position().await {
                if self.changed(revision).await.is_err() {
                    // Polls a cluster that has no room for another watch.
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
        let response = self.client.txn(self.fenced().then(self.put(value.into()))).await?;
        if response.succeeded { Ok(()) } else { Err(self.missing()) }
    }

    /// Releases the lock, or leaves its queue.
    ///
    /// # Errors
    /// When no member answered in time. The key then expires with its lease.
    pub async fn release(self) -> Result<(), Error> {
        match self.client.revoke_as(Intent::Repeatable, self.lease().id).await {
            Err(error) if error.is_not_found() => Ok(()),
            result => result,
        }
    }

    /// Returns the present revision, and the key just ahead of the candidate's.
    async fn position(&self) -> Result<(u64, Option<KeyValue>), Error> {
        let ahead = RangeRequest {
            max_create_revision: self.created - 1,
            ..first_of(queue_of(&self.name), SortOrder::Descend).keys_only()
        };
        let request = self.fenced().then(ahead);
        let response = patiently(|| self.client.txn_as(Intent::Read, request.clone())).await?;
        if !response.succeeded {
            return Err(self.missing());
        }
        Ok((response.revision(), response.pairs().next().cloned()))
    }

    async fn changed(&self, revision: u64) -> Result<(), Error> {
        self.client.changed(self.key().into(), revision).await
    }

    fn fenced(&self) -> TxnRequest {
        TxnRequest::new().when(self.fence())
    }

    fn put(&self, value: Bytes) -> PutRequest {
        PutRequest::new(&self.key, value).lease(self.lease().id)
    }

    fn missing(&self) -> Error {
        self.client.not_found(Missing::Lock(&self.name))
    }
}

impl Observer {
    /// Returns the leader's key and value, or `None` without a leader. Later calls wait for a change,
    /// through any outage. They return the latest state, and may skip those in between.
    ///
    /// # Errors
    /// When no member answers the first call in time, or the cluster refuses a call.
    pub async fn next(&mut self) -> Result<Option<KeyValue>, Error> {
        loop {
            let read = || self.client.range(first_of(self.queue.clone(), SortOrder::Ascend));
            let mut found =
                if self.reported.is_some() { patiently(read).await? } else { read().await? };
            let leader = found.kvs.pop();
            if self.reported.as_ref() != Some(&leader) {
                return Ok(self.reported.insert(leader).clone());
            }
            let keys = leader.map_or_else(|| self.queue.clone(), |leader| leader.key.into());
            self.client.changed(keys, found.revision()).await?;
        }
    }
}

/// Repeats a read until a member serves or refuses it.
async fn patiently<T, F: Future<Output = Result<T, Error>>>(
    read: impl Fn() -> F,
) -> Result<T, Error> {
    loop {
        match read().await {
            Err(error) if error.is_transient() => sleep(LONGEST_PAUSE).await,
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
