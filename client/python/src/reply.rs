//! The results and errors of calls as plain data, and their conversion to Python objects.

use bytes::Bytes;
use mokv_client::{Error, Event, KeyValue};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyList, PyString, PyTuple, PyType};
use pyo3::{IntoPyObjectExt, intern};

use crate::cache::PyCache;
use crate::stream::PyStream;

pub(crate) type ReplyResult = Result<CallReply, CallFailure>;

/// The type in which a client returns keys and values.
#[derive(Clone, Copy)]
pub(crate) enum OutputType {
    Bytes,
    Str,
}

impl OutputType {
    /// Converts a key or a value. Invalid UTF-8 is escaped as in file names, so one binary value
    /// cannot fail a watch, or a transaction that has committed.
    pub(crate) fn convert<'py>(self, py: Python<'py>, data: &[u8]) -> PyResult<Bound<'py, PyAny>> {
        match self {
            OutputType::Bytes => Ok(PyBytes::new(py, data).into_any()),
            OutputType::Str => match str::from_utf8(data) {
                Ok(text) => Ok(PyString::new(py, text).into_any()),
                Err(_) => {
                    PyBytes::new(py, data).call_method1("decode", ("utf-8", "surrogateescape"))
                }
            },
        }
    }
}

pub(crate) enum CallReply {
    None,
    Bool(bool),
    Int(i64),
    Float(f64),
    Data(Bytes),
    List(Vec<CallReply>),
    Entry(Box<KeyValue>),
    Entries(Vec<KeyValue>),
    Events(Vec<Event>),
    Txn { succeeded: bool, revision: u64, results: Vec<CallReply> },
    Stream(Box<PyStream>),
    Cache(Box<PyCache>),
}

impl CallReply {
    pub(crate) fn data(data: Option<Bytes>) -> CallReply {
        data.map_or(CallReply::None, CallReply::Data)
    }

    pub(crate) fn entry(pair: Option<KeyValue>) -> CallReply {
        pair.map_or(CallReply::None, |pair| CallReply::Entry(Box::new(pair)))
    }

    pub(crate) fn into_python(
        self,
        py: Python<'_>,
        output: OutputType,
    ) -> PyResult<Bound<'_, PyAny>> {
        static TXN_RESULT: PyOnceLock<Py<PyType>> = PyOnceLock::new();
        match self {
            CallReply::None => Ok(py.None().into_bound(py)),
            CallReply::Bool(flag) => flag.into_bound_py_any(py),
            CallReply::Int(number) => number.into_bound_py_any(py),
            CallReply::Float(number) => number.into_bound_py_any(py),
            CallReply::Data(data) => output.convert(py, &data),
            CallReply::List(items) => list(py, items, |item| item.into_python(py, output)),
            CallReply::Entry(pair) => entry(py, &pair, output),
            CallReply::Entries(pairs) => list(py, pairs, |pair| entry(py, &pair, output)),
            CallReply::Events(events) => list(py, events, |change| event(py, &change, output)),
            CallReply::Txn { succeeded, revision, results } => {
                let results = CallReply::List(results).into_python(py, output)?;
                let fields = (succeeded, revision, results).into_pyobject(py)?;
                named_tuple(TXN_RESULT.import(py, "mokv._results", "TxnResult")?, fields)
            }
            CallReply::Stream(stream) => (*stream).into_bound_py_any(py),
            CallReply::Cache(cache) => (*cache).into_bound_py_any(py),
        }
    }
}

fn list<'py, T>(
    py: Python<'py>,
    items: Vec<T>,
    convert: impl Fn(T) -> PyResult<Bound<'py, PyAny>>,
) -> PyResult<Bound<'py, PyAny>> {
    let items = items.into_iter().map(convert).collect::<PyResult<Vec<_>>>()?;
    Ok(PyList::new(py, items)?.into_any())
}

fn entry<'py>(py: Python<'py>, pair: &KeyValue, output: OutputType) -> PyResult<Bound<'py, PyAny>> {
    static ENTRY: PyOnceLock<Py<PyType>> = PyOnceLock::new();
    let (key, value) = (output.convert(py, &pair.key)?, output.convert(py, &pair.value)?);
    let lease = (pair.lease != 0).then_some(pair.lease);
    let fields = (key, value, pair.mod_revision, pair.create_revision, pair.version, lease);
    named_tuple(ENTRY.import(py, "mokv._results", "Entry")?, fields.into_pyobject(py)?)
}

fn event<'py>(py: Python<'py>, event: &Event, output: OutputType) -> PyResult<Bound<'py, PyAny>> {
    static EVENT: PyOnceLock<Py<PyType>> = PyOnceLock::new();
    let value = event.value().map(|value| output.convert(py, value)).transpose()?;
    let previous = event.prev_kv.as_ref().map(|pair| entry(py, pair, output)).transpose()?;
    let fields = (output.convert(py, event.key())?, value, event.revision(), previous);
    named_tuple(EVENT.import(py, "mokv._results", "Event")?, fields.into_pyobject(py)?)
}

/// Creates a named tuple without its constructor, which is a Python function and so is slower.
fn named_tuple<'py>(
    class: &Bound<'py, PyType>,
    fields: Bound<'py, PyTuple>,
) -> PyResult<Bound<'py, PyAny>> {
    let py = class.py();
    py.get_type::<PyTuple>().call_method1(intern!(py, "__new__"), (class, fields))
}

/// An exception that has not been created yet, which needs no GIL.
#[derive(Clone)]
pub(crate) struct CallFailure {
    /// The name of a class in `_errors.py`.
    class: &'static str,
    message: String,
}

impl CallFailure {
    pub(crate) fn new(class: &'static str, message: impl ToString) -> CallFailure {
        CallFailure { class, message: message.to_string() }
    }

    pub(crate) fn closed(what: &str) -> CallFailure {
        CallFailure::new("ClosedError", format!("the {what} is closed"))
    }

    pub(crate) fn inherited() -> CallFailure {
        CallFailure::new(
            "ClosedError",
            "this belongs to the parent process; open it after the fork",
        )
    }

    pub(crate) fn panicked() -> CallFailure {
        let message = "the client has panicked, which is a bug in mökv; see the standard error";
        CallFailure::new("OutcomeUnknownError", message)
    }
}

impl From<Error> for CallFailure {
    fn from(error: Error) -> CallFailure {
        let class = match &error {
            Error::OutcomeUnknown { .. } => "OutcomeUnknownError",
            Error::Unavailable { .. } | Error::DeadlineExceeded { .. } => "UnavailableError",
            _ if error.is_unsupported() || error.is_unimplemented() => "UnsupportedError",
            _ if error.is_unauthenticated() => "AuthenticationError",
            _ if error.is_permission_denied() => "PermissionDeniedError",
            _ if error.is_compacted() || error.is_gone_back() => "CompactedError",
            _ if error.is_not_a_number() || error.is_overflow() => "CounterError",
            _ if error.is_resource_exhausted() => "NoSpaceError",
            // A missing key is a result, so only a lease can be missing here.
            _ if error.is_not_found() => "LeaseNotFoundError",
            Error::Invalid { .. } => "InvalidRequestError",
            _ => "NotAppliedError",
        };
        CallFailure::new(class, error)
    }
}

impl From<CallFailure> for PyErr {
    fn from(CallFailure { class, message }: CallFailure) -> PyErr {
        Python::attach(|py| {
            let class = py.import("mokv._errors").and_then(|module| module.getattr(class));
            class.and_then(|class| class.call1((message,))).map_or_else(|it| it, PyErr::from_value)
        })
    }
}
