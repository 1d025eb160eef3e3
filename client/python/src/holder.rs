//! Holds a lock or a lease in a task, which acquires it, notices its loss, and releases it.
//!
//! Python gets the handle before the task has acquired anything, and only ever waits for the task.
//! So `stop` is correct at any moment: the task leaves the queue, or releases a lock that it has
//! won but that Python has not heard of yet.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mokv_client::{Candidate, Client, Error, KeepAlive, Lease};
use pyo3::prelude::*;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::arguments::{self, PyArgument};
use crate::call::PyCall;
use crate::reply::{CallFailure, CallReply, OutputType, ReplyResult};
use crate::runtime::ProcessLocal;
use crate::session::PySession;

/// A lock or lease counts as lost when only its TTL divided by this remains. The holder can use
/// that time to stop its work before a successor begins.
const MARGINS_PER_TTL: u32 = 4;

pub(crate) enum HoldRequest {
    Lease,
    /// Waits in the queue for up to `timeout`.
    Lock {
        name: String,
        value: Bytes,
        timeout: Duration,
    },
    /// Takes the lock only if its queue is empty.
    FreeLock {
        name: String,
    },
}

enum HeldResource {
    Lease(KeepAlive),
    Lock(Candidate),
}

impl HoldRequest {
    /// Grants the lease, and joins the queue of a lock. Returns `None` if a lock is not free.
    async fn join(&self, client: &Client, ttl: Duration) -> Result<Option<HeldResource>, Error> {
        Ok(match self {
            HoldRequest::Lease => {
                Some(HeldResource::Lease(client.keep_alive(client.grant(ttl).await?)))
            }
            HoldRequest::Lock { name, value, .. } => {
                Some(HeldResource::Lock(client.campaign(name, value.clone(), ttl).await?))
            }
            HoldRequest::FreeLock { name } => {
                client.try_lock(name, ttl).await?.map(HeldResource::Lock)
            }
        })
    }
}

impl HeldResource {
    fn lease(&self) -> Lease {
        match self {
            HeldResource::Lease(keep_alive) => keep_alive.lease(),
            HeldResource::Lock(candidate) => candidate.lease(),
        }
    }

    fn margin(&self) -> Duration {
        self.lease().ttl / MARGINS_PER_TTL
    }

    /// Returns the id of the lease, and for a lock also its key and its fencing revision.
    fn describe(&self) -> CallReply {
        let mut fields = vec![CallReply::Int(self.lease().id)];
        if let HeldResource::Lock(candidate) = self {
            fields.push(CallReply::Data(Bytes::copy_from_slice(candidate.key().as_bytes())));
            fields.push(CallReply::Int(candidate.revision().cast_signed()));
        }
        CallReply::List(fields)
    }

    async fn lost(&self) {
        match self {
            HeldResource::Lease(keep_alive) => keep_alive.expiring(self.margin()).await,
            HeldResource::Lock(candidate) => candidate.lost(self.margin()).await,
        }
    }

    /// Ignores a failure, because the lease then expires by itself.
    async fn release(self, client: &Client) {
        let _ = match self {
            HeldResource::Lease(keep_alive) => client.revoke(keep_alive.lease().id).await,
            HeldResource::Lock(candidate) => candidate.release().await,
        };
    }
}

/// The state that the task publishes.
#[derive(Default)]
struct HolderState {
    /// The description of the resource, `None` after a timeout, or an error.
    acquisition: Option<ReplyResult>,
    /// Set from the acquisition until the loss or the release.
    held: Option<Arc<HeldResource>>,
}

struct HolderTask {
    session: Arc<PySession>,
    state: Arc<watch::Sender<HolderState>>,
    stop: CancellationToken,
    /// Cancelled when the task has ended.
    _ended: DropGuard,
    /// Makes `close` of the client wait for the task.
    _registration: watch::Receiver<()>,
}

impl HolderTask {
    async fn run(self, request: HoldRequest, ttl: Duration) {
        let client = &self.session.client;
        let releases = &self.session.runtime.releases;

        // The join is never cancelled, so that the release below covers all that it has created.
        let joining = releases.subscribe();
        let resource = match request.join(client, ttl).await {
            Ok(Some(resource)) => Arc::new(resource),
            Ok(None) => return self.report(Ok(CallReply::None)),
            Err(error) => return self.report(Err(acquisition_failure(error))),
        };
        drop(joining);

        self.stop.run_until_cancelled(self.hold(&request, &resource)).await;

        let _releasing = releases.subscribe();
        self.state.send_modify(|state| state.held = None);
        self.report(Err(CallFailure::closed("client")));
        Arc::into_inner(resource).expect("the state had the only clone").release(client).await;
    }

    /// Waits for the lock, and then for its loss. Returns only if it was not acquired.
    async fn hold(&self, request: &HoldRequest, resource: &Arc<HeldResource>) {
        if let (HoldRequest::Lock { name, timeout, .. }, HeldResource::Lock(candidate)) =
            (request, &**resource)
        {
            match self.wait_until_elected(name, candidate, *timeout).await {
                Ok(true) => {}
                Ok(false) => return self.report(Ok(CallReply::None)),
                Err(error) => return self.report(Err(acquisition_failure(error))),
            }
        }

        self.state.send_modify(|state| state.held = Some(Arc::clone(resource)));
        self.report(Ok(resource.describe()));
        resource.lost().await;
        self.state.send_modify(|state| state.held = None);

        // A holder that is still working keeps others out for as long as the renewals succeed.
        pending().await
    }

    /// Waits for the lock. Returns false if another candidate still holds it after `limit`.
    async fn wait_until_elected(
        &self,
        name: &str,
        candidate: &Candidate,
        limit: Duration,
    ) -> Result<bool, Error> {
        if let Ok(result) = timeout(limit, candidate.elected()).await {
            return result.map(|_revision| true);
        }

        // The limit may be shorter than a round trip, and must not make a free lock look taken.
        let holder = self.session.client.observe(name).next().await?;
        if holder.is_none_or(|holder| holder.key != candidate.key()) {
            return Ok(false);
        }

        // This also waits for a renewal if the lease is about to expire.
        let result = timeout(self.session.timeout, candidate.elected()).await;
        result.map_or(Ok(false), |result| result.map(|_revision| true))
    }

    /// Publishes the result of the acquisition, unless there is one.
    fn report(&self, result: ReplyResult) {
        self.state.send_modify(|state| _ = state.acquisition.get_or_insert(result));
    }
}

fn acquisition_failure(error: Error) -> CallFailure {
    match error {
        // The caller holds nothing, and a lease that was granted expires, so a retry is safe.
        Error::OutcomeUnknown { message } => CallFailure::new("UnavailableError", message),
        error if error.is_not_found() => CallFailure::new("LockLostError", error),
        error => error.into(),
    }
}

struct HolderHandle {
    state: Arc<watch::Sender<HolderState>>,
    stop: CancellationToken,
    ended: CancellationToken,
}

/// The handle of such a task. The task outlives it, until the client is closed.
#[pyclass(name = "Holder", module = "mokv._native", frozen)]
pub(crate) struct PyHolder(ProcessLocal<HolderHandle>);

impl PyHolder {
    pub(crate) fn spawn(session: Arc<PySession>, request: HoldRequest, ttl: Duration) -> PyHolder {
        let runtime = session.runtime;
        let handle = HolderHandle {
            state: Arc::default(),
            stop: session.closed.child_token(),
            ended: CancellationToken::new(),
        };
        let task = HolderTask {
            state: Arc::clone(&handle.state),
            stop: handle.stop.clone(),
            _ended: handle.ended.clone().drop_guard(),
            _registration: session.holders.subscribe(),
            session,
        };
        runtime.tokio.spawn(task.run(request, ttl));
        PyHolder(ProcessLocal::new(runtime, handle))
    }

    fn call(&self, future: impl Future<Output = ReplyResult> + Send + 'static) -> PyCall {
        PyCall::new(self.0.runtime, OutputType::Str, future)
    }
}

#[pymethods]
impl PyHolder {
    /// Returns a call that waits for the result of the acquisition. It can be used once.
    fn acquired(&self) -> PyResult<PyCall> {
        let state = Arc::clone(&self.0.get().ok_or_else(CallFailure::inherited)?.state);
        Ok(self.call(async move {
            let _ = state.subscribe().wait_for(|state| state.acquisition.is_some()).await;
            let mut result = None;
            state.send_modify(|state| result = state.acquisition.take());
            result.unwrap_or(Ok(CallReply::None))
        }))
    }

    /// Reads the clock too, because the task may not have run yet after a pause of the process.
    fn is_held(&self) -> bool {
        let is_valid =
            |held: &Arc<HeldResource>| held.lease().valid_until > Instant::now() + held.margin();
        self.0.get().is_some_and(|handle| handle.state.borrow().held.as_ref().is_some_and(is_valid))
    }

    fn is_inherited(&self) -> bool {
        self.0.is_inherited()
    }

    /// Returns a call that waits for the loss or the release. Its result is false after a timeout.
    fn lost(&self, timeout: PyArgument) -> PyResult<PyCall> {
        let limit = arguments::timeout(timeout)?;
        let state = Arc::clone(&self.0.get().ok_or_else(CallFailure::inherited)?.state);
        Ok(self.call(async move {
            let mut changes = state.subscribe();
            let lost = changes.wait_for(|state| state.held.is_none());
            Ok(CallReply::Bool(self::timeout(limit, lost).await.is_ok()))
        }))
    }

    /// Begins the release. Returns a call that waits for its end, or `None` in a forked child.
    fn stop(&self) -> Option<PyCall> {
        let handle = self.0.get()?;
        handle.stop.cancel();
        let ended = handle.ended.clone();
        Some(self.call(async move {
            ended.cancelled().await;
            Ok(CallReply::None)
        }))
    }
}
