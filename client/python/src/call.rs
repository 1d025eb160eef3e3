//! A request that has not started yet, and its blocking execution.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

use crate::reply::{CallFailure, OutputType, ReplyResult};
use crate::runtime::{ProcessLocal, ProcessRuntime, lock};

/// The interval at which a blocking call runs Python's signal handlers.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

type BoxedCall = Pin<Box<dyn Future<Output = ReplyResult> + Send>>;

thread_local! {
    static WAKER: Waker = Arc::new(ThreadWaker(thread::current())).into();
}

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// The future of a call. A panic in it becomes an error, so the caller always gets a result.
pub(crate) struct CallFuture(BoxedCall);

impl Future for CallFuture {
    type Output = ReplyResult;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<ReplyResult> {
        catch_unwind(AssertUnwindSafe(|| self.0.as_mut().poll(context)))
            .unwrap_or_else(|_| Poll::Ready(Err(CallFailure::panicked())))
    }
}

/// A request that does nothing until it is passed to [`run`] or to a queue.
#[pyclass(name = "Call", module = "mokv._native", frozen, generic)]
pub(crate) struct PyCall {
    future: Mutex<Option<ProcessLocal<CallFuture>>>,
    pub(crate) output: OutputType,
}

impl PyCall {
    pub(crate) fn new(
        runtime: &'static ProcessRuntime,
        output: OutputType,
        future: impl Future<Output = ReplyResult> + Send + 'static,
    ) -> PyCall {
        let future = ProcessLocal::new(runtime, CallFuture(Box::pin(future)));
        PyCall { future: Some(future).into(), output }
    }

    pub(crate) fn take(&self) -> PyResult<ProcessLocal<CallFuture>> {
        let future = lock(&self.future).take();
        future.ok_or_else(|| PyRuntimeError::new_err("this call has already run"))
    }
}

/// Runs a call on this thread with the GIL released, and returns its result. An exception from a
/// signal handler cancels the call.
#[pyfunction]
pub(crate) fn run<'py>(py: Python<'py>, call: &PyCall) -> PyResult<Bound<'py, PyAny>> {
    let mut local = call.take()?;
    let runtime = local.runtime;
    loop {
        // A signal handler may have forked.
        let future = local.get_mut().ok_or_else(CallFailure::inherited)?;
        match py.detach(|| poll_until_signal_check(runtime, future)) {
            Some(result) => return result?.into_python(py, call.output),
            None => py.check_signals()?,
        }
    }
}

/// Polls `future` for up to [`SIGNAL_INTERVAL`]. tokio's `block_on` would need a timer for that,
/// and each new timer would wake the runtime's thread.
fn poll_until_signal_check(
    runtime: &ProcessRuntime,
    future: &mut CallFuture,
) -> Option<ReplyResult> {
    let _context = runtime.tokio.enter();
    let deadline = Instant::now() + SIGNAL_INTERVAL;
    WAKER.with(|waker| {
        loop {
            let polled = Pin::new(&mut *future).poll(&mut Context::from_waker(waker));
            if let Poll::Ready(result) = polled {
                return Some(result);
            }
            thread::park_timeout(deadline.checked_duration_since(Instant::now())?);
        }
    })
}
