//! The reference model of adds and numeric comparisons, written from `proto/mokv/v1/txn.proto`. It
//! computes with 128 bits, so that no sum can overflow in the model.

use super::{StoreModel, header};
use mokv::proto::etcdserverpb::request_op::Request;
use mokv::proto::etcdserverpb::{PutRequest, TxnRequest};
use mokv::proto::mokv::v1::{AddRequest, AddResponse};
use mokv::proto::mvccpb::KeyValue;
use mokv::store::StoreError;

/// Returns the number in the value of a key.
pub(crate) fn number_of(kv: &KeyValue) -> Result<i64, StoreError> {
    let text = String::from_utf8_lossy(&kv.value);
    let digits = text.trim_matches(|character: char| character.is_ascii_whitespace());
    let number = digits.parse::<i128>().ok().and_then(|wide| i64::try_from(wide).ok());
    number.ok_or_else(|| StoreError::NotANumber(Box::new(kv.key.clone())))
}

impl StoreModel {
    /// Checks the numeric comparisons and the adds that a transaction reaches at revision `at`.
    /// Their errors take precedence over those of its other operations.
    pub(super) fn check_numbers(&self, request: &TxnRequest, at: i64) -> Result<(), StoreError> {
        let succeeded = self.evaluate_compares(request, at)?;
        let operations = if succeeded { &request.success } else { &request.failure };
        operations.iter().try_for_each(|operation| match &operation.request {
            Some(Request::RequestAdd(add)) => self.sum(add, at).map(drop),
            Some(Request::RequestTxn(txn)) => self.check_numbers(txn, at),
            _ => Ok(()),
        })
    }

    /// Executes an add of a transaction that began at revision `before`.
    pub(super) fn add(&mut self, add: &AddRequest, before: i64) -> Result<AddResponse, StoreError> {
        let sum = self.sum(add, before)?;
        let exists = self.get(&add.key, before).is_some();
        let put = PutRequest {
            key: add.key.clone(),
            value: sum.to_string().into(),
            ignore_lease: exists,
            ttl: add.ttl.filter(|_| !exists),
            ..PutRequest::default()
        };

        self.quotas.record_write(&put.key, Some(&put.value));
        self.revision = before + 1;
        self.put(&put);
        Ok(AddResponse { header: header(self.revision), sum })
    }

    fn sum(&self, add: &AddRequest, at: i64) -> Result<i64, StoreError> {
        let number = self.get(&add.key, at).map_or(Ok(0), number_of)?;
        i64::try_from(i128::from(number) + i128::from(add.amount))
            .map_err(|_| StoreError::NumberOverflow(Box::new(add.key.clone())))
    }
}
