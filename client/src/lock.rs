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
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::etcd::prefix_end;
use crate::failure::{Error, Intent};
use crate::lease::{KeepAlive, Lease};
use crate::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse, WatchCreateRequest,
};
use crate::proto::mvccpb::KeyValue;
use crate::tries::LONGEST_PAUSE;
use crate::watch::WatchError;

/// A position in the queue of a lock or an election. If it is dropped without
/// [`release`](Candidate::release), it stays until its lease expires.
#[derive(Debug)]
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
    request: RangeRequest,
    /// The last result of [`Observer::next`].
    reported: Option<Option<KeyValue>>,
}

impl Client {
    /// Waits until this client holds the lock `name`, with a lease of `ttl`.
    ///
    /// # Errors
    /// Those of [`Client::campaign`] and [`Candidate::elected`].
    pub async fn lock(&self, name: &str, ttl: Duration) -> Result<Candidate, Error> {
        let candidate = self.campaign(name, Bytes::new(), ttl).await?;
        candidate.elected().await?;
        Ok(candidate)
    }

    /// Joins the queue of `name` with a value for observers, and with a lease of `ttl` that is
    /// renewed in the background. [`Candidate::elected`] then waits for the candidate's turn.
    ///
    /// # Errors
    /// When no member answered in time. A key that was created expires with its lease.
    pub async fn campaign(
        &self,
        name: &str,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Candidate, Error> {
        let lease = self.grant(ttl).await?;
        let mut candidate = Candidate {
            client: self.clone(),
            name: name.to_owned(),
            key: format!("{name}/{:x}", lease.id),
            created: 0,
            keep_alive: self.keep_alive(lease),
        };
        let get =
            read(RangeRequest { key: candidate.key.clone().into(), ..RangeRequest::default() });
        let request = TxnRequest {
            compare: vec![candidate.fence()],
            success: vec![candidate.put(value.into()), get.clone()],
            failure: vec![get],
        };
        let own = last_read(self.txn_as(Intent::Repeatable, request).await?);
        candidate.created = own.ok_or(Error::NotFound)?.create_revision;
        Ok(candidate)
    }

    /// Returns an observer of the election or lock `name`.
    #[must_use]
    pub fn observe(&self, name: &str) -> Observer {
        Observer {
            client: self.clone(),
            request: first_of(name, SortOrder::Ascend),
            reported: None,
        }
    }

    /// Waits until a range may have changed after `revision`.
    async fn changed(&self, key: Bytes, range_end: Bytes, revision: i64) -> Result<(), Error> {
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: revision + 1,
            ..Default::default()
        };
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
    /// long as the candidate holds the lock.
    #[must_use]
    pub fn fence(&self) -> Compare {
        Compare {
            key: self.key.clone().into(),
            target: CompareTarget::Create.into(),
            target_union: Some(TargetUnion::CreateRevision(self.created)),
            ..Compare::default()
        }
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
                    result = self.client.changed(ahead.key, Bytes::new(), revision) => result?,
                    result = self.changed(revision) => result?,
                },
                None if lease.valid_until > Instant::now() + lease.ttl / 2 => {
                    return Ok(revision.cast_unsigned());
                }
                None => _ = self.keep_alive.renewed().await.ok_or(Error::NotFound)?,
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
        let response = self.client.txn(self.fenced(self.put(value.into()))).await?;
        if response.succeeded { Ok(()) } else { Err(Error::NotFound) }
    }

    /// Releases the lock, or leaves its queue.
    ///
    /// # Errors
    /// When no member answered in time. The key then expires with its lease.
    pub async fn release(self) -> Result<(), Error> {
        match self.client.revoke_as(Intent::Repeatable, self.lease().id).await {
            Err(Error::NotFound) => Ok(()),
            result => result,
        }
    }

    /// Returns the present revision, and the key just ahead of the candidate's.
    async fn position(&self) -> Result<(i64, Option<KeyValue>), Error> {
        let ahead = RangeRequest {
            max_create_revision: self.created - 1,
            ..first_of(&self.name, SortOrder::Descend)
        };
        let request = self.fenced(read(ahead));
        let response = patiently(|| self.client.txn_as(Intent::Read, request.clone())).await?;
        let header = response.header.filter(|_| response.succeeded).ok_or(Error::NotFound)?;
        Ok((header.revision, last_read(response)))
    }

    async fn changed(&self, revision: i64) -> Result<(), Error> {
        self.client.changed(self.key.clone().into(), Bytes::new(), revision).await
    }

    fn fenced(&self, operation: RequestOp) -> TxnRequest {
        TxnRequest { compare: vec![self.fence()], success: vec![operation], failure: Vec::new() }
    }

    fn put(&self, value: Bytes) -> RequestOp {
        let put = PutRequest {
            key: self.key.clone().into(),
            value,
            lease: self.lease().id,
            ..Default::default()
        };
        RequestOp { request: Some(Request::RequestPut(put)) }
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
            let read = || self.client.range(self.request.clone());
            let mut found =
                if self.reported.is_some() { patiently(read).await? } else { read().await? };
            let leader = found.kvs.pop();
            if self.reported.as_ref() != Some(&leader) {
                return Ok(self.reported.insert(leader).clone());
            }
            let (key, end) = match leader {
                Some(leader) => (leader.key, Bytes::new()),
                None => (self.request.key.clone(), self.request.range_end.clone()),
            };
            self.client.changed(key, end, found.header.unwrap_or_default().revision).await?;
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

/// Returns the request for the oldest or the newest key of a queue.
fn first_of(name: &str, order: SortOrder) -> RangeRequest {
    let key = Bytes::from(format!("{name}/"));
    RangeRequest {
        range_end: prefix_end(&key),
        key,
        limit: 1,
        sort_target: SortTarget::Create.into(),
        sort_order: order.into(),
        ..RangeRequest::default()
    }
}

fn read(request: RangeRequest) -> RequestOp {
    RequestOp { request: Some(Request::RequestRange(RangeRequest { keys_only: true, ..request })) }
}

fn last_read(mut response: TxnResponse) -> Option<KeyValue> {
    let Response::ResponseRange(mut range) = response.responses.pop()?.response? else {
        return None;
    };
    range.kvs.pop()
}
