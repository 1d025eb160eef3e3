//! The methods of a client. Each checks its arguments, and returns a [`PyCall`] or a handle.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mokv_client::{
    AddOptions, AddOutcome, Client, Error, Keys, RangeRequest, WatchCreateRequest, parse_number,
};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyString};
use tokio::time::timeout;

use crate::arguments::{self, PyArgument, integer, optional, positive_duration, unsigned};
use crate::cache::PyCache;
use crate::call::PyCall;
use crate::holder::{HoldRequest, PyHolder};
use crate::reply::{CallFailure, CallReply, OutputType, ReplyResult};
use crate::runtime::{ProcessLocal, lock};
use crate::session::{PySession, PySettings, SessionFactory};
use crate::stream::{PyStream, StreamSource};
use crate::txn::{self, PyRequest};

#[pyclass(name = "Connection", module = "mokv._native", frozen, generic)]
pub(crate) struct PyConnection {
    factory: SessionFactory,
    /// `None` once the client is closed. Like the runtime, it is locked only with the GIL held.
    session: Mutex<Option<ProcessLocal<Arc<PySession>>>>,
}

impl PyConnection {
    /// Returns the session of this process, which it creates after a fork.
    fn session(&self, py: Python<'_>) -> PyResult<Arc<PySession>> {
        let mut guard = lock(&self.session);
        let Some(local) = guard.as_mut() else {
            drop(guard);
            return Err(CallFailure::closed("client").into());
        };

        let session = match local.get() {
            Some(session) => Arc::clone(session),
            None => {
                let session = Arc::new(self.factory.create(py)?);
                *local = ProcessLocal::new(session.runtime, Arc::clone(&session));
                session
            }
        };
        session.runtime.start(py)?;
        Ok(session)
    }

    fn call<F: Future<Output = ReplyResult> + Send + 'static>(
        &self,
        py: Python<'_>,
        request: impl FnOnce(Arc<PySession>) -> F,
    ) -> PyResult<PyCall> {
        let session = self.session(py)?;
        Ok(PyCall::new(session.runtime, session.output, request(session)))
    }

    /// Stops all watches, caches, leases and locks, and returns their session.
    fn shut_down(&self) -> Option<Arc<PySession>> {
        let session = lock(&self.session).take()?.take()?;
        session.closed.cancel();
        Some(session)
    }
}

impl Drop for PyConnection {
    fn drop(&mut self) {
        self.shut_down();
    }
}

#[pymethods]
impl PyConnection {
    #[new]
    fn new(settings: PySettings, timeout: PyArgument, decode: bool) -> PyResult<PyConnection> {
        let output = if decode { OutputType::Str } else { OutputType::Bytes };
        let factory = SessionFactory::new(settings, timeout, output)?;
        let session = Arc::new(factory.create(timeout.py())?);
        let session = Some(ProcessLocal::new(session.runtime, session));
        Ok(PyConnection { factory, session: Mutex::new(session) })
    }

    /// Closes the client. Returns a call that waits for the release of its locks and leases, if it
    /// has any.
    fn close(&self) -> Option<PyCall> {
        let session = self.shut_down().filter(|session| !session.holders.is_closed())?;
        Some(PyCall::new(session.runtime, session.output, async move {
            let _ = timeout(session.timeout, session.holders.closed()).await;
            Ok(CallReply::None)
        }))
    }

    fn get(&self, key: PyArgument, stale: bool) -> PyResult<PyCall> {
        let name = arguments::key("key", key)?;
        self.call(key.py(), |session| async move {
            let client = &session.client;
            // The server's fastest path takes only UTF-8 keys. The rarer futures are boxed, so that
            // they do not enlarge the usual one.
            let value = match String::from_utf8(name) {
                Ok(key) if stale => {
                    found(Box::pin(client.get_stale(key)).await)?.map(|it| it.value)
                }
                Ok(key) => found(client.get(key).await)?.map(|it| it.value),
                Err(binary) => {
                    let request = read_request(binary.into_bytes(), stale);
                    Box::pin(client.range(request)).await?.kvs.pop().map(|pair| pair.value)
                }
            };
            Ok(CallReply::data(value))
        })
    }

    fn get_and_renew(&self, key: PyArgument) -> PyResult<PyCall> {
        let name = arguments::key("key", key)?;
        self.call(key.py(), |session| async move {
            let value = found(session.client.get_and_renew(name).await)?;
            Ok(CallReply::data(value.map(|it| it.value)))
        })
    }

    fn get_entry(&self, key: PyArgument, stale: bool) -> PyResult<PyCall> {
        let request = read_request(arguments::key("key", key)?, stale);
        self.call(key.py(), |session| async move {
            Ok(CallReply::entry(session.client.range(request).await?.kvs.pop()))
        })
    }

    fn get_many(&self, keys: PyArgument) -> PyResult<PyCall> {
        let is_one_key = keys.is_instance_of::<PyString>() || keys.is_instance_of::<PyBytes>();
        let items = keys.try_iter().ok().filter(|_| !is_one_key);
        let names = items
            .ok_or_else(|| arguments::wrong_type("keys", "an iterable of keys", keys))?
            .map(|key| arguments::key("each of keys", &key?))
            .collect::<PyResult<Vec<_>>>()?;
        self.call(keys.py(), |session| async move {
            let values = session.client.get_many(names).await?.into_iter();
            Ok(CallReply::List(values.map(|it| CallReply::data(it.map(|it| it.value))).collect()))
        })
    }

    fn count(&self, prefix: PyArgument) -> PyResult<PyCall> {
        let request = RangeRequest::new(arguments::keys(prefix, true)?).count_only();
        self.call(prefix.py(), |session| async move {
            Ok(CallReply::Int(session.client.range(request).await?.count))
        })
    }

    fn scan(
        &self,
        prefix: PyArgument,
        limit: PyArgument,
        keys_only: bool,
        stale: bool,
    ) -> PyResult<PyStream> {
        let request = read_request(arguments::keys(prefix, true)?, stale).limit(txn::limit(limit)?);
        let session = self.session(prefix.py())?;
        let pages = session.client.pages(RangeRequest { keys_only, ..request });
        Ok(PyStream::spawn(&session, StreamSource::Pages(Box::new(pages))))
    }

    fn set(
        &self,
        key: PyArgument,
        value: PyArgument,
        ttl: PyArgument,
        lease: PyArgument,
    ) -> PyResult<PyCall> {
        let py = key.py();
        if ttl.is_none()
            && lease.is_none()
            && let Ok(key) = String::from_utf8(arguments::key("key", key)?)
        {
            let value = arguments::value(value)?;
            return self.call(py, |session| async move {
                Ok(CallReply::Int(session.client.set(key, value).await?.cast_signed()))
            });
        }

        let put = txn::put(key, value, ttl, lease)?;
        self.call(py, |session| async move {
            let header = session.client.send_put(put).await?.header;
            Ok(CallReply::Int(header.unwrap_or_default().revision))
        })
    }

    fn add(
        &self,
        key: PyArgument,
        amount: PyArgument,
        bounds: [Bound<'_, PyAny>; 2],
        ttl: PyArgument,
        receipt: [Bound<'_, PyAny>; 2],
    ) -> PyResult<PyCall> {
        let name = Bytes::from(arguments::key("key", key)?);
        let amount = integer("amount", amount)?;
        let options = add_options(&bounds, ttl, &receipt)?;
        self.call(key.py(), |session| async move {
            match session.client.add_with(&name, amount, options).await? {
                AddOutcome::Added { sum, .. }
                | AddOutcome::AlreadyApplied { sum: Some(sum), .. } => Ok(CallReply::Int(sum)),
                AddOutcome::AlreadyApplied { sum: None, .. } => {
                    Box::pin(present_sum(&session.client, name)).await
                }
                AddOutcome::OutOfBounds { .. } => Ok(CallReply::None),
            }
        })
    }

    fn ttl(&self, key: PyArgument) -> PyResult<PyCall> {
        let name = arguments::key("key", key)?;
        self.call(key.py(), |session| async move {
            Ok(match found(session.client.ttl(name).await)? {
                Some(ttl) => CallReply::Float(ttl.map_or(f64::INFINITY, |ttl| ttl.as_secs_f64())),
                None => CallReply::None,
            })
        })
    }

    fn txn(&self, py: Python<'_>, request: &PyRequest) -> PyResult<PyCall> {
        let request = request.to_txn();
        self.call(py, |session| async move {
            let response = session.client.txn(request.clone()).await?;
            Ok(txn::reply(&request, response))
        })
    }

    fn watch(
        &self,
        key: PyArgument,
        prefix: bool,
        start_revision: PyArgument,
        previous: bool,
    ) -> PyResult<PyCall> {
        let start = optional("start_revision", start_revision, unsigned)?.unwrap_or(0);
        let request = WatchCreateRequest::new(arguments::keys(key, prefix)?).start_revision(start);
        let request = WatchCreateRequest { prev_kv: previous, ..request };
        self.call(key.py(), |session| async move {
            let source = StreamSource::Watch(session.client.watch(request).await?);
            Ok(CallReply::Stream(Box::new(PyStream::spawn(&session, source))))
        })
    }

    fn observe(&self, name: PyArgument) -> PyResult<PyStream> {
        let election = arguments::lock_name(name)?;
        let session = self.session(name.py())?;
        let observer = Box::new(session.client.observe(&election));
        Ok(PyStream::spawn(&session, StreamSource::Leaders(observer)))
    }

    fn leader(&self, name: PyArgument) -> PyResult<PyCall> {
        let election = arguments::lock_name(name)?;
        self.call(name.py(), |session| async move {
            Ok(CallReply::entry(session.client.observe(&election).next().await?))
        })
    }

    fn cache(&self, prefix: PyArgument) -> PyResult<PyCall> {
        let start = arguments::prefix(prefix)?;
        self.call(prefix.py(), |session| async move {
            let cache = session.client.cache(start).await?;
            Ok(CallReply::Cache(Box::new(PyCache::new(&session, cache))))
        })
    }

    fn grant(&self, ttl: PyArgument) -> PyResult<PyCall> {
        let time = positive_duration("ttl", ttl)?;
        self.call(ttl.py(), |session| async move {
            Ok(CallReply::Int(session.client.grant(time).await?.id))
        })
    }

    fn renew_lease(&self, lease: PyArgument) -> PyResult<PyCall> {
        let id = integer("lease", lease)?;
        self.call(lease.py(), |session| async move {
            Ok(CallReply::Bool(found(session.client.renew(id).await)?.is_some()))
        })
    }

    fn revoke(&self, lease: PyArgument) -> PyResult<PyCall> {
        let id = integer("lease", lease)?;
        self.call(lease.py(), |session| async move {
            Ok(CallReply::Bool(found(session.client.revoke(id).await)?.is_some()))
        })
    }

    fn lease(&self, ttl: PyArgument) -> PyResult<PyHolder> {
        let time = positive_duration("ttl", ttl)?;
        Ok(PyHolder::spawn(self.session(ttl.py())?, HoldRequest::Lease, time))
    }

    fn lock(
        &self,
        name: PyArgument,
        value: PyArgument,
        ttl: PyArgument,
        timeout: PyArgument,
    ) -> PyResult<PyHolder> {
        let py = name.py();
        let (name, value) = (arguments::lock_name(name)?, arguments::value(value)?);
        let (ttl, timeout) = (positive_duration("ttl", ttl)?, arguments::timeout(timeout)?);
        let request = if timeout.is_zero() && value.is_empty() {
            HoldRequest::FreeLock { name }
        } else {
            HoldRequest::Lock { name, value, timeout }
        };
        Ok(PyHolder::spawn(self.session(py)?, request, ttl))
    }
}

/// Converts the error for a missing key or lease to `None`.
fn found<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

fn read_request(keys: impl Into<Keys>, stale: bool) -> RangeRequest {
    RangeRequest { serializable: stale, ..RangeRequest::new(keys) }
}

fn add_options(
    [min, max]: &[Bound<'_, PyAny>; 2],
    ttl: PyArgument,
    [id, receipt_ttl]: &[Bound<'_, PyAny>; 2],
) -> PyResult<AddOptions> {
    let mut options = AddOptions::default();
    if let Some(min) = optional("min", min, integer)? {
        options = options.min(min);
    }
    if let Some(max) = optional("max", max, integer)? {
        options = options.max(max);
    }
    if let Some(ttl) = optional("ttl", ttl, positive_duration)? {
        options = options.ttl(ttl);
    }
    if let Some(id) = optional("idempotency_key", id, arguments::key)? {
        options = options.idempotency_key(id);
    }
    if let Some(ttl) = optional("receipt_ttl", receipt_ttl, positive_duration)? {
        options = options.receipt_ttl(ttl);
    }
    Ok(options)
}

/// Reads a counter for a repeated add whose own sum has been compacted. The add was applied, so a
/// failure must not claim that nothing was done.
async fn present_sum(client: &Client, key: Bytes) -> ReplyResult {
    let mut response = client.range(RangeRequest::new(key)).await.map_err(|error| {
        let message = format!("the add was applied, but its sum could not be read: {error}");
        CallFailure::new("OutcomeUnknownError", message)
    })?;
    Ok(CallReply::Int(response.kvs.pop().and_then(|pair| parse_number(&pair.value)).unwrap_or(0)))
}
