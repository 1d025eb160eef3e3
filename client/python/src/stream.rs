//! The results of a watch, a scan or an observer, which a task reads ahead into a bounded buffer.
//!
//! Python waits with `ready`, which consumes nothing, and then calls `take`, which does not wait.
//! So a cancelled wait cannot lose a result. When the buffer is full, the task stops reading, and
//! HTTP/2's flow control stops the server.

use std::mem;
use std::sync::Arc;

use mokv_client::{Event, KeyValue, Observer, Pages, Watch, WatchError};
use pyo3::intern;
use pyo3::prelude::*;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::DropGuard;

use crate::arguments::{self, PyArgument};
use crate::call::PyCall;
use crate::reply::{CallFailure, CallReply, OutputType};
use crate::runtime::ProcessLocal;
use crate::session::PySession;

/// The size of the buffer at which the task stops reading.
const MAX_BUFFER_BYTES: usize = 256 << 10;

pub(crate) enum StreamSource {
    Watch(Watch),
    Pages(Box<Pages>),
    Leaders(Box<Observer>),
}

enum SourceStep {
    /// A list of results, and its size in memory.
    Batch(CallReply, usize),
    /// No member serves the watch at present. It continues.
    Interruption(CallFailure),
    End(Result<(), CallFailure>),
}

impl StreamSource {
    async fn next(&mut self) -> SourceStep {
        match self {
            StreamSource::Watch(watch) => match watch.next_part().await {
                Ok(events) => {
                    let pairs = events.iter().flat_map(|it| it.kv.iter().chain(&it.prev_kv));
                    let bytes = size_of_pairs(pairs) + events.len() * size_of::<Event>();
                    SourceStep::Batch(CallReply::Events(events), bytes)
                }
                Err(WatchError::Interrupted(error)) => SourceStep::Interruption(error.into()),
                Err(WatchError::Refused(error)) => SourceStep::End(Err(error.into())),
                Err(error) => SourceStep::End(Err(CallFailure::new("CompactedError", error))),
            },
            StreamSource::Pages(pages) => match pages.next().await {
                Ok(Some(pairs)) => {
                    let bytes = size_of_pairs(pairs.iter());
                    SourceStep::Batch(CallReply::Entries(pairs), bytes)
                }
                end => SourceStep::End(end.map(drop).map_err(CallFailure::from)),
            },
            StreamSource::Leaders(observer) => match observer.next().await {
                // Only the latest leader matters, so one result fills the buffer.
                Ok(leader) => {
                    let batch = CallReply::List(vec![CallReply::entry(leader)]);
                    SourceStep::Batch(batch, MAX_BUFFER_BYTES)
                }
                Err(error) => SourceStep::End(Err(error.into())),
            },
        }
    }
}

fn size_of_pairs<'a>(pairs: impl Iterator<Item = &'a KeyValue>) -> usize {
    pairs.map(|pair| size_of::<KeyValue>() + pair.key.len() + pair.value.len()).sum()
}

#[derive(Default)]
struct StreamBuffer {
    batches: Vec<CallReply>,
    bytes: usize,
    interruption: Option<CallFailure>,
    end: Option<Result<(), CallFailure>>,
}

/// Fills the buffer until the source ends.
async fn read_ahead(
    mut source: StreamSource,
    buffer: &watch::Sender<StreamBuffer>,
) -> Result<(), CallFailure> {
    let mut changes = buffer.subscribe();
    loop {
        let _ = changes.wait_for(|buffer| buffer.bytes < MAX_BUFFER_BYTES).await;
        match source.next().await {
            SourceStep::Batch(batch, bytes) => buffer.send_modify(|buffer| {
                buffer.batches.push(batch);
                buffer.bytes += bytes;
            }),
            SourceStep::Interruption(failure) => {
                buffer.send_modify(|buffer| buffer.interruption = Some(failure));
            }
            SourceStep::End(end) => return end,
        }
    }
}

/// The handle of such a task. Dropping it ends the task.
#[pyclass(name = "Stream", module = "mokv._native", frozen, generic)]
pub(crate) struct PyStream {
    shared: ProcessLocal<(Arc<watch::Sender<StreamBuffer>>, DropGuard)>,
    output: OutputType,
}

impl PyStream {
    pub(crate) fn spawn(session: &PySession, source: StreamSource) -> PyStream {
        let buffer = Arc::new(watch::Sender::new(StreamBuffer::default()));
        let stop = session.closed.child_token();
        let shared = (Arc::clone(&buffer), stop.clone().drop_guard());

        session.runtime.tokio.spawn(async move {
            let end = stop.run_until_cancelled(read_ahead(source, &buffer)).await;
            let end = end.unwrap_or_else(|| Err(CallFailure::closed("client")));
            buffer.send_modify(|buffer| _ = buffer.end.get_or_insert(end));
        });
        PyStream { shared: ProcessLocal::new(session.runtime, shared), output: session.output }
    }

    fn buffer(&self) -> Result<&Arc<watch::Sender<StreamBuffer>>, CallFailure> {
        self.shared.get().map(|(buffer, _)| buffer).ok_or_else(CallFailure::inherited)
    }
}

#[pymethods]
impl PyStream {
    /// Returns a call that waits until `take` or `take_interruption` has a result. Its own result
    /// is false after a timeout.
    fn ready(&self, timeout: PyArgument) -> PyResult<PyCall> {
        let limit = arguments::timeout(timeout)?;
        let mut changes = self.buffer()?.subscribe();
        Ok(PyCall::new(self.shared.runtime, self.output, async move {
            let ready = changes.wait_for(|buffer| {
                !buffer.batches.is_empty() || buffer.interruption.is_some() || buffer.end.is_some()
            });
            Ok(CallReply::Bool(self::timeout(limit, ready).await.is_ok()))
        }))
    }

    /// Moves the buffered results to the deque `items`. After the last one, returns false or raises
    /// the final error.
    ///
    /// It does not return the results, because Python runs signal handlers directly after a call,
    /// and an exception from one would discard them.
    fn take(&self, items: PyArgument) -> PyResult<bool> {
        let (mut batches, mut end) = (Vec::new(), None);
        self.buffer()?.send_if_modified(|buffer| {
            batches = mem::take(&mut buffer.batches);
            end = buffer.end.clone();
            // Wakes the task only if it has stopped reading.
            mem::take(&mut buffer.bytes) >= MAX_BUFFER_BYTES
        });

        if let Some(end) = end
            && batches.is_empty()
        {
            end?;
            return Ok(false);
        }

        let py = items.py();
        for batch in batches {
            items.call_method1(intern!(py, "extend"), (batch.into_python(py, self.output)?,))?;
        }
        Ok(true)
    }

    /// Returns the error of an outage once, if there was one.
    fn take_interruption(&self) -> PyResult<Option<PyErr>> {
        let mut interruption = None;
        self.buffer()?.send_if_modified(|buffer| {
            interruption = buffer.interruption.take();
            false
        });
        Ok(interruption.map(PyErr::from))
    }

    /// Ends the stream without an error, and discards its buffer.
    fn close(&self) {
        let Some((buffer, stop)) = self.shared.get() else { return };
        stop.token().cancel();
        buffer.send_replace(StreamBuffer { end: Some(Ok(())), ..StreamBuffer::default() });
    }
}
