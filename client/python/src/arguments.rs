//! Converts Python arguments. Each error names the argument.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use mokv_client::{Keys, MAX_VALUE_BYTES};
use pyo3::exceptions::{PyOverflowError, PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyByteArray, PyBytes, PyDelta, PyMemoryView, PyString};

/// The longest key that mökv accepts.
const MAX_KEY_BYTES: usize = 4096;

pub(crate) type PyArgument<'a, 'py> = &'a Bound<'py, PyAny>;

pub(crate) fn wrong_type(name: &str, expected: &str, object: PyArgument) -> PyErr {
    match object.get_type().name() {
        Ok(found) => PyTypeError::new_err(format!("{name} must be {expected}, not {found}")),
        Err(error) => error,
    }
}

fn data<'a>(name: &str, object: PyArgument<'a, '_>, max_bytes: usize) -> PyResult<Cow<'a, [u8]>> {
    let copy = |bytes: Bound<'_, PyAny>| PyResult::Ok(bytes.cast::<PyBytes>()?.as_bytes().to_vec());
    let data = if let Ok(text) = object.cast::<PyString>() {
        match text.to_str() {
            Ok(text) => Cow::Borrowed(text.as_bytes()),
            // The text may have come from a client that decodes, and contain escaped bytes.
            Err(_) => {
                let invalid = |error| PyValueError::new_err(format!("{name}: {error}"));
                let encoded = text.call_method1("encode", ("utf-8", "surrogateescape"));
                Cow::Owned(copy(encoded.map_err(invalid)?)?)
            }
        }
    } else if let Ok(bytes) = object.cast::<PyBytes>() {
        Cow::Borrowed(bytes.as_bytes())
    } else if object.is_instance_of::<PyByteArray>() || object.is_instance_of::<PyMemoryView>() {
        Cow::Owned(copy(object.py().get_type::<PyBytes>().call1((object,))?)?)
    } else {
        return Err(wrong_type(name, "str or bytes", object));
    };

    if data.len() > max_bytes {
        let message = format!("{name} has {} bytes, but the limit is {max_bytes}", data.len());
        return Err(PyValueError::new_err(message));
    }
    Ok(data)
}

/// Converts a key, or anything else that becomes part of one and must not be empty.
pub(crate) fn key(name: &str, object: PyArgument) -> PyResult<Vec<u8>> {
    let key = data(name, object, MAX_KEY_BYTES)?;
    if key.is_empty() {
        return Err(PyValueError::new_err(format!("{name} must not be empty")));
    }
    Ok(key.into_owned())
}

pub(crate) fn prefix(object: PyArgument) -> PyResult<Vec<u8>> {
    Ok(data("prefix", object, MAX_KEY_BYTES)?.into_owned())
}

pub(crate) fn keys(object: PyArgument, is_prefix: bool) -> PyResult<Keys> {
    Ok(if is_prefix { Keys::prefix(prefix(object)?) } else { key("key", object)?.into() })
}

pub(crate) fn lock_name(object: PyArgument) -> PyResult<String> {
    String::from_utf8(key("name", object)?)
        .map_err(|_| PyValueError::new_err("name must be valid UTF-8"))
}

pub(crate) fn value(object: PyArgument) -> PyResult<Bytes> {
    Ok(data("value", object, MAX_VALUE_BYTES)?.into_owned().into())
}

pub(crate) fn integer(name: &str, object: PyArgument) -> PyResult<i64> {
    if object.is_instance_of::<PyBool>() {
        return Err(wrong_type(name, "an int", object));
    }
    object.extract().map_err(|error: PyErr| {
        if error.is_instance_of::<PyOverflowError>(object.py()) {
            PyValueError::new_err(format!("{name} must fit into a signed 64-bit integer"))
        } else {
            wrong_type(name, "an int", object)
        }
    })
}

/// Converts a revision, a version or a count.
pub(crate) fn unsigned(name: &str, object: PyArgument) -> PyResult<u64> {
    let negative = |_| PyValueError::new_err(format!("{name} must not be negative"));
    integer(name, object)?.try_into().map_err(negative)
}

/// Converts seconds or a `timedelta`. Zero is allowed, and infinity becomes [`Duration::MAX`].
fn duration(name: &str, object: PyArgument) -> PyResult<Duration> {
    let seconds: f64 = match object.extract() {
        Ok(seconds) if !object.is_instance_of::<PyBool>() => seconds,
        _ if object.is_instance_of::<PyDelta>() => {
            object.call_method0("total_seconds")?.extract()?
        }
        _ => return Err(wrong_type(name, "seconds or a timedelta", object)),
    };
    if seconds.is_nan() || seconds < 0.0 {
        return Err(PyValueError::new_err(format!("{name} must not be negative or NaN")));
    }
    Ok(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
}

pub(crate) fn positive_duration(name: &str, object: PyArgument) -> PyResult<Duration> {
    let duration = duration(name, object)?;
    if duration.is_zero() {
        return Err(PyValueError::new_err(format!("{name} must be greater than zero")));
    }
    Ok(duration)
}

/// Converts the time limit of a wait. `None` means no limit.
pub(crate) fn timeout(object: PyArgument) -> PyResult<Duration> {
    Ok(optional("timeout", object, duration)?.unwrap_or(Duration::MAX))
}

pub(crate) fn optional<T>(
    name: &str,
    object: PyArgument,
    convert: fn(&str, PyArgument) -> PyResult<T>,
) -> PyResult<Option<T>> {
    if object.is_none() { Ok(None) } else { convert(name, object).map(Some) }
}

/// Returns the time limit of a wait in seconds.
#[pyfunction]
pub(crate) fn timeout_seconds(limit: PyArgument) -> PyResult<f64> {
    Ok(timeout(limit)?.as_secs_f64())
}
