//! The reference model of lock claims. A claim records which `Lock` and `Campaign` calls asked for a lock's key, so that the key is deleted only when the last of those calls is withdrawn.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::Model;
use mokv::proto::etcdserverpb::TxnRequest;
use mokv::proto::etcdserverpb::request_op::Request;
use mokv::store::{Effect, StoreError};
use mokv::types::{Claim, Withdrawal};

#[derive(Clone, Debug, Default)]
pub(super) struct Claims {
    epoch: u64,
    by_key: BTreeMap<Bytes, BTreeSet<u64>>,
}

impl Claims {
    pub(super) fn end(&mut self, key: &Bytes) {
        self.by_key.remove(key);
    }

    /// Drops the claims on all keys that `txn` may put, in either branch.
    pub(super) fn yield_to(&mut self, txn: &TxnRequest) {
        for operation in txn.success.iter().chain(&txn.failure) {
            if let Some(Request::RequestPut(put)) = &operation.request {
                self.end(&put.key);
            }
        }
    }
}

impl Model {
    pub(super) fn claim(&mut self, claim: &Claim) -> Result<Effect, StoreError> {
        if claim.epoch < self.claims.epoch {
            return Ok(Effect::Unchanged);
        }
        let before = match self.get(&claim.key, i64::MAX) {
            Some(_) => self.claims.by_key.get(&claim.key).cloned(),
            None => Some(BTreeSet::new()),
        };
        let response = self.txn(&claim.txn())?;
        self.claims.end(&claim.key);
        if let Some(mut ids) = before
            && claim.granted.is_none_or(|granted| !ids.contains(&granted))
        {
            ids.insert(claim.id);
            self.claims.by_key.insert(claim.key.clone(), ids);
        }
        Ok(Effect::Txn(Box::new(response)))
    }

    pub(super) fn withdraw(&mut self, Withdrawal { key, id, min_epoch }: &Withdrawal) -> Effect {
        self.claims.epoch = self.claims.epoch.max(*min_epoch);
        let is_last =
            self.claims.by_key.get_mut(key).is_some_and(|ids| ids.remove(id) && ids.is_empty());
        self.withdrawn.extend(self.get(key, i64::MAX).map(|version| (version.clone(), is_last)));
        if !is_last {
            return Effect::Unchanged;
        }
        self.revision += 1;
        self.delete(key);
        Effect::Changed
    }
}
