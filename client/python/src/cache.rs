//! The handle of a cache. Reads take the keys from the Rust client's copy, without a request.

use std::sync::{Arc, Mutex};

use mokv_client::Cache;
use pyo3::prelude::*;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::DropGuard;

use crate::arguments::{self, PyArgument, unsigned};
use crate::call::PyCall;
use crate::reply::{CallFailure, CallReply, OutputType};
use crate::runtime::{ProcessLocal, lock};
use crate::session::PySession;

/// The Rust client stops following the cluster when the last clone of a [`Cache`] is dropped, so
/// closing takes it out of this slot.
type CacheSlot = Arc<Mutex<Option<Cache>>>;

#[pyclass(name = "Cache", module = "mokv._native", frozen, generic)]
pub(crate) struct PyCache {
    handle: ProcessLocal<CacheHandle>,
    output: OutputType,
}

struct CacheHandle {
    slot: CacheSlot,
    /// Counts the updates of the cache. Its revision cannot tell them apart, because a restored
    /// cluster may have other keys at the same revision.
    change_count: watch::Receiver<i64>,
    stop: DropGuard,
}

impl PyCache {
    pub(crate) fn new(session: &PySession, mut cache: Cache) -> PyCache {
        let slot = Arc::new(Mutex::new(Some(cache.clone())));
        let (counter, change_count) = watch::channel(0);
        let stop = session.closed.child_token();
        let handle =
            CacheHandle { slot: Arc::clone(&slot), change_count, stop: stop.clone().drop_guard() };

        session.runtime.tokio.spawn(async move {
            while stop.run_until_cancelled(cache.changed()).await.is_some() {
                counter.send_modify(|count| *count += 1);
            }
            lock(&slot).take();
        });
        PyCache { handle: ProcessLocal::new(session.runtime, handle), output: session.output }
    }

    fn open_handle(&self) -> Result<&CacheHandle, CallFailure> {
        let handle = self.handle.get().ok_or_else(CallFailure::inherited)?;
        if handle.stop.token().is_cancelled() {
            return Err(CallFailure::closed("cache"));
        }
        Ok(handle)
    }

    fn read<T>(&self, read: impl FnOnce(&Cache) -> T) -> Result<T, CallFailure> {
        let slot = lock(&self.open_handle()?.slot);
        slot.as_ref().map(read).ok_or_else(|| CallFailure::closed("cache"))
    }

    /// Returns a call that waits for `done`. Its result is false after a timeout.
    fn wait_for(
        &self,
        done: impl Future<Output = ()> + Send + 'static,
        limit: PyArgument,
    ) -> PyResult<PyCall> {
        let limit = arguments::timeout(limit)?;
        let stop = self.open_handle()?.stop.token().clone();

        Ok(PyCall::new(self.handle.runtime, self.output, async move {
            match stop.run_until_cancelled(timeout(limit, done)).await {
                Some(result) if !stop.is_cancelled() => Ok(CallReply::Bool(result.is_ok())),
                _ => Err(CallFailure::closed("cache")),
            }
        }))
    }
}

#[pymethods]
impl PyCache {
    fn is_inherited(&self) -> bool {
        self.handle.is_inherited()
    }

    fn get<'py>(&self, key: PyArgument<'_, 'py>) -> PyResult<Option<Bound<'py, PyAny>>> {
        let name = arguments::key("key", key)?;
        let pair = self.read(|cache| cache.get(name))?;
        pair.map(|pair| self.output.convert(key.py(), &pair.value)).transpose()
    }

    fn entries<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        CallReply::Entries(self.read(Cache::pairs)?).into_python(py, self.output)
    }

    fn count(&self) -> PyResult<usize> {
        Ok(self.read(Cache::pairs)?.len())
    }

    fn revision(&self) -> PyResult<u64> {
        Ok(self.read(Cache::revision)?)
    }

    fn error(&self) -> PyResult<Option<PyErr>> {
        Ok(self.read(Cache::error)?.map(|error| CallFailure::from(error).into()))
    }

    fn reached(&self, revision: PyArgument, timeout: PyArgument) -> PyResult<PyCall> {
        let wanted = unsigned("revision", revision)?;
        let cache = self.read(Cache::clone)?;
        self.wait_for(async move { cache.reached(wanted).await }, timeout)
    }

    fn change_count(&self) -> PyResult<i64> {
        Ok(*self.open_handle()?.change_count.borrow())
    }

    /// Returns a call that waits until `change_count` exceeds `seen`.
    fn changed(&self, seen: i64, timeout: PyArgument) -> PyResult<PyCall> {
        let mut counts = self.open_handle()?.change_count.clone();
        self.wait_for(async move { _ = counts.wait_for(|count| *count > seen).await }, timeout)
    }

    fn close(&self) {
        if let Some(handle) = self.handle.get() {
            handle.stop.token().cancel();
        }
    }
}
