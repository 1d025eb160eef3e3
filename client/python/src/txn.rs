//! The conditions and operations of a transaction, and its results.

use mokv_client::etcdserverpb::compare::TargetUnion;
use mokv_client::etcdserverpb::request_op::Request;
use mokv_client::etcdserverpb::response_op::Response;
use mokv_client::etcdserverpb::{RequestOp, TxnResponse};
use mokv_client::{
    AddRequest, Compare, DeleteRangeRequest, Keys, Operand, PutRequest, RangeRequest, RenewRequest,
    TxnRequest,
};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::arguments::{self, PyArgument, integer, optional, positive_duration, unsigned};
use crate::reply::CallReply;

/// The most levels of nested transactions. Encoding and dropping them is recursive, so an unlimited
/// depth could overflow the stack.
const MAX_DEPTH: usize = 32;

#[pyclass(name = "Comparison", module = "mokv._native", frozen)]
pub(crate) struct PyComparison(Compare);

#[pymethods]
impl PyComparison {
    #[new]
    fn new(
        target: &str,
        key: PyArgument,
        prefix: bool,
        operator: &str,
        other: PyArgument,
    ) -> PyResult<PyComparison> {
        let keys = arguments::keys(key, prefix)?;
        let compare = match target {
            "value" => compare(Compare::value(keys), operator, arguments::value(other)?),
            "number" => compare(Compare::number(keys), operator, integer(target, other)?),
            "revision" => compare(Compare::revision(keys), operator, unsigned(target, other)?),
            "version" => compare(Compare::version(keys), operator, unsigned(target, other)?),
            "create_revision" => {
                compare(Compare::create_revision(keys), operator, unsigned(target, other)?)
            }
            _ => None,
        };
        let invalid = || PyValueError::new_err(format!("cannot test {target} {operator} {other}"));
        compare.map(PyComparison).ok_or_else(invalid)
    }
}

/// Builds a comparison. The protocol lacks `<=` and `>=`, so those move the integer by one.
fn compare<T>(operand: Operand<T>, operator: &str, other: T) -> Option<Compare> {
    let (mut compare, shift) = match operator {
        "==" => (operand.equals(other), 0),
        "!=" => (operand.differs_from(other), 0),
        "<" => (operand.less_than(other), 0),
        ">" => (operand.greater_than(other), 0),
        "<=" => (operand.less_than(other), 1),
        ">=" => (operand.greater_than(other), -1),
        _ => return None,
    };
    if let Some(
        TargetUnion::Number(number)
        | TargetUnion::ModRevision(number)
        | TargetUnion::CreateRevision(number)
        | TargetUnion::Version(number),
    ) = &mut compare.target_union
    {
        *number = number.checked_add(shift)?;
    }
    Some(compare)
}

/// One operation of a transaction, which may itself be a transaction.
#[pyclass(name = "Request", module = "mokv._native", frozen)]
pub(crate) struct PyRequest {
    operation: RequestOp,
    /// The levels of transactions in the operation.
    depth: usize,
}

impl PyRequest {
    fn new(operation: impl Into<RequestOp>) -> PyRequest {
        PyRequest { operation: operation.into(), depth: 0 }
    }

    pub(crate) fn to_txn(&self) -> TxnRequest {
        match &self.operation.request {
            Some(Request::RequestTxn(txn)) => txn.clone(),
            _ => TxnRequest::new().then(self.operation.clone()),
        }
    }
}

#[pymethods]
impl PyRequest {
    #[staticmethod]
    fn get(key: PyArgument, prefix: bool, limit: PyArgument, keys_only: bool) -> PyResult<Self> {
        let request = RangeRequest::new(arguments::keys(key, prefix)?).limit(self::limit(limit)?);
        Ok(PyRequest::new(RangeRequest { keys_only, ..request }))
    }

    #[staticmethod]
    fn put(
        key: PyArgument,
        value: PyArgument,
        ttl: PyArgument,
        lease: PyArgument,
        keep_ttl: bool,
    ) -> PyResult<Self> {
        let request = put(key, value, ttl, lease)?;
        if !keep_ttl {
            return Ok(PyRequest::new(request));
        }
        if !ttl.is_none() || !lease.is_none() {
            return Err(PyValueError::new_err("keep_ttl excludes ttl and lease"));
        }

        // The server rejects `ignore_lease` for a missing key.
        let txn = TxnRequest::new()
            .when(Compare::exists(&request.key))
            .then(PutRequest { ignore_lease: true, ..request.clone() })
            .otherwise(request);
        Ok(PyRequest { operation: txn.into(), depth: 1 })
    }

    #[staticmethod]
    fn add(key: PyArgument, amount: PyArgument, ttl: PyArgument) -> PyResult<Self> {
        let request = AddRequest::new(arguments::key("key", key)?, integer("amount", amount)?);
        Ok(PyRequest::new(match optional("ttl", ttl, positive_duration)? {
            Some(ttl) => request.with_ttl(ttl),
            None => request,
        }))
    }

    #[staticmethod]
    fn renew(key: PyArgument) -> PyResult<Self> {
        Ok(PyRequest::new(RenewRequest::new(arguments::key("key", key)?)))
    }

    #[staticmethod]
    fn delete(key: PyArgument, prefix: bool) -> PyResult<Self> {
        // An empty prefix may come from an unset variable, and would delete all keys.
        let keys = match prefix {
            true => Keys::prefix(arguments::key("prefix", key)?),
            false => arguments::keys(key, false)?,
        };
        Ok(PyRequest::new(DeleteRangeRequest::new(keys)))
    }

    #[staticmethod]
    fn txn(
        when: Vec<Py<PyComparison>>,
        then: Vec<Py<PyRequest>>,
        otherwise: Vec<Py<PyRequest>>,
    ) -> PyResult<Self> {
        let depth = 1 + then.iter().chain(&otherwise).map(|it| it.get().depth).max().unwrap_or(0);
        if depth > MAX_DEPTH {
            let message = format!("transactions may be nested only {MAX_DEPTH} levels deep");
            return Err(PyValueError::new_err(message));
        }

        let operations =
            |branch: &[Py<PyRequest>]| branch.iter().map(|it| it.get().operation.clone()).collect();
        let txn = TxnRequest {
            compare: when.iter().map(|condition| condition.get().0.clone()).collect(),
            success: operations(&then),
            failure: operations(&otherwise),
        };
        Ok(PyRequest { operation: txn.into(), depth })
    }
}

pub(crate) fn put(
    key: PyArgument,
    value: PyArgument,
    ttl: PyArgument,
    lease: PyArgument,
) -> PyResult<PutRequest> {
    let put = PutRequest::new(arguments::key("key", key)?, arguments::value(value)?);
    match (optional("ttl", ttl, positive_duration)?, optional("lease", lease, integer)?) {
        (None, None) => Ok(put),
        (Some(ttl), None) => Ok(put.with_ttl(ttl)),
        (None, Some(0)) => {
            Err(PyValueError::new_err("lease must not be 0; pass None for no lease"))
        }
        (None, Some(lease)) => Ok(put.lease(lease)),
        (Some(_), Some(_)) => Err(PyValueError::new_err("ttl and lease exclude each other")),
    }
}

/// Converts the limit of a read. In a request, 0 means no limit.
pub(crate) fn limit(limit: PyArgument) -> PyResult<u64> {
    match optional("limit", limit, unsigned)? {
        Some(0) => Err(PyValueError::new_err("limit must be greater than zero")),
        limit => Ok(limit.unwrap_or(0)),
    }
}

/// Returns the result of a transaction. The request shows which reads named a single key.
pub(crate) fn reply(request: &TxnRequest, response: TxnResponse) -> CallReply {
    let (succeeded, revision) = (response.succeeded, response.revision());
    let branch = if succeeded { &request.success } else { &request.failure };
    let results = branch.iter().zip(response.responses).map(|(operation, result)| {
        match (&operation.request, result.response) {
            (Some(Request::RequestRange(read)), Some(Response::ResponseRange(mut range))) => {
                match read.range_end.is_empty() {
                    true => CallReply::entry(range.kvs.pop()),
                    false => CallReply::Entries(range.kvs),
                }
            }
            (Some(Request::RequestTxn(inner)), Some(Response::ResponseTxn(response)))
                if !is_put_with_keep_ttl(inner) =>
            {
                reply(inner, response)
            }
            (_, Some(Response::ResponseDeleteRange(delete))) => CallReply::Int(delete.deleted),
            (_, Some(Response::ResponseAdd(add))) => CallReply::Int(add.sum),
            (_, Some(Response::ResponseRenew(renewal))) => CallReply::Bool(renewal.exists),
            _ => CallReply::None,
        }
    });
    CallReply::Txn { succeeded, revision, results: results.collect() }
}

fn is_put_with_keep_ttl(txn: &TxnRequest) -> bool {
    let first = txn.success.first().and_then(|operation| operation.request.as_ref());
    matches!(first, Some(Request::RequestPut(put)) if put.ignore_lease)
}
