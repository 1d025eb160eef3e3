//! The handle of a cache. Reads take the keys from the Rust client's copy, without a request.

use std::sync::{Arc, Mutex};

use mokv_client::Cache;
use pyo3::prelude::*;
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
    shared: ProcessLocal<(CacheSlot, DropGuard)>,
    output: OutputType,
}

impl PyCache {
    pub(crate) fn new(session: &PySession, cache: Cache) -> PyCache {
        let slot = Arc::new(Mutex::new(Some(cache)));
        let stop = session.closed.child_token();
        let shared = (Arc::clone(&slot), stop.clone().drop_guard());

        session.runtime.tokio.spawn(async move {
            stop.cancelled().await;
            lock(&slot).take();
        });
        PyCache { shared: ProcessLocal::new(session.runtime, shared), output: session.output }
    }

    fn read<T>(&self, read: impl FnOnce(&Cache) -> T) -> Result<T, CallFailure> {
        let (slot, stop) = self.shared.get().ok_or_else(CallFailure::inherited)?;
        let slot = lock(slot);
        let cache = slot.as_ref().filter(|_| !stop.token().is_cancelled());
        cache.map(read).ok_or_else(|| CallFailure::closed("cache"))
    }

    /// Returns a call that waits until `is_done` holds for the cache's revision. Its result is
    /// false after a timeout.
    fn wait_until(
        &self,
        limit: PyArgument,
        is_done: impl Fn(u64) -> bool + Send + Sync + 'static,
    ) -> PyResult<PyCall> {
        let limit = arguments::timeout(limit)?;
        let mut cache = self.read(Cache::clone)?;
        let (_, stop) = self.shared.get().ok_or_else(CallFailure::inherited)?;
        let stop = stop.token().clone();

        Ok(PyCall::new(self.shared.runtime, self.output, async move {
            let done = async {
                while !is_done(cache.revision()) {
                    cache.changed().await;
                }
            };
            let result = stop.run_until_cancelled(timeout(limit, done)).await;
            Ok(CallReply::Bool(result.ok_or_else(|| CallFailure::closed("cache"))?.is_ok()))
        }))
    }
}

#[pymethods]
impl PyCache {
    fn is_inherited(&self) -> bool {
        self.shared.is_inherited()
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
        self.wait_until(timeout, move |revision| revision >= wanted)
    }

    /// Returns a call that waits for another revision, which is lower after a restore.
    fn changed(&self, seen: u64, timeout: PyArgument) -> PyResult<PyCall> {
        self.wait_until(timeout, move |revision| revision != seen)
    }

    fn close(&self) {
        if let Some((_, stop)) = self.shared.get() {
            stop.token().cancel();
        }
    }
}
