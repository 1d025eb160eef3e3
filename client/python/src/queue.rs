//! Runs the calls of one asyncio event loop on the runtime's thread.
//!
//! ```text
//!   event loop                                runtime
//!   submit, submit, ..., flush ── one task ─> a task for each call
//!   deliver <─────── one byte on a socket ─── the completed calls
//! ```
//!
//! Waking another thread costs more than a pipelined request does. So the loop hands over all calls
//! of one iteration together, and the runtime signals only the first completion of a batch.

use std::io::{self, Read, Write};
use std::mem;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use futures_util::future::{AbortHandle, Abortable};
use pyo3::exceptions::asyncio::InvalidStateError;
use pyo3::intern;
use pyo3::prelude::*;
use slab::Slab;
use tokio::task::yield_now;

use crate::call::{CallFuture, PyCall};
use crate::reply::{CallFailure, OutputType, ReplyResult};
use crate::runtime::{ProcessLocal, ProcessRuntime, lock};

/// The id and the future of a call that waits for the next flush.
type UnstartedCall = (usize, Abortable<CallFuture>);

/// The part of a queue that both threads use.
struct CompletedCalls {
    /// The id and the result of each call. A cancelled call has no result.
    results: Mutex<Vec<(usize, Option<ReplyResult>)>>,
    reader: UnixStream,
    writer: UnixStream,
}

impl CompletedCalls {
    async fn run(self: Arc<Self>, id: usize, future: Abortable<CallFuture>) {
        let result = future.await.ok();
        let is_first = {
            let mut results = lock(&self.results);
            results.push((id, result));
            results.len() == 1
        };

        if is_first {
            // Lets the other calls of the same response complete first.
            yield_now().await;
            // The write fails only if the socket is full, which also wakes the loop.
            let _ = (&self.writer).write(&[0]);
        }
    }
}

/// A call whose result has not been delivered.
struct AwaitedCall {
    /// The `asyncio.Future` for the result.
    waiter: Py<PyAny>,
    abort: AbortHandle,
    output: OutputType,
}

#[pyclass(name = "CallQueue", module = "mokv._native", frozen)]
pub(crate) struct PyCallQueue {
    completed: ProcessLocal<Arc<CompletedCalls>>,
    unstarted: ProcessLocal<Mutex<Vec<UnstartedCall>>>,
    awaited: Mutex<Slab<AwaitedCall>>,
}

#[pymethods]
impl PyCallQueue {
    #[new]
    fn new(py: Python<'_>) -> io::Result<PyCallQueue> {
        let runtime = ProcessRuntime::current(py)?;
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        writer.set_nonblocking(true)?;

        let completed = CompletedCalls { results: Mutex::default(), reader, writer };
        Ok(PyCallQueue {
            completed: ProcessLocal::new(runtime, Arc::new(completed)),
            unstarted: ProcessLocal::new(runtime, Mutex::default()),
            awaited: Mutex::default(),
        })
    }

    /// Returns the socket that becomes readable when `deliver` is due.
    fn fileno(&self) -> PyResult<RawFd> {
        Ok(self.completed.get().ok_or_else(CallFailure::inherited)?.reader.as_raw_fd())
    }

    /// Queues a call whose result goes to `waiter`. Returns true if the caller must schedule a
    /// `flush`, and the id of the call.
    fn submit(&self, call: &PyCall, waiter: Py<PyAny>) -> PyResult<(bool, usize)> {
        let future = call.take()?.take().ok_or_else(CallFailure::inherited)?;
        let mut unstarted = lock(self.unstarted.get().ok_or_else(CallFailure::inherited)?);

        let (abort, registration) = AbortHandle::new_pair();
        let id = lock(&self.awaited).insert(AwaitedCall { waiter, abort, output: call.output });
        unstarted.push((id, Abortable::new(future, registration)));
        Ok((unstarted.len() == 1, id))
    }

    /// Starts the queued calls.
    fn flush(&self) {
        let Some((completed, unstarted)) = self.completed.get().zip(self.unstarted.get()) else {
            return;
        };
        let calls = mem::take(&mut *lock(unstarted));
        if calls.is_empty() {
            return;
        }

        let completed = Arc::clone(completed);
        self.completed.runtime.tokio.spawn(async move {
            for (id, future) in calls {
                tokio::spawn(Arc::clone(&completed).run(id, future));
            }
        });
    }

    /// Cancels a call, unless it has been delivered. Its id may then belong to another waiter.
    fn cancel(&self, id: usize, waiter: &Bound<'_, PyAny>) {
        if !self.completed.is_inherited()
            && let Some(call) = lock(&self.awaited).get(id)
            && call.waiter.is(waiter)
        {
            call.abort.abort();
        }
    }

    /// Passes the result of each completed call to its waiter.
    fn deliver(&self, py: Python<'_>) -> PyResult<()> {
        let Some(completed) = self.completed.get() else { return Ok(()) };
        // Read first: a result that arrives after the results are taken must leave its byte.
        let _ = (&completed.reader).read(&mut [0; 64]);
        let results = mem::take(&mut *lock(&completed.results));

        // One failure must not keep the other waiters from their results.
        let mut outcome = Ok(());
        for (id, result) in results {
            let call = lock(&self.awaited).remove(id);
            if let Some(result) = result {
                outcome = outcome.and(call.resolve(py, result));
            }
        }
        outcome
    }
}

impl AwaitedCall {
    fn resolve(self, py: Python<'_>, result: ReplyResult) -> PyResult<()> {
        let value = result.map_err(PyErr::from).and_then(|it| it.into_python(py, self.output));
        let resolved = match value {
            Ok(value) => self.waiter.call_method1(py, intern!(py, "set_result"), (value,)),
            Err(error) => self.waiter.call_method1(py, "set_exception", (error.into_value(py),)),
        };
        match resolved {
            // The waiter was cancelled meanwhile.
            Err(error) if error.is_instance_of::<InvalidStateError>(py) => Ok(()),
            resolved => resolved.map(drop),
        }
    }
}
